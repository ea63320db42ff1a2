%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about paths that do not work: a running member without any, a hop whose MTU is too
%%% small for a relay, and a load balancer that always chooses one backend.
-module(barrel_p2p_doctor_path_faults).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, local_facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: #{
    %% `Witness' is a neighbour that the member has answered after the failed dial
    without_path := [{node(), Witness :: node(), [barrel_p2p_nif:path_failure()]}],
    narrow := [Peer :: binary()],
    sticky := [{udp | tcp, barrel_p2p_discovery:address(), Backend :: binary()}]
}.

%% The members that are dialled again. Each dial may involve many relays.
-define(MAX_DIALS, 8).
%% Each witness opens a channel to the member.
-define(MAX_WITNESSES, 5).
%% Longer than the default `net_setuptime'.
-define(DIAL_MS, 10000).
-define(WITNESS_MS, 5000).
%% A QUIC datagram of 1200 bytes with the headers of a circuit, of UDP and of IP.
-define(IPV4_MTU, 1238).
-define(IPV6_MTU, 1258).

%% @doc Dials the members again whose latest dial has failed, because that dial may be old or may
%% have asked only some relays. Takes up to 15 s if there are any.
-spec facts() -> facts().
facts() ->
    #{unreached := Dials, narrow := Narrow, sticky := Sticky} = barrel_p2p_endpoint:path_report(),
    Members = maps:from_list([{atom_to_binary(Node), Node} || Node <- barrel_p2p_directory:members()]),
    Suspects = maps:values(maps:with([Name || #{name := Name} <- Dials], Members)),
    Requests = [
        erpc:send_request(node(), fun() -> dial_again(Node) end)
     || Node <- lists:sublist(Suspects, ?MAX_DIALS)
    ],
    #{
        without_path => lists:flatmap(fun erpc:receive_response/1, Requests),
        narrow => Narrow,
        sticky => Sticky
    }.

%% @doc Dials no member.
-spec local_facts() -> facts().
local_facts() ->
    #{narrow := Narrow, sticky := Sticky} = barrel_p2p_endpoint:path_report(),
    #{without_path => [], narrow => Narrow, sticky => Sticky}.

dial_again(Node) ->
    Start = erlang:monotonic_time(millisecond),
    try barrel_p2p_remote:call(Node, erlang, node, [], ?DIAL_MS) of
        _ -> []
    catch
        _:_ -> find_witness(Node, barrel_p2p_path_failures:since(Node, Start))
    end.

%% A member that has just died is still up in the directory, but answers no neighbour.
find_witness(_Node, []) ->
    [];
find_witness(Node, Failures) ->
    Neighbours = lists:sublist(barrel_p2p:active_view() -- [Node], ?MAX_WITNESSES),
    Answers = barrel_p2p_remote:multicall(Neighbours, net_adm, ping, [Node], ?WITNESS_MS),
    case lists:keyfind({ok, pong}, 2, lists:zip(Neighbours, Answers)) of
        {Witness, _} -> [{Node, Witness, Failures}];
        false -> []
    end.

%% @doc Only a member without a path is a warning. With the other findings all links may work.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{without_path := WithoutPath, narrow := Narrow, sticky := Sticky}) ->
    lists:map(fun no_path/1, WithoutPath) ++ narrow(Narrow) ++ lists:map(fun sticky/1, Sticky).

no_path({Node, Witness, Failures}) ->
    barrel_p2p_finding:new(
        no_path,
        warning,
        io_lib:format("~ts is up and answers ~ts, but this node has no path to it: ~ts", [
            Node, Witness, barrel_p2p_path_failures:format(Failures)
        ]),
        no_path_remedy(lists:keyfind(refused, 2, Failures)),
        #{peer => Node, paths => lists:map(fun barrel_p2p_path_failures:to_map/1, Failures)}
    ).

no_path_remedy(false) ->
    "let UDP pass between the two nodes, set tcp_port there, "
    "or set relay to true on a member that reaches both";
no_path_remedy({_Path, refused}) ->
    "the logs of both nodes say why the handshake failed; if another node has that address, "
    "set relay to true on a member that reaches both".

narrow([]) ->
    [];
narrow(Peers) ->
    [
        barrel_p2p_finding:new(
            narrow_path,
            notice,
            io_lib:format(
                "the MTU of the path to ~ts is too small for relayed links, "
                "which need ~b bytes, or ~b with IPv6",
                [lists:join(", ", Peers), ?IPV4_MTU, ?IPV6_MTU]
            ),
            "raise the MTU of that path, or set tcp_port on the relay",
            #{peers => Peers, needed_mtu => #{ipv4 => ?IPV4_MTU, ipv6 => ?IPV6_MTU}}
        )
    ].

sticky({Protocol, Address, Backend}) ->
    Text = barrel_p2p_host:format_address(Address),
    barrel_p2p_finding:new(
        sticky_balancer,
        notice,
        [
            ["every dial to ", string:uppercase(atom_to_list(Protocol)), " ", Text, " reaches "],
            [Backend, "; links work, but no second relay stands by"]
        ],
        "if that is a load balancer, let it choose its backends in turn, without session affinity; "
        "else add the address of a second member to the contacts",
        #{protocol => Protocol, address => Text, backend => Backend}
    ).
