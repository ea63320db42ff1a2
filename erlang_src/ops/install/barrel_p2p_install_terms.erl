%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads a file of Erlang terms, and adds elements to its lists. Comments and layout are kept.
-module(barrel_p2p_install_terms).

%% API
-export([consult/1, step/2, append/3]).

%% @doc Like `file:consult/1', for a text in UTF-8.
-spec consult(binary()) -> {ok, [term()]} | {error, erl_scan:error_info()}.
consult(Text) ->
    case erl_scan:string(unicode:characters_to_list(Text)) of
        {ok, Tokens, _} -> parse_terms(Tokens, []);
        {error, Reason, _} -> {error, Reason}
    end.

parse_terms([], Terms) ->
    {ok, lists:reverse(Terms)};
parse_terms(Tokens, Terms) ->
    {First, Rest} = split_term(Tokens),
    case erl_parse:parse_term(First) of
        {ok, Term} -> parse_terms(Rest, [Term | Terms]);
        {error, _} = Error -> Error
    end.

%% The first part ends with its dot, if it has one.
split_term(Tokens) ->
    case lists:splitwith(fun(Token) -> element(1, Token) =/= dot end, Tokens) of
        {Term, [Dot | Rest]} -> {Term ++ [Dot], Rest};
        {Term, []} -> {Term, []}
    end.

%% @doc Returns the step that applies {@link append/3} to a file, for each addition.
-spec step(file:filename(), [{Path :: [atom(), ...], Element :: iodata()}]) -> barrel_p2p_install:step().
step(File, Additions) ->
    {edit, File, fun(Text) -> append_all(Additions, Text) end}.

append_all(Additions, Text) ->
    Append = fun
        ({Path, Element}, {ok, Edited}) -> append(Path, Element, Edited);
        (_Addition, error) -> error
    end,
    case lists:foldl(Append, {ok, Text}, Additions) of
        {ok, New} ->
            {ok, New};
        error ->
            Lines = [io_lib:format("~s  % in ~w", [Element, Path]) || {Path, Element} <- Additions],
            {manual, "the installer cannot edit its syntax; add these terms", Lines}
    end.

%% @doc Appends `Element' to a list in `Text', which {@link consult/1} must accept. Each key of
%% `Path' selects the list at the end of the first tuple with that key. Missing tuples are created.
%% Returns `error' for syntax that it cannot edit, such as a list with a `|'.
-spec append(Path :: [atom(), ...], Element :: iodata(), Text :: binary()) -> {ok, binary()} | error.
append(Path, Element, Text) ->
    try
        New = append_to_file(Path, Element, Text),
        _ = parse(scan(New)),
        {ok, New}
    catch
        throw:unsupported -> error
    end.

append_to_file([Key | Keys] = Path, Element, Text) ->
    case find_value(Key, parse(scan(Text))) of
        {ok, List} -> append_to_list(List, Keys, Element, Text);
        error -> iolist_to_binary([Text, "\n", wrap(Path, Element, ""), ".\n"])
    end.

append_to_list(List, [], Element, Text) ->
    insert(List, [], Element, Text);
append_to_list(List, [Key | Keys] = Path, Element, Text) ->
    {Elements, _} = elements(List, []),
    case find_value(Key, Elements) of
        {ok, Inner} -> append_to_list(Inner, Keys, Element, Text);
        error -> insert(List, Path, Element, Text)
    end.

insert({nil, _} = Empty, Path, Element, Text) ->
    splice(Text, offset(Empty) + 1, wrap(Path, Element, ""));
insert(List, Path, Element, Text) ->
    {Elements, Bracket} = elements(List, []),
    Last = lists:last(Elements),
    Previous = lists:last([Token || Token <- scan(Text), offset(Token) < Bracket]),
    End = offset(Previous) + length(erl_scan:text(Previous)),
    Before = lists:last(binary:split(binary:part(Text, 0, offset(Last)), <<"\n">>, [global])),
    Indent = re:replace(Before, "[^\\t]", " ", [global, {return, binary}]),
    Separator =
        case Last of
            {atom, _, _} when Indent =/= Before -> ", ";
            _ -> [",\n", Indent]
        end,
    splice(Text, End, [Separator, wrap(Path, Element, Indent)]).

splice(Text, Offset, Inserted) ->
    {Before, After} = split_binary(Text, Offset),
    iolist_to_binary([Before, Inserted, After]).

wrap([], Element, _Indent) ->
    Element;
wrap([Key | Keys], Element, Indent) ->
    Deeper = [Indent, "    "],
    ["{", atom_to_list(Key), ", [\n", Deeper, wrap(Keys, Element, Deeper), "\n", Indent, "]}"].

find_value(Key, [{tuple, _, [{atom, _, Key} | [_ | _] = Values]} | _]) -> {ok, lists:last(Values)};
find_value(Key, [_ | Forms]) -> find_value(Key, Forms);
find_value(_Key, []) -> error.

%% Also returns the offset of the closing bracket, if the list is not empty.
elements({cons, _, Head, Tail}, Elements) -> elements(Tail, [Head | Elements]);
elements({nil, _} = End, Elements) -> {lists:reverse(Elements), offset(End)};
elements(_Other, _Elements) -> throw(unsupported).

scan(Text) ->
    case erl_scan:string(binary_to_list(Text), 1, [return, text]) of
        {ok, Tokens, _} -> locate(Tokens, 0);
        {error, _, _} -> throw(unsupported)
    end.

%% Gives each token its offset in bytes as its line, which the parser copies to the forms.
locate([], _Offset) ->
    [];
locate([Token | Tokens], Offset) ->
    Rest = locate(Tokens, Offset + length(erl_scan:text(Token))),
    case erl_scan:category(Token) of
        white_space -> Rest;
        comment -> Rest;
        _ -> [setelement(2, Token, erl_anno:set_line(Offset, element(2, Token))) | Rest]
    end.

offset(TokenOrForm) ->
    erl_anno:line(element(2, TokenOrForm)).

parse([]) ->
    [];
parse(Tokens) ->
    {Term, Rest} = split_term(Tokens),
    case erl_parse:parse_exprs(Term) of
        {ok, [Form]} -> [Form | parse(Rest)];
        _ -> throw(unsupported)
    end.
