%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The status of joining. Each test owns the table and passes the events, in a process of its own.
-module(barrel_p2p_join_status_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_join_status, [status/0, left/0, failures/0, reasons/0, set_dns/1, handle_event/1]).

-define(NO_DNS, #{pending => false, failed => [], incomplete => false}).

join_status_test_() ->
    Tests = [
        fun a_node_without_contacts_has_joined/0,
        fun a_node_has_joined_when_its_first_sync_is_applied/0,
        fun a_node_has_joined_when_all_contacts_have_failed/0,
        fun a_node_waits_for_its_contacts_from_dns/0,
        fun a_node_that_was_joined_waits_for_a_timer/0,
        fun a_node_that_has_left_joins_with_its_first_neighbour/0,
        fun an_earlier_attempt_does_not_end_a_later_one/0,
        fun a_restart_and_a_closed_endpoint_end_the_status_left/0
    ],
    Run = fun(Test) ->
        try
            Test()
        after
            application:unset_env(barrel_p2p, contact_nodes),
            ets:delete(barrel_p2p_join_status)
        end
    end,
    [{atom_to_list(element(2, erlang:fun_info(Test, name))), {spawn, {timeout, 60, fun() -> Run(Test) end}}} || Test <- Tests].

a_node_without_contacts_has_joined() ->
    ?assertEqual({[not_started], false, #{}}, {reasons(), left(), failures()}),
    start([]),
    ?assertEqual({joined, []}, {status(), reasons()}).

a_node_has_joined_when_its_first_sync_is_applied() ->
    start([a@h, b@h]),
    ?assertEqual({joining, [{joining, [a@h, b@h]}]}, {status(), reasons()}),
    ?assertEqual([], handle_event(joined) ++ handle_event({node_up, a@h})),
    ?assertEqual({joining, []}, {status(), reasons()}),
    finish(handle_event(contact_joined)).

a_node_has_joined_when_all_contacts_have_failed() ->
    start([a@h, b@h]),
    ?assertEqual([], handle_event({join_failed, a@h, {auth, refused}})),
    ?assertEqual([{joining, [b@h]}], reasons()),
    finish(handle_event({join_failed, b@h, timeout})),
    ?assertEqual([{refused, [a@h]}], reasons()),
    ?assertEqual([], handle_event({node_up, a@h})),
    ?assertEqual({[], #{b@h => timeout}}, {reasons(), failures()}).

a_node_waits_for_its_contacts_from_dns() ->
    start([{dns, "cluster.test"}], maps:put(pending, true, ?NO_DNS)),
    ?assertEqual([{dns, joining}], reasons()),
    ok = set_dns(maps:put(incomplete, true, ?NO_DNS)),
    ?assertEqual({[], [{dns, unresolved}]}, {handle_event(dns_changed), reasons()}),
    ok = set_dns(maps:put(failed, [{{{127, 0, 0, 1}, 1}, {auth, refused}}], ?NO_DNS)),
    finish(handle_event(dns_changed)),
    ?assertEqual([{dns, refused}], reasons()).

a_node_that_was_joined_waits_for_a_timer() ->
    start([a@h]),
    ?assertEqual([], handle_event({node_up, c@h}) ++ handle_event({join_failed, a@h, timeout})),
    finish(receive {barrel_p2p_join_status, {timeout, _} = Timeout} -> handle_event(Timeout) end).

a_node_that_has_left_joins_with_its_first_neighbour() ->
    start([]),
    ?assertEqual([changed], handle_event(name_lost)),
    ?assertEqual({[], name_lost}, {handle_event(leave) ++ handle_event(joined), left()}),
    ?assertEqual({[], left}, {handle_event({join, false}), left()}),
    ?assertEqual({[], false, left}, {handle_event({join, true}), left(), status()}),
    ?assertEqual([changed], handle_event(joined)),
    finish(handle_event(contact_joined)).

an_earlier_attempt_does_not_end_a_later_one() ->
    start([a@h]),
    [{synced, Earlier}] = handle_event(contact_joined),
    ?assertEqual({[changed], [], left}, {handle_event(leave), handle_event({applied, Earlier}), status()}),
    ?assertEqual([changed], handle_event({join, true}) ++ handle_event(joined)),
    ?assertEqual([], handle_event({timeout, Earlier})),
    Outputs = handle_event(contact_joined),
    ?assertEqual([], handle_event({applied, Earlier})),
    finish(Outputs).

a_restart_and_a_closed_endpoint_end_the_status_left() ->
    start([]),
    [changed] = handle_event(leave),
    [changed | Outputs] = handle_event(closed),
    finish(Outputs),
    [changed] = handle_event(leave),
    ?assertEqual({[changed], false, [not_started]}, {handle_event(started), left(), reasons()}),
    ok = set_dns(?NO_DNS),
    finish(handle_event(dns_changed)).

start(Contacts) ->
    start(Contacts, ?NO_DNS).

start(Contacts, Dns) ->
    ok = application:set_env(barrel_p2p, contact_nodes, Contacts),
    ok = barrel_p2p_join_status:create_table(),
    [] = handle_event(started),
    ok = set_dns(Dns),
    [] = handle_event(dns_changed).

finish([{synced, Attempt}]) ->
    ?assertEqual(joining, status()),
    ?assertEqual([changed], handle_event({applied, Attempt})),
    ?assertEqual(joined, status()).
