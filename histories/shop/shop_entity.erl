%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc An entity that has one of the lists of {@link shop_lists}. Its key is the name of that list.
-module(shop_entity).
-behaviour(barrel_p2p_entity).

%% Callbacks
-export([init/2, handle_call/3, handle_cast/2]).

-export_type([state/0]).

-type state() :: {shop_lists:name(), [shop:id()], Padding :: binary()}.

-spec init(shop_lists:name(), new | {saved, state()}) -> {ok, state()}.
init(List, new) -> {ok, {List, [], shop_lists:padding(List)}};
init(List, {saved, {List, _Ids, _Padding} = State}) -> {ok, State}.

-spec handle_call(shop_lists:request(), gen_server:from(), state()) -> {reply, term(), state()}.
handle_call(Request, _From, {List, Ids, Padding}) ->
    {Reply, NewIds} = shop_lists:apply_request(Request, List, Ids),
    {reply, Reply, {List, NewIds, Padding}}.

-spec handle_cast(shop_lists:request(), state()) -> {noreply, state()}.
handle_cast(Request, {List, Ids, Padding}) ->
    {_Reply, NewIds} = shop_lists:apply_request(Request, List, Ids),
    {noreply, {List, NewIds, Padding}}.
