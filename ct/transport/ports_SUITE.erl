%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which UDP port and which address a node binds, and where a client dials it.
-module(ports_SUITE).
-tier(slow).

%% It binds 127.0.0.2.
-linux_only([the_interface_of_the_kernel_parameter_is_used]).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, suite/0]).
%% Cases
-export([
    auto_takes_the_well_known_port_when_it_is_free/1,
    a_configured_port_is_used/1,
    a_client_takes_its_host_for_this_machine_only_beside_a_node_of_that_host/1,
    a_taken_port_stops_the_boot_and_is_named/1,
    ports_stay_in_the_range_of_the_kernel_parameters/1,
    the_port_of_erl_epmd_is_reported_as_ignored/1,
    the_interface_of_the_kernel_parameter_is_used/1,
    a_restarted_node_finds_a_contact_that_moved_before_its_stop/1,
    a_restarted_node_discovers_a_contact_that_moved_after_its_stop/1,
    ipv6_only_nodes_connect/1
]).

suite() ->
    [{timetrap, {minutes, 2}}].

all() ->
    [
        auto_takes_the_well_known_port_when_it_is_free,
        a_configured_port_is_used,
        a_client_takes_its_host_for_this_machine_only_beside_a_node_of_that_host,
        a_taken_port_stops_the_boot_and_is_named,
        ports_stay_in_the_range_of_the_kernel_parameters,
        the_port_of_erl_epmd_is_reported_as_ignored,
        the_interface_of_the_kernel_parameter_is_used,
        a_restarted_node_finds_a_contact_that_moved_before_its_stop,
        a_restarted_node_discovers_a_contact_that_moved_after_its_stop,
        ipv6_only_nodes_connect
    ].

%%%===================================================================
%%% Cases
%%%===================================================================

%% Uses a network namespace if possible: outside of one, another program may bind or release the port at any time.
auto_takes_the_well_known_port_when_it_is_free(Config) ->
    C = ?config(cluster, Config),
    case netns:create(Config, [machine]) of
        {ok, #{machine := Ns}} ->
            [First, _] = two_on_auto(C, #{namespace => Ns}),
            ?assertEqual(9100, First);
        {error, Why} ->
            ct:comment("the first port is not looked at: " ++ Why),
            two_on_auto(C, #{})
    end.

two_on_auto(C, Opts) ->
    [A, B] = [cluster:start(C, Name, Opts#{env => [{listen_port, auto}]}) || Name <- [a, b]],
    Ports = [port_of(N) || N <- [A, B]],
    ?assertEqual(2, length(lists:usort(Ports))),
    ok = cluster:connect(A, B),
    Ports.

%% Without discovery only the saved record has the new port.
a_restarted_node_finds_a_contact_that_moved_before_its_stop(Config) ->
    {Restart, A, B} = start_joined(Config, [{discovery_backends, [barrel_p2p_discovery_static]}]),
    ok = cluster:stop(A, init_stop),
    A = Restart(a),
    await_members([A, B]),
    ok = cluster:stop(B, init_stop),
    B = Restart(b),
    await_members([A, B]).

%% The contact keeps its key but loses its stores, so it does not look for the other node.
a_restarted_node_discovers_a_contact_that_moved_after_its_stop(Config) ->
    {Restart, A, B} = start_joined(Config, []),
    _ = [ok = cluster:stop(Node, init_stop) || Node <- [B, A]],
    ok = file:del_dir_r(filename:join([cluster:dir(?config(cluster, Config)), "data", A, "maps"])),
    [A, B] = [Restart(Name) || Name <- [a, b]],
    await_members([A, B]).

%% Returns a function that starts a node on a new port, and two members.
start_joined(Config, Env) ->
    Ports = cluster:free_ports(4),
    Used = atomics:new(1, []),
    Start = fun(Name) ->
        Port = lists:nth(atomics:add_get(Used, 1, 1), Ports),
        cluster:start(?config(cluster, Config), Name, #{longnames => true, start_app => true, env => [{listen_port, Port} | Env]})
    end,
    [A, B] = [Start(Name) || Name <- [a, b]],
    ok = cluster:call(B, barrel_p2p, join, [{A, {"127.0.0.1", hd(Ports)}}, #{await => 30000}]),
    await_members([A, B]),
    {Start, A, B}.

%% Compares only the number, because a name in the condition would create its atom on the node.
await_members(Nodes) ->
    Count = length(Nodes),
    _ = [cluster:await(Node, fun() -> length(barrel_p2p:members()) =:= Count end, 30000) || Node <- Nodes],
    ok.

a_configured_port_is_used(Config) ->
    C = ?config(cluster, Config),
    [P1, P2] = cluster:free_ports(2),
    A = cluster:start(C, a, #{env => [{listen_port, P1}]}),
    B = cluster:start(C, b, #{env => [], args => ["-barrel_p2p_dist_port", integer_to_list(P2)]}),
    ?assertEqual([P1, P2], [port_of(N) || N <- [A, B]]),
    ok = cluster:connect(A, B).

a_taken_port_stops_the_boot_and_is_named(Config) ->
    C = ?config(cluster, Config),
    Port = cluster:free_port(),
    {ok, Socket} = gen_udp:open(Port),
    {Status, Output} = cluster:boot_fails(C, a, #{env => [{listen_port, Port}]}),
    ok = gen_udp:close(Socket),
    ?assertEqual(1, Status),
    assert_contains(Output, integer_to_list(Port)),
    %% the node boots once the port is free
    A = cluster:start(C, a, #{env => [{listen_port, Port}]}),
    ?assertEqual(Port, port_of(A)).

%% The start script of a Mix release gives its client the host of the target.
a_client_takes_its_host_for_this_machine_only_beside_a_node_of_that_host(Config) ->
    C = ?config(cluster, Config),
    Host = #{longnames => true, host => "web1.invalid"},
    Client = cluster:start(C, remote, Host#{listen => false, hidden => true}),
    %% the first dial opens the endpoint of a client
    pang = cluster:call(Client, net_adm, ping, ['absent@127.0.0.1']),
    Resolve = fun() -> barrel_p2p_discovery:resolve('a@web1.invalid', 2000) end,
    Static = [{barrel_p2p_discovery_static, #{nodes => [{'a@web1.invalid', {"web1.invalid", 9100}}]}}],
    ok = cluster:call(Client, application, set_env, [barrel_p2p, discovery_backends, Static]),
    ?assertMatch({error, {no_address, _}}, cluster:run(Client, Resolve)),
    ok = cluster:call(Client, application, unset_env, [barrel_p2p, discovery_backends]),
    ?assertEqual(pong, cluster:call(Client, net_adm, ping, [cluster:start(C, a, Host)])).

ports_stay_in_the_range_of_the_kernel_parameters(Config) ->
    C = ?config(cluster, Config),
    [Min, _] = cluster:free_ports(2),
    Opts = #{
        env => [{listen_port, auto}],
        kernel => [{inet_dist_listen_min, Min}, {inet_dist_listen_max, Min + 1}]
    },
    [A, B] = [cluster:start(C, Name, Opts) || Name <- [a, b]],
    ?assertEqual([Min, Min + 1], lists:sort([port_of(N) || N <- [A, B]])),
    ok = cluster:connect(A, B),
    {1, Output} = cluster:boot_fails(C, x, Opts),
    assert_contains(Output, integer_to_list(Min + 1)).

the_port_of_erl_epmd_is_reported_as_ignored(Config) ->
    [Port, Ignored] = cluster:free_ports(2),
    A = cluster:start(?config(cluster, Config), a, #{
        start_app => true,
        args => ["-erl_epmd_port", integer_to_list(Ignored)],
        env => [{listen_port, auto}],
        kernel => [{inet_dist_listen_min, Port}]
    }),
    ?assertEqual(Port, port_of(A)),
    _ = cluster:await_log(A, cluster:has_text(["ERL_DIST_PORT", "listen_port"]), 30000),
    ok.

the_interface_of_the_kernel_parameter_is_used(Config) ->
    C = ?config(cluster, Config),
    Opts = #{kernel => [{inet_dist_use_interface, {127, 0, 0, 1}}]},
    [A, B] = [cluster:start(C, Name, Opts) || Name <- [a, b]],
    Port = port_of(A),
    ?assertMatch(#{address := {{127, 0, 0, 1}, Port}}, cluster:call(A, barrel_p2p_endpoint, info, [])),
    %% another address of this machine is free
    {ok, Socket} = gen_udp:open(Port, [{ip, {127, 0, 0, 2}}]),
    ok = gen_udp:close(Socket),
    ?assertEqual({error, eaddrinuse}, gen_udp:open(Port, [{ip, {127, 0, 0, 1}}])),
    ok = cluster:connect(A, B),
    ok = cluster:connect(B, A).

ipv6_only_nodes_connect(Config) ->
    case gen_udp:open(0, [inet6, {ip, {0, 0, 0, 0, 0, 0, 0, 1}}]) of
        {error, Reason} ->
            {skip, io_lib:format("needs IPv6: ~p", [Reason])};
        {ok, Socket} ->
            ok = gen_udp:close(Socket),
            C = ?config(cluster, Config),
            Opts = #{env => [{listen_ip, {0, 0, 0, 0, 0, 0, 0, 1}}]},
            [A, B] = [cluster:start(C, Name, Opts) || Name <- [a, b]],
            Port = port_of(B),
            ok = cluster:connect(A, B),
            ?assertMatch([#{address := {{0, 0, 0, 0, 0, 0, 0, 1}, Port}}], cluster:call(A, barrel_p2p_endpoint, links, [])),
            %% the host part is an IPv6 address, and discovery is static
            D = cluster:start(C, d, #{
                longnames => true,
                host => "::1",
                env => [{listen_ip, {0, 0, 0, 0, 0, 0, 0, 1}}, {discovery_backends, [barrel_p2p_discovery_static]}]
            }),
            ?assertEqual('d@::1', D),
            E = cluster:start(C, e, #{
                longnames => true,
                host => "::1",
                env => [
                    {listen_ip, {0, 0, 0, 0, 0, 0, 0, 1}},
                    {discovery_backends, [{barrel_p2p_discovery_static, #{nodes => [{D, {"::1", port_of(D)}}]}}]}
                ]
            }),
            ok = cluster:connect(E, D),
            ?assertEqual(D, cluster:call(E, erpc, call, [D, erlang, node, []]))
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

port_of(Node) ->
    {ok, Port} = cluster:call(Node, barrel_p2p_dist, listen_port, []),
    Port.

assert_contains(Text, Part) ->
    ?assert(string:find(Text, Part) =/= nomatch, {missing, Part, in, Text}).
