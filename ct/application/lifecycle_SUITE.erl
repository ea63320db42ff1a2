%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Nodes that stop and restart: what their peers see, and that nothing leaks.
%%%
%%% Cases that check whether a node announces its shutdown use an idle timeout beyond every deadline, and ignore ICMP.
-module(lifecycle_SUITE).
-tier(slow).

%% It reads /proc.
-linux_only([restarts_of_distribution_leak_nothing]).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, groups/0]).
%% Cases
-export([
    a_node_that_returns_and_dials_displaces_its_dead_connection/1,
    a_dead_link_to_a_restarted_node_is_replaced_at_once/1,
    a_node_that_restarts_in_place_is_a_member_again/1,
    a_killed_node_is_noticed_within_the_idle_timeout/1,
    a_killed_node_is_noticed_by_its_closed_port/1,
    an_aborted_node_is_noticed_within_the_idle_timeout/1,
    an_orderly_stop_is_announced/1,
    an_orderly_stop_is_announced_during_a_transfer/1,
    the_end_of_distribution_is_announced/1,
    the_end_of_the_application_is_announced_on_another_carrier/1,
    a_node_with_another_carrier_keeps_its_name/1,
    the_endpoint_follows_a_late_name_on_another_carrier/1,
    a_node_with_another_carrier_refuses_ours_at_once/1,
    messages_sent_before_a_stop_arrive/1,
    a_crash_of_the_owner_reopens_the_endpoint/1,
    restarts_of_distribution_leak_nothing/1,
    six_nodes_that_start_at_once_all_connect/1,
    a_full_mesh_carries_global_names/1,
    mnesia_does_not_partition_while_a_node_is_frozen/1
]).

-define(WAIT_MS, 15000).
-define(NEVER_IDLE, [{idle_timeout_ms, 600000}, {icmp_hints, false}]).
-define(SHORT_IDLE, [{idle_timeout_ms, 4000}, {keep_alive_ms, 500}, {icmp_hints, false}]).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        a_node_that_returns_and_dials_displaces_its_dead_connection,
        a_dead_link_to_a_restarted_node_is_replaced_at_once,
        a_node_that_restarts_in_place_is_a_member_again,
        a_killed_node_is_noticed_within_the_idle_timeout,
        a_killed_node_is_noticed_by_its_closed_port,
        an_aborted_node_is_noticed_within_the_idle_timeout,
        an_orderly_stop_is_announced,
        an_orderly_stop_is_announced_during_a_transfer,
        the_end_of_distribution_is_announced,
        the_end_of_the_application_is_announced_on_another_carrier,
        a_node_with_another_carrier_keeps_its_name,
        the_endpoint_follows_a_late_name_on_another_carrier,
        a_node_with_another_carrier_refuses_ours_at_once,
        messages_sent_before_a_stop_arrive,
        a_crash_of_the_owner_reopens_the_endpoint,
        restarts_of_distribution_leak_nothing,
        six_nodes_that_start_at_once_all_connect,
        a_full_mesh_carries_global_names,
        mnesia_does_not_partition_while_a_node_is_frozen,
        {group, process_controller}
    ].

groups() ->
    [{process_controller, [], [the_end_of_distribution_is_announced, messages_sent_before_a_stop_arrive]}].

%%%===================================================================
%%% Restarts
%%%===================================================================

a_node_that_returns_and_dials_displaces_its_dead_connection(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{env => ?NEVER_IDLE}) || Name <- [a, b]],
    lists:foreach(
        fun(Round) ->
            ok = cluster:connect(B, A),
            cluster:forget_events(B),
            cluster:kill(A),
            A = cluster:restart(Cluster, A),
            %% A has a new port, so B can detect the restart only by the higher incarnation.
            ?assertEqual({Round, pong}, {Round, cluster:ping(A, B)}),
            ?assertEqual({Round, connection_closed}, {Round, cluster:await_nodedown(B, A, ?WAIT_MS)}),
            ?assertEqual({Round, ok}, {Round, cluster:await_nodeup(B, A, ?WAIT_MS)})
        end,
        lists:seq(1, prove:rounds(2, 5))
    ).

%% A link outlives its channel for a while. The peer restarts unnoticed, so the next connect tries the dead link first.
%% Automatic connections are off, because the peer's `rex' sends a message to each new node and would undo the
%% disconnect.
a_dead_link_to_a_restarted_node_is_replaced_at_once(Config) ->
    Cluster = ?config(cluster, Config),
    [Port, Other] = cluster:free_ports(2),
    [A, B] = [
        cluster:start(Cluster, Name, #{env => [{listen_port, P} | ?NEVER_IDLE], kernel => [{dist_auto_connect, never}]})
     || {Name, P} <- [{a, Port}, {b, Other}]
    ],
    lists:foreach(
        fun(Round) ->
            ok = cluster:connect(B, A),
            true = cluster:call(B, erlang, disconnect_node, [A]),
            ?assertMatch([#{streams := _}], cluster:call(B, barrel_p2p_endpoint, links, [])),
            cluster:kill(A),
            A = cluster:restart(Cluster, A),
            ?assertEqual([], cluster:call(B, erlang, nodes, [connected])),
            {Micros, Answer} = cluster:call(B, timer, tc, [net_kernel, connect_node, [A]]),
            ct:pal("round ~b: ~p after ~b us", [Round, Answer, Micros]),
            ?assertEqual({Round, true}, {Round, Answer})
        end,
        lists:seq(1, prove:rounds(2, 5))
    ).

%% `init:restart/0' restarts all applications in the same OS process.
a_node_that_restarts_in_place_is_a_member_again(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{start_app => true}),
    B = cluster:start(Cluster, b, #{
        env => [{contact_nodes, [A]}],
        args => ["-eval", "{ok, _} = application:ensure_all_started(barrel_p2p)."]
    }),
    OnB = fun(Module, Function) -> cluster:call(A, rpc, call, [B, Module, Function, []]) end,
    IsMember = fun() -> rpc:call(B, barrel_p2p, members, []) =:= [A, B] end,
    true = cluster:await(A, IsMember, ?WAIT_MS),
    Before = {OnB(barrel_p2p_endpoint, key), OnB(os, getpid)},
    ok = OnB(init, restart),
    connection_closed = cluster:await_nodedown(A, B, ?WAIT_MS),
    true = cluster:await(A, IsMember, ?WAIT_MS),
    ?assertEqual(Before, {OnB(barrel_p2p_endpoint, key), OnB(os, getpid)}).

%%%===================================================================
%%% Shutdowns and crashes
%%%===================================================================

a_killed_node_is_noticed_within_the_idle_timeout(Config) ->
    assert_silent_exit_is_detected(Config, ?SHORT_IDLE, sigkill, <<"nothing heard for the idle timeout">>).

%% The host reports the port as unreachable, and the probes that follow go unanswered.
a_killed_node_is_noticed_by_its_closed_port(Config) ->
    assert_silent_exit_is_detected(Config, [{idle_timeout_ms, 60000}], sigkill, <<"closed here: unanswered">>).

%% An abort runs no exit handler, so the node cannot close its links.
an_aborted_node_is_noticed_within_the_idle_timeout(Config) ->
    assert_silent_exit_is_detected(Config, ?SHORT_IDLE, {mfa, erlang, halt, [abort]}, <<"nothing heard for the idle timeout">>).

assert_silent_exit_is_detected(Config, Env, How, Reason) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{env => [{log_level, info} | Env]}) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    Begin = now_ms(),
    cluster:stop(B, How),
    ?assertEqual(connection_closed, cluster:await_nodedown(A, B, ?WAIT_MS)),
    ct:pal("~p noticed after ~b ms", [How, now_ms() - Begin]),
    ?assertEqual(Reason, await_link_down(A)),
    ?assertEqual([], cluster:call(A, barrel_p2p_endpoint, links, [])).

an_orderly_stop_is_announced(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{env => [{log_level, info} | ?NEVER_IDLE]}),
    Ways = [
        {init_stop, init_stop},
        {halt, halt},
        {sigterm, sigterm},
        {halt_with_status, {mfa, erlang, halt, [7]}},
        {init_restart_of_nothing, {mfa, init, stop, [3]}}
        %% From OTP 26 on, a halt without flush runs no exit handler and cannot close the links.
        | [
            {halt_without_flush, {mfa, erlang, halt, [0, [{flush, false}]]}}
         || list_to_integer(erlang:system_info(otp_release)) < 26
        ]
    ],
    Measured = [
        begin
            B = cluster:start(Cluster, Name, #{env => ?NEVER_IDLE}),
            ok = cluster:connect(A, B),
            Self = self(),
            Waiter = spawn_link(fun() ->
                Reason = cluster:await_nodedown(A, B, ?WAIT_MS),
                Self ! {self(), Reason, now_ms()}
            end),
            Begin = now_ms(),
            cluster:stop(B, How),
            receive
                {Waiter, Reason, At} ->
                    ?assertEqual({Name, connection_closed}, {Name, Reason}),
                    ?assertEqual({Name, <<"the peer shut down">>}, {Name, await_link_down(A, B)}),
                    {Name, At - Begin}
            end
        end
     || {Name, How} <- Ways
    ],
    ct:pal("milliseconds from the stop to nodedown: ~0p", [Measured]).

%% The close must not wait behind data that flow control holds back.
an_orderly_stop_is_announced_during_a_transfer(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{env => [{log_level, info} | ?NEVER_IDLE]}),
    Sink = cluster:run(A, fun() -> spawn(fun sink/0) end),
    [
        begin
            B = cluster:start(Cluster, Name, #{env => ?NEVER_IDLE}),
            ok = cluster:connect(A, B),
            Source = cluster:run(B, fun() -> spawn(fun() -> send_forever(Sink, binary:copy(<<0:64>>, 131072)) end) end),
            true = cluster:call(A, cluster, poll, [fun() -> has_received(Sink, Source) end, ?WAIT_MS, 1]),
            cluster:stop(B, How),
            ?assertEqual({Name, connection_closed}, {Name, cluster:await_nodedown(A, B, ?WAIT_MS)}),
            ?assertEqual({Name, <<"the peer shut down">>}, {Name, await_link_down(A, B)})
        end
     || {Name, How} <- prove:first(3, [{b, halt}, {c, sigterm}, {d, init_stop}, {e, halt}, {f, halt}])
    ].

send_forever(Sink, Bytes) ->
    Sink ! {self(), Bytes},
    send_forever(Sink, Bytes).

%% Records which processes have sent data.
sink() ->
    receive
        {Source, Bytes} when is_binary(Bytes) ->
            put(Source, byte_size(Bytes)),
            sink();
        {ask, From, Source} ->
            From ! {self(), get(Source)},
            sink()
    end.

has_received(Sink, Source) ->
    Sink ! {ask, self(), Source},
    receive
        {Sink, Bytes} -> is_integer(Bytes)
    end.

the_end_of_distribution_is_announced(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{env => [{log_level, info} | ?NEVER_IDLE]}),
    with_nameless(Cluster, ?NEVER_IDLE, fun(Peer) ->
        {ok, _} = test_vm:call(Peer, net_kernel, start, [[late, shortnames]]),
        Late = test_vm:call(Peer, erlang, node, []),
        true = test_vm:call(Peer, erlang, set_cookie, [list_to_atom(maps:get(cookie, Cluster))]),
        pong = test_vm:call(Peer, net_adm, ping, [A]),
        Begin = now_ms(),
        ok = test_vm:call(Peer, net_kernel, stop, []),
        ?assertEqual(connection_closed, cluster:await_nodedown(A, Late, ?WAIT_MS)),
        ct:pal("net_kernel:stop/0 noticed after ~b ms", [now_ms() - Begin]),
        ?assertEqual(<<"the peer shut down">>, await_link_down(A, Late)),
        ?assertEqual(undefined, test_vm:call(Peer, barrel_p2p_dist, listen_port, []))
    end).

the_end_of_the_application_is_announced_on_another_carrier(Config) ->
    Cluster = ?config(cluster, Config),
    Opts = #{carrier => inet_tcp, kernel => cluster:tcp_ports(), start_app => true, env => [{log_level, info} | ?NEVER_IDLE]},
    [A, B] = [cluster:start(Cluster, Name, Opts) || Name <- [a, b]],
    ok = cluster:call(A, application, stop, [barrel_p2p]),
    ok = cluster:call(A, application, start, [barrel_p2p]),
    ok = cluster:call(A, barrel_p2p_streams, register_acceptor, [<<"held">>, cluster:call(A, erlang, whereis, [init])]),
    Holder = cluster:run(B, fun() -> hold_a_stream(A) end),
    ?assertMatch([#{streams := 1}], cluster:call(B, barrel_p2p_endpoint, links, [])),
    ok = cluster:call(A, application, stop, [barrel_p2p]),
    ?assertEqual(<<"the peer shut down">>, await_link_down(B, A)),
    cluster:await(B, fun() -> not is_process_alive(Holder) end, ?WAIT_MS),
    ?assertEqual(undefined, port(A)),
    ?assertEqual(undefined, cluster:call(A, erlang, whereis, [barrel_p2p_dist_sup])),
    %% the distribution runs over TCP and is unaffected
    ?assertEqual(pong, cluster:ping(A, B)).

the_endpoint_follows_a_late_name_on_another_carrier(Config) ->
    Cluster = ?config(cluster, Config),
    Opts = #{carrier => inet_tcp, start_app => true},
    A = cluster:start(Cluster, a, Opts#{kernel => cluster:tcp_ports()}),
    Ref = cluster:start(Cluster, b, Opts#{kernel => cluster:tcp_ports(), nameless => true}),
    Join = fun(Name) ->
        {ok, _} = net_kernel:start([Name, shortnames]),
        ok = barrel_p2p:join(A, #{await => ?WAIT_MS}),
        node()
    end,
    B = cluster:run(Ref, Join, [b]),
    cluster:await_equal(A, {barrel_p2p, members, []}, [A, B], ?WAIT_MS),
    ok = cluster:call(Ref, net_kernel, stop, []),
    cluster:await_equal(Ref, {barrel_p2p_dist, listen_port, []}, undefined, ?WAIT_MS),
    C = cluster:run(Ref, Join, [c]),
    cluster:await_equal(A, {barrel_p2p, members, []}, [A, C], ?WAIT_MS),
    ok = cluster:call(Ref, application, stop, [barrel_p2p]),
    ?assertEqual(undefined, port(Ref)).

%% The node stays reachable over TCP while its endpoint starts, stops or has to use another port.
a_node_with_another_carrier_keeps_its_name(Config) ->
    Cluster = ?config(cluster, Config),
    Opts = #{carrier => inet_tcp, kernel => cluster:tcp_ports()},
    [A, B] = [cluster:start(Cluster, Name, Opts) || Name <- [a, b]],
    Found = fun() ->
        ok = cluster:connect(B, A),
        true = cluster:call(B, erlang, disconnect_node, [A]),
        {ok, Names} = cluster:call(B, barrel_p2p_epmd, names, []),
        proplists:get_value("a", Names)
    end,
    Port = Found(),
    {ok, _} = cluster:call(A, application, ensure_all_started, [barrel_p2p]),
    ?assertEqual({ok, Port}, port(A)),
    ?assertEqual(Port, Found()),
    ok = cluster:call(A, application, stop, [barrel_p2p]),
    ?assertEqual(Port, Found()),
    {ok, Taken} = gen_udp:open(Port),
    ok = cluster:call(A, application, start, [barrel_p2p]),
    _ = cluster:await_log(A, cluster:has_text(["cannot join this node by its name", integer_to_list(Port)]), ?WAIT_MS),
    ?assertNotEqual({ok, Port}, port(A)),
    ?assertEqual(Port, Found()),
    ok = gen_udp:close(Taken).

%% net_setuptime is as long as the call timeout, so a connect that waits for it fails the case.
a_node_with_another_carrier_refuses_ours_at_once(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{kernel => [{net_setuptime, 120}]}),
    B = cluster:start(Cluster, b, #{carrier => inet_tcp, kernel => cluster:tcp_ports(), start_app => true}),
    ?assertEqual(pang, cluster:ping(A, B)),
    _ = cluster:await_log(B, cluster:has_text(["another carrier", atom_to_list(A), "-proto_dist"]), ?WAIT_MS),
    ok.

%% Spawns a process that opens a stream to `Node' and exits when the stream closes.
hold_a_stream(Node) ->
    Parent = self(),
    {Pid, Monitor} = spawn_monitor(fun() ->
        {ok, Stream} = barrel_p2p_streams:open(<<"held">>, Node),
        Parent ! {self(), up},
        receive
            {barrel_p2p_stream, Stream, {closed, _}} -> ok
        end
    end),
    receive
        {Pid, up} -> Pid;
        {'DOWN', Monitor, process, Pid, Reason} -> error(Reason)
    end.

messages_sent_before_a_stop_arrive(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{env => ?NEVER_IDLE}),
    [
        begin
            B = cluster:start(Cluster, b, #{env => ?NEVER_IDLE}),
            ok = cluster:connect(A, B),
            Count = 2000,
            Collector = cluster:run(A, fun() -> spawn(fun() -> collect(Count, Count) end) end),
            %% the sending process itself stops the node
            peer:cast(cluster:peer(B), erlang, apply, [
                fun() ->
                    {ok, Before} = net_kernel:node_info(A, out),
                    [Collector ! {number, N, <<N:8192>>} || N <- lists:seq(1, Count)],
                    Stop(A, Before + Count)
                end,
                []
            ]),
            connection_closed = cluster:await_nodedown(A, B, ?WAIT_MS),
            ?assertEqual({Name, all_in_order}, {Name, cluster:run(A, fun() -> outcome(Collector) end)}),
            ok = cluster:await_exit(B, ?WAIT_MS)
        end
     || {Name, Stop} <- [{halt, fun halt_when_taken/2}, {init_stop, fun(_, _) -> init:stop() end}]
    ].

%% `halt' stops the schedulers, so data still queued in ERTS is lost, as with TCP. Data that the carrier has accepted
%% must arrive.
halt_when_taken(Node, Packets) ->
    true = cluster:poll(fun() -> net_kernel:node_info(Node, out) >= {ok, Packets} end, ?WAIT_MS, 1),
    erlang:halt().

collect(0, _Count) ->
    await_question(all_in_order);
collect(Left, Count) ->
    Next = Count - Left + 1,
    receive
        {number, Next, <<Next:8192>>} -> collect(Left - 1, Count);
        {number, Other, _} -> await_question({got, Other, instead_of, Next});
        {question, From} -> From ! {self(), {lacks, Left}}
    end.

await_question(Answer) ->
    receive
        {question, From} -> From ! {self(), Answer}
    end.

outcome(Collector) ->
    Collector ! {question, self()},
    receive
        {Collector, Answer} -> Answer
    end.

%%%===================================================================
%%% Restarts of components
%%%===================================================================

%% Kills `barrel_p2p_endpoint', or `barrel_p2p_secret', whose exit restarts it too.
a_crash_of_the_owner_reopens_the_endpoint(Config) ->
    Cluster = ?config(cluster, Config),
    [Port, Other] = cluster:free_ports(2),
    [A, B] = [
        cluster:start(Cluster, Name, #{env => [{listen_port, P} | ?NEVER_IDLE]})
     || {Name, P} <- [{a, Port}, {b, Other}]
    ],
    Key = cluster:call(A, barrel_p2p_dist_auth, get_public_key, []),
    lists:foreach(
        fun(Round) ->
            ok = cluster:connect(A, B),
            cluster:forget_events(A),
            cluster:forget_events(B),
            Process = lists:nth(1 + Round div 2 rem 2, [barrel_p2p_endpoint, barrel_p2p_secret]),
            ok = cluster:kill_process(A, Process),
            ?assertEqual({Round, connection_closed}, {Round, cluster:await_nodedown(A, B, ?WAIT_MS)}),
            ?assertEqual({Round, connection_closed}, {Round, cluster:await_nodedown(B, A, ?WAIT_MS)}),
            cluster:await(A, fun() -> barrel_p2p_endpoint:port() end, ?WAIT_MS),
            ?assertEqual({ok, Port}, port(A)),
            ?assertEqual(Key, cluster:call(A, barrel_p2p_dist_auth, get_public_key, [])),
            %% alternate outgoing and incoming connects
            {From, To} = lists:nth(1 + Round rem 2, [{A, B}, {B, A}]),
            ?assertEqual({Round, pong}, {Round, cluster:ping(From, To)})
        end,
        lists:seq(1, 6)
    ),
    ?assert(cluster:call(A, erlang, is_alive, [])).

restarts_of_distribution_leak_nothing(Config) ->
    Cluster = ?config(cluster, Config),
    B = cluster:start(Cluster, b, #{env => ?NEVER_IDLE}),
    with_nameless(Cluster, ?NEVER_IDLE, fun(Peer) ->
        ok = test_vm:call(Peer, growth, load_all_code, []),
        Round = fun(Number) ->
            Name = lists:nth(1 + Number rem 3, [again, again, another]),
            {ok, _} = test_vm:call(Peer, net_kernel, start, [[Name, shortnames]]),
            true = test_vm:call(Peer, erlang, set_cookie, [list_to_atom(maps:get(cookie, Cluster))]),
            Node = test_vm:call(Peer, erlang, node, []),
            ?assertEqual({Number, pong}, {Number, test_vm:call(Peer, net_adm, ping, [B])}),
            %% `rpc' also queries its own node, and keeps a row for an answer that follows the stop
            Answered = {ets, member, [{persistent_term, get, [rex_nodes_observer]}, Node]},
            true = test_vm:call(Peer, cluster, poll, [Answered, ?WAIT_MS, 10]),
            ok = test_vm:call(Peer, net_kernel, stop, []),
            connection_closed = cluster:await_nodedown(B, Node, ?WAIT_MS)
        end,
        lists:foreach(Round, lists:seq(1, 6)),
        Of = fun() -> test_vm:call(Peer, growth, resources, []) end,
        %% the first sample loads code
        _ = Of(),
        Before = Of(),
        lists:foreach(Round, lists:seq(1, 24)),
        ct:pal("before ~0p~nafter ~0p", [Before, Of()]),
        ?assertEqual([], growth:since(Before, Of))
    end).

%%%===================================================================
%%% Many at once
%%%===================================================================

six_nodes_that_start_at_once_all_connect(Config) ->
    Cluster = ?config(cluster, Config),
    Nodes = cluster:parallel([fun() -> cluster:start(Cluster, Name, #{}) end || Name <- [a, b, c, d, e, f]]),
    Answers = cluster:parallel([
        fun() -> cluster:run(Node, fun() -> [{N, net_adm:ping(N)} || N <- Nodes, N =/= node()] end) end
     || Node <- Nodes
    ]),
    ?assertEqual([], [Answer || {_, pang} = Answer <- lists:append(Answers)]),
    [
        ?assertEqual(lists:sort(Nodes -- [Node]), lists:sort(cluster:call(Node, erlang, nodes, [])))
     || Node <- Nodes
    ].

a_full_mesh_carries_global_names(Config) ->
    Cluster = ?config(cluster, Config),
    Opts = #{kernel => [{connect_all, true}, {prevent_overlapping_partitions, false}]},
    [A | Others] = Nodes = [cluster:start(Cluster, Name, Opts) || Name <- [a, b, c, d]],
    [pong = cluster:ping(Other, A) || Other <- Others],
    [cluster:await(Node, fun() -> length(nodes()) =:= 3 end, ?WAIT_MS) || Node <- Nodes],
    [ok = cluster:call(Node, global, sync, []) || Node <- Nodes],
    {Pid, yes} = cluster:run(A, fun() ->
        Pid = spawn(fun() ->
            receive
                never -> ok
            end
        end),
        {Pid, global:register_name(global_name, Pid)}
    end),
    [?assertEqual(Pid, cluster:call(Node, global, whereis_name, [global_name])) || Node <- Nodes],
    [B | _] = Others,
    ?assertEqual(no, cluster:run(B, fun() -> global:register_name(global_name, self()) end)),
    cluster:kill(A),
    [cluster:await(Node, fun() -> global:whereis_name(global_name) =:= undefined end, ?WAIT_MS) || Node <- Others],
    ?assertEqual(yes, cluster:run(B, fun() -> global:register_name(global_name, whereis(init)) end)).

%% A and B have the idle timeout that the doctor recommends. `other' has the default and loses the frozen node.
mnesia_does_not_partition_while_a_node_is_frozen(Config) ->
    Cluster = ?config(cluster, Config),
    Opts = #{kernel => [{connect_all, true}], env => [{idle_timeout_ms, 30000}]},
    Nodes = [A, B] = [cluster:start(Cluster, Name, Opts) || Name <- [a, b]],
    Other = cluster:start(Cluster, other, #{hidden => true}),
    [ok = cluster:connect(Node, B) || Node <- [A, Other]],
    [ok = cluster:call(Node, mnesia, start, []) || Node <- Nodes],
    {ok, [B]} = cluster:call(A, mnesia, change_config, [extra_db_nodes, [B]]),
    {atomic, ok} = cluster:call(A, mnesia, create_table, [shared, [{ram_copies, Nodes}]]),
    Findings = cluster:run(A, fun() -> barrel_p2p_doctor_settings:findings(barrel_p2p_doctor_settings:facts()) end),
    ?assertEqual([], Findings),
    ok = cluster:forget_events(A),
    ok = cluster:signal(B, "STOP"),
    Write = fun() -> mnesia:sync_transaction(fun() -> mnesia:write({shared, key, value}) end) end,
    Continue = fun() ->
        connection_closed = cluster:await_nodedown(Other, B, ?WAIT_MS),
        cluster:signal(B, "CONT")
    end,
    ?assertEqual([{atomic, ok}, ok], cluster:parallel([fun() -> cluster:run(A, Write) end, Continue])),
    [
        ?assertEqual([{shared, key, value}], cluster:call(Node, mnesia, dirty_read, [shared, key]))
     || Node <- Nodes
    ],
    [?assertEqual(Nodes, lists:sort(cluster:call(Node, mnesia, system_info, [running_db_nodes]))) || Node <- Nodes],
    ?assertEqual([], [Event || {nodedown, _, _} = Event <- cluster:events(A)]).

%%%===================================================================
%%% Internal
%%%===================================================================

port(Node) ->
    cluster:call(Node, barrel_p2p_dist, listen_port, []).

await_link_down(Node) ->
    #{msg := {report, #{fields := #{<<"reason">> := Reason}}}} =
        cluster:await_log(Node, fun is_link_down/1, ?WAIT_MS),
    Reason.

await_link_down(Node, Peer) ->
    Name = atom_to_binary(Peer),
    #{msg := {report, #{fields := #{<<"reason">> := Reason}}}} =
        cluster:await_log(
            Node,
            fun
                (#{msg := {report, #{fields := #{<<"peer">> := P}}}} = Event) -> P =:= Name andalso is_link_down(Event);
                (_) -> false
            end,
            ?WAIT_MS
        ),
    Reason.

is_link_down(#{msg := {report, #{what := <<"link down">>}}}) -> true;
is_link_down(_) -> false.

%% Runs `Fun' with a node that boots without a name.
with_nameless(Cluster, Env, Fun) ->
    Arguments = cluster:arguments(Cluster, x, #{env => Env}),
    {Before, ["-sname", _ | After]} = lists:splitwith(fun(Argument) -> Argument =/= "-sname" end, Arguments),
    {Shell, InDirectory} = cluster:in_directory(cluster:dir(Cluster), cluster:erl(#{})),
    test_vm:run(#{exec => {Shell, InDirectory}, args => Before ++ After}, Fun).

now_ms() ->
    erlang:monotonic_time(millisecond).
