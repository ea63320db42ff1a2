%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Clusters that are larger than the active view: twelve nodes with three neighbours each. The cases of the group
%%% share one cluster, and each must leave all its members running and joined.
-module(clusters_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, groups/0, init_per_group/2, end_per_group/2]).
%% Cases
-export([
    all_nodes_see_all_members_and_the_views_stay_small/1,
    a_service_of_a_non_neighbour_is_found_and_called/1,
    a_node_that_leaves_is_reported_and_can_rejoin/1,
    views_fill_again_after_a_third_of_the_nodes_is_killed/1,
    a_busy_partition_heals_by_itself/1,
    a_rolling_restart_loses_no_member_service_or_value/1,
    a_node_that_does_not_read_its_events_is_down_until_it_resumes/1,
    many_nodes_join_at_once_through_one_contact/1
]).
%% On the nodes
-export([
    has_no_neighbour_of/1,
    serve/0, sees_services_of/1, ask_service/1,
    write/2, holds/2,
    subscriber/0, take_event/2,
    flood/1,
    suspend_gossip/0, resume_gossip/1
]).

-define(NODES, 12).
-define(ACTIVE, 3).
%% Generous: this suite does not measure time.
-define(WAIT_MS, 60000).
-define(SHUFFLE_MS, 1000).

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [{group, twelve}, many_nodes_join_at_once_through_one_contact].

groups() ->
    [
        {twelve, [], [
            all_nodes_see_all_members_and_the_views_stay_small,
            a_service_of_a_non_neighbour_is_found_and_called,
            a_node_that_leaves_is_reported_and_can_rejoin,
            views_fill_again_after_a_third_of_the_nodes_is_killed,
            a_busy_partition_heals_by_itself,
            a_rolling_restart_loses_no_member_service_or_value,
            a_node_that_does_not_read_its_events_is_down_until_it_resumes
        ]}
    ].

init_per_group(twelve, Config) ->
    [{cluster, cluster:start_joined(Config, ?NODES, env())} | Config].

end_per_group(_Group, _Config) ->
    ok.

%% Short periods, so that what takes minutes in production takes seconds.
env() ->
    [
        {active_size, ?ACTIVE},
        {shuffle_period, ?SHUFFLE_MS},
        {probe_period_ms, 1000},
        {suspect_timeout_ms, 1000},
        {keep_alive_ms, 500},
        {idle_timeout_ms, 3000},
        {drain_timeout_ms, 5000},
        %% not persisted: a restarted node gets the entries from the others
        {replicated_maps, [{restarts, #{}}, {halves, #{}}]}
    ].

%%%===================================================================
%%% Cases
%%%===================================================================

all_nodes_see_all_members_and_the_views_stay_small(Config) ->
    Cluster = ?config(cluster, Config),
    Nodes = await_all_members(Cluster),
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

a_service_of_a_non_neighbour_is_found_and_called(Config) ->
    Cluster = ?config(cluster, Config),
    [First | _] = Nodes = await_all_members(Cluster),
    serve(Cluster, Nodes),
    await_services(Cluster, Nodes, Nodes),
    [Far | _] = (Nodes -- [First]) -- on(Cluster, First, active_view),
    ?assertEqual({answer_of, Far}, barrel_p2p_test_cluster:call(Cluster, First, ?MODULE, ask_service, [Far])),
    ?assertEqual([Far], barrel_p2p_test_cluster:call(Cluster, First, erlang, nodes, [])).

a_node_that_leaves_is_reported_and_can_rejoin(Config) ->
    Cluster = ?config(cluster, Config),
    [First, Leaver | _] = Nodes = await_all_members(Cluster),
    Subscriber = subscribe(Cluster, First),
    Own = subscribe(Cluster, Leaver),
    ok = on(Cluster, Leaver, leave),
    assert_event(Cluster, Leaver, Own, left),
    assert_event(Cluster, First, Subscriber, {node_down, Leaver, left}),
    {[], []} = {on(Cluster, Leaver, active_view), on(Cluster, Leaver, passive_view)},
    ok = barrel_p2p_test_cluster:await_members(Cluster, Nodes -- [Leaver], ?WAIT_MS),
    await_services(Cluster, Nodes -- [Leaver], Nodes -- [Leaver]),
    ok = barrel_p2p_test_cluster:call(Cluster, Leaver, barrel_p2p, join, [First]),
    assert_event(Cluster, Leaver, Own, joined),
    assert_event(Cluster, First, Subscriber, {node_up, Leaver}),
    Nodes = await_all_members(Cluster),
    %% its services are registered again
    await_services(Cluster, Nodes, Nodes).

views_fill_again_after_a_third_of_the_nodes_is_killed(Config) ->
    Cluster = ?config(cluster, Config),
    Nodes = await_all_members(Cluster),
    {Dead, [Witness | _] = Running} = lists:split(?NODES div 3, Nodes),
    Subscriber = subscribe(Cluster, Witness),
    ok = barrel_p2p_test_cluster:kill_node(Cluster, Dead),
    Killed = erlang:monotonic_time(millisecond),
    await_full_views(Cluster),
    Full = erlang:monotonic_time(millisecond) - Killed,
    [assert_event(Cluster, Witness, Subscriber, {node_down, Node, unreachable}) || Node <- Dead],
    ok = barrel_p2p_test_cluster:await_members(Cluster, Running, ?WAIT_MS),
    await_services(Cluster, Running, Running),
    Right = erlang:monotonic_time(millisecond) - Killed,
    %% the same names at other ports
    ok = barrel_p2p_test_cluster:restart_node(Cluster, Dead),
    [assert_event(Cluster, Witness, Subscriber, {node_up, Node}) || Node <- Dead],
    Nodes = await_all_members(Cluster),
    %% the services of the previous incarnations are gone
    await_services(Cluster, Nodes, Running),
    serve(Cluster, Dead),
    await_services(Cluster, Nodes, Nodes),
    {comment, io_lib:format("views full ~b ms after the kill, services right ~b ms (shuffle period ~b ms)", [Full, Right, ?SHUFFLE_MS])}.

%% Both halves drop their unreachable neighbours, keep broadcasting, and merge when the partition heals. For a key that
%% both wrote, the last write wins.
a_busy_partition_heals_by_itself(Config) ->
    Cluster = ?config(cluster, Config),
    Nodes = await_all_members(Cluster),
    {Left, Right} = lists:split(?NODES div 2, Nodes),
    Before = #{disputed => before, removed_left => before, removed_right => before, untouched => before},
    write(Cluster, hd(Nodes), halves, Before),
    await_values(Cluster, Nodes, halves, Before),
    ok = barrel_p2p_test_cluster:partition(Cluster, [Left, Right]),
    [ok = barrel_p2p_test_cluster:await_members(Cluster, Half, ?WAIT_MS) || Half <- [Left, Right]],
    [await(Cluster, Node, {?MODULE, has_no_neighbour_of, [Nodes -- Half]}) || Half <- [Left, Right], Node <- Half],
    [await_services(Cluster, Half, Half) || Half <- [Left, Right]],
    [?assertEqual(ok, barrel_p2p_test_cluster:call(Cluster, Node, ?MODULE, flood, [100])) || Node <- Nodes],
    %% the right half writes after the left half
    OfLeft = write_in_half(Cluster, Left, left, removed_left, Before),
    OfRight = write_in_half(Cluster, Right, right, removed_right, Before),
    ok = barrel_p2p_test_cluster:heal(Cluster),
    Nodes = await_all_members(Cluster),
    await_services(Cluster, Nodes, Nodes),
    Both = maps:merge(OfLeft, OfRight),
    await_values(Cluster, Nodes, halves, maps:without([removed_left, removed_right], Both)),
    await_full_views(Cluster).

a_rolling_restart_loses_no_member_service_or_value(Config) ->
    Cluster = ?config(cluster, Config),
    Nodes = await_all_members(Cluster),
    Values = maps:from_list([{{Node, N}, first} || Node <- Nodes, N <- lists:seq(1, 20)]),
    [write(Cluster, Node, restarts, own(Node, Values)) || Node <- Nodes],
    await_values(Cluster, Nodes, restarts, Values),
    %% the first three are the contacts
    Restarted = lists:sublist(Nodes, prove:rounds(4, ?NODES)),
    All = lists:foldl(
        fun(Node, Expected) ->
            ok = barrel_p2p_test_cluster:restart_node(Cluster, Node),
            Nodes = await_all_members(Cluster),
            %% the services of all other nodes remain
            await_services(Cluster, Nodes, Nodes -- [Node]),
            serve(Cluster, [Node]),
            %% map entries survive their writer's restart, and its new writes win over its old ones
            await_values(Cluster, Nodes, restarts, Expected),
            Again = #{{Node, 1} => second},
            write(Cluster, Node, restarts, Again),
            await_values(Cluster, Nodes, restarts, maps:merge(Expected, Again)),
            maps:merge(Expected, Again)
        end,
        Values,
        Restarted
    ),
    ?assertEqual(length(Restarted), length([Key || {Key, second} <- maps:to_list(All)])),
    await_services(Cluster, Nodes, Nodes),
    await_full_views(Cluster).

%% A node whose gossip process does not read its events appears dead, although its native threads run. It returns when
%% the process resumes.
a_node_that_does_not_read_its_events_is_down_until_it_resumes(Config) ->
    Cluster = ?config(cluster, Config),
    [Witness, Stuck | _] = Nodes = await_all_members(Cluster),
    Subscriber = subscribe(Cluster, Witness),
    Suspender = barrel_p2p_test_cluster:call(Cluster, Stuck, ?MODULE, suspend_gossip, []),
    %% give the node an event to deliver
    ok = barrel_p2p_test_cluster:call(Cluster, Witness, barrel_p2p_plumtree, broadcast, [clusters, wake_up]),
    assert_event(Cluster, Witness, Subscriber, {node_down, Stuck, unreachable}),
    ok = barrel_p2p_test_cluster:await_members(Cluster, Nodes -- [Stuck], ?WAIT_MS),
    await_services(Cluster, Nodes -- [Stuck], Nodes -- [Stuck]),
    ok = barrel_p2p_test_cluster:call(Cluster, Stuck, ?MODULE, resume_gossip, [Suspender]),
    assert_event(Cluster, Witness, Subscriber, {node_up, Stuck}),
    Nodes = await_all_members(Cluster),
    await_services(Cluster, Nodes, Nodes).

many_nodes_join_at_once_through_one_contact(Config) ->
    {ok, Cluster} = barrel_p2p_test_cluster:start(prove:rounds(8, 20), #{
        dir => filename:join(?config(priv_dir, Config), "many"), env => env(), join => false
    }),
    [Seed | Others] = Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    Join = fun(Node) ->
        barrel_p2p_test_cluster:call(Cluster, Node, barrel_p2p, join, [Seed, #{await => ?WAIT_MS}])
    end,
    ?assertEqual([ok || _ <- Others], cluster:parallel([fun() -> Join(Node) end || Node <- Others])),
    Nodes = await_all_members(Cluster),
    await_full_views(Cluster),
    ok = barrel_p2p_test_cluster:stop(Cluster).

%%%===================================================================
%%% Steps
%%%===================================================================

%% Waits until every node sees all nodes as members. Returns the nodes.
await_all_members(Cluster) ->
    Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    ?assertEqual(ok, barrel_p2p_test_cluster:await_members(Cluster, Nodes, ?WAIT_MS)),
    Nodes.

on(Cluster, Node, Function) ->
    barrel_p2p_test_cluster:call(Cluster, Node, barrel_p2p, Function, []).

await(Cluster, Node, Condition) ->
    ?assertEqual(ok, barrel_p2p_test_cluster:await(Cluster, Node, Condition, ?WAIT_MS)).

serve(Cluster, Nodes) ->
    [?assertEqual(ok, barrel_p2p_test_cluster:call(Cluster, Node, ?MODULE, serve, [])) || Node <- Nodes].

%% Waits until each of `Nodes' sees exactly the services of the nodes `Of'.
await_services(Cluster, Nodes, Of) ->
    [await(Cluster, Node, {?MODULE, sees_services_of, [Of]}) || Node <- Nodes].

write(Cluster, Node, Map, Values) ->
    ?assertEqual(ok, barrel_p2p_test_cluster:call(Cluster, Node, ?MODULE, write, [Map, maps:to_list(Values)])).

%% Waits until the map on each node holds exactly `Values'.
await_values(Cluster, Nodes, Map, Values) ->
    [await(Cluster, Node, {?MODULE, holds, [Map, Values]}) || Node <- Nodes].

own(Node, Values) ->
    maps:filter(fun({Writer, _}, _) -> Writer =:= Node end, Values).

%% Writes in one half: one key per node, one key that both halves write, and one removal.
write_in_half(Cluster, Half, Side, Removed, Before) ->
    Own = maps:from_list([{{written_in_half, Node}, Side} || Node <- Half]),
    [write(Cluster, Node, halves, maps:with([{written_in_half, Node}], Own)) || Node <- Half],
    Values = maps:merge(Before, Own#{disputed => Side}),
    write(Cluster, lists:last(Half), halves, #{disputed => Side}),
    ?assertEqual(ok, barrel_p2p_test_cluster:call(Cluster, hd(Half), barrel_p2p, map_remove, [halves, Removed])),
    Left = maps:remove(Removed, Values),
    await_values(Cluster, Half, halves, Left),
    Left.

%% Views are full when none can grow without evicting a neighbour: the nodes with a free slot are all neighbours of
%% each other. In addition, no view contains a dead node or is too large, and the overlay is connected.
await_full_views(Cluster) ->
    Running = barrel_p2p_test_cluster:running(Cluster),
    Check = fun() ->
        Views = maps:from_list([{Node, on(Cluster, Node, active_view)} || Node <- Running]),
        is_full(Running, Views) orelse Views
    end,
    case cluster:poll(Check, ?WAIT_MS, 200) of
        true -> ok;
        {late, Views} -> ct:fail({views, Views})
    end.

is_full([First | _] = Running, Views) ->
    Lacking = [Node || Node <- Running, length(maps:get(Node, Views)) < ?ACTIVE],
    lists:all(fun(View) -> length(View) =< ?ACTIVE andalso View -- Running =:= [] end, maps:values(Views)) andalso
        lists:all(fun(Node) -> Lacking -- [Node | maps:get(Node, Views)] =:= [] end, Lacking) andalso
        lists:sort(reached([First], Views, [])) =:= Running.

reached([], _Views, Seen) ->
    Seen;
reached([Node | Rest], Views, Seen) ->
    case lists:member(Node, Seen) of
        true -> reached(Rest, Views, Seen);
        false -> reached(maps:get(Node, Views) ++ Rest, Views, [Node | Seen])
    end.

subscribe(Cluster, Node) ->
    barrel_p2p_test_cluster:call(Cluster, Node, ?MODULE, subscriber, []).

assert_event(Cluster, Node, Subscriber, Event) ->
    ?assertEqual(ok, barrel_p2p_test_cluster:call(Cluster, Node, ?MODULE, take_event, [Subscriber, Event])).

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

%% Spawns a subscriber that stores its events.
subscriber() ->
    Pid = spawn(fun() -> store_events([]) end),
    ok = barrel_p2p:subscribe(Pid),
    Pid.

store_events(Events) ->
    receive
        {barrel_p2p_event, Event} ->
            store_events([Event | Events]);
        {wanted, Event, From} ->
            Left = await_event(lists:member(Event, Events), Event, Events),
            From ! {self(), Event},
            store_events(Left)
    end.

%% Each event satisfies only one request.
await_event(true, Event, Events) ->
    lists:delete(Event, Events);
await_event(false, Event, Events) ->
    receive
        {barrel_p2p_event, Event} -> Events;
        {barrel_p2p_event, Other} -> await_event(false, Event, [Other | Events])
    end.

take_event(Subscriber, Event) ->
    Subscriber ! {wanted, Event, self()},
    receive
        {Subscriber, Event} -> ok
    after ?WAIT_MS -> {missing_event, Event, erlang:process_info(Subscriber, messages)}
    end.

%% Broadcasts until N messages were accepted. Retries while the queue is full.
flood(0) ->
    ok;
flood(N) ->
    case barrel_p2p_plumtree:broadcast(flood, crypto:strong_rand_bytes(1000)) of
        ok -> flood(N - 1);
        {error, busy} -> flood(N)
    end.

%% A suspension ends when the suspending process exits, so that process stays alive.
suspend_gossip() ->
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

resume_gossip(Pid) ->
    Pid ! {resume, self()},
    receive
        {Pid, resumed} -> ok
    end.
