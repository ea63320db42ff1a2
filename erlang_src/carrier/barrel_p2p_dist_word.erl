%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc *Words* are the control packets of a channel, which ERTS never sees.
%%%
%%% A word is `<<0, Code:8, N:32>>'. No packet of ERTS begins with a zero byte. Codes 1 to 4 belong
%%% to {@link barrel_p2p_dist_idle}, 5 to 11 to {@link barrel_p2p_dist_sleep}, and 12 to
%%% {@link barrel_p2p_dist_global}.
-module(barrel_p2p_dist_word).

%% API
-export([send/3, read/1, await/1, name/1]).

-export_type([word/0]).

-type word() ::
    ask | ready | no | commit | sleep | agreed | declined | asleep | resume | resumed | gone | lost.

-define(CODES, [
    {1, ask},
    {2, ready},
    {3, no},
    {4, commit},
    {5, sleep},
    {6, agreed},
    {7, declined},
    {8, asleep},
    {9, resume},
    {10, resumed},
    {11, gone},
    {12, lost}
]).

%% @doc Queues a word. It reports no error, because the reader of the stream finds its end.
-spec send(barrel_p2p_nif:stream(), word(), N :: non_neg_integer()) -> ok.
send(Stream, Word, N) ->
    {Code, Word} = lists:keyfind(Word, 2, ?CODES),
    Packet = <<0, Code, N:32>>,
    _ = barrel_p2p_nif:dist_send(Stream, [{byte_size(Packet), [Packet]}]),
    ok.

%% @doc Reads the word with which a stream begins. After `none' the stream signals `readable'.
-spec read(barrel_p2p_nif:stream()) ->
    {ok, word() | unknown, N :: non_neg_integer()} | none | {error, Reason :: term()}.
read(Stream) ->
    case barrel_p2p_nif:dist_recv(Stream, 1) of
        [<<0, Code, N:32>>] -> {ok, name(Code), N};
        [_] -> {error, no_word};
        [] -> none;
        {error, _} = Error -> Error
    end.

%% @doc Like {@link read/1}, but waits for as long as the stream lasts. The caller must own it.
-spec await(barrel_p2p_nif:stream()) ->
    {ok, word() | unknown, N :: non_neg_integer()} | {error, Reason :: term()}.
await(Stream) ->
    case read(Stream) of
        none ->
            receive
                {barrel_p2p, Stream, _Signal} -> await(Stream)
            end;
        Result ->
            Result
    end.

%% @doc Returns `unknown' for the code of a newer version.
-spec name(Code :: byte()) -> word() | unknown.
name(Code) ->
    proplists:get_value(Code, ?CODES, unknown).
