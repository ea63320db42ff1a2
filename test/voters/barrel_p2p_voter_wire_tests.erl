%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The announcements of other nodes.
-module(barrel_p2p_voter_wire_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_voter_wire, [decode_member/1]).

an_announcement_with_an_invalid_key_is_refused_test() ->
    Valid = entry([{a, waiting}]),
    Member = maps:without([may_vote, incarnation], voter_samples:member(a, waiting)),
    ?assertEqual({ok, Member}, decode_member(Valid)),
    Changes = [
        {disk, <<255>>}, {disk, <<"node@0123456789a">>}, {original, 1}, {is_current, 1},
        {needs_value, none}, {has_unused_data, []}, {stuck_at, {1, 2, 3}}, {published, #{1 => 2}},
        {published, {barrel_p2p_voter_value:id(voter_samples:settled([a])), [a | b]}},
        {<<"state">>, []}, {<<"state">>, [<<"later">>, <<"none">>]},
        {<<"state">>, [<<"working">>, <<"none">> | 1]}
    ],
    Invalid = [1, [], previous(later) | [Valid#{Key := Value} || {Key, Value} <- Changes]],
    ?assertEqual([], [Entry || Entry <- Invalid, decode_member(Entry) =/= error]).

the_phases_of_the_previous_release_are_read_test() ->
    Read = fun(Phase) ->
        {ok, #{release := previous} = Member} = decode_member(previous(Phase)),
        {map_get(phase, Member), map_get(departure, Member), map_get(is_uncopied, Member)}
    end,
    ?assertEqual(
        [{joining, none, false}, {working, none, false}, {joining, stop, true}, {joining, stop, false}],
        lists:map(Read, [previous, working, leaving, left])
    ).

%% It could not start beside a node that has `left'.
the_previous_release_sees_a_drained_node_work_until_another_one_does_test() ->
    Drained = {a, #{departure => drain}},
    ?assertMatch(#{phase := working}, entry([Drained, {b, joining}])),
    ?assertMatch(#{phase := left}, entry([Drained, {b, working}])),
    ?assertMatch(#{phase := left}, entry([{a, #{departure => stop}}])).

entry(Nodes) ->
    barrel_p2p_voter_wire:encode_own(voter_samples:view(Nodes)).

previous(Phase) ->
    maps:remove(<<"state">>, (entry([{a, working}]))#{phase := Phase}).
