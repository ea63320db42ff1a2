%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The end of the lease of a singleton, on a single node. A suspended grantor stands for a netsplit.
-module(barrel_p2p_singleton_lease_tests).

-include_lib("eunit/include/eunit.hrl").

%% The children
-export([start_server/2, start_supervisor/1, hang_in_start/1]).
-export([init/1, handle_call/3, handle_cast/2, terminate/2]).

-import(test_groups, [await/1]).

-define(WAIT_MS, 30000).
%% The voters grant a name again this long after the last request.
-define(GRANT_MS, 10000).

lease_test_() ->
    Cases = [
        fun no_process_of_a_child_outlasts_the_lease/0,
        fun a_child_that_stops_slowly_keeps_its_lease/0,
        fun after_a_pause_a_busy_child_is_killed_and_starts_only_with_a_new_lease/0,
        fun after_a_pause_no_reply_is_returned/0,
        fun the_only_member_keeps_its_busy_child_through_a_pause/0,
        fun an_idle_child_may_stop_in_order_after_a_pause/0
    ],
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, [{spawn, {timeout, 60, Case}} || Case <- Cases]}.

no_process_of_a_child_outlasts_the_lease() ->
    process_flag(trap_exit, true),
    Test = self(),
    Hanging = {?MODULE, start_server, [Test, hang]},
    Starts = [
        {in_call, {?MODULE, start_server, [Test, return]}},
        {in_terminate, Hanging},
        {in_start, {?MODULE, hang_in_start, [Test]}},
        {in_worker, {?MODULE, start_supervisor, [Test]}},
        {killed, Hanging},
        {stopped, Hanging}
    ],
    Started = maps:from_list([{Name, start_singleton(Name, Start)} || {Name, Start} <- Starts]),
    #{killed := {Killed, _}, stopped := {Stopped, _}} = Started,
    _ = begin_call(in_call),
    true = exit(Killed, kill),
    true = exit(Stopped, shutdown),
    add_member(),
    ok = sys:suspend(barrel_p2p_grantor),
    Deadline = barrel_p2p_time:deadline(?GRANT_MS),
    Ends = maps:map(fun(_Name, {_Singleton, Pid}) -> await_exit(Pid, Deadline) end, Started),
    ok = sys:resume(barrel_p2p_grantor),
    ?assertEqual(maps:from_keys(maps:keys(Started), exited), Ends).

a_child_that_stops_slowly_keeps_its_lease() ->
    process_flag(trap_exit, true),
    {Singleton, Child} = start_singleton(name, {?MODULE, start_server, [self(), hang]}),
    true = exit(Singleton, kill),
    await(fun() -> not barrel_p2p:is_leader(name) end),
    _ = [await_renewal(name) || _ <- [first, second, third]],
    true = exit(Child, kill).

after_a_pause_a_busy_child_is_killed_and_starts_only_with_a_new_lease() ->
    {Singleton, Child} = start_singleton(name, {?MODULE, start_server, [self(), return]}),
    Call = begin_call(name),
    add_member(),
    Guard = feign_pause(Singleton),
    ?assertEqual(exited, await_exit(Child, barrel_p2p_time:deadline(?WAIT_MS))),
    ?assertMatch({killed, _}, receive_exit(Call)),
    ?assert(barrel_p2p_singleton_guard:may_have_successor(Guard)),
    Restart = await_start_timer(none),
    _ = await_start_timer(Restart),
    ?assertEqual(none, receive {started, Early} -> Early after 0 -> none end),
    ok = sys:resume(test_state:get(barrel_p2p_singleton, candidacy, sys:get_state(Singleton))),
    _ = receive_started(),
    ?assertNot(barrel_p2p_singleton_guard:may_have_successor(Guard)).

%% The child answers before the guard has its next turn.
after_a_pause_no_reply_is_returned() ->
    {Singleton, Child} = start_singleton(name, {?MODULE, start_server, [self(), return]}),
    Call = begin_call(name),
    {Guard, Succession} = test_state:get(barrel_p2p_singleton, guard, sys:get_state(Singleton)),
    true = erlang:suspend_process(Guard),
    ok = atomics:put(Succession, 1, barrel_p2p_time:now_ms()),
    Child ! finish,
    ?assertMatch({lease_expired, _}, receive_exit(Call)),
    true = erlang:resume_process(Guard).

the_only_member_keeps_its_busy_child_through_a_pause() ->
    {Singleton, Child} = start_singleton(name, {?MODULE, start_server, [self(), return]}),
    Call = begin_call(name),
    _ = feign_pause(Singleton),
    Child ! finish,
    ?assertEqual({returned, done}, receive_exit(Call)).

an_idle_child_may_stop_in_order_after_a_pause() ->
    {Singleton, Child} = start_singleton(name, {?MODULE, start_server, [self(), return]}),
    Monitor = erlang:monitor(process, Child),
    add_member(),
    _ = feign_pause(Singleton),
    ok = gen_server:stop(Singleton),
    ?assertEqual(shutdown, receive {'DOWN', Monitor, process, _, Reason} -> Reason end).

%%%===================================================================
%%% Helpers
%%%===================================================================

start_singleton(Name, Start) ->
    {ok, Singleton} = barrel_p2p_singleton:start_link(#{name => Name, start => Start, shutdown => infinity}),
    {Singleton, receive_started()}.

receive_started() ->
    receive
        {started, Pid} -> Pid
    after ?WAIT_MS -> error(no_child)
    end.

%% Returns when the child has the call.
begin_call(Name) ->
    Test = self(),
    Call = fun() -> exit({returned, barrel_p2p_singleton:call(Name, {work, Test}, ?WAIT_MS)}) end,
    {_Pid, Monitor} = spawn_monitor(Call),
    receive
        working -> Monitor
    after ?WAIT_MS -> error(no_call)
    end.

receive_exit(Monitor) ->
    receive
        {'DOWN', Monitor, process, _, Reason} -> Reason
    end.

await_exit(Pid, Deadline) ->
    Monitor = erlang:monitor(process, Pid),
    receive
        {'DOWN', Monitor, process, _, _} -> exited
    after barrel_p2p_time:time_left(Deadline) -> running
    end.

%% Returns when all leases have been renewed beside this member, which may therefore be a successor.
add_member() ->
    Member = #{key => <<0:256>>, addresses => [], incarnation => 1, hidden => false, status => unreachable},
    _ = barrel_p2p_directory:put(b@h, Member),
    [await_renewal(Name) || #{name := {ok, Name}} <- barrel_p2p_leader:list()].

await_renewal(Name) ->
    {ok, Key} = barrel_p2p_leader_candidates:key(Name),
    ReadExpiry = fun() -> ets:lookup_element(barrel_p2p_leader_candidates, {own, Key}, 4) end,
    Before = ReadExpiry(),
    await(fun() -> ReadExpiry() > Before end).

%% Returns the next timer with which the runner delays a start.
await_start_timer(Earlier) ->
    #{pid := Runner} = barrel_p2p_child_slots:get_runner(barrel_p2p_child_slots:slot({singleton, name}, 0)),
    Read = fun() -> test_state:get(barrel_p2p_child_runner, timer, sys:get_state(Runner)) end,
    IsNext = fun
        ({start, _} = Timer) -> Timer =/= Earlier;
        (_None) -> false
    end,
    await(fun() -> IsNext(Read()) end),
    Read().

%% The guard finds that the lease has ended a minute ago, and the candidacy has not run since.
feign_pause(Singleton) ->
    State = sys:get_state(Singleton),
    ok = sys:suspend(test_state:get(barrel_p2p_singleton, candidacy, State)),
    Guard = test_state:get(barrel_p2p_singleton, guard, State),
    Pid = barrel_p2p_singleton_guard:pid(Guard),
    Pid ! {barrel_p2p_lease, barrel_p2p_time:now_ms() - 60000},
    Idle = [{message_queue_len, 0}, {status, waiting}],
    await(fun() -> process_info(Pid, [message_queue_len, status]) =:= Idle end),
    Guard.

%%%===================================================================
%%% The children
%%%===================================================================

start_server(Test, AtStop) ->
    gen_server:start_link(?MODULE, {server, Test, AtStop}, []).

start_supervisor(Test) ->
    supervisor:start_link(?MODULE, {supervisor, Test}).

hang_in_start(Test) ->
    Test ! {started, self()},
    timer:sleep(infinity).

init({server, Test, AtStop}) ->
    process_flag(trap_exit, true),
    Test ! {started, self()},
    {ok, AtStop};
init({supervisor, Test}) ->
    {ok, {#{}, [#{id => worker, start => {?MODULE, start_server, [Test, hang]}, shutdown => infinity}]}}.

handle_call({work, Test}, _From, AtStop) ->
    Test ! working,
    receive
        finish -> {reply, done, AtStop}
    end.

handle_cast(_Message, AtStop) ->
    {noreply, AtStop}.

terminate(_Reason, return) -> ok;
terminate(_Reason, hang) -> timer:sleep(infinity).
