%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Two processes as distribution controller: the alternative to {@link barrel_p2p_dist_port}.
%%%
%%% *Output* takes packets from ERTS and hands them to Rust in batches. After the answer `busy' it takes no more, so
%%% the queue in ERTS reaches `+zdbbl' and suspends the senders. *Input* takes packets from Rust and puts them into
%%% ERTS. They are linked to each other and to the owner, and an unknown message ends them.
%%%
%%% Output has priority `high'. Between two turns of a normal process the busiest sender would fill the queue of ERTS
%%% again, and a small sender would starve.
-module(barrel_p2p_dist_proc).

%% API
-export([start/1, figures/1]).
%% Process entry points
-export([output_init/2, input_init/1]).

%% Packets are gathered up to this size for one call to Rust. A call copies small
%% parts, at a few gigabytes per second: well under 1 ms.
-define(BATCH, 262144).
%% What a packet counts beside its bytes: 256 small ones make a batch. The terms around
%% thousands of them would be collected on a dirty scheduler, far from any cache.
-define(PACKET, 1024).
%% Bytes taken from Rust by one call; each packet is copied once.
-define(TAKE, 262144).
%% How long a process whose channel is gone waits for the exit signal that says why.
-define(DEATH_ROW, 5000).
%% Figures of a channel: messages that came and went, and when the last one did.
-define(CAME, 1).
-define(WENT, 2).
-define(LAST, 3).

-record(output, {
    owner :: pid(),
    stream :: barrel_p2p_nif:stream(),
    handle :: erlang:dist_handle() | undefined,
    figures :: atomics:atomics_ref() | undefined,
    idle :: barrel_p2p_dist_idle:state() | undefined
}).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc See {@link barrel_p2p_dist_ctrl:start/1}.
-spec start(barrel_p2p_nif:stream()) -> {pid(), pid()}.
start(Stream) ->
    Output = spawn_opt(?MODULE, output_init, [self(), Stream], [link, {priority, high} | queue_options()]),
    {Output, Output}.

-spec figures(atomics:atomics_ref()) -> barrel_p2p_dist_ctrl:figures().
figures(Figures) ->
    #{counts => counts(Figures), silent_ms => max(0, now_ms() - atomics:get(Figures, ?LAST))}.

%%%===================================================================
%%% Output
%%%===================================================================

%% @private
-spec output_init(Owner :: pid(), barrel_p2p_nif:stream()) -> no_return().
output_init(Owner, Stream) ->
    output_handshake(#output{owner = Owner, stream = Stream}).

output_handshake(#output{owner = Owner, stream = Stream} = Output) ->
    receive
        {handshake_complete, Owner, Node, DHandle} ->
            output_pull(output_up(Node, DHandle, Output));
        {barrel_p2p, Stream, {closed, _Reason}} ->
            output_closed(Output);
        Unexpected ->
            exit({unexpected_message, Unexpected})
    end.

%% Not the end of the owner, which reads the stream to its end itself. A peer that connects
%% at the same time says `nok' and closes; the owner then waits for net_kernel to put that
%% other connection in its place. Died it sooner, the whole attempt would count as failed. Or the
%% node was up for its peer sooner than here, and that has sent all it had to say.
-spec output_closed(#output{}) -> no_return().
output_closed(#output{owner = Owner} = Output) ->
    receive
        {handshake_complete, Owner, Node, DHandle} ->
            _ = output_up(Node, DHandle, Output),
            output_ended()
    end.

output_up(Node, DHandle, #output{owner = Owner, stream = Stream} = Output) ->
    false = erlang:dist_ctrl_set_opt(DHandle, get_size, true),
    Figures = atomics:new(3, [{signed, true}]),
    ok = atomics:put(Figures, ?LAST, now_ms()),
    ok = barrel_p2p_dist_ctrl:publish(Node, Stream, {?MODULE, Figures}),
    _ = start_input(Owner, Stream, DHandle, Figures),
    Owner ! {self(), started},
    Output#output{handle = DHandle, figures = Figures, idle = barrel_p2p_dist_idle:new(Node, Stream, DHandle)}.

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
            ok = passed(Output#output.figures, ?WENT, length(Packets)),
            case barrel_p2p_nif:dist_send(Stream, Packets) of
                ok -> output_pull(Output);
                busy -> output_blocked(Output);
                {error, closed} -> output_ended()
            end
    end.

%% The bell is not armed while blocked: ERTS rings when it is armed again.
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

%% What the peer sent before the end may still wait in Rust.
await_input_end() ->
    receive
        {input_ended, Reason} -> Reason
    after ?DEATH_ROW -> timeout
    end.

output_idle_event(Event, #output{figures = Figures, idle = Idle} = Output) ->
    case barrel_p2p_dist_idle:handle_event(Event, counts(Figures), Idle) of
        {open, Next} -> output_pull(Output#output{idle = Next});
        {committed, Next} -> output_committed(Output#output{idle = Next})
    end.

%% Packets stay in ERTS until the peer has decided.
output_committed(#output{stream = Stream} = Output) ->
    receive
        {barrel_p2p, Stream, {closed, _Reason}} -> exit(committed_reason(await_input_end()));
        {input_ended, Reason} -> exit(committed_reason(Reason));
        net_kernel_terminated -> exit(net_kernel_terminated);
        {word, _, _} = Event -> output_idle_event(Event, Output);
        {undecided, _} = Event -> output_idle_event(Event, Output)
    end.

committed_reason(finished) -> idle;
committed_reason(_Reason) -> connection_closed.

gather(_DHandle, Packets, Size) when Size >= ?BATCH ->
    {more, lists:reverse(Packets)};
gather(DHandle, Packets, Size) ->
    case erlang:dist_ctrl_get_data(DHandle) of
        none -> {none, lists:reverse(Packets)};
        {PacketSize, _} = Packet -> gather(DHandle, [Packet | Packets], Size + PacketSize + ?PACKET)
    end.

%%%===================================================================
%%% Input
%%%===================================================================

start_input(Owner, Stream, DHandle, Figures) ->
    Channel = {self(), Stream, DHandle, Figures},
    Input = spawn_opt(?MODULE, input_init, [Channel], [link | queue_options()]),
    ok = erlang:dist_ctrl_input_handler(DHandle, Input),
    %% of a closed one it takes what is there, and finds the end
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
            input_take(Channel)
    end.

input_idle({_Output, Stream, _DHandle, _Figures} = Channel) ->
    receive
        {barrel_p2p, Stream, readable} ->
            input_take(Channel);
        Unexpected ->
            exit({unexpected_message, Unexpected})
    end.

input_take({Output, Stream, DHandle, Figures} = Channel) ->
    case barrel_p2p_nif:dist_recv(Stream, ?TAKE) of
        [] ->
            input_idle(Channel);
        {error, Reason} ->
            Output ! {input_ended, Reason},
            death_row();
        Packets ->
            case put_packets(Packets, Output, DHandle, 0) of
                0 -> ok;
                Count -> ok = passed(Figures, ?CAME, Count)
            end,
            input_take(Channel)
    end.

%% Answers how many messages they were, or parts of large ones.
put_packets([<<0, Word, N:32>> | Packets], Output, DHandle, Count) ->
    %% for barrel_p2p_dist_idle
    Output ! {word, Word, N},
    put_packets(Packets, Output, DHandle, Count);
put_packets([Packet | Packets], Output, DHandle, Count) ->
    try erlang:dist_ctrl_put_data(DHandle, Packet) of
        ok -> put_packets(Packets, Output, DHandle, Count + min(1, byte_size(Packet)))
    catch
        error:_ -> death_row()
    end;
put_packets([], _Output, _DHandle, Count) ->
    Count.

%% The channel is gone. Somebody linked is about to die of the true reason.
-spec death_row() -> no_return().
death_row() ->
    receive
    after ?DEATH_ROW -> exit(connection_closed)
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

passed(Figures, Way, Count) ->
    ok = atomics:add(Figures, Way, Count),
    atomics:put(Figures, ?LAST, now_ms()).

counts(Figures) ->
    {atomics:get(Figures, ?CAME), atomics:get(Figures, ?WENT)}.

now_ms() ->
    erlang:monotonic_time(millisecond).

%% Messages here hold parts of large binaries: off the heap they do not slow
%% collections down, and a full collection each time lets go of them soon.
queue_options() ->
    [{message_queue_data, off_heap}, {fullsweep_after, 0}].
