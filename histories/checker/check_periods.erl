%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Sets of times, as sorted lists of periods.
-module(check_periods).

%% API
-export([join/1, subtract/2, intersect/2, covers/3]).

-type period() :: check_phases:period().

%% @doc Sorts periods, and makes one of those that touch or overlap.
-spec join([period()]) -> [period()].
join(Periods) ->
    join_sorted(lists:sort(Periods)).

join_sorted([{From, To}, {NextFrom, NextTo} | Later]) when NextFrom =< To ->
    join_sorted([{From, max(To, NextTo)} | Later]);
join_sorted([Period | Later]) ->
    [Period | join_sorted(Later)];
join_sorted([]) ->
    [].

-spec subtract([period()], Removed :: [period()]) -> [period()].
subtract(Periods, Removed) ->
    lists:foldl(fun remove/2, Periods, Removed).

remove({Start, End}, Periods) ->
    Parts = [[{From, min(To, Start)}, {max(From, End), To}] || {From, To} <- Periods],
    [{From, To} || {From, To} <- lists:append(Parts), From < To].

-spec intersect([period()], [period()]) -> [period()].
intersect(Periods, Others) ->
    Parts = [{max(From, Start), min(To, End)} || {From, To} <- Periods, {Start, End} <- Others],
    [{From, To} || {From, To} <- Parts, From < To].

%% @doc Whether one of the periods has all of another.
-spec covers([period()], From :: integer(), To :: integer()) -> boolean().
covers(Periods, From, To) ->
    lists:any(fun({Start, End}) -> Start =< From andalso To < End end, Periods).
