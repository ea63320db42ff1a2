%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Races between connects and disconnects. A connect to a running node must always succeed.
%%%
%%% A round starts at the same time on all its nodes, with a skew that varies by round, so that the steps of the nodes
%%% interleave in every order. A round fails if a connect returns `false', if a connection is then missing or broken on
%%% either side, or on an unexpected `nodeup' or `nodedown'. The same races run over `inet_tcp', to show that the suite
%%% demands no more than OTP provides.
-module(races_SUITE).
-tier(slow).

%% They read /proc.
-linux_only([
    connects_and_disconnects_leak_nothing,
    new_links_leak_nothing
]).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, groups/0, suite/0, init_per_group/2, end_per_group/2]).
%% Races
-export([
    both_dial_at_once/1,
    both_dial_at_once_without_a_link/1,
    the_closer_dials_at_once/1,
    the_other_side_dials_on_nodedown/1,
    both_dial_after_a_close/1,
    three_dial_each_other_at_once/1,
    a_third_joins_while_two_race/1
]).
%% Restarts and leaks
-export([
    a_node_restarted_on_its_old_port_is_reached_at_once/1,
    a_node_restarted_on_another_port_is_reached_at_once/1,
    connects_and_disconnects_leak_nothing/1,
    new_links_leak_nothing/1
]).

%% Deadline for an expected event. The tests do not measure how long it takes.
-define(SOON, 60000).
%% On a new connection `rex' queries its peer. A reply after a disconnect would reconnect the nodes.
-define(ONLY_WHEN_ASKED, [{dist_auto_connect, never}]).
-define(NEVER_IDLE, [{idle_timeout_ms, 600000}]).
%% The number of failed rounds that are reported in full.
-define(MAX_REPORTED, 5).

suite() ->
    [prove:timetrap(3, 60)].

all() ->
    %% the races over TCP show what OTP itself guarantees
    [{group, races}, {group, repeated} | [{group, races_over_tcp} || prove:is_full()]].

groups() ->
    Races = [
        both_dial_at_once,
        the_closer_dials_at_once,
        the_other_side_dials_on_nodedown,
        both_dial_after_a_close,
        three_dial_each_other_at_once,
        a_third_joins_while_two_race
    ],
    [
        {races, [], Races ++ [both_dial_at_once_without_a_link]},
        {races_over_tcp, [], Races},
        {repeated, [], [
            a_node_restarted_on_its_old_port_is_reached_at_once,
            a_node_restarted_on_another_port_is_reached_at_once,
            connects_and_disconnects_leak_nothing,
            new_links_leak_nothing
        ]}
    ].

init_per_group(races, Config) ->
    racers(barrel_p2p, prove:rounds(21, 500), Config);
init_per_group(races_over_tcp, Config) ->
    racers(inet_tcp, 500, Config);
init_per_group(repeated, Config) ->
    Config.

racers(Carrier, Rounds, Config) ->
    Cluster = cluster:new(Config),
    Nodes = [cluster:start(Cluster, Name, #{carrier => Carrier, kernel => ?ONLY_WHEN_ASKED}) || Name <- [a, b, c]],
    [{cluster, Cluster}, {nodes, Nodes}, {carrier, Carrier}, {rounds, Rounds} | Config].

end_per_group(_Group, _Config) ->
    ok.

%%%===================================================================
%%% Races
%%%===================================================================

both_dial_at_once(Config) ->
    [A, B, _] = ?config(nodes, Config),
    races("both dial at once", [A, B], disconnected, Config, fun(Round) ->
        [{A, 0, [{connect, B}]}, {B, skew(Round, 300), [{connect, A}]}]
    end).

%% If the link of the previous round remains, only streams race. This case makes the links race.
both_dial_at_once_without_a_link(Config) ->
    [A, B, _] = ?config(nodes, Config),
    races("both dial at once, no link", [A, B], no_link, Config, fun(Round) ->
        [{A, 0, [{connect, B}]}, {B, skew(Round, 700), [{connect, A}]}]
    end).

%% The other side may not have seen the disconnect yet.
the_closer_dials_at_once(Config) ->
    [A, B, _] = ?config(nodes, Config),
    races("the closer dials", [A, B], connected, Config, fun(Round) ->
        {Closer, Other} = turn(Round, A, B),
        [{Closer, 0, [{disconnect, Other}, {connect, Other}]}]
    end).

the_other_side_dials_on_nodedown(Config) ->
    [A, B, _] = ?config(nodes, Config),
    races("the other side dials", [A, B], connected, Config, fun(Round) ->
        {Closer, Other} = turn(Round, A, B),
        [{Closer, skew(11, 300), [{disconnect, Other}]}, {Other, 0, [{await_end, Closer}, {connect, Closer}]}]
    end).

both_dial_after_a_close(Config) ->
    [A, B, _] = ?config(nodes, Config),
    races("both dial after a close", [A, B], connected, Config, fun(Round) ->
        {Closer, Other} = turn(Round, A, B),
        [
            {Closer, skew(11, 300), [{disconnect, Other}, {connect, Other}]},
            {Other, 0, [{await_end, Closer}, {connect, Closer}]}
        ]
    end).

three_dial_each_other_at_once(Config) ->
    Nodes = [A, B, C] = ?config(nodes, Config),
    races("three dial each other", Nodes, disconnected, Config, fun(Round) ->
        [
            {A, 0, [{connect_all, [B, C]}]},
            {B, skew(Round, 300), [{connect_all, [C, A]}]},
            {C, skew(Round * 5, 300), [{connect_all, [A, B]}]}
        ]
    end).

a_third_joins_while_two_race(Config) ->
    Nodes = [A, B, C] = ?config(nodes, Config),
    races("a third joins", Nodes, disconnected, Config, fun(Round) ->
        [
            {A, 0, [{connect, B}]},
            {B, skew(Round, 300), [{connect, A}]},
            {C, skew(Round * 5, 300), [{connect_all, [A, B]}]}
        ]
    end).

%% Microseconds relative to the other nodes, from -10 to 10 steps.
skew(Round, Step) ->
    (Round rem 21 - 10) * Step.

turn(Round, A, B) ->
    case Round rem 2 of
        0 -> {A, B};
        1 -> {B, A}
    end.

races(Kind, Nodes, Before, Config, Script) ->
    Rounds = ?config(rounds, Config),
    Title = lists:flatten(io_lib:format("race, ~ts, ~ts", [?config(carrier, Config), Kind])),
    prove:check(Title, Rounds, fun() ->
        Failed = [
            #{round => Round, skews => [{Node, Skew} || {Node, Skew, _} <- Script(Round)], failed => Failures}
         || Round <- lists:seq(1, Rounds), Failures <- [race(Nodes, Before, Script(Round))], Failures =/= []
        ],
        {length(Failed), lists:sublist(Failed, ?MAX_REPORTED)}
    end).

race(Nodes, Before, Script) ->
    ok = prepare(Before, Nodes),
    Ready = [{Node, Skew, cluster:call(Node, races_node, ready, [Actions])} || {Node, Skew, Actions} <- Script],
    %% long enough for the calls to reach all nodes
    At = erlang:system_time(microsecond) + 15000,
    Failures = lists:append(
        cluster:parallel([fun() -> cluster:call(Node, races_node, go, [Pid, At + Skew]) end || {Node, Skew, Pid} <- Ready])
    ),
    Failures ++ lists:append([check_connection(From, To) || From <- Nodes, To <- Nodes, From =/= To]) ++
        lists:append([check_events(Before, On, Of) || On <- Nodes, Of <- Nodes, On =/= Of]).

prepare(connected, Nodes) ->
    ok = forget_events(Nodes),
    NewPairs = [
        Pair
     || From <- Nodes, To <- Nodes, From < To, not lists:member(To, cluster:call(From, erlang, nodes, [connected])),
        ok =:= cluster:connect(From, To), Pair <- [{From, To}, {To, From}]
    ],
    _ = [ok = cluster:await_nodeup(On, Of, ?SOON) || {On, Of} <- NewPairs],
    forget_events(Nodes);
prepare(disconnected, Nodes) ->
    ok = forget_events(Nodes),
    Parted = [
        Pair
     || From <- Nodes, To <- Nodes, From < To, cluster:call(From, erlang, disconnect_node, [To]), Pair <- [{From, To}, {To, From}]
    ],
    _ = [cluster:await_nodedown(On, Of, ?SOON) || {On, Of} <- Parted],
    forget_events(Nodes);
prepare(no_link, [A, _] = Nodes) ->
    ok = prepare(disconnected, Nodes),
    ok = cluster:call(A, races_node, reopen, []),
    Names = [atom_to_binary(Node) || Node <- Nodes],
    No = fun() -> [Name || #{name := Name} <- barrel_p2p_endpoint:links(), lists:member(Name, Names)] =:= [] end,
    [true = cluster:await(Node, No, ?SOON) || Node <- Nodes],
    ok.

forget_events(Nodes) ->
    [ok = cluster:forget_events(Node) || Node <- Nodes],
    ok.

%% Waits for the connection before sending, because a send could create it. The acceptor may see it last.
check_connection(From, To) ->
    Connected = {lists, member, [To, {erlang, nodes, [connected]}]},
    case cluster:call(From, cluster, poll, [Connected, ?SOON, 1]) of
        true ->
            case cluster:call(From, rpc, call, [To, erlang, node, []]) of
                To -> [];
                Other -> [{From, calls, To, Other}]
            end;
        {late, _} ->
            [{From, not_connected, To}]
    end.

%% Expects exactly one `nodeup', after a `nodedown' if the nodes were connected before.
check_events(Before, On, Of) ->
    Expected =
        case Before of
            connected -> [nodedown, nodeup];
            _ -> [nodeup]
        end,
    case [Event || Event <- cluster:events(On), element(2, Event) =:= Of] of
        Events when length(Events) =:= length(Expected) ->
            case [Kind || {Kind, _, _} <- Events] of
                Expected -> [];
                _ -> [{On, Events}]
            end;
        Events ->
            [{On, Events}]
    end.

%%%===================================================================
%%% Restarts
%%%===================================================================

a_node_restarted_on_its_old_port_is_reached_at_once(Config) ->
    restarts("restarts on the old port", Config, fun(Cluster, A, Round) ->
        {ok, Port} = port(A),
        cluster:stop(A, lists:nth(1 + Round rem 3, [halt, sigkill, init_stop])),
        A = cluster:restart(Cluster, A),
        ?assertEqual({ok, Port}, port(A))
    end).

a_node_restarted_on_another_port_is_reached_at_once(Config) ->
    restarts("restarts on another port", Config, fun(Cluster, A, Round) ->
        {ok, Port} = port(A),
        %% Only orderly stops: packets to the old port get no reply from the new process.
        cluster:stop(A, lists:nth(1 + Round rem 2, [halt, init_stop])),
        [Another | _] = [P || P <- cluster:free_ports(2), P =/= Port],
        A = cluster:restart(Cluster, A, #{env => [{listen_port, Another} | ?NEVER_IDLE]}),
        ?assertEqual({ok, Another}, port(A))
    end).

%% Two peers that stay up reconnect after each restart.
restarts(Kind, Config, Restart) ->
    Cluster = ?config(cluster, Config),
    [A | Others] = [
        cluster:start(Cluster, Name, #{env => [{listen_port, Port} | ?NEVER_IDLE]})
     || {Name, Port} <- lists:zip([a, b, c], cluster:free_ports(3))
    ],
    Rounds = prove:rounds(3, 200),
    prove:check(Kind, Rounds, fun() ->
        [?assertEqual(pong, cluster:ping(Other, A)) || Other <- Others],
        Failed = [
            {Round, Failures}
         || Round <- lists:seq(1, Rounds),
            Failures <- [restart(Cluster, A, Others, Round, Restart)],
            Failures =/= []
        ],
        {length(Failed), lists:sublist(Failed, ?MAX_REPORTED)}
    end).

restart(Cluster, A, Others, Round, Restart) ->
    _ = Restart(Cluster, A, Round),
    lists:append([reached_again(Other, A) || Other <- Others]).

%% The peer sees `nodedown', and its next connect succeeds.
reached_again(Other, Node) ->
    %% after a kill, the new process answers this packet with a stateless reset
    _ = cluster:call(Other, erlang, send, [{unregistered, Node}, anything]),
    case {cluster:await_nodedown(Other, Node, ?SOON), cluster:ping(Other, Node)} of
        {connection_closed, pong} -> [];
        Wrong -> [{Other, Wrong}]
    end.

%%%===================================================================
%%% Growth
%%%===================================================================

%% New streams on one long-lived link.
connects_and_disconnects_leak_nothing(Config) ->
    Nodes = [A, B] = two(Config),
    %% from both sides in turn
    Cycles = fun(Count) ->
        Chunk = 50,
        lists:append([
            begin
                {From, To} = turn(Number, A, B),
                Failed = cluster:call(From, races_node, cycle, [To, Chunk]),
                [true = cluster:await(Node, fun() -> nodes(connected) =:= [] end, ?SOON) || Node <- Nodes],
                [{Number, Failed} || Failed =/= []]
            end
         || Number <- lists:seq(1, Count div Chunk)
        ])
    end,
    leak_nothing("connects and disconnects", Nodes, Cycles, prove:rounds(100, 2000), prove:rounds(300, 10000)).

%% A new endpoint, link and channel in each round.
new_links_leak_nothing(Config) ->
    Nodes = [A, B] = two(Config),
    Cycles = fun(Count) ->
        [
            {Round, Failed}
         || Round <- lists:seq(1, Count),
            ok <- [cluster:call(A, races_node, reopen, [])],
            {From, To} <- [turn(Round, A, B)],
            Failed <- cluster:call(From, races_node, cycle, [To, 1])
        ]
    end,
    leak_nothing("connects over new links", Nodes, Cycles, prove:rounds(20, 100), prove:rounds(60, 1000)).

two(Config) ->
    Cluster = ?config(cluster, Config),
    [cluster:start(Cluster, Name, #{env => ?NEVER_IDLE, kernel => ?ONLY_WHEN_ASKED}) || Name <- [a, b]].

leak_nothing(Kind, Nodes, Cycles, WarmUp, Count) ->
    _ = [ok = cluster:call(Node, growth, load_all_code, []) || Node <- Nodes],
    %% the first sample loads the test code
    _ = [resources(Node) || Node <- Nodes],
    ?assertEqual([], Cycles(WarmUp)),
    Before = [resources(Node) || Node <- Nodes],
    prove:check(Kind, Count, fun() ->
        Failed = Cycles(Count) ++ lists:append([grown(Node, Was, Count) || {Node, Was} <- lists:zip(Nodes, Before)]),
        {length(Failed), lists:sublist(Failed, ?MAX_REPORTED)}
    end).

grown(Node, Before, Count) ->
    Now = resources(Node),
    Difference = maps:map(fun(Key, Was) -> {Was, maps:get(Key, Now) - Was} end, Before),
    ct:pal("~ts after ~b rounds, before and more: ~0p", [Node, Count, Difference]),
    [{Node, Grown} || Grown <- growth:since(Before, fun() -> resources(Node) end)].

resources(Node) ->
    %% the harness stores all unconsumed events
    ok = cluster:forget_events(Node),
    cluster:call(Node, growth, resources, []).

%%%===================================================================
%%% Internal
%%%===================================================================

port(Node) ->
    cluster:call(Node, barrel_p2p_dist, listen_port, []).
