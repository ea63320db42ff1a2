%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Clusters on networks in which some members have no direct path. Needs root and nftables.
%%%
%%% Each group builds one network with one cluster, and its cases continue each other. Times are logged always, and
%%% asserted only by `make prove', which also runs the large clusters.
-module(networks_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, groups/0, init_per_group/2, end_per_group/2, end_per_testcase/2]).
%% Cases
-export([
    every_pair_completes_a_first_call/1,
    nodes_without_a_common_neighbour_complete_a_first_call/1,
    all_features_work_between_all_members/1,
    a_link_survives_the_kill_of_its_relay/1,
    a_link_survives_the_stop_of_its_relay/1,
    a_link_becomes_direct_when_two_nats_keep_their_ports/1,
    a_shell_attaches_through_a_forwarded_port/1,
    links_become_direct_when_the_firewall_opens/1,
    a_link_becomes_direct_when_the_gateway_routes/1,
    gossip_finds_the_gateway_without_a_call/1
]).

%% Deadline for an expected event.
-define(SOON, 90000).
-define(FIRST_CALL_MS, 3000).
-define(MOVE_MS, 60000).
-define(TCP_PORT, 9101).
%% A router that drops everything, as the Internet does with packets for private addresses.
-define(SINK, "10.91.0.254").

suite() ->
    [prove:timetrap(4, 10)].

all() ->
    Long = [Name || prove:is_full(), Name <- [idle_sites, twenty_members, two_public]],
    [{group, Name} || Name <- [two_nats, only_tcp, two_sites | Long]].

groups() ->
    Checks = [every_pair_completes_a_first_call, all_features_work_between_all_members],
    [
        {two_nats, [sequence],
            Checks ++
                [
                    a_link_survives_the_kill_of_its_relay,
                    a_link_survives_the_stop_of_its_relay,
                    a_link_becomes_direct_when_two_nats_keep_their_ports
                ]},
        {only_tcp, [sequence], Checks ++ [a_shell_attaches_through_a_forwarded_port, links_become_direct_when_the_firewall_opens]},
        {two_sites, [sequence], Checks ++ [a_link_becomes_direct_when_the_gateway_routes]},
        {idle_sites, [sequence], [gossip_finds_the_gateway_without_a_call]},
        {twenty_members, [sequence], [nodes_without_a_common_neighbour_complete_a_first_call | Checks]},
        {two_public, [sequence], Checks}
    ].

%% Adds the keys `machines', `open' and `hidden'. All members reach those in `open'. No two in `hidden' have a direct path.
init_per_group(Group, Before) ->
    Config = [{group, Group}, {cluster, cluster:new(Before)} | Before],
    case netns:has_rules() andalso netns:create(Config, [probe]) of
        {ok, _} ->
            {Machines, Open, Hidden} = start_network(Group, Config),
            netns:await_members(Open ++ Hidden),
            [{machines, Machines}, {open, Open}, {hidden, Hidden} | Config];
        false ->
            {skip, "needs nft"};
        {error, Why} ->
            {skip, Why}
    end.

end_per_group(_Group, _Config) ->
    ok.

end_per_testcase(_Case, Config) ->
    Read = fun() -> [maps:with([name, path, relay, address], Link) || Link <- barrel_p2p_endpoint:links()] end,
    Links = fun(Node) -> try cluster:run(Node, Read) catch _:Reason -> Reason end end,
    [ct:log("links of ~s: ~p", [Node, Links(Node)]) || ?config(tc_status, Config) =/= ok, Node <- members(Config)],
    ok.

%%%===================================================================
%%% Networks
%%%===================================================================

%% Two relays end, and one remains.
start_network(two_nats, Config) ->
    start_behind_nats(Config, 3, 2, []);
%% The three neighbours of a node have at most six others, so two of eight nodes have none in common.
start_network(twenty_members, Config) ->
    start_behind_nats(Config, 12, 8, [{active_size, 3}]);
start_network(two_public, Config) ->
    start_behind_nats(Config, 2, 8, [{active_size, 3}]);
%% Only the contact has a TCP port. The members have a token, which also admits the shell. The kernel of `walled' refuses
%% to send UDP. The NAT of `office' drops it silently.
start_network(only_tcp, Config) ->
    {ok, Lan} = netns:create_lan(Config, [contact, other, walled, nat]),
    {ok, Private} = netns:create(Config, [office, laptop]),
    Machines = maps:merge(Lan, Private),
    ok = netns:connect(Machines, {office, "192.168.1.2/24"}, {nat, "192.168.1.1/24"}),
    ok = netns:route(Machines, [{office, "192.168.1.1"}]),
    ok = netns:masquerade(Machines, nat, switch, keep_ports),
    drop_unsolicited(Machines, nat),
    [
        ok = netns:rules(Machines, Machine, lists:concat(
            ["table inet wall { chain ", Hook, " { type filter hook ", Hook, " priority 0; policy drop; ", Accepted, " accept; }; }"]
        ))
     || {Machine, Hook, Accepted} <- [
            {walled, output, "meta l4proto tcp"},
            {walled, input, "meta l4proto tcp ct state established"},
            {nat, forward, "meta l4proto tcp"}
        ]
    ],
    {ok, _} = barrel_p2p_authority:init(token_cluster:path(Config, "authority"), #{}),
    Token = {token, create_token(Config, #{})},
    Tcp = {contact_nodes, ["tcp:10.91.0.1:" ++ integer_to_list(?TCP_PORT)]},
    Open = start(Config, Machines, [{contact, "10.91.0.1", [Token, {tcp_port, ?TCP_PORT}]}]) ++
        start(Config, Machines, [{other, "10.91.0.2", [Token, {contact_nodes, ['contact@10.91.0.1']}]}]),
    {Machines, Open, start(Config, Machines, [{walled, "10.91.0.3", [Token, Tcp]}, {office, "192.168.1.2", [Token, Tcp]}])};
%% east - gateway - west
start_network(Sites, Config) when Sites =:= two_sites; Sites =:= idle_sites ->
    {ok, Machines} = netns:create(Config, [east, gateway, west]),
    ok = netns:connect(Machines, {east, "10.91.1.2/24"}, {gateway, "10.91.1.1/24"}),
    ok = netns:connect(Machines, {west, "10.91.2.2/24"}, {gateway, "10.91.2.1/24"}),
    ok = netns:route(Machines, [{east, "10.91.1.1"}, {west, "10.91.2.1"}]),
    ok = netns:sysctl(Machines, gateway, "ip_forward", "0"),
    [Gateway] = start(Config, Machines, [{gateway, "10.91.1.1", []}]),
    At = fun(Ip) -> [{contact_nodes, [{Gateway, {Ip, 9100}}]}] end,
    {Machines, [Gateway], start(Config, Machines, [{east, "10.91.1.2", At("10.91.1.1")}, {west, "10.91.2.2", At("10.91.2.1")}])}.

%% Each hidden node has its own NAT, which chooses a port for each destination. All have the same private address.
start_behind_nats(Config, PublicCount, HiddenCount, Env) ->
    [Public, Nats, Homes] = [numbered(Prefix, N) || {Prefix, N} <- [{public, PublicCount}, {nat, HiddenCount}, {home, HiddenCount}]],
    {ok, Lan} = netns:create_lan(Config, Public ++ Nats),
    {ok, Private} = netns:create(Config, Homes),
    Machines = maps:merge(Lan, Private),
    [ok = netns:connect(Machines, {Home, "192.168.1.2/24"}, {Nat, "192.168.1.1/24"}) || {Home, Nat} <- lists:zip(Homes, Nats)],
    netns:ip(Machines, switch, ["addr", "add", ?SINK ++ "/24", "dev", "lan"]),
    ok = netns:route(Machines, [{Name, ?SINK} || Name <- Public] ++ [{Home, "192.168.1.1"} || Home <- Homes]),
    ok = netns:sysctl(Machines, switch, "ip_forward", "0"),
    [drop_unsolicited(Machines, Nat) || Nat <- Nats],
    [ok = netns:masquerade(Machines, Nat, switch, random_ports) || Nat <- Nats],
    [First | Others] = [{Name, "10.91.0." ++ integer_to_list(N)} || {N, Name} <- lists:enumerate(Public)],
    Start = fun(Hosts, More) -> start(Config, Machines, [{Name, Host, More ++ Env} || {Name, Host} <- Hosts]) end,
    Contact = Start([First], []),
    Joining = [{contact_nodes, Contact}],
    {Machines, Contact ++ Start(Others, Joining), Start([{Home, "192.168.1.2"} || Home <- Homes], Joining)}.

drop_unsolicited(Machines, Nat) ->
    Rule = "iifname to_switch ct state new drop",
    ok = netns:rules(Machines, Nat, "table inet own { chain arriving { type filter hook input priority 0; " ++ Rule ++ "; }; }").

numbered(Prefix, Count) ->
    [list_to_atom(lists:concat([Prefix, N])) || N <- lists:seq(1, Count)].

%% A node is named after its machine. On a loaded machine a move can take longer than the default idle timeout.
start(Config, Machines, Nodes) ->
    Patient = [{idle_timeout_ms, 60000} || not prove:is_full()],
    [
        netns:start_member(Config, Machines, Machine, list_to_atom(lists:concat([Machine, "@", Host])), Env ++ Patient)
     || {Machine, Host, Env} <- Nodes
    ].

create_token(Config, Options) ->
    {ok, Token, _} = barrel_p2p_authority:create(token_cluster:path(Config, "authority"), Options),
    Token.

%%%===================================================================
%%% Cases
%%%===================================================================

%% Half of the calls between an open and a hidden node start at each end.
every_pair_completes_a_first_call(Config) ->
    Numbered = lists:enumerate(members(Config)),
    Callees = fun(I) -> [To || {J, To} <- Numbered, I =/= J, (I < J) =:= ((I + J) rem 2 =:= 0)] end,
    Calls = cluster:parallel([fun() -> [first_call(From, To) || To <- Callees(I)] end || {I, From} <- Numbered]),
    Slowest = lists:reverse(lists:sort(lists:append(Calls))),
    ct:log("~p", [Slowest]),
    check_time(Config, "the slowest first call", element(1, hd(Slowest)), ?FIRST_CALL_MS),
    Hidden = ?config(hidden, Config),
    [?assertMatch({relay, _}, Path, {From, To}) || {_, From, To, Path} <- Slowest, [From, To] -- Hidden =:= []].

nodes_without_a_common_neighbour_complete_a_first_call(Config) ->
    Hidden = ?config(hidden, Config),
    Find = fun() ->
        Views = [{Node, cluster:call(Node, barrel_p2p, active_view, [])} || Node <- Hidden],
        Apart = [{A, B} || {A, OfA} <- Views, {B, OfB} <- Views, A < B, OfA -- OfB =:= OfA, path(A, B) =:= no_link],
        Apart =/= [] andalso {ok, hd(Apart)}
    end,
    {ok, {From, To}} = cluster:poll(Find, ?SOON, 100),
    {Ms, From, To, Path} = first_call(From, To),
    ?assertMatch({relay, _}, Path),
    check_time(Config, "a first call without a link or a common neighbour", Ms, ?FIRST_CALL_MS).

all_features_work_between_all_members(Config) ->
    [A, B | _] = ?config(hidden, Config),
    all_features:check(members(Config), {A, B}).

a_link_survives_the_kill_of_its_relay(Config) ->
    end_relay(Config, sigkill).

a_link_survives_the_stop_of_its_relay(Config) ->
    end_relay(Config, init_stop).

end_relay(Config, How) ->
    [A, B] = ?config(hidden, Config),
    Ms = under_traffic([{A, B}], fun() ->
        {relay, Relay} = path(A, B),
        ok = cluster:stop(Relay, How),
        await_paths([{A, B}], fun(Path) -> is_tuple(Path) andalso Path =/= {relay, Relay} end)
    end),
    ct:pal("two_nats: another relay after ~s: ~b ms", [How, Ms]).

%% Linux forgets the translations of an interface that goes down, as a router does when it restarts.
a_link_becomes_direct_when_two_nats_keep_their_ports(Config) ->
    Machines = ?config(machines, Config),
    check_move(Config, [list_to_tuple(?config(hidden, Config))], fun() ->
        [
            begin
                ok = netns:masquerade(Machines, Nat, switch, keep_ports),
                [netns:ip(Machines, Nat, ["link", "set", netns:interface(switch), State]) || State <- ["down", "up"]]
            end
         || Nat <- [nat1, nat2]
        ]
    end).

links_become_direct_when_the_firewall_opens(Config) ->
    [[Contact, _], [A, B]] = [?config(Key, Config) || Key <- [open, hidden]],
    ?assertEqual(tcp, path(A, Contact)),
    check_move(Config, [{A, Contact}, {A, B}], fun() ->
        [ok = netns:rules(?config(machines, Config), Machine, "delete table inet wall") || Machine <- [walled, nat]]
    end).

a_link_becomes_direct_when_the_gateway_routes(Config) ->
    check_move(Config, [list_to_tuple(?config(hidden, Config))], fun() ->
        netns:sysctl(?config(machines, Config), gateway, "ip_forward", "1")
    end).

gossip_finds_the_gateway_without_a_call(Config) ->
    [[Gateway], [East, West]] = [?config(Key, Config) || Key <- [open, hidden]],
    await_paths([{East, West}], fun(Path) -> Path =:= {relay, Gateway} end),
    ?assertNot(lists:member(West, cluster:call(East, erlang, nodes, [connected]))).

%% The laptop has no cable. The forwarded port belongs to the contact, which relays to a node that accepts no connection.
a_shell_attaches_through_a_forwarded_port(Config) ->
    #{laptop := Laptop} = Machines = ?config(machines, Config),
    Target = atom_to_list(hd(?config(hidden, Config))),
    Port = tcp_forwarder:start(Machines, laptop, {contact, ?TCP_PORT}),
    Command = lists:concat([token_cluster:tool(), " remsh ", Target, " --via tcp:127.0.0.1:", Port]),
    Token = unicode:characters_to_list(create_token(Config, #{client => true})),
    Env = token_cluster:environment(token_cluster:init(Config), [{"BARREL_P2P_TOKEN", Token}, {"SHELL", "/bin/sh"}]),
    %% `script' provides the terminal.
    Shell = open_port({spawn_executable, test_os:executable("ip")}, [
        {args, ["netns", "exec", Laptop, "script", "-qec", Command, "/dev/null"]}, {env, Env}, exit_status, stderr_to_stdout
    ]),
    await_output(Shell, "1> ", ""),
    true = port_command(Shell, "{shell, node(), 6 * 7}.\r"),
    await_output(Shell, "{shell,'" ++ Target ++ "',42}", ""),
    true = port_command(Shell, "\x07"),
    await_output(Shell, "--> ", ""),
    true = port_command(Shell, "q\r"),
    ?assertEqual(0, receive {Shell, {exit_status, Code}} -> Code after ?SOON -> still_runs end).

%%%===================================================================
%%% Steps
%%%===================================================================

members(Config) ->
    ?config(open, Config) ++ ?config(hidden, Config).

path(From, To) ->
    cluster:call(From, netns, path, [To]).

first_call(From, To) ->
    cluster:run(From, fun() ->
        {Us, To} = timer:tc(erpc, call, [To, erlang, node, [], ?SOON]),
        {Us div 1000, From, To, netns:path(To)}
    end).

check_move(Config, Pairs, OpenPath) ->
    Ms = under_traffic(Pairs, fun() ->
        [?assertNotEqual(direct, path(A, B)) || {A, B} <- Pairs],
        _ = OpenPath(),
        await_paths(Pairs, fun(Path) -> Path =:= direct end)
    end),
    check_time(Config, "the move to the direct path", Ms, ?MOVE_MS).

%% Runs `Change' while numbered messages flow both ways in each pair, and returns its milliseconds. Raises if a message is
%% lost, or a node of a pair loses the other.
under_traffic(Pairs, Change) ->
    Kinds = [light | [bulk || prove:is_full()]],
    Flows = [weather_traffic:start(From, To, Kinds) || {From, To} <- both_ways(Pairs)],
    AwaitProgress = fun() -> [weather_traffic:await_progress(Flow, 20000) || Flow <- Flows] end,
    AwaitProgress(),
    {Us, _} = timer:tc(Change),
    AwaitProgress(),
    ?assertEqual([], [{From, Event} || {From, To} <- both_ways(Pairs), {nodedown, Node, _} = Event <- cluster:events(From), Node =:= To]),
    [?assertMatch({_Count, []}, weather_traffic:finish(Flow)) || Flow <- Flows],
    Us div 1000.

await_paths(Pairs, IsExpected) ->
    Holds = fun(To) ->
        fun() ->
            Path = netns:path(To),
            IsExpected(Path) orelse {node(), To, Path}
        end
    end,
    [ok = cluster:call(From, barrel_p2p_test_node, await, [Holds(To), ?SOON]) || {From, To} <- both_ways(Pairs)].

both_ways(Pairs) ->
    Pairs ++ [{B, A} || {A, B} <- Pairs].

check_time(Config, What, Ms, Limit) ->
    Kind = lists:concat([?config(group, Config), ": ", What]),
    ct:pal("~s: ~b ms", [Kind, Ms]),
    prove:check(Kind, 1, fun() ->
        Slow = [{too_slow, Ms} || prove:is_full(), Ms > Limit],
        {length(Slow), Slow}
    end).

await_output(Port, Text, Output) ->
    case string:find(Output, Text) of
        nomatch ->
            receive
                {Port, {data, More}} -> await_output(Port, Text, Output ++ More);
                {Port, {exit_status, Code}} -> error({ended, Code, Output})
            after ?SOON -> error({missing_output, Text, Output})
            end;
        _ ->
            ok
    end.
