%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The file of a backup of a Raft group. The functions run in the caller, and wait for the disk.
%%%
%%% The file is the line `barrel_p2p raft backup 1', followed by frames. A frame is 32 bits of length,
%%% a CRC-32 and a term in the external format. Each term is `{rows, Entities, Rows}', except that the
%%% last one is `{complete, Name, Group, Keys}'. In that frame the list of claims may follow, which
%%% older releases ignore.
-module(barrel_p2p_raft_backup).

%% API
-export([write/2, read/2, to_batches/1]).

-export_type([content/0]).

-type content() :: #{
    name := barrel_p2p_raft:name(),
    group := barrel_p2p_raft_disk:group(),
    tables := barrel_p2p_raft_machine:tables(),
    claims := [barrel_p2p_raft_machine:claim()]
}.
-type error() :: {error, {file, file:filename_all(), Cause :: term()}}.

-define(HEADER, "barrel_p2p raft backup 1\n").
%% A batch is also one entry of the log in a restore.
-define(BATCH_BYTES, (256 bsl 10)).
%% More than a batch that ends with the largest key and state.
-define(MAX_FRAME_BYTES, (16 bsl 20)).

%% @doc Creates a file that only this user can read, durably. It never replaces a file.
-spec write(file:filename_all(), content()) -> ok | error().
write(File, Content) ->
    case barrel_p2p_private:write_file(File, <<>>) of
        ok ->
            case fill(File, Content) of
                ok ->
                    ok;
                {error, Cause} ->
                    _ = file:delete(File),
                    {error, {file, File, Cause}}
            end;
        {error, Text} ->
            {error, {file, File, unicode:characters_to_binary(Text)}}
    end.

%% @doc Reads a file, and refuses one that is not whole or is of another group.
-spec read(barrel_p2p_raft:name(), file:filename_all()) -> {ok, content()} | error().
read(Name, File) ->
    case read_file(File) of
        {ok, #{name := Name} = Content} -> {ok, Content};
        {ok, #{name := Other}} -> {error, {file, File, {other_group, Other}}};
        {error, Cause} -> {error, {file, File, Cause}}
    end.

%% @doc Divides the rows into batches of a limited size.
-spec to_batches(barrel_p2p_raft_machine:tables()) ->
    [{barrel_p2p_entity:name(), [{Key :: binary(), barrel_p2p_raft_machine:row()}]}].
to_batches(Tables) ->
    [{Table, Batch} || {Table, Rows} <- maps:to_list(Tables), Batch <- split(maps:to_list(Rows), 0, [])].

split([], _Bytes, Batch) ->
    [Batch];
split(Rows, Bytes, Batch) when Bytes >= ?BATCH_BYTES ->
    [Batch | split(Rows, 0, [])];
split([Row | Rows], Bytes, Batch) ->
    split(Rows, Bytes + erlang:external_size(Row), [Row | Batch]).

fill(File, #{name := Name, group := Group, tables := Tables, claims := Claims}) ->
    Frames = [to_frame([{rows, Table, Rows}]) || {Table, Rows} <- to_batches(Tables)],
    Last = to_frame([{complete, Name, Group, barrel_p2p_raft_machine:count_keys(Tables)}, Claims]),
    case file:write_file(File, [?HEADER, Frames, Last], [raw, sync]) of
        ok -> barrel_p2p_term_file:sync_dir(filename:dirname(File));
        {error, _} = Error -> Error
    end.

to_frame(Terms) ->
    Bytes = lists:map(fun erlang:term_to_binary/1, Terms),
    [<<(iolist_size(Bytes)):32, (erlang:crc32(Bytes)):32>>, Bytes].

read_file(File) ->
    case file:open(File, [read, raw, binary]) of
        {ok, Handle} ->
            Result = read_header(Handle),
            _ = file:close(Handle),
            Result;
        {error, _} = Error ->
            Error
    end.

read_header(Handle) ->
    case file:read(Handle, length(?HEADER)) of
        {ok, <<?HEADER>>} -> read_frames(Handle, #{});
        {error, _} = Error -> Error;
        _Other -> {error, not_a_backup}
    end.

read_frames(Handle, Tables) ->
    case read_frame(Handle) of
        {ok, [{rows, Table, Rows}]} ->
            All = maps:merge(maps:get(Table, Tables, #{}), maps:from_list(Rows)),
            read_frames(Handle, Tables#{Table => All});
        {ok, [{complete, Name, Group, Keys} | Claims]} ->
            Content = #{name => Name, group => Group, tables => Tables, claims => lists:append(Claims)},
            case {barrel_p2p_raft_machine:count_keys(Tables), file:read(Handle, 1)} of
                {Keys, eof} -> {ok, Content};
                _ -> {error, damaged}
            end;
        {ok, _Other} ->
            {error, damaged};
        {error, _} = Error ->
            Error
    end.

read_frame(Handle) ->
    case file:read(Handle, 8) of
        {ok, <<Size:32, Checksum:32>>} when Size =< ?MAX_FRAME_BYTES ->
            check_frame(file:read(Handle, Size), Size, Checksum);
        {error, _} = Error ->
            Error;
        _CutOrTooLong ->
            {error, damaged}
    end.

check_frame({ok, Bytes}, Size, Checksum) when byte_size(Bytes) =:= Size ->
    case erlang:crc32(Bytes) of
        Checksum -> {ok, decode_terms(Bytes)};
        _ -> {error, damaged}
    end;
check_frame({error, _} = Error, _Size, _Checksum) ->
    Error;
check_frame(_Cut, _Size, _Checksum) ->
    {error, damaged}.

decode_terms(<<>>) ->
    [];
decode_terms(Bytes) ->
    {Term, Used} = binary_to_term(Bytes, [used]),
    [Term | decode_terms(binary:part(Bytes, Used, byte_size(Bytes) - Used))].
