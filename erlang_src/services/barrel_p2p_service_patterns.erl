%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds the patterns of match specifications that a name matches. All functions are pure.
%%%
%%% The <em>shape</em> of a pattern says where it has constants: `{room, 7, '_'}' and
%%% `{user, 9, '_'}' have the same one. A name costs one lookup for each shape, and a test of the
%%% patterns that have its values in these places.
-module(barrel_p2p_service_patterns).

%% API
-export([check/1, new/0, add/2, remove/2, find/2]).

-export_type([patterns/0]).

-type pattern() :: term().
%% `other' is a variable, a map, or a list that contains one of these.
-type shape() :: constant | other | tuple().

-opaque patterns() :: #{shape() => #{Constants :: term() => #{pattern() => ets:comp_match_spec()}}}.

%% @doc Raises `badarg' for an invalid pattern.
-spec check(pattern()) -> ok.
check(Pattern) ->
    _ = compile(Pattern),
    ok.

%% @doc Returns no patterns.
-spec new() -> patterns().
new() ->
    #{}.

%% @doc Adds a pattern, unless it is there.
-spec add(pattern(), patterns()) -> patterns().
add(Pattern, Patterns) ->
    update(Pattern, fun(Specs) -> Specs#{Pattern => compile(Pattern)} end, Patterns).

%% @doc Removes a pattern.
-spec remove(pattern(), patterns()) -> patterns().
remove(Pattern, Patterns) ->
    update(Pattern, fun(Specs) -> maps:remove(Pattern, Specs) end, Patterns).

%% @doc Returns the patterns that a name matches.
-spec find(Name :: term(), patterns()) -> [pattern()].
find(Name, Patterns) ->
    [
        Pattern
     || {Shape, ByConstants} <- maps:to_list(Patterns),
        {Pattern, Spec} <- maps:to_list(maps:get(constants(Shape, Name), ByConstants, #{})),
        ets:match_spec_run([{Name}], Spec) =/= []
    ].

update(Pattern, Change, Patterns) ->
    Shape = shape(Pattern),
    Constants = constants(Shape, Pattern),
    ByConstants = maps:get(Shape, Patterns, #{}),
    Specs = Change(maps:get(Constants, ByConstants, #{})),
    put_unless_empty(Shape, put_unless_empty(Constants, Specs, ByConstants), Patterns).

put_unless_empty(Key, Value, Map) when map_size(Value) =:= 0 -> maps:remove(Key, Map);
put_unless_empty(Key, Value, Map) -> Map#{Key => Value}.

compile(Pattern) ->
    ets:match_spec_compile([{{Pattern}, [], [true]}]).

shape(Tuple) when is_tuple(Tuple) ->
    list_to_tuple(lists:map(fun shape/1, tuple_to_list(Tuple)));
shape(Pattern) ->
    case is_constant(Pattern) of
        true -> constant;
        false -> other
    end.

is_constant(Atom) when is_atom(Atom) -> not is_variable(atom_to_list(Atom));
is_constant([Head | Tail]) -> is_constant(Head) andalso is_constant(Tail);
is_constant(Tuple) when is_tuple(Tuple) -> is_constant(tuple_to_list(Tuple));
%% a map also matches larger maps, and whether 0.0 matches -0.0 depends on the release
is_constant(Term) -> not (is_map(Term) orelse is_float(Term)).

is_variable("_") -> true;
is_variable([$$ | _]) -> true;
is_variable(_) -> false.

constants(constant, Term) ->
    Term;
constants(Shape, Term) when tuple_size(Shape) =:= tuple_size(Term) ->
    lists:zipwith(fun constants/2, tuple_to_list(Shape), tuple_to_list(Term));
constants(_Shape, _Term) ->
    other.
