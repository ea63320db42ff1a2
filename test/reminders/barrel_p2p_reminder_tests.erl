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
        fun firing_pauses_at_32_unread_and_only_read_reminders_are_removed/0,
        fun a_partition_is_held_until_its_reminders_are_read/0,
        fun a_subscriber_that_exits_after_its_only_reminder_has_read_it/0,
        fun nothing_fires_while_the_node_may_not_work/0,
        fun subscriptions_outlive_each_process_of_coordination/0,
        fun if_absent_keeps_a_reminder_until_it_is_read/0,
        fun of_concurrent_reminders_one_remains_before_they_are_due/0,
        fun unread_reminders_fire_again_and_a_crashing_one_ends/0,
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
    test_groups:report([test_groups:entry_up(Space, b@h, 0, term_to_binary(#{ring_size => 64, status => active, held => [], since => 0}))]),
    await(fun() -> length(map_get(held, barrel_p2p_shard:info())) < 64 end),
    %% the server publishes that list before it releases the partitions
    _ = sys:get_state(barrel_p2p_ring_default),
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

firing_pauses_at_32_unread_and_only_read_reminders_are_removed() ->
    _ = [ok = barrel_p2p:remind(N, N, x) || N <- lists:seq(1, 100)],
    ok = barrel_p2p:subscribe_reminders(),
    _ = [
        begin
            await(fun() -> {map_get(stored, barrel_p2p_reminder:stats()), barrel_p2p_reminder:unread()} =:= {101 - N, 32} end),
            ?assertEqual({message_queue_len, 32}, process_info(self(), message_queue_len)),
            ?assertEqual({N, x}, fired())
        end
     || N <- lists:seq(1, 5)
    ],
    ?assertEqual(lists:seq(6, 100), [element(1, fired()) || _ <- lists:seq(6, 100)]),
    await_empty(),
    await(fun() -> barrel_p2p_reminder:unread() =:= 0 end).

a_partition_is_held_until_its_reminders_are_read() ->
    Key = hd([N || N <- lists:seq(1, 100), hd(barrel_p2p_ring_rendezvous:rank(barrel_p2p:partition(N), [node(), b@h])) =:= b@h]),
    ok = barrel_p2p:remind(Key, 0, x),
    ok = barrel_p2p:subscribe_reminders(),
    await(fun() -> barrel_p2p_reminder:unread() =:= 1 end),
    1 = erlang:trace_pattern({barrel_p2p_ring_default, confirm, 1}, true, []),
    1 = erlang:trace(whereis(barrel_p2p_reminder_server), true, [call]),
    Space = barrel_p2p_entries:space(placement, <<>>),
    test_groups:report([test_groups:entry_up(Space, b@h, 0, term_to_binary(#{ring_size => 64, status => active, held => [], since => 0}))]),
    Confirmed = fun() -> receive {trace, _, call, {_, confirm, [Partition]}} -> Partition end end,
    Free = [P || P <- lists:seq(0, 63), hd(barrel_p2p_ring_rendezvous:rank(P, [node(), b@h])) =:= b@h] -- [barrel_p2p:partition(Key)],
    ?assertEqual(Free, lists:sort([Confirmed() || _ <- Free])),
    ?assertEqual({Key, x}, fired()),
    ?assertEqual({barrel_p2p:partition(Key), []}, {Confirmed(), barrel_p2p:map_keys(?MAP)}),
    1 = erlang:trace_pattern({barrel_p2p_ring_default, confirm, 1}, false, []).

a_subscriber_that_exits_after_its_only_reminder_has_read_it() ->
    Exit = fun(Looks, Reason) ->
        Pid = spawn(fun() -> receive never -> ok end end),
        Sent = barrel_p2p_reminder_mailboxes:deliver({[], key, 1}, x, [Pid], 0, barrel_p2p_reminder_mailboxes:new()),
        Looked = lists:foldl(fun barrel_p2p_reminder_mailboxes:look/2, Sent, Looks),
        kill(Pid),
        element(1, barrel_p2p_reminder_mailboxes:take_read(barrel_p2p_reminder_mailboxes:handle_exit(Pid, Reason, 2000, Looked)))
    end,
    ?assertEqual([[{[], key, 1}], [{[], key, 1}]], [Exit([], Reason) || Reason <- [normal, badarg]]),
    ?assertEqual([[], [], []], [Exit([0, 2000], badarg), Exit([], killed), Exit([], shutdown)]).

a_subscriber_that_reads_nothing_for_5_s_is_not_waited_for_test() ->
    Pid = spawn(fun() -> receive never -> ok end end),
    Deliver = fun(N, Acc) -> barrel_p2p_reminder_mailboxes:deliver({[], N, 1}, x, [Pid], 0, Acc) end,
    Full = barrel_p2p_reminder_mailboxes:look(4999, lists:foldl(Deliver, barrel_p2p_reminder_mailboxes:new(), lists:seq(1, 32))),
    ?assertMatch({false, {[], _}}, {barrel_p2p_reminder_mailboxes:has_room(Full), barrel_p2p_reminder_mailboxes:take_read(Full)}),
    Stalled = lists:foldl(Deliver, barrel_p2p_reminder_mailboxes:look({now, 5000}, Full), lists:seq(33, 100)),
    ?assertEqual({true, 100}, {barrel_p2p_reminder_mailboxes:has_room(Stalled), length(element(1, barrel_p2p_reminder_mailboxes:take_read(Stalled)))}),
    kill(Pid).

nothing_fires_while_the_node_may_not_work() ->
    ok = barrel_p2p:remind(key, 0, x),
    await(fun() -> map_get(owned, barrel_p2p_reminder:stats()) =:= 1 end),
    %% the partitions stay, because placement does not handle the change
    ok = sys:suspend(barrel_p2p_ring_default),
    ok = barrel_p2p_coordination:count_leaving(1),
    ok = barrel_p2p:subscribe_reminders(),
    ?assertMatch({ok, _}, barrel_p2p_reminder:get(key)),
    ?assertEqual({messages, []}, process_info(self(), messages)),
    ok = barrel_p2p_coordination:count_leaving(-1),
    ok = sys:resume(barrel_p2p_ring_default),
    ?assertEqual({key, x}, fired()).

subscriptions_outlive_each_process_of_coordination() ->
    ok = barrel_p2p:subscribe_reminders(),
    ok = barrel_p2p:subscribe_reminders(self(), #{queue => q}),
    _ = [
        begin
            Server = whereis(barrel_p2p_reminder_server),
            kill(whereis(Name)),
            await(fun() -> not lists:member(whereis(barrel_p2p_reminder_server), [undefined, Server]) end),
            _ = supervisor:which_children(barrel_p2p_sup),
            ok = barrel_p2p:remind(Name, 0, plain),
            ?assertEqual({Name, plain}, fired()),
            ok = barrel_p2p:remind(Name, 0, queued, #{queue => q}),
            receive {barrel_p2p_reminder, Name, queued, Fence} -> ok = barrel_p2p:ack_reminder(Name, Fence) end,
            await_empty()
        end
     || Name <- [barrel_p2p_reminder_server, barrel_p2p_leader_candidates, barrel_p2p_ownership, barrel_p2p_ring_default, barrel_p2p_entries]
    ].

if_absent_keeps_a_reminder_until_it_is_read() ->
    Ensure = fun(At) -> barrel_p2p:remind(daily, At, At, #{if_absent => true}) end,
    ?assertEqual({not_found, ok, {error, exists}}, {barrel_p2p_reminder:get(daily), Ensure(1), Ensure(2)}),
    ?assertMatch({ok, #{key := daily, at := 1, payload := 1, fence := _}}, barrel_p2p_reminder:get(daily)),
    ok = barrel_p2p:subscribe_reminders(),
    await(fun() -> barrel_p2p_reminder:unread() =:= 1 end),
    ?assertEqual({error, exists}, Ensure(2)),
    _ = [?assertEqual({{daily, N}, ok}, {fired(), Ensure(N + 1)}) || N <- lists:seq(1, 100)].

of_concurrent_reminders_one_remains_before_they_are_due() ->
    ok = barrel_p2p:remind(key, 1 bsl 62, x),
    await(fun() -> map_get(owned, barrel_p2p_reminder:stats()) =:= 1 end),
    put_entry({key, 1}, {1, 1 bsl 62, older}),
    await(fun() -> [Payload || {_, {1, _, Payload}} <- barrel_p2p:map_to_list(?MAP)] =:= [x] end).

%% The first subscriber is killed with all reminders in its mailbox. Its successors crash on one of them.
unread_reminders_fire_again_and_a_crashing_one_ends() ->
    Test = self(),
    Loop = fun Loop() -> receive {barrel_p2p_reminder, Key, Payload, _} -> Test ! {read, Key}, Payload =:= good orelse exit(Payload), Loop() end end,
    _ = [ok = barrel_p2p:remind(N, N, Payload) || {N, Payload} <- [{1, good}, {2, good}, {3, bad}]],
    %% the partitions begin one after the other, so until then the order is open
    await(fun() -> map_get(owned, barrel_p2p_reminder:stats()) =:= 3 end),
    First = spawn(fun() -> receive never -> ok end end),
    ok = barrel_p2p:subscribe_reminders(First),
    await(fun() -> barrel_p2p_reminder:unread() =:= 3 end),
    kill(First),
    {Second, Monitor} = spawn_monitor(Loop),
    ok = barrel_p2p:subscribe_reminders(Second),
    ?assertEqual([1, 2, 3], [receive {read, Key} -> Key end || _ <- [1, 2, 3]]),
    receive {'DOWN', Monitor, process, Second, bad} -> ok end,
    %% the crash may have come from the reminder before, so the last one may fire once more
    Third = spawn(fun() -> receive {barrel_p2p_reminder, 3, bad, _} -> exit(bad) end end),
    ok = barrel_p2p:subscribe_reminders(Third),
    await_empty(),
    kill(Third).

the_examples_of_the_manual_run() ->
    ?assertEqual(6, test_examples:run("docs/concepts/reminders.md")),
    await_empty().

%% Writes an entry as another node would.
put_entry(MapKey, Value) ->
    ok = barrel_p2p_map_internal:to_result(barrel_p2p:map_put(?MAP, MapKey, Value)).

fired() ->
    receive
        {barrel_p2p_reminder, Key, Payload, _Fence} -> {Key, Payload}
    after 30000 -> error(no_reminder)
    end.

%% A reminder is sent before it is removed, so the mailbox shows any that fired without being expected.
await_empty() ->
    await(fun() -> barrel_p2p:map_keys(?MAP) =:= [] andalso map_get(stored, barrel_p2p_reminder:stats()) =:= 0 end),
    ?assertEqual({messages, []}, process_info(self(), messages)).
