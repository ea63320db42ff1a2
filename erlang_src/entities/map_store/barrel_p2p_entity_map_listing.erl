%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Lists the keys and wakes of the entities in a map. Runs in the caller.
-module(barrel_p2p_entity_map_listing).

%% API
-export([list_keys/3, list_wakes/3]).

-type spec() :: barrel_p2p_entity_spec:spec().
-type key() :: barrel_p2p_entity:key().
-type cursor() :: barrel_p2p_entity_page:cursor().

-define(AWAIT_MS, 30000).
-define(WAKES_PER_PAGE, 1000).

%% @doc The first page fetches the writes of each reachable replica. Deleted keys make a page shorter.
-spec list_keys(cursor(), Limit :: pos_integer(), spec()) -> barrel_p2p_entity_page:page(key()).
list_keys(first, Limit, #{store := {map, Map}} = Spec) ->
    case barrel_p2p_map:await(Map, ?AWAIT_MS) of
        ok ->
            ok = barrel_p2p_map_goal:fetch_from_all(barrel_p2p_map_sup:id(Map)),
            read_keys(first, Limit, Spec);
        {error, _} = Error ->
            Error
    end;
list_keys(Cursor, Limit, Spec) ->
    read_keys(Cursor, Limit, Spec).

read_keys(Cursor, Limit, #{store := {map, Map}} = Spec) ->
    Damaged = barrel_p2p_entity_map_damage:list_all(Spec),
    case {barrel_p2p_map:await(Map, 0), barrel_p2p_map_sup:count_hidden(Map)} of
        {ok, 0} when Damaged =:= unknown ->
            {error, damaged};
        {ok, 0} ->
            Known = Damaged ++ barrel_p2p_entity_map_index:list_keys(Spec),
            {ok, Keys, Next} = barrel_p2p_entity_page:of_keys(Known, Cursor, Limit),
            IsDamaged = maps:from_keys(Damaged, true),
            {ok, [Key || Key <- Keys, is_map_key(Key, IsDamaged) orelse has_state(Key, Spec)], Next};
        {ok, _} ->
            {error, {limit, max_remote_atoms}};
        {{error, _} = Error, _} ->
            Error
    end.

has_state(Key, Spec) ->
    case barrel_p2p_entity_map_entries:read(Spec, Key) of
        {ok, #{live := Live, initial := Initial}} -> list_states(Live ++ Initial) =/= [];
        {incomplete, _Versions} -> true
    end.

list_states(Versions) ->
    [Saved || #{content := {state, Saved}} <- Versions].

%% @doc Derives the times from the local replica. The cursor is the list of the remaining keys.
-spec list_wakes(Partitions :: [non_neg_integer()], cursor(), spec()) ->
    barrel_p2p_entity_page:page({key(), barrel_p2p_entity_wake:time()}).
list_wakes(Partitions, first, #{partitions := Size} = Spec) ->
    IsWanted = maps:from_keys(Partitions, true),
    Keys = [Key || Key <- barrel_p2p_entity_map_index:list_keys(Spec), is_map_key(erlang:phash2(Key, Size), IsWanted)],
    list_wakes(Partitions, Keys, Spec);
list_wakes(_Partitions, [], _Spec) ->
    {ok, [], done};
list_wakes(_Partitions, Keys, #{module := Module} = Spec) ->
    {Page, Later} = barrel_p2p_batch:take(?WAKES_PER_PAGE, Keys),
    Guess = fun(Key, Versions) -> {Key, guess_time(Module, Key, Versions)} end,
    {ok, barrel_p2p_entity_map_entries:map_versions(Guess, Page, Spec), Later}.

%% Only a load resolves a conflict.
guess_time(_Module, _Key, #{live := [_, _ | _]}) ->
    0;
guess_time(Module, Key, #{live := Live, initial := Initial}) ->
    case list_states(Live ++ Initial) of
        [Saved | _] -> barrel_p2p_entity_wake:guess(Module, Key, Saved);
        [] -> never
    end.
