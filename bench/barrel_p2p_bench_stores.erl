%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures the Raft store of entities beside the map store.
%%%
%%% Each store has a cluster of three nodes, which all run entities and keep the states on disk. The
%%% clusters alternate. The run fails if a counter replies with a wrong number.
-module(barrel_p2p_bench_stores).

%% API
-export([main/0]).

-record(subject, {
    cluster :: barrel_p2p_test_cluster:cluster(),
    nodes :: [node()],
    children :: [supervisor:child_spec()]
}).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(NODES, 3).
-define(PARTITIONS, 256).
-define(CALLERS, 50).
-define(WRITE_KEYS, 500).
%% A multiple of the nodes, because the callers move to the next node in each round.
-define(WRITE_ROUNDS, 9).
-define(SIZES, [10000, 100000]).
-define(BATCHES, 5).
%% Entities that stop soon leave only the memory of the store.
-define(SHORT_IDLE_MS, 200).
-define(SETTLE_MS, 30000).
-define(WINDOW_MS, 30000).
-define(WAIT_MS, 120000).

%% @doc The value of `-parts' lists what is measured.
-spec main() -> no_return().
main() ->
    {ok, [Parts]} = init:get_argument(parts),
    barrel_p2p_bench_services:main(fun() ->
        ok = application:load(ra),
        {ok, Ra} = application:get_key(ra, vsn),
        Otp = erlang:system_info(otp_release),
        io:format("Erlang/OTP ~s, ra ~s, ~b nodes for each store~n", [Otp, Ra, ?NODES]),
        lists:foreach(fun run/1, Parts)
    end).

run("writes") ->
    with_subjects(infinity, fun(Subjects) ->
        Alone = compare_writes(Subjects, "1 caller", 1, 2),
        Together = compare_writes(Subjects, "50 callers", ?CALLERS, 10),
        print("writes (target: no fewer a second)", Alone ++ Together),
        Single = compare_reads(Subjects, "1 caller", 1, 2),
        print("reads", Single ++ compare_reads(Subjects, "50 callers", ?CALLERS, 30))
    end);
run("growth") ->
    lists:foreach(fun run_growth/1, ?SIZES);
run("idle") ->
    with_subjects(?SHORT_IDLE_MS, fun(Subjects) -> print("an idle node", compare_idle(Subjects)) end).

run_growth(Size) ->
    with_subjects(?SHORT_IDLE_MS, fun(Subjects) ->
        print(integer_to_list(Size) ++ " keys", compare_growth(Subjects, Size))
    end).

print(Title, Rows) ->
    barrel_p2p_bench_table:print([Title, "Raft", "map", "ratio", "lowest", "highest"], Rows).

%% `Measure' returns a map of figures, and `Titles' selects the rows.
compare(Subjects, Rounds, Measure, Titles) ->
    Results = [[Measure(Subject, Round) || Subject <- Subjects] || Round <- lists:seq(1, Rounds)],
    [make_row(Title, Figure, Results) || {Figure, Title} <- Titles].

make_row(Title, Figure, Results) ->
    Pairs = [{map_get(Figure, Raft), map_get(Figure, Map)} || [Raft, Map] <- Results],
    Ratios = [Raft / Map || {Raft, Map} <- Pairs],
    [Title | barrel_p2p_bench_figures:summarize(Pairs)] ++ [lists:min(Ratios), lists:max(Ratios)].

%%%===================================================================
%%% The clusters
%%%===================================================================

with_subjects(IdleMs, Run) ->
    Subjects = [start_subject(Store, IdleMs) || Store <- [raft, map]],
    ok = Run(Subjects),
    lists:foreach(fun(#subject{cluster = Cluster}) -> ?CLUSTER:stop(Cluster) end, Subjects).

start_subject(Store, IdleMs) ->
    {ok, Cluster} = ?CLUSTER:start(?NODES, #{name => Store}),
    Nodes = ?CLUSTER:nodes(Cluster),
    Entities = barrel_p2p_entity:child_spec(#{
        name => counters,
        module => barrel_p2p_bench_counter,
        store => {Store, states},
        partitions => ?PARTITIONS,
        idle => IdleMs
    }),
    Children =
        case Store of
            raft -> [barrel_p2p_raft:child_spec(#{name => states, servers => Nodes}), Entities];
            map -> [Entities]
        end,
    Subject = #subject{cluster = Cluster, nodes = Nodes, children = Children},
    _ = on_each(Subject, Nodes, fun() -> start_children(Children) end),
    _ = measure_calls(Subject, 1, probe_keys(), ?CALLERS, [{add, 1}]),
    Subject.

%% One key of each partition.
probe_keys() ->
    Keys = [{probe, Number} || Number <- lists:seq(1, 20 * ?PARTITIONS)],
    ByPartition = maps:from_list([{erlang:phash2(Key, ?PARTITIONS), Key} || Key <- Keys]),
    ?PARTITIONS = map_size(ByPartition),
    maps:values(ByPartition).

select_node(#subject{nodes = Nodes}, Round) ->
    lists:nth(1 + Round rem ?NODES, Nodes).

on(#subject{cluster = Cluster}, Node, Fun) ->
    ?CLUSTER:call(Cluster, Node, Fun, []).

on_each(Subject, Nodes, Fun) ->
    ?CLUSTER:in_parallel([fun() -> on(Subject, Node, Fun) end || Node <- Nodes]).

average(#subject{nodes = Nodes} = Subject, Read) ->
    lists:sum(on_each(Subject, Nodes, Read)) / ?NODES.

read_cpu_micros(#subject{cluster = Cluster, nodes = Nodes}) ->
    barrel_p2p_bench_usage:cpu_nanos([?CLUSTER:os_pid(Cluster, Node) || Node <- Nodes]) / 1000.

%% Each key gets each of `Steps', which are requests with their expected replies.
measure_calls(Subject, Round, Keys, Callers, Steps) ->
    Before = read_cpu_micros(Subject),
    Figures = on(Subject, select_node(Subject, Round), fun() -> run_callers(Keys, Callers, Steps) end),
    Figures#{cpu => (read_cpu_micros(Subject) - Before) / (length(Keys) * length(Steps))}.

%%%===================================================================
%%% What is measured
%%%===================================================================

compare_writes(Subjects, Title, Callers, WritesPerKey) ->
    Keys = [{Callers, Number} || Number <- lists:seq(1, ?WRITE_KEYS)],
    Measure = fun(Subject, Round) ->
        Steps = [{add, Round * WritesPerKey + Write} || Write <- lists:seq(1, WritesPerKey)],
        measure_calls(Subject, Round, Keys, Callers, Steps)
    end,
    %% starts the entities
    lists:foreach(fun(Subject) -> Measure(Subject, 0) end, Subjects),
    compare(Subjects, ?WRITE_ROUNDS, Measure, [
        {rate, Title ++ ": writes a second"},
        {p50, Title ++ ": latency, p50, ms"},
        {p99, Title ++ ": latency, p99, ms"},
        {cpu, Title ++ ": processor time of a write, us"}
    ]).

compare_reads(Subjects, Title, Callers, ReadsPerKey) ->
    Keys = [{read, Callers, Number} || Number <- lists:seq(1, ?WRITE_KEYS)],
    lists:foreach(fun(Subject) -> measure_calls(Subject, 0, Keys, ?CALLERS, [{add, 1}]) end, Subjects),
    Steps = lists:duplicate(ReadsPerKey, {read, 1}),
    Measure = fun(Subject, Round) -> measure_calls(Subject, Round, Keys, Callers, Steps) end,
    compare(Subjects, ?WRITE_ROUNDS, Measure, [{rate, Title ++ ": reads a second"}]).

compare_growth(Subjects, Size) ->
    Empty = compare(Subjects, 1, fun measure_space/2, [{memory, "memory at the start, MiB"}]),
    New = compare_first_requests(Subjects, "new keys", Size, add),
    Filled = compare(Subjects, 1, fun measure_space/2, [{disk, "disk, MiB"}, {memory, "memory, MiB"}]),
    One = compare(Subjects, ?NODES, fun restart_one/2, [{seconds, "restart of one node, s"}]),
    All = compare(Subjects, ?NODES, fun restart_all/2, [{seconds, "restart after a kill of all, s"}]),
    Restarted = compare(Subjects, 1, fun measure_space/2, [
        {disk, "disk after the restarts, MiB"},
        {memory, "memory after the restarts, MiB"}
    ]),
    Stored = compare_first_requests(Subjects, "stored keys", Size, read),
    lists:append([New, Stored, Empty, Filled, One, All, Restarted]).

compare_first_requests(Subjects, Title, Size, Request) ->
    Measure = fun(Subject, Batch) ->
        Keys = lists:seq(Batch, Size, ?BATCHES),
        Figures = measure_calls(Subject, Batch, Keys, ?CALLERS, [{Request, 1}]),
        ok = on(Subject, select_node(Subject, Batch), fun await_idle_stops/0),
        Figures
    end,
    compare(Subjects, ?BATCHES, Measure, [
        {rate, Title ++ ": first requests a second"},
        {p99, Title ++ ": latency, p99, ms"}
    ]).

measure_space(Subject, Round) ->
    ok = on(Subject, select_node(Subject, Round), fun await_idle_stops/0),
    ReadMemory = fun() -> barrel_p2p_bench_usage:private_kib(os:getpid()) end,
    #{memory => average(Subject, ReadMemory) / 1024, disk => average(Subject, fun read_disk_kib/0) / 1024}.

restart_one(#subject{cluster = Cluster, children = Children} = Subject, Round) ->
    Node = select_node(Subject, Round),
    ok = on(Subject, Node, fun() -> stop_children(Children) end),
    ok = ?CLUSTER:stop_node(Cluster, Node),
    measure_start(Subject, Round, [Node]).

restart_all(#subject{cluster = Cluster, nodes = Nodes} = Subject, Round) ->
    ok = ?CLUSTER:kill_node(Cluster, Nodes),
    measure_start(Subject, Round, Nodes).

measure_start(#subject{cluster = Cluster, children = Children} = Subject, Round, Nodes) ->
    Keys = probe_keys(),
    {Micros, _} = timer:tc(fun() ->
        ok = ?CLUSTER:restart_node(Cluster, Nodes),
        _ = on_each(Subject, Nodes, fun() -> start_children(Children) end),
        measure_calls(Subject, Round, Keys, ?CALLERS, [{read, 1}])
    end),
    #{seconds => Micros / 1.0e6}.

%% Both at the same time, because gossip depends on the age of a cluster.
compare_idle(Subjects) ->
    timer:sleep(?SETTLE_MS),
    Results = [?CLUSTER:in_parallel([fun() -> measure_idle(Subject) end || Subject <- Subjects])],
    [
        make_row("processor time, ms a second", cpu, Results),
        make_row("traffic, bytes a second", traffic, Results)
    ].

measure_idle(Subject) ->
    BytesBefore = average(Subject, fun read_traffic/0),
    MicrosBefore = read_cpu_micros(Subject),
    timer:sleep(?WINDOW_MS),
    Micros = read_cpu_micros(Subject) - MicrosBefore,
    Bytes = average(Subject, fun read_traffic/0) - BytesBefore,
    #{cpu => Micros / ?NODES / ?WINDOW_MS, traffic => 1000 * Bytes / ?WINDOW_MS}.

%%%===================================================================
%%% On the nodes
%%%===================================================================

start_children(Children) ->
    lists:foreach(fun(Child) -> {ok, _} = supervisor:start_child(kernel_safe_sup, Child) end, Children),
    ok = barrel_p2p_test_node:await(fun is_serving/0, ?WAIT_MS).

%% A group that is not founded yet does not affect `ready'.
is_serving() ->
    barrel_p2p:ready() =:= ok andalso
        length(barrel_p2p_shard:owners(counters, 0, ?NODES)) =:= ?NODES andalso
        lists:all(fun is_available/1, barrel_p2p_raft:groups()).

is_available(Group) ->
    {ok, #{status := Status}} = barrel_p2p_raft:info(Group),
    Status =:= ok.

%% They stop before the library, as the children of an application do.
stop_children(Children) ->
    Stop = fun(#{id := Id}) -> ok = supervisor:terminate_child(kernel_safe_sup, Id) end,
    lists:foreach(Stop, lists:reverse(Children)).

await_idle_stops() ->
    barrel_p2p_test_node:await(fun() -> barrel_p2p_entity:count(counters) =:= 0 end, ?WAIT_MS).

run_callers(Keys, Callers, Steps) ->
    Shares = maps:groups_from_list(
        fun({Index, _Key}) -> Index rem Callers end,
        fun({_Index, Key}) -> Key end,
        lists:enumerate(Keys)
    ),
    Funs = [
        fun() -> [time_call(Key, Step) || Step <- Steps, Key <- Share] end
     || Share <- maps:values(Shares)
    ],
    {Micros, Latencies} = timer:tc(?CLUSTER, in_parallel, [Funs]),
    Sorted = lists:sort(lists:append(Latencies)),
    #{
        rate => 1.0e6 * length(Sorted) / Micros,
        p50 => barrel_p2p_bench_figures:quantile(0.5, Sorted) / 1000,
        p99 => barrel_p2p_bench_figures:quantile(0.99, Sorted) / 1000
    }.

time_call(Key, {Request, Expected}) ->
    case timer:tc(barrel_p2p_entity, call, [counters, Key, Request, ?WAIT_MS]) of
        {Micros, Expected} -> Micros;
        {_, Reply} -> error({wrong_count, #{key => Key, expected => Expected, reply => Reply}})
    end.

%% The size of a sparse file is more than it occupies.
read_disk_kib() ->
    Output = os:cmd("du -sk data/" ++ atom_to_list(node()) ++ "/maps 2>/dev/null"),
    {KiB, "\t" ++ _} = string:to_integer(Output),
    KiB.

read_traffic() ->
    {_Time, Sent, Received} = barrel_p2p_bench_cluster:bytes(),
    Sent + Received.
