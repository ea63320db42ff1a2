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
%% - damaged: said of a key that lacks an entry, because a disk has changed its stored row.

%% barrel_p2p_entity_store
-export([load/2, save/4, delete/3, admit_request/1, mark_initial/1, is_explained/1]).

-type arg() :: barrel_p2p_entity_spec:shared().
-type key() :: barrel_p2p_entity:key().
%% The version that the entity has, and the standing of this node when it has loaded or saved that.
-type handle() :: {barrel_p2p_entity_map_lineage:version(), barrel_p2p_entity_map_rank:standing()}.

%% A request cannot run again. So it waits for the end of a contest before its callback, and then saves
%% also if a rival appears meanwhile.
-spec admit_request(arg()) -> {ok, arg()} | superseded.
admit_request(Arg) ->
    case barrel_p2p_child_pause:check_write() of
        {error, superseded} -> superseded;
        Permission -> {ok, Arg#{permission => Permission}}
    end.

-spec mark_initial(arg()) -> arg().
mark_initial(Arg) ->
    Arg#{is_initial => true}.

%% The map reports its own limits and its disk, once for all keys.
-spec is_explained(Reason :: term()) -> boolean().
is_explained({_Step, {limit, _}}) -> true;
is_explained({_Step, {disk, _}}) -> true;
is_explained({_Step, incomplete}) -> true;
is_explained({_Step, damaged}) -> true;
is_explained(_Reason) -> false.

-spec load(arg(), key()) -> {ok, term(), handle()} | not_found | {error, term()}.
load(#{store := {map, Map}} = Arg, Key) ->
    case {barrel_p2p_map:await(Map, infinity), barrel_p2p_map_sup:count_hidden(Map)} of
        {ok, 0} -> to_loaded(barrel_p2p_entity_map_conflict:read_resolved(Arg, Key), Arg);
        {ok, _} -> {error, {limit, max_remote_atoms}};
        {{error, _} = Error, _} -> Error
    end.

to_loaded({ok, #{live := Live, initial := Initial}}, Arg) ->
    case [Version || #{content := {state, _}} = Version <- lists:sublist(Live, 1) ++ Initial] of
        [#{content := {state, Saved}} = Version | _] -> {ok, Saved, {Version, read_standing(Arg)}};
        [] -> not_found
    end;
to_loaded({error, _} = Error, _Arg) ->
    Error.

read_standing(Arg) ->
    {Standing, _Since} = barrel_p2p_entity_spec:fetch(standing, Arg),
    Standing.

-spec save(arg(), key(), term(), handle() | undefined) -> {ok, handle()} | {error, term()}.
save(Arg, Key, Saved, Handle) ->
    case as_admitted(Arg, fun() -> write_state(Arg, Key, Saved, Handle) end) of
        {ok, Version} -> {ok, {Version, read_standing(Arg)}};
        {error, _} = Error -> Error
    end.

as_admitted(Arg, Write) ->
    barrel_p2p_child_pause:with_permission(maps:get(permission, Arg, ok), Write).

%% A state that only `init' has made from a saved one is a copy of that.
write_state(#{is_initial := true} = Arg, Key, Saved, {#{fence := Fence}, _} = Handle) when Fence > 0 ->
    write(Arg, Key, copy, {state, Saved}, Handle);
write_state(#{is_initial := true} = Arg, Key, Saved, {Initial, _}) ->
    barrel_p2p_entity_map_entries:write_initial(Arg, Key, Saved, Initial);
write_state(#{is_initial := true} = Arg, Key, Saved, undefined) ->
    barrel_p2p_entity_map_entries:write_initial(Arg, Key, Saved, undefined);
write_state(Arg, Key, Saved, Handle) ->
    write(Arg, Key, update, {state, Saved}, Handle).

write(Arg, Key, Kind, Content, Handle) ->
    {_Status, Versions} = barrel_p2p_entity_map_entries:read(Arg, Key),
    Change = maps:merge(#{kind => Kind, content => Content}, describe_base(Handle, Versions)),
    barrel_p2p_entity_map_entries:write(Arg, Key, Change, Versions).

describe_base({#{fence := Fence} = Version, Standing}, _Versions) when Fence > 0 ->
    #{read => [Version], loaded_as => Standing};
%% A new state begins the life of the last deletion, also if another node has begun it since the load.
describe_base(_NewOrInitial, #{live := Live, outdated := Outdated}) ->
    case select_markers(Live) of
        [] -> #{read => lists:sublist(select_markers(Outdated), 1)};
        Markers -> #{read => Markers}
    end.

select_markers(Versions) ->
    [Marker || #{content := {deleted, _}} = Marker <- Versions].

%% What only `init' has made hides no other state, and neither may its deletion. It goes before a marker,
%% beside which it would be the state of the next life.
-spec delete(arg(), key(), handle()) -> ok | {error, term()}.
delete(Arg, Key, Handle) ->
    as_admitted(Arg, fun() -> delete_versions(Arg, Key, Handle) end).

delete_versions(Arg, Key, {#{fence := Fence}, _} = Handle) ->
    {_Status, #{initial := Initial}} = barrel_p2p_entity_map_entries:read(Arg, Key),
    case remove(Arg, Key, Initial) of
        ok when Fence > 0 -> write_marker(Arg, Key, Handle);
        Result -> Result
    end.

write_marker(Arg, Key, Handle) ->
    Marker = {deleted, barrel_p2p_clock:now(millisecond)},
    case write(Arg, Key, update, Marker, Handle) of
        {ok, _Written} -> ok;
        {error, NoRoom} when NoRoom =:= full; NoRoom =:= too_large -> make_room(Arg, Key, Marker, Handle);
        {error, _} = Error -> Error
    end.

%% A deletion is the remedy for a full map. The state goes last, so that an interruption uncovers no
%% older one.
make_room(Arg, Key, Marker, {Version, _} = Handle) ->
    {_Status, #{outdated := Outdated}} = barrel_p2p_entity_map_entries:read(Arg, Key),
    case remove(Arg, Key, lists:reverse([Version | Outdated])) of
        ok ->
            _ = write(Arg, Key, update, Marker, Handle),
            ok;
        {error, _} = Error ->
            Error
    end.

remove(Arg, Key, Versions) ->
    barrel_p2p_entity_map_entries:remove(Arg, [{Key, Version} || Version <- Versions]).
