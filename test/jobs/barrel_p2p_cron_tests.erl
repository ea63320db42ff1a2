%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Cron schedules on a single node. Most cases offer times of the past themselves, and count them in
%%% hours. The crate `barrel_cron' tests the calendar.
-module(barrel_p2p_cron_tests).

-include_lib("eunit/include/eunit.hrl").

%% Callbacks
-export([run/3]).

-import(test_groups, [await/1]).

-define(MAP, barrel_p2p_reminders).
-define(TIMES, {cron, q, key, times, 0}).
-define(DAY_MS, 86400000).
-define(OPTIONS, #{queue => q, run => {?MODULE, run}}).

cron_test_() ->
    Cases = [
        fun a_worker_runs_its_entries_until_it_stops/0,
        fun a_new_entry_begins_at_its_next_time/0,
        fun the_tool_lists_the_schedules_of_running_workers/0,
        fun a_worker_makes_up_for_a_missed_time/0,
        fun a_changed_entry_makes_up_for_no_time_of_the_former/0,
        fun concurrent_and_late_offers_give_one_run/0,
        fun a_change_and_its_rollback_add_no_run/0,
        fun a_restored_entry_has_one_run_for_its_missed_times/0,
        fun the_times_of_different_entries_all_run/0,
        fun times_during_a_run_give_one_run_after_it/0,
        fun a_waiting_job_keeps_its_place/0,
        fun a_retrying_job_is_replaced/0,
        fun a_job_that_is_set_aside_is_replaced/0,
        fun a_snoozing_job_is_replaced/0,
        fun a_job_that_fails_after_its_next_time_is_reported/0,
        fun a_stored_recurring_job_is_replaced/0,
        fun a_due_run_of_a_recurring_job_is_kept/0,
        fun a_running_recurring_job_counts_for_the_time/0,
        fun a_time_that_a_recurring_job_has_run_is_not_repeated/0,
        fun a_worker_with_a_wrong_clock_changes_nothing/0,
        fun a_schedule_continues_after_a_clock_was_ahead/0,
        fun a_schedule_continues_if_the_clock_went_back_during_an_offer/0,
        fun a_job_of_a_clock_that_was_ahead_changes_no_later_times/0,
        fun a_job_without_its_time_keeps_its_fence/0,
        fun a_job_that_has_run_without_its_time_is_not_created_again/0,
        fun a_bad_entry_fails_the_start_with_its_cause/0
    ],
    {foreach, fun test_groups:start/0, fun stop/1, [{spawn, {timeout, 90, Case}} || Case <- Cases]}.

a_worker_runs_its_entries_until_it_stops() ->
    Entry = [{key, key}, {schedule, <<"* * * * * *">>}, {timezone, "Asia/Kathmandu"}, {payload, self()}],
    start_worker(#{cron => [Entry]}),
    ?assert(end_run(ok) < end_run(ok)),
    {links, Links} = process_info(whereis(?MODULE), links),
    [Timer] = [Pid || Pid <- Links, proc_lib:translate_initial_call(Pid) =:= {barrel_p2p_cron_timer, init, 1}],
    {Job, _} = await_run(),
    _ = spawn_link(gen_server, stop, [?MODULE]),
    await(fun() -> not is_process_alive(Timer) end),
    Job ! ok.

a_new_entry_begins_at_its_next_time() ->
    start_worker(#{cron => [leap_day()]}),
    await(fun() -> lists:member(?TIMES, barrel_p2p_map:keys(?MAP)) end),
    {ok, {1, _, 0, Next}} = barrel_p2p_map:get(?MAP, ?TIMES),
    ?assertMatch({{_, 2, 28}, {15, 0, 0}}, calendar:system_time_to_universal_time(Next, millisecond)),
    assert_no_job().

the_tool_lists_the_schedules_of_running_workers() ->
    {slow, List} = barrel_p2p_admin_commands:run("jobs schedules", [], 1000),
    start_worker(#{cron => [leap_day()]}),
    await(fun() -> List() =/= {ok, []} end),
    ?assertMatch({ok, [#{last := undefined, next := <<_:4/binary, "-02-28T15:00", _/binary>>}]}, List()),
    ok = gen_server:stop(?MODULE),
    await(fun() -> List() =:= {ok, []} end).

a_worker_makes_up_for_a_missed_time() ->
    return_after_years("0 2 20 5 *"),
    assert_one_run().

a_changed_entry_makes_up_for_no_time_of_the_former() ->
    return_after_years("0 5 20 5 *"),
    await(fun() -> map_get(next, barrel_p2p_cron_times:read(q, key, os:system_time(millisecond))) > hour(26) end),
    assert_no_job().

%% The missed time is 02:00 on 20 May 1997.
return_after_years(Schedule) ->
    start_worker(#{}),
    deploy(2, 12),
    ok = gen_server:stop(?MODULE),
    start_worker(#{cron => [#{key => key, schedule => Schedule, payload => self()}]}).

an_expression_that_runs_more_often_than_it_seems_gives_a_warning_test() ->
    List = fun barrel_p2p_cron_entry:list_surprises/1,
    ?assertMatch([{_, <<"if both must match, write the weekday as +MON", _/binary>>}], List(<<"0 9 1-7 * MON">>)),
    [?assertMatch([{"a step" ++ _, _}], List(Text)) || Text <- [<<"*/90 * * * *">>, <<"0 0 1,2/36 * * *">>]],
    Plain = [<<"0 9 1-7 * +MON">>, <<"*/60 * ? * 1">>, <<"0 0 1 * *\n">>, <<"@daily">>],
    ?assertEqual([], lists:flatmap(List, Plain)).

concurrent_and_late_offers_give_one_run() ->
    start_worker(#{}),
    Offer = offer(26, 25),
    Send = fun() -> barrel_p2p_cron_owner:offer(q, key, Offer) end,
    [ok] = lists:usort(barrel_p2p_test_cluster:in_parallel(lists:duplicate(20, Send))),
    assert_one_run(),
    lists:foreach(fun tick/1, [26, 2]),
    assert_no_job().

a_change_and_its_rollback_add_no_run() ->
    start_worker(#{}),
    tick(2),
    assert_one_run(),
    %% from 02:00 to 05:00, and back, and again, with a restart after the old hour
    [deploy(Due, Now) || {Due, Now} <- [{5, 12}, {2, 13}, {5, 14}, {5, 27}]],
    assert_no_job(),
    tick(29),
    assert_one_run().

a_restored_entry_has_one_run_for_its_missed_times() ->
    start_worker(#{}),
    [deploy(2, Now) || Now <- [12, 25]],
    assert_no_job(),
    deploy(242, 250),
    assert_one_run(),
    deploy(242, 251),
    assert_no_job().

the_times_of_different_entries_all_run() ->
    start_worker(#{}),
    [{tick(Hour), assert_one_run()} || Hour <- [2, 5, 26, 29]].

times_during_a_run_give_one_run_after_it() ->
    start_worker(#{}),
    tick(2),
    {Job, _} = await_run(),
    lists:foreach(fun tick/1, [26, 50]),
    assert_no_start(),
    Job ! ok,
    assert_one_run().

a_waiting_job_keeps_its_place() ->
    Blocker = start_busy_worker(),
    lists:foreach(fun tick/1, [2, 26]),
    {ok, #{at := At}} = barrel_p2p_reminder:get(q, key),
    ?assertEqual(hour(2), At),
    Blocker ! ok,
    assert_has_replaced(26, 2).

a_retrying_job_is_replaced() ->
    replace_unfinished(#{backoff => {?DAY_MS, ?DAY_MS}}, {error, failed}, retry_at).

a_job_that_is_set_aside_is_replaced() ->
    replace_unfinished(#{max_attempts => 1}, {error, failed}, set_aside).

a_snoozing_job_is_replaced() ->
    replace_unfinished(#{}, {snooze, ?DAY_MS}, retry_at).

replace_unfinished(Options, Result, Field) ->
    start_worker(Options),
    tick(2),
    end_run(Result),
    await(fun() ->
        {ok, Job} = barrel_p2p_reminder:get(q, key),
        is_map_key(Field, Job) andalso not is_map_key(started, Job)
    end),
    tick(26),
    assert_has_replaced(26, 2).

a_job_that_fails_after_its_next_time_is_reported() ->
    start_worker(#{}),
    tick(2),
    {Job, _} = await_run(),
    tick(26),
    ?assertEqual(error, barrel_p2p_cron_replaced:find(q)),
    Job ! {error, failed},
    await(fun() -> barrel_p2p_cron_replaced:find(q) =/= error end),
    assert_has_replaced(26, 2).

assert_has_replaced(Hour, ReplacedHour) ->
    Replaced = #{key => key, scheduled_at => hour(ReplacedHour), count => 1},
    ?assertEqual({ok, Replaced}, barrel_p2p_cron_replaced:find(q)),
    Findings = barrel_p2p_doctor_queues:findings(barrel_p2p_doctor_queues:facts()),
    ?assertMatch([_], [Finding || #{id := queue_cron_replaced} = Finding <- Findings]),
    receive
        {started, Job, #{scheduled_at := ScheduledAt}} ->
            ?assertEqual(hour(Hour), ScheduledAt),
            Job ! ok
    after 30000 -> error(not_started)
    end,
    await_end().

%% The second round is a deploy after a long rollback, in which the recurring job did the work.
a_stored_recurring_job_is_replaced() ->
    start_worker(#{}),
    Replace = fun(Hour) ->
        ok = barrel_p2p_queue:add(q, key, self(), #{delay => ?DAY_MS, every => ?DAY_MS}),
        deploy(Hour, Hour + 10),
        assert_no_job()
    end,
    lists:foreach(Replace, [2, 242]).

a_due_run_of_a_recurring_job_is_kept() ->
    Blocker = start_busy_worker(),
    ok = barrel_p2p_queue:add(q, key, self(), #{every => ?DAY_MS}),
    deploy(2, 12),
    Blocker ! ok,
    assert_one_run().

a_running_recurring_job_counts_for_the_time() ->
    start_worker(#{}),
    ok = barrel_p2p_queue:add(q, key, self(), #{every => ?DAY_MS}),
    {Job, Fence} = await_run(),
    ?assertEqual({error, recurring_job_runs}, barrel_p2p_cron_owner:offer(q, key, offer(2, 1))),
    Job ! ok,
    await(fun() -> map_get(fence, element(2, barrel_p2p_reminder:get(q, key))) > Fence end),
    lists:foreach(fun tick/1, [2, 2]),
    assert_no_job().

a_time_that_a_recurring_job_has_run_is_not_repeated() ->
    start_worker(#{}),
    ok = barrel_p2p_queue:add(q, key, self(), #{every => ?DAY_MS}),
    Fence = end_run(ok),
    await(fun() -> map_get(fence, element(2, barrel_p2p_reminder:get(q, key))) > Fence end),
    tick(2),
    assert_no_job().

a_worker_with_a_wrong_clock_changes_nothing() ->
    start_worker(#{}),
    tick(242),
    assert_one_run(),
    Times = barrel_p2p_map:get(?MAP, ?TIMES),
    ?assertEqual({error, clock_ahead_of_owner}, barrel_p2p_cron_owner:offer(q, key, offer(10000000, 0))),
    tick(2),
    ?assertEqual(Times, barrel_p2p_map:get(?MAP, ?TIMES)),
    assert_no_job().

a_schedule_continues_after_a_clock_was_ahead() ->
    start_worker(#{}),
    deploy(2, 12),
    Ahead = {1, os:system_time(millisecond) + ?DAY_MS, hour(50), hour(74)},
    _ = barrel_p2p_map:put(?MAP, ?TIMES, Ahead),
    tick(26),
    assert_one_run(),
    lists:foreach(fun tick/1, [26, 50]),
    assert_no_job(),
    ?assertEqual({ok, Ahead}, barrel_p2p_map:get(?MAP, ?TIMES)).

%% The owner has read the times before the step, and writes them after it.
a_schedule_continues_if_the_clock_went_back_during_an_offer() ->
    start_worker(#{}),
    deploy(2, 12),
    Ahead = os:system_time(millisecond) + ?DAY_MS,
    Times = barrel_p2p_cron_times:read(q, key, Ahead),
    _ = barrel_p2p_cron_times:write(q, key, Times#{last := Ahead, next := Ahead + ?DAY_MS}),
    tick(26),
    assert_one_run(),
    tick(26),
    assert_no_job().

%% The job has kept the place of an earlier one, so it still begins after the step.
a_job_of_a_clock_that_was_ahead_changes_no_later_times() ->
    start_worker(#{}),
    Ahead = os:system_time(millisecond) + ?DAY_MS,
    _ = barrel_p2p_map:put(?MAP, ?TIMES, {1, Ahead, Ahead, Ahead + ?DAY_MS}),
    tick(26),
    Fence = end_run(ok),
    await_end(),
    ok = barrel_p2p_cron_owner:note_run(q, key, Fence + ((Ahead - hour(26)) bsl 16)),
    tick(26),
    assert_no_job(),
    tick(50),
    assert_one_run().

%% A kill between the two writes leaves this state.
a_job_without_its_time_keeps_its_fence() ->
    start_worker(#{}),
    tick(2),
    {Job, Fence} = await_run(),
    _ = barrel_p2p_map:remove(?MAP, ?TIMES),
    tick(2),
    Job ! ok,
    await_end(),
    _ = barrel_p2p_map:remove(?MAP, ?TIMES),
    tick(2),
    ?assertEqual(Fence, end_run(ok)).

a_job_that_has_run_without_its_time_is_not_created_again() ->
    start_worker(#{}),
    tick(1),
    assert_one_run(),
    {ok, Before} = barrel_p2p_map:get(?MAP, ?TIMES),
    ok = sys:suspend(?MODULE),
    tick(2),
    _ = barrel_p2p_map:put(?MAP, ?TIMES, Before),
    ok = sys:resume(?MODULE),
    assert_one_run(),
    tick(2),
    assert_no_job().

a_bad_entry_fails_the_start_with_its_cause() ->
    Good = leap_day(),
    Start = fun(Cron) -> barrel_p2p_queue:start_link(maps:put(cron, Cron, ?OPTIONS)) end,
    Check = fun({Entry, Text}) ->
        {error, {invalid_cron, Entry, Cause}} = Start([Good, Entry]),
        ?assertNotEqual(nomatch, string:find(Cause, Text), Cause)
    end,
    lists:foreach(Check, [
        {Good, "another entry"},
        {Good#{schedule := "0 2 * *"}, "expected 5 fields"},
        {Good#{schedule := "0 24 * * *"}, "out of bounds"},
        {Good#{schedule := "0 0 30 2 *"}, "no date matches"},
        {Good#{schedule := <<255>>}, "must be strings"},
        {Good#{timezone := utc}, "must be strings"},
        {Good#{timezone := "Europe/Atlantis"}, "unknown time zone"},
        {Good#{zone => "UTC"}, "has only"},
        {Good#{payload := <<0:62000/unit:8>>}, "60 KiB"},
        {{"@daily", key}, "with key and schedule"}
    ]),
    ?assertEqual({error, {invalid_option, {cron, Good}}}, Start(Good)).

%%%===================================================================
%%% Internal
%%%===================================================================

run(_Key, Test, Info) ->
    Monitor = monitor(process, Test),
    Test ! {started, self(), Info},
    receive
        {'DOWN', Monitor, _, _, _} -> ok;
        Result -> Result
    end.

stop(Sup) ->
    await(fun() -> whereis(?MODULE) =:= undefined end),
    test_groups:stop(Sup).

start_worker(Options) ->
    {ok, Worker} = barrel_p2p_queue:start_link(maps:merge(?OPTIONS, Options)),
    true = register(?MODULE, Worker),
    not_found = barrel_p2p_reminder:get(q, absent),
    await(fun() -> barrel_p2p_shard:is_owner({barrel_p2p_queue, q}, key) end).

start_busy_worker() ->
    start_worker(#{concurrency => 1}),
    ok = barrel_p2p_queue:add(q, blocker, self()),
    element(1, await_run()).

leap_day() ->
    #{key => key, schedule => "0 0 29 2 *", timezone => "Asia/Tokyo", payload => self()}.

hour(Hour) ->
    10000 * ?DAY_MS + timer:hours(Hour).

offer(Due, Since) ->
    #{
        due => hour(Due), next => hour(Due + 24), since => hour(Since),
        %% it has each time that a test offers
        schedule => {<<"0 * * * *">>, <<"UTC">>},
        payload => self(), quorum => none
    }.

%% A worker starts at `Now' with a daily entry.
deploy(Due, Now) ->
    ok = barrel_p2p_cron_owner:offer(q, key, offer(Due, Now)).

%% A running worker reaches a time.
tick(Due) ->
    deploy(Due, Due - 1).

await_run() ->
    receive
        {started, Job, #{fence := Fence, attempt := 1}} -> {Job, Fence}
    after 30000 -> error(not_started)
    end.

end_run(Result) ->
    {Job, Fence} = await_run(),
    Job ! Result,
    Fence.

assert_one_run() ->
    end_run(ok),
    await_end().

await_end() ->
    await(fun() -> barrel_p2p_reminder_server:find(q, key) =:= {ok, [], false} end),
    assert_no_start().

assert_no_job() ->
    ?assertEqual(not_found, barrel_p2p_reminder:get(q, key)),
    assert_no_start().

assert_no_start() ->
    receive
        {started, _, Info} -> error({started, Info})
    after 0 -> ok
    end.
