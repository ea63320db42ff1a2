%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures how fast a queue works off a backlog of empty jobs, and how long `add' takes.
%%%
%%% The first jobs block the workers until every node has the backlog. The time ends when no node
%%% stores a job. The run fails unless each job has run once.
-module(barrel_p2p_bench_jobs).

-export([main/0]).
%% On the nodes
-export([run_job/3]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(QUEUE, bench).
-define(ROUNDS, 3).
-define(CALLERS, 100).
-define(ADDS, 1000).
-define(WAIT_MS, 600000).

-spec main() -> no_return().
main() ->
    case init:get_argument(add) of
        {ok, _} -> barrel_p2p_bench_services:main(fun print_adding/0);
        error -> barrel_p2p_bench_services:main(fun run/0)
    end.

print_adding() ->
    io:format("Erlang/OTP ~s~n", [erlang:system_info(otp_release)]),
    Header = ["nodes", "options", "median, us", "99th percentile, us", "adds a second of 100 callers"],
    barrel_p2p_bench_table:print(Header, lists:flatmap(fun time_adding/1, [1, 3])).

%% The jobs are due in a day, so that no worker is needed.
time_adding(Size) ->
    {ok, Cluster} = ?CLUSTER:start(Size, #{name => jobs}),
    [First | _] = ?CLUSTER:nodes(Cluster),
    Measure = fun({Label, Options}) ->
        Time = fun() -> time_adds(Label, Options#{delay => timer:hours(24)}) end,
        [Size, Label | ?CLUSTER:call(Cluster, First, Time, [])]
    end,
    Rows = lists:map(Measure, [{"default", #{}}, {"`copies => 1`", #{copies => 1}}]),
    ok = ?CLUSTER:stop(Cluster),
    Rows.

run() ->
    {ok, [Backlogs]} = init:get_argument(backlogs),
    io:format("Erlang/OTP ~s~n", [erlang:system_info(otp_release)]),
    Rows = [
        [Label, Jobs, median_rate(Size, Jobs, Options)]
     || Jobs <- lists:map(fun list_to_integer/1, Backlogs), {Label, Size, Options} <- clusters(Jobs)
    ],
    barrel_p2p_bench_table:print(["cluster", "backlog", "runs a second"], Rows).

%% With a quorum, the large backlog would take minutes.
clusters(10000) ->
    [{"1 node", 1, #{}}, {"3 nodes", 3, #{}}, {"3 nodes, `quorum => none`", 3, #{quorum => none}}];
clusters(_Jobs) ->
    [{"1 node", 1, #{}}, {"3 nodes, `quorum => none`", 3, #{quorum => none}}].

median_rate(Size, Jobs, Options) ->
    Rates = [measure(Size, Jobs, Options) || _ <- lists:seq(1, ?ROUNDS)],
    lists:nth(?ROUNDS div 2 + 1, lists:sort(Rates)).

%% Returns the runs a second of a new cluster, whose workers have these options.
measure(Size, Jobs, Options) ->
    {ok, Cluster} = ?CLUSTER:start(Size, #{name => jobs}),
    [First | _] = Nodes = ?CLUSTER:nodes(Cluster),
    On = fun(Node, Fun) -> ?CLUSTER:call(Cluster, Node, Fun, []) end,
    OnAll = fun(Fun) -> ?CLUSTER:in_parallel([fun() -> On(Node, Fun) end || Node <- Nodes]) end,
    _ = OnAll(fun() -> start_worker(Options) end),
    _ = OnAll(fun() -> await(fun() -> is_ring_settled(Nodes) end) end),
    ok = On(First, fun() -> add_jobs(Jobs) end),
    _ = OnAll(fun() -> await(fun() -> count_stored() =:= Jobs andalso has_begun() end) end),
    {Us, _} = timer:tc(fun() -> OnAll(fun finish_jobs/0) end),
    Runs = lists:append(OnAll(fun() -> [Key || {Key} <- ets:tab2list(?MODULE)] end)),
    {Jobs, Jobs} = {length(Runs), length(lists:usort(Runs))},
    ok = ?CLUSTER:stop(Cluster),
    Jobs * 1000000 div Us.

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% Jobs block while the registered process lives.
start_worker(Options) ->
    true = register(?MODULE, spawn(timer, sleep, [infinity])),
    Heir = spawn(timer, sleep, [infinity]),
    ?MODULE = ets:new(?MODULE, [named_table, public, duplicate_bag, {heir, Heir, runs}]),
    Worker = Options#{queue => ?QUEUE, run => {?MODULE, run_job}, timeout => ?WAIT_MS},
    {ok, _} = supervisor:start_child(kernel_safe_sup, barrel_p2p_queue:child_spec(Worker)).

-spec run_job(pos_integer(), term(), barrel_p2p_queue:info()) -> ok.
run_job(Key, _Payload, _Info) ->
    true = ets:insert(?MODULE, {Key}),
    Monitor = erlang:monitor(process, ?MODULE),
    receive
        {'DOWN', Monitor, process, _, _} -> ok
    end.

is_ring_settled(Nodes) ->
    Ring = {barrel_p2p_queue, ?QUEUE},
    Places = [{barrel_p2p_shard:place(Ring, Key), Key} || Key <- lists:seq(1, 500)],
    IsOwner = fun(Key) -> barrel_p2p_shard:is_owner(Ring, Key) end,
    lists:sort(proplists:get_keys(Places)) =:= lists:sort(Nodes) andalso
        lists:all(IsOwner, proplists:get_all_values(node(), Places)).

%% The first call opens the map on all nodes, and does not count.
time_adds(Label, Options) ->
    Add = fun(Key) -> ok = barrel_p2p_queue:add(?QUEUE, {Label, Key}, <<"ada@example.com">>, Options) end,
    ok = Add(first),
    Times = lists:sort([element(1, timer:tc(Add, [{alone, N}])) || N <- lists:seq(1, ?ADDS)]),
    {Us, ok} = timer:tc(fun() -> add_in_parallel(Add, 10 * ?ADDS) end),
    [lists:nth(?ADDS div 2, Times), lists:nth(?ADDS * 99 div 100, Times), 10 * ?ADDS * 1000000 div Us].

add_jobs(Jobs) ->
    add_in_parallel(fun(Key) -> ok = barrel_p2p_queue:add(?QUEUE, Key, <<"ada@example.com">>) end, Jobs).

add_in_parallel(Add, Jobs) ->
    Shares = [lists:seq(First, Jobs, ?CALLERS) || First <- lists:seq(1, ?CALLERS)],
    _ = ?CLUSTER:in_parallel([fun() -> lists:foreach(Add, Keys) end || Keys <- Shares]),
    ok.

finish_jobs() ->
    true = exit(whereis(?MODULE), kill),
    await(fun() -> count_stored() =:= 0 end).

has_begun() ->
    ets:info(?MODULE, size) > 0.

count_stored() ->
    map_get(stored, barrel_p2p_reminder:stats()).

%% No event reports these conditions. The whole measurement has the time limit.
await(Condition) ->
    case Condition() of
        true ->
            ok;
        false ->
            timer:sleep(10),
            await(Condition)
    end.
