%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Monitors the local processes that have services, and finds their names. Runs in
%%% `barrel_p2p_registry', which receives `{owner_down, Monitor, process, Pid, Reason}'.
%%%
%%% Most processes have one name. They are in a table, where no garbage collection copies them.
-module(barrel_p2p_service_owners).

%% API
-export([new/0, add/3, remove/3, take/2]).

-export_type([owners/0]).

-type name() :: barrel_p2p_services:name().

-record(owners, {
    %% `{Pid, Monitor, Name}'
    single :: ets:table(),
    %% the processes that have had several names at once
    several = #{} :: #{pid() => {Monitor :: reference(), #{name() => []}}}
}).

-opaque owners() :: #owners{}.

%% @doc Returns no owners.
-spec new() -> owners().
new() ->
    #owners{single = ets:new(?MODULE, [private])}.

%% @doc Adds a name that the process does not have yet.
-spec add(name(), pid(), owners()) -> owners().
add(Name, Pid, #owners{several = Several} = Owners) when is_map_key(Pid, Several) ->
    #{Pid := {Monitor, Names}} = Several,
    Owners#owners{several = Several#{Pid := {Monitor, Names#{Name => []}}}};
add(Name, Pid, #owners{single = Single, several = Several} = Owners) ->
    case ets:take(Single, Pid) of
        [] ->
            Monitor = erlang:monitor(process, Pid, [{tag, owner_down}]),
            true = ets:insert(Single, {Pid, Monitor, Name}),
            Owners;
        [{Pid, Monitor, First}] ->
            Owners#owners{several = Several#{Pid => {Monitor, #{First => [], Name => []}}}}
    end.

%% @doc Removes a name that the process has.
-spec remove(name(), pid(), owners()) -> owners().
remove(Name, Pid, #owners{several = Several} = Owners) ->
    case Several of
        #{Pid := {Monitor, Names}} when map_size(Names) > 1 ->
            Owners#owners{several = Several#{Pid := {Monitor, maps:remove(Name, Names)}}};
        #{} ->
            {[Name], Rest} = take(Pid, Owners),
            Rest
    end.

%% @doc Removes a process, and returns its names. Its exit message may still be in the mailbox.
-spec take(pid(), owners()) -> {[name()], owners()}.
take(Pid, #owners{single = Single, several = Several} = Owners) ->
    case {ets:take(Single, Pid), Several} of
        {[{Pid, Monitor, Name}], _} ->
            true = erlang:demonitor(Monitor),
            {[Name], Owners};
        {[], #{Pid := {Monitor, Names}}} ->
            true = erlang:demonitor(Monitor),
            {maps:keys(Names), Owners#owners{several = maps:remove(Pid, Several)}};
        {[], #{}} ->
            {[], Owners}
    end.
