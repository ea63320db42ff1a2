%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures how long a call waits while its child moves, and how long a node needs to hand a ring over.
%%%
%%% Two of three nodes run the children, and a drain moves them. The third node calls without a pause.
-module(barrel_p2p_bench_moves).
-behaviour(gen_server).

-export([main/0]).
%% On the nodes
-export([start_link/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, terminate/2]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(MOVES, 50).
-define(PARTITIONS, 256).
-define(STOP_MS, 300).
-define(DRAINS, 5).
-define(WAIT_MS, 60000).

-spec main() -> no_return().
main() ->
    barrel_p2p_bench_services:main(fun run/0).

run() ->
    io:format("Erlang/OTP ~s, 3 nodes~n", [erlang:system_info(otp_release)]),
    Headings = ["longest wait of a call in a move", "median, ms", "99th percentile, ms", "target, median"],
    barrel_p2p_bench_table:print(Headings, [
        measure_waits("singleton", singleton(majority)),
        measure_waits("singleton, `quorum => none`", singleton(none)),
        measure_waits("partition, one of 256", ring(0))
    ]),
    Drains = with_children(ring(?STOP_MS), fun measure_drains/3),
    Label = "256 partitions, whose children need 300 ms to stop",
    barrel_p2p_bench_table:print(["handover", "median, ms", "longest, ms", "target"], [
        [Label, percentile(50, Drains) / 1000, percentile(100, Drains) / 1000, "<= 2,000"]
    ]).

singleton(Quorum) ->
    Start = {?MODULE, start_link, [0, 0]},
    {barrel_p2p_singleton, #{name => moving, quorum => Quorum, start => Start}}.

ring(StopMs) ->
    Start = {?MODULE, start_link, [StopMs]},
    {barrel_p2p_shard_children, #{ring => moving, partitions => ?PARTITIONS, start => Start}}.

measure_waits(Label, Children) ->
    Waits = with_children(Children, fun measure_moves/3),
    [Label, percentile(50, Waits) / 1000, percentile(99, Waits) / 1000, "< 100"].

with_children({Module, Options}, Measure) ->
    {ok, Cluster} = ?CLUSTER:start(3, #{name => moves}),
    [Client | Owners] = ?CLUSTER:nodes(Cluster),
    Start = fun() -> {ok, _} = supervisor:start_child(kernel_safe_sup, Module:child_spec(Options)) end,
    _ = [on(Cluster, Node, Start) || Node <- Owners],
    Samples = Measure(Cluster, {Client, Module}, Owners),
    ok = ?CLUSTER:stop(Cluster),
    Samples.

%% The first move opens the channels, and is not counted.
measure_moves(Cluster, Client, Owners) ->
    tl([measure_move(Cluster, Client, Owners) || _ <- lists:seq(0, ?MOVES)]).

%% Returns the microseconds of the longest call until the successor has answered.
measure_move(Cluster, {Client, Module}, Owners) ->
    Old = await_rest(Cluster, {Client, Module}, Owners),
    [Us, _] = ?CLUSTER:in_parallel([
        fun() -> on(Cluster, Client, fun() -> call_until_moved(Module, Old, 0) end) end,
        %% the calls have begun by then
        fun() -> timer:sleep(50), drain(Cluster, Old) end
    ]),
    ok = on(Cluster, Old, fun barrel_p2p:undrain/0),
    Us.

call_until_moved(Module, Old, Longest) ->
    case timer:tc(fun() -> call(Module, 0) end) of
        {Us, Old} -> call_until_moved(Module, Old, max(Us, Longest));
        {Us, _New} -> max(Us, Longest)
    end.

measure_drains(Cluster, Client, Owners) ->
    [measure_drain(Cluster, Client, Owners) || _ <- lists:seq(1, ?DRAINS)].

%% Returns the microseconds until all partitions have left `Old', and their successors have answered.
measure_drain(Cluster, {Client, Module}, [Old, New] = Owners) ->
    _ = await_rest(Cluster, {Client, Module}, Owners),
    drain(Cluster, New),
    [Old] = on(Cluster, Client, fun() -> call_all(Module) end),
    {Us, [New]} = timer:tc(fun() ->
        ok = on(Cluster, New, fun barrel_p2p:undrain/0),
        await_ring(Cluster, Old, Owners),
        drain(Cluster, Old),
        on(Cluster, Client, fun() -> call_all(Module) end)
    end),
    ok = on(Cluster, Old, fun barrel_p2p:undrain/0),
    Us.

%% Waits until the children run where they stay. Returns the node of the one that is called.
await_rest(Cluster, {Client, barrel_p2p_singleton = Module}, _Owners) ->
    _ = on(Cluster, Client, fun() -> call(Module, 0) end),
    %% the others have seen the end of the last drain by then, and a new candidate has ended its delay
    timer:sleep(600),
    on(Cluster, Client, fun() -> call(Module, 0) end);
await_rest(Cluster, {Client, Module}, Owners) ->
    lists:foreach(fun(Node) -> await_ring(Cluster, Node, Owners) end, [Client | Owners]),
    IsOnOwner = fun(Key) -> [call(Module, Key)] =:= barrel_p2p_shard:owners(moving, Key, 1) end,
    ok = ?CLUSTER:await(Cluster, Client, fun() -> lists:all(IsOnOwner, keys()) end, ?WAIT_MS),
    on(Cluster, Client, fun() -> call(Module, 0) end).

await_ring(Cluster, Node, Owners) ->
    IsWhole = fun() -> lists:sort(barrel_p2p_shard:owners(moving, 0, 2)) =:= Owners end,
    ok = ?CLUSTER:await(Cluster, Node, IsWhole, ?WAIT_MS).

drain(Cluster, Node) ->
    {ok, _} = on(Cluster, Node, fun() -> barrel_p2p:drain(#{timeout => ?WAIT_MS}) end).

on(Cluster, Node, Fun) ->
    ?CLUSTER:call(Cluster, Node, Fun, []).

percentile(Percent, Samples) ->
    lists:nth(ceil(Percent * length(Samples) / 100), lists:sort(Samples)).

%%%===================================================================
%%% On the nodes
%%%===================================================================

call(barrel_p2p_singleton, _Key) -> barrel_p2p_singleton:call(moving, node, ?WAIT_MS);
call(barrel_p2p_shard_children, Key) -> barrel_p2p_shard_children:call(moving, Key, node, ?WAIT_MS).

%% Returns the nodes of the children of all partitions.
call_all(Module) ->
    lists:usort(?CLUSTER:in_parallel([fun() -> call(Module, Key) end || Key <- keys()])).

%% Returns one key of each partition.
keys() ->
    Keys = maps:from_list([{erlang:phash2(Key, ?PARTITIONS), Key} || Key <- lists:seq(1, 20 * ?PARTITIONS)]),
    ?PARTITIONS = map_size(Keys),
    maps:values(Keys).

%% @doc Starts a child that needs this time to stop, and hands a state over.
-spec start_link(StopMs :: non_neg_integer(), Partition :: non_neg_integer()) -> {ok, pid()}.
start_link(StopMs, _Partition) ->
    gen_server:start_link(?MODULE, StopMs, []).

init(StopMs) ->
    _ = process_flag(trap_exit, true),
    {ok, maps:get(state, barrel_p2p:take_over(), StopMs)}.

handle_call(node, _From, StopMs) ->
    {reply, node(), StopMs}.

handle_cast(_Message, StopMs) ->
    {noreply, StopMs}.

terminate(_Reason, StopMs) ->
    timer:sleep(StopMs),
    barrel_p2p:hand_over(StopMs).
