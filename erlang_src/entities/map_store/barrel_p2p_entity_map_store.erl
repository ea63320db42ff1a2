%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keeps the states of entities in a replicated map. Runs in the process of a key.
%%%
%%% {@link barrel_p2p_entity_map_entries} keeps both sides of a conflict, and each load resolves one with
%%% {@link barrel_p2p_entity_map_conflict}.
-module(barrel_p2p_entity_map_store).
-behaviour(barrel_p2p_entity_store).

%% The terms of this folder:
%% - version: a state of a key, or the marker of its deletion, under the fence of one writer.
%% - receipt: an entry that names the versions which a new one replaces, until they are removed.
%% - conflict: two versions of a key whose writers have not read each other's.
%% - loss: an entry that keeps the version which has not continued.
%% - history: the entries of a map of entities that descend from one start. It is provisional if a
%%   contact was silent then, or may have been missing.

%% barrel_p2p_entity_store
-export([load/2, save/4, delete/3, mark_initial/1, is_explained/1]).

-type arg() :: barrel_p2p_entity_spec:shared().
-type key() :: barrel_p2p_entity:key().
%% It has the state, because the writer of a fence may have overwritten that.
-type version() :: {barrel_p2p_fences:fence(), Saved :: term()}.

%% Long enough to notice that a replica has died.
-define(SYNC_MS, 15000).

-spec mark_initial(arg()) -> arg().
mark_initial(Arg) ->
    Arg#{is_initial => true}.

%% The map reports its own limits and its disk, once for all keys.
-spec is_explained(Reason :: term()) -> boolean().
is_explained({_Step, {limit, _}}) -> true;
is_explained({_Step, {disk, _}}) -> true;
is_explained(_Reason) -> false.

-spec load(arg(), key()) -> {ok, term(), version()} | not_found | {error, term()}.
load(#{store := {map, Map}} = Arg, Key) ->
    case {barrel_p2p_map:await(Map, infinity), barrel_p2p_map_sup:count_hidden(Map)} of
        {ok, 0} -> to_loaded(barrel_p2p_entity_map_conflict:read_resolved(Arg, Key));
        {ok, _} -> {error, {limit, max_remote_atoms}};
        {{error, _} = Error, _} -> Error
    end.

to_loaded({ok, Versions}) ->
    case find_current(Versions) of
        {_Fence, Saved} = Version -> {ok, Saved, Version};
        undefined -> not_found
    end;
to_loaded({error, _} = Error) ->
    Error.

find_current(#{live := [{Fence, {state, Saved}} | _]}) ->
    {Fence, Saved};
find_current(#{outdated := Outdated}) ->
    case [Saved || {Fence, {state, Saved}} <- Outdated, Fence =< 0] of
        [Initial | _] -> {0, Initial};
        [] -> undefined
    end.

-spec save(arg(), key(), term(), version() | undefined) -> {ok, version()} | {error, term()}.
save(Arg, Key, Saved, Version) ->
    case read_if_current(Arg, Key, Version) of
        {ok, _} when is_map_key(is_initial, Arg) ->
            to_saved(barrel_p2p_entity_map_entries:write_initial(Arg, Key, Saved), Saved);
        {ok, Versions} ->
            to_saved(barrel_p2p_entity_map_entries:replace(winner, Arg, Key, {state, Saved}, Versions), Saved);
        {error, _} = Error ->
            Error
    end.

to_saved(ok, Initial) -> {ok, {0, Initial}};
to_saved({ok, Fence}, Saved) -> {ok, {Fence, Saved}};
to_saved({error, _} = Error, _Saved) -> Error.

%% What only `init' or a provisional history has made hides no other state, and neither may its deletion.
-spec delete(arg(), key(), version()) -> ok | {error, term()}.
delete(Arg, Key, {Fence, _} = Version) ->
    IsEstablished = barrel_p2p_entity_map_history:own(Arg) =:= established,
    case read_if_current(Arg, Key, Version) of
        {ok, #{outdated := Outdated}} when Fence =:= 0 -> barrel_p2p_entity_map_entries:remove(Arg, Key, Outdated);
        {ok, Versions} when IsEstablished -> write_marker(Arg, Key, Versions);
        {ok, Versions} -> remove_winner(Arg, Key, Versions);
        {error, _} = Error -> Error
    end.

write_marker(Arg, Key, Versions) ->
    Marker = {deleted, os:system_time(millisecond)},
    case barrel_p2p_entity_map_entries:replace(winner, Arg, Key, Marker, Versions) of
        {ok, _Fence} -> ok;
        %% a deletion is the remedy for a full map
        {error, NoRoom} when NoRoom =:= full; NoRoom =:= too_large -> remove_winner(Arg, Key, Versions);
        {error, _} = Error -> Error
    end.

%% The winner goes last, so that an interruption uncovers no older state.
remove_winner(Arg, Key, #{live := Live, outdated := Outdated}) ->
    barrel_p2p_entity_map_entries:remove(Arg, Key, Outdated ++ lists:sublist(Live, 1)).

read_if_current(Arg, Key, Version) ->
    ok = update_standing(Arg),
    case barrel_p2p_entity_map_entries:read(Arg, Key) of
        %% a map that has lost the entry takes the state of the running entity
        {ok, #{live := [], outdated := []}} = Empty ->
            Empty;
        {ok, Versions} ->
            case find_current(Versions) of
                Version -> {ok, Versions};
                _Other -> {error, conflict}
            end;
        {error, _} = Error ->
            Error
    end.

update_standing(Arg) ->
    case barrel_p2p_entity_map_standing:check(Arg) of
        current -> ok;
        needs_sync -> barrel_p2p_entity_map_index:await_sync(Arg, ?SYNC_MS)
    end.
