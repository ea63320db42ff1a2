%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Connects entities with `store => {raft, Group}' to their group.
-module(barrel_p2p_raft_adapter).
-behaviour(barrel_p2p_entity_adapter).

%% API
-export([substitute/2]).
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

%% A poll passes over all rows on the leader. Besides moving the horizon, it finds only the last writes of a
%% former owner that has died before it met this node.
-define(POLL_MS, 60000).

%% @doc See {@link barrel_p2p_entity_adapter:substitute/2}. Unlike a group, a map serves only one name.
-spec substitute(Name :: term(), {raft, term()}) -> {raft | map, term()}.
substitute(Name, {raft, Group} = Store) ->
    case barrel_p2p_raft_options:uses_maps() andalso barrel_p2p_raft_options:is_name(Group) of
        true -> {map, list_to_atom(lists:concat([raft_, Group, "_", erlang:phash2(Name)]))};
        false -> Store
    end.

-spec check(term()) -> ok | invalid | {error, term()}.
check({raft, Group}) ->
    case barrel_p2p_raft_options:is_name(Group) of
        true -> barrel_p2p_raft_dependency:check();
        false -> invalid
    end.

-spec traits(store()) -> barrel_p2p_entity_adapter:traits().
traits(Store) ->
    #{id => Store, label => raft, on_disk => guarded, poll_ms => ?POLL_MS}.

-spec open(barrel_p2p_entity:name(), barrel_p2p_entity_spec:shared()) ->
    barrel_p2p_entity_adapter:backend().
open(Name, #{store := {raft, Group}}) ->
    {barrel_p2p_raft_store, {Group, Name}}.

-spec start(spec()) -> {ok, [action()]}.
start(Spec) ->
    ok = barrel_p2p_entity_spec:start_helper(barrel_p2p_raft_claim, Spec),
    {ok, [start_ring]}.

-spec handle_host_message(term(), spec()) -> [action()].
handle_host_message({barrel_p2p_raft_claim, granted}, _Spec) ->
    [note_store];
handle_host_message({barrel_p2p_raft, replaced}, Spec) ->
    ok = barrel_p2p_raft_claim:renew(barrel_p2p_entity_spec:fetch(barrel_p2p_raft_claim, Spec)),
    [reload_keys];
handle_host_message(_Message, _Spec) ->
    [].

-spec handle_rival(spec()) -> reload_keys.
handle_rival(_Spec) ->
    reload_keys.

-spec is_outage(term()) -> boolean().
is_outage({Cause, _Nodes}) ->
    lists:member(Cause, [not_founded, servers_differ, no_majority, not_voting, disks_lost, two_groups]);
is_outage(Cause) ->
    Cause =:= no_leader orelse Cause =:= timeout.

-spec find_remedy(term()) -> {ok, binary()} | error.
find_remedy({_, too_large}) ->
    {ok, <<"a Raft group holds 1 MiB for a key; save less with dump/1, or use a database">>};
find_remedy({_, Cause}) when Cause =:= conflict; Cause =:= unknown ->
    error;
find_remedy({Kind, Cause}) when Kind =:= save_failed; Kind =:= load_failed ->
    {ok, barrel_p2p_raft:format_error(Cause)};
find_remedy(_Reason) ->
    error.

-spec stop(spec()) -> ok.
stop(_Spec) ->
    ok.

-spec sync(node(), spec()) -> synced.
sync(_Predecessor, _Spec) ->
    synced.

-spec handle_partition_message(term(), map(), spec()) -> ignore.
handle_partition_message(_Message, _Running, _Spec) ->
    ignore.

-spec list_callbacks(wakes | keys, store()) -> [].
list_callbacks(_Feature, _Store) ->
    [].

-spec list_keys(cursor(), pos_integer(), spec()) -> barrel_p2p_entity_page:page(key()).
list_keys(Cursor, Limit, #{backend := Backend}) ->
    barrel_p2p_entity_store:list_keys(Backend, Cursor, Limit).

-spec list_wakes(barrel_p2p_entity_adapter:wake_query(), cursor(), spec()) ->
    barrel_p2p_entity_page:page({key(), barrel_p2p_entity_wake:time()}).
list_wakes(Query, Cursor, #{backend := Backend}) ->
    barrel_p2p_entity_store:list_wakes(Backend, Query, Cursor).

-spec list_losses(spec(), SinceMs :: integer()) -> [barrel_p2p_entity_losses:loss()].
list_losses(_Spec, _SinceMs) ->
    [].
