%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A finding: a condition that the user should know about, with its cause and a remedy.
%%%
%%% Findings come from the start-up checks and from the `doctor' command. Each subject of `doctor' has a module
%%% that implements this behaviour and is listed in `barrel_p2p_doctor:subjects/0'.
-module(barrel_p2p_finding).

%% API
-export([new/5, needs_action/1, highest_level/1, sort_by_level/1]).

-export_type([finding/0, level/0]).

%% `notice' is for a state that needs no action yet.
-type level() :: error | warning | notice.
-type finding() :: #{
    id := atom(),
    level := level(),
    %% whether the application refuses to start
    fatal := boolean(),
    what := binary(),
    remedy := binary(),
    details := map(),
    %% added by `doctor'
    subject => atom(),
    caused_by => Id :: atom()
}.

%% Collects the data to evaluate. May take seconds.
-callback facts() -> Facts :: term().
%% The part of the data that this node has without asking others, if `facts/0' asks them.
-callback local_facts() -> Facts :: term().
%% Evaluates the data. Must be pure.
-callback findings(Facts :: term()) -> [finding()].

-optional_callbacks([local_facts/0]).

%% @doc Creates a finding. `fatal' is an error that also prevents the application from starting.
-spec new(atom(), fatal | level(), What :: iodata(), Remedy :: iodata(), Details :: map()) -> finding().
new(Id, fatal, What, Remedy, Details) ->
    (new(Id, error, What, Remedy, Details))#{fatal := true};
new(Id, Level, What, Remedy, Details) ->
    #{
        id => Id,
        level => Level,
        fatal => false,
        what => unicode:characters_to_binary(What),
        remedy => unicode:characters_to_binary(Remedy),
        details => Details
    }.

%% @doc Whether an operator must act on a finding.
-spec needs_action(finding()) -> boolean().
needs_action(#{level := Level}) -> Level =/= notice.

%% @doc Returns the most severe level of these findings.
-spec highest_level([finding(), ...]) -> level().
highest_level(Findings) ->
    [#{level := Highest} | _] = sort_by_level(Findings),
    Highest.

%% @doc Puts the most severe items first. Those of one level keep their order.
-spec sort_by_level([Item]) -> [Item] when Item :: #{level := level(), term() => term()}.
sort_by_level(Items) ->
    [Item || Level <- [error, warning, notice], Item <- Items, map_get(level, Item) =:= Level].
