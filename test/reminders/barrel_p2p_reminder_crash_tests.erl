%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reminders that crash their supervised receiver, on a single node. The supervisor is linked to
%%% the test, which fails if it gives up.
-module(barrel_p2p_reminder_crash_tests).

-include_lib("eunit/include/eunit.hrl").

-import(test_groups, [await/1]).

-define(MAP, barrel_p2p_reminders).
-define(HOUR_MS, 3600000).
-define(Q, #{queue => q}).

crash_test_() ->
    Cases = [
        fun bad_jobs_of_a_backlog_are_set_aside_and_the_others_run/0,
        fun a_worker_that_subscribes_before_the_crash_is_reported_also_pauses/0,
        fun jobs_that_end_their_worker_without_a_crash_are_set_aside_too/0,
        fun a_worker_that_unsubscribes_in_its_crash_pauses_the_queue/0,
        fun attempts_add_up_and_end_with_the_run_of_a_recurring_reminder/0,
        fun a_run_that_is_set_aside_can_be_retried_replaced_or_cancelled/0,
        fun attempts_that_are_malformed_or_orphaned_have_no_effect/0,
        fun a_subscriber_that_crashes_loses_only_the_bad_reminders/0
    ],
    Tests = [{spawn, {timeout, 90, Case}} || Case <- Cases],
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, Tests}.

bad_jobs_of_a_backlog_are_set_aside_and_the_others_run() ->
    Good = lists:seq(3, 100),
    %% the keys share a partition, so both bad jobs are in the first window
    Keys = [Key || Key <- lists:seq(1000, 2000), barrel_p2p_reminder_store:partition({q, Key, 0}) =:= 0],
    Bad = lists:sublist(Keys, 2),
    _ = [ok = barrel_p2p:remind(Key, 0, bad, ?Q) || Key <- Bad],
    _ = [ok = barrel_p2p:remind(Key, 1, good, ?Q) || Key <- Good],
    start_worker(#{queue => q, max_attempts => 1}),
    ?assertEqual(Good, lists:sort([await_done() || _ <- Good])),
    await(fun() -> [Key || #{key := Key, attempts := 1} <- barrel_p2p_reminder:list(9)] =:= Bad end),
    %% the worker reports a job before it acknowledges it
    await(fun() -> length(barrel_p2p_reminder:list(9)) =:= length(Bad) end),
    ?assertEqual(barrel_p2p_reminder:list(9), barrel_p2p_reminder:list_set_aside(q, 9)),
    ?assertEqual([queue_set_aside], findings()),
    ?assertMatch({ok, [#{set_aside := 2, retrying := 0, attempts := 2}]}, command("queues", [])),
    ?assertMatch(#{barrel_p2p_queue_attempts := [{[<<"q">>], 2}]}, barrel_p2p_metrics:samples()).

a_worker_that_subscribes_before_the_crash_is_reported_also_pauses() ->
    Server = whereis(barrel_p2p_reminder_server),
    [Old, New] = [spawn(timer, sleep, [infinity]) || _ <- [old, new]],
    ok = barrel_p2p:subscribe_reminders(Old, #{queue => q, window => 1}),
    _ = [ok = barrel_p2p:remind(Key, 0, bad, ?Q) || Key <- lists:seq(1, 100)],
    await(fun() -> process_info(Old, message_queue_len) =:= {message_queue_len, 1} end),
    ok = sys:suspend(Server),
    Request = erpc:send_request(node(), barrel_p2p, subscribe_reminders, [New, ?Q]),
    await(fun() -> lists:keymember('$gen_call', 1, element(2, process_info(Server, messages))) end),
    Server ! step,
    true = exit(Old, bad),
    false = is_process_alive(Old),
    ok = sys:resume(Server),
    ok = erpc:receive_response(Request),
    _ = sys:get_state(Server),
    ?assertEqual({messages, []}, process_info(New, messages)),
    true = exit(New, shutdown).

jobs_that_end_their_worker_without_a_crash_are_set_aside_too() ->
    Reasons = [normal, shutdown],
    _ = [ok = barrel_p2p:remind(key, 0, Reason, #{queue => Reason}) || Reason <- Reasons],
    Exit = fun(_Key, Reason) -> exit(Reason) end,
    _ = [test_job_worker:start_supervisor(#{queue => Reason, max_attempts => 1}, Exit) || Reason <- Reasons],
    _ = [await(fun() -> barrel_p2p_reminder:list_set_aside(Reason, 1) =/= [] end) || Reason <- Reasons].

a_worker_that_unsubscribes_in_its_crash_pauses_the_queue() ->
    Test = self(),
    _ = [ok = barrel_p2p:remind(Key, 0, bad, ?Q) || Key <- [1, 2]],
    test_job_worker:start_supervisor(#{queue => q, window => 1}, fun
        (Key, good) ->
            Test ! {done, Key};
        (Key, bad) ->
            {ok, #{fence := Fence}} = barrel_p2p_reminder:get(q, Key),
            ok = barrel_p2p:unsubscribe_reminders(),
            ok = barrel_p2p:ack_reminder(Key, Fence),
            ok = barrel_p2p:remind({good, Key}, 1, good, ?Q),
            exit(bad)
    end),
    ?assertEqual([{good, 1}, {good, 2}], lists:sort([await_done(), await_done()])).

attempts_add_up_and_end_with_the_run_of_a_recurring_reminder() ->
    start_worker(?Q),
    ok = barrel_p2p:remind_after(key, 0, bad, #{queue => q, every => ?HOUR_MS}),
    await(fun() -> [Count || #{attempts := Count} <- barrel_p2p_reminder:list(1)] =:= [2] end),
    {ok, #{fence := Fence} = Failing} = barrel_p2p_reminder:get(q, key),
    ?assertMatch(#{last_error := <<"bad">>, retry_at := _}, Failing),
    ?assertEqual([queue_runs_crash], findings()),
    ?assertMatch(#{barrel_p2p_reminder_crashes_total := [{[], 2}]}, barrel_p2p_metrics:samples()),
    ok = barrel_p2p:ack_reminder(key, Fence),
    await(fun() -> [Next > Fence || #{fence := Next} <- barrel_p2p_reminder:list(1)] =:= [true] end),
    ?assertNotMatch({ok, #{attempts := _}}, barrel_p2p_reminder:get(q, key)),
    ok = barrel_p2p_reminder:cancel(q, key),
    ?assertEqual([], barrel_p2p:map_keys(?MAP)).

a_run_that_is_set_aside_can_be_retried_replaced_or_cancelled() ->
    _ = [put_job(Key, {3, set_aside}) || Key <- [retried, replaced, cancelled]],
    await(fun() -> findings() =:= [queue_set_aside] end),
    _ = put_job(delayed, {9, os:system_time(millisecond) + ?HOUR_MS}),
    ?assertMatch(
        {ok, #{total := 3, next := [#{attempts := 3, set_aside := true}, _, _]}},
        command("reminders", [#{set_aside => true}])
    ),
    _ = put_job(due, {1, 0}),
    start_worker(?Q),
    ?assertEqual(due, await_done()),
    ?assertEqual({error, exists}, barrel_p2p:remind(replaced, 0, good, #{queue => q, if_absent => true})),
    ok = barrel_p2p:remind(replaced, 0, good, ?Q),
    ?assertEqual(replaced, await_done()),
    Retry = fun(Key) ->
        ok = barrel_p2p_reminder:retry(q, Key),
        ?assertEqual(Key, await_done())
    end,
    lists:foreach(Retry, [retried, delayed]),
    ok = barrel_p2p_reminder:cancel(q, cancelled),
    ?assertEqual(not_found, barrel_p2p_reminder:retry(q, cancelled)),
    ?assertEqual({error, {invalid_option, {queue, 1}}}, barrel_p2p_reminder:retry(1, key)),
    await(fun() -> barrel_p2p:map_keys(?MAP) =:= [] end),
    ?assertEqual({messages, []}, process_info(self(), messages)).

attempts_that_are_malformed_or_orphaned_have_no_effect() ->
    Malformed = lists:sort([none, {-1, set_aside}, {1 bsl 70, set_aside}, {1, never}, {1, 1 bsl 70}]),
    [{_, _, Fence} = Id | _] = [put_job(Attempts, Attempts) || Attempts <- Malformed],
    start_worker(?Q),
    ?assertEqual(Malformed, lists:sort([await_done() || _ <- Malformed])),
    await(fun() -> barrel_p2p:map_keys(?MAP) =:= [] end),
    %% the attempts of a run arrive after another node has cancelled its reminder
    _ = barrel_p2p_reminder_store:put_attempts(Id, Fence, {1, set_aside}, <<>>),
    ?assertEqual([], barrel_p2p_reminder:list_set_aside(q, 1)),
    barrel_p2p_reminder_server ! {barrel_p2p_reminder_leftovers, {orphan, Id}},
    await(fun() -> barrel_p2p:map_keys(?MAP) =:= [] end).

a_subscriber_that_crashes_loses_only_the_bad_reminders() ->
    Good = lists:seq(1, 50) -- [1, 40],
    _ = [ok = barrel_p2p:remind(Key, Key, bad) || Key <- [1, 40]],
    _ = [ok = barrel_p2p:remind(Key, Key, good) || Key <- Good],
    start_worker(#{}),
    _ = [receive {done, Key} -> ok end || Key <- Good],
    await(fun() -> barrel_p2p:map_keys(?MAP) =:= [] end).

a_reminder_that_reaches_a_dying_subscriber_is_repeated_test() ->
    Id = {[], second, 1},
    Empty = barrel_p2p_reminder_mailboxes:new(),
    First = barrel_p2p_reminder_mailboxes:deliver({[], first, 1}, x, [self()], 0, Empty),
    receive {barrel_p2p_reminder, first, x, 1} -> ok end,
    Read = barrel_p2p_reminder_mailboxes:look(1, First),
    Second = barrel_p2p_reminder_mailboxes:deliver(Id, x, [self()], 2, Read),
    receive {barrel_p2p_reminder, second, x, 1} -> ok end,
    Crashed = barrel_p2p_reminder_mailboxes:handle_exit(self(), badarg, 3, Second),
    ?assertMatch({Id, _}, barrel_p2p_reminder_mailboxes:take_again(6003, Crashed)).

%%%===================================================================
%%% Internal
%%%===================================================================

start_worker(Options) ->
    Test = self(),
    test_job_worker:start_supervisor(Options, fun
        (Key, good) -> Test ! {done, Key};
        (_Key, bad) -> exit(bad)
    end).

await_done() ->
    receive
        {done, Key} -> Key
    after 40000 -> error(no_run)
    end.

%% Sets a good job with attempts, as another node would have written them.
put_job(Key, Attempts) ->
    ok = barrel_p2p:remind(Key, 0, good, ?Q),
    {ok, #{fence := Fence}} = barrel_p2p_reminder:get(q, Key),
    _ = barrel_p2p_reminder_store:put_attempts({q, Key, Fence}, Fence, Attempts, <<"\e[0m", 255>>),
    {q, Key, Fence}.

command(Name, Arguments) ->
    barrel_p2p_admin_commands:run(Name, Arguments, 1000).

findings() ->
    [Id || #{id := Id} <- barrel_p2p_doctor_queues:findings(barrel_p2p_doctor_queues:facts())].
