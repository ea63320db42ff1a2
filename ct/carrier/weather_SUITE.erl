%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A channel on a bad path and between busy nodes: it stays, loses nothing and needs bounded memory.
%%%
%%% `BARREL_P2P_SEED' repeats the choices of a run. Each sleep is the length of a fault.
-module(weather_SUITE).

%% It reads /proc.
-linux_only([a_channel_survives_random_weather]).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, suite/0, init_per_suite/1, end_per_suite/1, init_per_testcase/2]).
%% Cases
-export([
    a_receiver_with_a_blocked_scheduler_loses_nothing/1,
    a_long_path_recovers_from_heavy_loss_and_reordering/1,
    a_channel_survives_random_weather/1
]).

-define(MIB, (1024 * 1024)).
%% What SECURITY.md allows a link to hold of received bytes, and `send_window', `pull_budget' and `+zdbbl'.
-define(MEMORY, ((46 + 8 + 4 + 1) * ?MIB)).

suite() ->
    [prove:timetrap(4, 60)].

all() ->
    [
        a_receiver_with_a_blocked_scheduler_loses_nothing,
        a_long_path_recovers_from_heavy_loss_and_reordering,
        a_channel_survives_random_weather
    ].

init_per_suite(Config) ->
    case impaired:unavailable(udp) of
        false -> Config;
        {true, Why} -> {skip, Why}
    end.

end_per_suite(_Config) ->
    ok.

init_per_testcase(_Case, Config) ->
    Seed = list_to_integer(os:getenv("BARREL_P2P_SEED", integer_to_list(rand:uniform(1 bsl 32)))),
    ct:pal("BARREL_P2P_SEED=~b", [Seed]),
    _ = rand:seed(exsss, Seed),
    [{seed, Seed} | Config].

%%%===================================================================
%%% Cases
%%%===================================================================

a_receiver_with_a_blocked_scheduler_loses_nothing(Config) ->
    {A, B} = traffic_helpers:pair(Config, #{args => ["+S", "1:1"], env => timeouts()}),
    Traffic = weather_traffic:start(A, B, [mixed, mixed]),
    ok = weather_traffic:await_progress(Traffic, 1),
    block_schedulers(B, prove:rounds(2500, 20000)),
    finish([A, B], [Traffic]).

%% With thousands of packets in flight, both faults leave more than a thousand gaps in the stream.
a_long_path_recovers_from_heavy_loss_and_reordering(Config) ->
    Windows = lists:sublist([8 * ?MIB, 1024 * ?MIB, 64 * 1024], prove:rounds(1, 3)),
    lists:foreach(fun(Window) -> recover_on_a_long_path(Config, Window) end, Windows).

recover_on_a_long_path(Config, Window) ->
    Settings = [{both, delay, 100}, {both, mtu, 1500}, {both, queue, 8000000}],
    {A, B, Path} = start_pair(Config, [{send_window, Window}, {receive_window, Window}], Settings),
    Traffic = weather_traffic:start(A, B, [bulk]),
    lists:foreach(
        fun(Fault) ->
            ok = weather_traffic:await_progress(Traffic, min(3 * Window, 24 * ?MIB)),
            ok = impaired:set(Path, forward, hold, 60),
            for_a_while(Path, [{forward, Fault, 0.4, 0}], 1000)
        end,
        [loss, reorder]
    ),
    finish([A, B], [Traffic]),
    [ok = cluster:stop(Node, halt) || Node <- [A, B]],
    impaired:stop(Path).

a_channel_survives_random_weather(Config) ->
    Rounds = prove:rounds(12, 400),
    {A, B, Path} = start_pair(Config, [], [{both, rate, 100000000}, {both, delay, 1}]),
    Before = [test_os:memory(cluster:os_pid(Node), "VmRSS") || Node <- [A, B]],
    Traffic = [weather_traffic:start(From, To, [mixed, mixed]) || {From, To} <- [{A, B}, {B, A}]],
    [ok = weather_traffic:await_progress(One, 1) || One <- Traffic],
    %% Each kind occurs once in every ten rounds.
    Kinds = lists:sublist(lists:append([shuffle(kinds()) || _ <- lists:seq(0, Rounds div 10)]), Rounds),
    prove:check("weather, changes of a path and its nodes", Rounds, fun() ->
        lists:foreach(
            fun(Kind) ->
                Milliseconds = rand:uniform(prove:rounds(700, 4000)),
                ct:log("~p for ~b ms", [Kind, Milliseconds]),
                [ok = weather_traffic:switch(One, pick([bulk, mixed])) || One <- Traffic],
                change(Kind, Path, pick([A, B]), Milliseconds),
                assert_no_nodedown([A, B]),
                %% Two outages in a row could together be longer than the timeout.
                [ok = weather_traffic:await_progress(One, 1) || One <- Traffic]
            end,
            Kinds
        ),
        [ok = impaired:set(Path, both, Key, Value) || {Key, Value} <- [{loss, 0}, {reorder, 0}, {rate, off}, {delay, 1}]],
        finish([A, B], Traffic),
        Grown = [test_os:memory(cluster:os_pid(Node), "VmHWM") - Start || {Node, Start} <- lists:zip([A, B], Before)],
        ct:pal("the nodes grew by at most ~w MiB", [[Bytes div ?MIB || Bytes <- Grown]]),
        ?assertEqual([], [Bytes || Bytes <- Grown, Bytes > ?MEMORY]),
        {0, []}
    end).

%%%===================================================================
%%% Weather
%%%===================================================================

kinds() ->
    [loss, heavy_loss, blackout, reordering, duplication, delay, rate, mtu, stall, pause].

%% Changes of the first group end after the time. Those of the second stay until the next one of their kind.
change(heavy_loss, Path, _Node, Milliseconds) ->
    for_a_while(Path, [{direction(), loss, pick([0.2, 0.4, 0.7]), 0}], Milliseconds div 2);
change(blackout, Path, _Node, Milliseconds) ->
    for_a_while(Path, [{direction(), blackout, true, false}], Milliseconds * 3 div 4);
change(stall, _Path, Node, Milliseconds) ->
    block_schedulers(Node, 2 * Milliseconds);
change(pause, _Path, Node, Milliseconds) ->
    cluster:signal(Node, "STOP"),
    timer:sleep(Milliseconds),
    cluster:signal(Node, "CONT");
change(Kind, Path, _Node, Milliseconds) ->
    Direction = direction(),
    Settings = [{Key, pick(Values)} || {Key, Values} <- choices(Kind)],
    ct:log("~p: ~p", [Direction, Settings]),
    [ok = impaired:set(Path, Direction, Key, Value) || {Key, Value} <- Settings],
    timer:sleep(Milliseconds).

choices(loss) -> [{burst, [off, 3, 8]}, {loss, [0, 0.001, 0.01, 0.05]}];
choices(reordering) -> [{hold, [1, 10, 60]}, {reorder, [0, 0.01, 0.1, 0.4]}];
choices(duplication) -> [{duplicate, [0, 0.01, 0.3]}];
choices(delay) -> [{delay, [0, 1, 10, 50, 150]}, {jitter, [0, 0, 5, 30]}];
choices(rate) -> [{rate, [10000000, 50000000, 200000000]}, {queue, [30000, 262144, 1000000]}];
choices(mtu) -> [{mtu, [1280, 1500, 4000, off]}].

direction() ->
    pick([forward, backward, both]).

for_a_while(Path, Changes, Milliseconds) ->
    ct:log("~p", [Changes]),
    [ok = impaired:set(Path, Direction, Key, Value) || {Direction, Key, Value, _} <- Changes],
    timer:sleep(Milliseconds),
    [ok = impaired:set(Path, Direction, Key, Value) || {Direction, Key, _, Value} <- Changes].

%% As a NIF or a garbage collection that takes long. The node must have one scheduler.
block_schedulers(Node, Milliseconds) ->
    cluster:run(Node, fun() ->
        erts_debug:set_internal_state(available_internal_state, true),
        erts_debug:set_internal_state(sleep, Milliseconds)
    end).

pick(List) ->
    lists:nth(rand:uniform(length(List)), List).

shuffle(List) ->
    [Element || {_, Element} <- lists:sort([{rand:uniform(), Element} || Element <- List])].

%%%===================================================================
%%% Nodes
%%%===================================================================

%% The long run has the default timeout. The short one runs beside other suites, which can pause it for seconds.
timeouts() ->
    [{idle_timeout_ms, prove:rounds(30000, 5000)}].

start_pair(Config, Env, Settings) ->
    Options = #{args => ["+S", "1:1"], env => Env ++ timeouts()},
    Suffix = integer_to_list(erlang:unique_integer([positive])),
    [A, B] = [cluster:start(?config(cluster, Config), list_to_atom(Name ++ Suffix), Options) || Name <- ["a", "b"]],
    Path = impaired:between(A, B, #{seed => ?config(seed, Config), settings => Settings}),
    ok = cluster:connect(A, B),
    {A, B, Path}.

finish(Nodes, Traffic) ->
    assert_no_nodedown(Nodes),
    Results = [weather_traffic:finish(One) || One <- Traffic],
    ct:pal("~b messages arrived", [lists:sum([Count || {Count, _} <- Results])]),
    ?assertEqual([], lists:append([Wrong || {_, Wrong} <- Results])),
    assert_no_nodedown(Nodes).

assert_no_nodedown(Nodes) ->
    ?assertEqual([], [Event || Node <- Nodes, Event <- cluster:events(Node), element(1, Event) =:= nodedown]).
