%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Makes untrusted text safe for terminals and logs.
%%%
%%% Names, values and error texts from users and other nodes may contain characters that control the terminal, start a new
%%% line or reorder the following text. These functions replace such characters with escape sequences. The escript
%%% includes this module.
%%%
%%% Terms are written in Erlang syntax, unless the calling process has chosen another with {@link set_syntax/1}.
-module(barrel_p2p_text).

%% API
-export([line/1, lines/1, distinct_lines/1, joined/1, value/1, name/1, term/1, term/2, is_printable/1]).
-export([node_syntax/0, set_syntax/1, syntax/0]).

-export_type([syntax/0]).

-type syntax() :: erlang | elixir.

-define(SYNTAX, {?MODULE, syntax}).

%% @doc Returns the syntax that the users of this node write.
-spec node_syntax() -> syntax().
node_syntax() ->
    case application:get_key(elixir, vsn) of
        {ok, _} -> elixir;
        undefined -> erlang
    end.

%% @doc Sets the syntax for the calling process. Only a process whose output people read may do so: JSON, metrics and log
%% entries keep Erlang syntax.
-spec set_syntax(syntax()) -> ok.
set_syntax(Syntax) ->
    _ = put(?SYNTAX, Syntax),
    ok.

%% @doc Returns the syntax of the calling process.
-spec syntax() -> syntax().
syntax() ->
    case get(?SYNTAX) of
        undefined -> erlang;
        Syntax -> Syntax
    end.

%% @doc Escapes every unprintable character, including line breaks, and every byte that is not valid UTF-8.
-spec line(unicode:chardata()) -> string().
line(Text) ->
    escape_all(Text, fun is_printable/1).

%% @doc Like {@link line/1}, but keeps line breaks.
-spec lines(unicode:chardata()) -> string().
lines(Text) ->
    escape_all(Text, fun(Char) -> Char =:= $\n orelse is_printable(Char) end).

%% @doc Like {@link lines/1}, but different texts stay different: a backslash is doubled where it would seem to begin an
%% escape sequence. `Text' must be valid UTF-8.
-spec distinct_lines(unicode:chardata()) -> string().
distinct_lines(Text) ->
    lines(double_backslashes(unicode:characters_to_list(Text))).

double_backslashes([$\\, Next | Rest]) ->
    IsAmbiguous = lists:member(Next, "\\ertx") orelse Next =/= $\n andalso not is_printable(Next),
    [$\\ || IsAmbiguous] ++ [$\\ | double_backslashes([Next | Rest])];
double_backslashes([Char | Rest]) ->
    [Char | double_backslashes(Rest)];
double_backslashes([]) ->
    [].

%% @doc Joins the lines of a trusted text into one line for a log entry. Escapes nothing.
-spec joined(unicode:chardata()) -> binary().
joined(Text) ->
    Joined = lists:join("; ", [string:trim(Line) || Line <- string:lexemes(Text, "\n")]),
    unicode:characters_to_binary(string:replace(unicode:characters_to_list(Joined), ":; ", ": ", all)).

%% @doc Formats a value for display. A printable atom or binary is shown without quotes. Anything else is shown as a
%% term, so that an escaped character differs from a literal backslash sequence.
-spec value(term()) -> unicode:chardata().
value(Atom) when is_atom(Atom) ->
    plain(atom_to_list(Atom), Atom);
value(Binary) when is_binary(Binary) ->
    case unicode:characters_to_list(Binary) of
        Text when is_list(Text) -> plain(Text, Binary);
        _ -> unprintable(Binary, io_lib:format("~w", [Binary]))
    end;
value(Term) ->
    term(Term).

%% @doc Like {@link value/1}, for a name that a user has chosen. In Elixir an atom is shown as `:sales' or `MyApp.Sales'.
-spec name(term()) -> unicode:chardata().
name(Name) ->
    case is_atom(Name) andalso syntax() =:= elixir of
        true -> term(Name);
        false -> value(Name)
    end.

unprintable(Binary, InErlang) ->
    case syntax() of
        erlang -> InErlang;
        elixir -> term(Binary)
    end.

plain(Text, Value) ->
    case lists:all(fun is_printable/1, Text) of
        true -> Text;
        false when is_atom(Value) -> term(Value);
        false -> unprintable(Value, ["<<\"", [quoted(Char) || Char <- Text], "\"", encoding(Text), ">>"])
    end.

quoted($") -> "\\\"";
quoted($\\) -> "\\\\";
quoted(Char) ->
    case is_printable(Char) of
        true -> Char;
        false -> escape(Char)
    end.

encoding(Text) ->
    case lists:all(fun(Char) -> Char < 128 end, Text) of
        true -> "";
        false -> "/utf8"
    end.

%% @doc Formats a term on one line.
-spec term(term()) -> string().
term(Term) ->
    term(Term, infinity).

%% @doc Like {@link term/1}, but cuts the text at about `Limit' characters. In Erlang syntax atoms and numbers are not cut.
-spec term(term(), Limit :: pos_integer() | infinity) -> string().
term(Term, Limit) ->
    case syntax() of
        %% Unprintable characters occur only inside quotes, where their escape sequences are equivalent.
        erlang -> line(io_lib:format("~0tp", [Term], [{chars_limit, Limit} || Limit =/= infinity]));
        elixir -> barrel_p2p_text_elixir:format(Term, Limit, fun is_printable/1)
    end.

%% @doc Returns `false' for control characters, line separators, invisible characters and bidirectional controls.
-spec is_printable(char()) -> boolean().
is_printable(Char) when Char < 16#20 -> false;
is_printable(Char) when Char < 16#7F -> true;
is_printable(Char) when Char < 16#A0 -> false;
is_printable(16#AD) -> false;
is_printable(16#61C) -> false;
is_printable(16#180E) -> false;
%% The joiners 200C and 200D are part of words in some languages.
is_printable(Char) when Char >= 16#200B, Char =< 16#200F -> Char =:= 16#200C orelse Char =:= 16#200D;
is_printable(Char) when Char >= 16#2028, Char =< 16#202E -> false;
is_printable(Char) when Char >= 16#2060, Char =< 16#206F -> false;
is_printable(Char) when Char >= 16#D800, Char =< 16#DFFF -> false;
is_printable(16#FEFF) -> false;
is_printable(Char) when Char >= 16#FFF9, Char =< 16#FFFB -> false;
is_printable(Char) when Char >= 16#E0000, Char =< 16#E0FFF -> false;
is_printable(_) -> true.

%% The escape sequence for Erlang strings and quoted atoms.
-spec escape(integer()) -> string().
escape($\n) -> "\\n";
escape($\r) -> "\\r";
escape($\t) -> "\\t";
escape($\e) -> "\\e";
escape(Char) -> lists:flatten(io_lib:format("\\x{~.16B}", [Char])).

%%%===================================================================
%%% Internal
%%%===================================================================

escape_all(Text, Keep) ->
    lists:flatten(escape_data(Text, Keep)).

escape_data([], _Keep) -> [];
escape_data([Head | Tail], Keep) -> [escape_data(Head, Keep) | escape_data(Tail, Keep)];
escape_data(<<>>, _Keep) -> [];
escape_data(<<Char/utf8, Rest/binary>>, Keep) -> [escape_data(Char, Keep) | escape_data(Rest, Keep)];
escape_data(<<Byte, Rest/binary>>, Keep) -> [escape(Byte) | escape_data(Rest, Keep)];
escape_data(Char, Keep) when is_integer(Char) ->
    case Char =< 16#10FFFF andalso Keep(Char) of
        true -> Char;
        false -> escape(Char)
    end.
