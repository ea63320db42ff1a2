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
    a_dial_outlasts_the_default_limits/1,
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
        a_dial_outlasts_the_default_limits,
        a_set_up_outlasts_the_default_of_net_setuptime,
        a_configured_net_setuptime_stays,
        a_set_up_ends_when_its_peer_falls_silent
    ].

%% The acceptor needs `net_kernel' to check the hello.
a_dial_outlasts_the_default_limits(Config) ->
    assert_waits(start_pair(Config, [])).

a_set_up_outlasts_the_default_of_net_setuptime(Config) ->
    assert_waits(open_link(start_pair(Config, []))).

a_configured_net_setuptime_stays(Config) ->
    {_A, B} = Pair = open_link(start_pair(Config, [{net_setuptime, 5}])),
    ?assertEqual(false, await_result(connect_to_slow_peer(Pair), ?WAIT_MS)),
    ok = cluster:call(B, sys, resume, [net_kernel]).

a_set_up_ends_when_its_peer_falls_silent(Config) ->
    {_A, B} = Pair = open_link(start_pair(Config, [])),
    Connecting = connect_to_slow_peer(Pair),
    HasRequest = fun() -> process_info(whereis(net_kernel), messages) =/= {messages, []} end,
    true = cluster:await(B, HasRequest, ?WAIT_MS),
    ok = cluster:signal(B, "STOP"),
    ?assertEqual(false, await_result(Connecting, ?WAIT_MS)),
    cluster:kill(B).

start_pair(Config, Kernel) ->
    Cluster = ?config(cluster, Config),
    Env = [{idle_timeout_ms, 100000}],
    A = cluster:start(Cluster, a, #{env => Env, kernel => Kernel}),
    {A, cluster:start(Cluster, b, #{env => Env})}.

%% A link outlives its channel by some seconds.
open_link({A, B}) ->
    true = cluster:call(A, net_kernel, connect_node, [B]),
    _ = [cluster:await_rpc_hello(Node, Peer) || {Node, Peer} <- [{A, B}, {B, A}]],
    true = cluster:call(A, erlang, disconnect_node, [B]),
    _ = [cluster:await_nodedown(Node, Peer, ?WAIT_MS) || {Node, Peer} <- [{A, B}, {B, A}]],
    {A, B}.

assert_waits({_A, B} = Pair) ->
    Connecting = connect_to_slow_peer(Pair),
    ?assertEqual(waiting, await_result(Connecting, ?SLOW_MS)),
    ok = cluster:call(B, sys, resume, [net_kernel]),
    ?assertEqual(true, await_result(Connecting, ?WAIT_MS)).

connect_to_slow_peer({A, B}) ->
    ok = cluster:call(B, sys, suspend, [net_kernel]),
    Case = self(),
    Connect = fun() -> cluster:call(A, net_kernel, connect_node, [B], 2 * ?WAIT_MS) end,
    spawn_link(fun() -> Case ! {self(), Connect()} end).

await_result(Connecting, Ms) ->
    receive
        {Connecting, Result} -> Result
    after Ms -> waiting
    end.
