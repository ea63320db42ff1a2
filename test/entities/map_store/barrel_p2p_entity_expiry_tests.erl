%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which markers and receipts the map store keeps beyond its limits. The keys are so large that
%%% 600 entries of a kind are within those limits, and a further one is not.
-module(barrel_p2p_entity_expiry_tests).

-include_lib("eunit/include/eunit.hrl").

-define(WITHIN, 600).
-define(DAY_MS, 86400000).

expiry_test_() ->
    Cases = [
        fun markers_stay_while_a_member_may_lack_them/0,
        fun a_marker_that_has_arrived_late_is_needed_from_then_on/0,
        fun the_need_ends_after_a_week_and_the_latest_markers_stay/0,
        fun only_the_receipts_of_states_stay_beyond_the_limit/0,
        fun states_get_the_room_of_receipts_and_then_of_the_oldest_markers/0,
        fun states_also_get_the_bytes_of_markers/0
    ],
    Wrap = fun(Case) -> {atom_to_list(element(2, erlang:fun_info(Case, name))), fun() -> run(Case) end} end,
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, [{timeout, 120, Wrap(Case)} || Case <- Cases]}.

run(Case) ->
    {ok, _} = barrel_p2p_map:new(states),
    Options = #{name => name, module => test_entity, store => {map, states}, partitions => 1},
    {ok, Host} = barrel_p2p_entity:start_link(Options),
    undefined = barrel_p2p_entity:whereis(name, any),
    ok = sys:suspend(barrel_p2p_entity_spec:fetch(barrel_p2p_entity_map_sweeper, spec())),
    try
        Case()
    after
        ok = gen_server:stop(Host)
    end.

markers_stay_while_a_member_may_lack_them() ->
    Left = now_ms(),
    write_markers(1, ?WITHIN + 20, Left),
    ?assertEqual(needed, expire(Left)),
    ?assertEqual(lists:seq(1, ?WITHIN + 20), list(<<"deleted">>)),
    ?assertEqual(none, expire(now_ms() + 1)),
    ?assertEqual(lists:seq(21, ?WITHIN + 20), list(<<"deleted">>)).

a_marker_that_has_arrived_late_is_needed_from_then_on() ->
    Left = now_ms(),
    write_markers(1, ?WITHIN + 20, Left - 3 * ?DAY_MS),
    ?assertEqual(needed, expire(Left)),
    ?assertEqual(lists:seq(1, ?WITHIN + 20), list(<<"deleted">>)).

the_need_ends_after_a_week_and_the_latest_markers_stay() ->
    write_markers(1, ?WITHIN, now_ms() - 8 * ?DAY_MS),
    write_markers(?WITHIN + 1, ?WITHIN + 20, now_ms()),
    ?assertEqual(none, expire(now_ms() - 7 * ?DAY_MS)),
    ?assertEqual(lists:seq(21, ?WITHIN + 20), list(<<"deleted">>)).

only_the_receipts_of_states_stay_beyond_the_limit() ->
    Left = now_ms(),
    write_markers(1, 10, Left),
    write_receipts(1, ?WITHIN + 20, Left),
    ?assertEqual(needed, expire(Left)),
    ?assertEqual(lists:seq(11, ?WITHIN + 20), list(<<"read">>)),
    ?assertEqual(none, expire(now_ms() + 1)),
    ?assertEqual(lists:seq(21, ?WITHIN + 20), list(<<"read">>)).

states_get_the_room_of_receipts_and_then_of_the_oldest_markers() ->
    write_markers(1, ?WITHIN + 20, now_ms()),
    write_receipts(1001, 1000 + ?WITHIN + 2, now_ms()),
    ?assertEqual(needed, make_room(#{values => 90})),
    ?assertEqual(?WITHIN + 2, length(list(<<"read">>))),
    ?assertEqual(needed, make_room(#{values => 91})),
    ?assertEqual(?WITHIN, length(list(<<"read">>))),
    ?assertEqual(lists:seq(5, ?WITHIN + 20), list(<<"deleted">>)),
    ?assertEqual(none, make_room(#{values => 1000})),
    ?assertEqual(lists:seq(21, ?WITHIN + 20), list(<<"deleted">>)).

states_also_get_the_bytes_of_markers() ->
    write_markers(1, ?WITHIN + 20, now_ms()),
    ?assertEqual(needed, make_room(#{value_bytes => 750000})),
    ?assertEqual(lists:seq(1, ?WITHIN + 20), list(<<"deleted">>)),
    ?assertEqual(needed, make_room(#{value_bytes => 800000})),
    ?assertEqual(lists:seq(3, ?WITHIN + 20), list(<<"deleted">>)).

write_markers(First, Last, FromMs) ->
    write(<<"deleted">>, lists:seq(First, Last), fun(Number) -> FromMs + Number end).

write_receipts(First, Last, FromMs) ->
    write(<<"read">>, lists:seq(First, Last), fun(Number) -> {FromMs + Number, []} end).

write(Tag, Numbers, ToValue) ->
    Fence = barrel_p2p_entity_map_rank:next_fence(1 bsl 57, majority, {node(), []}, 0),
    Padding = binary:copy(<<0>>, (32 bsl 20) div ?WITHIN - 100),
    Put = fun(Number) -> ok = barrel_p2p_map:put(states, {Tag, {Number, Padding}, Fence}, ToValue(Number)) end,
    lists:foreach(Put, Numbers),
    ok = barrel_p2p_entity_map_index:await_events(spec(), infinity).

expire(NeededMs) ->
    barrel_p2p_entity_map_expiry:remove_expired(NeededMs, spec()).

make_room(Usage) ->
    Empty = #{values => 0, max_values => 100, value_bytes => 0, max_value_bytes => 1000000},
    barrel_p2p_entity_map_expiry:make_room(maps:merge(Empty, Usage), spec()).

%% The write follows the removals, and the index has their events after it.
list(Tag) ->
    ok = barrel_p2p_map:put(states, other, value),
    ok = barrel_p2p_entity_map_index:await_events(spec(), infinity),
    lists:sort([Number || {Of, {Number, _Padding}, _Fence} <- barrel_p2p_map:keys(states), Of =:= Tag]).

spec() ->
    barrel_p2p_entity_spec:find(name).

now_ms() ->
    barrel_p2p_clock:now(millisecond).
