%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Conflicts in the map store, on one node. The tests write the entries of the other nodes.
%%% This module is also an entity with `merge'.
-module(barrel_p2p_entity_conflict_tests).

-include_lib("eunit/include/eunit.hrl").

-export([init/2, handle_call/3, merge/3]).

-import(test_groups, [await/1]).

init(Key, Given) -> test_entity:init(Key, Given).

handle_call(Request, From, State) -> test_entity:handle_call(Request, From, State).

merge(crashes, _A, _B) -> error(on_purpose);
merge(hangs, _A, _B) -> receive never -> ok end;
merge(grows, _A, _B) -> <<0:800000>>;
merge(_Key, A, B) -> lists:umerge(A, B).

the_standing_of_the_writers_decides_test() ->
    Rows = [
        %% the later write, the earlier write, and the winner
        {{minority, 2}, {majority, 1}, earlier},
        {{minority, 2}, {half, 1}, earlier},
        {{majority, 1}, {majority, 2}, earlier},
        {{majority, 1}, {half, 2}, earlier},
        {{minority, 1}, {minority, 2}, later},
        {{half, 1}, {half, 2}, later},
        {{alone, 2}, {minority, 1}, earlier},
        {{alone, 2}, {alone, 1}, earlier},
        {{alone, 1}, {alone, 2}, later},
        {{open, 2}, {minority, 1}, earlier},
        {{alone, 2}, {open, 1}, earlier},
        {{yielded, 2}, {alone, 1}, earlier},
        {{kept, 9000}, {majority, 1}, later},
        {{kept, 1}, {majority, 9000}, earlier}
    ],
    Check = fun({Later, Earlier, Winner}) ->
        Fences = #{later => fence(Later), earlier => fence(Earlier)},
        Fates = #{fence(Later) => element(1, Later), fence(Earlier) => element(1, Earlier)},
        Chosen = barrel_p2p_entity_map_rank:choose([fence(Later), fence(Earlier)], fun(Own) -> map_get(Own, Fates) end),
        ?assertEqual(map_get(Winner, Fences), Chosen, {Later, Earlier})
    end,
    lists:foreach(Check, Rows).

%% The names `a0q' and `a1a' are atoms with one hash.
nodes_that_know_each_other_choose_different_fences_test_() ->
    Floor = fence({majority, 1}),
    Crowd = [list_to_atom("n" ++ integer_to_list(N)) || N <- lists:seq(1, 600)],
    Choose = fun(Standing, Writers) ->
        Randoms = lists:seq(0, 511, 1 + length(element(2, Writers)) div 10),
        lists:usort([barrel_p2p_entity_map_rank:next_fence(Floor, Standing, Writers, Random) || Random <- Randoms])
    end,
    Check = fun(Standing, KnownToA, KnownToB) ->
        OfA = Choose(Standing, {a0q, [a1a | KnownToA]}),
        OfB = Choose(Standing, {a1a, [a0q | KnownToB]}),
        ?assertEqual(OfA, OfA -- OfB),
        ?assert(lists:min(OfA ++ OfB) > Floor),
        ?assertEqual([Standing], lists:usort(lists:map(fun barrel_p2p_entity_map_rank:standing/1, OfA ++ OfB)))
    end,
    Views = [{[], []}, {[c], [c]}, {[c, d], [e]}, {Crowd, []}, {Crowd, Crowd}],
    [?_test(Check(Standing, A, B)) || Standing <- [alone, minority, half, majority], {A, B} <- Views].

conflicts_test_() ->
    Cases = [
        fun a_save_succeeds_beside_a_write_that_it_has_not_read/0,
        fun such_a_save_does_not_outrank_a_better_version/0,
        fun a_late_write_is_kept_as_a_loss_without_a_request/0,
        fun the_winner_gets_the_highest_fence/0,
        fun the_fence_of_a_removed_version_is_not_used_again/0,
        fun a_save_takes_no_fence_of_an_unreachable_member/0,
        fun merge_gets_all_sides/0,
        fun a_merge_that_fails_keeps_the_other_state/0,
        fun what_was_read_or_only_initialized_is_no_conflict/0,
        fun a_deletion_conflicts_with_a_write_that_it_has_not_read/0,
        fun merge_joins_no_state_from_before_a_deletion/0,
        fun merge_joins_the_states_of_one_life/0,
        fun a_new_state_joins_one_that_has_arrived_during_its_callback/0,
        fun equal_updates_are_a_conflict/0,
        fun with_merge_equal_states_are_no_loss/0,
        fun a_state_with_a_read_hash_is_merged/0,
        fun a_return_to_a_read_state_is_a_loss/0,
        fun a_removal_spares_a_return_to_the_removed_state/0,
        fun losses_under_one_fence_are_all_listed/0,
        fun a_loss_that_an_earlier_release_has_listed_is_not_repeated/0,
        fun a_repeated_save_is_no_rival_of_its_first_attempt/0,
        fun updates_that_return_to_the_state_of_a_copy_do_not_yield/0,
        fun a_converted_state_is_saved_and_displaces_no_update/0,
        fun a_node_that_was_always_alone_loses/0,
        fun a_state_that_is_gone_without_a_deletion_is_a_loss/0,
        fun a_receipt_goes_also_if_a_sweep_has_found_it_before_its_version/0,
        fun deleted_keys_are_not_stored_keys/0,
        fun the_function_has_whole_states_and_the_command_shortens_them/0,
        fun a_loss_is_listed_although_the_index_lags/0,
        fun a_deletion_outlasts_the_week_of_a_loss/0,
        fun a_loss_is_a_finding_for_an_hour_and_listed_for_a_week/0
    ],
    Wrap = fun(Case) -> {atom_to_list(element(2, erlang:fun_info(Case, name))), fun() -> run(Case) end} end,
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, [{timeout, 120, Wrap(Case)} || Case <- Cases]}.

run(Case) ->
    {ok, _} = barrel_p2p_map:new(states),
    try
        Case()
    after
        ok = test_entity:unhook(),
        [ok = gen_server:stop(Host) || #{pid := Host} <- barrel_p2p_entity_stats:specs()]
    end.

a_save_succeeds_beside_a_write_that_it_has_not_read() ->
    write(a, {majority, 1}, 20),
    start(test_entity),
    Overtaken = fun(_, 20) -> {reply, write(a, {majority, 1}, 19), 30} end,
    ?assertEqual(ok, call(a, Overtaken)),
    ?assertExit({{save_failed, too_large}, _}, call(a, {set, <<0:500000>>})),
    ?assertEqual(31, call(a, add)),
    ?assertEqual([{<<"a">>, <<"19">>}], losses()),
    await(fun() -> [State || {_, State} <- list_states(a)] =:= [31] end).

such_a_save_does_not_outrank_a_better_version() ->
    write(a, {majority, 1}, 1),
    start(test_entity),
    Overtaken = fun(_, 1) -> {reply, write(a, {majority, 2}, successor), stale} end,
    ?assertEqual(ok, call(a, Overtaken)),
    await(fun() -> losses() =:= [{<<"a">>, <<"stale">>}] end),
    ?assertEqual(successor, call(a, get)).

a_late_write_is_kept_as_a_loss_without_a_request() ->
    write(a, {majority, 1}, 1),
    start(test_entity),
    ?assertEqual(2, call(a, add)),
    write(a, {majority, 1}, late),
    await(fun() -> losses() =:= [{<<"a">>, <<"late">>}] end),
    ?assertEqual(2, call(a, get)).

the_winner_gets_the_highest_fence() ->
    write(a, {majority, 1}, kept),
    write(a, {minority, 1 bsl 41}, cut_off),
    start(test_entity),
    ?assertEqual(kept, call(a, get)),
    await(fun() -> length(list_states(a)) =:= 1 end),
    [{Fence, kept}] = list_states(a),
    ?assert(Fence > fence({minority, 1 bsl 41})),
    ?assertEqual([{<<"a">>, <<"cut_off">>}], losses()).

%% The removal of the own version arrives before its successor, and before the removal of the older one.
the_fence_of_a_removed_version_is_not_used_again() ->
    write(a, {majority, 1 bsl 41}, 1),
    start(test_entity),
    suspend_sweeper(),
    ?assertEqual(2, call(a, add)),
    [_, {Removed, 2}] = list_states(a),
    ok = barrel_p2p_map:remove(states, {a, Removed}),
    _ = barrel_p2p_entity_request:send(name, a, load, barrel_p2p_time:deadline(30000)),
    ?assertEqual(2, call(a, add)),
    [_, {Next, 2}] = list_states(a),
    ?assert(barrel_p2p_fences:to_ms(Next) > barrel_p2p_fences:to_ms(Removed)).

a_save_takes_no_fence_of_an_unreachable_member() ->
    Keys = lists:seq(1, 30),
    [write(Key, {majority, 1 bsl 41}, 1) || Key <- Keys],
    start(test_entity),
    suspend_sweeper(),
    Member = #{key => <<0:256>>, addresses => [], incarnation => 1, hidden => false, status => unreachable},
    ok = barrel_p2p_directory:put(other@host, Member),
    try
        [2 = call(Key, add) || Key <- Keys]
    after
        ok = barrel_p2p_directory:delete(other@host, gone)
    end,
    Fences = [Fence || Key <- Keys, {Fence, 2} <- list_states(Key)],
    OfOther = [
        barrel_p2p_entity_map_rank:next_fence(fence({majority, 1 bsl 41}), Standing, {other@host, [node()]}, Random)
     || Standing <- lists:usort(lists:map(fun barrel_p2p_entity_map_rank:standing/1, Fences)),
        Random <- lists:seq(0, 511)
    ],
    ?assertEqual(length(Keys), length([Fence || Fence <- Fences, not lists:member(Fence, OfOther)])).

merge_gets_all_sides() ->
    [write(a, {minority, Ms}, [Ms]) || Ms <- [1, 2, 3]],
    start(?MODULE),
    ?assertEqual([1, 2, 3], call(a, get)),
    write(a, {minority, 4}, [4]),
    await(fun() -> call(a, get) =:= [1, 2, 3, 4] end),
    ?assertEqual([], losses()).

a_merge_that_fails_keeps_the_other_state() ->
    Keys = [crashes, grows, hangs],
    [write(Key, {majority, Ms}, Ms) || Key <- Keys, Ms <- [1, 2]],
    start(?MODULE),
    ?assertEqual([2, 2, 2], [call(Key, get) || Key <- Keys]),
    ?assertEqual([{atom_to_binary(Key), <<"1">>} || Key <- Keys], losses()).

what_was_read_or_only_initialized_is_no_conflict() ->
    Receipt = {os:system_time(millisecond), [{fence({majority, 1}), erlang:phash2(old, 1 bsl 32)}]},
    Keys = [read, rewritten, initialized],
    [ok = barrel_p2p_map:put(states, {<<"read">>, Key, fence({majority, 2})}, Receipt) || Key <- Keys],
    [write(Key, {majority, 2}, 2) || Key <- Keys],
    write(read, {majority, 1}, old),
    write(rewritten, {majority, 1}, unread),
    ok = barrel_p2p_map:put(states, {initialized, 0}, 0),
    start(test_entity),
    ?assertEqual([3, 3, 3], [call(Key, add) || Key <- Keys]),
    ?assertEqual([{<<"rewritten">>, <<"unread">>}], losses()).

a_deletion_conflicts_with_a_write_that_it_has_not_read() ->
    write(other, {majority, 1}, 1),
    start(test_entity),
    [{1, ok} = {call(Key, add), barrel_p2p_entity:delete(name, Key)} || Key <- [a, b, again]],
    ?assertEqual(1, call(again, add)),
    write(a, {minority, 1}, unread),
    write(b, {majority, 1 bsl 41}, successor),
    await(fun() -> losses() =:= [{<<"a">>, <<"unread">>}, {<<"b">>, <<"(deleted)">>}] end),
    ?assertEqual([0, successor], [call(Key, get) || Key <- [a, b]]).

%% The sweeper leaves the marker and the receipt that names it.
merge_joins_no_state_from_before_a_deletion() ->
    write(a, {majority, 1}, [tea]),
    start(?MODULE),
    ok = barrel_p2p_entity:delete(name, a),
    ok = call(a, {set, [coffee]}),
    await(fun() -> length(list_states(a)) =:= 1 end),
    write(a, {minority, 1 bsl 41}, [milk, tea]),
    await(fun() -> losses() =:= [{<<"a">>, <<"[milk,tea]">>}] end),
    ?assertEqual([coffee], call(a, get)).

merge_joins_the_states_of_one_life() ->
    write(a, {majority, 1}, [tea]),
    start(?MODULE),
    ok = barrel_p2p_entity:delete(name, a),
    ok = call(a, {set, [coffee]}),
    [DeletedAt] = [WallMs || {{<<"deleted">>, a, _}, WallMs} <- barrel_p2p_map:to_list(states)],
    write_receipt(a, {minority, 1 bsl 41}, [{<<"life">>, DeletedAt}]),
    write(a, {minority, 1 bsl 41}, [sugar]),
    await(fun() -> call(a, get) =:= [coffee, sugar] end),
    ?assertEqual([], losses()).

a_new_state_joins_one_that_has_arrived_during_its_callback() ->
    DeletedAt = os:system_time(millisecond),
    ok = barrel_p2p_map:put(states, {<<"deleted">>, a, fence({majority, 1})}, DeletedAt),
    start(?MODULE),
    Overtaken = fun(_, 0) ->
        write_receipt(a, {minority, 2}, [{<<"life">>, DeletedAt}]),
        {reply, write(a, {minority, 2}, [sugar]), [coffee]}
    end,
    ?assertEqual(ok, call(a, Overtaken)),
    await(fun() -> call(a, get) =:= [coffee, sugar] end),
    ?assertEqual([], losses()).

equal_updates_are_a_conflict() ->
    [write(a, Writer, 5) || Writer <- [{majority, 1}, {minority, 2}]],
    start(test_entity),
    ?assertEqual([6, 7], [call(a, add), call(a, add)]),
    write(a, {minority, 3}, 7),
    await(fun() -> losses() =:= [{<<"a">>, <<"5">>}, {<<"a">>, <<"7">>}] end),
    ?assertEqual(8, call(a, add)),
    await(fun() -> length(list_states(a)) =:= 1 end).

%% The `merge' of this key would fail.
with_merge_equal_states_are_no_loss() ->
    [write(crashes, Writer, [tea]) || Writer <- [{majority, 1}, {minority, 2}]],
    start(?MODULE),
    ?assertEqual([tea], call(crashes, get)),
    await(fun() -> length(list_states(crashes)) =:= 1 end),
    ?assertEqual([], losses()).

a_state_with_a_read_hash_is_merged() ->
    write(a, {majority, 1}, [1, 2]),
    start(?MODULE),
    suspend_sweeper(),
    ok = call(a, {set, [1, 2, 5]}),
    write(a, {majority, 1}, [0, 1, 2]),
    await(fun() -> call(a, get) =:= [0, 1, 2, 5] end),
    ?assertEqual([], losses()).

%% One key returns after the save of its rival, and one during its callback.
a_return_to_a_read_state_is_a_loss() ->
    [write(Key, {majority, 1}, locked) || Key <- [after_save, in_callback]],
    start(test_entity),
    suspend_sweeper(),
    Return = fun(Key) -> lists:foreach(fun(State) -> write(Key, {majority, 1}, State) end, [open, locked]) end,
    ok = call(after_save, {set, broken}),
    Return(after_save),
    ok = call(in_callback, fun(_, locked) -> {reply, Return(in_callback), broken} end),
    ok = sys:resume(helper(barrel_p2p_entity_map_sweeper)),
    await(fun() -> [Key || {Key, _State} <- losses()] =:= [<<"after_save">>, <<"in_callback">>] end).

a_removal_spares_a_return_to_the_removed_state() ->
    MapKey = {a, fence({majority, 1})},
    write(a, {majority, 1}, locked),
    #{MapKey := {locked, Read}} = barrel_p2p_map_versions:get_stamped(states, [MapKey]),
    [write(a, {majority, 1}, State) || State <- [open, locked]],
    ok = barrel_p2p_map_versions:remove_exact(states, [{MapKey, locked, Read}], #{}),
    #{MapKey := {locked, Later}} = barrel_p2p_map_versions:get_stamped(states, [MapKey]),
    ?assert(Later > Read),
    ok = barrel_p2p_map_versions:remove_exact(states, [{MapKey, locked, Later}], #{}),
    ?assertEqual(#{}, barrel_p2p_map_versions:get_stamped(states, [MapKey])).

losses_under_one_fence_are_all_listed() ->
    write(a, {majority, 2}, kept),
    start(test_entity),
    Lose = fun({Count, State}) ->
        write(a, {minority, 1}, State),
        await(fun() -> length(losses()) =:= Count end)
    end,
    lists:foreach(Lose, lists:enumerate([[1, 2], [0, 1, 2], [1, 2]])),
    ?assertEqual([<<"[0,1,2]">>, <<"[1,2]">>, <<"[1,2]">>], [State || {_Key, State} <- losses()]).

a_loss_that_an_earlier_release_has_listed_is_not_repeated() ->
    Id = {fence({minority, 1}), erlang:phash2({state, [1, 2]})},
    Loss = {os:system_time(millisecond), [[1, 2]]},
    [ok = barrel_p2p_map:put(states, {<<"lost">>, Key, Id}, Loss) || Key <- [other, same]],
    [write(Key, {majority, 2}, kept) || Key <- [other, same]],
    write(other, {minority, 1}, [0, 1, 2]),
    write(same, {minority, 1}, [1, 2]),
    start(test_entity),
    ?assertEqual([kept, kept], [call(Key, get) || Key <- [other, same]]),
    Expected = [{<<"other">>, <<"[0,1,2]">>}, {<<"other">>, <<"[1,2]">>}, {<<"same">>, <<"[1,2]">>}],
    ?assertEqual(Expected, losses()).

%% The callback makes the attempt whose result the entity has not got.
a_repeated_save_is_no_rival_of_its_first_attempt() ->
    write(taken_over, {majority, 1}, 1),
    start(test_entity),
    #{backend := {Store, Arg}} = barrel_p2p_entity_spec:find(name),
    Attempt = fun(Key, Handle) ->
        {ok, _Lost} = Store:save(Arg, Key, 2, Handle),
        {reply, ok, 2}
    end,
    {ok, 1, Loaded} = Store:load(Arg, taken_over),
    ok = call(taken_over, fun(_, 1) -> Attempt(taken_over, Loaded) end),
    ok = call(new, fun(_, 0) -> Attempt(new, undefined) end),
    await(fun() -> [State || Key <- [new, taken_over], {_, State} <- list_states(Key)] =:= [2, 2] end),
    ?assertEqual([], losses()).

updates_that_return_to_the_state_of_a_copy_do_not_yield() ->
    write(a, {majority, 1}, {old, 1}),
    ok = test_entity:hook(init, fun(_, {saved, {old, Count}}) -> {ok, Count}; (_, _) -> default end),
    start(test_entity),
    suspend_sweeper(),
    ?assertEqual([1, 2, ok], [call(a, Request) || Request <- [get, add, {set, 1}]]),
    write(a, {majority, 1}, 9),
    await(fun() -> is_integer(call(a, get)) andalso losses() =/= [] end),
    [{<<"a">>, Lost}] = losses(),
    ?assertEqual([1, 9], lists:sort([binary_to_integer(Lost), call(a, get)])).

%% The sweeper would remove the receipts, because no member is away.
a_converted_state_is_saved_and_displaces_no_update() ->
    Keys = [taken_over, overwritten],
    [write(Key, {majority, 1}, {old, 1}) || Key <- Keys],
    ok = test_entity:hook(init, fun(_, {saved, {old, Count}}) -> {ok, Count}; (_, _) -> default end),
    start(test_entity),
    suspend_sweeper(),
    ?assertEqual([1, 1], [call(Key, get) || Key <- Keys]),
    ?assertMatch([{_, {old, 1}}, {_, 1}], list_states(taken_over)),
    write_receipt(taken_over, {minority, 2}, [{fence({majority, 1}), erlang:phash2({old, 1}, 1 bsl 32)}]),
    write(taken_over, {minority, 2}, 2),
    write(overwritten, {majority, 1}, 2),
    await(fun() -> [call(Key, get) || Key <- Keys] =:= [2, 2] end),
    ?assertEqual([], losses()).

a_node_that_was_always_alone_loses() ->
    start(test_entity),
    ok = call(a, {set, founded}),
    write(a, {minority, 1}, older),
    await(fun() -> losses() =:= [{<<"a">>, <<"founded">>}] end),
    ?assertEqual(older, call(a, get)).

a_state_that_is_gone_without_a_deletion_is_a_loss() ->
    [write(Key, {majority, 1}, 1) || Key <- [deleted, gone]],
    start(test_entity),
    suspend_sweeper(),
    [ok = barrel_p2p_map:remove(states, {Key, fence({majority, 1})}) || Key <- [deleted, gone]],
    ok = barrel_p2p_map:put(states, {<<"deleted">>, deleted, fence({majority, 2})}, os:system_time(millisecond)),
    ?assertEqual([0, 0], [call(Key, get) || Key <- [deleted, gone]]),
    ?assertMatch({ok, [#{key := gone, lost := unknown}]}, barrel_p2p_entity:losses(name)).

a_receipt_goes_also_if_a_sweep_has_found_it_before_its_version() ->
    start(test_entity),
    undefined = barrel_p2p_entity:whereis(name, any),
    [write_receipt(Key, {majority, 2}, [{fence({majority, 1}), 0}]) || Key <- [state, marker]],
    Sweeper = helper(barrel_p2p_entity_map_sweeper),
    Sweeper ! sweep,
    _ = sys:get_state(Sweeper),
    write(state, {majority, 2}, 2),
    ok = barrel_p2p_map:put(states, {<<"deleted">>, marker, fence({majority, 2})}, os:system_time(millisecond)),
    await(fun() -> [Key || {<<"read">>, Key, _} <- barrel_p2p_map:keys(states)] =:= [] end).

deleted_keys_are_not_stored_keys() ->
    start(test_entity),
    ?assertEqual(0, call(read, get)),
    suspend_sweeper(),
    [{1, ok} = {call(Key, add), barrel_p2p_entity:delete(name, Key)} || Key <- [deleted, again]],
    ?assertEqual(1, call(again, add)),
    {ok, Keys} = barrel_p2p_entity:stored_keys(name),
    ?assertEqual([again, read], lists:sort(Keys)).

the_function_has_whole_states_and_the_command_shortens_them() ->
    Large = lists:seq(1000, 5000),
    write(a, {minority, 1}, Large),
    write(a, {majority, 2}, kept),
    ?assertEqual({error, not_running}, barrel_p2p_entity:losses(name)),
    start(test_entity),
    ?assertEqual(kept, call(a, get)),
    ?assertMatch({ok, [#{key := a, at := _, lost := {state, Large}}]}, barrel_p2p_entity:losses(name)),
    ?assertMatch([{<<"a">>, <<"[1000,1001,", _/binary>> = Text}] when byte_size(Text) =< 200, losses()).

a_loss_is_listed_although_the_index_lags() ->
    start(test_entity),
    ?assertEqual(0, call(a, get)),
    Index = helper(barrel_p2p_entity_map_index),
    ok = sys:suspend(Index),
    ok = barrel_p2p_map:put(states, {<<"lost">>, a, {1, 1}}, {os:system_time(millisecond), [state]}),
    {Lister, Monitor} = spawn_monitor(fun() -> exit({listed, losses()}) end),
    await(fun() ->
        {messages, Messages} = process_info(Index, messages),
        lists:keymember(events, 3, Messages) orelse not is_process_alive(Lister)
    end),
    ok = sys:resume(Index),
    receive
        {'DOWN', Monitor, process, Lister, Reason} -> ?assertEqual({listed, [{<<"a">>, <<"state">>}]}, Reason)
    end.

a_deletion_outlasts_the_week_of_a_loss() ->
    LastYear = os:system_time(millisecond) - 365 * 86400000,
    Marker = {<<"deleted">>, a, fence({majority, 1})},
    Loss = {<<"lost">>, a, {1, 1}},
    ok = barrel_p2p_map:put(states, Marker, LastYear),
    ok = barrel_p2p_map:put(states, Loss, {LastYear, [state]}),
    start(test_entity),
    suspend_sweeper(),
    none = barrel_p2p_entity_map_expiry:remove_expired(os:system_time(millisecond), barrel_p2p_entity_spec:find(name)),
    %% this write follows the removals
    ok = barrel_p2p_map:put(states, other, value),
    ?assertEqual(not_found, barrel_p2p_map:get(states, Loss)),
    ?assertEqual({ok, LastYear}, barrel_p2p_map:get(states, Marker)).

a_loss_is_a_finding_for_an_hour_and_listed_for_a_week() ->
    Write = fun(Hours) ->
        Loss = {os:system_time(millisecond) - Hours * 3600000, [state]},
        ok = barrel_p2p_map:put(states, {<<"lost">>, Hours, {1, 1}}, Loss)
    end,
    lists:foreach(Write, [0, 2, 167, 169]),
    start(test_entity),
    await(fun() -> [Key || {Key, _} <- losses()] =:= [<<"0">>, <<"167">>, <<"2">>] end),
    ?assertMatch(#{lost_keys := [#{key := 0}]}, barrel_p2p_doctor_entities:facts()).

start(Module) ->
    Options = #{name => name, module => Module, store => {map, states}, partitions => 1},
    {ok, _} = barrel_p2p_entity:start_link(Options).

call(Key, Request) ->
    barrel_p2p_entity:call(name, Key, Request, 30000).

write(Key, Writer, State) ->
    ok = barrel_p2p_map:put(states, {Key, fence(Writer)}, State).

write_receipt(Key, Writer, Items) ->
    ok = barrel_p2p_map:put(states, {<<"read">>, Key, fence(Writer)}, {os:system_time(millisecond), Items}).

list_states(Key) ->
    lists:sort([{Fence, State} || {{Of, Fence}, State} <- barrel_p2p_map:to_list(states), Of =:= Key]).

%% It starts before the partitions.
suspend_sweeper() ->
    undefined = barrel_p2p_entity:whereis(name, any),
    ok = sys:suspend(helper(barrel_p2p_entity_map_sweeper)).

helper(Module) ->
    barrel_p2p_entity_spec:fetch(Module, barrel_p2p_entity_spec:find(name)).

%% Those of 0.5.0 count in steps of 50 ms.
fence({Fate, Ms}) when Fate =:= open; Fate =:= kept; Fate =:= yielded ->
    ((1 bsl 32 - 1700000000) bsl 24) + Ms div 50;
fence({Standing, Ms}) ->
    barrel_p2p_entity_map_rank:next_fence((1700000000000 + Ms) bsl 16, Standing, {node(), []}, 0).

losses() ->
    {ok, Rows} = barrel_p2p_admin_commands:run("losses", [], 1),
    lists:sort([{Key, State} || #{key := Key, state := State} <- Rows]).
