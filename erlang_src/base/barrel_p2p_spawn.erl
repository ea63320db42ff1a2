%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Starts processes for the servers of this library. The functions run in the caller.
%%%
%%% At the process limit of the VM a spawn raises, and no supervisor could restart the server. The
%%% application would stop, and with it a release. These functions wait instead, as in a pause.
-module(barrel_p2p_spawn).

%% API
-export([unlinked/1, unlinked/3, linked/1, monitored/1, monitored/3, with_options/2, with_options/4]).
-export([when_possible/1, if_possible/1, is_at_limit/0]).

%% Most new processes start a few more, and `net_kernel' halts the VM if it cannot start its own.
-define(RESERVE, 8).
%% No event reports the exit of any process.
-define(POLL_MS, 100).

-spec unlinked(fun(() -> term())) -> pid().
unlinked(Fun) ->
    when_possible(fun() -> spawn(Fun) end).

-spec unlinked(module(), Function :: atom(), Args :: [term()]) -> pid().
unlinked(Module, Function, Args) ->
    when_possible(fun() -> spawn(Module, Function, Args) end).

-spec linked(fun(() -> term())) -> pid().
linked(Fun) ->
    when_possible(fun() -> spawn_link(Fun) end).

-spec monitored(fun(() -> term())) -> {pid(), reference()}.
monitored(Fun) ->
    when_possible(fun() -> spawn_monitor(Fun) end).

-spec monitored(module(), Function :: atom(), Args :: [term()]) -> {pid(), reference()}.
monitored(Module, Function, Args) ->
    when_possible(fun() -> spawn_monitor(Module, Function, Args) end).

-spec with_options(fun(() -> term()), Options :: list()) -> pid() | {pid(), reference()}.
with_options(Fun, Options) ->
    when_possible(fun() -> spawn_opt(Fun, Options) end).

-spec with_options(module(), Function :: atom(), Args :: [term()], Options :: list()) ->
    pid() | {pid(), reference()}.
with_options(Module, Function, Args, Options) ->
    when_possible(fun() -> spawn_opt(Module, Function, Args, Options) end).

%% @doc Waits until the VM has room for a process, and returns the result of `Spawn'.
-spec when_possible(Spawn :: fun(() -> Result)) -> Result.
when_possible(Spawn) ->
    case if_possible(Spawn) of
        {ok, Result} ->
            Result;
        {error, system_limit} ->
            timer:sleep(?POLL_MS),
            when_possible(Spawn)
    end.

%% @doc Like {@link when_possible/1}, for a caller that must not wait.
-spec if_possible(Spawn :: fun(() -> Result)) -> {ok, Result} | {error, system_limit}.
if_possible(Spawn) ->
    %% ERTS logs each failed spawn.
    case count_free() > ?RESERVE of
        true -> try_spawn(Spawn);
        false -> {error, system_limit}
    end.

%% @doc Whether a spawn would fail now.
-spec is_at_limit() -> boolean().
is_at_limit() ->
    count_free() =< 0.

try_spawn(Spawn) ->
    try
        {ok, Spawn()}
    catch
        error:system_limit -> {error, system_limit}
    end.

count_free() ->
    erlang:system_info(process_limit) - erlang:system_info(process_count).
