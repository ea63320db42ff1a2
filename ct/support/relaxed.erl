%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Helpers for tests of awake channels whose links have rare keep-alives.
-module(relaxed).

-export([env/0, await_pair/1, find_silent/1, count_packets/2]).

-define(HOUR_MS, 3600000).

%% @doc The `env' with which five members have such links, and no routine gossip uses them.
-spec env() -> [{atom(), term()}].
env() ->
    Sparse = lists:keydelete(dist_sleep_ms, 1, sleeping:sparse_env()),
    [{dist_sleep_ms, infinity}, {probe_period_ms, ?HOUR_MS}, {shuffle_period, ?HOUR_MS} | Sparse].

%% @doc Returns the acceptor and the initiator of a link without frequent keep-alives.
-spec await_pair([node()]) -> {Acceptor :: node(), Initiator :: node()}.
await_pair(Nodes) ->
    Find = fun() ->
        case find_silent(Nodes) of
            [Pair | _] -> {ok, Pair};
            [] -> none
        end
    end,
    {ok, {A, B}} = cluster:poll(Find, 60000, 1),
    false = lists:member(B, cluster:call(A, barrel_p2p, active_view, [])),
    case cluster:call(A, barrel_p2p_dist_ctrl, find, [B]) of
        {ok, #{peer := #{dialled := true}}} -> {B, A};
        {ok, #{peer := #{dialled := false}}} -> {A, B}
    end.

%% @doc Returns the pairs that exchange no packet for several of the usual intervals.
-spec find_silent([node()]) -> [{node(), node()}].
find_silent(Nodes) ->
    Before = [{A, B, count_packets(A, B)} || A <- Nodes, B <- Nodes, A < B],
    timer:sleep(4000),
    [{A, B} || {A, B, Count} <- Before, count_packets(A, B) =:= Count].

-spec count_packets(node(), Peer :: node()) -> non_neg_integer().
count_packets(Node, Peer) ->
    Links = cluster:call(Node, barrel_p2p_endpoint, links, []),
    lists:sum([Sent || #{name := Name, sent_packets := Sent} <- Links, Name =:= atom_to_binary(Peer)]).
