%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keeps the fields that an Elixir struct hides from `Inspect' out of texts. Runs in the caller.
-module(barrel_p2p_redact).

%% API
-export([term/1]).

%% These implement `Inspect' only for a shorter notation.
-define(VALUES, [
    'Elixir.Date', 'Elixir.DateTime', 'Elixir.Decimal', 'Elixir.MapSet', 'Elixir.NaiveDateTime',
    'Elixir.Range', 'Elixir.Time'
]).

%% @doc Removes all fields of each struct that implements `Inspect', or whose module this node does
%% not have. It calls no implementation, which could hang or crash.
-spec term(term()) -> term().
term([Head | Tail]) ->
    [term(Head) | term(Tail)];
term(Tuple) when is_tuple(Tuple) ->
    list_to_tuple(term(tuple_to_list(Tuple)));
term(Map) when is_map(Map) ->
    case may_hide_fields(Map) of
        true -> maps:with(['__struct__'], Map);
        false -> maps:from_list(term(maps:to_list(Map)))
    end;
term(Other) ->
    Other.

may_hide_fields(#{'__struct__' := Module} = Struct) when is_atom(Module) ->
    not (lists:member(Module, ?VALUES) orelse has_default('Elixir.Inspect', Struct));
may_hide_fields(_Map) ->
    false.

%% The protocol is an argument, because xref and dialyzer do not know the module.
has_default(Protocol, #{'__struct__' := Module} = Struct) ->
    barrel_p2p_text:node_syntax() =:= elixir andalso
        code:ensure_loaded(Module) =:= {module, Module} andalso
        Protocol:impl_for(Struct) =:= 'Elixir.Inspect.Any'.
