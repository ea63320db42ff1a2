%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Passes OTP's reports about the processes of this library through {@link barrel_p2p_redact}.
%%% This filter of `logger' runs in each process that logs, and leaves all other events as they are.
%%%
%%% `format_status/1' would not be enough. It covers neither the arguments in a stack trace, nor the
%%% mailbox and the dictionary in a crash report, nor the report of a supervisor.
-module(barrel_p2p_crash_filter).

%% API
-export([install/0]).
%% logger
-export([filter/2]).

%% The items of OTP's reports that have no term of the application. Formatters rely on their forms.
-define(FACTS, [
    label, client_info, initial_call, current_function, message_queue_len, links, heap_size, stack_size,
    reductions, nb_children, shutdown
]).

%% @doc Adds the filter, unless it exists. It stays after the application has stopped, because entities
%% and workers under the user's supervisors may crash then.
%%
%% Elixir's `Logger' has a filter that turns the reports into text, and the filter that was added last
%% runs first. The carrier starts before `Logger', so a later call moves this filter ahead of that one.
-spec install() -> ok.
install() ->
    #{filters := Filters} = logger:get_primary_config(),
    case [Id || {Id, _Filter} <- Filters, Id =:= ?MODULE orelse Id =:= logger_translator] of
        [?MODULE | _] -> ok;
        _ -> add_first()
    end.

add_first() ->
    _ = logger:remove_primary_filter(?MODULE),
    case logger:add_primary_filter(?MODULE, {fun ?MODULE:filter/2, []}) of
        ok -> ok;
        {error, {already_exist, _}} -> ok
    end.

%% @private `logger' removes a filter that raises, so this one accepts any event.
-spec filter(logger:log_event(), []) -> logger:filter_return().
filter(#{msg := Message} = Event, []) ->
    case is_about_library(Event) andalso not barrel_p2p_redact:shows_details() of
        true -> Event#{msg := redact_message(Message)};
        false -> ignore
    end.

%%%===================================================================
%%% Which events
%%%===================================================================

is_about_library(#{msg := {report, #{label := {supervisor, _}, report := Items}}}) ->
    runs_library() orelse has_library_child(Items);
is_about_library(#{msg := {report, #{label := {Source, _}}}}) when Source =:= gen_server; Source =:= proc_lib ->
    runs_library();
%% ERTS reports the crash of a plain process, and another process logs that.
is_about_library(#{msg := {_Format, Arguments}, meta := #{error_logger := #{emulator := true}}}) when
    length(Arguments) > 0
->
    has_library_frame(lists:last(Arguments));
is_about_library(_Event) ->
    false.

runs_library() ->
    case {get('$process_label'), get('$initial_call')} of
        {{barrel_p2p_entity, _Name, _Key}, _} -> true;
        {_, {supervisor, Module, _Arity}} -> is_library(Module);
        {_, {Module, _Function, _Arity}} -> is_library(Module);
        _ -> false
    end.

has_library_child([{Role, Child} | _]) when Role =:= offender orelse Role =:= started, length(Child) > 0 ->
    case lists:keyfind(mfargs, 1, Child) of
        {mfargs, {Module, _Function, _Arguments}} -> is_library(Module);
        _ -> false
    end;
has_library_child([_Item | Items]) ->
    has_library_child(Items);
has_library_child(_End) ->
    false.

%% A tail call may have removed the function with which the process began, so each frame counts.
has_library_frame({_Reason, Frames}) when length(Frames) > 0 ->
    lists:any(fun is_library/1, [Module || {Module, _Function, _Arity, _Location} <- Frames]);
has_library_frame(_Other) ->
    false.

is_library(Module) when is_atom(Module) ->
    case atom_to_binary(Module) of
        <<"barrel_p2p", _/binary>> -> true;
        <<"Elixir.BarrelP2P.", _/binary>> -> true;
        _ -> false
    end;
is_library(_Other) ->
    false.

%%%===================================================================
%%% Their items
%%%===================================================================

redact_message({report, #{label := {proc_lib, crash}, report := [Own, Neighbours]} = Report}) ->
    {report, Report#{report := [redact_items(Own), redact_items(Neighbours)]}};
redact_message({report, #{report := Items} = Report}) ->
    {report, Report#{report := redact_items(Items)}};
redact_message({report, Report}) ->
    {report, maps:map(fun redact_item/2, Report)};
redact_message({Format, Arguments}) ->
    {Format, lists:map(fun barrel_p2p_redact:term/1, Arguments)}.

redact_items(Items) when length(Items) >= 0 ->
    [{Name, redact_item(Name, Value)} || {Name, Value} <- Items];
redact_items(_Other) ->
    [].

redact_item(Name, Items) when Name =:= offender; Name =:= started; Name =:= neighbour ->
    redact_items(Items);
redact_item(Name, _Items) when Name =:= messages; Name =:= dictionary; Name =:= log ->
    [];
redact_item(mfargs, {Module, Function, Arguments}) when length(Arguments) >= 0 ->
    {Module, Function, lists:map(fun barrel_p2p_redact:term/1, Arguments)};
redact_item(Name, Value) ->
    case lists:member(Name, ?FACTS) of
        true -> Value;
        false -> barrel_p2p_redact:term(Value)
    end.
