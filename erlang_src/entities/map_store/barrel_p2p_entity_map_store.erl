%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keeps the states of entities in a replicated map. Runs in the process of a key.
%%%
%%% A save adds a version, also beside one that it has not read. The next load resolves that conflict with
%%% {@link barrel_p2p_entity_map_conflict}. {@link barrel_p2p_entity_map_lineage} has the invariant.
-module(barrel_p2p_entity_map_store).
-behaviour(barrel_p2p_entity_store).

%% The terms of this folder:
%% - version: a state of a key, or the marker of its deletion, under the fence of one writer.
%% - receipt: an entry that names the versions which its version replaces.
%% - conflict: two versions of a key whose writers have not read each other's.
%% - loss: an entry that keeps the version which has not continued.
%% - incomplete: said of a key whose last state a replica has lost, without having a deletion.

%% barrel_p2p_entity_store
-export([load/2, save/4, delete/3, mark_initial/1, is_explained/1]).

-type arg() :: barrel_p2p_entity_spec:shared().
-type key() :: barrel_p2p_entity:key().
-type version() :: barrel_p2p_entity_map_lineage:version().

-spec mark_initial(arg()) -> arg().
mark_initial(Arg) ->
    Arg#{is_initial => true}.

%% The map reports its own limits and its disk, once for all keys.
-spec is_explained(Reason :: term()) -> boolean().
is_explained({_Step, {limit, _}}) -> true;
is_explained({_Step, {disk, _}}) -> true;
is_explained({_Step, incomplete}) -> true;
is_explained(_Reason) -> false.

-spec load(arg(), key()) -> {ok, term(), version()} | not_found | {error, term()}.
load(#{store := {map, Map}} = Arg, Key) ->
    case {barrel_p2p_map:await(Map, infinity), barrel_p2p_map_sup:count_hidden(Map)} of
        {ok, 0} -> to_loaded(barrel_p2p_entity_map_conflict:read_resolved(Arg, Key));
        {ok, _} -> {error, {limit, max_remote_atoms}};
        {{error, _} = Error, _} -> Error
    end.

to_loaded({ok, #{live := [#{content := {state, Saved}} = Version | _]}}) -> {ok, Saved, Version};
to_loaded({ok, #{initial := [#{content := {state, Saved}} = Version | _]}}) -> {ok, Saved, Version};
to_loaded({ok, _NoState}) -> not_found;
to_loaded({error, _} = Error) -> Error.

%% A state that only `init' has made from a saved one is a copy of that.
-spec save(arg(), key(), term(), version() | undefined) -> {ok, version()} | {error, term()}.
save(#{is_initial := true} = Arg, Key, Saved, #{fence := Fence} = Version) when Fence > 0 ->
    write(Arg, Key, {copy, {state, Saved}}, Version);
save(#{is_initial := true} = Arg, Key, Saved, NewOrInitial) ->
    barrel_p2p_entity_map_entries:write_initial(Arg, Key, Saved, NewOrInitial);
save(Arg, Key, Saved, Version) ->
    write(Arg, Key, {update, {state, Saved}}, Version).

write(Arg, Key, Change, Version) ->
    {_Status, Versions} = barrel_p2p_entity_map_entries:read(Arg, Key),
    barrel_p2p_entity_map_entries:write(Arg, Key, Change, list_read(Version, Versions), Versions).

list_read(#{fence := Fence} = Version, _Versions) when Fence > 0 -> [Version];
list_read(_NewOrInitial, #{live := Live}) -> [Marker || #{content := {deleted, _}} = Marker <- Live].

%% What only `init' has made hides no other state, and neither may its deletion. It goes before a marker,
%% beside which it would be the state of the next life.
-spec delete(arg(), key(), version()) -> ok | {error, term()}.
delete(Arg, Key, #{fence := Fence} = Version) ->
    {_Status, #{initial := Initial}} = barrel_p2p_entity_map_entries:read(Arg, Key),
    case remove(Arg, Key, Initial) of
        ok when Fence > 0 -> write_marker(Arg, Key, Version);
        Result -> Result
    end.

write_marker(Arg, Key, Version) ->
    Marker = {update, {deleted, os:system_time(millisecond)}},
    case write(Arg, Key, Marker, Version) of
        {ok, _Written} -> ok;
        {error, NoRoom} when NoRoom =:= full; NoRoom =:= too_large -> make_room(Arg, Key, Marker, Version);
        {error, _} = Error -> Error
    end.

%% A deletion is the remedy for a full map. The state goes last, so that an interruption uncovers no
%% older one.
make_room(Arg, Key, Marker, Version) ->
    {_Status, #{outdated := Outdated}} = barrel_p2p_entity_map_entries:read(Arg, Key),
    case remove(Arg, Key, lists:reverse([Version | Outdated])) of
        ok ->
            _ = write(Arg, Key, Marker, Version),
            ok;
        {error, _} = Error ->
            Error
    end.

remove(Arg, Key, Versions) ->
    barrel_p2p_entity_map_entries:remove(Arg, [{Key, Version} || Version <- Versions]).
