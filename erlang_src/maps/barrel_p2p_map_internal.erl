%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Opens the persistent maps of fences and reminders. Runs in the caller.
%%%
%%% They are opened on first use, so a cluster that uses neither writes no file for them and does not sync them.
-module(barrel_p2p_map_internal).

%% API
-export([open/1, open/2, is_internal/1, to_result/1, mark_used/1, was_used/1, dir/0, store_dir/0]).

%% @doc Opens a map, and waits until it has the entries of its file and of a first sync. If this node has no file, the
%% map works in memory, so that the node still serves the entries of the others.
-spec open(barrel_p2p_map:name()) -> {ok, pid()} | {error, term()}.
open(Name) ->
    open(Name, #{}).

%% @doc Like {@link open/1}, with further options.
-spec open(barrel_p2p_map:name(), barrel_p2p_map:options()) -> {ok, pid()} | {error, term()}.
open(Name, Further) ->
    Options = barrel_p2p_map_settings:with_defaults(Further#{persist => true, internal => true}),
    case barrel_p2p_map_sup:keep_map(Name, Options) of
        {ok, Pid} ->
            _ = barrel_p2p_map_server:await_open(Pid),
            _ = barrel_p2p_map:await_writable(Name),
            {ok, Pid};
        {error, _} = Error ->
            Error
    end.

%% @doc Whether a name has the prefix of these maps.
-spec is_internal(Name :: term()) -> boolean().
is_internal(Name) ->
    is_atom(Name) andalso lists:prefix("barrel_p2p_", atom_to_list(Name)).

%% @doc Takes the result of an operation on such a map, and drops the disk error of a VM that is no member and has no
%% configured directory. The unit tests of applications run in such VMs.
-spec to_result(ok | {error, Reason}) -> ok | {error, Reason}.
to_result({error, {disk, _}} = Error) ->
    %% The `eval' of a release does not open `node_dir', so its write would be lost.
    IsEval = barrel_p2p_vm:is_release() andalso barrel_p2p_config:configured(node_dir),
    HasPlace = IsEval orelse barrel_p2p_config:standalone_map_dir() =/= undefined,
    case barrel_p2p_endpoint:name(undefined) =/= undefined orelse HasPlace of
        true -> Error;
        false -> ok
    end;
to_result(Result) ->
    Result.

%% @doc Records the use of a map for the next start, as an empty file with its name. The map itself reports a failing disk.
-spec mark_used(atom()) -> ok.
mark_used(Name) ->
    _ = [file:write_file(File, <<>>, [raw, sync]) || File <- mark_files(Name), not filelib:is_regular(File)],
    ok.

%% @doc Whether {@link mark_used/1} was called with the directory of this node.
-spec was_used(atom()) -> boolean().
was_used(Name) ->
    lists:any(fun filelib:is_regular/1, mark_files(Name)).

mark_files(Name) ->
    [filename:join(Dir, Name) || Dir <- [dir()], Dir =/= undefined].

%% @doc Returns the directory of the maps, or `undefined' on a VM that is no member.
-spec dir() -> binary() | undefined.
dir() ->
    case barrel_p2p_endpoint:name(undefined) of
        undefined -> undefined;
        Node -> barrel_p2p_config:get(barrel_p2p_map_data_dir, Node)
    end.

%% @doc Like {@link dir/0}, but returns the configured directory of a VM that is no member.
-spec store_dir() -> binary() | undefined.
store_dir() ->
    case dir() of
        undefined -> barrel_p2p_config:standalone_map_dir();
        Dir -> Dir
    end.
