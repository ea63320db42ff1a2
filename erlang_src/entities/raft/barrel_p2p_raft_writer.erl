%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that sends the saves and deletions of this node to a Raft group in batches
%%% (group commit). Each write stays a command of its own, with its own reply.
%%%
%%% A write goes at once if no batch is on its way. Otherwise it joins the next one, which goes when the
%%% last one has its replies or is overdue, or when it is full. So several batches can be on their way.
-module(barrel_p2p_raft_writer).
-behaviour(gen_server).

%% API
-export([start_link/1, write/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type command() :: barrel_p2p_raft_machine:command().

-record(state, {
    name :: barrel_p2p_raft:name(),
    %% the process of the last batch, until that has ended or is overdue
    awaited = none :: {pid(), Timer :: reference()} | none,
    %% the next batch, newest first; empty unless a batch is awaited
    waiters = [] :: [{gen_server:from(), command()}],
    bytes = 0 :: non_neg_integer()
}).

%% A batch ends with the write that reaches this size. The overhead of each also limits their number.
-define(BATCH_BYTES, (256 bsl 10)).
-define(WRITE_BYTES, 256).
%% The longest wait for the writes of other keys, as on a slow disk or a long line.
-define(OVERDUE_MS, 20).

%% @doc Runs in the supervisor of the group.
-spec start_link(barrel_p2p_raft:name()) -> gen_server:start_ret().
start_link(Name) ->
    gen_server:start_link(?MODULE, Name, []).

%% @doc Returns the reply of the machine. After another error than `conflict' the command may have
%% taken effect. Runs in the caller.
-spec write(barrel_p2p_raft:name(), command()) -> ok | {error, conflict | barrel_p2p_raft:reason()}.
write(Name, Command) ->
    try
        gen_server:call(barrel_p2p_raft_local:get(Name, writer), {write, Command}, infinity)
    catch
        exit:_ -> {error, {not_started, Name}}
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(barrel_p2p_raft:name()) -> {ok, #state{}}.
init(Name) ->
    ok = barrel_p2p_raft_local:put(Name, writer, self()),
    {ok, #state{name = Name}}.

-spec handle_call(term(), gen_server:from(), #state{}) ->
    {noreply, #state{}} | {reply, {error, unknown_call}, #state{}}.
handle_call({write, Command}, From, #state{waiters = Waiters, bytes = Before} = State) ->
    Bytes = Before + ?WRITE_BYTES + barrel_p2p_raft_machine:measure(Command),
    Next = State#state{waiters = [{From, Command} | Waiters], bytes = Bytes},
    case State#state.awaited =:= none orelse Bytes >= ?BATCH_BYTES of
        true -> {noreply, start_batch(Next)};
        false -> {noreply, Next}
    end;
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({Event, Sender}, State) when Event =:= ended; Event =:= overdue ->
    case State#state.awaited of
        {Sender, _Timer} -> {noreply, start_batch(State)};
        _LaterOrNone -> {noreply, State}
    end;
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Batches
%%%===================================================================

start_batch(#state{awaited = {_Sender, Timer}} = State) ->
    _ = erlang:cancel_timer(Timer),
    start_batch(State#state{awaited = none});
start_batch(#state{waiters = []} = State) ->
    State;
start_batch(#state{name = Name, waiters = Waiters} = State) ->
    Writer = self(),
    Sender = barrel_p2p_spawn:linked(fun() -> send_batch(Writer, Name, lists:reverse(Waiters)) end),
    Timer = erlang:send_after(?OVERDUE_MS, Writer, {overdue, Sender}),
    State#state{awaited = {Sender, Timer}, waiters = [], bytes = 0}.

send_batch(Writer, Name, Batch) ->
    {Callers, Commands} = lists:unzip(Batch),
    Replies =
        case barrel_p2p_raft_client:request(Name, {write, Commands}) of
            {ok, OfMachine} -> OfMachine;
            {error, _} = Error -> [Error || _ <- Commands]
        end,
    %% This precedes the next write of a caller, which therefore never waits for its own batch.
    Writer ! {ended, self()},
    lists:foreach(fun({From, Reply}) -> gen_server:reply(From, Reply) end, lists:zip(Callers, Replies)).
