%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_voter_probation_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_voter_probation, [list/2]).

a_node_that_has_waited_votes_only_after_a_lease_test() ->
    Probation = replay([{0, [a, b]}, {40000, [b]}, {45000, []}]),
    ?assertEqual([a, b], lists:sort(list(51999, Probation))),
    ?assertEqual([b], list(52000, Probation)),
    ?assertEqual([], list(57000, Probation)).

a_node_that_is_refused_for_a_moment_votes_at_once_test() ->
    ?assertEqual([], list(50, replay([{0, [a]}, {50, []}]))).

a_further_refusal_restarts_the_wait_test() ->
    Probation = replay([{0, [a]}, {40000, []}, {41000, [a]}, {41050, []}]),
    ?assertEqual([a], list(53000, Probation)).

an_ended_wait_leaves_nothing_test() ->
    ?assertEqual(barrel_p2p_voter_probation:new(), replay([{0, [a]}, {40000, []}, {52000, []}])).

replay(Views) ->
    Update = fun({Now, Refused}, Probation) -> barrel_p2p_voter_probation:update(Now, Refused, Probation) end,
    lists:foldl(Update, barrel_p2p_voter_probation:new(), Views).
