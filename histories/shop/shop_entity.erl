%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc An entity that has one of the lists of {@link shop_lists}, or one of the counters of
%%% {@link shop_counters}. Its key is the name of that list or counter.
%%%
%%% A list is a cart, which may also have tea. A request that adds or removes the tea appends its id
%%% too, unless the cart is already as it asks. It then changes nothing, and so causes no save.
-module(shop_entity).
-behaviour(barrel_p2p_entity).

%% Callbacks
-export([init/2, handle_call/3, handle_cast/2]).

-export_type([state/0, cart/0]).

-type state() :: cart() | {count, non_neg_integer()}.
-type cart() :: #{list := shop_lists:name(), ids := [shop:id()], has_tea := boolean(), padding := binary()}.

-spec init(shop_lists:name(), new | {saved, state()}) -> {ok, state()}.
init(Name, new) ->
    case shop_counters:is_counter(Name) of
        true -> {ok, {count, 0}};
        false -> {ok, #{list => Name, ids => [], has_tea => false, padding => shop_lists:padding(Name)}}
    end;
init(List, {saved, #{list := List} = Cart}) ->
    {ok, Cart};
init(_Counter, {saved, {count, _} = State}) ->
    {ok, State}.

-spec handle_call(shop_lists:request() | shop_counters:request(), gen_server:from(), state()) ->
    {reply, term(), state()}.
handle_call(Request, _From, {count, Count}) ->
    NewCount = shop_counters:apply_request(Request, Count),
    {reply, {ok, NewCount}, {count, NewCount}};
handle_call({set_tea, Id, HasTea}, From, #{has_tea := HasTea} = Cart) ->
    shop_journal:record({unchanged, Id}),
    handle_call({read, Id}, From, Cart);
handle_call({set_tea, Id, HasTea}, From, Cart) ->
    handle_call({add, Id, none}, From, Cart#{has_tea := HasTea});
handle_call(Request, _From, #{list := List, ids := Ids} = Cart) ->
    {Reply, NewIds} = shop_lists:apply_request(Request, List, Ids),
    {reply, Reply, Cart#{ids := NewIds}}.

-spec handle_cast(shop_lists:request(), cart()) -> {noreply, cart()}.
handle_cast(Request, #{list := List, ids := Ids} = Cart) ->
    {_Reply, NewIds} = shop_lists:apply_request(Request, List, Ids),
    {noreply, Cart#{ids := NewIds}}.
