%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Sleeping channels between healthy nodes, with both controllers.
-module(sleep_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, groups/0, init_per_group/2, end_per_group/2]).
%% Cases on two members whose channel is forced to sleep
-export([
    messages_cross_sleeps_in_order/1,
    links_and_monitors_outlast_a_sleep/1,
    senders_are_suspended_while_a_channel_wakes/1,
    a_disconnect_reaches_the_peer_after_the_last_message/1,
    a_disconnect_during_a_wake_delivers_the_backlog/1,
    a_disconnect_logs_a_backlog_that_the_peer_does_not_take/1,
    a_disconnect_while_falling_asleep_delivers_the_backlog/1,
    a_disconnect_before_a_declined_sleep_delivers_the_backlog/1,
    a_disconnect_while_both_ends_wake_delivers_the_backlog/1,
    a_new_channel_does_not_overtake_the_backlog/1,
    a_sleeping_channel_closes_on_request/1,
    a_sleeping_port_answers_like_a_socket/1,
    a_draining_node_gets_its_answers/1
]).
%% Cases with their own nodes
-export([
    the_last_message_of_a_stopping_distribution_arrives/1,
    a_halt_reports_a_dropped_backlog/1,
    only_channels_between_members_that_are_no_neighbours_sleep/1
]).

-define(SOON, 60000).
-define(SLEEP_MS, 2).
-define(HOUR_MS, 3600000).

suite() ->
    [prove:timetrap(5, 30)].

all() ->
    [
        {group, port_controller},
        {group, process_controller},
        the_last_message_of_a_stopping_distribution_arrives,
        a_halt_reports_a_dropped_backlog,
        only_channels_between_members_that_are_no_neighbours_sleep
    ].

groups() ->
    Both = [
        messages_cross_sleeps_in_order,
        links_and_monitors_outlast_a_sleep,
        senders_are_suspended_while_a_channel_wakes,
        a_disconnect_reaches_the_peer_after_the_last_message,
        a_disconnect_during_a_wake_delivers_the_backlog,
        a_disconnect_logs_a_backlog_that_the_peer_does_not_take,
        a_disconnect_while_falling_asleep_delivers_the_backlog,
        a_disconnect_before_a_declined_sleep_delivers_the_backlog,
        a_disconnect_while_both_ends_wake_delivers_the_backlog,
        a_new_channel_does_not_overtake_the_backlog,
        a_sleeping_channel_closes_on_request
    ],
    [
        {port_controller, [], Both ++ [a_sleeping_port_answers_like_a_socket, a_draining_node_gets_its_answers]},
        {process_controller, [], Both}
    ].

init_per_group(_Group, Config) ->
    [{nodes, start_pair(cluster:new(Config))} | Config].

end_per_group(_Group, _Config) ->
    ok.

%%%===================================================================
%%% Two members
%%%===================================================================

messages_cross_sleeps_in_order(Config) ->
    [A, B] = sleeping_pair(Config),
    Options = #{sleeps => prove:rounds(200, 5000), span_ms => 6, seed => rand:uniform(1 bsl 30)},
    ct:pal("~p", [Options]),
    ct:pal("~p", [sleeping:exchange(A, B, Options)]),
    ?assertEqual([[], []], [nodedowns(Node) || Node <- [A, B]]).

links_and_monitors_outlast_a_sleep(Config) ->
    [A, B] = sleeping_pair(Config),
    Signals = cluster:run(A, fun() ->
        process_flag(trap_exit, true),
        {Pid, Monitor} = spawn_opt(B, fun() -> exit(await_asleep(A)) end, [link, monitor]),
        [
            receive {'EXIT', Pid, Exit} -> Exit end,
            receive {'DOWN', Monitor, process, Pid, Down} -> Down end
        ]
    end),
    ?assertEqual([asleep, asleep], Signals).

senders_are_suspended_while_a_channel_wakes(Config) ->
    [A, B] = sleeping_pair(Config),
    Inbox = start_inbox(B),
    Holder = cluster:run(B, fun() -> suspend_output(A) end),
    Sent = cluster:run(A, fun() -> fill(Inbox, 0) end),
    true = cluster:await_equal(A, {sleeping, state, [B]}, waking, ?SOON),
    ?assert(Sent < 100, Sent),
    true = cluster:call(B, erlang, exit, [Holder, kill]),
    ?assertEqual(lists:seq(1, Sent), [N || {N, _} <- await_messages(Inbox, Sent)]).

a_disconnect_reaches_the_peer_after_the_last_message(Config) ->
    [A, B] = sleeping_pair(Config),
    true = cluster:call(B, erlang, disconnect_node, [A]),
    ?assertEqual(disconnect, cluster:await_nodedown(B, A, ?SOON)),
    ?assertEqual(connection_closed, cluster:await_nodedown(A, B, ?SOON)),
    [A, B] = sleeping_pair(Config),
    Inbox = start_inbox(B),
    true = cluster:run(A, fun() -> disconnect_with_backlog(Inbox) end),
    ?assertEqual(connection_closed, cluster:await_nodedown(B, A, ?SOON)),
    ?assertEqual([last], await_messages(Inbox, 1)).

a_disconnect_during_a_wake_delivers_the_backlog(Config) ->
    [A, B] = sleeping_pair(Config),
    Inbox = start_inbox(B),
    Holder = disconnect_during_wake(A, Inbox),
    ?assertEqual(disconnect, cluster:await_nodedown(A, B, ?SOON)),
    true = cluster:call(B, erlang, exit, [Holder, kill]),
    ?assertEqual(connection_closed, cluster:await_nodedown(B, A, ?SOON)),
    ?assertEqual([last], await_messages(Inbox, 1)),
    ok = sleeping:await_closers(A).

a_disconnect_logs_a_backlog_that_the_peer_does_not_take(Config) ->
    [A, B] = sleeping_pair(Config),
    IsDrop = is_new_drop(B),
    Inbox = start_inbox(B),
    Holder = disconnect_during_wake(A, Inbox),
    true = cluster:call(B, erlang, disconnect_node, [A]),
    ?assertMatch(#{level := warning}, cluster:await_log(A, IsDrop, ?SOON)),
    ?assertEqual([], await_messages(Inbox, 0)),
    true = cluster:call(B, erlang, exit, [Holder, kill]),
    ok = sleeping:await_closers(A).

a_disconnect_while_falling_asleep_delivers_the_backlog(Config) ->
    [A, B] = sleeping_pair(Config),
    [ok = disconnect_while_falling_asleep(From, To) || {From, To} <- [{A, B}, {B, A}]].

a_disconnect_before_a_declined_sleep_delivers_the_backlog(Config) ->
    [A, B] = sleeping_pair(Config),
    ok = sleeping:force(B, ?HOUR_MS),
    try
        disconnect_while_falling_asleep(A, B)
    after
        sleeping:force(B, ?SLEEP_MS)
    end.

%% The sender's closer is held back until it has the RESUME of each end.
a_disconnect_while_both_ends_wake_delivers_the_backlog(Config) ->
    [A, B] = ?config(nodes, Config),
    [ok = disconnect_while_both_wake(Config, From, To) || {From, To} <- [{A, B}, {B, A}]].

%% The sender's closer is held back until the new channel waits for it.
a_new_channel_does_not_overtake_the_backlog(Config) ->
    [A, B] = sleeping_pair(Config),
    Inbox = start_inbox(B),
    Holder = cluster:run(A, fun() -> hold_closer(B) end),
    true = cluster:run(A, fun() -> disconnect_with_backlog(Inbox) end),
    next = cluster:call(A, erlang, send, [Inbox, next]),
    true = cluster:await(A, fun() -> closer_has_message(await_backlog, B) end, ?SOON),
    true = cluster:call(A, erlang, exit, [Holder, kill]),
    ?assertEqual([last, next], await_messages(Inbox, 2)).

a_sleeping_channel_closes_on_request(Config) ->
    [A, B] = Nodes = sleeping_pair(Config),
    [ok = cluster:call(Node, application, set_env, [barrel_p2p, dist_gc_min_age_ms, 1]) || Node <- Nodes],
    ok = cluster:call(A, barrel_p2p_dist_gc, sweep_now, []),
    ?assertEqual(idle, cluster:await_nodedown(A, B, ?SOON)),
    ?assertEqual(idle, cluster:await_nodedown(B, A, ?SOON)),
    [ok = cluster:call(Node, application, unset_env, [barrel_p2p, dist_gc_min_age_ms]) || Node <- Nodes].

a_sleeping_port_answers_like_a_socket(Config) ->
    [A, B] = sleeping_pair(Config),
    {ok, Listening} = cluster:call(B, barrel_p2p_dist, listen_port, []),
    [{B, Port}] = cluster:call(A, erlang, system_info, [dist_ctrl]),
    ?assertMatch({ok, {_, Listening}}, cluster:call(A, inet, peername, [Port])),
    ?assertEqual({ok, [{send_pend, 0}]}, cluster:call(A, inet, getstat, [Port, [send_pend]])),
    ?assertMatch({ok, [{B, _}]}, cluster:call(A, net_kernel, nodes_info, [])).

a_draining_node_gets_its_answers(Config) ->
    [A, B] = sleeping_pair(Config),
    {ok, _} = cluster:call(A, barrel_p2p, drain, []),
    true = cluster:await(A, fun barrel_p2p_dist_drain:refuses_channels/0, ?SOON),
    ok = sleeping:await_state(asleep, A, B),
    ?assertEqual(pong, cluster:ping(B, A)),
    true = cluster:call(B, erlang, disconnect_node, [A]),
    ?assertEqual(pang, cluster:ping(B, A)),
    IsRefusal = cluster:has_text(["channel was refused", atom_to_list(B)]),
    ?assertMatch(#{level := warning}, cluster:await_log(A, IsRefusal, ?SOON)).

%%%===================================================================
%%% Other nodes
%%%===================================================================

the_last_message_of_a_stopping_distribution_arrives(Config) ->
    [A, B] = sleeping_pair([{nodes, start_pair(?config(cluster, Config))}]),
    Inbox = start_inbox(B),
    ok = cluster:run(A, fun() ->
        Inbox ! last,
        barrel_p2p_dist_ctrl:net_kernel_terminated()
    end),
    ?assertEqual(net_kernel_terminated, cluster:await_nodedown(A, B, ?SOON)),
    ?assertEqual(connection_closed, cluster:await_nodedown(B, A, ?SOON)),
    ?assertEqual([last], await_messages(Inbox, 1)).

a_halt_reports_a_dropped_backlog(Config) ->
    Cluster = ?config(cluster, Config),
    Erl = filename:join(cluster:dir(Cluster), "erl"),
    ok = file:write_file(Erl, ["#!/bin/sh\nexec '", cluster:erl(#{}), "' \"$@\" 2>>\"$0.stderr\"\n"]),
    ok = file:change_mode(Erl, 8#755),
    Nodes = sleeping:start_members(Cluster, [a, b], #{os_env => sleeping:forced(2), erl => Erl}),
    [A, B] = sleeping_pair([{nodes, Nodes}]),
    _Holder = cluster:run(B, fun() -> suspend_output(A) end),
    ok = sleeping:send(A, B),
    true = cluster:await(A, fun() -> barrel_p2p_dist_ctrl:queues() =/= [{B, 0}] end, ?SOON),
    ok = cluster:stop(A, halt),
    {ok, Text} = file:read_file(Erl ++ ".stderr"),
    ?assertMatch({match, _}, re:run(Text, ["messages were dropped.*", atom_to_list(B)])).

only_channels_between_members_that_are_no_neighbours_sleep(Config) ->
    Cluster = ?config(cluster, Config),
    Env = [{join_connected, false} | sleeping:sparse_env()],
    Options = #{env => Env, kernel => [{connect_all, true}]},
    [A | Others] = sleeping:start_members(Cluster, [a, b, c, d, e], Options),
    Stranger = cluster:start(Cluster, stranger, #{env => Env, start_app => true, hidden => true}),
    ok = cluster:connect(A, Stranger),
    IsSettled = fun() ->
        Asleep = [Node || Node <- Others, sleeping:state(Node) =:= asleep],
        Asleep =:= Others -- barrel_p2p:active_view()
    end,
    true = cluster:await(A, IsSettled, ?SOON),
    ?assertEqual(0, cluster:call(A, sleeping, sleeps, [Stranger])),
    {ok, Unlinked} = cluster:await(A, fun() -> find_unlinked(Others) end, ?SOON),
    ?assertMatch({ok, #{path := direct}}, cluster:call(A, barrel_p2p_path_stats, summary, [Unlinked])),
    Inbox = start_inbox(A),
    ?assertEqual(yes, cluster:call(A, global, register_name, [inbox, Inbox])),
    [?assertEqual(Inbox, cluster:call(Node, global, whereis_name, [inbox])) || Node <- Others],
    true = cluster:await(A, IsSettled, ?SOON),
    ?assertEqual(ok, cluster:call(A, barrel_p2p, migrate_peer, [Unlinked])),
    ok = cluster:call(A, barrel_p2p, leave, []),
    [ok = sleeping:await_state(awake, A, Node) || Node <- Others],
    ?assertEqual([], nodedowns(A)).

%%%===================================================================
%%% Helpers
%%%===================================================================

start_pair(Cluster) ->
    sleeping:start_members(Cluster, [a, b], #{os_env => sleeping:forced(?SLEEP_MS)}).

sleeping_pair(Config) ->
    [A, B] = Nodes = ?config(nodes, Config),
    ok = cluster:connect(A, B),
    ok = sleeping:await_state(asleep, A, B),
    lists:foreach(fun cluster:forget_events/1, Nodes),
    Nodes.

find_unlinked(Nodes) ->
    case Nodes -- [binary_to_atom(Name) || #{name := Name} <- barrel_p2p_endpoint:links()] of
        [Node | _] -> {ok, Node};
        [] -> false
    end.

nodedowns(Node) ->
    [Event || {nodedown, _, _} = Event <- cluster:events(Node)].

%% Matches only later entries, because the cases share their nodes.
is_new_drop(Peer) ->
    Since = logger:timestamp(),
    HasText = cluster:has_text(["disconnected before it was awake", atom_to_list(Peer)]),
    fun(#{meta := #{time := Time}} = Event) -> Time >= Since andalso HasText(Event) end.

start_inbox(Node) ->
    cluster:call(Node, erlang, spawn, [timer, sleep, [infinity]]).

await_messages(Inbox, Count) ->
    HasAll = fun() -> process_info(Inbox, message_queue_len) =:= {message_queue_len, Count} end,
    true = cluster:await(node(Inbox), HasAll, ?SOON),
    {messages, Messages} = cluster:call(node(Inbox), erlang, process_info, [Inbox, messages]),
    Messages.

await_asleep(Peer) ->
    true = cluster:poll(fun() -> sleeping:state(Peer) =:= asleep end, ?SOON, 1),
    asleep.

suspend_output(Peer) ->
    suspend_output(asleep, Peer).

%% The output process stays suspended in that state until the returned process exits.
suspend_output(State, Peer) ->
    {ok, #{output := Output}} = barrel_p2p_dist_ctrl:find(Peer),
    suspension:start_holder(fun() -> suspend_in(State, Output, Peer) end).

%% An event of membership may wake the channel at any time.
suspend_in(State, Output, Peer) ->
    ok = reach_state(State, Peer),
    true = erlang:suspend_process(Output),
    case sleeping:state(Peer) of
        State ->
            true;
        _ ->
            true = erlang:resume_process(Output),
            suspend_in(State, Output, Peer)
    end.

reach_state(asleep, Peer) ->
    asleep = await_asleep(Peer),
    ok;
reach_state(awake, Peer) ->
    pong = net_adm:ping(Peer),
    ok.

%% A sends a message, and disconnects before its wake is answered. Returns the process that delays the answer.
disconnect_during_wake(A, Inbox) ->
    B = node(Inbox),
    Holder = cluster:run(B, fun() -> suspend_output(A) end),
    ok = cluster:run(A, fun() -> send_until_fetched(Inbox) end),
    true = cluster:await(B, fun() -> has_wake_request(A) end, ?SOON),
    true = cluster:call(A, erlang, disconnect_node, [B]),
    Holder.

%% The peer reads SLEEP only after the disconnect.
disconnect_while_falling_asleep(From, To) ->
    ok = cluster:connect(From, To),
    lists:foreach(fun cluster:forget_events/1, [From, To]),
    Inbox = start_inbox(To),
    Holder = cluster:run(To, fun() -> suspend_output(awake, From) end),
    true = cluster:await_equal(From, {sleeping, state, [To]}, falling_asleep, ?SOON),
    true = cluster:run(From, fun() -> disconnect_with_backlog(Inbox) end),
    true = cluster:call(To, erlang, exit, [Holder, kill]),
    ?assertEqual(connection_closed, cluster:await_nodedown(To, From, ?SOON)),
    ?assertEqual([last], await_messages(Inbox, 1)),
    sleeping:await_closers(From).

disconnect_while_both_wake(Config, From, To) ->
    _ = sleeping_pair(Config),
    Inbox = start_inbox(To),
    Holder = cluster:run(From, fun() -> hold_closer(To) end),
    ok = cluster:call(To, barrel_p2p_dist_ctrl, wake, [From]),
    true = cluster:await(From, fun() -> closer_has_message(request, To) end, ?SOON),
    ok = cluster:run(From, fun() -> send_until_fetched(Inbox) end),
    true = cluster:await(From, fun() -> closer_has_message(perform, To) end, ?SOON),
    true = cluster:call(From, erlang, disconnect_node, [To]),
    true = cluster:call(From, erlang, exit, [Holder, kill]),
    ?assertEqual(connection_closed, cluster:await_nodedown(To, From, ?SOON)),
    ?assertEqual([last], await_messages(Inbox, 1)),
    sleeping:await_closers(From).

%% The closer of a sleeping channel stays suspended until the returned process exits.
hold_closer(Peer) ->
    suspension:start_holder(fun() -> suspend_closer(Peer) end).

%% An event of membership may wake the channel at any time.
suspend_closer(Peer) ->
    asleep = await_asleep(Peer),
    case barrel_p2p_dist_closer:find(Peer) of
        {ok, Closer, _Start} -> suspend_closer(Closer, Peer);
        error -> suspend_closer(Peer)
    end.

suspend_closer(Closer, Peer) ->
    true = erlang:suspend_process(Closer),
    case {sleeping:state(Peer), process_info(Closer, message_queue_len)} of
        {asleep, {message_queue_len, 0}} ->
            true;
        _ ->
            true = erlang:resume_process(Closer),
            suspend_closer(Peer)
    end.

closer_has_message(Tag, Peer) ->
    {ok, Closer, _Start} = barrel_p2p_dist_closer:find(Peer),
    has_message(Tag, Closer).

has_wake_request(Peer) ->
    {ok, #{output := Output}} = barrel_p2p_dist_ctrl:find(Peer),
    has_message(request, Output).

has_message(Tag, Pid) ->
    {messages, Messages} = process_info(Pid, messages),
    lists:keymember(Tag, 1, Messages).

%% Returns how many messages of 64 KiB the channel takes.
fill(To, Sent) ->
    true = erlang:yield(),
    case erlang:send(To, {Sent + 1, <<0:(8 bsl 16)>>}, [nosuspend]) of
        ok when Sent < 1000 -> fill(To, Sent + 1);
        _ -> Sent
    end.

%% Over TCP, too, a message must have left ERTS before the disconnect.
disconnect_with_backlog(To) ->
    ok = send_until_fetched(To),
    erlang:disconnect_node(node(To)).

send_until_fetched(To) ->
    [#{counts := Before}] = barrel_p2p_dist_ctrl:channels(),
    To ! last,
    await_fetched(Before).

await_fetched(Before) ->
    case barrel_p2p_dist_ctrl:channels() of
        [#{counts := Before}] -> await_fetched(Before);
        _ -> ok
    end.
