%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keeps the states of entities in a replicated map. Runs in the process of a key.
%%%
%%% A map cannot compare and write in one step. So each tenure writes its own entry `{Key, Fence}', and
%%% the highest fence counts: a late write of a predecessor then replaces nothing. The version of a key
%%% is that fence with its state, because the other side of a netsplit may rewrite the entry.
%%%
%%% A state that only `init' has made gets the fence 0. So a read on one side of a netsplit does not hide
%%% the updates of the other. {@link barrel_p2p_entity_map_rules} has the fences of a node that began alone.
-module(barrel_p2p_entity_map_store).
-behaviour(barrel_p2p_entity_store).

%% The terms of this folder:
%% - history: the entries of a map of entities that descend from one start. It is provisional if a
%%   contact was silent then, or may have been missing.
%% - note: an entry in a map of entities, by which a serving node records that another became
%%   unreachable.

%% API
-export([peek/2, choose_fence/3]).
%% barrel_p2p_entity_store
-export([load/2, save/4, delete/3, mark_initial/1]).

-type arg() :: barrel_p2p_entity_spec:shared().
-type fence() :: barrel_p2p_entity_map_rules:fence().
-type key() :: barrel_p2p_entity:key().
-type version() :: {barrel_p2p_fences:fence(), Saved :: term()}.

%% Long enough to notice that the only other replica has died.
-define(WRITE_MS, 30000).

%% @doc Like {@link load/2}, in any process and without a wait.
-spec peek(arg(), key()) -> {ok, term(), version()} | not_found | {error, term()}.
peek(#{store := {map, Map}} = Arg, Key) ->
    Fences = barrel_p2p_entity_map_index:fences(Arg, Key),
    case barrel_p2p_entity_map_history:is_disputed(Fences, Arg) of
        true -> {error, conflict};
        false -> read(Map, Key, Fences)
    end.

%% @doc Returns the fence with which a tenure writes a key. After a restart of the cluster with an earlier
%% clock, that is a stored one.
-spec choose_fence(arg(), Tenure :: barrel_p2p_fences:fence(), Stored :: [fence()]) -> fence().
choose_fence(Arg, Tenure, Stored) ->
    Own = barrel_p2p_entity_map_rules:to_fence(barrel_p2p_entity_map_history:own(Arg), Tenure),
    hd(barrel_p2p_entity_map_history:sort([Own | Stored], Arg)).

-spec mark_initial(arg()) -> arg().
mark_initial(Arg) ->
    Arg#{is_initial => true}.

-spec load(arg(), key()) -> {ok, term(), version()} | not_found | {error, term()}.
load(#{store := {map, Map}} = Arg, Key) ->
    case {barrel_p2p_map:await(Map, infinity), barrel_p2p_map_sup:count_hidden(Map)} of
        {ok, 0} -> read(Map, Key, barrel_p2p_entity_map_history:select(Key, Arg));
        {ok, _} -> {error, {limit, max_remote_atoms}};
        {{error, _} = Error, _} -> Error
    end.

read(_Map, _Key, []) ->
    not_found;
read(Map, Key, [Highest | _]) ->
    case barrel_p2p_map:get(Map, {Key, Highest}) of
        {ok, Saved} -> {ok, Saved, {max(0, Highest), Saved}};
        not_found -> {error, conflict};
        {error, _} = Error -> Error
    end.

-spec save(arg(), key(), term(), version() | undefined) -> {ok, version()} | {error, term()}.
save(#{store := {map, Map}} = Arg, Key, Saved, Version) ->
    Fences = barrel_p2p_entity_map_history:select(Key, Arg),
    case {is_current(Version, read(Map, Key, Fences)), barrel_p2p_child_context:find()} of
        {false, _} ->
            {error, conflict};
        {true, {ok, _}} when is_map_key(is_initial, Arg) ->
            Fence = barrel_p2p_entity_map_rules:initial_fence(barrel_p2p_entity_map_history:own(Arg)),
            write(Arg, Key, Version, {Fence, Saved}, []);
        {true, {ok, #{fence := Tenure}}} ->
            Fence = choose_fence(Arg, Tenure, Fences),
            write(Arg, Key, Version, {Fence, Saved}, Fences -- [Fence]);
        {_, error} ->
            {error, superseded}
    end.

%% A map that has lost the entry takes the state of the running entity.
is_current(_Version, not_found) -> true;
is_current(Version, {ok, _Saved, Current}) -> Version =:= Current;
is_current(_Version, {error, _}) -> false.

%% The lower entries go only when the new one has its copy. The next save repeats a failed removal.
write(#{store := {map, Map}} = Arg, Key, Before, {Fence, Saved}, Lower) ->
    Put = fun() -> barrel_p2p_map:put(Map, {Key, Fence}, Saved, write_options(Map)) end,
    case barrel_p2p_entity_map_audit:track(Arg, Key, Before, {Fence, Saved}, Put) of
        ok ->
            lists:foreach(fun(Old) -> barrel_p2p_map:remove(Map, {Key, Old}) end, Lower),
            {ok, {max(0, Fence), Saved}};
        {error, _} = Error ->
            Error
    end.

%% The highest entry goes last, so that an interruption uncovers no older state.
-spec delete(arg(), key(), version()) -> ok | {error, term()}.
delete(#{store := {map, Map}} = Arg, Key, {Fence, _} = Version) ->
    Fences = barrel_p2p_entity_map_history:select(Key, Arg),
    case is_current(Version, read(Map, Key, Fences)) of
        true ->
            Remove = fun() -> remove(Map, Key, lists:reverse(Fences)) end,
            barrel_p2p_entity_map_audit:track(Arg, Key, Version, {deleted, Fence}, Remove);
        false ->
            {error, conflict}
    end.

remove(_Map, _Key, []) ->
    ok;
remove(Map, Key, [Fence | Higher]) ->
    case barrel_p2p_map:remove(Map, {Key, Fence}, write_options(Map)) of
        ok -> remove(Map, Key, Higher);
        {error, _} = Error -> Error
    end.

write_options(Map) ->
    NeedsCopies = fun() -> barrel_p2p_ring_disk_health:can_copy(Map) end,
    #{copies => 2, timeout => ?WRITE_MS, needs_copies => NeedsCopies}.
