%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A counter as the child of a singleton or a partition. It hands its count over.
%%%
%%% `Hook' is called with the step and the id when the child starts and stops, so a test can record, delay or fail it.
-module(test_counter).
-behaviour(gen_server).

-export([start_link/2]).
-export([init/1, handle_call/3, handle_cast/2, terminate/2]).

start_link(Hook, Id) ->
    gen_server:start_link(?MODULE, {Hook, Id}, []).

init({Hook, Id}) ->
    process_flag(trap_exit, true),
    #{fence := Fence} = Taken = barrel_p2p:take_over(),
    case Hook(init, Id) of
        {stop, _} = Stop -> Stop;
        _ -> {ok, #{hook => Hook, id => Id, fence => Fence, count => maps:get(state, Taken, 0)}}
    end.

handle_call(add, _From, #{count := Count} = State) -> {reply, Count + 1, State#{count := Count + 1}};
handle_call({set, Count}, _From, State) -> {reply, ok, State#{count := Count}};
handle_call({run, Fun}, _From, State) -> {reply, Fun(), State};
handle_call({defer, Fun}, From, State) -> _ = spawn(fun() -> gen_server:reply(From, Fun()) end), {noreply, State};
handle_call(pid, _From, State) -> {reply, self(), State};
handle_call(crash, _From, State) -> {stop, {shutdown, crash}, State};
handle_call(Key, _From, State) -> {reply, map_get(Key, State), State}.

handle_cast(_Message, State) -> {noreply, State}.

terminate(_Reason, #{hook := Hook, id := Id, count := Count}) ->
    _ = Hook(terminate, Id),
    barrel_p2p:hand_over(Count).
