%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Assigns partitions to nodes by rendezvous hashing. Pure.
%%%
%%% The owner of partition `P' is the node with the greatest `{erlang:phash2({Node, P}), Node}'. So a node that comes
%%% or goes moves only its own partitions. A named ring also limits the share of a node, see {@link balance/2}.
-module(barrel_p2p_ring_rendezvous).

%% API
-export([new/1, set_nodes/2, owners/1, rank/2, balance/2, divert/3, to_bitmap/2, settle/1]).

-export_type([ring/0, partition/0, member/0]).

-type partition() :: non_neg_integer().
%% `since' orders the members by their age, see {@link barrel_p2p_voter_roster:since/2}. `declined' is the result of {@link to_bitmap/2}.
-type member() :: #{size := pos_integer(), status := active | draining | term(), since := integer(), declined => binary() | term(), _ => _}.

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

%% @doc Returns the owners of the partitions in their order, or none without nodes. A partition goes to its first node
%% that has less than 109 % of an even share. So of three nodes none has less than 82 %.
-spec balance(Size :: pos_integer(), [node()]) -> [node()].
balance(_Size, []) ->
    [];
balance(Size, Nodes) ->
    Count = length(Nodes),
    Limit = max((Size + Count - 1) div Count, Size * 109 div (Count * 100)),
    Assign = fun(Partition, Room) ->
        {_, Node} = lists:max(weights(Partition, maps:keys(Room))),
        case Room of
            #{Node := 1} -> {Node, maps:remove(Node, Room)};
            #{Node := Left} -> {Node, Room#{Node := Left - 1}}
        end
    end,
    element(1, lists:mapfoldl(Assign, maps:from_keys(Nodes, Limit), lists:seq(0, Size - 1))).

%% @doc Takes the result of {@link balance/2}, the <em>homes</em> of the partitions, and returns their owners. A partition
%% that its home declines goes to its first node that does not, a draining one last. If all do, it stays at home.
-spec divert(Size :: pos_integer(), Homes :: [node()], #{node() => member()}) -> [node()].
divert(Size, Homes, Members) ->
    Nodes = [
        {Status =:= active, Node}
     || {Node, #{size := Own, status := Status}} <- maps:to_list(Members), Own =:= Size, Status =:= active orelse Status =:= draining
    ],
    Divert = fun(Home, Partition) ->
        Accepting = [
            {IsActive, weights(Partition, [Node])}
         || declines(Partition, map_get(Home, Members)), {IsActive, Node} <- Nodes, not declines(Partition, map_get(Node, Members))
        ],
        case Accepting of
            [] -> {Home, Partition + 1};
            _ -> {_, [{_, Other}]} = lists:max(Accepting), {Other, Partition + 1}
        end
    end,
    element(1, lists:mapfoldl(Divert, 0, Homes)).

declines(Partition, Member) ->
    case Member of
        #{declined := <<_:Partition, 1:1, _/bits>>} -> true;
        _ -> false
    end.

%% @doc Returns a binary with one bit for each partition of a ring.
-spec to_bitmap(Size :: pos_integer(), [partition()]) -> binary().
to_bitmap(Size, Partitions) ->
    Bits = maps:from_keys(Partitions, 1),
    <<<<(maps:get(Partition, Bits, 0)):1>> || Partition <- lists:seq(0, (Size + 7) div 8 * 8 - 1)>>.

%% @doc Returns the size of the oldest member, the nodes that get partitions, and the members with other sizes.
%% Draining nodes get partitions only if no node is active.
-spec settle(#{node() => member()}) -> {Size :: pos_integer(), [node()], OtherSizes :: [{node(), pos_integer()}]} | none.
settle(Members) when map_size(Members) =:= 0 ->
    none;
settle(Members) ->
    All = lists:sort(maps:to_list(Members)),
    {_, _, Size} = lists:min([{Since, Node, Own} || {Node, #{since := Since, size := Own}} <- All]),
    With = fun(Wanted) -> [Node || {Node, #{size := Own, status := Status}} <- All, Own =:= Size, Status =:= Wanted] end,
    Nodes = hd([Some || [_ | _] = Some <- [With(active), With(draining)]] ++ [[]]),
    {Size, Nodes, [{Node, Own} || {Node, #{size := Own}} <- All, Own =/= Size]}.

weights(Partition, Nodes) ->
    [{erlang:phash2({Node, Partition}), Node} || Node <- Nodes].
