%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decides which of the conflicting versions of a key continues. Pure.
%%%
%%% The fence of a version records whether its writer has reached a majority of the voters, exactly
%%% half, or a minority. Older releases and provisional histories record nothing, and count as a majority.
%%%
%%% <ol>
%%% <li>A minority loses to any other writer.</li>
%%% <li>Of two minorities, or of two halves, the later write wins.</li>
%%% <li>Otherwise the higher fence wins, which is that of the successor. That includes a half beside a
%%% majority, or the last write of one of two nodes would replace all later ones of the survivor.</li>
%%% </ol>
-module(barrel_p2p_entity_map_rank).

%% API
-export([next_fence/3, standing/1, choose/1]).

-type fence() :: barrel_p2p_entity_map_rules:fence().

%% The low 16 bits of a fence are the counter of a clock, whose microseconds end below this.
-define(FIRST_MARK, 64000).
%% Two writers that choose the same millisecond must still get different fences.
-define(SALTS, 512).

%% @doc Returns a fence above `Floor' in the same history.
-spec next_fence(Floor :: fence(), barrel_p2p_voters:standing(), Random :: non_neg_integer()) -> fence().
next_fence(Floor, Standing, Random) ->
    case barrel_p2p_entity_map_rules:of_fence(Floor) of
        established -> (Floor bor 16#FFFF) + 1 + first_mark(Standing) + Random rem ?SALTS;
        _Provisional -> Floor + 1
    end.

first_mark(minority) -> ?FIRST_MARK;
first_mark(half) -> ?FIRST_MARK + ?SALTS;
first_mark(majority) -> ?FIRST_MARK + 2 * ?SALTS.

%% @doc Returns what a fence records.
-spec standing(fence()) -> barrel_p2p_voters:standing() | unrecorded.
standing(Fence) ->
    case {barrel_p2p_entity_map_rules:of_fence(Fence), Fence band 16#FFFF - ?FIRST_MARK} of
        {established, Mark} when Mark >= 2 * ?SALTS -> majority;
        {established, Mark} when Mark >= ?SALTS -> half;
        {established, Mark} when Mark >= 0 -> minority;
        _ -> unrecorded
    end.

%% @doc Returns the winner among the fences of one history, which are sorted by their last write.
-spec choose(NewestFirst :: [fence(), ...]) -> fence().
choose(Fences) ->
    Halves = [Fence || Fence <- Fences, standing(Fence) =:= half],
    Majorities = [Fence || Fence <- Fences, lists:member(standing(Fence), [majority, unrecorded])],
    case lists:sublist(Halves, 1) ++ Majorities of
        [] -> hd(Fences);
        Candidates -> lists:max(Candidates)
    end.
