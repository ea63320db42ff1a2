%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Waits for the reminders and for the queue `jobs' on all `nodes' of a suite.
-module(queue_nodes).

-include_lib("common_test/include/ct.hrl").

-export([await_ring/2, await_stored/2]).

-import(six_nodes, [await_equal/4]).

%% @doc Waits until each node holds exactly the partitions that the ring of the queue assigns to it.
await_ring(Config, Members) ->
    Ring = {barrel_p2p_queue, jobs},
    IsSettled = fun() ->
        barrel_p2p_rings:find(Ring) =:= {ok, 64, Members} andalso
            lists:all(fun(Key) -> barrel_p2p_shard:is_owner(Ring, Key) =:= (barrel_p2p_shard:place(Ring, Key) =:= node()) end, lists:seq(1, 500))
    end,
    lists:foreach(fun(Node) -> await_equal(Config, Node, IsSettled, true) end, ?config(nodes, Config)).

%% @doc Waits until each node has this many reminders.
await_stored(Config, Count) ->
    Stored = fun() -> {barrel_p2p_reminder:get(absent), map_get(stored, barrel_p2p_reminder:stats())} end,
    lists:foreach(fun(Node) -> await_equal(Config, Node, Stored, {not_found, Count}) end, ?config(nodes, Config)).
