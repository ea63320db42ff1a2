%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Shortens a failing plan by delta debugging: it drops ever smaller runs of steps and of
%%% features, and keeps each change after which the plan still fails.
-module(history_reducer).

%% API
-export([reduce/2]).

-type plan() :: history_plan:plan().

-spec reduce(plan(), Fails :: fun((plan()) -> boolean())) -> plan().
reduce(Plan, Fails) ->
    Shorter = reduce_episodes(Plan, Fails),
    Lighter = reduce_features(Shorter, Fails),
    reduce_steps(Lighter, Fails).

%% A prefix replays exactly, so it keeps even a failure that depends on timing.
reduce_episodes(#{steps := Steps} = Plan, Fails) ->
    Prefixes = [
        Plan#{steps := lists:sublist(Steps, Length)}
     || {Length, {check, []}} <- lists:enumerate(lists:droplast(Steps))
    ],
    case lists:search(Fails, Prefixes) of
        {value, Prefix} -> Prefix;
        false -> Plan
    end.

reduce_features(#{features := Features} = Plan, Fails) ->
    Test = fun(Kept) -> Kept =/= [] andalso Fails(Plan#{features := Kept}) end,
    Plan#{features := minimize(Features, Test)}.

reduce_steps(#{steps := Steps} = Plan, Fails) ->
    WithSteps = fun(Kept) -> Plan#{steps := Kept ++ [{check, []}]} end,
    WithSteps(minimize(lists:droplast(Steps), fun(Kept) -> Fails(WithSteps(Kept)) end)).

minimize(Items, Test) ->
    minimize(Items, max(1, length(Items) div 2), Test).

minimize(Items, 0, _Test) ->
    Items;
minimize(Items, Size, Test) ->
    minimize(drop_runs(Items, [], Size, Test), Size div 2, Test).

%% Goes from the end, because a step is mostly needed by later ones.
drop_runs([], Kept, _Size, _Test) ->
    Kept;
drop_runs(Items, Kept, Size, Test) ->
    {Earlier, Run} = lists:split(max(0, length(Items) - Size), Items),
    case Test(Earlier ++ Kept) of
        true -> drop_runs(Earlier, Kept, Size, Test);
        false -> drop_runs(Earlier, Run ++ Kept, Size, Test)
    end.
