%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_replaced_tests).

-include_lib("eunit/include/eunit.hrl").

-define(MINUTE, 60000).
-define(LOST_AT, (60 * ?MINUTE)).

a_successor_may_start_before_or_after_the_loss_test() ->
    ?assertEqual([c@h], select(#{youngest => ?LOST_AT + 90 * ?MINUTE}, #{})),
    ?assertEqual([c@h], select(#{youngest => ?LOST_AT - 5 * ?MINUTE}, #{})).

a_node_that_ran_beside_the_member_is_no_successor_test() ->
    ?assertEqual([], select(#{youngest => ?LOST_AT - 11 * ?MINUTE}, #{})),
    Short = [{c@h, ?LOST_AT - ?MINUTE, ?LOST_AT}],
    ?assertEqual([], select(#{ended => Short, youngest => ?LOST_AT - 2 * ?MINUTE}, #{})).

a_voter_is_not_replaced_test() ->
    Voters = [{<<"a@h">>, reachable}, {<<"b@h">>, reachable}, {<<"c@h">>, missing}],
    ?assertEqual([], select(#{}, #{voters => Voters})).

only_an_agreed_majority_replaces_a_member_test() ->
    ?assertEqual([], select(#{}, #{rules => unfounded})),
    ?assertEqual([], select(#{}, #{spare => -1})).

select(Changes, OfVoters) ->
    Voters = #{rules => agreed, voters => [{<<"a@h">>, reachable}], needed => 1, spare => 0},
    Facts = #{ended => [{c@h, 0, ?LOST_AT}], youngest => ?LOST_AT},
    barrel_p2p_replaced:select(maps:merge(Facts#{voters => maps:merge(Voters, OfVoters)}, Changes)).
