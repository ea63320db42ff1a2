%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The members that a node keeps counting when its directory loses them.
-module(barrel_p2p_voters_tests).

-include_lib("eunit/include/eunit.hrl").

voters_test_() ->
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, [
        fun an_absent_member_that_returns_stays_a_voter/0,
        fun a_missing_voter_of_the_value_may_still_run/0,
        fun only_an_operator_gives_up_a_majority_of_the_value/0,
        fun a_node_that_is_shut_out_removes_no_voter/0,
        fun without_a_majority_only_forget_removes_a_voter/0,
        fun an_unknown_broadcast_removes_no_voter/0
    ]}.

an_absent_member_that_returns_stays_a_voter() ->
    lists:foreach(fun(Node) -> put_member(Node, up) end, [b@h, c@h, d@h]),
    ok = barrel_p2p_directory:delete(d@h, unknown),
    ?assertEqual({4, [d@h]}, {barrel_p2p_voters:count(), barrel_p2p_remembered:absent()}),
    put_member(d@h, up),
    ok = barrel_p2p_remembered:delete_absent(),
    ?assertEqual({4, []}, {barrel_p2p_voters:count(), barrel_p2p_remembered:absent()}).

a_missing_voter_of_the_value_may_still_run() ->
    ?assert(barrel_p2p_voters:is_alone()),
    [B, C] = agree_with([b, c]),
    ?assertEqual({[B, C], []}, {barrel_p2p_voters:unreachable(), barrel_p2p_remembered:all()}),
    ?assertEqual([B, C], lists:filter(fun barrel_p2p_voters:is_known/1, [B, C, other@h])),
    ?assertNot(barrel_p2p_voters:is_alone()),
    put_member(B, up),
    ?assertEqual([C], barrel_p2p_voters:unreachable()).

only_an_operator_gives_up_a_majority_of_the_value() ->
    Others = agree_with([b, c]),
    ?assertEqual({no_majority, Others}, barrel_p2p_forget:forget_unreachable(majority)),
    ?assertEqual(3, barrel_p2p_voters:count()),
    ?assertEqual({ok, Others}, barrel_p2p_forget:forget_unreachable(force)),
    ?assertEqual({1, []}, {barrel_p2p_voters:count(), barrel_p2p_voters:unreachable()}).

a_node_that_is_shut_out_removes_no_voter() ->
    _ = barrel_p2p_lifecycle:handle_event({token, expired}),
    lists:foreach(fun(Node) -> put_member(Node, up) end, [c@h, d@h]),
    put_member(b@h, unreachable),
    ?assertEqual(unknown, barrel_p2p_voters:fate_of(b@h, [])),
    ok = barrel_p2p_directory:delete(b@h, unknown),
    %% beside an announced member, any other node would drop the absent ones
    announce(c@h, voter_samples:view([{c, working}])),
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

%% Gives this node a value with these further voters, which its directory lacks.
agree_with(Nodes) ->
    ok = barrel_p2p_voters:require(),
    test_groups:await(fun() -> map_get(rules, barrel_p2p_voters:describe()) =:= agreed end),
    #{value := #{new := Own} = Alone} = barrel_p2p_quorum:read_voters(),
    Others = voter_samples:voters(Nodes),
    Term = {100, <<>>, <<>>},
    Value = barrel_p2p_voter_value:settle(Term, barrel_p2p_voter_value:propose(Own ++ Others, Term, 0, Alone)),
    ok = barrel_p2p_voter_driver:send(node(), {refusal, Term, Value}),
    test_groups:await(fun() -> barrel_p2p_voters:count() > 1 end),
    [binary_to_atom(Name) || {_Disk, Name} <- Others].

put_member(Node, Status) ->
    Member = #{key => <<0:256>>, addresses => [], incarnation => 1, hidden => false, status => Status},
    ok = barrel_p2p_directory:put(Node, Member).

%% Returns when the server has made a check with this member in its view.
announce(Node, View) ->
    Entry = term_to_binary(barrel_p2p_voter_wire:encode_own(View)),
    test_groups:report([test_groups:entry_up(barrel_p2p_entries:space(voters, <<>>), Node, 0, Entry)]),
    test_groups:await(fun() ->
        {_State, Data} = sys:get_state(barrel_p2p_voter_server),
        Views = [Members || #{members := Members} <- tuple_to_list(Data)],
        lists:any(fun(Members) -> is_map_key(atom_to_binary(Node), Members) end, Views)
    end).
