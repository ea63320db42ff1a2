%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Members behind routers that translate addresses. Needs root and nftables.
%%%
%%% ```
%%%               a (public)
%%%               |
%%%  b ── home ── router ── office ── c
%%%               |
%%%               d (public)
%%% '''
%%%
%%% b and c have the same private address. No name server answers for their host names.
%%% No member relays, so that only a direct path lets a case pass. `networks_SUITE' covers relays.
-module(nat_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    a_node_is_reached_where_it_advertises/1,
    a_node_behind_a_nat_dials_back/1,
    a_node_behind_a_nat_that_changes_ports_dials_back/1,
    a_node_behind_a_firewall_dials_back/1,
    a_node_whose_first_dial_back_fails_is_asked_again/1,
    nodes_behind_two_nats_connect/1,
    nodes_behind_two_nats_that_reject_packets_connect/1,
    the_outside_address_of_another_port_is_not_announced/1,
    a_router_that_reports_a_closed_port_ends_no_member_early/1,
    a_nat_that_rejects_packets_only_stalls_a_channel/1,
    a_forwarded_port_that_rejects_packets_only_stalls_a_channel/1,
    a_forwarded_port_that_rejects_packets_only_delays_a_wake/1,
    a_node_behind_a_nat_notices_a_kill_by_the_closed_port/1
]).

-define(A, 'a@10.91.1.2').
-define(B, 'b@b.home').
-define(C, 'c@c.office').
-define(D, 'd@10.91.4.2').
-define(HOME, {10, 91, 2, 2}).
-define(OFFICE, {10, 91, 3, 2}).
-define(WAIT_MS, 30000).
%% No link of a case ends by silence.
-define(PATIENT, [{idle_timeout_ms, 100000}]).

suite() ->
    [{timetrap, {minutes, 2}}].

all() ->
    [
        a_node_is_reached_where_it_advertises,
        a_node_behind_a_nat_dials_back,
        a_node_behind_a_nat_that_changes_ports_dials_back,
        a_node_behind_a_firewall_dials_back,
        a_node_whose_first_dial_back_fails_is_asked_again,
        nodes_behind_two_nats_connect,
        nodes_behind_two_nats_that_reject_packets_connect,
        the_outside_address_of_another_port_is_not_announced,
        a_router_that_reports_a_closed_port_ends_no_member_early,
        a_nat_that_rejects_packets_only_stalls_a_channel,
        a_forwarded_port_that_rejects_packets_only_stalls_a_channel,
        a_forwarded_port_that_rejects_packets_only_delays_a_wake,
        a_node_behind_a_nat_notices_a_kill_by_the_closed_port
    ].

init_per_testcase(_Case, Config) ->
    case netns:has_rules() andalso netns:create(Config, [a, b, c, d, home, office, router]) of
        {ok, Machines} ->
            Cables = [
                {{a, "10.91.1.2/24"}, {router, "10.91.1.1/24"}},
                {{d, "10.91.4.2/24"}, {router, "10.91.4.1/24"}},
                {{home, "10.91.2.2/24"}, {router, "10.91.2.1/24"}},
                {{office, "10.91.3.2/24"}, {router, "10.91.3.1/24"}},
                {{b, "192.168.1.2/24"}, {home, "192.168.1.1/24"}},
                {{c, "192.168.1.2/24"}, {office, "192.168.1.1/24"}}
            ],
            [ok = netns:connect(Machines, One, Other) || {One, Other} <- Cables],
            Gateways = [
                {a, "10.91.1.1"}, {d, "10.91.4.1"},
                {home, "10.91.2.1"}, {office, "10.91.3.1"}, {b, "192.168.1.1"}, {c, "192.168.1.1"}
            ],
            ok = netns:route(Machines, Gateways),
            [ok = netns:sysctl(Machines, Router, "ip_forward", "1") || Router <- [home, office]],
            [{machines, Machines} | Config];
        false ->
            {skip, "needs nft"};
        {error, Output} ->
            {skip, Output}
    end.

%%%===================================================================
%%% Cases
%%%===================================================================

%% The home router forwards one port and drops connections that b initiates.
a_node_is_reached_where_it_advertises(Config) ->
    rules(Config, home, [
        "add table ip nat",
        "add chain ip nat arriving { type nat hook prerouting priority -100; }",
        "add rule ip nat arriving iifname to_router udp dport 9200 dnat to 192.168.1.2:9100",
        "add table ip filter",
        "add chain ip filter passing { type filter hook forward priority 0; }",
        "add rule ip filter passing iifname to_b ct state new drop"
    ]),
    masquerade(Config, office, keep_ports, "drop"),
    A = start(Config, a, ?A, []),
    B = start(Config, b, ?B, [{advertise, {"10.91.2.2", 9200}}]),
    C = start(Config, c, ?C, []),
    netns:join(A, {?B, {?HOME, 9200}}),
    netns:join(C, ?A),
    netns:await_members([A, B, C]),
    ping(C, ?B).

a_node_behind_a_nat_dials_back(Config) ->
    dials_back(Config, keep_ports).

a_node_behind_a_nat_that_changes_ports_dials_back(Config) ->
    dials_back(Config, random_ports).

dials_back(Config, Ports) ->
    masquerade(Config, home, Ports, "accept"),
    {B, D} = join_without_link(Config, {b, ?B}, {d, ?D}),
    await_outside(D, ?B, ?HOME),
    open_router(Config),
    ping(D, ?B),
    Findings = cluster:call(B, barrel_p2p_doctor, findings, [cluster:call(B, barrel_p2p_doctor, facts, [])]),
    ?assertMatch([#{id := behind_nat, level := notice}], [F || #{id := Id} = F <- Findings, Id =:= behind_nat orelse Id =:= unreachable]).

%% No address is translated, so the record of d does not show that it cannot be dialled.
a_node_behind_a_firewall_dials_back(Config) ->
    filter_input(Config, d, "drop"),
    {Home, _D} = join_without_link(Config, {home, 'h@10.91.2.2'}, {d, ?D}),
    open_router(Config),
    ping(Home, ?D).

%% The router rejects the dial of b, which ends it at once. The dial of d ignores rejections, and is still waiting.
%% The NAT changes ports, because otherwise the failed dial would open it for d.
a_node_whose_first_dial_back_fails_is_asked_again(Config) ->
    masquerade(Config, home, random_ports, "drop"),
    {_B, D} = join_without_link(Config, {b, ?B}, {d, ?D}),
    await_outside(D, ?B, ?HOME),
    rules(Config, router, ["insert rule ip filter chosen iifname to_home oifname to_d udp sport != 9100 counter"]),
    Ping = erpc:send_request(node(), fun() -> ping(D, ?B) end),
    true = cluster:poll(fun() -> netns:count_packets(?config(machines, Config), router) > 0 end, 30000, 20),
    open_router(Config),
    erpc:receive_response(Ping).

nodes_behind_two_nats_connect(Config) ->
    two_nats(Config, "drop").

nodes_behind_two_nats_that_reject_packets_connect(Config) ->
    two_nats(Config, "reject").

two_nats(Config, Verdict) ->
    [masquerade(Config, Router, keep_ports, Verdict) || Router <- [home, office]],
    {B, C} = join_without_link(Config, {b, ?B}, {c, ?C}),
    await_outside(C, ?B, ?HOME),
    await_outside(B, ?C, ?OFFICE),
    open_router(Config),
    ping(C, ?B),
    %% neither has dialled itself at the private address of the other
    [?assertMatch(#{handshakes := [{accepted, _}]}, cluster:call(Vm, barrel_p2p_endpoint, info, [])) || Vm <- [B, C]].

%% The router drops what b sends from its main port, so that its third dial, from another port, makes the link.
the_outside_address_of_another_port_is_not_announced(Config) ->
    masquerade(Config, home, keep_ports, "drop"),
    filter_forward(Config, "ip saddr 10.91.2.2 ip daddr 10.91.1.2 udp sport 9100 drop"),
    A = start(Config, a, ?A, []),
    B = start(Config, b, ?B, [{auth_handshake_timeout, 2500}, {contact_nodes, [?A]}, {contact_retry_ms, 100}]),
    netns:await_members([A, B]),
    ?assertEqual([], cluster:call(B, barrel_p2p_addresses, outside, [])),
    _D = start(Config, d, ?D, []),
    netns:join(B, ?D),
    ?assertEqual([{?HOME, 9100}], cluster:call(B, barrel_p2p_addresses, outside, [])).

%% b has a mapping. c advertises a forwarded port, so its record shows no NAT. Both routers then reject the packets of a
%% and d, as they do when a mapping or a rule is lost. The node that is killed afterwards shows that two witnesses have had
%% the time to end a member, long before the suspect timeout.
a_router_that_reports_a_closed_port_ends_no_member_early(Config) ->
    [masquerade(Config, Router, keep_ports, "reject") || Router <- [home, office]],
    rules(Config, office, [
        "add chain ip nat arriving { type nat hook prerouting priority -100; }",
        "add rule ip nat arriving iifname to_router udp dport 9100 dnat to 192.168.1.2"
    ]),
    Members = [
        {a, ?A, []}, {d, ?D, []}, {b, ?B, []}, {c, ?C, [{advertise, {"10.91.3.2", 9100}}]}, {a, 'killed@10.91.1.2', []}
    ],
    [A, D, B, C, Killed] = Vms = [start(Config, Machine, Name, [{suspect_timeout_ms, 30000} | Env]) || {Machine, Name, Env} <- Members],
    {ok, Port} = cluster:call(A, barrel_p2p_endpoint, port, []),
    [netns:join(Vm, {?A, {{10, 91, 1, 2}, Port}}) || Vm <- tl(Vms)],
    [netns:join(Vm, ?D) || Vm <- [B, C, Killed]],
    [netns:await(Vm, fun() -> length(barrel_p2p:active_view()) =:= 4 end) || Vm <- [A, D]],
    [
        begin
            netns:sysctl(?config(machines, Config), Router, "icmp_ratelimit", "0"),
            rules(Config, Router, [
                "add chain ip filter lost { type filter hook forward priority 0; policy drop; }; "
                "add rule ip filter lost iifname to_router reject"
            ])
        end
     || Router <- [home, office]
    ],
    HasLostLinks = fun() ->
        [?B, ?C] -- [binary_to_atom(Peer) || {Peer, idle_timeout, _, _} <- maps:get(recent_losses, barrel_p2p_endpoint:info())] =:= []
    end,
    [netns:await(Vm, HasLostLinks) || Vm <- [A, D]],
    cluster:stop(Killed, sigkill),
    [netns:await(Vm, fun() -> not lists:member('killed@10.91.1.2', barrel_p2p:members()) end) || Vm <- [A, D]],
    [?assertEqual([?A, ?B, ?C, ?D], cluster:call(Vm, barrel_p2p, members, [])) || Vm <- [A, D]].

%% The nodes are no members, so no record shows the NAT.
a_nat_that_rejects_packets_only_stalls_a_channel(Config) ->
    {A, B} = connect_through_nat(Config),
    assert_survives_rejects(Config, A, B).

a_forwarded_port_that_rejects_packets_only_stalls_a_channel(Config) ->
    {A, B} = join_at_forwarded_port(Config),
    assert_survives_rejects(Config, A, B),
    ?assertEqual([], [Event || Vm <- [A, B], {nodedown, _, _} = Event <- cluster:events(Vm)]).

a_forwarded_port_that_rejects_packets_only_delays_a_wake(Config) ->
    {A, B} = join_at_forwarded_port(Config),
    ok = sleeping:force(A, 200),
    ok = sleeping:force(B, 200),
    ok = sleeping:await_state(asleep, A, B),
    assert_survives_rejects(Config, A, B).

a_node_behind_a_nat_notices_a_kill_by_the_closed_port(Config) ->
    {A, B} = connect_through_nat(Config),
    ok = cluster:kill(A),
    ?assertEqual(connection_closed, cluster:await_nodedown(B, A, ?WAIT_MS)).

%%%===================================================================
%%% Steps
%%%===================================================================

connect_through_nat(Config) ->
    masquerade(Config, home, keep_ports, "reject"),
    #{a := Public, b := Private} = ?config(machines, Config),
    A = netns:start(Config, Public, atom_to_list(?A), #{env => ?PATIENT}),
    B = netns:start(Config, Private, atom_to_list(?B), #{env => ?PATIENT}),
    ok = cluster:connect(B, A),
    {A, B}.

%% As with a published port of Docker. The record of b has the address of its router as its own.
join_at_forwarded_port(Config) ->
    masquerade(Config, home, keep_ports, "reject"),
    rules(Config, home, [
        "add chain ip nat arriving { type nat hook prerouting priority -100; }",
        "add rule ip nat arriving iifname to_router udp dport 9100 dnat to 192.168.1.2"
    ]),
    A = start(Config, a, ?A, ?PATIENT),
    B = start(Config, b, ?B, [{advertise, {"10.91.2.2", 9100}} | ?PATIENT]),
    netns:join(A, {?B, {?HOME, 9100}}),
    netns:await_members([A, B]),
    ok = cluster:connect(A, B),
    {A, B}.

%% The home router rejects both directions for 4 s, and each node calls the other meanwhile.
assert_survives_rejects(Config, A, B) ->
    Channels = fun() -> [cluster:call(Vm, erlang, system_info, [dist_ctrl]) || Vm <- [A, B]] end,
    Before = Channels(),
    netns:sysctl(?config(machines, Config), home, "icmp_ratelimit", "0"),
    rules(Config, home, [
        "add set ip filter rejected { type inet_proto; flags timeout; }",
        "add chain ip filter reloading { type filter hook forward priority 0; }",
        "add rule ip filter reloading meta l4proto @rejected reject",
        "add element ip filter rejected { 17 timeout 4s }"
    ]),
    Call = fun(From, To) -> cluster:call(From, erpc, call, [To, erlang, node, [], ?WAIT_MS]) end,
    ?assertEqual([B, A], cluster:parallel([fun() -> Call(A, B) end, fun() -> Call(B, A) end])),
    ?assertEqual(Before, Channels()).

%% `Verdict' is for packets from outside that belong to no connection.
masquerade(Config, Router, Ports, Verdict) ->
    filter_input(Config, Router, Verdict),
    netns:masquerade(?config(machines, Config), Router, router, Ports).

filter_input(Config, Machine, Verdict) ->
    filter(Config, Machine, "input", "iifname to_router ct state new " ++ Verdict).

filter_forward(Config, Rule) ->
    filter(Config, router, "forward", Rule).

filter(Config, Machine, Hook, Rule) ->
    rules(Config, Machine, [
        "add table ip filter",
        "add chain ip filter chosen { type filter hook " ++ Hook ++ " priority 0; }",
        "add rule ip filter chosen " ++ Rule
    ]).

rules(Config, Machine, Commands) ->
    [ok = netns:rules(?config(machines, Config), Machine, Command) || Command <- Commands].

%% Starts two members without a link between them. Until open_router/1 they can reach only a, and their gossip rarely
%% dials.
join_without_link(Config, One, Other) ->
    netns:sysctl(?config(machines, Config), router, "icmp_ratelimit", "0"),
    filter_forward(Config, "iifname != to_a oifname != to_a reject"),
    Seldom = [{shuffle_period, 3600000}, {probe_period_ms, 3600000}],
    [_A, First, Second] = Vms = [start(Config, Machine, Name, Seldom) || {Machine, Name} <- [{a, ?A}, One, Other]],
    [netns:join(Vm, ?A) || Vm <- [First, Second]],
    netns:await_members(Vms),
    {First, Second}.

open_router(Config) ->
    rules(Config, router, ["delete table ip filter"]).

start(Config, Machine, Name, Env) ->
    netns:start_member(Config, ?config(machines, Config), Machine, Name, [{relay, false} | Env]).

await_outside(Vm, Node, Ip) ->
    netns:await(Vm, fun() ->
        {ok, #{addresses := Addresses}} = barrel_p2p:member_info(Node),
        lists:keymember(Ip, 1, Addresses)
    end).

ping(Vm, Node) ->
    {Us, Answer} = cluster:call(Vm, timer, tc, [net_adm, ping, [Node]]),
    ct:log("~p after ~b ms", [Answer, Us div 1000]),
    ?assertEqual({pong, direct}, {Answer, cluster:call(Vm, netns, path, [Node])}).
