%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Host names and IP addresses: parsing, name resolution, and recognising this machine.
%%%
%%% The functions run in the calling process. Only {@link addresses/3} uses the network.
-module(barrel_p2p_host).

%% API
-export([host_of/1, split_node/1, parse_ip/1, text/1, is_local/1, addresses/3]).

%% Once a host has addresses of one family, how long to wait for those of the other.
-define(SECOND_FAMILY_WAIT_MS, 500).

%%%===================================================================
%%% Parsing
%%%===================================================================

%% @doc Returns the host part of a node name, or `""' if it has none.
-spec host_of(node() | binary()) -> string().
host_of(Node) ->
    {_, Host} = split_node(Node),
    Host.

%% @doc Splits a node name at its first `@'.
-spec split_node(node() | binary()) -> {Name :: string(), Host :: string()}.
split_node(Node) when is_atom(Node); is_binary(Node) ->
    case string:split(text(Node), "@") of
        [Name, Host] -> {Name, Host};
        [Name] -> {Name, ""}
    end.

%% @doc Parses an IP address given as a tuple or as text.
-spec parse_ip(inet:ip_address() | string() | binary() | atom()) -> {ok, inet:ip_address()} | error.
parse_ip(Ip) when is_tuple(Ip) ->
    {ok, Ip};
parse_ip(Host) ->
    case inet:parse_strict_address(text(Host)) of
        {ok, Ip} -> {ok, Ip};
        {error, _} -> error
    end.

%% @doc Converts a name, host or IP address to a string.
-spec text(inet:ip_address() | string() | binary() | atom()) -> string().
text(Ip) when is_tuple(Ip) -> inet:ntoa(Ip);
text(Text) when is_atom(Text) -> atom_to_list(Text);
text(Text) -> unicode:characters_to_list(Text).

%%%===================================================================
%%% This machine
%%%===================================================================

%% @doc Returns whether `Host' is this machine. Does not use the network.
-spec is_local(string()) -> boolean().
is_local(Host) ->
    case parse_ip(Host) of
        {ok, Ip} -> is_loopback(Ip) orelse lists:member(Ip, interface_addresses());
        error -> lists:member(string:lowercase(Host), own_names())
    end.

is_loopback({127, _, _, _}) -> true;
is_loopback({0, 0, 0, 0, 0, 0, 0, 1}) -> true;
is_loopback(_) -> false.

interface_addresses() ->
    case barrel_p2p_interfaces:list() of
        {error, _} -> [];
        {_Listing, Interfaces} -> [Ip || {Ip, _State} <- Interfaces]
    end.

own_names() ->
    {ok, Name} = inet:gethostname(),
    Bare = string:lowercase(Name),
    WithDomain =
        case inet_db:res_option(domain) of
            [_ | _] = Domain -> [Bare ++ "." ++ string:lowercase(Domain)];
            _ -> []
        end,
    OfNode = [string:lowercase(host_of(Node)) || Node <- [barrel_p2p_endpoint:name(node())], Node =/= 'nonode@nohost'],
    ["localhost", "localhost.localdomain", Bare | WithDomain ++ OfNode].

%%%===================================================================
%%% Name resolution
%%%===================================================================

%% @doc Resolves a host name, IPv4 addresses first. Queries `Servers', or the system resolver if that list is empty.
-spec addresses(string(), TimeoutMs :: pos_integer(), [{inet:ip_address(), inet:port_number()}]) ->
    [inet:ip_address()].
addresses(Host, TimeoutMs, Servers) ->
    {Self, Tag} = {self(), make_ref()},
    _ = [
        spawn_link(fun() -> Self ! {Tag, Family, resolve_family(Host, Family, Type, TimeoutMs, Servers)} end)
     || {Family, Type} <- [{inet, a}, {inet6, aaaa}]
    ],
    {First, Ips} =
        receive
            {Tag, Family, Found} -> {Family, Found}
        end,
    %% Some name servers never reply to AAAA queries.
    Wait =
        case Ips of
            [] -> infinity;
            _ -> ?SECOND_FAMILY_WAIT_MS
        end,
    Others =
        receive
            {Tag, _, More} -> More
        after Wait -> []
        end,
    case First of
        inet -> Ips ++ Others;
        inet6 -> Others ++ Ips
    end.

resolve_family(Host, Family, _Type, TimeoutMs, []) ->
    case inet:getaddrs(Host, Family, TimeoutMs) of
        {ok, Ips} -> lists:uniq([Ip || Ip <- Ips, not is_mapped(Ip)]);
        {error, _} -> []
    end;
resolve_family(Host, _Family, Type, TimeoutMs, Servers) ->
    inet_res:lookup(Host, in, Type, [{nameservers, Servers}, {retry, 1}, {timeout, TimeoutMs}], TimeoutMs).

%% The system resolver may answer an IPv6 query with IPv4-mapped addresses.
is_mapped({0, 0, 0, 0, 0, 16#ffff, _, _}) -> true;
is_mapped(_) -> false.
