%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that delivers the requests of one other node to the entities of this one, and returns
%%% their results. It waits for none of them. {@link barrel_p2p_entity_relay_client} is the other end.
%%%
%%% So a request costs one message each way, and no entity or partition sends to a channel, which may be
%%% full. The relay ends with its client, and when it is idle, because their monitors keep the channel open:
%%%
%%% <pre>
%%%              attach              idle: send `idle'           close               idle
%%%   detached ---------> attached -------------------> retiring -------> detached ------> exit
%%% </pre>
%%%
%%% It delivers requests in each state. The last wait is for the callers that had already found it.
-module(barrel_p2p_entity_relay).

%% API
-export([send_at_once/2]).
%% Internal: called by other nodes
-export([start/0]).
%% Internal: the body of the process
-export([run/0, loop/1]).

-export_type([envelope/0]).

-type envelope() :: {
    barrel_p2p_entity:name(),
    barrel_p2p_entity:key(),
    barrel_p2p_entity_partition:request(),
    barrel_p2p_child_call:target()
}.
-type request() :: {ReplyTo :: reference(), envelope(), barrel_p2p_time:deadline()}.

-record(state, {
    mode = detached :: detached | {attached, Client :: pid()} | retiring,
    deliveries = #{} :: #{Alias :: reference() => {request(), barrel_p2p_entity_delivery:way()}},
    %% the processes that send a result
    senders = 0 :: non_neg_integer()
}).

-define(IDLE_MS, 5000).
%% ERTS interleaves the fragments of a larger message with other messages only if its sender may wait.
-define(FRAGMENT_BYTES, 65536).

%% @private
-spec start() -> pid().
start() ->
    proc_lib:spawn(?MODULE, run, []).

%% @doc Sends a message to another node. After `must_wait' it is not sent, and needs a process that may
%% be suspended.
-spec send_at_once(pid() | reference(), Message :: term()) -> ok | noconnect | must_wait.
send_at_once(To, Message) ->
    IsSmall = not barrel_p2p_term:is_larger(Message, ?FRAGMENT_BYTES),
    case IsSmall andalso erlang:send(To, Message, [nosuspend, noconnect]) of
        false -> must_wait;
        nosuspend -> must_wait;
        Result -> Result
    end.

%% @private
-spec run() -> ok.
run() ->
    true = group_leader(whereis(init), self()),
    %% thousands of requests may arrive at once
    _ = process_flag(message_queue_data, off_heap),
    loop(#state{}).

%% @private
-spec loop(#state{}) -> ok.
loop(State) ->
    receive
        {client_down, _Monitor, process, _, _} -> ok;
        Message -> ?MODULE:loop(handle_message(Message, State))
    after choose_timeout(State) ->
        handle_idle(State)
    end.

choose_timeout(#state{mode = retiring}) -> infinity;
choose_timeout(#state{deliveries = Deliveries, senders = 0}) when map_size(Deliveries) =:= 0 -> ?IDLE_MS;
choose_timeout(#state{}) -> infinity.

handle_idle(#state{mode = {attached, Client}} = State) ->
    ?MODULE:loop(send(Client, idle, State#state{mode = retiring}));
handle_idle(#state{mode = detached}) ->
    ok.

handle_message({request, ReplyTo, {Name, Key, Message, _Target} = Envelope, Timeout}, State) ->
    Request = {ReplyTo, Envelope, barrel_p2p_time:deadline(Timeout)},
    case barrel_p2p_entity_delivery:find_direct(Name, Key, Message) of
        {ok, Way} -> start_delivery(Way, Request, State);
        error -> apply_result(not_run, Request, State)
    end;
handle_message({attach, Client}, State) ->
    _ = erlang:monitor(process, Client, [{tag, client_down}]),
    State#state{mode = {attached, Client}};
handle_message(close, State) ->
    State#state{mode = detached};
handle_message({sender_down, _Monitor, process, _, _}, #state{senders = Senders} = State) ->
    State#state{senders = Senders - 1};
handle_message({'DOWN', Alias, process, _, _} = Message, State) ->
    continue_delivery(Alias, Message, State);
handle_message(Message, State) when is_reference(element(1, Message)) ->
    continue_delivery(element(1, Message), Message, State);
handle_message(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    State.

start_delivery(Way, {_ReplyTo, {_Name, Key, Message, _Target}, Deadline} = Request, State) ->
    Alias = barrel_p2p_entity_delivery:start(Way, Key, Message, Deadline),
    put_delivery(Alias, Request, Way, State).

put_delivery(Alias, Request, Way, #state{deliveries = Deliveries} = State) ->
    State#state{deliveries = Deliveries#{Alias => {Request, Way}}}.

continue_delivery(Alias, Message, #state{deliveries = Deliveries} = State) ->
    case maps:take(Alias, Deliveries) of
        {{Request, Way}, Others} ->
            case barrel_p2p_entity_delivery:handle_message(Message, Way) of
                {wait, Next} ->
                    put_delivery(Alias, Request, Next, State);
                {done, Result} ->
                    ok = barrel_p2p_entity_delivery:finish(Alias, Way),
                    apply_result(Result, Request, State#state{deliveries = Others})
            end;
        error ->
            State
    end.

apply_result(not_run, {_ReplyTo, {_Name, _Key, _Message, Target}, _Deadline} = Request, State) ->
    case barrel_p2p_entity_delivery:find_queue(Target) of
        {ok, Way} -> start_delivery(Way, Request, State);
        refused -> apply_result(refused, Request, State)
    end;
apply_result(Result, {ReplyTo, _Envelope, _Deadline}, State) ->
    send(ReplyTo, {ReplyTo, Result}, State).

send(To, Message, State) ->
    case send_at_once(To, Message) of
        must_wait -> start_sender(fun() -> erlang:send(To, Message, [noconnect]) end, State);
        _SentOrDisconnected -> State
    end.

start_sender(Send, #state{senders = Senders} = State) ->
    case barrel_p2p_spawn:if_possible(fun() -> spawn_opt(Send, [{monitor, [{tag, sender_down}]}]) end) of
        {ok, _Sender} ->
            State#state{senders = Senders + 1};
        {error, system_limit} ->
            _ = Send(),
            State
    end.
