%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Links through a relay and over TCP, as an operator sees them, on loopback.
%%%
%%% The cases of each group share their nodes. In the group `tcp' only the node `gate' has a `tcp_port', and no DNS has the
%%% host of the node names.
-module(tunnels_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, groups/0, suite/0, init_per_group/2, end_per_group/2]).
-export([
    calls_survive_the_loss_and_the_return_of_the_direct_path/1,
    a_relay_does_not_heal_a_partition/1,
    a_node_with_relay_false_forwards_nothing/1,
    the_tool_and_a_shell_pass_a_forwarded_port/1,
    a_node_without_udp_joins_through_a_tcp_contact/1
]).

-import(barrel_p2p_test_cluster, [call/4, call/5]).

-define(WAIT_MS, 30000).
-define(LOOPBACK, {127, 0, 0, 1}).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [{group, relay}, {group, tcp}].

groups() ->
    [
        {relay, [sequence], [
            calls_survive_the_loss_and_the_return_of_the_direct_path,
            a_relay_does_not_heal_a_partition,
            a_node_with_relay_false_forwards_nothing
        ]},
        {tcp, [], [the_tool_and_a_shell_pass_a_forwarded_port, a_node_without_udp_joins_through_a_tcp_contact]}
    ].

init_per_group(relay, Config) ->
    [{joined, cluster:start_joined(Config, 3, [{shuffle_period, 1000}])} | Config];
init_per_group(tcp, Config) ->
    Cluster = cluster:new(Config),
    Port = cluster:free_port(),
    %% All nodes have the same contact, so the gate dials itself.
    Gate = start(Cluster, gate, [{tcp_port, Port}, {contact_nodes, contact(Port)}], true),
    Inner = start(Cluster, inner, [{contact_nodes, [Gate]}], true),
    _ = [cluster:await_equal(Node, {barrel_p2p, members, []}, [Gate, Inner], ?WAIT_MS) || Node <- [Gate, Inner]],
    [{cluster, Cluster}, {nodes, {Gate, Inner}}, {port, Port} | Config].

end_per_group(_Group, _Config) ->
    ok.

%%%===================================================================
%%% A relay
%%%===================================================================

calls_survive_the_loss_and_the_return_of_the_direct_path(Config) ->
    Cluster = ?config(joined, Config),
    [A, B, C] = barrel_p2p_test_cluster:nodes(Cluster),
    Caller = call(Cluster, A, fun start_caller/1, [B]),
    assert_path(Cluster, A, B, direct, undefined),
    ok = barrel_p2p_test_cluster:cut_direct(Cluster, [[A], [B]]),
    [assert_path(Cluster, From, To, relay, atom_to_binary(C)) || {From, To} <- [{A, B}, {B, A}]],
    ?assertEqual(B, call(Cluster, A, erpc, call, [B, erlang, node, []])),
    ?assertEqual({error, tunnelled}, call(Cluster, A, barrel_p2p, migrate_peer, [B])),
    {error, Refusal} = call(Cluster, A, barrel_p2p_admin_commands, run, ["migrate", [atom_to_binary(B)], ?WAIT_MS]),
    ?assertMatch({match, _}, re:run(Refusal, "uses a relay or TCP")),
    ?assertMatch(
        #{barrel_p2p_relay_circuits := [{[], Circuits}], barrel_p2p_relay_forwarded_bytes_total := [{[], Bytes}]} when Circuits > 0 andalso Bytes > 0,
        call(Cluster, C, barrel_p2p_metrics, samples, [])
    ),
    ok = barrel_p2p_test_cluster:heal(Cluster),
    [assert_path(Cluster, From, To, direct, undefined) || {From, To} <- [{A, B}, {B, A}]],
    ?assertMatch({calls, Count} when Count > 1, call(Cluster, A, fun stop_caller/1, [Caller])).

%% The third node is in no group, and reaches both.
a_relay_does_not_heal_a_partition(Config) ->
    Cluster = ?config(joined, Config),
    [A, B, _] = barrel_p2p_test_cluster:nodes(Cluster),
    ok = barrel_p2p_test_cluster:cut_direct(Cluster, [[A], [B]]),
    ?assertEqual(B, call(Cluster, A, erpc, call, [B, erlang, node, []])),
    await(Cluster, A, fun() -> has_path(B, relay) end),
    ok = barrel_p2p_test_cluster:partition(Cluster, [[A], [B]]),
    ?assertEqual({badrpc, nodedown}, call(Cluster, A, rpc, call, [B, erlang, node, []])),
    ?assertEqual({badrpc, timeout}, call(Cluster, A, rpc, call, [B, erlang, node, [], 2500])),
    ok = barrel_p2p_test_cluster:heal(Cluster),
    ?assertEqual(ok, barrel_p2p_test_cluster:await_members(Cluster, ?WAIT_MS)).

a_node_with_relay_false_forwards_nothing(Config) ->
    Cluster = ?config(joined, Config),
    [A, B, C] = barrel_p2p_test_cluster:nodes(Cluster),
    ok = call(Cluster, C, application, set_env, [barrel_p2p, relay, false]),
    ok = call(Cluster, C, barrel_p2p_endpoint, renew, []),
    [await(Cluster, From, fun() -> net_adm:ping(To) =:= pong end) || {From, To} <- [{C, A}, {C, B}, {A, B}]],
    ?assertEqual(ok, barrel_p2p_test_cluster:await_members(Cluster, ?WAIT_MS)),
    ok = barrel_p2p_test_cluster:cut_direct(Cluster, [[A], [B]]),
    ?assertEqual({badrpc, nodedown}, call(Cluster, A, rpc, call, [B, erlang, node, []])),
    ?assertEqual([A, B], call(Cluster, C, fun() -> [erpc:call(Node, erlang, node, []) || Node <- [A, B]] end, [])),
    ?assertMatch(#{endpoint := #{circuits := 0, relayed_bytes := 0}}, call(Cluster, C, barrel_p2p, info, [])).

%% Waits for the path, and finds it in the tool, the metrics, the data of the live page and the findings.
assert_path(Cluster, From, To, Path, Relay) ->
    await(Cluster, From, fun() -> has_path(To, Path) end),
    ?assertMatch({ok, #{path := Path, relay := Relay}}, call(Cluster, From, barrel_p2p_path_stats, summary, [To])),
    Ping = call(Cluster, From, barrel_p2p_admin_commands, run, ["ping", [atom_to_binary(To)], ?WAIT_MS]),
    ?assertMatch({ok, #{path := Path, relay := Relay}}, Ping),
    {ok, Members} = call(Cluster, From, barrel_p2p_admin_commands, run, ["members", [], ?WAIT_MS]),
    ?assertMatch([#{path := Path, relay := Relay}], [Row || #{node := Node} = Row <- Members, Node =:= To]),
    #{links := #{rows := Rows}} = call(Cluster, From, barrel_p2p_page_state, read, []),
    ?assertMatch([#{path := Path, relay := Relay}], [Row || #{name := Name} = Row <- Rows, Name =:= atom_to_binary(To)]),
    #{barrel_p2p_links := Counts} = call(Cluster, From, barrel_p2p_metrics, samples, []),
    ?assertEqual(length([1 || Path =:= relay]), proplists:get_value([relay], Counts)),
    Findings = call(Cluster, From, fun() -> barrel_p2p_doctor_paths:findings(barrel_p2p_doctor_paths:facts()) end, []),
    ?assertEqual([links_relayed || Path =:= relay], [Id || #{id := Id} <- Findings]).

await(Cluster, Node, Condition) ->
    ?assertEqual(ok, barrel_p2p_test_cluster:await(Cluster, Node, Condition, ?WAIT_MS)).

%% After a simultaneous dial a peer can have two links, and each moves by itself.
has_path(Node, Path) ->
    Name = atom_to_binary(Node),
    case lists:usort([Kind || #{name := N, path := Kind} <- barrel_p2p_endpoint:links(), N =:= Name]) of
        [Path] -> true;
        Other -> Other
    end.

%% Starts a process that calls `Node' until it is stopped. It exits if a call fails or the channel ends.
start_caller(Node) ->
    Node = erpc:call(Node, erlang, node, []),
    spawn(fun() -> keep_calling(Node, erlang:monitor(process, {init, Node}), 0) end).

keep_calling(Node, Monitor, Count) ->
    Count = erpc:call(Node, erlang, abs, [Count]),
    receive
        {'DOWN', Monitor, process, _, Reason} -> exit(Reason);
        stop -> exit({calls, Count})
    after 20 -> keep_calling(Node, Monitor, Count + 1)
    end.

stop_caller(Pid) ->
    Monitor = erlang:monitor(process, Pid),
    Pid ! stop,
    receive
        {'DOWN', Monitor, process, Pid, Reason} -> Reason
    end.

%%%===================================================================
%%% TCP
%%%===================================================================

the_tool_and_a_shell_pass_a_forwarded_port(Config) ->
    {Gate, Inner} = ?config(nodes, Config),
    Home = filename:join(?config(priv_dir, Config), "home"),
    ok = filelib:ensure_path(Home),
    {CookieFile, Cookie} = {filename:join(Home, ".erlang.cookie"), maps:get(cookie, ?config(cluster, Config))},
    ok = file:write_file(CookieFile, Cookie),
    Env = [{Name, Home} || Name <- ["HOME", "XDG_RUNTIME_DIR", "TMPDIR"]] ++ [{"RELEASE_COOKIE", false}],
    Via = ["--via", contact(start_forwarder(?config(port, Config)))],
    [assert_shell([token_cluster:tool(), "remsh", atom_to_list(Node) | Via], Env, Node) || Node <- [Gate, Inner]],
    Members = [token_cluster:tool(), "members", "--node", atom_to_list(Inner)],
    assert_output(0, "PATH +RELAY.*gate@\\S+ +up .* direct +- ", test_os:command(Members ++ Via, Env)),
    assert_output(3, "not reached over TCP.*tcp_port", test_os:command(Members ++ ["--via", contact(cluster:free_port())], Env)),
    assert_output(3, "correct its name", test_os:command([token_cluster:tool(), "members", "--node", "typo@nodes.invalid" | Via], Env)),
    assert_output(3, "secret", test_os:command(Members ++ Via, lists:keystore("RELEASE_COOKIE", 1, Env, {"RELEASE_COOKIE", "wrong"}))),
    ok = file:write_file(CookieFile, encodings:encode([Cookie, "\r\n"], {marked, {utf16, little}})),
    assert_output(0, "gate@\\S+ +up", test_os:command(Members ++ Via, Env)),
    ok = file:write_file(CookieFile, encodings:encode(Cookie, {utf16, little})),
    assert_output(3, "erlang.cookie has zero bytes", test_os:command(Members ++ Via, Env)).

a_node_without_udp_joins_through_a_tcp_contact(Config) ->
    {Gate, Inner} = ?config(nodes, Config),
    Contact = contact(?config(port, Config)),
    Outer = start(?config(cluster, Config), outer, [{contact_nodes, Contact}, {contact_retry_ms, 600000}], false),
    Addresses = [Address || Node <- [Gate, Inner], {ok, Address} <- [cluster:call(Node, barrel_p2p_test_node, address, [])]],
    ok = cluster:call(Outer, barrel_p2p_test_node, cut, [{direct, Addresses}]),
    {ok, _} = cluster:call(Outer, application, ensure_all_started, [barrel_p2p]),
    _ = [cluster:await_equal(Node, {barrel_p2p, ready, []}, ok, ?WAIT_MS) || Node <- [Gate, Outer]],
    ?assertEqual([Gate, Inner, Outer], cluster:call(Outer, barrel_p2p, members, [])),
    ?assertEqual([pong, pong], [cluster:ping(Outer, Node) || Node <- [Gate, Inner]]),
    ?assertEqual([true, true], cluster:run(Outer, fun() -> [has_path(Gate, tcp), has_path(Inner, relay)] end)),
    {_, Findings} = cluster:call(Outer, barrel_p2p_admin_commands, run, ["doctor", [], ?WAIT_MS]),
    ?assertEqual([links_relayed, links_over_tcp], [Id || #{id := Id} <- Findings, lists:member(Id, [links_relayed, links_over_tcp, unreachable])]),
    %% a new endpoint does not wait for the next round, and has no cuts of its own
    {ok, Own} = cluster:call(Outer, barrel_p2p_test_node, address, []),
    _ = [ok = cluster:call(Node, barrel_p2p_test_node, cut, [{direct, [Own]}]) || Node <- [Gate, Inner]],
    ok = cluster:call(Outer, barrel_p2p_endpoint, renew, []),
    %% the former members are listed until this process has started the new gossip node
    _ = cluster:call(Outer, sys, get_state, [barrel_p2p_gossip, infinity]),
    cluster:await(Outer, fun() -> has_path(Gate, tcp) =:= true end, ?WAIT_MS),
    _ = cluster:await_equal(Outer, {barrel_p2p, members, []}, [Gate, Inner, Outer], ?WAIT_MS),
    %% on request
    Join = fun(Node, Contacts) -> cluster:call(Node, barrel_p2p, join, [Contacts, #{await => ?WAIT_MS}]) end,
    Closed = contact(cluster:free_port()),
    ?assertEqual({error, cannot_join_self}, Join(Gate, Contact)),
    ?assertMatch({error, {connect, {tcp, _}}}, Join(Outer, Closed)),
    ?assertEqual(ok, Join(Outer, [Closed, Contact])),
    ok = cluster:call(Outer, barrel_p2p, leave, []),
    Text = list_to_binary(Contact),
    ?assertEqual({ok, #{joined => Text}}, cluster:call(Outer, barrel_p2p_admin_commands, run, ["join", [Text], ?WAIT_MS])),
    ?assertEqual([Gate, Inner, Outer], cluster:call(Outer, barrel_p2p, members, [])).

start(Cluster, Name, Env, StartsApp) ->
    cluster:start(Cluster, Name, #{longnames => true, host => "nodes.invalid", start_app => StartsApp, env => [{listen_ip, ?LOOPBACK} | Env]}).

contact(Port) ->
    "tcp:127.0.0.1:" ++ integer_to_list(Port).

assert_output(Code, Pattern, {Actual, Output}) ->
    ?assertEqual({Code, match}, {Actual, re:run(Output, Pattern, [{capture, none}, dotall, unicode])}, Output).

assert_shell(Command, Env, Node) ->
    Dialogue = [{"1> ", "{shell, node()}.\r"}, {"{shell,'" ++ atom_to_list(Node) ++ "'}", "\x07"}, {"--> ", "q\r"}],
    ?assertMatch({0, [], _}, test_os:converse(Command, Env, Dialogue, ?WAIT_MS)).

%% Forwards TCP as `ssh -L' does, until the caller exits. Returns its port.
start_forwarder(Target) ->
    {ok, Listen} = gen_tcp:listen(0, [binary, {ip, ?LOOPBACK}, {nodelay, true}]),
    _ = spawn(fun() -> accept(Listen, Target) end),
    {ok, Port} = inet:port(Listen),
    Port.

accept(Listen, Target) ->
    case gen_tcp:accept(Listen) of
        {ok, Near} ->
            _ = spawn(fun() -> accept(Listen, Target) end),
            {ok, Far} = gen_tcp:connect(?LOOPBACK, Target, [binary, {nodelay, true}]),
            forward(#{Near => Far, Far => Near});
        {error, closed} ->
            ok
    end.

forward(Ends) ->
    receive
        {tcp, Socket, Bytes} -> gen_tcp:send(map_get(Socket, Ends), Bytes) =:= ok andalso forward(Ends);
        _Closed -> ok
    end.
