%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Ticks, the ways in which a connection ends, and restarts under the same name.
-module(liveness_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, suite/0]).
%% Cases
-export([
    idle_connections_stay_up_by_ticks/1,
    a_stopped_process_is_a_closed_connection/1,
    with_net_ticktime_channels_outlast_the_suspicion_of_a_stopped_member/1,
    nodes_that_pause_together_stay_connected/1,
    a_stopped_process_is_a_tick_timeout_when_quic_waits_longer/1,
    a_hung_vm_is_a_tick_timeout_while_its_endpoint_lives/1,
    every_end_of_a_node_is_a_closed_connection/1,
    a_message_sent_before_the_receivers_nodeup_arrives/1,
    creations_have_32_bits_and_differ/1,
    a_restarted_node_is_reached_at_once/1,
    handed_over_streams_no_longer_monitor_the_acceptor/1
]).
%% On the nodes
-export([count_acceptor_monitors/0]).

%% Deadline for an expected event. The tests do not measure how long it takes.
-define(SOON, 30000).

suite() ->
    [{timetrap, {minutes, 2}}].

all() ->
    [
        idle_connections_stay_up_by_ticks,
        a_stopped_process_is_a_closed_connection,
        with_net_ticktime_channels_outlast_the_suspicion_of_a_stopped_member,
        nodes_that_pause_together_stay_connected,
        a_stopped_process_is_a_tick_timeout_when_quic_waits_longer,
        a_hung_vm_is_a_tick_timeout_while_its_endpoint_lives,
        every_end_of_a_node_is_a_closed_connection,
        a_message_sent_before_the_receivers_nodeup_arrives,
        creations_have_32_bits_and_differ,
        a_restarted_node_is_reached_at_once,
        handed_over_streams_no_longer_monitor_the_acceptor
    ].

%%%===================================================================
%%% Cases
%%%===================================================================

%% Only ticks are sent, for at least four tick times. Includes a hidden node, for which OTP has a different tick rule.
idle_connections_stay_up_by_ticks(Config) ->
    C = ?config(cluster, Config),
    Kernel = [{net_ticktime, 4}],
    [A, B] = [cluster:start(C, Name, #{kernel => Kernel}) || Name <- [a, b]],
    H = cluster:start(C, h, #{kernel => Kernel, hidden => true}),
    [ok = cluster:connect(A, N) || N <- [B, H]],
    Before = [{N, counters(A, N)} || N <- [B, H]] ++ [{A, counters(B, A)}],
    Ticked = fun(On, Of) ->
        {_, {In, Out}} = lists:keyfind(Of, 1, Before),
        cluster:await(
            On,
            fun() ->
                {ok, In2} = net_kernel:node_info(Of, in),
                {ok, Out2} = net_kernel:node_info(Of, out),
                In2 >= In + 16 andalso Out2 >= Out + 16
            end,
            60000
        )
    end,
    [true = Ticked(On, Of) || {On, Of} <- [{A, B}, {A, H}, {B, A}]],
    %% nothing went down meanwhile
    ?assertEqual(lists:sort([B, H]), lists:sort(cluster:call(A, erlang, nodes, [connected]))),
    [ok = cluster:await_nodeup(A, N, ?SOON) || N <- [B, H]],
    ?assertError({no_nodedown, _, _, []}, cluster:await_nodedown(A, B, 1)).

counters(On, Of) ->
    {ok, In} = cluster:call(On, net_kernel, node_info, [Of, in]),
    {ok, Out} = cluster:call(On, net_kernel, node_info, [Of, out]),
    {In, Out}.

a_stopped_process_is_a_closed_connection(Config) ->
    C = ?config(cluster, Config),
    [A, B] = [cluster:start(C, Name, #{}) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    ok = cluster:signal(B, "STOP"),
    ?assertEqual(connection_closed, cluster:await_nodedown(A, B, ?SOON)),
    ok = cluster:signal(B, "CONT"),
    ?assertEqual(connection_closed, cluster:await_nodedown(B, A, ?SOON)),
    ok = cluster:connect(A, B),
    [
        begin
            IsLoss = cluster:has_text(["a link was lost", atom_to_list(Peer), "idle_timeout_ms", "net_ticktime"]),
            ?assertMatch(#{level := warning}, cluster:await_log(Node, IsLoss, ?SOON)),
            #{losses := Losses} = cluster:call(Node, barrel_p2p_endpoint, info, []),
            ?assertEqual([{Cause, 1}], [Loss || {_, Count} = Loss <- Losses, Count > 0]),
            Findings = cluster:run(Node, fun() -> barrel_p2p_doctor_links:findings(barrel_p2p_doctor_links:facts()) end),
            Name = atom_to_binary(Peer),
            ?assertMatch([#{details := #{peer := Name, causes := #{Cause := 1}}}], Findings)
        end
     || {Node, Peer, Cause} <- [{A, B, idle_timeout}, {B, A, peer_timeout}]
    ].

%% The tick time is set in each possible way. In two of them it has OTP's default value.
with_net_ticktime_channels_outlast_the_suspicion_of_a_stopped_member(Config) ->
    C = ?config(cluster, Config),
    File = filename:join(cluster:dir(C), "ticks.config"),
    ok = file:write_file(File, "[{kernel, [{net_ticktime, 60}]}]."),
    [A, B] = [cluster:start(C, Name, #{start_app => true, args => ["-kernel", "net_ticktime", "60"]}) || Name <- [a, b]],
    ByFile = cluster:start(C, by_file, #{args => ["-config", File]}),
    ByCall = cluster:start(C, by_call, #{kernel => [{net_ticktime, 4}]}),
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?SOON}]),
    ok = cluster:connect(A, B),
    ok = cluster:connect(ByFile, B),
    change_initiated = cluster:run(ByCall, fun() ->
        true = net_kernel:connect_node(B),
        net_kernel:set_net_ticktime(120)
    end),
    Knows = fun(Members) -> cluster:await_equal(A, fun() -> lists:sort(barrel_p2p:members()) end, Members, ?SOON) end,
    Knows([A, B]),
    ok = cluster:signal(B, "STOP"),
    Knows([A]),
    ok = cluster:signal(B, "CONT"),
    Knows([A, B]),
    [assert_never_lost(Node, B) || Node <- [A, ByFile, ByCall]].

%% `Clock' has the default timeout, so the pause is longer than that of the others when it reports them.
nodes_that_pause_together_stay_connected(Config) ->
    C = ?config(cluster, Config),
    Opts = #{start_app => true, env => [{idle_timeout_ms, 4000}, {keep_alive_ms, 200}]},
    [A, B] = Pair = [cluster:start(C, Name, Opts) || Name <- [a, b]],
    Clock = cluster:start(C, clock, #{}),
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?SOON}]),
    [ok = cluster:connect(Node, B) || Node <- [A, Clock]],
    [ok = cluster:signal(Node, "STOP") || Node <- Pair],
    connection_closed = cluster:await_nodedown(Clock, B, ?SOON),
    [ok = cluster:signal(Node, "CONT") || Node <- Pair],
    assert_never_lost(A, B),
    assert_never_lost(B, A),
    [?assertEqual(Pair, lists:sort(cluster:call(Node, barrel_p2p, members, []))) || Node <- Pair].

assert_never_lost(Node, Peer) ->
    ?assertEqual(Peer, cluster:call(Node, erpc, call, [Peer, erlang, node, []])),
    ?assertEqual({Node, []}, {Node, [Event || {nodedown, Of, _} = Event <- cluster:events(Node), Of =:= Peer]}).

a_stopped_process_is_a_tick_timeout_when_quic_waits_longer(Config) ->
    C = ?config(cluster, Config),
    Opts = #{kernel => [{net_ticktime, 4}], env => [{idle_timeout_ms, 60000}]},
    [A, B] = [cluster:start(C, Name, Opts) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    ok = cluster:signal(B, "STOP"),
    ?assertEqual(net_tick_timeout, cluster:await_nodedown(A, B, ?SOON)),
    ok = cluster:signal(B, "CONT"),
    ?assert(lists:member(cluster:await_nodedown(B, A, ?SOON), [connection_closed, net_tick_timeout])),
    ok = cluster:connect(A, B).

%% The I/O thread still sends acknowledgements and keep-alives. They must not count as ticks.
a_hung_vm_is_a_tick_timeout_while_its_endpoint_lives(Config) ->
    C = ?config(cluster, Config),
    [A, B] = [cluster:start(C, Name, #{kernel => [{net_ticktime, 4}]}) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    _ = cluster:call(B, erts_debug, set_internal_state, [available_internal_state, true]),
    %% longer than it takes A to notice
    ok = peer:cast(cluster:peer(B), erts_debug, set_internal_state, [block, 15000]),
    ?assertEqual(net_tick_timeout, cluster:await_nodedown(A, B, ?SOON)),
    ?assert(lists:member(cluster:await_nodedown(B, A, ?SOON), [connection_closed, net_tick_timeout])),
    ok = cluster:connect(A, B).

every_end_of_a_node_is_a_closed_connection(Config) ->
    C = ?config(cluster, Config),
    A = cluster:start(C, a, #{}),
    B = cluster:start(C, b, #{start_app => true}),
    [
        begin
            ok = cluster:connect(A, B),
            ok = cluster:await_nodeup(A, B, ?SOON),
            ok = cluster:stop(B, How),
            ?assertEqual({How, connection_closed}, {How, cluster:await_nodedown(A, B, ?SOON)}),
            B = cluster:restart(C, B)
        end
     || How <- [halt, init_stop, sigterm, sigkill, {mfa, erlang, halt, [0, [{flush, false}]]}]
    ],
    ok = cluster:connect(B, A).

%% B completes its side of the handshake, sends a message and exits while A's net_kernel is suspended.
a_message_sent_before_the_receivers_nodeup_arrives(Config) ->
    C = ?config(cluster, Config),
    [A, B] = [cluster:start(C, Name, #{}) || Name <- [a, b]],
    {Sink, Holder} = cluster:run(A, fun() ->
        Mailbox = spawn(fun() -> receive after infinity -> ok end end),
        true = register(sink, Mailbox),
        Held = spawn(fun() ->
            Kernel = whereis(net_kernel),
            1 = erlang:trace(Kernel, true, [send]),
            receive {trace, Kernel, send, {Kernel, {accept_pending, ok}}, _} -> true = erlang:suspend_process(Kernel) end,
            receive resume -> true = erlang:resume_process(Kernel) end
        end),
        {Mailbox, Held}
    end),
    ok = cluster:run(B, fun() -> {sink, A} ! last_message, ok end),
    cluster:await(B, {erlang, '=:=', [[A], {erlang, nodes, []}]}, ?SOON),
    ok = cluster:stop(B, init_stop),
    cluster:await(A, {erlang, '=:=', [[], {barrel_p2p_endpoint, links, []}]}, ?SOON),
    resume = cluster:call(A, erlang, send, [Holder, resume]),
    cluster:await(A, {erlang, '=:=', [{messages, [last_message]}, {erlang, process_info, [Sink, messages]}]}, ?SOON).

creations_have_32_bits_and_differ(Config) ->
    C = ?config(cluster, Config),
    A = cluster:start(C, a, #{}),
    B = cluster:start(C, b, #{}),
    Incarnation = fun() ->
        ok = cluster:connect(A, B),
        Creation = cluster:call(B, erlang, system_info, [creation]),
        ?assert(Creation >= 4 andalso Creation =< 16#ffffffff, Creation),
        %% pids contain the creation, in the 32-bit format
        <<131, 88, 100, Length:16, Name:Length/binary, _Id:32, _Serial:32, Creation:32>> =
            cluster:run(B, fun() -> term_to_binary(self(), [{minor_version, 1}]) end),
        ?assertEqual(atom_to_binary(B), Name),
        {Creation, cluster:call(A, erpc, call, [B, erlang, whereis, [init]])}
    end,
    Incarnations = [
        begin
            Sample = Incarnation(),
            ok = cluster:stop(B, How),
            _ = cluster:await_nodedown(A, B, ?SOON),
            B = cluster:restart(C, B),
            Sample
        end
     || How <- prove:first(2, [halt, sigkill, init_stop, halt])
    ],
    {Creations, Pids} = lists:unzip(Incarnations ++ [Incarnation()]),
    ?assertEqual(length(Creations), length(lists:usort(Creations))),
    %% the same process number in another incarnation is a different pid
    ?assertEqual(length(Pids), length(lists:usort(Pids))),
    ?assert(lists:any(fun(Creation) -> Creation > 16#ffff end, Creations), Creations).

a_restarted_node_is_reached_at_once(Config) ->
    C = ?config(cluster, Config),
    A = cluster:start(C, a, #{}),
    B = cluster:start(C, b, #{}),
    ok = cluster:connect(A, B),
    ok = cluster:await_nodeup(A, B, ?SOON),
    [
        begin
            ok = cluster:stop(B, How),
            B = cluster:restart(C, B),
            %% do not wait for nodedown: A may still consider the old connection alive
            ok = cluster:connect(B, A),
            connection_closed = cluster:await_nodedown(A, B, ?SOON),
            ok = cluster:await_nodeup(A, B, ?SOON),
            ?assertEqual(A, cluster:call(B, erpc, call, [A, erlang, node, []])),
            ?assertEqual(B, cluster:call(A, erpc, call, [B, erlang, node, []]))
        end
     || How <- prove:first(3, [halt, sigkill, init_stop, sigkill, halt])
    ],
    %% in the other direction, immediately after the nodedown
    [
        begin
            ok = cluster:stop(B, How),
            B = cluster:restart(C, B),
            connection_closed = cluster:await_nodedown(A, B, ?SOON),
            ok = cluster:connect(A, B),
            ok = cluster:await_nodeup(A, B, ?SOON),
            ?assertEqual(B, cluster:call(A, erpc, call, [B, erlang, node, []]))
        end
     || How <- [halt, sigkill]
    ].

%% A resource's monitor stays in the `monitored_by' list of the process. The acceptor is long-lived, so the monitors of
%% its streams must not accumulate.
handed_over_streams_no_longer_monitor_the_acceptor(Config) ->
    C = ?config(cluster, Config),
    [A | Others] = [cluster:start(C, Name, #{}) || Name <- [a, b, c, d]],
    Before = cluster:call(A, ?MODULE, count_acceptor_monitors, []),
    _ = [ok = cluster:connect(Node, A) || Node <- Others],
    ?assertEqual(3, length(cluster:call(A, erlang, nodes, []))),
    ?assertEqual(Before, cluster:call(A, ?MODULE, count_acceptor_monitors, [])).

%% Returns the number of resources that monitor the acceptor.
-spec count_acceptor_monitors() -> non_neg_integer().
count_acceptor_monitors() ->
    Accepting = {current_function, {barrel_p2p_dist, accept_next, 2}},
    [Acceptor] = [Pid || Pid <- processes(), erlang:process_info(Pid, current_function) =:= Accepting],
    {monitored_by, By} = erlang:process_info(Acceptor, monitored_by),
    length([Resource || Resource <- By, is_reference(Resource)]).
