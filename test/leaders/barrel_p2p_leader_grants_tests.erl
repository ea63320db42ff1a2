%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The leases that a node takes over when the voters change.
-module(barrel_p2p_leader_grants_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_leader_grants, [new/1, take_over/4, release/4, read_duties/3, close/2]).

only_a_restarted_voter_is_silent_after_its_start_test() ->
    ?assertEqual([a, b], list_granted(0, informed, new(0))),
    ?assertEqual([], list_granted(11999, restarted, new(0))),
    ?assertEqual([{[], 0}, {[], 7000}], [read_duties(5000, Memory, new(0)) || Memory <- [informed, restarted]]).

an_inherited_lease_excludes_the_others_for_its_remaining_time_test() ->
    Grants = take_over(0, [{name, {a, 1}, 4000}], 0, new(0)),
    ?assertEqual([[a], [a, b]], [list_granted(Now, informed, Grants) || Now <- [3999, 4000]]),
    ?assertEqual({[{name, {a, 1}, 3000}], 0}, read_duties(1000, informed, Grants)).

an_inherited_silence_excludes_all_test() ->
    Grants = take_over(100, [], 0, take_over(0, [], 3000, new(0))),
    ?assertEqual([[], [a, b]], [list_granted(Now, informed, Grants) || Now <- [2999, 3000]]).

a_release_ends_an_inherited_lease_in_either_order_test() ->
    TakeOver = fun(Attempt, Grants) -> take_over(0, [{name, {a, Attempt}, 4000}], 0, Grants) end,
    ?assertEqual([a, b], list_granted(0, informed, release(0, name, {a, 1}, TakeOver(1, new(0))))),
    ?assertEqual([a, b], list_granted(0, informed, TakeOver(1, release(0, name, {a, 1}, new(0))))),
    ?assertEqual([a], list_granted(0, informed, TakeOver(2, release(0, name, {a, 1}, new(0))))).

an_orderly_stop_keeps_inherited_leases_or_is_followed_by_silence_test() ->
    One = take_over(20000, [{name, {a, 1}, 4000}], 0, new(0)),
    ?assertEqual({ok, [{name, {a, 1}}]}, close(20000, One)),
    ?assertEqual(unknown, close(20000, take_over(20000, [{name, {b, 1}, 4000}], 0, One))),
    ?assertEqual(unknown, close(20000, take_over(20000, [], 1, One))).

nothing_remains_after_the_time_of_a_lease_test() ->
    Grants = release(0, other, {b, 1}, take_over(0, [{name, {a, 1}, 1 bsl 40}], 0, new(0))),
    ?assertEqual(0, barrel_p2p_leader_grants:count(barrel_p2p_leader_grants:remove_expired(10000, Grants))).

list_granted(Now, Memory, Grants) ->
    [Candidate || Candidate <- [a, b], barrel_p2p_leader_grants:grant(Now, name, {Candidate, 1}, Memory, Grants) =/= refused].
