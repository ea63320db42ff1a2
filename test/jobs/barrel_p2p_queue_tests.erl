%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Jobs on a single node without a name. The worker is linked to the test, which fails if it exits.
-module(barrel_p2p_queue_tests).

-include_lib("eunit/include/eunit.hrl").

%% Callbacks
-export([run/3, log/2]).

-import(test_groups, [await/1]).

-define(HOUR_MS, 3600000).
-define(OPTIONS, #{queue => q, run => {?MODULE, run}}).

queue_test_() ->
    Cases = [
        fun a_waiting_job_can_be_cancelled_or_replaced/0,
        fun a_job_in_the_mailbox_of_its_worker_can_be_cancelled/0,
        fun a_cancelled_job_keeps_its_place_until_it_ends/0,
        fun a_replacement_waits_for_the_running_job_of_its_key/0,
        fun every_kind_of_failure_is_logged_and_counted/0,
        fun an_ok_tuple_or_a_cancel_ends_the_job/0,
        fun a_snooze_delays_the_job_and_uses_no_attempt/0,
        fun a_schedule_continues_after_a_run_has_failed_or_cancelled/0,
        fun a_failed_attempt_ends_its_linked_processes/0,
        fun the_timeout_kills_a_job_that_traps_exits/0,
        fun attempts_count_up_until_the_job_is_set_aside/0,
        fun a_failed_job_waits_for_its_backoff/0,
        fun retries_leave_room_for_new_jobs/0,
        fun bad_jobs_of_a_backlog_get_exactly_their_attempts/0,
        fun each_run_of_a_recurring_job_has_its_own_attempts/0,
        fun a_stop_waits_for_running_jobs_and_begins_no_other/0,
        fun the_jobs_of_a_killed_worker_end_and_are_repeated/0,
        fun a_restart_of_the_server_repeats_no_running_job/0,
        fun the_runs_that_a_subscribed_worker_leaves_become_jobs/0,
        fun doctor_separates_deaths_from_failures/0,
        fun jobs_are_listed_by_state/0,
        fun commands_retry_and_cancel_jobs_with_any_key/0,
        fun the_caller_runs_each_due_job_once_and_in_order/0,
        fun the_caller_selects_jobs_and_runs_them_early/0,
        fun the_caller_and_a_worker_exclude_each_other/0,
        fun concurrent_callers_share_no_job/0,
        fun a_start_is_recorded_until_the_job_ends/0,
        fun short_jobs_share_a_confirmation/0,
        fun a_job_whose_confirmation_expires_at_the_worker_waits_for_a_new_one/0,
        fun jobs_run_side_by_side_after_a_death/0,
        fun a_job_learns_its_time_and_seconds_give_a_warning/0,
        fun due_jobs_get_a_turn_between_those_that_run_alone/0,
        fun a_job_has_the_node_to_itself_after_two_deaths/0,
        fun three_deaths_set_a_job_aside_until_its_retry/0,
        fun a_stop_or_an_unreachable_node_is_no_death/0,
        fun the_start_of_an_unreachable_node_stays_without_its_job/0,
        fun a_test_without_a_node_name_waits_for_no_copies/0,
        fun wrong_options_are_refused/0
    ],
    Tests = [{spawn, {timeout, 90, Case}} || Case <- Cases],
    {foreach, fun test_groups:start/0, fun stop/1, Tests}.

a_waiting_job_can_be_cancelled_or_replaced() ->
    start_worker(#{concurrency => 1}),
    First = begin_job(first),
    lists:foreach(fun add/1, [cancelled, replaced]),
    await_counts(#{owned => 2, running => 1}),
    ok = barrel_p2p_queue:cancel(q, cancelled),
    ok = barrel_p2p_queue:add(q, replaced, {return, ok}),
    return(First, ok),
    await_counts(#{stored => 0, running => 0, done => 2}),
    assert_no_start().

a_job_in_the_mailbox_of_its_worker_can_be_cancelled() ->
    Worker = start_worker(#{}),
    ok = sys:suspend(Worker),
    add(cancelled),
    await_counts(#{running => 1}),
    ok = barrel_p2p_queue:cancel(q, cancelled),
    ok = sys:resume(Worker),
    await_counts(#{stored => 0, running => 0, done => 0}),
    assert_no_start().

a_cancelled_job_keeps_its_place_until_it_ends() ->
    start_worker(#{concurrency => 2}),
    [Cancelled, _] = [begin_job(Key) || Key <- [1, 1.0]],
    ok = barrel_p2p_queue:cancel(q, 1),
    add(waiting),
    await_counts(#{stored => 2, owned => 1, running => 2}),
    ?assertEqual(2, barrel_p2p_reminder:unread()),
    return(Cancelled, {error, late}),
    await_start(waiting),
    await_counts(#{stored => 2, retrying => 0, failures => 1}).

a_replacement_waits_for_the_running_job_of_its_key() ->
    start_worker(#{}),
    Replace = fun(Result, Old) ->
        lists:foreach(fun add/1, [key, key]),
        return(begin_job(other), ok),
        await_counts(#{stored => 1, owned => 0, running => 1}),
        assert_no_start(),
        return(Old, Result),
        {New, #{attempt := 1}} = await_start(key),
        New
    end,
    return(lists:foldl(Replace, begin_job(key), [ok, {error, failed}]), ok),
    await_counts(#{stored => 0, done => 4, failures => 1}).

every_kind_of_failure_is_logged_and_counted() ->
    ok = logger:add_handler(?MODULE, ?MODULE, #{config => self()}),
    ok = logger:set_module_level(barrel_p2p_log, error),
    start_worker(#{max_attempts => 1}),
    Good = begin_job(good),
    Failures = [
        {<<"{error,busy}">>, fun() -> {error, busy} end},
        {<<"{error,{bad_result,{snooze,'...'}}}">>, fun() -> {snooze, -1} end},
        {<<"{throw,ok}">>, fun() -> throw(ok) end},
        {<<"{exit,normal}">>, fun() -> exit(normal) end},
        {<<"{exit,killed}">>, fun() -> exit(self(), kill) end},
        {<<"{exit,linked}">>, fun() -> spawn_link(erlang, exit, [linked]), timer:sleep(infinity) end}
    ],
    _ = [?assertMatch(#{reason := Text, attempt := 1}, fail_job(Text, Fun)) || {Text, Fun} <- Failures],
    #{reason := Cut, stacktrace := Frames} = fail_job(large, fun() -> error(lists:seq(1, 100000)) end),
    ?assert(byte_size(Cut) < 4000),
    ?assertMatch(<<"[{barrel_p2p_queue_tests,", _/binary>>, Frames),
    ?assertMatch(#{remedy := <<"return ok ", _/binary>>}, fail_job(nil, fun() -> nil end)),
    await_counts(#{running => 1, failures => 8}),
    ?assertMatch(
        #{
            barrel_p2p_queue_jobs_running := [{[<<"q">>], 1}],
            barrel_p2p_queue_jobs_total := [{[<<"q">>, done], 0}, {[<<"q">>, failed], 8}]
        },
        barrel_p2p_metrics:samples()
    ),
    return(Good, ok),
    await_counts(#{stored => 8, done => 1}),
    await(fun() -> barrel_p2p_reminder:unread() =:= 0 end),
    {ok, Rows} = barrel_p2p_admin_commands:run("queues", [], 1000),
    ?assertMatch([#{workers := 1, running := 0, done := 1, failures := 8, set_aside := 8}], Rows),
    ?assertMatch(#{queues := #{rows := Rows}}, barrel_p2p_page_state:read()),
    Facts = barrel_p2p_doctor_queues:facts(),
    ?assertMatch([#{id := queue_set_aside}], barrel_p2p_doctor_queues:findings(Facts)).

an_ok_tuple_or_a_cancel_ends_the_job() ->
    start_worker(#{backoff => {1, 1}}),
    return(begin_job(sent), {ok, receipt}),
    return(begin_job(useless), {cancel, no_such_user}),
    await_counts(#{stored => 0, running => 0, done => 1, failures => 0}),
    assert_no_start().

a_snooze_delays_the_job_and_uses_no_attempt() ->
    start_worker(#{max_attempts => 2, backoff => {1, 1}}),
    return(begin_job(key), {snooze, ?HOUR_MS}),
    #{at := At, retry_at := Until, fence := Fence} = Snoozed = await_stored(key, retry_at),
    ?assert(Until >= At + ?HOUR_MS),
    ?assertEqual(#{}, maps:with([attempts, last_error], Snoozed)),
    await_counts(#{retrying => 0, running => 0, failures => 0, next_at => Until}),
    ok = barrel_p2p_reminder:retry(q, key),
    Infos = [end_next(key, Result) || Result <- [{snooze, 0}, error, {snooze, 1}, {snooze, 0}, ok]],
    ?assertEqual([#{fence => Fence, attempt => Attempt} || Attempt <- [1, 1, 2, 2, 2]], Infos),
    await(fun() -> barrel_p2p:map_keys(barrel_p2p_reminders) =:= [] end).

a_schedule_continues_after_a_run_has_failed_or_cancelled() ->
    start_worker(#{max_attempts => 2, backoff => {1, 1}}),
    ok = barrel_p2p_queue:add(q, key, self(), #{every => 10}),
    Infos = [end_next(key, Result) || Result <- [error, error, {cancel, holiday}, ok]],
    ?assertMatch(
        [{First, 1}, {First, 2}, {Second, 1}, {Third, 1}] when First < Second andalso Second < Third,
        [{Fence, Attempt} || #{fence := Fence, attempt := Attempt} <- Infos]
    ).

a_failed_attempt_ends_its_linked_processes() ->
    _ = start_worker(#{max_attempts => 1}),
    {Helper, Monitor} = spawn_monitor(timer, sleep, [infinity]),
    begin_job(key) ! fun() -> link(Helper), {error, busy} end,
    ?assertEqual(shutdown, receive {'DOWN', Monitor, process, _, Reason} -> Reason end).

the_timeout_kills_a_job_that_traps_exits() ->
    start_worker(#{timeout => 50, max_attempts => 1}),
    ok = barrel_p2p_queue:add(q, key, hang),
    ?assertMatch(#{last_error := <<"{timeout,50}">>}, await_stored(key, set_aside)),
    ?assertEqual(undefined, whereis(hanging_job)).

attempts_count_up_until_the_job_is_set_aside() ->
    start_worker(#{max_attempts => 3, backoff => {1, 1}}),
    add(key),
    Infos = [end_next(key, error) || _ <- [1, 2, 3]],
    #{fence := Fence, attempts := 3} = await_stored(key, set_aside),
    ?assertEqual([#{fence => Fence, attempt => Attempt} || Attempt <- [1, 2, 3]], Infos),
    ok = barrel_p2p_reminder:retry(q, key),
    ?assertEqual(hd(Infos), end_next(key, ok)),
    await(fun() -> barrel_p2p:map_keys(barrel_p2p_reminders) =:= [] end).

a_failed_job_waits_for_its_backoff() ->
    start_worker(#{concurrency => 1, backoff => {?HOUR_MS, ?HOUR_MS}}),
    return(begin_job(bad), error),
    #{at := At, retry_at := RetryAt} = await_stored(bad, retry_at),
    ?assert(RetryAt >= At + ?HOUR_MS),
    return(begin_job(good), ok),
    await_counts(#{retrying => 1, running => 0, done => 1, failures => 1}).

retries_leave_room_for_new_jobs() ->
    start_worker(#{concurrency => 4, backoff => {1, 1}}),
    Bad = [begin_job(Key) || Key <- [1, 2, 3, 4]],
    _ = [return(Pid, error) || Pid <- Bad],
    await_counts(#{failures => 4, running => 2}),
    _ = [begin_job(Key) || Key <- [5, 6]],
    await_counts(#{owned => 2, running => 4}).

bad_jobs_of_a_backlog_get_exactly_their_attempts() ->
    _ = [ok = barrel_p2p_queue:add(q, Key, {return, error}) || Key <- lists:seq(1, 20)],
    _ = [ok = barrel_p2p_queue:add(q, Key, {return, ok}) || Key <- lists:seq(21, 1000)],
    start_worker(#{max_attempts => 5, backoff => {1, 1}}),
    await_counts(#{stored => 20, set_aside => 20, running => 0, done => 980, failures => 100}).

each_run_of_a_recurring_job_has_its_own_attempts() ->
    start_worker(#{backoff => {1, 1}}),
    ok = barrel_p2p_queue:add(q, key, self(), [{delay, 1}, {every, 10}]),
    #{fence := Fence, attempt := 1} = end_next(key, error),
    ?assertEqual(#{fence => Fence, attempt => 2}, end_next(key, ok)),
    ?assertMatch(#{fence := Next, attempt := 1} when Next > Fence, end_next(key, ok)).

a_stop_waits_for_running_jobs_and_begins_no_other() ->
    Worker = start_worker(#{concurrency => 2}),
    Job = begin_job(running),
    Stop = erpc:send_request(node(), gen_server, stop, [Worker]),
    await_counts(#{nodes => []}),
    add(later),
    ?assert(is_process_alive(Worker)),
    return(Job, ok),
    ok = erpc:receive_response(Stop),
    assert_no_start(),
    start_worker(#{}),
    end_next(later, ok),
    await_counts(#{stored => 0, done => 1}).

the_jobs_of_a_killed_worker_end_and_are_repeated() ->
    Worker = start_worker(#{}),
    Job = begin_job(key),
    Job ! fun() -> run(key, hang, #{}) end,
    await(fun() -> whereis(hanging_job) =:= Job end),
    ok = test_groups:kill(Worker),
    start_worker(#{}),
    await(fun() -> not is_process_alive(Job) end),
    ?assertMatch(#{attempt := 1}, end_next(key, ok)).

a_restart_of_the_server_repeats_no_running_job() ->
    Worker = start_worker(#{}),
    [Long, Short] = [begin_job(Key) || Key <- [long, short]],
    ok = supervisor:terminate_child(barrel_p2p_coordination_sup, barrel_p2p_reminder_server),
    return(Short, ok),
    await(fun() -> map_size(test_state:get(barrel_p2p_queue_worker, running, sys:get_state(Worker))) =:= 1 end),
    {ok, _} = supervisor:restart_child(barrel_p2p_coordination_sup, barrel_p2p_reminder_server),
    await(fun() -> barrel_p2p_shard:is_owner({barrel_p2p_queue, q}, long) end),
    return(begin_job(later), ok),
    return(Long, ok),
    await_counts(#{stored => 0, running => 0, done => 3}),
    assert_no_start().

the_runs_that_a_subscribed_worker_leaves_become_jobs() ->
    Subscriber = spawn(timer, sleep, [infinity]),
    ok = barrel_p2p:subscribe_reminders(Subscriber, #{queue => q, retry_ms => ?HOUR_MS}),
    add(key),
    await_counts(#{unacknowledged => 1}),
    start_worker(#{}),
    true = exit(Subscriber, shutdown),
    end_next(key, ok),
    await_counts(#{stored => 0}).

doctor_separates_deaths_from_failures() ->
    SetAside = fun(Key, Failures) ->
        add(Key),
        {ok, #{fence := Fence}} = barrel_p2p_reminder:get(q, Key),
        barrel_p2p_reminder_store:put_attempts({q, Key, Fence}, Fence, {Failures, set_aside}, <<"why">>)
    end,
    maps:foreach(SetAside, #{bad => 20, worse => 20, huge => 0}),
    await_counts(#{set_aside => 3}),
    [Deaths, Failures] = barrel_p2p_doctor_queues:findings(barrel_p2p_doctor_queues:facts()),
    ?assertMatch(#{id := queue_job_deaths, details := #{reminders := 1}}, Deaths),
    ?assertNotEqual(nomatch, string:find(map_get(what, Deaths), ["the key ", barrel_p2p_redact:id(huge)])),
    ?assertMatch(#{id := queue_set_aside, details := #{reminders := 2}}, Failures),
    add(lost),
    {ok, #{fence := Run}} = barrel_p2p_reminder:get(q, lost),
    Withhold = fun(State) ->
        Writes = barrel_p2p_reminder_writes:new(),
        _ = barrel_p2p_job_deaths:withhold({q, lost, Run}, #{run => Run}, {unreachable, [a@h]}, Writes),
        State
    end,
    _ = sys:replace_state(barrel_p2p_reminder_server, Withhold),
    await(fun() -> lists:member({withheld, q, lost}, barrel_p2p_doctor_queues:facts()) end),
    ?assertMatch([#{id := queue_job_withheld}], barrel_p2p_doctor_queues:findings([{withheld, q, lost}])),
    ?assertEqual({ok, #{retried => 1}}, command("jobs retry", [<<"q">>, <<"lost">>])),
    ?assertNot(lists:keymember(withheld, 1, barrel_p2p_doctor_queues:facts())).

jobs_are_listed_by_state() ->
    start_worker(#{concurrency => 1, backoff => {?HOUR_MS, ?HOUR_MS}}),
    return(begin_job(bad), {error, busy}),
    return(begin_job(snoozed), {snooze, ?HOUR_MS}),
    _ = begin_job(long),
    add(waiting),
    ok = barrel_p2p_queue:add(q, later, self(), #{delay => ?HOUR_MS}),
    Expected = [[snoozed, later], [waiting], [long], [bad], []],
    await(fun() -> [list_keys([{state, State}]) || State <- barrel_p2p_job_list:states()] =:= Expected end),
    ?assertMatch(
        [#{key := bad, attempts := 1, last_error := <<"{error,busy}">>, node := Node}] when Node =:= node(),
        barrel_p2p_queue:list(q, #{limit => 1})
    ),
    ?assertEqual({error, {invalid_option, {state, done}}}, barrel_p2p_queue:list(q, #{state => done})),
    ?assertEqual({error, {invalid_option, {queue, []}}}, barrel_p2p_queue:list([])).

commands_retry_and_cancel_jobs_with_any_key() ->
    Keys = [make_ref(), binary:copy(<<0>>, 9000), same, <<"same">>, {order, 7}, 1, 1.0],
    _ = [ok = barrel_p2p_queue:add(q, Key, {return, error}, #{at => At}) || {At, Key} <- lists:enumerate(Keys)],
    {ok, _} = barrel_p2p_queue:run_now(maps:put(max_attempts, 1, ?OPTIONS)),
    ?assertEqual(Keys, list_keys(#{state => set_aside})),
    {ok, #{jobs := Rows, more := true}} = command("jobs", [#{state => <<"set-aside">>, limit => 2}]),
    Change = fun(Verb, Job) -> command("jobs " ++ Verb, [<<"q">>, Job]) end,
    ?assertEqual([{ok, #{cancelled => 1}} || _ <- [1, 2]], [Change("cancel", Id) || #{id := Id} <- Rows]),
    ?assertMatch({error, ["several keys" ++ _ | _]}, Change("cancel", <<"same">>)),
    ?assertMatch({error, ["the queue has no job" ++ _ | _]}, Change("cancel", <<"{order,">>)),
    ?assertMatch({error, "give either" ++ _}, command("jobs cancel", [<<"q">>])),
    _ = [{ok, #{retried := 1}} = Change("retry", Text) || Text <- [<<"{order, 7}">>, <<"1.0">>]],
    ?assertMatch({error, "the job has not failed" ++ _}, Change("retry", <<"1.0">>)),
    ?assertEqual([{order, 7}, 1.0], list_keys(#{state => due})),
    ?assertEqual({ok, #{cancelled => 3}}, Change("cancel", #{set_aside => true})),
    ?assertEqual([{order, 7}, 1.0], list_keys(#{})).

the_caller_runs_each_due_job_once_and_in_order() ->
    Results = [{d, {ok, 1}}, {c, {error, busy}}, {b, {snooze, 0}}, {a, {cancel, why}}],
    _ = [ok = barrel_p2p_queue:add(q, Key, {return, Result}) || {Key, Result} <- Results],
    lists:foreach(fun add/1, [again, removed]),
    self() ! fun() -> add(again), barrel_p2p_queue:cancel(q, removed) end,
    ?assertEqual(
        {ok, [{d, done}, {c, {failed, <<"{error,busy}">>}}, {b, snoozed}, {a, cancelled}, {again, done}]},
        barrel_p2p_queue:run_now(?OPTIONS)
    ),
    ?assertMatch({Pid, #{attempt := 1}} when Pid =:= self(), await_start(again)),
    ?assertEqual([again, b, c], lists:sort(list_keys(#{}))).

the_caller_selects_jobs_and_runs_them_early() ->
    At = os:system_time(millisecond) + ?HOUR_MS,
    _ = [ok = barrel_p2p_queue:add(q, Key, {return, ok}, #{at => At, every => 5}) || Key <- [own, other]],
    ?assertEqual({ok, []}, barrel_p2p_queue:run_now(?OPTIONS)),
    ?assertEqual({ok, [{own, done}]}, barrel_p2p_queue:run_now(?OPTIONS, #{scheduled => true, keys => [own]})),
    ?assertEqual([At, At + 5], [Time || #{at := Time} <- barrel_p2p_queue:list(q)]),
    ?assertEqual({error, {invalid_option, {keys, own}}}, barrel_p2p_queue:run_now(?OPTIONS, #{keys => own})).

the_caller_and_a_worker_exclude_each_other() ->
    Worker = start_worker(#{}),
    return(begin_job(first), ok),
    ?assertEqual({error, {has_worker, node()}}, barrel_p2p_queue:run_now(?OPTIONS)),
    ok = gen_server:stop(Worker),
    add(key),
    Caller = spawn(barrel_p2p_queue, run_now, [?OPTIONS]),
    {Caller, _} = await_start(key),
    start_worker(#{}),
    %% The worker of another queue starts later, and gets its job.
    {ok, Other} = barrel_p2p_queue:start_link(maps:put(queue, other, ?OPTIONS)),
    ok = barrel_p2p_queue:add(other, key, {return, ok}),
    await(fun() -> barrel_p2p_queue:list(other) =:= [] end),
    ok = gen_server:stop(Other),
    ?assertMatch([#{state := due, node := undefined}], barrel_p2p_queue:list(q)),
    assert_no_start(),
    true = exit(Caller, kill),
    end_next(key, ok).

concurrent_callers_share_no_job() ->
    Keys = lists:seq(1, 100),
    _ = [ok = barrel_p2p_queue:add(q, Key, {return, ok}) || Key <- Keys],
    Replies = erpc:multicall(lists:duplicate(4, node()), barrel_p2p_queue, run_now, [?OPTIONS], 60000),
    Outcomes = lists:flatmap(fun({ok, {ok, Own}}) -> Own end, Replies),
    ?assertEqual([{Key, done} || Key <- Keys], lists:sort(Outcomes)),
    add(outer),
    self() ! fun() -> barrel_p2p_queue:run_now(?OPTIONS) end,
    ?assertEqual({ok, [{outer, {failed, <<"{error,nested}">>}}]}, barrel_p2p_queue:run_now(?OPTIONS)).

a_start_is_recorded_until_the_job_ends() ->
    start_worker(#{quorum => 2}),
    Job = begin_job(key),
    ?assertMatch({ok, #{started := #{node := Node}}} when Node =:= node(), barrel_p2p_reminder:get(q, key)),
    return(Job, ok),
    await(fun() -> barrel_p2p_map:keys(barrel_p2p_reminder:map()) =:= [] end).

%% With one place, each job would otherwise need its own.
short_jobs_share_a_confirmation() ->
    Add = fun(Key) -> ok = barrel_p2p_queue:add(q, Key, {return, ok}) end,
    lists:foreach(Add, lists:seq(1, 200)),
    Confirmations = count_confirmations(fun() ->
        start_worker(#{quorum => majority, concurrency => 1}),
        await_counts(#{stored => 0, done => 200})
    end),
    ?assertMatch(Count when Count > 0 andalso Count < 100, Confirmations).

a_job_whose_confirmation_expires_at_the_worker_waits_for_a_new_one() ->
    Worker = start_worker(#{quorum => majority, max_attempts => 1}),
    {Monotonic, Wall} = barrel_p2p_pause:read_clocks(),
    Expired = barrel_p2p_job_confirmation:new({Monotonic - ?HOUR_MS, Wall - ?HOUR_MS}, 3000),
    Test = self(),
    Expire = fun(State) ->
        ok = barrel_p2p_queue:add(q, key, Test),
        receive
            {barrel_p2p_job_pools, Job, _Payload, _Confirmation} ->
                Worker ! {barrel_p2p_job_pools, Job, {return, {error, began}}, Expired}
        end,
        State
    end,
    _ = sys:replace_state(Worker, Expire, infinity),
    ?assertMatch(#{attempt := 1}, end_next(key, ok)),
    await_counts(#{stored => 0, running => 0, done => 1, failures => 0}).

count_confirmations(Fun) ->
    Confirm = {barrel_p2p_job_quorum, confirm, 1},
    {module, _} = code:ensure_loaded(barrel_p2p_job_quorum),
    1 = erlang:trace_pattern(Confirm, true, [call_count]),
    try
        Fun(),
        {call_count, Count} = erlang:trace_info(Confirm, call_count),
        Count
    after
        erlang:trace_pattern(Confirm, false, [call_count])
    end.

jobs_run_side_by_side_after_a_death() ->
    [add_started(Key, [{node(), running}]) || Key <- [first, snoozing]],
    start_worker(#{}),
    add(other),
    [{Snoozing, #{attempt := 1}} | Others] = lists:map(fun await_start/1, [snoozing, first, other]),
    return(Snoozing, {snooze, ?HOUR_MS}),
    %% a result that is written after the cancellation stays for a minute
    _ = await_stored(snoozing, retry_at),
    await(fun() -> not is_map_key(deaths, element(2, barrel_p2p_reminder:get(q, snoozing))) end),
    ok = barrel_p2p_queue:cancel(q, snoozing),
    [return(Pid, ok) || {Pid, _} <- Others],
    await(fun() -> barrel_p2p_map:keys(barrel_p2p_reminder:map()) =:= [] end).

a_job_learns_its_time_and_seconds_give_a_warning() ->
    ok = logger:add_handler(?MODULE, ?MODULE, #{config => self()}),
    ok = logger:set_module_level(barrel_p2p_log, warning),
    start_worker(#{backoff => {1, 1}}),
    At = os:system_time(second),
    ok = barrel_p2p_queue:add(q, key, self(), #{at => At}),
    receive
        {report, #{at := At, what := What}} -> ?assertNotEqual(nomatch, string:find(What, "seconds"))
    after 0 -> error(no_warning)
    end,
    {First, #{scheduled_at := At}} = await_start(key),
    return(First, {error, once}),
    {Second, #{scheduled_at := At}} = await_start(key),
    return(Second, ok),
    ok = barrel_p2p_queue:add(q, other, {return, ok}, #{at => At}),
    receive
        {report, #{at := At}} -> error(second_warning)
    after 0 -> ok
    end.

due_jobs_get_a_turn_between_those_that_run_alone() ->
    [add_started(Key, [{node(), running}, {node(), running}]) || Key <- [first, second]],
    start_worker(#{}),
    {Running, Suspect} =
        receive
            {started, Started, Job, _Info} -> {Started, Job}
        after 30000 -> error(not_started)
        end,
    await_counts(#{owned => 1, running => 1}),
    add(other),
    await_counts(#{owned => 2, running => 1}),
    return(Suspect, ok),
    [end_next(Key, ok) || Key <- [other, first, second] -- [Running]],
    await_counts(#{stored => 0}).

a_job_has_the_node_to_itself_after_two_deaths() ->
    {ok, Second} = barrel_p2p_queue:start_link(maps:put(queue, second, ?OPTIONS)),
    ok = barrel_p2p_queue:add(second, earlier, self()),
    {Earlier, _} = await_start(earlier),
    add_started(suspect, [{node(), running}, {gone@host, running}]),
    start_worker(#{}),
    await_counts(#{owned => 1, running => 0}),
    assert_no_start(),
    return(Earlier, ok),
    {Suspect, _} = await_start(suspect),
    ok = barrel_p2p_queue:add(second, later, self()),
    await(fun() -> map_get(owned, barrel_p2p_reminder_index:counts(second)) =:= 1 end),
    assert_no_start(),
    return(Suspect, ok),
    end_next(later, ok),
    ok = gen_server:stop(Second).

three_deaths_set_a_job_aside_until_its_retry() ->
    add_started(key, lists:duplicate(3, {node(), running})),
    start_worker(#{}),
    ?assertMatch(#{deaths := 3, last_error := _}, await_stored(key, set_aside)),
    assert_no_start(),
    ok = barrel_p2p_reminder:retry(q, key),
    ?assertMatch(#{attempt := 1}, end_next(key, ok)),
    await(fun() -> barrel_p2p_map:keys(barrel_p2p_reminder:map()) =:= [] end).

a_stop_or_an_unreachable_node_is_no_death() ->
    ok = barrel_p2p_remembered:put(cut@host, 1),
    add_started(stopped, lists:duplicate(3, {node(), stopping})),
    add_started(once, [{cut@host, running}]),
    add_started(twice, lists:duplicate(2, {cut@host, running})),
    add_started(thrice, lists:duplicate(3, {cut@host, running})),
    ok = barrel_p2p_queue:add(q, later, self()),
    start_worker(#{}),
    Jobs = [await_start(Key) || Key <- [stopped, once, later]],
    ?assertEqual(#{}, maps:with([deaths, set_aside], await_stored(thrice, retry_at))),
    _ = await_stored(twice, retry_at),
    _ = [return(Pid, ok) || {Pid, _} <- Jobs],
    ok = barrel_p2p_remembered:delete(cut@host),
    end_next(twice, ok),
    ?assertMatch(#{deaths := 3}, await_stored(thrice, set_aside)).

the_start_of_an_unreachable_node_stays_without_its_job() ->
    Map = barrel_p2p_reminder:map(),
    ok = barrel_p2p_remembered:put(cut@host, 1),
    add_started(key, [{cut@host, running}, {gone@host, running}]),
    ok = barrel_p2p_queue:cancel(q, key),
    start_worker(#{}),
    await(fun() -> length(barrel_p2p_map:keys(Map)) < 2 end),
    ?assertMatch([{starts, q, cut@host, _, _}], barrel_p2p_map:keys(Map)),
    ok = barrel_p2p_remembered:delete(cut@host),
    await(fun() -> barrel_p2p_map:keys(Map) =:= [] end).

%% Adds a job that other VMs have begun.
add_started(Key, Starts) ->
    ok = barrel_p2p_queue:add(q, Key, self(), #{at => 0}),
    {ok, #{fence := Fence}} = barrel_p2p_reminder:get(q, Key),
    Put = fun({Node, Phase}) ->
        MapKey = {starts, q, Node, erlang:unique_integer(), 1},
        barrel_p2p_map:put(barrel_p2p_reminder:map(), MapKey, {2, 1, 0, Phase, [{Key, Fence, Fence, 0}]})
    end,
    lists:foreach(Put, Starts).

a_test_without_a_node_name_waits_for_no_copies() ->
    ?assertEqual(ok, barrel_p2p_queue:add(q, key, {return, ok}, #{copies => 2, timeout => 0})),
    ?assertEqual({ok, [{key, done}]}, barrel_p2p_queue:run_now(?OPTIONS, #{})).

wrong_options_are_refused() ->
    Start = fun(Option) -> barrel_p2p_queue:start_link([Option | maps:to_list(?OPTIONS)]) end,
    OfWorker = [
        {queue, "q"}, {run, fun run/3}, {concurrency, 0}, {concurrency, 10001}, {timeout, infinity},
        {timeout, 1 bsl 32}, {max_attempts, 0}, {backoff, {2, 1}}, {retry_ms, 1}
    ],
    _ = [?assertEqual({error, {invalid_option, Option}}, Start(Option)) || Option <- OfWorker],
    ?assertEqual({error, {undefined_function, {?MODULE, log, 3}}}, Start({run, {?MODULE, log}})),
    ?assertEqual({error, {missing_option, queue}}, barrel_p2p_queue:start_link([])),
    ?assertEqual({error, {missing_option, run}}, barrel_p2p_queue:start_link([{queue, q}])),
    ?assertEqual({error, {invalid_option, q}}, barrel_p2p_queue:start_link(q)),
    Add = fun(Options) -> barrel_p2p_queue:add(q, key, payload, Options) end,
    OfJob = [{delay, -1}, {delay, 1 bsl 63}, {at, now}, {queue, other}, {every, 0}, {colour, red}],
    _ = [?assertEqual({error, {invalid_option, Option}}, Add([Option])) || Option <- OfJob],
    ?assertEqual({error, {invalid_option, {delay, 1}}}, Add(#{at => 1, delay => 1})),
    ?assertEqual({error, {invalid_option, 50}}, Add(50)),
    Worker = start_worker(#{timeout => 24 * 24 * ?HOUR_MS}),
    return(begin_job(key), ok),
    _ = process_flag(trap_exit, true),
    ?assertEqual({error, {already_started, Worker}}, barrel_p2p_queue:start_link(?OPTIONS)).

a_worker_needs_the_application_test() ->
    ?assertEqual({error, not_started}, barrel_p2p_queue:start_link(?OPTIONS)).

%%%===================================================================
%%% Callbacks
%%%===================================================================

run(_Key, {return, Result}, _Info) ->
    Result;
run(_Key, hang, _Info) ->
    _ = process_flag(trap_exit, true),
    true = register(hanging_job, self()),
    timer:sleep(infinity);
run(Key, Test, Info) ->
    Monitor = erlang:monitor(process, Test),
    Test ! {started, Key, self(), Info},
    receive
        {'DOWN', Monitor, process, _, _} -> ok;
        Fun when is_function(Fun) -> Fun()
    end.

log(#{msg := Message}, #{config := Test}) ->
    Test ! Message.

%%%===================================================================
%%% Internal
%%%===================================================================

%% A worker that is left would attach to the server of the next case.
stop(Sup) ->
    _ = logger:remove_handler(?MODULE),
    ok = logger:unset_module_level(barrel_p2p_log),
    await(fun() -> whereis(?MODULE) =:= undefined end),
    test_groups:stop(Sup).

start_worker(Options) ->
    List = maps:to_list(maps:merge(?OPTIONS, Options)),
    #{id := {barrel_p2p_queue, q}, start := {Module, Function, Arguments}} = barrel_p2p_queue:child_spec(List),
    {ok, Worker} = apply(Module, Function, Arguments),
    true = register(?MODULE, Worker),
    Worker.

add(Key) ->
    ok = barrel_p2p_queue:add(q, Key, self()).

list_keys(Filter) ->
    [Key || #{key := Key} <- barrel_p2p_queue:list(q, Filter)].

command(Name, Arguments) ->
    {slow, Run} = barrel_p2p_admin_commands:run(Name, Arguments, 1000),
    Run().

begin_job(Key) ->
    add(Key),
    {Pid, _Info} = await_start(Key),
    Pid.

return(Pid, Result) ->
    Pid ! fun() -> Result end.

end_next(Key, Result) ->
    {Pid, Info} = await_start(Key),
    return(Pid, Result),
    maps:with([attempt, fence], Info).

%% Returns the log entry.
fail_job(Key, Fun) ->
    begin_job(Key) ! Fun,
    Named = barrel_p2p_redact:fields(#{key => Key}),
    Id = maps:get(key_id, Named, Key),
    receive
        {report, #{what := <<"a job has failed, and is set aside">>} = Entry} when
            map_get(key, Entry) =:= Id; map_get(key_id, Entry) =:= Id
        ->
            Entry
    after 30000 -> error({not_logged, Key})
    end.

await_start(Key) ->
    receive
        {started, Key, Pid, Info} -> {Pid, Info}
    after 30000 -> error({not_started, Key})
    end.

assert_no_start() ->
    receive
        {started, Key, _, _} -> error({started, Key})
    after 0 -> ok
    end.

await_counts(Expected) ->
    Read = fun() ->
        Queues = barrel_p2p_reminder:queues(1),
        [maps:with(maps:keys(Expected), maps:merge(Queue, Jobs)) || #{jobs := Jobs} = Queue <- Queues]
    end,
    try
        await(fun() -> Read() =:= [Expected] end)
    catch
        error:_ -> error({counts, Read(), expected, Expected})
    end.

await_stored(Key, Field) ->
    Read = fun() -> element(2, barrel_p2p_reminder:get(q, Key)) end,
    await(fun() -> is_map_key(Field, Read()) end),
    Read().
