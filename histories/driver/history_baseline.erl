%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Separates the faults of the previous release from those of this one.
%%%
%%% The checker judges the nodes of both releases alike. A finding in a history with a released node is
%%% excused only if the <em>baseline</em> has its kind too: the same plan, with all VMs on that release.
-module(history_baseline).

%% API
-export([list_excused/4]).

-type plan() :: history_plan:plan().
-type kinds() :: [string()].

%% @doc Returns those of a history's kinds of findings that its baseline has too. `Run' returns the kinds
%% that a plan has, and is called only if the answer depends on it. A baseline excuses nothing of its own.
-spec list_excused(kinds(), plan(), [history_world:entry()], Run :: fun((plan()) -> kinds())) -> kinds().
list_excused([_ | _] = Kinds, #{build := current} = Plan, Entries, Run) ->
    case [Node || {_Ms, _Host, {started, Node, released}} <- Entries] of
        [] ->
            [];
        [_ | _] ->
            OfBaseline = Run(Plan#{build := released}),
            [Kind || Kind <- Kinds, lists:member(Kind, OfBaseline)]
    end;
list_excused(_Kinds, _Plan, _Entries, _Run) ->
    [].
