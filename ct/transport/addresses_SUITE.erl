%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The address of a node is missing at boot, or disappears while the node runs. The second case adds and removes
%%% addresses in a network namespace and needs root.
-module(addresses_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    a_missing_address_stops_the_boot/1,
    a_removed_address_ends_its_links_until_it_returns/1
]).

-define(WAIT_MS, 20000).
-define(SHORT_IDLE, [{idle_timeout_ms, 4000}, {keep_alive_ms, 500}]).

suite() ->
    [{timetrap, {minutes, 2}}].

all() ->
    [
        a_missing_address_stops_the_boot,
        a_removed_address_ends_its_links_until_it_returns
    ].

init_per_testcase(a_removed_address_ends_its_links_until_it_returns, Config) ->
    case network(Config) of
        {ok, Network} -> [{network, Network} | Config];
        {error, Why} -> {skip, Why}
    end;
init_per_testcase(_Case, Config) ->
    Config.

%%%===================================================================
%%% Cases
%%%===================================================================

%% The address is reserved for documentation, so no machine has it.
a_missing_address_stops_the_boot(Config) ->
    {Status, Output} = cluster:boot_fails(?config(cluster, Config), a, #{env => [{listen_ip, "203.0.113.1"}]}),
    ?assertNotEqual({0, Output}, {Status, Output}),
    [
        ?assert(string:find(Output, Part) =/= nomatch, {Output, lacks, Part})
     || Part <- ["cannot bind UDP", "203.0.113.1", "assign requested address", "listen_ip"]
    ].

%% B is bound to an address that is removed, C to all addresses. A, whose address stays, reaches both at the addresses
%% that are removed.
a_removed_address_ends_its_links_until_it_returns(Config) ->
    Network = ?config(network, Config),
    [A, B, C] = [start_node(Config, Name, Number, Ip) || {Name, Number, Ip} <- [{a, 1, bound}, {b, 2, bound}, {c, 3, any}]],
    Contacts = [{Node, {address(Network, Number), port(Node)}} || {Node, Number} <- [{A, 1}, {B, 2}, {C, 3}]],
    [ok = cluster:call(Node, application, set_env, [barrel_p2p, contact_nodes, Contacts]) || Node <- [A, B, C]],
    [ok = cluster:connect(A, Node) || Node <- [B, C]],
    Ports = [port(Node) || Node <- [A, B, C]],
    Calls = [{Node, call_in_flight(A, Node)} || Node <- [B, C]],
    [remove_address(Network, Number) || Number <- [2, 3]],
    %% both sides of both links
    [
        ?assertEqual({On, Of, connection_closed}, {On, Of, cluster:await_nodedown(On, Of, ?WAIT_MS)})
     || Node <- [B, C], {On, Of} <- [{A, Node}, {Node, A}]
    ],
    [?assertEqual({erpc, noconnection}, call_result(A, Call)) || {_, Call} <- Calls],
    %% in parallel, because each ping waits for a timeout
    Pings = [fun() -> cluster:ping(From, To) end || {From, To} <- [{A, B}, {A, C}, {B, A}]],
    ?assertEqual([pang, pang, pang], cluster:parallel(Pings)),
    %% a node that is bound to all addresses dials from another one
    ?assertEqual(pong, cluster:ping(C, A)),
    ok = cluster:await_rpc_hello(A, C),
    true = cluster:call(C, erlang, disconnect_node, [A]),
    connection_closed = cluster:await_nodedown(A, C, ?WAIT_MS),
    %% the same ports work when the addresses return
    [add_address(Network, Number) || Number <- [2, 3]],
    ?assertEqual([pong, pong], [cluster:ping(A, Node) || Node <- [B, C]]),
    ?assertEqual(Ports, [port(Node) || Node <- [A, B, C]]),
    ?assertEqual([B, C], [cluster:call(A, erpc, call, [Node, erlang, node, []]) || Node <- [B, C]]).

%%%===================================================================
%%% Nodes
%%%===================================================================

%% net_setuptime limits the wait for an unanswered attempt, and is long enough for a successful one on a loaded
%% machine.
start_node(Config, Name, Number, Ip) ->
    #{ns := Ns} = Network = ?config(network, Config),
    Cluster = ?config(cluster, Config),
    Address = address(Network, Number),
    cluster:start(Cluster, Name, #{
        namespace => Ns,
        longnames => true,
        host => Address,
        kernel => [{net_setuptime, 4}],
        env => [{discovery_backends, [barrel_p2p_discovery_static]} | ?SHORT_IDLE] ++
            [{listen_ip, Address} || Ip =:= bound]
    }).

port(Node) ->
    {ok, Port} = cluster:call(Node, barrel_p2p_dist, listen_port, []),
    Port.

%% Starts a call that never returns, in a separate process.
call_in_flight(From, To) ->
    cluster:run(From, fun() ->
        spawn(fun() ->
            Answer =
                try
                    erpc:call(To, timer, sleep, [infinity])
                catch
                    error:Reason -> Reason
                end,
            receive
                {answer, Caller} -> Caller ! {self(), Answer}
            end
        end)
    end).

call_result(On, Pid) ->
    cluster:run(On, fun() ->
        Pid ! {answer, self()},
        receive
            {Pid, Answer} -> Answer
        end
    end).

%%%===================================================================
%%% The network
%%%===================================================================

network(Config) ->
    case netns:create(Config, [machine]) of
        {ok, #{machine := Ns}} ->
            Network = #{ns => Ns, prefix => "10.92.7."},
            [add_address(Network, Number) || Number <- [1, 2, 3]],
            {ok, Network};
        {error, _} = Error ->
            Error
    end.

address(#{prefix := Prefix}, Number) ->
    Prefix ++ integer_to_list(Number).

add_address(Network, Number) ->
    change("add", Network, Number).

remove_address(Network, Number) ->
    change("del", Network, Number).

change(What, #{ns := Ns} = Network, Number) ->
    "" = test_os:command(["ip", "-n", Ns, "addr", What, address(Network, Number) ++ "/32", "dev", "lo"]).
