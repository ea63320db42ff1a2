%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that sends the saves and deletions of this node to a Raft group in batches
%%% (group commit). Each write stays a command of its own, with its own reply.
%%%
%%% <pre>
%%% idle --- a write ---> sending --- has ended, with many callers ---> gathering
%%%   ^                    |    ^                                           |
%%%   +-- nothing waits ---+    +-- as many wait again, or a delay is over -+
%%% </pre>
%%%
%%% While there are few callers, each write goes at once. Otherwise it joins the next batch. That also goes
%%% when it is full, or when the last one is overdue, so several can be on their way.
-module(barrel_p2p_raft_writer).
-behaviour(gen_server).

%% API
-export([start_link/1, write/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type command() :: barrel_p2p_raft_machine:command().

-record(state, {
    name :: barrel_p2p_raft:name(),
    phase = idle :: idle | sending | {gathering, Expected :: pos_integer()},
    %% the size of each batch on its way, by its process
    sent = #{} :: #{pid() => pos_integer()},
    %% unless idle: the process of the last batch, and the timer at which the next one is due
    sender :: pid() | undefined,
    timer :: reference() | undefined,
    %% the next batch, newest first
    waiters = [] :: [{gen_server:from(), command()}],
    count = 0 :: non_neg_integer(),
    bytes = 0 :: non_neg_integer()
}).

%% A batch ends with the write that reaches this size. The overhead of each also limits their number.
-define(BATCH_BYTES, (256 bsl 10)).
-define(WRITE_BYTES, 256).
%% The longest wait for the writes of other keys, as on a slow disk or a long line.
-define(OVERDUE_MS, 20).
%% Like `commit_siblings' and `commit_delay' of PostgreSQL. Fewer callers would only take turns.
%% Without the delay, more would form two halves that do so, and need twice the syncs.
-define(SIBLINGS, 5).
-define(DELAY_MS, 1).

%% @doc Runs in the supervisor of the group.
-spec start_link(barrel_p2p_raft:name()) -> gen_server:start_ret().
start_link(Name) ->
    gen_server:start_link(?MODULE, Name, []).

%% @doc Returns the reply of the machine. After another error than `conflict' the command may have
%% taken effect. Runs in the caller.
-spec write(barrel_p2p_raft:name(), command()) -> ok | {error, conflict | barrel_p2p_raft:reason()}.
write(Name, Command) ->
    barrel_p2p_raft_local:call(Name, writer, {write, Command}).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(barrel_p2p_raft:name()) -> {ok, #state{}}.
init(Name) ->
    ok = barrel_p2p_raft_local:put(Name, writer, self()),
    {ok, #state{name = Name}}.

-spec handle_call(term(), gen_server:from(), #state{}) ->
    {noreply, #state{}} | {reply, {error, unknown_call}, #state{}}.
handle_call({write, Command}, From, #state{waiters = Waiters, count = Count, bytes = Before} = State) ->
    Bytes = Before + ?WRITE_BYTES + barrel_p2p_raft_machine:measure(Command),
    Next = State#state{waiters = [{From, Command} | Waiters], count = Count + 1, bytes = Bytes},
    {noreply, handle_write(Next)};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({Event, Sender}, State) when Event =:= ended; Event =:= due ->
    case State#state.sender of
        Sender -> {noreply, handle_event(Event, State)};
        _LaterOrNone -> {noreply, State#state{sent = maps:remove(Sender, State#state.sent)}}
    end;
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Batches
%%%===================================================================

handle_write(State) ->
    case {count_callers(State) < ?SIBLINGS, is_due(State)} of
        {true, _} -> start_batch(State);
        {false, true} -> advance(State);
        {false, false} -> State
    end.

%% The callers of a batch that has ended are expected to write again.
handle_event(Event, #state{sender = Sender} = State) ->
    case {Event, count_callers(State)} of
        {ended, Callers} when Callers >= ?SIBLINGS ->
            ok = cancel_timer(State),
            Timer = erlang:send_after(?DELAY_MS, self(), {due, Sender}),
            State#state{phase = {gathering, Callers}, timer = Timer};
        _FewOrDue ->
            advance(State)
    end.

count_callers(#state{phase = {gathering, Expected}}) -> Expected;
count_callers(#state{sent = Sent, count = Count}) -> Count + lists:sum(maps:values(Sent)).

is_due(#state{phase = {gathering, Count}, count = Count}) -> true;
is_due(#state{bytes = Bytes}) -> Bytes >= ?BATCH_BYTES.

%% Forgets the earlier batches, which may take seconds.
advance(State) ->
    start_batch(State#state{sent = #{}}).

start_batch(#state{name = Name, waiters = []} = State) ->
    ok = cancel_timer(State),
    #state{name = Name};
start_batch(#state{name = Name, sent = Sent, waiters = Waiters, count = Count} = State) ->
    ok = cancel_timer(State),
    Writer = self(),
    Sender = barrel_p2p_spawn:linked(fun() -> send_batch(Writer, Name, lists:reverse(Waiters)) end),
    Timer = erlang:send_after(?OVERDUE_MS, Writer, {due, Sender}),
    #state{name = Name, phase = sending, sent = Sent#{Sender => Count}, sender = Sender, timer = Timer}.

cancel_timer(#state{phase = idle}) -> ok;
cancel_timer(#state{timer = Timer}) -> erlang:cancel_timer(Timer, [{info, false}]).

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
