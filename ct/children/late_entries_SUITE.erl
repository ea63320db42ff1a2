%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The first start of a child on real nodes whose entries reach each other late. Each node
%%% takes itself for the owner, and a counter ({@link test_counter}) must lose no update.
-module(late_entries_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-define(WAIT_MS, 60000).
%% Longer than the wait of nodes that start a ring together.
-define(LINE_MS, 700).
-define(STALL_MS, 2000).

suite() ->
    [prove:timetrap(5, 10)].

all() ->
    [
        no_update_is_lost_on_a_slow_line,
        no_update_is_lost_while_gossip_stalls,
        no_update_is_lost_by_a_node_that_has_not_seen_the_running_child,
        no_update_is_lost_by_a_referee_that_has_not_seen_the_asker_as_a_member,
        a_referee_that_hangs_only_delays_the_start
    ].

no_update_is_lost_on_a_slow_line(Config) ->
    [A, B] = Nodes = start_nodes(Config),
    Line = impaired:between(A, B, #{}),
    join(A, B),
    ok = impaired:set(Line, both, delay, ?LINE_MS),
    Counts = start_and_add(Nodes),
    ok = impaired:set(Line, both, delay, 0),
    assert_one_counter(Nodes, Counts).

no_update_is_lost_while_gossip_stalls(Config) ->
    [A, B] = Nodes = start_nodes(Config),
    join(A, B),
    lists:foreach(fun stall_gossip/1, Nodes),
    assert_one_counter(Nodes, start_and_add(Nodes)).

no_update_is_lost_by_a_node_that_has_not_seen_the_running_child(Config) ->
    [A, B] = Nodes = start_nodes(Config),
    join(A, B),
    stall_gossip(B),
    First = start_and_add([A]),
    assert_one_counter(Nodes, First ++ start_and_add([B])).

no_update_is_lost_by_a_referee_that_has_not_seen_the_asker_as_a_member(Config) ->
    [A, B, C] = start_nodes([a, b, c], Config),
    join(A, B),
    ok = cluster:call(B, sys, suspend, [barrel_p2p_gossip]),
    ok = cluster:call(C, barrel_p2p, join, [A]),
    cluster:await(C, fun() -> lists:sort(barrel_p2p_voter_roster:working()) =:= [A, B] end, ?WAIT_MS),
    First = start_and_add([C]),
    ?assertEqual([A], cluster:call(B, barrel_p2p_directory, members, [])),
    resume_gossip_later(B),
    assert_one_counter([B, C], First ++ start_and_add([B])).

a_referee_that_hangs_only_delays_the_start(Config) ->
    [A, B] = start_nodes(Config),
    join(A, B),
    ok = cluster:call(B, sys, suspend, [barrel_p2p_ownership]),
    ?assertEqual([{ring, 1}, {singleton, 1}], start_and_add([A])),
    ok = cluster:call(B, sys, resume, [barrel_p2p_ownership]).

%%%===================================================================
%%% Helpers
%%%===================================================================

start_nodes(Config) ->
    start_nodes([a, b], Config).

start_nodes(Names, Config) ->
    Env = [{idle_timeout_ms, 60000}, {suspect_timeout_ms, 30000}],
    Options = #{start_app => true, env => Env},
    [cluster:start(?config(cluster, Config), Name, Options) || Name <- Names].

join(A, B) ->
    ok = cluster:call(B, barrel_p2p, join, [A]),
    Works = fun() -> barrel_p2p_voter_roster:working() =/= [] end,
    lists:foreach(fun(Node) -> cluster:await(Node, Works, ?WAIT_MS) end, [A, B]).

stall_gossip(Node) ->
    ok = cluster:call(Node, sys, suspend, [barrel_p2p_gossip]),
    resume_gossip_later(Node).

resume_gossip_later(Node) ->
    {ok, _} = cluster:call(Node, timer, apply_after, [?STALL_MS, sys, resume, [barrel_p2p_gossip]]).

%% Returns the count with which each update was acknowledged.
start_and_add(Nodes) ->
    Add = fun(Node, Kind) ->
        cluster:run(Node, fun() -> start_counter(Kind), {Kind, call(Kind, add)} end)
    end,
    Requests = [
        erpc:send_request(node(), fun() -> Add(Node, Kind) end)
     || Node <- Nodes, Kind <- [ring, singleton]
    ],
    lists:map(fun erpc:receive_response/1, Requests).

assert_one_counter(Nodes, Counts) ->
    ?assertEqual([{ring, 1}, {ring, 2}, {singleton, 1}, {singleton, 2}], lists:sort(Counts)),
    HasOneLeader = fun() ->
        lists:sort(erpc:multicall(Nodes, barrel_p2p, is_leader, [name])) =:= [{ok, false}, {ok, true}]
    end,
    cluster:await(hd(Nodes), HasOneLeader, ?WAIT_MS),
    Read = fun() -> {call(ring, count), call(singleton, count), barrel_p2p_child_losses:list()} end,
    lists:foreach(fun(Node) -> ?assertEqual({2, 2, []}, cluster:run(Node, Read)) end, Nodes).

%% The next functions run on a node.

start_counter(Kind) ->
    {ok, Sup} = supervisor:start_link(?MODULE, child_spec(Kind, fun(_, _) -> ok end)),
    unlink(Sup).

child_spec(ring, Hook) ->
    Start = {test_counter, start_link, [Hook]},
    barrel_p2p_shard_children:child_spec(#{ring => name, partitions => 1, start => Start});
child_spec(singleton, Hook) ->
    barrel_p2p_singleton:child_spec(#{
        name => name, quorum => none, start => {test_counter, start_link, [Hook, 0]}
    }).

init(Child) ->
    {ok, {#{intensity => 0}, [Child]}}.

call(ring, Request) -> barrel_p2p_shard_children:call(name, key, Request, ?WAIT_MS);
call(singleton, Request) -> barrel_p2p_singleton:call(name, Request, ?WAIT_MS).
