%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The requests to the entities that are counters. Their state is only a number, so the two sides
%%% of a netsplit can reach equal states with different updates.
%%%
%%% They are further keys of the entities of {@link shop_lists}. A map with `merge' has none, because no
%%% function can merge two such numbers.
-module(shop_counters).

%% API
-export([all/0, list/1, is_counter/1, increment/1, read/1]).
%% For the entities
-export([apply_request/2]).

-export_type([request/0]).

-type request() :: {increment | read, shop:id()} | read_all.

-define(FIRST_KEY, 50).
-define(LAST_KEY, 53).

-spec all() -> [shop_lists:name()].
all() ->
    lists:flatmap(fun list/1, lists:filter(fun shop:has/1, shop_lists:kinds())).

%% @doc Returns the counters of one kind of lists.
-spec list(shop_lists:kind()) -> [shop_lists:name()].
list(Kind) ->
    IsMerged = Kind =:= map_entities andalso shop:has(merge),
    case shop_lists:is_entity(Kind) andalso not IsMerged of
        true -> [{Kind, Key} || Key <- lists:seq(?FIRST_KEY, ?LAST_KEY)];
        false -> []
    end.

-spec is_counter(shop_lists:name()) -> boolean().
is_counter({_Kind, Key}) ->
    Key >= ?FIRST_KEY andalso Key =< ?LAST_KEY.

-spec increment(shop_lists:name()) -> ok.
increment(Counter) ->
    send(increment, Counter).

-spec read(shop_lists:name()) -> ok.
read(Counter) ->
    send(read, Counter).

send(Action, Counter) ->
    Call = fun(Id) -> shop_lists:call(Counter, {Action, Id}) end,
    {_Id, _Result} = shop_journal:request({Action, Counter}, Call),
    ok.

%% @doc Returns the new count, which is also the reply.
-spec apply_request(request(), non_neg_integer()) -> non_neg_integer().
apply_request({increment, Id}, Count) ->
    shop_journal:record({counted, Id, Count}),
    Count + 1;
apply_request({read, Id}, Count) ->
    shop_journal:record({counted, Id, Count}),
    Count;
apply_request(read_all, Count) ->
    Count.
