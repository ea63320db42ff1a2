%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The directory of a Raft group on one node. The functions run in the caller, and wait for the
%%% disk.
%%%
%%% <pre>
%%% maps/raft/GROUP/server    a disk(), in the format of barrel_p2p_term_file
%%% maps/raft/GROUP/UID/      the files of ra. Those of earlier ids stay
%%% maps/group-GROUP          the group that the node last saw at work, in that format; also on a client
%%% </pre>
%%%
%%% A backup leaves out `maps/raft', so the last file is outside it.
%%%
%%% A member of a group is a disk with a random id, and not a node. So a node that has lost its log
%%% cannot vote as the member that it was.
-module(barrel_p2p_raft_disk).

%% API
-export([find_dir/1, read/1, write/2, new/1, uid/1, log_dir/2, list_files/2, check_room/1]).
-export([read_known/1, write_known/2, time_sync/1]).

-export_type([disk/0, id/0, group/0, phase/0]).

%% The name under which the server of `ra' is registered, and its node.
-type id() :: {atom(), node()}.
%% The sorted founders identify a group. They are followed by those of the groups that it replaces.
-type group() :: [Founders :: [id(), ...], ...].
%% See {@link barrel_p2p_raft_rule}.
-type phase() :: blank | {agreed, Founders :: [id(), ...]} | entering | member.
%% A blank disk has a `group' if an earlier id has retired. `servers' help to locate that group.
-type disk() :: #{id := id(), phase := phase(), group := group() | undefined, servers := [node()]}.
-type error() :: {error, {disk, binary(), Cause :: term()}}.

-define(PREFIX, "barrel_p2p_raft_").
-define(MIB, (1 bsl 20)).

%% @doc Returns the directory, or `undefined' on a VM that cannot be a server.
-spec find_dir(barrel_p2p_raft:name()) -> binary() | undefined.
find_dir(Name) ->
    case find_parent() of
        undefined -> undefined;
        Parent -> filename:join([Parent, "raft", uri_string:quote(atom_to_binary(Name))])
    end.

find_parent() ->
    case {is_alive(), barrel_p2p_mode:is_task(), barrel_p2p_config:standalone_map_dir()} of
        {true, _, _} -> barrel_p2p_map_internal:dir();
        {false, true, _} -> undefined;
        {false, false, undefined} -> barrel_p2p_raft_temporary:dir();
        {false, false, Configured} -> Configured
    end.

%% @doc Returns the record of a directory. `none' means that it has no history.
-spec read(Dir :: binary() | undefined) -> {ok, disk()} | none | error().
read(undefined) ->
    none;
read(Dir) ->
    case migrate(Dir) of
        ok -> read_record(Dir);
        {error, _} = Error -> Error
    end.

read_record(Dir) ->
    File = filename:join(Dir, "server"),
    case barrel_p2p_term_file:read(File) of
        {ok, #{id := _, phase := _, group := _, servers := _} = Disk} ->
            {ok, Disk};
        {ok, _Other} ->
            {error, {disk, File, damaged}};
        {error, Absent} when Absent =:= enoent; Absent =:= enotdir ->
            case lists:any(fun filelib:is_dir/1, list_files(Dir)) of
                true -> {error, {disk, File, missing}};
                false -> none
            end;
        {error, Cause} ->
            {error, {disk, File, Cause}}
    end.

%% @doc Replaces the record, durably.
-spec write(Dir :: binary(), disk()) -> ok | error().
write(Dir, Disk) ->
    replace(filename:join(Dir, "server"), Disk).

%% @doc Returns the group that this disk has known. It must never found an empty one in its place.
%% Call {@link read/1} first, which waits for the migration.
-spec read_known(Dir :: binary() | undefined) -> {ok, barrel_p2p_raft_view:known()} | none | error().
read_known(undefined) ->
    none;
read_known(Dir) ->
    read_known_file(known_file(Dir)).

%% @doc Replaces that group, durably. The same group needs no room, so a node may start on a full disk.
-spec write_known(Dir :: binary(), barrel_p2p_raft_view:known()) -> ok | error().
write_known(Dir, Known) ->
    %% A later migration would replace the file by its earlier form.
    case migrate(Dir) of
        ok -> replace_known(Dir, Known);
        {error, _} = Error -> Error
    end.

replace_known(Dir, Known) ->
    case read_known(Dir) of
        {ok, Known} -> ok;
        _Other -> replace(known_file(Dir), Known)
    end.

read_known_file(File) ->
    case barrel_p2p_term_file:read(File) of
        {ok, #{group := _, servers := _} = Known} -> {ok, Known};
        {ok, _Other} -> {error, {disk, File, damaged}};
        {error, Absent} when Absent =:= enoent; Absent =:= enotdir -> none;
        {error, Cause} -> {error, {disk, File, Cause}}
    end.

known_file(Dir) ->
    filename:join(find_maps_dir(Dir), <<"group-", (filename:basename(Dir))/binary>>).

migrate(Dir) ->
    case barrel_p2p_data_migration:run(find_maps_dir(Dir)) of
        ok -> ok;
        {error, {Path, Cause}} -> {error, {disk, Path, Cause}}
    end.

find_maps_dir(Dir) ->
    filename:dirname(filename:dirname(Dir)).

replace(File, Term) ->
    Dir = filename:dirname(File),
    Result =
        case make_dir(Dir) of
            ok -> barrel_p2p_term_file:replace(File, Term);
            {error, _} = Error -> Error
        end,
    add_path(Dir, Result).

%% @doc Returns a blank disk with a new id.
-spec new(barrel_p2p_raft_view:known()) -> disk().
new(#{group := Group, servers := Servers}) ->
    Unique = {barrel_p2p_endpoint:key(), make_ref(), os:system_time(), rand:bytes(8)},
    Uid = binary:encode_hex(binary:part(erlang:md5(term_to_binary(Unique)), 0, 8)),
    Process = binary_to_atom(<<?PREFIX, Uid/binary>>),
    #{id => {Process, node()}, phase => blank, group => Group, servers => Servers}.

%% @doc Returns the random part of an id.
-spec uid(id()) -> binary().
uid({Process, _Node}) ->
    <<?PREFIX, Uid/binary>> = atom_to_binary(Process),
    Uid.

%% @doc Returns the directory for the files of `ra'.
-spec log_dir(Dir :: binary(), id()) -> binary().
log_dir(Dir, Id) ->
    filename:join(Dir, uid(Id)).

%% @doc Returns the sorted paths of the files with an extension.
-spec list_files(Dir :: binary(), Extension :: binary()) -> [binary()].
list_files(Dir, Extension) ->
    lists:sort([File || File <- list_files(Dir), filename:extension(File) =:= Extension]).

%% @doc Creates the directory for `ra', and checks that it has room for a start. At a start `ra' copies its
%% write-ahead log, and each failed attempt would leave further files.
-spec check_room(LogDir :: binary()) -> ok | error().
check_room(LogDir) ->
    Logs = list_files(LogDir, <<".wal">>),
    Needed = 1 + lists:sum(lists:map(fun filelib:file_size/1, Logs)) div ?MIB,
    Probe = filename:join(LogDir, "probe"),
    Result =
        case make_dir(LogDir) of
            ok -> file:write_file(Probe, lists:duplicate(Needed, <<0:?MIB/unit:8>>), [raw]);
            {error, _} = Error -> Error
        end,
    _ = file:delete(Probe),
    add_path(LogDir, Result).

%% @doc Measures how long the disk takes to sync a write.
-spec time_sync(LogDir :: binary()) -> {ok, Ms :: non_neg_integer()} | {error, term()}.
time_sync(LogDir) ->
    Probe = filename:join(LogDir, "sync_probe"),
    case file:open(Probe, [write, raw]) of
        {ok, File} ->
            Result = time_write(File),
            _ = file:close(File),
            _ = file:delete(Probe, [raw]),
            Result;
        {error, _} = Error ->
            Error
    end.

time_write(File) ->
    Written = file:write(File, <<0>>),
    case {Written, timer:tc(file, datasync, [File])} of
        {ok, {Us, ok}} -> {ok, Us div 1000};
        {ok, {_Us, Error}} -> Error;
        {Error, _} -> Error
    end.

make_dir(Dir) ->
    case filelib:is_dir(Dir) of
        true -> ok;
        false -> make_child_dir(make_dir(filename:dirname(Dir)), Dir)
    end.

%% Another group may create a shared parent at the same time.
make_child_dir(ok, Dir) ->
    case {barrel_p2p_private:make_dir(Dir), filelib:is_dir(Dir)} of
        {_, true} -> barrel_p2p_term_file:sync_dir(filename:dirname(Dir));
        {{error, Text}, false} -> {error, unicode:characters_to_binary(Text)};
        {ok, false} -> {error, enoent}
    end;
make_child_dir({error, _} = Error, _Dir) ->
    Error.

list_files(Dir) ->
    case file:list_dir_all(Dir) of
        {ok, Names} -> [filename:join(Dir, Name) || Name <- Names];
        {error, _} -> []
    end.

add_path(_Path, ok) -> ok;
add_path(Path, {error, Cause}) -> {error, {disk, Path, Cause}}.
