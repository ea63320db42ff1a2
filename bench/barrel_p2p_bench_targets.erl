%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The performance targets of the carrier, and pure functions that check a run against them.
%%%
%%% Targets are ratios within one run. bench/README.md explains their figures.
-module(barrel_p2p_bench_targets).

-export([judge/1]).

-export_type([target/0]).

-type target() :: #{
    %% the title of the metric
    name := string(),
    scene := barrel_p2p_bench_figures:scene(),
    metric := barrel_p2p_bench_figures:metric(),
    carrier := barrel_p2p_bench_figures:carrier(),
    %% with `none' the limit applies to the figure itself, in the unit of the table
    other := barrel_p2p_bench_figures:carrier() | none,
    limit := {at_most | at_least, number()},
    figure := float() | unknown,
    %% the smallest and the largest ratio of a single round
    range := {float(), float()} | unknown,
    verdict := met | not_met | not_measured
}.

-define(MIB, 1048576).

%% Milliseconds per minute: a thousandth of a processor.
-define(IDLE_CPU, 60).
%% Milliseconds. A round trip that takes longer means that its process was starved.
-define(STARVED, 200).

%% @doc The targets, with figures and verdicts.
-spec judge(barrel_p2p_bench_figures:samples()) -> [target()].
judge(Samples) ->
    [verdict(Target, Samples) || Target <- lists:flatmap(fun call_targets/1, [pinned, unpinned]) ++ other_targets()].

call_targets(Scene) ->
    [
        target(Scene, {calls, 256}, inet_tls, {at_least, 1.25}),
        target(Scene, {cpu_per_call, 256}, inet_tls, {at_most, 0.8}),
        target(Scene, {calls, 16}, inet_tcp, {at_least, 1.2}),
        target(Scene, {calls, 16}, inet_tls, {at_least, 1.2}),
        target(Scene, {calls, 1}, inet_tcp, {at_least, 1.5}),
        target(Scene, paced_cpu, inet_tcp, {at_most, 1.1}),
        target(Scene, paced_p50, inet_tcp, {at_most, 1.1}),
        target(Scene, {bulk, ?MIB, 1}, inet_tls, {at_least, 1.5})
    ].

other_targets() ->
    [
        target(pinned, erpc_calls, inet_tls, {at_least, 1.1}),
        target(pinned, fan_out_cpu, inet_tls, {at_most, 0.9}),
        target(pinned, spread_calls, inet_tls, {at_least, 1.5}),
        target(busy, slow_p99, inet_tcp, {at_most, 3}),
        target(busy, shared_fairness, none, {at_least, 0.5}),
        target(busy, quiet_p50, inet_tcp, {at_most, 2}),
        target(busy, multicall_p50, inet_tls, {at_most, 1}),
        target(busy, {serial_bulk, share}, none, {at_most, 25}),
        target(busy, {serial_calls, share}, none, {at_most, 25}),
        target(loopback, rtt_links_worst, inet_tcp, {at_most, 1.3}),
        target(loopback, rtt_computing, inet_tcp, {at_most, 1.5}),
        target(loopback, {messages, 16, 1}, inet_tcp, {at_least, 2.0}),
        target(loopback, turn_max, none, {at_most, 1}),
        target(loopback, rtt_bulk_p50, inet_tcp, {at_most, 0.5}),
        target(loopback, rtt_bulk_p99, inet_tcp, {at_most, 1.0}),
        target(loopback, rtt_bulk_max, none, {at_most, ?STARVED}),
        target(loopback, first_contact, inet_tcp, {at_most, 1.5}),
        (target(loopback, first_contact, barrel_p2p, {at_most, 1.2}))#{carrier := barrel_p2p_token},
        (target(loopback, {bulk, ?MIB, 1}, barrel_p2p, {at_least, 0.4}))#{carrier := barrel_p2p_relay},
        (target(loopback, {bulk, ?MIB, 1}, inet_tls, {at_least, 0.5}))#{carrier := barrel_p2p_tcp},
        target(loopback, idle_cpu, none, {at_most, ?IDLE_CPU}),
        target(loopback, link_native, none, {at_most, 64}),
        target(loopback, wake_ratio, none, {at_most, 1}),
        target(loopback, asleep_ratio, none, {at_most, 0.5}),
        target({path, 0}, wake_ratio, none, {at_most, 1}),
        target({path, 0}, {bulk, 65536, 1}, inet_tcp, {at_least, 1.0}),
        target({path, 0}, {bulk, 65536, 1}, inet_tls, {at_least, 1.0}),
        target({path, 0}, rtt_bulk_p50, inet_tcp, {at_most, 1.0}),
        target({path, 1}, rtt_bulk_p99, inet_tcp, {at_most, 0.33}),
        target({path, 1}, {bulk, 65536, 1}, inet_tcp, {at_least, 30.0}),
        target(fair, share, none, {at_most, 85})
    ].

target(Scene, Metric, Other, Limit) ->
    #{title := Title} = barrel_p2p_bench_figures:row(Metric),
    #{
        name => Title, scene => Scene, metric => Metric, carrier => barrel_p2p, other => Other, limit => Limit,
        figure => unknown, range => unknown, verdict => not_measured
    }.

verdict(#{limit := Limit} = Target, Samples) ->
    case measured(Target, Samples) of
        {unknown, _} -> Target;
        {Figure, Range} -> Target#{figure := Figure, range := Range, verdict := verdict(Limit, Figure)}
    end;
verdict({at_most, Limit}, Figure) when Figure =< Limit -> met;
verdict({at_least, Limit}, Figure) when Figure >= Limit -> met;
verdict(_Limit, _Figure) -> not_met.

%% The idle cost of a connection is that of the connected pair minus that of the unconnected pair.
measured(#{metric := idle_cpu, other := none} = Target, Samples) ->
    #{scene := Scene, carrier := Carrier} = Target,
    Connected = barrel_p2p_bench_figures:figure(Scene, Carrier, idle_cpu, Samples),
    Alone = barrel_p2p_bench_figures:figure(Scene, Carrier, idle_cpu_alone, Samples),
    case Connected =:= unknown orelse Alone =:= unknown of
        true -> {unknown, unknown};
        false -> {float(max(0, Connected - Alone)), unknown}
    end;
measured(#{other := none} = Target, Samples) ->
    #{scene := Scene, carrier := Carrier, metric := Metric} = Target,
    #{divisor := Divisor} = barrel_p2p_bench_figures:row(Metric),
    case barrel_p2p_bench_figures:figure(Scene, Carrier, Metric, Samples) of
        unknown -> {unknown, unknown};
        Figure -> {Figure / Divisor, unknown}
    end;
measured(#{scene := Scene, carrier := Carrier, other := Other, metric := Metric}, Samples) ->
    {
        barrel_p2p_bench_figures:ratio(Scene, Carrier, Other, Metric, Samples),
        barrel_p2p_bench_figures:ratio_range(Scene, Carrier, Other, Metric, Samples)
    }.
