%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decides when a node acquires and releases its partitions. Pure; times are monotonic milliseconds.
%%%
%%% Each node publishes the partitions that it holds. A node releases a partition as soon as the ring assigns it to
%%% another node. The new owner acquires it when no reachable node holds it, or after a time limit.
-module(barrel_p2p_ring_acquisition).

%% API
-export([new/1, update/5, held/1, deadline/1]).

-export_type([acquisition/0, change/0]).

-type partition() :: barrel_p2p_ring_rendezvous:partition().
%% `forced' is an acquisition at the time limit.
-type change() :: {released | acquired | forced, partition()}.

-record(acquisition, {
    held = [] :: ordsets:ordset(partition()),
    %% the assigned partitions that another node still holds, with their time limits
    waiting = #{} :: #{partition() => integer()}
}).

-opaque acquisition() :: #acquisition{}.

-define(WAIT_MS, 5000).

%% @doc Returns the state of a node that holds these partitions.
-spec new(Held :: [partition()]) -> acquisition().
new(Held) ->
    #acquisition{held = ordsets:from_list(Held)}.

%% @doc Takes the partitions that the ring assigns to this node, and those that other nodes hold. Returns the changes,
%% the releases first. Call it after each change of either list, and at the {@link deadline/1}. The children of a
%% holder need at most `StopMs' to stop.
-spec update(Now :: integer(), Assigned :: [partition()], Taken :: [partition()], StopMs :: non_neg_integer(), acquisition()) -> {[change()], acquisition()}.
update(Now, Assigned, Taken, StopMs, #acquisition{held = Held, waiting = Waiting}) ->
    Wanted = ordsets:from_list(Assigned),
    Missing = ordsets:subtract(Wanted, Held),
    Blocked = ordsets:intersection(Missing, ordsets:from_list(Taken)),
    Limits = [{Partition, maps:get(Partition, Waiting, Now + StopMs + ?WAIT_MS)} || Partition <- Blocked],
    Later = [{Partition, Limit} || {Partition, Limit} <- Limits, Limit > Now],
    Changes =
        [{released, Partition} || Partition <- ordsets:subtract(Held, Wanted)] ++
            [{acquired, Partition} || Partition <- ordsets:subtract(Missing, Blocked)] ++
            [{forced, Partition} || {Partition, Limit} <- Limits, Limit =< Now],
    {Changes, #acquisition{held = ordsets:subtract(Wanted, [Partition || {Partition, _} <- Later]), waiting = maps:from_list(Later)}}.

%% @doc Returns the partitions between `acquired' and `released', sorted.
-spec held(acquisition()) -> [partition()].
held(#acquisition{held = Held}) ->
    Held.

%% @doc Returns the next time limit.
-spec deadline(acquisition()) -> integer() | infinity.
deadline(#acquisition{waiting = Waiting}) ->
    lists:min([infinity | maps:values(Waiting)]).
