%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A counter with a state of any size, as an entity, a `gen_server' or a machine of `ra'.
-module(barrel_p2p_bench_server).

%% Callbacks
-export([init/1, init/2, handle_call/3, apply/3]).

-type state() :: {Count :: non_neg_integer(), Filler :: binary()}.

-spec init([] | map()) -> {ok, state()} | #{}.
init([]) -> {ok, {0, <<>>}};
init(#{} = _ConfigOfRa) -> #{}.

-spec init(Key :: term(), new | {saved, state()}) -> {ok, state()}.
init(_Key, new) -> init([]);
init(_Key, {saved, State}) -> {ok, State}.

-spec handle_call({echo, term()} | {fill, binary()} | add, gen_server:from(), state()) -> {reply, term(), state()}.
handle_call({echo, Term}, _From, State) -> {reply, Term, State};
handle_call({fill, Filler}, _From, _State) -> {reply, 0, {0, Filler}};
handle_call(add, _From, {Count, Filler}) -> {reply, Count + 1, {Count + 1, Filler}}.

-spec apply(Meta :: map(), {put, Key, state()}, #{Key => state()}) -> {#{Key => state()}, non_neg_integer()}.
apply(_Meta, {put, Key, {Count, _Filler} = State}, States) ->
    {States#{Key => State}, Count}.
