%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Clusters that are larger than the active view: twelve nodes with three neighbours
%%% each, and what happens to them. The cases of the group share one cluster, and each
%%% leaves it whole.
-module(clusters_SUITE).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, groups/0, init_per_group/2, end_per_group/2]).
%% Cases
-export([
    all_know_all_and_the_views_stay_small/1,
    a_service_of_a_member_that_is_no_neighbour_is_found_and_asked/1,
    a_node_that_leaves_is_told_of_and_returns/1,
    a_third_is_killed_and_the_views_of_the_living_are_full_again/1,
    a_busy_partition_heals_by_itself/1,
    a_rolling_restart_loses_nobody_no_service_and_no_value/1,
    a_vm_whose_events_nobody_takes_leaves_and_returns/1,
    twenty_nodes_join_at_once_through_one_contact/1
]).
%% On the nodes
-export([
    has_no_neighbour_of/1,
    serve/0, sees_services_of/1, ask_service/1,
    write/2, holds/2,
    subscriber/0, told/2,
    flood/1,
    suspend_store/0, resume_store/1
]).

-define(NODES, 12).
-define(ACTIVE, 3).
%% Generous: what is measured elsewhere is only waited for here.
-define(WAIT_MS, 60000).
-define(SHUFFLE_MS, 1000).

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [{group, twelve}, twenty_nodes_join_at_once_through_one_contact].

groups() ->
    [
        {twelve, [], [
            all_know_all_and_the_views_stay_small,
            a_service_of_a_member_that_is_no_neighbour_is_found_and_asked,
            a_node_that_leaves_is_told_of_and_returns,
            a_third_is_killed_and_the_views_of_the_living_are_full_again,
            a_busy_partition_heals_by_itself,
            a_rolling_restart_loses_nobody_no_service_and_no_value,
            a_vm_whose_events_nobody_takes_leaves_and_returns
        ]}
    ].

init_per_group(twelve, Config) ->
    %% this process ends before the first case begins
    Owner = spawn(fun() ->
        receive
            stop -> ok
        end
    end),
    {ok, Cluster} = barrel_p2p_test_cluster:start(?NODES, #{
        owner => Owner, dir => filename:join(?config(priv_dir, Config), "twelve"), env => env()
    }),
    [{cluster, Cluster}, {owner, Owner} | Config].

end_per_group(twelve, Config) ->
    ok = barrel_p2p_test_cluster:stop(?config(cluster, Config)),
    ?config(owner, Config) ! stop.

%% Periods that make what takes minutes in production take seconds.
env() ->
    [
        {active_size, ?ACTIVE},
        {shuffle_period, ?SHUFFLE_MS},
        {probe_period_ms, 1000},
        {suspect_timeout_ms, 1000},
        {keep_alive_ms, 500},
        {idle_timeout_ms, 3000},
        {drain_timeout_ms, 5000},
        %% in memory only: what one loses it has from the others
        {replicated_maps, [{restarts, #{}}, {halves, #{}}]}
    ].

%%%===================================================================
%%% Cases
%%%===================================================================

all_know_all_and_the_views_stay_small(Config) ->
    Cluster = ?config(cluster, Config),
    Nodes = whole(Cluster),
    await_full_views(Cluster),
    [
        begin
            Passive = on(Cluster, Node, passive_view),
            ?assert(length(Passive) =< 30),
            ?assertEqual([], Passive -- Nodes),
            %% gossip needs no channel of distribution
            ?assertEqual([], barrel_p2p_test_cluster:call(Cluster, Node, erlang, nodes, []))
        end
     || Node <- Nodes
    ].

a_service_of_a_member_that_is_no_neighbour_is_found_and_asked(Config) ->
    Cluster = ?config(cluster, Config),
    [First | _] = Nodes = whole(Cluster),
    serve(Cluster, Nodes),
    await_services(Cluster, Nodes, Nodes),
    [Far | _] = (Nodes -- [First]) -- on(Cluster, First, active_view),
    ?assertEqual({answer_of, Far}, barrel_p2p_test_cluster:call(Cluster, First, ?MODULE, ask_service, [Far])),
    ?assertEqual([Far], barrel_p2p_test_cluster:call(Cluster, First, erlang, nodes, [])).

a_node_that_leaves_is_told_of_and_returns(Config) ->
    Cluster = ?config(cluster, Config),
    [First, Leaver | _] = Nodes = whole(Cluster),
    Subscriber = subscribe(Cluster, First),
    Own = subscribe(Cluster, Leaver),
    ok = on(Cluster, Leaver, leave),
    await_told(Cluster, Leaver, Own, left),
    await_told(Cluster, First, Subscriber, {node_down, Leaver, left}),
    {[], []} = {on(Cluster, Leaver, active_view), on(Cluster, Leaver, passive_view)},
    ok = barrel_p2p_test_cluster:await_members(Cluster, Nodes -- [Leaver], ?WAIT_MS),
    await_services(Cluster, Nodes -- [Leaver], Nodes -- [Leaver]),
    ok = barrel_p2p_test_cluster:call(Cluster, Leaver, barrel_p2p, join, [First]),
    await_told(Cluster, Leaver, Own, joined),
    await_told(Cluster, First, Subscriber, {node_up, Leaver}),
    Nodes = whole(Cluster),
    %% what runs there is still registered there
    await_services(Cluster, Nodes, Nodes).

a_third_is_killed_and_the_views_of_the_living_are_full_again(Config) ->
    Cluster = ?config(cluster, Config),
    Nodes = whole(Cluster),
    {Dead, [Witness | _] = Living} = lists:split(?NODES div 3, Nodes),
    Subscriber = subscribe(Cluster, Witness),
    ok = barrel_p2p_test_cluster:kill_node(Cluster, Dead),
    Killed = erlang:monotonic_time(millisecond),
    await_full_views(Cluster),
    Full = erlang:monotonic_time(millisecond) - Killed,
    [await_told(Cluster, Witness, Subscriber, {node_down, Node, unreachable}) || Node <- Dead],
    ok = barrel_p2p_test_cluster:await_members(Cluster, Living, ?WAIT_MS),
    await_services(Cluster, Living, Living),
    Right = erlang:monotonic_time(millisecond) - Killed,
    %% the same names at other ports
    ok = barrel_p2p_test_cluster:restart_node(Cluster, Dead),
    [await_told(Cluster, Witness, Subscriber, {node_up, Node}) || Node <- Dead],
    Nodes = whole(Cluster),
    %% what ran there before does not run now
    await_services(Cluster, Nodes, Living),
    serve(Cluster, Dead),
    await_services(Cluster, Nodes, Nodes),
    {comment, io_lib:format("views full ~b ms after the kill, services right ~b ms (shuffle period ~b ms)", [Full, Right, ?SHUFFLE_MS])}.

%% Both halves forget the neighbours that they cannot reach, talk among themselves, and find
%% each other again when they can. Of what both wrote the last is left.
a_busy_partition_heals_by_itself(Config) ->
    Cluster = ?config(cluster, Config),
    Nodes = whole(Cluster),
    {Left, Right} = lists:split(?NODES div 2, Nodes),
    Before = #{disputed => before, removed_left => before, removed_right => before, untouched => before},
    write(Cluster, hd(Nodes), halves, Before),
    await_values(Cluster, Nodes, halves, Before),
    ok = barrel_p2p_test_cluster:partition(Cluster, [Left, Right]),
    [ok = barrel_p2p_test_cluster:await_members(Cluster, Half, ?WAIT_MS) || Half <- [Left, Right]],
    [await(Cluster, Node, {?MODULE, has_no_neighbour_of, [Nodes -- Half]}) || Half <- [Left, Right], Node <- Half],
    [await_services(Cluster, Half, Half) || Half <- [Left, Right]],
    [?assertEqual(ok, barrel_p2p_test_cluster:call(Cluster, Node, ?MODULE, flood, [100])) || Node <- Nodes],
    %% the right half writes when all of the left have written
    OfLeft = write_apart(Cluster, Left, left, removed_left, Before),
    OfRight = write_apart(Cluster, Right, right, removed_right, Before),
    ok = barrel_p2p_test_cluster:heal(Cluster),
    Nodes = whole(Cluster),
    await_services(Cluster, Nodes, Nodes),
    Both = maps:merge(OfLeft, OfRight),
    await_values(Cluster, Nodes, halves, maps:without([removed_left, removed_right], Both)),
    await_full_views(Cluster).

a_rolling_restart_loses_nobody_no_service_and_no_value(Config) ->
    Cluster = ?config(cluster, Config),
    Nodes = whole(Cluster),
    Values = maps:from_list([{{Node, N}, first} || Node <- Nodes, N <- lists:seq(1, 20)]),
    [write(Cluster, Node, restarts, own(Node, Values)) || Node <- Nodes],
    await_values(Cluster, Nodes, restarts, Values),
    All = lists:foldl(
        fun(Node, Expected) ->
            ok = barrel_p2p_test_cluster:restart_node(Cluster, Node),
            Nodes = whole(Cluster),
            %% those of all others have stayed
            await_services(Cluster, Nodes, Nodes -- [Node]),
            serve(Cluster, [Node]),
            %% values belong to nobody; what it writes now wins against what it wrote before
            await_values(Cluster, Nodes, restarts, Expected),
            Again = #{{Node, 1} => second},
            write(Cluster, Node, restarts, Again),
            await_values(Cluster, Nodes, restarts, maps:merge(Expected, Again)),
            maps:merge(Expected, Again)
        end,
        Values,
        Nodes
    ),
    ?assertEqual(?NODES, length([Key || {Key, second} <- maps:to_list(All)])),
    await_services(Cluster, Nodes, Nodes),
    await_full_views(Cluster).

%% A VM in which nobody takes events looks dead, whatever its native threads do, and is back when
%% somebody takes them.
a_vm_whose_events_nobody_takes_leaves_and_returns(Config) ->
    Cluster = ?config(cluster, Config),
    [Witness, Stuck | _] = Nodes = whole(Cluster),
    Subscriber = subscribe(Cluster, Witness),
    Suspender = barrel_p2p_test_cluster:call(Cluster, Stuck, ?MODULE, suspend_store, []),
    %% something that it has to be told
    ok = barrel_p2p_test_cluster:call(Cluster, Witness, barrel_p2p_plumtree, broadcast, [clusters, wake_up]),
    await_told(Cluster, Witness, Subscriber, {node_down, Stuck, unreachable}),
    ok = barrel_p2p_test_cluster:await_members(Cluster, Nodes -- [Stuck], ?WAIT_MS),
    await_services(Cluster, Nodes -- [Stuck], Nodes -- [Stuck]),
    ok = barrel_p2p_test_cluster:call(Cluster, Stuck, ?MODULE, resume_store, [Suspender]),
    await_told(Cluster, Witness, Subscriber, {node_up, Stuck}),
    Nodes = whole(Cluster),
    await_services(Cluster, Nodes, Nodes).

twenty_nodes_join_at_once_through_one_contact(Config) ->
    {ok, Cluster} = barrel_p2p_test_cluster:start(20, #{
        dir => filename:join(?config(priv_dir, Config), "twenty"), env => env(), join => false
    }),
    [Seed | Others] = Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    Join = fun(Node) ->
        barrel_p2p_test_cluster:call(Cluster, Node, barrel_p2p, join, [Seed, #{await => ?WAIT_MS}])
    end,
    ?assertEqual([ok || _ <- Others], cluster:at_once([fun() -> Join(Node) end || Node <- Others])),
    Nodes = whole(Cluster),
    await_full_views(Cluster),
    ok = barrel_p2p_test_cluster:stop(Cluster).

%%%===================================================================
%%% Steps
%%%===================================================================

%% Waits until all see all; answers them.
whole(Cluster) ->
    Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    ?assertEqual(ok, barrel_p2p_test_cluster:await_members(Cluster, Nodes, ?WAIT_MS)),
    Nodes.

on(Cluster, Node, Function) ->
    barrel_p2p_test_cluster:call(Cluster, Node, barrel_p2p, Function, []).

await(Cluster, Node, Condition) ->
    ?assertEqual(ok, barrel_p2p_test_cluster:await(Cluster, Node, Condition, ?WAIT_MS)).

serve(Cluster, Nodes) ->
    [?assertEqual(ok, barrel_p2p_test_cluster:call(Cluster, Node, ?MODULE, serve, [])) || Node <- Nodes].

%% These nodes see the services of those, and no others.
await_services(Cluster, Nodes, Of) ->
    [await(Cluster, Node, {?MODULE, sees_services_of, [Of]}) || Node <- Nodes].

write(Cluster, Node, Map, Values) ->
    ?assertEqual(ok, barrel_p2p_test_cluster:call(Cluster, Node, ?MODULE, write, [Map, maps:to_list(Values)])).

%% Each of these nodes holds these values, and no others.
await_values(Cluster, Nodes, Map, Values) ->
    [await(Cluster, Node, {?MODULE, holds, [Map, Values]}) || Node <- Nodes].

own(Node, Values) ->
    maps:filter(fun({Writer, _}, _) -> Writer =:= Node end, Values).

%% A half writes: each node a key of its own, one that both halves write, and one removal.
write_apart(Cluster, Half, Side, Removed, Before) ->
    Own = maps:from_list([{{written_apart, Node}, Side} || Node <- Half]),
    [write(Cluster, Node, halves, maps:with([{written_apart, Node}], Own)) || Node <- Half],
    Values = maps:merge(Before, Own#{disputed => Side}),
    write(Cluster, lists:last(Half), halves, #{disputed => Side}),
    ?assertEqual(ok, barrel_p2p_test_cluster:call(Cluster, hd(Half), barrel_p2p, map_remove, [halves, Removed])),
    Left = maps:remove(Removed, Values),
    await_values(Cluster, Half, halves, Left),
    Left.

%% Full as far as nobody has to be put out for it: who lacks a neighbour is one already of all
%% others that do. None of the dead is in a view, none has too many, and all hang together.
await_full_views(Cluster) ->
    Living = barrel_p2p_test_cluster:running(Cluster),
    Look = fun() ->
        Views = maps:from_list([{Node, on(Cluster, Node, active_view)} || Node <- Living]),
        is_full(Living, Views) orelse Views
    end,
    case cluster:poll(Look, ?WAIT_MS, 200) of
        true -> ok;
        {late, Views} -> ct:fail({views, Views})
    end.

is_full([First | _] = Living, Views) ->
    Lacking = [Node || Node <- Living, length(maps:get(Node, Views)) < ?ACTIVE],
    lists:all(fun(View) -> length(View) =< ?ACTIVE andalso View -- Living =:= [] end, maps:values(Views)) andalso
        lists:all(fun(Node) -> Lacking -- [Node | maps:get(Node, Views)] =:= [] end, Lacking) andalso
        lists:sort(reached([First], Views, [])) =:= Living.

reached([], _Views, Seen) ->
    Seen;
reached([Node | Rest], Views, Seen) ->
    case lists:member(Node, Seen) of
        true -> reached(Rest, Views, Seen);
        false -> reached(maps:get(Node, Views) ++ Rest, Views, [Node | Seen])
    end.

subscribe(Cluster, Node) ->
    barrel_p2p_test_cluster:call(Cluster, Node, ?MODULE, subscriber, []).

await_told(Cluster, Node, Subscriber, Event) ->
    ?assertEqual(ok, barrel_p2p_test_cluster:call(Cluster, Node, ?MODULE, told, [Subscriber, Event])).

%%%===================================================================
%%% On the nodes
%%%===================================================================

has_no_neighbour_of(Nodes) ->
    case [Node || Node <- barrel_p2p:active_view(), lists:member(Node, Nodes)] of
        [] -> true;
        Some -> Some
    end.

%% A process that answers, registered under the name of its node.
serve() ->
    Pid = spawn(fun answer/0),
    barrel_p2p:register_service({service, node()}, Pid, #{}).

answer() ->
    receive
        {ask, From} -> From ! {self(), {answer_of, node()}}
    end,
    answer().

sees_services_of(Nodes) ->
    Expected = lists:sort([{service, Node} || Node <- Nodes]),
    case barrel_p2p:list_services() of
        Expected -> true;
        Others -> Others
    end.

ask_service(Node) ->
    {ok, Node, Pid} = barrel_p2p:whereis_service({service, Node}),
    Pid ! {ask, self()},
    receive
        {Pid, Answer} -> Answer
    after ?WAIT_MS -> no_answer
    end.

write(Map, Values) ->
    lists:foreach(fun({Key, Value}) -> ok = barrel_p2p:map_put(Map, Key, Value) end, Values).

holds(Map, Expected) ->
    case maps:from_list(barrel_p2p:map_to_list(Map)) of
        Expected -> true;
        Others -> #{not_here => maps:to_list(Expected) -- maps:to_list(Others), not_expected => maps:to_list(Others) -- maps:to_list(Expected)}
    end.

%% A process that keeps what it is told.
subscriber() ->
    Pid = spawn(fun() -> keep([]) end),
    ok = barrel_p2p:subscribe(Pid),
    Pid.

keep(Events) ->
    receive
        {barrel_p2p_event, Event} ->
            keep([Event | Events]);
        {wanted, Event, From} ->
            Left = await_event(lists:member(Event, Events), Event, Events),
            From ! {self(), Event},
            keep(Left)
    end.

%% It is told once to who asks.
await_event(true, Event, Events) ->
    lists:delete(Event, Events);
await_event(false, Event, Events) ->
    receive
        {barrel_p2p_event, Event} -> Events;
        {barrel_p2p_event, Other} -> await_event(false, Event, [Other | Events])
    end.

told(Subscriber, Event) ->
    Subscriber ! {wanted, Event, self()},
    receive
        {Subscriber, Event} -> ok
    after ?WAIT_MS -> {not_told, Event, erlang:process_info(Subscriber, messages)}
    end.

%% Broadcasts until so many were taken; others may be refused, when much waits.
flood(0) ->
    ok;
flood(N) ->
    case barrel_p2p_plumtree:broadcast(flood, crypto:strong_rand_bytes(1000)) of
        ok -> flood(N - 1);
        {error, busy} -> flood(N)
    end.

%% Who suspends a process must live as long as it is to stand still.
suspend_store() ->
    Self = self(),
    Pid = spawn(fun() ->
        true = erlang:suspend_process(whereis(barrel_p2p_gossip)),
        Self ! {self(), suspended},
        receive
            {resume, From} ->
                true = erlang:resume_process(whereis(barrel_p2p_gossip)),
                From ! {self(), resumed}
        end
    end),
    receive
        {Pid, suspended} -> Pid
    end.

resume_store(Pid) ->
    Pid ! {resume, self()},
    receive
        {Pid, resumed} -> ok
    end.
