%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Clusters on several machines of one LAN: the traffic of a join, and staying connected. Needs root.
-module(lan_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    a_joining_node_receives_a_map_once/1,
    a_node_killed_right_after_a_join_returns_from_another_machine/1,
    the_smallest_active_view_holds_machines_together/1,
    dials_to_switched_off_hosts_do_not_fill_the_socket/1
]).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        a_joining_node_receives_a_map_once,
        a_node_killed_right_after_a_join_returns_from_another_machine,
        the_smallest_active_view_holds_machines_together,
        dials_to_switched_off_hosts_do_not_fill_the_socket
    ].

init_per_testcase(_Case, Config) ->
    case netns:create_lan(Config, [a, b, c]) of
        {ok, Machines} -> [{machines, Machines} | Config];
        {error, Why} -> {skip, Why}
    end.

%%%===================================================================
%%% Cases
%%%===================================================================

%% Several nodes with the map on one machine, the joining node on the second, a member without the map on the third.
a_joining_node_receives_a_map_once(Config) ->
    Keeps = [{replicated_maps, [{m, #{}}]}],
    [Contact | _] = Keepers = [start(Config, a, N, Keeps) || N <- lists:seq(1, prove:rounds(3, 7))],
    Other = start(Config, c, 8, []),
    [netns:join(Vm, contact(Contact)) || Vm <- tl(Keepers) ++ [Other]],
    Fill = fun() -> [ok = barrel_p2p:map_put(m, Key, rand:bytes(1000)) || Key <- lists:seq(1, 2300)] end,
    cluster:run(Contact, Fill),
    HasAll = fun() -> length(barrel_p2p:map_keys(m)) =:= 2300 end,
    [netns:await(Vm, HasAll) || Vm <- Keepers],
    {OtherIn, OtherOut} = traffic(Other),
    New = start(Config, b, 9, Keeps),
    netns:join(New, contact(Contact)),
    netns:await(New, HasAll),
    netns:await(New, fun() -> is_map_key(maps, barrel_p2p_gossip:sync_lags()) end),
    ct:log("received and sent: ~p", [traffic(New)]),
    ?assertMatch({In, Out} when In =< 3000000 andalso Out < 500000, traffic(New)),
    ?assertMatch({In, Out} when In - OtherIn < 500000 andalso Out - OtherOut < 500000, traffic(Other)).

%% The other node cannot know the new address, and the killed node has no configured contact.
a_node_killed_right_after_a_join_returns_from_another_machine(Config) ->
    [Killed, Other] = [start(Config, a, 1, []), start(Config, b, 2, [])],
    netns:join(Other, contact(Killed)),
    netns:await_members([Killed, Other]),
    %% the neighbour is stored in the file of the maps
    ok = cluster:await_disk(Killed),
    ok = cluster:kill(Killed),
    netns:await_members([start(Config, c, 1, []), Other]),
    ?assertEqual(pong, cluster:call(Other, net_adm, ping, [Killed])).

the_smallest_active_view_holds_machines_together(Config) ->
    [Contact | Others] = Vms = [start(Config, Machine, N, [{active_size, 1}]) || {N, Machine} <- lists:enumerate([a, b, c])],
    [netns:join(Vm, contact(Contact)) || Vm <- Others],
    netns:await_members(Vms),
    [netns:await(Vm, fun() -> length(barrel_p2p:active_view()) =:= 2 end) || Vm <- Vms].

%% Datagrams that wait for ARP count against their socket. By default Linux gives it twice 212992 bytes.
dials_to_switched_off_hosts_do_not_fill_the_socket(Config) ->
    [A, B] = [start(Config, a, 1, []), start(Config, b, 2, [])],
    Off = [list_to_atom("off@10.91.0." ++ integer_to_list(N)) || N <- lists:seq(100, 249)],
    {Joined, Results, Queued} = cluster:call(A, erlang, apply, [
        fun() ->
            Pings = [erpc:send_request(node(), net_adm, ping, [Node]) || Node <- Off],
            Join = erpc:send_request(node(), barrel_p2p, join, [{B, {{10, 91, 0, 2}, 9100}}, #{await => 30000}]),
            {Pongs, Most} = lists:mapfoldl(fun watch_send_queue/2, 0, Pings),
            {erpc:receive_response(Join), lists:usort(Pongs), Most}
        end,
        []
    ]),
    ?assertEqual({ok, [pang]}, {Joined, Results}),
    ?assert(Queued > 0 andalso Queued < 100000, {queued, Queued}).

%%%===================================================================
%%% Steps
%%%===================================================================

%% Returns the result of a request, and the most bytes that the socket of the endpoint has held until then.
watch_send_queue(Request, Most) ->
    {ok, Sockets} = file:read_file("/proc/net/udp6"),
    %% 238C is the default port, and only the main socket has no peer
    {match, [Hex]} = re:run(Sockets, ":238C 0+:0000 \\S+ ([0-9A-F]+):", [{capture, all_but_first, list}]),
    Queued = max(Most, list_to_integer(Hex, 16)),
    case erpc:wait_response(Request, 20) of
        {response, Result} -> {Result, Queued};
        no_response -> watch_send_queue(Request, Queued)
    end.

start(Config, Machine, N, Env) ->
    Name = list_to_atom(lists:concat([n, N, "@lan.test"])),
    netns:start_member(Config, ?config(machines, Config), Machine, Name, Env).

%% The first node of machine a has the default port.
contact(Node) ->
    {Node, {{10, 91, 0, 1}, 9100}}.

traffic(Vm) ->
    #{received_bytes := In, sent_bytes := Out} = cluster:call(Vm, barrel_p2p_endpoint, info, []),
    {In, Out}.
