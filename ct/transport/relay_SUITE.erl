%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A node that is reachable only through the relay of examples/relay.
%%%
%%% A restarted relay sends to the node from other ports, like a router that has lost its NAT table. The suite
%%% therefore also shows that a link follows the address of its peer.
-module(relay_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0, init_per_suite/1, end_per_suite/1]).
-export([
    a_member_is_reached_whose_own_address_is_silent/1,
    the_node_behind_the_relay_proves_its_own_key/1,
    a_restart_of_the_relay_keeps_the_connection/1
]).
%% On the nodes
-export([count/2, numbers/1, put_member/2]).

-define(SOON, 60000).
%% The link must survive the relay's restart, even on a slow machine.
-define(ENV, [{idle_timeout_ms, 60000}, {icmp_hints, false}]).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        a_member_is_reached_whose_own_address_is_silent,
        the_node_behind_the_relay_proves_its_own_key,
        a_restart_of_the_relay_keeps_the_connection
    ].

init_per_suite(Config) ->
    Cluster = cluster:new(Config),
    B = cluster:start(Cluster, b, #{env => ?ENV}),
    {ok, NodePort} = cluster:call(B, barrel_p2p_dist, listen_port, []),
    Relay = {_, Port} = start_relay(NodePort),
    Backend = {barrel_p2p_discovery_static, #{nodes => [{B, #{relay => {"127.0.0.1", Port}}}]}},
    A = cluster:start(Cluster, a, #{env => [{discovery_backends, [Backend]} | ?ENV]}),
    [{cluster, Cluster}, {nodes, {A, B}}, {relay, Relay}, {node_port, NodePort} | Config].

end_per_suite(Config) ->
    stop_relay(?config(relay, Config)).

%% The address in a member's record may be unreachable from other networks.
a_member_is_reached_whose_own_address_is_silent(Config) ->
    {A, B} = ?config(nodes, Config),
    {ok, Silent} = gen_udp:open(0, [{ip, {127, 0, 0, 1}}]),
    {ok, Address} = inet:sockname(Silent),
    {ok, Key} = cluster:call(B, barrel_p2p_dist_auth, get_public_key, []),
    Record = #{key => Key, addresses => [Address], incarnation => 1, status => up},
    ok = cluster:call(A, ?MODULE, put_member, [B, Record]),
    ok = cluster:connect(A, B),
    ok = gen_udp:close(Silent).

the_node_behind_the_relay_proves_its_own_key(Config) ->
    {A, B} = ?config(nodes, Config),
    {_, Port} = ?config(relay, Config),
    ?assertEqual(pong, cluster:ping(A, B)),
    ?assertMatch({ok, #{remote := {{127, 0, 0, 1}, Port}}}, cluster:call(A, barrel_p2p_path_stats, summary, [B])),
    {ok, Key} = cluster:call(B, barrel_p2p_dist_auth, get_public_key, []),
    ?assertEqual({pinned, Key}, cluster:call(A, barrel_p2p_dist_keys, lookup_pin, [B])).

a_restart_of_the_relay_keeps_the_connection(Config) ->
    {A, B} = ?config(nodes, Config),
    Relay = ?config(relay, Config),
    pong = cluster:ping(A, B),
    Address = fun() -> [Remote || #{address := Remote} <- cluster:call(B, barrel_p2p_endpoint, links, [])] end,
    Before = Address(),
    ok = cluster:forget_events(A),
    Sink = cluster:run(B, fun() -> spawn(?MODULE, numbers, [0]) end),
    Source = cluster:run(A, fun() -> spawn(?MODULE, count, [Sink, 1]) end),
    true = cluster:await(B, fun() -> ask(Sink) > 100 end, ?SOON),
    Relay = restart_relay(Relay, ?config(node_port, Config)),
    Reached = cluster:call(B, erlang, apply, [fun ask/1, [Sink]]),
    true = cluster:await(B, fun() -> ask(Sink) > Reached + 100 end, ?SOON),
    true = cluster:call(A, erlang, exit, [Source, kill]),
    ?assertNotEqual(Before, Address()),
    ?assertEqual([], cluster:events(A)).

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% @private Creates the directory table, as the application would, and stores a record in it.
put_member(Node, Record) ->
    Caller = self(),
    {Pid, Monitor} = spawn_monitor(fun() ->
        ok = barrel_p2p_directory:create_table(),
        Caller ! {self(), barrel_p2p_directory:put(Node, Record)},
        receive after infinity -> ok end
    end),
    receive
        {Pid, ok} ->
            true = erlang:demonitor(Monitor, [flush]),
            ok;
        {'DOWN', Monitor, process, Pid, Reason} ->
            error(Reason)
    end.

%% @private Sends consecutive numbers, each after the previous one is acknowledged.
count(Sink, N) ->
    Sink ! {self(), N},
    receive
        N -> count(Sink, N + 1)
    end.

%% @private Accepts the numbers only in order.
numbers(Last) ->
    receive
        {ask, From} ->
            From ! {last, Last},
            numbers(Last);
        {From, N} when N =:= Last + 1 ->
            From ! N,
            numbers(N)
    end.

ask(Sink) ->
    Sink ! {ask, self()},
    receive
        {last, Last} -> Last
    end.

%%%===================================================================
%%% The relay
%%%===================================================================

%% A separate process owns the relay, because each case runs in its own process.
start_relay(NodePort) ->
    Caller = self(),
    Port = cluster:free_port(),
    await_holder(spawn(fun() -> hold_relay(Caller, Port, NodePort) end)).

%% Restarts the relay on the same port.
restart_relay({Holder, Port}, NodePort) ->
    Holder ! {again, self(), Port, NodePort},
    await_holder(Holder).

stop_relay({Holder, _}) ->
    Holder ! {stop, self()},
    await_holder(Holder).

await_holder(Holder) ->
    receive
        {Holder, Port} -> {Holder, Port}
    after ?SOON -> error(no_answer)
    end.

hold_relay(Caller, Port, NodePort) ->
    Script = filename:join([test_os:source_root(), "examples", "relay", "relay.escript"]),
    Words = [Script, integer_to_list(Port), "127.0.0.1", integer_to_list(NodePort)],
    Relay = open_port({spawn_executable, os:find_executable("escript")}, [{args, Words}, {line, 200}, exit_status]),
    receive
        {Relay, {data, {eol, "relay: UDP port " ++ Rest}}} ->
            {Open, _} = string:to_integer(Rest),
            Caller ! {self(), Open}
    end,
    receive
        {again, From, Same, Node} ->
            kill(Relay),
            hold_relay(From, Same, Node);
        {stop, From} ->
            kill(Relay),
            From ! {self(), stopped}
    end.

kill(Relay) ->
    {os_pid, OsPid} = erlang:port_info(Relay, os_pid),
    _ = os:cmd("kill -9 " ++ integer_to_list(OsPid)),
    receive
        {Relay, {exit_status, _}} -> ok
    end.
