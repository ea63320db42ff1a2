%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Channels to a peer whose transport answers while its VM is slow, as on an overloaded host. A suspended
%%% `net_kernel' stands in for the load.
-module(slow_peers_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0]).
%% Cases
-export([
    a_set_up_outlasts_the_default_of_net_setuptime/1,
    a_configured_net_setuptime_stays/1,
    a_set_up_ends_when_its_peer_falls_silent/1
]).

%% Longer than the 7 s of `net_setuptime', and than the 10 s of `auth_handshake_timeout'.
-define(SLOW_MS, 12000).
%% Shorter than the idle timeout of these nodes, and than the limit for a peer that answers.
-define(WAIT_MS, 50000).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        a_set_up_outlasts_the_default_of_net_setuptime,
        a_configured_net_setuptime_stays,
        a_set_up_ends_when_its_peer_falls_silent
    ].

a_set_up_outlasts_the_default_of_net_setuptime(Config) ->
    {_A, B, Connecting} = connect_to_slow_peer(Config, []),
    ?assertEqual(waiting, await_result(Connecting, ?SLOW_MS)),
    ok = cluster:call(B, sys, resume, [net_kernel]),
    ?assertEqual(true, await_result(Connecting, ?WAIT_MS)).

a_configured_net_setuptime_stays(Config) ->
    {_A, B, Connecting} = connect_to_slow_peer(Config, [{net_setuptime, 2}]),
    ?assertEqual(false, await_result(Connecting, ?WAIT_MS)),
    ok = cluster:call(B, sys, resume, [net_kernel]).

a_set_up_ends_when_its_peer_falls_silent(Config) ->
    {A, B, Connecting} = connect_to_slow_peer(Config, []),
    true = cluster:await(A, fun() -> barrel_p2p_endpoint:links() =/= [] end, ?WAIT_MS),
    ok = cluster:signal(B, "STOP"),
    ?assertEqual(false, await_result(Connecting, ?WAIT_MS)),
    cluster:kill(B).

connect_to_slow_peer(Config, Kernel) ->
    Cluster = ?config(cluster, Config),
    Env = [{idle_timeout_ms, 100000}],
    A = cluster:start(Cluster, a, #{env => Env, kernel => Kernel}),
    B = cluster:start(Cluster, b, #{env => Env}),
    ok = cluster:call(B, sys, suspend, [net_kernel]),
    Case = self(),
    Connect = fun() -> Case ! {self(), cluster:call(A, net_kernel, connect_node, [B], 2 * ?WAIT_MS)} end,
    {A, B, spawn_link(Connect)}.

await_result(Connecting, Ms) ->
    receive
        {Connecting, Result} -> Result
    after Ms -> waiting
    end.
