%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The list of metrics, and pure functions that turn samples into figures.
%%%
%%% A *sample* is the result of one measurement in one round. A *figure* is the median
%%% or the maximum of the samples of all rounds. A *ratio* compares two carriers of
%%% the same run.
-module(barrel_p2p_bench_figures).

-export([rows/0, row/1, samples/1, figure/4, ratio/5, ratio_range/5, quantile/2, median/1, summarize/1, per/2]).

-export_type([scene/0, carrier/0, metric/0, samples/0, row/0, sample/0]).

%% The network of a measurement: a veth with one core for each node or with default schedulers, loopback, a path of
%% 20 ms with loss, or a line shared with one TCP flow. `busy' is a veth between a hub and busy peers.
-type scene() :: pinned | unpinned | busy | loopback | {path, LossPercent :: non_neg_integer()} | fair.
-type carrier() :: atom().
-type metric() ::
    atom()
    | {barrel_p2p_bench_serial:kind(), share | time | cpu}
    | {atom(), Callers :: pos_integer()}
    | {atom(), Size :: pos_integer(), Senders :: pos_integer()}.
-type sample() :: {scene(), carrier(), metric(), number() | unknown}.
-type samples() :: #{{scene(), carrier(), metric()} => [number(), ...]}.
-type row() :: #{
    metric := metric(),
    title := string(),
    %% the unit of the table, which shows a sample divided by `divisor'
    unit := string(),
    divisor := pos_integer(),
    decimals := non_neg_integer(),
    %% the unit of the samples
    raw_unit := string(),
    figure := median | max,
    better := less | more
}.

-define(MIB, 1048576).
-define(CALLERS, [1, 16, 256]).

%%%===================================================================
%%% What is measured
%%%===================================================================

%% @doc Every metric, in the order of the table.
-spec rows() -> [row()].
rows() ->
    [rate({calls, N}, ["calls, ", callers(N)], "/s", 1, "1/s") || N <- ?CALLERS] ++
        [cost({cpu_per_call, N}, ["processor time of a call, ", callers(N)], "us", "us") || N <- ?CALLERS] ++
        [time({call_p50, N}, lists:flatten(["round trip, ", callers(N), ", p50"]), "us", 1, 0) || N <- ?CALLERS] ++
        [cost({packets_per_call, N}, ["packets for a call, ", callers(N)], "both ways", "1") || N <- ?CALLERS] ++
        [cost(paced_cpu, "processor time of a paced call", "us", "us"), time(paced_p50, "round trip of a paced call, p50", "us", 1, 0)] ++
        peer_rows() ++
        busy_rows() ++
        message_rows().

peer_rows() ->
    [
        rate(erpc_calls, "erpc calls, 32 callers", "/s", 1, "1/s"),
        cost(erpc_cpu, "processor time of an erpc call, 32 callers", "us", "us"),
        rate(spread_calls, "calls, 64 callers over 12 peers", "/s", 1, "1/s"),
        cost(paced_spread_cpu, "processor time of the hub, paced calls to 12 peers", "us/call", "us"),
        cost(spread_cpu, "processor time of the hub, 64 callers over 12 peers", "us/call", "us"),
        cost(fan_out_cpu, "processor time of the hub, fan-out to 12 peers", "us/message", "us")
    ].

busy_rows() ->
    Fairness = rate(shared_fairness, "shared interface, smallest / largest share", "times", 1, "1"),
    [
        time(slow_p99, "slow interface, round trip on another, p99", "ms", 1000, 2),
        rate(slow_rate, "slow interface, bulk to four peers", "Mbit/s", 1, "Mbit/s"),
        time(shared_p99, "shared interface, round trip, p99", "ms", 1000, 2),
        Fairness#{decimals := 2},
        rate(shared_rate, "shared interface, bulk to four peers", "Mbit/s", 1, "Mbit/s"),
        time(quiet_p50, "quiet peer, round trip, p50", "ms", 1000, 2),
        time(quiet_p99, "quiet peer, round trip, p99", "ms", 1000, 2),
        rate(quiet_rate, "quiet peer, bulk of four others", "Mbit/s", 1, "Mbit/s"),
        cost(quiet_drops, "quiet peer, drops at the hub's sockets", "/s", "1/s"),
        time(multicall_p50, "multicall, 8 answers of 200 kB, p50", "ms", 1000, 2),
        time(multicall_p90, "multicall, 8 answers of 200 kB, p90", "ms", 1000, 2),
        cost(multicall_drops, "multicall, drops at the hub's sockets", "/call", "1")
    ] ++
        serial_rows(serial_bulk, "bulk", "s/GiB") ++
        serial_rows(serial_calls, "calls", "us") ++
        serial_rows(serial_batched, "batched messages", "us") ++
        serial_rows(serial_single, "single messages", "us").

serial_rows(Kind, Load, Unit) ->
    [
        cost({Kind, share}, [Load, " of 12 peers, serial share"], "%", "%"),
        cost({Kind, time}, [Load, " of 12 peers, serial time"], Unit, Unit),
        cost({Kind, cpu}, [Load, " of 12 peers, processor time of the hub"], Unit, Unit)
    ].

message_rows() ->
    [
        time(rtt_p50, "round trip, p50", "us", 1, 0),
        time(rtt_p99, "round trip, p99", "us", 1, 0),
        time(rtt_links_worst, "round trip, slowest of 8 links, p50", "us", 1, 0),
        time(rtt_links_rotating, "round trip, 8 links in rotation, p50", "us", 1, 0),
        time(rtt_computing, "round trip, schedulers computing, p50", "us", 1, 0)
    ] ++
        [
            rate({messages, Size, Senders}, ["messages of ", bytes(Size), ", ", senders(Senders)], "k/s", 1000, "1/s")
         || Size <- [16, 1024], Senders <- [1, 8]
        ] ++
        [
            rate({bulk, Size, Senders}, ["bulk, ", bytes(Size), ", ", senders(Senders)], "MiB/s", 1, "MiB/s")
         || {Size, Senders} <- [{?MIB, 1}, {?MIB, 4}, {65536, 1}]
        ] ++
        [
            time(rtt_bulk_p50, "round trip under bulk, p50", "ms", 1000, 2),
            time(rtt_bulk_p99, "round trip under bulk, p99", "ms", 1000, 2),
            (time(rtt_bulk_max, "round trip under bulk, worst of all", "ms", 1000, 2))#{figure := max},
            rate(rtt_bulk_count, "round trips under bulk", "/s", 1, "1/s"),
            cost(cpu_per_rtt, "processor time, round trip", "us", "us"),
            cost({cpu_per_message, 16, 1}, "processor time, 16 B, 1 sender", "us/message", "us")
        ] ++
        [
            cost({cpu_per_gib, Size, Senders}, ["processor time, ", bytes(Size), ", ", senders(Senders)], "s/GiB", "s/GiB")
         || {Size, Senders} <- [{?MIB, 1}, {?MIB, 4}]
        ] ++
        [
            (time(turn_max, "longest turn on a scheduler", "ms", 1000, 2))#{figure := max},
            cost(turns_long, "turns over 1 ms", "per million", "1/1000000"),
            time(first_contact, "first contact", "ms", 1000, 1),
            time(warm_contact, "first contact, code loaded", "ms", 1000, 1),
            time(wake, "wake without a link", "ms", 1000, 1),
            cost(wake_ratio, "wake / first contact, code loaded", "times", "1"),
            cost(idle_cpu, "idle pair, connected", "ms/min", "ms/min"),
            cost(idle_cpu_alone, "idle pair, not connected", "ms/min", "ms/min"),
            cost(link_memory, "idle link, all memory", "KiB", "KiB"),
            cost(link_vm, "idle link, memory of the VM", "KiB", "KiB"),
            cost(link_native, "idle link, native memory", "KiB", "KiB"),
            cost(awake_memory, "awake channel and link, all memory", "KiB", "KiB"),
            cost(awake_vm, "awake channel and link, memory of the VM", "KiB", "KiB"),
            cost(asleep_memory, "sleeping channel, all memory", "KiB", "KiB"),
            cost(asleep_vm, "sleeping channel, memory of the VM", "KiB", "KiB"),
            cost(asleep_ratio, "sleeping / awake, all memory", "times", "1"),
            rate(share, "share beside one TCP flow", "%", 1, "%")
        ].

time(Metric, Title, Unit, Divisor, Decimals) ->
    #{
        metric => Metric, title => Title, unit => Unit, divisor => Divisor, decimals => Decimals,
        raw_unit => "us", figure => median, better => less
    }.

rate(Metric, Title, Unit, Divisor, RawUnit) ->
    #{
        metric => Metric, title => lists:flatten(Title), unit => Unit, divisor => Divisor, decimals => 0,
        raw_unit => RawUnit, figure => median, better => more
    }.

cost(Metric, Title, Unit, RawUnit) ->
    #{
        metric => Metric, title => lists:flatten(Title), unit => Unit, divisor => 1, decimals => 2,
        raw_unit => RawUnit, figure => median, better => less
    }.

bytes(?MIB) -> "1 MiB";
bytes(65536) -> "64 KiB";
bytes(1024) -> "1 KiB";
bytes(Bytes) -> integer_to_list(Bytes) ++ " B".

callers(1) -> "1 caller";
callers(N) -> integer_to_list(N) ++ " callers".

senders(1) -> "1 sender";
senders(N) -> integer_to_list(N) ++ " senders".

%% @doc The row of a metric.
-spec row(metric()) -> row().
row(Metric) ->
    [Row] = [R || #{metric := M} = R <- rows(), M =:= Metric],
    Row.

%%%===================================================================
%%% From samples to figures
%%%===================================================================

%% @doc Groups samples by scene, carrier and metric, in the order of the rounds. Drops unknown values.
-spec samples([sample()]) -> samples().
samples(Samples) ->
    lists:foldr(
        fun
            ({_, _, _, unknown}, All) -> All;
            ({Scene, Carrier, Metric, Value}, All) ->
                maps:update_with({Scene, Carrier, Metric}, fun(Values) -> [Value | Values] end, [Value], All)
        end,
        #{},
        Samples
    ).

-spec figure(scene(), carrier(), metric(), samples()) -> number() | unknown.
figure(Scene, Carrier, Metric, Samples) ->
    case {maps:get({Scene, Carrier, Metric}, Samples, []), row(Metric)} of
        {[], _} -> unknown;
        {Values, #{figure := max}} -> lists:max(Values);
        {Values, #{figure := median}} -> median(Values)
    end.

%% @doc The figure of one carrier divided by the figure of another.
-spec ratio(scene(), carrier(), carrier(), metric(), samples()) -> float() | unknown.
ratio(Scene, Carrier, Other, Metric, Samples) ->
    divided(figure(Scene, Carrier, Metric, Samples), figure(Scene, Other, Metric, Samples)).

%% @doc The smallest and the largest ratio of a single round. The range shows the noise.
-spec ratio_range(scene(), carrier(), carrier(), metric(), samples()) -> {float(), float()} | unknown.
ratio_range(Scene, Carrier, Other, Metric, Samples) ->
    Of = fun(C) -> maps:get({Scene, C, Metric}, Samples, []) end,
    case {Of(Carrier), Of(Other)} of
        {[_ | _] = As, [_ | _] = Bs} when length(As) =:= length(Bs) ->
            case [divided(A, B) || {A, B} <- lists:zip(As, Bs), B /= 0] of
                [] -> unknown;
                Ratios -> {lists:min(Ratios), lists:max(Ratios)}
            end;
        _ ->
            unknown
    end.

divided(A, B) when A =:= unknown; B =:= unknown; B == 0 -> unknown;
divided(A, B) -> A / B.

%% @doc The quantile of a sorted list, by nearest rank.
-spec quantile(Part :: float(), Sorted :: [number(), ...]) -> number().
quantile(Part, Sorted) ->
    lists:nth(max(1, ceil(Part * length(Sorted))), Sorted).

-spec median([number(), ...]) -> number().
median(Values) ->
    Sorted = lists:sort(Values),
    Half = length(Sorted) div 2,
    case length(Sorted) rem 2 of
        1 -> lists:nth(Half + 1, Sorted);
        0 -> (lists:nth(Half, Sorted) + lists:nth(Half + 1, Sorted)) / 2
    end.

%% @doc The medians of the first values, of the second values, and of their ratios.
-spec summarize([{number(), number()}, ...]) -> [number(), ...].
summarize(Pairs) ->
    {Firsts, Seconds} = lists:unzip(Pairs),
    Ratios = [First / Second || {First, Second} <- Pairs],
    [median(Samples) || Samples <- [Firsts, Seconds, Ratios]].

%% @doc Divides an amount by a count. Returns `unknown' if the count is 0 or the amount is unknown.
-spec per(number() | unknown, number()) -> float() | unknown.
per(unknown, _Count) -> unknown;
per(_Amount, Count) when Count == 0 -> unknown;
per(Amount, Count) -> Amount / Count.
