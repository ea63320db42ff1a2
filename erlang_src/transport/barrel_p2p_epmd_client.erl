%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Registers this node with an epmd daemon, for programs that use `erl_epmd' directly.
%%%
%%% The key `epmd' enables it. Like `erl_epmd', the server connects to the daemon on 127.0.0.1. It never starts a daemon.
%%% It registers the UDP port of the endpoint. The registration lasts as long as the TCP connection, and a lost one is
%%% renewed within 30 seconds.
%%%
%%% The server runs under `net_sup', so no reply of a daemon may crash it.
-module(barrel_p2p_epmd_client).
-behaviour(gen_server).

%% API
-export([start_link/0, renew/0, request_renewal/0, is_used/0, status/0]).
%% Internal, exported for tests
-export([request/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([status/0]).

-type node_port() :: {Name :: binary(), inet:port_number()}.
-type status() :: off | registered | {failed, Reason :: term()}.

-record(state, {
    socket :: gen_tcp:socket() | undefined,
    registered :: node_port() | undefined,
    status = off :: status()
}).

%% The daemon's port, unless `ERL_EPMD_PORT' is set.
-define(DEFAULT_PORT, 4369).
%% Short, because net_kernel may be waiting. A local daemon replies within a millisecond.
-define(REPLY_MS, 1000).
-define(CALL_MS, 5000).
-define(PERIOD_MS, 30000).
%% Constants of the epmd protocol.
-define(ALIVE2_REQ, 120).
-define(ALIVE2_RESP, 121).
-define(ALIVE2_X_RESP, 118).
-define(NORMAL_NODE, 77).
-define(NEWEST_DIST, 6).
-define(OLDEST_DIST, 5).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Registers or unregisters the node to match the state of the endpoint, and returns the result.
-spec renew() -> status().
renew() ->
    call(renew).

%% @doc Like {@link renew/0}, but asynchronous.
-spec request_renewal() -> ok.
request_renewal() ->
    gen_server:cast(?MODULE, renew).

%% @doc Returns the result of the last attempt.
-spec status() -> status().
status() ->
    call(status).

%% @doc Returns whether the key `epmd' is in effect. This node then registers, and discovery queries epmd last.
-spec is_used() -> boolean().
is_used() ->
    case barrel_p2p_config:get(epmd) of
        auto -> is_our_carrier() andalso init:get_argument(no_epmd) =:= error andalso net_kernel:epmd_module() =:= erl_epmd;
        IsUsed -> IsUsed
    end.

%% If the server is not running, it registers the node when it starts.
call(Request) ->
    try
        gen_server:call(?MODULE, Request, ?CALL_MS)
    catch
        exit:_ -> off
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    {ok, schedule_check(renew(#state{}))}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, status() | {error, unknown_call}, #state{}}.
handle_call(renew, _From, State) ->
    #state{status = Status} = New = renew(State),
    {reply, Status, New};
handle_call(status, _From, #state{status = Status} = State) ->
    {reply, Status, State};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(renew, State) ->
    {noreply, renew(State)};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(look, State) ->
    {noreply, schedule_check(renew(State))};
%% The daemon has stopped. The next periodic check tries again.
handle_info({tcp_closed, Socket}, #state{socket = Socket} = State) ->
    {noreply, State#state{socket = undefined, registered = undefined, status = {failed, closed}}};
handle_info({tcp_closed, _FormerSocket}, State) ->
    {noreply, State};
%% The rest of the daemon's reply is a creation, which this node does not use.
handle_info({tcp, _Socket, _Creation}, State) ->
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

schedule_check(State) ->
    _ = barrel_p2p_routine:send_within(?PERIOD_MS, look),
    State.

%%%===================================================================
%%% Registering
%%%===================================================================

renew(#state{registered = Registered} = State) ->
    case wanted() of
        Registered -> State;
        undefined -> (close(State))#state{status = off};
        Wanted -> register_name(Wanted, close(State))
    end.

wanted() ->
    case is_our_carrier() andalso is_used() andalso barrel_p2p_endpoint:info() of
        #{mode := member, name := Name, port := Port} ->
            [Short | _] = binary:split(Name, <<"@">>),
            {Short, Port};
        _ ->
            undefined
    end.

%% Another carrier registers the node itself.
is_our_carrier() ->
    init:get_argument(proto_dist) =:= {ok, [["barrel_p2p"]]}.

close(#state{socket = undefined} = State) ->
    State;
close(#state{socket = Socket} = State) ->
    ok = gen_tcp:close(Socket),
    State#state{socket = undefined, registered = undefined}.

register_name({Name, Port} = Wanted, #state{status = Before} = State) ->
    case connect_and_register(Name, Port) of
        {ok, Socket} ->
            State#state{socket = Socket, registered = Wanted, status = registered};
        {error, Reason} ->
            _ = Before =:= {failed, Reason} orelse report(Name, Reason),
            State#state{status = {failed, Reason}}
    end.

connect_and_register(Name, Port) ->
    case gen_tcp:connect({127, 0, 0, 1}, daemon_port(), [binary, {packet, raw}, {active, false}], ?REPLY_MS) of
        {ok, Socket} ->
            case exchange(Socket, request(Name, Port)) of
                ok ->
                    {ok, Socket};
                {error, _} = Error ->
                    ok = gen_tcp:close(Socket),
                    Error
            end;
        {error, _} = Error ->
            Error
    end.

exchange(Socket, Request) ->
    case gen_tcp:send(Socket, Request) of
        ok -> handle_reply(gen_tcp:recv(Socket, 2, ?REPLY_MS), Socket);
        {error, _} = Error -> Error
    end.

handle_reply({ok, <<Kind, 0>>}, Socket) when Kind =:= ?ALIVE2_RESP; Kind =:= ?ALIVE2_X_RESP ->
    %% The rest of the reply is the creation, which is unused because net_kernel has its own.
    inet:setopts(Socket, [{active, true}]);
handle_reply({ok, <<Kind, _Result>>}, _Socket) when Kind =:= ?ALIVE2_RESP; Kind =:= ?ALIVE2_X_RESP ->
    {error, duplicate_name};
handle_reply({ok, _Other}, _Socket) ->
    {error, bad_answer};
handle_reply({error, _} = Error, _Socket) ->
    Error.

%% @private Encodes an ALIVE2_REQ.
-spec request(Name :: binary(), inet:port_number()) -> binary().
request(Name, Port) ->
    Body =
        <<?ALIVE2_REQ, Port:16, ?NORMAL_NODE, 0, ?NEWEST_DIST:16, ?OLDEST_DIST:16, (byte_size(Name)):16, Name/binary, 0:16>>,
    <<(byte_size(Body)):16, Body/binary>>.

daemon_port() ->
    case init:get_argument(epmd_port) of
        {ok, [[Port | _] | _]} -> list_to_integer(Port);
        _ -> ?DEFAULT_PORT
    end.

%% A missing daemon is a warning only if the configuration requires one.
report(Name, Reason) ->
    Level =
        case {barrel_p2p_config:get(epmd), Reason} of
            {auto, econnrefused} -> info;
            _ -> warning
        end,
    barrel_p2p_log:report(Level, "this node is not registered with epmd", #{
        name => barrel_p2p_redact:approve(Name),
        port => daemon_port(),
        reason => Reason,
        remedy => <<"start an epmd daemon on this machine, or configure {epmd, false}; other nodes of barrel_p2p need none">>
    }).
