%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Owns the endpoint of this node, and does nothing else.
%%%
%%% There is one endpoint per VM: a UDP socket with everything behind it, in
%%% Rust. It lives while this process does. The process opens and closes it,
%%% publishes its name, and opens it again when it fails. It is on no data path:
%%% the handle is in a table that any process reads with {@link handle/0}.
%%%
%%% The table holds three things: what is open now, what was asked for, and who
%%% takes incoming streams. Its owner is the supervisor, so that the last two
%%% outlive a crash of this process, the only one that writes. They are not
%%% persistent terms: on OTP 25 a handle that was read from a persistent term may
%%% be freed under a dirty native call that is made after the term was erased.
%%%
%%% An endpoint that fails ({@link barrel_p2p_nif}, signal `down') is opened again
%%% by this process, on the same port at first, with a growing pause and for ever.
%%% It does not die for that: its supervisor stands below `net_sup', where too
%%% many restarts halt the node. After a crash of this process its supervisor
%%% starts it and it opens again what was remembered. A client's endpoint is not
%%% opened again: the next connection does it.
%%%
%%% Every failure to open is returned and logged once, with file and remedy.
%%%
%%% Who may call: `barrel_p2p_dist' (open, ensure_client, acceptor, handle, close),
%%% `barrel_p2p_app' (open and close on another carrier), `barrel_p2p_rotate' (renew), and
%%% readers of the handle: `barrel_p2p_dist', `barrel_p2p_dist_keys', `barrel_p2p_dist_auth',
%%% `barrel_p2p'.
-module(barrel_p2p_endpoint).
-behaviour(gen_server).

%% API
-export([
    start_link/0,
    open/1,
    ensure_client/0,
    ensure_client/1,
    acceptor/1,
    close/0,
    renew/0,
    adapt/0,
    handle/0,
    trust/0,
    key/0,
    port/0,
    name/1,
    opened_with/0,
    info/0,
    links/0,
    ask/2,
    report_open/1,
    format_error/1
]).
%% gen_server
-export([init/1, handle_continue/2, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).
%% Internal, exported for tests
-export([backoff/1]).
%% Internal, for barrel_p2p_dist_sup and barrel_p2p_settings
-export([create_table/0, node_name/1]).

-export_type([spec/0, opened/0, open/0]).

-type spec() :: #{
    %% the part before the `@', or a whole node name; not used for a client
    name => atom(),
    host := string(),
    mode := member | client,
    %% false: the distribution of this node has another carrier, and a peer that tries ours
    %% is turned away at once
    dist => boolean()
}.
-type opened() :: #{
    port := inet:port_number(),
    key := barrel_p2p_nif:public_key(),
    incarnation := non_neg_integer()
}.

%% What is known of the open endpoint.
-type open() :: #{
    handle := barrel_p2p_nif:node_handle(),
    trust := barrel_p2p_nif:trust(),
    spec := spec(),
    settings := barrel_p2p_settings:settings(),
    port := inet:port_number(),
    key := barrel_p2p_nif:public_key(),
    incarnation := non_neg_integer(),
    key_dir := binary() | undefined,
    cert_dir := binary() | undefined,
    mode => member | client,
    name => binary(),
    node => node() | undefined
}.

-record(state, {
    %% of the running endpoint
    handle :: barrel_p2p_nif:node_handle() | undefined,
    %% failed attempts to open again, since the last success
    attempts = 0 :: non_neg_integer(),
    %% names of peers that tried our carrier where it is not used
    refused = [] :: [binary()],
    acceptor_monitor :: reference() | undefined
}).

-define(TABLE, ?MODULE).
%% Keys of the table.
%% handle, trust, key, port, incarnation, mode, name, node, key_dir, cert_dir, spec, settings
-define(OPEN, open).
%% #{spec, port}: what to open again
-define(WANTED, wanted).
%% pid
-define(ACCEPTOR, acceptor).

%% Opening reads and writes small files and binds a socket. A file system that needs
%% longer than this is broken, and the caller may be net_kernel.
-define(OPEN_TIMEOUT, 30000).
%% How long peers may take what was sent. Closing is mostly a part of the end of `net_kernel', which
%% has one or two seconds for it.
-define(CLOSE_MS, 700).
%% Attempts on the old port alone: the socket of an owner that crashed is closed soon, but
%% not at once, and peers know the port.
-define(SAME_PORT_ATTEMPTS, 6).
%% Peers see a stopping VM go down before it releases its name, keys and port. With a silent peer
%% it holds them for about one more second.
-define(PREDECESSOR_MS, 2000).
-define(PREDECESSOR_POLL_MS, 100).
%% More names are not remembered, and are in the log again.
-define(MAX_REFUSED, 100).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Opens the endpoint; one that is open is closed first, so this is a new incarnation.
%% `duplicate_name' when another living process of this machine has the name.
-spec open(spec()) -> {ok, opened()} | {error, term()}.
open(Spec) ->
    call({open, Spec}).

%% @doc Like {@link ensure_client/1} with the host of this node.
-spec ensure_client() -> {ok, barrel_p2p_nif:node_handle()} | {error, term()}.
ensure_client() ->
    ensure_client(node()).

%% @doc The handle of the endpoint; opens one for a node that does not listen, when none
%% is open. Callers at the same time get the same one. `MyNode' is the third argument of
%% the carrier's `setup/5': `undefined@host' while the name is dynamic.
-spec ensure_client(MyNode :: node()) -> {ok, barrel_p2p_nif:node_handle()} | {error, term()}.
ensure_client(MyNode) ->
    case handle() of
        {ok, _} = Ok -> Ok;
        {error, closed} -> call({ensure_client, client_host(MyNode)})
    end.

%% @doc Makes `Pid' the receiver of incoming dist streams, of this endpoint and of each one
%% that is opened after it.
-spec acceptor(pid()) -> ok | {error, closed | not_started | term()}.
acceptor(Pid) ->
    %% Here, not in the server: one that is being restarted finds it.
    case ets:whereis(?TABLE) of
        undefined ->
            {error, not_started};
        _ ->
            insert(?ACCEPTOR, Pid),
            call({acceptor, Pid})
    end.

%% @doc Withdraws the name, unless another carrier is found by it, tells the peers and closes.
%% Nothing is opened again.
-spec close() -> ok.
close() ->
    case call(close) of
        ok -> ok;
        {error, not_started} -> ok;
        {error, _} -> ok
    end.

%% @doc Closes the endpoint and opens it again, with the identity that is on the disk and the settings that are
%% configured now; on its port, if that is still one of `listen_port'. Every link ends. After an error it is tried
%% again like after a failure.
-spec renew() -> ok | {error, not_opened | not_started | timeout}.
renew() ->
    call(renew).

%% @doc Applies the configuration of now to the open endpoint.
%%
%% The mode of trust and the directory of endpoint files change in place. For other keys the endpoint is opened again,
%% which ends every link. While other nodes are connected this is done for keys of security only
%% ({@link barrel_p2p_settings:security_keys/0}); other keys are named in a warning and keep their values.
%% Where trust becomes stricter, first contacts since the boot of this VM are forgotten, and links to nodes whose
%% key is not in the trust store are closed.
%%
%% The error is a setting of security, or one without which no endpoint opens. The endpoint is closed then, and opening
%% it is tried again like after a failure.
-spec adapt() -> ok | {error, term()}.
adapt() ->
    case call(adapt) of
        {error, not_started} -> ok;
        Answer -> Answer
    end.

%% @doc The open endpoint with the settings that it was opened with.
-spec opened_with() -> {ok, open()} | {error, closed}.
opened_with() ->
    case lookup(?OPEN) of
        undefined -> {error, closed};
        Open -> {ok, Open}
    end.

%% @doc The handle of the endpoint, from any process, without asking anybody.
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

%% @doc The name of the running member endpoint, which is known earlier than node().
-spec name(Default) -> node() | Default when Default :: node().
name(Default) ->
    case field(node) of
        {ok, undefined} -> Default;
        {ok, Node} -> Node;
        {error, closed} -> Default
    end.

%% @doc What is open, and what Rust says about it.
-spec info() -> map() | {error, closed}.
info() ->
    case lookup(?OPEN) of
        undefined ->
            {error, closed};
        #{handle := Handle} = Open ->
            case barrel_p2p_nif:node_info(Handle) of
                {error, closed} = Error -> Error;
                Native -> maps:merge(Native, maps:without([handle, trust, spec, settings], Open))
            end
    end.

%% @doc Logs once more what is open and where its files are. The application does so when
%% it starts, because few loggers show what was said while the node booted.
-spec report_open(logger:level()) -> ok.
report_open(Level) ->
    case lookup(?OPEN) of
        undefined ->
            ok;
        #{name := Name, port := Port, key := Key, key_dir := KeyDir, cert_dir := CertDir} ->
            barrel_p2p_log:report(Level, "the endpoint is open", #{
                name => Name,
                port => Port,
                fingerprint => barrel_p2p_nif:fingerprint(Key),
                auth_key_dir => shown(KeyDir),
                quic_cert_dir => shown(CertDir),
                discovery_dir => barrel_p2p_config:get(discovery_dir)
            })
    end.

%% @doc Cause and remedy of an error of {@link open/1} or {@link adapt/0}.
-spec format_error(term()) -> unicode:chardata().
format_error(Reason) ->
    Spec =
        case lookup(?WANTED) of
            #{spec := Wanted} -> Wanted;
            undefined -> #{mode => client, host => ""}
        end,
    {Text, Remedy} = explain(Spec, Reason),
    [io_lib:format("~tp", [Text]) || not is_binary(Text)] ++ [Text || is_binary(Text)] ++ ["; ", Remedy].

%% @doc One map per link, see {@link barrel_p2p_nif:node_links/1}.
-spec links() -> [map()].
links() ->
    case handle() of
        {ok, Handle} -> barrel_p2p_nif:node_links(Handle);
        {error, closed} -> []
    end.

%% @doc Asks the core something that it answers later. The function gets the handle and a number, and calls a
%% native function that answers `{barrel_p2p, Handle, {_, Tag, ...}}'.
-spec ask(fun((barrel_p2p_nif:node_handle(), Tag :: pos_integer()) -> ok | {error, Reason}), Ms :: pos_integer()) ->
    {ok, Answer :: tuple()} | {error, closed | timeout | Reason}.
ask(Question, Ms) ->
    case handle() of
        {ok, Handle} ->
            %% in a process of its own, so that an answer that comes too late reaches nobody
            Caller = self(),
            {Pid, Monitor} = spawn_monitor(fun() -> Caller ! {self(), ask(Handle, Question, Ms)} end),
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

%% The answer comes from a thread, and not from a process that could be monitored.
ask(Handle, Question, Ms) ->
    Tag = erlang:unique_integer([positive]),
    case Question(Handle, Tag) of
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
    %% so that terminate/2 runs when the supervisor ends this process
    process_flag(trap_exit, true),
    %% left by a predecessor that crashed: its endpoint went with it
    forget_open(),
    State =
        case lookup(?ACCEPTOR) of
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
    case open_when_free(Spec, erlang:monotonic_time(millisecond) + ?PREDECESSOR_MS) of
        {ok, Handle, Opened} ->
            {reply, {ok, Opened}, Closed#state{handle = Handle, attempts = 0}};
        {error, Reason} ->
            report_failure(Spec, Reason),
            {reply, {error, Reason}, Closed}
    end;
handle_call({ensure_client, _Host}, _From, #state{handle = Handle} = State) when Handle =/= undefined ->
    {reply, {ok, Handle}, State};
handle_call({ensure_client, Host}, _From, State) ->
    case lookup(?WANTED) of
        undefined ->
            Spec = #{mode => client, host => Host},
            case do_open(Spec, #{}) of
                {ok, Handle, _} ->
                    {reply, {ok, Handle}, State#state{handle = Handle}};
                {error, Reason} ->
                    report_failure(Spec, Reason),
                    {reply, {error, Reason}, State}
            end;
        _ ->
            %% a member whose endpoint is just being opened again
            {reply, {error, closed}, State}
    end;
handle_call({acceptor, Pid}, _From, #state{handle = Handle} = State) ->
    _ = State#state.acceptor_monitor =:= undefined orelse
        erlang:demonitor(State#state.acceptor_monitor, [flush]),
    Monitor = erlang:monitor(process, Pid),
    %% the end of its predecessor may have been noticed only after it came
    insert(?ACCEPTOR, Pid),
    Reply =
        case Handle of
            undefined -> {error, closed};
            _ -> barrel_p2p_nif:node_acceptor(Handle, Pid)
        end,
    {reply, Reply, State#state{acceptor_monitor = Monitor}};
handle_call(renew, _From, State) ->
    Renewed = reopen(do_close(State)),
    Reply =
        case {lookup(?WANTED), Renewed} of
            {#{}, #state{handle = undefined}} ->
                barrel_p2p_gossip:failed(),
                {error, not_opened};
            %% that of a client opens with its next connection
            _ -> ok
        end,
    {reply, Reply, Renewed};
handle_call(adapt, _From, State) ->
    {Reply, Adapted} =
        case lookup(?OPEN) of
            %% the next opening reads the configuration
            undefined -> {ok, State};
            Open -> adapt(Open, State)
        end,
    {reply, Reply, Adapted};
handle_call(close, _From, State) ->
    barrel_p2p_gossip:closed(),
    {reply, ok, forget_wanted(do_close(State))};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p, Handle, {down, Reason}}, #state{handle = Handle} = State) ->
    barrel_p2p_log:report(error, "the endpoint failed and is opened again", #{reason => Reason}),
    barrel_p2p_gossip:failed(),
    forget_open(),
    {noreply, reopen(State#state{handle = undefined})};
handle_info(reopen, #state{handle = undefined} = State) ->
    {noreply, reopen(State)};
handle_info({'DOWN', Monitor, process, _Pid, _Reason}, #state{acceptor_monitor = Monitor} = State) ->
    delete(?ACCEPTOR),
    {noreply, State#state{acceptor_monitor = undefined}};
handle_info({barrel_p2p, _Handle, {incoming, Stream, #{name := Name}}}, #state{refused = Refused} = State) ->
    ok = barrel_p2p_nif:dist_close(Stream),
    %% it tries again and again
    _ = lists:member(Name, Refused) orelse
        barrel_p2p_log:report(warning, "a node connects over QUIC, and the distribution of this node has another carrier", #{
            peer => Name, remedy => "start both with the same -proto_dist"
        }),
    {noreply, State#state{refused = lists:sublist(lists:usort([Name | Refused]), ?MAX_REFUSED)}};
handle_info(_Message, State) ->
    {noreply, State}.

-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, State) ->
    %% What is wanted stays for a successor, and goes with the supervisor.
    _ = do_close(State),
    ok.

%%%===================================================================
%%% Opening
%%%===================================================================

open_when_free(Spec, Deadline) ->
    Result = do_open(Spec, #{}),
    case is_taken(Result) andalso erlang:monotonic_time(millisecond) < Deadline of
        true ->
            receive
            after ?PREDECESSOR_POLL_MS -> open_when_free(Spec, Deadline)
            end;
        false ->
            Result
    end.

is_taken({error, duplicate_name}) -> true;
is_taken({error, {identity_in_use, _}}) -> true;
is_taken({error, {bind, _}}) -> true;
is_taken(_) -> false.

%% `Instead' are settings that do not come from the configuration.
do_open(Spec, Instead) ->
    try
        ok = check(native, barrel_p2p_native:ensure_loaded()),
        {ok, _} = check(invalid_configuration, barrel_p2p_config:load()),
        open_native(Spec, maps:merge(first_published(Spec, barrel_p2p_settings:read(Spec)), Instead))
    catch
        throw:{failed, Reason} -> {error, Reason};
        Class:Reason:Stack -> {error, {Class, Reason, Stack}}
    end.

%% Another carrier of this node that came first has published its TCP port: one number
%% for both keeps what is published true.
first_published(#{mode := member} = Spec, #{listen_port := Ports} = Settings) ->
    case barrel_p2p_discovery_file:published(node_name(Spec)) of
        {ok, Port} -> Settings#{listen_port := [Port | lists:delete(Port, Ports)]};
        {error, not_found} -> Settings
    end;
first_published(#{mode := client}, Settings) ->
    Settings.

open_native(Spec, #{auth_key_dir := KeyDir, auth_trust_mode := Mode, max_pins := MaxPins} = Settings) ->
    {ok, Trust} = check(trust_store, barrel_p2p_nif:trust_open(KeyDir, Mode, MaxPins)),
    Opened = barrel_p2p_nif:node_open(maps:merge(barrel_p2p_settings:options(Settings), #{
        name => node_name(Spec),
        client => maps:get(mode, Spec) =:= client,
        trust => Trust,
        owner => self(),
        secrets => secrets()
    })),
    case Opened of
        {ok, Handle, Info} ->
            publish(Spec, Info#{
                handle => Handle,
                trust => Trust,
                key_dir => KeyDir,
                cert_dir => maps:get(quic_cert_dir, Settings),
                spec => Spec,
                settings => Settings
            });
        {error, {identity_in_use, _} = Reason} -> throw({failed, in_use(node_name(Spec), Reason)});
        {error, Reason} -> throw({failed, Reason})
    end.

%% Most often it is this very node, which runs already.
in_use(Name, Reason) ->
    case barrel_p2p_discovery_file:list_nodes("") of
        {ok, Living} ->
            case lists:keymember(Name, 1, Living) of
                true -> duplicate_name;
                false -> Reason
            end;
        {error, _} ->
            Reason
    end.

publish(#{mode := client} = Spec, Open) ->
    opened(Spec, Open);
publish(#{mode := member} = Spec, #{handle := Handle} = Open) ->
    case publish_name(Spec, Open) of
        ok ->
            opened(Spec, Open);
        {error, duplicate_name} ->
            ok = barrel_p2p_nif:node_close(Handle, 0),
            throw({failed, duplicate_name})
    end.

%% Distribution over another carrier goes on without the endpoint, and is found by the same name.
is_published_for_carrier(#{dist := false} = Spec) ->
    is_alive() andalso barrel_p2p_epmd:carrier_port(node_name(Spec)) =/= undefined;
is_published_for_carrier(_Spec) ->
    false.

publish_name(#{host := Host} = Spec, #{port := Port, settings := #{listen_ip := Ip, discovery_dir := Dir}}) ->
    case barrel_p2p_epmd:carrier_port(node_name(Spec)) of
        Published when is_integer(Published), Published =/= Port ->
            barrel_p2p_log:report(warning, "other nodes cannot join this node by its name", #{
                published => Published,
                not_published => Port,
                remedy => <<"free the UDP port with the published number and start barrel_p2p again, or join by address and port">>
            });
        _ ->
            case barrel_p2p_discovery:register(short_name(Spec), Host, Port, Ip) of
                {error, Reason} when Reason =/= duplicate_name ->
                    %% reachable all the same: by its port, and by DNS
                    barrel_p2p_log:report(warning, "nodes of this machine cannot find this node by its name", #{
                        reason => Reason,
                        discovery_dir => Dir,
                        remedy => <<"configure discovery_dir: a directory of this user with mode 0700">>
                    });
                Registered ->
                    Registered
            end
    end.

opened(#{mode := Mode} = Spec, #{handle := Handle, port := Port} = Open) ->
    Node =
        case Mode of
            member -> binary_to_atom(node_name(Spec), utf8);
            client -> undefined
        end,
    Mode =:= member andalso insert(?WANTED, #{spec => Spec, port => Port}),
    insert(?OPEN, Open#{mode => Mode, name => node_name(Spec), node => Node}),
    _ =
        case {maps:get(dist, Spec, true), lookup(?ACCEPTOR)} of
            {false, _} -> barrel_p2p_nif:node_acceptor(Handle, self());
            {true, undefined} -> ok;
            %% it may have ended this moment; its 'DOWN' is on the way then
            {true, Pid} -> barrel_p2p_nif:node_acceptor(Handle, Pid)
        end,
    _ = erase(reported),
    ok = barrel_p2p_dist_port:open_crash_port(),
    report_open(info),
    %% foreign programs may ask as soon as the distribution runs
    _ = barrel_p2p_epmd_client:renew(),
    %% nobody hears it before the application starts
    Mode =:= member andalso barrel_p2p_gossip:opened(),
    Mode =:= member andalso barrel_p2p_settings:note_gossip(),
    Mode =:= member andalso barrel_p2p_streams:opened(),
    {ok, Handle, maps:with([port, key, incarnation], Open)}.

check(Part, {error, Reason}) -> throw({failed, {Part, Reason}});
check(_Part, Good) -> Good.

secrets() ->
    case whereis(barrel_p2p_secret) of
        undefined -> throw({failed, {not_started, barrel_p2p_secret}});
        Pid -> Pid
    end.

%% @private The name that peers see: of a client only its host.
-spec node_name(spec()) -> binary().
node_name(#{mode := client, host := Host}) ->
    unicode:characters_to_binary(Host);
node_name(#{host := Host} = Spec) ->
    unicode:characters_to_binary([short_name(Spec), "@", Host]).

short_name(#{name := Name}) ->
    [Short | _] = string:split(atom_to_list(Name), "@"),
    Short.

client_host(MyNode) ->
    case barrel_p2p_discovery:host_of(MyNode) of
        Host when Host =/= "", Host =/= "nohost" ->
            Host;
        _ ->
            {ok, Host} = inet:gethostname(),
            Host
    end.

%%%===================================================================
%%% Settings that come after the endpoint was opened
%%%===================================================================

adapt(#{spec := Spec, port := Port} = Open, State) ->
    Wanted = barrel_p2p_settings:read(Spec),
    InEffect = barrel_p2p_settings:in_effect(Open, Wanted),
    Changed = barrel_p2p_settings:changed(InEffect, Wanted, Port),
    case lists:member(auth_trust_mode, Changed) orelse barrel_p2p_settings:is_stricter(InEffect, Wanted) of
        true ->
            case barrel_p2p_settings:adapt_trust(Open, InEffect, Wanted) of
                ok -> adapt(Changed, Open, InEffect, Wanted, State);
                {error, _} = Error -> {Error, State}
            end;
        false ->
            adapt(Changed, Open, InEffect, Wanted, State)
    end.

adapt(Changed, Open, InEffect, Wanted, State) ->
    ToOpen = Changed -- barrel_p2p_settings:in_place_keys(),
    EndsLinks = barrel_p2p_settings:ends_links(Changed, InEffect, Wanted),
    case EndsLinks orelse ToOpen =/= [] andalso not barrel_p2p_settings:is_connected(Open) of
        true ->
            adapt_by_opening(Changed, Open, InEffect, State);
        false ->
            _ = ToOpen =:= [] orelse report_kept(ToOpen, <<"other nodes are connected">>),
            {adapt_in_place(Changed, Open, Wanted), State}
    end.

adapt_in_place(Changed, #{spec := Spec, settings := Settings} = Open, Wanted) ->
    InPlace = maps:with([cookie_admits | barrel_p2p_settings:in_place_keys()], Wanted),
    Adapted = Open#{settings := maps:merge(Settings, InPlace)},
    Registered =
        case lists:member(discovery_dir, Changed) andalso Spec of
            #{mode := member} -> publish_name(Spec, Adapted);
            _ -> ok
        end,
    ok = insert(?OPEN, Adapted),
    Registered =:= ok orelse report_failure(Spec, duplicate_name),
    Registered.

adapt_by_opening(Changed, #{spec := Spec, port := Port}, InEffect, State) ->
    Closed = do_close(State),
    barrel_p2p_log:report(info, "the endpoint is opened again with settings that came after the boot", #{keys => Changed}),
    case Spec of
        %% it opens with the next connection
        #{mode := client} -> {ok, Closed};
        #{mode := member} -> open_adapted(Spec, Port, Changed, InEffect, Closed)
    end.

open_adapted(Spec, Port, Changed, InEffect, State) ->
    Ports =
        case lists:member(listen_port, Changed) of
            true -> #{};
            false -> #{listen_port => [Port]}
        end,
    case do_open(Spec, Ports) of
        {ok, Handle, _} ->
            {ok, State#state{handle = Handle}};
        {error, Reason} ->
            open_without(optional(Changed, Reason), Reason, Spec, Port, InEffect, State)
    end.

%% The keys that may have caused the failure, and without which a node may run.
optional(_Changed, duplicate_name) -> [];
optional(Changed, {bind, _}) -> [listen_port || lists:member(listen_port, Changed)];
optional(Changed, _) -> Changed -- barrel_p2p_settings:security_keys().

open_without([], Reason, Spec, _Port, _InEffect, State) ->
    not_adapted(Spec, Reason, State);
open_without(Keys, Reason, Spec, Port, InEffect, State) ->
    case do_open(Spec, (maps:with(Keys, InEffect))#{listen_port => [Port]}) of
        {ok, Handle, _} ->
            {Text, _} = explain(Spec, Reason),
            report_kept(Keys, Text),
            {ok, State#state{handle = Handle}};
        {error, _} ->
            not_adapted(Spec, Reason, State)
    end.

not_adapted(Spec, Reason, State) ->
    report_failure(Spec, Reason),
    _ = erlang:send_after(backoff(0), self(), reopen),
    {{error, Reason}, State}.

report_kept(Keys, Reason) ->
    barrel_p2p_log:report(warning, "settings that came after the boot are not in effect", #{
        keys => Keys,
        reason => Reason,
        remedy =>
            <<"start the node with them (-barrel_p2p KEY VALUE in vm.args), or call barrel_p2p_endpoint:renew(), which ends every connection once">>
    }).

%%%===================================================================
%%% Opening again, and closing
%%%===================================================================

reopen(State) ->
    case lookup(?WANTED) of
        undefined -> State;
        #{spec := Spec, port := Port} -> reopen(Spec, Port, State)
    end.

reopen(Spec, Port, #state{attempts = Attempts} = State) ->
    #{listen_port := Ports} = Settings = barrel_p2p_settings:read(Spec),
    Again =
        case barrel_p2p_settings:changed(Settings, Settings, Port) of
            [] when Attempts < ?SAME_PORT_ATTEMPTS -> [Port];
            [] -> [Port | lists:delete(Port, Ports)];
            %% it is not one of them any more
            [listen_port] -> Ports
        end,
    case do_open(Spec, #{listen_port => Again}) of
        {ok, Handle, _} ->
            State#state{handle = Handle, attempts = 0};
        {error, Reason} ->
            report_failure(Spec, Reason),
            _ = erlang:send_after(backoff(Attempts), self(), reopen),
            State#state{attempts = Attempts + 1}
    end.

%% @private Milliseconds before the next attempt.
-spec backoff(non_neg_integer()) -> pos_integer().
backoff(Attempts) ->
    min(5000, 50 bsl min(Attempts, 7)).

do_close(#state{handle = undefined} = State) ->
    State;
do_close(#state{handle = Handle} = State) ->
    _ =
        case lookup(?WANTED) of
            #{spec := Spec} -> is_published_for_carrier(Spec) orelse barrel_p2p_discovery:unregister(node_name(Spec));
            %% a client has published nothing
            undefined -> ok
        end,
    forget_open(),
    ok = barrel_p2p_epmd_client:request_renewal(),
    ok = barrel_p2p_nif:node_close(Handle, ?CLOSE_MS),
    State#state{handle = undefined}.

forget_open() ->
    delete(?OPEN).

forget_wanted(State) ->
    delete(?WANTED),
    State.

%%%===================================================================
%%% Reports
%%%===================================================================

shown(undefined) -> <<"in memory">>;
shown(Dir) -> Dir.

%% Each connection of a client tries again: the same failure twice in a row is one report.
report_failure(Spec, Reason) ->
    case put(reported, {Spec, Reason}) of
        {Spec, Reason} ->
            ok;
        _ ->
            {Text, Remedy} = explain(Spec, Reason),
            barrel_p2p_log:report(error, "the endpoint cannot be opened", #{
                name => node_name(Spec), reason => Text, remedy => Remedy
            })
    end.

explain(_Spec, {native, Reason}) ->
    {barrel_p2p_text:joined(barrel_p2p_native:format_error(Reason)), <<"see above">>};
explain(_Spec, {invalid_configuration, Report}) ->
    {barrel_p2p_text:joined(barrel_p2p_config:format_error(Report)), <<"correct these keys">>};
explain(Spec, duplicate_name) ->
    File =
        case barrel_p2p_discovery_file:place(node_name(Spec)) of
            {ok, Path} -> <<"; its file is ", Path/binary>>;
            {error, _} -> <<>>
        end,
    {<<"another node of this name runs on this machine">>, <<"stop it or choose another name", File/binary>>};
explain(_Spec, {bind, Text}) when is_binary(Text) ->
    {Text, <<"configure listen_port and listen_ip for a port and an address that this user may have">>};
explain(#{mode := member} = Spec, Reason) ->
    #{auth_key_dir := KeyDir, quic_cert_dir := CertDir} = barrel_p2p_settings:read(Spec),
    {text_of(Reason),
        unicode:characters_to_binary(
            io_lib:format("the identity is in ~ts, the certificate in ~ts, both for this user alone", [KeyDir, CertDir])
        )};
explain(_Spec, Reason) ->
    {text_of(Reason), <<"see the reason">>}.

%% Rust's errors hold a text that names file and remedy.
text_of({_, Text}) when is_binary(Text) -> Text;
text_of({_Part, {_, Text}}) when is_binary(Text) -> Text;
text_of(Reason) -> Reason.

%%%===================================================================
%%% Internal
%%%===================================================================

%% @private Called by the supervisor, which owns the table.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    ok.

%% Without the supervisor there is no table, and nothing is open.
lookup(Key) ->
    try ets:lookup(?TABLE, Key) of
        [{Key, Value}] -> Value;
        [] -> undefined
    catch
        error:badarg -> undefined
    end.

insert(Key, Value) ->
    true = ets:insert(?TABLE, {Key, Value}),
    ok.

delete(Key) ->
    true = ets:delete(?TABLE, Key),
    ok.

field(Key) ->
    case lookup(?OPEN) of
        #{Key := Value} -> {ok, Value};
        undefined -> {error, closed}
    end.

%% Callers are net_kernel and connections: an answer, never an exit.
call(Request) ->
    try
        gen_server:call(?MODULE, Request, ?OPEN_TIMEOUT)
    catch
        exit:{timeout, _} -> {error, timeout};
        exit:{_, _} -> {error, not_started}
    end.
