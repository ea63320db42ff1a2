%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Nodes on machines behind routers that filter packets and translate addresses. Needs root and nftables.
-module(routers_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    a_router_that_rejects_packets_ends_no_link/1,
    a_host_that_rejects_packets_for_a_second_ends_no_link/1,
    a_local_packet_filter_ends_no_link/1,
    a_node_that_moves_to_another_network_keeps_its_channel/1,
    a_killed_node_is_noticed_by_icmp_from_its_host/1,
    calls_to_a_stopped_node_fail_at_once_until_it_is_back/1,
    only_lasting_reports_of_the_host_show_a_death/1,
    a_machine_behind_a_translated_address_can_be_replaced/1,
    the_record_of_a_node_follows_its_network/1
]).
%% Run on the nodes
-export([work/2, announces/1, is_first/2]).

-define(WAIT_MS, 15000).

suite() ->
    [{timetrap, {minutes, 2}}].

all() ->
    [
        a_router_that_rejects_packets_ends_no_link,
        a_host_that_rejects_packets_for_a_second_ends_no_link,
        a_local_packet_filter_ends_no_link,
        a_node_that_moves_to_another_network_keeps_its_channel,
        a_killed_node_is_noticed_by_icmp_from_its_host,
        calls_to_a_stopped_node_fail_at_once_until_it_is_back,
        only_lasting_reports_of_the_host_show_a_death,
        a_machine_behind_a_translated_address_can_be_replaced,
        the_record_of_a_node_follows_its_network
    ].

%% a - router - b
init_per_testcase(_Case, Config) ->
    case netns:has_rules() andalso netns:create(Config, [a, router, b]) of
        {ok, Machines} ->
            ok = netns:connect(Machines, {a, "10.91.1.2/24"}, {router, "10.91.1.1/24"}),
            ok = netns:connect(Machines, {b, "10.91.2.2/24"}, {router, "10.91.2.1/24"}),
            ok = netns:route(Machines, [{a, "10.91.1.1"}, {b, "10.91.2.1"}]),
            [{machines, Machines} | Config];
        false ->
            {skip, "needs nft"};
        {error, Output} ->
            {skip, Output}
    end.

%%%===================================================================
%%% Rejected packets
%%%===================================================================

%% Packets are rejected for less than the idle timeout. TCP survives this too.
a_router_that_rejects_packets_ends_no_link(Config) ->
    assert_call_survives_rejects(Config, router, "forward", 3).

%% As during a reload of the firewall rules.
a_host_that_rejects_packets_for_a_second_ends_no_link(Config) ->
    assert_call_survives_rejects(Config, b, "input", 1).

%% The kernel answers each send with EPERM.
a_local_packet_filter_ends_no_link(Config) ->
    assert_call_survives_rejects(Config, a, "output", 3).

%% A call that is pending while packets are rejected is answered.
assert_call_survives_rejects(Config, Machine, Hook, Seconds) ->
    Machines = ?config(machines, Config),
    {A, B} = start_pair(Config),
    ok = install_reject_rule(Machines, Machine, Hook),
    Self = self(),
    Caller = spawn_link(fun() ->
        Self ! {self(), cluster:call(A, ?MODULE, work, [B, 1000 * (Seconds + 1)])}
    end),
    true = cluster:call(A, net_kernel, connect_node, [B]),
    %% the kernel expires the element on time, even on a loaded machine
    ok = netns:rules(Machines, Machine, io_lib:format("add element inet filter rejected { 17 timeout ~bs }", [Seconds])),
    receive
        {Caller, Answer} -> ?assertEqual(worked, Answer)
    after ?WAIT_MS -> error(no_answer)
    end.

%% Installs a rule that rejects the protocols in the set `assert_call_survives_rejects', which starts empty.
install_reject_rule(Machines, Machine, Hook) ->
    lists:foreach(
        fun(Command) -> ok = netns:rules(Machines, Machine, Command) end,
        [
            "add table inet filter",
            "add set inet filter rejected { type inet_proto; flags timeout; }",
            "add chain inet filter chosen { type filter hook " ++ Hook ++ " priority 0; }",
            "add rule inet filter chosen meta l4proto @rejected reject with icmpx port-unreachable"
        ]
    ).

work(Node, Ms) ->
    erpc:call(
        Node,
        fun() ->
            receive
            after Ms -> worked
            end
        end,
        ?WAIT_MS
    ).

a_killed_node_is_noticed_by_icmp_from_its_host(Config) ->
    {A, B} = start_pair(Config),
    pong = cluster:ping(A, B),
    Begin = erlang:monotonic_time(millisecond),
    ok = cluster:signal(B, "KILL"),
    ?assertEqual(connection_closed, cluster:await_nodedown(A, B, ?WAIT_MS)),
    Ms = erlang:monotonic_time(millisecond) - Begin,
    ct:pal("noticed after ~b ms", [Ms]),
    %% the idle timeout is a minute
    ?assert(Ms < 10000).

%% After a burst, the host reports its closed port only once a second.
calls_to_a_stopped_node_fail_at_once_until_it_is_back(Config) ->
    {A, B} = start_pair(Config),
    ok = cluster:stop(B, halt),
    Call = fun() ->
        {Us, {badrpc, nodedown}} = timer:tc(rpc, call, [B, erlang, node, []]),
        Us div 1000
    end,
    Times = [cluster:run(A, Call) || _ <- lists:seq(1, 40)],
    ct:pal("milliseconds until a call fails: ~w", [Times]),
    ?assert(lists:nth(30, lists:sort(Times)) < 200),
    B = netns:start_node(Config, ?config(machines, Config), b, atom_to_list(B), []),
    ?assertEqual(pong, cluster:ping(A, B)).

only_lasting_reports_of_the_host_show_a_death(Config) ->
    Machines = ?config(machines, Config),
    {A, B} = start_pair(Config),
    Watch = fun(Ms) -> cluster:run(A, fun() -> watch_port(B, {{10, 91, 2, 2}, 9100}, Ms) end) end,
    Reject = fun(Machine, Hook, Time) ->
        ok = install_reject_rule(Machines, Machine, Hook),
        Rule = "add element inet filter rejected { 17 timeout " ++ Time ++ " }",
        ok = netns:rules(Machines, Machine, Rule)
    end,
    %% a paused node gives no answer that would end a series of reports
    ok = cluster:signal(B, "STOP"),
    Reject(router, "forward", "1h"),
    ?assertEqual(false, Watch(4000)),
    ok = netns:rules(Machines, router, "flush set inet filter rejected"),
    Reject(b, "input", "1s"),
    ?assertEqual(false, Watch(3000)),
    ok = cluster:signal(B, "KILL"),
    {Us, IsClosed} = timer:tc(Watch, [?WAIT_MS]),
    ct:pal("the reports show the death after ~b ms", [Us div 1000]),
    ?assert(IsClosed).

%% Keeps dialling. Returns whether the port counts as closed within `Ms'.
watch_port(Node, Address, Ms) ->
    {ok, Handle} = barrel_p2p_endpoint:handle(),
    Dialler = spawn(fun() -> cluster:poll(fun() -> net_adm:ping(Node) =:= pong end, Ms, 100) end),
    Result = cluster:poll(fun() -> barrel_p2p_nif:node_port_closed(Handle, Address) end, Ms, 100),
    exit(Dialler, kill),
    Result =:= true.

%%%===================================================================
%%% Translated addresses
%%%===================================================================

%% The router forwards its own address first to b, then to another machine. Its connection tracking keeps sending
%% datagrams from the port of a to the silent b, for as long as they keep arriving.
a_machine_behind_a_translated_address_can_be_replaced(Config) ->
    Machines = ?config(machines, Config),
    {ok, Others} = netns:create(Config, [c]),
    All = maps:merge(Machines, Others),
    ok = netns:connect(All, {c, "10.91.3.2/24"}, {router, "10.91.3.1/24"}),
    ok = netns:route(All, [{c, "10.91.3.1"}]),
    replace(Config, All).

replace(Config, Machines) ->
    Name = "b@10.91.1.1",
    %% each dial waits for two fifths of this timeout
    A = netns:start_node(Config, Machines, a, "a@10.91.1.2", ["-barrel_p2p", "auth_handshake_timeout", "2500"]),
    ok = translate(Machines, "10.91.2.2"),
    Node = netns:start_node(Config, Machines, b, Name, []),
    ?assertEqual(pong, cluster:call(A, net_adm, ping, [Node])),
    netns:ip(Machines, b, ["link", "set", netns:interface(router), "down"]),
    %% a fixed ARP entry keeps the router from reporting the host as unreachable
    Unused = ["lladdr", "02:00:00:00:00:99", "dev", netns:interface(b), "nud", "permanent"],
    netns:ip(Machines, router, ["neigh", "replace", "10.91.2.2" | Unused]),
    ?assertEqual(connection_closed, cluster:await_nodedown(A, Node, ?WAIT_MS)),
    ok = cluster:stop(Node, halt),
    ok = translate(Machines, "10.91.3.2"),
    Node = netns:start_node(Config, Machines, c, Name, []),
    ?assertEqual([pang, pang, pong], [cluster:call(A, net_adm, ping, [Node]) || _ <- lists:seq(1, 3)]).

translate(Machines, To) ->
    lists:foreach(
        fun(Command) -> ok = netns:rules(Machines, router, Command) end,
        [
            "add table ip nat",
            "add chain ip nat arriving { type nat hook prerouting priority -100; }",
            "flush chain ip nat arriving",
            "add rule ip nat arriving ip daddr 10.91.1.1 udp dport 9100 dnat to " ++ To
        ]
    ).

%%%===================================================================
%%% Interfaces
%%%===================================================================

a_node_that_moves_to_another_network_keeps_its_channel(Config) ->
    Machines = ?config(machines, Config),
    {A, B} = start_pair(Config),
    Channel = fun() ->
        B = cluster:call(A, erpc, call, [B, erlang, node, [], ?WAIT_MS]),
        cluster:call(A, erlang, system_info, [dist_ctrl])
    end,
    Before = Channel(),
    netns:ip(Machines, a, ["link", "delete", netns:interface(router)]),
    ok = netns:connect(Machines, {a, "10.91.5.2/24"}, {router, "10.91.5.1/24"}),
    ok = netns:route(Machines, [{a, "10.91.5.1"}]),
    ?assertEqual(Before, Channel()).

%% The node starts without a network. Container bridges appear first, then the cable to the other nodes.
the_record_of_a_node_follows_its_network(Config) ->
    {ok, Others} = netns:create(Config, [late]),
    Machines = maps:merge(?config(machines, Config), Others),
    Late = netns:start_node(Config, Machines, late, "late@late.test", []),
    {ok, _} = cluster:call(Late, application, ensure_all_started, [barrel_p2p]),
    ok = await(Late, announces, [[{127, 0, 0, 1}, {0, 0, 0, 0, 0, 0, 0, 1}]]),
    Bridges = ["172.17.0.1", "172.18.0.1", "172.19.0.1", "172.20.0.1", "172.21.0.1"],
    [bridge(Machines, late, Ip) || Ip <- Bridges],
    First = lists:sublist([parse(Ip) || Ip <- Bridges], 4),
    ok = await(Late, announces, [First]),
    ok = netns:connect(Machines, {late, "10.91.4.2/24"}, {router, "10.91.4.1/24"}),
    ok = netns:route(Machines, [{late, "10.91.4.1"}]),
    A = netns:start_node(Config, Machines, a, "a@10.91.1.2", []),
    {ok, _} = cluster:call(A, application, ensure_all_started, [barrel_p2p]),
    ?assertEqual(ok, cluster:call(Late, barrel_p2p, join, ['a@10.91.1.2', #{await => ?WAIT_MS}])),
    ok = await(A, is_first, ['late@late.test', {10, 91, 4, 2}]),
    Left = cluster:call(Late, barrel_p2p_addresses, left_out, []),
    ?assertEqual([{172, 20, 0, 1}, {172, 21, 0, 1}], [Ip || {Ip, _} <- Left]).

bridge(Machines, Machine, Ip) ->
    Name = "br" ++ integer_to_list(erlang:phash2(Ip)),
    [
        netns:ip(Machines, Machine, Words)
     || Words <- [
            ["link", "add", Name, "type", "bridge"],
            ["addr", "add", Ip ++ "/16", "dev", Name],
            ["link", "set", Name, "up"]
        ]
    ].

parse(Text) ->
    {ok, Ip} = inet:parse_address(Text),
    Ip.

await(Vm, Function, Args) ->
    netns:await(Vm, {?MODULE, Function, Args}).

announces(Ips) ->
    Ips =:= [Ip || {Ip, _} <- barrel_p2p_addresses:announced()].

is_first(Node, Ip) ->
    case barrel_p2p:member_info(Node) of
        {ok, #{addresses := [{Ip, _} | _]}} -> true;
        _ -> false
    end.

%%%===================================================================
%%% Steps
%%%===================================================================

start_pair(Config) ->
    Start = fun(Machine, Name) ->
        Args = ["-barrel_p2p", "idle_timeout_ms", "60000"],
        netns:start_node(Config, ?config(machines, Config), Machine, Name, Args)
    end,
    {Start(a, "a@10.91.1.2"), Start(b, "b@10.91.2.2")}.
