%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_entity_map_splits_tests).

-include_lib("eunit/include/eunit.hrl").

two_nodes_that_miss_each_other_at_once_are_a_netsplit_test() ->
    ?assertEqual([{1, 2}, {2, 1}], find([{a, b, 1, []}, {b, a, 2, []}, {c, a, 3, []}])).

a_killed_node_is_no_netsplit_test() ->
    ?assertEqual([], find([{a, c, 1, []}, {b, c, 2, []}])).

nodes_that_are_killed_in_turn_are_no_netsplit_test() ->
    ?assertEqual([], find([{a, b, 1, []}, {b, a, 2, [1]}, {a, b, 3, [2]}])).

the_note_of_an_earlier_kill_hides_no_netsplit_test() ->
    ?assertEqual([{2, 3}, {3, 2}], find([{a, b, 1, []}, {a, b, 2, []}, {b, a, 3, [1]}])).

find(Rows) ->
    Notes = maps:from_list([{{<<"apart">>, {Author, Absent}, At}, {1, Seen}} || {Author, Absent, At, Seen} <- Rows]),
    lists:sort([{At, Other} || {{_, _, At}, {_, _, Other}} <- barrel_p2p_entity_map_splits:find_splits(Notes)]).
