%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Compares the clock of another node with this one. Runs in the caller.
-module(barrel_p2p_clock_offset).

%% API
-export([measure/2]).

%% @doc Returns the least milliseconds by which the clock of a node is ahead; negative if it is behind.
%% Raises the errors of `erpc:call/5'.
%%
%% A correct clock shows a time between the request and the reply, so the offset is the distance from
%% that interval. Maps, reminders and tokens use the time of the operating system, which Erlang's
%% system time does not follow after a step.
-spec measure(node(), timeout()) -> integer().
measure(Node, Timeout) ->
    SentAt = os:system_time(millisecond),
    Time = barrel_p2p_remote:call(Node, os, system_time, [millisecond], Timeout),
    RepliedAt = os:system_time(millisecond),
    max(0, Time - RepliedAt) + min(0, Time - SentAt).
