%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Checks the files of `ra' at the start of a server. The functions run in the caller, and wait
%%% for the disk.
%%%
%%% `ra' replaces a missing file with an empty one, and takes a shortened log for a whole one. The
%%% server would then vote, or serve alone, without updates that it has confirmed.
-module(barrel_p2p_raft_files).

%% API
-export([prepare/3, check_length/3]).

-export_type([purpose/0]).

%% A recovery also reads a log that has lost entries.
-type purpose() :: serve | recover.
-type result() :: ok | {error, barrel_p2p_raft:reason()}.

%% An empty file. It keeps a server with a shortened log from starting, and voting, again and again.
-define(MARK, "incomplete").

%% @doc Runs before `ra' opens the directory.
-spec prepare(LogDir :: binary(), barrel_p2p_raft_disk:disk(), purpose()) -> result().
prepare(Dir, Disk, Purpose) ->
    barrel_p2p_file:run_steps([
        fun() -> check_presence(Dir, Disk, Purpose) end,
        fun() -> barrel_p2p_raft_disk:check_room(Dir) end,
        fun() -> check_name(filename:join(Dir, "names.dets"), Disk) end
    ]).

%% @doc Compares the last index of the log with one that `ra' has noted as applied and written.
-spec check_length(LogDir :: binary(), Last :: integer(), Noted :: integer()) -> result().
check_length(_Dir, Last, Noted) when Last >= Noted ->
    ok;
check_length(Dir, _Last, _Noted) ->
    _ = file:write_file(filename:join(Dir, ?MARK), <<>>, [raw, sync]),
    {error, {disk, Dir, incomplete}}.

check_presence(Dir, #{id := Id, phase := entering}, _Purpose) ->
    remove_unfinished(Dir, list_missing(Dir, Id));
check_presence(Dir, #{id := Id}, Purpose) ->
    case {list_missing(Dir, Id), filelib:is_file(filename:join(Dir, ?MARK)), Purpose} of
        {[Missing | _], _, _} -> {error, {disk, Missing, missing}};
        {[], true, serve} -> {error, {disk, Dir, incomplete}};
        {[], _, _} -> ok
    end.

list_missing(Dir, Id) ->
    Names = ["meta.dets", "names.dets", filename:join(barrel_p2p_raft_disk:uid(Id), "config")],
    Files = [filename:join(Dir, Name) || Name <- Names],
    [File || File <- Files, filelib:file_size(File) =:= 0].

%% A server votes only after it has created all of these files.
remove_unfinished(_Dir, []) ->
    ok;
remove_unfinished(Dir, [_ | _]) ->
    _ = file:del_dir_r(Dir),
    ok.

%% `ra' deletes the write-ahead log of a server that this file lacks.
check_name(_File, #{phase := entering}) ->
    ok;
check_name(File, #{id := {Process, _Node}}) ->
    Path = unicode:characters_to_list(File, file:native_name_encoding()),
    case dets:open_file(make_ref(), [{file, Path}]) of
        {ok, Table} ->
            IsListed = dets:member(Table, Process),
            _ = dets:close(Table),
            case IsListed of
                true -> ok;
                _ -> {error, {disk, File, damaged}}
            end;
        {error, {file_error, _, Cause}} ->
            {error, {disk, File, Cause}};
        {error, _} ->
            {error, {disk, File, damaged}}
    end.
