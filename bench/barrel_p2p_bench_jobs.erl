%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures how fast a queue works off a backlog of empty jobs, beside a released version.
%%%
%%% The first jobs block the workers until every node has the backlog. The time ends when no node
%%% stores a job. The run fails unless each job has run once.
-module(barrel_p2p_bench_jobs).

-export([main/0]).
%% In a VM with the measured version
-export([measure/3]).
%% On the nodes
-export([run_job/3]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(RELEASE, "a35b11c").
-define(QUEUE, bench).
-define(ROUNDS, 3).
-define(CALLERS, 100).
-define(WAIT_MS, 600000).

-spec main() -> no_return().
main() ->
    barrel_p2p_bench_services:main(fun run/0).

run() ->
    {ok, [Backlogs]} = init:get_argument(backlogs),
    Released = find_release(),
    io:format("Erlang/OTP ~s~n", [erlang:system_info(otp_release)]),
    Rows = [compare(Released, Size, list_to_integer(Jobs)) || Size <- [1, 3], Jobs <- Backlogs],
    Headings = ["runs a second", "backlog", ?RELEASE, "this version", "ratio"],
    barrel_p2p_bench_table:print(Headings, lists:append(Rows)).

find_release() ->
    try
        filename:join(barrel_p2p_bench_quiet_plan:find_release(?RELEASE), "ebin")
    catch
        throw:{Format, Arguments} ->
            io:format(standard_error, "bench: " ++ Format ++ "~n", Arguments),
            halt(1)
    end.

%% The versions alternate, so that a change in the speed of the host affects both.
compare(Released, Size, Jobs) ->
    Current = os:getenv("BARREL_P2P_BENCH_EBIN"),
    Variants = variants(Size, Jobs),
    Subjects = [{released, Released, #{}} | [{Label, Current, Options} || {Label, Options} <- Variants]],
    Rates = [
        {Label, measure_version(Ebin, [Size, Jobs, Options])}
     || Round <- lists:seq(1, ?ROUNDS),
        {Label, Ebin, Options} <- Subjects,
        Round =:= 1 orelse is_short(Jobs, Options)
    ],
    io:format("~b jobs: ~0p~n", [Jobs, Rates]),
    Old = median(released, Rates),
    [[Label, Jobs, Old, median(Label, Rates), median(Label, Rates) / Old] || {Label, _} <- Variants].

variants(1, _Jobs) -> [{"1 node", #{}}];
variants(3, 10000) -> [{"3 nodes", #{}}, {"3 nodes, `quorum`", #{quorum => majority}}];
variants(3, _Jobs) -> [{"3 nodes", #{}}].

is_short(Jobs, Options) ->
    Jobs =< 10000 andalso not is_map_key(quorum, Options).

median(Label, Rates) ->
    Sorted = lists:sort(proplists:get_all_values(Label, Rates)),
    lists:nth(length(Sorted) div 2 + 1, Sorted).

%% The nodes of a test cluster have the code of the VM that starts them.
measure_version(Ebin, Arguments) ->
    Args = ["-pa", Ebin, filename:dirname(code:which(?MODULE))],
    Erl = os:getenv("BARREL_P2P_BENCH_ERL"),
    {ok, Peer, _} = peer:start_link(#{exec => Erl, connection => standard_io, args => Args}),
    Rate = peer:call(Peer, ?MODULE, measure, Arguments, ?WAIT_MS),
    ok = peer:stop(Peer),
    Rate.

%% @doc Returns the runs a second of a new cluster, whose workers have these options.
-spec measure(Size :: pos_integer(), Jobs :: pos_integer(), Options :: map()) -> non_neg_integer().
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

add_jobs(Jobs) ->
    Add = fun(Key) -> ok = barrel_p2p_queue:add(?QUEUE, Key, <<"ada@example.com">>) end,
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
