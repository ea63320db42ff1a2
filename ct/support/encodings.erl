%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The ways in which editors and shells save a text, for the tests of each reader.
-module(encodings).

-export([accepted/1, refused/1, encode/2, raw_keys/0]).

%% @doc Returns each form that must be read like `Text', whose lines end with LF.
-spec accepted(unicode:chardata()) -> [binary()].
accepted(Text) ->
    [
        encode(string:replace(Text, "\n", End, all), Encoding)
     || End <- ["\n", "\r\n"],
        Encoding <- [utf8, {marked, utf8}, {marked, {utf16, little}}, {marked, {utf16, big}}]
    ].

%% @doc Returns each form of `Text' that must be refused, with the cause.
-spec refused(unicode:chardata()) -> [{binary(), barrel_p2p_encoding:cause()}].
refused(Text) ->
    Marked = encode(Text, {marked, {utf16, little}}),
    [
        {encode(Text, {utf16, little}), zero_bytes},
        {encode(Text, {utf16, big}), zero_bytes},
        {encode("a\n", {marked, {utf32, little}}), zero_bytes},
        {encode("a\n", {marked, {utf32, big}}), zero_bytes},
        {<<(encode(Text, utf8))/binary, "# caf", 16#E9, "\n">>, bad_utf8},
        {<<Marked/binary, "\n">>, bad_utf16},
        {<<Marked/binary, 16#D800:16/little>>, bad_utf16}
    ].

-spec encode(unicode:chardata(), unicode:encoding() | {marked, unicode:encoding()}) -> binary().
encode(Text, {marked, Encoding}) -> encode([16#FEFF, Text], Encoding);
encode(Text, Encoding) -> unicode:characters_to_binary(Text, utf8, Encoding).

%% @doc Returns keys of 32 bytes that begin or end like a text.
-spec raw_keys() -> [<<_:256>>].
raw_keys() ->
    Edges = [<<>>, <<16#FF, 16#FE>>, <<16#FE, 16#FF>>, <<16#FEFF/utf8>>, <<" ">>, <<0>>, <<"\n">>, <<"\r\n">>],
    [
        iolist_to_binary([Start, lists:duplicate(32 - iolist_size([Start, End]), $a), End])
     || Start <- Edges, End <- Edges
    ].
