%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which signs end the awake and the sleeping channels of a silent member. Needs root and nftables.
%%%
%%% `net_ticktime' is longer than any case, so only evidence can end a channel.
-module(vacancies_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, init_per_testcase/2, end_per_testcase/2]).
%% Cases
-export([
    one_closed_port_at_a_neighbour_ends_all_channels/1,
    one_closed_port_in_a_wake_ends_all_channels/1,
    global_works_soon_after_an_address_has_vanished/1,
    a_stranger_at_the_address_ends_all_channels/1,
    a_member_that_gets_the_address_much_later_ends_the_channel/1,
    a_death_behind_a_netsplit_is_known_after_the_heal/1,
    a_sign_of_life_voids_a_closed_port/1,
    a_forgotten_flow_ends_no_relaxed_link/1,
    a_rejection_for_seconds_ends_no_relaxed_link/1,
    a_firewall_that_rejects_other_ports_is_no_evidence/1,
    another_node_at_an_unused_address_is_no_evidence/1,
    another_backend_of_a_balancer_is_no_evidence/1
]).

-define(SOON, 30000).
-define(BEYOND_LAST_CHECK_MS, 3000).
-define(BEFORE_KEEP_ALIVE_MS, 10000).
-define(GLOBAL_MS, 17000).
-define(MACHINES, [a, b, c, d, e]).
-define(ONCE, "limit rate 1/hour burst 1 packets").

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        one_closed_port_at_a_neighbour_ends_all_channels,
        one_closed_port_in_a_wake_ends_all_channels,
        global_works_soon_after_an_address_has_vanished,
        a_stranger_at_the_address_ends_all_channels,
        a_member_that_gets_the_address_much_later_ends_the_channel,
        a_death_behind_a_netsplit_is_known_after_the_heal,
        a_sign_of_life_voids_a_closed_port,
        a_forgotten_flow_ends_no_relaxed_link,
        a_rejection_for_seconds_ends_no_relaxed_link,
        a_firewall_that_rejects_other_ports_is_no_evidence,
        another_node_at_an_unused_address_is_no_evidence,
        another_backend_of_a_balancer_is_no_evidence
    ].

init_per_testcase(_Case, Config) ->
    case netns:has_rules() andalso netns:create_lan(Config, ?MACHINES) of
        {ok, Machines} -> [{cluster, cluster:new(Config)}, {machines, Machines} | Config];
        false -> {skip, "needs nft"};
        {error, Output} -> {skip, Output}
    end.

end_per_testcase(_Case, _Config) ->
    ok.

%%%===================================================================
%%% Deaths
%%%===================================================================

one_closed_port_at_a_neighbour_ends_all_channels(Config) ->
    Nodes = start_members(Config),
    {_Asleep, Victim} = sleeping:await_pair(Nodes),
    [Neighbour | _] = cluster:call(Victim, barrel_p2p, active_view, []),
    ok = kill(Config, Victim, [Neighbour]),
    _ = await_down(Nodes, Victim),
    %% Three whole dials take 12 s.
    Ping = fun() -> [net_adm:ping(Victim) || _ <- lists:seq(1, 3)] end,
    ?assertEqual([pang, pang, pang], cluster:call(Neighbour, erlang, apply, [Ping, []], 7000)).

one_closed_port_in_a_wake_ends_all_channels(Config) ->
    Nodes = start_members(Config),
    {Asleep, Victim} = sleeping:await_pair(Nodes),
    ok = kill(Config, Victim, [Asleep]),
    ok = sleeping:send(Asleep, Victim),
    await_down(Nodes, Victim).

global_works_soon_after_an_address_has_vanished(Config) ->
    FullMesh = [{kernel, [{connect_all, true}]} | Config],
    [A, B, Victim] = connect([start(FullMesh, Name, Name, []) || Name <- [a, b, c]]),
    [ok = cluster:call(Node, global, sync, []) || Node <- [A, B, Victim]],
    ok = kill(Config, Victim, [B]),
    Register = fun() -> global:register_name(name, whereis(init)) end,
    %% The call waits for `nodedown', and each of its later steps dials the dead node again.
    ?assertEqual(yes, cluster:call(A, erlang, apply, [Register, []], ?GLOBAL_MS)).

a_stranger_at_the_address_ends_all_channels(Config) ->
    Nodes = start_members(Config),
    {_Asleep, Victim} = sleeping:await_pair(Nodes),
    ok = kill(Config, Victim, []),
    _ = start(Config, stranger, netns:machine(Victim), []),
    await_down(Nodes, Victim).

a_member_that_gets_the_address_much_later_ends_the_channel(Config) ->
    [A, B] = connect([start(Config, Name, Name, []) || Name <- [a, b]]),
    ok = kill(Config, B, []),
    ok = await_verdicts([A], B),
    ?assertEqual([], cluster:run(A, fun sleeping:inbox/1, [B])),
    ok = netns:join(start(Config, successor, b, []), A),
    await_down([A], B).

%% The netsplit is a cut in one direction, and outlasts the links.
a_death_behind_a_netsplit_is_known_after_the_heal(Config) ->
    Env = [{idle_timeout_ms, 3000}, {keep_alive_ms, 500}],
    [A, B] = connect([start(Config, Name, Name, Env) || Name <- [a, b]]),
    ok = filter(Config, b, input, "drop"),
    ok = await_verdicts([A], B),
    true = cluster:await_equal(A, {erlang, nodes, [connected]}, [], ?SOON),
    ok = cluster:kill(B),
    ?assertEqual([], cluster:call(A, barrel_p2p_deaths, list, [])),
    ok = netns:rules(?config(machines, Config), b, "flush ruleset"),
    await_end([A], B).

%%%===================================================================
%%% Pauses
%%%===================================================================

a_sign_of_life_voids_a_closed_port(Config) ->
    Nodes = start_members(Config),
    {Asleep, Paused} = sleeping:await_pair(Nodes),
    Sleeps = cluster:call(Asleep, sleeping, sleeps, [Paused]),
    %% The rejection of a dial, or of the close of a link, would be no report.
    [Neighbour | _] = cluster:call(Paused, barrel_p2p, active_view, []),
    FromLink = ["ip saddr ", barrel_p2p_host:host_of(Neighbour), " udp sport 9100 udp dport 9100 "],
    ok = filter(Config, netns:machine(Paused), input, [FromLink, ?ONCE, " reject"]),
    %% The report wakes the channel.
    true = cluster:await(Asleep, fun() -> sleeping:sleeps(Paused) > Sleeps end, ?SOON),
    survive_pause(Nodes -- [Paused], Paused, fun() -> ok end).

%% The firewall admits the hosts to which its own has sent. The next keep-alive would come too late.
a_forgotten_flow_ends_no_relaxed_link(Config) ->
    {Walled, Initiator} = start_relaxed_pair(Config),
    Rules =
        "table ip wall { set flows { type ipv4_addr; flags dynamic; }; "
        "chain on_output { type filter hook output priority 0; "
        "meta l4proto udp update @flows { ip daddr }; }; "
        "chain on_input { type filter hook input priority 0; "
        "meta l4proto udp ip saddr != @flows counter reject; }; }",
    ok = netns:rules(?config(machines, Config), netns:machine(Walled), Rules),
    Call = [Walled, erlang, node, [], ?BEFORE_KEEP_ALIVE_MS],
    ?assertEqual(Walled, cluster:call(Initiator, erpc, call, Call)),
    ok = sleeping:assert_survived(Initiator, Walled),
    ?assert(netns:count_packets(?config(machines, Config), netns:machine(Walled)) > 0).

a_rejection_for_seconds_ends_no_relaxed_link(Config) ->
    {Walled, Initiator} = start_relaxed_pair(Config),
    ok = netns:reject_input(?config(machines, Config), netns:machine(Walled), 3000),
    ok = sleeping:assert_survived(Initiator, Walled),
    ?assert(netns:count_packets(?config(machines, Config), netns:machine(Walled)) > 0).

a_firewall_that_rejects_other_ports_is_no_evidence(Config) ->
    [A, B] = connect([start(Config, Name, Name, []) || Name <- [a, b]]),
    ok = filter(Config, b, input, "udp sport != 9100 counter reject"),
    ok = survive_pause([A], B, fun() ->
        ?assertMatch({error, _}, cluster:call(A, barrel_p2p, migrate_peer, [B, #{timeout => 300}]))
    end),
    ?assert(netns:count_packets(?config(machines, Config), b) > 0).

%% As with containers on two hosts that have the same private address.
another_node_at_an_unused_address_is_no_evidence(Config) ->
    Other = start(Config, c, c, []),
    B = start(Config, b, b, [{advertise, {host(c), 9100}}]),
    [A, B] = connect([start(Config, a, a, []), B]),
    survive_pause([A], B, fun() -> await_refusal(Other) end).

another_backend_of_a_balancer_is_no_evidence(Config) ->
    [A, B] = connect([start(Config, Name, Name, []) || Name <- [a, b]]),
    Backend = start(Config, backend, b, [{listen_port, 9101}, {advertise, {host(b), 9100}}]),
    ok = netns:join(Backend, {A, {host(a), 9100}}),
    ok = sleeping:await_members([A, B, Backend]),
    pong = cluster:ping(A, B),
    Machines = ?config(machines, Config),
    Redirect =
        "table ip balancer { chain arriving { type nat hook prerouting priority -100; "
        "udp dport 9100 redirect to 9101; }; }",
    survive_pause([A], B, fun() ->
        ok = netns:rules(Machines, b, Redirect),
        ok = await_refusal(Backend),
        netns:rules(Machines, b, "flush ruleset")
    end).

%%%===================================================================
%%% Helpers
%%%===================================================================

start_members(Config) ->
    Nodes = start_all(Config, []),
    ok = sleeping:join(Nodes),
    Nodes.

%% A relay would hide a rejected path.
start_relaxed_pair(Config) ->
    Nodes = start_all(Config, [{relay, false} | relaxed:env()]),
    relaxed:await_pair(connect(Nodes)).

start_all(Config, Env) ->
    cluster:parallel([fun() -> start(Config, Name, Name, Env) end || Name <- ?MACHINES]).

start(Config, Name, Machine, Env) ->
    Options = #{
        env => lists:ukeysort(1, Env ++ [{listen_ip, "0.0.0.0"} | sleeping:sparse_env()]),
        kernel => [{net_ticktime, 600} | proplists:get_value(kernel, Config, [])],
        start_app => true
    },
    Namespace = maps:get(Machine, ?config(machines, Config)),
    netns:start(Config, Namespace, lists:concat([Name, "@", host(Machine)]), Options).

host(Machine) ->
    {Number, Machine} = lists:keyfind(Machine, 2, lists:enumerate(?MACHINES)),
    "10.91.0." ++ integer_to_list(Number).

connect(Nodes) ->
    ok = sleeping:join(Nodes),
    [ok = sleeping:watch(A, B) || A <- Nodes, B <- Nodes -- [A]],
    Nodes.

%% Each witness gets one report of the closed port, as if the address had then been released.
kill(Config, Victim, Witnesses) ->
    Report = "icmp type destination-unreachable ",
    Passes = [[Report, "ip daddr ", netns:host(Node), " ", ?ONCE, " accept; "] || Node <- Witnesses],
    ok = filter(Config, netns:machine(Victim), output, [Passes, Report, "drop"]),
    cluster:kill(Victim).

filter(Config, Machine, Hook, Rule) ->
    netns:filter(?config(machines, Config), Machine, Hook, Rule).

await_down(Nodes, Victim) ->
    Others = Nodes -- [Victim],
    [?assertEqual(connection_closed, sleeping:await_down(Node, Victim, ?SOON)) || Node <- Others],
    await_end(Others, Victim).

await_end(Nodes, Victim) ->
    HasEnded = fun() -> lists:keymember(Victim, 1, barrel_p2p_deaths:list()) end,
    [true = cluster:await(Node, HasEnded, ?SOON) || Node <- Nodes].

await_refusal(Node) ->
    HasRefused = fun() -> lists:keymember(refused, 1, maps:get(handshakes, barrel_p2p_endpoint:info())) end,
    true = cluster:await(Node, HasRefused, ?SOON),
    ok.

survive_pause(Observers, Paused, During) ->
    ok = cluster:signal(Paused, "STOP"),
    ok = During(),
    ok = await_verdicts(Observers, Paused),
    [?assertEqual([], cluster:call(Node, barrel_p2p_deaths, list, [])) || Node <- Observers],
    ok = cluster:signal(Paused, "CONT"),
    lists:foreach(fun(Node) -> sleeping:assert_survived(Node, Paused) end, Observers).

%% No event shows that a channel has not ended.
await_verdicts(Observers, Member) ->
    IsUnreachable = fun() -> not lists:member(Member, barrel_p2p:members()) end,
    [true = cluster:await(Node, IsUnreachable, ?SOON) || Node <- Observers],
    timer:sleep(?BEYOND_LAST_CHECK_MS).
