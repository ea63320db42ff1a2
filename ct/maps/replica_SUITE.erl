%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Application state that is replicated with a custom merge (`replica_example').
-module(replica_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0]).
-export([
    a_late_node_gets_a_large_snapshot/1,
    a_custom_merge_converges_after_a_partition/1,
    a_departed_node_is_removed_once/1
]).
%% On the nodes
-export([has_state/2, has_removed/2]).

-define(WAIT_MS, 60000).
-define(MIB, 1048576).

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [
        a_late_node_gets_a_large_snapshot,
        a_custom_merge_converges_after_a_partition,
        a_departed_node_is_removed_once
    ].

a_late_node_gets_a_large_snapshot(Config) ->
    Cluster = cluster(3, Config),
    [A, B, Late] = barrel_p2p_test_cluster:nodes(Cluster),
    Initial = maps:from_list([{Key, {Key, rand:bytes(1024)}} || Key <- lists:seq(1, 1024)]),
    ok = on(Cluster, A, start, [Initial]),
    ok = on(Cluster, B, start, [#{}]),
    await(Cluster, B, Initial),
    ok = barrel_p2p_test_cluster:stop_node(Cluster, A),
    ok = on(Cluster, Late, start, [#{}]),
    await(Cluster, Late, Initial),
    ?assert(on(Cluster, Late, size, []) > ?MIB),
    %% later changes arrive too
    ok = on(Cluster, B, set, [new, {1, value}]),
    await(Cluster, Late, Initial#{new => {1, value}}).

%% Both sides write the same keys. For each key the greatest value wins.
a_custom_merge_converges_after_a_partition(Config) ->
    Cluster = cluster(4, Config),
    [A, B, C, D] = Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    [ok = on(Cluster, Node, start, [#{}]) || Node <- Nodes],
    ok = on(Cluster, A, raise, [common, 1]),
    [await(Cluster, Node, #{common => 1}) || Node <- Nodes],
    ok = barrel_p2p_test_cluster:partition(Cluster, [[A, B], [C, D]]),
    [ok = barrel_p2p_test_cluster:await_members(Cluster, Side, ?WAIT_MS) || Side <- [[A, B], [C, D]]],
    ok = on(Cluster, A, raise, [common, 7]),
    ok = on(Cluster, B, set, [left, 1]),
    ok = on(Cluster, C, set, [common, 5]),
    ok = on(Cluster, D, raise, [right, 2]),
    [await(Cluster, Node, #{common => 7, left => 1}) || Node <- [A, B]],
    [await(Cluster, Node, #{common => 5, right => 2}) || Node <- [C, D]],
    ok = barrel_p2p_test_cluster:heal(Cluster),
    [await(Cluster, Node, #{common => 7, left => 1, right => 2}) || Node <- Nodes].

a_departed_node_is_removed_once(Config) ->
    Cluster = cluster(4, Config),
    [A, B, Killed, Leaver] = Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    [ok = on(Cluster, Node, start, [#{}]) || Node <- Nodes],
    ok = barrel_p2p_test_cluster:kill_node(Cluster, Killed),
    ok = barrel_p2p_test_cluster:call(Cluster, Leaver, barrel_p2p, leave, []),
    Once = [{Killed, 1}, {Leaver, 1}],
    [ok = barrel_p2p_test_cluster:await(Cluster, Node, {?MODULE, has_removed, [state, Once]}, ?WAIT_MS) || Node <- [A, B]],
    %% a second removal would have arrived before this write
    ok = on(Cluster, A, set, [mark, 1]),
    [await(Cluster, Node, #{mark => 1}) || Node <- [A, B]],
    [?assertEqual(Once, lists:sort(on(Cluster, Node, removed, []))) || Node <- [A, B]].

%%%===================================================================
%%% Internal
%%%===================================================================

%% The anti-entropy period is longer than the case, so the results cannot depend on it.
cluster(N, Config) ->
    Env = [{replica_anti_entropy_ms, 600000}, {shuffle_period, 1000}, {probe_period_ms, 1000}],
    cluster:start_joined(Config, N, Env).

on(Cluster, Node, Function, Args) ->
    barrel_p2p_test_cluster:call(Cluster, Node, replica_example, Function, [state | Args]).

await(Cluster, Node, All) ->
    ok = barrel_p2p_test_cluster:await(Cluster, Node, {?MODULE, has_state, [state, All]}, ?WAIT_MS).

has_state(Name, All) ->
    replica_example:all(Name) =:= All.

has_removed(Name, Counts) ->
    lists:sort(replica_example:removed(Name)) =:= Counts.
