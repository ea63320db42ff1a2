%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The phases of a node, and the voters that it keeps when tokens end.
-module(barrel_p2p_lifecycle_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_lifecycle, [next/2]).
-import(barrel_p2p_revoked_voters, [advance/2, confirm/3, counted/1]).

-define(ID, <<"0123456789abcdef">>).

events() ->
    [refused, admitted, named] ++
        [{progress, Progress} || Progress <- [left, joining, searching, lacks_data, has_data]] ++
        [{token, State} || State <- [valid, expiring, expired, revoked]].

reachable(Phases, Events) ->
    case lists:usort(Phases ++ [next(Phase, Event) || Phase <- Phases, Event <- Events]) of
        Phases -> Phases;
        More -> reachable(More, Events)
    end.

no_way_back_leads_to_work_without_data_test() ->
    Phases = reachable([left, {shut_out, expired}], events() -- [{progress, has_data}]),
    ?assertEqual(Phases, Phases -- [working, resyncing, {refused, with_work}]).

only_a_token_shuts_a_node_out_and_lets_it_return_test() ->
    Others = events() -- [Event || {token, _} = Event <- events()],
    ?assertNot(lists:keymember(shut_out, 1, reachable([joining], Others))),
    ?assertEqual([{shut_out, revoked}], reachable([{shut_out, revoked}], Others)).

only_a_name_lets_an_unnamed_node_join_test() ->
    ?assertEqual([unnamed], reachable([unnamed], events() -- [named])),
    ?assertEqual(joining, next(unnamed, named)).

every_phase_can_reach_work_test() ->
    [?assert(lists:member(working, reachable([Phase], events()))) || Phase <- reachable([joining], events())].

voters_test_() ->
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, [
        fun revoked_voters_count_until_a_lease_after_a_majority_knows/0,
        fun a_member_that_returns_with_another_token_stays_a_voter/0,
        fun a_node_that_is_shut_out_removes_no_voter/0
    ]}.

revoke_one_of_four() ->
    [ok = barrel_p2p_remembered:put(Node, 1) || Node <- [b@h, c@h, d@h]],
    ok = barrel_p2p_remembered:handle_removal(d@h, {revoked, ?ID}),
    barrel_p2p_revoked_voters:add(?ID, d@h, barrel_p2p_revoked_voters:new()).

revoked_voters_count_until_a_lease_after_a_majority_knows() ->
    Half = advance(0, confirm(b@h, [?ID], revoke_one_of_four())),
    ok = barrel_p2p_remembered:delete_witnessed([b@h, c@h]),
    StillHalf = advance(50000, confirm(newcomer@h, [?ID], Half)),
    Most = advance(100000, confirm(c@h, [?ID], StillHalf)),
    ?assertEqual([d@h], counted(advance(109999, Most))),
    ?assertEqual([], counted(advance(110000, Most))),
    ?assertEqual(3, barrel_p2p_voters:count()).

a_member_that_returns_with_another_token_stays_a_voter() ->
    Most = advance(0, confirm(c@h, [?ID], confirm(b@h, [?ID], revoke_one_of_four()))),
    [Stored] = barrel_p2p_revoked_voters:export(Most),
    ok = barrel_p2p_remembered:put(d@h, 1),
    _ = advance(10000, barrel_p2p_revoked_voters:merge(Stored, Most)),
    ?assertEqual({4, []}, {barrel_p2p_voters:count(), barrel_p2p_remembered:absent()}).

a_node_that_is_shut_out_removes_no_voter() ->
    _ = barrel_p2p_lifecycle:handle_event({token, expired}),
    Member = #{key => <<0:256>>, addresses => [], incarnation => 1, hidden => false, status => up},
    [ok = barrel_p2p_directory:put(Node, Member) || Node <- [b@h, witness@h]],
    ok = barrel_p2p_directory:delete(b@h, unknown),
    ok = barrel_p2p_remembered:import([{c@h, 1, 0, erlang:unique_integer([positive, monotonic])}]),
    ?assertEqual([b@h, c@h], absent_after_a_check()),
    [barrel_p2p_lifecycle:handle_event(Event) || Event <- [{token, valid}, {progress, has_data}]],
    %% the witness may have been shut out too
    ?assertEqual([b@h], absent_after_a_check()).

absent_after_a_check() ->
    [barrel_p2p_voters ! Message || Message <- [resume, check]],
    _ = sys:get_state(barrel_p2p_voters),
    lists:sort(barrel_p2p_remembered:absent()).
