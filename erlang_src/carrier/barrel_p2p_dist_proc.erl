%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Two processes as distribution controller: the alternative to {@link barrel_p2p_dist_port}.
%%%
%%% The output process ({@link barrel_p2p_dist_output}) fetches packets from ERTS and passes them to
%%% Rust in batches. It stops when Rust returns `busy', so the ERTS queue reaches `+zdbbl' and the
%%% senders are suspended. The *input* process passes packets from Rust to ERTS. The two are linked,
%%% and exit on an unknown message.
-module(barrel_p2p_dist_proc).
-behaviour(barrel_p2p_dist_output).

%% barrel_p2p_dist_output
-export([open/1, start/3, handle_message/2, write_to/2, read_from/2, set_fetching/2, flush/1]).
-export([stats_source/1, stats/1]).
%% Process entry point
-export([input_init/1]).

%% Bytes per call of dist_send/2. Copying that much takes well under 1 ms.
-define(SEND_BATCH_BYTES, 262144).
%% Bytes added to the size of each packet, which limits a batch to 256 packets. The terms of thousands of packets would
%% be garbage-collected on a dirty scheduler, with cold caches.
-define(PACKET_OVERHEAD, 1024).
%% Bytes per call of dist_recv/2, which copies each packet once.
-define(RECV_BATCH_BYTES, 262144).
%% How long the input process may take for the rest of a closed stream.
-define(INPUT_END_MS, 5000).
%% The most batches of a terminating channel. Senders may never stop.
-define(MAX_FLUSH_BATCHES, 1000).
%% Packets reference parts of large binaries, which full sweeps release early.
-define(HEAP_FLAGS, [{message_queue_data, off_heap}, {fullsweep_after, 0}]).
%% Positions in the atomics array: messages received, messages sent, time of the last message.
-define(RECEIVED, 1).
-define(SENT, 2).
-define(LAST_ACTIVE, 3).

-record(output, {
    handle :: erlang:dist_handle(),
    stats :: atomics:atomics_ref(),
    input :: pid(),
    %% what is written, and what is read
    sink :: barrel_p2p_nif:stream(),
    source :: barrel_p2p_nif:stream(),
    fetching = open :: open | held,
    %% the sink is busy or closed
    is_blocked = false :: boolean()
}).

-record(input, {
    output :: pid(),
    handle :: erlang:dist_handle(),
    stats :: atomics:atomics_ref()
}).

%%%===================================================================
%%% Output
%%%===================================================================

-spec open(barrel_p2p_nif:stream()) -> pid().
open(_Stream) ->
    _ = [process_flag(Flag, Value) || {Flag, Value} <- ?HEAP_FLAGS],
    self().

-spec start(pid(), barrel_p2p_nif:stream(), erlang:dist_handle()) -> #output{}.
start(Output, Stream, DHandle) ->
    false = erlang:dist_ctrl_set_opt(DHandle, get_size, true),
    Stats = atomics:new(3, [{signed, true}]),
    ok = atomics:put(Stats, ?LAST_ACTIVE, now_ms()),
    State = #input{output = Output, handle = DHandle, stats = Stats},
    Input = spawn_opt(?MODULE, input_init, [State], [link | ?HEAP_FLAGS]),
    ok = erlang:dist_ctrl_input_handler(DHandle, Input),
    request_data(#output{handle = DHandle, stats = Stats, input = Input, sink = Stream, source = Stream}).

-spec handle_message(term(), #output{}) -> barrel_p2p_dist_output:outcome(#output{}).
handle_message(dist_data, #output{fetching = open, is_blocked = false} = Output) ->
    case send_batch(Output) of
        blocked -> {queued, Output#output{is_blocked = true}};
        _EmptyOrSent -> {queued, request_data(Output)}
    end;
handle_message(dist_data, Output) ->
    {ok, Output};
handle_message({barrel_p2p, Sink, writable}, #output{sink = Sink} = Output) ->
    handle_message(dist_data, Output#output{is_blocked = false});
%% Packets that the peer sent before closing may still be queued in Rust.
handle_message({barrel_p2p, Source, {closed, _Reason}}, #output{source = Source} = Output) ->
    _ = erlang:send_after(?INPUT_END_MS, self(), {source_ended, Source, failed}),
    {ok, Output};
handle_message({source_ended, Source, How}, #output{source = Source} = Output) ->
    {{ended, How}, Output};
handle_message({Tag, _OtherStream, _}, Output) when Tag =:= barrel_p2p; Tag =:= source_ended ->
    {ok, Output};
handle_message(Unexpected, _Output) ->
    exit({unexpected_message, Unexpected}).

-spec write_to(barrel_p2p_nif:stream(), #output{}) -> #output{}.
write_to(Stream, #output{sink = Former} = Output) ->
    ok = barrel_p2p_nif:dist_move(Former, Stream),
    request_data(Output#output{sink = Stream, is_blocked = false}).

-spec read_from(barrel_p2p_nif:stream(), #output{}) -> #output{}.
read_from(Stream, #output{input = Input} = Output) ->
    %% Fails if the stream is closed, but the input process still reads it to the end.
    _ = barrel_p2p_nif:dist_owner(Stream, input, Input),
    Input ! {read_from, Stream},
    Output#output{source = Stream}.

-spec set_fetching(held | open, #output{}) -> #output{}.
set_fetching(held, Output) -> Output#output{fetching = held};
set_fetching(open, Output) -> request_data(Output#output{fetching = open}).

-spec flush(#output{}) -> ok.
flush(#output{fetching = held}) -> ok;
flush(Output) -> flush(Output, ?MAX_FLUSH_BATCHES).

flush(Output, Batches) ->
    case send_batch(Output) of
        sent when Batches > 1 -> flush(Output, Batches - 1);
        _ -> ok
    end.

-spec stats_source(#output{}) -> atomics:atomics_ref().
stats_source(#output{stats = Stats}) ->
    Stats.

-spec stats(atomics:atomics_ref()) -> barrel_p2p_dist_ctrl:stats().
stats(Stats) ->
    #{
        counts => {atomics:get(Stats, ?RECEIVED), atomics:get(Stats, ?SENT)},
        silent_ms => max(0, now_ms() - atomics:get(Stats, ?LAST_ACTIVE))
    }.

%% ERTS sends `dist_data' once, as soon as it has a packet.
request_data(#output{handle = DHandle} = Output) ->
    ok = erlang:dist_ctrl_get_data_notification(DHandle),
    Output.

send_batch(#output{sink = Sink, handle = DHandle, stats = Stats}) ->
    case gather(DHandle, [], 0) of
        [] ->
            empty;
        Packets ->
            ok = record_traffic(Stats, ?SENT, length(Packets)),
            case barrel_p2p_nif:dist_send(Sink, Packets) of
                ok -> sent;
                _BusyOrClosed -> blocked
            end
    end.

gather(_DHandle, Packets, Size) when Size >= ?SEND_BATCH_BYTES ->
    lists:reverse(Packets);
gather(DHandle, Packets, Size) ->
    case erlang:dist_ctrl_get_data(DHandle) of
        none -> lists:reverse(Packets);
        {PacketSize, _} = Packet -> gather(DHandle, [Packet | Packets], Size + PacketSize + ?PACKET_OVERHEAD)
    end.

%%%===================================================================
%%% Input
%%%===================================================================

%% @private
-spec input_init(#input{}) -> no_return().
input_init(Input) ->
    input_idle(none, Input).

input_idle(Stream, Input) ->
    receive
        {barrel_p2p, Stream, readable} ->
            input_deliver(Stream, Input);
        {barrel_p2p, _OtherStream, readable} ->
            input_collect(Stream, Input);
        {read_from, Next} ->
            self() ! {barrel_p2p, Next, readable},
            input_collect(Next, Input);
        Unexpected ->
            exit({unexpected_message, Unexpected})
    end.

%% Frees a former stream.
input_collect(Stream, Input) ->
    true = erlang:garbage_collect(),
    input_idle(Stream, Input).

input_deliver(Stream, #input{output = Output} = Input) ->
    case barrel_p2p_nif:dist_recv(Stream, ?RECV_BATCH_BYTES) of
        [] ->
            input_idle(Stream, Input);
        {error, Reason} ->
            Output ! {source_ended, Stream, classify_end(Reason)},
            input_idle(none, Input);
        Packets ->
            ok = put_packets(Packets, Input, 0),
            input_deliver(Stream, Input)
    end.

classify_end(finished) -> finished;
classify_end(_Reason) -> failed.

%% `Count' is the number of messages and fragments that are not recorded yet. Ticks do not count.
put_packets([<<0, Code, N:32>> | Packets], #input{output = Output, stats = Stats} = Input, Count) ->
    ok = record_traffic(Stats, ?RECEIVED, Count),
    Output ! {word, Code, N},
    put_packets(Packets, Input, 0);
put_packets([Packet | Packets], #input{handle = DHandle} = Input, Count) ->
    try erlang:dist_ctrl_put_data(DHandle, Packet) of
        ok -> put_packets(Packets, Input, Count + min(1, byte_size(Packet)))
    catch
        error:_ -> barrel_p2p_dist_ctrl:await_exit_signal()
    end;
put_packets([], #input{stats = Stats}, Count) ->
    record_traffic(Stats, ?RECEIVED, Count).

%%%===================================================================
%%% Internal
%%%===================================================================

record_traffic(_Stats, _Index, 0) ->
    ok;
record_traffic(Stats, Index, Count) ->
    ok = atomics:add(Stats, Index, Count),
    atomics:put(Stats, ?LAST_ACTIVE, now_ms()).

now_ms() ->
    erlang:monotonic_time(millisecond).
