%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Starts and stops the optional application `ra'. It runs only on servers, because its failure
%%% detector `aten' keeps all channels of a node awake. The functions run in the caller.
-module(barrel_p2p_raft_dependency).

%% API
-export([check/0, start/0, stop_if_unused/0]).

-define(REMEDY, <<
    "add {ra, \"~> 3.1.10\"} to the deps in rebar.config, or {:ra, \"~> 3.1.10\", runtime: false} to "
    "those in mix.exs; a release also needs {ra, load}, {aten, load} among its applications, or "
    "with Mix applications: [ra: :load]"
>>).

%% @doc Checks that the user has added `ra'.
-spec check() -> ok | {error, {missing_dependency, ra, Remedy :: binary()}}.
check() ->
    case code:ensure_loaded(ra) of
        {module, _} -> ok;
        {error, _} -> {error, {missing_dependency, ra, ?REMEDY}}
    end.

%% @doc Starts the applications unless they run.
-spec start() -> ok | {error, term()}.
start() ->
    with_lock(fun() -> start(whereis(ra_systems_sup)) end).

start(undefined) ->
    case application:ensure_all_started(ra) of
        {ok, Started} ->
            Own = [Application || Application <- [ra, aten], lists:member(Application, Started)],
            barrel_p2p_rows:put(?MODULE, started, Own);
        {error, _} = Error ->
            Error
    end;
start(_Supervisor) ->
    ok.

%% @doc Stops the applications that {@link start/0} has started, if `ra' runs no system. It does not
%% wait, because the application controller may itself be waiting for the stop of the caller.
-spec stop_if_unused() -> ok.
stop_if_unused() ->
    _ = spawn(fun() -> with_lock(fun() -> stop(barrel_p2p_rows:get(?MODULE, started)) end) end),
    ok.

stop(undefined) ->
    ok;
stop(Applications) ->
    case supervisor:which_children(ra_systems_sup) of
        [] ->
            ok = barrel_p2p_rows:remove(?MODULE, started),
            lists:foreach(fun application:stop/1, Applications);
        [_ | _] ->
            ok
    end.

with_lock(Change) ->
    global:trans({?MODULE, self()}, Change, [node()]).
