%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Chooses the fence of a new version, and decides which of the conflicting versions of a key
%%% continues. Pure.
%%%
%%% The fence of a version records whether its writer has reached a majority of the voters, exactly half
%%% or a minority, or has never met another node. A stored fence from before 0.5.0 records nothing, and
%%% counts as that of a majority.
%%%
%%% <ol>
%%% <li>A writer that was always alone loses to any other. Of two such writers, the lower fence wins.</li>
%%% <li>A minority loses to a half and to a majority.</li>
%%% <li>Of two minorities, or of two halves, the later write wins.</li>
%%% <li>Otherwise the higher fence wins, which is that of the successor. That includes a half beside a
%%% majority, or the last write of one of two nodes would replace all later ones of the survivor.</li>
%%% </ol>
%%%
%%% <b>Two nodes that know each other never choose the same fence.</b> Their versions would be one entry
%%% of the map, and the later write would replace the other without a conflict. So each fence belongs to
%%% one node, by rendezvous hashing. That holds whichever other nodes each of the two knows.
-module(barrel_p2p_entity_map_rank).

%% API
-export([next_fence/4, standing/1, is_quorum/1, choose/2]).

-export_type([fence/0, standing/0, writers/0]).

%% The fence in an entry. That of a state which only `init' has made is not positive.
-type fence() :: integer().
-type standing() :: barrel_p2p_voters:standing() | alone.
%% The node that writes, and all others that may.
-type writers() :: {Own :: node(), Others :: [node()]}.

%% The low 16 bits of a fence are the counter of a clock, whose microseconds end below this.
-define(FIRST_MARK, 64000).
%% The fences that a millisecond has for each standing.
-define(SALTS, 512).
%% A writer that was always alone has the first salts of a minority.
-define(ALONE_SALTS, 2).

%% @doc Returns a fence of the own node, in the first millisecond after `Floor' that has one. `Random'
%% chooses among several, which is all that separates nodes that do not know each other.
-spec next_fence(barrel_p2p_fences:fence(), standing(), writers(), Random :: non_neg_integer()) -> fence().
next_fence(Floor, Standing, {Own, Others}, Random) ->
    {First, Count} = find_salts(Standing),
    Lowest = (Floor bor 16#FFFF) + 1 + ?FIRST_MARK + First,
    Fences = [Lowest + (Random + Offset) rem Count || Offset <- lists:seq(0, Count - 1)],
    case lists:search(fun(Fence) -> is_owner(Own, Fence, Others) end, Fences) of
        {value, Fence} -> Fence;
        false -> next_fence(Lowest, Standing, {Own, Others}, Random)
    end.

is_owner(Node, Fence, Others) ->
    Weight = weigh(Node, Fence),
    lists:all(fun(Other) -> weigh(Other, Fence) =< Weight end, Others).

%% Similar atoms can have one hash, and one of them would then own no fence at all.
weigh(Node, Fence) ->
    {erlang:phash2({Fence, atom_to_binary(Node)}), Node}.

find_salts(alone) -> {0, ?ALONE_SALTS};
find_salts(minority) -> {?ALONE_SALTS, ?SALTS - ?ALONE_SALTS};
find_salts(half) -> {?SALTS, ?SALTS};
find_salts(majority) -> {2 * ?SALTS, ?SALTS}.

%% @doc Returns what a positive fence records.
-spec standing(fence()) -> standing() | unrecorded | provisional.
standing(Fence) ->
    case {barrel_p2p_entity_map_provisional:is_provisional(Fence), Fence band 16#FFFF - ?FIRST_MARK} of
        {true, _} -> provisional;
        {false, Salt} when Salt >= 2 * ?SALTS -> majority;
        {false, Salt} when Salt >= ?SALTS -> half;
        {false, Salt} when Salt >= ?ALONE_SALTS -> minority;
        {false, Salt} when Salt >= 0 -> alone;
        {false, _} -> unrecorded
    end.

%% @doc Whether such a writer has reached most of the voters that it knew.
-spec is_quorum(standing() | unrecorded | provisional) -> boolean().
is_quorum(Standing) ->
    Standing =/= minority andalso Standing =/= half.

%% @doc Returns the winner among fences that are sorted by their last write.
-spec choose(NewestFirst :: [fence(), ...], barrel_p2p_entity_map_provisional:find_fate()) -> fence().
choose(Fences, FindFate) ->
    LastHalf = lists:sublist([Fence || Fence <- Fences, standing(Fence) =:= half], 1),
    Ranks = [{rank(Fence, Age, LastHalf, FindFate), Fence} || {Age, Fence} <- lists:enumerate(Fences)],
    {_Rank, Winner} = lists:max(Ranks),
    Winner.

rank(Fence, Age, LastHalf, FindFate) ->
    case standing(Fence) of
        majority -> {5, Fence};
        unrecorded -> {5, Fence};
        half when LastHalf =:= [Fence] -> {5, Fence};
        half -> {4, Fence};
        minority -> {3, -Age};
        alone -> {1, -Fence};
        provisional -> rank_provisional(FindFate(Fence), Fence)
    end.

rank_provisional(kept, Fence) -> {5, barrel_p2p_entity_map_provisional:to_tenure(Fence)};
rank_provisional(open, Fence) -> {2, Fence};
rank_provisional(yielded, Fence) -> {0, Fence}.
