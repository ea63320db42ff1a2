%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The singleton of {@link departure_app}. It counts its calls, and hands the count over.
-module(departure_tickets).
-behaviour(gen_server).

%% gen_server
-export([init/1, handle_call/3, handle_cast/2, terminate/2]).

init([]) ->
    _ = process_flag(trap_exit, true),
    {ok, maps:get(state, barrel_p2p:take_over(), 0)}.

handle_call(next, _From, Last) ->
    {reply, {Last + 1, node()}, Last + 1}.

handle_cast(_Message, Last) ->
    {noreply, Last}.

terminate(_Reason, Last) ->
    barrel_p2p:hand_over(Last).
