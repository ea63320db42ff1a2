%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Connects entities with `store => {map, Map}' to the processes of their map.
%%%
%%% A partition that moved here before the first sync would not serve until its end. So the ring starts
%%% only after that sync, when the map is granted to this name.
-module(barrel_p2p_entity_map_adapter).
-behaviour(barrel_p2p_entity_adapter).

%% Callbacks
-export([check/1, traits/1, open/2, start/1, handle_host_message/2, stop/1]).
-export([list_callbacks/2, list_keys/3, list_wakes/3]).
-export([sync/2, handle_partition_message/3, handle_rival/1]).
-export([is_outage/1, find_remedy/1, list_losses/2]).

-type store() :: barrel_p2p_entity:store().
-type spec() :: barrel_p2p_entity_spec:spec().
-type action() :: barrel_p2p_entity_adapter:action().
-type key() :: barrel_p2p_entity:key().
-type cursor() :: barrel_p2p_entity_page:cursor().

-spec check(term()) -> ok | invalid.
check({map, Map}) ->
    case barrel_p2p_map_options:check(Map, #{}) of
        ok -> ok;
        {error, _} -> invalid
    end.

-spec traits(store()) -> barrel_p2p_entity_adapter:traits().
traits(Store) ->
    #{id => Store, label => Store, on_disk => noted, poll_ms => infinity}.

-spec list_callbacks(wakes | keys, store()) -> [].
list_callbacks(_Feature, _Store) ->
    [].

-spec list_keys(cursor(), pos_integer(), spec()) -> barrel_p2p_entity_page:page(key()).
list_keys(Cursor, Limit, Spec) ->
    barrel_p2p_entity_map_listing:list_keys(Cursor, Limit, Spec).

-spec list_wakes(barrel_p2p_entity_adapter:wake_query(), cursor(), spec()) ->
    barrel_p2p_entity_page:page({key(), barrel_p2p_entity_wake:time()}).
list_wakes({unpolled, Partitions}, Cursor, Spec) ->
    barrel_p2p_entity_map_listing:list_wakes(Partitions, Cursor, Spec).

-spec open(barrel_p2p_entity:name(), barrel_p2p_entity_spec:shared()) ->
    barrel_p2p_entity_adapter:backend().
open(Name, Shared) ->
    Items = #{
        claim => waiting,
        standing => barrel_p2p_entity_map_standing:initial(),
        synced_keys => [],
        remote_damage => #{}
    },
    maps:foreach(fun(Item, Value) -> barrel_p2p_entity_spec:publish(Item, Value, Shared) end, Items),
    {barrel_p2p_entity_map_store, Shared#{name => Name}}.

-spec start(spec()) -> {ok, []} | {error, term()}.
start(#{name := Name, store := {map, Map} = Store} = Spec) ->
    Users = [User || #{name := User, store := Same} <- barrel_p2p_entity_stats:specs(), Same =:= Store],
    case Users -- [Name] of
        [] -> start_helpers(Map, Spec);
        [Other | _] -> {error, {unusable_map, Map, {used_by, Other}}}
    end.

start_helpers(Map, Spec) ->
    ok = barrel_p2p_voters:require(),
    ok = barrel_p2p_entity_spec:start_helper(barrel_p2p_entity_map_ledger, Spec),
    case barrel_p2p_entity_spec:start_helper(barrel_p2p_entity_map_index, Spec) of
        ok ->
            ok = barrel_p2p_entity_map_index:prepare(Spec),
            {ok, []};
        {error, Cause} ->
            {error, {unusable_map, Map, Cause}}
    end.

-spec handle_host_message(term(), spec()) -> [action()].
handle_host_message({barrel_p2p_entity_map_index, prepared}, Spec) ->
    ok = barrel_p2p_entity_spec:start_helper(barrel_p2p_entity_map_claim, Spec),
    ok = barrel_p2p_entity_spec:start_helper(barrel_p2p_entity_map_sweeper, Spec),
    [];
handle_host_message({barrel_p2p_entity_map_claim, granted}, _Spec) ->
    [note_store, start_ring];
handle_host_message({barrel_p2p_entity_map_claim, revoked}, _Spec) ->
    [stop_ring];
handle_host_message(_Message, _Spec) ->
    [].

-spec stop(spec()) -> ok.
stop(_Spec) ->
    ok.

%% A handover includes the map writes of a predecessor that lives. Otherwise any replica may have the
%% only copy.
-spec sync(node(), spec()) -> synced | pending.
sync(Predecessor, #{store := {map, Map}} = Spec) ->
    IsHandedOver = Predecessor =/= node() andalso barrel_p2p_directory:is_member(Predecessor),
    case IsHandedOver andalso barrel_p2p_map_mark:is_synced(Map) of
        true ->
            synced;
        false ->
            ok = barrel_p2p_entity_map_index:prepare(Spec),
            pending
    end.

-spec handle_partition_message(term(), map(), spec()) -> synced | {reload, barrel_p2p_entity:key()} | ignore.
handle_partition_message({barrel_p2p_entity_map_index, prepared}, _Running, _Spec) ->
    synced;
handle_partition_message({barrel_p2p_entity_map_index, {written, Key}}, Running, Spec) when
    is_map_key(Key, Running); map_get(wakes, Spec); map_get(keep_running, Spec)
->
    {reload, Key};
handle_partition_message(_Message, _Running, _Spec) ->
    ignore.

%% The index reports the keys that the sync changes.
-spec handle_rival(spec()) -> ignore.
handle_rival(Spec) ->
    ok = barrel_p2p_entity_map_index:prepare(Spec),
    ignore.

-spec is_outage(term()) -> boolean().
is_outage(Cause) ->
    Cause =:= incomplete orelse Cause =:= damaged.

-spec find_remedy(term()) -> {ok, binary()} | error.
find_remedy({save_failed, too_large}) ->
    {ok, <<"a map holds 61 KiB for a key; save less with dump/1, or use a database">>};
find_remedy({load_failed, incomplete}) ->
    {ok, <<
        "a sync was interrupted before the state of the key had arrived; let this node reach most voters, "
        "or run barrel_p2p forget for those that are gone for good"
    >>};
find_remedy({load_failed, damaged}) ->
    {ok, barrel_p2p_map_damage:remedy()};
find_remedy(_Reason) ->
    error.

-spec list_losses(spec(), SinceMs :: integer()) -> [barrel_p2p_entity_losses:loss()].
list_losses(Spec, SinceMs) ->
    barrel_p2p_entity_map_survey:attempt(fun() -> barrel_p2p_entity_map_losses:list(Spec, SinceMs) end, []).
