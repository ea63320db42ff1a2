%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The first program of a user: join a seed, look up its service, and send a message.
%%% `first_join_SUITE' runs it on two hosts, and measures the wait.
-module(first_lookup_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0]).
-export([a_service_is_found_directly_after_the_join/1]).

-define(PERIOD_MS, 2000).
-define(WAIT_MS, 30000).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [a_service_is_found_directly_after_the_join].

a_service_is_found_directly_after_the_join(Config) ->
    Seed = cluster:start(?config(cluster, Config), seed, #{start_app => true}),
    New = cluster:start(?config(cluster, Config), new, #{}),
    Worker = cluster:call(Seed, erlang, spawn, [timer, sleep, [infinity]]),
    ok = cluster:call(Seed, barrel_p2p, register_service, [worker_pool, Worker, #{}]),
    cluster:run(New, fun() ->
        {ok, _} = application:ensure_all_started(barrel_p2p),
        Deadline = barrel_p2p_time:deadline(?PERIOD_MS),
        ok = barrel_p2p:join(Seed),
        {ok, Seed, Pid} = find_service(worker_pool, Deadline),
        Pid ! work
    end),
    cluster:await_equal(Seed, {erlang, process_info, [Worker, messages]}, {messages, [work]}, ?WAIT_MS).

%% On an overloaded machine the join may outlast the wait. Only then is a miss correct.
find_service(Name, Deadline) ->
    case barrel_p2p:whereis_service(Name) of
        {error, not_found} ->
            ?assertEqual(0, barrel_p2p_time:time_left(Deadline)),
            barrel_p2p:whereis_service(Name, #{retries => ?WAIT_MS div 500});
        Found ->
            Found
    end.
