%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The file that says until when this node has served the entities of a map, and with which
%%% history. The functions run in the caller, and ignore a failing disk.
-module(barrel_p2p_entity_map_stamp).

%% API
-export([write/2, read/1]).

%% @doc Records the present time, if the map has `persist'.
-spec write(barrel_p2p_map:name(), barrel_p2p_entity_map_rules:history()) -> ok.
write(Map, History) ->
    case {barrel_p2p_map_sup:is_persistent(Map), find_path(Map)} of
        {true, {ok, Path}} -> overwrite(Path, encode(History));
        _ -> ok
    end.

encode(established) -> <<0:64, (os:system_time(second)):64>>;
encode(Begin) -> <<Begin:64, (os:system_time(second)):64>>.

%% A write in place needs no free space, and a kill cannot leave the file empty.
overwrite(Path, Bytes) ->
    case file:open(Path, [read, write, raw, binary]) of
        {ok, File} ->
            _ = file:write(File, Bytes),
            _ = file:close(File),
            ok;
        {error, _} ->
            ok
    end.

%% @doc Returns the last record.
-spec read(barrel_p2p_map:name()) -> {barrel_p2p_entity_map_rules:history(), Seconds :: integer()} | none.
read(Map) ->
    case find_path(Map) of
        {ok, Path} -> read_file(Path);
        error -> none
    end.

read_file(Path) ->
    case file:read_file(Path) of
        {ok, <<0:64, Until:64>>} -> {established, Until};
        {ok, <<Begin:64, Until:64>>} -> {Begin, Until};
        _ -> none
    end.

find_path(Map) ->
    Name = "served-" ++ integer_to_list(barrel_p2p_map_sup:id(Map), 16),
    case barrel_p2p_map_internal:dir() of
        undefined -> error;
        Dir -> {ok, filename:join(Dir, Name)}
    end.
