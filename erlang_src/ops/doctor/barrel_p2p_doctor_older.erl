%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reports the running nodes whose release is too old to share a cluster with this one.
-module(barrel_p2p_doctor_older).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

%% @doc Reads the state of this node.
-spec facts() -> [node()].
facts() ->
    lists:sort(maps:keys(barrel_p2p_lifecycle:older_nodes())).

%% @doc Evaluates the facts.
-spec findings([node()]) -> [barrel_p2p_finding:finding()].
findings([]) ->
    [];
findings(Nodes) ->
    What = barrel_p2p_older:describe(Nodes),
    [barrel_p2p_finding:new(older_nodes, error, What, barrel_p2p_older:remedy(), #{nodes => Nodes})].
