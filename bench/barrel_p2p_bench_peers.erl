%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The measurements of one node, the *hub*, with many peers. They run in the controlling node.
-module(barrel_p2p_bench_peers).

%% API
-export([kinds/1, sample/4]).

-export_type([kind/0]).

-type kind() :: fan_out | spread | paced_spread.
-type vm() :: barrel_p2p_bench_place:vm().

-define(CALLERS, 64).
-define(FAN_OUT_PERIOD_MS, 3).
-define(CALL_PERIOD_MS, 6).
-define(MESSAGE_BYTES, 250).
-define(TIMEOUT_MS, 120000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc What is measured on a carrier.
-spec kinds(barrel_p2p_bench_figures:carrier()) -> [kind()].
kinds(barrel_p2p) -> [fan_out, paced_spread, spread];
kinds(inet_tcp) -> [fan_out, paced_spread, spread];
kinds(inet_tls) -> [fan_out, paced_spread, spread];
kinds(_Carrier) -> [].

%% @doc Measures once.
-spec sample(kind(), Hub :: vm(), Peers :: [vm(), ...], {WarmMs :: pos_integer(), RunMs :: pos_integer()}) ->
    [{barrel_p2p_bench_figures:metric(), number()}].
sample(fan_out, Hub, Peers, {WarmMs, RunMs}) ->
    _ = fan_out(Hub, Peers, WarmMs),
    [{fan_out_cpu, fan_out(Hub, Peers, RunMs)}];
sample(paced_spread, Hub, Peers, {WarmMs, RunMs}) ->
    Servers = lists:map(fun start_server/1, Peers),
    _ = spread(Hub, Servers, ?CALL_PERIOD_MS, WarmMs),
    {_Rate, Micros} = spread(Hub, Servers, ?CALL_PERIOD_MS, RunMs),
    ok = call(Hub, barrel_p2p_bench_calls, stop_servers, [Servers]),
    [{paced_spread_cpu, Micros}];
sample(spread, Hub, Peers, {WarmMs, RunMs}) ->
    Servers = [start_server(lists:nth(N rem length(Peers) + 1, Peers)) || N <- lists:seq(1, ?CALLERS)],
    _ = spread(Hub, Servers, 0, WarmMs),
    {Rate, Micros} = spread(Hub, Servers, 0, RunMs),
    ok = call(Hub, barrel_p2p_bench_calls, stop_servers, [Servers]),
    [{spread_calls, Rate}, {spread_cpu, Micros}].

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

%% Returns the calls a second, and the processor time of the hub for each.
spread(Hub, Servers, PeriodMs, RunMs) ->
    Before = cpu_nanos(Hub),
    #{calls := Calls, micros := Micros, first := First} =
        call(Hub, barrel_p2p_bench_calls, run, [Servers, PeriodMs, RunMs]),
    Used = cpu_nanos(Hub) - Before,
    true = call(Hub, erlang, exit, [First, kill]),
    {Calls * 1.0e6 / Micros, Used / 1000 / Calls}.

cpu_nanos(Vm) ->
    barrel_p2p_bench_usage:cpu_nanos([barrel_p2p_bench_place:os_pid(Vm)]).

call(Vm, Module, Function, Args) ->
    barrel_p2p_bench_place:call(Vm, Module, Function, Args, 2 * ?TIMEOUT_MS).
