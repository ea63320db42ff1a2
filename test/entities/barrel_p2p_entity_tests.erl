%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Entities on one node. All keys share one partition, so each case also shows what other keys notice.
-module(barrel_p2p_entity_tests).

-include_lib("eunit/include/eunit.hrl").

-export([log/2]).

-import(test_groups, [await/1]).
-import(test_entity, [hook/2]).

-define(WAIT_MS, 30000).
-define(assertFails(Reason, Call), ?assertExit({Reason, {barrel_p2p_entity, _, _}}, Call)).

entities_test_() ->
    Cases = [
        fun each_key_has_its_own_otp_process/0,
        fun wrong_options_are_named/0,
        fun only_development_has_a_default_store/0,
        fun a_wrong_result_names_its_callback/0,
        fun results_are_those_of_a_gen_server/0,
        fun a_slow_start_delays_only_its_key/0,
        fun a_request_whose_caller_has_timed_out_is_not_begun/0,
        fun a_full_queue_refuses_requests_and_keeps_its_order/0,
        fun no_request_is_lost_to_an_idle_stop/0,
        fun a_crash_fails_its_request_and_deferred_replies_only/0,
        fun a_failing_key_shows_in_the_tool_and_the_metrics/0,
        fun a_crash_outside_a_request_fails_none/0,
        fun a_crash_report_has_the_id_of_the_key/0,
        fun a_crash_in_dump_keeps_the_earlier_state/0,
        fun a_linked_exit_keeps_the_state/0,
        fun a_kill_is_reported_as_a_loss/0,
        fun a_failed_start_keeps_the_state_and_the_casts/0,
        fun a_key_that_cannot_start_can_be_deleted/0,
        fun an_entity_can_delete_itself_and_cannot_call_itself/0,
        fun an_entity_that_deletes_itself_erases_no_later_update/0,
        fun terminate_can_answer_deferred_calls/0,
        fun the_save_of_a_cast_is_repeated_and_its_callback_is_not/0,
        fun a_hanging_callback_is_reported_and_can_be_deleted/0,
        fun casts_that_end_with_their_node_are_a_loss_also_with_a_store/0,
        fun a_partition_in_memory_without_a_key_loses_no_state/0,
        fun the_drain_of_a_single_node_lists_a_state_in_memory/0,
        fun the_drain_of_a_single_node_lists_no_state_that_a_store_has/0,
        fun a_hanging_start_or_terminate_is_ended/0,
        fun a_forced_stop_keeps_the_state_and_casts_of_a_hanging_key/0,
        fun a_forced_stop_loads_no_module_while_a_key_is_suspended/0,
        fun a_stop_waits_for_messages_to_self_unless_they_never_end/0,
        fun a_stop_finishes_the_queued_casts/0,
        fun a_reply_follows_the_save_and_only_changes_are_saved/0,
        fun a_conflict_or_failed_save_loads_the_key_again/0,
        fun a_call_that_changes_nothing_fails_on_an_old_state/0,
        fun a_cast_runs_once_on_the_current_state/0,
        fun a_cast_is_not_repeated_after_a_conflict_that_may_be_its_own_write/0,
        fun a_key_without_a_row_is_confirmed_before_it_deletes_itself/0,
        fun a_deletion_needs_no_confirmation/0,
        fun requests_that_wait_together_share_one_confirmation/0,
        fun an_outage_fails_reads_and_keeps_casts/0,
        fun local_reads_do_not_ask_the_store/0,
        fun a_store_may_load_a_state_or_a_version_in_another_form/0,
        fun a_conflict_is_not_reported_for_an_update_that_may_be_saved/0,
        fun an_unsupported_key_is_no_fault_of_the_store/0,
        fun a_state_that_is_too_large_is_no_fault_of_the_store/0,
        fun a_failed_load_does_not_look_new/0,
        fun a_failed_deletion_keeps_the_earlier_casts/0,
        fun each_key_of_a_map_is_listed_once/0,
        fun a_map_that_hides_or_mixes_entries_is_refused/0,
        fun a_refused_start_frees_its_name_before_its_process_exits/0,
        fun a_call_to_an_idle_key_needs_no_other_process/0,
        fun a_direct_call_overtakes_no_cast/0,
        fun a_direct_call_overtakes_no_write_of_another_node/0,
        fun a_direct_call_does_not_pass_a_shut_gate/0,
        fun an_unread_direct_call_outlasts_a_crash_and_a_kill/0,
        fun a_begun_direct_call_is_not_repeated_after_any_exit/0,
        fun a_direct_call_that_has_timed_out_is_not_begun_and_leaves_no_message/0,
        fun a_caller_that_never_sends_its_direct_call_holds_up_no_other/0,
        fun a_deferred_call_that_has_timed_out_lets_its_key_go_idle/0,
        fun concurrent_calls_run_at_most_once_and_their_replies_are_true/0,
        fun waiting_calls_share_a_save_and_their_replies_follow_it/0,
        fun a_call_that_arrives_during_a_batch_waits_for_its_save/0,
        fun no_reply_waits_for_a_slow_call_behind_it/0,
        fun a_failed_save_during_a_slow_call_fails_its_batch/0,
        fun each_other_callback_follows_the_save_of_the_calls_before_it/0,
        fun a_crash_in_a_batch_keeps_the_calls_before_it/0,
        fun a_stop_or_a_deletion_in_a_batch_follows_the_calls_before_it/0,
        fun a_failed_save_fails_the_calls_of_its_batch_and_repeats_none/0,
        fun a_state_that_is_too_large_fails_no_earlier_call_of_its_batch/0,
        fun a_call_that_has_timed_out_is_left_out_of_its_batch/0,
        fun a_stop_of_the_entities_finishes_a_batch_and_passes_on_the_other_calls/0
    ],
    Stop = fun(Context) ->
        test_entity:unhook(),
        test_groups:stop(Context)
    end,
    Wrap = fun(Case) -> {atom_to_list(element(2, erlang:fun_info(Case, name))), fun() -> run(Case) end} end,
    {foreach, fun test_groups:start/0, Stop, [{spawn, {timeout, 120, Wrap(Case)}} || Case <- Cases]}.

run(Case) ->
    process_flag(trap_exit, true),
    try
        Case()
    after
        stop()
    end.

each_key_has_its_own_otp_process() ->
    start(#{}),
    ?assertEqual([1, 2, 1], [call(Key, add) || Key <- [1, 1, 1.0]]),
    ?assertEqual({undefined, 2}, {barrel_p2p_entity:whereis(name, other), barrel_p2p_entity:count(name)}),
    Pid = barrel_p2p_entity:whereis(name, 1),
    ?assertEqual({2, 3}, {sys:get_state(Pid), gen_server:call(Pid, add)}),
    ?assertMatch({status, Pid, _, _}, sys:get_status(Pid)),
    ?assertEqual({test_entity, init, 2}, proc_lib:translate_initial_call(Pid)),
    ?assertEqual(self(), call(1, fun({Caller, _}, State) -> {reply, Caller, State} end)),
    ?assertFails(noproc, barrel_p2p_entity:call(unknown, 1, add, 10)).

wrong_options_are_named() ->
    Required = [{name, name}, {module, test_entity}, {store, memory}],
    Start = fun(Options) -> barrel_p2p_entity:start_link(Options ++ Required) end,
    Invalid = [{idle, 0}, {store, disk}, {store, {map, "carts"}}, {name, default}, {partitions, 0}, {idel, 1}],
    ?assertEqual({error, {invalid_option, {reads, confirmed}}}, Start([{reads, confirmed}])),
    _ = [?assertEqual({error, {invalid_option, Option}}, Start([Option])) || Option <- Invalid],
    ?assertEqual({error, {missing_option, module}}, barrel_p2p_entity:start_link(#{name => name})),
    ?assertEqual({error, {missing_callback, {typo, init, 2}}}, Start([{module, typo}])),
    ?assertEqual({error, {missing_callback, {lists, load, 2}}}, Start([{store, {lists, []}}])),
    ?assertEqual({error, {already_started, start(#{})}}, Start([])).

only_development_has_a_default_store() ->
    Start = fun() -> barrel_p2p_entity:start_link(#{name => name, module => test_entity}) end,
    {error, {missing_option, store, Remedy}} = Start(),
    Choices = ["EctoStore", "{raft, Group}", "{map, Name}", "memory"],
    ?assertEqual([], [Choice || Choice <- Choices, string:find(Remedy, Choice) =:= nomatch]),
    try
        ok = application:set_env(barrel_p2p, mode, production),
        ?assertEqual({error, {missing_option, store, Remedy}}, Start()),
        ok = application:set_env(barrel_p2p, mode, development),
        {ok, _} = Start(),
        ?assertMatch([#{store := memory}], barrel_p2p_entity_stats:specs())
    after
        application:unset_env(barrel_p2p, mode)
    end.

a_wrong_result_names_its_callback() ->
    start(#{}),
    _ = [
        ?assertFails({bad_return_value, {test_entity, handle_call}, Result}, call(a, fun(_, _) -> Result end))
     || Result <- [ok, {reply, ok}, {reply, ok, 7, soon}]
    ],
    ?assertEqual(0, call(a, get)),
    hook(init, fun(_, _) -> [] end),
    ?assertFails({start_failed, {bad_return_value, {test_entity, init}, []}}, call(b, get)).

results_are_those_of_a_gen_server() ->
    start(#{}),
    ok = call(a, fun(_, _) -> {reply, ok, 1, {continue, fun(1) -> {noreply, 2, hibernate} end}} end),
    ok = call(a, fun(_, 2) -> throw({reply, ok, 3}) end),
    Pid = call(a, fun(_, 3) -> {stop, normal, self(), 4} end),
    ?assertFails(normal, call(a, fun(_, 4) when self() =/= Pid -> {stop, normal, 5} end)),
    ok = call(a, fun(From, 5) -> gen_server:reply(From, ok), {stop, normal, 6} end),
    hook(dump, reporter(dumped)),
    ok = call(a, fun(From, 6) -> gen_server:reply(From, ok), {noreply, 6, 10} end),
    receive {dumped, {got, timeout}} -> ok end.

a_slow_start_delays_only_its_key() ->
    Block = blocker(),
    hook(init, fun(slow, _) -> Block(); (_, _) -> default end),
    start(#{}),
    Slow = request(slow, add),
    Starting = next(blocked),
    ?assertEqual(1, call(quick, add)),
    Starting ! continue,
    ?assertEqual(1, erpc:receive_response(Slow)).

a_request_whose_caller_has_timed_out_is_not_begun() ->
    start(#{}),
    Pid = block(a),
    ?assertFails(timeout, barrel_p2p_entity:call(name, a, add, 50)),
    Pid ! continue,
    ?assertEqual(0, call(a, get)).

a_full_queue_refuses_requests_and_keeps_its_order() ->
    start(#{}),
    Pid = block(a),
    _ = [ok = cast(a, {follow, Count}) || Count <- lists:seq(0, 9999)],
    ?assertFails(overloaded, cast(a, add)),
    ?assertFails(overloaded, call(a, add)),
    ?assertMatch({1, #{queued := 10000, refusals := 2}}, {call(b, add), stats()}),
    Pid ! continue,
    await(fun() -> map_get(queued, stats()) < 10000 end),
    ?assertEqual(10000, call(a, get)).

no_request_is_lost_to_an_idle_stop() ->
    Block = blocker(),
    hook(terminate, fun({shutdown, idle}, 1) -> Block(); (_, _) -> ok end),
    start(#{idle => 1}),
    1 = call(a, add),
    Stopping = next(blocked),
    ok = cast(a, add),
    Stopping ! continue,
    ?assertEqual(lists:seq(3, 100), [begin timer:sleep(N rem 3), call(a, add) end || N <- lists:seq(3, 100)]),
    await(fun() -> maps:with([running, idle], stats()) =:= #{running => 0, idle => 1} end),
    ok = barrel_p2p_entity:delete(name, a),
    ?assertMatch(#{running := 0, idle := 0, failures := 0}, stats()),
    ?assertEqual(0, call(a, get)).

a_crash_fails_its_request_and_deferred_replies_only() ->
    start(#{}),
    {Other, Block} = {call(b, pid), blocker()},
    Deferred = request(a, fun(_, Count) -> {noreply, Count + 1} end),
    await(fun() -> call(a, get) =:= 1 end),
    Crashing = request(a, fun(From, _) -> gen_server:reply(From, early), Block(), exit(on_purpose) end),
    Pid = next(blocked),
    ok = cast(a, add),
    Pid ! continue,
    _ = [?assertExit({exception, {on_purpose, _}}, erpc:receive_response(Call)) || Call <- [Deferred, Crashing]],
    ?assertEqual({2, Other}, {call(a, get), call(b, pid)}),
    _ = [?assertFails(on_purpose, call(a, crash)) || _ <- [1, 2, 3]],
    ?assertMatch(#{failures := 4, failing_keys := [#{key := a, step := call, failures := 3}]}, stats()),
    await(fun() -> is_pid(barrel_p2p_entity:whereis(name, a)) end),
    2 = call(a, get),
    ?assertMatch(#{failing := 0}, stats()).

a_failing_key_shows_in_the_tool_and_the_metrics() ->
    _ = start_with_table(),
    _ = [?assertFails(on_purpose, call(<<"a\nb">>, crash)) || _ <- [1, 2, 3]],
    Run = fun(Command) -> barrel_p2p_admin_commands:run(Command, [], ?WAIT_MS) end,
    ?assertMatch({ok, [#{store := <<"test_entity">>, failing := 1, failures := 3}]}, Run("entities")),
    ?assertMatch({ok, [#{child := <<"key <<\"a\\nb\">> of name">>, reason := <<"on_purpose">>}]}, Run("failing")),
    ?assertEqual([entities_failing], findings()),
    ?assertNotEqual(nomatch, string:find(barrel_p2p_metrics:text(), "barrel_p2p_entities_failing{name=\"name\"} 1")).

a_crash_outside_a_request_fails_none() ->
    start(#{}),
    Block = blocker(),
    1 = call(a, add),
    call(a, pid) ! fun(_) -> Block(), exit(on_purpose) end,
    Pid = next(blocked),
    ok = cast(a, add),
    Pid ! continue,
    ?assertEqual(2, call(a, get)).

a_crash_report_has_the_id_of_the_key() ->
    start(#{}),
    ok = logger:add_handler(?MODULE, ?MODULE, #{config => self()}),
    try
        ?assertFails(on_purpose, call(<<"key">>, crash)),
        Key = {'...', barrel_p2p_redact:id(<<"key">>)},
        ?assertMatch(#{last_message := {{_, name, Key}, crash}, state := '...'}, next({gen_server, terminate}))
    after
        logger:remove_handler(?MODULE)
    end.

log(#{msg := {report, #{label := Label} = Report}}, #{config := Test}) -> Test ! {Label, Report};
log(_Event, _Config) -> ok.

a_crash_in_dump_keeps_the_earlier_state() ->
    hook(dump, fun(Count) -> Count * 10 end),
    start(#{}),
    1 = call(a, add),
    ?assertFails({badarith, _}, call(a, {set, text})),
    ?assertEqual(10, call(a, get)).

a_linked_exit_keeps_the_state() ->
    hook(init, fun(Key, _) -> process_flag(trap_exit, Key =:= trapping), default end),
    start(#{}),
    1 = call(a, add),
    Link = {run, fun() -> spawn_link(erlang, exit, [on_purpose]), self() end},
    barrel_p2p_leader_candidacy:await_exit(call(a, Link)),
    ?assertEqual(1, call(a, get)),
    _ = call(trapping, Link),
    await(fun() -> call(trapping, get) =/= 0 end),
    ?assertMatch({got, {'EXIT', _, on_purpose}}, call(trapping, get)).

a_kill_is_reported_as_a_loss() ->
    start(#{}),
    1 = call(a, add),
    ?assertFails(killed, call(a, {run, fun() -> exit(self(), kill) end})),
    ?assertMatch({0, [#{cause := entity_killed}]}, {call(a, get), barrel_p2p_child_losses:list()}).

a_failed_start_keeps_the_state_and_the_casts() ->
    start(#{}),
    Crash = fun(_) -> exit(on_purpose) end,
    Inits = [
        fun(_, _) -> {stop, on_purpose} end,
        fun(_, _) -> {ok, placeholder, {continue, Crash}} end,
        fun(_, _) -> self() ! Crash, {ok, placeholder} end
    ],
    Try = fun(Init) ->
        Count = call(a, add),
        hook(init, Init),
        ?assertFails(on_purpose, call(a, crash)),
        ok = cast(a, add),
        ?assertFails({start_failed, on_purpose}, call(a, add)),
        test_entity:unhook(),
        await(fun() -> map_get(casts, stats()) =:= 0 end),
        ?assertEqual(Count + 1, call(a, get))
    end,
    lists:foreach(Try, Inits).

a_key_that_cannot_start_can_be_deleted() ->
    hook(init, fun(_, new) -> default end),
    Table = start_with_table(),
    true = ets:insert(Table, {a, 1, poison}),
    _ = [ok = cast(a, add) || _ <- lists:seq(1, 10000)],
    await(fun() -> map_get(failing, stats()) =:= 1 end),
    ok = barrel_p2p_entity:delete(name, a),
    ?assertMatch({[], #{failing := 0, casts := 0}}, {ets:tab2list(Table), stats()}),
    ?assertEqual(1, call(a, add)).

an_entity_can_delete_itself_and_cannot_call_itself() ->
    start(#{}),
    ?assertEqual(1, call(a, {run, fun() -> ok = cast(a, add), call(b, add) end})),
    ?assertFails({calling_self, _}, call(a, {run, fun() -> call(a, get) end})),
    1 = call(a, get),
    ok = call(a, {run, fun() -> barrel_p2p_entity:delete(name, a) end}),
    ?assertEqual(0, call(a, get)),
    hook(init, fun(Key, new) -> barrel_p2p_entity:delete(name, Key) end),
    ?assertFails({start_failed, {calling_self, _}}, call(c, get)).

an_entity_that_deletes_itself_erases_no_later_update() ->
    Table = start_with_table(),
    Block = blocker(),
    Delete = fun(State) -> Block(), ok = barrel_p2p_entity:delete(name, a), {noreply, State} end,
    hook(terminate, fun(normal, State) -> Delete(State); (_, _) -> ok end),
    Try = fun(Begin) ->
        ok = call(a, {set, 10}),
        Begin(),
        Pid = next(blocked),
        ok = cast(a, add),
        Pid ! continue,
        ?assertEqual(1, call(a, get))
    end,
    Try(fun() -> cast(a, Delete) end),
    Try(fun() -> call(a, pid) ! Delete end),
    Try(fun() -> cast(a, fun(State) -> {stop, normal, State} end) end),
    ?assertFails(on_purpose, call(a, {run, fun() -> barrel_p2p_entity:delete(name, a), exit(on_purpose) end})),
    ok = call(unknown, {run, fun() -> barrel_p2p_entity:delete(name, unknown) end}),
    ?assertMatch([{a, _, 1}], ets:tab2list(Table)).

terminate_can_answer_deferred_calls() ->
    hook(terminate, fun(_, From) -> gen_server:reply(From, again) end),
    start(#{}),
    Poll = request(a, fun(From, _) -> {noreply, From} end),
    await(fun() -> call(a, get) =/= 0 end),
    ok = barrel_p2p_entity:delete(name, a),
    ?assertEqual(again, erpc:receive_response(Poll)).

the_save_of_a_cast_is_repeated_and_its_callback_is_not() ->
    Table = start_with_table(),
    Report = reporter(refused),
    hook(save, fun(a, Count) -> Report(Count), {error, read_only}; (b, _) -> default end),
    _ = [ok = cast(a, fun(_) -> {noreply, call(b, add)} end) || _ <- [1, 2]],
    ?assertEqual([1, 1], [next(refused), next(refused)]),
    test_entity:unhook(),
    ?assertEqual(2, call(a, get)),
    ?assertMatch({[{a, _, 2}], #{failures := 0}}, {ets:lookup(Table, a), stats()}).

a_hanging_callback_is_reported_and_can_be_deleted() ->
    start(#{}),
    %% the first call of a new key is queued, and a later one is direct
    report_and_delete(block(a)),
    1 = call(a, add),
    _ = find_partition(a),
    report_and_delete(block(a)),
    ?assertEqual({0, [], []}, {call(a, get), findings(), barrel_p2p_child_losses:list()}).

report_and_delete(Pid) ->
    {parent, Partition} = process_info(Pid, parent),
    {Pid, Latch} = barrel_p2p_rows:get(barrel_p2p_entity_latch, {name, a}),
    TakenAt = 2,
    ok = atomics:sub(Latch, TakenAt, 60000),
    %% the monotonic times of the key are its only negative fields
    Age = fun(_Key, Life) -> list_to_tuple([if Field < 0 -> Field - 60000; true -> Field end || Field <- tuple_to_list(Life)]) end,
    sys:replace_state(Partition, fun(State) ->
        Keys = test_state:get(barrel_p2p_entity_partition, keys, State),
        test_state:set(barrel_p2p_entity_partition, keys, maps:map(Age, Keys), State)
    end, ?WAIT_MS),
    ?assertEqual([entities_stuck], findings()),
    ok = barrel_p2p_entity:delete(name, a).

casts_that_end_with_their_node_are_a_loss_also_with_a_store() ->
    Stop = fun(Casts) ->
        start(#{store => {test_entity, ets:new(store, [public])}, shutdown => 10}),
        _ = block(a),
        _ = [ok = cast(a, Cast) || Cast <- Casts],
        stop(),
        ok = barrel_p2p_child_losses:record({ring, name, 1}, 0, node_stops),
        barrel_p2p_child_losses:list()
    end,
    ?assertEqual([], Stop([])),
    ?assertMatch([#{cause := node_stops}], Stop([add])).

a_partition_in_memory_without_a_key_loses_no_state() ->
    start(#{store => memory, partitions => 4}),
    1 = call(key, add),
    {ok, #{last_states := Listed}} = barrel_p2p:drain(#{timeout => ?WAIT_MS}),
    ok = barrel_p2p:undrain(),
    stop(),
    [ok = barrel_p2p_child_losses:record({ring, name, 4}, Index, node_stops) || Index <- lists:seq(0, 3)],
    [#{index := Used}] = barrel_p2p_child_losses:list(),
    ?assertMatch([#{index := Used}], Listed).

the_drain_of_a_single_node_lists_a_state_in_memory() ->
    ?assertMatch([#{set := {ring, name, _}}], list_last_states(memory)).

the_drain_of_a_single_node_lists_no_state_that_a_store_has() ->
    ?assertEqual([], list_last_states({map, states})).

list_last_states(Store) ->
    start(#{store => Store}),
    1 = call(key, add),
    {ok, Open} = barrel_p2p:drain(#{timeout => ?WAIT_MS}),
    ok = barrel_p2p:undrain(),
    maps:get(last_states, Open, []).

a_hanging_start_or_terminate_is_ended() ->
    hook(init, fun(hanging, _) -> timer:sleep(infinity); (_, _) -> default end),
    hook(terminate, fun(_, _) -> timer:sleep(infinity) end),
    start(#{start_timeout => 2000, shutdown => 10}),
    ?assertFails({start_failed, timeout}, call(hanging, get)),
    ok = call(a, fun(_, _) -> {stop, normal, ok, 7} end),
    ?assertEqual({7, []}, {call(a, get), barrel_p2p_child_losses:list()}).

a_forced_stop_keeps_the_state_and_casts_of_a_hanging_key() ->
    start(#{shutdown => 2000}),
    [1, 1] = [call(Key, add) || Key <- [a, b]],
    Hanging = request(a, {run, blocker()}),
    _ = next(blocked),
    ok = cast(a, {follow, 1}),
    Waiting = request(a, add),
    await(fun() -> map_get(queued, stats()) =:= 2 end),
    stop(),
    ?assertExit({exception, {interrupted, _}}, erpc:receive_response(Hanging)),
    start(#{}),
    ?assertEqual(3, erpc:receive_response(Waiting)),
    ?assertEqual({2, 1, []}, {barrel_p2p_entity:count(name), call(b, get), barrel_p2p_child_losses:list()}).

a_forced_stop_loads_no_module_while_a_key_is_suspended() ->
    start(#{shutdown => 10}),
    1 = call(a, add),
    {parent, Partition} = process_info(barrel_p2p_entity:whereis(name, a), parent),
    Hanging = request(a, {run, blocker()}),
    _ = next(blocked),
    ?assertEqual([], test_suspension:list_unloaded(Partition, fun stop/0)),
    ?assertExit({exception, {interrupted, _}}, erpc:receive_response(Hanging)).

a_stop_waits_for_messages_to_self_unless_they_never_end() ->
    Step = fun
        Step(10) -> {noreply, done};
        Step(Count) -> timer:sleep(1), self() ! Step, {noreply, Count + 1}
    end,
    start(#{}),
    ok = cast(endless, fun(_) -> Step(11) end),
    ok = cast(finite, Step),
    stop(),
    start(#{}),
    ?assertEqual(done, call(finite, get)).

a_stop_finishes_the_queued_casts() ->
    Table = start_with_table(),
    _ = [ok = cast(a, fun(_) -> timer:sleep(1), {noreply, call(b, add)} end) || _ <- lists:seq(1, 50)],
    stop(),
    ?assertMatch([{a, _, 50}, {b, _, 50}], lists:sort(ets:tab2list(Table))).

a_reply_follows_the_save_and_only_changes_are_saved() ->
    Table = start_with_table(),
    Block = blocker(),
    hook(save, fun(_, _) -> Block() end),
    Try = fun(Request) ->
        Call = request(a, Request),
        Saving = next(blocked),
        ?assertEqual(no_response, erpc:wait_response(Call, 20)),
        Saving ! continue,
        erpc:receive_response(Call)
    end,
    [1, ok] = lists:map(Try, [add, fun(From, 1) -> gen_server:reply(From, ok), {noreply, 2} end]),
    test_entity:unhook(),
    [{a, _, 2}] = Rows = ets:tab2list(Table),
    ?assertFails(killed, call(a, {run, fun() -> exit(self(), kill) end})),
    2 = call(a, get),
    stop(),
    ?assertEqual({Rows, []}, {ets:tab2list(Table), barrel_p2p_child_losses:list()}).

a_conflict_or_failed_save_loads_the_key_again() ->
    Table = start_with_table(),
    1 = call(a, add),
    true = ets:insert(Table, {a, other_writer, 10}),
    ?assertFails({save_failed, conflict}, call(a, add)),
    ?assertEqual({11, []}, {call(a, add), findings()}),
    hook(save, fun(_, _) -> ok end),
    ?assertFails({save_failed, {bad_return_value, {test_entity, save}, ok}}, call(a, add)),
    ok = cast(a, add),
    ?assertMatch({11, #{failed_casts := 1}}, {call(a, get), stats()}),
    ?assertEqual([entity_store_fails], findings()).

a_call_that_changes_nothing_fails_on_an_old_state() ->
    Table = start_with_table(),
    Deferred = fun(From, State) -> gen_server:reply(From, State), {noreply, State} end,
    Stopping = fun(_From, State) -> {stop, normal, State, State} end,
    Try = fun(Request) ->
        ok = call(a, {set, old}),
        true = ets:insert(Table, {a, make_ref(), new}),
        ?assertFails({save_failed, conflict}, call(a, Request)),
        ?assertEqual(new, call(a, get)),
        ok = call(a, {set, old}),
        true = ets:delete(Table, a),
        ?assertFails({save_failed, conflict}, call(a, Request)),
        ?assertEqual(0, call(a, get))
    end,
    lists:foreach(Try, [get, {set, old}, Deferred, Stopping]).

a_cast_runs_once_on_the_current_state() ->
    Table = start_with_table(),
    Report = reporter(cast_on),
    ok = call(a, {set, [milk]}),
    Try = fun(Change, Expected) ->
        true = ets:insert(Table, {a, make_ref(), [milk, tea]}),
        ok = cast(a, fun(Items) -> Report(Items), {noreply, Change(Items)} end),
        ?assertEqual({[milk, tea], Expected}, {next(cast_on), call(a, get)})
    end,
    Try(fun(Items) -> Items -- [tea] end, [milk]),
    Try(fun(Items) -> [rum | Items] end, [rum, milk, tea]),
    ?assertMatch({[], #{failed_casts := 0}}, {received(cast_on), stats()}).

a_cast_is_not_repeated_after_a_conflict_that_may_be_its_own_write() ->
    Table = start_with_table(),
    1 = call(a, add),
    hook(save, fun(a, Count) -> ets:insert(Table, {a, make_ref(), Count}), default end),
    ok = cast(a, add),
    ?assertEqual(2, call(a, get)).

%% The process has loaded the key for a call whose caller has given up.
a_key_without_a_row_is_confirmed_before_it_deletes_itself() ->
    Table = start_with_table(),
    Block = blocker(),
    hook(init, fun(_, _) -> Block() end),
    ?assertFails(timeout, barrel_p2p_entity:call(name, a, get, 50)),
    Starting = next(blocked),
    test_entity:unhook(),
    true = ets:insert(Table, {a, other_writer, 10}),
    Take = fun(_From, State) -> barrel_p2p_entity:delete(name, a), {reply, State, State} end,
    Call = request(a, Take),
    await(fun() -> map_get(queued, stats()) =:= 2 end),
    Starting ! continue,
    ?assertExit({exception, {{save_failed, conflict}, _}}, erpc:receive_response(Call)),
    ?assertEqual({10, []}, {call(a, Take), ets:tab2list(Table)}).

%% A confirmation could meet the next life of the key, and report a conflict for a deletion that has happened.
a_deletion_needs_no_confirmation() ->
    Table = start_with_table(),
    1 = call(a, add),
    hook(load, fun(_) -> {ok, 10, other_writer} end),
    ?assertEqual(ok, call(a, {run, fun() -> barrel_p2p_entity:delete(name, a) end})),
    ?assertEqual([], ets:tab2list(Table)).

requests_that_wait_together_share_one_confirmation() ->
    _ = start_with_table(),
    1 = call(a, add),
    Pid = block(a),
    _ = [ok = cast(a, fun(State) -> {noreply, State} end) || _ <- lists:seq(1, 10)],
    Calls = [request(a, get) || _ <- lists:seq(1, 10)],
    await(fun() -> map_get(queued, stats()) =:= 20 end),
    hook(load, reporter(loaded)),
    Pid ! continue,
    ?assertEqual([1], lists:usort(lists:map(fun erpc:receive_response/1, Calls))),
    ?assertEqual([a], received(loaded)),
    ?assertEqual({1, [a]}, {call(a, get), received(loaded)}).

an_outage_fails_reads_and_keeps_casts() ->
    _ = start_with_table(),
    [1, 1] = [call(Key, add) || Key <- [a, b]],
    hook(load, fun(_) -> {error, down} end),
    ?assertFails({save_failed, down}, call(a, get)),
    ok = cast(b, add),
    ?assertFails({start_failed, {load_failed, down}}, call(b, get)),
    test_entity:unhook(),
    ?assertMatch({1, 2, #{failed_casts := 0}}, {call(a, get), call(b, get), stats()}).

local_reads_do_not_ask_the_store() ->
    start(#{store => {test_entity, ets:new(store, [public])}, reads => local}),
    1 = call(a, add),
    hook(load, fun(_) -> {error, down} end),
    ok = cast(a, add),
    ?assertEqual(2, call(a, get)).

a_store_may_load_a_state_or_a_version_in_another_form() ->
    Table = start_with_table(),
    ok = call(a, {set, tea}),
    [{a, Version, tea}] = ets:lookup(Table, a),
    Try = fun(Loaded) ->
        hook(load, fun(_) -> Loaded end),
        ?assertEqual(tea, call(a, get))
    end,
    lists:foreach(Try, [{ok, <<"tea">>, Version}, {ok, tea, ref_to_list(Version)}]).

a_conflict_is_not_reported_for_an_update_that_may_be_saved() ->
    Table = start_with_table(),
    Poll = request(a, fun(_From, _State) -> {noreply, polled} end),
    await(fun() -> call(a, get) =:= polled end),
    true = ets:insert(Table, {a, other_writer, 10}),
    ?assertFails({save_failed, conflict}, call(a, get)),
    ?assertExit({exception, {{save_failed, unknown}, _}}, erpc:receive_response(Poll)),
    10 = call(a, get),
    hook(terminate, fun(Reason, _State) -> ets:insert(Table, {reason, Reason}) end),
    hook(save, fun(a, Count) ->
        hook(save, fun(_, _) -> default end),
        true = ets:insert(Table, {a, make_ref(), Count}),
        {error, reply_lost}
    end),
    ok = cast(a, add),
    ?assertEqual({11, {save_failed, unknown}}, {call(a, get), ets:lookup_element(Table, reason, 2)}).

an_unsupported_key_is_no_fault_of_the_store() ->
    _ = start_with_table(),
    hook(load, fun(1.5) -> {error, {unsupported_key, float}} end),
    ok = cast(1.5, add),
    ?assertFails({start_failed, {load_failed, {unsupported_key, float}}}, call(1.5, get)),
    ?assertNot(lists:member(entity_store_fails, findings())),
    ok = barrel_p2p_entity:delete(name, 1.5),
    ?assertMatch({[], #{casts := 0}}, {findings(), stats()}).

a_state_that_is_too_large_is_no_fault_of_the_store() ->
    _ = start_with_table(),
    1 = call(a, add),
    hook(save, fun(_, _) -> {error, too_large} end),
    ?assertFails({save_failed, too_large}, call(a, add)),
    ?assertNot(lists:member(entity_store_fails, findings())).

a_failed_load_does_not_look_new() ->
    _ = start_with_table(),
    Try = fun(Load) ->
        hook(load, Load),
        ?assertFails({start_failed, {load_failed, _}}, call(a, add)),
        ?assertFails({delete_failed, {load_failed, _}}, barrel_p2p_entity:delete(name, a))
    end,
    lists:foreach(Try, [fun(_) -> {error, down} end, fun(_) -> exit(normal) end, fun(_) -> undefined end]).

a_failed_deletion_keeps_the_earlier_casts() ->
    _ = start_with_table(),
    hook(load, fun(_) -> {error, down} end),
    _ = [ok = cast(a, {follow, Count}) || Count <- [0, 1]],
    ?assertFails({delete_failed, _}, barrel_p2p_entity:delete(name, a)),
    test_entity:unhook(),
    await(fun() -> map_get(casts, stats()) =:= 0 end),
    ?assertEqual(2, call(a, get)).

each_key_of_a_map_is_listed_once() ->
    ?assertEqual({error, not_running}, barrel_p2p_entity:stored_keys(name)),
    {ok, _} = barrel_p2p_map:new(states),
    _ = [ok = barrel_p2p_map:put(states, {idle, Fence}, 1) || Fence <- [1, 2]],
    start(#{store => {map, states}}),
    ?assertEqual([0, 1, 1, 1], [call(read, get) | [call(Key, add) || Key <- [1, 1.0, deleted]]]),
    ok = barrel_p2p_entity:delete(name, deleted),
    {ok, Keys} = barrel_p2p_entity:stored_keys(name),
    ?assertEqual({4, []}, {length(Keys), Keys -- [1, 1.0, idle, read]}).

a_map_that_hides_or_mixes_entries_is_refused() ->
    Start = fun(Map) -> barrel_p2p_entity:start_link(#{name => second, module => test_entity, store => {map, Map}}) end,
    {ok, _} = barrel_p2p_map:new(pruned, #{prune_on_peer_down => true}),
    ?assertEqual({error, {unusable_map, pruned, prune_on_peer_down}}, Start(pruned)),
    {ok, _} = barrel_p2p_map:new(states),
    start(#{store => {map, states}}),
    ?assertEqual({error, {unusable_map, states, {used_by, name}}}, Start(states)).

%% This process runs `init' itself, so it is a refused host that has not exited yet.
a_refused_start_frees_its_name_before_its_process_exits() ->
    start(#{store => {map, states}}),
    Options = #{name => second, module => test_entity, partitions => 1},
    {ok, Refused} = barrel_p2p_entity_options:parse(Options#{store => {map, states}}),
    RefuseAndStart = fun() ->
        Former = barrel_p2p_entity_spec:find(second),
        ?assertMatch({stop, {unusable_map, states, _}}, barrel_p2p_entity_host:init(Refused)),
        ?assertEqual(Former, barrel_p2p_entity_spec:find(second)),
        ok = gen_server:stop(start(Options))
    end,
    RefuseAndStart(),
    RefuseAndStart().

a_call_to_an_idle_key_needs_no_other_process() ->
    _ = start_with_table(),
    Partition = find_partition(a),
    ok = sys:suspend(Partition),
    Tracer = spawn_link(timer, sleep, [infinity]),
    1 = erlang:trace(self(), true, [procs, {tracer, Tracer}]),
    Results = [call(a, Request) || Request <- [add, get, add]],
    1 = erlang:trace(self(), false, [procs]),
    Delivered = erlang:trace_delivered(self()),
    receive {trace_delivered, _, Delivered} -> ok end,
    ok = sys:resume(Partition),
    ?assertEqual({[1, 1, 2], {messages, []}}, {Results, process_info(Tracer, messages)}).

a_direct_call_overtakes_no_cast() ->
    start(#{}),
    Play = fun(Count) -> ok = cast(a, {follow, 2 * Count}), call(a, add) end,
    ?assertEqual(lists:seq(2, 2000, 2), lists:map(Play, lists:seq(0, 999))).

a_direct_call_overtakes_no_write_of_another_node() ->
    start(#{store => {map, states}}),
    Partition = find_partition(a),
    ok = sys:suspend(Partition),
    ok = barrel_p2p_map:put(states, {a, 1 bsl 57}, 7),
    _ = barrel_p2p_entity_map_index:list_keys(barrel_p2p_entity_spec:find(name)),
    ?assertFails(timeout, barrel_p2p_entity:call(name, a, get, 50)),
    ok = sys:resume(Partition),
    ?assertEqual(7, call(a, get)).

a_direct_call_does_not_pass_a_shut_gate() ->
    start(#{}),
    _ = find_partition(a),
    1 = call(a, add),
    {ok, Gate} = barrel_p2p_child_admission:find({ring, name, 1}, 0),
    ok = barrel_p2p_child_admission:shut(Gate),
    ?assertFails(timeout, barrel_p2p_entity:call(name, a, add, 50)),
    _ = barrel_p2p_child_admission:open(Gate),
    ?assertEqual(1, call(a, get)).

an_unread_direct_call_outlasts_a_crash_and_a_kill() ->
    _ = start_with_table(),
    Try = fun(End) ->
        Count = call(a, get),
        Pid = block_outside_request(a, End),
        Call = request(a, add),
        await(fun() -> has_direct_call(Pid) end),
        Pid ! continue,
        ?assertEqual(Count + 1, erpc:receive_response(Call))
    end,
    lists:foreach(Try, [fun() -> exit(on_purpose) end, fun() -> exit(self(), kill) end]).

a_begun_direct_call_is_not_repeated_after_any_exit() ->
    _ = start_with_table(),
    Report = reporter(ran),
    Untrapped = fun() -> process_flag(trap_exit, false), exit(self(), noproc) end,
    Ends = [{Reason, fun() -> exit(Reason) end} || Reason <- [shutdown, noproc, normal]],
    Try = fun({Reason, End}) ->
        _ = find_partition(a),
        ?assertFails(Reason, call(a, {run, fun() -> Report(Reason), End() end})),
        ?assertEqual({0, [Reason]}, {call(a, get), received(ran)})
    end,
    lists:foreach(Try, [{killed, fun() -> exit(self(), kill) end}, {noproc, Untrapped} | Ends]).

a_direct_call_that_has_timed_out_is_not_begun_and_leaves_no_message() ->
    start(#{}),
    Pid = block_outside_request(a, fun() -> ok end),
    _ = [?assertFails(timeout, barrel_p2p_entity:call(name, a, add, 20)) || _ <- [direct, queued, queued]],
    ?assertMatch(#{queued := 2}, stats()),
    Pid ! continue,
    ?assertEqual({0, {messages, []}}, {call(a, get), process_info(self(), messages)}).

a_caller_that_never_sends_its_direct_call_holds_up_no_other() ->
    start(#{}),
    _ = find_partition(a),
    {ok, _Way} = barrel_p2p_entity_delivery:find_direct(name, a, {call, self(), 0, add}),
    ?assertEqual([1, 2], [call(a, add), call(a, add)]).

a_deferred_call_that_has_timed_out_lets_its_key_go_idle() ->
    start(#{idle => 100}),
    Pid = call(a, pid),
    ?assertFails(timeout, barrel_p2p_entity:call(name, a, fun(_From, State) -> {noreply, State} end, 50)),
    ok = barrel_p2p_leader_candidacy:await_exit(Pid),
    await(fun() -> ets:info(barrel_p2p_entity_latch, size) =:= 0 end).

%% Each call adds its own reference. Some crash, stop or kill their key, and some time out or are deferred.
concurrent_calls_run_at_most_once_and_their_replies_are_true() ->
    Seed = erlang:phash2(make_ref()),
    ?debugFmt("seed ~b", [Seed]),
    hook(init, fun(_, new) -> {ok, []}; (_, _) -> default end),
    start(#{store => {test_entity, ets:new(store, [public])}, idle => 2}),
    Runs = ets:new(runs, [public, duplicate_bag]),
    Play = fun(Player) ->
        _ = rand:seed(exsss, {Seed, Player, 0}),
        [call_at_random(Runs) || _ <- lists:seq(1, 150)]
    end,
    Players = [erpc:send_request(node(), fun() -> Play(Player) end) || Player <- lists:seq(1, 8)],
    Results = lists:flatmap(fun erpc:receive_response/1, Players),
    Saved = call(a, get),
    ?assertEqual([], [Id || {Id, _} <- Results, length(ets:lookup(Runs, Id)) > 1]),
    ?assertEqual([], [Id || {Id, ok} <- Results] -- Saved),
    ?assertEqual([], [Id || {Id, on_purpose} <- Results, lists:member(Id, Saved)]),
    ?assertEqual([], lists:usort([Result || {_, Result} <- Results]) -- [ok, on_purpose, killed, timeout]).

call_at_random(Runs) ->
    {Id, Choice} = {make_ref(), rand:uniform(100)},
    Add = fun(From, Ids) ->
        true = ets:insert(Runs, {Id}),
        case Choice of
            1 -> exit({shutdown, on_purpose});
            2 -> exit(self(), kill);
            3 -> {stop, normal, ok, [Id | Ids]};
            _ when Choice < 15 -> gen_server:reply(From, ok), {noreply, [Id | Ids]};
            _ when Choice < 25 -> {reply, ok, [Id | Ids], {continue, fun(State) -> {noreply, State} end}};
            _ -> {reply, ok, [Id | Ids]}
        end
    end,
    try barrel_p2p_entity:call(name, a, Add, lists:nth(rand:uniform(4), [1, ?WAIT_MS, ?WAIT_MS, infinity])) of
        ok -> {Id, ok}
    catch
        exit:{{shutdown, on_purpose}, _} when Choice =:= 1 -> {Id, on_purpose};
        exit:{Reason, _} -> {Id, Reason}
    end.

%% A batch also ends with its time, so the next cases allow for further saves.
waiting_calls_share_a_save_and_their_replies_follow_it() ->
    Table = start_with_table(),
    Explicit = fun(From, Count) -> gen_server:reply(From, Count + 1), {noreply, Count + 1} end,
    {Pid, Calls} = line_up(a, lists:append(lists:duplicate(10, [add, Explicit]))),
    {Report, Block} = {reporter(saved), blocker()},
    hook(save, fun(a, Count) -> hook(save, fun(a, Later) -> Report(Later) end), Report(Count), Block() end),
    Pid ! continue,
    Pid = next(blocked),
    _ = stats(),
    ?assertEqual([no_response], lists:usort([erpc:wait_response(Call, 1) || Call <- Calls])),
    Pid ! continue,
    ?assertEqual(lists:seq(1, 20), collect(Calls)),
    ?assertMatch([{a, _, 20}], ets:tab2list(Table)),
    ?assertMatch(Saves when length(Saves) < 10, received(saved)).

a_call_that_arrives_during_a_batch_waits_for_its_save() ->
    Table = start_with_table(),
    Report = reporter(stored),
    Read = {run, fun() -> Report(ets:lookup_element(Table, a, 3)) end},
    Cause = fun(_From, Count) -> _ = enqueue(a, Read), {reply, ok, Count + 1} end,
    {Pid, Calls} = line_up(a, [Cause, add]),
    Pid ! continue,
    ?assertEqual({[ok, 2], 2}, {collect(Calls), next(stored)}).

no_reply_waits_for_a_slow_call_behind_it() ->
    Stores = [{test_entity, ets:new(store, [public])}, {map, states}],
    Ends = [
        {fun(Count) -> {reply, Count + 1, Count + 1} end, [3, 4]},
        {fun(Count) -> {reply, Count, Count} end, [2, 3]},
        {fun(Count) -> {stop, normal, stopped, Count + 10} end, [stopped, 13]},
        {fun(_) -> exit(on_purpose) end, [{exit, on_purpose}, 3]},
        {fun(_) -> exit(self(), kill) end, [{exit, killed}, 3]}
    ],
    Block = blocker(),
    Try = fun({End, Expected}) ->
        ok = call(a, {set, 0}),
        {Pid, [First, Second | Later]} = line_up(a, [add, add, fun(_From, Count) -> Block(), End(Count) end, add]),
        Pid ! continue,
        Pid = next(blocked),
        ?assertEqual([1, 2], collect([First, Second])),
        Pid ! continue,
        ?assertEqual(Expected, collect(Later))
    end,
    lists:foreach(fun(Store) -> start(#{store => Store}), lists:foreach(Try, Ends), stop() end, Stores).

a_failed_save_during_a_slow_call_fails_its_batch() ->
    _ = start_with_table(),
    {Block, Report} = {blocker(), reporter(failed)},
    ok = call(a, {set, 0}),
    {Pid, Calls} = line_up(a, [add, fun(_From, Count) -> Block(), {reply, ok, Count + 1} end]),
    hook(save, fun(a, Count) -> hook(save, fun(_, _) -> default end), Report(Count), {error, conflict} end),
    Pid ! continue,
    ?assertEqual({Pid, 1}, {next(blocked), next(failed)}),
    Pid ! continue,
    ?assertEqual(lists:duplicate(2, {exit, {save_failed, conflict}}), collect(Calls)),
    ?assertEqual(0, call(a, get)).

each_other_callback_follows_the_save_of_the_calls_before_it() ->
    Table = start_with_table(),
    Report = reporter(stored),
    Check = fun(Count) -> Report({Count, ets:lookup_element(Table, a, 3)}), {noreply, Count} end,
    Continue = fun(_From, Count) -> {reply, Count + 1, Count + 1, {continue, Check}} end,
    Send = fun(_From, Count) -> self() ! Check, {reply, Count + 1, Count + 1} end,
    {Pid, Calls} = line_up(a, [add, Continue, add, Send, add, add, {cast, Check}, add]),
    Pid ! continue,
    ?assertEqual({[1, 2, 3, 4, 5, 6, 7], [{2, 2}, {4, 4}, {6, 6}]}, {collect(Calls), received(stored)}).

a_crash_in_a_batch_keeps_the_calls_before_it() ->
    _ = start_with_table(),
    hook(dump, fun(Count) -> Count + 0 end),
    Delete = {run, fun() -> barrel_p2p_entity:delete(name, a), exit(on_purpose) end},
    Explicit = fun(From, Count) -> gen_server:reply(From, Count + 1), {noreply, Count + 1} end,
    Try = fun(Crash) ->
        ok = call(a, {set, 0}),
        {Pid, Calls} = line_up(a, [add, Explicit, Crash, add, add]),
        Pid ! continue,
        ?assertMatch([1, 2, {exit, _}, 3, 4], collect(Calls))
    end,
    lists:foreach(Try, [crash, {set, not_a_number}, fun(_, _) -> wrong end, Delete]).

a_stop_or_a_deletion_in_a_batch_follows_the_calls_before_it() ->
    _ = start_with_table(),
    Stop = fun(_From, Count) -> {stop, normal, stopped, Count + 10} end,
    Delete = {run, fun() -> barrel_p2p_entity:delete(name, a) end},
    {Pid, Calls} = line_up(a, [add, add, Stop, add, add, Delete, add, add, delete, add]),
    Pid ! continue,
    ?assertEqual([1, 2, stopped, 13, 14, ok, 1, 2, ok, 1], collect(Calls)).

a_failed_save_fails_the_calls_of_its_batch_and_repeats_none() ->
    Table = start_with_table(),
    {Report, Ended} = {reporter(ran), reporter(ended)},
    hook(terminate, fun(_Reason, State) -> Ended(State) end),
    Add = fun(_From, Count) -> Report(Count), {reply, ok, Count + 1} end,
    Try = fun(Cause) ->
        ok = call(a, {set, 0}),
        {Pid, Calls} = line_up(a, [Add, Add, Add, {cast, add}, get]),
        hook(save, fun(a, _) -> hook(save, fun(_, _) -> default end), {error, Cause} end),
        Pid ! continue,
        {Failed, Later} = lists:splitwith(fun(Result) -> Result =:= {exit, {save_failed, Cause}} end, collect(Calls)),
        ?assertMatch([_ | _], Failed),
        ?assertEqual(lists:duplicate(3 - length(Failed), ok) ++ [4 - length(Failed)], Later),
        ?assertEqual({3, [0], lists:last(Later)}, {length(received(ran)), received(ended), ets:lookup_element(Table, a, 3)})
    end,
    lists:foreach(Try, [conflict, unknown, down]),
    ?assertMatch(#{failures := 3, failed_casts := 0}, stats()).

a_state_that_is_too_large_fails_no_earlier_call_of_its_batch() ->
    _ = start_with_table(),
    {Pid, Calls} = line_up(a, lists:duplicate(9, add)),
    hook(save, fun(a, Count) when Count > 5 -> {error, too_large}; (a, _) -> default end),
    Pid ! continue,
    ?assertEqual(lists:seq(1, 5) ++ lists:duplicate(4, {exit, {save_failed, too_large}}), collect(Calls)),
    ?assertEqual(5, call(a, get)).

a_call_that_has_timed_out_is_left_out_of_its_batch() ->
    _ = start_with_table(),
    {Pid, First} = line_up(a, [add]),
    ?assertFails(timeout, barrel_p2p_entity:call(name, a, add, 50)),
    Last = enqueue(a, add),
    ?assertFails(timeout, barrel_p2p_entity:call(name, a, add, 50)),
    Pid ! continue,
    ?assertEqual({[1, 2], 2}, {collect(First ++ Last), call(a, get)}).

a_stop_of_the_entities_finishes_a_batch_and_passes_on_the_other_calls() ->
    Table = start_with_table(),
    Block = blocker(),
    {Pid, Calls} = line_up(a, [add, fun(_From, Count) -> Block(), {reply, Count + 1, Count + 1} end, add, add]),
    Pid ! continue,
    Pid = next(blocked),
    Stop = erpc:send_request(node(), fun stop/0),
    {parent, Partition} = process_info(Pid, parent),
    await(fun() -> test_state:get(barrel_p2p_entity_partition, mode, sys:get_state(Partition)) =/= serving end),
    Pid ! continue,
    _ = erpc:receive_response(Stop),
    start(#{store => {test_entity, Table}}),
    {Begun, Others} = lists:split(2, collect(Calls)),
    ?assertEqual({[1, 2], [3, 4]}, {Begun, lists:sort(Others)}).

%%%===================================================================
%%% Helpers
%%%===================================================================

start(Options) ->
    Defaults = #{name => name, module => test_entity, store => memory, partitions => 1, shutdown => ?WAIT_MS},
    {ok, Host} = barrel_p2p_entity:start_link(maps:merge(Defaults, Options)),
    Host.

start_with_table() ->
    Table = ets:new(store, [public]),
    start(#{store => {test_entity, Table}}),
    Table.

stop() ->
    [ok = gen_server:stop(Host) || #{name := name, pid := Host} <- barrel_p2p_entity_stats:specs()].

call(Key, Request) -> barrel_p2p_entity:call(name, Key, Request, ?WAIT_MS).

cast(Key, Request) -> barrel_p2p_entity:cast(name, Key, Request).

request(Key, Request) -> erpc:send_request(node(), fun() -> call(Key, Request) end).

stats() ->
    [Stats] = barrel_p2p_entity_stats:list(),
    Stats.

findings() ->
    [Id || #{id := Id} <- barrel_p2p_doctor_entities:findings(barrel_p2p_doctor_entities:facts())].

block(Key) ->
    _ = request(Key, {run, blocker()}),
    next(blocked).

%% Returns when the next call to the key is a direct one.
find_partition(Key) ->
    {parent, Partition} = process_info(call(Key, pid), parent),
    _ = sys:get_state(Partition),
    Partition.

block_outside_request(Key, Then) ->
    Block = blocker(),
    _ = find_partition(Key),
    call(Key, pid) ! fun(State) -> Block(), Then(), {noreply, State} end,
    next(blocked).

has_direct_call(Pid) ->
    {messages, Messages} = process_info(Pid, messages),
    lists:keymember(direct, 2, Messages).

%% Queues requests in this order, behind a callback that waits for `continue'. Returns those with a result.
line_up(Key, Requests) ->
    _ = find_partition(Key),
    Pid = block(Key),
    {Pid, lists:flatmap(fun(Request) -> enqueue(Key, Request) end, Requests)}.

enqueue(Key, {cast, Request}) ->
    ok = cast(Key, Request),
    [];
enqueue(Key, delete) ->
    await_queued(fun() -> barrel_p2p_entity:delete(name, Key) end);
enqueue(Key, Request) ->
    await_queued(fun() -> call(Key, Request) end).

await_queued(Send) ->
    #{queued := Before} = stats(),
    Call = erpc:send_request(node(), Send),
    await(fun() -> map_get(queued, stats()) > Before end),
    [Call].

collect(Calls) ->
    lists:map(fun collect_one/1, Calls).

collect_one(Call) ->
    try
        erpc:receive_response(Call, ?WAIT_MS)
    catch
        exit:{exception, {Reason, {barrel_p2p_entity, _, _}}} -> {exit, Reason}
    end.

blocker() ->
    Report = reporter(blocked),
    fun() -> Report(self()), receive continue -> default end end.

reporter(Tag) ->
    Test = self(),
    fun(Value) -> Test ! {Tag, Value}, default end.

received(Tag) ->
    receive
        {Tag, Value} -> [Value | received(Tag)]
    after 0 -> []
    end.

next(Tag) ->
    receive
        {Tag, Value} -> Value
    after ?WAIT_MS -> error({no_message, Tag})
    end.
