%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Nodes that stop, pause or hang while their channels sleep.
%%%
%%% The cases of a group share five members. Each case takes a pair whose link has closed, and sends
%%% no packet unless it says so.
-module(sleep_faults_SUITE).
-tier(slow).
-linux_only([
    a_kill_is_noticed_by_the_closed_port,
    a_halt_is_noticed,
    an_orderly_stop_is_noticed,
    a_stop_warns_of_a_dropped_backlog
]).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, groups/0, init_per_group/2, end_per_group/2]).
%% Cases
-export([
    a_disconnect_reaches_the_peer/1,
    a_short_pause_is_survived_asleep/1,
    a_short_pause_is_survived_while_waking/1,
    a_quick_restart_is_noticed/1,
    a_kill_is_noticed_by_the_closed_port/1,
    a_halt_is_noticed/1,
    an_orderly_stop_is_noticed/1,
    a_stop_waits_for_a_slow_wake/1,
    a_stop_waits_for_the_backlog_of_a_disconnect/1,
    a_stop_warns_of_a_dropped_backlog/1,
    a_leave_wakes_and_keeps_the_channel/1,
    a_stop_of_the_application_wakes_and_keeps_the_channel/1,
    infinity_on_one_side_keeps_the_channel_awake/1,
    a_wake_waits_for_a_stuck_vm/1,
    a_pause_of_the_waking_node_does_not_count/1,
    a_long_pause_ends_both_ends/1,
    a_sleep_outlasts_the_ticktime/1,
    a_stuck_vm_gets_a_tick_timeout/1,
    a_halt_is_noticed_without_icmp/1,
    a_full_mesh_loses_only_the_paused_node/1,
    small_clusters_and_clients_stay_awake/1,
    the_periodic_sweep_closes_and_scans_nothing/1
]).

-define(SOON, 30000).
%% Longer than a wake tries with the default timeouts.
-define(BEYOND_WAKE_MS, 11000).
-define(TICKTIME, 4).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        {group, long_idle_timeout},
        {group, default_timeouts},
        {group, short_ticktime},
        a_halt_is_noticed_without_icmp,
        a_full_mesh_loses_only_the_paused_node,
        small_clusters_and_clients_stay_awake,
        the_periodic_sweep_closes_and_scans_nothing
    ].

groups() ->
    [
        {long_idle_timeout, [], [
            a_disconnect_reaches_the_peer,
            a_short_pause_is_survived_asleep,
            a_short_pause_is_survived_while_waking,
            a_quick_restart_is_noticed,
            a_kill_is_noticed_by_the_closed_port,
            a_halt_is_noticed,
            an_orderly_stop_is_noticed,
            a_stop_waits_for_a_slow_wake,
            a_stop_waits_for_the_backlog_of_a_disconnect,
            a_stop_warns_of_a_dropped_backlog,
            a_leave_wakes_and_keeps_the_channel,
            a_stop_of_the_application_wakes_and_keeps_the_channel,
            infinity_on_one_side_keeps_the_channel_awake
        ]},
        {default_timeouts, [], [
            a_wake_waits_for_a_stuck_vm,
            a_pause_of_the_waking_node_does_not_count,
            a_long_pause_ends_both_ends
        ]},
        {short_ticktime, [], [
            a_sleep_outlasts_the_ticktime,
            a_stuck_vm_gets_a_tick_timeout
        ]}
    ].

init_per_group(Group, Config) ->
    Cluster = cluster:new(Config),
    Nodes = sleeping:start_members(Cluster, [a, b, c, d, e], options(Group)),
    [{cluster, Cluster}, {nodes, Nodes} | Config].

end_per_group(_Group, _Config) ->
    ok.

options(long_idle_timeout) ->
    #{env => [{idle_timeout_ms, 55000} | sleeping:sparse_env()]};
options(default_timeouts) ->
    #{env => [{dist_controller, process} | sleeping:sparse_env()]};
options(short_ticktime) ->
    #{env => sleeping:sparse_env(), kernel => [{net_ticktime, ?TICKTIME}]}.

%%%===================================================================
%%% An idle timeout that no case waits for
%%%===================================================================

a_disconnect_reaches_the_peer(Config) ->
    {A, B} = await_pair(Config),
    true = cluster:call(A, erlang, disconnect_node, [B]),
    ?assertEqual(connection_closed, sleeping:await_down(B, A, ?SOON)),
    ?assertEqual(disconnect, sleeping:await_down(A, B, ?SOON)),
    ok = sleeping:await_closers(A).

a_short_pause_is_survived_asleep(Config) ->
    {A, B} = await_pair(Config),
    ok = cluster:signal(B, "STOP"),
    ok = await_unreachable(A, B),
    ok = cluster:signal(B, "CONT"),
    ok = sleeping:assert_survived(B, A).

a_short_pause_is_survived_while_waking(Config) ->
    {A, B} = await_pair(Config),
    ok = cluster:signal(B, "STOP"),
    ok = sleeping:send(A, B),
    ok = assert_no_nodedown(A, B, ?BEYOND_WAKE_MS),
    ok = await_unreachable(A, B),
    ok = cluster:signal(B, "CONT"),
    ok = sleeping:assert_delivered(A, B).

a_quick_restart_is_noticed(Config) ->
    {A, B} = await_pair(Config),
    ok = sleeping:restart_unseen(?config(cluster, Config), B, A, ?config(nodes, Config)),
    ?assertEqual(connection_closed, sleeping:await_down(A, B, ?SOON)),
    ok = sleeping:await_closers(A).

a_kill_is_noticed_by_the_closed_port(Config) ->
    assert_stop_is_noticed(Config, sigkill).

a_halt_is_noticed(Config) ->
    assert_stop_is_noticed(Config, halt).

an_orderly_stop_is_noticed(Config) ->
    assert_stop_is_noticed(Config, init_stop).

assert_stop_is_noticed(Config, How) ->
    {A, B} = await_pair(Config),
    ok = cluster:stop(B, How),
    restart_when_down(Config, B, A).

restart_when_down(Config, Stopped, Peer) ->
    Others = [Peer | ?config(nodes, Config) -- [Peer, Stopped]],
    [?assertEqual(connection_closed, sleeping:await_down(Node, Stopped, ?SOON)) || Node <- Others],
    ok = sleeping:await_closers(Peer),
    sleeping:join([Peer, cluster:restart(?config(cluster, Config), Stopped)]).

a_stop_waits_for_a_slow_wake(Config) ->
    assert_stop_waits(Config, fun(_A, _B) -> true end).

a_stop_waits_for_the_backlog_of_a_disconnect(Config) ->
    assert_stop_waits(Config, fun(A, B) ->
        true = cluster:await_equal(A, {sleeping, state, [B]}, waking, ?SOON),
        cluster:call(A, erlang, disconnect_node, [B])
    end).

assert_stop_waits(Config, BeforeStop) ->
    {A, B} = await_pair(Config),
    ok = cluster:signal(B, "STOP"),
    ok = sleeping:send(A, B),
    true = BeforeStop(A, B),
    ok = peer:cast(cluster:peer(A), init, stop, []),
    timer:sleep(1800),
    ok = cluster:signal(B, "CONT"),
    ok = cluster:await_exit(A, ?SOON),
    ok = restart_when_down(Config, A, B),
    ?assertMatch([hello, {'DOWN', _, _, _, _}], cluster:call(B, sleeping, inbox, [A])).

a_stop_warns_of_a_dropped_backlog(Config) ->
    {A, B} = await_pair(Config),
    ok = cluster:signal(B, "STOP"),
    ok = sleeping:send(A, B),
    ok = cluster:stop(A, init_stop),
    ok = cluster:signal(B, "CONT"),
    [Name, _Host] = string:split(atom_to_list(A), "@"),
    {ok, Log} = file:read_file(filename:join(cluster:dir(?config(cluster, Config)), Name ++ ".log")),
    ok = restart_when_down(Config, A, B),
    ?assertMatch({match, _}, re:run(Log, ["warning.*messages were dropped.*", atom_to_list(B)])).

a_leave_wakes_and_keeps_the_channel(Config) ->
    {A, B} = await_pair(Config),
    ok = cluster:call(A, barrel_p2p, leave, []),
    ok = sleeping:assert_stays_awake(A, [B]),
    ok = sleeping:assert_survived(B, A),
    ok = sleeping:join([B, A]).

a_stop_of_the_application_wakes_and_keeps_the_channel(Config) ->
    {A, B} = await_pair(Config),
    ok = cluster:call(B, application, stop, [barrel_p2p]),
    ok = sleeping:assert_stays_awake(A, [B]),
    ok = sleeping:assert_survived(A, B),
    ok = cluster:call(B, application, start, [barrel_p2p]),
    ok = sleeping:join([A, B]).

infinity_on_one_side_keeps_the_channel_awake(Config) ->
    {A, B} = await_pair(Config),
    ok = cluster:call(B, application, set_env, [barrel_p2p, dist_sleep_ms, infinity]),
    ok = sleeping:assert_survived(A, B),
    ok = sleeping:assert_stays_awake(A, [B]),
    ok = sleeping:assert_survived(A, B).

%%%===================================================================
%%% The default timeouts
%%%===================================================================

a_wake_waits_for_a_stuck_vm(Config) ->
    {A, B} = await_pair(Config),
    ok = block(B, ?BEYOND_WAKE_MS + 1000),
    ok = sleeping:send(A, B),
    ok = sleeping:assert_delivered(A, B).

%% As when the machine of all nodes is suspended. B returns last, so the wake must still have time.
a_pause_of_the_waking_node_does_not_count(Config) ->
    {A, B} = await_pair(Config),
    Others = ?config(nodes, Config) -- [B],
    ok = cluster:signal(B, "STOP"),
    ok = sleeping:send(A, B),
    true = cluster:await(A, fun() -> sleeping:state(B) =/= asleep end, ?SOON),
    [ok = cluster:signal(Node, "STOP") || Node <- Others],
    timer:sleep(?BEYOND_WAKE_MS),
    [ok = cluster:signal(Node, "CONT") || Node <- Others],
    ok = assert_no_nodedown(A, B, 500),
    ok = cluster:signal(B, "CONT"),
    ok = sleeping:assert_delivered(A, B).

a_long_pause_ends_both_ends(Config) ->
    {A, B} = await_pair(Config),
    ok = cluster:signal(B, "STOP"),
    ?assertEqual(connection_closed, sleeping:await_down(A, B, 2 * ?SOON)),
    ok = sleeping:await_closers(A),
    ok = cluster:signal(B, "CONT"),
    ?assertEqual(connection_closed, sleeping:await_down(B, A, ?SOON)),
    ok = sleeping:await_closers(B).

%%%===================================================================
%%% A short net_ticktime
%%%===================================================================

%% The channel has slept for ten seconds when its link closes.
a_sleep_outlasts_the_ticktime(Config) ->
    {A, B} = await_pair(Config),
    ok = assert_no_nodedown(A, B, ?TICKTIME * 1500),
    ok = sleeping:assert_survived(A, B).

a_stuck_vm_gets_a_tick_timeout(Config) ->
    {A, B} = await_pair(Config),
    ok = block(B, 4 * ?TICKTIME * 1000),
    ?assertEqual(net_tick_timeout, sleeping:await_down(A, B, ?SOON)),
    ?assert(lists:member(sleeping:await_down(B, A, ?SOON), [connection_closed, net_tick_timeout])),
    ok = sleeping:await_closers(A).

%%%===================================================================
%%% Other nodes
%%%===================================================================

%% As when the address of a container ends with its VM.
a_halt_is_noticed_without_icmp(Config) ->
    Env = [{icmp_hints, false}, {idle_timeout_ms, 55000} | sleeping:sparse_env()],
    Nodes = sleeping:start_members(?config(cluster, Config), [a, b, c, d, e], #{env => Env}),
    {A, B} = sleeping:await_pair(Nodes),
    ok = cluster:stop(B, halt),
    ?assertEqual(connection_closed, sleeping:await_down(A, B, ?SOON)).

%% With the long handshake timeout, a wake alone would outlast the wait.
a_full_mesh_loses_only_the_paused_node(Config) ->
    Env = [{auth_handshake_timeout, 100000} | sleeping:sparse_env()],
    Options = #{env => Env, kernel => [{connect_all, true}]},
    Nodes = sleeping:start_members(?config(cluster, Config), [a, b, c, d, e], Options),
    {_, Paused} = sleeping:await_pair(Nodes),
    Healthy = Nodes -- [Paused],
    ok = cluster:signal(Paused, "STOP"),
    [_ = sleeping:await_down(Node, Paused, ?SOON) || Node <- Healthy],
    [ok = sleeping:assert_survived(A, B) || A <- Healthy, B <- Healthy, A < B].

%% A has a member that is no neighbour, and keeps the link only because the cluster is small.
small_clusters_and_clients_stay_awake(Config) ->
    Cluster = ?config(cluster, Config),
    Options = #{env => [{dist_sleep_ms, 1000}, {active_size, 3}]},
    [A | Others] = sleeping:start_members(Cluster, [a, b, c, d, e], Options),
    Client = cluster:start(Cluster, client, Options#{listen => false}),
    [true = cluster:await_equal(A, {netns, path, [Node]}, direct, ?SOON) || Node <- Others],
    [ok = cluster:connect(Node, A) || Node <- [Client | Others]],
    ok = sleeping:assert_stays_awake(A, [Client | Others]).

the_periodic_sweep_closes_and_scans_nothing(Config) ->
    Env = [{dist_controller, process}, {dist_gc_sweep_period_ms, 20}],
    [A, B] = Nodes = sleeping:start_members(?config(cluster, Config), [a, b], #{env => Env}),
    ok = cluster:connect(A, B),
    [Sweep, Scan] = [{barrel_p2p_dist_usage, nodes_in_use, 1}, {barrel_p2p_dist_usage, scan, 4}],
    {module, _} = cluster:call(A, code, ensure_loaded, [barrel_p2p_dist_usage]),
    [1 = cluster:call(A, erlang, trace_pattern, [MFA, true, [call_count]]) || MFA <- [Sweep, Scan]],
    [ok = cluster:run(Node, fun age_channel/0) || Node <- Nodes],
    true = cluster:await(A, fun() -> count_calls(Sweep) > 50 end, ?SOON),
    ?assertEqual({0, [B]}, cluster:run(A, fun() -> {count_calls(Scan), nodes()} end)),
    [ok = cluster:run(Node, fun age_channel/0) || Node <- Nodes],
    ok = cluster:call(A, barrel_p2p_dist_gc, sweep_now, []),
    ?assertEqual(idle, cluster:await_nodedown(A, B, ?SOON)),
    ?assert(cluster:run(A, fun count_calls/1, [Scan]) > 0).

%%%===================================================================
%%% Helpers
%%%===================================================================

await_pair(Config) ->
    sleeping:await_pair(?config(nodes, Config)).

await_unreachable(Node, Member) ->
    true = cluster:await_equal(Node, {barrel_p2p_directory, is_member, [Member]}, false, ?SOON),
    ok.

assert_no_nodedown(Node, Peer, Ms) ->
    ?assertError({no_nodedown, _, _, _}, cluster:await_nodedown(Node, Peer, Ms)).

%% Dates the last message of a process controller back beyond the default of `dist_gc_min_age_ms'.
age_channel() ->
    {ok, #{stats := {barrel_p2p_dist_proc, Stats}}} = barrel_p2p_dist_ctrl:find(hd(nodes())),
    atomics:sub(Stats, _LastActive = 3, barrel_p2p_config:get(dist_gc_min_age_ms)).

count_calls(MFA) ->
    {call_count, Count} = erlang:trace_info(MFA, call_count),
    Count.

%% Stops all schedulers, while the threads of Rust go on. Returns when the node no longer answers.
block(Node, Ms) ->
    _ = cluster:call(Node, erts_debug, set_internal_state, [available_internal_state, true]),
    ok = peer:cast(cluster:peer(Node), erts_debug, set_internal_state, [block, Ms]),
    await_silence(Node).

await_silence(Node) ->
    try cluster:call(Node, erlang, node, [], 500) of
        Node -> await_silence(Node)
    catch
        exit:{timeout, _} -> ok
    end.
