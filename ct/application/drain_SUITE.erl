%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Draining before a stop, and readiness, as load balancers and other nodes see them.
-module(drain_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0]).
%% Cases
-export([
    a_drained_node_finishes_its_work_and_gets_no_more/1,
    a_drain_that_times_out_lists_the_unfinished_work/1,
    a_drained_node_accepts_no_new_channels/1,
    draining_survives_a_restart_of_the_gossip_node/1,
    a_node_is_ready_when_it_has_joined/1,
    a_node_is_not_ready_while_its_contact_refuses/1,
    the_http_page_reports_readiness/1
]).
%% On the nodes
-export([serve/1]).

-define(SOON, 60000).
-define(TAG, <<"files">>).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        a_drained_node_finishes_its_work_and_gets_no_more,
        a_drain_that_times_out_lists_the_unfinished_work,
        a_drained_node_accepts_no_new_channels,
        draining_survives_a_restart_of_the_gossip_node,
        a_node_is_ready_when_it_has_joined,
        a_node_is_not_ready_while_its_contact_refuses,
        the_http_page_reports_readiness
    ].

%%%===================================================================
%%% Cases
%%%===================================================================

a_drained_node_finishes_its_work_and_gets_no_more(Config) ->
    {A, B} = pair(Config),
    {Server, Caller, Stream} = start_work(A, B),
    ?assertEqual(ok, cluster:call(A, barrel_p2p, ready, [])),
    Drainer = start_drain(A, ?SOON),
    cluster:await(A, {barrel_p2p_lifecycle, is_draining, []}, ?SOON),
    ?assertEqual({error, [draining]}, cluster:call(A, barrel_p2p, ready, [])),
    %% its services, including new ones, are visible only locally
    await_service_visible(B, server, false),
    ok = cluster:call(A, barrel_p2p, register_service, [late, Server, #{x => 1}]),
    ?assertEqual({ok, Server}, cluster:call(A, barrel_p2p, whereis_service, [server])),
    ?assertMatch({ok, [_]}, cluster:call(A, barrel_p2p, lookup, [late])),
    await_service_visible(B, late, false),
    %% no new streams, in both directions
    ?assertEqual({error, no_acceptor}, cluster:call(B, barrel_p2p_streams, open, [?TAG, A])),
    ?assertEqual({error, draining}, cluster:call(A, barrel_p2p_streams, open, [?TAG, B])),
    %% the pending call and the stream complete
    send_on(A, Server, answer),
    ?assertEqual({answered, 42}, result(Caller)),
    ok = cluster:call(B, barrel_p2p_streams, close, [Stream]),
    ?assertEqual({ok, #{calls => [], streams => []}}, result(Drainer)),
    ?assertEqual([A, B], lists:sort(cluster:call(B, barrel_p2p, members, []))),
    %% undrain
    ok = cluster:call(A, barrel_p2p, undrain, []),
    ?assertEqual(ok, cluster:call(A, barrel_p2p, ready, [])),
    [await_service_visible(B, Name, true) || Name <- [server, late]],
    ?assertMatch({ok, _}, cluster:call(B, barrel_p2p_streams, open, [?TAG, A])),
    %% a name that was unregistered during the drain, or whose process died, does not return
    {ok, _} = cluster:call(A, barrel_p2p, drain, [#{timeout => 0}]),
    ok = cluster:call(A, barrel_p2p, unregister_service, [late]),
    ?assertEqual({error, not_found}, cluster:call(A, barrel_p2p, lookup, [late])),
    send_on(A, Server, stop),
    cluster:await(A, {erlang, '=:=', [{error, not_found}, {barrel_p2p, lookup, [server]}]}, ?SOON),
    ok = cluster:call(A, barrel_p2p, undrain, []),
    ok = cluster:call(A, barrel_p2p, register_service, [last, cluster:call(A, erlang, whereis, [init]), #{}]),
    await_service_visible(B, last, true),
    [await_service_visible(B, Name, false) || Name <- [server, late]].

a_drain_that_times_out_lists_the_unfinished_work(Config) ->
    {A, B} = pair(Config),
    {Server, Caller, _Stream} = start_work(A, B),
    {ok, #{calls := [Call], streams := [Stream]}} = cluster:call(A, barrel_p2p, drain, [#{timeout => 300}]),
    ?assertMatch(#{process := Server, caller := Pid} when node(Pid) =:= B, Call),
    ?assertMatch(#{tag := ?TAG, node := B}, Stream),
    %% without a timeout the drain waits until it is cancelled
    Drainer = start_drain(A, infinity),
    Waits = fun(Pid) -> process_info(Pid, current_function) =:= {current_function, {barrel_p2p_drain, wait, 2}} end,
    true = cluster:await(A, fun() -> lists:any(Waits, processes()) end, ?SOON),
    ok = cluster:call(A, barrel_p2p, undrain, []),
    ?assertEqual({error, cancelled}, result(Drainer)),
    %% a remote call to drain does not wait for itself
    send_on(A, Server, answer),
    {answered, 42} = result(Caller),
    [ok = cluster:call(A, barrel_p2p_streams, close, [S]) || #{stream := S} <- cluster:call(A, barrel_p2p_streams, list, [])],
    ?assertEqual(
        {ok, #{calls => [], streams => []}}, cluster:call(B, erpc, call, [A, barrel_p2p, drain, [#{timeout => infinity}]])
    ),
    %% draining ends when the application stops
    ok = cluster:call(A, application, stop, [barrel_p2p]),
    ?assertEqual({error, not_started}, cluster:call(A, barrel_p2p, drain, [])),
    ok = cluster:call(A, application, start, [barrel_p2p]),
    ?assertEqual(false, cluster:call(A, barrel_p2p_lifecycle, is_draining, [])).

a_drained_node_accepts_no_new_channels(Config) ->
    {A, B} = pair(Config),
    {ok, _} = cluster:call(A, barrel_p2p, drain, []),
    ?assertEqual(pang, cluster:ping(B, A)),
    ?assertEqual([], cluster:call(A, erlang, nodes, [])),
    %% pending work may need other nodes, so outgoing channels are allowed, and work in both directions
    ?assertEqual(pong, cluster:ping(A, B)),
    ?assertEqual(pong, cluster:ping(B, A)),
    ok = cluster:await_rpc_hello(A, B),
    true = cluster:call(A, erlang, disconnect_node, [B]),
    cluster:await(B, {erlang, '=:=', [[], {erlang, nodes, []}]}, ?SOON),
    ?assertEqual(pang, cluster:ping(B, A)),
    ok = cluster:call(A, barrel_p2p, undrain, []),
    ?assertEqual(pong, cluster:ping(B, A)).

%% A reopened endpoint starts a new gossip node, which registers the services again.
draining_survives_a_restart_of_the_gossip_node(Config) ->
    {A, B} = pair(Config),
    Init = cluster:call(A, erlang, whereis, [init]),
    ok = cluster:call(A, barrel_p2p, register_service, [server, Init, #{}]),
    await_service_visible(B, server, true),
    {ok, _} = cluster:call(A, barrel_p2p, drain, []),
    await_service_visible(B, server, false),
    ok = cluster:call(A, barrel_p2p_endpoint, renew, []),
    %% A lists the former members until this process has started the new gossip node
    _ = cluster:call(A, sys, get_state, [barrel_p2p_gossip, infinity]),
    cluster:await(B, {erlang, '=:=', [[A, B], {barrel_p2p, members, []}]}, ?SOON),
    cluster:await(A, {erlang, '=:=', [[A, B], {barrel_p2p, members, []}]}, ?SOON),
    %% this write is ordered after the repeated registrations
    ok = cluster:call(A, barrel_p2p, register_service, [other, Init, #{}]),
    ?assertMatch({ok, Init}, cluster:call(A, barrel_p2p, whereis_service, [server])),
    ?assertEqual({error, not_found}, cluster:call(B, barrel_p2p, whereis_service, [server])),
    ok = cluster:call(A, barrel_p2p, undrain, []),
    await_service_visible(B, server, true).

a_node_is_ready_when_it_has_joined(Config) ->
    Cluster = ?config(cluster, Config),
    B = 'b@127.0.0.1',
    Options = #{start_app => true, longnames => true},
    %% the first node is ready although its contact does not exist
    A = cluster:start(Cluster, a, Options#{env => [{contact_nodes, [B]}]}),
    cluster:await(A, {erlang, '=:=', [ok, {barrel_p2p, ready, []}]}, ?SOON),
    %% a frozen contact may still answer, so the node is not ready
    ok = cluster:signal(A, "STOP"),
    B = cluster:start(Cluster, b, Options#{env => [{contact_nodes, [A, B]}]}),
    ?assertEqual({error, [{joining, [A]}]}, cluster:call(B, barrel_p2p, ready, [])),
    ok = cluster:signal(A, "CONT"),
    cluster:await(B, {erlang, '=:=', [ok, {barrel_p2p, ready, []}]}, ?SOON),
    ?assertEqual([A, B], cluster:call(B, barrel_p2p, members, [])).

a_node_is_not_ready_while_its_contact_refuses(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{start_app => true}),
    B = cluster:start(Cluster, b, #{start_app => true, cookie => "another", env => [{contact_nodes, [A]}]}),
    cluster:await(B, {erlang, '=:=', [{error, [{refused, [A]}]}, {barrel_p2p, ready, []}]}, ?SOON).

the_http_page_reports_readiness(Config) ->
    Port = cluster:free_port(),
    A = cluster:start(?config(cluster, Config), a, #{start_app => true, env => [{metrics_port, Port}, {metrics_ip, any}]}),
    {ok, _} = application:ensure_all_started(inets),
    Url = "http://127.0.0.1:" ++ integer_to_list(Port) ++ "/ready",
    ?assertMatch({ok, {{_, 200, _}, _, "ready\n"}}, httpc:request(Url)),
    {ok, _} = cluster:call(A, barrel_p2p, drain, []),
    ?assertMatch({ok, {{_, 503, _}, _, "the node is draining\n"}}, httpc:request(Url)),
    ?assertMatch({ok, {{_, 503, _}, _, ""}}, httpc:request(head, {Url, []}, [], [])).

%%%===================================================================
%%% Internal
%%%===================================================================

pair(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = cluster:parallel([fun() -> cluster:start(Cluster, Name, #{start_app => true}) end || Name <- [a, b]]),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?SOON}]),
    {A, B}.

%% Starts a pending call and opens a stream, both from B to A.
start_work(A, B) ->
    Server = cluster:run(A, fun() -> spawn(?MODULE, serve, [undefined]) end),
    ok = cluster:call(A, barrel_p2p, register_service, [server, Server, #{}]),
    [ok = cluster:call(N, barrel_p2p_streams, register_acceptor, [?TAG, cluster:call(N, erlang, whereis, [init])]) || N <- [A, B]],
    await_service_visible(B, server, true),
    Caller = run_async(B, fun() ->
        {ok, A, Pid} = barrel_p2p:whereis_service(server),
        {answered, gen_server:call(Pid, question, infinity)}
    end),
    cluster:run(A, fun() -> Server ! {notify, self()}, receive asked -> ok end end),
    Stream = cluster:run(B, fun() ->
        Opener = self(),
        spawn(fun() -> Opener ! barrel_p2p_streams:open(?TAG, A), receive after infinity -> ok end end),
        receive {ok, Opened} -> Opened end
    end),
    cluster:await(A, fun() -> length(barrel_p2p_streams:list()) =:= 1 end, ?SOON),
    {Server, Caller, Stream}.

%% @private A server that delays its reply until it receives `answer'.
-spec serve(gen_server:from() | undefined) -> ok.
serve(From) ->
    receive
        {'$gen_call', Caller, question} -> serve(Caller);
        {notify, Pid} when From =/= undefined -> Pid ! asked, serve(From);
        answer when From =/= undefined -> gen_server:reply(From, 42), serve(undefined);
        stop -> ok
    end.

%% The test VM is not distributed, so the node sends the message.
send_on(Node, Pid, Message) ->
    Message = cluster:call(Node, erlang, send, [Pid, Message]),
    ok.

start_drain(Node, Timeout) ->
    run_async(Node, fun() -> barrel_p2p:drain(#{timeout => Timeout}) end).

%% Runs a function on a node, concurrently with the case.
run_async(Node, Fun) ->
    spawn_monitor(fun() -> exit({result, cluster:run(Node, Fun)}) end).

result({Pid, Monitor}) ->
    receive
        {'DOWN', Monitor, process, Pid, {result, Result}} -> Result;
        {'DOWN', Monitor, process, Pid, Reason} -> error(Reason)
    after ?SOON -> error(timeout)
    end.

await_service_visible(Node, Name, Expected) ->
    cluster:await(Node, {erlang, '=:=', [Expected, {erlang, '=/=', [{error, not_found}, {barrel_p2p, whereis_service, [Name]}]}]}, ?SOON).
