%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The roster on a single node. The tests supply the entries of other nodes.
-module(barrel_p2p_roster_tests).

-include_lib("eunit/include/eunit.hrl").

-define(SPACE, barrel_p2p_entries:space(placement, <<>>)).

roster_test_() ->
    Cases = [
        fun the_entry_of_a_node_shows_its_version/0,
        fun a_node_that_is_gone_has_no_version/0,
        fun nodes_that_drain_or_leave_are_departing/0
    ],
    Tests = [{spawn, {timeout, 60, Case}} || Case <- Cases],
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, Tests}.

without_the_application_the_roster_is_empty_test() ->
    ?assertEqual([], barrel_p2p_voter_roster:participants()),
    ?assertEqual({unknown, unknown}, abilities(b@h)).

the_entry_of_a_node_shows_its_version() ->
    publish(current@h, (barrel_p2p_voter_roster:own_facts())#{since => 1}),
    publish(second@h, #{since => 1}),
    publish(first@h, #{}),
    publish(malformed@h, #{since => 1, <<"follows_holders">> => 1}),
    ?assertEqual({yes, yes}, abilities(node())),
    ?assertEqual({yes, yes}, abilities(current@h)),
    ?assertEqual({yes, no}, abilities(second@h)),
    ?assertEqual({no, no}, abilities(first@h)),
    ?assertEqual({yes, no}, abilities(malformed@h)),
    ?assertEqual({unknown, unknown}, abilities(undefined)).

a_node_that_is_gone_has_no_version() ->
    publish(first@h, #{}),
    test_groups:report([test_groups:entry_down(?SPACE, first@h, 0)]),
    test_groups:await(fun() -> abilities(first@h) =:= {unknown, unknown} end),
    ?assertEqual([node()], barrel_p2p_voter_roster:participants()).

nodes_that_drain_or_leave_are_departing() ->
    publish(a@h, #{draining => false}),
    publish(b@h, #{status => draining}),
    publish(c@h, #{status => left}),
    publish(d@h, #{status => joining, draining => true}),
    ?assertEqual([b@h, c@h, d@h], barrel_p2p_voter_roster:departing()).

abilities(Node) ->
    {barrel_p2p_protocol:supports(Node, tenures), barrel_p2p_protocol:supports(Node, holders)}.

publish(Node, Changes) ->
    Entry = maps:merge(#{ring_size => 64, status => active, held => []}, Changes),
    test_groups:report([test_groups:entry_up(?SPACE, Node, 0, term_to_binary(Entry))]),
    test_groups:await(fun() -> lists:member(Node, barrel_p2p_voter_roster:participants()) end).
