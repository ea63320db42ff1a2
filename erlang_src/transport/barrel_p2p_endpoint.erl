%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The server that owns the endpoint of this node.
%%%
%%% A VM has one endpoint: a UDP socket and the Rust state behind it. The endpoint lives as long as this process. The
%%% process is on no data path: other processes read the handle from {@link barrel_p2p_endpoint_table} with
%%% {@link handle/0}.
%%%
%%% If the endpoint fails (signal `down' of {@link barrel_p2p_nif}), the server reopens it with exponential backoff and
%%% without a limit, at first on the same port. It does not exit, because too many restarts under `net_sup' halt the
%%% node. After a crash of the server, its successor reopens the endpoint. The endpoint of a client is reopened only by
%%% its next connection.
%%%
%%% The server delegates to {@link barrel_p2p_endpoint_open} (opening and closing),
%%% {@link barrel_p2p_endpoint_reconfigure} (changed settings) and {@link barrel_p2p_endpoint_report} (log entries).
-module(barrel_p2p_endpoint).
-behaviour(gen_server).

%% API
-export([
    start_link/0,
    open/1,
    ensure_client/1,
    acceptor/1,
    add_listener/1,
    close/0,
    renew/0,
    reconfigure/0,
    handle/0,
    trust/0,
    key/0,
    port/0,
    name/1,
    incarnation/0,
    opened_with/0,
    info/0,
    links/0,
    links_with_sleepers/0,
    is_answering/1,
    poll_vm/1,
    path_report/0,
    socket_drops/0,
    request/2
]).
-export([index_links/1]).
%% gen_server
-export([init/1, handle_continue/2, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).
%% Internal
-export([backoff/1, node_name/1, notify_listeners/1, open_crash_port/0]).

-export_type([spec/0, opened/0, open/0]).

-type spec() :: #{
    %% The part before the `@', or a whole node name. Not used for a client.
    name => atom(),
    host := string(),
    mode := member | client,
    %% `false' if the distribution uses another carrier. Incoming dist streams are then closed immediately.
    dist => boolean()
}.
-type opened() :: #{
    port := inet:port_number(),
    key := barrel_p2p_nif:public_key(),
    incarnation := non_neg_integer()
}.

%% The state of the open endpoint.
-type open() :: #{
    handle := barrel_p2p_nif:node_handle(),
    trust := barrel_p2p_nif:trust(),
    tokens := barrel_p2p_nif:tokens() | undefined,
    spec := spec(),
    settings := barrel_p2p_settings:settings(),
    port := inet:port_number(),
    key := barrel_p2p_nif:public_key(),
    incarnation := non_neg_integer(),
    %% the last incarnation of the key directory before this VM used it
    found_incarnation := integer() | undefined,
    key_file := binary() | undefined,
    key_dir := binary() | undefined,
    cert_dir := binary() | undefined,
    mode => member | client,
    name => binary(),
    node => node() | undefined
}.

-record(state, {
    %% `undefined' while the endpoint is closed.
    handle :: barrel_p2p_nif:node_handle() | undefined,
    %% Failed attempts to reopen since the last success.
    attempts = 0 :: non_neg_integer(),
    %% Peers that were already logged for trying this carrier while another one is in use.
    refused = [] :: [binary()],
    acceptor_monitor :: reference() | undefined
}).

%% Opening accesses small files and binds a socket, so only a broken file system takes longer. The wait must be bounded,
%% because the caller may be net_kernel.
-define(OPEN_SECONDS, 30).
%% Attempts that try only the previous port, which peers know. The socket of a crashed owner closes after a short delay.
-define(SAME_PORT_ATTEMPTS, 6).
%% Limit of `refused'. Further peers are logged on every attempt.
-define(MAX_REFUSED, 100).

%%%===================================================================
%%% API
%%%===================================================================

%% The priority lets a VM that is only busy answer `check_vm' in time.
-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], [{spawn_opt, [{priority, high}]}]).

%% @doc Opens the endpoint as a new incarnation, closing an open one first. Returns `{error, duplicate_name}' if another
%% running node on this machine has the name. Every error is also logged, with a remedy.
-spec open(spec()) -> {ok, opened()} | {error, term()}.
open(Spec) ->
    call({open, Spec}).

%% @doc Returns the handle of the endpoint. If none is open, opens one for a node that does not listen. Concurrent callers
%% get the same handle. `MyNode' is the third argument of the carrier's `setup/5': `undefined@host' for a dynamic name.
-spec ensure_client(MyNode :: node()) -> {ok, barrel_p2p_nif:node_handle()} | {error, term()}.
ensure_client(MyNode) ->
    case handle() of
        {ok, _} = Ok -> Ok;
        {error, closed} -> call({ensure_client, client_host(MyNode)})
    end.

%% @doc Makes `Pid' the receiver of incoming dist streams, for this endpoint and all later ones.
-spec acceptor(pid()) -> ok | {error, closed | not_started | term()}.
acceptor(Pid) ->
    %% Written by the caller, so that a server that is restarting finds it.
    case barrel_p2p_endpoint_table:exists() of
        false ->
            {error, not_started};
        true ->
            barrel_p2p_endpoint_table:insert(acceptor, Pid),
            call({acceptor, Pid})
    end.

%% @doc Makes the server that is registered as `Name' receive the cast `{endpoint, Event}', for as long as the VM runs:
%% `opened' when the endpoint of a member has opened, `failed' when it has failed and will be reopened, and `closed' when
%% it will not be reopened. Adding a name again has no effect. Two calls must not run at the same time.
-spec add_listener(Name :: atom()) -> ok.
add_listener(Name) ->
    barrel_p2p_listeners:add(?MODULE, Name).

%% @doc Closes the endpoint and its links, and does not reopen it. Unpublishes the node name unless another carrier
%% uses it.
-spec close() -> ok.
close() ->
    case call(close) of
        ok -> ok;
        {error, not_started} -> ok;
        {error, _} -> ok
    end.

%% @doc Closes all links and reopens the endpoint with the identity on disk and the current configuration. Keeps the port
%% if `listen_port' still allows it. After an error the server keeps retrying.
-spec renew() -> ok | {error, not_opened | not_started | timeout}.
renew() ->
    call(renew).

%% @doc Applies the current configuration to the open endpoint, see {@link barrel_p2p_endpoint_reconfigure}.
%%
%% Returns an error if a security setting cannot be applied, or if no endpoint opens with the new settings. If the
%% endpoint was closed for the change, the server keeps trying to reopen it.
-spec reconfigure() -> ok | {error, term()}.
reconfigure() ->
    case call(reconfigure) of
        {error, not_started} -> ok;
        Answer -> Answer
    end.

%% @doc Returns the incarnation of this node, or 0 while the endpoint is closed.
-spec incarnation() -> non_neg_integer().
incarnation() ->
    case opened_with() of
        {ok, #{incarnation := Incarnation}} -> Incarnation;
        _Closed -> 0
    end.

%% @doc Returns the state of the open endpoint, including the settings that it was opened with.
-spec opened_with() -> {ok, open()} | {error, closed}.
opened_with() ->
    case barrel_p2p_endpoint_table:lookup(open) of
        undefined -> {error, closed};
        Open -> {ok, Open}
    end.

%% @doc Returns the handle of the endpoint. Reads the table and does not call the server.
-spec handle() -> {ok, barrel_p2p_nif:node_handle()} | {error, closed}.
handle() ->
    field(handle).

%% @doc The trust store of the running endpoint.
-spec trust() -> {ok, barrel_p2p_nif:trust()} | {error, closed}.
trust() ->
    field(trust).

%% @doc The public key of this node.
-spec key() -> {ok, barrel_p2p_nif:public_key()} | {error, closed}.
key() ->
    field(key).

%% @doc The UDP port.
-spec port() -> {ok, inet:port_number()} | undefined.
port() ->
    case field(port) of
        {ok, _} = Ok -> Ok;
        {error, closed} -> undefined
    end.

%% @doc Returns the node name of the open member endpoint, which is known before `node()' is set.
-spec name(Default) -> node() | Default when Default :: node().
name(Default) ->
    barrel_p2p_endpoint_table:name(Default).

%% @doc Returns the state of the open endpoint, merged with {@link barrel_p2p_nif:node_info/1}.
-spec info() -> map() | {error, closed}.
info() ->
    case barrel_p2p_endpoint_table:lookup(open) of
        undefined ->
            {error, closed};
        #{handle := Handle} = Open ->
            case barrel_p2p_nif:node_info(Handle) of
                {error, closed} = Error -> Error;
                Native -> maps:merge(Native, maps:without([handle, trust, tokens, spec, settings], Open))
            end
    end.

%% @doc One map per link, see {@link barrel_p2p_nif:node_links/1}.
-spec links() -> [map()].
links() ->
    case handle() of
        {ok, Handle} -> barrel_p2p_nif:node_links(Handle);
        {error, closed} -> []
    end.

%% @doc Like {@link links/0}, followed by the last link of each connected node whose channel sleeps.
-spec links_with_sleepers() -> [map()].
links_with_sleepers() ->
    case handle() of
        {ok, Handle} ->
            Live = barrel_p2p_nif:node_links(Handle),
            Connected = [atom_to_binary(Node) || Node <- nodes(connected)],
            Unlinked = maps:from_keys(Connected -- [Name || #{name := Name} <- Live], []),
            Last = barrel_p2p_nif:node_last_links(Handle),
            Live ++ [Link || #{name := Name} = Link <- Last, is_map_key(Name, Unlinked)];
        {error, closed} ->
            []
    end.

%% @doc Chooses one of these links for each peer that is not a client. After a simultaneous dial a
%% peer can have several. The first that does not drain counts, or else the first of all.
-spec index_links([map()]) -> #{Name :: binary() => map()}.
index_links(Links) ->
    {Draining, Preferred} = lists:partition(fun(#{draining := Drains}) -> Drains end, Links),
    BestLast = lists:reverse(Preferred ++ Draining),
    maps:from_list([{Name, Link} || #{name := Name, client := false} = Link <- BestLast]).

%% @doc Whether this member has answered the dial under way, or keeps sending on a link. It
%% does that also while its VM is stuck.
-spec is_answering(Name :: binary()) -> boolean().
is_answering(Name) ->
    case handle() of
        {ok, Handle} -> barrel_p2p_nif:node_is_answering(Handle, Name);
        {error, closed} -> false
    end.

%% @doc Whether this member answers, and its VM runs. A wait for it is then slow, and not in vain. Call it
%% at least once a second during the wait, because each call asks for the next confirmation.
-spec poll_vm(Name :: binary()) -> boolean().
poll_vm(Name) ->
    case handle() of
        {ok, Handle} -> barrel_p2p_nif:node_poll_vm(Handle, Name);
        {error, closed} -> false
    end.

%% @doc Returns the paths that do not work.
-spec path_report() -> barrel_p2p_nif:path_report().
path_report() ->
    case handle() of
        {ok, Handle} -> barrel_p2p_nif:node_path_report(Handle);
        {error, closed} -> #{unreached => [], narrow => [], sticky => [], balancer => unused}
    end.

%% @doc See {@link barrel_p2p_nif:node_socket_drops/1}.
-spec socket_drops() -> non_neg_integer() | undefined.
socket_drops() ->
    case handle() of
        {ok, Handle} -> barrel_p2p_nif:node_socket_drops(Handle);
        {error, closed} -> undefined
    end.

%% @doc Calls an asynchronous NIF and waits up to `Ms' milliseconds for its reply. `Request(Handle, Tag)' must call a NIF
%% that replies with `{barrel_p2p, Handle, {_, Tag, ...}}'.
-spec request(fun((barrel_p2p_nif:node_handle(), Tag :: pos_integer()) -> ok | {error, Reason}), Ms :: pos_integer()) ->
    {ok, Answer :: tuple()} | {error, closed | timeout | Reason}.
request(Request, Ms) ->
    case handle() of
        {ok, Handle} ->
            %% A separate process, so that a late reply does not end up in the caller's mailbox.
            Caller = self(),
            {Pid, Monitor} = barrel_p2p_spawn:monitored(fun() ->
                Caller ! {self(), request(Handle, Request, Ms)}
            end),
            receive
                {Pid, Answer} ->
                    true = erlang:demonitor(Monitor, [flush]),
                    Answer;
                {'DOWN', Monitor, process, Pid, Reason} ->
                    exit(Reason)
            end;
        {error, closed} = Error ->
            Error
    end.

%% The reply comes from a native thread, which cannot be monitored.
request(Handle, Request, Ms) ->
    Tag = erlang:unique_integer([positive]),
    case Request(Handle, Tag) of
        ok ->
            receive
                {barrel_p2p, Handle, Answer} when element(2, Answer) =:= Tag -> {ok, Answer}
            after Ms -> {error, timeout}
            end;
        {error, _} = Error ->
            Error
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}, {continue, reopen}}.
init([]) ->
    %% So that terminate/2 runs on shutdown.
    process_flag(trap_exit, true),
    %% The endpoint of a crashed predecessor has closed with it.
    barrel_p2p_endpoint_table:delete(open),
    State =
        case barrel_p2p_endpoint_table:lookup(acceptor) of
            undefined -> #state{};
            Pid -> #state{acceptor_monitor = erlang:monitor(process, Pid)}
        end,
    {ok, State, {continue, reopen}}.

-spec handle_continue(reopen, #state{}) -> {noreply, #state{}}.
handle_continue(reopen, State) ->
    {noreply, reopen(State)}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call({open, Spec}, _From, State) ->
    Closed = forget_wanted(do_close(State)),
    case barrel_p2p_endpoint_open:open_when_free(Spec) of
        {ok, Handle, Opened} ->
            {reply, {ok, Opened}, Closed#state{handle = Handle, attempts = 0}};
        {error, Reason} ->
            barrel_p2p_endpoint_report:open_failed(Spec, Reason),
            {reply, {error, Reason}, Closed}
    end;
handle_call({ensure_client, _Host}, _From, #state{handle = Handle} = State) when Handle =/= undefined ->
    {reply, {ok, Handle}, State};
handle_call({ensure_client, Host}, _From, State) ->
    case barrel_p2p_endpoint_table:lookup(wanted) of
        undefined ->
            Spec = #{mode => client, host => Host},
            case barrel_p2p_endpoint_open:open(Spec, #{}) of
                {ok, Handle, _} ->
                    {reply, {ok, Handle}, State#state{handle = Handle}};
                {error, Reason} ->
                    barrel_p2p_endpoint_report:open_failed(Spec, Reason),
                    {reply, {error, Reason}, State}
            end;
        _ ->
            %% The endpoint of a member is being reopened.
            {reply, {error, closed}, State}
    end;
handle_call({acceptor, Pid}, _From, #state{handle = Handle} = State) ->
    _ = State#state.acceptor_monitor =:= undefined orelse
        erlang:demonitor(State#state.acceptor_monitor, [flush]),
    Monitor = erlang:monitor(process, Pid),
    %% Again, because the 'DOWN' of the previous acceptor may have deleted the caller's entry.
    barrel_p2p_endpoint_table:insert(acceptor, Pid),
    Reply =
        case Handle of
            undefined -> {error, closed};
            _ -> barrel_p2p_nif:node_acceptor(Handle, Pid)
        end,
    {reply, Reply, State#state{acceptor_monitor = Monitor}};
handle_call(renew, _From, State) ->
    Renewed = reopen(do_close(State)),
    Reply =
        case {barrel_p2p_endpoint_table:lookup(wanted), Renewed} of
            {#{}, #state{handle = undefined}} ->
                notify_listeners(failed),
                {error, not_opened};
            %% The endpoint of a client opens with its next connection.
            _ -> ok
        end,
    {reply, Reply, Renewed};
handle_call(reconfigure, _From, #state{handle = Handle} = State) ->
    {Reply, NewHandle} =
        case barrel_p2p_endpoint_table:lookup(open) of
            %% The next open reads the configuration anyway.
            undefined -> {ok, Handle};
            Open -> barrel_p2p_endpoint_reconfigure:run(Open, Handle)
        end,
    {reply, Reply, State#state{handle = NewHandle}};
handle_call(close, _From, State) ->
    %% A listener must no longer find the handle.
    Closed = forget_wanted(do_close(State)),
    notify_listeners(closed),
    {reply, ok, Closed};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p, Handle, {down, Reason}}, #state{handle = Handle} = State) ->
    barrel_p2p_log:report(error, "the endpoint failed and is opened again", #{reason => Reason}),
    notify_listeners(failed),
    barrel_p2p_endpoint_table:delete(open),
    {noreply, reopen(State#state{handle = undefined})};
handle_info({barrel_p2p, Handle, check_vm}, State) ->
    ok = barrel_p2p_nif:node_confirm_vm(Handle),
    {noreply, State};
handle_info(reopen, #state{handle = undefined} = State) ->
    {noreply, reopen(State)};
handle_info({'DOWN', Monitor, process, _Pid, _Reason}, #state{acceptor_monitor = Monitor} = State) ->
    barrel_p2p_endpoint_table:delete(acceptor),
    {noreply, State#state{acceptor_monitor = undefined}};
handle_info({barrel_p2p, _Handle, {incoming, Stream, #{name := Name}}}, #state{refused = Refused} = State) ->
    ok = barrel_p2p_nif:dist_close(Stream),
    %% Logged once per peer, because the peer keeps retrying.
    _ = lists:member(Name, Refused) orelse
        barrel_p2p_log:report(warning, "a node connects over QUIC, and the distribution of this node has another carrier", #{
            peer => Name, remedy => "start both with the same -proto_dist"
        }),
    {noreply, State#state{refused = lists:sublist(lists:usort([Name | Refused]), ?MAX_REFUSED)}};
handle_info({barrel_p2p, _FormerHandle, _Event}, State) ->
    {noreply, State};
handle_info(reopen, State) ->
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, State) ->
    %% The `wanted' entry stays in the table, so that a restarted server reopens the endpoint.
    _ = do_close(State),
    ok.

%%%===================================================================
%%% Reopening and closing
%%%===================================================================

reopen(State) ->
    case barrel_p2p_endpoint_table:lookup(wanted) of
        undefined -> State;
        #{spec := Spec, port := Port} -> reopen(Spec, Port, State)
    end.

reopen(Spec, Port, #state{attempts = Attempts} = State) ->
    #{listen_port := Ports} = Settings = barrel_p2p_settings:read(Spec),
    PortsToTry =
        case barrel_p2p_settings:changed(Settings, Settings, Port) of
            [] when Attempts < ?SAME_PORT_ATTEMPTS -> [Port];
            [] -> [Port | lists:delete(Port, Ports)];
            %% `listen_port' no longer allows the previous port.
            [listen_port] -> Ports
        end,
    case barrel_p2p_endpoint_open:open(Spec, #{listen_port => PortsToTry}) of
        {ok, Handle, _} ->
            State#state{handle = Handle, attempts = 0};
        {error, Reason} ->
            barrel_p2p_endpoint_report:open_failed(Spec, Reason),
            _ = erlang:send_after(backoff(Attempts), self(), reopen),
            State#state{attempts = Attempts + 1}
    end.

%% @private Milliseconds before the next attempt.
-spec backoff(non_neg_integer()) -> pos_integer().
backoff(Attempts) ->
    barrel_p2p_backoff:exact_delay(Attempts + 1, {50, 5000}).

do_close(#state{handle = Handle} = State) ->
    ok = barrel_p2p_endpoint_open:close(Handle),
    State#state{handle = undefined}.

forget_wanted(State) ->
    barrel_p2p_endpoint_table:delete(wanted),
    State.

%%%===================================================================
%%% Internal
%%%===================================================================

%% @private See {@link add_listener/1}.
-spec notify_listeners(opened | failed | closed) -> ok.
notify_listeners(Event) ->
    barrel_p2p_listeners:cast(?MODULE, {endpoint, Event}).

%% @private Opens a port without a channel, for as long as the calling process lives. ERTS notifies the drivers of open
%% ports before it writes a crash dump, and this driver then closes all links.
-spec open_crash_port() -> ok.
open_crash_port() ->
    try
        _ = get(crash_port) =:= undefined andalso put(crash_port, open_driver_or_warn()),
        ok
    catch
        error:Reason -> barrel_p2p_endpoint_report:no_port(Reason)
    end.

open_driver_or_warn() ->
    case barrel_p2p_native:has_driver() of
        true -> barrel_p2p_native:open_driver([]);
        false -> barrel_p2p_endpoint_report:no_driver()
    end.

%% @private Returns the name that peers see. For a client that is only its host.
-spec node_name(spec()) -> binary().
node_name(#{mode := client, host := Host}) ->
    unicode:characters_to_binary(Host);
node_name(#{name := Name, host := Host}) ->
    [Short | _] = string:split(atom_to_list(Name), "@"),
    unicode:characters_to_binary([Short, "@", Host]).

client_host(MyNode) ->
    case barrel_p2p_host:host_of(MyNode) of
        Host when Host =/= "", Host =/= "nohost" ->
            Host;
        _ ->
            {ok, Host} = inet:gethostname(),
            Host
    end.

field(Key) ->
    case barrel_p2p_endpoint_table:lookup(open) of
        #{Key := Value} -> {ok, Value};
        undefined -> {error, closed}
    end.

%% Returns an error instead of exiting, because the caller may be net_kernel or the owner of a channel.
call(Request) ->
    await_reply(gen_server:send_request(?MODULE, Request), ?OPEN_SECONDS).

%% A boot that gave up during the move to `node_dir' would copy the files anew at each start.
await_reply(Request, 0) ->
    case barrel_p2p_node_dir:is_copying() of
        true -> await_reply(Request, ?OPEN_SECONDS);
        false -> to_result(gen_server:receive_response(Request, 0))
    end;
%% Waits one second at a time, so that a pause of the VM uses up only one.
await_reply(Request, SecondsLeft) ->
    case gen_server:wait_response(Request, 1000) of
        timeout -> await_reply(Request, SecondsLeft - 1);
        Response -> to_result(Response)
    end.

to_result({reply, Reply}) -> Reply;
to_result({error, _Exit}) -> {error, not_started};
to_result(timeout) -> {error, timeout}.
