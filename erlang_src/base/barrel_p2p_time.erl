%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Deadlines on the monotonic clock, in milliseconds. The functions run in the caller.
-module(barrel_p2p_time).

%% API
-export([now_ms/0, deadline/1, time_left/1]).

-export_type([deadline/0]).

-type deadline() :: integer() | infinity.

%% @doc Returns the monotonic time.
-spec now_ms() -> integer().
now_ms() ->
    erlang:monotonic_time(millisecond).

%% @doc Returns the time at which a timeout ends that begins now.
-spec deadline(timeout()) -> deadline().
deadline(infinity) -> infinity;
deadline(Ms) -> now_ms() + Ms.

%% @doc Returns the timeout until a deadline, or 0 if it has passed.
-spec time_left(deadline()) -> timeout().
time_left(infinity) -> infinity;
time_left(Deadline) -> max(0, Deadline - now_ms()).
