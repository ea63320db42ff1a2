%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The load of a node in a soak: calls a function at random intervals.
%%%
%%% Each call has its own process, so calls that hang do not lower the rate. A stop waits for the open
%%% calls, as that of a web server does.
-module(barrel_p2p_soak_load).
-behaviour(gen_server).

%% API
-export([child_spec/1, start_link/1, await_open_calls/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-type load() :: #{call := fun(() -> ok), mean_pause_ms := pos_integer()}.
-type state() :: {load(), Callers :: [pid()]}.

-spec child_spec(load()) -> supervisor:child_spec().
child_spec(Load) ->
    #{id => client, start => {?MODULE, start_link, [Load]}, shutdown => infinity}.

-spec start_link(load()) -> gen_server:start_ret().
start_link(Load) ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, Load, []).

%% @doc Waits for the calls that this node has begun so far.
-spec await_open_calls() -> ok.
await_open_calls() ->
    lists:foreach(fun await_exit/1, gen_server:call(?MODULE, callers, infinity)).

-spec init(load()) -> {ok, state()}.
init(Load) ->
    process_flag(trap_exit, true),
    self() ! call,
    {ok, {Load, []}}.

-spec handle_call(callers, gen_server:from(), state()) -> {reply, [pid()], state()}.
handle_call(callers, _From, {_Load, Callers} = State) ->
    {reply, Callers, State}.

-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(call | {'EXIT', pid(), normal}, state()) -> {noreply, state()}.
handle_info(call, {#{call := Fun, mean_pause_ms := Ms} = Load, Callers}) ->
    _ = erlang:send_after(rand:uniform(2 * Ms), self(), call),
    {noreply, {Load, [spawn_link(Fun) | Callers]}};
handle_info({'EXIT', Caller, normal}, {Load, Callers}) ->
    {noreply, {Load, lists:delete(Caller, Callers)}}.

-spec terminate(term(), state()) -> ok.
terminate(_Reason, {_Load, Callers}) ->
    lists:foreach(fun await_exit/1, Callers).

await_exit(Pid) ->
    Monitor = erlang:monitor(process, Pid),
    receive
        {'DOWN', Monitor, process, Pid, _Reason} -> ok
    end.
