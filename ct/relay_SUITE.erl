%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A node that is reached through the relay of examples/relay and in no other way.
%%%
%%% A new relay speaks to the node from other ports, as a router does that has forgotten its table of
%%% translations. So this shows as well that a link follows the address of its peer.
-module(relay_SUITE).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0, init_per_suite/1, end_per_suite/1]).
-export([
    a_member_is_reached_whose_own_address_is_silent/1,
    the_node_behind_it_proves_its_own_key/1,
    nobody_notices_that_it_was_started_again/1
]).
%% On the nodes
-export([count/2, numbers/1, know/2]).

-define(SOON, 60000).
%% Nobody gives up while the relay is away, on whatever machine this runs.
-define(ENV, [{idle_timeout_ms, 60000}, {icmp_hints, false}]).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        a_member_is_reached_whose_own_address_is_silent,
        the_node_behind_it_proves_its_own_key,
        nobody_notices_that_it_was_started_again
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
    cluster:stop(?config(cluster, Config)),
    stop_relay(?config(relay, Config)).

%% What a member says of itself is true where it is, and of no use from elsewhere.
a_member_is_reached_whose_own_address_is_silent(Config) ->
    {A, B} = ?config(nodes, Config),
    {ok, Silent} = gen_udp:open(0, [{ip, {127, 0, 0, 1}}]),
    {ok, Address} = inet:sockname(Silent),
    {ok, Key} = cluster:call(B, barrel_p2p_dist_auth, get_public_key, []),
    Card = #{key => Key, addresses => [Address], incarnation => 1, status => up},
    ok = cluster:call(A, ?MODULE, know, [B, Card]),
    ok = cluster:connect(A, B),
    ok = gen_udp:close(Silent).

the_node_behind_it_proves_its_own_key(Config) ->
    {A, B} = ?config(nodes, Config),
    {_, Port} = ?config(relay, Config),
    ?assertEqual(pong, cluster:ping(A, B)),
    ?assertMatch({ok, #{remote := {{127, 0, 0, 1}, Port}}}, cluster:call(A, barrel_p2p_path_stats, summary, [B])),
    {ok, Key} = cluster:call(B, barrel_p2p_dist_auth, get_public_key, []),
    ?assertEqual({pinned, Key}, cluster:call(A, barrel_p2p_dist_keys, lookup_pin, [B])).

nobody_notices_that_it_was_started_again(Config) ->
    {A, B} = ?config(nodes, Config),
    Relay = ?config(relay, Config),
    pong = cluster:ping(A, B),
    Address = fun() -> [Remote || #{address := Remote} <- cluster:call(B, barrel_p2p_endpoint, links, [])] end,
    Before = Address(),
    ok = cluster:forget_events(A),
    Sink = cluster:run(B, fun() -> spawn(?MODULE, numbers, [0]) end),
    Source = cluster:run(A, fun() -> spawn(?MODULE, count, [Sink, 1]) end),
    true = cluster:await(B, fun() -> ask(Sink) > 100 end, ?SOON),
    Relay = start_again(Relay, ?config(node_port, Config)),
    Reached = cluster:call(B, erlang, apply, [fun ask/1, [Sink]]),
    true = cluster:await(B, fun() -> ask(Sink) > Reached + 100 end, ?SOON),
    true = cluster:call(A, erlang, exit, [Source, kill]),
    ?assertNotEqual(Before, Address()),
    ?assertEqual([], cluster:events(A)).

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% @private The directory, which the application would have.
know(Node, Card) ->
    Caller = self(),
    {Pid, Monitor} = spawn_monitor(fun() ->
        ok = barrel_p2p_directory:create_table(),
        Caller ! {self(), barrel_p2p_directory:put(Node, Card)},
        receive after infinity -> ok end
    end),
    receive
        {Pid, ok} ->
            true = erlang:demonitor(Monitor, [flush]),
            ok;
        {'DOWN', Monitor, process, Pid, Reason} ->
            error(Reason)
    end.

%% @private Sends one number after the other, each when the one before has arrived.
count(Sink, N) ->
    Sink ! {self(), N},
    receive
        N -> count(Sink, N + 1)
    end.

%% @private Takes them in their order, and no other way.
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

%% A process of its own has it, because each case runs in another one.
start_relay(NodePort) ->
    Caller = self(),
    Port = cluster:free_port(),
    said(spawn(fun() -> hold_relay(Caller, Port, NodePort) end)).

%% Another one, at the same port.
start_again({Holder, Port}, NodePort) ->
    Holder ! {again, self(), Port, NodePort},
    said(Holder).

stop_relay({Holder, _}) ->
    Holder ! {stop, self()},
    said(Holder).

said(Holder) ->
    receive
        {Holder, Port} -> {Holder, Port}
    after ?SOON -> error(no_answer)
    end.

hold_relay(Caller, Port, NodePort) ->
    Script = filename:join([elsewhere:source_root(), "examples", "relay", "relay.escript"]),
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
