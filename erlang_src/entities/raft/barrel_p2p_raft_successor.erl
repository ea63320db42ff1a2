%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Founds a group of one that replaces a Raft group, for a recovery or a restore. Runs in the
%%% steward.
%%%
%%% The successor has a new id and a new log, so a returning server of the old group cannot overwrite
%%% it. It gets all rows before the record of the disk names it. Until then the old group is unchanged.
-module(barrel_p2p_raft_successor).

%% API
-export([found/2, keep_replaced/4, list_kept/1]).

-export_type([source/0]).

-type source() :: own_log | barrel_p2p_raft_backup:content().

-define(IMPORT_MS, 60000).

%% @doc Returns the new disk, which is written, and its running server, which the caller monitors.
-spec found(barrel_p2p_raft:name(), source()) ->
    {ok, #{disk := barrel_p2p_raft_disk:disk(), server := pid(), keys := non_neg_integer()}}
    | {error, barrel_p2p_raft:reason()}.
found(Name, Source) ->
    {ok, #{dir := Dir} = Row} = barrel_p2p_raft_local:find(Name),
    #{answers := Answers} = View = barrel_p2p_raft_survey:run(Name, choose_scope(Source)),
    case read_source(Source, Name, Row, View) of
        {ok, #{group := Origin} = Content} ->
            create(Name, Dir, new_disk(list_replaced(Source, Origin, Answers)), Content);
        {error, _} = Error ->
            Error
    end.

%% @doc On a server of a replaced group: writes its states to a backup, unless the command is
%% still running. Behind a netsplit, the old group may have acknowledged updates.
-spec keep_replaced(barrel_p2p_raft:name(), Dir :: binary(), barrel_p2p_raft_disk:disk(), View) -> ok when
    View :: barrel_p2p_raft_view:view().
keep_replaced(Name, Dir, #{id := Id} = Disk, #{answers := Answers}) ->
    File = filename:join(Dir, <<"replaced-", (barrel_p2p_raft_disk:uid(Id))/binary, ".backup">>),
    case [Node || {Node, #{is_replacing := true}} <- maps:to_list(Answers)] of
        [] ->
            {What, Remedy} = barrel_p2p_raft_text:explain({replaced, File}),
            Result = with_server(Name, Dir, Disk, fun() -> write_states(File, Name, Disk) end),
            barrel_p2p_log:report(error, What, #{group => Name, backup => Result, remedy => Remedy});
        [_ | _] ->
            ok
    end.

write_states(File, Name, #{id := Id, group := Group}) ->
    case barrel_p2p_raft_ra:read_content(Id, all) of
        {ok, Content} -> barrel_p2p_raft_backup:write(File, Content#{name => Name, group => Group});
        error -> {error, server_down}
    end.

%% @doc Returns the files of {@link keep_replaced/4}. Runs in the caller.
-spec list_kept(barrel_p2p_raft:name()) -> [binary()].
list_kept(Name) ->
    case barrel_p2p_raft_local:find(Name) of
        {ok, #{dir := Dir}} when Dir =/= undefined ->
            Backups = barrel_p2p_raft_disk:list_files(Dir, <<".backup">>),
            [File || File <- Backups, string:prefix(filename:basename(File), "replaced-") =/= nomatch];
        _ ->
            []
    end.

%% The recovery of a forgotten disk must not retire an unrelated group that works.
list_replaced(own_log, Origin, _Answers) ->
    Origin;
list_replaced(_Backup, Origin, Answers) ->
    lists:usort(lists:append([Origin | barrel_p2p_raft_view:list_groups(Answers)])).

new_disk(Replaced) ->
    #{id := Id} = Blank = barrel_p2p_raft_disk:new(#{group => undefined, servers => [node()]}),
    Blank#{phase := entering, group := [[Id] | Replaced]}.

%% The present group also knows the entities that have run since the backup.
read_source(#{claims := Claims} = Backup, _Name, #{is_running := true, disk := #{id := Id}}, _View) ->
    case barrel_p2p_raft_ra:query(Id, fun barrel_p2p_raft_machine:claims/1, ?IMPORT_MS) of
        {ok, Later} -> {ok, Backup#{claims := Claims ++ Later}};
        {error, _} -> {ok, Backup}
    end;
read_source(#{tables := _} = Backup, _Name, _Row, _View) ->
    {ok, Backup};
read_source(own_log, _Name, _Row, #{leader := {_, _}}) ->
    {error, has_majority};
read_source(own_log, _Name, #{is_running := true, disk := Disk}, View) ->
    read_own_log(Disk, View);
read_source(own_log, Name, #{failure := {renamed, _}} = Row, View) ->
    read_stopped_log(Name, Row, View);
read_source(own_log, Name, #{failure := {disk, _, incomplete}} = Row, View) ->
    read_stopped_log(Name, Row, View);
read_source(own_log, _Name, #{failure := undefined}, _View) ->
    {error, {not_a_server, node()}};
read_source(own_log, _Name, #{failure := Failure}, _View) ->
    {error, Failure}.

choose_scope(own_log) -> recovery;
choose_scope(_Backup) -> cluster.

read_stopped_log(Name, #{dir := Dir, disk := Disk}, View) ->
    with_server(Name, Dir, Disk, fun() -> read_own_log(Disk, View) end).

%% A server that runs only for `Read' is in no survey, so it gets no request.
with_server(Name, Dir, Disk, Read) ->
    case barrel_p2p_raft_local:find(Name) of
        {ok, #{is_running := true}} -> Read();
        _ -> read_and_stop(start_server(Name, Dir, Disk, recover), Disk, Read)
    end.

read_and_stop({ok, _Pid}, #{id := Id}, Read) ->
    Result = Read(),
    ok = barrel_p2p_raft_server:stop(Id),
    Result;
read_and_stop({error, _} = Error, _Disk, _Read) ->
    Error.

read_own_log(#{id := Id, group := Group}, View) ->
    case {barrel_p2p_raft_ra:read_log(Id), barrel_p2p_raft_ra:read_content(Id, all)} of
        {{ok, Log}, {ok, Content}} ->
            case barrel_p2p_raft_rule:check_recovery(Id, Log, View) of
                ok -> {ok, Content#{group => Group}};
                {error, _} = Error -> Error
            end;
        _ ->
            {error, timeout}
    end.

create(Name, Dir, #{id := Id} = Disk, #{tables := Tables, claims := Claims}) ->
    case start_server(Name, Dir, Disk, serve) of
        {ok, Pid} ->
            ok = barrel_p2p_raft_ra:start_election(Id),
            Batches = barrel_p2p_raft_backup:to_batches(Tables),
            Commands = Claims ++ [{import, Table, Rows} || {Table, Rows} <- Batches],
            Keys = barrel_p2p_raft_machine:count_keys(Tables),
            Successor = #{disk => Disk#{phase := member}, server => Pid, keys => Keys},
            case import(Id, [barrier | Commands]) of
                ok -> commit(Name, Dir, Successor);
                {error, Reason} -> discard(Dir, Id, Reason)
            end;
        {error, Reason} ->
            discard(Dir, Id, Reason)
    end.

start_server(Name, Dir, Disk, Purpose) ->
    case barrel_p2p_raft_server:start(Name, Dir, Disk, Purpose) of
        {ok, Pid} ->
            case barrel_p2p_raft_server:await(Pid) of
                ok -> {ok, Pid};
                {error, _} = Error -> Error
            end;
        {error, _} = Error ->
            Error
    end.

%% A single server wins the first term.
import(_Id, []) ->
    ok;
import(Id, [Command | Commands]) ->
    case barrel_p2p_raft_ra:command(Id, 1, Command, ?IMPORT_MS) of
        {ok, _Reply} -> import(Id, Commands);
        {error, Cause} -> {error, barrel_p2p_raft_server:explain_exit(Cause)}
    end.

%% After a failed write the record may name either log, so both stay.
commit(Name, Dir, #{disk := #{id := Id} = Disk, keys := Keys} = Successor) ->
    case barrel_p2p_raft_disk:write(Dir, Disk) of
        ok ->
            What = "an operator has replaced a Raft group with the states of a server or a backup",
            ok = barrel_p2p_log:report(warning, What, #{group => Name, keys => Keys}),
            {ok, Successor};
        {error, _} = Error ->
            ok = barrel_p2p_raft_server:stop(Id),
            Error
    end.

discard(Dir, Id, Reason) ->
    LogDir = barrel_p2p_raft_disk:log_dir(Dir, Id),
    ok = barrel_p2p_raft_server:stop(Id),
    Room = barrel_p2p_raft_disk:check_room(LogDir),
    _ = file:del_dir_r(LogDir),
    case Room of
        ok -> {error, Reason};
        {error, _} = FullDisk -> FullDisk
    end.
