%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures what the past writers of a map cost.
%%%
%%% Each history has a cluster of three nodes, and all clusters run at the same time. The first node
%%% reads the map from a generated file. The others open it one after the other, without `persist'.
%%% The run fails unless each has exactly the values of the file after its first sync.
-module(barrel_p2p_bench_history).

-export([main/0]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(MAP, history).
-define(WRITERS, [1, 10000, 100000]).
-define(VALUES, 1000).
%% Answers of further replicas may arrive after the first sync, and count for the join.
-define(AFTER_JOIN_MS, 2000).
%% Four periodic syncs of each node.
-define(IDLE_MS, 60000).
-define(ROUNDS, 15).
-define(WRITES, 500).
-define(WAIT_MS, 60000).

-spec main() -> no_return().
main() ->
    barrel_p2p_bench_services:main(fun run/0).

run() ->
    io:format("Erlang/OTP ~s, a map of ~b values~n", [erlang:system_info(otp_release), ?VALUES]),
    Clusters = [start(Writers) || Writers <- ?WRITERS],
    OnEach = fun(Position, Fun) -> [call(Cluster, Position, Fun) || Cluster <- Clusters] end,
    {JoinMs, FromOne} = lists:unzip(OnEach(2, fun join/0)),
    {_, FromTwo} = lists:unzip(OnEach(3, fun join/0)),
    Idle = measure_idle(Clusters),
    [WithFile, Joined] = [OnEach(Position, fun memory/0) || Position <- [1, 2]],
    Writes = [OnEach(2, fun time_writes/0) || _ <- lists:seq(1, ?ROUNDS)],
    Marks = OnEach(2, fun() -> erlang:external_size(barrel_p2p_map_mark:new()) end),
    Drains = OnEach(2, fun drain/0),
    lists:foreach(fun ?CLUSTER:stop/1, Clusters),
    barrel_p2p_bench_table:print(["past writers" | ?WRITERS], [
        ["first sync, ms" | JoinMs],
        ["for each empty log: join to one replica, bytes" | per_empty_log(FromOne)],
        ["for each empty log: join to two replicas, bytes" | per_empty_log(FromTwo)],
        ["for each empty log: memory, bytes" | per_empty_log(Joined)],
        ["for each empty log: memory with `persist`, bytes" | per_empty_log(WithFile)],
        ["idle traffic of a node, bytes a second" | Idle],
        ["idle traffic, ratio" | ratios(Idle)],
        ["`map_put`, p50, us" | medians(Writes)],
        ["`map_put`, ratio" | medians([ratios(Round) || Round <- Writes])],
        ["mark of a handover, bytes" | Marks],
        ["a write and a drain, bytes" | Drains]
    ]).

start(Writers) ->
    {ok, [[Program]]} = init:get_argument(past),
    {ok, Cluster} = ?CLUSTER:start(1, #{name => history}),
    [First] = ?CLUSTER:nodes(Cluster),
    ok = ?CLUSTER:stop_node(Cluster, First),
    Store = filename:join([?CLUSTER:dir(Cluster), "data", First, "maps", "stores.redb"]),
    Past = #{writers => Writers, content => content()},
    ok = barrel_p2p_bench_past:write(Program, Store, ?MAP, Past),
    ok = ?CLUSTER:restart_node(Cluster, First),
    ok = call(Cluster, 1, fun() -> open(#{persist => true}) end),
    {ok, _} = ?CLUSTER:add_node(Cluster),
    {ok, _} = ?CLUSTER:add_node(Cluster),
    ok = ?CLUSTER:await_members(Cluster, ?WAIT_MS),
    Cluster.

content() ->
    [{Key, {value, Key}} || Key <- lists:seq(1, ?VALUES)].

call(Cluster, Position, Fun) ->
    ?CLUSTER:call(Cluster, lists:nth(Position, ?CLUSTER:nodes(Cluster)), Fun, []).

measure_idle(Clusters) ->
    Before = lists:map(fun mean_traffic/1, Clusters),
    timer:sleep(?IDLE_MS),
    After = lists:map(fun mean_traffic/1, Clusters),
    [(To - From) * 1000 div ?IDLE_MS || {From, To} <- lists:zip(Before, After)].

mean_traffic(Cluster) ->
    lists:sum([call(Cluster, Position, fun traffic/0) || Position <- [1, 2, 3]]) div 3.

%% The whole difference from the map with one writer is charged to the logs without a value.
per_empty_log([Base | Totals]) ->
    Histories = lists:zip(Totals, tl(?WRITERS)),
    ["" | [(Total - Base) div (Writers - ?VALUES) || {Total, Writers} <- Histories]].

ratios([Base | _] = Figures) ->
    [Figure / Base || Figure <- Figures].

medians(Rounds) ->
    [
        barrel_p2p_bench_figures:median([lists:nth(Column, Round) || Round <- Rounds])
     || Column <- lists:seq(1, length(?WRITERS))
    ].

%%%===================================================================
%%% On the nodes
%%%===================================================================

open(Options) ->
    {ok, _} = barrel_p2p:new_map(?MAP, Options),
    ok = barrel_p2p_map:await(?MAP, ?WAIT_MS),
    case lists:sort(barrel_p2p:map_to_list(?MAP)) =:= content() of
        true -> ok;
        false -> error({wrong_content, node()})
    end.

join() ->
    Before = traffic(),
    {Us, ok} = timer:tc(fun() -> open(#{}) end),
    timer:sleep(?AFTER_JOIN_MS),
    {Us div 1000, traffic() - Before}.

traffic() ->
    #{sent_bytes := Sent, received_bytes := Received} = barrel_p2p_endpoint:info(),
    Sent + Received.

memory() ->
    lists:foreach(fun erlang:garbage_collect/1, processes()),
    1024 * barrel_p2p_bench_usage:private_kib(os:getpid()).

%% Writes one key, so that the past writers keep their values.
time_writes() ->
    barrel_p2p_bench_figures:median([time_write(Value) || Value <- lists:seq(1, ?WRITES)]).

time_write(Value) ->
    {Us, ok} = timer:tc(barrel_p2p, map_put, [?MAP, written, Value]),
    Us.

drain() ->
    Before = traffic(),
    ok = barrel_p2p:map_put(?MAP, written, last),
    {ok, _} = barrel_p2p:drain(),
    traffic() - Before.
