%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The voters that a node keeps beside the previous release: when tokens end, and in a minority.
-module(barrel_p2p_previous_voters_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_voter_revocation, [advance/2, confirm/3, counted/1]).

-define(ID, <<"0123456789abcdef">>).

voters_test_() ->
    {foreach, fun start/0, fun test_groups:stop/1, [
        fun revoked_voters_count_until_a_lease_after_a_majority_knows/0,
        fun a_member_that_returns_with_another_token_stays_a_voter/0,
        fun a_node_that_is_shut_out_removes_no_voter/0,
        fun without_a_majority_only_forget_removes_a_voter/0
    ]}.

start() ->
    Sup = test_groups:start(),
    ok = test_groups:meet_previous_release(),
    Sup.

revoke_one_of_four() ->
    [ok = barrel_p2p_remembered:put(Node, 1) || Node <- [b@h, c@h, d@h]],
    ok = barrel_p2p_remembered:handle_removal(d@h, {revoked, ?ID}),
    _ = sys:get_state(barrel_p2p_voters),
    barrel_p2p_voter_revocation:add(?ID, d@h, barrel_p2p_voter_revocation:new()).

revoked_voters_count_until_a_lease_after_a_majority_knows() ->
    Half = advance(0, confirm(b@h, [?ID], revoke_one_of_four())),
    ?assertEqual(none, barrel_p2p_remembered:find_witness([b@h, c@h])),
    StillHalf = advance(50000, confirm(newcomer@h, [?ID], Half)),
    Most = advance(100000, confirm(c@h, [?ID], StillHalf)),
    ?assertEqual([d@h], counted(advance(109999, Most))),
    ?assertEqual([], counted(advance(110000, Most))),
    ?assertEqual(3, barrel_p2p_voters:count()).

a_member_that_returns_with_another_token_stays_a_voter() ->
    Most = advance(0, confirm(c@h, [?ID], confirm(b@h, [?ID], revoke_one_of_four()))),
    [Stored] = barrel_p2p_voter_revocation:export(Most),
    ok = barrel_p2p_remembered:put(d@h, 1),
    _ = advance(10000, barrel_p2p_voter_revocation:merge(Stored, Most)),
    ?assertEqual({4, []}, {barrel_p2p_voters:count(), barrel_p2p_remembered:absent()}).

a_node_that_is_shut_out_removes_no_voter() ->
    _ = barrel_p2p_lifecycle:handle_event({token, expired}),
    Member = #{addresses => [], incarnation => 1, hidden => false, status => up},
    [ok = barrel_p2p_directory:put(Node, Member#{key => rand:bytes(32)}) || Node <- [b@h, witness@h]],
    ok = barrel_p2p_directory:delete(b@h, unknown),
    ok = barrel_p2p_remembered:import([{c@h, 1, 0, erlang:unique_integer([positive, monotonic])}]),
    ?assertEqual([b@h, c@h], absent_after_a_check()),
    ?assertEqual(unknown, barrel_p2p_voters:fate_of(b@h, [])).

without_a_majority_only_forget_removes_a_voter() ->
    Member = #{key => <<0:256>>, addresses => [], incarnation => 1, hidden => false},
    Put = fun(Node, Status) -> barrel_p2p_directory:put(Node, Member#{status => Status}) end,
    ok = Put(b@h, up),
    ok = Put(c@h, unreachable),
    ?assertEqual(gone, barrel_p2p_voters:fate_of(c@h, [])),
    ok = Put(d@h, unreachable),
    ?assertEqual({unknown, gone}, {barrel_p2p_voters:fate_of(c@h, []), barrel_p2p_voters:fate_of(b@h, [])}),
    %% the broadcast may overtake the removal
    ok = barrel_p2p_voters:handle_broadcast(<<"forget c@h">>),
    ok = barrel_p2p_directory:delete(c@h, unknown),
    ?assertEqual([d@h], barrel_p2p_voters:unreachable()).

absent_after_a_check() ->
    [barrel_p2p_voters ! Message || Message <- [resume, check]],
    _ = sys:get_state(barrel_p2p_voters),
    lists:sort(barrel_p2p_remembered:absent()).
