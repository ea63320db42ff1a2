%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Opens the `node_dir' of a member, before its endpoint reads any file.
%%%
%%% Rust locks the directory, moves earlier data into an empty one, and changes the key with the
%%% name. The functions run in the calling process, and work in early boot.
-module(barrel_p2p_node_dir).

%% API
-export([open/2, record_origin/0, is_copying/0, former_keys/0, mark_ended/1, identify_file/1]).

-include_lib("kernel/include/file.hrl").

%% An empty file beside a former key: the members no longer need to learn of its end.
-define(ENDED, "ended").

%% @doc Returns a term that a file keeps through a rename or a change of its owner, and that a copy does
%% not share. That is the time of its creation, because a restored file often gets the inode of the deleted one.
-spec identify_file(File :: binary()) -> term().
identify_file(File) ->
    case barrel_p2p_nif:node_dir_birth(File) of
        undefined -> read_inode(File);
        Birth -> Birth
    end.

read_inode(File) ->
    case file:read_file_info(File, [raw]) of
        {ok, #file_info{inode = Inode}} -> Inode;
        {error, _} -> unknown
    end.

%% @doc Opens the directory if the settings have one. Calling it again has no effect.
-spec open(Name :: binary(), barrel_p2p_settings:settings()) ->
    ok | {error, {Code :: atom(), Text :: binary()}}.
open(_Name, #{node_dir := undefined}) ->
    ok;
open(Name, #{node_dir := Dir, data_dir := DataDir} = Settings) ->
    IsPinned = not barrel_p2p_token:is_required(),
    case barrel_p2p_nif:node_dir_open(Dir, DataDir, Name, owns_key(Settings), IsPinned) of
        {ok, MovedFrom, FormerName} ->
            ok = report_move(MovedFrom, Dir),
            note_former_name(FormerName, Name, Dir);
        {error, _} = Error ->
            Error
    end.

%% @doc Marks a directory `data/<node>' inside the release, so that no node on another machine takes a copy
%% of it for its own. The gossip node must have started, because it creates the directory.
-spec record_origin() -> ok.
record_origin() ->
    case barrel_p2p_endpoint_table:lookup(open) of
        #{settings := #{node_dir := undefined, data_dir := DataDir}} when DataDir =/= undefined ->
            record_origin(filename:join(DataDir, atom_to_binary(node())));
        _ ->
            ok
    end.

%% The maps report a disk that fails.
record_origin(Dir) ->
    case barrel_p2p_config_dirs:is_inside(Dir, barrel_p2p_config_dirs:release_root()) of
        true ->
            _ = barrel_p2p_nif:node_dir_record_origin(Dir),
            ok;
        false ->
            ok
    end.

%% @doc Returns the keys of former names with their directories, apart from those that have ended.
-spec former_keys() -> #{barrel_p2p_nif:public_key() => Dir :: binary()}.
former_keys() ->
    case barrel_p2p_endpoint_table:lookup(open) of
        #{settings := #{node_dir := Dir}} when Dir =/= undefined ->
            maps:from_list(lists:filtermap(fun read_former_key/1, list_dir(former_dir(Dir))));
        _ ->
            #{}
    end.

%% @doc Removes a key from {@link former_keys/0}. After a failure, the next start has it again.
-spec mark_ended(Dir :: binary()) -> ok.
mark_ended(Dir) ->
    _ = prim_file:write_file(filename:join(Dir, ?ENDED), <<>>),
    ok.

%% @doc Whether {@link open/2} is copying files. From another disk that can take minutes.
-spec is_copying() -> boolean().
is_copying() ->
    case barrel_p2p_config:get(node_dir) of
        undefined -> false;
        Dir -> has_file(Dir, ".incoming")
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

%% A key outside the directory belongs to the operator.
owns_key(#{node_dir := Dir, auth_key_dir := KeyDir, auth_key_file := KeyFile}) ->
    KeyFile =:= undefined andalso KeyDir =:= filename:join(Dir, "keys").

report_move(undefined, _Dir) ->
    ok;
report_move(From, Dir) ->
    What = "the data of this node has moved to node_dir, and a symbolic link is in its place",
    barrel_p2p_log:report(notice, What, #{from => From, node_dir => Dir}).

note_former_name(undefined, _Name, _Dir) ->
    ok;
note_former_name(Former, Name, Dir) ->
    %% The node may have had that name twice.
    _ = prim_file:delete(filename:join([former_dir(Dir), Former, ?ENDED])),
    What = "this node has another name, and keeps its data",
    barrel_p2p_log:report(notice, What, #{name => barrel_p2p_redact:approve(Name), former_name => Former}).

former_dir(NodeDir) ->
    filename:join(NodeDir, "keys/former").

read_former_key(Dir) ->
    case {has_file(Dir, ?ENDED), prim_file:read_file(filename:join(Dir, "node.pub"))} of
        {false, {ok, <<_:256>> = Key}} -> {true, {Key, Dir}};
        _ -> false
    end.

list_dir(Dir) ->
    case prim_file:list_dir(Dir) of
        {ok, Names} -> [filename:join(Dir, Name) || Name <- Names];
        {error, _} -> []
    end.

has_file(Dir, Name) ->
    element(1, prim_file:read_link_info(filename:join(Dir, Name))) =:= ok.
