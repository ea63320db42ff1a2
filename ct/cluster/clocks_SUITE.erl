%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Nodes whose clocks disagree. A test build of the library shifts its clock; the system clock is unchanged.
-module(clocks_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0, init_per_suite/1, end_per_suite/1]).
-export([
    a_clock_an_hour_ahead_does_no_harm_and_is_logged/1,
    a_clock_an_hour_behind_does_no_harm/1,
    fences_grow_after_a_leader_whose_clock_is_ahead/1,
    a_quick_restart_does_not_put_the_clock_ahead/1
]).
%% on the nodes
-export([serve/1]).

-define(WAIT_MS, 20000).
-define(HOUR_MS, "3600000").

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        a_clock_an_hour_ahead_does_no_harm_and_is_logged,
        a_clock_an_hour_behind_does_no_harm,
        fences_grow_after_a_leader_whose_clock_is_ahead,
        a_quick_restart_does_not_put_the_clock_ahead
    ].

init_per_suite(Config) ->
    test_build:init(Config).

end_per_suite(_Config) ->
    ok.

%%%===================================================================
%%% Cases
%%%===================================================================

%% The other nodes defer its values until their own clocks reach the timestamps. These values therefore cannot
%% overwrite newer ones, and do not advance the other clocks.
a_clock_an_hour_ahead_does_no_harm_and_is_logged(Config) ->
    [A, B, Ahead] = Nodes = start_three_nodes("clock:" ++ ?HOUR_MS, Config),
    ok = call(A, map_put, [colours, sky, grey]),
    _ = [await_value(Node, sky, grey) || Node <- Nodes],
    ok = call(Ahead, map_put, [colours, sky, black]),
    ?assertEqual({ok, black}, call(Ahead, map_get, [colours, sky])),
    %% logged by nodes that get the value directly from the writer, such as its contact
    _ = cluster:await_log(A, cluster:has_text(["timestamp from the future", name(Ahead)]), ?WAIT_MS),
    _ = cluster:await_log(Ahead, cluster:has_text(["the clock of this node is ahead", "NTP"]), ?WAIT_MS),
    %% writes of the other nodes still take effect among them
    ok = call(B, map_put, [colours, sky, blue]),
    _ = [await_value(Node, sky, blue) || Node <- [A, B]],
    ok = call(A, map_put, [colours, grass, green]),
    _ = [await_value(Node, grass, green) || Node <- Nodes],
    %% each service has a single writer, so clocks do not matter
    ok = cluster:call(Ahead, ?MODULE, serve, [clock_service]),
    _ = [await_service(Node, clock_service, Ahead) || Node <- [A, B]],
    _ = [?assertEqual(lists:sort(Nodes), call(Node, members, [])) || Node <- Nodes],
    ok.

%% To this node the others are ahead: it logs that, and sees their writes an hour later. The other nodes are
%% unaffected.
a_clock_an_hour_behind_does_no_harm(Config) ->
    [A, B, Behind] = Nodes = start_three_nodes("clock:-" ++ ?HOUR_MS, Config),
    ok = call(A, map_put, [colours, sky, blue]),
    await_value(B, sky, blue),
    _ = cluster:await_log(Behind, cluster:has_text(["timestamp from the future"]), ?WAIT_MS),
    _ = cluster:await_log(A, cluster:has_text(["ahead of that of another", name(Behind)]), ?WAIT_MS),
    ?assertEqual({ok, blue}, call(A, map_get, [colours, sky])),
    ok = call(Behind, map_put, [colours, grass, green]),
    _ = [await_value(Node, grass, green) || Node <- [A, B]],
    _ = [?assertEqual(lists:sort(Nodes), call(Node, members, [])) || Node <- Nodes],
    ok.

%% After the restart only the disk knows that the fences are ahead of the clock.
fences_grow_after_a_leader_whose_clock_is_ahead(Config) ->
    [A, B, Ahead] = start_three_nodes("clock:" ++ ?HOUR_MS, Config),
    {_, {leader, First}} = cluster:start_candidate(Ahead, name, #{}),
    cluster:await_equal(A, fun() -> element(2, barrel_p2p:leader(name)) end, Ahead, ?WAIT_MS),
    {_, follower} = cluster:start_candidate(A, name, #{}),
    cluster:kill(Ahead),
    {ok, Second} = cluster:await(A, {barrel_p2p, fence, [name]}, 3 * ?WAIT_MS),
    _ = [cluster:kill(Node) || Node <- [A, B]],
    A = cluster:restart(?config(cluster, Config), A),
    {_, {leader, Third}} = cluster:start_candidate(A, name, #{}),
    ?assertEqual([First + 1, First + 2], [Second, Third]).

%% Each start finds a clock floor on the disk that is up to a second ahead.
a_quick_restart_does_not_put_the_clock_ahead(Config) ->
    Cluster = ?config(cluster, Config),
    Env = [{max_clock_drift_ms, 20}, {replicated_maps, [{colours, #{persist => true}}]}],
    A = cluster:start(Cluster, a, #{start_app => true, env => Env}),
    B = cluster:start(Cluster, b, #{start_app => true, env => [{contact_nodes, [A]} | Env]}),
    IsAboutClocks = cluster:has_text(["timestamp from the future"]),
    lists:foreach(
        fun({Round, How}) ->
            restart(Cluster, B, How),
            cluster:await_equal(B, fun barrel_p2p:members/0, [A, B], ?WAIT_MS),
            ok = call(B, map_put, [colours, sky, Round]),
            await_value(A, sky, Round),
            ?assertEqual({How, []}, {How, lists:filter(IsAboutClocks, cluster:logs(A))})
        end,
        lists:enumerate([application, application, init_stop, halt, kill, kill])
    ).

%%%===================================================================
%%% On the nodes
%%%===================================================================

serve(Name) ->
    Pid = spawn(fun() -> receive stop -> ok end end),
    barrel_p2p:register_service(Name, Pid, #{}).

%%%===================================================================
%%% Internal
%%%===================================================================

%% Starts two nodes with the system clock and one with a shifted clock. All have the same map.
start_three_nodes(Pose, Config) ->
    Cluster = ?config(cluster, Config),
    Options = #{start_app => true, env => [{replicated_maps, [{colours, #{}}]}]},
    A = cluster:start(Cluster, a, Options),
    B = cluster:start(Cluster, b, Options),
    Other = cluster:start(Cluster, other, Options#{os_env => test_build:env([{"BARREL_P2P_POSE", Pose}], Config)}),
    Nodes = [A, B, Other],
    _ = [ok = call(Node, join, [A, #{await => ?WAIT_MS}]) || Node <- [B, Other]],
    Knows = {barrel_p2p_test_node, knows, [Nodes]},
    _ = [?assertEqual(ok, cluster:call(Node, barrel_p2p_test_node, await, [Knows, ?WAIT_MS])) || Node <- Nodes],
    Nodes.

restart(_Cluster, Node, application) ->
    ok = cluster:call(Node, application, stop, [barrel_p2p]),
    ok = cluster:call(Node, application, start, [barrel_p2p]);
restart(Cluster, Node, kill) ->
    cluster:kill(Node),
    Node = cluster:restart(Cluster, Node);
restart(Cluster, Node, How) ->
    ok = cluster:stop(Node, How),
    Node = cluster:restart(Cluster, Node).

call(Node, Function, Arguments) ->
    cluster:call(Node, barrel_p2p, Function, Arguments).

await_value(Node, Key, Value) ->
    true = cluster:await(Node, fun() -> barrel_p2p:map_get(colours, Key) =:= {ok, Value} end, ?WAIT_MS).

await_service(Node, Name, Where) ->
    Found = fun() -> element(2, barrel_p2p:whereis_service(Name)) =:= Where end,
    true = cluster:await(Node, Found, ?WAIT_MS).

name(Node) ->
    atom_to_list(Node).
