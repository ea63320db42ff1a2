%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Leadership and singletons on a single node. The tests supply the candidates of other nodes.
-module(barrel_p2p_leader_tests).

-include_lib("eunit/include/eunit.hrl").

%% The start functions of children
-export([start_child/1, start_answering/1]).

-import(test_groups, [remote_pid/2, report/1, await/1, kill/1]).

-define(SPACE, barrel_p2p_entries:space(leaders, <<>>)).
-define(WAIT_MS, 30000).

leader_test_() ->
    Cases = [
        fun each_term_has_a_higher_fence_and_few_are_stored/0,
        fun a_node_has_one_candidate_for_a_name/0,
        fun a_restarted_candidate_leads_at_once/0,
        fun bad_input_is_refused/0,
        fun a_follower_is_elected_above_the_fence_of_its_predecessor/0,
        fun a_higher_priority_revokes_the_leader/0,
        fun the_survivor_of_two_leaders_gets_a_higher_fence/0,
        fun a_predecessor_that_does_not_stop_is_replaced/0,
        fun a_leader_with_the_fence_of_another_gets_a_higher_one/0,
        fun an_older_candidate_that_hangs_in_its_stop_is_replaced/0,
        fun a_blocked_logger_does_not_delay_the_revocation/0,
        fun a_late_release_does_not_end_the_next_lease/0,
        fun the_own_grant_does_not_depend_on_the_name_of_the_node/0,
        fun a_malformed_request_takes_no_lease/0,
        fun malformed_entries_and_requests_are_ignored/0,
        fun leaders_are_revoked_when_the_candidates_process_crashes/0,
        fun a_singleton_stops_its_child_before_it_hands_over/0,
        fun a_resigned_singleton_is_a_candidate_until_its_child_has_stopped/0,
        fun a_singleton_may_resign_while_its_child_stops/0,
        fun a_killed_singleton_is_a_candidate_until_its_child_has_stopped/0,
        fun a_restarted_singleton_waits_for_its_former_child/0,
        fun a_singleton_restarts_its_child_and_then_gives_up/0,
        fun a_singleton_waits_for_a_name_of_another_node/0,
        fun bad_options_of_a_singleton_are_refused/0
    ],
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, [{spawn, {timeout, 60, Case}} || Case <- Cases]}.

without_the_application_there_is_no_leader_test() ->
    ?assertEqual({error, not_started}, barrel_p2p:lead(name)),
    ?assertEqual({ok, false, {error, no_leader}}, {barrel_p2p:resign(name), barrel_p2p:is_leader(name), barrel_p2p:leader(name)}).

each_term_has_a_higher_fence_and_few_are_stored() ->
    Fences = [
        begin
            {ok, {leader, Fence}} = barrel_p2p:lead(name),
            ?assertEqual({{ok, Fence}, {ok, node(), self()}}, {barrel_p2p:fence(name), barrel_p2p:leader(name)}),
            ok = barrel_p2p:resign(name),
            ?assertEqual({{error, not_leader}, {error, no_leader}}, {barrel_p2p:fence(name), barrel_p2p:leader(name)}),
            Fence
        end
     || _ <- lists:seq(1, 100)
    ],
    ?assertEqual(lists:usort(Fences), Fences),
    await(fun() -> length(barrel_p2p:map_keys(barrel_p2p_fences)) =< 32 end),
    ?assertEqual(lists:last(Fences), lists:max(barrel_p2p:map_keys(barrel_p2p_fences))),
    ?assertEqual({messages, []}, process_info(self(), messages)).

a_node_has_one_candidate_for_a_name() ->
    {ok, {leader, Fence}} = barrel_p2p:lead(1),
    ?assertEqual({error, already_candidate}, barrel_p2p:lead(1)),
    ?assertEqual({error, already_candidate}, erpc:call(node(), fun() -> barrel_p2p:lead(1) end, ?WAIT_MS)),
    ?assertEqual({ok, Fence}, barrel_p2p:fence(1)),
    ?assertMatch({ok, {leader, _}}, barrel_p2p:lead(1.0)).

a_restarted_candidate_leads_at_once() ->
    _ = [?assertMatch({ok, {leader, _}}, erpc:call(node(), fun() -> barrel_p2p:lead(name) end, ?WAIT_MS)) || _ <- lists:seq(1, 200)],
    await(fun() -> barrel_p2p_leader:list() =:= [] andalso supervisor:which_children(barrel_p2p_candidacy_sup) =:= [] end).

bad_input_is_refused() ->
    Invalid = [{quorum, 0}, {quorum, all}, {priority, 1.5}, {priority, 1 bsl 64}, {stop_ms, 1}],
    _ = [?assertEqual({error, {invalid_option, Option}}, barrel_p2p:lead(name, maps:from_list([Option]))) || Option <- Invalid],
    ?assertEqual({error, {invalid_option, [quorum]}}, barrel_p2p:lead(name, [quorum])),
    _ = [?assertEqual({error, too_large}, barrel_p2p:lead(<<0:Size/unit:8>>)) || Size <- [61000, 10000000]],
    ?assertEqual({ok, false}, {barrel_p2p:resign(<<0:61000/unit:8>>), barrel_p2p:is_leader(<<0:61000/unit:8>>)}),
    ?assertMatch({ok, {leader, _}}, barrel_p2p:lead(<<0:(59 * 1024 - 6)/unit:8>>)).

a_follower_is_elected_above_the_fence_of_its_predecessor() ->
    InAnHour = barrel_p2p_hlc:pack({hlc, os:system_time(millisecond) + 3600000, 0}),
    publish(#{status => leading, fence => InAnHour, since => os:system_time(microsecond) + 3600000000}),
    ?assertEqual({ok, follower}, barrel_p2p:lead(name)),
    ?assertEqual({ok, b@h, remote_pid(b@h, 1)}, barrel_p2p:leader(name)),
    %% as when its node is unreachable, so the fence is known from nothing else
    report([test_groups:entry_down(?SPACE, b@h, 1)]),
    ?assertEqual({elected, InAnHour + 1}, event()).

a_higher_priority_revokes_the_leader() ->
    {ok, {leader, _}} = barrel_p2p:lead(name),
    publish(#{since => 0}),
    publish(#{priority => 1}),
    ?assertEqual({revoked, false}, {event(), barrel_p2p:is_leader(name)}),
    publish(#{priority => 1, draining => true}),
    ?assertMatch({elected, _}, event()).

the_survivor_of_two_leaders_gets_a_higher_fence() ->
    {ok, {leader, Own}} = barrel_p2p:lead(name),
    Other = Own + (1 bsl 40),
    publish(#{status => leading, fence => Other}),
    ?assertEqual({elected, Other + 1}, event()),
    publish(#{status => leading, fence => Other, since => 0}),
    ?assertEqual(revoked, event()).

a_predecessor_that_does_not_stop_is_replaced() ->
    publish(#{status => leading}),
    ?assertEqual({ok, follower}, barrel_p2p:lead(name, #{priority => 1})),
    ?assertMatch({elected, _}, event()),
    ?assertMatch(#{forced_elections := 1, elections := 1}, barrel_p2p_coordination:counts()).

a_leader_with_the_fence_of_another_gets_a_higher_one() ->
    {ok, {leader, Fence}} = barrel_p2p:lead(name),
    publish(#{status => leading, fence => Fence}),
    ?assertMatch({elected, Higher} when Higher > Fence, event()).

an_older_candidate_that_hangs_in_its_stop_is_replaced() ->
    publish(#{status => stopping, since => 0, priority => 1}),
    ?assertEqual({ok, follower}, barrel_p2p:lead(name)),
    ?assertMatch({elected, _}, event()),
    publish(#{status => stopping, since => 1, priority => 1}),
    _ = sys:get_state(candidacy()),
    ?assert(barrel_p2p:is_leader(name)),
    publish(#{priority => 1}),
    ?assertEqual(revoked, event()).

a_blocked_logger_does_not_delay_the_revocation() ->
    {ok, {leader, _}} = barrel_p2p:lead(name),
    {Test, Candidacy} = {self(), candidacy()},
    Block = fun
        (_Event, _) when self() =:= Candidacy -> Test ! blocked, receive continue -> stop end;
        (_Event, _) -> ignore
    end,
    Levels = logger:get_module_level(barrel_p2p_log),
    ok = logger:add_primary_filter(?MODULE, {Block, none}),
    ok = logger:set_module_level(barrel_p2p_log, info),
    try
        publish(#{priority => 1}),
        receive blocked -> ?assertEqual({messages, [{barrel_p2p_leader, name, revoked}]}, process_info(self(), messages)) end
    after
        ok = logger:unset_module_level(barrel_p2p_log),
        _ = [logger:set_module_level(Module, Level) || {Module, Level} <- Levels],
        ok = logger:remove_primary_filter(?MODULE),
        Candidacy ! continue
    end.

a_late_release_does_not_end_the_next_lease() ->
    end_silent_start(),
    ok = barrel_p2p_grantor:request(<<"name">>, {2, renew, 0}),
    ?assertMatch([_], grants()),
    ok = barrel_p2p_grantor:release(<<"name">>, 1),
    ?assertEqual([], request_as_other(<<"name">>)),
    ok = barrel_p2p_grantor:release(<<"name">>, 2),
    ?assertMatch([_], request_as_other(<<"name">>)).

the_own_grant_does_not_depend_on_the_name_of_the_node() ->
    end_silent_start(),
    ok = barrel_p2p_grantor:request(<<"name">>, {1, renew, 0}),
    ?assertEqual([{local, {1, renew, 0}, 0}], grants()),
    {ok, follower} = barrel_p2p:lead(name, #{quorum => 1}),
    ?assertMatch({elected, _}, event()).

a_malformed_request_takes_no_lease() ->
    end_silent_start(),
    _ = [barrel_p2p_grantor:request(<<"name">>, Request) || Request <- [{1, other, 0}, {1, {store, -1}, 0}, {one, renew, 0}]],
    ?assertEqual([], grants()),
    ?assertMatch([_], request_as_other(<<"name">>)).

malformed_entries_and_requests_are_ignored() ->
    {ok, {leader, _}} = barrel_p2p:lead(name),
    Before = barrel_p2p_leader:list(),
    Invalid = [{pid, self()}, {pid, none}, {fence, 1 bsl 70}, {since, -1}, {status, king}, {stop_ms, 1 bsl 70}, {quorum, 0}, {draining, 1}],
    _ = [publish(#{priority => 9, Key => Value}) || {Key, Value} <- Invalid],
    report([test_groups:entry_up(?SPACE, b@h, Id, Value) || {Id, Value} <- [{2, <<"text">>}, {3, term_to_binary({1, 2})}]]),
    Grantor = whereis(barrel_p2p_grantor),
    _ = [Grantor ! Message || Message <- [{request, 1, 2, 3}, {request, <<>>, self(), {1, {store, x}, 3}}, {release, 1, 2, x}, other]],
    _ = [sys:get_state(Server) || Server <- [barrel_p2p_candidates, Grantor]],
    ?assertEqual(Before, barrel_p2p_leader:list()).

leaders_are_revoked_when_the_candidates_process_crashes() ->
    {ok, {leader, _}} = barrel_p2p:lead(name),
    kill(whereis(barrel_p2p_candidates)),
    ?assertEqual(revoked, event()),
    await(fun() -> element(1, barrel_p2p:lead(name)) =:= ok end).

a_singleton_stops_its_child_before_it_hands_over() ->
    Singleton = start_singleton(self(), []),
    Child = started(),
    await(fun() -> barrel_p2p_singleton:whereis(name) =:= Child end),
    publish(#{priority => 1}),
    receive {stopping, Child} -> await(fun() -> own_status() =:= stopping end) end,
    Child ! finish,
    await(fun() -> own_status() =:= waiting end),
    ?assertEqual(undefined, barrel_p2p_singleton:whereis(name)),
    report([test_groups:entry_down(?SPACE, b@h, 1)]),
    Second = started(),
    Second ! finish,
    ok = gen_server:stop(Singleton),
    ?assertNot(is_process_alive(Second)).

a_resigned_singleton_is_a_candidate_until_its_child_has_stopped() ->
    assert_lease_is_held_until_the_child_has_stopped(fun(_Singleton) -> ok = barrel_p2p:resign(name) end),
    ?assertEqual({shutdown, {candidacy_ended, normal}}, receive {'EXIT', _Singleton, Reason} -> Reason end).

a_singleton_may_resign_while_its_child_stops() ->
    assert_lease_is_held_until_the_child_has_stopped(fun(_Singleton) ->
        publish(#{priority => 1}),
        await(fun() -> own_status() =:= stopping end),
        ok = barrel_p2p:resign(name),
        report([test_groups:entry_down(?SPACE, b@h, 1)])
    end).

a_killed_singleton_is_a_candidate_until_its_child_has_stopped() ->
    assert_lease_is_held_until_the_child_has_stopped(fun(Singleton) -> exit(Singleton, kill) end).

assert_lease_is_held_until_the_child_has_stopped(End) ->
    process_flag(trap_exit, true),
    end_silent_start(),
    Singleton = start_singleton(self(), [{quorum, 1}, {on_failure, exit}]),
    Child = started(),
    {{ok, Key}, Candidacy} = {barrel_p2p_candidates:key(name), candidacy()},
    End(Singleton),
    receive {stopping, Child} -> await(fun() -> own_status() =:= stopping end) end,
    _ = sys:get_state(Candidacy),
    ?assertEqual([], request_as_other(Key)),
    Child ! finish,
    await(fun() -> barrel_p2p_leader:list() =:= [] end),
    ?assertMatch([_], request_as_other(Key)).

a_restarted_singleton_waits_for_its_former_child() ->
    process_flag(trap_exit, true),
    Test = self(),
    Singleton = start_singleton(Test, []),
    {Child, Candidacy} = {started(), candidacy()},
    kill(Singleton),
    Parent = spawn_link(fun() -> start_singleton(Test, []), receive stop -> exit(shutdown) end end),
    await(fun() -> is_awaited(Candidacy) end),
    ?assertNot(barrel_p2p:is_leader(name)),
    Child ! finish,
    started() ! finish,
    Parent ! stop.

is_awaited(Candidacy) ->
    {monitored_by, Processes} = process_info(Candidacy, monitored_by),
    lists:any(fun(Pid) -> process_info(Pid, current_function) =:= {current_function, {barrel_p2p_candidacy, await_exit, 1}} end, Processes).

a_singleton_restarts_its_child_and_then_gives_up() ->
    process_flag(trap_exit, true),
    {ok, Singleton} = barrel_p2p_singleton:start_link(#{name => name, start => {?MODULE, start_child, [self()]}, on_failure => exit}),
    _ = [exit(started(), kill) || _ <- lists:seq(1, 4)],
    ?assertEqual({child_failed, reached_max_restart_intensity}, receive {'EXIT', Singleton, Reason} -> Reason end),
    await(fun() -> barrel_p2p:leader(name) =:= {error, no_leader} end).

a_singleton_waits_for_a_name_of_another_node() ->
    process_flag(trap_exit, true),
    {ok, Singleton} = barrel_p2p_singleton:start_link(#{name => name, start => {?MODULE, start_answering, [self()]}, on_failure => exit}),
    Taken = {error, {already_started, remote_pid(b@h, 1)}},
    _ = [receive {starting, Pid} -> Pid ! {answer, Answer} end || Answer <- [Taken, Taken, {error, enoent}]],
    ?assertEqual({child_failed, enoent}, receive {'EXIT', Singleton, Reason} -> Reason end).

bad_options_of_a_singleton_are_refused() ->
    Valid = #{name => name, start => {m, f, []}},
    _ = [?assertEqual({error, {missing_option, Key}}, barrel_p2p_singleton:start_link(maps:remove(Key, Valid))) || Key <- [name, start]],
    _ = [
        ?assertEqual({error, {invalid_option, {Key, Value}}}, barrel_p2p_singleton:start_link(Valid#{Key => Value}))
     || {Key, Value} <- [{start, {m, f, a}}, {shutdown, -1}, {restart, never}, {quorum, half}, {colour, red}]
    ],
    ?assertEqual({error, {invalid_option, name}}, barrel_p2p_singleton:start_link([name])).

%%%===================================================================
%%% Helpers
%%%===================================================================

%% Sets the candidate of the node b@h, which is younger than the local one by default.
publish(Changes) ->
    {ok, Key} = barrel_p2p_candidates:key(name),
    Candidate = #{
        pid => remote_pid(b@h, 1), priority => 0, quorum => none, since => 1 bsl 62, status => waiting, fence => 0, stop_ms => 0,
        draining => false
    },
    report([test_groups:entry_up(?SPACE, b@h, 1, term_to_binary({Key, maps:merge(Candidate, Changes)}))]),
    %% the second update is sent when the first one is acknowledged
    _ = [begin barrel_p2p_candidates:sync(), barrel_p2p_entries:stats() end || _ <- [first, second]],
    ok.

event() ->
    receive
        {barrel_p2p_leader, name, Event} -> Event
    after ?WAIT_MS -> error(no_event)
    end.

candidacy() ->
    {ok, Key} = barrel_p2p_candidates:key(name),
    {ok, Candidacy, _} = barrel_p2p_candidates:find_own(Key),
    Candidacy.

%% Spares the test the first 12 s of the grantor.
end_silent_start() ->
    Grants = barrel_p2p_grants:new(erlang:monotonic_time(millisecond) - 12000),
    sys:replace_state(barrel_p2p_grantor, fun(State) -> setelement(2, State, Grants) end).

%% Returns the grants for the caller's renewals.
grants() ->
    _ = sys:get_state(barrel_p2p_grantor),
    receive
        {barrel_p2p_grant, Grant} -> [Grant | grants()]
    after 0 -> []
    end.

request_as_other(Key) ->
    erpc:call(node(), fun() -> ok = barrel_p2p_grantor:request(Key, {1, renew, 0}), grants() end, ?WAIT_MS).

own_status() ->
    hd([Status || #{candidates := All} <- barrel_p2p_leader:list(), #{pid := Pid, status := Status} <- All, node(Pid) =:= node()]).

start_singleton(Test, Options) ->
    {ok, Singleton} = barrel_p2p_singleton:start_link([{name, name}, {start, {?MODULE, start_child, [Test]}}, {shutdown, infinity} | Options]),
    Singleton.

%% The child stops only when the test lets it.
start_child(Test) ->
    proc_lib:start_link(erlang, apply, [fun() ->
        process_flag(trap_exit, true),
        proc_lib:init_ack({ok, self()}),
        Test ! {started, self()},
        receive {'EXIT', _, shutdown} -> Test ! {stopping, self()} end,
        receive finish -> exit(shutdown) end
    end, []]).

started() ->
    receive
        {started, Child} -> Child
    after ?WAIT_MS -> error(no_child)
    end.

start_answering(Test) ->
    Test ! {starting, self()},
    receive {answer, Answer} -> Answer end.
