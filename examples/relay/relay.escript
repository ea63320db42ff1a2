#!/usr/bin/env escript
%%! -noinput
%% SPDX-License-Identifier: Apache-2.0
%%
%% A UDP relay: forwards datagrams between any sender and one node. It has no keys, so it
%% can neither read nor forge the traffic.
%%
%%   escript examples/relay/relay.escript 9200 10.0.0.7 9100
%%
%% A node that cannot reach 10.0.0.7 itself names the relay instead:
%%
%%   {discovery_backends, [
%%       {barrel_p2p_discovery_static, #{nodes => [{'b@10.0.0.7', #{relay => {"relay.example", 9200}}}]}},
%%       barrel_p2p_discovery_file,
%%       barrel_p2p_discovery_dns]}

%% Each sender gets its own socket towards the node, so that replies can be routed back.
-define(MAX_SENDERS, 1000).
%% A sender that is silent for this time is dropped. A live link sends at least once a second.
-define(SILENT_MS, 60000).
%% The default receive buffer is too small for a burst. `buffer' must hold the largest datagram.
-define(OPTIONS, [binary, {active, true}, {recbuf, 4194304}, {buffer, 65536}]).

main([Port, Host, NodePort]) ->
    {ok, Ip} = inet:getaddr(Host, inet),
    {ok, Listen} = gen_udp:open(list_to_integer(Port), ?OPTIONS),
    {ok, Open} = inet:port(Listen),
    io:format("relay: UDP port ~b to ~s:~s~n", [Open, inet:ntoa(Ip), NodePort]),
    _ = erlang:send_after(?SILENT_MS, self(), sweep),
    forward(Listen, {Ip, list_to_integer(NodePort)}, #{}, #{});
main(_) ->
    io:put_chars(standard_error, "usage: escript relay.escript PORT HOST NODE_PORT\n"),
    halt(2).

%% Senders: #{Address => {Socket, active | silent}}. Sockets: #{Socket => Address}.
forward(Listen, Node, Senders, Sockets) ->
    receive
        {udp, Listen, Ip, Port, Datagram} ->
            From = {Ip, Port},
            case Senders of
                #{From := {Socket, _}} ->
                    _ = gen_udp:send(Socket, Node, Datagram),
                    forward(Listen, Node, Senders#{From := {Socket, active}}, Sockets);
                _ when map_size(Senders) < ?MAX_SENDERS ->
                    {ok, Socket} = gen_udp:open(0, ?OPTIONS),
                    _ = gen_udp:send(Socket, Node, Datagram),
                    forward(Listen, Node, Senders#{From => {Socket, active}}, Sockets#{Socket => From});
                _ ->
                    forward(Listen, Node, Senders, Sockets)
            end;
        {udp, Socket, _, _, Datagram} ->
            _ = gen_udp:send(Listen, maps:get(Socket, Sockets), Datagram),
            forward(Listen, Node, Senders, Sockets);
        sweep ->
            _ = erlang:send_after(?SILENT_MS, self(), sweep),
            Silent = [{From, Socket} || {From, {Socket, silent}} <- maps:to_list(Senders)],
            _ = [gen_udp:close(Socket) || {_, Socket} <- Silent],
            Left = maps:without([From || {From, _} <- Silent], Senders),
            forward(
                Listen,
                Node,
                maps:map(fun(_, {Socket, _}) -> {Socket, silent} end, Left),
                maps:without([Socket || {_, Socket} <- Silent], Sockets)
            )
    end.
