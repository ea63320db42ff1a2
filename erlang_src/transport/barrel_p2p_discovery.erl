%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Resolves node names to addresses through a chain of backends. The first hit wins.
%%%
%%% Implement this behaviour if your own inventory knows where nodes listen:
%%%
%%% ```
%%% -module(my_inventory).
%%% -behaviour(barrel_p2p_discovery).
%%% -export([lookup/2]).
%%%
%%% lookup('db@rack1', _Host) -> {ok, {{192, 0, 2, 10}, 9100}};
%%% lookup(_Node, _Host) -> {error, not_found}.
%%% '''
%%%
%%% The key `discovery_backends' lists modules or `{Module, Opts}' in order. A backend needs only
%%% one of the two `lookup' callbacks. It may return host names, which the chain resolves.
%%% <a href="reference-configuration.md">docs/reference/configuration.md</a> lists the backends of
%%% the library.
%%%
%%% The static and file backends read local data and run in the caller. Any other backend runs in a worker process until
%%% the caller's deadline. A crash counts as a miss of that backend and is logged once.
%%%
%%% Names of this machine are never looked up in DNS, which cannot know their nodes: an unknown local node must fail
%%% immediately. A local node is dialled at the loopback addresses, unless its endpoint file names the one address that it
%%% is bound to.
-module(barrel_p2p_discovery).

%% API
-export([resolve/2, resolve_dns/3, configured/2, register/4, unregister/1, names/1]).
%% The published 0.1 functions
-export([init/1, lookup/2, register/3, list_nodes/1]).
%% For backends
-export([default_port/0]).

-export_type([address/0, endpoint/0, context/0, answer/0, details/0]).

-type address() :: {inet:ip_address(), inet:port_number()}.
-type endpoint() :: {inet:ip_address() | string() | binary(), inet:port_number()}.
-type answer() :: {ok, endpoint()} | {ok, [endpoint()]} | {error, not_found | term()}.

-type context() :: #{
    opts := term(),
    timeout_ms := pos_integer(),
    local := boolean()
}.
%% What a backend gets with each lookup.
%% <ul>
%% <li>`opts': the `Opts' of `{Module, Opts}', or `#{}' for a bare module.</li>
%% <li>`timeout_ms': the time limit for the backend.</li>
%% <li>`local': whether the host is this machine.</li>
%% </ul>

-type details() :: #{node := binary(), host := string(), tried := [{module(), term()}]}.

-callback lookup(Node :: node(), Host :: string()) -> answer().
%% Returns where a node listens.

-callback lookup(Node :: node(), Host :: string(), context()) -> answer().
%% Like the other `lookup', with a context. It is called instead if it is exported.

-callback init(Opts :: term()) -> {ok, State :: term()} | {error, term()}.
-callback register(Node :: node(), inet:port_number(), State :: term()) -> {ok, State :: term()} | {error, term()}.
-callback unregister(Node :: node()) -> ok | {error, term()}.
-callback list_nodes(Host :: string()) -> {ok, [{node() | binary(), inet:port_number()}]} | {error, term()}.

-optional_callbacks([lookup/2, lookup/3, init/1, register/3, unregister/1, list_nodes/1]).

%% A name with more addresses than this is a mistake, and each costs a dial.
-define(MAX_ADDRESSES, 16).
%% Time limit for the registration with a custom backend, which runs in the background.
-define(REGISTER_TIMEOUT, 30000).
%% For lookup/2 and list_nodes/1 of the published API, which take no timeout.
-define(DEFAULT_TIMEOUT, 5000).
-define(DEFAULT_PORT, 9100).
%% Extra time for the worker of resolve_dns/3, whose last queries end with its timeout.
-define(DNS_GRACE_MS, 500).

%%%===================================================================
%%% API
%%%===================================================================

%% @private The addresses to dial for a node, best first, within `TimeoutMs'.
%% It may block, so it must not run in `net_kernel'.
-spec resolve(node(), TimeoutMs :: pos_integer()) ->
    {ok, [address(), ...]} | {error, {no_address, details()}}.
resolve(Node, TimeoutMs) ->
    Host = barrel_p2p_host:host_of(Node),
    Deadline = barrel_p2p_time:now_ms() + TimeoutMs,
    Epmd = [{barrel_p2p_discovery_epmd, #{}} || barrel_p2p_epmd_client:is_used()],
    resolve(backends() ++ Epmd, Node, Host, is_local(Host), Deadline, []).

%% A client learns the other names of its machine from the nodes that run there.
is_local(Host) ->
    case {barrel_p2p_host:is_local(Host), barrel_p2p_endpoint_table:lookup(open)} of
        {false, #{mode := client}} -> Host =:= barrel_p2p_host:host_of(node()) andalso has_local_node(Host);
        {IsLocal, _} -> IsLocal
    end.

has_local_node(Host) ->
    case barrel_p2p_discovery_file:list_nodes(Host) of
        {ok, Nodes} -> lists:any(fun({Node, _Port}) -> barrel_p2p_host:host_of(Node) =:= Host end, Nodes);
        {error, _} -> false
    end.

resolve([], Node, Host, _Local, _Deadline, Tried) ->
    Details = #{node => to_binary(Node), host => Host, tried => lists:reverse(Tried)},
    {error, {no_address, Details}};
resolve([{Module, Opts} | Backends], Node, Host, Local, Deadline, Tried) ->
    case query_backend(Module, Opts, Node, Host, Local, Deadline) of
        {ok, Endpoints} ->
            case resolve_endpoints(Endpoints, Deadline) of
                [] ->
                    Miss = {Module, {no_address_of, Endpoints}},
                    resolve(Backends, Node, Host, Local, Deadline, [Miss | Tried]);
                Addresses ->
                    {ok, lists:sublist(Addresses, ?MAX_ADDRESSES)}
            end;
        {error, Reason} ->
            resolve(Backends, Node, Host, Local, Deadline, [{Module, Reason} | Tried])
    end.

%% @private Returns the addresses of all nodes behind a DNS name. SRV records are queried only if `Port' is `undefined'.
-spec resolve_dns(Host :: string(), inet:port_number() | undefined, TimeoutMs :: pos_integer()) -> barrel_p2p_discovery_dns:found().
resolve_dns(Host, Port, TimeoutMs) ->
    Dns = barrel_p2p_discovery_dns,
    Opts = proplists:get_value(Dns, backends(), #{}),
    case run_backend(Dns, fun() -> Dns:lookup_all(Host, Port, Opts, TimeoutMs) end, barrel_p2p_time:now_ms() + TimeoutMs + ?DNS_GRACE_MS) of
        #{} = Found -> Found;
        {error, Reason} -> #{groups => [], failures => [Reason]}
    end.

%% @private Returns the statically configured addresses of a node. Uses the network only to resolve configured host names.
-spec configured(node(), TimeoutMs :: pos_integer()) -> [address()].
configured(Node, TimeoutMs) ->
    Static = [{Module, Opts} || {Module, Opts} <- backends(), Module =:= barrel_p2p_discovery_static],
    %% The static backend ignores `local'.
    case resolve(Static, Node, barrel_p2p_host:host_of(Node), false, barrel_p2p_time:now_ms() + TimeoutMs, []) of
        {ok, Addresses} -> Addresses;
        {error, {no_address, _}} -> []
    end.

%% @private Publishes where this node listens. Only the file backend can refuse the name. Custom backends register in the
%% background, and their failures do not affect the result. Works in early boot.
-spec register(Name :: atom() | string(), Host :: string(), inet:port_number(), any | inet:ip_address()) ->
    ok | {error, duplicate_name | term()}.
register(Name, Host, Port, BindIp) ->
    Node = to_binary(Name, Host),
    Backends = backends(),
    case lists:keyfind(barrel_p2p_discovery_file, 1, Backends) of
        {File, _Opts} ->
            case File:publish(Node, published_host(Host, BindIp), Port) of
                ok -> register_others(Backends, Node, Port);
                {error, _} = Error -> Error
            end;
        false ->
            register_others(Backends, Node, Port)
    end.

%% @private Withdraws what {@link register/4} published.
-spec unregister(node() | binary()) -> ok.
unregister(Node) ->
    _ = barrel_p2p_discovery_file:unregister(Node),
    spawn_for_other_backends(backends(), unregister, 1, fun(Module, _Opts) ->
        Module:unregister(to_atom(Node))
    end).

%% @private Returns the nodes on `Host' that any backend knows, in the format of `erl_epmd:names/1'.
-spec names(Host :: string()) -> {ok, [{Name :: string(), inet:port_number()}]}.
names(Host) ->
    {ok, Nodes} = list_nodes(Host),
    Matches =
        case barrel_p2p_host:is_local(Host) of
            true -> fun barrel_p2p_host:is_local/1;
            false -> fun(At) -> string:lowercase(At) =:= string:lowercase(Host) end
        end,
    Found = [{Name, Port} || {Node, Port} <- Nodes, {Name, At} <- [barrel_p2p_host:split_node(Node)], Matches(At)],
    {ok, lists:usort(Found)}.

%%%===================================================================
%%% The published functions
%%%===================================================================

%% @doc Present for programs written for the published API; the chain keeps no state.
-spec init(term()) -> {ok, #{}}.
init(_Opts) ->
    {ok, #{}}.

%% @doc One address of a node.
-spec lookup(node(), Host :: string()) -> {ok, address()} | {error, not_found}.
lookup(Node, _Host) ->
    case resolve(Node, ?DEFAULT_TIMEOUT) of
        {ok, [Address | _]} -> {ok, Address};
        {error, {no_address, _}} -> {error, not_found}
    end.

%% @doc Publishes a node by its full name.
-spec register(node(), inet:port_number(), State) -> {ok, State} | {error, term()}.
register(Node, Port, State) ->
    {Name, Host} = barrel_p2p_host:split_node(Node),
    case register(Name, Host, Port, any) of
        ok -> {ok, State};
        {error, _} = Error -> Error
    end.

%% @doc Returns the nodes that any backend lists.
-spec list_nodes(Host :: string()) -> {ok, [{node() | binary(), inet:port_number()}]}.
list_nodes(Host) ->
    Deadline = barrel_p2p_time:now_ms() + ?DEFAULT_TIMEOUT,
    Lists = [
        Nodes
     || {Module, Opts} <- backends(),
        exports(Module, list_nodes, 1),
        {ok, Nodes} <- [run_backend(Module, fun() -> list(Module, Opts, Host) end, Deadline)],
        is_list(Nodes)
    ],
    {ok, lists:usort(lists:append(Lists))}.

list(barrel_p2p_discovery_static, Opts, _Host) -> barrel_p2p_discovery_static:configured_nodes(Opts);
list(Module, _Opts, Host) -> Module:list_nodes(Host).

%%%===================================================================
%%% One backend
%%%===================================================================

%% A node with a token may have nothing writable, and so no endpoint file for the tools of its machine.
query_backend(barrel_p2p_discovery_dns, _Opts, _Node, Host, true, _Deadline) ->
    case barrel_p2p_endpoint_table:lookup(open) of
        #{mode := client, tokens := Tokens} when Tokens =/= undefined -> {ok, [{Host, default_port()}]};
        _ -> {error, local_name}
    end;
query_backend(Module, Opts, Node, Host, Local, Deadline) ->
    Context = #{opts => Opts, timeout_ms => remaining(Deadline), local => Local},
    case run_backend(Module, fun() -> call_lookup(Module, Node, Host, Context) end, Deadline) of
        %% The guard matches proper lists only.
        {ok, Endpoints} when length(Endpoints) >= 0 -> {ok, Endpoints};
        {ok, Endpoint} -> {ok, [Endpoint]};
        {error, _} = Error -> Error;
        Other -> {error, {bad_answer, Other}}
    end.

call_lookup(Module, Node, Host, Context) ->
    case exports(Module, lookup, 3) of
        true -> Module:lookup(Node, Host, Context);
        false -> Module:lookup(Node, Host)
    end.

%% The static and file backends read only memory or one small file, so they need no worker.
run_backend(Module, Fun, _Deadline) when
    Module =:= barrel_p2p_discovery_static; Module =:= barrel_p2p_discovery_file
->
    outcome(Module, try_call(Fun));
run_backend(Module, Fun, Deadline) ->
    outcome(Module, in_worker(Fun, Deadline)).

outcome(_Module, {answer, Answer}) ->
    Answer;
outcome(_Module, timeout) ->
    {error, timeout};
outcome(Module, {crash, Reason}) ->
    once({crashed, Module}, fun() ->
        barrel_p2p_log:report(error, "a discovery backend crashed", #{
            backend => Module, reason => Reason, remedy => <<"repair it or take it out of discovery_backends">>
        })
    end),
    {error, crashed}.

%% The worker is monitored, not linked: the caller owns a channel, so it must neither trap exits nor crash with a backend.
%% A watcher kills the worker if the caller exits first, so that a hanging backend leaks no process.
in_worker(Fun, Deadline) ->
    Caller = self(),
    Tag = make_ref(),
    {Worker, Monitor} = barrel_p2p_spawn:monitored(fun() ->
        spawn_watcher(Caller, self()),
        Caller ! {Tag, try_call(Fun)}
    end),
    Outcome =
        receive
            {Tag, Found} -> Found;
            {'DOWN', Monitor, process, Worker, Reason} -> {crash, Reason}
        after remaining(Deadline) -> timeout
        end,
    exit(Worker, kill),
    erlang:demonitor(Monitor, [flush]),
    %% Flush a result that raced with the timeout.
    receive
        {Tag, _} -> Outcome
    after 0 -> Outcome
    end.

try_call(Fun) ->
    try
        {answer, Fun()}
    catch
        Class:Reason:Stack -> {crash, {Class, Reason, Stack}}
    end.

spawn_watcher(Caller, Worker) ->
    barrel_p2p_spawn:unlinked(fun() ->
        OfCaller = erlang:monitor(process, Caller),
        OfWorker = erlang:monitor(process, Worker),
        receive
            {'DOWN', OfCaller, process, Caller, _} -> exit(Worker, kill);
            {'DOWN', OfWorker, process, Worker, _} -> ok
        end
    end).

register_others(Backends, Node, Port) ->
    spawn_for_other_backends(Backends, register, 3, fun(Module, Opts) ->
        {ok, State} =
            case exports(Module, init, 1) of
                true -> Module:init(Opts);
                false -> {ok, Opts}
            end,
        {ok, _} = Module:register(to_atom(Node), Port, State)
    end).

%% Runs in the background, because custom backends may need applications that have not started yet.
spawn_for_other_backends(Backends, Function, Arity, Fun) ->
    Others = [
        {Module, Opts}
     || {Module, Opts} <- Backends,
        Module =/= barrel_p2p_discovery_file,
        exports(Module, Function, Arity)
    ],
    lists:foreach(
        fun({Module, Opts}) ->
            barrel_p2p_spawn:unlinked(fun() ->
                Deadline = barrel_p2p_time:now_ms() + ?REGISTER_TIMEOUT,
                run_backend(Module, fun() -> Fun(Module, Opts) end, Deadline)
            end)
        end,
        Others
    ).

%%%===================================================================
%%% Hosts and addresses
%%%===================================================================

%% Resolves endpoints to IP addresses. A name of this machine gives both loopback addresses, because its node may listen
%% on IPv4, IPv6 or both.
resolve_endpoints(Endpoints, Deadline) ->
    Valid = lists:filter(fun barrel_p2p_config:is_endpoint/1, Endpoints),
    lists:uniq(lists:append([resolve_host(Host, Port, Deadline) || {Host, Port} <- Valid])).

resolve_host(Host, Port, Deadline) ->
    case barrel_p2p_host:parse_ip(Host) of
        {ok, Ip} ->
            [{Ip, Port}];
        error ->
            Text = barrel_p2p_host:text(Host),
            case is_local(Text) of
                true ->
                    [{{127, 0, 0, 1}, Port}, {{0, 0, 0, 0, 0, 0, 0, 1}, Port}];
                false ->
                    Remaining = remaining(Deadline),
                    case in_worker(fun() -> barrel_p2p_host:addresses(Text, Remaining, []) end, Deadline) of
                        {answer, Ips} -> [{Ip, Port} || Ip <- Ips];
                        _ -> []
                    end
            end
    end.

%% The host for the endpoint file. A node that is bound to one address publishes that address.
published_host(Host, any) -> list_to_binary(Host);
published_host(Host, {0, 0, 0, 0}) -> list_to_binary(Host);
published_host(Host, {0, 0, 0, 0, 0, 0, 0, 0}) -> list_to_binary(Host);
published_host(_Host, Ip) -> list_to_binary(inet:ntoa(Ip)).

%% @private Returns the port to assume for another node: this node's fixed `listen_port', since the nodes of a cluster are
%% usually configured alike, else 9100.
-spec default_port() -> inet:port_number().
default_port() ->
    case barrel_p2p_config:get(listen_port) of
        Port when is_integer(Port), Port > 0 -> Port;
        _ -> ?DEFAULT_PORT
    end.

%%%===================================================================
%%% Names
%%%===================================================================

to_binary(Node) when is_atom(Node) -> atom_to_binary(Node, utf8);
to_binary(Node) when is_binary(Node) -> Node.

to_binary(Name, Host) ->
    unicode:characters_to_binary(io_lib:format("~ts@~ts", [Name, Host])).

%% Only for this node's name and names that local callers passed.
to_atom(Node) when is_atom(Node) -> Node;
to_atom(Node) when is_binary(Node) -> binary_to_atom(Node, utf8).

%%%===================================================================
%%% Internal
%%%===================================================================

backends() ->
    [
        case Backend of
            {Module, Opts} -> {Module, Opts};
            Module -> {Module, #{}}
        end
     || Backend <- barrel_p2p_config:get(discovery_backends)
    ].

%% function_exported/3 is false for a module that is not loaded.
exports(Module, Function, Arity) ->
    _ = code:ensure_loaded(Module),
    erlang:function_exported(Module, Function, Arity).

remaining(Deadline) ->
    max(1, Deadline - barrel_p2p_time:now_ms()).

once(Key, Fun) ->
    case persistent_term:get({?MODULE, Key}, false) of
        true ->
            ok;
        false ->
            persistent_term:put({?MODULE, Key}, true),
            Fun()
    end.
