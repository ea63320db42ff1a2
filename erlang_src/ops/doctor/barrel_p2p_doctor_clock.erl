%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reports a step of the wall clock that this node does not follow.
-module(barrel_p2p_doctor_clock).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

%% @doc Reads the state of this node.
-spec facts() -> StepMs :: integer().
facts() ->
    barrel_p2p_clock:held_step_ms().

%% @doc Evaluates the facts.
-spec findings(StepMs :: integer()) -> [barrel_p2p_finding:finding()].
findings(0) ->
    [];
findings(StepMs) ->
    What = io_lib:format(
        "the wall clock of this node has jumped ~ts by ~b s, which most of its neighbours have not "
        "confirmed. Maps, entities and jobs keep the earlier time",
        [direction(StepMs), round(abs(StepMs) / 1000)]
    ),
    Remedy =
        "correct this clock if it is wrong. If it is right, the node follows it once it reaches "
        "other nodes and their clocks are right too; drop those that are gone for good with "
        "barrel_p2p forget --unreachable",
    [barrel_p2p_finding:new(clock_not_followed, warning, What, Remedy, #{step_ms => StepMs})].

direction(StepMs) when StepMs > 0 -> "forward";
direction(_StepMs) -> "back".
