%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The keys of a map whose stored entries were damaged, until another node has sent them again.
%%% The functions run in the caller.
%%%
%%% The node keeps a damaged file aside. An operator removes it to give up what is still missing.
-module(barrel_p2p_map_damage).

%% API
-export([keys/1, is_possible/1, list_files/0, remedy/0]).
%% Internal: runs in the process of the map
-export([set/2]).

-export_type([keys/0]).

%% `unknown': the damage has hit a key, or too many entries.
-type keys() :: [barrel_p2p_map:key()] | unknown.

%% @doc Returns the keys that may lack their latest write. The table of the map has an entry before its
%% key leaves this list.
-spec keys(barrel_p2p_map:name()) -> keys().
keys(Name) ->
    case barrel_p2p_map_sup:find_note(Name, damage) of
        {ok, Keys} -> Keys;
        error -> []
    end.

%% @doc Whether a map may lack stored entries, because the file is or was damaged, or cannot be read.
-spec is_possible(barrel_p2p_map:name()) -> boolean().
is_possible(Name) ->
    barrel_p2p_map_sup:find_unreadable(Name) =/= error orelse keys(Name) =/= [] orelse list_files() =/= [].

%% @doc Returns the damaged files that the node has kept aside, oldest first.
-spec list_files() -> [file:filename_all()].
list_files() ->
    list_files(barrel_p2p_map_internal:dir()).

list_files(undefined) ->
    [];
list_files(Dir) ->
    case prim_file:list_dir(Dir) of
        {ok, Names} ->
            [filename:join(Dir, Name) || "stores.redb.corrupt-" ++ _ = Name <- lists:sort(Names)];
        {error, _} ->
            []
    end.

%% @doc Returns the remedy for entries that are still missing.
-spec remedy() -> binary().
remedy() ->
    <<
        "start the other nodes that keep the map, or restore a backup if there are none; "
        "to give these entries up, move the files stores.redb.corrupt-* of the damaged node "
        "to another directory"
    >>.

%% @private Records what the gossip node has reported.
-spec set(barrel_p2p_map:name(), Encoded :: [binary()] | unknown) -> ok.
set(Name, unknown) ->
    barrel_p2p_map_sup:set_note(Name, damage, unknown);
set(Name, Encoded) ->
    Keys = [Key || {ok, Key, _Canonical} <- lists:map(fun barrel_p2p_canonical:decode/1, Encoded)],
    case length(Keys) =:= length(Encoded) of
        true -> barrel_p2p_map_sup:set_note(Name, damage, lists:uniq(Keys));
        false -> set(Name, unknown)
    end.
