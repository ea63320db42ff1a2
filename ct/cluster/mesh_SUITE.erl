%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% A full mesh, and the calls that libraries for clusters make: `global', `pg', `net_kernel', Mnesia and epmd. The nodes
%%% join each other; the test does not connect them.
-module(mesh_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, groups/0, init_per_group/2, end_per_group/2, init_per_testcase/2]).
%% Cases
-export([
    members_are_connected_when_they_come_up/1,
    a_global_name_is_registered_once/1,
    a_global_lock_is_held_by_one_node/1,
    global_includes_a_node_whose_address_is_unknown/1,
    a_booting_node_keeps_the_names_of_a_node_whose_address_it_lacks/1,
    a_booting_node_takes_the_address_of_a_node_from_its_peer/1,
    pg_shows_the_members_of_all_nodes/1,
    calls_to_all_nodes_reach_every_member/1,
    servers_discover_each_other_on_nodeup/1,
    a_lost_node_ends_monitors_groups_and_calls/1,
    mnesia_replicates_a_table/1,
    a_channel_that_ends_is_opened_again/1,
    a_hidden_member_is_not_connected/1,
    connected_nodes_become_members/1,
    connected_nodes_that_stay_apart_are_reported/1,
    a_node_that_left_stays_out_until_it_joins/1,
    names_are_free_again_when_a_node_dies/1,
    nodes_that_disagree_on_connect_all_are_reported/1
]).

-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [{group, prevent_overlapping_partitions}, {group, allow_overlapping_partitions}].

%% The first group has the default of OTP 25 and later. Cases share the nodes of their group.
groups() ->
    Names = [
        members_are_connected_when_they_come_up,
        a_global_name_is_registered_once,
        a_global_lock_is_held_by_one_node
    ],
    All = Names ++
        [
            pg_shows_the_members_of_all_nodes,
            calls_to_all_nodes_reach_every_member,
            servers_discover_each_other_on_nodeup,
            a_lost_node_ends_monitors_groups_and_calls,
            mnesia_replicates_a_table,
            a_channel_that_ends_is_opened_again,
            a_hidden_member_is_not_connected,
            connected_nodes_become_members,
            connected_nodes_that_stay_apart_are_reported,
            nodes_that_disagree_on_connect_all_are_reported,
            names_are_free_again_when_a_node_dies
        ],
    Allowing = Names ++
        [
            a_channel_that_ends_is_opened_again,
            global_includes_a_node_whose_address_is_unknown,
            a_booting_node_keeps_the_names_of_a_node_whose_address_it_lacks,
            a_booting_node_takes_the_address_of_a_node_from_its_peer,
            %% in the other group `global' would close channels at the same time as the case
            a_node_that_left_stays_out_until_it_joins,
            names_are_free_again_when_a_node_dies
        ],
    [
        {prevent_overlapping_partitions, [], All},
        {allow_overlapping_partitions, [], Allowing}
    ].

init_per_group(Group, Config) ->
    Cluster = cluster:new(Config),
    Opts = #{
        start_app => true,
        env => settings(),
        kernel => [{connect_all, true}, {prevent_overlapping_partitions, Group =:= prevent_overlapping_partitions}]
    },
    [A | Others] = Nodes = cluster:parallel([fun() -> cluster:start(Cluster, Name, Opts) end || Name <- [a, b, c]]),
    [ok = cluster:call(Node, barrel_p2p, join, [A, #{await => ?WAIT_MS}]) || Node <- Others],
    [{cluster, Cluster}, {nodes, Nodes}, {opts, Opts} | Config].

end_per_group(_Group, _Config) ->
    ok.

init_per_testcase(_Case, Config) ->
    await_mesh(?config(nodes, Config)),
    Config.

%%%===================================================================
%%% Cases
%%%===================================================================

members_are_connected_when_they_come_up(Config) ->
    Nodes = ?config(nodes, Config),
    %% `global' may connect two nodes before the gossip has introduced them
    [cluster:await_equal(Node, {barrel_p2p, members, []}, Nodes, ?WAIT_MS) || Node <- Nodes],
    %% idle channels stay
    [ok = cluster:call(Node, barrel_p2p_dist_gc, sweep_now, []) || Node <- Nodes ++ Nodes],
    await_mesh(Nodes).

a_global_name_is_registered_once(Config) ->
    [A, B, _] = Nodes = ?config(nodes, Config),
    [ok = cluster:call(Node, global, sync, []) || Node <- Nodes],
    [First, Second] = [process_on(Node) || Node <- [A, B]],
    ?assertEqual(yes, cluster:call(A, global, register_name, [name, First])),
    ?assertEqual([First], whereis_everywhere(name, Nodes)),
    ?assertEqual(no, cluster:call(B, global, register_name, [name, Second])),
    ?assertEqual(yes, cluster:call(B, global, re_register_name, [name, Second])),
    ?assertEqual([Second], whereis_everywhere(name, Nodes)),
    _ = cluster:call(A, global, unregister_name, [name]),
    ?assertEqual([undefined], whereis_everywhere(name, Nodes)).

%% Of two dials at once, OTP keeps that of the greater name. So one new name is below B's, and one above.
global_includes_a_node_whose_address_is_unknown(Config) ->
    [A, B, _] = Nodes = ?config(nodes, Config),
    Opts = ?config(opts, Config),
    Connect = fun(Name) ->
        New = cluster:start(?config(cluster, Config), Name, Opts#{start_app := false}),
        true = cluster:call(New, net_kernel, connect_node, [A]),
        await_mesh([New | Nodes]),
        ok = cluster:call(New, global, sync, []),
        Pid = process_on(B),
        ?assertEqual(yes, cluster:call(B, global, register_name, [Name, Pid])),
        cluster:await_equal(New, {global, whereis_name, [Name]}, Pid, ?WAIT_MS),
        cluster:stop(New, init_stop),
        await_mesh(Nodes)
    end,
    ok = cluster:call(B, application, set_env, [barrel_p2p, discovery_backends, []]),
    try
        lists:foreach(Connect, [added, later])
    after
        cluster:call(B, application, unset_env, [barrel_p2p, discovery_backends])
    end.

%% The new node gets the name from A, which lacks the address too. Its monitor of the process would fire if
%% the dial failed.
a_booting_node_keeps_the_names_of_a_node_whose_address_it_lacks(Config) ->
    [A, B, _] = Nodes = ?config(nodes, Config),
    Pid = process_on(B),
    yes = cluster:call(B, global, register_name, [before_the_boot, Pid]),
    {ok, Record} = cluster:call(A, barrel_p2p_directory, lookup, [B]),
    with_booting_node(booting, B, Config, fun(New) ->
        ok = cluster:call(A, barrel_p2p_directory, put, [B, Record#{addresses := []}]),
        true = cluster:call(A, net_kernel, connect_node, [New]),
        IsWaiting = fun() -> is_pid(barrel_p2p_endpoint_table:lookup({awaits_record, B})) end,
        true = cluster:await(New, IsWaiting, ?WAIT_MS),
        ok = cluster:call(A, barrel_p2p_directory, put, [B, Record]),
        ?assertEqual(Pid, cluster:call(New, global, whereis_name, [before_the_boot])),
        {ok, _} = cluster:call(New, application, ensure_all_started, [barrel_p2p]),
        ok = cluster:call(A, barrel_p2p, join, [New, #{await => ?WAIT_MS}]),
        await_mesh([New | Nodes]),
        ?assertEqual(Pid, cluster:call(New, global, whereis_name, [before_the_boot]))
    end).

%% The new node has no gossip that could bring a record.
a_booting_node_takes_the_address_of_a_node_from_its_peer(Config) ->
    [A, B, _] = Nodes = ?config(nodes, Config),
    with_booting_node(asking, B, Config, fun(New) ->
        true = cluster:call(A, net_kernel, connect_node, [New]),
        await_mesh([New | Nodes])
    end).

%% Neither the new node nor `Peer' can discover the other.
with_booting_node(Name, Peer, Config, Test) ->
    #{kernel := Kernel} = Opts = ?config(opts, Config),
    Booting = Opts#{start_app := false, kernel := [{net_setuptime, 120} | Kernel]},
    New = cluster:start(?config(cluster, Config), Name, Booting),
    [ok = cluster:call(Node, application, set_env, [barrel_p2p, discovery_backends, []]) || Node <- [Peer, New]],
    try
        Test(New)
    after
        cluster:call(Peer, application, unset_env, [barrel_p2p, discovery_backends]),
        cluster:stop(New, init_stop)
    end.

a_global_lock_is_held_by_one_node(Config) ->
    [A, B, C] = Nodes = ?config(nodes, Config),
    %% a lock ends with the process that has set it
    Holder = cluster:run(A, fun() ->
        Caller = self(),
        Pid = spawn(fun() ->
            true = global:set_lock({resource, self()}, Nodes, 0),
            Caller ! {self(), locked},
            receive
                unlock -> ok
            end
        end),
        receive
            {Pid, locked} -> Pid
        end
    end),
    ?assertEqual(false, cluster:call(B, global, set_lock, [{resource, other}, Nodes, 0])),
    ?assertEqual(aborted, cluster:call(C, global, trans, [{resource, third}, fun erlang:node/0, Nodes, 0])),
    _ = cluster:call(B, erlang, send, [Holder, unlock]),
    ?assertEqual(C, cluster:call(C, global, trans, [{resource, third}, fun erlang:node/0, Nodes, infinity])).

pg_shows_the_members_of_all_nodes(Config) ->
    Nodes = ?config(nodes, Config),
    [{ok, _} = cluster:call(Node, pg, start, [scope]) || Node <- Nodes],
    Pids = [process_on(Node) || Node <- Nodes],
    [ok = cluster:call(Node, pg, join, [scope, group, Pid]) || {Node, Pid} <- lists:zip(Nodes, Pids)],
    [
        true = cluster:await(Node, fun() -> lists:sort(pg:get_members(scope, group)) =:= lists:sort(Pids) end, ?WAIT_MS)
     || Node <- Nodes
    ].

%% Phoenix.PubSub sends to the members of a `pg' group, or to a name on a node. Horde asks with `erpc' whether a process lives.
calls_to_all_nodes_reach_every_member(Config) ->
    [A | _] = Nodes = ?config(nodes, Config),
    Servers = start_servers(calls, Nodes),
    await_servers(calls, Servers),
    ok = cluster:run(A, fun() ->
        ?assertEqual(Nodes, lists:sort(nodes([visible, this]))),
        {Results, []} = rpc:multicall(erlang, node, []),
        ?assertEqual(Nodes, lists:sort(Results)),
        {Replies, []} = gen_server:multi_call(calls, servers),
        ?assertEqual([{Node, Servers} || Node <- Nodes], lists:sort(Replies)),
        [?assert(erpc:call(node(Pid), erlang, is_process_alive, [Pid])) || Pid <- Servers],
        [ok = erlang:send(To, {ping, self()}, [noconnect]) || To <- mesh_server:group(calls) ++ [{calls, Node} || Node <- Nodes]],
        [
            receive
                {pong, Pid} -> ok
            after ?WAIT_MS -> error({no_pong, Pid})
            end
         || Pid <- Servers ++ Servers
        ],
        ok
    end).

%% syn sends one message on `nodeup' and never repeats it.
servers_discover_each_other_on_nodeup(Config) ->
    {New, Servers} = add_node_with_server(nodeup, Config),
    %% The channel is opened again, and each end must see `DOWN' before the next `nodeup'.
    [A | _] = Nodes = ?config(nodes, Config),
    ok = cluster:forget_events(New),
    true = cluster:call(A, erlang, disconnect_node, [New]),
    ok = cluster:await_nodeup(New, A, ?WAIT_MS),
    await_mesh([New | Nodes]),
    await_servers(nodeup, Servers),
    cluster:stop(New, init_stop).

a_lost_node_ends_monitors_groups_and_calls(Config) ->
    [A | _] = ?config(nodes, Config),
    {Lost, Servers} = add_node_with_server(lost, Config),
    ok = cluster:kill(Lost),
    await_servers(lost, [Pid || Pid <- Servers, node(Pid) =/= Lost]),
    ok = cluster:run(A, fun() ->
        ?assertError({erpc, noconnection}, erpc:call(Lost, erlang, node, [])),
        ?assertMatch({[{A, _}], [Lost]}, gen_server:multi_call([A, Lost], lost, servers)),
        %% as libcluster calls them by default
        ?assertEqual([false, false], [net_kernel:connect_node(Lost), erlang:disconnect_node(Lost)])
    end).

mnesia_replicates_a_table(Config) ->
    [A, B, _] = ?config(nodes, Config),
    #{dir := Dir} = ?config(cluster, Config),
    Databases = [A, B],
    [ok = cluster:call(Node, application, set_env, [mnesia, dir, filename:join(Dir, atom_to_list(Node) ++ ".mnesia")]) || Node <- Databases],
    ok = cluster:call(A, mnesia, create_schema, [Databases]),
    [ok = cluster:call(Node, mnesia, start, []) || Node <- Databases],
    {atomic, ok} = cluster:call(A, mnesia, create_table, [table, [{disc_copies, Databases}]]),
    [ok = cluster:call(Node, mnesia, wait_for_tables, [[table], ?WAIT_MS]) || Node <- Databases],
    Write = fun() -> mnesia:write({table, key, value}) end,
    %% waits until the other node has it, too
    {atomic, ok} = cluster:call(A, mnesia, sync_transaction, [Write]),
    ?assertEqual([{table, key, value}], cluster:call(B, mnesia, dirty_read, [table, key])),
    ?assertEqual(Databases, lists:sort(cluster:call(B, mnesia, system_info, [running_db_nodes]))),
    [stopped = cluster:call(Node, mnesia, stop, []) || Node <- Databases].

a_channel_that_ends_is_opened_again(Config) ->
    [A, B, _] = Nodes = ?config(nodes, Config),
    [ok = cluster:forget_events(Node) || Node <- Nodes],
    true = cluster:call(A, erlang, disconnect_node, [B]),
    _ = cluster:await_nodedown(B, A, ?WAIT_MS),
    ok = cluster:await_nodeup(B, A, ?WAIT_MS),
    await_mesh(Nodes).

a_hidden_member_is_not_connected(Config) ->
    [A | _] = Nodes = ?config(nodes, Config),
    %% its name sorts after theirs, so they would connect to it immediately
    Hidden = cluster:start(?config(cluster, Config), h, (?config(opts, Config))#{hidden => true}),
    ok = cluster:call(Hidden, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    Known = lists:sort([Hidden | Nodes]),
    [true = cluster:await(Node, fun() -> lists:sort(barrel_p2p:members()) =:= Known end, ?WAIT_MS) || Node <- Known],
    %% once a later member is connected, the hidden one has been handled too
    Visible = cluster:start(?config(cluster, Config), v, ?config(opts, Config)),
    ok = cluster:call(Visible, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    await_mesh([Visible | Nodes]),
    [?assertNot(lists:member(Hidden, cluster:call(Node, erlang, nodes, [connected]))) || Node <- Nodes],
    cluster:stop(Visible, init_stop),
    cluster:stop(Hidden, init_stop).

connected_nodes_become_members(Config) ->
    [A | _] = Nodes = ?config(nodes, Config),
    {Cluster, Opts} = {?config(cluster, Config), ?config(opts, Config)},
    First = cluster:start(Cluster, p, Opts),
    %% its application starts after the connection
    Late = cluster:start(Cluster, q, Opts#{start_app := false}),
    [pong = cluster:ping(Node, A) || Node <- [First, Late]],
    {ok, _} = cluster:call(Late, application, ensure_all_started, [barrel_p2p]),
    All = lists:sort([First, Late | Nodes]),
    [true = cluster:await(Node, fun() -> barrel_p2p:members() =:= All end, ?WAIT_MS) || Node <- All],
    await_mesh(All),
    %% as libcluster calls it
    ?assertEqual([true, true], [cluster:call(A, barrel_p2p, F, [First]) || F <- [connect_node, disconnect_node]]),
    ok = cluster:kill(Late),
    true = cluster:await(A, fun() -> not lists:member(Late, barrel_p2p:members()) end, ?WAIT_MS),
    ?assertEqual([false, true], [cluster:call(A, barrel_p2p, F, [Late]) || F <- [connect_node, disconnect_node]]),
    ?assertEqual({error, not_found}, cluster:call(A, barrel_p2p, forget, [Late])),
    cluster:stop(First, init_stop).

connected_nodes_that_stay_apart_are_reported(Config) ->
    [A, B] = [cluster:start(?config(cluster, Config), Name, #{start_app => Name =:= apart}) || Name <- [apart, shell]],
    Findings = fun() -> [Nodes || #{id := connected_not_joined, details := #{nodes := Nodes}} <- mesh_findings(A)] end,
    pong = cluster:ping(A, B),
    ?assertEqual([], Findings()),
    {ok, _} = cluster:call(B, application, ensure_all_started, [barrel_p2p]),
    _ = [cluster:await_log(Node, cluster:has_text(["are not members", "join_connected"]), ?WAIT_MS) || Node <- [A, B]],
    ?assertEqual([[B]], Findings()),
    ok = cluster:call(A, application, set_env, [barrel_p2p, join_connected, false]),
    ?assertEqual([], Findings()),
    _ = [cluster:stop(Node, init_stop) || Node <- [A, B]].

mesh_findings(Node) ->
    cluster:run(Node, fun() -> barrel_p2p_doctor_mesh:findings(barrel_p2p_doctor_mesh:facts()) end).

a_node_that_left_stays_out_until_it_joins(Config) ->
    [A, B, C] = Nodes = ?config(nodes, Config),
    ok = cluster:call(C, barrel_p2p, leave, []),
    [true = cluster:await(Node, fun() -> lists:sort(barrel_p2p:members()) =:= [A, B] end, ?WAIT_MS) || Node <- [A, B]],
    %% also after it is connected again
    [ok = cluster:forget_events(Node) || Node <- Nodes],
    [true = cluster:call(C, erlang, disconnect_node, [Node]) || Node <- [A, B]],
    [cluster:await_nodedown(Node, C, ?WAIT_MS) || Node <- [A, B]],
    pong = cluster:ping(A, C),
    ?assertEqual({error, left}, cluster:call(C, barrel_p2p_gossip, join_connected, [A])),
    ?assertEqual([C], cluster:call(C, barrel_p2p, members, [])),
    ok = cluster:call(C, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    await_mesh(Nodes).

nodes_that_disagree_on_connect_all_are_reported(Config) ->
    [A | _] = ?config(nodes, Config),
    Other = cluster:start(?config(cluster, Config), o, #{start_app => true, env => settings()}),
    ok = cluster:call(Other, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    true = cluster:await(A, {barrel_p2p_directory, is_member, [Other]}, ?WAIT_MS),
    Found = [
        Node
     || Node <- [A, Other],
        #{id := connect_all_differs} <- cluster:call(Node, barrel_p2p_doctor_mesh, findings, [cluster:call(Node, barrel_p2p_doctor_mesh, facts, [])])
    ],
    ?assertEqual([A, Other], Found),
    cluster:stop(Other, init_stop).

names_are_free_again_when_a_node_dies(Config) ->
    [A, B, C] = Nodes = ?config(nodes, Config),
    yes = cluster:call(C, global, register_name, [held_by_c, process_on(C)]),
    ok = cluster:kill(C),
    [true = cluster:await(Node, fun() -> global:whereis_name(held_by_c) =:= undefined end, ?WAIT_MS) || Node <- [A, B]],
    await_mesh([A, B]),
    %% it finds the others by itself, and they connect
    C = cluster:restart(?config(cluster, Config), C),
    await_mesh(Nodes),
    [ok = cluster:call(Node, global, sync, []) || Node <- Nodes],
    ?assertEqual(yes, cluster:call(C, global, register_name, [held_by_c, process_on(C)])),
    ?assertMatch([_], whereis_everywhere(held_by_c, Nodes)).

%%%===================================================================
%%% Internal
%%%===================================================================

settings() ->
    [{listen_ip, {127, 0, 0, 1}}, {probe_period_ms, 500}, {shuffle_period, 500}].

%% Waits until each node is connected to exactly the others.
await_mesh(Nodes) ->
    [
        begin
            Others = lists:sort(Nodes -- [Node]),
            true = cluster:await(Node, fun() -> lists:sort(nodes()) =:= Others end, ?WAIT_MS)
        end
     || Node <- Nodes
    ],
    ok.

start_servers(Name, Nodes) ->
    lists:sort([cluster:call(Node, mesh_server, start, [Name]) || Node <- Nodes]).

%% The new node and all servers have this name. The servers run before the node joins.
add_node_with_server(Name, Config) ->
    [A | _] = Nodes = ?config(nodes, Config),
    New = cluster:start(?config(cluster, Config), Name, ?config(opts, Config)),
    Servers = start_servers(Name, [New | Nodes]),
    ok = cluster:call(New, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    await_servers(Name, Servers),
    {New, Servers}.

await_servers(Name, Servers) ->
    IsComplete = fun() -> gen_server:call(Name, servers) =:= Servers andalso mesh_server:group(Name) =:= Servers end,
    [true = cluster:await(node(Pid), IsComplete, ?WAIT_MS) || Pid <- Servers],
    ok.

whereis_everywhere(Name, Nodes) ->
    lists:usort([cluster:call(Node, global, whereis_name, [Name]) || Node <- Nodes]).

process_on(Node) ->
    cluster:run(Node, fun() ->
        spawn(fun() ->
            receive
                never -> ok
            end
        end)
    end).
