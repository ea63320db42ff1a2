%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Formats terms in the syntax of Elixir. Pure, and part of the escript.
%%%
%%% It needs no Elixir, and calls no implementation of `Inspect', which could hang or crash. So a struct is shown with
%%% all its fields, in alphabetical order, except for dates, times, ranges and sets.
-module(barrel_p2p_text_elixir).

%% API
-export([format/3]).

%% Text, and the terms in it that are not formatted yet.
-type parts() :: [char() | {term, term()} | parts()].

%% @doc Formats a term on one line. Stops with `...' after `Limit' characters. Characters that `IsPrintable' rejects are
%% escaped.
-spec format(term(), Limit :: pos_integer() | infinity, IsPrintable :: fun((char()) -> boolean())) -> string().
format(Term, Limit, IsPrintable) ->
    lists:reverse(expand([{term, Term}], Limit, IsPrintable, [])).

%%%===================================================================
%%% Internal
%%%===================================================================

expand([], _Left, _IsPrintable, Text) -> Text;
expand([[] | Rest], Left, IsPrintable, Text) -> expand(Rest, Left, IsPrintable, Text);
expand([[Part | Parts] | Rest], Left, IsPrintable, Text) -> expand([Part, Parts | Rest], Left, IsPrintable, Text);
expand(_Rest, 0, _IsPrintable, Text) -> "..." ++ Text;
expand([{term, Term} | Rest], Left, IsPrintable, Text) -> expand([parts(Term) | Rest], Left, IsPrintable, Text);
expand([Char | Rest], Left, IsPrintable, Text) ->
    case IsPrintable(Char) of
        true when Left =:= infinity -> expand(Rest, Left, IsPrintable, [Char | Text]);
        true -> expand(Rest, Left - 1, IsPrintable, [Char | Text]);
        %% Such characters occur only inside quotes.
        false -> expand([escape(Char) | Rest], Left, IsPrintable, Text)
    end.

escape($\n) -> "\\n";
escape($\r) -> "\\r";
escape($\t) -> "\\t";
escape($\e) -> "\\e";
escape(Char) when Char =< 16#FFFF -> io_lib:format("\\u~4.16.0B", [Char]);
escape(Char) -> io_lib:format("\\u{~.16B}", [Char]).

-spec parts(term()) -> parts().
parts(Atom) when is_atom(Atom) -> atom(Atom);
parts(Integer) when is_integer(Integer) -> integer_to_list(Integer);
parts(Float) when is_float(Float), abs(Float) >= 1, abs(Float) < 1.0e16, Float == trunc(Float) -> [integer_to_list(trunc(Float)), ".0"];
parts(Float) when is_float(Float) -> float_to_list(Float, [short]);
parts(Bits) when is_bitstring(Bits) -> bitstring(Bits);
parts(Tuple) when is_tuple(Tuple) -> ["{", elements(tuple_to_list(Tuple)), "}"];
parts(List) when is_list(List) -> list(List);
parts(Map) when is_map(Map) -> map(Map);
parts(Pid) when is_pid(Pid) -> ["#PID", pid_to_list(Pid)];
parts(Port) when is_port(Port) -> port_to_list(Port);
parts(Reference) when is_reference(Reference) -> ["#Reference", string:find(ref_to_list(Reference), "<")];
parts(Fun) when is_function(Fun) -> function(maps:from_list(erlang:fun_info(Fun))).

atom(Atom) when Atom =:= nil; is_boolean(Atom) ->
    atom_to_list(Atom);
atom(Atom) ->
    Text = atom_to_list(Atom),
    case {is_alias(Text), is_word(Text)} of
        {true, _} -> without_prefix(Text);
        {_, true} -> [$: | Text];
        _ -> [$:, quoted(Text)]
    end.

without_prefix("Elixir.Elixir" ++ Rest = Text) when Rest =:= []; hd(Rest) =:= $. -> Text;
without_prefix("Elixir." ++ Name) -> Name;
without_prefix(Text) -> Text.

is_alias("Elixir" ++ Rest) -> matches(Rest, "\\A(\\.[A-Z][A-Za-z0-9_]*)*\\z");
is_alias(_) -> false.

is_word(Text) ->
    matches(Text, "\\A[A-Za-z_][A-Za-z0-9_@]*[?!]?\\z").

matches(Text, Pattern) ->
    re:run(Text, Pattern, [unicode, {capture, none}]) =:= match.

quoted(Text) -> [$" | quote(Text)].

quote([]) -> "\"";
quote([Char | Rest]) when Char =:= $"; Char =:= $\\ -> [$\\, Char | quote(Rest)];
quote("#{" ++ Rest) -> "\\#{" ++ quote(Rest);
quote([Char | Rest]) -> [Char | quote(Rest)].

bitstring(Bits) ->
    Text = is_binary(Bits) andalso unicode:characters_to_list(Bits),
    case is_list(Text) andalso lists:all(fun(Char) -> is_ascii_text(Char) orelse Char >= 16#A0 end, Text) of
        true -> quoted(Text);
        false -> ["<<", lists:join(", ", bytes(Bits)), ">>"]
    end.

bytes(<<Byte, Rest/bitstring>>) ->
    [integer_to_list(Byte) | bytes(Rest)];
bytes(<<>>) ->
    [];
bytes(Bits) ->
    Size = bit_size(Bits),
    <<Value:Size>> = Bits,
    [io_lib:format("~b::size(~b)", [Value, Size])].

is_ascii_text(Char) ->
    is_integer(Char) andalso Char >= $\s andalso Char =< $~ orelse lists:member(Char, "\n\r\t\e").

list([_ | _] = List) when length(List) > 0 ->
    case lists:all(fun is_ascii_text/1, List) of
        true -> ["~c", quoted(List)];
        false -> ["[", keywords(List, fun elements/1), "]"]
    end;
list(EmptyOrImproper) ->
    ["[", elements(EmptyOrImproper), "]"].

elements([]) -> [];
elements([Last]) -> [{term, Last}];
elements([Term | Rest]) when is_list(Rest) -> [{term, Term}, ", " | elements(Rest)];
elements([Term | Tail]) -> [{term, Term}, " | ", {term, Tail}].

%% Uses `Otherwise' unless the list is a keyword list.
keywords(List, Otherwise) ->
    case lists:all(fun is_keyword/1, List) of
        true -> lists:join(", ", [[key(atom_to_list(Key)), ": ", {term, Value}] || {Key, Value} <- List]);
        false -> Otherwise(List)
    end.

is_keyword({Key, _}) -> is_atom(Key) andalso not lists:prefix("Elixir.", atom_to_list(Key));
is_keyword(_) -> false.

key(Text) ->
    case is_word(Text) of
        true -> Text;
        false -> quoted(Text)
    end.

map(#{'__struct__' := Module} = Struct) when is_atom(Module) ->
    try
        literal(Module, Struct)
    catch
        %% Another struct, or one with other fields.
        error:_ -> ["%", atom(Module), "{", pairs(maps:without(['__struct__', '__exception__'], Struct)), "}"]
    end;
map(Map) ->
    ["%{", pairs(Map), "}"].

pairs(Map) ->
    Arrows = fun(Pairs) -> lists:join(", ", [[{term, Key}, " => ", {term, Value}] || {Key, Value} <- Pairs]) end,
    keywords(lists:sort(maps:to_list(Map)), Arrows).

literal('Elixir.MapSet', #{map := Map}) -> ["MapSet.new([", elements(lists:sort(maps:keys(Map))), "])"];
literal('Elixir.Range', #{first := First, last := Last, step := 1}) when First =< Last -> io_lib:format("~b..~b", [First, Last]);
literal('Elixir.Range', #{first := First, last := Last, step := Step}) -> io_lib:format("~b..~b//~b", [First, Last, Step]);
literal('Elixir.Date', Date) -> ["~D[", date(Date), "]"];
literal('Elixir.Time', Time) -> ["~T[", time(Time), "]"];
literal('Elixir.NaiveDateTime', Both) -> ["~N[", date(Both), " ", time(Both), "]"];
literal('Elixir.DateTime', #{time_zone := <<"Etc/UTC">>} = Both) -> ["~U[", date(Both), " ", time(Both), "Z]"].

date(#{calendar := 'Elixir.Calendar.ISO', year := Year, month := Month, day := Day}) when Year >= 0, Year =< 9999 ->
    io_lib:format("~4..0b-~2..0b-~2..0b", [Year, Month, Day]).

time(#{hour := Hour, minute := Minute, second := Second, microsecond := {Micro, Digits}}) ->
    Fraction = lists:sublist(lists:flatten(io_lib:format("~6..0b", [Micro])), Digits),
    [io_lib:format("~2..0b:~2..0b:~2..0b", [Hour, Minute, Second]) | [[$. | Fraction] || Digits > 0]].

function(#{type := external, module := Module, name := Name, arity := Arity}) ->
    ["&", atom(Module), ".", key(atom_to_list(Name)), "/", integer_to_list(Arity)];
function(#{module := Module, new_index := Index, uniq := Uniq, arity := Arity}) ->
    [io_lib:format("#Function<~w.~w/~b in ", [Index, Uniq, Arity]), atom(Module), ">"].
