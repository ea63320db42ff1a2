%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Wakes, kept keys and the listing of keys on one node, with {@link test_waking}.
-module(barrel_p2p_entity_wake_tests).

-include_lib("eunit/include/eunit.hrl").

-import(test_groups, [await/1]).
-import(test_entity, [hook/2]).

-define(WAIT_MS, 30000).
-define(HOUR_MS, 3600000).
-define(assertFails(Reason, Call), ?assertExit({Reason, {barrel_p2p_entity, _, _}}, Call)).

each_store_test_() ->
    Cases = [
        fun a_key_without_a_process_wakes_at_its_time/1,
        fun a_wake_outlasts_the_entities/1,
        fun only_the_last_time_of_an_existing_key_counts/1,
        fun a_key_that_is_not_due_is_not_started/1,
        fun a_key_expires_by_deleting_itself/1,
        fun a_state_from_before_the_callback_wakes/1,
        fun init_may_convert_a_state_that_crashes_wake_at/1,
        fun a_test_can_run_a_wake_now/1,
        fun a_kept_key_runs_until_it_is_deleted/1,
        fun keys_from_before_the_option_are_kept/1,
        fun each_key_is_on_one_page/1
    ],
    Stores = [{memory, fun() -> memory end}, {map, fun() -> {map, states} end}, {module, fun test_waking:new_store/0}],
    fixture([{[Name, " "], Case, [NewStore]} || Case <- Cases, {Name, NewStore} <- Stores]).

one_store_test_() ->
    Cases = [
        fun a_failing_wake_is_repeated_and_named/0,
        fun a_time_that_stays_is_repeated_and_named/0,
        fun a_failing_wake_at_is_named_and_fails_no_call/0,
        fun a_periodic_wake_catches_up_without_a_failure/0,
        fun a_wake_follows_a_save_that_seemed_to_fail/0,
        fun a_wake_runs_on_the_current_state_also_with_local_reads/0,
        fun a_poll_finds_the_write_of_another_node/0,
        fun a_backlog_holds_up_no_call_and_a_slow_wake_no_other/0,
        fun a_failed_scan_is_reported_and_repeated/0,
        fun a_kept_key_starts_soon_after_a_request_has_failed/0,
        fun a_kept_key_stops_with_its_lease_and_returns_with_it/0,
        fun missing_callbacks_and_wrong_options_are_named/0,
        fun each_step_has_the_callers_of_its_request/0,
        fun the_callers_of_a_chain_of_casts_are_limited/0
    ],
    fixture([{[], Case, []} || Case <- Cases]).

fixture(Cases) ->
    Stop = fun(Context) ->
        test_entity:unhook(),
        test_groups:stop(Context)
    end,
    Wrap = fun({Prefix, Case, Makers}) ->
        {name, Name} = erlang:fun_info(Case, name),
        {spawn, {timeout, 120, {lists:concat(Prefix ++ [Name]), fun() -> run(Case, Makers) end}}}
    end,
    {foreach, fun test_groups:start/0, Stop, lists:map(Wrap, Cases)}.

run(Case, Makers) ->
    process_flag(trap_exit, true),
    try
        apply(Case, [Make() || Make <- Makers])
    after
        stop()
    end.

%%%===================================================================
%%% Wakes
%%%===================================================================

a_key_without_a_process_wakes_at_its_time(Store) ->
    start(#{store => Store, idle => 1}),
    Time = now_ms() + 300,
    _ = [set(Key, Time, report_and(done)) || Key <- [1, 1.0]],
    [{Time, First}, {Time, Second}] = [next(woken), next(woken)],
    ?assert(min(First, Second) >= Time),
    ?assertEqual([done, done], [call(Key, get) || Key <- [1, 1.0]]),
    ?assertMatch(#{wakes := 2, failures := 0}, stats()).

a_wake_outlasts_the_entities(Store) ->
    start(#{store => Store, idle => 1}),
    Time = now_ms() + 500,
    set(key, Time, report_and(done)),
    stop(),
    await(fun() -> now_ms() > Time end),
    start(#{store => Store}),
    ?assertMatch({Time, _}, next(woken)),
    ?assertEqual(done, call(key, get)).

only_the_last_time_of_an_existing_key_counts(Store) ->
    start(#{store => Store}),
    Soon = now_ms() + 1000,
    set(earlier, Soon + ?HOUR_MS, report_and(done)),
    _ = [set(Key, Soon, report_and(done)) || Key <- [later, cancelled, deleted]],
    set(earlier, Soon + 100, report_and(done)),
    set(later, Soon + 200, report_and(done)),
    ok = call(cancelled, {set, none}),
    ok = barrel_p2p_entity:delete(name, deleted),
    ?assertEqual([Soon + 100, Soon + 200], lists:sort([element(1, next(woken)) || _ <- [1, 2]])),
    ?assertEqual({none, undefined}, {call(cancelled, get), barrel_p2p_entity:whereis(name, deleted)}).

a_key_that_is_not_due_is_not_started(Store) ->
    [Spec] = start(#{store => Store, idle => 1}),
    set(later, now_ms() + ?HOUR_MS, report_and(done)),
    await(fun() -> barrel_p2p_entity:count(name) =:= 0 end),
    hook(init, fun(_Key, _Given) -> exit(not_wanted) end),
    Wake = fun(Key) -> barrel_p2p_entity_request:send(name, Key, {wake, [], if_due}, infinity) end,
    ?assertEqual([{ok, not_due}, {ok, not_due}], lists:map(Wake, [later, missing])),
    ?assertMatch(#{failures := 0, running := 0}, barrel_p2p_entity_stats:read(Spec)),
    ?assertEqual({ok, [later]}, barrel_p2p_entity:stored_keys(name)).

a_key_expires_by_deleting_itself(Store) ->
    start(#{store => Store}),
    set(key, now_ms(), fun(_Time) -> {noreply, barrel_p2p_entity:delete(name, key)} end),
    await(fun() -> map_get(wakes, stats()) =:= 1 end),
    await(fun() -> barrel_p2p_entity:stored_keys(name) =:= {ok, []} end),
    ?assertMatch(#{failures := 0}, stats()).

a_state_from_before_the_callback_wakes(Store) ->
    start(#{store => Store, module => test_entity, idle => 1}),
    Time = now_ms() + 300,
    set(key, Time, report_and(done)),
    stop(),
    start(#{store => Store}),
    {Time, At} = next(woken),
    ?assert(At >= Time).

init_may_convert_a_state_that_crashes_wake_at(Store) ->
    start(#{store => Store, module => test_entity, idle => 1}),
    ok = call(key, {set, old}),
    stop(),
    Time = now_ms() + 300,
    Converted = {at, Time, report_and(done)},
    hook(init, fun(key, {saved, old}) -> {ok, Converted}; (_Key, _Given) -> default end),
    start(#{store => Store, idle => 1}),
    {Time, At} = next(woken),
    ?assert(At >= Time),
    ?assertMatch(#{failures := 0}, stats()).

a_test_can_run_a_wake_now(Store) ->
    start(#{store => Store, idle => 1}),
    set(key, now_ms() + ?HOUR_MS, report_and(done)),
    set(crashes, now_ms() + ?HOUR_MS, fun(_Time) -> exit(on_purpose) end),
    ?assertEqual({ok, done}, {barrel_p2p_entity:wake(name, key), call(key, get)}),
    ?assertEqual([{error, never}, {error, never}], [barrel_p2p_entity:wake(name, Key) || Key <- [key, missing]]),
    ?assertFails(on_purpose, barrel_p2p_entity:wake(name, crashes)),
    ?assertEqual([crashes, key], list_keys()).

a_failing_wake_is_repeated_and_named() ->
    start(#{}),
    set(key, now_ms(), fun(_Time) -> exit(on_purpose) end),
    %% calls that succeed do not hide it
    await(fun() -> is_tuple(call(key, get)) andalso findings() =:= [entities_failing] end),
    ?assertMatch(#{failing := 1, failing_keys := [#{key := key, step := wake, reason := <<"on_purpose">>}]}, stats()),
    set(key, now_ms(), report_and(done)),
    _ = next(woken),
    ?assertEqual([], findings()).

a_time_that_stays_is_repeated_and_named() ->
    start(#{}),
    Report = reporter(woken),
    set(key, 1000, fun Stay(Time) -> Report(now_ms()), {noreply, {at, Time, Stay}} end),
    [First, _, _, Fourth] = [next(woken) || _ <- lists:seq(1, 4)],
    ?assert(Fourth - First >= 100 + 200 + 400),
    ?assertMatch(#{failing_keys := [#{key := key, reason := <<"time_stays_in_past">>}]}, stats()),
    ok = barrel_p2p_entity:delete(name, key),
    await(fun() -> findings() =:= [] end).

a_failing_wake_at_is_named_and_fails_no_call() ->
    start(#{}),
    Pid = call(crashes, pid),
    ok = call(crashes, {set, old}),
    set(microseconds, os:system_time(microsecond), report_and(done)),
    await(fun() -> map_get(failing, stats()) =:= 2 end),
    ?assertEqual({old, Pid}, {call(crashes, get), call(crashes, pid)}),
    ?assertFails({wake_at_failed, {bad_return_value, _, _}}, barrel_p2p_entity:wake(name, microseconds)).

a_periodic_wake_catches_up_without_a_failure() ->
    start(#{}),
    Last = now_ms(),
    Step = fun
        Step(Time) when Time < Last -> {noreply, {at, Time + 1000, Step}};
        Step(_Time) -> {noreply, done}
    end,
    set(key, Last - 100000, Step),
    await(fun() -> map_get(wakes, stats()) =:= 101 end),
    ?assertMatch(#{failures := 0, late_ms := Ms} when Ms >= 100000, stats()).

%% No poll finds this time, because the store says that the save has failed and lists nothing.
a_wake_follows_a_save_that_seemed_to_fail() ->
    {_, {Rows, Times}} = Store = test_waking:new_store(),
    start(#{store => Store, idle => 1}),
    Commit = fun(Key, Saved) ->
        hook(save, fun(_, _) -> default end),
        true = ets:insert(Times, {lost, never}),
        true = ets:insert(Rows, {Key, lost, Saved}),
        {error, closed}
    end,
    hook(save, Commit),
    ?assertFails({save_failed, closed}, set(key, now_ms() + 200, report_and(done))),
    _ = next(woken).

a_wake_runs_on_the_current_state_also_with_local_reads() ->
    {_, Tables} = Store = test_waking:new_store(),
    start(#{store => Store, reads => local}),
    set(key, now_ms() + ?HOUR_MS, fun(_Time) -> exit(runs_twice) end),
    {ok, _, Version} = test_waking:load(Tables, key),
    {ok, _} = test_waking:save(Tables, key, done, Version, never),
    ?assertEqual({{error, never}, done}, {barrel_p2p_entity:wake(name, key), call(key, get)}).

a_poll_finds_the_write_of_another_node() ->
    {_, Tables} = Store = test_waking:new_store(),
    start(#{store => Store}),
    0 = call(other, get),
    Time = now_ms(),
    {ok, _} = test_waking:save(Tables, key, {at, Time, report_and(done)}, undefined, Time),
    ?assertMatch({Time, _}, next(woken)).

a_backlog_holds_up_no_call_and_a_slow_wake_no_other() ->
    {_, Tables} = Store = test_waking:new_store(),
    Report = reporter(blocked),
    Block = fun(_Time) -> Report(self()), receive continue -> {noreply, done} end end,
    Keys = lists:seq(1, 150),
    _ = [{ok, _} = test_waking:save(Tables, Key, {at, Key, Block}, undefined, Key) || Key <- Keys],
    start(#{store => Store}),
    First = next(blocked),
    ?assertEqual(1, call(other, add)),
    Blocked = [First | [next(blocked) || _ <- tl(Keys)]],
    _ = [Pid ! continue || Pid <- Blocked],
    await(fun() -> map_get(wakes, stats()) =:= length(Keys) end).

a_failed_scan_is_reported_and_repeated() ->
    {Module, {Rows, _}} = test_waking:new_store(),
    Time = now_ms(),
    true = ets:insert(Rows, {key, version, {at, Time, report_and(done)}}),
    %% the store crashes at a row without a state
    true = ets:insert(Rows, {broken, version}),
    start(#{store => {Module, {Rows, ets:new(times, [public])}}}),
    await(fun() -> findings() =:= [entity_store_fails] end),
    true = ets:delete(Rows, broken),
    ?assertMatch({Time, _}, next(woken)).

%%%===================================================================
%%% Kept keys
%%%===================================================================

a_kept_key_runs_until_it_is_deleted(Store) ->
    Report = reporter(started),
    hook(init, fun(Key, Given) -> Report({Key, Given}) end),
    start(#{store => Store, keep_running => true}),
    ?assertEqual({1, {key, new}}, {call(key, add), next(started)}),
    ?assertFails(on_purpose, call(key, crash)),
    ?assertEqual({key, {saved, 1}}, next(started)),
    ok = call(key, fun(_From, Count) -> {stop, normal, ok, Count + 1} end),
    ?assertEqual({key, {saved, 2}}, next(started)),
    stop(),
    start(#{store => Store, keep_running => true}),
    ?assertEqual({key, {saved, 2}}, next(started)),
    ?assertEqual({1, {itself, new}}, {call(itself, add), next(started)}),
    ?assertMatch(#{kept := 2}, stats()),
    ok = barrel_p2p_entity:delete(name, key),
    ok = call(itself, {run, fun() -> barrel_p2p_entity:delete(name, itself) end}),
    await(fun() -> map_get(kept, stats()) =:= 0 end),
    stop(),
    start(#{store => Store, keep_running => true}),
    ?assertEqual({1, {last, new}, [last]}, {call(last, add), next(started), list_keys()}).

keys_from_before_the_option_are_kept(Store) ->
    start(#{store => Store, idle => 1}),
    _ = [1 = call(Key, add) || Key <- lists:seq(1, 20)],
    await(fun() -> barrel_p2p_entity:count(name) =:= 0 end),
    stop(),
    start(#{store => Store, keep_running => true, module => test_entity}),
    await(fun() -> barrel_p2p_entity:count(name) =:= 20 end).

a_kept_key_starts_soon_after_a_request_has_failed() ->
    {_, Tables} = Store = test_waking:new_store(),
    [Spec] = start(#{store => Store, keep_running => true}),
    hook(load, fun(_Key) -> {error, down} end),
    ?assertFails({start_failed, {load_failed, down}}, call(key, get)),
    test_entity:unhook(),
    {ok, _} = test_waking:save(Tables, key, 1, undefined, never),
    ok = barrel_p2p_entity_partition_client:keep_keys([key], Spec),
    await(fun() -> barrel_p2p_entity:count(name) =:= 1 end).

a_kept_key_stops_with_its_lease_and_returns_with_it() ->
    Report = reporter(stopped),
    hook(terminate, fun(Reason, _State) -> Report(Reason) end),
    start(#{keep_running => true}),
    1 = call(idle, add),
    Busy = call(busy, pid),
    Monitor = erlang:monitor(process, Busy),
    ok = barrel_p2p_entity:cast(name, busy, fun(_State) -> timer:sleep(infinity) end),
    ok = sys:suspend(barrel_p2p_grantor),
    ?assertEqual(shutdown, next(stopped)),
    ?assertEqual(killed, receive {'DOWN', Monitor, process, Busy, Reason} -> Reason end),
    ?assertFails(timeout, barrel_p2p_entity:call(name, new, add, 10)),
    await(fun() -> maps:with([running, queued], stats()) =:= #{running => 0, queued => 0} end),
    ok = sys:resume(barrel_p2p_grantor),
    await(fun() -> barrel_p2p_entity:count(name) =:= 2 end),
    ?assertEqual(1, call(idle, get)).

missing_callbacks_and_wrong_options_are_named() ->
    Start = fun(Options) ->
        barrel_p2p_entity:start_link(maps:merge(#{name => name, module => test_entity, store => memory}, Options))
    end,
    Plain = {test_entity, ets:new(rows, [public])},
    ?assertEqual({error, {missing_callback, {test_entity, save, 5}}}, Start(#{module => test_waking, store => Plain})),
    NoKeys = {error, {missing_callback, {test_entity, list_keys, 3}}},
    ?assertEqual(NoKeys, Start(#{keep_running => true, store => Plain})),
    ?assertEqual({error, {invalid_option, {idle, 1}}}, Start(#{keep_running => true, idle => 1})),
    ?assertEqual({error, {invalid_option, {quorum, majority}}}, Start(#{quorum => majority})),
    ?assertEqual({error, {invalid_option, {keep_running, yes}}}, Start(#{keep_running => yes})),
    {ok, _} = Start(#{store => Plain}),
    ?assertEqual({NoKeys, {error, never}}, {barrel_p2p_entity:stored_keys(name), barrel_p2p_entity:wake(name, key)}),
    ?assertEqual({error, {invalid_option, {limit, 0}}}, barrel_p2p_entity:stored_keys(name, [{limit, 0}])).

%%%===================================================================
%%% Listing and callers
%%%===================================================================

each_key_is_on_one_page(Store) ->
    start(#{store => Store, idle => 1, partitions => 3}),
    Keys = [1.0, #{a => 1}, <<"b">> | lists:seq(1, 30)],
    _ = [1 = call(Key, add) || Key <- [deleted | Keys]],
    ok = barrel_p2p_entity:delete(name, deleted),
    Pages = list_pages(#{limit => 4}),
    ?assertEqual(4, lists:max(lists:map(fun length/1, Pages))),
    ?assertEqual({[], []}, {lists:append(Pages) -- Keys, Keys -- lists:append(Pages)}).

list_pages(Options) ->
    case barrel_p2p_entity:stored_keys(name, Options) of
        {ok, Keys, done} -> [Keys];
        {ok, Keys, Cursor} -> [Keys | list_pages(Options#{cursor => Cursor})]
    end.

each_step_has_the_callers_of_its_request() ->
    Report = reporter(step),
    Note = fun(Step) -> Report({Step, get('$callers')}) end,
    hook(load, fun(_Key) -> Note(load) end),
    hook(save, fun(_Key, _Saved) -> Note(save) end),
    start(#{store => {test_entity, ets:new(rows, [public])}, module => test_entity, reads => local}),
    Change = fun(Count) -> Note(callback), Count + 1 end,
    Call = fun() -> call(key, fun(_From, Count) -> {reply, ok, Change(Count)} end) end,
    Cast = fun() -> barrel_p2p_entity:cast(name, key, fun(Count) -> {noreply, Change(Count)} end) end,
    Delete = fun() -> barrel_p2p_entity:delete(name, key) end,
    Test = self(),
    Check = fun({Request, Steps}) ->
        Task = spawn_link(fun() -> put('$callers', [Test]), ok = Request() end),
        ?assertEqual([{Step, [Task, Test]} || Step <- Steps], [next(step) || _ <- Steps])
    end,
    First = [load, callback, save],
    lists:foreach(Check, [{Call, First}, {Call, tl(First)}, {Cast, tl(First)}, {Delete, [load]}, {Cast, First}]).

the_callers_of_a_chain_of_casts_are_limited() ->
    start(#{module => test_entity}),
    Report = reporter(callers),
    Step = fun
        Step(100) -> {noreply, Report(get('$callers'))};
        Step(Count) -> barrel_p2p_entity:cast(name, key, Step), {noreply, Count + 1}
    end,
    ok = barrel_p2p_entity:cast(name, key, Step),
    Callers = next(callers),
    ?assertEqual({32, self()}, {length(Callers), lists:last(Callers)}).

%%%===================================================================
%%% Helpers
%%%===================================================================

start(Options) ->
    Defaults = #{name => name, module => test_waking, store => memory, partitions => 2},
    {ok, _Host} = barrel_p2p_entity:start_link(maps:merge(Defaults, Options)),
    barrel_p2p_entity_stats:specs().

stop() ->
    [ok = gen_server:stop(Host) || #{pid := Host} <- barrel_p2p_entity_stats:specs()].

call(Key, Request) -> barrel_p2p_entity:call(name, Key, Request, ?WAIT_MS).

set(Key, Time, OnWake) -> ok = call(Key, {set, {at, Time, OnWake}}).

list_keys() ->
    {ok, Keys} = barrel_p2p_entity:stored_keys(name),
    lists:sort(Keys).

stats() ->
    [Stats] = barrel_p2p_entity_stats:list(),
    Stats.

findings() ->
    [Id || #{id := Id} <- barrel_p2p_doctor_entities:findings(barrel_p2p_doctor_entities:facts())].

now_ms() -> barrel_p2p_clock:now(millisecond).

report_and(State) ->
    Report = reporter(woken),
    fun(Time) -> Report({Time, now_ms()}), {noreply, State} end.

reporter(Tag) ->
    Test = self(),
    fun(Value) -> Test ! {Tag, Value}, default end.

next(Tag) ->
    receive
        {Tag, Value} -> Value
    after ?WAIT_MS -> error({no_message, Tag})
    end.
