%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc In a full mesh, a name reaches another node before the next message of its process.
%%%
%%% Most cases suspend the write queue of the registering node, so that no gossip brings the name.
-module(new_names_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0]).
-export([
    a_node_that_is_told_finds_each_new_name/1,
    gossip_repeats_no_event_of_an_announcement/1,
    a_lookup_waits_for_an_announcement_that_has_arrived/1,
    an_announced_name_ends_also_in_a_burst/1,
    an_announced_name_ends_with_a_drain_and_with_its_node/1,
    a_node_that_closes_idle_channels_announces_nothing/1
]).

%% Shorter than the time after which an announcement expires.
-define(WAIT_MS, 20000).
-define(FULL_MESH, [{connect_all, true}]).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        a_node_that_is_told_finds_each_new_name,
        gossip_repeats_no_event_of_an_announcement,
        a_lookup_waits_for_an_announcement_that_has_arrived,
        an_announced_name_ends_also_in_a_burst,
        an_announced_name_ends_with_a_drain_and_with_its_node,
        a_node_that_closes_idle_channels_announces_nothing
    ].

%%%===================================================================
%%% Cases
%%%===================================================================

a_node_that_is_told_finds_each_new_name(Config) ->
    [A, B] = start(Config, ?FULL_MESH),
    Check = fun(Number) ->
        {ok, Server} = gen_event:start_link({via, barrel_p2p, {device, Number}}),
        ?assertEqual(Server, erpc:call(B, barrel_p2p, whereis_name, [{device, Number}])),
        Names = [{service, Number, Part} || Part <- [a, b, c]],
        lists:foreach(fun(Name) -> ok = barrel_p2p:register_service(Name) end, Names),
        ?assertEqual({ok, A, self()}, erpc:call(B, barrel_p2p, whereis_service, [lists:last(Names)])),
        ?assertEqual([], Names -- erpc:call(B, barrel_p2p, list_services, []))
    end,
    ok = cluster:run(A, fun() -> lists:foreach(Check, lists:seq(1, 60)) end).

gossip_repeats_no_event_of_an_announcement(Config) ->
    [A, B] = start(Config, ?FULL_MESH),
    Subscriber = subscribe(B),
    ok = suspend_gossip(A),
    [First, Second] = [start_process(A) || _ <- [1, 2]],
    yes = cluster:call(A, barrel_p2p, register_name, [name, First]),
    true = cluster:call(A, erlang, exit, [First, kill]),
    Exited = [{service_registered, name, A}, {service_down, name, A, killed}],
    ok = await_events(Subscriber, Exited),
    yes = cluster:call(A, barrel_p2p, register_name, [name, Second]),
    ok = cluster:call(A, barrel_p2p, unregister_name, [name]),
    ok = cluster:call(A, barrel_p2p, register_service, [name, Second, #{}]),
    Again = [{service_registered, name, A}, {service_unregistered, name, A}, {service_registered, name, A}],
    ok = await_events(Subscriber, Exited ++ Again),

    ok = resume_gossip(A),
    %% an update is not announced
    ok = cluster:call(A, barrel_p2p, update_service, [name, #{v => 1}]),
    ok = await_events(Subscriber, Exited ++ Again ++ [{service_updated, name, A}]).

a_lookup_waits_for_an_announcement_that_has_arrived(Config) ->
    [A, B] = start(Config, ?FULL_MESH),
    ok = suspend_gossip(A),
    [Old, New] = [start_process(A) || _ <- [1, 2]],
    yes = cluster:call(A, barrel_p2p, register_name, [name, Old]),
    cluster:await_equal(B, {barrel_p2p, whereis_name, [name]}, Old, ?WAIT_MS),
    ok = cluster:call(B, sys, suspend, [barrel_p2p_gossip]),
    Found = cluster:run(A, fun() ->
        ok = barrel_p2p:unregister_name(name),
        yes = barrel_p2p:register_name(name, New),
        erpc:call(B, fun() -> look_up_and_resume(name) end)
    end),
    ?assertEqual(New, Found).

an_announced_name_ends_also_in_a_burst(Config) ->
    [A, B] = start(Config, ?FULL_MESH),
    ok = suspend_gossip(A),
    Listed = cluster:run(A, fun() ->
        Names = lists:seq(1, 250),
        lists:foreach(fun(Name) -> ok = barrel_p2p:register_service(Name) end, Names),
        Before = erpc:call(B, barrel_p2p, list_services, []),
        lists:foreach(fun barrel_p2p:unregister_service/1, Names),
        {length(Before), erpc:call(B, barrel_p2p, list_services, [])}
    end),
    ?assertEqual({250, []}, Listed).

an_announced_name_ends_with_a_drain_and_with_its_node(Config) ->
    [A, B] = start(Config, ?FULL_MESH),
    Await = fun(Names) -> cluster:await_equal(B, {barrel_p2p, list_services, []}, Names, ?WAIT_MS) end,
    ok = suspend_gossip(A),
    Pid = start_process(A),
    ok = cluster:call(A, barrel_p2p, register_service, [drained, Pid, #{}]),
    Await([drained]),
    ok = cluster:call(A, barrel_p2p_lifecycle, report, [{drain, request}]),
    Await([]),
    ok = cluster:call(A, barrel_p2p_lifecycle, report, [{drain, none}]),
    ok = cluster:call(A, barrel_p2p, register_service, [left, Pid, #{}]),
    Await([left]),
    ok = cluster:call(A, barrel_p2p, leave, []),
    Await([]).

a_node_that_closes_idle_channels_announces_nothing(Config) ->
    [A, B] = start(Config, []),
    ok = suspend_gossip(A),
    Pid = start_process(A),
    Listed = cluster:run(A, fun() ->
        ok = barrel_p2p:register_service(name, Pid, #{}),
        erpc:call(B, barrel_p2p, list_services, [])
    end),
    ?assertEqual([], Listed),
    ok = resume_gossip(A),
    cluster:await_equal(B, {barrel_p2p, list_services, []}, [name], ?WAIT_MS).

%%%===================================================================
%%% Internal
%%%===================================================================

%% Starts two members with a channel.
start(Config, Kernel) ->
    Options = #{start_app => true, kernel => Kernel},
    [A, B] = Nodes = [cluster:start(?config(cluster, Config), Name, Options) || Name <- [a, b]],
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    _ = [cluster:await_equal(Node, {barrel_p2p, members, []}, Nodes, ?WAIT_MS) || Node <- Nodes],
    pong = cluster:ping(A, B),
    Nodes.

%% The queue keeps accepting names in advance, because its grant ends only in an hour.
suspend_gossip(Node) ->
    cluster:run(Node, fun() ->
        ok = sys:suspend(barrel_p2p_entries),
        {_Server, Credit} = persistent_term:get({barrel_p2p_entries, credit}),
        atomics:put(Credit, 2, barrel_p2p_time:now_ms() + timer:hours(1))
    end).

resume_gossip(Node) ->
    cluster:call(Node, sys, resume, [barrel_p2p_entries]).

start_process(Node) ->
    cluster:call(Node, erlang, spawn, [timer, sleep, [infinity]]).

subscribe(Node) ->
    Pid = start_process(Node),
    ok = cluster:call(Node, barrel_p2p, subscribe_services, [Pid, all]),
    Pid.

await_events(Subscriber, Events) ->
    Expected = {messages, [{barrel_p2p_service_event, Event} || Event <- Events]},
    _ = cluster:await_equal(node(Subscriber), {erlang, process_info, [Subscriber, messages]}, Expected, ?WAIT_MS),
    ok.

%% The suspended dispatcher is resumed only when the lookup has asked it.
look_up_and_resume(Name) ->
    ok = gen_server:call(barrel_p2p_service_inbox, read),
    Test = self(),
    Reader = spawn_link(fun() ->
        receive
            traced -> Test ! {found, barrel_p2p:whereis_name(Name)}
        end
    end),
    1 = erlang:trace(Reader, true, [send]),
    Reader ! traced,
    receive
        {trace, Reader, send, _Message, _To} -> ok = sys:resume(barrel_p2p_gossip)
    end,
    receive
        {found, Found} -> Found
    end.
