%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Sends the frames of the live page to one viewer, one JSON document per line, until the connection ends.
%%%
%%% A viewer requests a frame only after it has written the previous one. So a slow viewer skips frames, and holds one at
%%% most. Runs in the process of the connection.
-module(barrel_p2p_page_viewer).

%% API
-export([run/2, fold/3]).

%% @doc Writes the frames of a feed that the caller has joined. Returns when the viewer sends anything, closes the
%% connection, or reads nothing for the socket's `send_timeout'.
-spec run(gen_tcp:socket(), Feed :: pid()) -> ok.
run(Socket, Feed) ->
    _ = inet:setopts(Socket, [{active, once}]),
    ok = barrel_p2p_page_feed:request_frame(Feed),
    await_frame(Socket, Feed, erlang:monitor(process, Feed)).

%% @doc Passes each frame to a function until that halts, for a connection that another server owns. The caller
%% has then left the feed, and has no message of it.
-spec fold(fun((Frame :: binary(), Acc) -> {cont | halt, Acc}), Acc, Feed :: pid()) -> Acc.
fold(Fun, Initial, Feed) ->
    Monitor = erlang:monitor(process, Feed),
    try
        fold(Fun, Initial, Feed, Monitor)
    after
        true = erlang:demonitor(Monitor, [flush]),
        ok = barrel_p2p_page_feed:leave(Feed)
    end.

fold(Fun, Acc, Feed, Monitor) ->
    ok = barrel_p2p_page_feed:request_frame(Feed),
    receive
        {frame, Feed, Frame} ->
            case Fun(Frame, Acc) of
                {cont, Next} -> fold(Fun, Next, Feed, Monitor);
                {halt, Last} -> Last
            end;
        {'DOWN', Monitor, process, Feed, _} ->
            Acc
    end.

send(Socket, Bytes, Feed, Monitor) ->
    case gen_tcp:send(Socket, Bytes) of
        ok ->
            ok = barrel_p2p_page_feed:request_frame(Feed),
            await_frame(Socket, Feed, Monitor);
        {error, _} ->
            ok
    end.

await_frame(Socket, Feed, Monitor) ->
    receive
        {frame, Feed, Frame} -> send(Socket, Frame, Feed, Monitor);
        {'DOWN', Monitor, process, Feed, _} -> ok;
        {tcp, Socket, _} -> ok;
        {tcp_closed, Socket} -> ok;
        {tcp_error, Socket, _} -> ok
    end.
