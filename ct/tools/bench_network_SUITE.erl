%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The network on which the benchmark counts the traffic of idle nodes.
-module(bench_network_SUITE).
-tier(slow).

-include_lib("stdlib/include/assert.hrl").

-export([all/0, init_per_suite/1, end_per_suite/1]).
-export([each_segment_counts_with_its_headers/1, a_cut_drops_packets_without_an_answer/1]).

-define(WAIT_MS, 30000).
-define(PORT, 9100).
-define(RECEIVER, {10, 92, 2, 2}).
%% IPv4 and UDP
-define(HEADERS, 28).
-define(UDP_SEGMENT(Size), {raw, 17, 103, <<Size:32/native>>}).

all() ->
    [each_segment_counts_with_its_headers, a_cut_drops_packets_without_an_answer].

init_per_suite(Config) ->
    case barrel_p2p_bench_place:veth_unavailable() of
        false -> Config;
        {true, Why} -> {skip, Why}
    end.

end_per_suite(_Config) ->
    ok.

each_segment_counts_with_its_headers(_Config) ->
    Router = barrel_p2p_bench_network:start_router(),
    {A, Sender} = add_machine(Router, 1),
    {B, Receiver} = add_machine(Router, 2),
    ok = inet:setopts(Sender, [?UDP_SEGMENT(100)]),
    ok = gen_udp:send(Sender, ?RECEIVER, ?PORT, binary:copy(<<0>>, 300)),
    [{ok, {_, _, <<_:100/binary>>}} = gen_udp:recv(Receiver, 0, ?WAIT_MS) || _ <- [1, 2, 3]],
    [?assertEqual(3 * (100 + ?HEADERS), barrel_p2p_bench_usage:ip_bytes(OsPid)) || OsPid <- [A, B]].

a_cut_drops_packets_without_an_answer(_Config) ->
    Router = barrel_p2p_bench_network:start_router(),
    {A, Sender} = add_machine(Router, 1),
    {_, Receiver} = add_machine(Router, 2),
    ok = barrel_p2p_bench_network:cut(Router, [2], [1]),
    ok = gen_udp:send(Sender, ?RECEIVER, ?PORT, <<1>>),
    ok = barrel_p2p_bench_network:heal(Router, [2], [1]),
    ok = gen_udp:send(Sender, ?RECEIVER, ?PORT, <<2>>),
    ?assertMatch({ok, {_, _, <<2>>}}, gen_udp:recv(Receiver, 0, ?WAIT_MS)),
    ?assertEqual(2 * (1 + ?HEADERS), barrel_p2p_bench_usage:ip_bytes(A)).

%% Returns a process and a socket on the machine. Both end with the case.
add_machine(Router, Number) ->
    Place = barrel_p2p_bench_network:add_machine(Router, Number, direct),
    {Program, Words} = barrel_p2p_bench_place:command(Place, "sh"),
    Port = open_port({spawn_executable, Program}, [{args, Words ++ ["-c", "echo $$; exec cat"]}, {line, 80}]),
    receive
        {Port, {data, {eol, OsPid}}} ->
            Namespace = "/proc/" ++ OsPid ++ "/ns/net",
            {ok, Socket} = gen_udp:open(?PORT, [binary, {active, false}, {netns, Namespace}]),
            {OsPid, Socket}
    after ?WAIT_MS -> error(no_process)
    end.
