%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Sends the frames of the live page to one viewer, one JSON document per line, until the connection ends.
%%%
%%% A viewer requests a frame only after it has written the previous one. So a slow viewer skips frames, and holds one at
%%% most. Runs in the `httpd' process of the connection, which traps exits.
-module(barrel_p2p_page_viewer).

%% API
-export([run/2]).

%% A viewer that reads nothing for this long is disconnected, which frees its place.
-define(SEND_TIMEOUT_MS, 5000).
%% The system's default grows to megabytes of outdated frames.
-define(SEND_BUFFER_BYTES, 32768).

%% @doc Writes the response with these additional headers, and closes the socket at its end. After an error nothing has
%% been written.
-spec run(gen_tcp:socket(), Headers :: [{string(), string()}]) -> ok | {error, {full, MaxViewers :: pos_integer()}}.
run(Socket, Headers) ->
    case barrel_p2p_page_feed:join() of
        {ok, Feed} ->
            Monitor = erlang:monitor(process, Feed),
            %% without `linger', closing waits for a viewer that does not read
            _ = inet:setopts(Socket, [
                {active, once}, {linger, {true, 0}}, {send_timeout, ?SEND_TIMEOUT_MS}, {sndbuf, ?SEND_BUFFER_BYTES}
            ]),
            send(Socket, head(Headers), Feed, Monitor),
            erlang:demonitor(Monitor, [flush]),
            ok = gen_tcp:close(Socket),
            %% ends the `httpd' process, which would wait for another request; the feed monitors it
            self() ! {tcp_closed, Socket},
            ok;
        {error, _} = Error ->
            Error
    end.

head(Headers) ->
    All = [{"content-type", "application/x-ndjson"}, {"connection", "close"} | Headers],
    ["HTTP/1.1 200 OK\r\n", [[Name, ": ", Value, "\r\n"] || {Name, Value} <- All], "\r\n"].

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
        {'EXIT', _, _} -> ok;
        {tcp, Socket, _} -> ok;
        {tcp_closed, Socket} -> ok;
        {tcp_error, Socket, _} -> ok
    end.
