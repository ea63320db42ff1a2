%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Which events reach `barrel_p2p_deaths'. `vacancies_SUITE' has those that need a network of its own.
-module(ended_runs_SUITE).
-tier(slow).

-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, suite/0]).
%% Cases
-export([
    the_only_survivor_and_a_later_member_know_each_end/1,
    a_successor_at_the_address_ends_the_former_run/1,
    a_netsplit_a_pause_and_a_namesake_are_no_evidence/1,
    a_sign_of_life_ends_the_evidence_on_all_nodes/1
]).

-define(WAIT_MS, 60000).
-define(DETECTION, [
    {idle_timeout_ms, 3000}, {keep_alive_ms, 500}, {probe_period_ms, 1000}, {suspect_timeout_ms, 1000}
]).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        the_only_survivor_and_a_later_member_know_each_end,
        a_successor_at_the_address_ends_the_former_run,
        a_netsplit_a_pause_and_a_namesake_are_no_evidence,
        a_sign_of_life_ends_the_evidence_on_all_nodes
    ].

the_only_survivor_and_a_later_member_know_each_end(Config) ->
    Cluster = cluster:new(Config),
    [A, Killed, Drained, Left, Stopped] = start_members(Cluster, [a, b, c, d, e], []),
    Runs = runs(A, [Killed, Drained, Left, Stopped]),
    Unreachable = runs(A, [Killed, Drained]),
    {ok, _} = cluster:call(Drained, barrel_p2p, drain, [#{}]),
    ok = cluster:connect(A, Left),
    ok = cluster:call(Left, barrel_p2p, leave, []),
    ok = cluster:stop(Stopped, sigterm),
    _ = cluster:parallel([fun() -> cluster:kill(Node) end || Node <- [Killed, Drained, Left]]),
    await_deaths(A, Runs),
    Later = start(Cluster, later, []),
    join(Later, A),
    await_deaths(Later, Unreachable).

%% Without `icmp_hints', the closed port between the two runs does not count.
a_successor_at_the_address_ends_the_former_run(Config) ->
    Cluster = cluster:new(Config),
    [A | Killed] = start_members(Cluster, [a, b, c, d], [{icmp_hints, false}]),
    Runs = runs(A, Killed),
    [{_, OfB}, {_, OfC}, {_, OfD}] = lists:map(fun address/1, Killed),
    lists:foreach(fun cluster:kill/1, Killed),
    SameDisk = start(Cluster, b, [{listen_port, OfB}]),
    EmptyDisk = start(Cluster, c, [{listen_port, OfC}, {data_dir, "empty"}]),
    OtherName = start(Cluster, e, [{listen_port, OfD}]),
    %% The link of the former run holds its name against another key.
    cluster:await_equal(A, {barrel_p2p_directory, is_member, [EmptyDisk]}, false, ?WAIT_MS),
    lists:foreach(fun(Node) -> join(Node, A) end, [SameDisk, EmptyDisk, OtherName]),
    sleeping:await_members([A, SameDisk, EmptyDisk, OtherName]),
    await_deaths(A, Runs).

a_netsplit_a_pause_and_a_namesake_are_no_evidence(Config) ->
    Cluster = cluster:new(Config),
    [A, CutOff, Paused, Killed] = start_members(Cluster, [a, b, c, d], []),
    Before = runs(A, [CutOff]),
    Runs = runs(A, [Killed]),
    Original = cluster:peer(CutOff),
    ok = cluster:signal(Paused, "STOP"),
    cut(Original, [address(A), address(Killed)]),
    cluster:await_equal(A, {barrel_p2p, members, []}, [A, Killed], ?WAIT_MS),
    Namesake = start(Cluster, b, [{data_dir, "empty"}, {discovery_dir, "elsewhere"}]),
    cut(Original, [address(A), address(Killed), address(Namesake)]),
    join(Namesake, A),
    sleeping:await_members([A, Namesake]),
    ?assertNotEqual(Before, runs(A, [Namesake])),
    %% A wrong entry would be there before this one.
    ok = cluster:kill(Killed),
    await_deaths(A, Runs).

a_sign_of_life_ends_the_evidence_on_all_nodes(Config) ->
    [A, B, Paused] = start_members(cluster:new(Config), [a, b, c], []),
    Runs = runs(A, [Paused]),
    {ok, Member} = cluster:call(A, barrel_p2p_directory, lookup, [Paused]),
    ok = cluster:signal(Paused, "STOP"),
    %% as if a firewall had rejected a packet of this one node
    ok = cluster:run(A, fun() ->
        true = register(listener, self()),
        ok = barrel_p2p_listeners:add(barrel_p2p_deaths, listener),
        ok = barrel_p2p_deaths:handle_sign(closed_port, barrel_p2p_deaths:to_run(Paused, Member)),
        receive
            changed -> ok
        after ?WAIT_MS -> timeout
        end
    end),
    [await_deaths(Node, Runs) || Node <- [A, B]],
    ok = cluster:signal(Paused, "CONT"),
    [await_deaths(Node, []) || Node <- [A, B]].

%%%===================================================================
%%% Helpers
%%%===================================================================

start_members(Cluster, Names, Env) ->
    Nodes = sleeping:start_members(Cluster, Names, options(Env)),
    [First | Others] = Nodes,
    HasAll = fun() -> Others -- barrel_p2p:active_view() =:= [] end,
    true = cluster:await(First, HasAll, ?WAIT_MS),
    Nodes.

start(Cluster, Name, Env) ->
    cluster:start(Cluster, Name, options(Env)).

%% A pinned key would keep a node with an empty disk out.
options(Env) ->
    Common = [{listen_ip, "127.0.0.1"}, {auth_enabled, false} | ?DETECTION],
    #{env => Env ++ Common, longnames => true, start_app => true}.

join(Node, Contact) ->
    ok = cluster:call(Node, barrel_p2p, join, [{Contact, address(Contact)}, #{await => ?WAIT_MS}]).

address(Node) ->
    {ok, Port} = cluster:call(Node, barrel_p2p_dist, listen_port, []),
    {{127, 0, 0, 1}, Port}.

cut(Node, Addresses) ->
    ok = cluster:call(Node, barrel_p2p_test_node, cut, [Addresses]).

runs(Observer, Nodes) ->
    Rows = maps:from_list(cluster:call(Observer, barrel_p2p_directory, rows, [])),
    lists:sort([{Node, map_get(incarnation, map_get(Node, Rows))} || Node <- Nodes]).

await_deaths(Node, Runs) ->
    cluster:await_equal(Node, {barrel_p2p_deaths, list, []}, Runs, ?WAIT_MS).
