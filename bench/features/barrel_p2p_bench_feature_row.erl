%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Turns the samples of one step into a row of the table. Pure.
%%%
%%% `cost' is our processor time divided by that of the cheapest peer, and `rate' our operations a second divided
%%% by those of the fastest peer. Each is the median of the rounds' ratios.
-module(barrel_p2p_bench_feature_row).

%% API
-export([make/3]).

-type sample() :: #{cost := number(), rate := number()}.

%% @doc Each round has a sample for each name. Ours is the first.
-spec make(barrel_p2p_bench_features:step(), Names :: [string(), ...], Rounds :: [[sample(), ...], ...]) ->
    [string() | number()].
make(#{title := Title}, [_Ours], Rounds) ->
    [lists:flatten(Title), median(cost, 1, Rounds), "", "", "", "", ""];
make(#{title := Title} = Step, Names, Rounds) ->
    [_Ours | Peers] = lists:enumerate(Names),
    Costs = [io_lib:format("~s ~.1f", [Name, float(median(cost, Index, Rounds))]) || {Index, Name} <- Peers],
    {_, Cheapest} = lists:min([{median(cost, Index, Rounds), Index} || {Index, _} <- Peers]),
    {_, Fastest} = lists:max([{median(rate, Index, Rounds), Index} || {Index, _} <- Peers]),
    CostRatios = list_ratios(cost, Cheapest, Rounds),
    Cost = barrel_p2p_bench_figures:median(CostRatios),
    Rate = barrel_p2p_bench_figures:median(list_ratios(rate, Fastest, Rounds)),
    [
        lists:flatten(Title),
        median(cost, 1, Rounds),
        lists:flatten(lists:join(", ", Costs)),
        Cost,
        lists:flatten(io_lib:format("~.2f to ~.2f", [lists:min(CostRatios), lists:max(CostRatios)])),
        Rate,
        lists:flatten(judge(Step, Cost, Rate))
    ].

median(Figure, Index, Rounds) ->
    barrel_p2p_bench_figures:median([map_get(Figure, lists:nth(Index, Round)) || Round <- Rounds]).

list_ratios(Figure, Index, Rounds) ->
    [map_get(Figure, hd(Round)) / map_get(Figure, lists:nth(Index, Round)) || Round <- Rounds].

judge(#{target := {cost, Most}}, Cost, _Rate) -> io_lib:format("cost ~w: ~s", [Most, verdict(Cost =< Most)]);
judge(#{target := {rate, Least}}, _Cost, Rate) -> io_lib:format("rate ~w: ~s", [Least, verdict(Rate >= Least)]);
judge(#{}, _Cost, _Rate) -> "".

verdict(true) -> "met";
verdict(false) -> "missed".
