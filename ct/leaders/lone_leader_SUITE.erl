%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Singletons and elections with the default options on a node that is alone, or has begun so.
-module(lone_leader_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(WAIT_MS, 60000).

suite() ->
    [prove:timetrap(3, 15)].

all() ->
    [
        the_only_node_leads_at_once_after_each_kind_of_start,
        a_killed_voter_that_had_a_peer_waits_for_its_leases,
        nodes_that_began_alone_keep_one_leader_and_the_used_child
    ].

the_only_node_leads_at_once_after_each_kind_of_start(Config) ->
    Dir = filename:join(?config(priv_dir, Config), "production"),
    {ok, Cluster} = ?CLUSTER:start(1, #{profile => drop_in, env => [{mode, production}], dir => Dir}),
    [Node] = ?CLUSTER:nodes(Cluster),
    First = assert_leads_at_once(Cluster, Node),
    ok = ?CLUSTER:stop_node(Cluster, Node),
    ok = ?CLUSTER:restart_node(Cluster, Node),
    Second = assert_leads_at_once(Cluster, Node),
    ok = ?CLUSTER:kill_node(Cluster, Node),
    ok = ?CLUSTER:restart_node(Cluster, Node),
    Third = assert_leads_at_once(Cluster, Node),
    ?assert(First < Second andalso Second < Third),
    ?CLUSTER:stop(Cluster).

%% The peer is no voter, so the value is that of a single node.
a_killed_voter_that_had_a_peer_waits_for_its_leases(Config) ->
    Cluster = cluster:new(Config),
    Options = #{start_app => true, env => [{voters, "a*@*"}]},
    [A, B] = [cluster:start(Cluster, Name, Options) || Name <- [a, b]],
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    _ = cluster:start_candidate(B, office, #{quorum => majority}),
    cluster:await(B, {barrel_p2p, is_leader, [office]}, ?WAIT_MS),
    _ = [cluster:kill(Node) || Node <- [A, B]],
    A = cluster:start(Cluster, a, Options),
    cluster:await_equal(A, fun() -> map_get(rules, barrel_p2p_voters:describe()) end, agreed, ?WAIT_MS),
    ReadPeers = fun() -> barrel_p2p_lifecycle_contacts:remembered(barrel_p2p_lifecycle:contacts()) end,
    cluster:await_equal(A, ReadPeers, [B], ?WAIT_MS),
    _ = cluster:call(A, sys, get_state, [barrel_p2p_voter_server]),
    ?assertEqual(restarted, cluster:call(A, barrel_p2p_quorum, memory, [])).

nodes_that_began_alone_keep_one_leader_and_the_used_child(Config) ->
    Cluster = cluster:new(Config),
    Nodes = [A, B] = [cluster:start(Cluster, Name, #{start_app => true}) || Name <- [a, b]],
    lists:foreach(fun(Node) -> {leader, _} = cluster:run(Node, fun start_work/0) end, Nodes),
    ?assertEqual(1, cluster:run(A, fun add/0)),
    cluster:await(B, fun() -> is_pid(barrel_p2p_singleton:whereis(counter)) end, ?WAIT_MS),
    {ok, Rival} = cluster:call(B, barrel_p2p, fence, [office]),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    cluster:await_equal(B, {barrel_p2p, is_leader, [office]}, false, ?WAIT_MS),
    cluster:await(A, fun() -> lists:any(fun(Fence) -> Fence > Rival end, read_fences()) end, ?WAIT_MS),
    cluster:await_equal(B, {barrel_p2p, is_leader, [counter]}, false, ?WAIT_MS),
    ?assertEqual(2, cluster:run(B, fun add/0)),
    [?assertMatch(#{expired_leases := 0}, cluster:call(Node, barrel_p2p_coordination, counts, [])) || Node <- Nodes].

%%%===================================================================
%%% Helpers
%%%===================================================================

%% `lead' would return `follower' during the silence of the grantor, or beside a lease of the previous run.
assert_leads_at_once(Cluster, Node) ->
    Work = fun() -> {start_work(), add(), barrel_p2p:ready()} end,
    {{leader, Fence}, 1, ok} = ?CLUSTER:call(Cluster, Node, Work, []),
    Fence.

%%%===================================================================
%%% On the nodes
%%%===================================================================

start_work() ->
    Caller = self(),
    Start = {test_counter, start_link, [fun(_Step, _Id) -> ok end, counter]},
    Holder = spawn(fun() ->
        true = cluster:poll(fun barrel_p2p_lifecycle:can_work/0, ?WAIT_MS, 10),
        {ok, _} = barrel_p2p_singleton:start_link(#{name => counter, start => Start}),
        Caller ! {self(), barrel_p2p:lead(office)},
        timer:sleep(infinity)
    end),
    receive
        {Holder, {ok, Role}} -> Role
    end.

add() ->
    barrel_p2p_singleton:call(counter, add, ?WAIT_MS).

read_fences() ->
    [Fence || {ok, Fence} <- [barrel_p2p:fence(office)]].
