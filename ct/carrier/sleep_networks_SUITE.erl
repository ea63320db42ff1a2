%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Sleeping channels and faults of the network. Needs root and nftables.
%%%
%%% The cases of a group share six members on a LAN, and take a pair whose link has closed.
-module(sleep_networks_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, groups/0, init_per_group/2, end_per_group/2, end_per_testcase/2]).
%% Cases
-export([
    a_short_outage_is_survived_in_each_state/1,
    a_rejection_for_seconds_is_survived/1,
    a_wake_takes_a_relay_and_stays_awake/1,
    a_netsplit_ends_the_channels_on_both_sides/1,
    channels_through_a_nat_stay_awake/1,
    channels_to_an_advertised_address_sleep/1,
    channels_over_tcp_stay_awake/1,
    a_long_outage_is_survived_in_each_state/1,
    a_wake_passes_a_firewall_that_admits_only_replies/1,
    a_wake_between_two_sides_of_a_netsplit_is_refused/1,
    a_rejected_wake_ends_after_the_idle_timeout/1,
    a_cut_between_two_is_noticed_at_the_next_packet/1,
    a_closed_port_between_two_ends_both_ends/1,
    a_disconnect_during_a_cut_between_two_ends_both_ends/1,
    an_outage_disconnects_no_healthy_nodes/1
]).

-import(netns, [machine/1, host/1]).

-define(SOON, 60000).
-define(HOUR_MS, 3600000).
-define(MEMBERS, [a, b, c, d, e, f]).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        {group, defaults},
        {group, full_mesh},
        {group, long_idle_timeout_without_tunnels}
    ].

groups() ->
    [
        {defaults, [], [
            a_short_outage_is_survived_in_each_state,
            a_rejection_for_seconds_is_survived,
            a_wake_takes_a_relay_and_stays_awake,
            a_netsplit_ends_the_channels_on_both_sides,
            channels_through_a_nat_stay_awake,
            channels_to_an_advertised_address_sleep,
            channels_over_tcp_stay_awake
        ]},
        {full_mesh, [], [an_outage_disconnects_no_healthy_nodes]},
        {long_idle_timeout_without_tunnels, [], [
            a_long_outage_is_survived_in_each_state,
            a_wake_passes_a_firewall_that_admits_only_replies,
            a_wake_between_two_sides_of_a_netsplit_is_refused,
            a_rejected_wake_ends_after_the_idle_timeout,
            a_cut_between_two_is_noticed_at_the_next_packet,
            a_closed_port_between_two_ends_both_ends,
            a_disconnect_during_a_cut_between_two_ends_both_ends
        ]}
    ].

init_per_group(Group, Config) ->
    case netns:has_rules() andalso netns:create_lan(Config, ?MEMBERS ++ [home, office, no_udp]) of
        {ok, Machines} ->
            Lan = [{cluster, cluster:new(Config)}, {machines, Machines}, {group, Group} | Config],
            Nodes = [
                start(Lan, Machine, "10.91.0." ++ integer_to_list(N), env(Group))
             || {N, Machine} <- lists:enumerate(?MEMBERS)
            ],
            ok = sleeping:join(Nodes),
            [{nodes, Nodes} | Lan];
        false ->
            {skip, "needs nft"};
        {error, Output} ->
            {skip, Output}
    end.

end_per_group(_Group, _Config) ->
    ok.

end_per_testcase(_Case, Config) ->
    ok = end_forced_sleeps(?config(nodes, Config)),
    heal(Config, ?config(nodes, Config)).

env(defaults) -> [{tcp_port, 9100}];
env(full_mesh) -> [];
env(long_idle_timeout_without_tunnels) -> [{relay, false}, {idle_timeout_ms, 15000}].

%%%===================================================================
%%% Faults that a channel survives
%%%===================================================================

a_short_outage_is_survived_in_each_state(Config) ->
    [ok = survive_outage(Config, State, 4000) || State <- [asleep, falling_asleep, waking]].

a_long_outage_is_survived_in_each_state(Config) ->
    [ok = survive_outage(Config, State, 13000) || State <- [asleep, falling_asleep, waking]].

survive_outage(Config, asleep, Ms) ->
    {A, B} = await_pair(Config),
    ok = with_outage(Config, B, Ms, fun() -> ok end),
    sleeping:assert_survived(A, B);
%% B declines until the outage. The sleep is forced, because gossip may use the link at any time,
%% and its stream would keep the channel awake.
survive_outage(Config, falling_asleep, Ms) ->
    {A, B} = await_pair(Config),
    ok = sleeping:force(A, 200),
    ok = sleeping:force(B, ?HOUR_MS),
    pong = cluster:ping(A, B),
    true = cluster:await_equal(A, {netns, path, [B]}, direct, ?SOON),
    pong = cluster:ping(A, B),
    ok = with_outage(Config, B, Ms, fun() ->
        true = cluster:await_equal(A, {sleeping, state, [B]}, falling_asleep, Ms),
        ok = sleeping:force(B, 200),
        sleeping:send(A, B)
    end),
    ok = sleeping:assert_delivered(A, B),
    end_forced_sleeps([A, B]);
survive_outage(Config, waking, Ms) ->
    {A, B} = await_pair(Config),
    ok = with_outage(Config, B, Ms, fun() -> sleeping:send(A, B) end),
    sleeping:assert_delivered(A, B).

a_rejection_for_seconds_is_survived(Config) ->
    {A, B} = await_pair(Config),
    ok = netns:sysctl(?config(machines, Config), machine(B), "icmp_ratelimit", "0"),
    ok = netns:reject_input(?config(machines, Config), machine(B), 2500),
    ok = sleeping:assert_survived(A, B),
    ?assert(netns:count_packets(?config(machines, Config), machine(B)) > 0).

a_wake_takes_a_relay_and_stays_awake(Config) ->
    {A, B} = await_pair(Config),
    ok = cut(Config, [A], [B]),
    ok = sleeping:assert_survived(A, B),
    ?assertMatch({relay, _}, cluster:call(A, netns, path, [B])),
    ok = sleeping:assert_stays_awake(A, [B]).

a_wake_passes_a_firewall_that_admits_only_replies(Config) ->
    lists:foreach(fun(Verdict) -> pass_firewall(Config, Verdict) end, ["drop", "reject"]).

pass_firewall(Config, Verdict) ->
    {A, B} = await_pair(Config),
    ok = filter(Config, B, input, ["ip saddr ", host(A), " meta l4proto udp ct state new ", Verdict]),
    ok = sleeping:assert_survived(A, B),
    heal(Config, [B]).

%%%===================================================================
%%% Faults that end it
%%%===================================================================

a_netsplit_ends_the_channels_on_both_sides(Config) ->
    {A, B} = await_pair(Config),
    [C, D, E, F] = ?config(nodes, Config) -- [A, B],
    {Left, Right} = {[A, C, D], [B, E, F]},
    ok = cut(Config, Left, Right),
    Ends = lists:append([[{L, R}, {R, L}] || L <- Left, R <- Right]),
    Reasons = cluster:parallel([fun() -> sleeping:await_down(X, Y, ?SOON) end || {X, Y} <- Ends]),
    ?assertEqual([connection_closed], lists:usort(Reasons)),
    [ok = sleeping:assert_survived(X, Y) || Side <- [Left, Right], X <- Side, Y <- Side, X < Y].

%% Awake channels end within this outage, and a wake alone would outlast it.
an_outage_disconnects_no_healthy_nodes(Config) ->
    {_, Offline} = await_pair(Config),
    Healthy = ?config(nodes, Config) -- [Offline],
    ok = with_outage(Config, Offline, 10000, fun() -> ok end),
    [ok = cluster:await_nodeup(Offline, Node, ?SOON) || Node <- Healthy],
    ok = cluster:call(Offline, global, sync, []),
    [ok = sleeping:assert_survived(A, B) || A <- Healthy, B <- Healthy, A < B].

%% Whether a real split spares a channel depends on the views, so the reports are sent by hand.
a_wake_between_two_sides_of_a_netsplit_is_refused(Config) ->
    {A, B} = await_pair(Config),
    [C, D | _] = ?config(nodes, Config) -- [A, B],
    Report = fun(Peer, Lost) ->
        {ok, #{output := Output}} = barrel_p2p_dist_ctrl:find(Peer),
        Output ! {lost, Lost},
        ok
    end,
    ok = with_outage(Config, B, 2500, fun() ->
        ok = cluster:run(A, Report, [B, C]),
        cluster:run(B, Report, [A, D])
    end),
    [?assertEqual(connection_closed, sleeping:await_down(X, Y, ?SOON)) || {X, Y} <- [{A, B}, {B, A}]].

a_rejected_wake_ends_after_the_idle_timeout(Config) ->
    {A, B} = await_pair(Config),
    Reject = " reject with icmp type host-unreachable",
    [ok = filter(Config, X, input, ["ip saddr ", host(Y), Reject]) || {X, Y} <- [{A, B}, {B, A}]],
    [ok = sleeping:send(X, Y) || {X, Y} <- [{B, A}, {A, B}]],
    {Us, connection_closed} = timer:tc(sleeping, await_down, [A, B, 23000]),
    ?assert(Us > 15000000, Us),
    ?assertEqual(connection_closed, sleeping:await_down(B, A, ?SOON)).

a_cut_between_two_is_noticed_at_the_next_packet(Config) ->
    {A, B} = await_pair(Config),
    ok = cut(Config, [A], [B]),
    ok = sleeping:send(A, B),
    ?assertEqual(connection_closed, sleeping:await_down(A, B, ?SOON)),
    assert_peer_ends_too(Config, A, B).

a_closed_port_between_two_ends_both_ends(Config) ->
    {A, B} = await_pair(Config),
    ok = netns:sysctl(?config(machines, Config), machine(B), "icmp_ratelimit", "0"),
    ok = filter(Config, B, input, ["ip saddr ", host(A), " meta l4proto udp reject"]),
    ok = filter(Config, A, input, ["ip saddr ", host(B), " meta l4proto udp drop"]),
    ok = sleeping:send(A, B),
    ?assertEqual(connection_closed, sleeping:await_down(A, B, ?SOON)),
    assert_peer_ends_too(Config, A, B).

a_disconnect_during_a_cut_between_two_ends_both_ends(Config) ->
    {A, B} = await_pair(Config),
    ok = cut(Config, [A], [B]),
    true = cluster:call(A, erlang, disconnect_node, [B]),
    assert_peer_ends_too(Config, A, B).

%% B sends nothing, and the cut lasts until B has lost A. The announcement ends with the heal.
assert_peer_ends_too(Config, A, B) ->
    ?assertEqual(connection_closed, sleeping:await_down(B, A, ?SOON)),
    ok = sleeping:await_closers(B),
    [_ | _] = cluster:run(B, fun announced_ends/0),
    ok = heal(Config, [A, B]),
    ok = sleeping:await_closers(A),
    true = cluster:await_equal(B, fun announced_ends/0, [], ?SOON),
    ok.

announced_ends() ->
    barrel_p2p_entries_table:list(barrel_p2p_entries:space(tags, <<"channels">>)).

%%%===================================================================
%%% Paths
%%%===================================================================

channels_through_a_nat_stay_awake(Config) ->
    Node = start(add_machine(Config, hidden, home), hidden, "192.168.1.2", []),
    Members = connect_all(Config, Node, hd(?config(nodes, Config))),
    ok = sleeping:assert_stays_awake(Node, Members),
    ok = cluster:stop(Node, init_stop).

channels_to_an_advertised_address_sleep(Config) ->
    Office = add_machine(Config, forwarded, office),
    Forward =
        "table ip nat { chain arriving { type nat hook prerouting priority -100; "
        "iifname to_switch udp dport 9200 dnat to 192.168.1.2:9100; }; }",
    ok = netns:rules(?config(machines, Config), office, Forward),
    Node = start(Office, forwarded, "192.168.1.2", [{advertise, {"10.91.0.8", 9200}}]),
    Members = connect_all(Config, Node, hd(?config(nodes, Config))),
    {Member, Node} = sleeping:await_unlinked([{Other, Node} || Other <- Members]),
    ok = sleeping:assert_survived(Member, Node),
    ok = cluster:stop(Node, init_stop).

channels_over_tcp_stay_awake(Config) ->
    Node = start(Config, no_udp, "10.91.0.9", []),
    [ok = filter(Config, Node, Hook, "meta l4proto udp drop") || Hook <- [input, output]],
    Members = connect_all(Config, Node, {tcp, {"10.91.0.1", 9100}}),
    ok = sleeping:assert_stays_awake(Node, Members),
    Distant = Members -- cluster:call(Node, barrel_p2p, active_view, []),
    ?assert(lists:member(tcp, [cluster:call(Node, netns, path, [Member]) || Member <- Distant])).

%%%===================================================================
%%% Helpers
%%%===================================================================

await_pair(Config) ->
    sleeping:await_pair(?config(nodes, Config)).

end_forced_sleeps(Nodes) ->
    lists:foreach(fun(Node) -> sleeping:force(Node, none) end, Nodes).

start(Config, Machine, Host, Env) ->
    Node = list_to_atom(lists:concat([Machine, "@", Host])),
    All = Env ++ [{listen_ip, "0.0.0.0"} | sleeping:sparse_env()],
    Options = #{env => All, start_app => true, kernel => [{connect_all, ?config(group, Config) =:= full_mesh}]},
    netns:start(Config, maps:get(Machine, ?config(machines, Config)), atom_to_list(Node), Options).

%% Puts a machine with the address 192.168.1.2 behind a router that translates it.
add_machine(Config, Machine, Router) ->
    {ok, New} = netns:create(Config, [Machine]),
    Machines = maps:merge(maps:with([Router], ?config(machines, Config)), New),
    ok = netns:connect(Machines, {Machine, "192.168.1.2/24"}, {Router, "192.168.1.1/24"}),
    ok = netns:route(Machines, [{Machine, "192.168.1.1"}]),
    ok = netns:masquerade(Machines, Router, switch, keep_ports),
    [{machines, Machines} | Config].

connect_all(Config, Node, Contact) ->
    Members = ?config(nodes, Config),
    ok = sleeping:await_members(Members),
    ok = netns:join(Node, Contact),
    ok = sleeping:await_members([Node | Members]),
    [ok = sleeping:watch(X, Y) || Member <- Members, {X, Y} <- [{Node, Member}, {Member, Node}]],
    Members.

filter(Config, Node, Hook, Rule) ->
    netns:filter(?config(machines, Config), machine(Node), Hook, Rule).

cut(Config, Left, Right) ->
    Drop = fun(Nodes) -> ["ip saddr {", lists:join(",", lists:map(fun netns:host/1, Nodes)), "} drop"] end,
    [ok = filter(Config, Node, input, Drop(Right)) || Node <- Left],
    [ok = filter(Config, Node, input, Drop(Left)) || Node <- Right],
    ok.

heal(Config, Nodes) ->
    Flush = fun(Node) -> netns:rules(?config(machines, Config), machine(Node), "flush ruleset") end,
    lists:foreach(Flush, Nodes).

%% The switch drops the packets, so the machine sees no change of its interface.
with_outage(Config, Node, Ms, During) ->
    Port = ["link", "set", netns:interface(machine(Node))],
    Deadline = barrel_p2p_time:deadline(Ms),
    "" = netns:ip(?config(machines, Config), switch, Port ++ ["nomaster"]),
    try
        ok = During(),
        timer:sleep(barrel_p2p_time:time_left(Deadline))
    after
        "" = netns:ip(?config(machines, Config), switch, Port ++ ["master", "lan"])
    end.
