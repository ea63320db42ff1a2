%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Discovery by the host part of the node name.
%%%
%%% If the host is an IP address, the result is that address with the default port. For a name, the result comes from the
%%% SRV records of `_barrel-p2p._udp.<host>', or else from the A and AAAA records with the default port. The queries run
%%% in parallel. Once a name has addresses, the SRV reply is awaited for at most 500 ms, because most networks have no
%%% such records and some never reply. The targets of SRV records are resolved in parallel too, and one that fails does not
%%% hide the others. They are ordered by priority, and then by weight, the heaviest first.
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

-export_type([found/0]).

-type found() :: #{
    %% the most preferred first; the addresses of one group are equally good
    groups := [[barrel_p2p_discovery:address(), ...]],
    %% why addresses may be missing
    failures := [Reason :: atom()]
}.

-define(SRV_WAIT_MS, 500).
%% Limit of SRV targets to resolve. Each costs two queries.
-define(MAX_TARGETS, 4).
%% The limit for lookup_all/4. All nodes pick the same targets, so one running target is enough to join them.
-define(MAX_CONTACT_TARGETS, 16).

%% @doc Returns the addresses of all nodes behind a DNS name. SRV records are queried only if `Port' is `undefined'.
-spec lookup_all(Host :: string(), inet:port_number() | undefined, Opts :: term(), TimeoutMs :: pos_integer()) -> found().
lookup_all(Host, Port, Opts, TimeoutMs) ->
    Deadline = barrel_p2p_time:now_ms() + TimeoutMs,
    Servers = servers(Opts),
    Found =
        case {barrel_p2p_host:parse_ip(Host), Port} of
            {{ok, Ip}, undefined} -> of_host({ok, [Ip]}, barrel_p2p_discovery:default_port());
            {{ok, Ip}, _} -> of_host({ok, [Ip]}, Port);
            {error, undefined} -> by_name(Host, ?MAX_CONTACT_TARGETS, Servers, Deadline, Deadline);
            {error, _} -> of_host(barrel_p2p_host:resolve(Host, TimeoutMs, Servers), Port)
        end,
    case Found of
        #{groups := [], failures := []} when Servers =:= [] ->
            %% Without time left, the resolver has only waited for an answer about IPv6.
            Left = Deadline - barrel_p2p_time:now_ms(),
            Found#{failures := [Reason || Left > ?SRV_WAIT_MS, {error, Reason} <- [barrel_p2p_host:confirm_absent(Host, Left)]]};
        _ ->
            Found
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
            %% The caller's wait ends with the timeout, so a silent target gets only half of it.
            case by_name(Host, ?MAX_TARGETS, servers(Opts), barrel_p2p_time:now_ms() + TimeoutMs div 2, barrel_p2p_time:now_ms() + TimeoutMs) of
                #{groups := []} -> {error, not_found};
                #{groups := Groups} -> {ok, lists:append(Groups)}
            end
    end.

%% From the time `Enough' on, the addresses of one target suffice.
by_name(Host, MaxTargets, Servers, Enough, Deadline) ->
    Srv = start_query(fun() -> srv_records(Host, Servers, remaining(Deadline)) end),
    Own = start_query(fun() -> barrel_p2p_host:resolve(Host, remaining(Deadline), Servers) end),
    {Records, AwaitOwn} =
        receive
            {Srv, Found} -> {Found, fun() -> await(Own, infinity) end};
            {Own, {ok, [_ | _]} = Ips} -> {await(Srv, min(?SRV_WAIT_MS, remaining(Deadline) div 2)), fun() -> Ips end}
        end,
    case Records of
        {ok, [_ | _] = All} ->
            of_targets(lists:sublist(All, MaxTargets), Host, Servers, Enough, Deadline);
        _ ->
            case {of_host(AwaitOwn(), barrel_p2p_discovery:default_port()), Records} of
                {#{groups := []} = None, {error, Reason}} -> None#{failures := [Reason]};
                {OfHost, _} -> OfHost
            end
    end.

of_host({ok, Ips}, Port) -> #{groups => [[{Ip, Port} || Ip <- Ips] || Ips =/= []], failures => []};
of_host({error, Reason}, _Port) -> #{groups => [], failures => [Reason]}.

of_targets(Records, Host, Servers, Enough, Deadline) ->
    Queries = maps:from_list([
        {start_query(fun() -> resolve_target(Target, Host, Servers, Deadline) end), Target}
     || Target <- lists:usort([Target || {_, _, Target} <- Records])
    ]),
    Answers = await_targets(Queries, #{}, Enough, Deadline),
    Groups = [
        [{Ip, Port} || {Other, Port, Target} <- Records, Other =:= Rank, #{Target := {ok, Ips}} <- [Answers], Ip <- Ips]
     || Rank <- lists:usort([Rank || {Rank, _, _} <- Records])
    ],
    #{groups => [Group || Group <- Groups, Group =/= []], failures => lists:usort([Reason || {error, Reason} <- maps:values(Answers)])}.

%% Each query ends by the deadline.
await_targets(Queries, Answers, _Enough, _Deadline) when map_size(Queries) =:= 0 ->
    Answers;
await_targets(Queries, Answers, Enough, Deadline) ->
    Wait =
        case Enough < Deadline andalso [Ips || {ok, [_ | _] = Ips} <- maps:values(Answers)] of
            [_ | _] -> remaining(Enough);
            _ -> infinity
        end,
    receive
        {Query, Answer} when is_map_key(Query, Queries) ->
            {Target, Others} = maps:take(Query, Queries),
            await_targets(Others, Answers#{Target => Answer}, Enough, Deadline)
    after Wait -> Answers
    end.

%% A target that DNS does not know may be in the hosts file.
resolve_target(Target, Host, [], Deadline) when Target =/= Host ->
    case barrel_p2p_host:resolve(Target, remaining(Deadline), dns) of
        {ok, []} -> {ok, barrel_p2p_host:addresses(Target, remaining(Deadline), [])};
        Answer -> Answer
    end;
resolve_target(Target, _Host, Servers, Deadline) ->
    barrel_p2p_host:resolve(Target, remaining(Deadline), Servers).

%% Returns `{Rank, Port, Target}', the most preferred first. A name without a dot needs a search domain, which does not
%% apply here, so the failure of its query hides nothing.
srv_records(Host, Servers, TimeoutMs) ->
    case {barrel_p2p_host:query(service_name(Host), srv, TimeoutMs, Servers), lists:member($., Host)} of
        {{ok, Records}, _} -> {ok, lists:sort([{{Priority, -Weight}, Port, Target} || {Priority, Weight, Port, Target} <- Records])};
        {{error, Reason}, true} when Reason =/= nxdomain -> {error, Reason};
        {{error, _}, _} -> {ok, []}
    end.

start_query(Fun) ->
    {Self, Query} = {self(), make_ref()},
    _ = barrel_p2p_spawn:linked(fun() -> Self ! {Query, Fun()} end),
    Query.

await(Query, Ms) ->
    receive
        {Query, Answer} -> Answer
    after Ms -> {error, timeout}
    end.

service_name("_" ++ _ = Name) -> Name;
service_name(Host) -> "_barrel-p2p._udp." ++ Host.

servers(#{nameservers := Servers}) -> Servers;
servers(_) -> [].

remaining(Deadline) ->
    max(1, Deadline - barrel_p2p_time:now_ms()).
