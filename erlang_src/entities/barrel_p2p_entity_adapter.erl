%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The behaviour of a kind of store: all that it does besides the loads and saves of
%%% {@link barrel_p2p_entity_store}. No other general module of entities names a store.
-module(barrel_p2p_entity_adapter).

%% API
-export([find/1, substitute/2, default_reads/1, describe/1]).

-export_type([backend/0, traits/0, action/0, wake_query/0]).

-type store() :: barrel_p2p_entity:store().
-type spec() :: barrel_p2p_entity_spec:spec().
-type key() :: barrel_p2p_entity:key().
%% The module implements `barrel_p2p_entity_store'.
-type backend() :: memory | {module(), Arg :: term()}.
-type traits() :: #{
    %% a partition refuses the states of a node with another one
    id := term(),
    %% for the tool; it has no argument of the user, which may contain a password
    label := term(),
    %% whether the disk notes this store, and whether a start refuses a change to or from it
    on_disk := unnoted | noted | guarded,
    %% the interval at which a node asks for its wakes; `infinity' if it learns of each write of another node
    poll_ms := timeout(),
    %% only callers can reach the states, as in the sandbox of a test, so nothing scans them
    is_isolated => boolean()
}.
%% See {@link barrel_p2p_entity_scan}. The result may also have keys of other partitions.
-type wake_query() :: {until, barrel_p2p_entity_wake:time()} | {unpolled, Partitions :: [non_neg_integer()]}.
-type cursor() :: barrel_p2p_entity_page:cursor().
%% What the host does next. `start_ring' has no effect while the ring runs.
-type action() :: start_ring | stop_ring | note_store | reload_keys.

%% In the caller
-callback check(store()) -> ok | invalid | {error, Reason :: term()}.
-callback traits(store()) -> traits().
%% What a store of the user must export for a feature.
-callback list_callbacks(wakes | keys, store()) -> [mfa()].
-callback list_keys(cursor(), Limit :: pos_integer(), spec()) -> barrel_p2p_entity_page:page(key()).
-callback list_wakes(wake_query(), cursor(), spec()) ->
    barrel_p2p_entity_page:page({key(), barrel_p2p_entity_wake:time()}).
-callback list_losses(spec(), SinceMs :: integer()) -> [barrel_p2p_entity_losses:loss()].

%% In the host. `stop' follows the end of a ring that was serving.
-callback open(barrel_p2p_entity:name(), barrel_p2p_entity_spec:shared()) -> backend().
-callback start(spec()) -> {ok, [action()]} | {error, Reason :: term()}.
-callback handle_host_message(term(), spec()) -> [action()].
-callback stop(spec()) -> ok.

%% In a partition, so they must not block. After `pending', a message has the result `synced'.
-callback sync(Predecessor :: node(), spec()) -> synced | pending.
-callback handle_partition_message(term(), Running :: #{key() => term()}, spec()) ->
    synced | {reload, key()} | ignore.
-callback handle_rival(spec()) -> adopt_states | reload_keys | ignore.
%% Whether a load has failed for a cause that says nothing about this node or the key.
-callback is_outage(Cause :: term()) -> boolean().
-callback find_remedy(Reason :: term()) -> {ok, binary()} | error.

%% @doc Returns the adapter for a value of the option `store'.
-spec find(term()) -> module().
find({map, _Map}) ->
    barrel_p2p_entity_map_adapter;
find({raft, _Group}) ->
    %% a user's own store may be a module with this name
    case barrel_p2p_callback:exists(raft, save, 4) of
        true -> barrel_p2p_entity_plain_adapter;
        false -> barrel_p2p_raft_adapter
    end;
find(_Other) ->
    barrel_p2p_entity_plain_adapter.

%% @doc Returns the store that entities use on this node in place of the one in their options.
-spec substitute(Name :: term(), Store :: term()) -> Store :: term().
substitute(Name, Store) ->
    case find(Store) of
        barrel_p2p_raft_adapter -> barrel_p2p_raft_adapter:substitute(Name, Store);
        barrel_p2p_entity_plain_adapter -> barrel_p2p_entity_plain_adapter:substitute(Name, Store);
        barrel_p2p_entity_map_adapter -> Store
    end.

%% @doc Returns `confirmed' for a store that can confirm replies. With `memory' and maps, each side of
%% a netsplit has states of its own.
-spec default_reads(Store :: term()) -> confirmed | local.
default_reads(memory) -> local;
default_reads({map, _Map}) -> local;
default_reads(_GroupOrDatabase) -> confirmed.

%% @doc Returns the traits of a store.
-spec describe(store()) -> traits().
describe(Store) ->
    Adapter = find(Store),
    Adapter:traits(Store).
