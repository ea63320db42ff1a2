%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Whether this node is draining ({@link barrel_p2p_drain}). The functions run in the caller.
-module(barrel_p2p_drain_flag).

%% API
-export([is_set/0, cause/0, set/1, clear/0, refuses_channels/0, need_channels/2]).

%% @doc Whether this node is draining.
-spec is_set() -> boolean().
is_set() ->
    cause() =/= none.

%% @doc Returns why this node drains. `expiry': its token is about to end.
-spec cause() -> none | request | expiry.
cause() ->
    persistent_term:get(?MODULE, none).

%% @doc Marks this node as draining. No process is notified.
-spec set(request | expiry) -> ok.
set(Cause) ->
    persistent_term:put(?MODULE, Cause).

%% @doc Whether this node drains, and no leases, handovers or members of groups need new channels to it.
-spec refuses_channels() -> boolean().
refuses_channels() ->
    is_set() andalso not lists:any(fun(User) -> persistent_term:get({?MODULE, User}, false) end, [leases, handovers, groups]).

%% @doc Says whether other nodes must be able to open channels to this node while it drains.
-spec need_channels(leases | handovers | groups, boolean()) -> ok.
need_channels(User, IsNeeded) ->
    persistent_term:put({?MODULE, User}, IsNeeded).

%% @doc Undoes {@link set/0}.
-spec clear() -> ok.
clear() ->
    _ = persistent_term:erase(?MODULE),
    ok.
