%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The module for `-epmd_module', which resolves node names without the epmd daemon.
%%%
%%% It implements the API of `erl_epmd' with {@link barrel_p2p_discovery}. This library's carrier does not need it, but
%%% `net_adm:names/0,1' and other carriers do, as with `-proto_dist inet_tcp barrel_p2p'.
%%%
%%% A node publishes one port number. So {@link listen_port_please/2} proposes the UDP port of the endpoint as the TCP port
%%% of another carrier. If that TCP port is in use, the node is found only through the carrier that started first, and a
%%% warning is logged.
%%%
%%% The module has no process. Its functions run in `net_sup' and `net_kernel', where a crash halts the node, so they
%%% never raise.
-module(barrel_p2p_epmd).

%% The API of erl_epmd
-export([
    start/0,
    start_link/0,
    stop/0,
    register_node/2,
    register_node/3,
    port_please/2,
    port_please/3,
    address_please/3,
    listen_port_please/2,
    names/0,
    names/1
]).
%% Internal
-export([carrier_port/1]).

-type name() :: atom() | string().
-type host() :: atom() | string() | inet:ip_address().

%% The distribution version of OTP 25 and later.
-define(DIST_VERSION, 6).
%% For callers that give no timeout. This is the default of `net_setuptime'.
-define(TIMEOUT, 7000).
-define(HOST, {?MODULE, host}).
-define(CARRIER(Node), {?MODULE, carrier, Node}).

-spec start() -> ignore.
start() ->
    ignore.

%% @doc Starts no process. Loads the application and the native library, because another carrier does not.
-spec start_link() -> ignore.
start_link() ->
    safely(ignore, fun() ->
        _ = application:load(barrel_p2p),
        ok = barrel_p2p_discovery_static:load_settings(),
        case barrel_p2p_native:ensure_loaded() of
            ok ->
                ignore;
            {error, Reason} ->
                barrel_p2p_log:report(error, "nodes of this machine cannot be found", #{
                    reason => barrel_p2p_text:joined(barrel_p2p_native:format_error(Reason))
                }),
                ignore
        end
    end).

-spec stop() -> ok.
stop() ->
    ok.

-spec register_node(name(), inet:port_number()) -> {ok, -1} | {error, term()}.
register_node(Name, Port) ->
    register_node(Name, Port, inet).

%% @doc Publishes a node for another carrier. The creation is left to `net_kernel'.
-spec register_node(name(), inet:port_number(), inet | inet6 | inet_tcp | inet6_tcp) ->
    {ok, -1} | {error, term()}.
register_node(Name, Port, _Driver) ->
    safely({error, discovery_failed}, fun() ->
        Host = host_of_registration(Name),
        Node = unicode:characters_to_binary([barrel_p2p_host:text(Name), "@", Host]),
        case barrel_p2p_discovery_file:published(Node) of
            {ok, Port} ->
                {ok, -1};
            {ok, Other} ->
                barrel_p2p_log:report(warning, "two carriers of this node listen on different ports", #{
                    published => Other,
                    not_published => Port,
                    remedy => <<"free the TCP port with the number of listen_port, or use one carrier">>
                }),
                {ok, -1};
            {error, not_found} ->
                register_new(Node, Name, Host, Port)
        end
    end).

register_new(Node, Name, Host, Port) ->
    case barrel_p2p_discovery:register(barrel_p2p_host:text(Name), Host, Port, interface()) of
        ok ->
            _ = barrel_p2p_discovery_file:published(Node) =:= {ok, Port} andalso persistent_term:put(?CARRIER(Node), Port),
            {ok, -1};
        {error, duplicate_name} ->
            {error, duplicate_name};
        {error, Reason} ->
            barrel_p2p_log:report(warning, "this node cannot be found by its name", #{reason => Reason}),
            {ok, -1}
    end.

%% @private Returns the port that another carrier published for this node. That carrier registers only once, when the
%% distribution starts, and would not notice if the name were unpublished.
-spec carrier_port(Node :: binary()) -> inet:port_number() | undefined.
carrier_port(Node) ->
    persistent_term:get(?CARRIER(Node), undefined).

-spec port_please(name(), host()) -> {port, inet:port_number(), 6} | noport.
port_please(Name, Host) ->
    port_please(Name, Host, infinity).

-spec port_please(name(), host(), timeout()) -> {port, inet:port_number(), 6} | noport.
port_please(Name, Host, Timeout) ->
    safely(noport, fun() ->
        case resolve(Name, Host, Timeout) of
            {ok, [{_, Port} | _]} -> {port, Port, ?DIST_VERSION};
            {error, _} -> port_by_name(barrel_p2p_host:text(Name), barrel_p2p_host:text(Host))
        end
    end).

%% For callers that pass an IP address although the node name contains a host name.
port_by_name(Name, Host) ->
    {ok, Names} = barrel_p2p_discovery:names(Host),
    case lists:keyfind(Name, 1, Names) of
        {Name, Port} -> {port, Port, ?DIST_VERSION};
        false -> noport
    end.

%% @doc Returns both address and port, which saves the caller a call of {@link port_please/2}.
-spec address_please(name(), host(), inet | inet6 | local) ->
    {ok, inet:ip_address(), inet:port_number(), 6} | {error, term()}.
address_please(Name, Host, Family) ->
    safely({error, nxdomain}, fun() ->
        case resolve(Name, Host, ?TIMEOUT) of
            {ok, Addresses} ->
                case [A || {Ip, _} = A <- Addresses, family(Ip) =:= Family] of
                    [{Ip, Port} | _] -> {ok, Ip, Port, ?DIST_VERSION};
                    [] -> {error, eafnosupport}
                end;
            {error, _} ->
                {error, nxdomain}
        end
    end).

%% @doc Returns the port for another carrier to listen on: the endpoint's port number if it is free for TCP, else 0 (any).
-spec listen_port_please(name(), host()) -> {ok, inet:port_number()}.
listen_port_please(Name, Host) ->
    safely({ok, 0}, fun() ->
        %% For register_node/2,3, which this process calls next without the host.
        put(?HOST, {barrel_p2p_host:text(Name), barrel_p2p_host:text(Host)}),
        Node = unicode:characters_to_binary([barrel_p2p_host:text(Name), "@", barrel_p2p_host:text(Host)]),
        case barrel_p2p_discovery_file:published(Node) of
            {ok, Port} -> {ok, free_tcp_port(Port)};
            {error, not_found} -> {ok, 0}
        end
    end).

%% @doc The nodes of this machine.
-spec names() -> {ok, [{string(), inet:port_number()}]} | {error, address}.
names() ->
    names("localhost").

%% @doc Returns the nodes on `Host' that discovery knows.
-spec names(host()) -> {ok, [{string(), inet:port_number()}]} | {error, address}.
names(Host) ->
    safely({error, address}, fun() ->
        %% A VM without a node name has not called start_link/0.
        _ = application:load(barrel_p2p),
        Text = barrel_p2p_host:text(Host),
        case {barrel_p2p_discovery:names(Text), barrel_p2p_host:is_local(Text)} of
            {{ok, []}, false} -> {error, address};
            {Names, _} -> Names
        end
    end).

%%%===================================================================
%%% Internal
%%%===================================================================

resolve(Name, Host, Timeout) ->
    %% The atom usually exists already, because the caller has the node name.
    Node = list_to_atom(barrel_p2p_host:text(Name) ++ "@" ++ barrel_p2p_host:text(Host)),
    Ms =
        case Timeout of
            infinity -> ?TIMEOUT;
            _ -> max(1, Timeout)
        end,
    barrel_p2p_discovery:resolve(Node, Ms).

host_of_registration(Name) ->
    Text = barrel_p2p_host:text(Name),
    case get(?HOST) of
        {Text, Host} ->
            Host;
        _ ->
            {ok, Host} = inet:gethostname(),
            Host
    end.

interface() ->
    case application:get_env(kernel, inet_dist_use_interface) of
        {ok, Ip} when is_tuple(Ip) -> Ip;
        _ -> any
    end.

free_tcp_port(Port) ->
    %% reuseaddr as in the TCP carrier, so that connections of an earlier run do not block the port.
    Options = [
        {reuseaddr, true}
        | case interface() of
            any -> [];
            Ip -> [{ip, Ip}]
        end
    ],
    case gen_tcp:listen(Port, Options) of
        {ok, Socket} ->
            ok = gen_tcp:close(Socket),
            Port;
        {error, _} ->
            0
    end.

family(Ip) when tuple_size(Ip) =:= 4 -> inet;
family(_) -> inet6.

safely(Fallback, Fun) ->
    try
        Fun()
    catch
        Class:Reason:Stack ->
            barrel_p2p_log:report(error, "name resolution failed", #{
                class => Class, reason => Reason, stacktrace => Stack
            }),
            Fallback
    end.
