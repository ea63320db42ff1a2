%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Checks that a node in production stores its data where the next release finds it. The functions
%%% run in the caller.
-module(barrel_p2p_lasting_dir).

%% API
-export([check/0, find_fault/0, explain/1]).

-export_type([fault/0, error/0]).

-type fault() :: unset | {relative | in_release, Dir :: binary()}.
%% The text has the cause and the remedy.
-type error() :: {node_dir, Text :: binary()}.

%% @doc Returns whether this node may store maps, jobs or entities.
-spec check() -> ok | {error, error()}.
check() ->
    case find_fault() of
        none ->
            ok;
        Fault ->
            {What, Remedy} = explain(Fault),
            {error, {node_dir, unicode:characters_to_binary([What, "; ", Remedy])}}
    end.

%% @doc Returns why it may not.
-spec find_fault() -> fault() | none.
find_fault() ->
    case barrel_p2p_mode:is_production() andalso not barrel_p2p_vm:is_tool() of
        true -> find_fault(barrel_p2p_config:given(node_dir));
        false -> none
    end.

%% @doc Returns the cause and the remedy.
-spec explain(fault()) -> {What :: unicode:chardata(), Remedy :: string()}.
explain(Fault) ->
    {["a deploy would leave the maps, jobs or entities of this node behind, because ", cause(Fault)],
        "set BARREL_P2P_NODE_DIR to an absolute path outside the release, and restart the node. "
        "If it has had another node_dir, move that directory there first"}.

%%%===================================================================
%%% Internal
%%%===================================================================

find_fault(undefined) ->
    unset;
find_fault(<<"/", _/binary>>) ->
    Dir = barrel_p2p_config:get(barrel_p2p_map_data_dir),
    case is_in_release(Dir) of
        true -> {in_release, Dir};
        false -> none
    end;
find_fault(Dir) ->
    {relative, Dir}.

%% Each new job asks, so the disk is read only once.
is_in_release(Dir) ->
    case persistent_term:get({?MODULE, Dir}, unknown) of
        unknown ->
            IsInside = barrel_p2p_config_dirs:is_inside(Dir, barrel_p2p_config_dirs:release_root()),
            persistent_term:put({?MODULE, Dir}, IsInside),
            IsInside;
        IsInside ->
            IsInside
    end.

cause(unset) -> "it has no node_dir";
cause({relative, Dir}) -> ["its node_dir is the relative path ", barrel_p2p_text:line(Dir)];
cause({in_release, Dir}) -> [barrel_p2p_text:line(Dir), " is inside its release"].
