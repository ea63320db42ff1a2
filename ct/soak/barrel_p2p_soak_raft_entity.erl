%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc An entity of the Raft soak: a list to which clients append numbers.
-module(barrel_p2p_soak_raft_entity).
-behaviour(barrel_p2p_entity).

%% API
-export([child_spec/1, keys/0, append/2, read/1]).
%% barrel_p2p_entity
-export([init/2, handle_call/3]).

-export_type([key/0]).

-type key() :: pos_integer().
-type state() :: {NewestFirst :: [pos_integer()], Padding :: binary()}.

-define(NAME, numbers).
-define(KEYS, 32).
%% The timeout that the manual uses.
-define(CALL_MS, 15000).
%% With 25 saves a second, the log grows by 4 MiB in about half a minute, which causes a snapshot.
-define(PADDING_BYTES, 5000).

-spec child_spec(barrel_p2p_entity:store()) -> supervisor:child_spec().
child_spec(Store) ->
    barrel_p2p_entity:child_spec(#{name => ?NAME, module => ?MODULE, store => Store}).

-spec keys() -> [key()].
keys() ->
    lists:seq(1, ?KEYS).

-spec append(key(), pos_integer()) -> {ok, Position :: pos_integer()} | {failed, term()}.
append(Key, Number) ->
    call(Key, {append, Number}).

-spec read(key()) -> {ok, OldestFirst :: [pos_integer()]} | {failed, term()}.
read(Key) ->
    call(Key, read).

call(Key, Request) ->
    try
        {ok, barrel_p2p_entity:call(?NAME, Key, Request, ?CALL_MS)}
    catch
        exit:{Reason, _Location} -> {failed, Reason}
    end.

-spec init(key(), new | {saved, state()}) -> {ok, state()}.
init(_Key, new) -> {ok, {[], rand:bytes(?PADDING_BYTES)}};
init(_Key, {saved, State}) -> {ok, State}.

-spec handle_call({append, pos_integer()} | read, gen_server:from(), state()) ->
    {reply, pos_integer() | [pos_integer()], state()}.
handle_call({append, Number}, _From, {Numbers, Padding}) ->
    {reply, length(Numbers) + 1, {[Number | Numbers], Padding}};
handle_call(read, _From, {Numbers, _Padding} = State) ->
    {reply, lists:reverse(Numbers), State}.
