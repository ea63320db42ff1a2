%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures the features beside their peers, and prints a table for each part.
%%%
%%% A part is a module with `start/2', which prepares a cluster, and `scenes/0'. Each subject of a scene runs on
%%% the cluster of its side. The subjects alternate, and the callers move to the next node in each round.
-module(barrel_p2p_bench_features).

%% API
-export([main/0]).

-export_type([side/0, scene/0, subject/0, step/0]).

%% `peers' runs over `inet_tls', and `released' is the previous release.
-type side() :: ours | peers | released.
%% `Api' tells the functions of a scene which library to call.
-type subject() :: {Name :: string(), side(), Api :: term()}.
-type scene() :: #{
    %% the first one is ours
    subjects := [subject(), ...],
    %% runs on the node of the callers before each round, and is not measured
    prepare := fun((Api :: term(), Round :: non_neg_integer()) -> Input :: term()),
    steps := [step(), ...]
}.
-type step() :: #{
    title := iodata(),
    operations := pos_integer(),
    %% runs on the node of the callers, and checks each result
    run := fun((Api :: term(), Input :: term()) -> term()),
    %% the step lasts until this holds on every node
    is_visible => fun((Api :: term(), Round :: non_neg_integer()) -> boolean()),
    %% must hold on every node afterwards, and is not measured
    is_complete => fun((Api :: term(), Round :: non_neg_integer()) -> boolean()),
    %% for work that comes later than usual
    aftermath_ms => pos_integer(),
    target => {cost | rate, number()}
}.

-define(CLUSTER, barrel_p2p_test_cluster).
-define(NODES, 3).
%% A multiple of the nodes. A further round comes first, and does not count.
-define(ROUNDS, 6).
%% Gossip and timers go on after a change is visible, and their processor time counts.
-define(AFTERMATH_MS, 500).

%% @doc The value of `-parts' lists what is measured.
-spec main() -> no_return().
main() ->
    {ok, [Parts]} = init:get_argument(parts),
    barrel_p2p_bench_services:main(fun() ->
        io:format("Erlang/OTP ~s~s~n", [erlang:system_info(otp_release), barrel_p2p_bench_libraries:versions()]),
        lists:foreach(fun run_part/1, Parts)
    end).

%% This part has no peer, and is written in Elixir.
run_part("wakes") ->
    case barrel_p2p_bench_libraries:has(ecto_sql) of
        true -> 'Elixir.Bench.Wakes':run();
        false -> ok
    end;
run_part(Part) ->
    Module = list_to_atom("barrel_p2p_bench_feature_" ++ Part),
    Scenes = Module:scenes(),
    Sides = lists:usort([Side || #{subjects := Subjects} <- Scenes, {_, Side, _} <- Subjects]),
    Clusters = maps:from_list([{Side, start_cluster(Module, Side)} || Side <- Sides]),
    Rows = lists:flatmap(fun(Scene) -> run_scene(Scene, Clusters) end, Scenes),
    lists:foreach(fun ?CLUSTER:stop/1, maps:values(Clusters)),
    barrel_p2p_bench_table:print([Part, "ours, us", "peers, us", "cost", "range", "rate", "target"], Rows).

%%%===================================================================
%%% The clusters
%%%===================================================================

start_cluster(Module, Side) ->
    %% the logger of Elixir writes to the output of this VM
    Flags = ["-logger", "level", "error" | list_flags(Side)],
    {ok, Cluster} = ?CLUSTER:start(?NODES, #{name => Side, profile => drop_in, args => Flags}),
    [First | _] = Nodes = ?CLUSTER:nodes(Cluster),
    ok = maybe_stop_library(Side, Cluster),
    ok = ?CLUSTER:call(Cluster, First, Module, start, [Side, Nodes]),
    Cluster.

list_flags(ours) ->
    [];
list_flags(peers) ->
    barrel_p2p_bench_place:carrier_flags(inet_tls);
list_flags(released) ->
    {ok, [Directories]} = init:get_argument(released),
    ["-pa" | Directories].

%% The library has only connected the nodes of the peers.
maybe_stop_library(peers, Cluster) ->
    on_each(Cluster, fun() -> ok = application:stop(barrel_p2p) end);
maybe_stop_library(_Side, _Cluster) ->
    ok.

on_each(Cluster, Fun) ->
    Calls = [fun() -> ?CLUSTER:call(Cluster, Node, Fun, []) end || Node <- ?CLUSTER:nodes(Cluster)],
    _ = ?CLUSTER:in_parallel(Calls),
    ok.

read_cpu_micros(Cluster) ->
    OsPids = [?CLUSTER:os_pid(Cluster, Node) || Node <- ?CLUSTER:nodes(Cluster)],
    barrel_p2p_bench_usage:cpu_nanos(OsPids) / 1000.

%%%===================================================================
%%% Measuring
%%%===================================================================

run_scene(#{subjects := Subjects, steps := Steps} = Scene, Clusters) ->
    [_WarmUp | Rounds] = [
        [run_round(Scene, Api, map_get(Side, Clusters), Round) || {_, Side, Api} <- Subjects]
     || Round <- lists:seq(0, ?ROUNDS)
    ],
    Names = [Name || {Name, _, _} <- Subjects],
    [
        barrel_p2p_bench_feature_row:make(Step, Names, [[lists:nth(Index, Samples) || Samples <- Round] || Round <- Rounds])
     || {Index, Step} <- lists:enumerate(Steps)
    ].

%% The input stays on its node, so that its transfer is not measured.
run_round(#{prepare := Prepare, steps := Steps}, Api, Cluster, Round) ->
    Node = lists:nth(1 + Round rem ?NODES, ?CLUSTER:nodes(Cluster)),
    ok = ?CLUSTER:call(Cluster, Node, fun() -> application:set_env(?MODULE, input, Prepare(Api, Round)) end, []),
    timer:sleep(?AFTERMATH_MS),
    [run_step(Step, Api, Cluster, Node, Round) || Step <- Steps].

run_step(#{operations := Operations, run := Run} = Step, Api, Cluster, Node, Round) ->
    RunWithInput = fun() ->
        {ok, Input} = application:get_env(?MODULE, input),
        _ = Run(Api, Input),
        ok
    end,
    Before = read_cpu_micros(Cluster),
    {Micros, ok} = timer:tc(fun() ->
        ok = ?CLUSTER:call(Cluster, Node, RunWithInput, []),
        await_on_each(Cluster, maps:find(is_visible, Step), Api, Round)
    end),
    timer:sleep(maps:get(aftermath_ms, Step, ?AFTERMATH_MS)),
    Used = read_cpu_micros(Cluster) - Before,
    ok = await_on_each(Cluster, maps:find(is_complete, Step), Api, Round),
    #{cost => Used / Operations, rate => 1.0e6 * Operations / Micros}.

await_on_each(_Cluster, error, _Api, _Round) ->
    ok;
await_on_each(Cluster, {ok, Condition}, Api, Round) ->
    on_each(Cluster, fun() -> barrel_p2p_bench_callers:await(fun() -> Condition(Api, Round) end) end).
