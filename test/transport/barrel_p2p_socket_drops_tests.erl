%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_socket_drops_tests).

-include_lib("eunit/include/eunit.hrl").

-define(SENT, 50).

datagrams_that_do_not_fit_into_the_buffer_are_counted_test_() ->
    [
        ?_test(overflow(Socket, Ip))
     || os:type() =:= {unix, linux},
        Ip <- [{127, 0, 0, 1}, {0, 0, 0, 0, 0, 0, 0, 1}],
        {ok, Socket} <- [gen_udp:open(0, [{ip, Ip}, {active, false}, {recbuf, 4096}])]
    ].

overflow(Socket, Ip) ->
    {ok, Address} = inet:sockname(Socket),
    ?assertEqual({ok, 0}, barrel_p2p_socket_drops:count(Address)),
    {ok, Sender} = gen_udp:open(0, [{ip, Ip}]),
    [ok = gen_udp:send(Sender, Address, <<0:8000>>) || _ <- lists:seq(1, ?SENT)],
    {ok, Dropped} = barrel_p2p_socket_drops:count(Address),
    ?assert(Dropped > 0 andalso Dropped < ?SENT),
    [ok = gen_udp:close(One) || One <- [Socket, Sender]],
    ?assertEqual(unknown, barrel_p2p_socket_drops:count(Address)).
