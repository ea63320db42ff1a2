%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Assigns partitions to nodes by rendezvous hashing. Pure.
%%%
%%% The owner of partition `P' is the node with the greatest `{erlang:phash2({Node, P}), Node}'. So a node that comes
%%% or goes moves only its own partitions.
-module(barrel_p2p_ring).

%% API
-export([new/1, set_nodes/2, owners/1, rank/2]).

-export_type([ring/0, partition/0]).

-type partition() :: non_neg_integer().

-record(ring, {
    size :: pos_integer(),
    nodes = #{} :: #{node() => []},
    %% the greatest weight of each partition; empty without nodes
    weights = #{} :: #{partition() => {non_neg_integer(), node()}}
}).

-opaque ring() :: #ring{}.

%% @doc Returns a ring of `Size' partitions, without nodes.
-spec new(Size :: pos_integer()) -> ring().
new(Size) ->
    #ring{size = Size}.

%% @doc Replaces the nodes. All nodes are hashed only for the partitions whose owner has gone.
-spec set_nodes([node()], ring()) -> ring().
set_nodes([], #ring{size = Size}) ->
    new(Size);
set_nodes(Nodes, #ring{size = Size, nodes = Before, weights = Weights} = Ring) ->
    Current = maps:from_keys(Nodes, []),
    Added = [Node || Node <- Nodes, not is_map_key(Node, Before)],
    Greatest = fun(Partition) ->
        case Weights of
            #{Partition := {_, Owner} = Weight} when is_map_key(Owner, Current) -> lists:max([Weight | weights(Partition, Added)]);
            _ -> lists:max(weights(Partition, Nodes))
        end
    end,
    Ring#ring{nodes = Current, weights = maps:from_list([{P, Greatest(P)} || P <- lists:seq(0, Size - 1)])}.

%% @doc Returns the owner of each partition. The map is empty if there are no nodes.
-spec owners(ring()) -> #{partition() => node()}.
owners(#ring{weights = Weights}) ->
    maps:map(fun(_Partition, {_, Node}) -> Node end, Weights).

%% @doc Sorts nodes for a partition: the owner first, then the node that would succeed it, and so on.
-spec rank(partition(), [node()]) -> [node()].
rank(Partition, Nodes) ->
    [Node || {_, Node} <- lists:reverse(lists:sort(weights(Partition, Nodes)))].

weights(Partition, Nodes) ->
    [{erlang:phash2({Node, Partition}), Node} || Node <- Nodes].
