%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures entities: a call beside `gen_server:call', and what grows with their number.
%%%
%%% The first of two nodes runs all entities. What is compared alternates. A figure is the median of
%%% the rounds, and a ratio the median of their ratios.
-module(barrel_p2p_bench_entities).

%% API
-export([main/0]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(COUNTER, barrel_p2p_bench_counter).
-define(CALLERS, 50).
%% The calls of a round. Those of the map store wait for two disks.
-define(CALLS, 10000).
-define(MAP_CALLS, 2500).
-define(CALL_ROUNDS, 9).
-define(GROWTH_ROUNDS, 3).
-define(FEW, 10000).
-define(MANY, 100000).
%% After this many calls the heap of a counter has reached its size.
-define(USES, 10).
-define(IDLE_MS, 30000).
-define(WAIT_MS, 300000).

%% @doc The value of `-parts' lists what is measured.
-spec main() -> no_return().
main() ->
    {ok, [Parts]} = init:get_argument(parts),
    barrel_p2p_bench_services:main(fun() ->
        io:format("Erlang/OTP ~s, 2 nodes~n", [erlang:system_info(otp_release)]),
        lists:foreach(fun run/1, Parts)
    end).

run("calls") ->
    Headings = ["processor time", "entity, us", "`gen_server:call`, us", "ratio", "target"],
    Keys = lists:seq(1, ?CALLERS),
    InMemory = compare_calls(memory, ?CALLS, [
        {"50 remote callers", remote, Keys, add, "<= 2.5"},
        {"50 remote callers of one key", remote, lists:duplicate(?CALLERS, 1), add, "<= 2.5"},
        {"one local caller", local, [1], add, ""}
    ]),
    InMap = compare_calls({map, counters}, ?MAP_CALLS, [
        {"50 remote callers, map store", remote, Keys, add, ""},
        {"50 remote callers, map store, unchanged state", remote, Keys, read, ""}
    ]),
    barrel_p2p_bench_table:print(Headings, InMemory ++ InMap);
run("growth") ->
    Rounds = [{measure_growth(?FEW), measure_growth(?MANY)} || _ <- lists:seq(1, ?GROWTH_ROUNDS)],
    print_sizes(Rounds, [
        {"start all, s", start, "linear"},
        {"start all, processor time, s", start_cpu, "linear"},
        {"drain, s", drain, "linear"},
        {"drain, processor time, s", drain_cpu, "linear"}
    ]);
run("memory") ->
    Clusters = [start_cluster(memory), start_cluster(memory)],
    Memory = lists:zipwith(fun measure_memory/2, Clusters, [?FEW, ?MANY]),
    %% at the same time, because gossip depends on the age of a cluster
    Traffic = ?CLUSTER:in_parallel([fun() -> measure_traffic(Cluster) end || Cluster <- Clusters]),
    lists:foreach(fun ?CLUSTER:stop/1, Clusters),
    [Few, Many] = lists:zipwith(fun maps:merge/2, Memory, Traffic),
    print_sizes([{Few, Many}], [
        {"bytes for each, just after the first calls", started, "<= 4,096"},
        {"bytes for each, just after ten more calls", used, "<= 4,096"},
        {"bytes for each, hibernated", hibernated, "<= 4,096"},
        {"bytes for each, after ten calls that return a timeout", awake, "<= 4,096"},
        {"idle traffic, bytes/s", traffic, "constant"}
    ]).

print_sizes(Rounds, Rows) ->
    Format = fun({Title, Figure, Target}) ->
        Pairs = [{map_get(Figure, Many), map_get(Figure, Few)} || {Few, Many} <- Rounds],
        [OfMany, OfFew, Ratio] = barrel_p2p_bench_figures:summarize(Pairs),
        [Title, OfFew, OfMany, Ratio, Target]
    end,
    barrel_p2p_bench_table:print(["entities", ?FEW, ?MANY, "ratio", "target"], lists:map(Format, Rows)).

%% The second node is drained, so it gets no partition. It keeps the second copy of a map.
start_cluster(Store) ->
    {ok, Cluster} = ?CLUSTER:start(2, #{name => entities}),
    {ok, _} = on(Cluster, remote, fun drain/0),
    lists:foreach(fun(Where) -> on(Cluster, Where, fun() -> start_entities(Store) end) end, [local, remote]),
    ok = on(Cluster, remote, fun await_partitions/0),
    Cluster.

on(Cluster, local, Fun) -> ?CLUSTER:call(Cluster, hd(?CLUSTER:nodes(Cluster)), Fun, []);
on(Cluster, remote, Fun) -> ?CLUSTER:call(Cluster, lists:last(?CLUSTER:nodes(Cluster)), Fun, []).

%% Returns the seconds that have passed, and those that all threads of both nodes have used.
measure_time(Cluster, Fun) ->
    OsPids = [?CLUSTER:os_pid(Cluster, Node) || Node <- ?CLUSTER:nodes(Cluster)],
    Before = barrel_p2p_bench_usage:cpu_nanos(OsPids),
    {Micros, _} = timer:tc(Fun),
    {Micros / 1.0e6, (barrel_p2p_bench_usage:cpu_nanos(OsPids) - Before) / 1.0e9}.

%%%===================================================================
%%% Calls
%%%===================================================================

compare_calls(Store, Calls, Rows) ->
    Cluster = start_cluster(Store),
    Servers = on(Cluster, local, fun start_servers/0),
    Results = [compare_calls(Cluster, Servers, Calls, Row) || Row <- Rows],
    ok = ?CLUSTER:stop(Cluster),
    Results.

%% The first round starts the entities, and is not counted.
compare_calls(Cluster, Servers, Calls, {Title, Where, Keys, Request, Target}) ->
    Pids = [lists:nth(Key, Servers) || Key <- Keys],
    Measure = fun(Callees) ->
        Run = fun() -> run_callers(Callees, Request, Calls) end,
        {_, Seconds} = measure_time(Cluster, fun() -> on(Cluster, Where, Run) end),
        1.0e6 * Seconds / Calls
    end,
    [_ | Rounds] = [{Measure(Keys), Measure(Pids)} || _ <- lists:seq(0, ?CALL_ROUNDS)],
    [Title | barrel_p2p_bench_figures:summarize(Rounds)] ++ [Target].

%%%===================================================================
%%% The number of entities
%%%===================================================================

measure_growth(Size) ->
    Cluster = start_cluster(memory),
    {Start, StartCpu} = measure_time(Cluster, fun() -> call_all(Cluster, remote, Size, add, 1) end),
    %% otherwise only the larger number would have hibernated
    ok = on(Cluster, local, fun() -> await_hibernation(Size) end),
    {Drain, DrainCpu} = measure_time(Cluster, fun() -> move_all(Cluster, Size) end),
    [1] = call_all(Cluster, remote, Size, read, 1),
    ok = ?CLUSTER:stop(Cluster),
    #{start => Start, start_cpu => StartCpu, drain => Drain, drain_cpu => DrainCpu}.

move_all(Cluster, Size) ->
    ok = on(Cluster, remote, fun barrel_p2p:undrain/0),
    on(Cluster, local, fun() ->
        ok = await(fun() -> length(barrel_p2p_shard:owners(counters, 0, 2)) =:= 2 end),
        {ok, _} = drain(),
        ok = await(fun() -> barrel_p2p_entity:count(counters) =:= Size end)
    end).

%% No garbage collection is forced while entities run.
measure_memory(Cluster, Size) ->
    ok = on(Cluster, local, fun() -> lists:foreach(fun erlang:garbage_collect/1, processes()) end),
    Empty = on(Cluster, local, fun read_memory/0),
    Measure = fun() -> (on(Cluster, local, fun read_memory/0) - Empty) div Size end,
    _ = call_all(Cluster, local, Size, add, 1),
    Started = Measure(),
    _ = call_all(Cluster, local, Size, add, ?USES),
    Used = Measure(),
    ok = on(Cluster, local, fun() -> await_hibernation(Size) end),
    Hibernated = Measure(),
    _ = call_all(Cluster, local, Size, add_and_stay_awake, ?USES),
    #{started => Started, used => Used, hibernated => Hibernated, awake => Measure()}.

measure_traffic(Cluster) ->
    {Began, SentBefore, ReceivedBefore} = on(Cluster, local, fun barrel_p2p_bench_cluster:bytes/0),
    timer:sleep(?IDLE_MS),
    {Ended, Sent, Received} = on(Cluster, local, fun barrel_p2p_bench_cluster:bytes/0),
    #{traffic => 1000 * (Sent + Received - SentBefore - ReceivedBefore) div (Ended - Began)}.

%% Calls each key `Times' times, and returns the distinct last replies.
call_all(Cluster, Where, Size, Request, Times) ->
    CallShare = fun(First) ->
        lists:usort([repeat_call(Key, Request, Times) || Key <- lists:seq(First, Size, ?CALLERS)])
    end,
    Callers = [fun() -> CallShare(First) end || First <- lists:seq(1, ?CALLERS)],
    lists:umerge(on(Cluster, Where, fun() -> ?CLUSTER:in_parallel(Callers) end)).

%%%===================================================================
%%% On the nodes
%%%===================================================================

start_entities(Store) ->
    Options = #{name => counters, module => ?COUNTER, store => Store, idle => timer:hours(1)},
    {ok, _} = supervisor:start_child(kernel_safe_sup, barrel_p2p_entity:child_spec(Options)),
    ok = await(fun() -> barrel_p2p_shard:owners(counters, 0, 1) =/= [] end).

start_servers() ->
    Start = fun(_) ->
        {ok, Pid} = gen_server:start(?COUNTER, [], []),
        Pid
    end,
    lists:map(Start, lists:seq(1, ?CALLERS)).

%% Asks each of the 256 partitions, and starts no entity.
await_partitions() ->
    Keys = maps:from_list([{erlang:phash2(Key, 256), Key} || Key <- lists:seq(1, ?FEW)]),
    maps:foreach(fun(_, Key) -> undefined = barrel_p2p_entity:whereis(counters, Key) end, Keys).

run_callers(Callees, Request, Calls) ->
    Times = Calls div length(Callees),
    ?CLUSTER:in_parallel([fun() -> repeat_call(Callee, Request, Times) end || Callee <- Callees]).

repeat_call(Callee, Request, 1) ->
    call(Callee, Request);
repeat_call(Callee, Request, Times) ->
    _ = call(Callee, Request),
    repeat_call(Callee, Request, Times - 1).

call(Pid, Request) when is_pid(Pid) -> gen_server:call(Pid, Request, ?WAIT_MS);
call(Key, Request) -> barrel_p2p_entity:call(counters, Key, Request, ?WAIT_MS).

await_hibernation(Size) ->
    Entities = find_processes({?COUNTER, init, 2}),
    Size = length(Entities),
    Partitions = find_processes({barrel_p2p_entity_partition, init, 1}),
    lists:foreach(fun(Pid) -> ok = await(fun() -> is_hibernated(Pid) end) end, Entities ++ Partitions).

find_processes(InitialCall) ->
    [Pid || Pid <- processes(), proc_lib:translate_initial_call(Pid) =:= InitialCall].

%% The second form is that of OTP 28 and newer.
is_hibernated(Pid) ->
    {current_function, {Module, Function, _}} = process_info(Pid, current_function),
    lists:member({Module, Function}, [{erlang, hibernate}, {gen_server, loop_hibernate}]).

read_memory() ->
    erlang:memory(total).

drain() ->
    barrel_p2p:drain(#{timeout => ?WAIT_MS}).

await(Condition) ->
    case Condition() of
        true -> ok;
        false -> barrel_p2p_test_node:await(Condition, ?WAIT_MS)
    end.
