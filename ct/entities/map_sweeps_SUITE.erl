%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The sweeper of the map store keeps the size of a map level, however many nodes write its keys in turn.
-module(map_sweeps_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, groups/0]).
%% Cases
-export([
    a_whole_cluster_keeps_one_entry_for_each_key/1,
    a_majority_beside_a_dead_member_also_keeps_the_receipt/1,
    a_minority_also_keeps_the_oldest_version/1,
    a_half_keeps_no_state_that_it_has_deleted/1
]).

-define(WAIT_MS, 60000).
-define(KEYS, 100).
-define(DEPLOYS, prove:rounds(6, 30)).

suite() ->
    [prove:timetrap(10, 30)].

all() ->
    [{group, deploys}].

groups() ->
    [
        {deploys, [parallel], [
            a_whole_cluster_keeps_one_entry_for_each_key,
            a_majority_beside_a_dead_member_also_keeps_the_receipt,
            a_minority_also_keeps_the_oldest_version,
            a_half_keeps_no_state_that_it_has_deleted
        ]}
    ].

a_whole_cluster_keeps_one_entry_for_each_key(Config) ->
    deploy(Config, #{live => [a1, b1], dead => [], standing => majority, deploys => 3, entries => 1}).

a_majority_beside_a_dead_member_also_keeps_the_receipt(Config) ->
    deploy(Config, #{live => [a2, b2], dead => [c2], standing => majority, deploys => ?DEPLOYS, entries => 2}).

a_minority_also_keeps_the_oldest_version(Config) ->
    deploy(Config, #{live => [a3, b3], dead => [c3, d3, e3], standing => minority, deploys => ?DEPLOYS, entries => 3}).

%% The receipts of the markers go when the other node has returned.
a_half_keeps_no_state_that_it_has_deleted(Config) ->
    [A, B] = start_cluster(Config, [a4, b4]),
    await_standing(A, majority),
    cluster:kill(B),
    await_standing(A, half),
    add_to_all(A, 1),
    Delete = fun() -> [barrel_p2p_entity:delete(counters, Key) || Key <- lists:seq(1, ?KEYS)] end,
    ?assertEqual([ok], lists:usort(cluster:run(A, Delete))),
    await_size(A, 2),
    ?assertEqual([], [MapKey || {_Key, _Fence} = MapKey <- cluster:call(A, barrel_p2p_map, keys, [states])]),
    B = cluster:restart(?config(cluster, Config), B),
    join(B, A),
    start_entities(B),
    lists:foreach(fun(Node) -> await_size(Node, 1) end, [A, B]),
    ?assertEqual({ok, []}, cluster:call(B, barrel_p2p_entity, stored_keys, [counters])),
    ?assertEqual({ok, []}, cluster:call(B, barrel_p2p_entity, losses, [counters])).

%% A deploy restarts each living node, and updates each key after the stop and after the start.
deploy(Config, #{live := Live, dead := Dead, standing := Standing, deploys := Deploys, entries := Entries}) ->
    [First | _] = Nodes = start_cluster(Config, Live ++ Dead),
    {[A, B], Killed} = lists:split(2, Nodes),
    await_standing(First, majority),
    add_to_all(First, 1),
    lists:foreach(fun(Node) -> await_size(Node, 1) end, Nodes),
    lists:foreach(fun cluster:kill/1, Killed),
    lists:foreach(fun(Node) -> await_standing(Node, Standing) end, [A, B]),
    Deploy = fun(Number, Count) ->
        Next = restart(Config, B, A, restart(Config, A, B, Count)),
        ct:log("deploy ~b: ~b entries", [Number, cluster:call(A, barrel_p2p_map, size, [states])]),
        Next
    end,
    _ = lists:foldl(Deploy, 1, lists:seq(1, Deploys)),
    await_standing(A, Standing),
    lists:foreach(fun(Node) -> await_size(Node, Entries) end, [A, B]),
    ?assertEqual({ok, []}, cluster:call(A, barrel_p2p_entity, losses, [counters])).

start_cluster(Config, Names) ->
    Options = #{start_app => true, env => cluster:failure_timeouts([{tier, slow}])},
    [First | Others] = Nodes = [cluster:start(?config(cluster, Config), Name, Options) || Name <- Names],
    lists:foreach(fun(Node) -> join(Node, First) end, Others),
    lists:foreach(fun start_entities/1, Nodes),
    lists:foreach(fun(Node) -> await_ring(Node, Nodes) end, Nodes),
    Nodes.

restart(Config, Node, Other, Count) ->
    ok = cluster:stop(Node, init_stop),
    add_to_all(Other, Count + 1),
    Node = cluster:restart(?config(cluster, Config), Node),
    join(Node, Other),
    start_entities(Node),
    await_ring(Other, [Node, Other]),
    add_to_all(Other, Count + 2),
    Count + 2.

join(Node, Contact) ->
    ok = cluster:call(Node, barrel_p2p, join, [Contact, #{await => ?WAIT_MS}]).

start_entities(Node) ->
    Options = #{name => counters, module => test_entity, store => {map, states}, partitions => 8},
    {ok, _} = cluster:call(Node, supervisor, start_child, [kernel_safe_sup, barrel_p2p_entity:child_spec(Options)]).

await_ring(Node, Nodes) ->
    cluster:await_equal(Node, {barrel_p2p_rings, find, [counters]}, {ok, 8, lists:sort(Nodes)}, ?WAIT_MS).

add_to_all(Node, Expected) ->
    Add = fun() -> [barrel_p2p_entity:call(counters, Key, add, ?WAIT_MS) || Key <- lists:seq(1, ?KEYS)] end,
    ?assertEqual([Expected], lists:usort(cluster:run(Node, Add))).

await_standing(Node, Standing) ->
    Read = fun() -> element(1, barrel_p2p_entity_spec:fetch(standing, barrel_p2p_entity_spec:find(counters))) end,
    cluster:await_equal(Node, Read, Standing, ?WAIT_MS).

await_size(Node, EntriesForEachKey) ->
    cluster:await_equal(Node, {barrel_p2p_map, size, [states]}, EntriesForEachKey * ?KEYS, ?WAIT_MS).
