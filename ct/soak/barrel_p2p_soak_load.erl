%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The load of a node in a soak: calls a function about five times a second.
%%%
%%% Each call has its own process, so calls that hang do not lower the rate. A stop waits for the open
%%% calls, as that of a web server does.
-module(barrel_p2p_soak_load).
-behaviour(gen_server).

%% API
-export([child_spec/1, start_link/1, await_open_calls/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-define(MEAN_PAUSE_MS, 200).

-type call() :: fun(() -> ok).
-type state() :: {call(), Callers :: [pid()]}.

-spec child_spec(call()) -> supervisor:child_spec().
child_spec(Call) ->
    #{id => client, start => {?MODULE, start_link, [Call]}, shutdown => infinity}.

-spec start_link(call()) -> gen_server:start_ret().
start_link(Call) ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, Call, []).

%% @doc Waits for the calls that this node has begun so far.
-spec await_open_calls() -> ok.
await_open_calls() ->
    lists:foreach(fun await_exit/1, gen_server:call(?MODULE, callers, infinity)).

-spec init(call()) -> {ok, state()}.
init(Call) ->
    process_flag(trap_exit, true),
    self() ! call,
    {ok, {Call, []}}.

-spec handle_call(callers, gen_server:from(), state()) -> {reply, [pid()], state()}.
handle_call(callers, _From, {_Call, Callers} = State) ->
    {reply, Callers, State}.

-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(call | {'EXIT', pid(), normal}, state()) -> {noreply, state()}.
handle_info(call, {Call, Callers}) ->
    _ = erlang:send_after(rand:uniform(2 * ?MEAN_PAUSE_MS), self(), call),
    {noreply, {Call, [spawn_link(Call) | Callers]}};
handle_info({'EXIT', Caller, normal}, {Call, Callers}) ->
    {noreply, {Call, lists:delete(Caller, Callers)}}.

-spec terminate(term(), state()) -> ok.
terminate(_Reason, {_Call, Callers}) ->
    lists:foreach(fun await_exit/1, Callers).

await_exit(Pid) ->
    Monitor = erlang:monitor(process, Pid),
    receive
        {'DOWN', Monitor, process, Pid, _Reason} -> ok
    end.
