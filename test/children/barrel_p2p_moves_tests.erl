%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What becomes of a state and of calls when a child is busy, broken or unusual. A singleton that
%%% resigns on a single node makes a voluntary move to that same node.
-module(barrel_p2p_moves_tests).

-include_lib("eunit/include/eunit.hrl").

-export([init/1, handle_continue/2, handle_call/3, handle_info/2, terminate/2]).

-import(test_groups, [await/1]).

-define(WAIT_MS, 30000).

moves_test_() ->
    Cases = [
        fun a_busy_child_outlasts_its_shutdown_and_keeps_office/0,
        fun the_busy_worker_of_a_supervisor_is_not_killed/0,
        fun a_slow_terminate_is_not_killed_before_it_has_handed_over/0,
        fun an_unanswered_call_blocks_no_other_caller/0,
        fun an_overdue_call_fails_and_the_state_moves/0,
        fun a_state_can_be_taken_in_handle_continue/0,
        fun a_crash_in_handle_continue_is_a_failed_start_that_keeps_the_state/0,
        fun a_start_that_times_out_is_reported_and_keeps_the_state/0,
        fun a_server_without_a_state_may_stay_in_handle_continue/0,
        fun a_worker_takes_over_after_another_one_has_read_the_fence/0,
        fun a_first_child_reports_a_terminate_that_crashes/0,
        fun a_crash_after_an_acknowledged_job_keeps_the_new_state/0,
        fun the_second_process_that_hands_over_is_refused/0,
        fun each_way_to_lose_a_state_is_reported/0,
        fun a_child_that_calls_itself_fails_at_once/0,
        fun an_answered_call_resets_the_delay_and_not_the_failures/0,
        fun a_kept_state_can_be_discarded_and_a_healthy_one_cannot/0,
        fun a_state_that_crashes_its_child_can_be_discarded/0,
        fun a_discard_holds_if_the_runner_gives_up_before_it_reads_it/0,
        fun a_process_without_otp_gets_no_system_message/0,
        fun a_lone_node_drains_and_lists_its_states/0
    ],
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, [{spawn, {timeout, 90, Case}} || Case <- Cases]}.

a_busy_child_outlasts_its_shutdown_and_keeps_office() ->
    _ = start_counter(#{shutdown => 0}),
    1 = call(add),
    Slow = request({run, blocker()}),
    Child = next(blocked),
    Queued = [request(add) || _ <- lists:seq(1, 100)],
    await(fun() -> process_info(Child, message_queue_len) =:= {message_queue_len, 100} end),
    ok = barrel_p2p:resign(name),
    await(fun() -> findings() =:= [moves_stuck] end),
    ?assert(barrel_p2p:is_leader(name)),
    Child ! continue,
    ?assertEqual(lists:seq(2, 101) ++ [done], lists:sort(lists:map(fun erpc:receive_response/1, [Slow | Queued]))),
    await(fun() -> not is_process_alive(Child) end),
    ?assertEqual({101, []}, {call(count), findings()}).

the_busy_worker_of_a_supervisor_is_not_killed() ->
    {Test, Block} = {self(), blocker()},
    _ = start(supervised(#{init => fun(State) -> Test ! {taken, take(State)} end}), #{type => supervisor}),
    0 = next(taken),
    [{1, Worker, _, _}] = call(which_children),
    spawn_link(fun() -> sys:replace_state(Worker, fun({Script, _}) -> {Script, Block()} end, infinity) end),
    Worker = next(blocked),
    ok = barrel_p2p:resign(name),
    await(fun() -> findings() =:= [moves_stuck] end),
    Worker ! continue,
    ?assertEqual(done, next(taken)).

a_slow_terminate_is_not_killed_before_it_has_handed_over() ->
    Hook = fun(terminate, _) -> timer:sleep(200); (init, _) -> ok end,
    _ = start({test_counter, start_link, [Hook, name]}, #{shutdown => 1}),
    1 = call(add),
    ok = barrel_p2p:resign(name),
    ?assertEqual(2, call(add)).

an_unanswered_call_blocks_no_other_caller() ->
    _ = start_counter(#{shutdown => infinity}),
    Child = call(pid),
    Poll = request({defer, blocker()}),
    Waiter = next(blocked),
    ok = barrel_p2p:resign(name),
    ?assertEqual({Child, 1}, {call(pid), call(add)}),
    Waiter ! continue,
    ?assertEqual(done, erpc:receive_response(Poll)),
    await(fun() -> call(pid) =/= Child end),
    ?assertEqual(2, call(add)).

an_overdue_call_fails_and_the_state_moves() ->
    _ = start_counter(#{shutdown => 50}),
    1 = call(add),
    Poll = request({defer, blocker()}),
    Waiter = next(blocked),
    ok = barrel_p2p:resign(name),
    ?assertExit({exception, {shutdown, _}}, erpc:receive_response(Poll)),
    Waiter ! continue,
    ?assertEqual(2, call(add)).

a_state_can_be_taken_in_handle_continue() ->
    keep_state(7),
    _ = start_scripted(#{continue => fun take/1}, #{}),
    ?assertEqual(7, call(count)).

a_crash_in_handle_continue_is_a_failed_start_that_keeps_the_state() ->
    keep_state(7),
    Crash = fun(State) -> exit({shutdown, State}) end,
    Chained = #{continue => fun(State) -> self() ! Crash, State end},
    Scripts = [
        #{continue => Crash},
        #{continue => fun(State) -> Crash(take(State)) end},
        #{init => fun(Placeholder) -> 7 = take(none), Placeholder end, continue => Crash}
    ],
    _ = [
        begin
            #{failed_children := Before} = barrel_p2p_coordination:counts(),
            Broken = start(Start, #{backoff => {1, 20}}),
            await(fun() -> map_get(failed_children, barrel_p2p_coordination:counts()) > Before + 3 end),
            ?assertMatch([#{step := start}], barrel_p2p_child_failures:list()),
            ok = gen_server:stop(Broken)
        end
     || Start <- lists:map(fun scripted/1, [Chained | Scripts]) ++ lists:map(fun supervised/1, Scripts)
    ],
    _ = start_counter(#{}),
    ?assertEqual(7, call(count)).

a_start_that_times_out_is_reported_and_keeps_the_state() ->
    keep_state(7),
    _ = [
        begin
            ok = barrel_p2p_child_failures:forget(barrel_p2p_child_slots:slot({singleton, name}, 0)),
            Hanging = start_scripted(#{Step => fun(_) -> timer:sleep(infinity) end}, #{start_timeout => 20, shutdown => 0}),
            await(fun() -> [Reason || #{reason := Reason} <- barrel_p2p_child_failures:list()] =:= [<<"start_timeout">>] end),
            ok = gen_server:stop(Hanging)
        end
     || Step <- [init, continue]
    ],
    _ = start_counter(#{}),
    ?assertEqual(7, call(count)).

a_server_without_a_state_may_stay_in_handle_continue() ->
    Block = blocker(),
    _ = start_scripted(#{continue => fun(_) -> Block() end}, #{shutdown => 0}),
    First = next(blocked),
    Life = fun() -> barrel_p2p_child_slots:get_life(barrel_p2p_child_slots:slot({singleton, name}, 0)) end,
    await(fun() -> barrel_p2p_child_slot_life:state(Life()) =:= running end),
    ok = barrel_p2p:resign(name),
    ?assertNotEqual(First, next(blocked)).

a_worker_takes_over_after_another_one_has_read_the_fence() ->
    keep_state(7),
    Test = self(),
    Slow = fun(State) -> timer:sleep(100), Test ! {taken, take(State)} end,
    Starts = [scripted(#{init => fun take/1, terminate => fun(_) -> ok end}), scripted(#{continue => Slow})],
    _ = start({supervisor, start_link, [?MODULE, {supervise, Starts}]}, #{}),
    ?assertEqual(7, next(taken)).

a_first_child_reports_a_terminate_that_crashes() ->
    Script = #{init => fun take/1, terminate => fun(_) -> exit(broken) end},
    WithCheckpoint = scripted(Script#{continue => fun barrel_p2p:hand_over/1}),
    _ = [
        begin
            Singleton = start(Start, #{}),
            _ = call(Request),
            ok = gen_server:stop(Singleton)
        end
     || {Start, Request} <- [{supervised(Script), which_children}, {WithCheckpoint, count}]
    ],
    ?assertMatch(#{lost_states := 2}, barrel_p2p_coordination:counts()).

a_crash_after_an_acknowledged_job_keeps_the_new_state() ->
    keep_state(7),
    Job = fun(7) -> ok = barrel_p2p:ack_reminder(key, 1), crash; (crash) -> survived end,
    Crash = fun(crash) -> exit({shutdown, crash}); (State) -> State end,
    _ = start_scripted(#{init => fun(State) -> self() ! Job, self() ! Crash, take(State) end}, #{}),
    await(fun() -> map_get(failed_children, barrel_p2p_coordination:counts()) =:= 1 end),
    ?assertEqual(survived, call(count)).

the_second_process_that_hands_over_is_refused() ->
    Test = self(),
    HandOver = fun(State) -> erpc:call(node(), barrel_p2p, hand_over, [State], ?WAIT_MS) end,
    Both = fun(_) -> Test ! {results, lists:map(HandOver, [first, second])} end,
    _ = start_scripted(#{init => fun take/1, terminate => Both}, #{}),
    0 = call(count),
    ok = barrel_p2p:resign(name),
    ?assertEqual([ok, {error, already_handed_over}], next(results)),
    ?assertEqual({first, [second_state]}, {call(count), losses()}).

each_way_to_lose_a_state_is_reported() ->
    Ways = [
        {no_trap_exit, #{init => fun(State) -> process_flag(trap_exit, false), take(State) end}, 5000},
        {crashed, #{init => fun take/1, terminate => fun(_) -> exit(broken) end}, 5000},
        {killed, #{init => fun take/1, terminate => fun(_) -> timer:sleep(infinity) end}, 0},
        {not_taken, #{}, 5000}
    ],
    _ = [
        begin
            keep_state(7),
            Singleton = start_scripted(Script, #{shutdown => Shutdown}),
            _ = call(count),
            ok = gen_server:stop(Singleton),
            ?assertEqual({[Cause], [states_lost]}, {losses(), findings()})
        end
     || {Cause, Script, Shutdown} <- Ways
    ],
    ?assertMatch(#{lost_states := 4}, barrel_p2p_coordination:counts()).

a_child_that_calls_itself_fails_at_once() ->
    Test = self(),
    CallSelf = fun() -> Test ! {result, try call(add) catch exit:Reason -> {'EXIT', Reason} end} end,
    _ = start({test_counter, start_link, [fun(_, _) -> CallSelf() end, name]}, #{}),
    _ = call({run, CallSelf}),
    ok = barrel_p2p:resign(name),
    _ = [?assertMatch({'EXIT', {calling_self, _}}, next(result)) || _ <- [init, handle_call, terminate]],
    ?assertEqual(0, call(count)).

%% Thirty doubled delays would take days.
an_answered_call_resets_the_delay_and_not_the_failures() ->
    _ = start_counter(#{backoff => {1, 1 bsl 31}}),
    lists:foreach(
        fun(Count) ->
            ?assertEqual(Count, call(add)),
            ?assertExit(_, call(crash))
        end,
        lists:seq(1, 30)
    ),
    ?assertEqual([children_failing], findings()).

a_kept_state_can_be_discarded_and_a_healthy_one_cannot() ->
    keep_state(7),
    ok = barrel_p2p_singleton:discard_state(name),
    _ = start_counter(#{}),
    ?assertEqual(1, call(add)),
    ok = barrel_p2p_singleton:discard_state(name),
    ?assertEqual({2, []}, {call(add), losses()}).

a_state_that_crashes_its_child_can_be_discarded() ->
    keep_state(bad),
    Check = fun(bad) -> exit({shutdown, bad}); (State) -> State end,
    _ = start_scripted(#{init => fun take/1, continue => Check}, #{backoff => {1, 20}}),
    await(fun() -> findings() =:= [children_failing] end),
    ok = barrel_p2p_singleton:discard_state(name),
    ?assertEqual(0, call(count)).

a_discard_holds_if_the_runner_gives_up_before_it_reads_it() ->
    keep_state(bad),
    Test = self(),
    Init = fun(Default) ->
        State = take(Default),
        Test ! {starting, self(), State},
        case State of
            bad -> receive fail -> exit({shutdown, bad}) end;
            _ -> State
        end
    end,
    AwaitStart = fun() -> receive {starting, Pid, State} -> {Pid, State} end end,
    _ = start_scripted(#{init => Init}, #{backoff => {1, 20}}),
    [element(1, AwaitStart()) ! fail || _ <- [first, second]],
    {Third, bad} = AwaitStart(),
    ok = barrel_p2p_singleton:discard_state(name),
    Third ! fail,
    ?assertMatch({_, 0}, AwaitStart()).

a_process_without_otp_gets_no_system_message() ->
    Test = self(),
    Run = fun() ->
        process_flag(trap_exit, true),
        receive {'$gen_call', From, ping} -> gen_server:reply(From, pong) end,
        receive Message -> Test ! {message, Message} end
    end,
    _ = start({erlang, apply, [fun() -> {ok, proc_lib:spawn_link(Run)} end, []]}, #{shutdown => 2000}),
    pong = call(ping),
    ok = barrel_p2p:resign(name),
    ?assertMatch({'EXIT', _, shutdown}, next(message)).

a_lone_node_drains_and_lists_its_states() ->
    _ = start_counter(#{}),
    Child = call(pid),
    ?assertMatch({ok, [#{open := last_state, detail := <<"singleton name">>} | _]}, drain_rows()),
    ?assertEqual(Child, call(pid)),
    ?assertEqual({error, {invalid_option, {discard_state, 1}}}, barrel_p2p:drain(#{discard_state => 1})).

drain_rows() ->
    {Result, Rows} = barrel_p2p_admin_commands:run("drain", [], ?WAIT_MS),
    {Result, lists:reverse(Rows)}.

%%%===================================================================
%%% A child whose callbacks are functions of its state
%%%===================================================================

init({supervise, Starts}) ->
    {ok, {#{}, [#{id => Id, start => Start, shutdown => 2000} || {Id, Start} <- lists:enumerate(Starts)]}};
init(Script) ->
    process_flag(trap_exit, true),
    {ok, run_step(init, {Script, 0}), {continue, start}}.

handle_continue(start, State) ->
    {noreply, run_step(continue, State)}.

handle_call(count, _From, {_, Count} = State) ->
    {reply, Count, State}.

handle_info(Fun, {Script, Count}) ->
    {noreply, {Script, Fun(Count)}}.

terminate(_Reason, {#{terminate := Terminate}, Count}) -> Terminate(Count);
terminate(_Reason, {_, Count}) -> barrel_p2p:hand_over(Count).

run_step(Step, {Script, Count}) ->
    case Script of
        #{Step := Fun} -> {Script, Fun(Count)};
        _ -> {Script, Count}
    end.

take(Default) ->
    maps:get(state, barrel_p2p:take_over(), Default).

%%%===================================================================
%%% Helpers
%%%===================================================================

start(Start, Options) ->
    {ok, Pid} = barrel_p2p_singleton:start_link(Options#{name => name, start => Start}),
    Pid.

start_counter(Options) ->
    start({test_counter, start_link, [fun(_, _) -> ok end, name]}, Options).

start_scripted(Script, Options) ->
    start(scripted(Script), Options).

scripted(Script) ->
    {gen_server, start_link, [?MODULE, Script, []]}.

supervised(Script) ->
    {supervisor, start_link, [?MODULE, {supervise, [scripted(Script)]}]}.

keep_state(State) ->
    Singleton = start_counter(#{}),
    ok = call({set, State}),
    ok = gen_server:stop(Singleton).

call(Request) ->
    barrel_p2p_singleton:call(name, Request, ?WAIT_MS).

request(Request) ->
    erpc:send_request(node(), fun() -> call(Request) end).

blocker() ->
    Test = self(),
    fun() -> Test ! {blocked, self()}, receive continue -> done end end.

losses() ->
    [Cause || #{cause := Cause} <- barrel_p2p_child_losses:list()].

findings() ->
    [Id || #{id := Id} <- barrel_p2p_doctor_placement:findings(barrel_p2p_doctor_placement:facts())].

next(Tag) ->
    receive
        {Tag, Value} -> Value
    after ?WAIT_MS -> error({no_message, Tag})
    end.
