%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Received changes wait for a shared commit. In each case a node ends within that wait, just after
%%% a step that must have committed them. It then starts alone.
-module(map_commits_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0]).
%% Cases
-export([
    a_local_write_commits/1,
    a_confirmed_copy_commits/1,
    a_fetched_mark_commits/1,
    the_drain_of_another_node_commits/1,
    a_halt_commits/1
]).

-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        a_local_write_commits,
        a_confirmed_copy_commits,
        a_fetched_mark_commits,
        the_drain_of_another_node_commits,
        a_halt_commits
    ].

a_local_write_commits(Config) ->
    check(Config, fun(_Writer) -> ok = barrel_p2p_map:put(other, key, value) end).

a_confirmed_copy_commits(Config) ->
    Arguments = [other, key, value, #{copies => 2}],
    check(Config, fun(Writer) -> ok = erpc:call(Writer, barrel_p2p_map, put, Arguments) end).

%% Quorums, handovers and starts fetch marks.
a_fetched_mark_commits(Config) ->
    check(Config, fun(Writer) ->
        [{ok, fetched}] = barrel_p2p_map_mark:fetch(all, [Writer], ?WAIT_MS, infinity)
    end).

the_drain_of_another_node_commits(Config) ->
    check(Config, fun(Writer) -> {ok, _} = erpc:call(Writer, barrel_p2p, drain, []) end).

a_halt_commits(Config) ->
    check(Config, fun(_Writer) -> erlang:halt() end).

check(Config, Step) ->
    Cluster = ?config(cluster, Config),
    Maps = {replicated_maps, [{m, #{persist => true}}, {other, #{persist => true}}]},
    Writer = start(Config, writer, [Maps]),
    Reader = start(Config, reader, [Maps, {contact_nodes, [Writer]}]),
    [ok = cluster:call(Reader, barrel_p2p_map, await, [Map, ?WAIT_MS]) || Map <- [m, other]],
    _ = cluster:call(Reader, erlang, spawn, [fun() -> receive_and_end(Writer, Step) end]),
    ok = cluster:await_exit(Reader, ?WAIT_MS),
    ok = cluster:kill(Writer),
    Reader = cluster:restart(Cluster, Reader),
    ?assertEqual({ok, value}, cluster:call(Reader, barrel_p2p_map, get, [m, received])).

receive_and_end(Writer, Step) ->
    Killer = open_port({spawn, "sh -c 'read go && kill -9 " ++ os:getpid() ++ "'"}, []),
    ok = barrel_p2p_map:subscribe(m),
    ok = erpc:call(Writer, barrel_p2p_map, put, [m, received, value]),
    receive
        {barrel_p2p_map, m, {put, received, value}} -> Step(Writer)
    end,
    true = port_command(Killer, "go\n").

start(Config, Name, Env) ->
    cluster:start(?config(cluster, Config), Name, #{start_app => true, env => Env}).
