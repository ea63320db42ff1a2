%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The requests to the map `prices'. The value of a key is the id of its last write.
-module(shop_prices).

%% API
-export([request/0, write/2, stocked_keys/0, list/0]).

%% Later writes hide few losses among all keys, and writers and readers meet on the popular ones.
-define(KEYS, 200).
-define(POPULAR_KEYS, 8).
-define(STOCKED_KEYS, 32).

-spec request() -> {shop:id(), term()}.
request() ->
    Key = rand:uniform(shop:pick([?KEYS, ?KEYS, ?POPULAR_KEYS])),
    case shop:pick([put, local_put, remove, get]) of
        get ->
            Popular = rand:uniform(?POPULAR_KEYS),
            shop_journal:request({get, Popular}, fun(_Id) -> read(Popular) end);
        Action ->
            write(Action, Key)
    end.

-spec write(put | local_put | remove, Key :: pos_integer()) -> {shop:id(), term()}.
write(Action, Key) ->
    Options =
        case shop:has(no_persist) of
            true -> #{};
            false -> #{copies => shop:setting(copies)}
        end,
    Write =
        case Action of
            put -> fun(Id) -> barrel_p2p_map:put(prices, Key, Id, Options) end;
            local_put -> fun(Id) -> barrel_p2p_map:put(prices, Key, Id) end;
            remove -> fun(_Id) -> barrel_p2p_map:remove(prices, Key, Options) end
        end,
    shop_journal:request({Action, Key}, Write).

%% @doc Returns the keys of the steps `stock' and `clear', if the shop has the map.
-spec stocked_keys() -> [pos_integer()].
stocked_keys() ->
    case shop:has(map) of
        true -> lists:seq(1, ?STOCKED_KEYS);
        false -> []
    end.

read(Key) ->
    case barrel_p2p_map:get(prices, Key) of
        not_found -> {ok, removed};
        Result -> Result
    end.

-spec list() -> [{Key :: pos_integer(), shop:id()}].
list() ->
    lists:sort(barrel_p2p_map:select(prices, [{'_', [], ['$_']}])).
