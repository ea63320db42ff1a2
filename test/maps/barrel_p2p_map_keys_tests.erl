%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_map_keys_tests).

-include_lib("eunit/include/eunit.hrl").

a_canonical_entry_takes_no_memory_test() ->
    New = barrel_p2p_map_keys:new(),
    ?assertEqual({{ok, 1}, New}, put(canonical, {ok, 1}, none, 1, New)),
    ?assertEqual({none, New}, remove(canonical, none, New)),
    ?assertEqual([], barrel_p2p_map_keys:encodings(key, New)),
    ?assertEqual({[], New}, barrel_p2p_map_keys:take_undecided(10, New)).

one_entry_or_equal_ones_are_shown_at_once_test() ->
    {{ok, 1}, One} = put(<<"a">>, {ok, 1}, none, 1, barrel_p2p_map_keys:new()),
    {{ok, 1}, Two} = put(canonical, {ok, 1}, {ok, 1}, 1, One),
    {{ok, 1}, Three} = put(<<"b">>, {ok, 1}, {ok, 1}, 1, Two),
    ?assertMatch({[], _}, barrel_p2p_map_keys:take_undecided(10, Three)),
    ?assertEqual([canonical, <<"a">>, <<"b">>], lists:sort(barrel_p2p_map_keys:encodings(key, Three))).

the_entry_that_is_sorted_first_is_shown_test() ->
    Canonical = barrel_p2p_canonical:encode(key),
    lists:foreach(
        fun({Sorted, Newest}) ->
            {undecided, Two} = put(<<"a">>, {ok, a}, {ok, canonical}, 1, barrel_p2p_map_keys:new()),
            {Asked, Taken} = barrel_p2p_map_keys:take_undecided(10, Two),
            ?assertEqual(lists:sort([Canonical, <<"a">>]), lists:sort(Asked)),
            {[{key, {ok, Newest}}], Decided} = barrel_p2p_map_keys:sort(Sorted, Taken),
            ?assertMatch({[], _}, barrel_p2p_map_keys:take_undecided(10, Decided)),
            %% removing the newest entry makes the other one visible
            [Other] = [canonical, a] -- [Newest],
            Encoding = proplists:get_value(Newest, [{canonical, canonical}, {a, <<"a">>}]),
            ?assertMatch({{ok, Other}, _}, remove(Encoding, {ok, Newest}, Decided))
        end,
        [{[<<"a">>, Canonical], a}, {[Canonical, <<"a">>], canonical}, {[Canonical], canonical}]
    ).

a_key_that_changes_while_it_is_sorted_is_sorted_again_test() ->
    {_, Two} = put(<<"a">>, {ok, a}, {ok, canonical}, 1, barrel_p2p_map_keys:new()),
    {Asked, Taken} = barrel_p2p_map_keys:take_undecided(10, Two),
    {undecided, Changed} = put(<<"a">>, {ok, later}, {ok, canonical}, 1, Taken),
    ?assertEqual({[], Changed}, barrel_p2p_map_keys:sort(Asked, Changed)),
    {Again, Retaken} = barrel_p2p_map_keys:take_undecided(10, Changed),
    ?assertMatch({[{key, _}], _}, barrel_p2p_map_keys:sort(Again, Retaken)),
    %% a removal can decide the key, and so can a write that makes all entries equal
    ?assertMatch({{ok, canonical}, _}, remove(<<"a">>, {ok, canonical}, Changed)),
    ?assertMatch({{ok, later}, _}, put(canonical, {ok, later}, {ok, canonical}, 1, Changed)).

%% The first event for a key may be for a non-canonical encoding.
an_unknown_entry_that_is_removed_changes_nothing_test() ->
    New = barrel_p2p_map_keys:new(),
    ?assertEqual({{ok, 1}, New}, remove(<<"a">>, {ok, 1}, New)),
    ?assertEqual({undecided, New}, remove(<<"a">>, stale, New)).

%% A restarted process does not know which entry the table's value came from.
a_value_from_before_a_replay_stays_until_the_entries_are_sorted_test() ->
    {undecided, One} = put(<<"a">>, {ok, a}, stale, 1, barrel_p2p_map_keys:new()),
    {undecided, Two} = put(canonical, {ok, c}, stale, 1, One),
    {_, Taken} = barrel_p2p_map_keys:take_undecided(10, Two),
    ?assertMatch({[{key, {ok, c}}], _}, barrel_p2p_map_keys:sort([barrel_p2p_canonical:encode(key), <<"a">>], Taken)).

entries_missing_from_a_replay_are_removed_test() ->
    {_, One} = put(<<"a">>, {ok, a}, {ok, c}, 1, barrel_p2p_map_keys:new()),
    {_, Two} = put(canonical, {ok, c}, none, 2, One),
    ?assertEqual({[{key, {ok, c}}], barrel_p2p_map_keys:new()}, barrel_p2p_map_keys:finish_replay(2, Two)),
    ?assertEqual({[{key, none}], barrel_p2p_map_keys:new()}, barrel_p2p_map_keys:finish_replay(2, One)).

%%%===================================================================
%%% Internal
%%%===================================================================

put(Encoding, Shown, Current, Replay, Keys) ->
    barrel_p2p_map_keys:put({key, Encoding}, Shown, Current, Replay, Keys).

remove(Encoding, Current, Keys) ->
    barrel_p2p_map_keys:remove({key, Encoding}, Current, Keys).
