%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Whether a draining node refuses new channels. The functions run in the caller.
-module(barrel_p2p_dist_drain).

%% API
-export([refuses_channels/0, need_channels/2]).

%% @doc Whether this node drains, and no leases, handovers, members of groups or Raft servers need new
%% channels to it.
-spec refuses_channels() -> boolean().
refuses_channels() ->
    NeedsChannels = fun(User) -> persistent_term:get({?MODULE, User}, false) end,
    barrel_p2p_lifecycle:is_draining() andalso not lists:any(NeedsChannels, [leases, handovers, groups, raft, voters]).

%% @doc Says whether other nodes must be able to open channels to this node while it drains.
-spec need_channels(leases | handovers | groups | raft | voters, boolean()) -> ok.
need_channels(User, IsNeeded) ->
    persistent_term:put({?MODULE, User}, IsNeeded).
