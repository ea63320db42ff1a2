%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The judge of the soak of jobs finds each kind of violation, and only those.
-module(barrel_p2p_soak_jobs_judge_tests).

-include_lib("eunit/include/eunit.hrl").

-define(JUDGE, barrel_p2p_soak_jobs_judge).
-define(JOB, {job, 1}).
-define(CRON, {cron, 1}).
-define(SCHEDULES, [{?CRON, 5000}]).

a_job_that_runs_once_passes_test() ->
    ?assertEqual([], broken([add(ok), run(a, 20000)])).

a_soak_without_work_fails_test() ->
    ?assertEqual([kept_jobs, innocent_jobs, cron_times, deploy_calls], names(verdicts, [])).

a_failed_step_is_reported_test() ->
    ?assertEqual([recoveries], broken([{0, driver, {failed, timeout}}])).

an_acknowledged_job_must_succeed_test_() ->
    [
        ?_assertEqual([kept_jobs], broken([add(ok), Runs]))
     || Runs <- [[], run(a, 20000, #{}, killed), run(a, 20000, #{}, {error, planned})]
    ].

an_unconfirmed_job_may_run_or_not_test() ->
    Add = add({error, {unconfirmed, timeout}}),
    ?assertEqual([], broken([Add])),
    ?assertEqual([], broken([Add, run(a, 20000)])).

a_refused_job_must_not_run_test() ->
    Add = add({error, too_few_nodes}),
    ?assertEqual([], broken([Add])),
    ?assertEqual([refused_jobs], broken([Add, run(a, 20000)])).

an_interrupted_run_may_be_repeated_test_() ->
    [
        ?_assertEqual([], broken([run(a, 20000, #{}, Result), fault(a, Ms), run(b, 40000)]))
     || Result <- [ok, killed], Ms <- [19500, 20050, 21000]
    ].

no_other_fault_excuses_a_repetition_test_() ->
    [
        ?_assertEqual([repetitions], broken([run(a, 20000, #{}, Result), Fault, run(b, 40000)]))
     || Result <- [ok, killed],
        Fault <- [[], fault(a, 18000), fault(a, 25000), fault(b, 20050), fault(b, 40050)]
    ].

one_fault_excuses_one_repetition_test() ->
    Records = [run(a, 20000), fault(a, 20050), run(b, 30000), run(a, 40000)],
    ?assertEqual([repetitions], broken(Records)).

only_a_failed_attempt_has_a_next_one_test() ->
    Failed = run(a, 20000, #{}, {error, planned}),
    Second = run(a, 30000, #{attempt => 2}, ok),
    ?assertEqual([], broken([Failed, Second])),
    ?assertEqual([repetitions], broken([Failed, run(a, 30000)])),
    ?assertEqual([repetitions], broken([run(a, 20000), Second])).

a_cron_time_gives_one_job_even_in_a_fault_test() ->
    First = [cron_run(a, 20000, 7), fault(a, 20050)],
    ?assertEqual([], broken([First, cron_run(b, 20000, 7), cron_run(b, 25000, 8)])),
    ?assertEqual([single_cron_jobs], broken([First, cron_run(b, 20000, 8)])).

a_cron_job_is_not_repeated_without_a_fault_test() ->
    ?assertEqual([repetitions], broken([cron_run(a, 20000, 7), cron_run(b, 20000, 7)])).

a_deploy_misses_no_cron_time_test() ->
    ?assertEqual([cron_times], broken([deploy(51000, 66000), cron_run(a, 55000, 7)])).

a_deploy_fails_no_add_test() ->
    ?assertEqual([deploy_calls], broken([{2000, a, {adding, ?JOB}}, add({error, busy})])).

exactly_the_fatal_jobs_are_set_aside_test() ->
    Fatal = run(a, 20000, #{key => {fatal, 1}}, killed),
    Judge = fun(Keys) -> names(verdicts, [good_deploy(), Fatal, set_aside(Keys)]) end,
    ?assertEqual([], Judge([{fatal, 1}])),
    ?assertEqual([innocent_jobs], Judge([])),
    ?assertEqual([innocent_jobs], Judge([{fatal, 1}, ?JOB])).

the_control_needs_a_loss_and_a_repetition_test() ->
    Judge = fun(Records) -> names(control_verdicts, [set_aside([]), Records]) end,
    Lost = {0, a, {added, {job, 2}, ok}},
    Repeated = [add(ok), run(a, 20000), run(b, 30000)],
    ?assertEqual([found_lost_jobs, found_repetitions], Judge([])),
    ?assertEqual([found_repetitions], Judge(Lost)),
    ?assertEqual([found_lost_jobs], Judge(Repeated)),
    ?assertEqual([], Judge([Lost, Repeated])).

broken(Records) ->
    names(verdicts, [good_deploy(), Records, set_aside([])]).

%% The report leaves out an invariant that has no text.
names(Function, Records) ->
    Verdicts = ?JUDGE:Function(?SCHEDULES, lists:flatten(Records)),
    ?assertEqual(length(Verdicts), length(barrel_p2p_soak_check:table(Verdicts))),
    [Invariant || {Invariant, _, [_ | _]} <- Verdicts].

good_deploy() ->
    Key = {job, 0},
    Add = [{1000, a, {adding, Key}}, {1000, a, {added, Key, ok}}],
    [Add, run(a, 1000, #{key => Key}, ok), cron_run(a, 5000, 1), deploy(0, 11000)].

deploy(From, To) ->
    {To, driver, {must_serve, #{from => From, to => To}}}.

add(Answer) ->
    {15000, a, {added, ?JOB, Answer}}.

fault(Node, Ms) ->
    {Ms + 10, driver, {fault, netsplit, [Node], Ms}}.

set_aside(Keys) ->
    {90000, a, {set_aside, Keys}}.

cron_run(Node, Time, Fence) ->
    run(Node, Time, #{key => ?CRON, time => Time, fence => Fence}, ok).

run(Node, Ms) ->
    run(Node, Ms, #{}, ok).

run(Node, Ms, Fields, Result) ->
    Id = erlang:unique_integer([positive]),
    Began = {Ms, Node, {job_began, Id, maps:merge(#{key => ?JOB, fence => 1, attempt => 1}, Fields)}},
    case Result of
        killed -> [Began];
        _ -> [Began, {Ms + 100, Node, {job_ended, Id, Result}}]
    end.
