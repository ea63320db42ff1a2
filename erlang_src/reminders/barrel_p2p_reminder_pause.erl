%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The pause of deliveries after a crash of their receiver, which keeps its supervisor within
%%% the default restart intensity. Pure functions; times are monotonic milliseconds.
%%%
%%% ```
%%% none --crash--> crashed --a process subscribes--> restarted
%%% '''
%%%
%%% Each arrow starts the pause anew, because a busy supervisor records a restart well after the crash.
-module(barrel_p2p_reminder_pause).

%% API
-export([classify_exit/1, start/1, handle_subscribe/2, time_left/2, duration_ms/0]).

-export_type([pause/0]).

-type pause() :: none | {crashed | restarted, Until :: integer()}.

%% The default period of a supervisor is 5 s, and it compares whole seconds.
-define(PAUSE_MS, 6000).

%% @doc Classifies an exit reason. An `aborted' process was either stopped by another one or ended
%% by its job, for example through `max_heap_size'.
-spec classify_exit(Reason :: term()) -> returned | stopped | aborted | crashed.
classify_exit(normal) -> returned;
classify_exit(shutdown) -> stopped;
classify_exit(noproc) -> stopped;
classify_exit(noconnection) -> stopped;
classify_exit(killed) -> aborted;
classify_exit({shutdown, _}) -> aborted;
classify_exit(_) -> crashed.

%% @doc Starts a pause.
-spec start(Now :: integer()) -> pause().
start(Now) ->
    {crashed, Now + ?PAUSE_MS}.

%% @doc Handles a new receiver.
-spec handle_subscribe(Now :: integer(), pause()) -> pause().
handle_subscribe(Now, {crashed, Until}) when Now < Until -> {restarted, Now + ?PAUSE_MS};
handle_subscribe(_Now, Pause) -> Pause.

%% @doc Returns the rest of the pause, or 0.
-spec time_left(Now :: integer(), pause()) -> non_neg_integer().
time_left(_Now, none) -> 0;
time_left(Now, {_, Until}) -> max(0, Until - Now).

%% @doc Returns the length of a pause.
-spec duration_ms() -> pos_integer().
duration_ms() ->
    ?PAUSE_MS.
