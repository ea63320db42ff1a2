%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads the provisional fences in a stored map. The functions run in the caller.
%%%
%%% Up to 0.5.0, a node that found the map empty while a contact was silent wrote fences below all real
%%% ones. An entry of the map records whether these were later `kept', or have `yielded' to older states.
-module(barrel_p2p_entity_map_provisional).

%% API
-export([is_provisional/1, find_fate/2, to_tenure/1]).

-export_type([find_fate/0]).

-type fate() :: open | yielded | kept.
-type find_fate() :: fun((Fence :: integer()) -> fate()).

%% Such a fence has 32 bits that fall with the second in which its writers began, and 24 bits for the
%% time of its tenure. Real fences are above these since the year 2004.
-define(TICK_BITS, 24).
-define(TICK_MS, 50).
-define(LAST_SECOND, (1 bsl 32)).

%% @doc Whether a fence is provisional.
-spec is_provisional(Fence :: integer()) -> boolean().
is_provisional(Fence) ->
    Fence >= 1 bsl 52 andalso Fence < 1 bsl 56.

%% @doc Returns the fate of such a fence. If two nodes have decided differently, `yielded' counts.
-spec find_fate(barrel_p2p_map:name(), Fence :: integer()) -> fate().
find_fate(Map, Fence) ->
    IsRecorded = fun(Fate) ->
        barrel_p2p_map:get(Map, {<<"history">>, to_begin(Fence), atom_to_binary(Fate)}) =:= {ok, true}
    end,
    case lists:search(IsRecorded, [yielded, kept]) of
        {value, Fate} -> Fate;
        false -> open
    end.

%% @doc Returns the real fence of its tenure.
-spec to_tenure(Fence :: integer()) -> barrel_p2p_fences:fence().
to_tenure(Fence) ->
    Ticks = Fence band ((1 bsl ?TICK_BITS) - 1),
    (to_begin(Fence) * 1000 + Ticks * ?TICK_MS) bsl 16.

to_begin(Fence) ->
    ?LAST_SECOND - (Fence bsr ?TICK_BITS).
