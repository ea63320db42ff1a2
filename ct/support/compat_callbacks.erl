%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc An entity and a job for both versions. The state of the entity is a list of items, as in the
%%% stored samples.
-module(compat_callbacks).
-behaviour(barrel_p2p_entity).

%% API
-export([start_entities/3, start_worker/3]).
%% Callbacks
-export([init/2, handle_call/3, handle_cast/2, run_job/3]).

%% @doc Makes a node run entities of this module.
-spec start_entities(node(), barrel_p2p_entity:name(), barrel_p2p_entity:store()) -> ok.
start_entities(Node, Name, Store) ->
    start_child(Node, barrel_p2p_entity, #{name => Name, module => ?MODULE, store => Store}).

%% @doc Makes a node run the jobs of a queue, by default with {@link run_job/3}.
-spec start_worker(node(), barrel_p2p_reminder:queue(), Options :: map()) -> ok.
start_worker(Node, Queue, Options) ->
    start_child(Node, barrel_p2p_queue, maps:merge(#{queue => Queue, run => {?MODULE, run_job}}, Options)).

start_child(Node, Module, Options) ->
    Child = cluster:call(Node, Module, child_spec, [Options]),
    {ok, _} = cluster:call(Node, supervisor, start_child, [kernel_safe_sup, Child]),
    ok.

-spec init(term(), new | {saved, list()}) -> {ok, list()}.
init(_Key, new) -> {ok, []};
init(_Key, {saved, Items}) -> {ok, Items}.

-spec handle_call(items | {add, term()}, gen_server:from(), list()) -> {reply, term(), list()}.
handle_call(items, _From, Items) ->
    {reply, Items, Items};
handle_call({add, Item}, _From, Items) ->
    {reply, {length(Items) + 1, node()}, [Item | Items]}.

-spec handle_cast({add, term()}, list()) -> {noreply, list()}.
handle_cast({add, Item}, Items) ->
    {noreply, [Item | Items]}.

%% @doc A job succeeds, unless its payload names this node.
-spec run_job(Key :: term(), Payload :: term(), barrel_p2p_queue:info()) -> ok | {error, refused}.
run_job(_Key, {fails_on, Node}, _Info) when Node =:= node() -> {error, refused};
run_job(_Key, _Payload, #{attempt := _, fence := _}) -> ok.
