%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about placement: nodes that divide the keys into another number of partitions.
-module(barrel_p2p_doctor_placement).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-export_type([facts/0]).

%% The reachable nodes whose `ring_size' differs from that of this node.
-type facts() :: [{node(), pos_integer()}].

%% The nodes that the text names.
-define(MAX_NODES, 10).

%% @doc Collects the data.
-spec facts() -> facts().
facts() ->
    lists:sort(maps:get(other_sizes, barrel_p2p_shard:info())).

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings([]) ->
    [];
findings(Others) ->
    Sizes = [
        [barrel_p2p_admin_text:short_term(Size), " on ", barrel_p2p_text:value(Node)]
     || {Node, Size} <- lists:sublist(Others, ?MAX_NODES)
    ],
    [
        barrel_p2p_finding:new(
            ring_size_differs,
            error,
            [
                "other nodes have another ring_size than this one, so a key or reminder can have two owners or none: ",
                lists:join(", ", Sizes ++ ["..." || length(Others) > ?MAX_NODES])
            ],
            "configure the same ring_size on all nodes, and restart those on which it has changed",
            #{nodes => [Node || {Node, _} <- Others]}
        )
    ].
