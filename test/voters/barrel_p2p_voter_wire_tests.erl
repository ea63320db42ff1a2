%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The announcements of other nodes.
-module(barrel_p2p_voter_wire_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_voter_wire, [decode_member/1]).

an_announcement_with_an_invalid_key_is_refused_test() ->
    Valid = entry(waiting),
    ?assertEqual({ok, Valid}, decode_member(Valid)),
    Changes = [
        {disk, <<255>>}, {disk, <<"node@0123456789a">>}, {original, 1}, {phase, later}, {is_current, 1},
        {needs_value, none}, {has_unused_data, []}, {stuck_at, {1, 2, 3}}, {published, #{1 => 2}},
        {published, {barrel_p2p_voter_value:id(voter_samples:settled([a])), [a | b]}}
    ],
    Invalid = [1, [], maps:remove(phase, Valid) | [Valid#{Key := Value} || {Key, Value} <- Changes]],
    ?assertEqual([], [Entry || Entry <- Invalid, decode_member(Entry) =/= error]).

the_phase_previous_counts_as_joining_test() ->
    ?assertEqual({ok, entry(joining)}, decode_member(entry(previous))).

entry(Phase) ->
    barrel_p2p_voter_wire:encode_member(voter_samples:member(a, Phase)).
