%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Whether this node is draining ({@link barrel_p2p_drain}). The functions run in the caller.
-module(barrel_p2p_drain_flag).

%% API
-export([is_set/0, set/0, clear/0]).

%% @doc Whether this node is draining.
-spec is_set() -> boolean().
is_set() ->
    persistent_term:get(?MODULE, false).

%% @doc Marks this node as draining. No process is notified.
-spec set() -> ok.
set() ->
    persistent_term:put(?MODULE, true).

%% @doc Undoes {@link set/0}.
-spec clear() -> ok.
clear() ->
    _ = persistent_term:erase(?MODULE),
    ok.
