%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Detects that this VM has stood still, from a gap between two readings of its clocks. Runs in
%%% the caller, which must read them more often than its limit.
%%%
%%% Both clocks count: the monotonic one stops in a suspended machine, and the wall clock can be set back.
-module(barrel_p2p_pause).

%% API
-export([read_clocks/0, detect/3]).

-export_type([clocks/0]).

-type clocks() :: {MonotonicMs :: integer(), WallMs :: integer()}.

-spec read_clocks() -> clocks().
read_clocks() ->
    {barrel_p2p_time:now_ms(), os:system_time(millisecond)}.

%% @doc Compares two readings. A pause has its length on the monotonic clock.
-spec detect(Earlier :: clocks(), Later :: clocks(), LimitMs :: pos_integer()) ->
    {paused, Ms :: non_neg_integer()} | running.
detect({Monotonic, Wall}, {LaterMonotonic, LaterWall}, LimitMs) ->
    case max(LaterMonotonic - Monotonic, LaterWall - Wall) > LimitMs of
        true -> {paused, LaterMonotonic - Monotonic};
        false -> running
    end.
