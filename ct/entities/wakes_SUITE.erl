%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Kept keys and wakes in a map, through a drain, a netsplit and a kill, with the default timeouts.
%%% The key of a connector is a TCP port on which it listens, so the kernel refuses a second process of it.
-module(wakes_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0]).
-export([each_connector_runs_once_and_each_timer_fires/1]).
%% Callbacks of the connectors
-export([init/2, handle_call/3]).

-import(six_nodes, [run/3, await_equal/4]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(WAIT_MS, 120000).
-define(KEYS, 12).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [each_connector_runs_once_and_each_timer_fires].

each_connector_runs_once_and_each_timer_fires(Given) ->
    Cluster = cluster:start_joined(Given, 3, []),
    Config = [{cluster, Cluster}, {ports, cluster:free_ports(?KEYS)} | Given],
    [A, B, C] = Nodes = ?CLUSTER:nodes(Cluster),
    lists:foreach(fun(Node) -> start_entities(Config, Node) end, Nodes),
    Ports = ?config(ports, Config),
    _ = run(Config, C, fun() -> [barrel_p2p_entity:call(connectors, Port, ping, ?WAIT_MS) || Port <- Ports] end),

    set_timers(Config, C, drain),
    ?assertEqual(#{}, moves_SUITE:drain(Config, A, #{})),
    await_work(Config, [B, C], drain),
    ok = run(Config, A, fun barrel_p2p:undrain/0),
    await_equal(Config, A, fun() -> count_kept() > 0 end, true),

    set_timers(Config, C, netsplit),
    ok = ?CLUSTER:partition(Cluster, [[A], [B, C]]),
    await_work(Config, [B, C], netsplit),
    ?assertEqual(0, run(Config, A, fun count_kept/0)),
    ok = ?CLUSTER:heal(Cluster),
    await_equal(Config, A, fun() -> count_kept() > 0 end, true),
    await_work(Config, Nodes, netsplit),

    set_timers(Config, C, kill),
    ok = ?CLUSTER:kill_node(Cluster, B),
    await_work(Config, [A, C], kill),
    ?assertEqual([], filelib:wildcard("doubled.*", ?config(priv_dir, Config))).

init(Port, _Given) ->
    case gen_tcp:listen(Port, [{ip, loopback}]) of
        {ok, _Socket} ->
            {ok, listening};
        {error, eaddrinuse} ->
            File = filename:join(persistent_term:get(?MODULE), lists:concat(["doubled.", Port, ".", node()])),
            {stop, file:write_file(File, "")}
    end.

handle_call(ping, _From, State) ->
    {reply, pong, State}.

start_entities(Config, Node) ->
    Dir = ?config(priv_dir, Config),
    Kinds = [
        #{name => connectors, module => ?MODULE, store => {map, connectors}, keep_running => true, partitions => 64},
        #{name => timers, module => test_waking, store => {map, timers}, idle => 1, partitions => 16}
    ],
    run(Config, Node, fun() ->
        ok = persistent_term:put(?MODULE, Dir),
        [{ok, _} = supervisor:start_child(kernel_safe_sup, barrel_p2p_entity:child_spec(Kind)) || Kind <- Kinds]
    end).

%% The times are spread around the event. A fired timer deletes its key.
set_timers(Config, Node, Event) ->
    Set = fun(Number) ->
        Expire = fun(_Time) -> {noreply, barrel_p2p_entity:delete(timers, {Event, Number})} end,
        Timer = {at, os:system_time(millisecond) + 200 * Number, Expire},
        ok = barrel_p2p_entity:call(timers, {Event, Number}, {set, Timer}, ?WAIT_MS)
    end,
    ok = run(Config, Node, fun() -> lists:foreach(Set, lists:seq(1, 2 * ?KEYS)) end).

%% Neither condition sends a request to a key.
await_work(Config, [First | _] = Nodes, Event) ->
    CountAll = fun() -> lists:sum([erpc:call(Node, fun count_kept/0) || Node <- Nodes]) end,
    await_equal(Config, First, CountAll, ?KEYS),
    ct:log("all connectors run after the ~s", [Event]),
    await_equal(Config, First, fun() -> barrel_p2p_entity:stored_keys(timers) end, {ok, []}).

count_kept() ->
    lists:sum([Kept || #{kept := Kept} <- barrel_p2p_entity_stats:list()]).
