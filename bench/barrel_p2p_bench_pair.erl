%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The measurements of a pair with traffic: two nodes, or bare QUIC. They run in the
%%% controlling node.
-module(barrel_p2p_bench_pair).

-include("barrel_p2p_bench.hrl").

%% API
-export([sample/4, datagram/1]).

-export_type([kind/0]).

-type kind() ::
    rtt
    | rtt_links
    | rtt_computing
    | rtt_under_bulk
    | {rtt_under_bulk, Size :: pos_integer()}
    | {messages | bulk, Size :: pos_integer(), Senders :: pos_integer()}
    | {calls, Callers :: pos_integer()}
    | erpc
    | paced
    | turns
    | first_contact.

%% Processes that send bulk while round trips are measured.
-define(BULK_SENDERS, 4).
%% Links of one node in the measurement `rtt_links'.
-define(LINKS, 8).
-define(ERPC_CALLERS, 32).
%% The period of paced calls.
-define(PACE_MS, 2).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Measures once, with the warm-up and length of the plan. `Number' is that of the round, and
%% distinguishes the names of nodes that the measurement starts. A bare pair has only `rtt', `bulk'
%% and `rtt_under_bulk'. Raises if the measurement fails.
-spec sample(kind(), Number :: pos_integer(), #pair{} | #bare{}, #plan{}) ->
    [{barrel_p2p_bench_figures:metric(), number() | unknown}].
sample(rtt, _Number, #bare{} = Bare, Plan) ->
    Times = barrel_p2p_bench_subject:run_bare(["rtt"], Bare, Plan),
    quantiles(Times, rtt_p50, rtt_p99);
sample({bulk, Size, Senders}, _Number, #bare{} = Bare, Plan) ->
    Arguments = ["bulk", "--size", integer_to_list(Size), "--streams", integer_to_list(Senders)],
    #{bytes := Bytes, micros := Micros, cpu_micros := Cpu} =
        barrel_p2p_bench_subject:run_bare(Arguments, Bare, Plan),
    bulk_samples(Size, Senders, Bytes, Micros, Cpu);
sample(rtt_under_bulk, _Number, #bare{} = Bare, Plan) ->
    Times = barrel_p2p_bench_subject:run_bare(["rtt_under_bulk", "--streams", "1"], Bare, Plan),
    #{max_ns := Max, count := Count} = Times,
    quantiles(Times, rtt_bulk_p50, rtt_bulk_p99) ++
        [{rtt_bulk_max, Max / 1000}, {rtt_bulk_count, Count * 1000 / Plan#plan.run_ms}];
sample({calls, N}, _Number, Pair, Plan) ->
    {Rate, Median, Cpu, Packets} = calls(N, 0, Pair, Plan),
    [{{calls, N}, Rate}, {{call_p50, N}, Median}, {{cpu_per_call, N}, Cpu}, {{packets_per_call, N}, Packets}];
sample(erpc, _Number, #pair{b = B} = Pair, Plan) ->
    Nodes = lists:duplicate(?ERPC_CALLERS, barrel_p2p_bench_place:name(B)),
    {Rate, _, Cpu, _} = call_servers(Nodes, 0, Pair, Plan),
    [{erpc_calls, Rate}, {erpc_cpu, Cpu}];
sample(paced, _Number, Pair, Plan) ->
    {_, Median, Cpu, _} = calls(1, ?PACE_MS, Pair, Plan),
    [{paced_p50, Median}, {paced_cpu, Cpu}];
sample(rtt, _Number, Pair, Plan) ->
    Echo = at_b(Pair, start_echo, []),
    _ = at_a(Pair, round_trips, [[Echo], 0, Plan#plan.warm_ms]),
    Before = barrel_p2p_bench_subject:cpu_nanos(Pair),
    Times = at_a(Pair, round_trips, [[Echo], 0, Plan#plan.run_ms]),
    Quantiles = [{rtt_p50, quantile(0.5, Times)}, {rtt_p99, quantile(0.99, Times)}],
    case Before of
        unknown ->
            Quantiles;
        _ ->
            Used = barrel_p2p_bench_subject:cpu_nanos(Pair) - Before,
            Quantiles ++ [{cpu_per_rtt, Used / 1000 / length(Times)}]
    end;
sample(rtt_links, Number, #pair{carrier = Carrier, b = B} = Pair, #plan{warm_ms = Warm, run_ms = Run}) ->
    Place = barrel_p2p_bench_place:loopback(),
    Numbers = [100 * Number + N || N <- lists:seq(2, ?LINKS)],
    Others = barrel_p2p_bench_subject:boot_nodes(Place, Carrier, [], Numbers),
    Echoes = [barrel_p2p_bench_subject:call(Vm, start_echo, [], ?TIMEOUT_MS) || Vm <- [B | Others]],
    Median = fun(Some, WarmMs, RunMs) -> quantile(0.5, at_a(Pair, round_trips, [Some, WarmMs, RunMs])) end,
    Rotating = Median(Echoes, Warm, Run div 2),
    Each = [Median([Echo], Warm div 8, Run div 5) || Echo <- Echoes],
    lists:foreach(fun barrel_p2p_bench_place:stop/1, Others),
    [{rtt_links_worst, lists:max(Each)}, {rtt_links_rotating, Rotating}];
sample(rtt_computing, Number, Pair, Plan) ->
    Compute = fun(On) -> [ok, ok] = [at_a(Pair, compute, [On]), at_b(Pair, compute, [On])] end,
    _ = Compute(true),
    [{rtt_p50, Median} | _] = sample(rtt, Number, Pair, Plan),
    _ = Compute(false),
    [{rtt_computing, Median}];
sample(turns, Number, #pair{a = A, b = B} = Pair, Plan) ->
    Timing = fun(On) ->
        [barrel_p2p_bench_place:call(Vm, barrel_p2p_nif, dist_port_timing, [On], ?TIMEOUT_MS) || Vm <- [A, B]]
    end,
    _ = Timing(true),
    _ = [sample(Kind, Number, Pair, Plan) || Kind <- [rtt, {messages, 16, 8}, {messages, 1024, 8}, rtt_under_bulk]],
    {Calls, Long, Longest} = lists:unzip3(Timing(false)),
    [{turn_max, lists:max(Longest)}, {turns_long, barrel_p2p_bench_figures:per(1.0e6 * lists:sum(Long), lists:sum(Calls))}];
sample({messages, Size, Senders}, _Number, Pair, Plan) ->
    #{messages := Messages, micros := Micros, cpu_micros := Cpu} = flow(Size, Senders, Pair, Plan),
    [
        {{messages, Size, Senders}, Messages * 1.0e6 / Micros}
        | [
            {{cpu_per_message, Size, Senders}, barrel_p2p_bench_figures:per(Cpu, Messages)}
         || {Size, Senders} =:= {16, 1}
        ]
    ];
sample({bulk, Size, Senders}, _Number, Pair, Plan) ->
    #{bytes := Bytes, micros := Micros, cpu_micros := Cpu} = flow(Size, Senders, Pair, Plan),
    bulk_samples(Size, Senders, Bytes, Micros, Cpu);
sample(rtt_under_bulk, Number, Pair, Plan) ->
    sample({rtt_under_bulk, ?MIB}, Number, Pair, Plan);
sample({rtt_under_bulk, Size}, _Number, Pair, Plan) ->
    Sinks = at_b(Pair, start_sinks, [?BULK_SENDERS]),
    Echo = at_b(Pair, start_echo, []),
    ok = at_a(Pair, start_senders, [Sinks, Size]),
    #{bytes := _} = at_b(Pair, window, [Plan#plan.warm_ms, 1, []]),
    Times = at_a(Pair, round_trips, [[Echo], 0, Plan#plan.run_ms]),
    ok = at_a(Pair, stop_senders, [Pair#pair.timeout_ms]),
    [
        {rtt_bulk_p50, quantile(0.5, Times)},
        {rtt_bulk_p99, quantile(0.99, Times)},
        {rtt_bulk_max, quantile(1.0, Times)},
        {rtt_bulk_count, length(Times) * 1000 / Plan#plan.run_ms}
    ];
sample(first_contact, Number, #pair{carrier = Carrier} = Pair, _Plan) ->
    Place = barrel_p2p_bench_place:loopback(),
    Fresh = barrel_p2p_bench_place:boot(Place, Carrier, "fresh" ++ integer_to_list(Number), []),
    {Micros, pong} = at_a(Pair, first_contact, [barrel_p2p_bench_place:name(Fresh)]),
    ok = barrel_p2p_bench_place:stop(Fresh),
    [{first_contact, Micros}].

%% @doc The largest datagram size of the links of the carrier `barrel_p2p', in bytes, or 0 if there
%% is no such link.
-spec datagram([#pair{}]) -> non_neg_integer().
datagram(Pairs) ->
    lists:max([
        0
        | [
            Mtu
         || #pair{carrier = barrel_p2p, a = A} <- Pairs,
            #{mtu := Mtu} <- barrel_p2p_bench_place:call(A, barrel_p2p_endpoint, links, [], ?TIMEOUT_MS)
        ]
    ]).

%%%===================================================================
%%% Internal
%%%===================================================================

%% Returns the calls a second, their median time, and the processor time and the packets for each.
calls(Callers, PeriodMs, #pair{b = B, timeout_ms = Ms} = Pair, Plan) ->
    Servers = barrel_p2p_bench_place:call(B, barrel_p2p_bench_calls, start_servers, [Callers], Ms),
    Figures = call_servers(Servers, PeriodMs, Pair, Plan),
    ok = barrel_p2p_bench_place:call(B, barrel_p2p_bench_calls, stop_servers, [Servers], Ms),
    Figures.

call_servers(Servers, PeriodMs, #pair{a = A, timeout_ms = Ms} = Pair, Plan) ->
    At = fun(Vm, Function, Args) -> barrel_p2p_bench_place:call(Vm, barrel_p2p_bench_calls, Function, Args, Ms) end,
    #{first := Warm} = At(A, run, [Servers, PeriodMs, Plan#plan.warm_ms]),
    true = barrel_p2p_bench_place:call(A, erlang, exit, [Warm, kill], Ms),
    {Cpu0, Packets0} = read_usage(Pair),
    #{calls := Calls, micros := Micros, first := First} = At(A, run, [Servers, PeriodMs, Plan#plan.run_ms]),
    {Cpu1, Packets1} = read_usage(Pair),
    Median = quantile(0.5, At(A, times, [First])),
    {Calls * 1.0e6 / Micros, Median, (Cpu1 - Cpu0) / 1000 / Calls, (Packets1 - Packets0) / Calls}.

read_usage(#pair{a = A} = Pair) ->
    Cpu = barrel_p2p_bench_subject:cpu_nanos(Pair),
    Packets = barrel_p2p_bench_usage:packets(barrel_p2p_bench_place:os_pid(A)),
    {Cpu, Packets}.

%% Runs senders on A and sinks on B. Returns what B counts while the flow is steady.
flow(Size, Senders, Pair, Plan) ->
    Sinks = at_b(Pair, start_sinks, [Senders]),
    ok = at_a(Pair, start_senders, [Sinks, Size]),
    OsPids = barrel_p2p_bench_subject:os_pids(Pair),
    Window = at_b(Pair, window, [Plan#plan.warm_ms, Plan#plan.run_ms, OsPids]),
    ok = at_a(Pair, stop_senders, [Pair#pair.timeout_ms]),
    Window.

bulk_samples(Size, Senders, Bytes, Micros, Cpu) ->
    Seconds =
        case Cpu of
            unknown -> unknown;
            _ -> Cpu / 1.0e6
        end,
    [
        {{bulk, Size, Senders}, Bytes / ?MIB * 1.0e6 / Micros}
        | [
            {{cpu_per_gib, Size, Senders}, barrel_p2p_bench_figures:per(Seconds, Bytes / (1024 * ?MIB))}
         || Size =:= ?MIB
        ]
    ].

%% Takes nanoseconds, returns microseconds.
quantile(Part, Sorted) ->
    barrel_p2p_bench_figures:quantile(Part, Sorted) / 1000.

quantiles(#{p50_ns := P50, p99_ns := P99}, Half, Most) ->
    [{Half, P50 / 1000}, {Most, P99 / 1000}].

at_a(#pair{a = A, timeout_ms = Ms}, Function, Args) ->
    barrel_p2p_bench_subject:call(A, Function, Args, Ms).

at_b(#pair{b = B, timeout_ms = Ms}, Function, Args) ->
    barrel_p2p_bench_subject:call(B, Function, Args, Ms).
