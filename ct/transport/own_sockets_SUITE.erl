%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Busy links, on their own sockets and on the main one. Needs root.
%%%
%%% ```
%%% quiet --- hub --(limited rate)--> switch --- b, c, d
%%% '''
-module(own_sockets_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    calls_pass_slow_bulk_on_own_sockets/1,
    calls_pass_slow_bulk_on_the_main_socket/1,
    calls_pass_slow_bulk_at_the_descriptor_limit/1,
    busy_links_leave_the_last_descriptors_to_the_application/1,
    a_stream_passes_messages_that_fill_its_link/1,
    a_busy_link_survives_a_new_ipv4_address/1,
    a_busy_link_survives_a_new_ipv6_address/1,
    a_killed_busy_peer_is_detected_beside_bulk/1,
    distribution_restarts_on_its_port_under_bulk/1,
    the_busy_hops_of_a_relay_get_own_sockets/1,
    the_metrics_and_doctor_keep_the_drops_of_own_sockets/1,
    the_rule_always_gives_an_idle_link_a_socket/1
]).

-define(WAIT_MS, 30000).
-define(PORT, 9100).
-define(PIECE_BYTES, 32768).
%% More pieces than the socket buffers of a link hold.
-define(PROGRESS, 24).
%% Calls are counted in intervals. In each, the slow interface sends this many bytes.
-define(INTERVAL_BYTES, 250000).
-define(INTERVALS, 15).
-define(MIN_CALLS, 20).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        calls_pass_slow_bulk_on_own_sockets,
        calls_pass_slow_bulk_on_the_main_socket,
        calls_pass_slow_bulk_at_the_descriptor_limit,
        busy_links_leave_the_last_descriptors_to_the_application,
        a_stream_passes_messages_that_fill_its_link,
        a_busy_link_survives_a_new_ipv4_address,
        a_busy_link_survives_a_new_ipv6_address,
        a_killed_busy_peer_is_detected_beside_bulk,
        distribution_restarts_on_its_port_under_bulk,
        the_busy_hops_of_a_relay_get_own_sockets,
        the_metrics_and_doctor_keep_the_drops_of_own_sockets,
        the_rule_always_gives_an_idle_link_a_socket
    ].

init_per_testcase(_Case, Config) ->
    case netns:create_lan(Config, [hub, b, c, d]) of
        {ok, Lan} ->
            {ok, Quiet} = netns:create(Config, [quiet]),
            Machines = maps:merge(Lan, Quiet),
            ok = netns:connect(Machines, {hub, "10.91.1.1/24"}, {quiet, "10.91.1.2/24"}),
            [{machines, Machines} | Config];
        {error, Why} ->
            {skip, Why}
    end.

%%%===================================================================
%%% Cases
%%%===================================================================

calls_pass_slow_bulk_on_own_sockets(Config) ->
    [Hub, Quiet | Peers] = start_connected(Config, [hub, quiet, b, c, d], #{}),
    assert_calls_pass_bulk(Config, Hub, Quiet, Peers),
    [await_socket(Config, host(hub), host(Machine)) || Machine <- [b, c, d]].

calls_pass_slow_bulk_on_the_main_socket(Config) ->
    [Hub, Quiet | Peers] = start_connected(Config, [hub, quiet, b, c, d], rule("never")),
    assert_calls_pass_bulk(Config, Hub, Quiet, Peers),
    ?assertEqual(0, cluster:run(Hub, fun own_sockets/0)).

calls_pass_slow_bulk_at_the_descriptor_limit(Config) ->
    [Hub, Quiet | Peers] = start_connected(Config, [hub, quiet, b, c, d], #{}),
    ok = cluster:run(Hub, fun() -> growth:load_all_code() end),
    limit_descriptors(Hub, "3"),
    ?assertEqual({error, emfile}, cluster:call(Hub, file, open, ["/dev/null", [read]])),
    assert_calls_pass_bulk(Config, Hub, Quiet, Peers),
    ?assertEqual(0, cluster:run(Hub, fun own_sockets/0)),
    limit_descriptors(Hub, "1024"),
    [await_socket(Config, host(hub), host(Machine)) || Machine <- [b, c, d]],
    await_progress(Peers).

%% A VM has more than two descriptors open, so fewer than 128 are left.
busy_links_leave_the_last_descriptors_to_the_application(Config) ->
    [Hub | Peers] = start_connected(Config, [hub, b, c], #{}),
    limit_descriptors(Hub, "130"),
    limit_rate(Config, "100mbit"),
    start_bulk(Hub, Peers),
    [await_own_sockets(Peer, 1) || Peer <- Peers],
    await_progress(Peers),
    ?assertEqual({0, 0}, cluster:run(Hub, fun() -> {own_sockets(), threads(<<"barrel link">>)} end)).

a_stream_passes_messages_that_fill_its_link(Config) ->
    [Hub, Peer] = start_connected(Config, [hub, b], #{start_app => true}),
    netns:join(Hub, Peer),
    netns:await_members([Hub, Peer]),
    limit_rate(Config, "50mbit"),
    start_bulk(Hub, [Peer]),
    await_progress([Peer]),
    Data = rand:bytes(500000),
    Send = fun() ->
        {ok, Out} = barrel_p2p_streams:open(<<"files">>, Peer),
        ok = barrel_p2p_streams:send(Out, Data, fin)
    end,
    Receive = fun() ->
        ok = barrel_p2p_streams:register_acceptor(<<"files">>, self(), #{active => false}),
        spawn(Hub, Send),
        receive
            {barrel_p2p_stream, In, {opened, _, _}} ->
                barrel_p2p_streams:recv(In, byte_size(Data), ?WAIT_MS)
        end
    end,
    ?assert(cluster:run(Peer, Receive) =:= {ok, Data}).

a_busy_link_survives_a_new_ipv4_address(Config) ->
    change_address_under_bulk(Config, {"10.91.0.1", "10.91.0.9", "/24", []}, "10.91.0.2").

a_busy_link_survives_a_new_ipv6_address(Config) ->
    change_address_under_bulk(Config, {"fd91::1", "fd91::9", "/64", ["nodad"]}, "fd91::2").

%% Only the closed port can end the link before the deadline.
a_killed_busy_peer_is_detected_beside_bulk(Config) ->
    Options = #{env => [{idle_timeout_ms, 4 * ?WAIT_MS}]},
    [Hub, Killed, Other] = start_connected(Config, [hub, b, c], Options),
    limit_rate(Config, "100mbit"),
    start_bulk(Hub, [Killed, Other]),
    await_own_sockets(Hub, 2),
    ok = cluster:kill(Killed),
    ?assertEqual(connection_closed, cluster:await_nodedown(Hub, Killed, ?WAIT_MS)),
    await_own_sockets(Hub, 1),
    await_progress([Other]),
    assert_no_nodedown([Hub, Other]).

distribution_restarts_on_its_port_under_bulk(Config) ->
    Peers = start_all(Config, [b, c, d], #{}),
    Hub = start(Config, hub, host(hub), #{nameless => true, env => [{listen_port, ?PORT}]}),
    %% the first start leaves what the library keeps for the life of the VM
    start_distribution(Hub, 1),
    ok = cluster:call(Hub, net_kernel, stop, []),
    Before = maps:with([fds, sockets], cluster:call(Hub, growth, resources, [])),
    [run_distribution_with_bulk(Hub, Threads, Peers) || Threads <- [1, 2, 1]],
    ?assertEqual([], growth:since(Before, fun() -> cluster:call(Hub, growth, resources, []) end)),
    Count = fun() -> {threads(<<"barrel io">>), threads(<<"barrel link">>)} end,
    cluster:await_equal(Hub, Count, {0, 0}, ?WAIT_MS).

%% The hub does not route, so `quiet' and `b' have no direct path.
the_busy_hops_of_a_relay_get_own_sockets(Config) ->
    [Hub, From, To] = Nodes = start_all(Config, [hub, quiet, b], #{start_app => true}),
    limit_rate(Config, "100mbit"),
    netns:join(From, {Hub, {{10, 91, 1, 1}, ?PORT}}),
    netns:join(To, Hub),
    netns:await_members(Nodes),
    ok = cluster:connect(From, To),
    ?assertEqual({relay, Hub}, cluster:call(From, netns, path, [To])),
    start_bulk(From, [To]),
    [await_own_sockets(Node, Count) || {Node, Count} <- [{Hub, 2}, {From, 1}, {To, 1}]],
    await_progress([To]).

the_metrics_and_doctor_keep_the_drops_of_own_sockets(Config) ->
    Options = #{start_app => true, env => [{idle_timeout_ms, 4 * ?WAIT_MS}]},
    [Hub, Peer, Other] = start_connected(Config, [hub, b, c], Options),
    ?assertEqual({0, 0}, cluster:run(Hub, fun socket_metrics/0)),
    limit_rate(Config, "100mbit"),
    start_bulk(Hub, [Peer, Other]),
    await_own_sockets(Hub, 2),
    ?assertMatch({2, _}, cluster:run(Hub, fun socket_metrics/0)),
    %% only datagrams from the address of the peer reach its own socket
    ok = cluster:signal(Hub, "STOP"),
    ok = cluster:kill(Peer),
    Sender = start(Config, b, host(b), #{nameless => true}),
    ok = cluster:run(Sender, fun() -> send_datagrams({10, 91, 0, 1}, 20000) end),
    ok = cluster:signal(Hub, "CONT"),
    await_own_sockets(Hub, 1),
    ?assertMatch({1, Drops} when Drops > 5000, cluster:run(Hub, fun socket_metrics/0)),
    Facts = cluster:call(Hub, barrel_p2p_doctor_machine, facts, []),
    Findings = barrel_p2p_doctor_machine:findings(Facts),
    [#{what := What, remedy := Remedy}] = [Found || #{id := small_buffer} = Found <- Findings],
    ?assertMatch({match, _}, re:run([What, Remedy], "have overflowed.*net.core.rmem_max=4194304")).

the_rule_always_gives_an_idle_link_a_socket(Config) ->
    Hub = start(Config, hub, host(hub), rule("always")),
    Peer = start(Config, b, host(b), #{}),
    ok = cluster:connect(Hub, Peer),
    await_own_sockets(Hub, 1),
    ?assertEqual(0, cluster:run(Peer, fun own_sockets/0)).

%%%===================================================================
%%% Steps
%%%===================================================================

%% A pause of the host can empty some intervals, so a third of them may have too few calls.
assert_calls_pass_bulk(Config, Hub, Quiet, Peers) ->
    limit_rate(Config, "10mbit"),
    start_bulk(Hub, Peers),
    Counter = filename:join(["/proc", cluster:os_pid(Hub), "net/dev"]),
    Calls = cluster:run(Quiet, fun() -> count_calls(Hub, Counter, sent_bytes(Counter), #{}) end),
    ct:log("calls in each interval: ~w", [Calls]),
    Stalled = [Count || Count <- Calls, Count < ?MIN_CALLS],
    ?assert(length(Stalled) =< ?INTERVALS div 3, {calls, Calls}),
    await_progress(Peers),
    assert_no_nodedown([Hub, Quiet | Peers]).

change_address_under_bulk(Config, {Old, New, Prefix, Flags}, Remote) ->
    Hub = start(Config, hub, Old, #{}),
    Peer = start(Config, b, Remote, #{}),
    ok = cluster:connect(Hub, Peer),
    limit_rate(Config, "100mbit"),
    start_bulk(Hub, [Peer]),
    await_socket(Config, Old, Remote),
    Device = netns:interface(switch),
    "" = run_on_hub(Config, ["ip", "addr", "del", Old ++ Prefix, "dev", Device]),
    "" = run_on_hub(Config, ["ip", "addr", "add", New ++ Prefix, "dev", Device | Flags]),
    await_socket(Config, New, Remote),
    await_progress([Peer]),
    [await_own_sockets(Node, 1) || Node <- [Hub, Peer]],
    assert_no_nodedown([Hub, Peer]).

run_distribution_with_bulk(Hub, Threads, Peers) ->
    Name = start_distribution(Hub, Threads),
    [ok = cluster:connect(Hub, Peer) || Peer <- Peers],
    start_bulk(Hub, Peers),
    await_own_sockets(Hub, length(Peers)),
    true = cluster:await(Hub, fun() -> threads(<<"barrel link">>) > 0 end, ?WAIT_MS),
    await_progress(Peers),
    ok = cluster:call(Hub, net_kernel, stop, []),
    [cluster:await_nodedown(Peer, Name, ?WAIT_MS) || Peer <- Peers].

start_distribution(Hub, Threads) ->
    cluster:run(Hub, fun() ->
        ok = application:set_env(barrel_p2p, native_threads, Threads, [{persistent, true}]),
        {ok, _} = net_kernel:start([list_to_atom("hub@" ++ host(hub)), longnames]),
        ok = barrel_p2p_key_writer:write_key(),
        {ok, ?PORT} = barrel_p2p_endpoint:port(),
        node()
    end).

%% The first node is connected to the others.
start_connected(Config, Machines, Options) ->
    [First | Others] = Nodes = start_all(Config, Machines, Options),
    [ok = cluster:connect(First, Other) || Other <- Others],
    Nodes.

start_all(Config, Machines, Options) ->
    cluster:parallel([fun() -> start(Config, One, host(One), Options) end || One <- Machines]).

start(Config, Machine, Host, Options) ->
    #{Machine := Ns} = ?config(machines, Config),
    netns:start(Config, Ns, lists:concat([Machine, "@", Host]), maps:merge(rule("busy"), Options)).

rule(Rule) ->
    #{args => ["-env", "BARREL_P2P_OWN_SOCKETS", Rule]}.

host(hub) -> "10.91.0.1";
host(b) -> "10.91.0.2";
host(c) -> "10.91.0.3";
host(d) -> "10.91.0.4";
host(quiet) -> "10.91.1.2".

%% The queue drops nothing, so waiting datagrams fill the buffers of their sockets.
limit_rate(Config, Rate) ->
    Queue = ["tbf", "rate", Rate, "burst", "32k", "limit", "16m"],
    "" = run_on_hub(Config, ["tc", "qdisc", "add", "dev", netns:interface(switch), "root" | Queue]).

limit_descriptors(Node, Limit) ->
    "" = test_os:command(["prlimit", "--pid", cluster:os_pid(Node), "--nofile=" ++ Limit ++ ":"]).

run_on_hub(Config, Words) ->
    #{hub := Ns} = ?config(machines, Config),
    test_os:command(["ip", "netns", "exec", Ns | Words]).

%% Waits until the kernel lists a connected socket between two addresses on the port of the hub.
await_socket(Config, Local, Remote) ->
    Pattern = lists:concat([Local, "\\]?:", ?PORT, " .*", Remote, "\\]?:", ?PORT]),
    IsListed = fun() -> re:run(run_on_hub(Config, ["ss", "-un"]), Pattern) =/= nomatch end,
    ?assertEqual(true, cluster:poll(IsListed, ?WAIT_MS, 50), {Local, Remote}).

await_own_sockets(Node, Count) ->
    cluster:await_equal(Node, fun own_sockets/0, Count, ?WAIT_MS).

%% Each transfer lasts as long as its channel.
start_bulk(From, Peers) ->
    Sinks = [cluster:run(Peer, fun start_sink/0) || Peer <- Peers],
    cluster:run(From, fun() -> lists:foreach(fun start_source/1, Sinks) end).

await_progress(Peers) ->
    Goals = [{Peer, cluster:run(Peer, fun received_pieces/0) + ?PROGRESS} || Peer <- Peers],
    [cluster:await(Peer, fun() -> received_pieces() >= Goal end, ?WAIT_MS) || {Peer, Goal} <- Goals].

assert_no_nodedown(Nodes) ->
    Downs = [{Node, Event} || Node <- Nodes, {nodedown, _, _} = Event <- cluster:events(Node)],
    ?assertEqual([], Downs).

%%%===================================================================
%%% On the nodes
%%%===================================================================

start_source(Sink) ->
    spawn(fun() -> send_pieces(Sink, 0, rand:bytes(?PIECE_BYTES)) end).

send_pieces(Sink, Number, Piece) ->
    case erlang:send(Sink, {Number, Piece}, [noconnect]) of
        ok -> send_pieces(Sink, Number + 1, Piece);
        noconnect -> ok
    end.

start_sink() ->
    Counter = counters:new(1, []),
    persistent_term:put(?MODULE, Counter),
    spawn(fun() -> receive_pieces(Counter) end).

%% A piece that is lost or out of order ends the progress.
receive_pieces(Counter) ->
    receive
        {Number, _Piece} ->
            ?assertEqual(counters:get(Counter, 1), Number),
            counters:add(Counter, 1, 1),
            receive_pieces(Counter)
    end.

received_pieces() ->
    counters:get(persistent_term:get(?MODULE), 1).

%% Returns the number of calls that ended in each interval.
count_calls(Node, Counter, Start, Counts) ->
    Node = erpc:call(Node, erlang, node, [], ?WAIT_MS),
    case (sent_bytes(Counter) - Start) div ?INTERVAL_BYTES of
        Interval when Interval < ?INTERVALS ->
            Count = maps:get(Interval, Counts, 0),
            count_calls(Node, Counter, Start, Counts#{Interval => Count + 1});
        _ ->
            [maps:get(Interval, Counts, 0) || Interval <- lists:seq(0, ?INTERVALS - 1)]
    end.

%% The bytes that have left the slow interface are the ninth number of its row.
sent_bytes(File) ->
    {ok, Table} = prim_file:read_file(File),
    [_, Row] = string:split(Table, netns:interface(switch) ++ ":"),
    binary_to_integer(lists:nth(9, binary:split(Row, <<" ">>, [global, trim_all]))).

send_datagrams(Ip, Count) ->
    {ok, Socket} = gen_udp:open(?PORT, [{active, false}]),
    [ok = gen_udp:send(Socket, Ip, ?PORT, <<0:1200/unit:8>>) || _ <- lists:seq(1, Count)],
    gen_udp:close(Socket).

own_sockets() ->
    maps:get(own_sockets, barrel_p2p_endpoint:info()).

socket_metrics() ->
    #{
        barrel_p2p_udp_own_sockets := [{[], Sockets}],
        barrel_p2p_udp_dropped_total := [{[], Drops}]
    } = barrel_p2p_metrics:samples(),
    {Sockets, Drops}.

threads(Name) ->
    Files = filelib:wildcard("/proc/self/task/*/comm"),
    length([File || File <- Files, file:read_file(File) =:= {ok, <<Name/binary, "\n">>}]).
