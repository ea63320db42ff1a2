%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The client of the Raft soak: appends unique numbers to random entities, and repeats no call.
%%%
%%% Each call has its own process, so calls that hang do not lower the rate. A stop waits for the open
%%% calls, as that of a web server does.
-module(barrel_p2p_soak_raft_client).
-behaviour(gen_server).

%% API
-export([start_link/0, await_open_calls/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-define(MEAN_PAUSE_MS, 200).

-type callers() :: [pid()].

-spec start_link() -> gen_server:start_ret().
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Waits for the calls that this node has begun so far.
-spec await_open_calls() -> ok.
await_open_calls() ->
    lists:foreach(fun await_exit/1, gen_server:call(?MODULE, callers, infinity)).

-spec init([]) -> {ok, callers()}.
init([]) ->
    process_flag(trap_exit, true),
    self() ! append,
    {ok, []}.

-spec handle_call(callers, gen_server:from(), callers()) -> {reply, callers(), callers()}.
handle_call(callers, _From, Callers) ->
    {reply, Callers, Callers}.

-spec handle_cast(term(), callers()) -> {noreply, callers()}.
handle_cast(_Message, Callers) ->
    {noreply, Callers}.

-spec handle_info(append | {'EXIT', pid(), normal}, callers()) -> {noreply, callers()}.
handle_info(append, Callers) ->
    _ = erlang:send_after(rand:uniform(2 * ?MEAN_PAUSE_MS), self(), append),
    {noreply, [spawn_link(fun append/0) | Callers]};
handle_info({'EXIT', Caller, normal}, Callers) ->
    {noreply, lists:delete(Caller, Callers)}.

-spec terminate(term(), callers()) -> ok.
terminate(_Reason, Callers) ->
    lists:foreach(fun await_exit/1, Callers).

append() ->
    Keys = barrel_p2p_soak_raft_entity:keys(),
    Key = lists:nth(rand:uniform(length(Keys)), Keys),
    Number = binary:decode_unsigned(crypto:strong_rand_bytes(7)) + 1,
    ok = barrel_p2p_soak_records:write({appending, Key, Number}),
    %% the judge ignores this, which tells a late detection from a late answer in the journal
    ok = barrel_p2p_soak_records:write({members, barrel_p2p:members()}),
    Answer = barrel_p2p_soak_raft_entity:append(Key, Number),
    ok = barrel_p2p_soak_records:write({appended, Key, Number, Answer}).

await_exit(Pid) ->
    Monitor = erlang:monitor(process, Pid),
    receive
        {'DOWN', Monitor, process, Pid, _Reason} -> ok
    end.
