%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc An acknowledged job or reminder runs, neither early nor late, and a refused or cancelled one does
%%% not. With a quorum, a run is repeated only if a fault has interrupted it. Only a job that kills its
%%% VM is set aside. Each time of a schedule has one job.
%%%
%%% Without a fault, a key never runs twice at once, and no due job waits 3 s while its node has room.
-module(check_jobs).

%% API
-export([findings/1]).

-include("check.hrl").

-import(check_history, [describe/1, is_acknowledged/1]).
-import(check_timeline, [had/4, had/5, is_calm/3]).

%% From the confirmation of a start to the first record of the run.
-define(BEGIN_MS, 1000).
-define(LATE_MS, 15000).
-define(WAIT_MS, 3000).
-define(CONCURRENCY, 10).
%% Three periods of the recurring reminder.
-define(RECUR_MS, 30000).

-record(run, {
    key :: shop:id() | replaced | {cron, pos_integer()},
    host :: history_world:host(),
    fence :: barrel_p2p:fence(),
    attempt :: pos_integer(),
    began :: integer(),
    ended :: integer(),
    result :: ok | {error, planned} | killed
}).

-spec findings(check_history:history()) -> [check_history:finding()].
findings(#history{requests = Requests} = History) ->
    Runs = maps:from_list(check_history:group(#run.key, runs(History))),
    Cancels = maps:from_list([{Key, R} || #request{action = cancel, subject = Key} = R <- Requests]),
    Added = [
        judge_job(Job, maps:get(Id, Runs, []), maps:get(Id, Cancels, none), History)
     || #request{id = Id, subject = #{work := _}} = Job <- Requests
    ],
    Scheduled = [judge_schedule(Key, maps:get(Key, Runs, []), History) || Key <- cron_keys(History)],
    Waits = [judge_wait(Job, Runs, History) || #request{action = job, result = ok} = Job <- Requests],
    Overlaps = [judge_overlaps(OfKey, History) || OfKey <- maps:values(Runs)],
    lists:flatten([Added, Scheduled, Waits, Overlaps]).

judge_overlaps(Runs, History) ->
    [
        {{jobs, key_ran_twice_at_once}, Again, #{key => Key, runs => describe_runs([Run, Next])}}
     || {#run{key = Key} = Run, #run{began = Again} = Next} <- check_history:successive(Runs),
        Run#run.result =/= killed,
        Again < Run#run.ended,
        is_calm(Run#run.began, Again, History)
    ].

judge_wait(#request{id = Id, ended = Added} = Job, Runs, #history{plan = Plan} = History) ->
    Due = max(due(Job), Added),
    case Runs of
        #{Id := [#run{host = Host, began = Began} | _]} when Began > Due + ?WAIT_MS ->
            IsExcused =
                check_service:duty(Host, Due, Began, History) =/= calm orelse
                    had([clock, fatal_job], Job#request.began, Began, History) orelse
                    lists:member(released, history_plan:needs(Plan)) orelse
                    was_full(Host, Due, Began, lists:append(maps:values(Runs))),
            case IsExcused of
                true -> [];
                false -> [{{jobs, waited_beside_room}, Due, #{key => Id, host => Host, began => Began}}]
            end;
        _ ->
            []
    end.

was_full(Host, From, To, All) ->
    Spans = [{max(From, Began), Ended} || #run{host = On, began = Began, ended = Ended} <- All, On =:= Host],
    CountAt = fun(Ms) -> length([Began || {Began, Ended} <- Spans, Began =< Ms, Ended > Ms]) end,
    lists:any(fun({Ms, _}) -> Ms < To andalso CountAt(Ms) >= ?CONCURRENCY end, Spans).

runs(#history{entries = Entries, lives = Lives, requests = Requests}) ->
    Works = maps:from_list([{Id, Work} || #request{id = Id, subject = #{work := Work}} <- Requests]),
    Ends = maps:from_list([{Id, {Ms, Result}} || {Ms, _, {run_ended, Id, Result}} <- Entries]),
    [to_run(Entry, Ends, Works, Lives) || {_, _, {run_began, _, _, _, _}} = Entry <- Entries].

to_run({Ms, Host, {run_began, Id, Key, Fence, Attempt}}, Ends, Works, Lives) ->
    #life{to = Exit} = check_timeline:life_at(Host, Ms, Lives),
    Latest = Ms + shop_jobs:longest_ms(Key, maps:get(Key, Works, unknown)),
    {Ended, Result} = maps:get(Id, Ends, {min(Exit, Latest), killed}),
    #run{key = Key, host = Host, fence = Fence, attempt = Attempt, began = Ms, ended = Ended, result = Result}.

%%%===================================================================
%%% Added jobs
%%%===================================================================

judge_job(#request{action = Action, subject = #{work := Work}} = Job, Runs, Cancel, History) ->
    Rules = [
        {refused_but_ran, Runs =/= [] andalso is_refused(Job#request.result)},
        {cancelled_but_ran, lists:any(fun(Run) -> ignores(Run, Cancel, Job, History) end, Runs)},
        {early, lists:any(fun(Run) -> is_early(Run, Job, History) end, Runs)},
        {late, Cancel =:= none andalso is_late(Job, Runs, History)},
        {repeated, Work =/= recur andalso is_repeated(Action, Runs, History)}
    ],
    Outcomes =
        case is_acknowledged(Job) andalso Cancel =:= none of
            true -> judge_outcomes(History#history.episodes, Job, Runs, History);
            false -> []
        end,
    Problems = [Problem || {Problem, true} <- Rules] ++ Outcomes,
    Details = maps:put(runs, describe_runs(Runs), describe(Job)),
    [{{queue(Action), Problem}, Job#request.began, Details} || Problem <- Problems].

queue(job) -> jobs;
queue(reminder) -> reminders.

due(#request{began = Began, subject = #{delay := DelayMs}}) ->
    Began + DelayMs.

is_refused({error, {Reason, _}}) -> not lists:member(Reason, [unconfirmed, disk]);
is_refused({error, Reason}) -> not lists:member(Reason, [not_listening, not_started]);
is_refused(_Result) -> false.

%% Without a quorum, a node that has not had the cancellation may still run the job.
ignores(#run{began = Began}, #request{result = ok, ended = Cancelled} = Cancel, Job, History) ->
    Obstacles =
        case Job#request.action =:= job andalso not is_client(Cancel, History) of
            true -> [clock, forced_start];
            false -> [clock, forced_start, cut, pause, skip, no_token, outage]
        end,
    Began > Cancelled + ?SPREAD_MS andalso
        not had(Obstacles, Cancelled - ?RECUR_MS, Began, History) andalso
        not had([kill, token], Cancel#request.host, Cancelled, Cancelled + ?SPREAD_MS, History);
ignores(_Run, _Unconfirmed, _Job, _History) ->
    false.

is_client(#request{host = Host}, #history{plan = #{steps := Steps}}) ->
    lists:member({install, [Host, client]}, Steps).

is_early(#run{began = Began}, Job, History) ->
    Began < due(Job) andalso not had([clock], Job#request.began, Began, History).

is_late(#request{host = Host, ended = Added} = Job, Runs, #history{episodes = Episodes} = History) ->
    Due = max(due(Job), Added),
    Limit = Due + ?LATE_MS,
    is_acknowledged(Job) andalso
        not lists:any(fun(#run{began = Began}) -> Began =< Limit end, Runs) andalso
        lists:any(fun(#episode{to = To}) -> To > Limit end, Episodes) andalso
        check_service:duty(Host, Due, Limit, History) =/= none andalso
        not had([clock, fatal_job, bad_reminders, lost_disk], Job#request.began, Limit, History).

is_repeated(Action, Runs, History) ->
    IsUnexcused = fun({Run, Next}) -> not may_repeat(Action, Run, Next, History) end,
    lists:any(IsUnexcused, check_history:successive(Runs)).

may_repeat(reminder, #run{result = ok, began = Began}, #run{began = Again}, History) ->
    not is_calm(Began, Again, History) orelse had([stop, bad_reminders], Began, Again, History);
may_repeat(reminder, _Failed, _Next, _History) ->
    true;
may_repeat(job, #run{result = {error, _}, attempt = Failed}, #run{attempt = Next}, _) when Next > Failed ->
    true;
may_repeat(job, #run{host = Host, began = Began} = Run, #run{began = Again} = Next, History) ->
    is_interrupted(Run, History) orelse
        had([clock, forced_start], Began, Again, History) orelse
        had([full_disk, token], Host, Began, Run#run.ended + ?SPREAD_MS, History) orelse
        had([pause], Next#run.host, Again - ?BEGIN_MS, Again, History).

%% A node that is already cut off has no excuse for a run that it begins.
is_interrupted(#run{host = Host, began = Began, ended = Ended}, History) ->
    From = Began - ?BEGIN_MS,
    Faults = check_timeline:find([kill, cut, pause, skip], From, Ended + ?SPREAD_MS, History),
    Interrupts = fun(#fault{hosts = Victims} = Fault) ->
        lists:member(Host, Victims) orelse length(Faults) > 1 orelse
            not check_timeline:is_minority(Fault, History)
    end,
    lists:any(Interrupts, [Fault || Fault <- Faults, Fault#fault.from >= From]).

judge_outcomes([], _Job, _Runs, _History) ->
    [];
judge_outcomes([#episode{read = Read} | Later], #request{ended = Added} = Job, Runs, History) when
    Added >= Read
->
    judge_outcomes(Later, Job, Runs, History);
judge_outcomes([Episode | Later], Job, Runs, History) ->
    case outcome(Job, Runs, Episode) of
        ok ->
            judge_outcomes(Later, Job, Runs, History);
        Problem ->
            case Problem =:= lost andalso may_be_lost(Job, Episode, History) of
                true -> [];
                false -> [Problem]
            end
    end.

outcome(#request{id = Id, action = Action, subject = #{work := Work}}, Runs, Episode) ->
    #episode{views = Views, to = To} = Episode,
    Stored = lists:append([map_get(queue(Action), View) || {_Host, {ok, View}} <- Views]),
    Done = [Ended || #run{result = ok, ended = Ended} <- Runs, Ended =< To],
    Recent = [Ended || Ended <- Done, Ended > To - ?RECUR_MS],
    case {Work, proplists:get_value(Id, Stored, absent)} of
        {crash, _} -> ok;
        {recur, _} when Recent =:= [] -> stopped_recurring;
        {halt, set_aside} -> ok;
        {_, set_aside} -> innocent_set_aside;
        {_, absent} when Done =:= [] -> lost;
        _ -> ok
    end.

may_be_lost(#request{action = job} = Job, Episode, #history{plan = Plan} = History) ->
    check_losses:may_lose_copies(history_plan:copies(Plan), Job, Episode, History);
may_be_lost(#request{action = reminder, host = Host, began = Began} = Job, Episode, History) ->
    had([lost_disk], Host, Began, Episode#episode.read, History) andalso
        check_losses:may_lose_copies(1, Job, Episode, History).

describe_runs(Runs) ->
    [{Began, Host, Result} || #run{began = Began, host = Host, result = Result} <- Runs].

%%%===================================================================
%%% Cron
%%%===================================================================

cron_keys(#history{plan = #{features := Features}}) ->
    case [jobs, cron] -- Features of
        [] -> shop_jobs:cron_keys();
        _ -> []
    end.

judge_schedule(Key, Runs, #history{episodes = Episodes} = History) ->
    Period = shop_jobs:cron_period_ms(),
    %% the fence of a cron job has its time above 16 further bits
    TimeOf = fun(#run{fence = Fence}) -> ((Fence bsr 16) - history_world:epoch_ms()) div Period * Period end,
    ByTime = maps:groups_from_list(TimeOf, Runs),
    End = lists:max([0 | [To - ?LATE_MS || #episode{to = To} <- Episodes]]),
    Missed = [
        {{cron, missed}, Time, #{key => Key}}
     || Time <- lists:seq(0, End, Period),
        not is_map_key(Time, ByTime),
        check_service:duty(any, Time, Time + ?LATE_MS, History) =/= none,
        not had([fatal_job], Time, Time + ?LATE_MS, History)
    ],
    Repeated = [
        {{cron, repeated}, Time, #{key => Key, runs => describe_runs(OfTime)}}
     || {Time, OfTime} <- lists:sort(maps:to_list(ByTime)),
        length(lists:ukeysort(#run.fence, OfTime)) > 1 orelse is_repeated(job, OfTime, History)
    ],
    Missed ++ Repeated.
