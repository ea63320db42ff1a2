%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Channels to a peer whose transport answers while its VM is slow, as on an overloaded host. A suspended
%%% `net_kernel' stands in for the load. A VM that is stuck gets no such patience.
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
    a_set_up_ends_when_its_peer_falls_silent/1,
    a_dial_to_a_stuck_vm_ends/1,
    a_set_up_with_a_stuck_acceptor_ends/1,
    a_set_up_with_a_stuck_initiator_ends/1,
    a_configured_net_setuptime_outlasts_a_hang/1
]).

%% Longer than the 7 s of `net_setuptime', and than the 10 s of `auth_handshake_timeout'.
-define(SLOW_MS, 12000).
%% Shorter than the idle timeout of these nodes, and than the limit for a peer that answers.
-define(WAIT_MS, 50000).
%% Longer than a case.
-define(STUCK_MS, 600000).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        a_dial_outlasts_the_default_limits,
        a_set_up_outlasts_the_default_of_net_setuptime,
        a_configured_net_setuptime_stays,
        a_set_up_ends_when_its_peer_falls_silent,
        a_dial_to_a_stuck_vm_ends,
        a_set_up_with_a_stuck_acceptor_ends,
        a_set_up_with_a_stuck_initiator_ends,
        a_configured_net_setuptime_outlasts_a_hang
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
    await_request(B),
    ok = cluster:signal(B, "STOP"),
    ?assertEqual(false, await_result(Connecting, ?WAIT_MS)),
    cluster:kill(B).

a_dial_to_a_stuck_vm_ends(Config) ->
    assert_gives_up(start_pair(Config, [])).

a_set_up_with_a_stuck_acceptor_ends(Config) ->
    assert_gives_up(open_link(start_pair(Config, []))).

%% The connect of the acceptor waits for the set-up that the stuck node has begun.
a_set_up_with_a_stuck_initiator_ends(Config) ->
    {A, B} = open_link(start_pair(Config, [])),
    ok = cluster:call(B, sys, suspend, [net_kernel]),
    ok = peer:cast(cluster:peer(A), net_kernel, connect_node, [B]),
    await_request(B),
    %% the freeze begins a moment after its call returns, which is enough for a handshake
    ok = cluster:run(A, fun() -> suspend_set_up(B) end),
    unlink(freezing:freeze(A, ?STUCK_MS)),
    ok = cluster:call(B, sys, resume, [net_kernel]),
    ?assertEqual(false, await_result(connect({B, A}), ?WAIT_MS)),
    cluster:kill(A).

a_configured_net_setuptime_outlasts_a_hang(Config) ->
    {_A, B} = Pair = start_pair(Config, [{net_setuptime, ?WAIT_MS div 1000}]),
    _ = freezing:freeze(B, ?SLOW_MS + 3000),
    ?assertEqual(true, await_result(connect(Pair), ?WAIT_MS)).

assert_gives_up({_A, B} = Pair) ->
    unlink(freezing:freeze(B, ?STUCK_MS)),
    {Us, Result} = timer:tc(fun() -> await_result(connect(Pair), ?WAIT_MS) end),
    ct:pal("the connect has ended after ~b ms", [Us div 1000]),
    ?assertEqual(false, Result),
    cluster:kill(B).

await_request(Node) ->
    HasRequest = fun() -> process_info(whereis(net_kernel), messages) =/= {messages, []} end,
    true = cluster:await(Node, HasRequest, ?WAIT_MS).

%% Runs on the initiator.
suspend_set_up(Acceptor) ->
    {ok, SetUp} = net_kernel:node_info(Acceptor, owner),
    _Holder = suspension:start_holder(fun() -> erlang:suspend_process(SetUp) end),
    ok.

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

connect_to_slow_peer({_A, B} = Pair) ->
    ok = cluster:call(B, sys, suspend, [net_kernel]),
    connect(Pair).

connect({A, B}) ->
    Case = self(),
    Connect = fun() -> cluster:call(A, net_kernel, connect_node, [B], 2 * ?WAIT_MS) end,
    spawn_link(fun() -> Case ! {self(), Connect()} end).

await_result(Connecting, Ms) ->
    receive
        {Connecting, Result} -> Result
    after Ms -> waiting
    end.
