%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Discovery by the host part of the node name.
%%%
%%% If the host is an IP address, the result is that address with the default port. For a name, the result comes from the
%%% SRV records of `_barrel-p2p._udp.<host>', or else from the A and AAAA records with the default port. The queries run
%%% in parallel. Once a name has addresses, the SRV reply is awaited for at most 500 ms, because most networks have no
%%% such records and some never reply.
%%%
%%% `{barrel_p2p_discovery_dns, #{nameservers => [{Ip, Port}]}}' queries these name servers instead of the system
%%% resolver.
%%%
%%% The lookup runs in a worker process, and never for names of this machine.
-module(barrel_p2p_discovery_dns).
-behaviour(barrel_p2p_discovery).

%% API
-export([lookup_all/4]).
%% barrel_p2p_discovery
-export([lookup/2, lookup/3]).

-define(SRV_WAIT_MS, 500).
%% Limit of SRV targets to resolve. Each costs two queries.
-define(MAX_TARGETS, 4).
%% The limit for lookup_all/4. All nodes pick the same targets, so one running target is enough to join them.
-define(MAX_CONTACT_TARGETS, 16).

%% @doc Returns the addresses of all nodes behind a DNS name. SRV records are queried only if `Port' is `undefined'.
-spec lookup_all(Host :: string(), inet:port_number() | undefined, Opts :: term(), TimeoutMs :: pos_integer()) ->
    {ok, [barrel_p2p_discovery:address()]} | {error, not_found}.
lookup_all(Host, Port, Opts, TimeoutMs) ->
    case {barrel_p2p_host:parse_ip(Host), Port} of
        {{ok, Ip}, undefined} -> {ok, [{Ip, barrel_p2p_discovery:default_port()}]};
        {{ok, Ip}, _} -> {ok, [{Ip, Port}]};
        {error, undefined} -> by_name(Host, ?MAX_CONTACT_TARGETS, servers(Opts), TimeoutMs);
        {error, _} -> {ok, [{Ip, Port} || Ip <- barrel_p2p_host:addresses(Host, TimeoutMs, servers(Opts))]}
    end.

-spec lookup(node(), Host :: string()) -> barrel_p2p_discovery:answer().
lookup(Node, Host) ->
    lookup(Node, Host, #{opts => #{}, timeout_ms => 5000, local => false}).

-spec lookup(node(), Host :: string(), barrel_p2p_discovery:context()) -> barrel_p2p_discovery:answer().
lookup(_Node, "", _Context) ->
    {error, not_found};
lookup(_Node, Host, #{opts := Opts, timeout_ms := TimeoutMs}) ->
    case barrel_p2p_host:parse_ip(Host) of
        {ok, Ip} ->
            {ok, {Ip, barrel_p2p_discovery:default_port()}};
        error ->
            by_name(Host, ?MAX_TARGETS, servers(Opts), TimeoutMs)
    end.

by_name(Host, MaxTargets, Servers, TimeoutMs) ->
    Deadline = erlang:monotonic_time(millisecond) + TimeoutMs,
    Self = self(),
    Tag = make_ref(),
    _ = spawn_link(fun() -> Self ! {Tag, srv_records(Host, Servers, remaining(Deadline))} end),
    Ips = barrel_p2p_host:addresses(Host, remaining(Deadline), Servers),
    SrvWait =
        case Ips of
            [] -> remaining(Deadline);
            _ -> min(?SRV_WAIT_MS, remaining(Deadline))
        end,
    Targets =
        receive
            {Tag, Found} -> lists:sublist(Found, MaxTargets)
        after SrvWait -> []
        end,
    answer(Targets, Host, Ips, Servers, Deadline).

answer([], _Host, [], _Servers, _Deadline) ->
    {error, not_found};
answer([], _Host, Ips, _Servers, _Deadline) ->
    Port = barrel_p2p_discovery:default_port(),
    {ok, [{Ip, Port} || Ip <- Ips]};
answer(Targets, Host, Ips, Servers, Deadline) ->
    Endpoints = [
        {Ip, Port}
     || {_Priority, _Weight, Port, Target} <- Targets,
        Ip <- target_addresses(Target, Host, Ips, Servers, Deadline)
    ],
    case Endpoints of
        [] -> {error, not_found};
        _ -> {ok, Endpoints}
    end.

target_addresses(Host, Host, Ips, _Servers, _Deadline) ->
    Ips;
target_addresses(Target, _Host, _Ips, Servers, Deadline) ->
    barrel_p2p_host:addresses(Target, remaining(Deadline), Servers).

%% Sorted by priority, smallest number first.
srv_records(Host, Servers, TimeoutMs) ->
    Options = [{nameservers, Servers} || Servers =/= []] ++ [{retry, 1}, {timeout, TimeoutMs}],
    lists:sort(inet_res:lookup(service_name(Host), in, srv, Options, TimeoutMs)).

service_name("_" ++ _ = Name) -> Name;
service_name(Host) -> "_barrel-p2p._udp." ++ Host.

servers(#{nameservers := Servers}) -> Servers;
servers(_) -> [].

remaining(Deadline) ->
    max(1, Deadline - erlang:monotonic_time(millisecond)).
