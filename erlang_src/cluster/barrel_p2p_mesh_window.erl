%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decides how many attempts {@link barrel_p2p_mesh} runs at once. Pure.
%%%
%%% Each attempt costs both nodes a handshake. With little processor time, many at once only delay each
%%% other. So the window follows TCP's slow start: a quick attempt widens it by one, and a slow one halves it.
%%% An attempt whose peer does not answer costs nothing. It leaves the window and widens it, so that dead
%%% members do not hold up the others.
-module(barrel_p2p_mesh_window).

%% API
-export([new/0, has_room/1, add/4, remove/3, check/3, check_ms/0]).

-export_type([window/0]).

-type attempts() :: #{reference() => {node(), StartedMs :: integer()}}.

-record(window, {
    size :: pos_integer(),
    counted = #{} :: attempts(),
    silent = #{} :: attempts()
}).

-opaque window() :: #window{}.

-define(MIN_SIZE, 2).
-define(FIRST_SIZE, 4).
-define(MAX_SIZE, 16).
%% Each holds about 20 kB of the send buffer that all links share.
-define(MAX_SILENT, 48).
%% A living peer has answered by then, also if the first packet was lost.
-define(SILENT_MS, 1000).
%% Longer than an attempt over an intercontinental path.
-define(SLOW_MS, 2000).

-spec new() -> window().
new() ->
    #window{size = ?FIRST_SIZE}.

%% @doc Whether a further attempt may begin.
-spec has_room(window()) -> boolean().
has_room(#window{size = Size, counted = Counted, silent = Silent}) ->
    map_size(Counted) < Size andalso map_size(Silent) < ?MAX_SILENT.

%% @doc Adds an attempt that begins.
-spec add(reference(), node(), NowMs :: integer(), window()) -> window().
add(Attempt, Node, NowMs, #window{counted = Counted} = Window) ->
    Window#window{counted = Counted#{Attempt => {Node, NowMs}}}.

%% @doc Removes an attempt that has ended.
-spec remove(reference(), NowMs :: integer(), window()) -> window().
remove(Attempt, NowMs, #window{size = Size, counted = Counted, silent = Silent} = Window) ->
    case maps:take(Attempt, Counted) of
        {{_Node, StartedMs}, Rest} when NowMs - StartedMs < ?SLOW_MS ->
            widen(1, Window#window{counted = Rest});
        {_Slow, Rest} ->
            Window#window{size = max(?MIN_SIZE, Size div 2), counted = Rest};
        error ->
            Window#window{silent = maps:remove(Attempt, Silent)}
    end.

%% @doc Finds the attempts without an answer. Call it every {@link check_ms/0} while there is no room.
-spec check(IsAnswering :: fun((node()) -> boolean()), NowMs :: integer(), window()) -> window().
check(IsAnswering, NowMs, #window{counted = Counted, silent = Silent} = Window) ->
    IsSilent = fun(_Attempt, {Node, StartedMs}) ->
        NowMs - StartedMs >= ?SILENT_MS andalso not IsAnswering(Node)
    end,
    Found = maps:filter(IsSilent, Counted),
    Moved = Window#window{counted = maps:without(maps:keys(Found), Counted), silent = maps:merge(Silent, Found)},
    widen(map_size(Found), Moved).

-spec check_ms() -> pos_integer().
check_ms() ->
    ?SILENT_MS.

widen(By, #window{size = Size} = Window) ->
    Window#window{size = min(?MAX_SIZE, Size + By)}.
