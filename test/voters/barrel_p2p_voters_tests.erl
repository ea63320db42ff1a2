%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The members that a node keeps counting when its directory loses them.
-module(barrel_p2p_voters_tests).

-include_lib("eunit/include/eunit.hrl").

voters_test_() ->
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, [
        fun an_absent_member_that_returns_stays_a_voter/0,
        fun a_node_that_is_shut_out_removes_no_voter/0,
        fun without_a_majority_only_forget_removes_a_voter/0,
        fun an_unknown_broadcast_removes_no_voter/0
    ]}.

an_absent_member_that_returns_stays_a_voter() ->
    lists:foreach(fun(Node) -> put_member(Node, up) end, [b@h, c@h, d@h]),
    ok = barrel_p2p_directory:delete(d@h, unknown),
    ?assertEqual({4, [d@h]}, {barrel_p2p_voters:count(), barrel_p2p_remembered:absent()}),
    put_member(d@h, up),
    ok = barrel_p2p_remembered:add_absent(d@h),
    ok = barrel_p2p_remembered:delete_absent(d@h),
    ?assertEqual({4, []}, {barrel_p2p_voters:count(), barrel_p2p_remembered:absent()}).

a_node_that_is_shut_out_removes_no_voter() ->
    _ = barrel_p2p_lifecycle:handle_event({token, expired}),
    lists:foreach(fun(Node) -> put_member(Node, up) end, [c@h, d@h]),
    put_member(b@h, unreachable),
    ?assertEqual(unknown, barrel_p2p_voters:fate_of(b@h, [])),
    ok = barrel_p2p_directory:delete(b@h, unknown),
    %% beside an announced member, any other node would drop the absent ones
    announce(c@h, voter_samples:member(c, working)),
    ?assertEqual([b@h], barrel_p2p_remembered:absent()).

without_a_majority_only_forget_removes_a_voter() ->
    put_member(b@h, up),
    put_member(c@h, unreachable),
    ?assertEqual(gone, barrel_p2p_voters:fate_of(c@h, [])),
    put_member(d@h, unreachable),
    ?assertEqual({unknown, gone}, {barrel_p2p_voters:fate_of(c@h, []), barrel_p2p_voters:fate_of(b@h, [])}),
    %% the broadcast may overtake the removal
    ok = barrel_p2p_voters:handle_broadcast(<<"forget c@h">>),
    ok = barrel_p2p_directory:delete(c@h, unknown),
    ?assertEqual([d@h], barrel_p2p_voters:unreachable()).

%% The previous release sends this one.
an_unknown_broadcast_removes_no_voter() ->
    put_member(b@h, unreachable),
    ok = barrel_p2p_voters:handle_broadcast(<<"replaced ", 0:256>>),
    ?assertEqual(2, barrel_p2p_voters:count()).

put_member(Node, Status) ->
    Member = #{key => <<0:256>>, addresses => [], incarnation => 1, hidden => false, status => Status},
    ok = barrel_p2p_directory:put(Node, Member).

%% Returns when the server has made a check with this member in its view.
announce(Node, Member) ->
    Entry = term_to_binary(barrel_p2p_voter_wire:encode_member(Member)),
    test_groups:report([test_groups:entry_up(barrel_p2p_entries:space(voters, <<>>), Node, 0, Entry)]),
    test_groups:await(fun() ->
        {_Value, #{members := Members}} = barrel_p2p_voter_server:read_view(),
        is_map_key(atom_to_binary(Node), Members)
    end).
