%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The stores that need no process of this library: `memory', and a module of the user.
-module(barrel_p2p_entity_plain_adapter).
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

%% Only a write of another node needs a poll to be on time.
-define(POLL_MS, 1000).

%% @doc See {@link barrel_p2p_entity_adapter:substitute/2}. Gives a module the name of its entities, if it asks for that.
-spec substitute(Name :: term(), Store :: term()) -> Store :: term().
substitute(Name, {Module, Arg}) when is_atom(Module) ->
    case barrel_p2p_callback:exists(Module, for_entities, 2) of
        true -> {Module, Module:for_entities(Arg, Name)};
        false -> {Module, Arg}
    end;
substitute(_Name, Store) ->
    Store.

-spec check(term()) -> ok | invalid | {error, term()}.
check(memory) ->
    ok;
check({Module, _Arg}) when is_atom(Module) ->
    barrel_p2p_callback:require([{Module, load, 2}, {Module, save, 4}, {Module, delete, 3}]);
check(_Other) ->
    invalid.

%% The name and the argument of a module may change while its database stays.
-spec traits(store()) -> barrel_p2p_entity_adapter:traits().
traits(memory) ->
    #{id => memory, label => memory, on_disk => unnoted, poll_ms => infinity};
traits({Module, _Arg} = Store) ->
    Traits = #{id => module, label => Module, on_disk => unnoted},
    case barrel_p2p_entity_store:is_isolated(Store) of
        true -> Traits#{poll_ms => infinity, is_isolated => true};
        false -> Traits#{poll_ms => ?POLL_MS}
    end.

-spec open(barrel_p2p_entity:name(), barrel_p2p_entity_spec:shared()) ->
    barrel_p2p_entity_adapter:backend().
open(_Name, #{store := Store}) ->
    Store.

-spec start(spec()) -> {ok, [action()]}.
start(_Spec) ->
    {ok, [start_ring]}.

-spec handle_host_message(term(), spec()) -> [].
handle_host_message(_Message, _Spec) ->
    [].

-spec handle_rival(spec()) -> adopt_states | reload_keys.
handle_rival(#{store := memory}) -> adopt_states;
handle_rival(#{}) -> reload_keys.

-spec is_outage(term()) -> false.
is_outage(_Cause) ->
    false.

-spec find_remedy(term()) -> error.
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

-spec list_callbacks(wakes | keys, store()) -> [mfa()].
list_callbacks(_Feature, memory) -> [];
list_callbacks(wakes, {Module, _Arg}) -> [{Module, save, 5}, {Module, list_wakes, 3}];
list_callbacks(keys, {Module, _Arg}) -> [{Module, list_keys, 3}].

-spec list_keys(cursor(), pos_integer(), spec()) -> barrel_p2p_entity_page:page(key()).
list_keys(Cursor, Limit, #{backend := memory} = Spec) -> barrel_p2p_entity_memory:list_keys(Cursor, Limit, Spec);
list_keys(Cursor, Limit, #{backend := Backend}) -> barrel_p2p_entity_store:list_keys(Backend, Cursor, Limit).

-spec list_wakes(barrel_p2p_entity_adapter:wake_query(), cursor(), spec()) ->
    barrel_p2p_entity_page:page({key(), barrel_p2p_entity_wake:time()}).
list_wakes({unpolled, Partitions}, Cursor, #{backend := memory} = Spec) ->
    barrel_p2p_entity_memory:list_wakes(Partitions, Cursor, Spec);
list_wakes(Query, Cursor, #{backend := Backend}) ->
    barrel_p2p_entity_store:list_wakes(Backend, Query, Cursor).

-spec list_losses(spec(), SinceMs :: integer()) -> [barrel_p2p_entity_losses:loss()].
list_losses(_Spec, _SinceMs) ->
    [].
