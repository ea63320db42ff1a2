%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reports the members, names and broadcasts that a limit has cost in the last minute.
-module(barrel_p2p_doctor_refusals).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

%% @doc Asks the gossip node.
-spec facts() -> [barrel_p2p_gossip:refusal()].
facts() ->
    barrel_p2p_gossip:refusals().

%% @doc Evaluates the facts.
-spec findings([barrel_p2p_gossip:refusal()]) -> [barrel_p2p_finding:finding()].
findings(Refusals) ->
    lists:map(fun finding/1, Refusals).

-spec finding(barrel_p2p_gossip:refusal()) -> barrel_p2p_finding:finding().
finding(member) ->
    barrel_p2p_finding:new(
        directory_full,
        error,
        "the member directory is full, so this node does not know all members and their services",
        "raise max_members on all nodes, or drop dead members: barrel_p2p forget --unreachable",
        #{}
    );
finding(contender) ->
    barrel_p2p_finding:new(
        too_many_name_clashes,
        error,
        "over 1,024 keys use the names of other members, so no new key can take over a name",
        "give each node its own name; the keys of stopped nodes expire after departed_ttl_ms",
        #{}
    );
finding(own_name) ->
    barrel_p2p_finding:new(
        services_refused,
        warning,
        "a service of this node was refused, because the registry is full",
        "raise max_names on all nodes, or use smaller metas",
        #{}
    );
finding(remote_names) ->
    barrel_p2p_finding:new(
        registry_incomplete,
        error,
        "the registry is full, so this node lacks services, groups or leaders of other nodes",
        "raise max_names to the same value on all nodes",
        #{}
    );
finding(broadcast) ->
    barrel_p2p_finding:new(
        broadcasts_dropped,
        notice,
        "this node has missed broadcasts, because a link was too slow or has ended",
        "broadcast less, or use a map for data that every node must get",
        #{}
    );
finding(forward) ->
    barrel_p2p_finding:new(
        broadcasts_dropped,
        notice,
        "a neighbour was too slow for some broadcasts, and gets them only if another node forwards them",
        "broadcast less, or use a map for data that every node must get",
        #{}
    ).
