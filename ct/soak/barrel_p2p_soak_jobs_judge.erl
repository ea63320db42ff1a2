%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Judges the records of the soak of jobs. The functions are pure.
%%%
%%% An attempt may be repeated only if a fault of its node has *interrupted* it. That holds from just
%%% before its beginning until its result has had the time to spread. A node that is already cut off
%%% has no excuse for the runs that it begins.
-module(barrel_p2p_soak_jobs_judge).

-export([verdicts/2, control_verdicts/2, counts/1]).

-type records() :: [barrel_p2p_soak_records:entry()].
-type schedules() :: barrel_p2p_soak_jobs_app:schedules().

%% From the decision to begin a run to its first record, on a loaded machine.
-define(BEGIN_MS, 1000).
%% The longest run. One that was killed has no record of its end.
-define(WORK_MS, 1000).
%% From the last record of a run until other nodes have its result.
-define(SPREAD_MS, 2000).

-spec verdicts(schedules(), records()) -> [barrel_p2p_soak_check:verdict()].
verdicts(Schedules, Records) ->
    Runs = runs(Records),
    Events = [Event || {_, _, {event, Event}} <- Records],
    Deploys = [{From, To} || {_, _, {must_serve, #{from := From, to := To}}} <- Records],
    [
        {recoveries, count(Events, "events"), [Why || {_, _, {failed, Why}} <- Records]},
        judge_losses(Runs, Records),
        judge_refusals(Runs, Records),
        judge_repetitions(Runs, Records),
        judge_set_aside(Runs, Records),
        judge_cron_jobs(Runs),
        judge_cron_times(Schedules, Deploys, Runs),
        judge_deploys(Deploys, Records)
    ].

%% @doc The verdicts for a queue without `quorum' and `copies'. They hold only if {@link verdicts/2}
%% finds lost and repeated jobs.
-spec control_verdicts(schedules(), records()) -> [barrel_p2p_soak_check:verdict()].
control_verdicts(Schedules, Records) ->
    Verdicts = verdicts(Schedules, Records),
    [
        lists:keyfind(recoveries, 1, Verdicts),
        lists:keyfind(innocent_jobs, 1, Verdicts),
        expect_violations(found_lost_jobs, lists:keyfind(kept_jobs, 1, Verdicts)),
        expect_violations(found_repetitions, lists:keyfind(repetitions, 1, Verdicts))
    ].

expect_violations(Invariant, {_, Checked, Broken}) ->
    case Broken -- [nothing_checked] of
        [] -> {Invariant, Checked, [nothing_found]};
        Found -> {Invariant, [count(Found, "of "), Checked], []}
    end.

%% @doc Returns how the adds and the runs have ended.
-spec counts(records()) -> [{Label :: string(), [{term(), pos_integer()}]}].
counts(Records) ->
    [
        {"adds", tally([Answer || {_, _, {added, _, Answer}} <- Records])},
        {"runs", tally([maps:get(result, Run, killed) || Run <- runs(Records)])}
    ].

tally(Terms) ->
    [{Term, length(Equal)} || [Term | _] = Equal <- group_by(fun(Term) -> Term end, Terms)].

%% In the order of their beginnings. A run that was killed has neither `ended' nor `result'.
runs(Records) ->
    Ends = maps:from_list([
        {Id, #{ended => Ms, result => Result}}
     || {Ms, _, {job_ended, Id, Result}} <- Records
    ]),
    [
        maps:merge(Run#{node => Node, began => Ms}, maps:get(Id, Ends, #{}))
     || {Ms, Node, {job_began, Id, Run}} <- Records
    ].

judge_losses(Runs, Records) ->
    Acknowledged = [Key || {_, _, {added, Key, ok}} <- Records],
    Done = [Key || #{key := Key, result := ok} <- Runs],
    require_some(kept_jobs, Acknowledged, "jobs", Acknowledged -- Done).

judge_refusals(Runs, Records) ->
    Refused = [Key || {_, _, {added, Key, Answer}} <- Records, not may_run(Answer)],
    NeverRun = Refused -- [Key || #{key := Key} <- Runs],
    {refused_jobs, count(Refused, "jobs"), Refused -- NeverRun}.

may_run(ok) -> true;
may_run({error, {unconfirmed, _}}) -> true;
may_run({error, {disk, _}}) -> true;
may_run({error, _}) -> false.

judge_repetitions(Runs, Records) ->
    Faults = [{Node, From, To} || {To, _, {fault, _, Nodes, From}} <- Records, Node <- Nodes],
    Pairs = lists:flatmap(fun successive_pairs/1, group_by(fun job/1, Runs)),
    Repeated = [Pair || {Run, Next} = Pair <- Pairs, not is_retry(Run, Next)],
    Broken = [Pair || {Run, _} = Pair <- Repeated, not is_interrupted(Run, Faults)],
    {repetitions, count(Repeated, "repetitions"), Broken}.

job(#{key := {cron, _} = Key, fence := Fence}) -> {Key, Fence};
job(#{key := Key}) -> Key.

successive_pairs(List) ->
    lists:zip(lists:droplast(List), tl(List)).

is_retry(#{result := {error, _}, attempt := Failed}, #{attempt := Next}) -> Next > Failed;
is_retry(_Run, _Next) -> false.

is_interrupted(#{node := Node, began := Began} = Run, Faults) ->
    Ended = maps:get(ended, Run, Began + ?WORK_MS),
    Interrupts = fun({Victim, From, To}) ->
        Victim =:= Node andalso Began =< To + ?BEGIN_MS andalso From =< Ended + ?SPREAD_MS
    end,
    lists:any(Interrupts, Faults).

judge_set_aside(Runs, Records) ->
    Fatal = lists:usort([Key || #{key := {fatal, _} = Key} <- Runs]),
    Lists = [{Node, Keys} || {_, Node, {set_aside, Keys}} <- Records],
    Innocent = [{innocent, Node, Key} || {Node, Keys} <- Lists, Key <- Keys -- Fatal],
    Missing = [{not_set_aside, Node, Key} || {Node, Keys} <- Lists, Key <- Fatal -- Keys],
    require_some(innocent_jobs, Lists, "nodes", Innocent ++ Missing).

judge_cron_jobs(Runs) ->
    Jobs = lists:usort([{Key, Time, Fence} || #{key := Key, time := Time, fence := Fence} <- Runs]),
    Times = group_by(fun({Key, Time, _}) -> {Key, Time} end, Jobs),
    {single_cron_jobs, count(Times, "times"), [Several || [_, _ | _] = Several <- Times]}.

%% Times that are missed in a fault give one job together, so only those of deploys are required.
judge_cron_times(Schedules, Deploys, Runs) ->
    Required = [
        {Key, N * Period}
     || {Key, Period} <- Schedules,
        {From, To} <- Deploys,
        N <- lists:seq(From div Period + 1, To div Period - 1)
    ],
    Found = [{Key, Time} || #{key := Key, time := Time} <- Runs],
    require_some(cron_times, Required, "times", Required -- Found).

judge_deploys(Deploys, Records) ->
    Keys = [Key || {Ms, _, {adding, Key}} <- Records, {From, To} <- Deploys, Ms >= From, Ms < To],
    Answers = maps:from_list([{Key, Answer} || {_, _, {added, Key, Answer}} <- Records]),
    Adds = [{Key, maps:get(Key, Answers, none)} || Key <- Keys],
    require_some(deploy_calls, Adds, "adds", [Add || {_, Answer} = Add <- Adds, Answer =/= ok]).

require_some(Invariant, [], Unit, _Broken) -> {Invariant, count([], Unit), [nothing_checked]};
require_some(Invariant, Checked, Unit, Broken) -> {Invariant, count(Checked, Unit), Broken}.

group_by(Fun, List) ->
    [Group || {_, Group} <- lists:sort(maps:to_list(maps:groups_from_list(Fun, List)))].

count(List, Unit) ->
    lists:concat([length(List), " ", Unit]).
