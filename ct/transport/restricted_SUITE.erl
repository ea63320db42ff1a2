%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Nodes whose container or service manager refuses threads or netlink sockets. `restrict.c' imposes the restrictions.
%%% Also a node whose VM lacks the driver interface.
-module(restricted_SUITE).
-tier(slow).

%% The cases preload or edit a library.
-linux_only(all).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, suite/0, init_per_suite/1, end_per_suite/1]).
%% Cases
-export([
    a_node_reports_the_small_buffers_of_an_ordinary_kernel/1,
    links_open_and_carry_bulk_without_a_new_thread/1,
    the_gossip_and_the_endpoint_return_when_threads_are_available_again/1,
    a_started_application_accepts_joins/1,
    addresses_are_announced_without_netlink/1,
    without_the_driver_the_process_controller_serves/1
]).

-define(WAIT_MS, 30000).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        a_node_reports_the_small_buffers_of_an_ordinary_kernel,
        links_open_and_carry_bulk_without_a_new_thread,
        the_gossip_and_the_endpoint_return_when_threads_are_available_again,
        a_started_application_accepts_joins,
        addresses_are_announced_without_netlink,
        without_the_driver_the_process_controller_serves
    ].

init_per_suite(Config) ->
    Library = filename:join(?config(priv_dir, Config), "restrict.so"),
    Source = filename:join(?config(data_dir, Config), "restrict.c"),
    _ = test_os:command(["cc", "-shared", "-fPIC", "-o", Library, Source, "-ldl"]),
    [{preload, Library} | Config].

end_per_suite(_Config) ->
    ok.

%% The nodes of the network suites get these buffers, also beside another preloaded library.
a_node_reports_the_small_buffers_of_an_ordinary_kernel(Config) ->
    Options = #{os_env => [{"LD_PRELOAD", ?config(preload, Config)}]},
    Node = cluster:start(?config(cluster, Config), a, Options),
    #{small_buffer := Bytes} = cluster:call(Node, barrel_p2p_endpoint, info, []),
    ?assert(is_integer(Bytes) andalso Bytes =< 212992).

%%%===================================================================
%%% Cases
%%%===================================================================

links_open_and_carry_bulk_without_a_new_thread(Config) ->
    [A, B, C] = start(Config, [{a, restricted(Config, [])}, {b, #{}}, {c, #{}}]),
    ok = restrict(Config, "no_threads"),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    ok = cluster:call(A, barrel_p2p, join, [C, #{await => ?WAIT_MS}]),
    ?assertEqual([pong, pong], [cluster:ping(B, A), cluster:ping(A, C)]),
    Piece = rand:bytes(3000000),
    Echo = fun(Peer) -> Piece = erpc:call(Peer, erlang, hd, [[Piece]]) end,
    Senders = cluster:run(A, fun() -> [spawn(fun Loop() -> Echo(Peer), Loop() end) || Peer <- [B, C]] end),
    IsRefusal = cluster:has_text(["the system refused a thread", "barrel link", "pids.max"]),
    Refusal = cluster:await_log(A, IsRefusal, ?WAIT_MS),
    ok = cluster:run(A, fun() -> lists:foreach(Echo, [B, C, B, C]) end),
    ?assert(cluster:run(A, fun() -> lists:all(fun(Pid) -> is_process_alive(Pid) andalso exit(Pid, kill) end, Senders) end)),
    ?assertMatch([#{level := warning}], [Refusal]),
    ?assertEqual([Refusal], lists:filter(IsRefusal, cluster:logs(A))),
    ?assertEqual([], [Event || #{level := error} = Event <- cluster:logs(A)]),
    ?assertEqual([], [Event || {nodedown, _, _} = Event <- cluster:events(A)]).

the_gossip_and_the_endpoint_return_when_threads_are_available_again(Config) ->
    [A, B] = start(Config, [{a, restricted(Config, [{idle_timeout_ms, 600000}])}, {b, #{}}]),
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    ok = cluster:call(B, barrel_p2p, register_service, [beacon, cluster:call(B, erlang, whereis, [init]), #{}]),
    AwaitGossip = fun(Marker) ->
        Register = fun() -> barrel_p2p:register_service(Marker, whereis(init), #{}) end,
        true = cluster:await_equal(A, Register, ok, ?WAIT_MS),
        {ok, _} = cluster:await(B, {barrel_p2p, lookup, [Marker]}, ?WAIT_MS)
    end,
    ok = restrict(Config, "no_threads"),
    ok = cluster:kill_process(A, barrel_p2p_gossip),
    _ = cluster:await_log(A, cluster:has_text(["the gossip cannot be started", "pids.max"]), ?WAIT_MS),
    ok = lift(Config, "no_threads"),
    AwaitGossip(first),
    %% the endpoint of a dead owner closes without a new thread
    ok = cluster:connect(A, B),
    ok = restrict(Config, "no_threads"),
    ok = cluster:kill_process(A, barrel_p2p_endpoint),
    ?assertEqual(connection_closed, cluster:await_nodedown(B, A, ?WAIT_MS)),
    _ = cluster:await_nodedown(A, B, ?WAIT_MS),
    %% the entry about the gossip names only the first limit
    IsRefusal = cluster:has_text(["the system refused", "raise the limit of threads", "open files"]),
    _ = cluster:await_log(A, IsRefusal, ?WAIT_MS),
    ok = lift(Config, "no_threads"),
    {ok, _} = cluster:await(A, {barrel_p2p_endpoint, port, []}, ?WAIT_MS),
    ?assertEqual(pong, cluster:ping(A, B)),
    AwaitGossip(second),
    ?assertEqual([], lists:filter(cluster:has_text(["panicked"]), cluster:logs(A))).

a_started_application_accepts_joins(Config) ->
    [B] = start(Config, [{b, #{}}]),
    A = cluster:start(?config(cluster, Config), a, (restricted(Config, []))#{longnames => true}),
    ok = restrict(Config, "slow_threads"),
    {ok, _} = cluster:call(A, application, ensure_all_started, [barrel_p2p]),
    %% a gossip node that has not started by now never will
    ok = restrict(Config, "no_threads"),
    ?assertEqual(ok, cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}])).

addresses_are_announced_without_netlink(Config) ->
    Advertised = {{127, 0, 0, 7}, 19100},
    ok = restrict(Config, "no_netlink"),
    [A, B] = start(Config, [{a, restricted(Config, [{advertise, Advertised}])}, {b, #{}}]),
    ?assertMatch({error, _}, cluster:call(A, inet, getifaddrs, [])),
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    {ok, Port} = cluster:call(A, barrel_p2p_dist, listen_port, []),
    ?assertMatch([Advertised, {{127, 0, 0, 1}, Port} | _], cluster:call(A, barrel_p2p_addresses, announced, [])),
    {ok, #{addresses := Known}} = cluster:await(B, {barrel_p2p, member_info, [A]}, ?WAIT_MS),
    ?assertMatch([Advertised, {{127, 0, 0, 1}, Port} | _], Known),
    %% both nodes find the same first IPv4 address of each interface
    {ok, Interfaces} = cluster:call(B, inet, getifaddrs, []),
    Firsts = [Ip || {_, Options} <- Interfaces, Ip <- lists:sublist([Ip || {addr, {_, _, _, _} = Ip} <- Options], 1)],
    ?assertEqual([], [Ip || Ip <- Firsts, not cluster:call(A, barrel_p2p_host, is_local, [inet:ntoa(Ip)])]).

%% This copy of the library looks for a function that no VM has.
without_the_driver_the_process_controller_serves(Config) ->
    Library = filename:join(?config(priv_dir, Config), "no_driver.so"),
    {ok, Bytes} = file:read_file(test_os:library()),
    ok = file:write_file(Library, binary:replace(Bytes, <<"add_driver_entry", 0>>, <<"add_driver_entrX", 0>>, [global])),
    [A, B] = start(Config, [{a, #{os_env => [{"BARREL_P2P_NIF", Library}]}}, {b, #{}}]),
    ?assertEqual(pong, cluster:ping(A, B)),
    ?assertMatch([{B, Pid}] when is_pid(Pid), cluster:call(A, erlang, system_info, [dist_ctrl])),
    ?assertMatch([{A, Port}] when is_port(Port), cluster:call(B, erlang, system_info, [dist_ctrl])),
    IsWarning = cluster:has_text(["process controller", "driver interface"]),
    Warning = cluster:await_log(A, IsWarning, ?WAIT_MS),
    ?assertMatch(#{level := warning}, Warning),
    ?assertEqual([Warning], lists:filter(IsWarning, cluster:logs(A))),
    ?assertEqual([], [Event || #{level := error} = Event <- cluster:logs(A)]).

%%%===================================================================
%%% Internal
%%%===================================================================

start(Config, Nodes) ->
    cluster:parallel([
        fun() -> cluster:start(?config(cluster, Config), Name, Options#{longnames => true, start_app => true}) end
     || {Name, Options} <- Nodes
    ]).

restricted(Config, Env) ->
    #{env => Env, os_env => [{"LD_PRELOAD", ?config(preload, Config)}]}.

restrict(Config, Restriction) ->
    file:write_file(filename:join(cluster:dir(?config(cluster, Config)), Restriction), <<>>).

lift(Config, Restriction) ->
    file:delete(filename:join(cluster:dir(?config(cluster, Config)), Restriction)).
