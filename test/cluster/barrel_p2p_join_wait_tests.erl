%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The wait for a cluster. Each test owns the tables and passes the events and timeouts, in a process of its own.
-module(barrel_p2p_join_wait_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_join_wait, [epoch/0, reasons/0, missing_members/0]).

-define(NO_DNS, #{pending => false, failed => [], incomplete => false}).
-define(ADDRESS, {{127, 0, 0, 1}, 1}).
-define(CHANGED_KEY, {auth, {refused, changed_key}}).

join_wait_test_() ->
    Tests = [
        fun a_node_without_contacts_and_remembered_members_does_not_wait/0,
        fun contacts_and_remembered_members_are_awaited_until_the_timeout/0,
        fun a_node_waits_and_dials_again_while_a_named_contact_refuses_it/0,
        fun a_refusal_from_dns_counts_only_if_it_is_about_the_key/0,
        fun the_first_contact_that_is_joined_may_be_new_too/0,
        fun a_lone_node_syncs_with_each_cluster_that_it_joins/0,
        fun a_refused_token_at_an_address_from_dns_keeps_the_node_waiting/0,
        fun a_node_that_returns_syncs_also_with_a_member_that_it_never_lost/0,
        fun a_node_that_returns_waits_while_unrenewed_members_answer/0,
        fun answers_to_another_member_prolong_the_wait_and_all_awaited_are_dialled/0,
        fun min_members_count_when_their_entries_are_applied/0
    ],
    Run = fun(Test) ->
        try
            Test()
        after
            [application:unset_env(barrel_p2p, Key) || Key <- [contact_nodes, min_members]],
            [ets:delete(Table) || Table <- [barrel_p2p_join_status, barrel_p2p_join_wait, barrel_p2p_members, barrel_p2p_remembered]]
        end
    end,
    [{atom_to_list(element(2, erlang:fun_info(Test, name))), {spawn, fun() -> Run(Test) end}} || Test <- Tests].

a_node_without_contacts_and_remembered_members_does_not_wait() ->
    start([node()]),
    ?assertEqual(waiting, epoch()),
    ?assertEqual([changed], event({remembered, []})),
    ?assertEqual({{ok, 1}, [], 0}, {epoch(), reasons(), missing_members()}).

contacts_and_remembered_members_are_awaited_until_the_timeout() ->
    start([a@h]),
    ?assertEqual([], event({remembered, [b@h]}) ++ event({join_failed, a@h, no_address})),
    ?assertEqual([], event({join_failed, a@h, {auth, {refused, wrong_name}}})),
    ?assertEqual([{searching, [a@h, b@h]}], reasons()),
    ?assertEqual({[changed], {ok, 1}}, {timeout(expired), epoch()}).

a_node_waits_and_dials_again_while_a_named_contact_refuses_it() ->
    start([a@h]),
    First = attempt(),
    ?assertEqual([], event({join_failed, a@h, ?CHANGED_KEY}) ++ timeout(expired)),
    ?assertEqual([{refused_by, [{a@h, ?CHANGED_KEY}]}], reasons()),
    ?assertEqual([{redial, [a@h]}], timeout(redial)),
    ?assertEqual([], event({join_failed, a@h, {auth, {refused, refused}}}) ++ event({join_failed, a@h, timeout})),
    ?assertEqual([], event({expired, First})),
    ?assertEqual([changed], timeout(expired)).

a_refusal_from_dns_counts_only_if_it_is_about_the_key() ->
    start([{dns, "cluster.test"}]),
    ?assertEqual([], dns_failure(?CHANGED_KEY) ++ timeout(expired)),
    ?assertEqual([{refused_by, [{?ADDRESS, ?CHANGED_KEY}]}], reasons()),
    ?assertEqual([], dns_failure({auth, {refused, conflict}}) ++ timeout(expired)),
    ?assertEqual([changed], dns_failure({auth, {refused, refused}})).

the_first_contact_that_is_joined_may_be_new_too() ->
    start([new@h, old@h, dead@h]),
    _ = [event({dialling, Node}) || Node <- [new@h, old@h, dead@h]],
    ?assertEqual([], member(new@h) ++ event(services_complete) ++ event({contact_joined, new@h})),
    ?assertEqual([], member(old@h) ++ timeout(expired)),
    ?assertEqual([syncing], reasons()),
    finish(event({contact_joined, old@h}), 1).

a_lone_node_syncs_with_each_cluster_that_it_joins() ->
    start([]),
    [changed] = event({remembered, []}),
    ?assertEqual({[changed], waiting}, {member(a@h), epoch()}),
    finish(event(services_complete), 2),
    ?assertEqual([], member(b@h) ++ event(left)),
    ?assertEqual([changed], member(c@h)),
    finish(timeout(expired), 3).

min_members_count_when_their_entries_are_applied() ->
    ok = application:set_env(barrel_p2p, min_members, 3),
    start([]),
    [changed] = event({remembered, []}),
    ?assertEqual(2, missing_members()),
    [changed] = member(a@h),
    finish(event(services_complete), 2),
    ?assertEqual({[], 1}, {member(a@h), missing_members()}),
    ?assertEqual({[changed], 1}, {member(b@h), missing_members()}),
    finish(event(services_complete), 3),
    ?assertEqual({[], 0}, {event(left), missing_members()}).

a_refused_token_at_an_address_from_dns_keeps_the_node_waiting() ->
    start([a@h]),
    Refusal = {auth, {refused, other_authority}},
    ?assertEqual([], dns_failure(Refusal) ++ timeout(expired)),
    ?assertEqual([{refused_by, [{?ADDRESS, Refusal}]}], reasons()).

a_node_that_returns_syncs_also_with_a_member_that_it_never_lost() ->
    start([a@h]),
    [] = member(a@h),
    finish(event({contact_joined, a@h}), 1),
    ?assertEqual([changed], event({returning, [a@h]})),
    finish(event({contact_joined, a@h}), 2).

a_node_that_returns_waits_while_unrenewed_members_answer() ->
    start([a@h]),
    lists:foreach(fun barrel_p2p_remembered:add_revoked/1, [a@h, b@h]),
    [] = event({returning, [a@h, b@h]}),
    [] = member(a@h),
    ?assertEqual([], event({contact_joined, a@h}) ++ timeout(expired)),
    AnswerAndTick = fun() -> event({join_failed, b@h, {auth, token_revoked}}) ++ renewal_tick([]) end,
    ?assertEqual([[{redial, [b@h]}]], lists:usort([AnswerAndTick() || _ <- lists:seq(1, 300)])),
    ?assertEqual([], timeout(overdue)),
    finish(AnswerAndTick(), 1),
    Return = fun() -> event({returning, [a@h]}) ++ event({contact_joined, a@h}) end,
    [changed] = Return(),
    finish(lists:last([renewal_tick([]) || _Silent <- lists:seq(1, 16)]), 2),
    [changed] = Return(),
    [{redial, _}] = renewal_tick([a@h]),
    finish(renewal_tick([a@h]), 3),
    [changed] = Return(),
    ok = barrel_p2p_remembered:delete(b@h),
    finish(renewal_tick([]), 4).

answers_to_another_member_prolong_the_wait_and_all_awaited_are_dialled() ->
    start([]),
    Nodes = [list_to_atom([Letter | "@h"]) || Letter <- lists:seq($a, $t)],
    lists:foreach(fun barrel_p2p_remembered:add_revoked/1, Nodes),
    [] = event({returning, Nodes}),
    Outputs = [event(unrenewed_reported) ++ renewal_tick([]) || _ <- lists:seq(1, 50)],
    ?assertEqual(Nodes, barrel_p2p_join_wait:unrenewed()),
    ?assertEqual(Nodes, lists:usort([Node || [{redial, Dials}] <- Outputs, Node <- Dials])).

renewal_tick(Working) ->
    Wait = lists:keyfind(wait, 1, tuple_to_list(hd(ets:lookup(barrel_p2p_join_wait, state)))),
    [Timer] = lists:filter(fun is_reference/1, tuple_to_list(Wait)),
    event({renewal_tick, Timer, Working}).

start(Contacts) ->
    ok = application:set_env(barrel_p2p, contact_nodes, Contacts),
    _ = [ok = Module:create_table() || Module <- [barrel_p2p_directory, barrel_p2p_join_status, barrel_p2p_join_wait]],
    [] = event(started),
    ok = barrel_p2p_join_status:set_dns(?NO_DNS).

event(Event) ->
    _ = barrel_p2p_join_status:handle_event(Event),
    barrel_p2p_join_wait:handle_event(Event).

member(Node) ->
    ok = barrel_p2p_directory:put(Node, #{key => <<0:256>>, addresses => [], incarnation => 1, hidden => false, status => up}),
    event({node_up, Node}).

dns_failure(Reason) ->
    ok = barrel_p2p_join_status:set_dns(maps:put(failed, [{?ADDRESS, Reason}], ?NO_DNS)),
    event(dns_changed).

timeout(Timer) ->
    event({Timer, attempt()}).

attempt() ->
    [Attempt] = lists:filter(fun is_reference/1, tuple_to_list(hd(ets:lookup(barrel_p2p_join_wait, state)))),
    Attempt.

finish([{synced, Attempt}], Epoch) ->
    ?assertEqual(waiting, epoch()),
    ?assertEqual({[changed], {ok, Epoch}}, {event({applied, Attempt}), epoch()}).
