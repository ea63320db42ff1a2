%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The two distribution controllers, and the hand-over of the socket between the I/O thread and the schedulers.
-module(controller_SUITE).
-tier(slow).

%% They read /proc.
-linux_only([
    a_crash_dump_that_never_ends_is_noticed,
    a_stuck_vm_loses_the_socket_and_keeps_its_link,
    bulk_on_several_links_uses_several_threads,
    channels_that_end_while_they_poll_leave_no_descriptor,
    the_memory_of_a_full_queue_returns_to_the_system,
    the_schedulers_poll_the_socket_while_small_messages_flow
]).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, groups/0, suite/0]).
-export([
    the_controller_is_the_configured_one_and_has_metrics/1,
    a_crash_dump_that_never_ends_is_noticed/1,
    a_killed_controller_ends_its_channel_only/1,
    a_global_lock_in_the_last_packet_ends_with_its_channel/1,
    reloading_all_modules_and_upgrading_an_application_end_no_channel/1,
    a_message_just_before_a_halt_arrives/1,
    a_node_restarts_as_soon_as_a_peer_sees_it_down/1,
    the_schedulers_poll_the_socket_while_small_messages_flow/1,
    a_stuck_vm_loses_the_socket_and_keeps_its_link/1,
    channels_that_end_while_they_poll_leave_no_descriptor/1,
    calls_and_bulk_on_several_links_keep_their_order/1,
    bulk_on_several_links_uses_several_threads/1,
    many_bulk_senders_do_not_starve_a_caller/1,
    concurrent_calls_share_datagrams/1,
    the_memory_of_a_full_queue_returns_to_the_system/1,
    inet_reads_the_statistics_and_addresses_of_a_port/1,
    inet_sets_options_of_a_port_without_effect/1,
    the_driver_refuses_wrong_arguments/1
]).

-define(WAIT_MS, 20000).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [{group, port_controller}, {group, process_controller}].

groups() ->
    Both = [
        the_controller_is_the_configured_one_and_has_metrics,
        a_crash_dump_that_never_ends_is_noticed,
        a_killed_controller_ends_its_channel_only,
        a_global_lock_in_the_last_packet_ends_with_its_channel,
        reloading_all_modules_and_upgrading_an_application_end_no_channel,
        a_node_restarts_as_soon_as_a_peer_sees_it_down
    ],
    [
        {process_controller, [], Both -- [a_crash_dump_that_never_ends_is_noticed || not prove:is_full()]},
        {port_controller, [], Both ++ [
            a_message_just_before_a_halt_arrives,
            the_schedulers_poll_the_socket_while_small_messages_flow,
            a_stuck_vm_loses_the_socket_and_keeps_its_link,
            channels_that_end_while_they_poll_leave_no_descriptor,
            calls_and_bulk_on_several_links_keep_their_order,
            bulk_on_several_links_uses_several_threads,
            many_bulk_senders_do_not_starve_a_caller,
            concurrent_calls_share_datagrams,
            the_memory_of_a_full_queue_returns_to_the_system,
            inet_reads_the_statistics_and_addresses_of_a_port,
            inet_sets_options_of_a_port_without_effect,
            the_driver_refuses_wrong_arguments
        ]}
    ].

the_controller_is_the_configured_one_and_has_metrics(Config) ->
    [A, B] = start(Config, [a, b], #{start_app => true}),
    #{controller := Kind} = ?config(cluster, Config),
    ?assertEqual(Kind =:= port, cluster:run(A, fun() -> is_port(controller(B)) end)),
    ?assertMatch(
        #{
            erlang_vm_dist_proc_memory_bytes := [{[B], Memory}],
            erlang_vm_dist_proc_message_queue_len := [{[B], _}],
            erlang_vm_dist_proc_reductions := [{[B], Reductions}],
            erlang_vm_dist_send_pend_bytes := [{[B], _}]
        } when Memory > 0 andalso Reductions > 0,
        cluster:call(A, barrel_p2p_metrics, samples, [])
    ),
    Counts = fun() -> [C || #{counts := C} <- cluster:call(A, barrel_p2p_dist_ctrl, channels, [])] end,
    [{Received, Sent}] = Counts(),
    ok = cluster:run(A, fun() -> calls(B, 50) end),
    ?assertMatch([{R, S}] when R >= Received + 50 andalso S >= Sent + 50, Counts()).

%% The requester takes the lost connection for a refusal, lives on, and never releases the lock.
a_global_lock_in_the_last_packet_ends_with_its_channel(Config) ->
    [A, B] = start(Config, [a, b], #{}),
    Requester = fun() ->
        _ = global:set_lock({resource, self()}, [B], 0),
        timer:sleep(infinity)
    end,
    ?assert(cluster:run(B, fun() ->
        Global = whereis(global_name_server),
        _Idle = sys:get_state(Global),
        ok = net_kernel:monitor_nodes(true),
        true = erlang:suspend_process(Global),
        _ = spawn(A, Requester),
        true = cluster:poll(fun() -> queue_length(Global) >= 1 end, ?WAIT_MS, 1),
        ok = erpc:cast(A, erlang, disconnect_node, [B]),
        true = cluster:poll(fun() -> queue_length(Global) >= 2 end, ?WAIT_MS, 1),
        true = erlang:resume_process(Global),
        receive
            {nodedown, A} -> global:set_lock({resource, self()}, [node()], 5)
        after ?WAIT_MS -> error(no_nodedown)
        end
    end)).

%% The dump goes to a FIFO without a reader. No timeout is short enough to pass this case.
a_crash_dump_that_never_ends_is_noticed(Config) ->
    Fifo = filename:join(cluster:dir(?config(cluster, Config)), "dump"),
    {0, _} = test_os:command(["mkfifo", Fifo], []),
    Options = #{start_app => true, env => [{idle_timeout_ms, 120000}], os_env => [{"ERL_CRASH_DUMP", Fifo}]},
    [A, B] = start(Config, [a, b], Options),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    ok = cluster:run(B, fun() -> barrel_p2p:register_service(doomed, whereis(init), #{}) end),
    true = cluster:await(A, fun() -> barrel_p2p:list_services() =/= [] end, ?WAIT_MS),
    {ok, Port} = cluster:call(B, barrel_p2p_dist, listen_port, []),
    %% an own socket is bound to the same port
    HasOwnSocket = fun() ->
        _ = erpc:call(A, erlang, byte_size, [rand:bytes(100000)]),
        own_sockets() =:= 1
    end,
    true = cluster:await(B, HasOwnSocket, ?WAIT_MS),
    %% a port that polls has its own descriptor of the socket
    Crash = fun() -> _ = is_port(controller(A)) andalso call_until_polling(A), calls(A, 30), halt("on purpose") end,
    ok = peer:cast(cluster:peer(B), erlang, apply, [Crash, []]),
    try
        ?assertEqual(connection_closed, cluster:await_nodedown(A, B, ?WAIT_MS)),
        true = cluster:await(A, fun() -> barrel_p2p:list_services() =:= [] end, ?WAIT_MS),
        {ok, Socket} = cluster:poll({gen_udp, open, [Port]}, ?WAIT_MS, 10),
        ok = gen_udp:close(Socket),
        ?assert(is_process_alive(cluster:peer(B)))
    after
        cluster:kill(B)
    end.

a_killed_controller_ends_its_channel_only(Config) ->
    [A, B, C] = start(Config, [a, b, c], #{}),
    Other = cluster:run(A, fun() -> controller(C) end),
    true = cluster:run(A, fun() -> exit(controller(B), kill) end),
    ?assertEqual(killed, cluster:await_nodedown(A, B, ?WAIT_MS)),
    ?assertEqual(connection_closed, cluster:await_nodedown(B, A, ?WAIT_MS)),
    ?assertEqual(Other, cluster:run(A, fun() -> controller(C) end)),
    ?assertEqual(pong, cluster:ping(A, B)).

reloading_all_modules_and_upgrading_an_application_end_no_channel(Config) ->
    [A, B] = start(Config, [a, b], #{start_app => true}),
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    Carrier = fun() ->
        {links, Linked} = process_info(whereis(net_kernel), links),
        {controller(B), barrel_p2p_endpoint:handle(), supervisor:which_children(barrel_p2p_dist_sup), lists:sort(Linked)}
    end,
    Before = cluster:run(A, Carrier),
    %% Only a loaded module is sticky, and the process controller does not use this one.
    {module, _} = cluster:call(A, code, ensure_loaded, [barrel_p2p_dist_port]),
    ?assertEqual({error, sticky_directory}, cluster:call(A, c, l, [barrel_p2p_dist_port])),
    ?assertEqual({module, barrel_p2p_map}, cluster:call(A, c, l, [barrel_p2p_map])),
    {ok, Modules} = cluster:call(A, application, get_key, [barrel_p2p, modules]),
    ok = cluster:run(A, fun() -> lists:foreach(fun c:l/1, Modules ++ Modules) end),
    [First, Second] = [write_application(cluster:dir(?config(cluster, Config)), Version) || Version <- ["1", "2"]],
    ok = cluster:run(A, fun() ->
        true = code:add_patha(filename:join(First, "ebin")),
        {ok, _} = application:ensure_all_started(shop),
        ?assertEqual("1", shop:version()),
        ?assertEqual({ok, []}, release_handler:upgrade_app(shop, Second)),
        ?assertEqual("2", shop:version()),
        calls(B, 1)
    end),
    ?assertEqual(Before, cluster:run(A, Carrier)),
    ?assertEqual([], [Event || Node <- [A, B], {nodedown, _, _} = Event <- cluster:events(Node)]),
    ?assertEqual([A, B], cluster:call(A, barrel_p2p, members, [])).

%% Writes a version of the application `shop', which depends on the library. Returns its directory.
write_application(Root, Version) ->
    Dir = filename:join(Root, "shop-" ++ Version),
    File = fun(Extension) -> filename:join([Dir, "ebin", "shop" ++ Extension]) end,
    Write = fun(Extension, Term) -> ok = file:write_file(File(Extension), io_lib:format("~p.", [Term])) end,
    ok = filelib:ensure_dir(File("")),
    ok = file:write_file(File(".erl"), ["-module(shop). -export([version/0]). version() -> \"", Version, "\"."]),
    {ok, shop} = compile:file(File(".erl"), [{outdir, filename:dirname(File(""))}]),
    Write(".app", {application, shop, [{description, ""}, {vsn, Version}, {modules, [shop]}, {registered, []}, {applications, [barrel_p2p]}]}),
    Write(".appup", {Version, [{"1", [{load_module, shop}]}], []}),
    Dir.

%% ERTS may halt before it hands a message to any port, also to that of TCP. A request to the port waits for that.
a_message_just_before_a_halt_arrives(Config) ->
    [A] = start(Config, [a], #{}),
    Receiver = cluster:run(A, fun() -> spawn(timer, sleep, [infinity]) end),
    Names = prove:first(3, [b, c, d, e, f]),
    [
        begin
            Node = cluster:start(?config(cluster, Config), Name, #{}),
            ok = cluster:connect(A, Node),
            Halt = fun() -> Receiver ! Name, erlang:port_info(controller(A), output), halt() end,
            ok = cluster:stop(Node, {mfa, erlang, apply, [Halt, []]}),
            connection_closed = cluster:await_nodedown(A, Node, ?WAIT_MS)
        end
     || Name <- Names
    ],
    ?assertEqual({messages, Names}, cluster:call(A, erlang, process_info, [Receiver, messages])).

%% The old VM still waits for the frozen peer while the new one boots.
a_node_restarts_as_soon_as_a_peer_sees_it_down(Config) ->
    [A, B, Frozen] = start(Config, [a, b, frozen], #{}),
    ok = cluster:run(A, fun() -> calls(B, 50) end),
    ok = cluster:signal(Frozen, "STOP"),
    try
        ok = peer:cast(cluster:peer(A), erlang, halt, []),
        ?assertEqual(connection_closed, cluster:await_nodedown(B, A, ?WAIT_MS)),
        ?assertEqual(A, cluster:start(?config(cluster, Config), a, #{})),
        ?assertEqual(pong, cluster:ping(B, A))
    after
        cluster:kill(Frozen)
    end.

the_schedulers_poll_the_socket_while_small_messages_flow(Config) ->
    [A, B] = start(Config, [a, b], #{}),
    ok = cluster:run(A, fun() -> call_until_polling(B) end),
    true = cluster:await(A, fun() -> not is_polling() end, ?WAIT_MS),
    ?assertEqual(pong, cluster:ping(B, A)).

a_stuck_vm_loses_the_socket_and_keeps_its_link(Config) ->
    [A, B] = start(Config, [a, b], #{env => [{idle_timeout_ms, 3000}, {keep_alive_ms, 200}]}),
    Before = cluster:run(B, fun() -> controller(A) end),
    _ = cluster:run(A, fun() ->
        _ = erts_debug:set_internal_state(available_internal_state, true),
        ok = call_until_polling(B),
        erts_debug:set_internal_state(block, 5000)
    end),
    ?assertEqual(pong, cluster:ping(B, A)),
    ?assertEqual(Before, cluster:run(B, fun() -> controller(A) end)).

channels_that_end_while_they_poll_leave_no_descriptor(Config) ->
    [A, B] = start(Config, [a, b], #{}),
    %% the link may become busy, and then keeps its own socket for a while
    Count = fun() -> {length(sockets()) - own_sockets(), length(erlang:ports())} end,
    true = cluster:await(A, fun() -> not is_polling() end, ?WAIT_MS),
    Before = cluster:run(A, Count),
    Ends = [
        fun() -> erlang:disconnect_node(B) end,
        fun() -> exit(controller(B), kill) end,
        fun() -> port_close(controller(B)) end,
        fun() -> erpc:cast(B, erlang, disconnect_node, [A]) end
    ],
    Rounds = prove:rounds(5, 250),
    prove:check("channels that end while they poll", Rounds, fun() ->
        [
            begin
                _ = cluster:run(A, fun() -> ok = call_until_polling(B), End() end),
                _ = [cluster:await_nodedown(X, Y, ?WAIT_MS) || {X, Y} <- [{A, B}, {B, A}]],
                true = cluster:call(A, net_kernel, connect_node, [B])
            end
         || _ <- lists:seq(1, Rounds), End <- Ends
        ],
        true = cluster:await(A, fun() -> Count() =:= Before end, ?WAIT_MS),
        {0, []}
    end),
    ?assertEqual([], [Event || #{level := error} = Event <- cluster:logs(A)]).

%% The socket moves repeatedly between the I/O thread and the schedulers, while statistics calls compete for the link
%% locks.
calls_and_bulk_on_several_links_keep_their_order(Config) ->
    [A | Peers] = start(Config, [a, b, c, d], #{env => [{native_threads, 2}]}),
    Statistics = cluster:run(A, fun() -> spawn(fun Ask() -> _ = barrel_p2p_endpoint:links(), Ask() end) end),
    Talk = fun(Peer) ->
        Echo = spawn_link(Peer, fun Loop() -> receive {From, Term} -> From ! Term, Loop() end end),
        Exchange = fun(Sizes) ->
            Terms = [rand:bytes(Size) || Size <- Sizes],
            _ = [Echo ! {self(), Term} || Term <- Terms],
            Terms = [receive Term when is_binary(Term) -> Term after ?WAIT_MS -> timeout end || _ <- Terms]
        end,
        Round = lists:duplicate(300, [16]) ++ [[16, 4000, 4096, 70000, 16, 1000000, 16]],
        lists:foreach(Exchange, lists:append(lists:duplicate(prove:rounds(3, 10), Round)))
    end,
    ?assertEqual([ok, ok, ok], cluster:parallel([fun() -> cluster:run(A, Talk, [Peer]) end || Peer <- Peers])),
    ?assert(cluster:call(A, erlang, is_process_alive, [Statistics])).

bulk_on_several_links_uses_several_threads(Config) ->
    [A | Peers] = start(Config, [a, b, c], #{}),
    Workers = fun() ->
        length([F || F <- filelib:wildcard("/proc/self/task/*/comm"), file:read_file(F) =:= {ok, <<"barrel link\n">>}])
    end,
    Piece = rand:bytes(3000000),
    Echo = fun(Peer) -> Piece = erpc:call(Peer, erlang, hd, [[Piece]]) end,
    ok = cluster:run(A, fun() -> lists:foreach(Echo, lists:duplicate(10, hd(Peers))) end),
    ?assertEqual(0, cluster:run(A, Workers)),
    Senders = cluster:run(A, fun() -> [spawn(fun Loop() -> Echo(Peer), Loop() end) || Peer <- Peers] end),
    true = cluster:await(A, fun() -> Workers() >= min(2, erlang:system_info(schedulers_online)) end, ?WAIT_MS),
    ?assert(cluster:run(A, fun() -> lists:all(fun(Pid) -> is_process_alive(Pid) andalso exit(Pid, kill) end, Senders) end)).

many_bulk_senders_do_not_starve_a_caller(Config) ->
    [A, B] = start(Config, [a, b], #{args => ["+S", "1"]}),
    {Senders, Calls} = {32, 30},
    Overtaken = cluster:run(A, fun() ->
        {Piece, Sent} = {rand:bytes(1048576), counters:new(1, [])},
        Send = fun Loop() -> {unregistered, B} ! Piece, counters:add(Sent, 1, 1), Loop() end,
        Pids = [spawn(Send) || _ <- lists:seq(1, Senders)],
        Echo = spawn(B, fun Loop() -> receive Pid -> Pid ! answer, Loop() end end),
        _ = [begin Echo ! self(), receive answer -> ok end end || _ <- lists:seq(1, Calls)],
        _ = [exit(Pid, kill) || Pid <- Pids],
        counters:get(Sent, 1)
    end),
    ct:log("~b messages of bulk passed", [Overtaken]),
    ?assert(Overtaken =< 2 * Senders * Calls, Overtaken).

%% Without batches the calling node sends at least one datagram for each call.
concurrent_calls_share_datagrams(Config) ->
    [A, B] = start(Config, [a, b], #{args => ["+S", "1"]}),
    {Callers, Calls} = {128, 50},
    Datagrams = cluster:run(A, fun() ->
        Sent = fun() -> [#{sent_packets := Packets}] = barrel_p2p_endpoint:links(), Packets end,
        Echoes = [spawn(B, fun Loop() -> receive Pid -> Pid ! answer, Loop() end end) || _ <- lists:seq(1, Callers)],
        Call = fun(Echo) -> [begin Echo ! self(), receive answer -> ok end end || _ <- lists:seq(1, Calls)] end,
        Before = Sent(),
        Monitors = [spawn_monitor(fun() -> Call(Echo) end) || Echo <- Echoes],
        _ = [receive {'DOWN', Monitor, process, _, Reason} -> normal = Reason end || {_, Monitor} <- Monitors],
        Sent() - Before
    end),
    ct:log("~b datagrams for ~b calls", [Datagrams, Callers * Calls]),
    ?assert(Datagrams =< Callers * Calls div 4, Datagrams).

the_memory_of_a_full_queue_returns_to_the_system(Config) ->
    Window = 64 bsl 20,
    [A, B] = start(Config, [a, b], #{env => [{receive_window, Window}]}),
    Resident = fun() -> maps:get(resident, growth:resources()) end,
    Before = cluster:run(B, Resident),
    {Holder, [_]} = cluster:stop_reading(B),
    Sender = cluster:run(A, fun() -> spawn(fun Loop() -> {absent, B} ! <<0:65536/unit:8>>, Loop() end) end),
    true = cluster:await(B, fun() -> Resident() > Before + Window end, ?WAIT_MS),
    true = cluster:call(A, erlang, exit, [Sender, kill]),
    true = cluster:call(B, erlang, exit, [Holder, kill]),
    true = cluster:await(B, fun() -> Resident() < Before + Window div 2 end, ?WAIT_MS).

inet_reads_the_statistics_and_addresses_of_a_port(Config) ->
    [A, B] = start(Config, [a, b], #{longnames => true, start_app => true}),
    Ask = fun(Node, Peer, Function) -> cluster:run(Node, fun() -> inet:Function(controller(Peer)) end) end,
    Statistics = fun(Node, Peer) -> {ok, Values} = Ask(Node, Peer, getstat), maps:from_list(Values) end,
    #{send_cnt := Count, send_oct := Bytes} = Statistics(A, B),
    ok = cluster:run(A, fun() -> _ = [{absent, B} ! <<0:Size/unit:8>> || Size <- [10, 10000, 30000]], calls(B, 1) end),
    #{send_cnt := Packets, send_oct := Total, send_max := Largest, send_avg := Average} = Statistics(A, B),
    ?assertMatch({P, T} when P >= 4 andalso T > 40010 andalso T < 45000, {Packets - Count, Total - Bytes}),
    ?assertMatch({L, V} when L > 30000 andalso L < 31000 andalso V =:= Total div Packets, {Largest, Average}),
    ?assertMatch(
        #{recv_cnt := Packets, recv_oct := Total, recv_max := Largest, recv_avg := Average, recv_dvi := D, send_pend := _} when D > 0,
        Statistics(B, A)
    ),
    #{states := States, counters := #{recv_oct := Total}} = Ask(B, A, info),
    ?assertEqual([bound, connected, open], lists:sort(States)),
    [{ok, PortA}, {ok, PortB}] = [cluster:call(Node, barrel_p2p_dist, listen_port, []) || Node <- [A, B]],
    Addresses = fun(Node, Peer) -> [Ask(Node, Peer, Function) || Function <- [sockname, peername]] end,
    [OfA, OfB] = [{ok, {{127, 0, 0, 1}, Port}} || Port <- [PortA, PortB]],
    ?assertEqual({[OfA, OfB], [OfB, OfA]}, {Addresses(A, B), Addresses(B, A)}),
    ?assertEqual({ok, [{{127, 0, 0, 1}, PortB}]}, Ask(A, B, peernames)),
    ok = cluster:call(A, barrel_p2p, migrate_peer, [B]),
    [Moved, OfB] = Addresses(A, B),
    ?assertNotEqual(OfA, Moved),
    true = cluster:await_equal(B, fun() -> ok = calls(A, 1), inet:peername(controller(A)) end, Moved, ?WAIT_MS),
    ?assertEqual(
        [{name, "barrel_p2p"}, {name, "barrel_p2p"}],
        [cluster:run(Node, fun() -> erlang:port_info(controller(Peer), name) end) || {Node, Peer} <- [{A, B}, {B, A}]]
    ).

inet_sets_options_of_a_port_without_effect(Config) ->
    [A, B] = start(Config, [a, b], #{env => [{send_window, 1000000}, {receive_window, 2000000}]}),
    ok = cluster:run(A, fun() ->
        Port = controller(B),
        Assert = fun(Options) -> ?assertEqual({ok, Options}, inet:getopts(Port, [Name || {Name, _} <- Options])) end,
        Fixed = [{active, true}, {packet, 4}, {mode, binary}, {deliver, port}, {header, 0}],
        Assert([{sndbuf, 1000000}, {recbuf, 2000000}, {nodelay, true}, {linger, {false, 0}}, {send_timeout, infinity} | Fixed]),
        Set = [
            {sndbuf, 393216}, {recbuf, 786432}, {buffer, 1}, {nodelay, false}, {keepalive, true}, {linger, {true, 3}},
            {high_watermark, 4}, {low_watermark, 2}, {high_msgq_watermark, 8}, {low_msgq_watermark, 6}, {priority, 1},
            {tos, 16}, {delay_send, true}, {send_timeout, 500}, {send_timeout_close, true}
        ],
        ok = inet:setopts(Port, Fixed ++ [{raw, 6, 13, <<"cubic">>} | Set]),
        [
            ?assertEqual({Option, {error, einval}}, {Option, inet:setopts(Port, [{sndbuf, 1}, Option, {recbuf, 1}])})
         || Option <- [{active, false}, {active, 5}, {packet, 0}, list, {deliver, term}, {header, 2}, {bind_to_device, <<"lo">>}]
        ],
        Assert(Set ++ Fixed),
        ?assertEqual({ok, [{buffer, 1}]}, inet:getopts(Port, [{raw, 6, 11, 92}, {raw, 6, 13, <<0:128>>}, bind_to_device, buffer])),
        Piece = rand:bytes(1000000),
        ?assertEqual(Piece, erpc:call(B, erlang, hd, [[Piece]])),
        ?assertEqual(Port, controller(B))
    end).

the_driver_refuses_wrong_arguments(Config) ->
    [A, B] = start(Config, [a, b], #{}),
    ok = cluster:run(A, fun() ->
        [
            ?assertError(badarg, open_port({spawn_driver, "barrel_p2p " ++ Arguments}, []))
         || Arguments <- ["x", "1 0", [255]]
        ],
        ?assertError(badarg, port_control(controller(B), 99, [])),
        Plain = open_port({spawn_driver, "barrel_p2p"}, []),
        true = port_command(Plain, <<"ignored">>),
        ?assertError(badarg, port_control(Plain, 0, [])),
        %% no token, a used one, an unknown one, and a port that has its channel
        [
            ?assertError(badarg, port_control(Port, 7, Arguments))
         || Port <- [Plain, controller(B)], Arguments <- [<<>>, <<1:64>>, <<1:64, 0:192>>, <<99:64, 0:192>>, <<0:264>>]
        ],
        %% truncated requests of setopts and getopts
        [
            ?assertEqual([0 | "einval"], port_control(controller(B), 16#03f1a300 + Request, Data))
         || {Request, Data} <- [{7, <<6, 0>>}, {7, <<34, 0:64, -1:32>>}, {8, <<34, 0>>}, {8, <<34, 0:64, 1, 9:32>>}, {11, <<99>>}]
        ],
        ok
    end),
    ?assertEqual(pong, cluster:ping(A, B)).

%% The first node is connected to the others.
start(Config, Names, Options) ->
    Cluster = ?config(cluster, Config),
    [First | Others] = Nodes = cluster:parallel([fun() -> cluster:start(Cluster, Name, Options) end || Name <- Names]),
    _ = [ok = cluster:connect(First, Other) || Other <- Others],
    Nodes.

%% On the nodes

controller(Node) ->
    proplists:get_value(Node, erlang:system_info(dist_ctrl)).

queue_length(Pid) ->
    {message_queue_len, Length} = process_info(Pid, message_queue_len),
    Length.

calls(Node, Count) ->
    lists:foreach(fun(_) -> Node = erpc:call(Node, erlang, node, []) end, lists:seq(1, Count)).

call_until_polling(Node) ->
    true = cluster:poll(fun() -> ok = calls(Node, 30), is_polling() end, ?WAIT_MS, 1),
    ok.

%% A port polls a descriptor of its own for the same socket.
is_polling() ->
    Sockets = sockets(),
    Sockets -- lists:usort(Sockets) =/= [].

own_sockets() ->
    maps:get(own_sockets, barrel_p2p_endpoint:info()).

sockets() ->
    {ok, Numbers} = prim_file:list_dir("/proc/self/fd"),
    [Inode || N <- Numbers -- ["0", "1", "2"], {ok, "socket:" ++ Inode} <- [prim_file:read_link("/proc/self/fd/" ++ N)]].
