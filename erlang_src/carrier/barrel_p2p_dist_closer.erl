%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Closes the peer's end of a channel that has ended while it was not awake.
%%%
%%% Such a channel has no stream whose end the peer could see, and `disconnect_node/1' kills its
%%% processes at any point. So each sleep has a *closer*, which outlives them. It writes the words of the
%%% sleep, and owns each new stream until the backlog is on it. {@link barrel_p2p_dist_closer_machine}
%%% makes its decisions.
%%%
%%% After the exit it tries for as long as the same start of the peer is a reachable member. An
%%% unreachable peer checks all its channels when it returns.
%%%
%%% The listeners of this module ({@link barrel_p2p_listeners}) get the cast `{announce, Closer, Node, Ticket}'
%%% if the peer must learn of the end through other members.
-module(barrel_p2p_dist_closer).

%% API
-export([create_table/0, find/1, await_backlog/1, await_backlogs/1]).
%% For the output process
-export([start/3, perform/2, offer/4, accept/3, report_exit/2, stop/1]).
%% Process entry points
-export([init/3, await_message/1]).

%% {Node, Closer, Peer} for the latest closer of each peer. `barrel_p2p_dist_sup' owns the table.
-define(TABLE, ?MODULE).
%% A closer that has not reached its peer in this time is overdue. A peer that has died is usually no
%% member by then, so that its many lost channels are not announced.
-define(OVERDUE_MS, 5000).
%% The pause between two attempts doubles within these limits.
-define(MIN_PAUSE_MS, 100).
-define(MAX_PAUSE_MS, 10000).

-record(state, {
    output :: pid(),
    sleeper :: barrel_p2p_dist_wake:sleeper(),
    machine :: barrel_p2p_dist_closer_machine:machine(),
    %% what the output process has said about its exit
    exit = unannounced :: unannounced | failed | peer_gone | stopped,
    attempt = none :: none | {dialling, pid()} | {offered, barrel_p2p_nif:stream()},
    pause_ms = ?MIN_PAUSE_MS :: pos_integer()
}).

%%%===================================================================
%%% API
%%%===================================================================

-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public]),
    ok.

%% @doc Returns the closer that takes the wakes of a node, and the start of that node.
-spec find(node()) -> {ok, pid(), barrel_p2p_nif:peer()} | error.
find(Node) ->
    case barrel_p2p_ets:lookup(?TABLE, Node) of
        [{Node, Closer, Peer}] ->
            case is_process_alive(Closer) of
                true -> {ok, Closer, Peer};
                false -> error
            end;
        [] ->
            error
    end.

%% @doc Waits until the former channel to a node has sent its backlog, or is overdue. The handshake of
%% a new channel ends the former one at the peer.
-spec await_backlog(node()) -> ok.
await_backlog(Node) ->
    await_backlog(Node, barrel_p2p_time:deadline(?OVERDUE_MS)).

%% @doc Waits for at most `Ms' until all channels that have ended have sent their backlogs.
-spec await_backlogs(Ms :: non_neg_integer()) -> ok.
await_backlogs(Ms) ->
    Deadline = barrel_p2p_time:deadline(Ms),
    Nodes = barrel_p2p_ets:select(?TABLE, [{{'$1', '_', '_'}, [], ['$1']}]),
    lists:foreach(fun(Node) -> await_backlog(Node, Deadline) end, Nodes -- nodes(connected)).

await_backlog(Node, Deadline) ->
    case find(Node) of
        {ok, Closer, _Peer} ->
            _ = call(Closer, await_backlog, barrel_p2p_time:time_left(Deadline)),
            ok;
        error ->
            ok
    end.

call(Closer, Request, Timeout) ->
    Alias = erlang:monitor(process, Closer, [{alias, reply_demonitor}]),
    Closer ! {Request, Alias},
    receive
        {Alias, ok} -> ok;
        {'DOWN', Alias, process, Closer, _Why} -> error
    after Timeout ->
        true = erlang:demonitor(Alias, [flush]),
        receive
            {Alias, ok} -> ok
        after 0 -> error
        end
    end.

%%%===================================================================
%%% For the output process
%%%===================================================================

%% @doc Starts the closer of the calling output process, whose channel has this stream.
-spec start(barrel_p2p_dist_wake:sleeper(), barrel_p2p_dist_sleep:side(), barrel_p2p_nif:stream()) ->
    {ok, pid()} | {error, system_limit}.
start(Sleeper, Side, Stream) ->
    Args = [self(), Sleeper, barrel_p2p_dist_closer_machine:new(Side, Stream)],
    barrel_p2p_spawn:if_possible(fun() -> spawn_opt(?MODULE, init, Args, [{priority, high}]) end).

%% @doc Has the closer perform an effect of {@link barrel_p2p_dist_sleep} on a stream.
-spec perform(Closer :: pid(), barrel_p2p_dist_closer_machine:event()) -> ok.
perform(Closer, Effect) ->
    Closer ! {perform, Effect},
    ok.

%% @doc Takes over a new stream, and sends RESUME on it, after LOST if there is a loss to name.
%% The output process gets `{answer, Stream, resumed | gone | closed | failed}'.
-spec offer(
    Closer :: pid(), barrel_p2p_nif:stream(), barrel_p2p_dist_sleep:ticket(), Loss :: {ok, non_neg_integer()} | none
) -> ok.
offer(Closer, Stream, Ticket, Loss) ->
    %% If the stream has ended already, the closer finds that when it reads.
    _ = barrel_p2p_nif:dist_owner(Stream, both, Closer),
    ok = send_loss(Stream, Loss),
    perform(Closer, {offer, Stream, Ticket}).

send_loss(Stream, {ok, Lost}) -> barrel_p2p_dist_word:send(Stream, lost, Lost);
send_loss(_Stream, none) -> ok.

%% @doc Answers a request with RESUMED. Returns when packets may follow, or `error' without a closer.
-spec accept(Closer :: pid(), barrel_p2p_nif:stream(), barrel_p2p_dist_sleep:ticket()) -> ok | error.
accept(Closer, Stream, Ticket) ->
    ok = perform(Closer, {reply, Stream, resumed, Ticket}),
    call(Closer, sync, infinity).

%% @doc Reports that the channel is about to fail, so that its packets must not arrive later.
-spec report_exit(Closer :: pid(), failed | peer_gone) -> ok.
report_exit(Closer, How) ->
    Closer ! {exit, How},
    ok.

%% @doc Ends the closer of a channel that is awake again.
-spec stop(Closer :: pid()) -> ok.
stop(Closer) ->
    Closer ! stop,
    ok.

%%%===================================================================
%%% The process
%%%===================================================================

%% @private
-spec init(pid(), barrel_p2p_dist_wake:sleeper(), barrel_p2p_dist_closer_machine:machine()) -> no_return().
init(Output, #{node := Node, peer := Peer} = Sleeper, Machine) ->
    _ = erlang:monitor(process, Output),
    true = ets:insert(?TABLE, {Node, self(), Peer}),
    await_message(#state{output = Output, sleeper = Sleeper, machine = Machine}).

%% @private
-spec await_message(#state{}) -> no_return().
await_message(#state{machine = Machine} = State) ->
    MayDeliver = barrel_p2p_dist_closer_machine:may_deliver(Machine),
    receive
        {await_backlog, Alias} when not MayDeliver ->
            Alias ! {Alias, ok},
            await_message(State);
        {perform, release} ->
            %% Frees the closed stream, and the heap for the length of the sleep.
            erlang:hibernate(?MODULE, await_message, [step(release, State)]);
        Message when not is_tuple(Message); element(1, Message) =/= await_backlog ->
            await_message(handle_message(Message, State))
    end.

handle_message({perform, Effect}, State) ->
    step(Effect, State);
handle_message({sync, Alias}, State) ->
    Alias ! {Alias, ok},
    State;
handle_message({exit, How}, State) ->
    State#state{exit = How};
handle_message(stop, State) ->
    terminate(State);
handle_message({'DOWN', _Monitor, process, Output, Why}, #state{output = Output} = State) ->
    _ = erlang:send_after(?OVERDUE_MS, self(), overdue),
    Exited = State#state{exit = classify_exit(Why, State#state.exit)},
    step({exited, ending(Exited)}, Exited);
handle_message({request, _Word, _Ticket, _Stream, _Lost} = Request, State) ->
    step(Request, State);
handle_message({barrel_p2p, _Stream, _Signal}, State) ->
    read_answer(State);
handle_message({dialled, Dialler, Result}, #state{attempt = {dialling, Dialler}} = State) ->
    step(take_stream(Result, Dialler), State#state{attempt = none});
handle_message(paused, State) ->
    step({paused, need(State#state.sleeper)}, State);
handle_message(overdue, State) ->
    step(overdue, State).

classify_exit(net_tick_timeout, _Reported) -> failed;
classify_exit({shutdown, net_tick_timeout}, _Reported) -> failed;
classify_exit(net_kernel_terminated, _Reported) -> stopped;
classify_exit(_Why, Reported) -> Reported.

ending(#state{exit = peer_gone}) ->
    peer_gone;
ending(#state{exit = failed}) ->
    no_backlog;
ending(#state{sleeper = Sleeper}) ->
    case barrel_p2p_dist_wake:backlog_bytes(Sleeper) of
        0 -> no_backlog;
        _Bytes -> backlog
    end.

take_stream({ok, Stream}, Dialler) ->
    _ = barrel_p2p_nif:dist_owner(Stream, both, self()),
    ok = barrel_p2p_dist_wake:stop_dial(Dialler),
    {dialled, Stream};
take_stream({error, Failure}, Dialler) ->
    ok = barrel_p2p_dist_wake:stop_dial(Dialler),
    {dial_failed, Failure}.

read_answer(#state{attempt = {offered, Stream}} = State) ->
    Answered = State#state{attempt = none},
    case barrel_p2p_dist_word:read(Stream) of
        none -> State;
        {ok, resumed, _Ticket} -> step({answer, resumed}, Answered);
        {ok, _Word, _Ticket} -> step({answer, gone}, Answered);
        {error, {link, _Reason}} -> step({answer, failed}, Answered);
        {error, _Reason} -> step({answer, closed}, Answered)
    end;
read_answer(State) ->
    State.

%% The handshake of a new channel has replaced the peer's end.
need(#{node := Node, peer := #{incarnation := Start}}) ->
    case {barrel_p2p_directory:lookup(Node), lists:member(Node, nodes(connected))} of
        {{ok, #{status := up, endpoint_incarnation := Start}}, false} -> needed;
        _ -> unneeded
    end.

step(Event, #state{machine = Machine} = State) ->
    {Effects, Next} = barrel_p2p_dist_closer_machine:handle_event(Event, Machine),
    lists:foldl(fun perform_effect/2, State#state{machine = Next}, Effects).

%%%===================================================================
%%% Effects of the machine
%%%===================================================================

perform_effect({forward, Message}, #state{output = Output} = State) ->
    Output ! Message,
    State;
perform_effect({send, Stream, Word, Ticket}, State) ->
    ok = barrel_p2p_dist_word:send(Stream, Word, Ticket),
    State;
perform_effect({await_answer, Stream}, State) ->
    self() ! {barrel_p2p, Stream, readable},
    State#state{attempt = {offered, Stream}};
perform_effect({send_backlog, Stream}, #state{sleeper = #{backlog := Backlog}} = State) ->
    ok = barrel_p2p_nif:dist_move(Backlog, Stream),
    State;
%% The output process has logged its backlog, because the VM may stop next.
perform_effect(report_backlog, #state{exit = stopped} = State) ->
    State;
perform_effect(report_backlog, #state{sleeper = #{node := Node} = Sleeper} = State) ->
    Bytes = barrel_p2p_dist_wake:backlog_bytes(Sleeper),
    ok = barrel_p2p_dist_wake:report_failure(Node, {disconnected, Bytes}),
    State;
perform_effect({close, Stream}, #state{attempt = {offered, Stream}} = State) ->
    perform_effect({close, Stream}, State#state{attempt = none});
perform_effect({close, Stream}, State) ->
    ok = barrel_p2p_nif:dist_close(Stream),
    State;
perform_effect(dial, #state{sleeper = Sleeper} = State) ->
    State#state{attempt = {dialling, barrel_p2p_dist_wake:start_dial(Sleeper, 0)}};
perform_effect(pause, #state{pause_ms = Ms} = State) ->
    _ = erlang:send_after(Ms, self(), paused),
    State#state{pause_ms = barrel_p2p_backoff:double(Ms, ?MAX_PAUSE_MS)};
perform_effect({announce, Ticket}, #state{sleeper = #{node := Node} = Sleeper} = State) ->
    case need(Sleeper) of
        needed -> ok = barrel_p2p_listeners:cast(?MODULE, {announce, self(), Node, Ticket});
        unneeded -> ok
    end,
    State;
%% No stream reaches a peer whose pin was removed. If it is still in the directory, the refused key
%% is that of another node at its address.
perform_effect(alert, #state{sleeper = #{node := Node}} = State) ->
    case barrel_p2p_directory:lookup(Node) of
        {ok, _Member} -> ok;
        {error, not_found} -> ok = barrel_p2p_dist_watch:alert_members()
    end,
    State;
perform_effect(stop, State) ->
    terminate(State).

%% The exit also ends a dial, and closes the streams of unread requests.
-spec terminate(#state{}) -> no_return().
terminate(#state{sleeper = #{node := Node, peer := Peer}}) ->
    try
        ets:delete_object(?TABLE, {Node, self(), Peer})
    catch
        %% The distribution has stopped.
        error:badarg -> true
    end,
    exit(shutdown).
