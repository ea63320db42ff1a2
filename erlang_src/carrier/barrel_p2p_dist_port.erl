%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A driver port as distribution controller, and the output process that owns it.
%%%
%%% Packets pass between ERTS and the link in `barrel_nif/src/port.rs', without a process. The output process wakes the
%%% port when another thread has work for it, runs {@link barrel_p2p_dist_idle}, and gives the port its exit reason.
%%%
%%% The port sends that process `wake', `{word, Word, N}' for an idle message, and `finished' or `failed' after the last packet.
%%% A port without a channel only lets the library detect a crash dump.
-module(barrel_p2p_dist_port).

%% API
-export([start/1, stats/1, set_reading/2]).
%% Process entry point
-export([init/2]).

%% Commands of the port.
%% Deliver received packets, and fetch from ERTS if there is room.
-define(WAKE, 0).
%% Start and stop delivering packets to ERTS.
-define(READ, 1).
-define(PAUSE, 2).
%% Stop and resume fetching packets from ERTS.
-define(HOLD, 3).
-define(RELEASE, 4).
%% Return the packets received and sent, the milliseconds since the last one, and whether the port is busy.
-define(STATS, 5).
%% Fetch up to `pull_budget' bytes from ERTS, however slow the link is.
-define(FLUSH, 6).
%% Give a new port its channel. The data are a token, `busy_poll_us' and the two windows, with 64 bits each.
-define(ATTACH, 7).

%% How often a terminating channel yields while its port empties the ERTS queue. Senders may never stop.
-define(MAX_FLUSH_YIELDS, 100000).

-record(state, {
    port :: port(),
    stream :: barrel_p2p_nif:stream(),
    handle :: erlang:dist_handle(),
    idle :: barrel_p2p_dist_idle:state(),
    phase = open :: open | committed
}).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc See {@link barrel_p2p_dist_ctrl:start/1}.
-spec start(barrel_p2p_nif:stream()) -> {pid(), port()}.
start(Stream) ->
    Output = spawn_opt(?MODULE, init, [self(), Stream], [link, {priority, high}]),
    receive
        {Output, Port} when is_port(Port) -> {Output, Port}
    end.

-spec stats(port()) -> barrel_p2p_dist_ctrl:stats() | closed.
stats(Port) ->
    case control(Port, ?STATS) of
        <<Received:64, Sent:64, Silent:64, _Busy:64>> -> #{counts => {Received, Sent}, silent_ms => Silent};
        closed -> closed
    end.

%% @doc Starts or stops the delivery of packets to ERTS.
-spec set_reading(port(), boolean()) -> ok.
set_reading(Port, true) -> command(Port, ?READ);
set_reading(Port, false) -> command(Port, ?PAUSE).

%%%===================================================================
%%% The output process
%%%===================================================================

%% @private
%% The end of the stream is not handled until the handshake is over, because the owner must read a final `nok' itself.
-spec init(Owner :: pid(), barrel_p2p_nif:stream()) -> no_return().
init(Owner, Stream) ->
    Port = open(Stream),
    _ = erlang:monitor(port, Port),
    Owner ! {self(), Port},
    receive
        {handshake_complete, Owner, Node, DHandle} ->
            ok = barrel_p2p_dist_ctrl:publish(Node, Stream, {?MODULE, Port}),
            %% Fails if the stream is closed, but the port still reads it to the end.
            _ = barrel_p2p_nif:dist_owner(Stream, input, self()),
            ok = set_reading(Port, true),
            Owner ! {self(), started},
            Idle = barrel_p2p_dist_idle:new(Node, Stream, DHandle),
            loop(#state{port = Port, stream = Stream, handle = DHandle, idle = Idle})
    end.

open(Stream) ->
    Token = barrel_p2p_nif:dist_port_token(Stream),
    Settings = [barrel_p2p_config:get(busy_poll_us), barrel_p2p_config:get(send_window), barrel_p2p_config:get(receive_window)],
    try
        Port = barrel_p2p_native:open_driver([binary]),
        [] = erlang:port_control(Port, ?ATTACH, [<<Number:64>> || Number <- [Token | Settings]]),
        Port
    catch
        error:Reason ->
            ok = barrel_p2p_endpoint_report:no_port(Reason),
            exit({no_port, Reason})
    end.

loop(#state{port = Port, stream = Stream, phase = Phase} = State) ->
    receive
        wake ->
            ok = command(Port, ?WAKE),
            loop(State);
        {barrel_p2p, Stream, _Signal} ->
            ok = command(Port, ?WAKE),
            loop(State);
        finished when Phase =:= committed ->
            ok = barrel_p2p_dist_idle:report_loss(State#state.idle),
            exit(idle);
        End when End =:= finished; End =:= failed ->
            exit(connection_closed);
        {'DOWN', _, port, Port, _Reason} ->
            exit(connection_closed);
        net_kernel_terminated ->
            ok = command(Port, ?FLUSH),
            ok = await_flushed(State, ?MAX_FLUSH_YIELDS),
            exit(net_kernel_terminated);
        Event ->
            loop(handle_idle_event(Event, State))
    end.

handle_idle_event(Event, #state{port = Port, idle = Idle} = State) ->
    ok = command(Port, ?HOLD),
    case stats(Port) of
        #{counts := Counts} ->
            {Phase, Next} = barrel_p2p_dist_idle:handle_event(Event, Counts, Idle),
            _ = Phase =:= open andalso command(Port, ?RELEASE),
            State#state{idle = Next, phase = Phase};
        closed ->
            State
    end.

%% Polls, because ERTS sends no message when its queue becomes empty.
await_flushed(#state{port = Port, handle = DHandle} = State, Rounds) ->
    case Rounds > 0 andalso barrel_p2p_dist_ctrl:has_pending(DHandle) andalso control(Port, ?STATS) of
        <<_:24/binary, 0:64>> ->
            true = erlang:yield(),
            await_flushed(State, Rounds - 1);
        _FlushedOrBusy ->
            ok
    end.

command(Port, Command) ->
    _ = control(Port, Command),
    ok.

%% If the port is closed, its exit signal will arrive.
control(Port, Command) ->
    try
        iolist_to_binary(erlang:port_control(Port, Command, []))
    catch
        error:badarg -> closed
    end.
