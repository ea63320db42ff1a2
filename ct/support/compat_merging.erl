%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The entity of {@link compat_callbacks} with the callback `merge/3', which keeps
%%% the items of both sides.
-module(compat_merging).
-behaviour(barrel_p2p_entity).

%% API
-export([start_entities/3]).
%% Callbacks
-export([init/2, handle_call/3, merge/3]).

%% @doc Makes a node run entities of this module.
-spec start_entities(node(), barrel_p2p_entity:name(), barrel_p2p_entity:store()) -> ok.
start_entities(Node, Name, Store) ->
    Options = #{name => Name, module => ?MODULE, store => Store},
    Child = cluster:call(Node, barrel_p2p_entity, child_spec, [Options]),
    {ok, _} = cluster:call(Node, supervisor, start_child, [kernel_safe_sup, Child]),
    ok.

-spec init(term(), new | {saved, list()}) -> {ok, list()}.
init(Key, Stored) ->
    compat_callbacks:init(Key, Stored).

-spec handle_call(items | {add, term()}, gen_server:from(), list()) -> {reply, term(), list()}.
handle_call(Request, From, Items) ->
    compat_callbacks:handle_call(Request, From, Items).

-spec merge(Key :: term(), list(), list()) -> list().
merge(_Key, Items, Others) ->
    lists:usort(Items ++ Others).
