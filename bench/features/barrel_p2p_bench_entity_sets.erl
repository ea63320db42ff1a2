%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Starts entities on all nodes of a measured cluster.
-module(barrel_p2p_bench_entity_sets).

%% API
-export([start/3]).

%% @doc Returns when all nodes are ready, and have their share of the partitions.
-spec start([node()], Name :: term(), supervisor:child_spec()) -> ok.
start(Nodes, Name, Child) ->
    ok = barrel_p2p_bench_libraries:start_child(Nodes, Child),
    IsServing = fun() ->
        barrel_p2p:ready() =:= ok andalso length(barrel_p2p_shard:owners(Name, 0, length(Nodes))) =:= length(Nodes)
    end,
    barrel_p2p_bench_libraries:on_each(Nodes, fun() -> barrel_p2p_bench_callers:await(IsServing) end).
