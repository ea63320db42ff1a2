%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Contacts from DNS, as a headless service of Kubernetes gives them. Node names hold no address. Needs root
%%% and nftables.
-module(dns_contacts_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    nodes_form_a_cluster_as_their_records_appear/1,
    service_records_name_the_ports/1,
    a_node_that_is_refused_is_not_ready_until_its_secret_is_right/1,
    a_node_is_not_ready_until_a_lookup_has_succeeded/1,
    a_node_that_left_stops_looking_for_contacts/1,
    every_kind_of_contact_falls_back_to_tcp/1,
    a_refusal_over_tcp_keeps_a_node_from_being_ready/1,
    a_closed_port_does_not_delay_readiness/1
]).

-define(NAME, "app.test").

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        nodes_form_a_cluster_as_their_records_appear,
        service_records_name_the_ports,
        a_node_that_is_refused_is_not_ready_until_its_secret_is_right,
        a_node_is_not_ready_until_a_lookup_has_succeeded,
        a_node_that_left_stops_looking_for_contacts,
        every_kind_of_contact_falls_back_to_tcp,
        a_refusal_over_tcp_keeps_a_node_from_being_ready,
        a_closed_port_does_not_delay_readiness
    ].

init_per_testcase(Case, Config) ->
    BlockUdp = [every_kind_of_contact_falls_back_to_tcp, a_refusal_over_tcp_keeps_a_node_from_being_ready],
    case netns:has_rules() orelse not lists:member(Case, BlockUdp) of
        true -> create_machines(Config);
        false -> {skip, "needs nft"}
    end.

create_machines(Config) ->
    case netns:create_lan(Config, [a, b, c, dns, d]) of
        {ok, Machines} -> [{machines, Machines} | Config];
        {error, Why} -> {skip, Why}
    end.

%%%===================================================================
%%% Cases
%%%===================================================================

%% b is listed by IPv4 among addresses at which no node runs, c by IPv6.
nodes_form_a_cluster_as_their_records_appear(Config) ->
    Dns = start_dns(Config, #{}),
    [A, B] = [start(Config, Dns, Machine, []) || Machine <- [a, b]],
    await_ready(A, ok),
    await_findings(A, [{alone, notice}, {dns_empty, warning}]),
    set_zone(Dns, #{{?NAME, a} => [ip(2), ip(3), ip(4)]}),
    netns:await_members([A, B]),
    await_findings(A, [{contact_unreachable, notice}, {contact_unreachable, notice}]),
    C = start(Config, Dns, c, [{contact_nodes, []}, {listen_ip, "fd91::3"}]),
    set_zone(Dns, #{{?NAME, a} => [ip(2)], {?NAME, aaaa} => [{16#fd91, 0, 0, 0, 0, 0, 0, 3}]}),
    netns:await_members([A, B, C]),
    await_findings(A, []),
    ?assertEqual(pong, cluster:call(C, net_adm, ping, [A])).

service_records_name_the_ports(Config) ->
    Dns = start_dns(Config, #{
        {"_barrel-p2p._udp." ?NAME, srv} => [{0, 0, 5001, "one.test"}],
        {"one.test", a} => [ip(1)]
    }),
    A = start(Config, Dns, a, [{listen_port, 5001}]),
    await_ready(A, ok),
    await_findings(A, []),
    B = start(Config, Dns, b, []),
    await_ready(B, ok),
    ?assertEqual([A, B], cluster:call(B, barrel_p2p, members, [])).

a_node_that_is_refused_is_not_ready_until_its_secret_is_right(Config) ->
    Dns = start_dns(Config, #{{?NAME, a} => [ip(1)]}),
    A = start(Config, Dns, a, [{cluster_secret, "the secret of this cluster"}]),
    B = start(Config, Dns, b, [{cluster_secret, "the secret of another one"}]),
    await_ready(B, {error, [{dns, refused}]}),
    await_findings(B, [{alone, notice}, {contact_refused, warning}]),
    ok = cluster:call(B, application, set_env, [barrel_p2p, cluster_secret, "the secret of this cluster"]),
    netns:await_members([A, B]),
    await_ready(B, ok).

a_node_is_not_ready_until_a_lookup_has_succeeded(Config) ->
    Dns = start_dns(Config, #{{?NAME, a} => servfail}),
    A = start(Config, Dns, a, []),
    await_ready(A, {error, [{dns, unresolved}]}),
    await_findings(A, [{alone, notice}, {dns_failed, warning}]),
    set_zone(Dns, #{{?NAME, a} => [ip(1)]}),
    await_ready(A, ok),
    %% a later failure does not take a working node out of service
    set_zone(Dns, #{{?NAME, a} => servfail}),
    await_findings(A, [{alone, notice}, {dns_failed, warning}]),
    ?assertEqual(ok, cluster:call(A, barrel_p2p, ready, [])),
    %% the target that can be resolved is joined
    set_zone(Dns, #{
        {"_barrel-p2p._udp." ?NAME, srv} => [{0, 0, 9100, "broken.test"}, {1, 0, 9100, "one.test"}],
        {"broken.test", a} => servfail,
        {"one.test", a} => [ip(1)]
    }),
    B = start(Config, Dns, b, []),
    netns:await_members([A, B]),
    await_ready(B, ok).

a_node_that_left_stops_looking_for_contacts(Config) ->
    Dns = start_dns(Config, #{{?NAME, a} => [ip(1), ip(2), ip(3)]}),
    [A, B] = [start(Config, Dns, Machine, []) || Machine <- [a, b]],
    netns:await_members([A, B]),
    await_failed(B, fun(Failed) -> lists:keymember({ip(3), 9100}, 1, Failed) end),
    ok = cluster:call(B, barrel_p2p, leave, []),
    await_failed(B, fun(Failed) -> Failed =:= [] end),
    await_failed(A, fun(Failed) -> lists:member({{ip(2), 9100}, left}, Failed) end),
    [?assertEqual([Node], cluster:call(Node, barrel_p2p, members, [])) || Node <- [A, B]].

%% Each contact is in the token of a new node. The first round must succeed.
every_kind_of_contact_falls_back_to_tcp(Config) ->
    Dns = start_dns(Config, #{
        {?NAME, a} => [ip(1)],
        {"pod-a.test", a} => [ip(1)],
        {"_barrel-p2p._udp.srv.test", srv} => [{0, 0, 443, ?NAME}]
    }),
    Authority = token_cluster:path(Config, "authority"),
    {ok, _} = barrel_p2p_authority:init(Authority, #{}),
    Start = fun(Machine, Contacts, TcpPort) ->
        {ok, Token, _} = barrel_p2p_authority:create(Authority, #{contacts => Contacts}),
        Env = [{token, Token}, {tcp_port, TcpPort}, {contact_nodes, []}, {contact_retry_ms, 600000}],
        start(Config, Dns, Machine, Env)
    end,
    A = Start(a, [], 443),
    block_udp(Config, a, "drop"),
    Join = fun({Machine, Contact, TcpPort}) ->
        Node = Start(Machine, [Contact], TcpPort),
        await_ready(Node, ok),
        ?assertEqual([A, Node], cluster:call(Node, barrel_p2p, members, []), Contact),
        ?assertEqual(tcp, cluster:call(Node, netns, path, [A])),
        ?assertEqual([], lists:filter(cluster:has_text(["not joined"]), cluster:logs(Node))),
        ok = cluster:stop(Node, init_stop),
        netns:await_members([A])
    end,
    lists:foreach(Join, [
        {b, "dns:" ?NAME, 443}, {c, "dns:srv.test", 9100}, {d, "app@pod-a.test", 443}
    ]).

a_refusal_over_tcp_keeps_a_node_from_being_ready(Config) ->
    Dns = start_dns(Config, #{{?NAME, a} => [ip(1)]}),
    Secret = "the secret of this cluster",
    A = start(Config, Dns, a, [{tcp_port, 9100}, {cluster_secret, Secret}]),
    block_udp(Config, a, "reject"),
    B = start(Config, Dns, b, [{tcp_port, 9100}, {cluster_secret, "the secret of another one"}]),
    await_ready(B, {error, [{dns, refused}]}),
    ok = cluster:call(B, application, set_env, [barrel_p2p, cluster_secret, Secret]),
    netns:await_members([A, B]).

%% With this handshake timeout, any wait for an answer would outlast the wait for readiness. At the
%% first address the node reaches its own `tcp_port'.
a_closed_port_does_not_delay_readiness(Config) ->
    Dns = start_dns(Config, #{{?NAME, a} => [ip(1), ip(2)]}),
    Env = [{listen_port, 5001}, {tcp_port, 5001}, {auth_handshake_timeout, 600000}],
    A = start(Config, Dns, a, [{contact_nodes, "dns:" ?NAME ":9100"} | Env]),
    await_ready(A, ok),
    Closed = [{{ip(N), 9100}, {connect, {econnrefused, {ip(N), 9100}}}} || N <- [1, 2]],
    await_failed(A, fun(Failed) -> Failed =:= Closed end),
    Logged = lists:filter(cluster:has_text(["10.91.0.2"]), cluster:logs(A)),
    ?assertMatch([#{level := notice}], Logged).

%%%===================================================================
%%% Steps
%%%===================================================================

ip(N) ->
    {10, 91, 0, N}.

block_udp(Config, Machine, Verdict) ->
    ok = netns:filter_input(?config(machines, Config), Machine, "meta l4proto udp " ++ Verdict).

start_dns(Config, Zone) ->
    Vm = netns:start_node(Config, ?config(machines, Config), dns, "dns@dns.test", ["-barrel_p2p", "listen_port", "0"]),
    {Server, Address} = cluster:call(Vm, test_dns, start, [ip(4), Zone]),
    {Vm, Server, Address}.

set_zone({Vm, Server, _Address}, Zone) ->
    ok = cluster:call(Vm, test_dns, set_zone, [Server, Zone]).

start(Config, {_Vm, _Server, Address}, Machine, Env) ->
    Defaults = [
        {contact_nodes, {dns, ?NAME}},
        {contact_retry_ms, 200},
        {discovery_backends, [{barrel_p2p_discovery_dns, #{nameservers => [Address]}}]}
    ],
    Name = list_to_atom(lists:concat(["app@pod-", Machine, ".test"])),
    netns:start_member(Config, ?config(machines, Config), Machine, Name, lists:ukeysort(1, Env ++ Defaults)).

await_ready(Vm, Answer) ->
    netns:await(Vm, fun() -> barrel_p2p:ready() =:= Answer end).

await_findings(Vm, Expected) ->
    netns:await(Vm, fun() ->
        Findings = barrel_p2p_doctor_members:findings(barrel_p2p_doctor_members:facts()),
        [{Id, Level} || #{id := Id, level := Level} <- Findings] =:= Expected orelse Findings
    end).

await_failed(Vm, Holds) ->
    netns:await(Vm, fun() ->
        #{failed := Failed} = barrel_p2p_dns_contacts:status(),
        Holds(Failed) orelse Failed
    end).
