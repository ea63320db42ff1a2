%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reminders on a single node.
-module(barrel_p2p_reminder_tests).

-include_lib("eunit/include/eunit.hrl").

-import(test_groups, [await/1, kill/1]).

-define(MAP, barrel_p2p_reminders).
-define(HOUR_MS, 3600000).

reminder_test_() ->
    Cases = [
        fun the_map_is_opened_when_a_node_uses_reminders/0,
        fun late_reminders_wait_for_a_subscriber_and_fire_in_order/0,
        fun a_reminder_replaces_the_one_with_its_key/0,
        fun a_subscriber_can_set_the_same_key_again/0,
        fun of_concurrent_reminders_the_highest_fence_counts/0,
        fun a_dead_subscriber_gets_nothing/0,
        fun only_the_owner_fires/0,
        fun bad_input_is_refused_and_unknown_entries_stay/0,
        fun reminders_survive_crashes_of_their_processes/0,
        fun the_examples_of_the_manual_run/0
    ],
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, [{spawn, {timeout, 60, Case}} || Case <- Cases]}.

without_the_application_nothing_is_set_test() ->
    ?assertEqual({{error, not_started}, {error, not_started}}, {barrel_p2p:remind(key, 0, x), barrel_p2p:cancel_reminder(key)}),
    ?assertMatch({[], #{stored := 0, subscribers := 0}}, {barrel_p2p_reminder:list(5), barrel_p2p_reminder:stats()}).

the_map_is_opened_when_a_node_uses_reminders() ->
    ?assertEqual([], barrel_p2p_map_sup:names()),
    test_groups:report([test_groups:entry_up(barrel_p2p_entries:space(reminders, <<>>), b@h, 0, term_to_binary(true))]),
    await(fun() -> barrel_p2p_map_sup:names() =:= [?MAP] end).

late_reminders_wait_for_a_subscriber_and_fire_in_order() ->
    Times = lists:seq(1, 2000),
    _ = [ok = barrel_p2p:remind(At, At, {payload, At}) || At <- lists:reverse(Times)],
    await(fun() -> barrel_p2p_reminder:stats() =:= #{stored => 2000, owned => 2000, next_at => 1, subscribers => 0} end),
    ?assertMatch([#{key := 1, at := 1, payload := {payload, 1}}, #{key := 2}], barrel_p2p_reminder:list(2)),
    ok = barrel_p2p:subscribe_reminders(),
    ?assertEqual([{At, {payload, At}} || At <- Times], [fired() || _ <- Times]),
    await_empty().

a_reminder_replaces_the_one_with_its_key() ->
    _ = [ok = barrel_p2p:remind(Key, At, At) || {Key, At} <- [{1, 5}, {1.0, 3}, {1, 1 bsl 62}, {1, 2}, {cancelled, 1}]],
    ok = barrel_p2p:cancel_reminder(cancelled),
    ok = barrel_p2p:cancel_reminder(unknown),
    ok = barrel_p2p:subscribe_reminders(),
    ?assertEqual([{1, 2}, {1.0, 3}], lists:keysort(2, [fired(), fired()])),
    await_empty().

a_subscriber_can_set_the_same_key_again() ->
    ok = barrel_p2p:subscribe_reminders(),
    Fences = [
        begin
            ok = barrel_p2p:remind_after(tick, 0, Number),
            receive {barrel_p2p_reminder, tick, Number, Fence} -> Fence end
        end
     || Number <- lists:seq(1, 300)
    ],
    ?assertEqual(lists:usort(Fences), Fences),
    await_empty().

of_concurrent_reminders_the_highest_fence_counts() ->
    ok = barrel_p2p:cancel_reminder(opens_the_map),
    Entries = [{{a, 1}, 10}, {{a, 2}, 20}, {{b, 1}, 1 bsl 62}, {{b, 2}, 30}],
    _ = [put_entry(MapKey, {1, At, At}) || {MapKey, At} <- Entries],
    ok = barrel_p2p:subscribe_reminders(),
    ?assertEqual([{a, 20}, {b, 30}], lists:sort([fired(), fired()])),
    await_empty().

a_dead_subscriber_gets_nothing() ->
    ok = erpc:call(node(), fun barrel_p2p:subscribe_reminders/0, 30000),
    await(fun() -> map_get(subscribers, barrel_p2p_reminder:stats()) =:= 0 end),
    ok = barrel_p2p:remind(key, 0, kept),
    ok = barrel_p2p:subscribe_reminders(),
    ?assertEqual({key, kept}, fired()).

only_the_owner_fires() ->
    Space = barrel_p2p_entries:space(placement, <<>>),
    test_groups:report([test_groups:entry_up(Space, b@h, 0, term_to_binary(#{ring_size => 64, status => active, held => []}))]),
    await(fun() -> length(map_get(held, barrel_p2p_shard:info())) < 64 end),
    {Own, Others} = lists:partition(fun barrel_p2p:is_owner/1, lists:seq(1, 100)),
    ok = barrel_p2p:subscribe_reminders(),
    _ = [ok = barrel_p2p:remind(Key, 0, x) || Key <- Others ++ Own],
    ?assertEqual(Own, lists:sort([element(1, fired()) || _ <- Own])),
    test_groups:report([test_groups:entry_down(Space, b@h, 0)]),
    ?assertEqual(Others, lists:sort([element(1, fired()) || _ <- Others])),
    await_empty().

bad_input_is_refused_and_unknown_entries_stay() ->
    _ = [?assertError(function_clause, barrel_p2p:remind(key, At, x)) || At <- [soon, 1.5, 1 bsl 63]],
    ?assertError(function_clause, barrel_p2p:remind_after(key, -1, x)),
    _ = [?assertEqual({error, too_large}, barrel_p2p:remind(Key, 0, Payload)) || Size <- [63000, 1000000], {Key, Payload} <- [{<<0:Size/unit:8>>, x}, {x, <<0:Size/unit:8>>}]],
    Unknown = lists:sort([{{key, 1}, {2, 0, x}}, {{key, fence}, {1, 0, x}}, {key, 1}]),
    _ = [put_entry(Key, Value) || {Key, Value} <- Unknown],
    ok = barrel_p2p:subscribe_reminders(),
    ok = barrel_p2p:remind({'_', '$1'}, 0, <<0:(60 * 1024 - 20)/unit:8>>),
    ?assertMatch({{'_', '$1'}, _}, fired()),
    await(fun() -> lists:sort(barrel_p2p:map_to_list(?MAP)) =:= Unknown end).

reminders_survive_crashes_of_their_processes() ->
    ok = barrel_p2p:remind(key, 0, kept),
    Server = whereis(barrel_p2p_reminder_server),
    kill(Server),
    await(fun() -> not lists:member(whereis(barrel_p2p_reminder_server), [undefined, Server]) end),
    ok = barrel_p2p:remind_after(distant, ?HOUR_MS, x),
    {ok, #{pid := Map}} = barrel_p2p_map_sup:find(?MAP),
    kill(Map),
    ok = barrel_p2p:subscribe_reminders(),
    ?assertEqual({key, kept}, fired()),
    await(fun() -> [Key || #{key := Key} <- barrel_p2p_reminder:list(5)] =:= [distant] end).

the_examples_of_the_manual_run() ->
    ?assertEqual(3, test_examples:run("docs/concepts/reminders.md")),
    await_empty().

%% Writes an entry as another node would.
put_entry(MapKey, Value) ->
    ok = barrel_p2p_coordination_map:to_result(barrel_p2p:map_put(?MAP, MapKey, Value)).

fired() ->
    receive
        {barrel_p2p_reminder, Key, Payload, _Fence} -> {Key, Payload}
    after 30000 -> error(no_reminder)
    end.

%% A reminder is sent before it is removed, so the mailbox shows any that fired without being expected.
await_empty() ->
    await(fun() -> barrel_p2p:map_keys(?MAP) =:= [] andalso map_get(stored, barrel_p2p_reminder:stats()) =:= 0 end),
    ?assertEqual({messages, []}, process_info(self(), messages)).
