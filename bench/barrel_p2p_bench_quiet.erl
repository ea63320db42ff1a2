%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures what a node of a quiet cluster costs, and how soon that cluster then repairs a fault.
%%%
%%% <pre>
%%% barrel_p2p_bench_quiet      the order of the run, the idle window and the tables
%%%   _quiet_plan               options, and the clusters that they select
%%%   _repair                   the faults
%%%   _fleet                    starts a cluster
%%%   _network                  its namespaces and router
%%%   _member                   code that runs inside its nodes
%%% </pre>
%%%
%%% All clusters idle at the same time. No node is called during its window: bytes and processor time
%%% come from /proc.
-module(barrel_p2p_bench_quiet).

%% API
-export([main/0]).

-import(barrel_p2p_bench_cluster, [at_once/1, print/2]).

%% Lets the schedulers of a node fall asleep after a call.
-define(PAUSE_MS, 1000).
%% A title, a figure, a cluster, the cluster by whose figure it is divided, and the highest good value.
-define(TARGETS, [
    {"MB a day, partial mesh", mb, partial, none, 120},
    {"MB a day, full mesh", mb, drop_in, none, 120},
    {"MB a day, one dead member", mb, dead, none, 110},
    {"traffic with heartbeats / released", mb, heartbeats, released_heartbeats, 1.1},
    {"traffic, five empty maps / none", mb, maps, partial, 1.1},
    {"traffic, large cluster / small", mb, large, partial, 1.5},
    {"processor time, large cluster / small", cpu, large, partial, 1.5},
    {"processor time / released", cpu, partial, released, 1.1},
    {"traffic / released", mb, partial, released, none},
    {"traffic / `inet_tcp`", mb, partial, inet_tcp, none},
    {"traffic / `inet_tls`", mb, partial, inet_tls, none}
]).

%% @doc The options follow `-extra'.
-spec main() -> no_return().
main() ->
    case {barrel_p2p_bench_quiet_plan:parse(init:get_plain_arguments()), test_os:is_root()} of
        {{ok, Plan}, true} -> barrel_p2p_bench:run_and_halt(fun() -> run(Plan) end);
        {{ok, _}, false} -> refuse("network namespaces need root; use sudo");
        {{error, Text}, _} -> refuse(Text)
    end.

-spec refuse(unicode:chardata()) -> no_return().
refuse(Text) ->
    io:format(standard_error, "bench: ~ts~n", [Text]),
    halt(1).

run(#{idle := Idle, faults := Faults, settle := Settle, window := Window}) ->
    print("OTP ~s on ~ts", [erlang:system_info(otp_release), barrel_p2p_bench_usage:processor()]),
    ForFaults = lists:append([[Current, Released] || {_, Current, Released} <- Faults]),
    Fleets = maps:from_list([{Spec, start_fleet(Spec)} || Spec <- lists:uniq(Idle ++ ForFaults)]),
    print("waiting ~b s, then measuring for ~b s", [Settle, Window]),
    timer:sleep(Settle * 1000),
    Rows = at_once([fun() -> {Spec, measure_idle(maps:get(Spec, Fleets), Window)} end || Spec <- Idle]),
    print("load of the machine: ~s", [barrel_p2p_bench_usage:load()]),
    print_idle(Rows),
    print_targets(Rows),
    Repairs = lists:append([measure_repair(Fault, Fleets) || Fault <- Faults]),
    print_table(["seconds until", "this checkout", "the previous release", "ratio"], Repairs),
    lists:foreach(fun barrel_p2p_bench_fleet:stop/1, maps:values(Fleets)).

start_fleet(#{name := Name, size := Size} = Spec) ->
    {Micros, Fleet} = timer:tc(barrel_p2p_bench_fleet, start, [Spec]),
    print("~s: ~b nodes started in ~.1f s", [Name, Size, Micros / 1.0e6]),
    Fleet.

%%%===================================================================
%%% What is measured
%%%===================================================================

measure_idle(#{spec := #{device := _} = Spec, vms := Vms}, Window) ->
    measure_nodes(Spec, [lists:last(Vms)], Window);
measure_idle(#{spec := Spec, vms := Vms}, Window) ->
    measure_nodes(Spec, Vms, Window).

measure_nodes(Spec, Vms, Window) ->
    Samples = at_once([fun() -> measure_node(Spec, Vm, Window) end || Vm <- Vms]),
    Mean = fun(Key, _) -> lists:sum([maps:get(Key, Sample) || Sample <- Samples]) / length(Samples) end,
    Means = maps:map(Mean, hd(Samples)),
    Means#{most_mb => lists:max([Mb || #{mb := Mb} <- Samples])}.

measure_node(Spec, Vm, Window) ->
    #{handshakes := Handshakes0, links := Links0} = barrel_p2p_bench_fleet:read_counters(Spec, Vm),
    timer:sleep(?PAUSE_MS),
    {Began, Bytes0, Micros0} = read_usage(Vm),
    timer:sleep(Window * 1000),
    {Ended, Bytes1, Micros1} = read_usage(Vm),
    #{handshakes := Handshakes1, links := Links1} = barrel_p2p_bench_fleet:read_counters(Spec, Vm),
    Ms = Ended - Began,
    #{
        mb => (Bytes1 - Bytes0) / 1.0e6 * timer:hours(24) / Ms,
        handshakes => (Handshakes1 - Handshakes0) * timer:minutes(1) / (Ms + ?PAUSE_MS),
        links => (Links0 + Links1) / 2,
        cpu => (Micros1 - Micros0) / Ms
    }.

%% `cpu_nanos/1' is finer, but would miss the threads that end within the window.
read_usage(Vm) ->
    OsPid = barrel_p2p_bench_place:os_pid(Vm),
    Bytes = barrel_p2p_bench_usage:ip_bytes(OsPid),
    {barrel_p2p_time:now_ms(), Bytes, barrel_p2p_bench_usage:cpu_micros([OsPid])}.

measure_repair({Fault, Current, Released}, Fleets) ->
    [Ours, Theirs] = at_once([
        fun() -> barrel_p2p_bench_repair:measure(Fault, maps:get(Spec, Fleets)) end
     || Spec <- [Current, Released]
    ]),
    [[Step, A, B, A / B] || {{Step, A}, {Step, B}} <- lists:zip(Ours, Theirs)].

%%%===================================================================
%%% Tables
%%%===================================================================

print_idle(Rows) ->
    Figures = ["MB a day", "the busiest node", "handshakes a minute", "links", "processor, ms a second"],
    print_table(["an idle node", "nodes" | Figures], lists:map(fun idle_row/1, Rows)).

idle_row({#{title := Title, size := Size}, Figures}) ->
    [Title, Size | [maps:get(Key, Figures) || Key <- [mb, most_mb, handshakes, links, cpu]]].

print_targets(Rows) ->
    ByName = maps:from_list([{Name, Figures} || {#{name := Name}, Figures} <- Rows]),
    Measured = lists:append([target_rows(Target, ByName) || Target <- ?TARGETS]),
    print_table(["", "figure", "at most", "met"], Measured).

target_rows({Title, Key, Name, Other, Limit}, ByName) ->
    case ByName of
        #{Name := #{Key := A}} when Other =:= none -> [[Title | judge(A, Limit)]];
        #{Name := #{Key := A}, Other := #{Key := B}} when B > 0 -> [[Title | judge(A / B, Limit)]];
        _ -> []
    end.

judge(Figure, none) -> [Figure, "", ""];
judge(Figure, Limit) when Figure =< Limit -> [Figure, Limit, "yes"];
judge(Figure, Limit) -> [Figure, Limit, "**no**"].

print_table(_Headings, []) -> ok;
print_table(Headings, Rows) -> barrel_p2p_bench_table:print(Headings, Rows).
