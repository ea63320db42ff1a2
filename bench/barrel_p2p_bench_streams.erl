%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures application streams.
-module(barrel_p2p_bench_streams).

-export([main/0]).
%% On the nodes
-export([serve/0, rate/3, tls/2, round_trips/3, saturated/4, serve_tcp/0, open_many/2, resident/0]).

-define(TAG, <<"bench">>).
-define(PIECE, 65536).
-define(BYTES, 1073741824).
-define(MANY, 10000).
-define(ROUND_TRIPS, 5000).
%% Registered names on the receiving node.
-define(SINK, bench_sink).
-define(ECHO, bench_echo).

-spec main() -> no_return().
main() ->
    barrel_p2p_bench_services:main(fun run/0).

run() ->
    {ok, Cluster} = barrel_p2p_test_cluster:start(2),
    [A, B] = barrel_p2p_test_cluster:nodes(Cluster),
    Call = fun(Node, Function, Arguments) ->
        barrel_p2p_test_cluster:call(Cluster, Node, ?MODULE, Function, Arguments)
    end,
    io:format("Erlang/OTP ~s, ~p schedulers~n~n", [erlang:system_info(otp_release), erlang:system_info(schedulers)]),
    Tls = Call(B, serve, []),
    Tcp = Call(B, serve_tcp, []),
    Ways = [
        {"distribution channel", fun() -> Call(A, rate, [B, distribution, 1]) end},
        {"one stream", fun() -> Call(A, rate, [B, streams, 1]) end},
        {"16 streams", fun() -> Call(A, rate, [B, streams, 16]) end},
        {"ssl:send, TLS 1.3 over TCP", fun() -> Call(A, tls, [Tls, ?BYTES div 8]) end}
    ],
    [io:format("~-52s ~6b MiB/s~n", [What, round(Measure())]) || {What, Measure} <- Ways],
    io:format("~n", []),
    [
        io:format("~-52s p50 ~b us, p99 ~b us~n", [["round trip of ", atom_to_list(Way), ", ", When], P50, P99])
     || Way <- [distribution, gossip],
        {When, {P50, P99}} <- [
            {"quiet", Call(A, round_trips, [Way, B, ?ROUND_TRIPS])},
            {"beside four streams", Call(A, saturated, [Way, B, streams, 4])},
            {"beside four of TCP", Call(A, saturated, [Way, B, Tcp, 4])}
        ]
    ],
    Before = [Call(Node, resident, []) || Node <- [A, B]],
    Opener = Call(A, open_many, [B, ?MANY]),
    After = [Call(Node, resident, []) || Node <- [A, B]],
    [More, Other] = [(Now - Then) / ?MANY / 1024 || {Now, Then} <- lists:zip(After, Before)],
    io:format("~n~b open streams: ~.1f KiB each for the opener, ~.1f KiB for the other side~n", [?MANY, More, Other]),
    true = barrel_p2p_test_cluster:call(Cluster, A, erlang, exit, [Opener, kill]),
    barrel_p2p_test_cluster:stop(Cluster).

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% @private Starts the receiving processes. Returns the port and the client options of the TLS listener.
serve() ->
    Sink = spawn(fun sink/0),
    true = register(?SINK, Sink),
    Echo = spawn(fun echo/0),
    true = register(?ECHO, Echo),
    ok = barrel_p2p_plumtree:subscribe(Echo, there),
    ok = barrel_p2p_streams:register_acceptor(?TAG, Sink),
    {ok, _} = application:ensure_all_started(ssl),
    Key = [{key, {namedCurve, secp256r1}}, {digest, sha256}],
    Chain = #{root => Key, intermediates => [], peer => Key},
    #{server_config := Server, client_config := Client} = public_key:pkix_test_data(#{server_chain => Chain, client_chain => Chain}),
    Caller = self(),
    %% the listener must outlive this call, so it gets its own process
    Listener = spawn(fun() ->
        {ok, Listen} = ssl:listen(0, [binary, {active, false}, {versions, ['tlsv1.3']} | Server]),
        {ok, {_, Port}} = ssl:sockname(Listen),
        Caller ! {self(), Port},
        tls_sink(Listen)
    end),
    receive
        {Listener, Port} -> {Port, Client}
    end.

%% @private Starts a TCP listener that discards all data. Returns its port.
serve_tcp() ->
    Caller = self(),
    Listener = spawn(fun() ->
        {ok, Listen} = gen_tcp:listen(0, [binary, {active, false}, {ip, {127, 0, 0, 1}}]),
        Caller ! {self(), inet:port(Listen)},
        tcp_sink(Listen)
    end),
    receive
        {Listener, {ok, Port}} -> Port
    end.

tcp_sink(Listen) ->
    {ok, Socket} = gen_tcp:accept(Listen),
    ok = gen_tcp:controlling_process(Socket, spawn(fun() -> receive_all(Socket) end)),
    tcp_sink(Listen).

receive_all(Socket) ->
    _ = inet:setopts(Socket, [{active, true}]),
    receive
        {tcp_closed, Socket} -> ok;
        {tcp, Socket, _} -> receive_all(Socket)
    end.

%% Discards data, and confirms the last message or the end of a stream.
sink() ->
    receive
        {piece, _Piece} ->
            sink();
        {last, From} ->
            From ! {?SINK, done},
            sink();
        {barrel_p2p_stream, Stream, fin} ->
            ok = barrel_p2p_streams:close(Stream),
            sink();
        {barrel_p2p_stream, _Stream, _Event} ->
            sink()
    end.

echo() ->
    receive
        {plumtree_broadcast, {there, N}} ->
            ok = barrel_p2p_plumtree:broadcast(back, N),
            echo();
        {From, N} ->
            From ! {?ECHO, N},
            echo()
    end.

tls_sink(Listen) ->
    {ok, Accepted} = ssl:transport_accept(Listen),
    {ok, Socket} = ssl:handshake(Accepted),
    tls_read(Socket),
    tls_sink(Listen).

tls_read(Socket) ->
    case ssl:recv(Socket, 0) of
        {ok, _} -> tls_read(Socket);
        {error, closed} -> ok
    end.

%% @private MiB per second, measured until the receiver confirms the end.
rate(Node, distribution, 1) ->
    Piece = {piece, binary:copy(<<7>>, ?PIECE)},
    measured(?BYTES, fun() ->
        _ = [{?SINK, Node} ! Piece || _ <- lists:seq(1, ?BYTES div ?PIECE)],
        {?SINK, Node} ! {last, self()},
        receive
            {?SINK, done} -> ok
        end
    end);
rate(Node, streams, Number) ->
    Piece = binary:copy(<<7>>, ?PIECE),
    measured(?BYTES, fun() ->
        Writer = fun() ->
            {ok, Stream} = barrel_p2p_streams:open(?TAG, Node),
            _ = [ok = barrel_p2p_streams:send(Stream, Piece) || _ <- lists:seq(1, ?BYTES div ?PIECE div Number)],
            ok = barrel_p2p_streams:send(Stream, [], fin),
            %% the sink closes the stream when it has read everything
            receive
                {barrel_p2p_stream, Stream, {closed, normal}} -> ok
            end
        end,
        Writers = [spawn_monitor(Writer) || _ <- lists:seq(1, Number)],
        [
            receive
                {'DOWN', Monitor, process, Pid, normal} -> ok
            end
         || {Pid, Monitor} <- Writers
        ]
    end).

%% @private MiB per second over TLS.
tls({Port, Client}, Bytes) ->
    {ok, _} = application:ensure_all_started(ssl),
    Options = [binary, {active, false}, {versions, ['tlsv1.3']}, {verify, verify_none} | proplists:delete(verify, Client)],
    {ok, Socket} = ssl:connect({127, 0, 0, 1}, Port, Options),
    Piece = binary:copy(<<7>>, ?PIECE),
    measured(Bytes, fun() ->
        _ = [ok = ssl:send(Socket, Piece) || _ <- lists:seq(1, Bytes div ?PIECE)],
        ssl:close(Socket)
    end).

measured(Bytes, Work) ->
    {Microseconds, _} = timer:tc(Work),
    Bytes / Microseconds * 1000000 / 1048576.

%% @private The median and the 99th percentile of round trips by message or by broadcast, in microseconds.
round_trips(Way, Node, Number) ->
    ok = barrel_p2p_plumtree:subscribe(self(), back),
    Took = lists:sort([element(1, timer:tc(fun() -> round_trip(Way, Node, N) end)) || N <- lists:seq(1, Number)]),
    ok = barrel_p2p_plumtree:unsubscribe(self()),
    {lists:nth(Number div 2, Took), lists:nth(Number * 99 div 100, Took)}.

round_trip(distribution, Node, N) ->
    {?ECHO, Node} ! {self(), N},
    receive
        {?ECHO, N} -> ok
    end;
round_trip(gossip, _Node, N) ->
    ok = barrel_p2p_plumtree:broadcast(there, N),
    receive
        {plumtree_broadcast, {back, N}} -> ok
    end.

%% @private Measures round trips while `Number' streams or TCP connections send without a pause.
saturated(Way, Node, To, Number) ->
    Piece = binary:copy(<<7>>, ?PIECE),
    Write = fun() ->
        case To of
            streams ->
                {ok, Stream} = barrel_p2p_streams:open(?TAG, Node),
                write(fun() -> barrel_p2p_streams:send(Stream, Piece) end);
            Port ->
                {ok, Socket} = gen_tcp:connect({127, 0, 0, 1}, Port, []),
                write(fun() -> gen_tcp:send(Socket, Piece) end)
        end
    end,
    Writers = [spawn(Write) || _ <- lists:seq(1, Number)],
    _ = round_trips(Way, Node, ?ROUND_TRIPS div 10),
    Measured = round_trips(Way, Node, ?ROUND_TRIPS),
    _ = [exit(Writer, kill) || Writer <- Writers],
    Measured.

write(Send) ->
    ok = Send(),
    write(Send).

%% @private Opens streams and sends a few bytes on each. Returns the process that owns them.
open_many(Node, Number) ->
    Caller = self(),
    Opener = spawn(fun() ->
        Streams = [
            begin
                {ok, Stream} = barrel_p2p_streams:open(?TAG, Node),
                ok = barrel_p2p_streams:send(Stream, <<"hello">>),
                Stream
            end
         || _ <- lists:seq(1, Number)
        ],
        Caller ! {self(), length(Streams)},
        receive
            never -> Streams
        end
    end),
    receive
        {Opener, Number} -> Opener
    end.

%% @private Resident memory of this VM, in bytes.
resident() ->
    _ = [erlang:garbage_collect(Pid) || Pid <- processes()],
    {ok, Text} = file:read_file("/proc/self/statm"),
    [_, Pages | _] = binary:split(Text, <<" ">>, [global]),
    binary_to_integer(Pages) * 4096.
