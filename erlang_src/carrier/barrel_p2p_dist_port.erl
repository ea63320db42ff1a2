%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A driver port as distribution controller.
%%%
%%% Packets pass between ERTS and the link in `barrel_nif/src/port.rs', without a process. The output
%%% process ({@link barrel_p2p_dist_output}) owns the port, and runs it when another thread has work for it.
%%%
%%% Besides words, the port sends that process `wake' for such work, `queued' for the first packet of a
%%% backlog, and `{source_ended, Generation, IsFinished}' after the last packet of a stream.
%%% A port without a channel only lets the library detect a crash dump.
-module(barrel_p2p_dist_port).
-behaviour(barrel_p2p_dist_output).

%% API
-export([set_reading/2]).
%% barrel_p2p_dist_output
-export([open/1, start/3, handle_message/2, write_to/2, read_from/2, set_fetching/2, flush/1]).
-export([stats_source/1, stats/1]).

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
%% Change the stream or backlog that the port writes, and the one that it reads. The data is a token.
-define(WRITE_TO, 8).
-define(READ_FROM, 9).

%% How often a terminating channel yields while its port empties the ERTS queue. Senders may never stop.
-define(MAX_FLUSH_YIELDS, 100000).

-record(state, {
    port :: port(),
    handle :: erlang:dist_handle(),
    %% counts the commands ?READ_FROM in 32 bits, as the port does
    generation = 0 :: non_neg_integer()
}).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Starts or stops the delivery of packets to ERTS.
-spec set_reading(port(), boolean()) -> ok.
set_reading(Port, true) -> command(Port, ?READ);
set_reading(Port, false) -> command(Port, ?PAUSE).

%%%===================================================================
%%% barrel_p2p_dist_output
%%%===================================================================

-spec open(barrel_p2p_nif:stream()) -> port().
open(Stream) ->
    Token = barrel_p2p_nif:dist_port_token(Stream),
    Settings = [
        barrel_p2p_config:get(busy_poll_us),
        barrel_p2p_config:get(send_window),
        barrel_p2p_config:get(receive_window)
    ],
    try
        Port = barrel_p2p_native:open_driver([binary]),
        [] = erlang:port_control(Port, ?ATTACH, [<<Number:64>> || Number <- [Token | Settings]]),
        Port
    catch
        error:Reason ->
            ok = barrel_p2p_endpoint_report:no_port(Reason),
            exit({no_port, Reason})
    end.

-spec start(port(), barrel_p2p_nif:stream(), erlang:dist_handle()) -> #state{}.
start(Port, _Stream, DHandle) ->
    _ = erlang:monitor(port, Port),
    #state{port = Port, handle = DHandle}.

-spec handle_message(term(), #state{}) -> barrel_p2p_dist_output:outcome(#state{}).
handle_message(wake, #state{port = Port} = State) ->
    {command(Port, ?WAKE), State};
handle_message({barrel_p2p, _Stream, _Signal}, #state{port = Port} = State) ->
    {command(Port, ?WAKE), State};
handle_message(queued, State) ->
    {queued, State};
handle_message({source_ended, Generation, 1}, #state{generation = Generation} = State) ->
    {{ended, finished}, State};
handle_message({source_ended, Generation, 0}, #state{generation = Generation} = State) ->
    {{ended, failed}, State};
handle_message({source_ended, _Former, _IsFinished}, State) ->
    {ok, State};
handle_message({'DOWN', _, port, Port, _Reason}, #state{port = Port}) ->
    exit(connection_closed);
handle_message(Unexpected, _State) ->
    exit({unexpected_message, Unexpected}).

-spec write_to(barrel_p2p_nif:stream(), #state{}) -> #state{}.
write_to(Stream, #state{port = Port} = State) ->
    ok = pass_stream(Port, ?WRITE_TO, Stream),
    State.

-spec read_from(barrel_p2p_nif:stream(), #state{}) -> #state{}.
read_from(Stream, #state{port = Port, generation = Generation} = State) ->
    %% Fails if the stream is closed, but the port still reads it to the end.
    _ = barrel_p2p_nif:dist_owner(Stream, input, self()),
    ok = pass_stream(Port, ?READ_FROM, Stream),
    State#state{generation = (Generation + 1) rem (1 bsl 32)}.

-spec set_fetching(held | open, #state{}) -> #state{}.
set_fetching(held, #state{port = Port} = State) ->
    ok = command(Port, ?HOLD),
    State;
set_fetching(open, #state{port = Port} = State) ->
    ok = command(Port, ?RELEASE),
    State.

-spec flush(#state{}) -> ok.
flush(#state{port = Port} = State) ->
    ok = command(Port, ?FLUSH),
    await_flushed(State, ?MAX_FLUSH_YIELDS).

-spec stats_source(#state{}) -> port().
stats_source(#state{port = Port}) ->
    Port.

-spec stats(port()) -> barrel_p2p_dist_ctrl:stats() | closed.
stats(Port) ->
    case control(Port, ?STATS) of
        <<Received:64, Sent:64, Silent:64, _Busy:64>> -> #{counts => {Received, Sent}, silent_ms => Silent};
        closed -> closed
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

pass_stream(Port, Command, Stream) ->
    Token = barrel_p2p_nif:dist_port_token(Stream),
    try erlang:port_control(Port, Command, <<Token:64>>) of
        [] -> ok
    catch
        error:badarg -> barrel_p2p_dist_ctrl:await_exit_signal()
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
