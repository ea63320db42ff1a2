%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The requests to the persistent map `prices'. The value of a key is the id of its last write.
-module(shop_prices).

%% API
-export([request/0, list/0]).

%% Later writes hide few losses among all keys, and writers and readers meet on the popular ones.
-define(KEYS, 200).
-define(POPULAR_KEYS, 8).

-spec request() -> {shop:id(), term()}.
request() ->
    Key = rand:uniform(shop:pick([?KEYS, ?KEYS, ?POPULAR_KEYS])),
    Options = #{copies => shop:setting(copies)},
    case shop:pick([put, local_put, remove, get]) of
        put ->
            Put = fun(Id) -> barrel_p2p_map:put(prices, Key, Id, Options) end,
            shop_journal:request({put, Key}, Put);
        local_put ->
            Put = fun(Id) -> barrel_p2p_map:put(prices, Key, Id) end,
            shop_journal:request({local_put, Key}, Put);
        remove ->
            Remove = fun(_Id) -> barrel_p2p_map:remove(prices, Key, Options) end,
            shop_journal:request({remove, Key}, Remove);
        get ->
            Popular = rand:uniform(?POPULAR_KEYS),
            shop_journal:request({get, Popular}, fun(_Id) -> read(Popular) end)
    end.

read(Key) ->
    case barrel_p2p_map:get(prices, Key) of
        not_found -> {ok, removed};
        Result -> Result
    end.

-spec list() -> [{Key :: pos_integer(), shop:id()}].
list() ->
    lists:sort(barrel_p2p_map:select(prices, [{'_', [], ['$_']}])).
