%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that sends the reads of this node to a Raft group, one batch at a time. A read joins
%%% only a batch that has not been sent, so it sees each write that ended before it began.
-module(barrel_p2p_raft_reader).
-behaviour(gen_server).

%% API
-export([start_link/1, read/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-record(waiter, {
    from :: gen_server:from(),
    read :: barrel_p2p_raft_query:read(),
    deadline :: barrel_p2p_time:deadline()
}).

-record(state, {
    name :: barrel_p2p_raft:name(),
    waiters = queue:new() :: queue:queue(#waiter{}),
    %% why the last batch has failed, for the callers that have waited behind it
    reason = timeout :: barrel_p2p_raft:reason()
}).

%% Limits the keys of a batch, and with the overhead of each also their number.
-define(BATCH_BYTES, (256 bsl 10)).
-define(READ_BYTES, 256).

%% @doc Runs in the supervisor of the group.
-spec start_link(barrel_p2p_raft:name()) -> gen_server:start_ret().
start_link(Name) ->
    gen_server:start_link(?MODULE, Name, []).

%% @doc Waits as long as a command does. Runs in the caller.
-spec read(barrel_p2p_raft:name(), barrel_p2p_raft_query:read()) ->
    barrel_p2p_raft_query:answer() | {error, barrel_p2p_raft:reason()}.
read(Name, Read) ->
    Deadline = barrel_p2p_raft_client:deadline(),
    barrel_p2p_raft_local:call(Name, reader, {read, Read, Deadline}).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(barrel_p2p_raft:name()) -> {ok, #state{}}.
init(Name) ->
    ok = barrel_p2p_raft_local:put(Name, reader, self()),
    {ok, #state{name = Name}}.

-spec handle_call(term(), gen_server:from(), #state{}) ->
    {noreply, #state{}} | {reply, {error, unknown_call}, #state{}}.
handle_call({read, Read, Deadline}, From, #state{waiters = Waiters} = State) ->
    Next = State#state{waiters = queue:in(#waiter{from = From, read = Read, deadline = Deadline}, Waiters)},
    case queue:is_empty(Waiters) of
        true -> {noreply, schedule_batch(Next)};
        false -> {noreply, Next}
    end;
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(send_batch, State) ->
    {Batch, Rest} = take_batch(?BATCH_BYTES, [], State),
    {noreply, schedule_batch(send_batch(Batch, Rest))};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Batches
%%%===================================================================

%% The reads in the mailbox come first, and join the batch. So do those of processes that are about to run.
schedule_batch(#state{waiters = Waiters} = State) ->
    case queue:is_empty(Waiters) of
        true ->
            State;
        false ->
            true = erlang:yield(),
            self() ! send_batch,
            State
    end.

take_batch(Room, Batch, #state{waiters = Waiters} = State) ->
    case queue:out(Waiters) of
        {{value, Waiter}, Rest} when Room > 0 -> add_waiter(Waiter, Room, Batch, State#state{waiters = Rest});
        _ -> {lists:reverse(Batch), State}
    end.

add_waiter(#waiter{from = From, read = {_, _, Key}, deadline = Deadline} = Waiter, Room, Batch, State) ->
    case barrel_p2p_time:time_left(Deadline) of
        0 ->
            ok = gen_server:reply(From, {error, State#state.reason}),
            take_batch(Room, Batch, State);
        _ ->
            take_batch(Room - ?READ_BYTES - byte_size(Key), [Waiter | Batch], State)
    end.

send_batch([], State) ->
    State;
send_batch([#waiter{deadline = Earliest} | _] = Batch, #state{name = Name} = State) ->
    Reads = [Read || #waiter{read = Read} <- Batch],
    Result = barrel_p2p_raft_client:request(Name, {read, Reads}, Earliest),
    case {Result, barrel_p2p_time:time_left(Earliest)} of
        {{ok, Answers}, _} -> reply(Batch, Answers, State#state{reason = timeout});
        {{error, timeout}, 0} -> reply(Batch, [], State);
        {{error, Reason}, 0} -> reply(Batch, [], State#state{reason = Reason});
        {{error, Reason}, _} -> reply(Batch, [Result || _ <- Batch], State#state{reason = Reason})
    end.

%% The reads without an answer begin the next batch.
reply([#waiter{from = From} | Batch], [Answer | Answers], State) ->
    ok = gen_server:reply(From, Answer),
    reply(Batch, Answers, State);
reply(Unanswered, [], #state{waiters = Waiters} = State) ->
    State#state{waiters = lists:foldr(fun queue:in_r/2, Waiters, Unanswered)}.
