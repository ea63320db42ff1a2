%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A channel on a bad path and between busy nodes: it stays, loses nothing and needs bounded memory.
%%%
%%% `BARREL_P2P_SEED' repeats the choices of a run. Each sleep is the length of a fault or of a
%%% measurement.
-module(weather_SUITE).
-tier(slow).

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
    a_channel_survives_random_weather/1,
    a_link_follows_the_weather_of_its_paths/1,
    a_tcp_tunnel_is_kept_when_its_line_slows_down/1,
    a_tcp_tunnel_that_passes_nothing_is_replaced/1
]).

-define(MIB, (1024 * 1024)).
%% What SECURITY.md allows a link to hold of received bytes, and `send_window', `pull_budget' and `+zdbbl'.
-define(MEMORY, ((46 + 8 + 4 + 1) * ?MIB)).
%% The time in which a link must leave a slow path.
-define(MOVE_MS, 60000).
-define(TCP_PORT, 9101).
%% Round trips in milliseconds: of a line without a fault, and the least that traffic adds on a throttled one.
-define(CLEAR_RTT, 10).
-define(QUEUE_RTT, 100).
%% The datagram size with which a link starts. Each probe of its MTU search is larger.
-define(INITIAL_MTU, 1200).
%% An MTU search is over after this time without a probe, as in `engine/sizes.rs'.
-define(SEARCH_PAUSE_MS, 3000).

suite() ->
    [prove:timetrap(4, 60)].

all() ->
    [
        a_receiver_with_a_blocked_scheduler_loses_nothing,
        a_long_path_recovers_from_heavy_loss_and_reordering,
        a_channel_survives_random_weather
    ] ++ [Case || prove:is_full(), Case <- path_cases()].

%% These need root, and assert times.
path_cases() ->
    [
        a_link_follows_the_weather_of_its_paths,
        a_tcp_tunnel_is_kept_when_its_line_slows_down,
        a_tcp_tunnel_that_passes_nothing_is_replaced
    ].

init_per_suite(Config) ->
    case impaired:unavailable(udp) of
        false -> Config;
        {true, Why} -> {skip, Why}
    end.

end_per_suite(_Config) ->
    ok.

init_per_testcase(Case, Config) ->
    case lists:member(Case, path_cases()) andalso impaired:unavailable(tun) of
        false -> set_seed(Config);
        {true, Why} -> {skip, Why}
    end.

set_seed(Config) ->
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

%% The seed fixes the changes and their times. Half of them concern the path in use, which may differ between runs.
a_link_follows_the_weather_of_its_paths(Config) ->
    Network = four_paths:create(Config),
    Lines = maps:from_keys(four_paths:names(), {open, ?CLEAR_RTT}),
    maps:foreach(fun(Name, Line) -> set_line(Network, Name, Line) end, Lines),
    B = four_paths:start_member(Config, Network, b, [{tcp_port, ?TCP_PORT}]),
    A = four_paths:start_member(Config, Network, a, [{tcp_port, ?TCP_PORT}, {contact_nodes, [B]}]),
    Relays = [four_paths:start_member(Config, Network, Name, [{contact_nodes, [B]}]) || Name <- [relay1, relay2]],
    netns:await_members([A, B | Relays]),
    ok = cluster:connect(A, B),
    Traffic = [weather_traffic:start(From, To, [light]) || {From, To} <- [{A, B}, {B, A}]],
    Kinds = lists:append([shuffle([block, block, throttle, delay, restore, restore]) || _ <- lists:seq(1, 5)]),
    prove:check("weather, changes of single paths", length(Kinds), fun() ->
        Round = fun(Kind, Before) ->
            After = change_one_line(Network, Kind, four_paths:current(A, B), Before),
            Late = await_good_path({A, B}, After, erlang:monotonic_time(millisecond)),
            timer:sleep(rand:uniform(8000)),
            {Late, After}
        end,
        {Results, _} = lists:mapfoldl(Round, Lines, Kinds),
        maps:foreach(fun(Name, Line) -> set_line(Network, Name, Line) end, Lines),
        assert_channel_lasts({A, B}),
        [?assertMatch({_Count, []}, weather_traffic:finish(One)) || One <- Traffic],
        Failures = lists:append(Results),
        {length(Failures), Failures}
    end).

%% The queue of the slow line holds eight seconds, which is longer than the idle timeout.
a_tcp_tunnel_is_kept_when_its_line_slows_down(Config) ->
    {Network, [A, B, Relayed] = Nodes} = start_with_only_tcp(Config),
    Connects = four_paths:tcp_connects(Network),
    Pairs = [{A, B}, {B, A}, {A, Relayed}, {Relayed, A}],
    complete_mtu_searches(Pairs),
    prove:check("weather, transfers over a slow TCP tunnel", length(Pairs), fun() ->
        Percents = [{Pair, transfer_on_a_slow_line(Network, Pair)} || Pair <- Pairs],
        ct:pal("bytes on the line, in percent of the transfer: ~p", [Percents]),
        ?assertEqual(Connects, four_paths:tcp_connects(Network)),
        assert_no_nodedown(Nodes),
        [?assertEqual([], lost_members(Node)) || Node <- Nodes],
        Wasteful = [Result || {_, Percent} = Result <- Percents, Percent > 125],
        {length(Wasteful), Wasteful}
    end).

%% The system of a stopped node still acknowledges segments, as a proxy does whose backend hangs.
a_tcp_tunnel_that_passes_nothing_is_replaced(Config) ->
    {Network, [A, B, _]} = start_with_only_tcp(Config),
    Traffic = weather_traffic:start(A, B, [light]),
    Blackout = fun(IsOn) -> four_paths:set(Network, tcp, [{blackout, IsOn}]) end,
    Signal = fun(Signal) -> cluster:signal(B, Signal) end,
    lists:foreach(
        fun({Fault, Start, End}) ->
            ok = weather_traffic:await_progress(Traffic, ?MIB),
            Before = four_paths:tcp_connects(Network),
            Fault(Start),
            {Us, true} = timer:tc(cluster, poll, [fun() -> four_paths:tcp_connects(Network) > Before end, 3000, 50]),
            Fault(End),
            ct:pal("a new connection after ~b ms", [Us div 1000])
        end,
        [{Blackout, true, false}, {Signal, "STOP", "CONT"}]
    ),
    finish([A, B], [Traffic]).

%%%===================================================================
%%% Single paths
%%%===================================================================

%% A line is `blocked', or `{open | throttled, RoundTripMs}'. The last one that works is not blocked.
change_one_line(Network, Kind, Current, Lines) ->
    Shuffled = shuffle(four_paths:names()),
    Ordered = pick([[Current], []]) ++ Shuffled,
    Line = new_line(Kind),
    IsAllowed = fun(Name) ->
        IsChange = maps:get(Name, Lines, Line) =/= Line,
        IsChange andalso lists:usort(maps:values(Lines#{Name := Line})) =/= [blocked]
    end,
    case lists:search(IsAllowed, Ordered) of
        {value, Name} ->
            ct:log("on ~s: ~s becomes ~w", [Current, Name, Line]),
            set_line(Network, Name, Line),
            Lines#{Name := Line};
        false ->
            Lines
    end.

new_line(block) -> blocked;
new_line(throttle) -> {throttled, ?CLEAR_RTT};
new_line(delay) -> {open, pick([30, 80, 200])};
new_line(restore) -> {open, ?CLEAR_RTT}.

%% A throttled line carries a quarter of the traffic.
set_line(Network, Name, blocked) ->
    four_paths:set(Network, Name, [{blackout, true}]);
set_line(Network, Name, {throttled, Rtt}) ->
    four_paths:set(Network, Name, [{delay, Rtt div 2}, {rate, 256000}, {queue, 32768}, {blackout, false}]);
set_line(Network, Name, {open, Rtt}) ->
    four_paths:set(Network, Name, [{delay, Rtt div 2}, {rate, off}, {blackout, false}]).

%% Returns a list with the failure if the time runs out.
await_good_path({A, B} = Pair, Lines, Start) ->
    assert_channel_lasts(Pair),
    Current = four_paths:current(A, B),
    Ms = erlang:monotonic_time(millisecond) - Start,
    case is_good(maps:get(Current, Lines, blocked), Lines) of
        true ->
            ct:log("on ~s after ~b ms: ~w", [Current, Ms, Lines]),
            [];
        false when Ms > ?MOVE_MS ->
            ct:log("on ~s for too long: ~w", [Current, Lines]),
            [{stays_on, Current, Lines}];
        false ->
            timer:sleep(100),
            await_good_path(Pair, Lines, Start)
    end.

is_good(blocked, _Lines) -> false;
is_good({throttled, Rtt}, Lines) -> is_good({open, Rtt + ?QUEUE_RTT}, Lines);
is_good({open, Rtt}, Lines) -> [Other || {open, Other} <- maps:values(Lines), 2 * Other =< Rtt] =:= [].

assert_channel_lasts({A, B}) ->
    Events = cluster:events(A) ++ cluster:events(B),
    ?assertEqual([], [Event || {nodedown, Node, _} = Event <- Events, Node =:= A orelse Node =:= B]).

%% The first node reaches the second over TCP, and the third through the second.
start_with_only_tcp(Config) ->
    Network = four_paths:create(Config),
    [set_line(Network, Name, blocked) || Name <- four_paths:names() -- [tcp]],
    four_paths:set(Network, tcp, [{delay, 40}, {rate, 2000000}, {queue, 65536}]),
    B = four_paths:start_member(Config, Network, b, [{tcp_port, ?TCP_PORT}]),
    Relayed = four_paths:start_member(Config, Network, relay1, [{contact_nodes, [B]}]),
    A = four_paths:start_member(Config, Network, a, [{contact_nodes, [lists:concat(["tcp:10.91.0.1:", ?TCP_PORT])]}]),
    Nodes = [A, B, Relayed],
    netns:await_members(Nodes),
    [ok = cluster:connect(A, Peer) || Peer <- [B, Relayed]],
    ?assertEqual([tcp, b], [four_paths:current(A, Peer) || Peer <- [B, Relayed]]),
    lists:foreach(fun collect_member_events/1, Nodes),
    {Network, Nodes}.

%% The first large message in a direction starts an MTU search. Through the relay it loses about
%% twenty probes, one after the other. That cost does not grow with a transfer, so it must not count
%% in the percentage.
complete_mtu_searches(Pairs) ->
    lists:foreach(fun(Pair) -> transfer(Pair, 64 * 1024) end, Pairs),
    IsOver = fun() -> lists:max(bytes_sent_during(Pairs, ?SEARCH_PAUSE_MS)) < ?INITIAL_MTU end,
    ?assert(cluster:poll(IsOver, 60000, 50)),
    [?assertMatch(#{mtu := Mtu} when Mtu > ?INITIAL_MTU, path_stats(Pair)) || Pair <- Pairs].

bytes_sent_during(Pairs, Milliseconds) ->
    Read = fun() -> [maps:get(sent_bytes, path_stats(Pair)) || Pair <- Pairs] end,
    Before = Read(),
    timer:sleep(Milliseconds),
    [New - Old || {Old, New} <- lists:zip(Before, Read())].

path_stats({From, To}) ->
    {ok, Stats} = cluster:call(From, barrel_p2p_path_stats, summary, [To]),
    Stats.

%% Returns the bytes on the line in percent of the transfer. The first transfer opens the windows.
transfer_on_a_slow_line(Network, Pair) ->
    Size = 150000,
    transfer(Pair, ?MIB),
    four_paths:set(Network, tcp, [{rate, 64000}]),
    Before = four_paths:line_bytes(Network, tcp),
    transfer(Pair, Size),
    Bytes = four_paths:line_bytes(Network, tcp) - Before,
    four_paths:set(Network, tcp, [{rate, 2000000}]),
    Bytes * 100 div Size.

transfer({From, To}, Size) ->
    Size = cluster:run(From, fun() -> erpc:call(To, erlang, byte_size, [<<0:Size/unit:8>>], 60000) end).

%% The events stay in the mailbox of a process.
collect_member_events(Node) ->
    Collect = fun() ->
        barrel_p2p:subscribe(),
        timer:sleep(infinity)
    end,
    true = cluster:run(Node, fun() -> register(member_events, spawn(Collect)) end).

lost_members(Node) ->
    {messages, Events} = cluster:run(Node, fun() -> process_info(whereis(member_events), messages) end),
    [Member || {barrel_p2p_event, {node_down, Member, _}} <- Events].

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
