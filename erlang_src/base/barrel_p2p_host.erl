%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Host names and IP addresses: parsing, name resolution, and recognising this machine.
%%%
%%% The functions run in the calling process. Only those for name resolution use the network.
-module(barrel_p2p_host).

%% API
-export([host_of/1, split_node/1, parse_ip/1, text/1, format_address/1, is_local/1]).
-export([addresses/3, resolve/3, query/4, confirm_absent/2]).

-export_type([servers/0]).

-type servers() :: [{inet:ip_address(), inet:port_number()}].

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

%% @doc Formats a host and port, with brackets around an IPv6 address.
-spec format_address(Address | {tcp, Address}) -> binary() when
    Address :: {inet:ip_address() | inet:hostname() | binary(), inet:port_number()}.
format_address({tcp, {_, _} = Address}) ->
    <<"tcp:", (format_address(Address))/binary>>;
format_address({Host, Port}) ->
    case lists:member($:, text(Host)) of
        true -> iolist_to_binary(["[", text(Host), "]:", integer_to_list(Port)]);
        false -> iolist_to_binary([text(Host), ":", integer_to_list(Port)])
    end.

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
    ["localhost", "localhost.localdomain", Bare | WithDomain ++ hosts_of_member()].

%% The start script of a release names a client after its target, on any machine.
hosts_of_member() ->
    case {barrel_p2p_endpoint_table:lookup(open), barrel_p2p_endpoint_table:name(node())} of
        {#{mode := client}, _} -> [];
        {_, 'nonode@nohost'} -> [];
        {_, Node} -> [string:lowercase(host_of(Node))]
    end.

%%%===================================================================
%%% Name resolution
%%%===================================================================

%% @doc Resolves a host name, IPv4 addresses first. Queries `Servers', or the system resolver if that list is empty.
-spec addresses(string(), TimeoutMs :: pos_integer(), servers()) -> [inet:ip_address()].
addresses(Host, TimeoutMs, Servers) ->
    case resolve(Host, TimeoutMs, Servers) of
        {ok, Ips} -> Ips;
        {error, _} -> []
    end.

%% @doc Like {@link addresses/3}, but returns an error if there is no address because a query failed. With `dns', queries
%% the system's name servers directly, for a full name. That occupies none of the four workers of the system resolver,
%% which the whole VM shares.
-spec resolve(string(), TimeoutMs :: pos_integer(), servers() | dns) -> {ok, [inet:ip_address()]} | {error, Reason :: atom()}.
resolve(Host, TimeoutMs, Servers) ->
    Deadline = erlang:monotonic_time(millisecond) + TimeoutMs,
    {Self, Tag} = {self(), make_ref()},
    _ = [
        barrel_p2p_spawn:linked(fun() ->
            Self ! {Tag, Family, resolve_family(Host, Family, Type, TimeoutMs, Servers)}
        end)
     || {Family, Type} <- [{inet, a}, {inet6, aaaa}]
    ],
    {First, Answer} =
        receive
            {Tag, Family, Found} -> {Family, Found}
        end,
    %% Some name servers never reply to AAAA queries.
    Wait =
        case Answer of
            {ok, [_ | _]} -> max(0, min(?SECOND_FAMILY_WAIT_MS, (Deadline - erlang:monotonic_time(millisecond)) div 2));
            _ -> infinity
        end,
    Other =
        receive
            {Tag, _, More} -> More
        after Wait -> {error, timeout}
        end,
    case First of
        inet -> merge_families([Answer, Other]);
        inet6 -> merge_families([Other, Answer])
    end.

%% @doc Queries `Servers', or the system's name servers if that list is empty. `nxdomain' means that the name has no
%% records of any type.
-spec query(string(), a | aaaa | srv, TimeoutMs :: pos_integer(), servers()) -> {ok, Data :: list()} | {error, Reason :: atom()}.
query(Name, Type, TimeoutMs, Servers) ->
    %% The first attempt gets half of `timeout' for each server, and the second all of it.
    Options = [{nameservers, Servers} || Servers =/= []] ++ [{retry, 2}, {timeout, TimeoutMs * 2 div 3 + 1}],
    case inet_res:resolve(Name, in, Type, Options, TimeoutMs) of
        {ok, Reply} -> {ok, [inet_dns:rr(Record, data) || Record <- inet_dns:msg(Reply, anlist), inet_dns:rr(Record, type) =:= Type]};
        {error, {Reason, _Reply}} -> {error, Reason};
        {error, _} = Error -> Error
    end.

%% @doc Asks the system resolver again about a name without addresses, because `inet:getaddrs/3' reports a failure of
%% the name server as `nxdomain'.
-spec confirm_absent(string(), TimeoutMs :: pos_integer()) -> ok | {error, Reason :: atom()}.
confirm_absent(Host, TimeoutMs) ->
    try lists:member(native, inet_db:res_option(lookup)) andalso erpc:call(node(), inet_gethost_native, gethostbyname, [Host, inet], TimeoutMs) of
        {error, Reason} when Reason =:= try_again; Reason =:= no_recovery; Reason =:= timeout -> {error, Reason};
        _ -> ok
    catch
        error:{erpc, timeout} -> {error, timeout}
    end.

merge_families(Answers) ->
    case {[Ip || {ok, Ips} <- Answers, Ip <- Ips], lists:member({error, nxdomain}, Answers), lists:keyfind(error, 1, Answers)} of
        {[], false, {error, _} = Error} -> Error;
        {Found, _, _} -> {ok, Found}
    end.

resolve_family(Host, Family, _Type, TimeoutMs, []) ->
    case inet:getaddrs(Host, Family, TimeoutMs) of
        {ok, Ips} -> {ok, lists:uniq([Ip || Ip <- Ips, not is_mapped(Ip)])};
        %% This must not hide a failure of the query for IPv4.
        {error, nxdomain} when Family =:= inet6 -> {ok, []};
        {error, _} = Error -> Error
    end;
resolve_family(Host, _Family, Type, TimeoutMs, dns) ->
    query(Host, Type, TimeoutMs, []);
resolve_family(Host, _Family, Type, TimeoutMs, Servers) ->
    query(Host, Type, TimeoutMs, Servers).

%% The system resolver may answer an IPv6 query with IPv4-mapped addresses.
is_mapped({0, 0, 0, 0, 0, 16#ffff, _, _}) -> true;
is_mapped(_) -> false.
