%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The time of this node. Read it for every time that is stored, sent to another node or
%%% compared with such a time. The functions run in the caller.
%%%
%%% It is the wall clock, except after a step that most neighbours do not show. It then advances
%%% with the monotonic clock. `barrel_node/src/clock_steps.rs' has the rules.
%%%
%%% These read the wall clock itself:
%%%
%%% <ul>
%%% <li>Tokens and keys. Their times come from outside the cluster, and no peer may prolong them.</li>
%%% <li>{@link barrel_p2p_pause} and its users. Only the wall clock shows a suspension at once.</li>
%%% <li>Comparisons with the times of files, and times that are only shown, like those of the log.</li>
%%% </ul>
-module(barrel_p2p_clock).

%% API
-export([now/1, held_step_ms/0]).

%% @doc Returns the time since 1970.
-spec now(second | millisecond | microsecond) -> non_neg_integer().
now(Unit) ->
    try barrel_p2p_nif:clock_now() of
        Us -> convert(Us, Unit)
    catch
        %% Inline jobs run without the library. Such a VM has no members, and follows every step.
        error:native_not_loaded -> os:system_time(Unit)
    end.

%% `erlang:convert_time_unit/3' would compute with a bignum.
convert(Us, second) -> Us div 1000000;
convert(Us, millisecond) -> Us div 1000;
convert(Us, microsecond) -> Us.

%% @doc Returns by how much the wall clock is ahead of this node's time; negative if it is behind,
%% and 0 if the node follows it.
-spec held_step_ms() -> integer().
held_step_ms() ->
    try
        barrel_p2p_nif:clock_step()
    catch
        error:native_not_loaded -> 0
    end.
