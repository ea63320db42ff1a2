%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Bounds for a set of voters: the disks that may be in it, those that surely are, and its least size.
%%%
%%% An answer is `certain' if it holds for each set within the bounds, and `none' if it holds for no such
%%% set. During a change, both the old and the new set are within them.
-module(check_bounds).

%% Changing them
-export([new/2, merge/2, may_add/3, add/3, may_drop/3, drop/2]).
%% Reading them
-export([possible/1, sure/1, least/1, may_count_since/2]).
-export([has_majority/3, has_half/3, has_oldest/2, lacks_several/2, may_be_one_of_two/2]).

-export_type([bounds/0, disk/0, certainty/0]).

-include("check.hrl").

-type certainty() :: certain | possible | none.
-type disk() :: {history_world:host(), non_neg_integer()}.

-record(bounds, {
    %% with the earliest time of each admission
    possible :: #{disk() => integer()},
    %% with the latest time of each admission
    sure = #{} :: #{disk() => integer()},
    least = 1 :: pos_integer()
}).

-opaque bounds() :: #bounds{}.

%%%===================================================================
%%% Changes
%%%===================================================================

%% @doc Returns the bounds of a set that has at least one of these disks, and no other.
-spec new([disk()], Ms :: integer()) -> bounds().
new(Disks, Ms) ->
    #bounds{possible = maps:from_keys(Disks, Ms)}.

%% @doc Returns the bounds of a set that is within either of these.
-spec merge(bounds(), bounds()) -> bounds().
merge(First, Second) ->
    Earlier = fun(_Disk, A, B) -> min(A, B) end,
    Later = fun(_Disk, A, B) -> max(A, B) end,
    #bounds{
        possible = maps:merge_with(Earlier, First#bounds.possible, Second#bounds.possible),
        sure = maps:intersect_with(Later, First#bounds.sure, Second#bounds.sure),
        least = min(First#bounds.least, Second#bounds.least)
    }.

-spec may_add([disk()], Ms :: integer(), bounds()) -> bounds().
may_add(Disks, Ms, #bounds{possible = Possible} = Bounds) ->
    Bounds#bounds{possible = maps:merge(maps:from_keys(Disks, Ms), Possible)}.

-spec add([disk()], Ms :: integer(), bounds()) -> bounds().
add(Disks, Ms, #bounds{sure = Before, least = Least} = Bounds) ->
    Sure = maps:merge(maps:from_keys(Disks, Ms), Before),
    (may_add(Disks, Ms, Bounds))#bounds{sure = Sure, least = max(Least, map_size(Sure))}.

%% @doc Any of these disks may have left the set, unless that would make it smaller than `Floor'.
-spec may_drop([disk()], Floor :: pos_integer(), bounds()) -> bounds().
may_drop(_Disks, Floor, #bounds{possible = Possible, least = Least} = Bounds) when
    map_size(Possible) =:= Least, Least =< Floor
->
    Bounds;
may_drop([], _Floor, Bounds) ->
    Bounds;
may_drop(Disks, Floor, #bounds{sure = Before, least = Least} = Bounds) ->
    Sure = maps:without(Disks, Before),
    Bounds#bounds{sure = Sure, least = max(map_size(Sure), min(Least, Floor))}.

%% @doc These disks have left the set. {@link may_drop/3} has lowered its least size before.
-spec drop([disk()], bounds()) -> bounds().
drop(Disks, #bounds{possible = Before, sure = Sure, least = Least}) ->
    Possible = maps:without(Disks, Before),
    #bounds{possible = Possible, sure = maps:without(Disks, Sure), least = min(Least, map_size(Possible))}.

%%%===================================================================
%%% Questions
%%%===================================================================

-spec possible(bounds()) -> [disk()].
possible(#bounds{possible = Possible}) ->
    maps:keys(Possible).

-spec sure(bounds()) -> [disk()].
sure(#bounds{sure = Sure}) ->
    maps:keys(Sure).

-spec least(bounds()) -> pos_integer().
least(#bounds{least = Least}) ->
    Least.

-spec may_count_since(disk(), bounds()) -> integer().
may_count_since(Disk, #bounds{possible = Possible}) ->
    maps:get(Disk, Possible, ?FOR_EVER).

%% @doc Whether more than half of the set votes, if `Present' may vote and `Able' surely do.
-spec has_majority(Present :: [disk()], Able :: [disk()], bounds()) -> certainty().
has_majority(Present, Able, Bounds) ->
    has_margin(1, Present, Able, Bounds).

%% @doc Like {@link has_majority/3}, for at least half.
-spec has_half(Present :: [disk()], Able :: [disk()], bounds()) -> certainty().
has_half(Present, Able, Bounds) ->
    has_margin(0, Present, Able, Bounds).

has_margin(Margin, Present, Able, Bounds) ->
    {FewestAble, _} = count(Able, Bounds),
    {_, MostUnable} = count(possible(Bounds) -- Able, Bounds),
    {_, MostPresent} = count(Present, Bounds),
    {FewestAbsent, _} = count(possible(Bounds) -- Present, Bounds),
    if
        FewestAble - MostUnable >= Margin -> certain;
        MostPresent - FewestAbsent >= Margin -> possible;
        true -> none
    end.

%% @doc Whether the oldest voter is one of these disks.
-spec has_oldest([disk()], bounds()) -> certainty().
has_oldest(Disks, #bounds{possible = Possible, sure = Sure}) ->
    Latest = lists:min([?FOR_EVER | maps:values(Sure)]),
    Candidates = [Disk || {Disk, Earliest} <- maps:to_list(Possible), Earliest =< Latest],
    case Candidates -- Disks of
        [] -> certain;
        Candidates -> none;
        _Some -> possible
    end.

%% @doc Whether these disks lack more than one voter.
-spec lacks_several([disk()], bounds()) -> certainty().
lacks_several(Disks, Bounds) ->
    case count(possible(Bounds) -- Disks, Bounds) of
        {Fewest, _Most} when Fewest > 1 -> certain;
        {_Fewest, Most} when Most > 1 -> possible;
        _ -> none
    end.

%% @doc Whether the set may have two voters, of which one is among these disks.
-spec may_be_one_of_two([disk()], bounds()) -> boolean().
may_be_one_of_two(Disks, #bounds{least = Least} = Bounds) ->
    MayBeOne = fun({Fewest, Most}) -> Fewest =< 1 andalso Most >= 1 end,
    Others = possible(Bounds) -- Disks,
    Least =< 2 andalso MayBeOne(count(Disks, Bounds)) andalso MayBeOne(count(Others, Bounds)).

%% Returns the fewest and the most voters among these disks.
count(Disks, #bounds{possible = Possible, sure = Sure, least = Least}) ->
    Most = map_size(maps:with(Disks, Possible)),
    Others = map_size(Possible) - Most,
    {max(map_size(maps:with(Disks, Sure)), Least - Others), Most}.
