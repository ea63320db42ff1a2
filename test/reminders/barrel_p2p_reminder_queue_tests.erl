%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Queues of reminders on a single node.
-module(barrel_p2p_reminder_queue_tests).

-include_lib("eunit/include/eunit.hrl").

-import(test_groups, [await/1]).

%% `next' functions
-export([next_until/2, misbehave/2]).

-define(MAP, barrel_p2p_reminders).
-define(HOUR_MS, 3600000).
-define(Q, #{queue => q}).

queue_test_() ->
    Cases = [
        fun each_queue_has_its_own_keys_and_waits_for_its_worker/0,
        fun a_restarted_server_has_each_subscription_that_has_not_ended/0,
        fun each_run_goes_to_one_worker_within_its_window/0,
        fun a_run_is_repeated_with_its_fence_until_it_is_acknowledged/0,
        fun a_worker_that_hangs_gets_no_more_than_its_window/0,
        fun the_runs_of_a_worker_that_exits_are_repeated/0,
        fun a_ring_stops_when_its_runs_are_acknowledged/0,
        fun missed_runs_fire_once_or_are_skipped/0,
        fun a_run_is_not_skipped_after_the_clock_has_gone_back/0,
        fun a_deferred_run_does_not_wait_for_a_clock_that_has_gone_back/0,
        fun a_next_function_gives_each_time_and_the_end/0,
        fun an_acknowledgement_does_not_revive_a_cancelled_or_replaced_job/0,
        fun a_failing_next_function_harms_only_its_reminder/0,
        fun wrong_options_are_refused_and_unknown_entries_stay/0,
        fun the_tool_the_metrics_and_the_page_show_queues/0
    ],
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, [{spawn, {timeout, 60, Case}} || Case <- Cases]}.

each_queue_has_its_own_keys_and_waits_for_its_worker() ->
    Queues = ['_', <<"_">>, q],
    _ = [ok = barrel_p2p:remind(key, 0, Queue, #{queue => Queue}) || Queue <- Queues],
    ok = barrel_p2p:remind(key, 1, plain),
    ok = barrel_p2p:subscribe_reminders(),
    ?assertMatch({key, plain, _}, run()),
    ok = barrel_p2p:cancel_reminder(key),
    _ = [
        begin
            {ok, #{queue := Queue, at := 0, fence := Fence}} = barrel_p2p_reminder:get(Queue, key),
            ok = barrel_p2p:subscribe_reminders(self(), #{queue => Queue}),
            ?assertEqual({key, Queue, Fence}, run()),
            ?assertEqual({error, exists}, barrel_p2p:remind(key, 0, x, #{queue => Queue, if_absent => true})),
            ok = barrel_p2p:ack_reminder(key, Fence),
            ?assertEqual(not_found, barrel_p2p_reminder:get(Queue, key))
        end
     || Queue <- Queues
    ],
    await_empty().

a_restarted_server_has_each_subscription_that_has_not_ended() ->
    Former = start_worker(#{queue => ended}),
    ok = barrel_p2p:unsubscribe_reminders(Former),
    Queues = ['_', q, <<"q">>],
    _ = [ok = barrel_p2p:subscribe_reminders(self(), #{queue => Queue}) || Queue <- Queues],
    Server = whereis(barrel_p2p_reminder_server),
    true = exit(Server, kill),
    await(fun() -> not lists:member(whereis(barrel_p2p_reminder_server), [undefined, Server]) end),
    _ = sys:get_state(barrel_p2p_reminder_server),
    #{queues := Served} = barrel_p2p_reminder_server:counts(),
    ?assertEqual(maps:from_keys(Queues, {1, 0}), Served),
    ok = barrel_p2p:unsubscribe_reminders(self()),
    ?assertEqual([], barrel_p2p_reminder_subscriptions:list()).

each_run_goes_to_one_worker_within_its_window() ->
    Workers = [start_worker(#{queue => q, window => Window}) || Window <- [2, 3]],
    _ = [ok = barrel_p2p:remind(N, 0, x, ?Q) || N <- lists:seq(1, 50)],
    Open = [forwarded() || _ <- lists:seq(1, 5)],
    await(fun() -> [{45, 5}] =:= [{Owned, Runs} || #{owned := Owned, unacknowledged := Runs} <- barrel_p2p_reminder:queues(1)] end),
    ?assertEqual([2, 3], [length([x || {Of, _, _} <- Open, Of =:= Worker]) || Worker <- Workers]),
    ?assertEqual(5, barrel_p2p_reminder:unread()),
    Ack = fun({_, Key, Fence}) -> ok = barrel_p2p:ack_reminder(Key, Fence), Key end,
    ?assertEqual(lists:seq(1, 50), lists:sort(lists:map(Ack, Open) ++ [Ack(forwarded()) || _ <- lists:seq(1, 45)])),
    await_empty().

a_run_is_repeated_with_its_fence_until_it_is_acknowledged() ->
    ok = barrel_p2p:subscribe_reminders(self(), #{queue => q, window => 1, retry_ms => 10}),
    ok = barrel_p2p:remind(failing, 0, x, ?Q),
    {failing, x, Fence} = run(),
    ok = barrel_p2p:ack_reminder(failing, Fence + 1),
    ?assertEqual({failing, x, Fence}, run()),
    ok = barrel_p2p:remind_after(other, 0, x, ?Q),
    ok = barrel_p2p:ack_reminder(other, await_run_of(other)),
    ok = barrel_p2p:ack_reminder(failing, Fence),
    await(fun() -> barrel_p2p:map_keys(?MAP) =:= [] end).

%% Also reads the runs of other keys, because an unread run keeps its place in the window.
await_run_of(Key) ->
    case run() of
        {Key, x, Fence} -> Fence;
        _ -> await_run_of(Key)
    end.

a_worker_that_hangs_gets_no_more_than_its_window() ->
    Hung = spawn_link(fun() -> receive never -> ok end end),
    ok = barrel_p2p:subscribe_reminders(Hung, #{queue => q, window => 1, retry_ms => 1}),
    ok = barrel_p2p:remind(key, 0, x, ?Q),
    await(fun() -> map_get(retried_reminders, barrel_p2p_coordination:counts()) > 0 end),
    ok = barrel_p2p:subscribe_reminders(self(), #{queue => q, retry_ms => 1}),
    _ = [{key, x, _} = run() || _ <- lists:seq(1, 10)],
    ?assertEqual({message_queue_len, 1}, process_info(Hung, message_queue_len)).

the_runs_of_a_worker_that_exits_are_repeated() ->
    First = start_worker(#{queue => q, retry_ms => ?HOUR_MS}),
    Runs = [begin ok = barrel_p2p:remind(N, 0, x, ?Q), {First, N, Fence} = forwarded(), {N, Fence} end || N <- [1, 2, 3]],
    true = unlink(First),
    true = exit(First, shutdown),
    Second = start_worker(#{queue => q, retry_ms => ?HOUR_MS}),
    ?assertEqual([{Second, N, Fence} || {N, Fence} <- Runs], lists:sort([forwarded() || _ <- Runs])).

a_ring_stops_when_its_runs_are_acknowledged() ->
    ok = barrel_p2p:subscribe_reminders(self(), ?Q),
    ok = barrel_p2p:remind(key, 0, x, ?Q),
    {key, x, Fence} = run(),
    ok = barrel_p2p:unsubscribe_reminders(),
    await(fun() -> length(barrel_p2p_child_slots:held()) =:= 1 end),
    ?assertEqual(1, barrel_p2p_reminder:unread()),
    ok = barrel_p2p:ack_reminder(key, Fence),
    await(fun() -> barrel_p2p_child_slots:held() =:= [] andalso barrel_p2p_reminder:queues(1) =:= [] end),
    await_empty().

missed_runs_fire_once_or_are_skipped() ->
    First = os:system_time(millisecond) - 10 * ?HOUR_MS - ?HOUR_MS div 2,
    _ = [ok = barrel_p2p:remind(Missed, First, x, #{queue => q, every => ?HOUR_MS, missed => Missed}) || Missed <- [once, skip]],
    ok = barrel_p2p:subscribe_reminders(self(), ?Q),
    {once, x, Fence} = run(),
    ok = barrel_p2p:ack_reminder(once, Fence),
    await(fun() -> [At || #{at := At} <- barrel_p2p_reminder:list(5)] =:= [First + 11 * ?HOUR_MS || _ <- [once, skip]] end),
    ?assertMatch({ok, #{every := ?HOUR_MS, missed := once, fence := Next}} when Next > Fence, barrel_p2p_reminder:get(q, once)),
    ?assertEqual({error, exists}, barrel_p2p:remind(once, 0, x, #{queue => q, every => 1, if_absent => true})),
    _ = [ok = barrel_p2p_reminder:cancel(q, Key) || Key <- [once, skip]],
    await_empty().

a_run_is_not_skipped_after_the_clock_has_gone_back() ->
    with_clock_ahead(fun() ->
        ok = barrel_p2p:subscribe_reminders(self(), ?Q),
        ok = barrel_p2p:remind(key, 0, first, ?Q),
        {key, first, Fence} = run(),
        ok = barrel_p2p:ack_reminder(key, Fence),
        await_empty()
    end),
    ok = barrel_p2p:remind_after(key, 0, second, #{queue => q, every => ?HOUR_MS, missed => skip}),
    ?assertMatch({key, second, _}, run()).

a_deferred_run_does_not_wait_for_a_clock_that_has_gone_back() ->
    Open = with_clock_ahead(fun() ->
        ok = barrel_p2p:subscribe_reminders(self(), #{queue => q, window => 1}),
        ok = barrel_p2p:remind(open, 0, x, ?Q),
        {open, x, Fence} = run(),
        ok = barrel_p2p:remind(deferred, 0, x, ?Q),
        await(fun() -> [1] =:= [Owned || #{owned := Owned} <- barrel_p2p_reminder:queues(1)] end),
        {ok, #{fence := Deferred}} = barrel_p2p_reminder:get(q, deferred),
        Defer = fun(State) ->
            ok = barrel_p2p_reminder_index:defer({q, deferred, Deferred}, 1),
            State
        end,
        _ = sys:replace_state(barrel_p2p_reminder_server, Defer),
        Fence
    end),
    ok = barrel_p2p:ack_reminder(open, Open),
    ?assertMatch({deferred, x, _}, run()).

a_next_function_gives_each_time_and_the_end() ->
    ok = barrel_p2p:subscribe_reminders(self(), ?Q),
    ok = barrel_p2p:remind(key, 5, x, #{queue => q, next => {?MODULE, next_until, [self()]}}),
    Fences = [
        begin
            {key, x, Fence} = run(),
            {ok, #{at := At, fence := Fence}} = barrel_p2p_reminder:get(q, key),
            _ = [ok = barrel_p2p:ack_reminder(key, Fence) || _ <- [first, repeated]],
            receive {due, Due, Pid} -> ?assertEqual(At, Due), Pid ! Answer() end,
            Fence
        end
     || Answer <- [fun() -> os:system_time(millisecond) + 1 end || _ <- lists:seq(1, 5)] ++ [fun() -> stop end]
    ],
    ?assertEqual(lists:usort(Fences), Fences),
    await_empty().

next_until(Test, Due) ->
    Test ! {due, Due, self()},
    receive Answer -> Answer end.

an_acknowledgement_does_not_revive_a_cancelled_or_replaced_job() ->
    ok = barrel_p2p:subscribe_reminders(self(), ?Q),
    Start = fun() -> ok = barrel_p2p:remind(key, 0, x, #{queue => q, next => {?MODULE, next_until, [self()]}}), element(3, run()) end,
    Replaced = Start(),
    Cancelled = Start(),
    ok = barrel_p2p:ack_reminder(key, Replaced),
    ?assertMatch({ok, #{fence := Cancelled}}, barrel_p2p_reminder:get(q, key)),
    ok = barrel_p2p:ack_reminder(key, Cancelled),
    receive {due, 0, Pid} -> ok = barrel_p2p_reminder:cancel(q, key), Pid ! os:system_time(millisecond) + 1 end,
    await_empty(),
    %% the progress of another node arrives after the cancel
    Id = {q, key, Cancelled},
    _ = barrel_p2p_reminder_store:put_progress(Id, 0, Cancelled + 1),
    ?assertEqual({not_found, []}, {barrel_p2p_reminder:get(q, key), barrel_p2p_reminder:list(1)}),
    barrel_p2p_reminder_server ! {barrel_p2p_reminder_leftovers, {orphan, Id}},
    await_empty().

a_failing_next_function_harms_only_its_reminder() ->
    ok = barrel_p2p:subscribe_reminders(self(), #{queue => q, window => 1}),
    Ways = [raise, kill, same_time, no_time],
    Functions = [{missing, {no_such_module, next, []}} | [{Way, {?MODULE, misbehave, [Way]}} || Way <- Ways]],
    _ = [
        begin
            ok = barrel_p2p:remind(Key, 0, x, #{queue => q, next => Next}),
            {Key, x, Fence} = run(),
            ok = barrel_p2p:ack_reminder(Key, Fence)
        end
     || {Key, Next} <- Functions ++ [{waits, {?MODULE, next_until, [self()]}}]
    ],
    ok = barrel_p2p:remind(healthy, 0, x, ?Q),
    ?assertMatch({healthy, x, _}, run()),
    receive {due, 0, Pid} -> Pid ! stop end,
    await(fun() -> lists:member({[<<"q">>, failed], 5}, metric(barrel_p2p_queue_reminders)) end),
    ?assertMatch({ok, #{failed := <<"{undef,{no_such_module,next,1}}">>}}, barrel_p2p_reminder:get(q, missing)),
    ?assertEqual([queue_next_failed], findings()),
    %% the function is called again with the same time, and the run is not repeated
    ok = barrel_p2p:remind(mended, 1 bsl 62, x, #{queue => q, next => {?MODULE, next_until, [self()]}}),
    {ok, #{fence := Mended}} = barrel_p2p_reminder:get(q, mended),
    _ = barrel_p2p_reminder_store:put_progress({q, mended, Mended}, 0, {failed, 7, 7, <<"undef">>}),
    ok = barrel_p2p_reminder:cancel(q, healthy),
    receive {due, 7, Again} -> Again ! 8 end,
    ?assertMatch({mended, x, _}, run()).

misbehave(raise, _) -> error(broken);
misbehave(kill, _) -> exit(self(), kill), timer:sleep(infinity);
misbehave(hang, _) -> timer:sleep(infinity);
misbehave(same_time, Due) -> Due;
misbehave(no_time, _) -> tomorrow.

a_next_function_has_a_time_limit_and_catches_up_in_bounded_steps_test() ->
    ?assertEqual({error, {timeout, 10}}, barrel_p2p_reminder_repeat:next({next, {?MODULE, misbehave, [hang]}}, 0, 0, 10)),
    Plus = {next, {erlang, '+', [10]}},
    ?assertEqual([{ok, 13}, {ok, 103}, {ok, 1 bsl 50 + 10}], [barrel_p2p_reminder_repeat:next(Plus, 3, After, infinity) || After <- [3, 95, 1 bsl 50]]).

wrong_options_are_refused_and_unknown_entries_stay() ->
    Invalid = [{queue, "q"}, {queue, []}, {queue, <<0:256/unit:8>>}, {every, 0}, {every, 1.5}, {next, fun abs/1}, {missed, all}, {if_absent, 1}, {window, 1}],
    _ = [?assertEqual({error, {invalid_option, {Key, Value}}}, barrel_p2p:remind(key, 0, x, #{queue => q, Key => Value})) || {Key, Value} <- Invalid],
    ?assertEqual({error, {invalid_option, {next, {m, f, []}}}}, barrel_p2p:remind(key, 0, x, #{queue => q, every => 1, next => {m, f, []}})),
    ?assertEqual({error, {missing_option, queue}}, barrel_p2p:remind_after(key, 0, x, #{every => 1})),
    ?assertEqual({error, {missing_option, every}}, barrel_p2p:remind(key, 0, x, #{queue => q, missed => skip})),
    ?assertEqual({error, {invalid_option, [queue]}}, barrel_p2p:remind(key, 0, x, [queue])),
    ?assertEqual({error, too_large}, barrel_p2p:remind(<<0:62000/unit:8>>, 0, x, #{queue => q, every => 1})),
    _ = [?assertEqual({error, {invalid_option, {Key, 0}}}, barrel_p2p:subscribe_reminders(self(), #{queue => q, Key => 0})) || Key <- [window, retry_ms, max_attempts, every]],
    ?assertEqual({error, {missing_option, queue}}, barrel_p2p:subscribe_reminders(self(), #{window => 1})),
    ?assertEqual({error, not_local}, barrel_p2p:subscribe_reminders(test_groups:remote_pid(b@h, 1), ?Q)),
    _ = [?assertEqual({error, {invalid_option, {queue, 1}}}, barrel_p2p_reminder:Function(1, key)) || Function <- [get, cancel]],
    Unknown = lists:sort([{{q, a, 1}, {3, 0, x, none}}, {{q, b, 1}, {2, 0, x, {{every, 0}, once}}}, {{[], c, 1}, {2, 0, x, none}}, {{q, d, 1}, {1, 0, x}}]),
    _ = [barrel_p2p:map_put(?MAP, Key, Value) || {Key, Value} <- Unknown],
    ok = barrel_p2p:subscribe_reminders(self(), ?Q),
    ok = barrel_p2p:remind(key, 1, x, ?Q),
    {key, x, Fence} = run(),
    ok = barrel_p2p:ack_reminder(key, Fence),
    await(fun() -> lists:sort(barrel_p2p:map_to_list(?MAP)) =:= Unknown end).

the_tool_the_metrics_and_the_page_show_queues() ->
    _ = [ok = barrel_p2p:remind(Key, 0, x, #{queue => q, every => ?HOUR_MS}) || Key <- [a, b]],
    await(fun() -> map_get(stored, barrel_p2p_reminder:stats()) =:= 2 end),
    await(fun() -> findings() =:= [queue_no_worker] end),
    ?assertEqual([], barrel_p2p_doctor_reminders:findings(barrel_p2p_doctor_reminders:facts())),
    ?assertMatch({ok, #{next := [#{queue := <<"q">>, repeat := <<"every 3600000 ms">>, owner := undefined}, _]}}, barrel_p2p_admin_commands:run("reminders", [], 1000)),
    ok = barrel_p2p:subscribe_reminders(self(), #{queue => q, window => 1}),
    Row = #{name => <<"q">>, stored => 2, failed => 0, nodes => 1, workers => 1, unacknowledged => 1,
        retrying => 0, set_aside => 0, attempts => 0, running => undefined, done => undefined, failures => undefined},
    await(fun() -> barrel_p2p_admin_commands:run("queues", [], 1000) =:= {ok, [Row]} andalso findings() =:= [queue_behind] end),
    ?assertEqual(#{total => 1, rows => [Row]}, map_get(queues, barrel_p2p_page_state:read())),
    ?assertEqual([{[<<"q">>, State], N} || {State, N} <- [{stored, 2}, {failed, 0}, {owned, 1}, {unacknowledged, 1}, {retrying, 0}, {set_aside, 0}]], metric(barrel_p2p_queue_reminders)),
    ?assertEqual([{[<<"q">>], 1}], metric(barrel_p2p_queue_nodes)),
    _ = [ok = barrel_p2p:ack_reminder(Key, Fence) || _ <- [a, b], {Key, x, Fence} <- [run()]],
    await(fun() -> findings() =:= [] andalso metric(barrel_p2p_queue_overdue_seconds) =:= [{[<<"q">>], +0.0}] end).

%%%===================================================================
%%% Internal
%%%===================================================================

start_worker(Options) ->
    Test = self(),
    Pid = spawn_link(fun Loop() -> receive {barrel_p2p_reminder, Key, _, Fence} -> Test ! {forwarded, {self(), Key, Fence}}, Loop() end end),
    ok = barrel_p2p:subscribe_reminders(Pid, Options),
    Pid.

%% The time of the node is a day ahead while `Fun' runs.
with_clock_ahead(Fun) ->
    {ok, Clock, Beam} = merl:compile(merl:quote([
        "-module(barrel_p2p_clock).",
        "-export([now/1]).",
        "now(Unit) -> os:system_time(Unit) + erlang:convert_time_unit(86400, second, Unit)."
    ])),
    {module, Clock} = code:load_binary(Clock, "", Beam),
    try
        Fun()
    after
        _ = code:purge(Clock),
        {module, Clock} = code:load_file(Clock)
    end.

forwarded() ->
    receive
        {forwarded, Run} -> Run
    after 20000 -> error(no_run)
    end.

run() ->
    receive
        {barrel_p2p_reminder, Key, Payload, Fence} -> {Key, Payload, Fence}
    after 20000 -> error(no_run)
    end.

findings() ->
    [Id || #{id := Id} <- barrel_p2p_doctor_queues:findings(barrel_p2p_doctor_queues:facts())].

metric(Name) ->
    map_get(Name, barrel_p2p_metrics:samples()).

await_empty() ->
    await(fun() -> barrel_p2p:map_keys(?MAP) =:= [] andalso barrel_p2p_reminder:unread() =:= 0 end),
    ?assertEqual({messages, []}, process_info(self(), messages)).
