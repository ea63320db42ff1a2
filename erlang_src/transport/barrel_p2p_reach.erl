%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Probes whether an endpoint is reachable over UDP, without a link, a key or a node name.
%%%
%%% A QUIC server answers a packet of an unknown version with a Version Negotiation packet (RFC 9000,
%%% section 6). The probe sends a reserved version from a temporary port. Any reply shows that the path works
%%% in both directions.
-module(barrel_p2p_reach).

%% API
-export([ask/1, ask_from/2]).

-export_type([answer/0]).

-type answer() :: {barrel_p2p_discovery:address(), {ok, Microseconds :: non_neg_integer()} | {error, timeout | term()}}.

%% Datagrams can be lost, so a probe makes several attempts.
-define(ATTEMPTS, 6).
-define(ATTEMPT_MS, 500).
-define(REMOTE_TIMEOUT_MS, ?ATTEMPTS * ?ATTEMPT_MS + 2000).

%% @doc Probes the addresses in parallel. Other nodes call this remotely.
-spec ask([barrel_p2p_discovery:address()]) -> [answer()].
ask(Addresses) ->
    Requests = [{Address, erpc:send_request(node(), fun() -> probe(Address) end)} || Address <- Addresses],
    [{Address, erpc:receive_response(Request)} || {Address, Request} <- Requests].

%% @doc Probes the addresses from each of `Nodes' in parallel. Nodes that do not reply are omitted.
-spec ask_from([node()], [barrel_p2p_discovery:address()]) -> [{node(), [answer()]}].
ask_from(Nodes, Addresses) ->
    Answers = barrel_p2p_remote:multicall(Nodes, ?MODULE, ask, [Addresses], ?REMOTE_TIMEOUT_MS),
    [{Node, Answer} || {Node, {ok, Answer}} <- lists:zip(Nodes, Answers)].

%%%===================================================================
%%% Internal
%%%===================================================================

probe({Ip, Port}) ->
    Family = case tuple_size(Ip) of 4 -> inet; 8 -> inet6 end,
    case gen_udp:open(0, [Family, binary, {active, false}]) of
        {ok, Socket} ->
            try gen_udp:connect(Socket, Ip, Port) of
                ok -> attempt(Socket, ?ATTEMPTS, #{});
                {error, _} = Error -> Error
            after
                gen_udp:close(Socket)
            end;
        %% for example, the machine has no IPv6
        {error, _} = Error ->
            Error
    end.

attempt(_Socket, 0, _Before) ->
    {error, timeout};
attempt(Socket, Left, Before) ->
    Id = rand:bytes(8),
    Sent = Before#{Id => erlang:monotonic_time(microsecond)},
    case gen_udp:send(Socket, packet(Id)) of
        ok ->
            case gen_udp:recv(Socket, 0, ?ATTEMPT_MS) of
                {ok, {_, _, Answer}} -> {ok, erlang:monotonic_time(microsecond) - sent_at(Answer, Sent)};
                {error, timeout} -> attempt(Socket, Left - 1, Sent);
                {error, _} = Error -> Error
            end;
        {error, _} = Error ->
            Error
    end.

%% Long header, reserved version, two 8-byte connection ids, and padding to the minimum size that a server answers.
packet(Id) ->
    Head = <<16#c0, 16#1a2a3a4a:32, 8, (rand:bytes(8))/binary, 8, Id/binary>>,
    <<Head/binary, 0:((1200 - byte_size(Head)) * 8)>>.

%% A reply may belong to an earlier attempt, which its connection id identifies.
sent_at(<<_, 0:32, 8, Id:8/binary, _/binary>>, Sent) when is_map_key(Id, Sent) -> map_get(Id, Sent);
sent_at(_Answer, Sent) -> lists:max(maps:values(Sent)).
