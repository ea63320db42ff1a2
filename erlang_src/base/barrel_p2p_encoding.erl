%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decodes the text that a user has saved: UTF-8, or UTF-16 with a byte order mark. Part of
%%% the escript.
%%%
%%% The tool and the installer must work without the native library, and the configuration is
%%% checked before that is loaded. What the native library reads itself, such as the secret key in a
%%% token, is decoded by `util/encoding.rs', with the same results.
-module(barrel_p2p_encoding).

%% API
-export([decode/1, format_error/1]).

-export_type([cause/0]).

-type cause() :: zero_bytes | bad_utf8 | bad_utf16.

%% @doc Returns the text as UTF-8, without its byte order mark. Line ends are kept.
-spec decode(binary()) -> {ok, binary()} | {error, cause()}.
decode(Bytes) ->
    case unicode:bom_to_encoding(Bytes) of
        {{utf16, _} = Encoding, MarkSize} -> decode(Bytes, MarkSize, Encoding);
        {{utf32, _}, _} -> {error, zero_bytes};
        {_, MarkSize} -> decode(Bytes, MarkSize, utf8)
    end.

%% UTF-16 without a mark can be valid UTF-8, so only its zeros tell it from a text.
decode(Bytes, MarkSize, Encoding) ->
    {_Mark, Encoded} = split_binary(Bytes, MarkSize),
    case unicode:characters_to_binary(Encoded, Encoding) of
        Text when is_binary(Text) -> refuse_zeros(Text, {ok, Text});
        _ when Encoding =:= utf8 -> refuse_zeros(Encoded, {error, bad_utf8});
        _ -> {error, bad_utf16}
    end.

refuse_zeros(Bytes, Result) ->
    case binary:match(Bytes, <<0>>) of
        nomatch -> Result;
        _ -> {error, zero_bytes}
    end.

%% @doc Returns the cause, as the words after the name of a file. The caller adds the remedy.
-spec format_error(cause()) -> string().
format_error(zero_bytes) -> "has zero bytes, like UTF-16 without a byte order mark, UTF-32 or binary data";
format_error(bad_utf8) -> "is not UTF-8, but perhaps Latin-1 or binary data";
format_error(bad_utf16) -> "begins as UTF-16, but is cut or continues in another encoding".
