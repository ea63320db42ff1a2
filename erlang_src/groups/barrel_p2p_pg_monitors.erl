%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The monitors of one scope and of its groups. Runs in the scope's process.
%%%
%%% The reference of a monitor is that of the scope's own monitor on the subscriber. Its exit message has the tag
%%% `subscriber_down' in place of `DOWN'.
-module(barrel_p2p_pg_monitors).

%% API
-export([new/0, add/3, remove/2, notify/2]).

-export_type([monitors/0, target/0]).

-type target() :: scope | {group, barrel_p2p_pg:group()}.
-opaque monitors() :: {#{reference() => target()}, #{target() => #{reference() => pid()}}}.

%% @doc Returns the state without monitors.
-spec new() -> monitors().
new() ->
    {#{}, #{}}.

%% @doc Adds a monitor for `Pid'.
-spec add(target(), pid(), monitors()) -> {reference(), monitors()}.
add(Target, Pid, {ByRef, ByTarget}) ->
    Ref = erlang:monitor(process, Pid, [{tag, subscriber_down}]),
    Others = maps:get(Target, ByTarget, #{}),
    {Ref, {ByRef#{Ref => Target}, ByTarget#{Target => Others#{Ref => Pid}}}}.

%% @doc Removes a monitor. Returns `false' if it is unknown.
-spec remove(Ref :: term(), monitors()) -> {ok | false, monitors()}.
remove(Ref, {ByRef, ByTarget} = Monitors) ->
    case maps:take(Ref, ByRef) of
        {Target, Rest} ->
            erlang:demonitor(Ref),
            case maps:remove(Ref, maps:get(Target, ByTarget)) of
                Empty when map_size(Empty) =:= 0 -> {ok, {Rest, maps:remove(Target, ByTarget)}};
                Others -> {ok, {Rest, ByTarget#{Target := Others}}}
            end;
        error ->
            {false, Monitors}
    end.

%% @doc Sends each notice to the monitors of the scope and of its group.
-spec notify([barrel_p2p_pg_table:notice()], monitors()) -> ok.
notify(_Notices, {_, ByTarget}) when map_size(ByTarget) =:= 0 ->
    ok;
notify(Notices, {_, ByTarget}) ->
    _ = [
        erlang:send(Pid, {Ref, Verb, Group, Pids}, [noconnect])
     || {Verb, Group, Pids} <- Notices,
        Target <- [scope, {group, Group}],
        {Ref, Pid} <- maps:to_list(maps:get(Target, ByTarget, #{}))
    ],
    ok.
