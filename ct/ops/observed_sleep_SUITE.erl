%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The commands, the metrics and the live page of a node whose channel sleeps without a link.
%%%
%%% The cases share one cluster, and run in order. The node has a channel only to one member, which is
%%% not its neighbour.
-module(observed_sleep_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0, init_per_suite/1, end_per_suite/1]).
-export([
    observers_neither_keep_a_channel_awake_nor_wake_it/1,
    commands_metrics_and_page_show_the_sleeping_channel/1,
    doctor_has_no_finding_about_a_sleeping_channel/1,
    ping_wakes_the_channel_and_its_counts_continue/1,
    a_channel_that_cannot_wake_is_shown_and_explained/1
]).

-define(SOON, 60000).
%% Longer than the period of the live page.
-define(SLEEP_MS, 2000).
-define(NEVER_MS, 3600000).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        observers_neither_keep_a_channel_awake_nor_wake_it,
        commands_metrics_and_page_show_the_sleeping_channel,
        doctor_has_no_finding_about_a_sleeping_channel,
        ping_wakes_the_channel_and_its_counts_continue,
        a_channel_that_cannot_wake_is_shown_and_explained
    ].

init_per_suite(Config) ->
    {ok, _} = application:ensure_all_started(inets),
    Cluster = cluster:new(Config),
    Port = cluster:free_port(),
    %% probes and shuffles would open links to other members than the neighbours
    Env = [
        {active_size, 3}, {small_cluster_size, 0}, {dist_sleep_ms, ?SLEEP_MS}, {idle_timeout_ms, 30000},
        {probe_period_ms, ?NEVER_MS}, {shuffle_period, ?NEVER_MS}
    ],
    Start = fun(Name, Own) -> cluster:start(Cluster, Name, #{start_app => true, env => Own ++ Env}) end,
    Node = Start(a, [{metrics_port, Port}, {live_page, true}]),
    Others = cluster:parallel([fun() -> Start(Name, []) end || Name <- [b, c, d, e]]),
    [ok = cluster:call(Other, barrel_p2p, join, [Node, #{await => ?SOON}]) || Other <- Others],
    Nodes = [Node | Others],
    [cluster:await_equal(Each, {barrel_p2p, members, []}, Nodes, ?SOON) || Each <- Nodes],
    %% the views have settled when the links of the joins have closed
    Unlinked = fun() -> [N || N <- Others, barrel_p2p_path_stats:srtt(N) =:= {error, not_connected}] end,
    First = fun() ->
        case Unlinked() of
            [Other | _] -> {ok, Other};
            [] -> false
        end
    end,
    {ok, Peer} = cluster:await(Node, First, ?SOON),
    [{cluster, Cluster}, {nodes, {Node, Peer}}, {port, Port} | Config].

end_per_suite(_Config) ->
    ok.

%%%===================================================================
%%% Cases
%%%===================================================================

observers_neither_keep_a_channel_awake_nor_wake_it(Config) ->
    {Node, Peer} = ?config(nodes, Config),
    Viewer = open_page(Config),
    pong = cluster:ping(Node, Peer),
    observe_until(#{channel_state => asleep}, Viewer, Config),
    Before = counts(Config),
    observe_until(#{link => false}, Viewer, Config),
    ?assertEqual(Before, counts(Config)),
    ?assertEqual([Peer], cluster:call(Node, erlang, nodes, [connected])).

commands_metrics_and_page_show_the_sleeping_channel(Config) ->
    {_, Peer} = ?config(nodes, Config),
    Row = #{
        status => up, channel => true, channel_state => asleep,
        link => false, rtt_us => undefined, path => undefined
    },
    observe_until(Row, open_page(Config), Config),
    ?assertMatch({ok, #{channels := 1, channels_asleep := 1}}, command("status", [], Config)),
    ?assertMatch(
        #{
            barrel_p2p_channels := [{[awake], 0}, {[falling_asleep], 0}, {[asleep], 1}, {[waking], 0}],
            barrel_p2p_channel_asleep := [{[Peer], 1}],
            erlang_vm_dist_node_state := [{[Peer], 3}],
            erlang_vm_dist_send_pend_bytes := [{[Peer], 0}],
            erlang_vm_dist_proc_memory_bytes := [{[Peer], _}]
        },
        samples(Config)
    ),
    Frame = read_frame(open_page(Config)),
    ?assertMatch({_, _}, binary:match(Frame, <<"\"channels\":1,\"channels_asleep\":1">>)),
    ?assertMatch({_, _}, binary:match(Frame, <<"\"channel\":true,\"channel_state\":\"asleep\"">>)).

doctor_has_no_finding_about_a_sleeping_channel(Config) ->
    {_, Peer} = ?config(nodes, Config),
    ?assertMatch(#{channel_state := asleep}, member(Config)),
    {_, Findings} = command("doctor", [], Config),
    Subject = ["channel|link|", atom_to_list(Peer)],
    ?assertEqual([], [What || #{what := What} <- Findings, re:run(What, Subject) =/= nomatch]).

ping_wakes_the_channel_and_its_counts_continue(Config) ->
    {_, Peer} = ?config(nodes, Config),
    Viewer = open_page(Config),
    observe_until(#{channel_state => asleep}, Viewer, Config),
    Before = counts(Config),
    ?assertMatch({ok, #{path := direct}}, command("ping", [atom_to_binary(Peer)], Config)),
    observe_until(#{channel_state => asleep}, Viewer, Config),
    [?assert(New > Old, {Old, New}) || {Old, New} <- lists:zip(Before, counts(Config))].

a_channel_that_cannot_wake_is_shown_and_explained(Config) ->
    {Node, Peer} = ?config(nodes, Config),
    Viewer = open_page(Config),
    observe_until(#{channel_state => asleep, link => false}, Viewer, Config),
    cluster:signal(Peer, "STOP"),
    try
        Arguments = ["ping", [atom_to_binary(Peer)], 500],
        {error, Text} = cluster:call(Node, barrel_p2p_admin_commands, run, Arguments),
        ?assertMatch({match, _}, re:run(Text, "is not reached: no answer at UDP"), Text),
        observe_until(#{channel => true, channel_state => waking}, Viewer, Config)
    after
        cluster:signal(Peer, "CONT")
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

%% After each frame of the page, polls all that a monitoring system polls, until the row of the peer
%% has these values.
observe_until(Expected, Viewer, Config) ->
    observe_until(Expected, Viewer, Config, barrel_p2p_time:deadline(?SOON)).

observe_until(Expected, Viewer, Config, Deadline) ->
    _ = read_frame(Viewer),
    Url = "http://127.0.0.1:" ++ integer_to_list(?config(port, Config)),
    {ok, {{_, 200, _}, _, _}} = httpc:request(Url ++ "/metrics"),
    {ok, {{_, 200, _}, _, _}} = httpc:request(Url ++ "/ready"),
    {ok, _} = command("status", [], Config),
    case maps:with(maps:keys(Expected), member(Config)) of
        Expected ->
            ok;
        Actual ->
            ?assert(barrel_p2p_time:time_left(Deadline) > 0, Actual),
            observe_until(Expected, Viewer, Config, Deadline)
    end.

open_page(Config) ->
    Options = [binary, {active, false}, {packet, line}, {buffer, 65536}],
    {ok, Socket} = gen_tcp:connect({127, 0, 0, 1}, ?config(port, Config), Options),
    ok = gen_tcp:send(Socket, "GET /live HTTP/1.1\r\nHost: localhost\r\n\r\n"),
    Socket.

read_frame(Viewer) ->
    case gen_tcp:recv(Viewer, 0, ?SOON) of
        {ok, <<"{", _/binary>> = Frame} -> Frame;
        {ok, _OtherLine} -> read_frame(Viewer)
    end.

member(Config) ->
    {_, Peer} = ?config(nodes, Config),
    {ok, Rows} = command("members", [], Config),
    hd([Row || #{node := Node} = Row <- Rows, Node =:= Peer]).

counts(Config) ->
    {_, Peer} = ?config(nodes, Config),
    Samples = samples(Config),
    Names = [barrel_p2p_channel_sleeps_total, erlang_vm_dist_recv_cnt, erlang_vm_dist_send_cnt],
    [maps:get([Peer], maps:from_list(maps:get(Name, Samples))) || Name <- Names].

samples(Config) ->
    {Node, _} = ?config(nodes, Config),
    cluster:call(Node, barrel_p2p_metrics, samples, []).

command(Name, Arguments, Config) ->
    {Node, _} = ?config(nodes, Config),
    cluster:call(Node, barrel_p2p_admin_commands, run, [Name, Arguments, ?SOON]).
