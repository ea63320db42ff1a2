%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A child of {@link compat_workload}. It hands over its count together with a padding, and does
%%% not start if the padding has changed on the way.
-module(compat_counter).
-behaviour(gen_server).

%% API
-export([start_link/2]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2, terminate/2]).

-type id() :: singleton | non_neg_integer().
-type state() :: #{id := id(), count := non_neg_integer(), padding := binary()}.

-spec start_link(PaddingBytes :: pos_integer(), id()) -> gen_server:start_ret().
start_link(Bytes, Id) ->
    gen_server:start_link(?MODULE, {Bytes, Id}, []).

-spec init({pos_integer(), id()}) -> {ok, state()}.
init({Bytes, Id}) ->
    _ = process_flag(trap_exit, true),
    ok = compat_records:write({starting, Id, self()}),
    Padding = <<<<Index:1024>> || Index <- lists:seq(1, Bytes div 128)>>,
    Empty = #{id => Id, count => 0, padding => Padding},
    #{id := Id, padding := Padding} = State = maps:get(state, barrel_p2p:take_over(), Empty),
    {ok, State}.

-spec handle_call(add, gen_server:from(), state()) -> {reply, {pos_integer(), node()}, state()}.
handle_call(add, _From, #{count := Count} = State) ->
    {reply, {Count + 1, node()}, State#{count := Count + 1}}.

-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast(_Message, State) ->
    {noreply, State}.

-spec terminate(term(), state()) -> ok.
terminate(_Reason, #{id := Id} = State) ->
    ok = barrel_p2p:hand_over(State),
    compat_records:write({stopped, Id, self()}).
