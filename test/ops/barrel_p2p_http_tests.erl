%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The HTTP server with bad, slow and idle clients. `barrel_p2p_page_tests' has its pages.
-module(barrel_p2p_http_tests).

-include_lib("eunit/include/eunit.hrl").

-define(WAIT_MS, 30000).
%% A timeout of the server that no test reaches.
-define(NEVER_MS, 600000).
%% A client must send its first bytes within this time, also on a machine that stalls.
-define(SHORT_MS, 2500).
-define(LOOPBACK, {127, 0, 0, 1}).
-define(LARGE_BYTES, (1 bsl 20)).
-define(GET(Path), ["GET ", Path, " HTTP/1.1\r\nHost: x\r\n"]).

server_test_() ->
    Tests = [
        {?NEVER_MS, fun requests_over_a_limit_are_refused_before_they_end/1},
        {?NEVER_MS, fun requests_at_the_limits_are_served/1},
        {?NEVER_MS, fun malformed_requests_are_refused/1},
        {?NEVER_MS, fun damaged_requests_crash_no_process/1},
        {?NEVER_MS, fun a_connection_serves_several_requests/1},
        {?NEVER_MS, fun content_is_never_taken_for_a_request/1},
        {?NEVER_MS, fun a_client_that_has_closed_its_side_gets_the_whole_response/1},
        {?NEVER_MS, fun a_new_client_displaces_the_oldest_and_memory_stays_bounded/1},
        {?SHORT_MS, fun idle_and_slow_clients_are_disconnected/1},
        {?SHORT_MS, fun a_client_that_does_not_read_is_disconnected/1}
    ],
    [
        {atom_to_list(element(2, erlang:fun_info(Test, name))), {timeout, 120, {spawn, fun() -> with_server(Ms, Test) end}}}
     || {Ms, Test} <- Tests
    ].

the_unspecified_ipv6_address_serves_each_family_of_the_system_test() ->
    Handler = fun(_Request) -> {200, [], ""} end,
    Options = #{ip => {0, 0, 0, 0, 0, 0, 0, 0}, port => 0, handler => Handler, timeout_ms => ?NEVER_MS},
    {ok, Server} = barrel_p2p_http:start_link(Options),
    {ok, Interfaces} = inet:getifaddrs(),
    Ipv6 = [Ip || {_, Fields} <- Interfaces, {addr, {0, 0, 0, 0, 0, 0, 0, 1} = Ip} <- Fields],
    lists:foreach(
        fun(Ip) ->
            {ok, Socket} = gen_tcp:connect(Ip, port(Server), [{active, false}, {packet, line}]),
            ok = gen_tcp:send(Socket, [?GET("/"), "\r\n"]),
            ?assertMatch({ok, "HTTP/1.1 200" ++ _}, gen_tcp:recv(Socket, 0, ?WAIT_MS)),
            ok = gen_tcp:close(Socket)
        end,
        [?LOOPBACK | Ipv6]
    ),
    ok = gen_server:stop(Server).

requests_over_a_limit_are_refused_before_they_end({_, Port}) ->
    Large = binary:copy(<<"a">>, 2 bsl 20),
    Requests = [
        {414, ["GET /", Large]},
        {414, binary:copy(<<"\r\n">>, 5000)},
        {431, [?GET("/"), "Cookie: ", Large]},
        {431, [?GET("/"), "A: b\r\n", binary:copy(<<" folded\r\n">>, 5000)]},
        {431, [?GET("/"), binary:copy(<<"A: b\r\n">>, 101)]},
        {413, [?GET("/"), "Content-Length: 16777216\r\n\r\n", Large]},
        {413, [?GET("/"), "Expect: 100-continue\r\nContent-Length: ", binary:copy(<<"9">>, 9000), "\r\n\r\n"]},
        {411, [?GET("/"), "Transfer-Encoding: chunked\r\n\r\nffffff\r\n", Large]}
    ],
    ?assertEqual([[Status] || {Status, _} <- Requests], [statuses(exchange(Port, Bytes)) || {_, Bytes} <- Requests]).

requests_at_the_limits_are_served({_, Port}) ->
    Headers = ["Connection: close\r\nCookie: ", binary:copy(<<"a">>, 15000), "\r\n", binary:copy(<<"A: b\r\n">>, 97)],
    ?assertEqual([200], statuses(exchange(Port, [?GET(["/", binary:copy(<<"a">>, 8000)]), Headers, "\r\n"]))).

malformed_requests_are_refused({_, Port}) ->
    Requests = [
        {400, "\1\2\3\r\n"},
        {400, "HTTP/1.1 200 OK\r\n\r\n"},
        {400, "GET / HTTP/1.1\r\n\r\n"},
        {400, [?GET("/"), "Host: y\r\n\r\n"]},
        {400, [?GET("ready"), "\r\n"]},
        {400, [?GET("/"), "no colon\r\n\r\n"]},
        {400, [?GET("/"), "Content-Length: -1\r\n\r\n"]},
        {400, [?GET("/"), "Content-Length: 1\r\nContent-Length: 2\r\n\r\n"]},
        {505, "GET / HTTP/2.0\r\n\r\n"}
    ],
    ?assertEqual([[Status] || {Status, _} <- Requests], [statuses(exchange(Port, Bytes)) || {_, Bytes} <- Requests]),
    ?assertMatch([<<"HTTP/1.1 400", _/binary>>, <<>>], binary:split(exchange(Port, "HEAD / HTTP/1.1\r\n\r\n"), <<"\r\n\r\n">>)).

%% Each byte of a request is replaced in turn. A crash would close the connection without a response.
damaged_requests_crash_no_process({_, Port}) ->
    Request = iolist_to_binary([?GET("http://x:1/%41/../b?c"), "Content-Length: 0\r\nConnection: close\r\n"]),
    [
        begin
            <<Before:At/binary, _, After/binary>> = Request,
            Socket = send(Port, [Before, Byte, After, "\r\n\r\n"]),
            ok = gen_tcp:shutdown(Socket, write),
            ?assertMatch([Status | _] when Status =/= 500, statuses(read_all(Socket)), {At, Byte})
        end
     || At <- lists:seq(0, byte_size(Request) - 1), Byte <- [0, $\n, $\s, $%, $:, $[, 255]
    ].

a_connection_serves_several_requests({_, Port}) ->
    Responses = exchange(Port, [?GET("/a"), "\r\n\r\nHEAD /b HTTP/1.1\r\nHost: x\r\n\r\nGET /c HTTP/1.0\r\n\r\n"]),
    ?assertEqual([200, 200, 200], statuses(Responses)),
    ?assertEqual({match, [[<<"/a">>], [<<"/c">>]]}, re:run(Responses, "\r\n\r\n(/.)", [global, {capture, [1], binary}])),
    ?assertMatch({match, _}, re:run(Responses, "\r\ndate: \\w{3}, \\d\\d \\w{3} \\d{4} \\d\\d:\\d\\d:\\d\\d GMT\r\n")).

content_is_never_taken_for_a_request({_, Port}) ->
    Content = [?GET("/b"), "\r\n"],
    Length = integer_to_list(iolist_size(Content)),
    ?assertEqual([200], statuses(exchange(Port, [?GET("/a"), "Content-Length: ", Length, " \r\n\r\n", Content]))).

%% Small reads make the client the slower end, so the server often ends with output in its queue.
a_client_that_has_closed_its_side_gets_the_whole_response({_, Port}) ->
    Fetch = fun(Bytes) ->
        Socket = send(Port, [?GET("/large"), "\r\n"]),
        ok = inet:setopts(Socket, [{buffer, Bytes}]),
        ok = gen_tcp:shutdown(Socket, write),
        [_, Content] = binary:split(read_all(Socket), <<"\r\n\r\n">>),
        byte_size(Content)
    end,
    ?assertEqual([?LARGE_BYTES], lists:usort(lists:map(Fetch, lists:seq(400, 2000, 400)))).

%% SECURITY.md states the bound.
a_new_client_displaces_the_oldest_and_memory_stays_bounded({Server, Port}) ->
    Unfinished = [?GET(["/", binary:copy(<<"a">>, 8000)]), binary:copy(<<"A: ", 0:(160 * 8), "\r\n">>, 98)],
    [Oldest | _] = [send(Port, Bytes) || _ <- lists:seq(1, 70), Bytes <- [<<>>, Unfinished, [?GET("/large"), "\r\n"]]],
    ?assertEqual([200], statuses(exchange(Port, "GET /ready HTTP/1.0\r\n\r\n"))),
    ?assertEqual(<<>>, read_all(Oldest)),
    test_groups:await(fun() -> length(sockets(Port)) =< 128 end),
    Held = [
        Memory + lists:sum([Size || {_, Size, _} <- lists:ukeysort(1, Binaries), Size < ?LARGE_BYTES])
     || Pid <- element(2, process_info(Server, links)), is_pid(Pid), Pid =/= self(),
        [{memory, Memory}, {binary, Binaries}] <- [process_info(Pid, [memory, binary])]
    ],
    ?assert(length(Held) >= 127),
    ?assertEqual([], [Bytes || Bytes <- Held, Bytes > 256 * 1024]).

idle_and_slow_clients_are_disconnected({_, Port}) ->
    ?assertEqual(<<>>, exchange(Port, <<>>)),
    %% The time is for the whole head: more bytes do not extend it.
    Socket = send(Port, [?GET("/"), "A: "]),
    Trickle = fun Trickle() ->
        _ = gen_tcp:send(Socket, "a"),
        case gen_tcp:recv(Socket, 0, 20) of
            {error, timeout} -> Trickle();
            {ok, Bytes} -> Bytes
        end
    end,
    ?assertEqual([408], statuses(Trickle())),
    test_groups:await(fun() -> sockets(Port) =:= [] end).

a_client_that_does_not_read_is_disconnected({_, Port}) ->
    Socket = send(Port, [?GET("/large"), "\r\n"]),
    {ok, <<"HTTP/1.1 200">>} = gen_tcp:recv(Socket, 12, ?WAIT_MS),
    test_groups:await(fun() -> sockets(Port) =:= [] end),
    ?assert(byte_size(read_all(Socket)) < ?LARGE_BYTES).

an_ipv6_address_can_be_bound_test_() ->
    Ip = {0, 0, 0, 0, 0, 0, 0, 1},
    Test = fun() ->
        {ok, Server} = barrel_p2p_http:start_link(#{ip => Ip, port => 0, handler => fun(_) -> {200, [], ""} end, timeout_ms => ?NEVER_MS}),
        {ok, Socket} = gen_tcp:connect(Ip, port(Server), [binary, {active, false}]),
        ok = gen_tcp:send(Socket, "GET / HTTP/1.0\r\n\r\n"),
        ?assertEqual([200], statuses(read_all(Socket))),
        ok = gen_server:stop(Server)
    end,
    [{spawn, Test} || {ok, Interfaces} <- [inet:getifaddrs()], {_, Options} <- Interfaces, lists:member({addr, Ip}, Options)].

a_port_in_use_is_an_error_test() ->
    with_server(?NEVER_MS, fun({_, Port}) -> ?assertEqual({error, eaddrinuse}, start(Port, ?NEVER_MS)) end).

%%%===================================================================
%%% Internal
%%%===================================================================

with_server(TimeoutMs, Test) ->
    {ok, Server} = start(0, TimeoutMs),
    try
        Test({Server, port(Server)})
    after
        unlink(Server),
        gen_server:stop(Server, shutdown, ?WAIT_MS)
    end.

port(Server) ->
    {links, Links} = process_info(Server, links),
    [{ok, Port}] = [inet:port(Link) || Link <- Links, is_port(Link)],
    Port.

start(Port, TimeoutMs) ->
    Large = large(),
    Handler = fun
        (#{path := <<"/large">>}) -> {200, [], Large};
        (#{path := Path}) -> {200, [], Path}
    end,
    barrel_p2p_http:start_link(#{ip => ?LOOPBACK, port => Port, handler => Handler, timeout_ms => TimeoutMs}).

large() ->
    binary:copy(<<"x">>, ?LARGE_BYTES).

%% The server's ends of the connections, including those whose process has exited.
sockets(Port) ->
    [
        Socket
     || Socket <- erlang:ports(),
        erlang:port_info(Socket, name) =:= {name, "tcp_inet"},
        inet:port(Socket) =:= {ok, Port},
        {ok, Flags} <- [prim_inet:getstatus(Socket)],
        not lists:member(listen, Flags)
    ].

send(Port, Bytes) ->
    {ok, Socket} = gen_tcp:connect(?LOOPBACK, Port, [binary, {active, false}, {recbuf, 32768}]),
    ok = gen_tcp:send(Socket, Bytes),
    Socket.

exchange(Port, Bytes) ->
    read_all(send(Port, Bytes)).

read_all(Socket) ->
    read_all(Socket, <<>>).

read_all(Socket, Read) ->
    case gen_tcp:recv(Socket, 0, ?WAIT_MS) of
        {ok, Bytes} -> read_all(Socket, <<Read/binary, Bytes/binary>>);
        {error, closed} -> Read
    end.

statuses(Responses) ->
    case re:run(Responses, "HTTP/1.1 (\\d{3}) ", [global, {capture, [1], list}]) of
        {match, Found} -> [list_to_integer(Status) || [Status] <- Found];
        nomatch -> []
    end.
