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
        fun the_default_quorum_is_a_majority_outside_development/0,
        fun a_node_without_a_majority_follows_by_default/0,
        fun a_leader_with_a_lease_gets_a_fence_above_that_of_one_without/0,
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
        fun a_request_without_a_known_ticket_takes_no_lease/0,
        fun malformed_entries_and_requests_are_ignored/0,
        fun candidacies_outlive_the_servers_of_the_library/0,
        fun a_lease_outlives_the_grantor/0,
        fun a_candidate_enters_while_the_servers_restart/0,
        fun a_leader_stays_visible_while_its_gossip_node_restarts/0,
        fun leaders_are_revoked_when_coordination_stops/0,
        fun a_request_that_overtakes_a_release_is_granted/0,
        fun a_silent_node_is_ready_only_without_a_quorum_in_the_cluster/0,
        fun a_node_is_not_ready_until_its_resumed_leases_are_renewed/0,
        fun a_draining_node_accepts_channels_while_leases_need_them/0,
        fun a_candidate_without_a_quorum_yields_until_no_other_stands/0,
        fun a_candidate_that_has_yielded_is_not_awaited/0,
        fun one_write_covers_all_waiting_fences/0,
        fun many_names_with_a_quorum_are_elected/0,
        fun a_majority_counts_lost_members_until_the_directory_is_known/0,
        fun a_majority_is_at_least_min_members/0,
        fun unreachable_members_are_forgotten_without_a_majority_only_by_force/0,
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

voters_test_() ->
    Start = fun(Pattern) ->
        ok = application:set_env(barrel_p2p, voters, Pattern),
        Sup = test_groups:start(),
        %% as a relup does
        ok = application:unset_env(barrel_p2p, voters),
        Sup
    end,
    Cases = [
        {"*o*de@*", fun members_that_are_no_voters_neither_count_nor_grant/0},
        {<<"a.b*@h">>, fun a_node_that_is_no_voter_is_ready_and_needs_the_grants_of_others/0},
        {"other@*", fun forgetting_no_member_needs_no_majority/0}
    ],
    [{setup, fun() -> Start(Pattern) end, fun test_groups:stop/1, {spawn, {timeout, 60, Case}}} || {Pattern, Case} <- Cases].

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
    await(fun() -> barrel_p2p_leader:list() =:= [] andalso supervisor:which_children(barrel_p2p_leader_sup) =:= [] end).

bad_input_is_refused() ->
    Invalid = [{quorum, 0}, {quorum, all}, {priority, 1.5}, {priority, 1 bsl 64}, {stop_ms, 1}],
    _ = [?assertEqual({error, {invalid_option, Option}}, barrel_p2p:lead(name, maps:from_list([Option]))) || Option <- Invalid],
    ?assertEqual({error, {invalid_option, [quorum]}}, barrel_p2p:lead(name, [quorum])),
    _ = [?assertEqual({error, too_large}, barrel_p2p:lead(<<0:Size/unit:8>>)) || Size <- [61000, 10000000]],
    ?assertEqual({ok, false}, {barrel_p2p:resign(<<0:61000/unit:8>>), barrel_p2p:is_leader(<<0:61000/unit:8>>)}),
    ?assertMatch({ok, {leader, _}}, barrel_p2p:lead(<<0:(59 * 1024 - 6)/unit:8>>)).

the_default_quorum_is_a_majority_outside_development() ->
    {ok, {leader, _}} = barrel_p2p:lead(name),
    ?assertEqual({ok, follower}, barrel_p2p:lead(given, #{quorum => majority})),
    ok = application:set_env(barrel_p2p, mode, development),
    try
        {ok, {leader, _}} = barrel_p2p:lead(relaxed)
    after
        application:unset_env(barrel_p2p, mode)
    end,
    Quorums = [{Name, Quorum} || #{name := {ok, Name}, candidates := [#{quorum := Quorum}]} <- barrel_p2p_leader:list()],
    ?assertEqual([{given, majority}, {name, majority}, {relaxed, none}], lists:sort(Quorums)).

a_node_without_a_majority_follows_by_default() ->
    put_member(b@h, 1, unreachable),
    ?assertEqual({ok, follower}, barrel_p2p:lead(name)),
    ?assertMatch({ok, {leader, _}}, lead(plain)).

a_leader_with_a_lease_gets_a_fence_above_that_of_one_without() ->
    {ok, {leader, Own}} = barrel_p2p:lead(name),
    Other = Own + (1 bsl 40),
    publish(#{status => leading, fence => Other}),
    publish(#{status => waiting, fence => Other}),
    ?assertEqual(revoked, event()),
    ?assertEqual({elected, Other + 1}, event()),
    publish(#{status => leading, fence => Other, since => 0}),
    ?assertEqual(revoked, event()).

a_follower_is_elected_above_the_fence_of_its_predecessor() ->
    InAnHour = barrel_p2p_hlc:pack({hlc, os:system_time(millisecond) + 3600000, 0}),
    publish(#{status => leading, fence => InAnHour, since => os:system_time(microsecond) + 3600000000}),
    ?assertEqual({ok, follower}, lead(name)),
    ?assertEqual({ok, b@h, remote_pid(b@h, 1)}, barrel_p2p:leader(name)),
    %% as when its node is unreachable, so the fence is known from nothing else
    report([test_groups:entry_down(?SPACE, b@h, 1)]),
    ?assertEqual({elected, InAnHour + 1}, event()).

a_higher_priority_revokes_the_leader() ->
    {ok, {leader, _}} = lead(name),
    publish(#{since => 0}),
    publish(#{priority => 1}),
    ?assertEqual({revoked, false}, {event(), barrel_p2p:is_leader(name)}),
    publish(#{priority => 1, draining => true}),
    ?assertMatch({elected, _}, event()).

the_survivor_of_two_leaders_gets_a_higher_fence() ->
    {ok, {leader, Own}} = lead(name),
    Other = Own + (1 bsl 40),
    publish(#{status => leading, fence => Other}),
    ?assertEqual({elected, Other + 1}, event()),
    publish(#{status => leading, fence => Other, since => 0}),
    ?assertEqual(revoked, event()).

a_predecessor_that_does_not_stop_is_replaced() ->
    publish(#{status => leading}),
    ?assertEqual({ok, follower}, barrel_p2p:lead(name, #{priority => 1, quorum => none})),
    ?assertMatch({elected, _}, event()),
    ?assertMatch(#{forced_elections := 1, elections := 1}, barrel_p2p_coordination:counts()).

a_leader_with_the_fence_of_another_gets_a_higher_one() ->
    {ok, {leader, Fence}} = lead(name),
    publish(#{status => leading, fence => Fence}),
    ?assertMatch({elected, Higher} when Higher > Fence, event()).

an_older_candidate_that_hangs_in_its_stop_is_replaced() ->
    publish(#{status => stopping, since => 0, priority => 1}),
    ?assertEqual({ok, follower}, lead(name)),
    ?assertMatch({elected, _}, event()),
    publish(#{status => stopping, since => 1, priority => 1}),
    _ = sys:get_state(candidacy()),
    ?assert(barrel_p2p:is_leader(name)),
    publish(#{priority => 1}),
    ?assertEqual(revoked, event()).

a_blocked_logger_does_not_delay_the_revocation() ->
    {ok, {leader, _}} = lead(name),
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
    ok = barrel_p2p_grantor:request(<<"name">>, {2, renew, 0}, members),
    ?assertMatch([_], grants()),
    ok = barrel_p2p_grantor:release(<<"name">>, 1),
    ?assertEqual([], request_as_other(<<"name">>)),
    ok = barrel_p2p_grantor:release(<<"name">>, 2),
    ?assertMatch([_], request_as_other(<<"name">>)).

the_own_grant_does_not_depend_on_the_name_of_the_node() ->
    end_silent_start(),
    ok = barrel_p2p_grantor:request(<<"name">>, {1, renew, 0}, members),
    ?assertEqual([{local, {1, renew, 0}, 0}], grants()),
    {ok, follower} = barrel_p2p:lead(name, #{quorum => 1}),
    ?assertMatch({elected, _}, event()).

a_malformed_request_takes_no_lease() ->
    end_silent_start(),
    _ = [barrel_p2p_grantor:request(<<"name">>, Request, members) || Request <- [{1, other, 0}, {1, {store, -1}, 0}, {one, renew, 0}]],
    ?assertEqual([], grants()),
    ?assertMatch([_], request_as_other(<<"name">>)).

%% The previous release sends these while it counts voters by their names.
a_request_without_a_known_ticket_takes_no_lease() ->
    end_silent_start(),
    barrel_p2p_grantor ! {request, <<"name">>, self(), {1, renew, 0}},
    barrel_p2p_grantor ! {request, <<"name">>, self(), {1, renew, 0}, previous},
    ?assertEqual([], grants()),
    ?assertEqual(refused, barrel_p2p_job_quorum:vote(b@h, previous)),
    ?assertMatch([_], request_as_other(<<"name">>)).

malformed_entries_and_requests_are_ignored() ->
    {ok, {leader, _}} = lead(name),
    Before = barrel_p2p_leader:list(),
    Invalid = [{pid, self()}, {pid, none}, {fence, 1 bsl 70}, {since, -1}, {status, king}, {stop_ms, 1 bsl 70}, {quorum, 0}, {draining, 1}],
    _ = [publish(#{priority => 9, Key => Value}) || {Key, Value} <- Invalid],
    report([test_groups:entry_up(?SPACE, b@h, Id, Value) || {Id, Value} <- [{2, <<"text">>}, {3, term_to_binary({1, 2})}]]),
    Grantor = whereis(barrel_p2p_grantor),
    _ = [Grantor ! Message || Message <- [{request, 1, 2, 3, members}, {request, <<>>, self(), {1, {store, x}, 3}, members}, {release, 1, 2, x}, other]],
    _ = [sys:get_state(Server) || Server <- [barrel_p2p_leader_candidates, Grantor]],
    ?assertEqual(Before, barrel_p2p_leader:list()).

candidacies_outlive_the_servers_of_the_library() ->
    end_silent_start(),
    {ok, {leader, Plain}} = lead(plain),
    {ok, follower} = barrel_p2p:lead(leased, #{quorum => 1}),
    Leased = receive {barrel_p2p_leader, leased, {elected, Fence}} -> Fence end,
    publish(#{status => leading}),
    {ok, follower} = lead(name),
    Servers = [barrel_p2p_leader_candidates, barrel_p2p_ring_default, barrel_p2p_grantor, barrel_p2p_fences, barrel_p2p_voter_server],
    _ = [
        begin
            restart(Server),
            ?assertEqual({Server, {ok, Plain}, {ok, Leased}}, {Server, barrel_p2p:fence(plain), barrel_p2p:fence(leased)}),
            ?assertEqual({ok, b@h, remote_pid(b@h, 1)}, barrel_p2p:leader(name)),
            ?assertEqual({error, already_candidate}, lead(name))
        end
     || Server <- Servers ++ [barrel_p2p_coordination_sup, barrel_p2p_entries]
    ],
    ?assertEqual({messages, []}, process_info(self(), messages)),
    report([test_groups:entry_down(?SPACE, b@h, 1)]),
    ?assertMatch({elected, _}, event()),
    _ = [ok = barrel_p2p:resign(Name) || Name <- [plain, leased, name]],
    await(fun() -> barrel_p2p_leader:list() =:= [] end).

a_lease_outlives_the_grantor() ->
    end_silent_start(),
    ok = barrel_p2p_grantor:request(<<"name">>, {1, renew, 0}, members),
    ?assertMatch([_], grants()),
    restart(barrel_p2p_grantor),
    ?assertEqual([], request_as_other(<<"name">>)),
    ?assertMatch([_], request_as_other(<<"other">>)).

a_candidate_enters_while_the_servers_restart() ->
    Test = self(),
    _ = [
        begin
            Pid = whereis(Server),
            ok = sys:suspend(Pid),
            Candidate = spawn_link(fun() ->
                {ok, Role} = lead(Server),
                _ = Role =:= follower andalso receive {barrel_p2p_leader, _, {elected, _}} -> ok end,
                Test ! {self(), barrel_p2p:is_leader(Server)}
            end),
            await(fun() -> lists:keymember('$gen_call', 1, element(2, process_info(Pid, messages))) end),
            restart(Server),
            ?assert(receive {Candidate, IsLeader} -> IsLeader end)
        end
     || Server <- [barrel_p2p_leader_candidates, barrel_p2p_fences]
    ].

a_leader_stays_visible_while_its_gossip_node_restarts() ->
    put_member(b@h, 1, up),
    publish(#{status => leading}),
    {ok, follower} = lead(name),
    put_member(b@h, 2, up),
    report([test_groups:entry_down(?SPACE, b@h, 1)]),
    publish(#{status => leading}),
    _ = sys:get_state(candidacy()),
    ?assertMatch(#{elections := 0}, barrel_p2p_coordination:counts()),
    %% this time the VM has restarted, so the entry does not return
    put_member(b@h, 3, up),
    report([test_groups:entry_down(?SPACE, b@h, 1)]),
    ?assertMatch({elected, _}, event()).

leaders_are_revoked_when_coordination_stops() ->
    {ok, {leader, _}} = lead(name),
    ok = barrel_p2p_sup:stop_coordination(),
    ?assertEqual({revoked, false}, {event(), barrel_p2p:is_leader(name)}),
    ?assertEqual({error, not_started}, lead(name)).

a_request_that_overtakes_a_release_is_granted() ->
    end_silent_start(),
    Grantor = whereis(barrel_p2p_grantor),
    Predecessor = spawn(fun() -> ok end),
    Send = fun(Messages) -> _ = [Grantor ! Message || Message <- Messages], grants() end,
    Overtaking = fun(Key) -> [{request, Key, Holder, {1, renew, 0}, members} || Holder <- [Predecessor, self()]] end,
    ?assertEqual([{local, {1, renew, 0}, 0}], Send(Overtaking(<<"a">>) ++ [{release, <<"a">>, Predecessor, 1}])),
    %% unless the successor has given up meanwhile
    ?assertEqual([], Send(Overtaking(<<"b">>) ++ [{release, <<"b">>, Holder, 1} || Holder <- [self(), Predecessor]])),
    ?assertMatch([_], request_as_other(<<"b">>)).

a_silent_node_is_ready_only_without_a_quorum_in_the_cluster() ->
    set_grants(3600000, []),
    publish(#{}),
    ?assert(barrel_p2p_grantor:is_ready()),
    publish(#{quorum => 2}),
    ?assertNot(barrel_p2p_grantor:is_ready()),
    ok = barrel_p2p_grantor:probe({1, renew, 2}, members),
    ?assertEqual([{local, {1, renew, 2}, 0}], grants()),
    end_silent_start(),
    ?assert(barrel_p2p_grantor:is_ready()).

a_node_is_not_ready_until_its_resumed_leases_are_renewed() ->
    publish(#{quorum => 2}),
    set_grants(0, [{Key, {self(), 1}} || Key <- [<<"a">>, <<"b">>]]),
    ok = barrel_p2p_grantor:request(<<"a">>, {1, renew, 0}, members),
    ?assertMatch({[_], false}, {grants(), barrel_p2p_grantor:is_ready()}),
    ok = barrel_p2p_grantor:release(<<"b">>, 1),
    await(fun barrel_p2p_grantor:is_ready/0).

a_draining_node_accepts_channels_while_leases_need_them() ->
    ok = barrel_p2p_lifecycle:report({drain, request}),
    publish(#{quorum => 2}),
    ?assertNot(barrel_p2p_dist_drain:refuses_channels()),
    report([test_groups:entry_down(?SPACE, b@h, 1)]),
    await(fun barrel_p2p_dist_drain:refuses_channels/0).

a_candidate_without_a_quorum_yields_until_no_other_stands() ->
    end_silent_start(),
    {ok, Key} = barrel_p2p_leader_candidates:key(name),
    publish(#{quorum => 2}),
    {ok, follower} = barrel_p2p:lead(name, #{quorum => 2, priority => 1}),
    HasYielded = fun() -> maps:get(yielded, element(3, barrel_p2p_leader_candidates:find_own(Key)), false) end,
    await(HasYielded),
    _ = sys:get_state(candidacy()),
    ?assertMatch([_], request_as_other(Key)),
    publish(#{quorum => 2, status => stopping, yielded => true}),
    await(fun() -> not HasYielded() end).

a_candidate_that_has_yielded_is_not_awaited() ->
    publish(#{status => stopping, yielded => true, priority => 1}),
    ?assertMatch({ok, {leader, _}}, lead(name)).

one_write_covers_all_waiting_fences() ->
    First = barrel_p2p_fences:issue(0),
    ok = sys:suspend(barrel_p2p_fences),
    Calls = [{store, First + Step} || Step <- lists:seq(1, 10)] ++ [{issue, 0}, {issue, 0}],
    Requests = [gen_server:send_request(barrel_p2p_fences, Call) || Call <- Calls],
    ok = sys:resume(barrel_p2p_fences),
    {Stored, [Second, Third]} = lists:split(10, [element(2, gen_server:receive_response(Request, ?WAIT_MS)) || Request <- Requests]),
    ?assert(First + 10 < Second andalso Second < Third),
    ?assertEqual({[{ok, Third}], [First, Third]}, {lists:usort(Stored), lists:sort(barrel_p2p:map_keys(barrel_p2p_fences))}).

%% Each leader renews once a second. A busy machine cannot do that for a thousand.
many_names_with_a_quorum_are_elected() ->
    end_silent_start(),
    Count = prove:rounds(200, 1000),
    Names = lists:seq(1, Count),
    _ = [{ok, follower} = barrel_p2p:lead(Name, #{quorum => 1}) || Name <- Names],
    _ = [receive {barrel_p2p_leader, Name, {elected, _}} -> ok end || Name <- Names],
    %% Whether a lease is renewed in time depends on the machine. Only its expiry may cause another election.
    #{elections := Elections} = barrel_p2p_coordination:counts(),
    #{expired_leases := Expired} = barrel_p2p_coordination:counts(),
    ?assert(Elections >= Count andalso Elections =< Count + Expired, {Elections, Expired}).

a_majority_counts_lost_members_until_the_directory_is_known() ->
    Read = fun() -> {barrel_p2p_quorum:size(majority), barrel_p2p_voters:unreachable()} end,
    lists:foreach(fun(Node) -> put_member(Node, 1, up) end, [b@h, c@h, d@h, e@h]),
    ok = barrel_p2p_directory:clear(),
    ?assertEqual({3, [b@h, c@h, d@h, e@h]}, Read()),
    put_member(b@h, 2, up),
    put_member(c@h, 1, up),
    ?assertEqual({3, [d@h, e@h]}, Read()),
    %% a member that announces itself shows that this node has the directory of its cluster
    Announcement = barrel_p2p_voter_wire:encode_own(voter_samples:view([{c, working}])),
    report([test_groups:entry_up(barrel_p2p_entries:space(voters, <<>>), c@h, 0, term_to_binary(Announcement))]),
    await(fun() -> Read() =:= {2, []} end).

a_majority_is_at_least_min_members() ->
    ok = application:set_env(barrel_p2p, min_members, 2),
    try
        ?assertEqual(2, barrel_p2p_quorum:size(majority))
    after
        application:unset_env(barrel_p2p, min_members)
    end.

unreachable_members_are_forgotten_without_a_majority_only_by_force() ->
    Forget = fun(Arguments) -> barrel_p2p_admin_commands:run("forget", Arguments, ?WAIT_MS) end,
    lists:foreach(fun(Node) -> put_member(Node, 1, up) end, [b@h, c@h, d@h]),
    ok = barrel_p2p_directory:clear(),
    put_member(b@h, 2, up),
    {error, Why} = Forget([#{unreachable => true}]),
    ?assertMatch({match, _}, re:run(Why, "c@h, d@h.*--force")),
    Invalid = [[], [#{force => true}], [<<"c@h">>, #{unreachable => true}]],
    lists:foreach(fun(Arguments) -> ?assertMatch({error, _}, Forget(Arguments)) end, Invalid),
    ?assertEqual(4, barrel_p2p_voters:count()),
    ?assertMatch({ok, [#{forgotten := c@h}, #{forgotten := d@h}]}, Forget([#{unreachable => true, force => true}])),
    ?assertEqual({2, {ok, []}}, {barrel_p2p_voters:count(), Forget([#{unreachable => true}])}).

forgetting_no_member_needs_no_majority() ->
    ?assertNot(barrel_p2p_voters:has_majority_without([])),
    ?assertEqual({ok, []}, barrel_p2p_admin_commands:run("forget", [#{unreachable => true}], ?WAIT_MS)).

members_that_are_no_voters_neither_count_nor_grant() ->
    end_silent_start(),
    _ = [put_member(Node, 1, Status) || {Node, Status} <- [{runner@a, up}, {runner@b, unreachable}, {runner@c, unreachable}]],
    put_member(runner@d, 1, up),
    ok = barrel_p2p_directory:delete(runner@d, unknown),
    add_participants([runner@a]),
    ?assertEqual({1, [node()]}, {barrel_p2p_voters:count(), barrel_p2p_voter_roster:grantors()}),
    {ok, follower} = barrel_p2p:lead(name, #{quorum => majority}),
    ?assertMatch({elected, _}, event()),
    ?assertEqual([], barrel_p2p_doctor_leaders:findings(barrel_p2p_doctor_leaders:facts(0))),
    _ = [barrel_p2p_directory:delete(Node, gone) || Node <- [runner@b, runner@c]],
    put_member(node@b, 1, up),
    add_participants([node@b]),
    ?assertEqual({[node(), node@b], [node(), node@b]}, {barrel_p2p_voter_names:list(), barrel_p2p_voter_roster:grantors()}).

a_node_that_is_no_voter_is_ready_and_needs_the_grants_of_others() ->
    Voters = ['a.b@h', 'a.b-1@h'],
    _ = [put_member(Node, 1, up) || Node <- [axb@h, 'xa.b@h', 'a.b@h2' | Voters]],
    ?assertEqual({2, 2}, {barrel_p2p_voters:count(), barrel_p2p_quorum:size(majority)}),
    {ok, follower} = barrel_p2p:lead(name, #{quorum => 1}),
    await(fun() -> barrel_p2p_coordination:uses_leases() =:= now end),
    ?assert(barrel_p2p_grantor:is_ready()),
    end_silent_start(),
    ?assertEqual([], request_as_other(<<"key">>)).

add_participants(Nodes) ->
    Entry = term_to_binary(#{ring_size => 64, status => joining, held => []}),
    report([test_groups:entry_up(barrel_p2p_entries:space(placement, <<>>), Node, 0, Entry) || Node <- Nodes]),
    await(fun() -> Nodes -- maps:get(participants, barrel_p2p_shard:info()) =:= [] end).

a_singleton_stops_its_child_before_it_hands_over() ->
    Singleton = start_singleton(self(), [{quorum, none}]),
    Child = started(),
    await(fun() -> barrel_p2p_singleton:whereis(name) =:= Child end),
    publish(#{priority => 1}),
    receive {stopping, Child} -> ?assertEqual(leading, own_status()) end,
    Child ! finish,
    await(fun() -> own_status() =:= waiting end),
    ?assertEqual(undefined, barrel_p2p_singleton:whereis(name)),
    report([test_groups:entry_down(?SPACE, b@h, 1)]),
    Second = started(),
    Second ! finish,
    ok = gen_server:stop(Singleton),
    ?assertNot(is_process_alive(Second)).

a_resigned_singleton_is_a_candidate_until_its_child_has_stopped() ->
    assert_lease_is_held_until_the_child_has_stopped(leading, fun(_Singleton) -> ok = barrel_p2p:resign(name) end),
    ?assertEqual({shutdown, {candidacy_ended, normal}}, receive {'EXIT', _Singleton, Reason} -> Reason end).

a_singleton_may_resign_while_its_child_stops() ->
    assert_lease_is_held_until_the_child_has_stopped(leading, fun(_Singleton) ->
        publish(#{priority => 1}),
        receive {stopping, _} = Stopping -> self() ! Stopping end,
        ok = barrel_p2p:resign(name),
        report([test_groups:entry_down(?SPACE, b@h, 1)])
    end).

a_killed_singleton_is_a_candidate_until_its_child_has_stopped() ->
    assert_lease_is_held_until_the_child_has_stopped(stopping, fun(Singleton) -> exit(Singleton, kill) end).

assert_lease_is_held_until_the_child_has_stopped(Status, End) ->
    process_flag(trap_exit, true),
    end_silent_start(),
    Singleton = start_singleton(self(), [{quorum, 1}, {on_failure, exit}]),
    Child = started(),
    {{ok, Key}, Candidacy} = {barrel_p2p_leader_candidates:key(name), candidacy()},
    End(Singleton),
    receive {stopping, Child} -> await(fun() -> own_status() =:= Status end) end,
    _ = sys:get_state(Candidacy),
    ?assertEqual([], request_as_other(Key)),
    Child ! finish,
    await(fun() -> barrel_p2p_leader:list() =:= [] end),
    ?assertMatch([_], request_as_other(Key)).

a_restarted_singleton_waits_for_its_former_child() ->
    process_flag(trap_exit, true),
    Test = self(),
    Singleton = start_singleton(Test, [{quorum, none}]),
    {Child, Candidacy} = {started(), candidacy()},
    kill(Singleton),
    Parent = spawn_link(fun() -> start_singleton(Test, [{quorum, none}]), receive stop -> exit(shutdown) end end),
    await(fun() -> is_awaited(Candidacy) end),
    ?assertNot(barrel_p2p:is_leader(name)),
    Child ! finish,
    started() ! finish,
    Parent ! stop.

is_awaited(Candidacy) ->
    {monitored_by, Processes} = process_info(Candidacy, monitored_by),
    lists:any(fun(Pid) -> process_info(Pid, current_function) =:= {current_function, {barrel_p2p_leader_candidacy, await_exit, 1}} end, Processes).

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
    {ok, Key} = barrel_p2p_leader_candidates:key(name),
    Candidate = #{
        pid => remote_pid(b@h, 1), priority => 0, quorum => none, since => 1 bsl 62, status => waiting, fence => 0, stop_ms => 0,
        draining => false
    },
    report([test_groups:entry_up(?SPACE, b@h, 1, term_to_binary({Key, maps:merge(Candidate, Changes)}))]),
    %% the second update is sent when the first one is acknowledged
    _ = [begin barrel_p2p_leader_candidates:sync(), barrel_p2p_entries:stats() end || _ <- [first, second]],
    ok.

lead(Name) ->
    barrel_p2p:lead(Name, #{quorum => none}).

event() ->
    receive
        {barrel_p2p_leader, name, Event} -> Event
    after ?WAIT_MS -> error(no_event)
    end.

candidacy() ->
    {ok, Key} = barrel_p2p_leader_candidates:key(name),
    {ok, Candidacy, _} = barrel_p2p_leader_candidates:find_own(Key),
    Candidacy.

%% Spares the test the first 12 s of the grantor.
end_silent_start() ->
    set_grants(0, []).

%% Restarts the grantor with this time of silence, and with leases of a previous run that last an hour.
set_grants(SilentMs, Open) ->
    Now = erlang:monotonic_time(millisecond),
    ok = supervisor:terminate_child(barrel_p2p_coordination_sup, barrel_p2p_grantor),
    true = ets:insert(barrel_p2p_grantor, [{start, Now + SilentMs, Now + 3600000} | [{Key, Holder, Now + 3600000} || {Key, Holder} <- Open]]),
    {ok, _} = supervisor:restart_child(barrel_p2p_coordination_sup, barrel_p2p_grantor),
    ok.

%% Kills a process, and waits until all that depend on it run again.
restart(Name) ->
    Before = whereis(barrel_p2p_leader_candidates),
    kill(whereis(Name)),
    await(fun() -> not lists:member(whereis(barrel_p2p_leader_candidates), [Before, undefined]) end),
    _ = [supervisor:count_children(Supervisor) || Supervisor <- [barrel_p2p_sup, barrel_p2p_coordination_sup]],
    barrel_p2p_leader_candidates:sync().

put_member(Node, Incarnation, Status) ->
    barrel_p2p_directory:put(Node, #{key => <<0:256>>, addresses => [], incarnation => Incarnation, hidden => false, status => Status}).

%% Returns the grants for the caller's renewals.
grants() ->
    _ = sys:get_state(barrel_p2p_grantor),
    receive
        {barrel_p2p_grant, Grant} -> [Grant | grants()]
    after 0 -> []
    end.

%% The other candidate gives up if it gets no grant.
request_as_other(Key) ->
    Request = fun() ->
        ok = barrel_p2p_grantor:request(Key, {1, renew, 0}, members),
        Grants = grants(),
        _ = Grants =:= [] andalso barrel_p2p_grantor:release(Key, 1),
        Grants
    end,
    erpc:call(node(), Request, ?WAIT_MS).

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
