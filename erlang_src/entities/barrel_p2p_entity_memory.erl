%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds the keys and wakes of entities in `memory', which only their partitions have. Runs in the caller.
-module(barrel_p2p_entity_memory).

%% API
-export([list_keys/3, list_wakes/3]).

-type spec() :: barrel_p2p_entity_spec:spec().
-type key() :: barrel_p2p_entity:key().
-type cursor() :: barrel_p2p_entity_page:cursor().

%% Covers the failover after a kill.
-define(TIMEOUT_MS, 30000).

%% @doc Asks the partitions in turn, on any node, until the page is full.
-spec list_keys(cursor(), Limit :: pos_integer(), spec()) -> barrel_p2p_entity_page:page(key()).
list_keys(first, Limit, Spec) -> fill_page({0, first}, Limit, [], Spec);
list_keys({_Partition, _Within} = Cursor, Limit, Spec) -> fill_page(Cursor, Limit, [], Spec).

fill_page({Size, first}, _Room, Found, #{partitions := Size}) ->
    {ok, Found, done};
fill_page(Cursor, 0, Found, _Spec) ->
    {ok, Found, Cursor};
fill_page({Partition, Within}, Room, Found, #{name := Name, partitions := Size} = Spec) ->
    Target = {{ring, Name, Size}, Partition},
    Deadline = barrel_p2p_time:deadline(?TIMEOUT_MS),
    case barrel_p2p_entity_request:send_to_partition(Target, {list_keys, Within, Room}, Deadline) of
        {ok, {ok, Keys, done}} -> fill_page({Partition + 1, first}, Room - length(Keys), Keys ++ Found, Spec);
        {ok, {ok, Keys, Next}} -> {ok, Keys ++ Found, {Partition, Next}};
        {error, _} = Error -> Error
    end.

%% @doc Returns the times of the keys without a process, with a page for each of these local partitions.
-spec list_wakes(Partitions :: [non_neg_integer()], cursor(), spec()) ->
    barrel_p2p_entity_page:page({key(), barrel_p2p_entity_wake:time()}).
list_wakes(Partitions, first, Spec) ->
    list_wakes(Partitions, Partitions, Spec);
list_wakes(_Partitions, [], _Spec) ->
    {ok, [], done};
list_wakes(_Partitions, [Partition | Later], #{module := Module} = Spec) ->
    Guess = fun({Key, {_History, Bytes}}) ->
        {Key, barrel_p2p_entity_wake:guess(Module, Key, binary_to_term(Bytes))}
    end,
    States = barrel_p2p_entity_partition_client:read_states(Partition, Spec),
    {ok, lists:map(Guess, maps:to_list(States)), Later}.
