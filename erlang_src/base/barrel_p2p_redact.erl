%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decides what a log entry, a finding, a metric or the live page shows of a term of the
%%% application. Runs in the caller.
%%%
%%% {@link term/1} keeps only what it knows to come from code or from the VM. The application asks for
%%% the rest with the mode `development', and a reader with {@link with_details/1}.
-module(barrel_p2p_redact).

%% API
-export([term/1, fields/1, label/1, to_text/1, id/1, approve/1]).
-export([choose/2, shows_details/0, with_details/1, details/1]).

-define(HIDDEN, '...').
-define(DETAILS, {?MODULE, details}).
%% The fields of log entries and telemetry events in which the application has chosen the value.
-define(FIELDS, [key, name, queue, entities, ring, replica, used_by]).
%% The longest stack trace of ERTS fits.
-define(MAX_ITEMS, 64).
-define(MAX_DEPTH, 10).
-define(MAX_CHARS, 300).

%% These implement `Inspect' only for a shorter notation.
-define(VALUES, [
    'Elixir.Date', 'Elixir.DateTime', 'Elixir.Decimal', 'Elixir.MapSet', 'Elixir.NaiveDateTime',
    'Elixir.Range', 'Elixir.Time'
]).

%%%===================================================================
%%% What is shown
%%%===================================================================

%% @doc Returns what may be shown of a term. That is its atoms, pids, ports and references, in their
%% tuples and lists, the module of a struct, and stack frames without arguments. All else becomes
%% an atom of three dots.
%%
%% With details, it removes only the fields of each struct that implements `Inspect', or whose module
%% this node does not have. It calls no implementation, which could hang or crash.
-spec term(term()) -> term().
term(Atom) when is_atom(Atom) ->
    %% `barrel_p2p_config' logs such fields while it reads the mode
    Atom;
term(Term) ->
    case shows_details() of
        true -> drop_hidden_fields(Term);
        false -> keep_kind(Term, ?MAX_DEPTH)
    end.

%% @doc Applies {@link term/1} to the keys and names among the fields of an entry or an event. A key
%% of which something is left out gets a `key_id'.
-spec fields(map()) -> map().
fields(Fields) ->
    Shown = maps:map(fun(_Field, Value) -> term(Value) end, maps:with(?FIELDS, Fields)),
    add_key_id(Fields, maps:merge(Fields, Shown)).

add_key_id(#{key := Key}, #{key := Key} = Shown) -> Shown;
add_key_id(#{key := {?MODULE, _Approved}}, Shown) -> Shown;
add_key_id(#{key := Key}, Shown) -> Shown#{key_id => id(Key)};
add_key_id(_Fields, Shown) -> Shown.

%% @doc Like {@link term/1}, but different terms stay different: if something is left out, the result
%% is a pair with the id.
-spec label(term()) -> term().
label(Term) ->
    case term(Term) of
        Term -> Term;
        Shown -> {Shown, id(Term)}
    end.

%% @doc Returns the result of {@link term/1} as a short line.
-spec to_text(term()) -> binary().
to_text(Term) ->
    unicode:characters_to_binary(barrel_p2p_text:term(term(Term), ?MAX_CHARS)).

%% @doc Returns the id that stands for a key on all nodes. It is no secret: a guessed key can be
%% checked against it.
-spec id(Key :: term()) -> binary().
id(Key) ->
    <<Hash:6/binary, _/binary>> = erlang:md5(barrel_p2p_canonical:encode(Key)),
    string:lowercase(binary:encode_hex(Hash)).

%% @doc Wraps a term that has no data of users, or that the application has asked to show.
%% {@link term/1} returns it whole.
-spec approve(Term) -> {?MODULE, Term}.
approve(Term) ->
    {?MODULE, Term}.

%%%===================================================================
%%% Details
%%%===================================================================

%% @doc Returns one of two forms that were made earlier, without details and with them.
-spec choose(Summary, Details) -> Summary | Details.
choose(Summary, Details) ->
    case shows_details() of
        true -> Details;
        false -> Summary
    end.

%% @doc Whether the calling process may show the data of users.
-spec shows_details() -> boolean().
shows_details() ->
    get(?DETAILS) =:= true orelse barrel_p2p_config:get(mode) =:= development.

%% @doc Calls a function whose result goes to a reader that has asked for the data of users.
-spec with_details(fun(() -> Result)) -> Result.
with_details(Fun) ->
    Before = put(?DETAILS, true),
    try
        Fun()
    after
        restore_details(Before)
    end.

restore_details(undefined) -> erase(?DETAILS);
restore_details(true) -> true.

%% @doc Returns what {@link term/1} shows with details.
-spec details(term()) -> term().
details(Term) ->
    drop_hidden_fields(Term).

%%%===================================================================
%%% Internal
%%%===================================================================

keep_kind({?MODULE, Approved}, _Depth) ->
    drop_hidden_fields(Approved);
keep_kind(Term, _Depth) when is_atom(Term); is_pid(Term); is_port(Term); is_reference(Term) ->
    Term;
keep_kind([], _Depth) ->
    [];
keep_kind(#{'__struct__' := Module}, _Depth) when is_atom(Module) ->
    %% Elixir cannot print a struct that lacks its fields
    {Module, ?HIDDEN};
keep_kind(Tuple, Depth) when tuple_size(Tuple) =< ?MAX_ITEMS, Depth > 0 ->
    case to_frame(Tuple) of
        {ok, Frame} -> Frame;
        error -> list_to_tuple([keep_kind(Item, Depth - 1) || Item <- tuple_to_list(Tuple)])
    end;
keep_kind(List, Depth) when length(List) =< ?MAX_ITEMS, Depth > 0 ->
    Items = [keep_kind(Item, Depth - 1) || Item <- List],
    case lists:usort(Items) of
        [?HIDDEN] -> ?HIDDEN;
        _ -> Items
    end;
keep_kind(_Unknown, _Depth) ->
    ?HIDDEN.

to_frame({Fun, Arguments, Location}) when is_function(Fun) ->
    {module, Module} = erlang:fun_info(Fun, module),
    {name, Name} = erlang:fun_info(Fun, name),
    to_frame({Module, Name, Arguments, Location});
to_frame({Module, Function, Arguments, Location}) when
    is_atom(Module), is_atom(Function), length(Arguments) >= 0, length(Location) >= 0
->
    {ok, {Module, Function, length(Arguments), keep_source(Location)}};
to_frame({Module, Function, Arity, Location}) when
    is_atom(Module), is_atom(Function), is_integer(Arity), Arity >= 0, Arity =< 255, length(Location) >= 0
->
    %% a record of the application may have this form, and the number would be data
    case {keep_source(Location), erlang:module_loaded(Module)} of
        {[], false} -> error;
        {Source, _} -> {ok, {Module, Function, Arity, Source}}
    end;
to_frame(_Tuple) ->
    error.

%% The further item `error_info' can have arguments.
keep_source([{file, File}, {line, Line} | _]) when is_list(File), is_integer(Line) ->
    [{file, File}, {line, Line}];
keep_source(_Location) ->
    [].

drop_hidden_fields({?MODULE, Approved}) ->
    drop_hidden_fields(Approved);
drop_hidden_fields([Head | Tail]) ->
    [drop_hidden_fields(Head) | drop_hidden_fields(Tail)];
drop_hidden_fields(Tuple) when is_tuple(Tuple) ->
    list_to_tuple(drop_hidden_fields(tuple_to_list(Tuple)));
drop_hidden_fields(Map) when is_map(Map) ->
    case may_hide_fields(Map) of
        true -> maps:with(['__struct__'], Map);
        false -> maps:from_list([drop_in_pair(Pair) || Pair <- maps:to_list(Map)])
    end;
drop_hidden_fields(Other) ->
    Other.

drop_in_pair({Key, Value}) ->
    {drop_hidden_fields(Key), drop_hidden_fields(Value)}.

may_hide_fields(#{'__struct__' := Module} = Struct) when is_atom(Module) ->
    not (lists:member(Module, ?VALUES) orelse has_default('Elixir.Inspect', Struct));
may_hide_fields(_Map) ->
    false.

%% The protocol is an argument, because xref and dialyzer do not know the module.
has_default(Protocol, #{'__struct__' := Module} = Struct) ->
    barrel_p2p_text:node_syntax() =:= elixir andalso
        code:ensure_loaded(Module) =:= {module, Module} andalso
        Protocol:impl_for(Struct) =:= 'Elixir.Inspect.Any'.
