%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Opens the `node_dir' of a member, before its endpoint reads any file.
%%%
%%% Rust locks the directory, moves earlier data into an empty one, and changes the key with the
%%% name. The functions run in the calling process, and work in early boot.
-module(barrel_p2p_node_dir).

%% API
-export([open/2, is_copying/0]).

%% @doc Opens the directory if the settings have one. Calling it again has no effect.
-spec open(Name :: binary(), barrel_p2p_settings:settings()) ->
    ok | {error, {Code :: atom(), Text :: binary()}}.
open(_Name, #{node_dir := undefined}) ->
    ok;
open(Name, #{node_dir := Dir, data_dir := DataDir} = Settings) ->
    Key = key_policy(Settings),
    case barrel_p2p_nif:node_dir_open(Dir, DataDir, Name, Key =:= one_for_each_name) of
        {ok, MovedFrom, FormerName} ->
            ok = report_move(MovedFrom, Dir),
            report_name(FormerName, Name, Key);
        {error, _} = Error ->
            Error
    end.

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
key_policy(#{node_dir := Dir, auth_key_dir := KeyDir, auth_key_file := KeyFile}) ->
    IsInside = KeyFile =:= undefined andalso KeyDir =:= filename:join(Dir, "keys"),
    case IsInside andalso not barrel_p2p_token:is_required() of
        true -> one_for_each_name;
        false -> kept
    end.

report_move(undefined, _Dir) ->
    ok;
report_move(From, Dir) ->
    What = "the data of this node has moved to node_dir, and a symbolic link is in its place",
    barrel_p2p_log:report(notice, What, #{from => From, node_dir => Dir}).

report_name(undefined, _Name, _Key) ->
    ok;
report_name(Former, Name, Key) ->
    What =
        case Key of
            kept -> "this node has another name, and keeps its data and its key";
            one_for_each_name -> "this node has another name: it keeps its data, with another key"
        end,
    barrel_p2p_log:report(notice, What, #{name => Name, former_name => Former}).
