%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc One sync of a map of entities with all reachable replicas. Runs in a process of
%%% {@link barrel_p2p_entity_map_index}.
%%%
%%% A majority always has a state of each key that exists. So a key that stays incomplete through a sync
%%% with a quorum was deleted long ago, or has lost its state with the disks that had it. After
%%% the damage of a file, only an operator gives it up.
-module(barrel_p2p_entity_map_sync).

%% API
-export([run/1]).

%% @doc Exits if the map is at a limit or has a disk error, which the map reports itself.
-spec run(barrel_p2p_entity_spec:spec()) -> ok.
run(#{store := {map, Map}} = Spec) ->
    case barrel_p2p_map_first_sync:await(Map, infinity) of
        ok -> sync(barrel_p2p_entity_map_index:list_incomplete(Spec), Spec);
        {error, Reason} -> exit({shutdown, Reason})
    end.

sync([], Spec) ->
    barrel_p2p_entity_map_standing:with_sync(fun() -> fetch(Spec) end, Spec);
sync(Incomplete, #{store := {map, Map}} = Spec) ->
    ok = barrel_p2p_map_goal:await_replica(barrel_p2p_map_sup:id(Map)),
    Before = barrel_p2p_voters:unreachable(),
    ok = sync([], Spec),
    HasLostNoReplica = barrel_p2p_voters:unreachable() -- Before =:= [],
    case {barrel_p2p_entity_map_standing:side(Spec), barrel_p2p_map:await(Map, 0)} of
        {quorum, ok} when HasLostNoReplica -> give_up(list_missing(Incomplete, Spec), Spec);
        _ -> ok
    end.

fetch(#{store := {map, Map}}) ->
    barrel_p2p_map_goal:fetch_from_all(barrel_p2p_map_sup:id(Map)).

list_missing(Incomplete, Spec) ->
    Still = maps:from_list(barrel_p2p_entity_map_index:list_incomplete(Spec)),
    [{Key, Fence} || {Key, Fence} <- Incomplete, maps:find(Key, Still) =:= {ok, Fence}].

give_up([], _Spec) ->
    ok;
give_up(Missing, Spec) ->
    case barrel_p2p_entity_map_damage:is_hidden(Spec, incomplete) of
        true -> ok;
        false -> give_up_undamaged(Missing, Spec)
    end.

give_up_undamaged(Missing, Spec) ->
    CompleteAt = barrel_p2p_entity_spec:fetch(complete_at, Spec),
    case barrel_p2p_entity_map_expiry:has_deletions_since(CompleteAt, Spec) of
        true -> lists:foreach(fun({Key, Fence}) -> report_loss(Key, Fence, Spec) end, Missing);
        false -> assume_deleted(Missing, Spec)
    end.

%% A key whose loss cannot be written stays incomplete.
report_loss(Key, Fence, Spec) ->
    case barrel_p2p_entity_map_losses:keep_missing(Spec, Key, Fence) of
        ok -> barrel_p2p_entity_map_index:give_up(Spec, Key, Fence);
        {error, _} -> ok
    end.

assume_deleted(Missing, #{name := Name} = Spec) ->
    barrel_p2p_log:report(warning, "keys of entities have gone while this node was away, and count as deleted", #{
        entities => Name,
        count => length(Missing),
        cause => <<"the map no longer remembers all deletions of that time">>,
        remedy => <<"none, unless most nodes have lost their disks meanwhile; then restore a backup">>
    }),
    lists:foreach(fun({Key, Fence}) -> barrel_p2p_entity_map_index:give_up(Spec, Key, Fence) end, Missing).
