%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Two network namespaces joined by a cable, each with a node that has the default configuration. Needs root.
-module(netns_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    nodes_named_by_ipv4_addresses_connect/1,
    nodes_named_by_ipv6_addresses_connect/1,
    nodes_join_by_address_alone/1,
    an_address_without_a_route_fails_at_once/1,
    mtu_discovery_stops_at_a_cable_of_1500_bytes/1,
    mtu_discovery_uses_a_cable_of_9000_bytes/1,
    a_cable_that_shrinks_does_not_end_the_connection/1,
    a_cable_that_is_cut_ends_the_connection/1,
    a_black_hole_ends_the_connection/1
]).
%% Run on the nodes
-export([echo_binary/2, measured_mtu/1]).

-define(WAIT_MS, 15000).

suite() ->
    [{timetrap, {minutes, 2}}].

all() ->
    [
        nodes_named_by_ipv4_addresses_connect,
        nodes_named_by_ipv6_addresses_connect,
        nodes_join_by_address_alone,
        an_address_without_a_route_fails_at_once,
        mtu_discovery_stops_at_a_cable_of_1500_bytes,
        mtu_discovery_uses_a_cable_of_9000_bytes,
        a_cable_that_shrinks_does_not_end_the_connection,
        a_cable_that_is_cut_ends_the_connection,
        a_black_hole_ends_the_connection
    ].

init_per_testcase(Case, Config) ->
    Mtu =
        case Case of
            mtu_discovery_stops_at_a_cable_of_1500_bytes -> 1500;
            _ -> 9000
        end,
    case netns:create(Config, [a, b]) of
        {ok, Machines} ->
            ok = netns:connect(Machines, {a, ["10.91.1.1/24", "fd91::1/64"]}, {b, ["10.91.1.2/24", "fd91::2/64"]}, Mtu),
            [{machines, Machines} | Config];
        {error, Output} ->
            {skip, Output}
    end.

%%%===================================================================
%%% Cases
%%%===================================================================

nodes_named_by_ipv4_addresses_connect(Config) ->
    {A, B} = start_pair(Config, v4),
    connect(A, B),
    exchange(A, B, 16 bsl 20),
    %% both use the default port
    [?assertEqual({ok, 9100}, cluster:call(Vm, barrel_p2p_dist, listen_port, [])) || Vm <- [A, B]].

nodes_named_by_ipv6_addresses_connect(Config) ->
    {A, B} = start_pair(Config, v6),
    connect(A, B),
    exchange(A, B, 16 bsl 20).

nodes_join_by_address_alone(Config) ->
    {A, B} = start_pair(Config, v4),
    [{ok, _} = cluster:call(Vm, application, ensure_all_started, [barrel_p2p]) || Vm <- [A, B]],
    ?assertEqual(ok, cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}])),
    Knows = {barrel_p2p_test_node, knows, [[A, B]]},
    [?assertEqual(ok, cluster:call(Vm, barrel_p2p_test_node, await, [Knows, ?WAIT_MS])) || Vm <- [A, B]],
    [?assertEqual({ok, 9100}, cluster:call(Vm, barrel_p2p_dist, listen_port, [])) || Vm <- [A, B]].

%% The local machine has no route to the first three addresses; the router has none to the other two. Without an ICMP
%% error, a connect would take 4 s to fail.
an_address_without_a_route_fails_at_once(Config) ->
    Machines = ?config(machines, Config),
    Add = fun(Machine, Words) -> netns:ip(Machines, Machine, ["route", "add" | Words]) end,
    Add(a, ["unreachable", "10.92.1.0/24"]),
    Add(a, ["prohibit", "10.92.2.0/24"]),
    Add(a, ["10.93.0.0/16", "via", "10.91.1.2"]),
    Add(b, ["unreachable", "10.93.1.0/24"]),
    Add(b, ["prohibit", "10.93.2.0/24"]),
    %% by default Linux sends one ICMP error per second
    [ok = netns:sysctl(Machines, b, Key, Value) || {Key, Value} <- [{"ip_forward", "1"}, {"icmp_ratelimit", "0"}]],
    A = start(Config, a, v4),
    [
        begin
            Ip = {10, Second, Third, 1},
            Node = list_to_atom("b@" ++ inet:ntoa(Ip)),
            {Us, Result} = timer:tc(fun() -> cluster:call(A, barrel_p2p_streams, open, [<<"any">>, Node]) end),
            ?assertMatch({Node, {error, {connect, {no_route, {Ip, 9100}}}}}, {Node, Result}),
            ?assert(Us < 2000000, {Node, Us})
        end
     || {Second, Third} <- [{92, 1}, {92, 2}, {92, 3}, {93, 1}, {93, 2}]
    ].

mtu_discovery_stops_at_a_cable_of_1500_bytes(Config) ->
    {A, B} = start_pair(Config, v4),
    connect(A, B),
    exchange(A, B, 16 bsl 20),
    %% 20 bytes of IPv4 and 8 of UDP
    Mtu = await_mtu(A, B, 1400),
    ct:pal("datagrams of ~b bytes over a cable of 1500", [Mtu]),
    ?assert(Mtu =< 1472).

mtu_discovery_uses_a_cable_of_9000_bytes(Config) ->
    {A, B} = start_pair(Config, v4),
    connect(A, B),
    Mtu = grow_datagrams(A, B),
    exchange(A, B, 16 bsl 20),
    ct:pal("datagrams of ~b bytes over a cable of 9000", [Mtu]),
    ?assert(Mtu =< 8972).

a_cable_that_shrinks_does_not_end_the_connection(Config) ->
    {A, B} = start_pair(Config, v4),
    connect(A, B),
    _ = grow_datagrams(A, B),
    exchange(A, B, 4 bsl 20),
    set_link(Config, a, ["mtu", "1500"]),
    set_link(Config, b, ["mtu", "1500"]),
    exchange(A, B, 4 bsl 20),
    Mtu = cluster:call(A, ?MODULE, measured_mtu, [B]),
    ct:pal("datagrams of ~b bytes after the cable shrank to 1500", [Mtu]),
    ?assert(Mtu =< 1472).

a_cable_that_is_cut_ends_the_connection(Config) ->
    {A, B} = start_pair(Config, v4),
    connect(A, B),
    Both = [watch(A, B), watch(B, A)],
    set_link(Config, a, ["down"]),
    [nodedown(Vm, Node, connection_closed) || {Vm, Node} <- Both].

%% Both interfaces stay up and report no error, but send to a MAC address that does not exist.
a_black_hole_ends_the_connection(Config) ->
    {A, B} = start_pair(Config, v4),
    connect(A, B),
    Both = [watch(A, B), watch(B, A)],
    misdirect(Config, a),
    misdirect(Config, b),
    [nodedown(Vm, Node, connection_closed) || {Vm, Node} <- Both].

%%%===================================================================
%%% Steps
%%%===================================================================

start_pair(Config, Family) ->
    {start(Config, a, Family), start(Config, b, Family)}.

start(Config, Machine, Family) ->
    Name = atom_to_list(Machine) ++ "@" ++ address(Machine, Family),
    netns:start_node(Config, ?config(machines, Config), Machine, Name, []).

address(a, v4) -> "10.91.1.1";
address(b, v4) -> "10.91.1.2";
address(a, v6) -> "fd91::1";
address(b, v6) -> "fd91::2".

other(a) -> b;
other(b) -> a.

connect(A, B) ->
    ?assertEqual(pong, cluster:call(A, net_adm, ping, [B])).

exchange(A, B, Bytes) ->
    [?assertEqual(ok, cluster:call(From, ?MODULE, echo_binary, [To, Bytes])) || {From, To} <- [{A, B}, {B, A}]].

%% Echoes data without a repeating pattern. It is generated on the node, because the control channel is slow.
echo_binary(Node, Bytes) ->
    Data = crypto:strong_rand_bytes(Bytes),
    Sum = erlang:md5(Data),
    case erpc:call(Node, fun() -> {erlang:md5(Data), Data} end, ?WAIT_MS) of
        {Sum, Data} -> ok;
        {Other, Back} -> {spoiled, Sum, Other, erlang:md5(Back)}
    end.

watch(Vm, Node) ->
    ok = cluster:forget_events(Vm),
    connect(Vm, Node),
    {Vm, Node}.

nodedown(Vm, Node, Reason) ->
    ?assertEqual({Node, Reason}, {Node, cluster:await_nodedown(Vm, Node, ?WAIT_MS)}).

measured_mtu(Node) ->
    Name = atom_to_binary(Node),
    [Mtu] = [Mtu || #{name := N, mtu := Mtu, draining := false} <- barrel_p2p_endpoint:links(), N =:= Name],
    Mtu.

%% Starts the MTU search with messages that fit the socket of the peer. Bulk overflows that socket, and a
%% search that loses a probe three times keeps a smaller size for ten minutes.
grow_datagrams(A, B) ->
    exchange(A, B, 30000),
    await_mtu(A, B, 8500).

%% MTU discovery probes one size per round trip and needs traffic to advance.
await_mtu(A, B, AtLeast) ->
    await_mtu(A, B, AtLeast, erlang:monotonic_time(millisecond) + ?WAIT_MS).

await_mtu(A, B, AtLeast, Deadline) ->
    case cluster:call(A, ?MODULE, measured_mtu, [B]) of
        Mtu when Mtu >= AtLeast ->
            Mtu;
        Mtu ->
            ?assert(erlang:monotonic_time(millisecond) < Deadline, {stuck_at, Mtu}),
            pong = cluster:call(A, net_adm, ping, [B]),
            await_mtu(A, B, AtLeast, Deadline)
    end.

%%%===================================================================
%%% Machines
%%%===================================================================

set_link(Config, Machine, Words) ->
    netns:ip(?config(machines, Config), Machine, ["link", "set", netns:interface(other(Machine)) | Words]).

misdirect(Config, Machine) ->
    To = ["dev", netns:interface(other(Machine)), "nud", "permanent"],
    Words = ["neigh", "replace", address(other(Machine), v4), "lladdr", "02:00:00:00:00:99" | To],
    netns:ip(?config(machines, Config), Machine, Words).
