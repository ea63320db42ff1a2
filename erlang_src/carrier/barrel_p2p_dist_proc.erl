%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Two processes as distribution controller: the alternative to {@link barrel_p2p_dist_port}.
%%%
%%% The *output* process fetches packets from ERTS and passes them to Rust in batches. It stops when Rust returns `busy',
%%% so the ERTS queue reaches `+zdbbl' and the senders are suspended. The *input* process passes packets from Rust to
%%% ERTS. Both are linked to each other and to the owner, and exit on an unknown message.
%%%
%%% The output process has priority `high'. At normal priority the busiest sender would refill the ERTS queue between two
%%% of its time slices, and other senders would starve.
-module(barrel_p2p_dist_proc).

%% API
-export([start/1, stats/1]).
%% Process entry points
-export([output_init/2, input_init/1]).

%% Bytes per call of dist_send/2. Copying that much takes well under 1 ms.
-define(SEND_BATCH_BYTES, 262144).
%% Bytes added to the size of each packet, which limits a batch to 256 packets. The terms of thousands of packets would
%% be garbage-collected on a dirty scheduler, with cold caches.
-define(PACKET_OVERHEAD, 1024).
%% Bytes per call of dist_recv/2, which copies each packet once.
-define(RECV_BATCH_BYTES, 262144).
%% How long a process of a closed channel waits for the exit signal that carries the real reason.
-define(EXIT_GRACE_MS, 5000).
%% Positions in the atomics array: messages received, messages sent, time of the last message.
-define(RECEIVED, 1).
-define(SENT, 2).
-define(LAST_ACTIVE, 3).

-record(output, {
    stream :: barrel_p2p_nif:stream(),
    handle :: erlang:dist_handle(),
    stats :: atomics:atomics_ref(),
    idle :: barrel_p2p_dist_idle:state()
}).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc See {@link barrel_p2p_dist_ctrl:start/1}.
-spec start(barrel_p2p_nif:stream()) -> {pid(), pid()}.
start(Stream) ->
    Output = spawn_opt(?MODULE, output_init, [self(), Stream], [link, {priority, high} | queue_options()]),
    {Output, Output}.

-spec stats(atomics:atomics_ref()) -> barrel_p2p_dist_ctrl:stats().
stats(Stats) ->
    #{counts => counts(Stats), silent_ms => max(0, now_ms() - atomics:get(Stats, ?LAST_ACTIVE))}.

%%%===================================================================
%%% Output
%%%===================================================================

%% @private
-spec output_init(Owner :: pid(), barrel_p2p_nif:stream()) -> no_return().
output_init(Owner, Stream) ->
    receive
        {handshake_complete, Owner, Node, DHandle} ->
            output_pull(output_up(Node, DHandle, Owner, Stream));
        {barrel_p2p, Stream, {closed, _Reason}} ->
            output_closed(Owner, Stream);
        Unexpected ->
            exit({unexpected_message, Unexpected})
    end.

%% The stream closed during the handshake. Exiting now would kill the owner, which must read the stream to its end:
%% - On a simultaneous connect the peer sends `nok' and closes. The owner then waits for net_kernel to replace it with
%%   the other connection. An earlier exit would fail the whole attempt.
%% - The peer may have completed the handshake first, sent its messages and closed.
-spec output_closed(Owner :: pid(), barrel_p2p_nif:stream()) -> no_return().
output_closed(Owner, Stream) ->
    receive
        {handshake_complete, Owner, Node, DHandle} ->
            _ = output_up(Node, DHandle, Owner, Stream),
            output_ended()
    end.

output_up(Node, DHandle, Owner, Stream) ->
    false = erlang:dist_ctrl_set_opt(DHandle, get_size, true),
    Stats = atomics:new(3, [{signed, true}]),
    ok = atomics:put(Stats, ?LAST_ACTIVE, now_ms()),
    ok = barrel_p2p_dist_ctrl:publish(Node, Stream, {?MODULE, Stats}),
    _ = start_input(Owner, Stream, DHandle, Stats),
    Owner ! {self(), started},
    Idle = barrel_p2p_dist_idle:new(Node, Stream, DHandle),
    #output{stream = Stream, handle = DHandle, stats = Stats, idle = Idle}.

output_idle(#output{stream = Stream} = Output) ->
    receive
        dist_data ->
            output_pull(Output);
        {barrel_p2p, Stream, {closed, _Reason}} ->
            output_ended();
        {barrel_p2p, Stream, writable} ->
            output_idle(Output);
        net_kernel_terminated ->
            exit(net_kernel_terminated);
        {input_ended, _Reason} ->
            exit(connection_closed);
        Event ->
            output_idle_event(Event, Output)
    end.

output_pull(#output{stream = Stream, handle = DHandle} = Output) ->
    case gather(DHandle, [], 0) of
        {none, []} ->
            ok = erlang:dist_ctrl_get_data_notification(DHandle),
            output_idle(Output);
        {_, Packets} ->
            ok = record_traffic(Output#output.stats, ?SENT, length(Packets)),
            case barrel_p2p_nif:dist_send(Stream, Packets) of
                ok -> output_pull(Output);
                busy -> output_blocked(Output);
                {error, closed} -> output_ended()
            end
    end.

%% No data notification is requested while blocked. ERTS sends `dist_data' after the next request.
output_blocked(#output{stream = Stream} = Output) ->
    receive
        {barrel_p2p, Stream, writable} ->
            output_pull(Output);
        {barrel_p2p, Stream, {closed, _Reason}} ->
            output_ended();
        net_kernel_terminated ->
            exit(net_kernel_terminated)
    end.

-spec output_ended() -> no_return().
output_ended() ->
    _ = await_input_end(),
    exit(connection_closed).

%% Packets that the peer sent before closing may still be queued in Rust.
await_input_end() ->
    receive
        {input_ended, Reason} -> Reason
    after ?EXIT_GRACE_MS -> timeout
    end.

output_idle_event(Event, #output{stats = Stats, idle = Idle} = Output) ->
    case barrel_p2p_dist_idle:handle_event(Event, counts(Stats), Idle) of
        {open, Next} -> output_pull(Output#output{idle = Next});
        {committed, Next} -> output_committed(Output#output{idle = Next})
    end.

%% Packets stay in ERTS until the peer has decided.
output_committed(#output{stream = Stream} = Output) ->
    receive
        {barrel_p2p, Stream, {closed, _Reason}} -> exit(committed_reason(await_input_end(), Output));
        {input_ended, Reason} -> exit(committed_reason(Reason, Output));
        net_kernel_terminated -> exit(net_kernel_terminated);
        {word, _, _} = Event -> output_idle_event(Event, Output);
        {commit_timeout, _} = Event -> output_idle_event(Event, Output)
    end.

committed_reason(finished, #output{idle = Idle}) ->
    ok = barrel_p2p_dist_idle:report_loss(Idle),
    idle;
committed_reason(_Reason, _Output) ->
    connection_closed.

gather(_DHandle, Packets, Size) when Size >= ?SEND_BATCH_BYTES ->
    {more, lists:reverse(Packets)};
gather(DHandle, Packets, Size) ->
    case erlang:dist_ctrl_get_data(DHandle) of
        none -> {none, lists:reverse(Packets)};
        {PacketSize, _} = Packet -> gather(DHandle, [Packet | Packets], Size + PacketSize + ?PACKET_OVERHEAD)
    end.

%%%===================================================================
%%% Input
%%%===================================================================

start_input(Owner, Stream, DHandle, Stats) ->
    Channel = {self(), Stream, DHandle, Stats},
    Input = spawn_opt(?MODULE, input_init, [Channel], [link | queue_options()]),
    ok = erlang:dist_ctrl_input_handler(DHandle, Input),
    %% Fails if the stream is closed, but the input process still reads it to the end.
    _ = barrel_p2p_nif:dist_owner(Stream, input, Input),
    Input ! {self(), Owner},
    Input.

%% @private
-spec input_init({Output :: pid(), barrel_p2p_nif:stream(), erlang:dist_handle(), atomics:atomics_ref()}) ->
    no_return().
input_init({Output, _Stream, _DHandle, _Figures} = Channel) ->
    receive
        {Output, Owner} ->
            true = link(Owner),
            input_deliver(Channel)
    end.

input_idle({_Output, Stream, _DHandle, _Figures} = Channel) ->
    receive
        {barrel_p2p, Stream, readable} ->
            input_deliver(Channel);
        Unexpected ->
            exit({unexpected_message, Unexpected})
    end.

input_deliver({Output, Stream, DHandle, Stats} = Channel) ->
    case barrel_p2p_nif:dist_recv(Stream, ?RECV_BATCH_BYTES) of
        [] ->
            input_idle(Channel);
        {error, Reason} ->
            Output ! {input_ended, Reason},
            await_exit_signal();
        Packets ->
            case put_packets(Packets, Output, DHandle, 0) of
                0 -> ok;
                Count -> ok = record_traffic(Stats, ?RECEIVED, Count)
            end,
            input_deliver(Channel)
    end.

%% Returns the number of messages and fragments delivered. Ticks do not count.
put_packets([<<0, Word, N:32>> | Packets], Output, DHandle, Count) ->
    %% A control packet of barrel_p2p_dist_idle.
    Output ! {word, Word, N},
    put_packets(Packets, Output, DHandle, Count);
put_packets([Packet | Packets], Output, DHandle, Count) ->
    try erlang:dist_ctrl_put_data(DHandle, Packet) of
        ok -> put_packets(Packets, Output, DHandle, Count + min(1, byte_size(Packet)))
    catch
        error:_ -> await_exit_signal()
    end;
put_packets([], _Output, _DHandle, Count) ->
    Count.

%% The channel is gone. A linked process is about to exit with the real reason.
-spec await_exit_signal() -> no_return().
await_exit_signal() ->
    receive
    after ?EXIT_GRACE_MS -> exit(connection_closed)
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

record_traffic(Stats, Index, Count) ->
    ok = atomics:add(Stats, Index, Count),
    atomics:put(Stats, ?LAST_ACTIVE, now_ms()).

counts(Stats) ->
    {atomics:get(Stats, ?RECEIVED), atomics:get(Stats, ?SENT)}.

now_ms() ->
    erlang:monotonic_time(millisecond).

%% Messages reference parts of large binaries. Off the heap they do not slow down garbage collection, and full sweeps
%% release them early.
queue_options() ->
    [{message_queue_data, off_heap}, {fullsweep_after, 0}].
