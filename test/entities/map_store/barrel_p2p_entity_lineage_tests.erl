%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What the sweeper of a map may remove, and what a write replaces. `map_orders_SUITE' has the invariant.
-module(barrel_p2p_entity_lineage_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_entity_map_lineage, [classify/1, plan_sweep/3, plan_write/4]).

a_quorum_removes_all_that_its_version_replaces_test() ->
    [Third, Second, First] = Line = write_line([majority, minority, majority]),
    ?assertEqual({remove, Third, [First, Second], [Third]}, plan_sweep(classify(Line), quorum, present)),
    ?assertEqual({remove, Third, [First, Second], []}, plan_sweep(classify(Line), quorum, away)),
    ?assertEqual(keep, plan_sweep(classify([Third]), quorum, away)),
    ?assertEqual(tidy, plan_sweep(classify([Third#{receipt := none}]), quorum, away)).

a_quorum_first_writes_the_version_of_a_minority_again_test() ->
    [?assertEqual(rewrite, plan_sweep(classify(write_line(Line)), quorum, present)) || Line <- [[half], [majority, minority]]].

without_a_quorum_the_oldest_and_the_newest_stay_test() ->
    [Newest, Third, Second, _Oldest] = Line = write_line([minority, minority, half, minority]),
    ?assertEqual({remove, Newest, [Second, Third], []}, plan_sweep(classify(Line), apart, away)).

without_a_quorum_no_version_of_a_majority_goes_test() ->
    ?assertEqual(keep, plan_sweep(classify(write_line([majority, majority, majority, minority])), apart, away)).

the_marker_of_a_life_and_its_receipt_stay_test() ->
    [State, Marker, Old] = Line = add({state, new}, majority, add({deleted, 7}, majority, write_line([majority]))),
    ?assertEqual({remove, State, [Old], [Marker]}, plan_sweep(classify(Line), quorum, present)),
    ?assertEqual(keep, plan_sweep(classify([State, Marker#{receipt := none}]), quorum, present)).

a_deletion_is_later_than_the_one_before_whatever_the_clock_says_test() ->
    Line = add({deleted, 3}, majority, add({state, new}, majority, add({deleted, 7}, majority, []))),
    ?assertMatch(#{live := [#{content := {deleted, 8}}]}, classify(Line)).

a_marker_that_is_written_again_keeps_its_life_test() ->
    Line = add({deleted, 7}, minority, add({deleted, 7}, majority, write_line([majority]))),
    ?assertMatch(#{live := [#{content := {deleted, 7}}]}, classify(Line)).

a_marker_conflicts_with_a_merge_that_has_not_seen_it_test() ->
    [State, Marker, Old] = add({state, new}, majority, add({deleted, 7}, majority, write_line([majority]))),
    [Merged | _] = add({state, merged}, majority, [Old, State#{receipt := none}]),
    ?assertMatch(#{live := [Merged, Marker]}, classify([Merged, State, Marker, Old])).

a_state_without_a_receipt_joins_only_a_life_that_began_before_its_fence_test() ->
    [Bare] = write_line([majority]),
    CountMergeable = fun(DeletedAt) ->
        [State, _Marker] = add({state, new}, minority, add({deleted, DeletedAt}, minority, [])),
        {Mergeable, _Others} = barrel_p2p_entity_map_lineage:sort_out_losers([Bare, State], classify([Bare, State]), 0),
        length(Mergeable)
    end,
    FenceMs = barrel_p2p_fences:to_ms(map_get(fence, Bare)),
    ?assertEqual([1, 0], [CountMergeable(FenceMs - 1), CountMergeable(FenceMs + 1)]).

a_write_beside_an_unread_version_names_only_its_own_ancestors_test() ->
    [Rival, _Unseen, Base] = Line = write_line([majority, majority, majority]),
    ?assertEqual([Rival], barrel_p2p_entity_map_lineage:list_unread([Base], classify(Line))),
    {_Content, #{replaces := Replaces}} = plan_write({state, stale}, update, [Base], classify(Line)),
    ?assertEqual([barrel_p2p_entity_map_lineage:identify(Base)], Replaces).

%% The last two states have the hash of the first.
a_later_write_under_a_read_fence_is_a_conflict_whatever_its_state_test() ->
    [Successor, Read] = add({state, [1, 2, 5]}, majority, add({state, [1, 2]}, majority, [])),
    ?assertEqual(erlang:phash2([1, 2], 1 bsl 32), erlang:phash2([0, 1, 2], 1 bsl 32)),
    Check = fun(State) ->
        Later = overwrite(Read, State),
        ?assertMatch(#{live := [Successor, Later]}, classify([Successor, Later]))
    end,
    lists:foreach(Check, [[1, 2, 3], [0, 1, 2], [1, 2]]).

an_earlier_write_under_a_read_fence_is_outdated_test() ->
    [Earlier] = write_line([majority]),
    [Successor, _Read] = add({state, next}, majority, [overwrite(Earlier, later)]),
    ?assertMatch(#{live := [Successor], outdated := [Earlier]}, classify([Successor, Earlier])).

equal_updates_are_a_conflict_with_a_loser_test() ->
    Base = write_line([majority]),
    [[A, _], [B, _]] = [add({state, 1}, Standing, Base) || Standing <- [majority, minority]],
    ?assertMatch(#{live := [A, B]}, classify([A, B | Base])),
    ?assertEqual([B], list_losers([A, B])).

a_copy_of_an_equal_update_is_a_loser_too_test() ->
    Base = write_line([majority]),
    [Update, _] = add({state, 1}, majority, Base),
    [Copy | _] = copy({state, 1}, majority, add({state, 1}, minority, Base)),
    ?assertEqual([Copy], list_losers([Update, Copy])),
    ?assertEqual([Update], list_losers([Copy, Update])).

copies_of_one_version_have_no_loser_test() ->
    Base = write_line([majority]),
    [[A, _], [B, _]] = [copy({state, converted}, Standing, Base) || Standing <- [majority, minority]],
    ?assertMatch(#{live := [A]}, classify([A, B | Base])),
    [Other | _] = copy({state, other}, minority, Base),
    ?assertEqual([], list_losers([A, Other])).

a_copy_of_a_copy_replaces_their_origin_test() ->
    [Copy, Origin] = copy({state, 0}, majority, write_line([minority])),
    [Second, Copy] = copy({state, 0}, majority, [Copy]),
    ?assertMatch(#{live := [Second]}, classify([Second, Origin])).

a_copy_yields_to_later_writes_under_the_fence_of_its_origin_test() ->
    [Origin] = write_line([majority]),
    [Copy, _] = copy({state, converted}, majority, [Origin]),
    Later = overwrite(Origin, 0),
    [CopyOfLater, _] = copy({state, converted}, minority, [Later]),
    Drop = fun barrel_p2p_entity_map_lineage:drop_overtaken_copies/2,
    ?assertEqual([Later], Drop([Copy, Later], apart)),
    ?assertEqual([CopyOfLater], Drop([Copy, CopyOfLater], apart)).

without_a_quorum_a_deletion_leaves_only_the_states_of_a_quorum_test() ->
    [Marker, Second, First] = Line = add({deleted, 7}, half, write_line([half, half])),
    ?assertEqual({remove, Marker, [First, Second], []}, plan_sweep(classify(Line), apart, away)),
    [Other, Own, _OfQuorum] = Mixed = add({deleted, 7}, half, write_line([majority, half])),
    ?assertEqual({remove, Other, [Own], []}, plan_sweep(classify(Mixed), apart, away)).

a_quorum_writes_a_marker_again_only_to_remove_a_state_test() ->
    [Marker, _State] = Line = add({deleted, 7}, half, write_line([majority])),
    ?assertEqual(rewrite, plan_sweep(classify(Line), quorum, present)),
    ?assertEqual({remove, Marker, [], [Marker]}, plan_sweep(classify([Marker]), quorum, present)),
    ?assertEqual(tidy, plan_sweep(classify([Marker#{receipt := none}]), quorum, present)).

a_stored_receipt_has_the_items_of_earlier_releases_test() ->
    [#{fence := Own} = Copy, #{fence := Fence, stamp := Stamp}] = copy({state, new}, half, write_line([majority])),
    Digest = {Fence, erlang:phash2(0, 1 bsl 32)},
    Origin = {<<"origin">>, Digest, {Own, erlang:phash2(new, 1 bsl 32)}},
    Stored = barrel_p2p_entity_map_receipt:encode(Copy, 5),
    ?assertEqual({5, [Digest, {<<"stamp">>, Digest, Stamp}, Origin]}, Stored),
    ?assertEqual(map_get(receipt, Copy), barrel_p2p_entity_map_receipt:decode({ok, Stored}, Copy)).

a_receipt_of_an_earlier_release_names_by_the_hash_test() ->
    [Next, #{fence := Fence} = Read] = write_line([majority, majority]),
    Items = [{Fence, erlang:phash2(0, 1 bsl 32)}, {<<"unknown">>, 1, 2}, {<<"stamp">>, malformed}],
    Stored = Next#{receipt := barrel_p2p_entity_map_receipt:decode({ok, {5, Items}}, Next)},
    ?assertMatch(#{live := [Stored]}, classify([Stored, Read])),
    ?assertMatch(#{live := [Stored, _]}, classify([Stored, overwrite(Read, other)])).

of_two_minorities_the_one_with_the_last_write_of_a_majority_continues_test() ->
    [Before] = write_line([majority]),
    Last = overwrite(Before, last),
    [Remnant, _] = add({state, remnant}, minority, [Last]),
    Choose = fun(Standing, Read) ->
        [#{fence := Fence} = Written, _] = add({state, other}, Standing, [Read]),
        Other = Written#{fence := Fence + (1 bsl 16)},
        Versions = classify([Other, Remnant, Last]),
        map_get(content, barrel_p2p_entity_map_lineage:keep_quorum_writes(Other, [Other, Remnant], Versions))
    end,
    ?assertEqual({state, remnant}, Choose(minority, Before)),
    ?assertEqual({state, other}, Choose(minority, Last)),
    ?assertEqual({state, other}, Choose(majority, Before)).

the_last_write_of_a_cut_off_node_does_not_count_as_that_of_the_later_majority_test() ->
    [Shared] = write_line([majority]),
    Unshared = overwrite(Shared, unshared),
    [Stale, _] = add({state, stale}, minority, [Unshared]),
    [#{fence := Fence} = Written, _] = add({state, taken_over}, majority, [Shared]),
    TakenOver = Written#{fence := Fence + (1 bsl 16)},
    [Continued, _] = add({state, continued}, minority, [TakenOver]),
    Versions = classify([Continued, TakenOver, Stale, Unshared]),
    Choose = fun(ByRank) -> barrel_p2p_entity_map_lineage:keep_quorum_writes(ByRank, [Continued, Stale], Versions) end,
    ?assertEqual([Continued, Continued], lists:map(Choose, [Continued, Stale])).

list_losers(WinnerFirst) ->
    {Mergeable, Others} = barrel_p2p_entity_map_lineage:sort_out_losers(WinnerFirst, classify(WinnerFirst), 0),
    Mergeable ++ Others.

%% Returns the newest version first.
write_line(Standings) ->
    lists:foldl(fun(Standing, Line) -> add({state, length(Line)}, Standing, Line) end, [], Standings).

overwrite(Version, State) ->
    Version#{content := {state, State}, stamp := next_stamp()}.

add(Given, Standing, Line) ->
    write(update, Given, Standing, Line).

copy(Given, Standing, Line) ->
    write(copy, Given, Standing, Line).

write(Kind, Given, Standing, Line) ->
    #{live := Live} = Versions = classify(Line),
    {Content, Receipt} = plan_write(Given, Kind, lists:reverse(Live), Versions),
    Floor = lists:max([1 bsl 57 | [Fence || #{fence := Fence} <- Line]]),
    Fence = barrel_p2p_entity_map_rank:next_fence(Floor, Standing, {node(), []}, 0),
    Version = #{fence => Fence, stamp => next_stamp(), content => Content, receipt => Receipt},
    case Line of
        [] -> [Version#{receipt := none}];
        _ -> [Version | Line]
    end.

next_stamp() ->
    erlang:unique_integer([positive, monotonic]).
