%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The time that the callback `wake_at' names for a saved state. Runs in the caller.
-module(barrel_p2p_entity_wake).

%% The terms of this folder:
%% - wake: one run of `handle_wake', and the request for it.
%% - time: milliseconds since 1970. The time 0 also stands for an unknown one, which makes the key check it.
%% - scan: a search of the store for the keys of the local partitions that need a process.

%% API
-export([read/3, to_time/1, guess/3, is_due/1]).

-export_type([time/0, result/0]).

%% `never' compares greater than any number.
-type time() :: non_neg_integer() | never.
%% The answer of a key to a wake. `woken' has the time that was due, and the delay of the callback.
-type result() :: {woken, time(), LateMs :: non_neg_integer()} | not_due | {failed, Reason :: term()}.

%% The year 10000. A greater number has another unit, and its wake would never come.
-define(MAX_TIME, 253402300800000).

%% @doc Calls `wake_at'.
-spec read(module(), barrel_p2p_entity:key(), Saved :: term()) -> {ok, time()} | {error, Reason :: term()}.
read(Module, Key, Saved) ->
    try barrel_p2p_callback:run(Module, wake_at, [Key, Saved]) of
        never -> {ok, never};
        Time when is_integer(Time), Time >= 0, Time < ?MAX_TIME -> {ok, Time};
        Other -> {error, {bad_return_value, {Module, wake_at}, Other}}
    catch
        exit:Reason -> {error, Reason};
        error:Reason:Stack -> {error, {Reason, Stack}}
    end.

%% @doc A failure makes the key due. Its `init' may convert an old state, and otherwise the wake reports
%% the failure. So `wake_at' fails no request.
-spec to_time({ok, time()} | {error, term()}) -> time().
to_time({ok, Time}) -> Time;
to_time({error, _Reason}) -> 0.

%% @doc Combines both functions.
-spec guess(module(), barrel_p2p_entity:key(), Saved :: term()) -> time().
guess(Module, Key, Saved) ->
    to_time(read(Module, Key, Saved)).

%% @doc Whether the time of this node has reached a time.
-spec is_due(time()) -> boolean().
is_due(Time) ->
    Time =< barrel_p2p_clock:now(millisecond).
