%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The measurements of one node, the *hub*, with many peers. They run in the controlling node.
%%%
%%% The *serial time* is the processor time of the hub's I/O thread while all peers send. Only with
%%% `dist_controller' `process' does that thread read every datagram, so only that carrier measures it.
-module(barrel_p2p_bench_peers).

%% API
-export([kinds/1, sample/4]).

-export_type([kind/0]).

-type kind() :: fan_out | spread | serial.
-type vm() :: barrel_p2p_bench_place:vm().

-define(CALLERS, 64).
-define(FAN_OUT_PERIOD_MS, 3).
%% Long enough for each message to have a datagram of its own.
-define(FAN_IN_PERIOD_MS, 2).
-define(MESSAGE_BYTES, 250).
-define(BULK_BYTES, 65536).
%% What each peer sends without a pause.
-define(BATCHED_MESSAGES, 20000).
-define(BULK_MESSAGES, 400).
-define(GIB, 1073741824).
-define(IO_THREAD, <<"barrel io">>).
-define(TIMEOUT_MS, 120000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc What is measured on a carrier.
-spec kinds(barrel_p2p_bench_figures:carrier()) -> [kind()].
kinds(barrel_p2p) -> [fan_out, spread];
kinds(inet_tcp) -> [fan_out, spread];
kinds(inet_tls) -> [fan_out, spread];
kinds(barrel_p2p_process) -> [serial];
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
    Samples;
sample(serial, Hub, Peers, {_WarmMs, RunMs}) ->
    Paced = serial_nanos(Hub, Peers, ?MESSAGE_BYTES, ?FAN_IN_PERIOD_MS, RunMs div ?FAN_IN_PERIOD_MS),
    Batched = serial_nanos(Hub, Peers, ?MESSAGE_BYTES, 0, ?BATCHED_MESSAGES),
    Bulk = serial_nanos(Hub, Peers, ?BULK_BYTES, 0, ?BULK_MESSAGES),
    [
        {serial_single, Paced / 1000},
        {serial_batched, Batched / 1000},
        {serial_bulk, Bulk / 1.0e9 * ?GIB / ?BULK_BYTES}
    ].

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

%% Returns the serial time of one message.
serial_nanos(Hub, Peers, Size, PeriodMs, Count) ->
    Sinks = call(Hub, barrel_p2p_bench_node, start_sinks, [length(Peers)]),
    Before = io_nanos(Hub),
    Requests = [
        erpc:send_request(node(), fun() -> call(Peer, barrel_p2p_bench_node, send_to_all, [[Sink], Size, PeriodMs, Count]) end)
     || {Peer, Sink} <- lists:zip(Peers, Sinks)
    ],
    lists:foreach(fun(Request) -> ok = erpc:receive_response(Request) end, Requests),
    (io_nanos(Hub) - Before) / (Count * length(Peers)).

io_nanos(Vm) ->
    barrel_p2p_bench_usage:thread_nanos(barrel_p2p_bench_place:os_pid(Vm), ?IO_THREAD).

cpu_nanos(Vm) ->
    barrel_p2p_bench_usage:cpu_nanos([barrel_p2p_bench_place:os_pid(Vm)]).

call(Vm, Module, Function, Args) ->
    barrel_p2p_bench_place:call(Vm, Module, Function, Args, 2 * ?TIMEOUT_MS).
