%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Small files that hold one term, with a version and a checksum. The functions run in the caller,
%%% and wait for the disk.
-module(barrel_p2p_term_file).

%% API
-export([read/1, replace/2, replace_bytes/2, temporary/1, overwrite/2, encode/1, sync_dir/1]).

-define(VERSION, 1).

%% @doc Returns the term of a file.
-spec read(File :: binary()) -> {ok, term()} | {error, enoent | damaged | term()}.
read(File) ->
    case prim_file:read_file(File) of
        {ok, <<?VERSION, Checksum:32, Bytes/binary>>} when Bytes =/= <<>> ->
            case erlang:crc32(Bytes) of
                Checksum -> {ok, binary_to_term(Bytes)};
                _ -> {error, damaged}
            end;
        {ok, _} ->
            {error, damaged};
        {error, _} = Error ->
            Error
    end.

%% @doc Writes a file, atomically and durably.
-spec replace(File :: binary(), term()) -> ok | {error, term()}.
replace(File, Term) ->
    replace_bytes(File, encode(Term)).

%% @doc The same for a file with another format.
-spec replace_bytes(File :: binary(), iodata()) -> ok | {error, term()}.
replace_bytes(File, Bytes) ->
    Temporary = temporary(File),
    barrel_p2p_file:run_steps([
        fun() -> file:write_file(Temporary, Bytes, [raw, sync]) end,
        fun() -> file:rename(Temporary, File) end,
        fun() -> sync_dir(filename:dirname(File)) end
    ]).

%% @doc Returns the file that {@link replace/2} writes, and then renames.
-spec temporary(File :: binary()) -> binary().
temporary(File) ->
    <<File/binary, ".new">>.

%% @doc Writes into the blocks that a file has, which most file systems allow when they are full. A crash
%% meanwhile can leave the file damaged.
-spec overwrite(File :: binary(), term()) -> ok | {error, term()}.
overwrite(File, Term) ->
    with_file(File, [read, write], fun(Handle) ->
        barrel_p2p_file:run_steps([
            fun() -> file:write(Handle, encode(Term)) end,
            fun() -> file:truncate(Handle) end,
            fun() -> file:sync(Handle) end
        ])
    end).

%% @doc Returns the content of a file with this term.
-spec encode(term()) -> binary().
encode(Term) ->
    Bytes = term_to_binary(Term),
    <<?VERSION, (erlang:crc32(Bytes)):32, Bytes/binary>>.

%% @doc Makes the names in a directory durable.
-spec sync_dir(Dir :: file:name_all()) -> ok | {error, term()}.
sync_dir(Dir) ->
    with_file(Dir, [read, directory], fun file:sync/1).

with_file(File, Modes, Use) ->
    case file:open(File, [raw | Modes]) of
        {ok, Handle} ->
            Result = Use(Handle),
            _ = file:close(Handle),
            Result;
        {error, _} = Error ->
            Error
    end.
