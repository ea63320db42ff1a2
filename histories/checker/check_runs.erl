%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What holds for the runs of any job or reminder, also of cron.
%%%
%%% <ul>
%%% <li>A finished run is repeated only by a node that need not know of its end, and with a quorum only if
%%% its own node has lost that meanwhile. Two runs of a key overlap only on nodes that were apart.</li>
%%% <li>Only a side that can have a quorum begins a job. A VM that was paused may first begin one more.</li>
%%% <li>A job is killed at its timeout and never before, also not by a stop.</li>
%%% </ul>
-module(check_runs).

%% API
-export([by_key/1, judge_repetitions/3, list_turns/5, describe/1]).
%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).
-import(check_timeline, [had/4, had/5]).

-type history() :: check_history:history().

%% From the confirmation of a start to the first record of the run.
-define(BEGIN_MS, 1000).
%% A confirmation holds for this time, also through a pause.
-define(CONFIRMATION_MS, 3000).
-define(TOLERANCE_MS, 100).

-spec probes() -> [check_history:kind()].
probes() ->
    [{jobs, Problem} || Problem <- [key_ran_twice_at_once, began_without_quorum, timeout_missed, killed]].

-spec verdicts(history()) -> check_history:verdicts().
verdicts(#history{requests = Requests} = History) ->
    Reminders = [Id || #request{id = Id, action = reminder} <- Requests],
    ByKey = maps:to_list(maps:without(Reminders, by_key(History))),
    Runs = lists:append([OfKey || {_Key, OfKey} <- ByKey]),
    Hanging = [Id || #request{id = Id, subject = #{work := hang_once}} <- Requests],
    [
        [judge_overlap(Pair, History) || {_Key, OfKey} <- ByKey, Pair <- check_history:successive(OfKey)],
        [
            judge_end(Run, Run#run.attempt =:= 1 andalso lists:member(Run#run.key, Hanging), History)
         || Run <- Runs
        ],
        judge_minorities(Runs, History)
    ].

%% @doc Returns the runs of each key, the earliest first.
-spec by_key(history()) -> #{term() => [#run{}]}.
by_key(#history{entries = Entries, lives = Lives}) ->
    Ends = maps:from_list([{Id, {Ms, Result}} || {Ms, _, {run_ended, Id, Result}} <- Entries]),
    Runs = [to_run(Entry, Ends, Lives) || {_, _, {run_began, _, _, _}} = Entry <- Entries],
    maps:from_list(check_history:group(#run.key, Runs)).

to_run({Ms, Host, {run_began, Id, Key, #{fence := Fence, attempt := Attempt} = Info}}, Ends, Lives) ->
    #life{to = Exit} = check_timeline:life_at(Host, Ms, Lives),
    {Ended, Result} = maps:get(Id, Ends, {Exit, died}),
    #run{
        key = Key,
        host = Host,
        fence = Fence,
        attempt = Attempt,
        scheduled = maps:get(scheduled_at, Info, undefined),
        began = Ms,
        ended = Ended,
        result = Result
    }.

-spec describe([#run{}]) -> [tuple()].
describe(Runs) ->
    [
        {Host, Began, Ended, Result}
     || #run{host = Host, began = Began, ended = Ended, result = Result} <- Runs
    ].

%% @doc Returns for each host the first time from `Since' on at which it must work for `Ms', and passes a
%% test. The earliest comes first.
-spec list_turns(check_duty:need(), Since :: integer(), Ms :: pos_integer(), Test, history()) -> [Turn] when
    Turn :: {integer(), history_world:host()}, Test :: fun((Turn) -> boolean()).
list_turns(Need, Since, Ms, Test, #history{hosts = Hosts, ended = End} = History) ->
    IsTurn = fun({{From, Host} = Turn, To}) ->
        From + Ms < To andalso From + check_duty:allow(Ms, Host, From, From + Ms, History) < To andalso
            Test(Turn)
    end,
    FindFirst = fun(Host) ->
        Duties = check_duty:periods(Need, Host, recovered, History),
        case lists:search(IsTurn, [{{max(From, Since), Host}, min(To, End)} || {From, To} <- Duties]) of
            {value, {Turn, _To}} -> [Turn];
            false -> []
        end
    end,
    lists:sort(lists:flatmap(FindFirst, Hosts)).

%%%===================================================================
%%% Repetitions
%%%===================================================================

%% @doc Judges the runs of one job, of one reminder that runs once, or of one time of a schedule.
-spec judge_repetitions(jobs | cron | reminders, [#run{}], history()) -> check_history:verdicts().
judge_repetitions(Queue, [#run{result = ok} = Only], History) ->
    case stays_in_quorum(Only, History) of
        true -> [{held, {Queue, repeated}}];
        false -> []
    end;
judge_repetitions(Queue, Runs, History) ->
    [
        {{Queue, repeated}, Next#run.began, #{key => Next#run.key, runs => describe(Runs)}}
     || {Run, Next} <- check_history:successive(Runs), not may_repeat(Queue, Run, Next, History)
    ].

may_repeat(_Queue, #run{result = died}, _Next, _History) ->
    true;
may_repeat(
    reminders, #run{result = ok, host = Host, began = Began} = Run, #run{began = Again} = Next, History
) ->
    had([bad_reminders], Began, Again, History) orelse
        had([stop], [Host], Run#run.ended, Run#run.ended, History) orelse
        not must_know_end(Run, Next, History);
may_repeat(reminders, _Failed, _Next, _History) ->
    true;
may_repeat(_Queue, #run{result = Result, attempt = Failed}, #run{attempt = Next}, _History) when
    Result =/= ok, Next > Failed
->
    true;
may_repeat(_Queue, #run{began = Began} = Run, #run{began = Again} = Next, History) ->
    had([clock, forced_start, rivals], Began, Again, History) orelse
        may_be_confirmed_before_pause(Next, History) orelse
        not (stays_in_quorum(Run, History) orelse must_know_end(Run, Next, History)).

%% A long pause can fall between the last look at a confirmation and the start, but only for one job.
may_be_confirmed_before_pause(#run{host = Host, began = Began} = Run, History) ->
    Excuses = fun(#fault{from = From, to = To}) ->
        To - From < ?CONFIRMATION_MS orelse is_first_since(To, Run, History)
    end,
    lists:any(Excuses, check_timeline:find([pause, skip], [Host], Began - ?BEGIN_MS, Began, History)).

is_first_since(Since, #run{host = Host, key = Key, began = Began}, #history{entries = Entries}) ->
    Starts = [{Ms, Of} || {Ms, On, {run_began, _Id, Of, _Info}} <- Entries, On =:= Host, Ms >= Since],
    Began < Since + ?TOLERANCE_MS andalso lists:prefix([{Began, Key}], Starts).

must_know_end(#run{host = Host, began = Began, ended = Ended}, #run{host = Other, began = Again}, History) ->
    Write = #write{host = Host, began = min(Ended, Again), ended = Ended, copies = 0},
    check_spread:must_see(Write, Other, Again, History) andalso
        not had([full_disk], [Host], Began, Ended + ?SPREAD_MS, History) andalso
        check_phases:separations(Host, Other, Began, Ended, History) =:= [].

stays_in_quorum(#run{host = Host, began = Began, ended = Ended}, History) ->
    HasQuorum = fun(#side{voters = Voters, fit = Fit}) ->
        Voters =:= certain andalso lists:member(Host, Fit)
    end,
    #life{to = Exit, leaves = Leaves} = check_timeline:life_at(Host, Began, History#history.lives),
    Known =
        case Leaves < Exit andalso not had([kill], [Host], Exit, Exit, History) of
            true -> min(Exit - 1, Ended + ?SPREAD_MS);
            false -> Ended + ?SPREAD_MS
        end,
    Exit > Known andalso
        check_phases:holds(HasQuorum, Host, Began, Known, History) andalso
        not had([token, pair_cut], [Host], Began, Known, History).

judge_overlap({#run{host = Host, began = Began} = Run, #run{host = Other, began = Again} = Next}, History) ->
    Since = Began - ?BEGIN_MS,
    IsUnited =
        check_duty:is_owed(member, Host, in_failover, Since, Again, History) andalso
            check_phases:separations(Host, Other, Since, Again, History) =:= [] andalso
            not had([full_disk], [Host], Began, Again, History),
    case IsUnited of
        true ->
            verdict({jobs, key_ran_twice_at_once}, Again >= Run#run.ended, Again, #{
                key => Run#run.key, runs => describe([Run, Next])
            });
        false ->
            []
    end.

%%%===================================================================
%%% Minorities and timeouts
%%%===================================================================

judge_minorities(Runs, #history{hosts = Hosts} = History) ->
    Periods = [
        {Host, From + check_duty:allow(?BEGIN_MS, Host, From, From, History), To}
     || check_history:has(jobs, History),
        Host <- Hosts,
        {From, To} <- check_phases:stretches(
            fun(#side{voters = Voters}) -> Voters =:= none end, Host, History
        )
    ],
    [judge_minority(Period, Runs, History) || {_Host, From, To} = Period <- Periods, From < To].

judge_minority({Host, From, To}, Runs, History) ->
    Begun = [
        Run
     || #run{host = On, began = Began} = Run <- Runs,
        On =:= Host,
        Began > From,
        Began < To,
        not may_be_confirmed_before_pause(Run, History)
    ],
    verdict({jobs, began_without_quorum}, Begun =:= [], From, #{host => Host, runs => describe(Begun)}).

judge_end(#run{host = Host, began = Began, ended = Ended, result = Result} = Run, Hangs, History) ->
    Timeout = Began + shop_jobs:timeout_ms(),
    Details = #{key => Run#run.key, runs => describe([Run])},
    IsDisturbed =
        had([pause, skip, token, kill], [Host], Began, min(Ended, Timeout), History) orelse
            Timeout > History#history.ended,
    if
        IsDisturbed ->
            [];
        Hangs ->
            verdict(
                {jobs, timeout_missed},
                Result =:= killed andalso abs(Ended - Timeout) < ?TOLERANCE_MS,
                Began,
                Details
            );
        true ->
            verdict({jobs, killed}, Result =/= killed andalso Result =/= died, Began, Details)
    end.
