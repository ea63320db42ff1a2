%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Checks, starts and stops the optional application `ra'. It runs only on servers, because its
%%% failure detector `aten' keeps all channels of a node awake. The functions run in the caller.
-module(barrel_p2p_raft_dependency).

%% API
-export([check/0, find_outdated/0, start/0, stop_if_unused/0]).

-export_type([reason/0]).

-type reason() ::
    {missing_dependency, ra, Remedy :: binary()}
    | {unsafe_dependency, ra, Cause :: binary(), Remedy :: binary()}.

%% Earlier versions have faults in commits and elections, and some lose their log on a full disk.
-define(LEAST_VERSION, [3, 1, 10]).
%% Earlier versions have rarer faults, in changes of the servers and in the recovery of a log.
-define(ADVISED_VERSION, [3, 3]).
-define(RANGE, "\"~> 3.3\"").
-define(UPGRADE, "require ra " ?RANGE ", which needs OTP 27, and deploy the servers one at a time").
-define(REMEDY, <<
    "add {ra, " ?RANGE "} to the deps in rebar.config, or {:ra, " ?RANGE ", runtime: false} to "
    "those in mix.exs; a release also needs {ra, load}, {aten, load} among its applications, or "
    "with Mix applications: [ra: :load]"
>>).

%% @doc Checks that the user has added `ra'. Outside development, a version that can lose updates is
%% refused. Loads the application, and does not start it.
-spec check() -> ok | {error, reason()}.
check() ->
    _ = application:load(ra),
    case {code:ensure_loaded(ra), application:get_key(ra, vsn)} of
        {{module, _}, {ok, Version}} -> check_version(Version);
        _ -> {error, {missing_dependency, ra, ?REMEDY}}
    end.

check_version(Version) ->
    case judge_version(Version) =:= unsafe andalso not barrel_p2p_mode:is_development() of
        true ->
            Cause = unicode:characters_to_binary(describe(unsafe, Version)),
            {error, {unsafe_dependency, ra, Cause, <<?UPGRADE>>}};
        false ->
            ok
    end.

%% @doc Returns the cause and the remedy, if the loaded `ra' is older than 3.3.
-spec find_outdated() -> {ok, {What :: string(), Remedy :: string()}} | none.
find_outdated() ->
    case application:get_key(ra, vsn) of
        {ok, Version} -> find_outdated(judge_version(Version), Version);
        undefined -> none
    end.

find_outdated(current, _Version) -> none;
find_outdated(Verdict, Version) -> {ok, {describe(Verdict, Version), ?UPGRADE}}.

judge_version(Version) ->
    case [element(1, string:to_integer(Part)) || Part <- string:lexemes(Version, ".")] of
        Numbers when Numbers < ?LEAST_VERSION -> unsafe;
        Numbers when Numbers < ?ADVISED_VERSION -> outdated;
        _ -> current
    end.

describe(unsafe, Version) ->
    "ra " ++ Version ++ " can lose acknowledged updates, so only the mode development accepts a "
    "version before 3.1.10";
describe(outdated, Version) ->
    "ra " ++ Version ++ " has known faults that can stall an election or the start of a server".

%% @doc Starts the applications unless they run.
-spec start() -> ok | {error, term()}.
start() ->
    with_lock(fun() ->
        Result = start(whereis(ra_systems_sup)),
        ok = warn_once(find_outdated(), barrel_p2p_rows:get(?MODULE, has_warned)),
        Result
    end).

warn_once({ok, {What, Remedy}}, undefined) ->
    Details = #{cause => unicode:characters_to_binary(What), remedy => list_to_binary(Remedy)},
    ok = barrel_p2p_log:report(warning, "the library ra is outdated", Details),
    barrel_p2p_rows:put(?MODULE, has_warned, true);
warn_once(_Outdated, _HasWarned) ->
    ok.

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
