%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Deadlines on the monotonic clock, and the offset of another node's clock, in milliseconds.
%%% The functions run in the caller.
-module(barrel_p2p_time).

%% API
-export([now_ms/0, deadline/1, time_left/1, clock_offset/2]).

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

%% @doc Returns the least milliseconds by which the clock of a node is ahead; negative if it is behind.
%% Raises the errors of `erpc:call/5'.
%%
%% A correct clock shows a time between the request and the reply, so the offset is the distance from
%% that interval. Maps, reminders and tokens use the time of the operating system, which Erlang's
%% system time does not follow after a step.
-spec clock_offset(node(), timeout()) -> integer().
clock_offset(Node, Timeout) ->
    SentAt = os:system_time(millisecond),
    Time = erpc:call(Node, os, system_time, [millisecond], Timeout),
    RepliedAt = os:system_time(millisecond),
    max(0, Time - RepliedAt) + min(0, Time - SentAt).
