%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Dials a contact from DNS over UDP, and over TCP if that fails. The transport does the same
%%% for a contact with a name. Each search and each of its dials runs in a temporary process.
%%%
%%% The `tcp_port' of a contact is not known before the join. It is most likely that of this node,
%%% or the number of the contact's UDP port. A node without a `tcp_port' does not guess, because
%%% another service may have that port.
-module(barrel_p2p_tcp_fallback).

%% API
-export([identify/1]).

%% TCP follows after this part of `auth_handshake_timeout', as in the transport.
-define(UDP_LEAD_DIVISOR, 10).

%% @doc Like {@link barrel_p2p_join:identify/1}. If no node answers, the error is that of UDP.
-spec identify(barrel_p2p_join:address()) -> {ok, node()} | {error, Reason :: term()}.
identify(Address) ->
    case tcp_addresses(Address, barrel_p2p_settings:value(tcp_port)) of
        [] ->
            barrel_p2p_join:identify(Address);
        Tcp ->
            %% The results of the slower dials must not reach the caller's mailbox.
            Search = erpc:send_request(node(), fun() -> search(Address, Tcp) end),
            erpc:receive_response(Search)
    end.

tcp_addresses({Ip, UdpPort}, OwnPort) when is_tuple(Ip), is_integer(OwnPort), OwnPort > 0 ->
    [{tcp, {Ip, Port}} || Port <- lists:uniq([OwnPort, UdpPort])];
tcp_addresses(_Address, _OwnPort) ->
    [].

%% A closed UDP port may be that of a TCP balancer. A host whose node is still starting refuses the
%% connection at once as well.
search(Address, Tcp) ->
    ok = start_dials(udp, [Address]),
    receive
        {udp, {error, {connect, _}} = Failure} -> dial_tcp(Tcp, Failure);
        {udp, Result} -> Result
    after barrel_p2p_config:get(auth_handshake_timeout) div ?UDP_LEAD_DIVISOR ->
        dial_tcp(Tcp, pending)
    end.

dial_tcp(Addresses, Udp) ->
    ok = start_dials(tcp, Addresses),
    await_answer(Udp, length(Addresses), none).

%% A guessed port may belong to another node of that host, or to this one. A refusal over TCP
%% therefore counts only after all dials have failed.
await_answer({error, _} = Udp, 0, none) ->
    Udp;
await_answer({error, _}, 0, Refusal) ->
    Refusal;
await_answer(Udp, OpenTcp, Refusal) ->
    receive
        {udp, {error, {connect, _}} = Failure} -> await_answer(Failure, OpenTcp, Refusal);
        {udp, Result} -> Result;
        {tcp, {ok, Node}} when Node =/= node() -> {ok, Node};
        {tcp, {error, {auth, _}} = Refused} -> await_answer(Udp, OpenTcp - 1, Refused);
        {tcp, _} -> await_answer(Udp, OpenTcp - 1, Refusal)
    end.

start_dials(Protocol, Addresses) ->
    Search = self(),
    Dial = fun(Address) -> Search ! {Protocol, barrel_p2p_join:identify(Address)} end,
    lists:foreach(fun(Address) -> barrel_p2p_spawn:linked(fun() -> Dial(Address) end) end, Addresses).
