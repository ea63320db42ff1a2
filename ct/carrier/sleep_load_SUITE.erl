%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Channels that are forced to sleep many times, with both controllers.
-module(sleep_load_SUITE).
-tier(slow).
-linux_only([sleeps_and_disconnects_leak_nothing]).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0]).
%% Cases
-export([
    messages_cross_sleeps_on_a_bad_line/1,
    sleeps_and_disconnects_leak_nothing/1
]).

-define(SOON, 60000).
-define(DELAY_MS, 50).

suite() ->
    [prove:timetrap(5, 60)].

all() ->
    [
        messages_cross_sleeps_on_a_bad_line,
        sleeps_and_disconnects_leak_nothing
    ].

%%%===================================================================
%%% Cases
%%%===================================================================

messages_cross_sleeps_on_a_bad_line(Config) ->
    case impaired:unavailable(udp) of
        {true, Reason} -> {skip, Reason};
        false -> exchange_on_bad_lines(Config, prove:rounds(1, 4), prove:rounds(55, 1250))
    end.

sleeps_and_disconnects_leak_nothing(Config) ->
    [A, B] = Nodes = start_pair(Config, 1),
    ok = sleeping:join(Nodes),
    [ok = cluster:call(Node, growth, load_all_code, []) || Node <- Nodes],
    ok = sleep_and_disconnect(A, B, 200),
    lists:foreach(fun sample/1, Nodes),
    Before = [{Node, sample(Node)} || Node <- Nodes],
    ok = sleep_and_disconnect(A, B, prove:rounds(2000, 50000)),
    [?assertEqual([], growth:since(Was, fun() -> sample(Node) end)) || {Node, Was} <- Before].

%%%===================================================================
%%% Helpers
%%%===================================================================

start_pair(Config, N) ->
    Start = fun(Controller) ->
        Env = [{dist_controller, Controller} | cluster:failure_timeouts([{tier, fast}])],
        Options = #{start_app => true, env => Env, os_env => sleeping:forced(2)},
        cluster:start(?config(cluster, Config), list_to_atom(lists:concat([Controller, N])), Options)
    end,
    cluster:parallel([fun() -> Start(Controller) end || Controller <- [port, process]]).

exchange_on_bad_lines(Config, Lines, Sleeps) ->
    Seed = rand:uniform(1 bsl 30),
    ct:pal("seed ~b", [Seed]),
    Pairs = [{start_pair(Config, N), Seed + N} || N <- lists:seq(1, Lines)],
    Runs = [fun() -> exchange_on_bad_line(Pair, Sleeps, Own) end || {Pair, Own} <- Pairs],
    prove:check("sleeps on a bad line", Lines * Sleeps, fun() ->
        Downs = lists:append(cluster:parallel(Runs)),
        {length(Downs), Downs}
    end).

%% Returns the `nodedown' events.
exchange_on_bad_line([A, B], Sleeps, Seed) ->
    Line = impaired:between(A, B, #{seed => Seed}),
    ok = cluster:connect(A, B),
    ok = sleeping:join([A, B]),
    ok = impaired:set(Line, both, delay, ?DELAY_MS),
    ok = impaired:set(Line, both, loss, 0.02),
    Counts = sleeping:exchange(A, B, #{sleeps => Sleeps, span_ms => 6 * ?DELAY_MS, seed => Seed}),
    ct:pal("~p~n~p", [Counts, impaired:stats(Line)]),
    [#{rtt_us := RttUs}] = cluster:call(A, barrel_p2p_endpoint, links, []),
    ?assert(RttUs > ?DELAY_MS * 1000, RttUs),
    [Event || Node <- [A, B], {nodedown, _, _} = Event <- cluster:events(Node)].

%% The sleeps come last, because the end of a channel would free what its processes have kept.
sleep_and_disconnect(A, B, Sleeps) ->
    [ok = disconnect(From, To) || _ <- lists:seq(1, Sleeps div 100), {From, To} <- [{A, B}, {B, A}]],
    ok = cluster:connect(A, B),
    Wake = fun(_) ->
        B = erpc:call(B, erlang, node, []),
        true = cluster:poll(fun() -> sleeping:state(B) =:= asleep end, ?SOON, 1)
    end,
    ok = cluster:call(A, lists, foreach, [Wake, lists:seq(1, Sleeps)], infinity),
    lists:foreach(fun cluster:forget_events/1, [A, B]),
    sleeping:await_state(asleep, A, B).

disconnect(From, To) ->
    ok = cluster:connect(From, To),
    ok = sleeping:await_state(asleep, From, To),
    true = cluster:call(From, erlang, disconnect_node, [To]),
    ?assertEqual(disconnect, cluster:await_nodedown(From, To, ?SOON)),
    ?assertEqual(connection_closed, cluster:await_nodedown(To, From, ?SOON)).

sample(Node) ->
    Resources = cluster:call(Node, growth, resources, []),
    Links = cluster:call(Node, barrel_p2p_endpoint, links, []),
    Resources#{streams => lists:sum([Streams || #{streams := Streams} <- Links])}.
