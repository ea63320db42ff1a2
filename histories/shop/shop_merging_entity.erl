%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A {@link shop_entity} that keeps the ids of both sides of a conflict.
-module(shop_merging_entity).
-behaviour(barrel_p2p_entity).

%% Callbacks
-export([init/2, handle_call/3, handle_cast/2, merge/3]).

-type state() :: shop_entity:cart().

-spec init(shop_lists:name(), new | {saved, state()}) -> {ok, shop_entity:state()}.
init(List, Given) ->
    shop_entity:init(List, Given).

-spec handle_call(shop_lists:request(), gen_server:from(), state()) -> {reply, term(), shop_entity:state()}.
handle_call(Request, From, State) ->
    shop_entity:handle_call(Request, From, State).

-spec handle_cast(shop_lists:request(), state()) -> {noreply, state()}.
handle_cast(Request, State) ->
    shop_entity:handle_cast(Request, State).

-spec merge(shop_lists:name(), state(), state()) -> state().
merge(List, #{list := List, ids := Ids, has_tea := HasTea} = Cart, #{list := List, ids := Others} = Other) ->
    Cart#{ids := (Others -- Ids) ++ Ids, has_tea := HasTea orelse map_get(has_tea, Other)}.
