%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures what bursts hide: a start with all data, the disk writes of a few jobs a second,
%%% writes to a persistent map, and the cost of a `via' name on its owner. It needs Linux.
-module(barrel_p2p_bench_steady).

-export([main/0]).
%% On the nodes
-export([open/1, fill/2, check/2, start_worker/0, run_job/3, add_paced/0, hold_names/2, overwrite/2]).

-type data() :: map | jobs | entities.

-define(CLUSTER, barrel_p2p_test_cluster).
-define(ROUNDS, 3).
%% The differences are a few percent.
-define(WRITE_ROUNDS, 15).
-define(SINGLE_WRITES, 1000).
-define(FILLERS, 200).
-define(CALLERS, 20).
-define(PACED_JOBS, 200).
-define(PACE_MS, 50).
%% Work that follows a start, and the last shared commit, fall into this time.
-define(SETTLE_MS, 1000).
-define(WAIT_MS, 1800000).
-define(DAY_MS, 86400000).

%% @doc `-parts' lists what is measured, `-entries' is the size, and `-released' the previous release.
-spec main() -> no_return().
main() ->
    barrel_p2p_bench_services:main(fun() ->
        {ok, [Parts]} = init:get_argument(parts),
        {ok, [[Size]]} = init:get_argument(entries),
        io:format("Erlang/OTP ~s, ~s entries~n", [erlang:system_info(otp_release), Size]),
        lists:foreach(fun(Part) -> print(Part, list_to_integer(Size)) end, Parts)
    end).

print(Part, Size) ->
    Rows = measure(list_to_atom(Part), Size),
    barrel_p2p_bench_table:print([Part, "ours", "compared", "ratio", "target"], Rows).

measure(disk, _Size) ->
    Title = "kB written for a job on a node without a worker / the release",
    [row(Title, measure_disk(current), measure_disk(released), "<= 30 kB")];
measure(writes, Size) ->
    with_filled_map(current, Size, fun(Current) ->
        with_filled_map(released, Size, fun(Released) ->
            Rounds = [{Current(), Released()} || _ <- lists:seq(1, ?WRITE_ROUNDS)],
            {Ours, Theirs} = lists:unzip(Rounds),
            Titles = [
                {start, "a start / the release, ms"},
                {single, "a write of one caller / the same, us"},
                {parallel, "a write of 200 callers / the same, us"}
            ],
            [row(Title, median(Figure, Ours), median(Figure, Theirs), "<= 1.05") || {Figure, Title} <- Titles]
        end)
    end);
measure(names, Size) ->
    {Ours, Theirs} = alternate(fun(Registry) -> measure_names(Registry, Size) end, via, pg),
    [
        row("processor time of a `via` name / `pg`, us", median(time, Ours), median(time, Theirs), "<= 1.5"),
        row("its memory / `pg`, bytes", median(memory, Ours), median(memory, Theirs), "<= 1.5")
    ];
measure(Data, Size) ->
    with_cluster(1, #{}, fun(Cluster, [Node]) ->
        ok = call(Cluster, Node, open, [Data]),
        ok = call(Cluster, Node, fill, [Data, Size]),
        #{memory := Running} = read_usage(Cluster, Node),
        Restart = fun(Version) -> measure_start(Cluster, Node, Version, {Data, Size}) end,
        {Ours, Theirs} = alternate(Restart, current, released),
        [
            row("peak memory of a start / while running, MiB", median(memory, Ours), Running, "<= 1.3"),
            row("the same / the release", median(memory, Ours), median(memory, Theirs), ""),
            row("its processor time / the release, s", median(time, Ours), median(time, Theirs), "<= 1.1")
        ]
    end).

%% `Fun' gets a function that measures one round.
with_filled_map(Version, Size, Fun) ->
    with_cluster(1, options(Version), fun(Cluster, [Node]) ->
        ok = assert_version(Cluster, Node, Version),
        ok = call(Cluster, Node, open, [map]),
        ok = call(Cluster, Node, fill, [map, Size]),
        ok = ?CLUSTER:stop_node(Cluster, Node),
        Fun(fun() -> measure_round(Cluster, Node, Version, Size) end)
    end).

measure_round(Cluster, Node, Version, Size) ->
    {StartMicros, ok} = timer:tc(fun() ->
        ok = ?CLUSTER:restart_node(Cluster, Node, options(Version)),
        ok = call(Cluster, Node, open, [map]),
        call(Cluster, Node, check, [map, Size])
    end),
    Single = call(Cluster, Node, overwrite, [1, ?SINGLE_WRITES]),
    Parallel = call(Cluster, Node, overwrite, [?FILLERS, 20 * ?SINGLE_WRITES]),
    ok = ?CLUSTER:stop_node(Cluster, Node),
    #{start => StartMicros / 1000, single => Single, parallel => Parallel}.

measure_start(Cluster, Node, Version, {Data, Size}) ->
    ok = ?CLUSTER:stop_node(Cluster, Node),
    ok = ?CLUSTER:restart_node(Cluster, Node, options(Version)),
    ok = assert_version(Cluster, Node, Version),
    ok = call(Cluster, Node, open, [Data]),
    ok = call(Cluster, Node, check, [Data, Size]),
    read_usage(Cluster, Node).

read_usage(Cluster, Node) ->
    timer:sleep(?SETTLE_MS),
    OsPid = ?CLUSTER:os_pid(Cluster, Node),
    #{
        time => barrel_p2p_bench_usage:cpu_micros([OsPid]) / 1.0e6,
        memory => barrel_p2p_bench_usage:peak_kib(OsPid) / 1024
    }.

measure_disk(Version) ->
    with_cluster(3, options(Version), fun(Cluster, [Adder, Worker, Idle]) ->
        ok = assert_version(Cluster, Idle, Version),
        ok = call(Cluster, Adder, start_worker, []),
        ok = call(Cluster, Worker, start_worker, []),
        IsSynced = {barrel_p2p_map_mark, is_synced, [barrel_p2p_reminders]},
        ok = ?CLUSTER:await(Cluster, Idle, IsSynced, ?WAIT_MS),
        OsPid = ?CLUSTER:os_pid(Cluster, Idle),
        Before = barrel_p2p_bench_usage:written_bytes(OsPid),
        ok = call(Cluster, Adder, add_paced, []),
        timer:sleep(?SETTLE_MS),
        (barrel_p2p_bench_usage:written_bytes(OsPid) - Before) / ?PACED_JOBS / 1000
    end).

measure_names(Registry, Size) ->
    with_cluster(3, #{args => ["+P", "2000000"]}, fun(Cluster, [Owner | _] = Nodes) ->
        Connect = fun(Node) ->
            {ok, _} = ?CLUSTER:call(Cluster, Node, pg, start, [pg]),
            pong = ?CLUSTER:call(Cluster, Owner, net_adm, ping, [Node])
        end,
        lists:foreach(Connect, Nodes),
        call(Cluster, Owner, hold_names, [Registry, Size])
    end).

options(Version) ->
    #{args => ["-pa", ebin(Version)]}.

ebin(current) ->
    filename:dirname(code:which(barrel_p2p));
ebin(released) ->
    {ok, [[Libraries]]} = init:get_argument(released),
    filename:join([Libraries, "barrel_p2p", "ebin"]).

assert_version(Cluster, Node, Version) ->
    Wanted = ebin(Version),
    Wanted = filename:dirname(?CLUSTER:call(Cluster, Node, code, which, [barrel_p2p])),
    ok.

alternate(Measure, Ours, Theirs) ->
    lists:unzip([{Measure(Ours), Measure(Theirs)} || _ <- lists:seq(1, ?ROUNDS)]).

median(Figure, Rounds) ->
    barrel_p2p_bench_figures:median([maps:get(Figure, Round) || Round <- Rounds]).

%% A directory in memory has no disk writes.
row(Title, Ours, Other, Target) when Other == 0 -> [Title, Ours, Other, "", Target];
row(Title, Ours, Other, Target) -> [Title, Ours, Other, Ours / Other, Target].

with_cluster(Size, Options, Fun) ->
    {ok, Cluster} = ?CLUSTER:start(Size, Options#{name => steady, timeout => ?WAIT_MS}),
    Result = Fun(Cluster, ?CLUSTER:nodes(Cluster)),
    ok = ?CLUSTER:stop(Cluster),
    Result.

call(Cluster, Node, Function, Arguments) ->
    ?CLUSTER:call(Cluster, Node, ?MODULE, Function, Arguments).

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% @doc Starts what an application needs for its data.
-spec open(data()) -> ok.
open(map) ->
    {ok, _} = barrel_p2p_map:new(numbers, #{persist => true}),
    ok;
open(jobs) ->
    start_worker();
open(entities) ->
    Options = #{name => counters, module => barrel_p2p_bench_counter, store => {map, counters}, idle => 200},
    start_child(barrel_p2p_entity:child_spec(Options)).

%% @doc Stores that many integers, jobs that are due in a day, or counters.
-spec fill(data(), Size :: pos_integer()) -> ok.
fill(Data, Size) ->
    for_each(fun(Key) -> store(Data, Key) end, ?FILLERS, Size).

store(map, Key) -> ok = barrel_p2p_map:put(numbers, Key, Key);
store(jobs, Key) -> ok = barrel_p2p_queue:add(mail, Key, Key, #{delay => ?DAY_MS});
store(entities, Key) -> 1 = barrel_p2p_entity:call(counters, Key, add, ?WAIT_MS).

%% @doc Returns when the stored data can be used.
-spec check(data(), Size :: pos_integer()) -> ok.
check(map, Size) ->
    Size = barrel_p2p_map:size(numbers),
    barrel_p2p_map:await(numbers, ?WAIT_MS);
check(jobs, Size) ->
    %% A question that the server answers comes after its load.
    _ = sys:get_state(barrel_p2p_reminder_server, ?WAIT_MS),
    HasAll = fun() -> maps:get(stored, barrel_p2p_reminder:stats()) =:= Size end,
    barrel_p2p_test_node:await(HasAll, ?WAIT_MS);
check(entities, _Size) ->
    for_each(fun(Key) -> 1 = barrel_p2p_entity:call(counters, Key, read, ?WAIT_MS) end, ?CALLERS, 500).

%% @doc Writes random entries of the map again. Returns the microseconds for one.
-spec overwrite(Callers :: pos_integer(), Writes :: pos_integer()) -> float().
overwrite(Callers, Writes) ->
    Size = barrel_p2p_map:size(numbers),
    {Micros, ok} = timer:tc(fun() -> for_each(fun(_) -> store(map, rand:uniform(Size)) end, Callers, Writes) end),
    Micros / Writes.

%% @doc Starts a worker whose jobs do nothing.
-spec start_worker() -> ok.
start_worker() ->
    start_child(barrel_p2p_queue:child_spec(#{queue => mail, run => {?MODULE, run_job}})).

%% @private
-spec run_job(Key :: term(), Payload :: term(), Info :: map()) -> ok.
run_job(_Key, _Payload, _Info) ->
    ok.

%% @doc Adds 20 jobs a second.
-spec add_paced() -> ok.
add_paced() ->
    Began = barrel_p2p_time:now_ms(),
    Add = fun(Key) ->
        timer:sleep(barrel_p2p_time:time_left(Began + Key * ?PACE_MS)),
        ok = barrel_p2p_queue:add(mail, Key, Key)
    end,
    lists:foreach(Add, lists:seq(1, ?PACED_JOBS)).

%% @doc Gives each of many processes a name. Returns the microseconds and the bytes for one.
-spec hold_names(via | pg, Size :: pos_integer()) -> #{time | memory => number()}.
hold_names(Registry, Size) ->
    Pids = [spawn(erlang, hibernate, [erlang, self, []]) || _ <- lists:seq(1, Size)],
    ok = persistent_term:put(?MODULE, list_to_tuple(Pids)),
    true = erlang:garbage_collect(),
    {Micros0, KiB0} = read_own_usage(),
    Add = fun(N) -> add_name(Registry, {cart, N}, element(N, persistent_term:get(?MODULE))) end,
    ok = for_each(Add, ?CALLERS, Size),
    HasLast = fun() -> has_name(Registry, {cart, Size}) end,
    [{ok, ok}, {ok, ok}] = erpc:multicall(nodes(), barrel_p2p_test_node, await, [HasLast, ?WAIT_MS]),
    {Micros1, KiB1} = read_own_usage(),
    #{time => (Micros1 - Micros0) / Size, memory => (KiB1 - KiB0) * 1024 / Size}.

add_name(via, Name, Pid) -> yes = barrel_p2p:register_name(Name, Pid);
add_name(pg, Name, Pid) -> ok = pg:join(Name, Pid).

has_name(via, Name) -> is_pid(barrel_p2p:whereis_name(Name));
has_name(pg, Name) -> pg:get_members(Name) =/= [].

read_own_usage() ->
    timer:sleep(?SETTLE_MS),
    OsPid = os:getpid(),
    {barrel_p2p_bench_usage:cpu_micros([OsPid]), barrel_p2p_bench_usage:private_kib(OsPid)}.

start_child(Spec) ->
    {ok, _} = supervisor:start_child(kernel_safe_sup, Spec),
    ok.

%% Calls `Fun' with the numbers up to `Last'. No list of them adds to the measured memory.
for_each(Fun, Callers, Last) ->
    Shares = [fun() -> count_up(Fun, First, Callers, Last) end || First <- lists:seq(1, Callers)],
    _ = barrel_p2p_bench_cluster:at_once(Shares),
    ok.

count_up(_Fun, Number, _Step, Last) when Number > Last ->
    ok;
count_up(Fun, Number, Step, Last) ->
    _ = Fun(Number),
    count_up(Fun, Number + Step, Step, Last).
