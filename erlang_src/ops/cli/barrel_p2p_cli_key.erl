%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads a 32-byte key or fingerprint from a command-line argument. Part of the escript.
%%%
%%% The argument is a file name or the key as text. Text is hexadecimal, optionally with colons or spaces, or
%%% base64 in either alphabet. A file of 32 bytes is the key itself, whatever they are. Any other file has
%%% such a text. The forms differ in length, so they are unambiguous.
-module(barrel_p2p_cli_key).

%% API
-export([read/1]).

-define(SIZE, 32).
%% Enough for a key with many separators.
-define(MAX_FILE, 4096).
-define(REMEDY, "; copy node.pub again, or save the key in hex or in base64 as UTF-8").

%% @doc Reads the key from the file `Word', or else from `Word' itself.
-spec read(string()) -> {ok, <<_:256>>} | {error, unicode:chardata()}.
read(Word) ->
    case read_file(barrel_p2p_cli_dir:resolve(Word)) of
        {ok, <<Key:?SIZE/binary>>} ->
            {ok, Key};
        {ok, Content} ->
            case from_text_file(Content) of
                {ok, _} = Ok -> Ok;
                {error, Why} -> {error, [Word, " holds no key: it does not have 32 bytes, and ", Why, ?REMEDY]}
            end;
        {error, Reason} ->
            case {from_text(Word), Reason} of
                {{ok, _} = Ok, _} -> Ok;
                {error, enoent} -> {error, [Word, " is no key in hex or in base64, and there is no such file"]};
                {error, _} -> {error, [Word, " cannot be read: ", file:format_error(Reason)]}
            end
    end.

read_file(Name) ->
    case file:open(Name, [read, binary, raw]) of
        {ok, File} ->
            Read = file:read(File, ?MAX_FILE),
            ok = file:close(File),
            case Read of
                eof -> {ok, <<>>};
                _ -> Read
            end;
        %% the argument is not a valid file name
        {error, badarg} ->
            {error, enoent};
        {error, _} = Error ->
            Error
    end.

from_text_file(Bytes) ->
    case barrel_p2p_encoding:decode(Bytes) of
        {ok, Text} ->
            case from_text(unicode:characters_to_list(Text)) of
                {ok, _} = Ok -> Ok;
                error -> {error, "its text is not 32 bytes in hex or in base64"}
            end;
        {error, Cause} ->
            {error, barrel_p2p_encoding:format_error(Cause)}
    end.

from_text(Text) ->
    Packed = [C || C <- Text, not lists:member(C, " \t\r\n")],
    Digits = [C || C <- Packed, C =/= $:],
    case {length(Digits), string:trim(Packed, trailing, "=")} of
        {?SIZE * 2, _} -> decode(fun binary:decode_hex/1, Digits);
        %% 32 bytes in base64 without padding
        {_, Base64} when length(Base64) =:= 43 -> decode(fun base64:decode/1, [standard(C) || C <- Base64] ++ "=");
        _ -> error
    end.

standard($-) -> $+;
standard($_) -> $/;
standard(C) -> C.

decode(Decode, Text) ->
    try Decode(list_to_binary(Text)) of
        <<Key:?SIZE/binary>> -> {ok, Key};
        _ -> error
    catch
        error:_ -> error
    end.
