%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests the pure parts of the soak: choices, model, subscriber and verdicts.
-module(barrel_p2p_soak_tests).

-include_lib("eunit/include/eunit.hrl").

-define(MODEL, barrel_p2p_soak_model).
-define(SUBSCRIBER, barrel_p2p_soak_subscriber).
-define(CHECK, barrel_p2p_soak_check).

%%%===================================================================
%%% Choices
%%%===================================================================

the_same_seed_makes_the_same_choices_test() ->
    ?assertEqual(drawn(200, 4711), drawn(200, 4711)),
    ?assertNotEqual(drawn(200, 4711), drawn(200, 4712)).

every_kind_is_chosen_and_faults_are_few_test() ->
    Kinds = [Kind || #{kind := Kind} <- drawn(5000, 1)],
    ?assertEqual(lists:sort(barrel_p2p_soak_choice:kinds()), lists:usort(Kinds)),
    Faults = length(lists:filter(fun barrel_p2p_soak_choice:is_fault/1, Kinds)),
    ?assert(Faults > 10),
    ?assert(Faults < 150).

drawn(N, Seed) ->
    Draw = fun(_, Rng) -> barrel_p2p_soak_choice:draw(Rng) end,
    {Choices, _} = lists:mapfoldl(Draw, barrel_p2p_soak_choice:new(Seed), lists:seq(1, N)),
    Choices.

%%%===================================================================
%%% Model
%%%===================================================================

a_service_exists_until_it_is_unregistered_or_its_node_stops_test() ->
    Three = lists:foldl(fun({Node, Name}, M) -> ?MODEL:registered(Node, Name, #{}, M) end, ?MODEL:new(), [{a, x}, {a, y}, {b, x}]),
    Again = ?MODEL:registered(b, x, #{n => 2}, Three),
    ?assertEqual([{x, a, #{}}, {x, b, #{n => 2}}, {y, a, #{}}], ?MODEL:services(Again)),
    ?assertEqual([{x, b, #{n => 2}}], ?MODEL:services(?MODEL:ended(a, Again))),
    ?assertEqual([{x, a, #{}}, {y, a, #{}}], ?MODEL:services(?MODEL:unregistered(b, x, Again))),
    ?assert(?MODEL:is_registered(b, x, Again)),
    ?assertNot(?MODEL:is_registered(b, y, Again)).

a_value_that_was_acknowledged_must_be_there_test() ->
    Model = ?MODEL:wrote(m, k, {value, 2}, ?MODEL:wrote(m, k, {value, 1}, ?MODEL:new())),
    ?assertEqual([], ?MODEL:judge(m, #{k => 2}, Model)),
    ?assertEqual([{k, [{value, 2}], {value, 1}}], ?MODEL:judge(m, #{k => 1}, Model)),
    ?assertEqual([{k, [{value, 2}], none}], ?MODEL:judge(m, #{}, Model)),
    ?assertEqual([{z, [none], {value, 9}}], ?MODEL:judge(m, #{k => 2, z => 9}, Model)),
    %% other maps are not affected
    ?assertEqual([], ?MODEL:judge(other, #{}, Model)).

a_removal_where_the_value_was_unknown_may_have_removed_nothing_test() ->
    Model = ?MODEL:perhaps(m, k, none, ?MODEL:wrote(m, k, {value, 1}, ?MODEL:new())),
    [?assertEqual([], ?MODEL:judge(m, View, Model)) || View <- [#{}, #{k => 1}]],
    ?assertMatch([{k, _, {value, 2}}], ?MODEL:judge(m, #{k => 2}, Model)),
    %% a key without a value stays certain
    Nothing = ?MODEL:perhaps(m, k, none, ?MODEL:wrote(m, k, none, ?MODEL:new())),
    ?assertEqual({1, 1}, ?MODEL:certain(m, Nothing)).

a_key_that_was_removed_must_not_be_there_test() ->
    Model = ?MODEL:wrote(m, k, none, ?MODEL:wrote(m, k, {value, 1}, ?MODEL:new())),
    ?assertEqual([], ?MODEL:judge(m, #{}, Model)),
    ?assertEqual([{k, [none], {value, 1}}], ?MODEL:judge(m, #{k => 1}, Model)).

a_writer_that_died_may_have_written_test() ->
    Model = ?MODEL:perhaps(m, k, {value, 2}, ?MODEL:wrote(m, k, {value, 1}, ?MODEL:new())),
    [?assertEqual([], ?MODEL:judge(m, #{k => V}, Model)) || V <- [1, 2]],
    ?assertMatch([{k, _, none}], ?MODEL:judge(m, #{}, Model)),
    ?assertEqual({0, 1}, ?MODEL:certain(m, Model)),
    %% the next acknowledged write makes it certain
    Next = ?MODEL:wrote(m, k, {value, 3}, Model),
    ?assertMatch([{k, [{value, 3}], {value, 2}}], ?MODEL:judge(m, #{k => 2}, Next)),
    ?assertEqual({1, 1}, ?MODEL:certain(m, Next)).

a_value_on_a_remaining_replica_is_not_lost_test() ->
    Model = ?MODEL:wrote(m, k, {value, 2}, ?MODEL:new()),
    Kept = ?MODEL:lost(m, [#{k => 1}, #{k => 2}], Model),
    ?assertMatch([{k, _, {value, 1}}], ?MODEL:judge(m, #{k => 1}, Kept)),
    Lost = ?MODEL:lost(m, [#{k => 1}, #{}], Model),
    [?assertEqual([], ?MODEL:judge(m, View, Lost)) || View <- [#{k => 1}, #{k => 2}, #{}]],
    ?assertMatch([{k, _, {value, 3}}], ?MODEL:judge(m, #{k => 3}, Lost)).

a_removal_on_all_remaining_replicas_is_not_lost_test() ->
    Model = ?MODEL:wrote(m, k, none, ?MODEL:new()),
    ?assertMatch([_], ?MODEL:judge(m, #{k => 1}, ?MODEL:lost(m, [#{}, #{}], Model))),
    ?assertEqual([], ?MODEL:judge(m, #{k => 1}, ?MODEL:lost(m, [#{}, #{k => 1}], Model))).

%%%===================================================================
%%% Events
%%%===================================================================

events_update_the_snapshot_test() ->
    State = apply_events(#{{member, a} => []}, [
        {barrel_p2p_event, {node_up, b}},
        {barrel_p2p_event, {node_down, a, unreachable}},
        {barrel_p2p_event, {peer_up, b}},
        {barrel_p2p_event, joined},
        {barrel_p2p_service_event, {service_registered, x, b}},
        {barrel_p2p_service_event, {service_updated, x, b}},
        {barrel_p2p_map, m, {put, k, 1}},
        {barrel_p2p_map, m, {put, k, 2}},
        {barrel_p2p_map, m, {put, l, 2}},
        {barrel_p2p_map, m, {remove, l}}
    ]),
    ?assertEqual([], ?SUBSCRIBER:wrong(State)),
    ?assertEqual(
        #{{member, b} => [], {peer, b} => [], {service, x, b} => [], {value, m, k} => erlang:phash2(2)}, ?SUBSCRIBER:items(State)
    ).

an_event_that_changes_nothing_is_wrong_test_() ->
    Items = #{{member, a} => [], {service, x, a} => [], {value, m, k} => erlang:phash2(1)},
    [
        ?_assertEqual([Wrong], ?SUBSCRIBER:wrong(apply_events(Items, [Event])))
     || {Event, Wrong} <- [
            {{barrel_p2p_event, {node_up, a}}, {added_twice, {member, a}}},
            {{barrel_p2p_event, {node_down, b, left}}, {removed_twice, {member, b}}},
            {{barrel_p2p_event, {peer_down, a, dropped}}, {removed_twice, {peer, a}}},
            {{barrel_p2p_service_event, {service_registered, x, a}}, {added_twice, {service, x, a}}},
            {{barrel_p2p_service_event, {service_down, x, b, left}}, {removed_twice, {service, x, b}}},
            {{barrel_p2p_service_event, {service_updated, y, a}}, {was_not_there, {service, y, a}}},
            {{barrel_p2p_map, m, {put, k, 1}}, {added_twice, {value, m, k}}},
            {{barrel_p2p_map, m, {remove, l}}, {removed_twice, {value, m, l}}},
            {something, {unknown, something}}
        ]
    ].

apply_events(Items, Events) ->
    lists:foldl(fun ?SUBSCRIBER:event/2, ?SUBSCRIBER:new(Items), Events).

%%%===================================================================
%%% Verdicts
%%%===================================================================

one_slot_may_stay_empty_when_the_total_is_odd_test() ->
    %% e has two neighbours, and no other node has room
    Views = #{a => [b, c, d], b => [a, c, e], c => [a, b, d], d => [a, c, e], e => [b, d]},
    ?assertEqual([], ?CHECK:full_views([a, b, c, d, e], Views, 3)).

views_that_are_wrong_are_named_test_() ->
    Whole = #{a => [b, c], b => [a, c], c => [a, b]},
    Star = #{a => [b, c, d], b => [a], c => [a], d => [a]},
    Halves = #{a => [b], b => [a], c => [d], d => [c]},
    [
        ?_assertEqual([], ?CHECK:full_views([a, b, c], Whole, 3)),
        ?_assertMatch([{too_large, a, _}], ?CHECK:full_views([a, b, c, d], Star, 2) -- lacking([b, c, d])),
        ?_assert(lists:member({not_living, a, [z]}, ?CHECK:full_views([a, b, c], Whole#{a => [b, z]}, 2))),
        ?_assert(lists:member({one_sided, b, a}, ?CHECK:full_views([a, b, c], Whole#{a => [c]}, 2))),
        ?_assert(lists:member({not_full, a, [b]}, ?CHECK:full_views([a, b, c], #{a => [b], b => [a], c => []}, 2))),
        ?_assert(lists:member({cannot_be_reached, [c, d]}, ?CHECK:full_views([a, b, c, d], Halves, 3)))
    ].

lacking(Nodes) ->
    [{not_full, Node, [a]} || Node <- Nodes].

growth_beyond_what_is_allowed_is_named_test() ->
    Then = #{processes => 60, atoms => 10000, resident => 70000000},
    ?assertEqual([], ?CHECK:grown(Then, Then#{atoms => 10011, resident => 80000000, processes => 59}, 1)),
    ?assertEqual([{processes, 60, 61}], ?CHECK:grown(Then, Then#{processes => 61}, 1)),
    ?assertEqual([{atoms, 10000, 10012}], ?CHECK:grown(Then, Then#{atoms => 10012}, 1)).

errors_in_a_log_are_found_test() ->
    Log = <<
        "=NOTICE REPORT==== 1 ===\nall is well, =ERROR REPORT==== it says\n"
        "=ERROR REPORT==== 2 ===\nsomething\n"
        "=WARNING REPORT==== 3 ===\nno\n"
        "=SUPERVISOR REPORT==== 4 ===\n  child\n"
    >>,
    ?assertEqual([<<"=ERROR REPORT==== 2 === / something">>, <<"=SUPERVISOR REPORT==== 4 === /   child">>], ?CHECK:crashes(Log)),
    ?assertEqual([], ?CHECK:crashes(<<>>)).

verdicts_of_several_checkpoints_are_one_row_test() ->
    ?assertEqual(
        [{members, "9 nodes", [late]}, {memory, "3 nodes", []}],
        ?CHECK:table([{memory, "2 nodes", []}, {members, "8 nodes", [late]}, {memory, "3 nodes", []}, {members, "9 nodes", []}])
    ).
