%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A queue with the default quorum and copies. The key of a job is the id of the request that has
%%% added it.
-module(shop_jobs).

%% API
-export([child_spec/0, request/0, add/2, add_delayed/0, add_short/0, cancel/1, keep_busy/0]).
-export([list/0, schedules/0, timeout_ms/0, record_run/3, maybe_cancel/3]).
%% Callbacks
-export([run/3]).

-type work() ::
    {sleep, Ms :: non_neg_integer()} | {replace, Times :: non_neg_integer()} | fail_once | hang_once | halt.

%% In this time a job may be cancelled, and it is longer than a failover.
-define(LONG_DELAY_MS, 25000).
-define(DELAYED_JOBS, 8).
%% They fill the workers of three nodes, and then need a second confirmation.
-define(SHORT_JOBS, 48).
-define(SHORT_JOB_MS, 20).
-define(LONG_JOB_MS, 12000).
-define(TIMEOUT_MS, 14000).

%% A job fails at most once. So it is set aside if a fault counts as its second attempt.
-spec child_spec() -> supervisor:child_spec().
child_spec() ->
    Cron =
        case shop:has(cron) of
            true -> lists:map(fun to_cron_entry/1, schedules());
            false -> []
        end,
    Options = #{
        queue => jobs,
        run => {?MODULE, run},
        max_attempts => 2,
        timeout => ?TIMEOUT_MS,
        backoff => {500, 500},
        cron => Cron
    },
    barrel_p2p_queue:child_spec(shop:options(Options, #{quorum => majority})).

to_cron_entry({Key, PeriodMs}) ->
    Schedule =
        case PeriodMs div 1000 of
            Seconds when Seconds < 60 -> lists:concat(["*/", Seconds, " * * * * *"]);
            Seconds -> lists:concat(["*/", Seconds div 60, " * * * *"])
        end,
    #{key => Key, schedule => Schedule, payload => {sleep, 50}}.

%% @doc Returns the keys of cron with their periods. The next time of the rare one seldom hides
%% that a missed time was not made up for.
-spec schedules() -> [{{cron, pos_integer()}, PeriodMs :: pos_integer()}].
schedules() ->
    [{{cron, 1}, 20000}, {{cron, 2}, 20000}, {{cron, 3}, 300000}].

-spec timeout_ms() -> pos_integer().
timeout_ms() ->
    ?TIMEOUT_MS.

-spec request() -> ok.
request() ->
    Work = shop:pick([{sleep, 0}, {sleep, 0}, {sleep, 50}, {sleep, 50}, {sleep, 2000}, fail_once]),
    DelayMs = shop:pick([0, 0, rand:uniform(?LONG_DELAY_MS), ?LONG_DELAY_MS, timer:hours(2)]),
    maybe_cancel(add(Work, DelayMs), DelayMs, ?MODULE).

-spec add(work(), non_neg_integer()) -> {shop:id(), term()}.
add(Work, DelayMs) ->
    Add = fun(Id) -> add_job(Id, Work, #{delay => DelayMs}) end,
    shop_journal:request({job, #{work => Work, delay => DelayMs}}, Add).

add_job(Key, Work, Options) ->
    barrel_p2p_queue:add(jobs, Key, Work, shop:options(Options, #{copies => shop:setting(copies)})).

%% @doc Adds jobs with a long delay if this node is ready, and returns the keys of the acknowledged ones.
-spec add_delayed() -> [shop:id()].
add_delayed() ->
    case shop_console:ready() of
        ok ->
            Works = lists:duplicate(?DELAYED_JOBS, {sleep, 0}),
            Results = shop:in_parallel(fun(Work) -> add(Work, ?LONG_DELAY_MS) end, Works),
            [Key || {Key, ok} <- Results];
        {error, _} ->
            []
    end.

%% @doc Adds many short jobs, which are all due in a second.
-spec add_short() -> [{shop:id(), term()}].
add_short() ->
    Works = lists:duplicate(?SHORT_JOBS, {sleep, ?SHORT_JOB_MS}),
    shop:in_parallel(fun(Work) -> add(Work, 1000) end, Works).

-spec cancel(Key :: shop:id()) -> {shop:id(), term()}.
cancel(Key) ->
    shop_journal:request({cancel_job, Key}, fun(_Id) -> barrel_p2p_queue:cancel(jobs, Key) end).

%% @doc Adds long jobs, which leave room even on one node, and a short one every 200 ms beside them.
%% One key is replaced again and again. It gives up at the first error, because each one takes seconds
%% and the stop of the shop waits for this function.
-spec keep_busy() -> ok.
keep_busy() ->
    Long = lists:duplicate(4, {?LONG_JOB_MS, 0}),
    Short = [{0, DelayMs} || DelayMs <- lists:seq(0, ?LONG_JOB_MS, 200)],
    add_until_error(Long ++ Short).

add_until_error([]) ->
    _ = add_job(replaced, {replace, 3}, #{}),
    ok;
add_until_error([{WorkMs, DelayMs} | Later]) ->
    case add({sleep, WorkMs}, DelayMs) of
        {_Id, ok} -> add_until_error(Later);
        {_Id, _Error} -> ok
    end.

%% @doc Cancels half of the jobs that have a long delay, some seconds after they were added.
-spec maybe_cancel({shop:id(), term()}, non_neg_integer(), shop_jobs | shop_reminders) -> ok.
maybe_cancel({Key, ok}, DelayMs, Module) when DelayMs >= ?LONG_DELAY_MS, Key rem 2 =:= 0 ->
    Request = [Module, cancel, [Key]],
    {ok, _} = timer:apply_after(rand:uniform(?LONG_DELAY_MS div 2), shop_customers, serve, Request),
    ok;
maybe_cancel(_Added, _DelayMs, _Module) ->
    ok.

%% @doc Returns the stored jobs, without those of cron.
-spec list() -> [{shop:id(), barrel_p2p_queue:state()}].
list() ->
    Jobs = barrel_p2p_queue:list(jobs, #{limit => 1000000}),
    lists:sort([{Key, State} || #{key := Key, state := State} <- Jobs, is_integer(Key)]).

-spec run(term(), work(), barrel_p2p_queue:info()) -> ok | {error, planned}.
run(Key, Work, #{attempt := Attempt} = Info) ->
    record_run(Key, Info, fun() -> work(Work, Attempt) end).

-spec record_run(term(), Info, fun(() -> Result)) -> Result when
    Info :: #{fence := barrel_p2p:fence(), attempt := pos_integer(), _ => _}.
record_run(Key, Info, Work) ->
    Id = shop:new_id(),
    shop_journal:record({run_began, Id, Key, Info}),
    Recorder = shop_journal:record_exit({run_ended, Id, killed}),
    Result = Work(),
    exit(Recorder, kill),
    shop_journal:record({run_ended, Id, Result}),
    Result.

work({sleep, Ms}, _Attempt) ->
    timer:sleep(Ms);
work({replace, 0}, _Attempt) ->
    ok;
work({replace, Times}, _Attempt) ->
    _ = add_job(replaced, {replace, Times - 1}, #{}),
    timer:sleep(?LONG_JOB_MS div 3);
work(fail_once, 1) ->
    {error, planned};
work(hang_once, 1) ->
    timer:sleep(infinity);
work(Once, _Attempt) when Once =:= fail_once; Once =:= hang_once ->
    ok;
work(halt, _Attempt) ->
    timer:sleep(100),
    shop_journal:record(killed_by_job),
    [] = os:cmd("kill -KILL " ++ os:getpid()),
    timer:sleep(infinity).
