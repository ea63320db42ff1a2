%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The requests to the persistent map `prices'. The value of a key is the id of its last write.
-module(shop_prices).

%% API
-export([request/0, list/0]).

%% Enough that later writes hide few losses, and few enough that writers meet.
-define(KEYS, 200).

-spec request() -> {shop:id(), term()}.
request() ->
    Key = rand:uniform(?KEYS),
    Options = #{copies => shop:setting(copies)},
    case shop:pick([put, put, remove]) of
        put ->
            Put = fun(Id) -> barrel_p2p_map:put(prices, Key, Id, Options) end,
            shop_journal:request({put, Key}, Put);
        remove ->
            Remove = fun(_Id) -> barrel_p2p_map:remove(prices, Key, Options) end,
            shop_journal:request({remove, Key}, Remove)
    end.

-spec list() -> [{Key :: pos_integer(), shop:id()}].
list() ->
    lists:sort(barrel_p2p_map:select(prices, [{'_', [], ['$_']}])).
