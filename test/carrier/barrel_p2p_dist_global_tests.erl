%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which losses at the two ends of a wake show a netsplit.
-module(barrel_p2p_dist_global_tests).

-include_lib("eunit/include/eunit.hrl").

-define(NOW, 5000).

each_side_has_lost_nodes_of_the_other_test() ->
    ?assert(is_split([{a@h, 0}, {b@h, 10}], [{x@h, 0}, {x@h, ?NOW}])).

a_slow_wake_after_the_same_deaths_is_no_split_test() ->
    ?assertNot(is_split([{a@h, 0}], [{a@h, 0}])),
    ?assertNot(is_split([{a@h, 0}, {x@h, 10}], [{x@h, 0}, {a@h, ?NOW}])).

an_end_that_was_paused_during_a_death_is_not_split_test() ->
    ?assertNot(is_split([{a@h, 0}], [])),
    ?assertNot(is_split([], [{a@h, 0}])),
    ?assertNot(is_split([{a@h, 0}, {x@h, 10}], [{x@h, ?NOW - 10}])).

a_report_that_is_still_spreading_shows_no_split_test() ->
    ?assertNot(is_split([{a@h, ?NOW - 10}], [{x@h, 0}])).

a_node_that_neither_end_has_shows_no_split_test() ->
    ?assertNot(is_split([{other@h, 0}], [{x@h, 0}])).

is_split(AtOpener, AtAcceptor) ->
    Lost =
        case barrel_p2p_dist_global:loss_to_name(losses(AtOpener), ?NOW) of
            {ok, Number} -> Number;
            none -> none
        end,
    barrel_p2p_dist_global:is_split(Lost, losses(AtAcceptor), [a@h, b@h, x@h], ?NOW).

losses(Reports) ->
    lists:foldl(fun({Node, At}, Acc) -> barrel_p2p_dist_global:add_loss(Node, At, Acc) end, #{}, Reports).
