%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The roster on a single node. The tests supply the entries of other nodes.
-module(barrel_p2p_roster_tests).

-include_lib("eunit/include/eunit.hrl").

-define(SPACE, barrel_p2p_entries:space(placement, <<>>)).

roster_test_() ->
    Cases = [
        fun a_node_that_is_gone_is_no_participant/0,
        fun nodes_that_drain_or_leave_are_departing/0
    ],
    Tests = [{spawn, {timeout, 60, Case}} || Case <- Cases],
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, Tests}.

without_the_application_the_roster_is_empty_test() ->
    ?assertEqual([], barrel_p2p_voter_roster:participants()).

a_node_that_is_gone_is_no_participant() ->
    publish(first@h, #{}),
    test_groups:report([test_groups:entry_down(?SPACE, first@h, 0)]),
    test_groups:await(fun() -> barrel_p2p_voter_roster:participants() =:= [node()] end).

nodes_that_drain_or_leave_are_departing() ->
    publish(a@h, #{draining => false}),
    publish(b@h, #{status => draining}),
    publish(c@h, #{status => left}),
    publish(d@h, #{status => joining, draining => true}),
    ?assertEqual([b@h, c@h, d@h], barrel_p2p_voter_roster:departing()).

publish(Node, Changes) ->
    Entry = maps:merge(#{ring_size => 64, status => active, held => []}, Changes),
    test_groups:report([test_groups:entry_up(?SPACE, Node, 0, term_to_binary(Entry))]),
    test_groups:await(fun() -> lists:member(Node, barrel_p2p_voter_roster:participants()) end).
