%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The measurements of one node, the *hub*, with many peers. They run in the controlling node.
-module(barrel_p2p_bench_peers).

%% API
-export([kinds/1, sample/4]).

-export_type([kind/0]).

-type kind() :: fan_out | spread.
-type vm() :: barrel_p2p_bench_place:vm().

-define(CALLERS, 64).
-define(FAN_OUT_PERIOD_MS, 3).
-define(MESSAGE_BYTES, 250).
-define(TIMEOUT_MS, 120000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc What is measured on a carrier.
-spec kinds(barrel_p2p_bench_figures:carrier()) -> [kind()].
kinds(barrel_p2p) -> [fan_out, spread];
kinds(inet_tcp) -> [fan_out, spread];
kinds(inet_tls) -> [fan_out, spread];
kinds(_Carrier) -> [].

%% @doc Measures once.
-spec sample(kind(), Hub :: vm(), Peers :: [vm(), ...], {WarmMs :: pos_integer(), RunMs :: pos_integer()}) ->
    [{barrel_p2p_bench_figures:metric(), number()}].
sample(fan_out, Hub, Peers, {WarmMs, RunMs}) ->
    _ = fan_out(Hub, Peers, WarmMs),
    [{fan_out_cpu, fan_out(Hub, Peers, RunMs)}];
sample(spread, Hub, Peers, {WarmMs, RunMs}) ->
    Servers = [start_server(lists:nth(N rem length(Peers) + 1, Peers)) || N <- lists:seq(1, ?CALLERS)],
    _ = spread(Hub, Servers, WarmMs),
    Samples = spread(Hub, Servers, RunMs),
    ok = call(Hub, barrel_p2p_bench_calls, stop_servers, [Servers]),
    Samples.

%%%===================================================================
%%% Internal
%%%===================================================================

%% Returns the processor time of the hub for one message, in microseconds.
fan_out(Hub, Peers, RunMs) ->
    Sinks = lists:append([call(Peer, barrel_p2p_bench_node, start_sinks, [1]) || Peer <- Peers]),
    Periods = RunMs div ?FAN_OUT_PERIOD_MS,
    Before = cpu_nanos(Hub),
    ok = call(Hub, barrel_p2p_bench_node, send_to_all, [Sinks, ?MESSAGE_BYTES, ?FAN_OUT_PERIOD_MS, Periods]),
    (cpu_nanos(Hub) - Before) / 1000 / (Periods * length(Peers)).

start_server(Peer) ->
    [Server] = call(Peer, barrel_p2p_bench_calls, start_servers, [1]),
    Server.

spread(Hub, Servers, RunMs) ->
    Before = cpu_nanos(Hub),
    #{calls := Calls, micros := Micros, first := First} = call(Hub, barrel_p2p_bench_calls, run, [Servers, 0, RunMs]),
    Used = cpu_nanos(Hub) - Before,
    true = call(Hub, erlang, exit, [First, kill]),
    [{spread_calls, Calls * 1.0e6 / Micros}, {spread_cpu, Used / 1000 / Calls}].

cpu_nanos(Vm) ->
    barrel_p2p_bench_usage:cpu_nanos([barrel_p2p_bench_place:os_pid(Vm)]).

call(Vm, Module, Function, Args) ->
    barrel_p2p_bench_place:call(Vm, Module, Function, Args, 2 * ?TIMEOUT_MS).
