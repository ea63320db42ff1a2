%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reminders on three nodes that drain, die, pause and start in any order, judged by a journal of their receivers.
%%%
%%% Each case but the last leaves the cluster whole, and without reminders and receivers.
-module(reminders_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-import(queue_nodes, [await_ring/2, await_stored/2]).
-import(six_nodes, [run/3, await_equal/4]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(WAIT_MS, 120000).
-define(HOUR_MS, 3600000).
-define(Q, #{queue => jobs}).

suite() ->
    [prove:timetrap(5, 10)].

all() ->
    [{group, three}].

groups() ->
    [
        {three, [sequence],
            [
                a_queue_runs_on_its_workers_and_a_drain_waits_for_acknowledgements,
                a_drain_waits_until_the_mailbox_is_read,
                a_move_waits_for_a_long_run,
                a_partition_delivers_again_when_its_move_is_called_off,
                attempts_follow_a_move_and_outlive_a_restart_of_all_nodes,
                the_next_owner_continues_the_runs_of_a_killed_node,
                a_paused_owner_fires_no_cancelled_reminder,
                a_stale_node_that_starts_first_fires_no_cancelled_reminder,
                a_new_node_cancels_what_the_cluster_has
            ] ++ [a_node_with_a_slow_clock_cancels || prove:is_full() orelse find_faketime() =/= []] ++ [reminders_outlive_the_nodes_that_used_them]}
    ].

init_per_group(three, Before) ->
    Cluster = cluster:start_joined(Before, 3, []),
    [{cluster, Cluster}, {nodes, ?CLUSTER:nodes(Cluster)} | Before].

end_per_group(_Group, _Config) ->
    ok.

init_per_testcase(Case, Config) ->
    Journal = filename:join(?config(priv_dir, Config), Case),
    ok = file:write_file(Journal, <<>>),
    [{journal, Journal} | Config].

end_per_testcase(_Case, Config) ->
    _ = [run(Config, Node, fun() -> [test_groups:kill(Pid) || Pid <- [whereis(receiver)], is_pid(Pid)] end) || Node <- ?CLUSTER:running(?config(cluster, Config))],
    ok.

%%%===================================================================
%%% Cases
%%%===================================================================

a_queue_runs_on_its_workers_and_a_drain_waits_for_acknowledgements(Config) ->
    [A, B, Web] = ?config(nodes, Config),
    _ = [start_receiver(Config, Node, #{queue => jobs, window => 4}, Mode) || {Node, Mode} <- [{A, held}, {B, reading}]],
    await_ring(Config, [A, B]),
    Keys = lists:seq(1, 100),
    remind(Config, Web, Keys, 0, ?Q),
    await_equal(Config, A, fun barrel_p2p_reminder:unread/0, 4),
    ?assertMatch({ok, #{reminders := 4}}, run(Config, A, fun() -> barrel_p2p:drain(#{timeout => 0}) end)),
    finish_drain(Config, A),
    await_stored(Config, 0),
    Runs = journal(Config),
    ?assertEqual(Keys, lists:sort([Key || {Key, _, _} <- Runs])),
    ?assertEqual({4, 96}, {length([Node || {_, _, Node} <- Runs, Node =:= A]), length([Node || {_, _, Node} <- Runs, Node =:= B])}).

a_drain_waits_until_the_mailbox_is_read(Config) ->
    [A, B, C] = ?config(nodes, Config),
    _ = [start_receiver(Config, Node, #{}, reading) || Node <- [B, C]],
    Keys = keys_of(Config, A, 100),
    remind(Config, B, Keys, 0, #{}),
    await_equal(Config, A, fun() -> map_get(owned, barrel_p2p_reminder:stats()) end, 100),
    start_receiver(Config, A, #{}, held),
    await_equal(Config, A, fun barrel_p2p_reminder:unread/0, 32),
    finish_drain(Config, A),
    await_stored(Config, 0),
    ?assertEqual(Keys, lists:usort([Key || {Key, _, _} <- journal(Config)])).

a_move_waits_for_a_long_run(Config) ->
    [A, B, _] = ?config(nodes, Config),
    [Long, Quick, Later | _] = drain_during_a_long_run(Config, ?Q),
    remind(Config, A, [Quick], 0, ?Q),
    await_stored(Config, 2),
    [{Long, Fence, A}] = journal(Config),
    ok = run(Config, A, fun() -> barrel_p2p:ack_reminder(Long, Fence) end),
    await_equal(Config, B, fun() -> barrel_p2p_shard:is_owner({barrel_p2p_queue, jobs}, Long) end, true),
    await_stored(Config, 0),
    remind(Config, A, [Later], 0, ?Q),
    await_stored(Config, 0),
    ?assertMatch([{Long, _, A}, {Quick, _, B}, {Later, _, B}], journal(Config)),
    ok = run(Config, A, fun barrel_p2p:undrain/0).

a_partition_delivers_again_when_its_move_is_called_off(Config) ->
    [A | _] = ?config(nodes, Config),
    [Long, Quick | _] = drain_during_a_long_run(Config, #{queue => jobs, window => 1}),
    remind(Config, A, [Quick], 0, ?Q),
    Owned = fun() -> [Count || #{owned := Count} <- barrel_p2p_reminder:queues(1)] end,
    await_equal(Config, A, Owned, [0]),
    ok = run(Config, A, fun barrel_p2p:undrain/0),
    await_equal(Config, A, Owned, [1]),
    ok = run(Config, A, fun() -> barrel_p2p_reminder:cancel(jobs, Long) end),
    await_stored(Config, 0),
    ?assertMatch([{Long, _, A}, {Quick, _, A}], journal(Config)).

attempts_follow_a_move_and_outlive_a_restart_of_all_nodes(Config) ->
    [A, B, C] = Nodes = ?config(nodes, Config),
    Cluster = ?config(cluster, Config),
    Attempts = fun() -> [maps:with([attempts, set_aside], Run) || Run <- barrel_p2p_reminder:list(1)] end,
    CrashOnce = fun() ->
        Worker = spawn(fun() -> receive {barrel_p2p_reminder, _, _, _} -> exit(bad) end end),
        barrel_p2p:subscribe_reminders(Worker, #{queue => jobs, max_attempts => 2})
    end,
    remind(Config, C, [bad], 0, ?Q),
    ok = run(Config, A, CrashOnce),
    await_equal(Config, C, Attempts, [#{attempts => 1}]),
    ok = run(Config, B, CrashOnce),
    await_equal(Config, C, Attempts, [#{attempts => 2, set_aside => true}]),
    ok = ?CLUSTER:stop_node(Cluster, Nodes),
    _ = [ok = ?CLUSTER:restart_node(Cluster, Node) || Node <- Nodes],
    start_receiver(Config, C, ?Q, reading),
    await_ring(Config, [C]),
    remind(Config, C, [good], 1, ?Q),
    await_stored(Config, 1),
    ?assertMatch([{good, _, C}], journal(Config)),
    ok = run(Config, A, fun() -> barrel_p2p_reminder:retry(jobs, bad) end),
    await_stored(Config, 0),
    ?assertMatch([{good, _, C}, {bad, _, C}], journal(Config)).

the_next_owner_continues_the_runs_of_a_killed_node(Config) ->
    [A, B, _] = ?config(nodes, Config),
    start_receiver(Config, A, ?Q, held),
    start_receiver(Config, B, ?Q, reading),
    await_ring(Config, [A, B]),
    [Once, Recurring] = run(Config, A, fun() -> lists:sublist([N || N <- lists:seq(1, 100), barrel_p2p_reminder_store:place(jobs, N) =:= A], 2) end),
    remind(Config, B, [Once], 0, ?Q),
    remind(Config, B, [Recurring], 0, #{queue => jobs, every => 20}),
    await_equal(Config, A, fun barrel_p2p_reminder:unread/0, 2),
    Unread = run(Config, A, fun() -> barrel_p2p_reminder_mailboxes:reminders_in(whereis(receiver)) end),
    ok = ?CLUSTER:kill_node(?config(cluster, Config), A),
    await_equal(Config, B, fun() -> length(lists:usort(journal(Config))) > 5 andalso Unread -- [{Key, Fence} || {Key, Fence, _} <- journal(Config)] end, []),
    ok = run(Config, B, fun() -> barrel_p2p_reminder:cancel(jobs, Recurring) end),
    ok = ?CLUSTER:restart_node(?config(cluster, Config), A),
    await_stored(Config, 0).

a_paused_owner_fires_no_cancelled_reminder(Config) ->
    [A, _, Paused] = Nodes = ?config(nodes, Config),
    Keys = set_for_cancel(Config, Paused),
    start_receiver(Config, Paused, #{}, reading),
    %% the reminders are due when the server runs again, as if their time lay within the pause
    ok = run(Config, Paused, fun() -> sys:suspend(barrel_p2p_reminder_server) end),
    remind(Config, A, Keys, 0, #{}),
    await_equal(Config, Paused, fun() -> [At || {_, {1, At, _}} <- barrel_p2p:map_to_list(barrel_p2p_reminders)] end, [0 || _ <- Keys]),
    ok = ?CLUSTER:suspend_node(?config(cluster, Config), Paused),
    %% a paused node looks like one behind a netsplit, which would fire
    cancel(Config, A, Keys, {error, {unconfirmed, {no_answer, [Paused]}}}),
    ok = ?CLUSTER:resume_node(?config(cluster, Config), Paused),
    ok = run(Config, Paused, fun() -> sys:resume(barrel_p2p_reminder_server) end),
    _ = [start_receiver(Config, Node, #{}, reading) || Node <- Nodes -- [Paused]],
    assert_only_a_later_one_fires(Config, Paused).

%% The others are paused and not stopped, so that they are back long before the node would work alone.
a_stale_node_that_starts_first_fires_no_cancelled_reminder(Config) ->
    [A, B, Stale] = ?config(nodes, Config),
    Cluster = ?config(cluster, Config),
    Keys = lists:seq(1, 30),
    remind(Config, Stale, Keys, 0, #{}),
    await_stored(Config, 30),
    ok = ?CLUSTER:stop_node(Cluster, Stale),
    cancel(Config, A, Keys),
    _ = [ok = ?CLUSTER:suspend_node(Cluster, Node) || Node <- [A, B]],
    ok = ?CLUSTER:restart_node(Cluster, Stale),
    start_receiver(Config, Stale, #{}, reading),
    await_equal(Config, Stale, fun() -> map_get(stored, barrel_p2p_reminder:stats()) end, 30),
    _ = [ok = ?CLUSTER:resume_node(Cluster, Node) || Node <- [A, B]],
    _ = [start_receiver(Config, Node, #{}, reading) || Node <- [A, B]],
    assert_only_a_later_one_fires(Config, Stale).

a_new_node_cancels_what_the_cluster_has(Config) ->
    [A | _] = ?config(nodes, Config),
    Cluster = ?config(cluster, Config),
    Keys = set_for_cancel(Config, A),
    {ok, New} = ?CLUSTER:add_node(Cluster),
    ?assertEqual({error, exists}, run(Config, New, fun() -> barrel_p2p:remind(hd(Keys), 0, x, #{if_absent => true}) end)),
    cancel(Config, New, Keys),
    await_stored(Config, 0),
    ok = ?CLUSTER:stop_node(Cluster, New).

%% Neither new node calls a function of reminders before it is alone. The first one also starts cold.
reminders_outlive_the_nodes_that_used_them(Config) ->
    Cluster = ?config(cluster, Config),
    remind(Config, hd(?config(nodes, Config)), [key], os:system_time(millisecond) + ?HOUR_MS, #{}),
    Replace = fun() ->
        Old = ?CLUSTER:running(Cluster),
        {ok, New} = ?CLUSTER:add_node(Cluster),
        await_equal(Config, New, fun barrel_p2p:ready/0, ok),
        ok = ?CLUSTER:stop_node(Cluster, Old),
        New
    end,
    First = Replace(),
    ok = ?CLUSTER:stop_node(Cluster, First),
    ok = ?CLUSTER:restart_node(Cluster, First),
    ?assertMatch({ok, _}, run(Config, Replace(), fun() -> barrel_p2p_reminder:get(key) end)).

a_node_with_a_slow_clock_cancels(Config) ->
    [A, B, Slow] = ?config(nodes, Config),
    Cluster = ?config(cluster, Config),
    Env = [{"LD_PRELOAD", hd(find_faketime())}, {"FAKETIME", "-300s"}, {"FAKETIME_DONT_FAKE_MONOTONIC", "1"}, {"FAKETIME_FORCE_MONOTONIC_FIX", "0"}],
    ok = ?CLUSTER:stop_node(Cluster, Slow),
    _ = [os:putenv(Name, Value) || {Name, Value} <- Env],
    try
        ok = ?CLUSTER:restart_node(Cluster, Slow)
    after
        [os:unsetenv(Name) || {Name, _} <- Env]
    end,
    not_found = run(Config, Slow, fun() -> barrel_p2p_reminder:get(absent) end),
    Keys = keys_of(Config, Slow, 5) ++ keys_of(Config, B, 5),
    remind(Config, A, Keys, os:system_time(millisecond) + ?HOUR_MS, #{}),
    await_equal(Config, Slow, fun() -> map_get(parked, map_get(barrel_p2p_reminders, barrel_p2p_map_stats:all())) >= 10 end, true),
    cancel(Config, Slow, Keys),
    ?assertEqual([], run(Config, A, fun() -> [Key || Key <- Keys, barrel_p2p_reminder:get(Key) =/= not_found] end)).

find_faketime() ->
    filelib:wildcard("/usr/lib/*/faketime/libfaketimeMT.so.1").

%%%===================================================================
%%% Steps
%%%===================================================================

%% A `held' receiver reads nothing before it gets `read'.
start_receiver(Config, Node, Options, Mode) ->
    Journal = ?config(journal, Config),
    ok = run(Config, Node, fun() ->
        Pid = spawn(fun() -> _ = Mode =:= held andalso receive read -> ok end, journal_runs(Journal) end),
        true = register(receiver, Pid),
        barrel_p2p:subscribe_reminders(Pid, Options)
    end).

%% A run with the payload `long' is not acknowledged.
journal_runs(Journal) ->
    receive
        {barrel_p2p_reminder, Key, long, Fence} ->
            ok = coordination_node:append(Journal, {Key, Fence, node()});
        {barrel_p2p_reminder, Key, _, Fence} ->
            ok = coordination_node:append(Journal, {Key, Fence, node()}),
            ok = barrel_p2p:ack_reminder(Key, Fence);
        stop ->
            exit(shutdown)
    end,
    journal_runs(Journal).

journal(Config) ->
    coordination_node:read_journal(?config(journal, Config)).

%% Returns the keys of the one partition that the first node still holds. The first key has the run.
drain_during_a_long_run(Config, Options) ->
    [A, B, _] = ?config(nodes, Config),
    _ = [start_receiver(Config, Node, Options#{retry_ms => ?HOUR_MS}, reading) || Node <- [A, B]],
    await_ring(Config, [A, B]),
    All = lists:seq(1, 1000),
    Held = fun() -> [Key || Key <- All, barrel_p2p_shard:is_owner({barrel_p2p_queue, jobs}, Key)] end,
    [Long | _] = run(Config, A, Held),
    Partition = fun(Key) -> barrel_p2p_reminder_store:partition({jobs, Key, 0}) end,
    {Staying, Moving} = lists:partition(fun(Key) -> Partition(Key) =:= Partition(Long) end, All),
    ok = run(Config, A, fun() -> barrel_p2p:remind(Long, 0, long, ?Q) end),
    await_equal(Config, A, fun barrel_p2p_reminder:unread/0, 1),
    {ok, #{reminders := 1}} = run(Config, A, fun() -> barrel_p2p:drain(#{timeout => 0}) end),
    await_equal(Config, B, Held, Moving),
    Staying.

%% The receiver reads once the node drains, and is stopped as a supervisor would stop it when the drain has returned.
finish_drain(Config, Node) ->
    {ok, Open} = run(Config, Node, fun() ->
        {ok, _} = barrel_p2p:drain(#{timeout => 0}),
        ok = test_groups:await(fun() -> lists:sum([N || #{owned := N} <- [barrel_p2p_reminder:stats() | barrel_p2p_reminder:queues(1)]]) =:= 0 end),
        receiver ! read,
        Drained = barrel_p2p:drain(#{timeout => 50000}),
        Receiver = whereis(receiver),
        {message_queue_len, 0} = process_info(Receiver, message_queue_len),
        %% the last reminder that it has read may not be in the journal yet
        Receiver ! stop,
        ok = barrel_p2p_leader_candidacy:await_exit(Receiver),
        Drained
    end),
    ?assertEqual(0, maps:get(reminders, Open, 0)),
    await_stored(Config, 0),
    ok = run(Config, Node, fun barrel_p2p:undrain/0).

remind(Config, Node, Keys, At, Options) ->
    Remind = fun(Key) -> ok = barrel_p2p:remind(Key, At, x, Options#{copies => 1}) end,
    run(Config, Node, fun() -> lists:foreach(Remind, Keys) end).

cancel(Config, Node, Keys) ->
    cancel(Config, Node, Keys, ok).

cancel(Config, Node, Keys, Expected) ->
    Cancel = fun() -> cluster:parallel([fun() -> barrel_p2p:cancel_reminder(Key) end || Key <- Keys]) end,
    ?assertEqual([Expected], lists:usort(run(Config, Node, Cancel))).

set_for_cancel(Config, Owner) ->
    Keys = keys_of(Config, Owner, 20),
    remind(Config, Owner, Keys, os:system_time(millisecond) + ?HOUR_MS, #{}),
    await_stored(Config, 20),
    await_equal(Config, Owner, fun() -> map_get(owned, barrel_p2p_reminder:stats()) end, 20),
    Keys.

%% Waits until all nodes divide the default ring among all nodes.
keys_of(Config, Owner, Count) ->
    Nodes = ?config(nodes, Config),
    _ = [await_equal(Config, Node, fun() -> map_get(nodes, barrel_p2p_shard:info()) end, Nodes) || Node <- Nodes],
    run(Config, Owner, fun() -> lists:sublist([Key || Key <- lists:seq(1, 2000), barrel_p2p:place(Key) =:= Owner], Count) end).

%%%===================================================================
%%% Checks
%%%===================================================================

assert_only_a_later_one_fires(Config, Owner) ->
    await_stored(Config, 0),
    Keys = keys_of(Config, Owner, 1),
    remind(Config, Owner, Keys, 1, #{}),
    await_equal(Config, Owner, fun() -> journal(Config) =/= [] end, true),
    await_stored(Config, 0),
    ?assertEqual(Keys, lists:usort([Key || {Key, _, _} <- journal(Config)])).
