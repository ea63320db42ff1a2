%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A small HTTP server for pages that are only read. This process owns the listening socket and limits the number
%%% of connections.
%%%
%%% Each connection has a linked process, see {@link barrel_p2p_http_connection}. At the limit the oldest connection is
%%% closed, not the new one, so idle and slow clients cannot keep a readiness probe out. OTP's `httpd' refuses the new one.
-module(barrel_p2p_http).
-behaviour(gen_server).

%% API
-export([start_link/1, keep_open/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-export_type([options/0, request/0, response/0, headers/0]).

-type options() :: #{
    ip := any | inet:ip_address(),
    port := inet:port_number(),
    %% Runs in the process of the connection. The content of its answer to HEAD is not sent.
    handler := fun((request()) -> response()),
    %% The time for the whole head of a request, and for the client to accept each part of a response.
    timeout_ms := pos_integer()
}.
-type request() :: #{
    method := binary(),
    %% without the query
    path := binary(),
    %% with names in lower case
    headers := [{binary(), binary()}],
    %% the addresses of both ends of the connection
    ends := [inet:ip_address() | unknown]
}.
%% The function of a `stream' writes the content, which ends with the connection. Such a connection is not closed for a
%% newer one, so the handler must limit their number.
-type response() :: {Status :: 200..599, headers(), iodata() | {stream, fun((gen_tcp:socket()) -> ok)}}.
-type headers() :: [{Name :: iodata(), Value :: iodata()}].

-record(state, {
    listener :: gen_tcp:socket(),
    options :: options(),
    acceptor :: pid(),
    %% the connections that may be closed for a newer one, oldest first
    connections = [] :: [pid()]
}).

%% Far more than scrapers, probes and browsers open, and an eighth of the usual limit of file descriptors.
-define(MAX_CONNECTIONS, 128).
%% For each direction of a socket. The system's default grows to megabytes for a client that does not read.
-define(SOCKET_BUFFER_BYTES, 32768).
%% The pause after a failed accept, for example while the VM has no free file descriptor.
-define(ACCEPT_PAUSE_MS, 100).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Opens the port and starts the server. The caller gets no exit signal if the port cannot be opened.
-spec start_link(options()) -> {ok, pid()} | {error, inet:posix() | system_limit}.
start_link(#{ip := Ip, port := Port} = Options) ->
    case listen(Ip, Port) of
        {ok, Listener} ->
            {ok, Server} = gen_server:start_link(?MODULE, {Listener, Options}, []),
            ok = gen_tcp:controlling_process(Listener, Server),
            {ok, Server};
        {error, _} = Error ->
            Error
    end.

%% @doc Exempts the calling connection from being closed for a newer one.
-spec keep_open(Server :: pid()) -> ok.
keep_open(Server) ->
    gen_server:call(Server, keep_open, infinity).

%%%===================================================================
%%% gen_server
%%%===================================================================

%% @private
-spec init({gen_tcp:socket(), options()}) -> {ok, #state{}}.
init({Listener, Options}) ->
    process_flag(trap_exit, true),
    {ok, #state{listener = Listener, options = Options, acceptor = start_acceptor(Listener, Options)}}.

%% @private
-spec handle_call(keep_open, gen_server:from(), #state{}) -> {reply, ok, #state{}}.
handle_call(keep_open, {Pid, _}, State) ->
    {reply, ok, remove_connection(Pid, State)}.

%% @private
-spec handle_cast(accepted, #state{}) -> {noreply, #state{}}.
handle_cast(accepted, #state{listener = Listener, options = Options, acceptor = Pid, connections = Connections} = State) ->
    {noreply, State#state{acceptor = start_acceptor(Listener, Options), connections = make_room(Connections) ++ [Pid]}}.

%% @private
-spec handle_info(term(), #state{}) -> {noreply, #state{}} | {stop, term(), #state{}}.
handle_info({'EXIT', Acceptor, Reason}, #state{acceptor = Acceptor} = State) ->
    {stop, {acceptor, Reason}, State};
handle_info({'EXIT', Pid, _Reason}, State) ->
    {noreply, remove_connection(Pid, State)};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%% @private Frees the port before the supervisor can start a successor.
-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, #state{listener = Listener}) ->
    gen_tcp:close(Listener).

%%%===================================================================
%%% Internal
%%%===================================================================

%% `::' stands for all addresses of both families, whatever the default of the system is, and also on
%% a system without IPv6.
listen({0, 0, 0, 0, 0, 0, 0, 0} = All, Port) ->
    case open_listener(Port, [{ip, All}, {ipv6_v6only, false}]) of
        {error, Reason} when Reason =:= eafnosupport; Reason =:= eaddrnotavail -> listen(any, Port);
        Result -> Result
    end;
listen(Ip, Port) ->
    open_listener(Port, [{ip, Ip}]).

open_listener(Port, Address) ->
    gen_tcp:listen(Port, [
        {inet_backend, inet}, binary, {active, false}, {reuseaddr, true}, {nodelay, true},
        {backlog, 1024}, {recbuf, ?SOCKET_BUFFER_BYTES}, {sndbuf, ?SOCKET_BUFFER_BYTES}, {buffer, 4096}
        | Address
    ]).

%% The acceptor becomes the process of the connection that it accepts.
start_acceptor(Listener, Options) ->
    Server = self(),
    Accept = fun() -> accept(Server, Listener, Options) end,
    barrel_p2p_spawn:when_possible(fun() -> proc_lib:spawn_link(Accept) end).

accept(Server, Listener, Options) ->
    case gen_tcp:accept(Listener) of
        {ok, Socket} ->
            ok = gen_server:cast(Server, accepted),
            barrel_p2p_http_connection:run(Server, Socket, Options);
        {error, closed} ->
            ok;
        {error, _} ->
            receive
            after ?ACCEPT_PAUSE_MS -> accept(Server, Listener, Options)
            end
    end.

make_room([Oldest | Others] = Connections) when length(Connections) >= ?MAX_CONNECTIONS ->
    exit(Oldest, shutdown),
    Others;
make_room(Connections) ->
    Connections.

remove_connection(Pid, #state{connections = Connections} = State) ->
    State#state{connections = lists:delete(Pid, Connections)}.
