%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Opens the `node_dir' of a member, before its endpoint reads any file.
%%%
%%% Rust locks the directory, moves earlier data into an empty one, and changes the key with the
%%% name. The functions run in the calling process, and work in early boot.
-module(barrel_p2p_node_dir).

%% API
-export([open/2, is_copying/0, former_key/0, forget_former_key/0]).

-define(FORMER_KEY, {?MODULE, former_key}).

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

%% @doc Returns the key that this node has given up with its former name, at this start.
-spec former_key() -> barrel_p2p_nif:public_key() | undefined.
former_key() ->
    persistent_term:get(?FORMER_KEY, undefined).

%% @doc Makes {@link former_key/0} return `undefined'.
-spec forget_former_key() -> ok.
forget_former_key() ->
    persistent_term:put(?FORMER_KEY, undefined).

%% @doc Whether {@link open/2} is copying files. From another disk that can take minutes.
-spec is_copying() -> boolean().
is_copying() ->
    case barrel_p2p_config:get(node_dir) of
        undefined -> false;
        Dir -> element(1, prim_file:read_link_info(filename:join(Dir, ".incoming"))) =:= ok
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
    What = "this node has another name, and keeps its data",
    ok = barrel_p2p_log:report(notice, What, #{name => Name, former_name => Former}),
    case prim_file:read_file(filename:join([Dir, "keys", "former", Former, "node.pub"])) of
        {ok, <<_:256>> = Key} -> persistent_term:put(?FORMER_KEY, Key);
        _ -> ok
    end.
