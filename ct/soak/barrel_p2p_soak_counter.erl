%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The child of the soak's singleton and of each partition: a counter that is slow to start, to answer and to stop.
%%%
%%% One start in ten fails. The counter of partition 0 is not healthy: it also exits instead of answering.
-module(barrel_p2p_soak_counter).
-behaviour(gen_server).

%% API
-export([start_link/1, is_healthy/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-define(START_STOP_MS, 1000).
-define(ANSWER_MS, 100).

-spec start_link(barrel_p2p_soak_records:counter()) -> {ok, pid()} | {error, term()}.
start_link(Counter) ->
    gen_server:start_link(?MODULE, Counter, []).

-spec is_healthy(barrel_p2p_soak_records:counter()) -> boolean().
is_healthy(Counter) ->
    Counter =/= 0.

init(Counter) ->
    _ = process_flag(trap_exit, true),
    ok = barrel_p2p_soak_records:write({starting, Counter, self()}),
    Count = maps:get(state, barrel_p2p:take_over(), 0),
    timer:sleep(rand:uniform(?START_STOP_MS)),
    case rand:uniform(10) of
        1 ->
            ok = barrel_p2p_soak_records:write({stopped, Counter, self()}),
            {stop, {shutdown, failed_start}};
        _ ->
            ok = barrel_p2p_soak_records:write({started, Counter, self()}),
            {ok, {Counter, Count}}
    end.

%% The answer comes later, as from a database, so a stop that does not wait for admitted calls loses it.
handle_call(add, From, State) ->
    _ = erlang:send_after(rand:uniform(?ANSWER_MS), self(), {add, From}),
    {noreply, State};
handle_call(read, _From, {_, Count} = State) ->
    {reply, {ok, Count, self()}, State}.

handle_cast(_Message, State) ->
    {noreply, State}.

handle_info({add, From}, {Counter, Count} = State) ->
    case is_healthy(Counter) orelse rand:uniform(30) > 1 of
        true ->
            ok = gen_server:reply(From, {ok, Count + 1}),
            {noreply, {Counter, Count + 1}};
        false ->
            {stop, {shutdown, crashed}, State}
    end.

terminate(_Reason, {Counter, Count}) ->
    timer:sleep(rand:uniform(?START_STOP_MS)),
    ok = barrel_p2p:hand_over(Count),
    barrel_p2p_soak_records:write({stopped, Counter, self()}).
