%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Each time of a schedule has one job. The times that pass without a quorum, or while no node runs,
%%% are made up for with one run as soon as a side must serve again.
-module(check_cron).

%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).

%% The time until a job begins, on nodes that have room and on others.
-define(WAIT_MS, 3000).
-define(LATE_MS, 15000).

-spec probes() -> [check_history:kind()].
probes() ->
    [{cron, Problem} || Problem <- [missed, not_made_up_for, made_up_for_twice, repeated]].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(History) ->
    case check_history:has(jobs, History) andalso check_history:has(cron, History) of
        true ->
            [
                judge_schedule(Schedule, check_runs:by_key(History), History)
             || Schedule <- shop_jobs:schedules()
            ];
        false ->
            []
    end.

judge_schedule({Key, Period}, All, #history{phases = Phases} = History) ->
    Runs = maps:get(Key, All, []),
    ByTime = maps:groups_from_list(fun(Run) -> added_at(Run) div Period end, Runs),
    First =
        case find_turn(0, History) of
            {Founded, _Host} -> (Founded div Period + 1) * Period;
            none -> ?FOR_EVER
        end,
    [
        judge_times(First, {Key, Period}, All, History),
        [judge_repetitions(Key, OfTime, History) || {_Number, OfTime} <- lists:sort(maps:to_list(ByTime))],
        [
            judge_outage(Key, From, To, Runs)
         || #phase{from = From, to = To, sides = []} <- Phases, From > 0, To - From > 2 * Period
        ]
    ].

%% The fence of a cron job is the time at which it was added.
added_at(#run{fence = Fence}) ->
    (Fence bsr 16) - history_world:epoch_ms().

%% A later time replaces one that is still waiting.
judge_times(Time, {Key, Period} = Schedule, All, History) ->
    case find_turn(Time, History) of
        none ->
            [];
        {Ms, _Host} when Ms >= Time + Period ->
            judge_times(Ms div Period * Period, Schedule, All, History);
        {Ms, Host} ->
            [
                judge_time(Key, Time, {Ms, Host}, All, History)
                | judge_times(Time + Period, Schedule, All, History)
            ]
    end.

judge_time(Key, Time, {Ms, _Host} = Turn, All, History) ->
    Starts = [Began || #run{began = Began} <- maps:get(Key, All, []), Began >= Time],
    case lists:min([?FOR_EVER | Starts]) of
        First when First =< Ms + ?WAIT_MS -> [{held, {cron, name_problem(Time, Ms)}}];
        First -> judge_delay(Key, Time, Turn, First, All, History)
    end.

judge_delay(Key, Time, {Ms, Host}, First, All, History) ->
    Deadline = Ms + limit(Host, Ms, All, History),
    IsOwed =
        Deadline < History#history.ended andalso
            check_duty:is_owed(voters, Host, Ms, Deadline, History) andalso
            not check_jobs:may_wait(jobs, Ms, Deadline, All, History) andalso
            not check_timeline:had([clock], Time, Ms, History),
    case IsOwed of
        true -> verdict({cron, name_problem(Time, Ms)}, First =< Deadline, Ms, #{key => Key, time => Time});
        false -> []
    end.

limit(Host, Ms, All, History) ->
    Soon = Ms + ?WAIT_MS,
    HasRoom = check_jobs:has_room(check_phases:peers(Host, Ms, Soon, History), Ms, Soon, All, History),
    case HasRoom andalso not check_duty:has_moves(Host, Ms, Soon, History) of
        true -> ?WAIT_MS;
        false -> check_duty:allow(?LATE_MS, Host, Ms, Ms + ?LATE_MS, History)
    end.

name_problem(Time, Time) -> missed;
name_problem(_Time, _Turn) -> not_made_up_for.

find_turn(Since, History) ->
    case check_runs:list_turns(voters, Since, ?WAIT_MS, fun(_Turn) -> true end, History) of
        [First | _] -> First;
        [] -> none
    end.

judge_repetitions(Key, [#run{began = Began} | _] = OfTime, History) ->
    case lists:ukeysort(#run.fence, OfTime) of
        [_One] ->
            check_runs:judge_repetitions(cron, OfTime, History);
        _ ->
            HasRivals = check_timeline:had([rivals], Began, (lists:last(OfTime))#run.began, History),
            verdict({cron, repeated}, HasRivals, Began, #{key => Key, runs => check_runs:describe(OfTime)})
    end.

judge_outage(Key, From, To, Runs) ->
    Epoch = history_world:epoch_ms(),
    Late = [Run || #run{scheduled = At} = Run <- Runs, At - Epoch > From, At - Epoch < To],
    verdict({cron, made_up_for_twice}, length(lists:ukeysort(#run.fence, Late)) =< 1, To, #{
        key => Key, runs => check_runs:describe(Late)
    }).
