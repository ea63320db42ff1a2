%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A line editor without I/O: bytes from the keyboard go in, finished lines come out.
%%%
%%% Keys: left, right, Home or Ctrl-A, End or Ctrl-E, Backspace, Delete, Ctrl-W, Ctrl-U, and up for the previous line.
%%% Ctrl-C enters `/quit', and so does Ctrl-D on an empty line.
-module(chat_editor).

%% API
-export([new/0, feed/2, is_empty/1, visible/2]).

-export_type([editor/0]).

-record(editor, {
    %% The characters before the cursor, reversed, and those after it.
    left = [] :: string(),
    right = [] :: string(),
    previous = [] :: string(),
    %% The beginning of an incomplete character or escape sequence.
    pending = <<>> :: binary(),
    columns = 80 :: pos_integer()
}).

-opaque editor() :: #editor{}.

-define(MAX_CHARS, 1000).
-define(CTRL(Letter), (Letter - $A + 1)).

%% @doc Returns an empty editor.
-spec new() -> editor().
new() ->
    #editor{}.

%% @doc Applies input from the terminal. Returns the lines that were entered, in UTF-8.
-spec feed(binary(), editor()) -> {[binary()], editor()}.
feed(Bytes, #editor{pending = Pending} = Editor) ->
    feed(<<Pending/binary, Bytes/binary>>, [], Editor).

%% @doc Whether the line is empty.
-spec is_empty(editor()) -> boolean().
is_empty(#editor{left = Left, right = Right}) ->
    Left =:= [] andalso Right =:= [].

%% @doc Returns the text before and after the cursor that fits into one row after the prompt.
-spec visible(Prompt :: string(), editor()) -> {string(), string()}.
visible(Prompt, #editor{left = Left, right = Right, columns = Columns}) ->
    Space = Columns - 1 - width(Prompt),
    Before = take_columns(Left, Space),
    {lists:reverse(Before), take_columns(Right, Space - width(Before))}.

feed(Bytes, Entered, #editor{left = Left, right = Right} = Editor) ->
    case read_key(Bytes) of
        incomplete ->
            {lists:reverse(Entered), Editor#editor{pending = Bytes}};
        {Key, Rest} when Key =:= $\r; Key =:= $\n ->
            Line = lists:reverse(Left, Right),
            feed(Rest, [unicode:characters_to_binary(Line) | Entered], Editor#editor{left = [], right = [], previous = Line});
        {Key, Rest} when Key =:= ?CTRL($C); Key =:= ?CTRL($D), Left =:= [], Right =:= [] ->
            feed(Rest, [<<"/quit">> | Entered], Editor);
        {Key, Rest} ->
            feed(Rest, Entered, apply_key(Key, Editor))
    end.

read_key(<<"\e", Kind, Rest/binary>>) when Kind =:= $[; Kind =:= $O -> read_sequence(Rest, []);
read_key(<<"\e">>) -> incomplete;
read_key(<<Char/utf8, Rest/binary>>) -> {Char, Rest};
read_key(<<_, Rest/binary>> = Bytes) ->
    case unicode:characters_to_list(Bytes) of
        {incomplete, [], _} -> incomplete;
        _ -> {unknown, Rest}
    end;
read_key(<<>>) ->
    incomplete.

%% An escape sequence has digits and semicolons, and then one final byte.
read_sequence(<<Byte, Rest/binary>>, Read) when Byte >= $0, Byte =< $;, length(Read) < 16 -> read_sequence(Rest, [Byte | Read]);
read_sequence(<<Final, Rest/binary>>, Read) -> {name_sequence(string:lexemes(lists:reverse(Read), ";"), Final), Rest};
read_sequence(<<>>, _Read) -> incomplete.

name_sequence(_, $A) -> up;
name_sequence(_, $C) -> right;
name_sequence(_, $D) -> left;
name_sequence(_, $H) -> ?CTRL($A);
name_sequence(_, $F) -> ?CTRL($E);
name_sequence(["1"], $~) -> ?CTRL($A);
name_sequence(["3"], $~) -> ?CTRL($D);
name_sequence(["4"], $~) -> ?CTRL($E);
name_sequence([_Row, Column], $R) -> {columns, string:to_integer(Column)};
name_sequence(_, _) -> unknown.

apply_key(left, #editor{left = [Char | Left], right = Right} = Editor) ->
    Editor#editor{left = Left, right = [Char | Right]};
apply_key(right, #editor{left = Left, right = [Char | Right]} = Editor) ->
    Editor#editor{left = [Char | Left], right = Right};
apply_key(up, #editor{left = [], right = [], previous = Previous} = Editor) ->
    Editor#editor{left = lists:reverse(Previous)};
apply_key(?CTRL($A), #editor{left = Left, right = Right} = Editor) ->
    Editor#editor{left = [], right = lists:reverse(Left, Right)};
apply_key(?CTRL($E), #editor{left = Left, right = Right} = Editor) ->
    Editor#editor{left = lists:reverse(Right, Left), right = []};
apply_key(Key, #editor{left = [_ | Left]} = Editor) when Key =:= $\d; Key =:= $\b ->
    Editor#editor{left = Left};
apply_key(?CTRL($D), #editor{right = [_ | Right]} = Editor) ->
    Editor#editor{right = Right};
apply_key(?CTRL($W), #editor{left = Left} = Editor) ->
    Word = lists:dropwhile(fun(Char) -> Char =:= $\s end, Left),
    Editor#editor{left = lists:dropwhile(fun(Char) -> Char =/= $\s end, Word)};
apply_key(?CTRL($U), Editor) ->
    Editor#editor{left = []};
apply_key({columns, {Columns, []}}, Editor) when Columns > 0 ->
    Editor#editor{columns = Columns};
apply_key($\t, Editor) ->
    apply_key($\s, Editor);
apply_key(Char, #editor{left = Left, right = Right} = Editor) when is_integer(Char), length(Left) + length(Right) < ?MAX_CHARS ->
    Editor#editor{left = [Char || barrel_p2p_text:is_printable(Char)] ++ Left};
apply_key(_Key, Editor) ->
    Editor.

take_columns([], _Columns) ->
    [];
take_columns([Char | Chars], Columns) ->
    case Columns - width([Char]) of
        Left when Left >= 0 -> [Char | take_columns(Chars, Left)];
        _ -> []
    end.

%% Wide characters begin at U+1100. Counting a narrow one as wide only scrolls the line earlier.
width(Chars) ->
    length(Chars) + length([Char || Char <- Chars, Char >= 16#1100]).
