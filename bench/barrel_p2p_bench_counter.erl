%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A counter that runs as an entity or as a plain `gen_server'. Its state needs no heap.
-module(barrel_p2p_bench_counter).

%% Callbacks
-export([init/1, init/2, handle_call/3]).

-type count() :: non_neg_integer().

-define(HOUR_MS, 3600000).

-spec init([]) -> {ok, count()}.
init([]) -> {ok, 0}.

-spec init(Key :: term(), new | {saved, count()}) -> {ok, count()}.
init(_Key, new) -> {ok, 0};
init(_Key, {saved, Count}) -> {ok, Count}.

%% A process with a timeout does not hibernate.
-spec handle_call(read | add | add_and_stay_awake, gen_server:from(), count()) ->
    {reply, count(), count()} | {reply, count(), count(), timeout()}.
handle_call(read, _From, Count) -> {reply, Count, Count};
handle_call(add, _From, Count) -> {reply, Count + 1, Count + 1};
handle_call(add_and_stay_awake, _From, Count) -> {reply, Count + 1, Count + 1, ?HOUR_MS}.
