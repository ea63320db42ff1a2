%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Answers a node of 0.4.0, which asks from which writes this node has continued. That is not
%%% recorded, because this node removes no write that it has not read. Runs in the caller.
-module(barrel_p2p_entity_map_audit).

%% Internal: called by other nodes
-export([judge/2]).

%% @private
-spec judge(barrel_p2p_map:name(), Suspects :: list()) -> [unknown].
judge(_Map, Suspects) ->
    [unknown || _ <- Suspects].
