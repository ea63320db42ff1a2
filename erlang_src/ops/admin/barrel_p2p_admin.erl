%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Serves the command-line tool over a socket that only the node's user can access.
%%%
%%% This server owns the socket and its file. A linked acceptor starts one process per connection, which
%%% runs one command of {@link barrel_p2p_admin_commands}. A failed command becomes an error reply. A socket
%%% failure is logged as a warning, once per cause. Neither stops this server, because that would count
%%% against the supervisor's restart limit.
%%%
%%% {@link barrel_p2p_publisher} periodically asks this server to check that the file still exists: a user's
%%% runtime directory may be removed at logout, and temporary directories get cleaned.
-module(barrel_p2p_admin).
-behaviour(gen_server).

-include_lib("kernel/include/file.hrl").

%% API
-export([start_link/0, serve_client/1]).
%% gen_server
-export([init/1, handle_continue/2, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-type state() :: {closed, Cause :: binary()} | {gen_tcp:socket(), file:filename_all(), Acceptor :: pid()}.

%% Concurrent commands: enough for a few terminals and automated checks. Further ones get an error.
-define(MAX_COMMANDS, 16).
%% Further connections wait in the listen backlog.
-define(MAX_CONNECTIONS, 64).
%% Timeout for the request, which the tool sends right after connecting.
-define(REQUEST_TIMEOUT_MS, 5000).
%% Pause after an accept error, such as running out of file descriptors.
-define(ACCEPT_RETRY_MS, 1000).
%% The interval of the reports during slow work. The tool waits at least 30 s for each.
-define(WORKING_MS, 2000).

-spec start_link() -> {ok, pid()} | ignore | {error, term()}.
start_link() ->
    case barrel_p2p_config:get(admin_socket) of
        true -> gen_server:start_link({local, ?MODULE}, ?MODULE, [], []);
        false -> ignore
    end.

%% @doc Serves one command of a tool that is connected as a client, in a process that the tool has spawned.
%% Such a client can call any function anyway, so `admin_socket' and the limit of commands do not apply.
-spec serve_client(Tool :: pid()) -> ok.
serve_client(Tool) ->
    case lists:keymember(barrel_p2p, 1, application:which_applications()) of
        true ->
            %% Output and log entries of the command stay on this node.
            {group_leader, Leader} = process_info(whereis(barrel_p2p_vm:supervisor()), group_leader),
            true = group_leader(Leader, self()),
            _ = erlang:monitor(process, Tool),
            serve({process, Tool}, fun run/3);
        false ->
            ok
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, state(), {continue, open}}.
init([]) ->
    ok = barrel_p2p_listeners:add(barrel_p2p_publisher, ?MODULE),
    %% so that terminate/2 removes the file
    process_flag(trap_exit, true),
    {ok, {closed, <<>>}, {continue, open}}.

-spec handle_continue(open, state()) -> {noreply, state()}.
handle_continue(open, {closed, LastCause}) ->
    case barrel_p2p_admin_socket:listen() of
        {ok, Listen, File} ->
            {noreply, {Listen, File, barrel_p2p_spawn:linked(fun() -> accept(Listen) end)}};
        {error, Text, Remedy} ->
            Cause = unicode:characters_to_binary(Text),
            {Level, What} =
                case barrel_p2p_token:is_configured() of
                    true -> {notice, "the command-line tool reaches this node only with a token, and with --node or RELEASE_NODE"};
                    false -> {warning, "the command-line tool cannot reach this node"}
                end,
            _ = Cause =:= LastCause orelse
                barrel_p2p_log:report(Level, What, #{
                    reason => Cause, remedy => unicode:characters_to_binary(Remedy)
                }),
            {noreply, {closed, Cause}}
    end.

-spec handle_call(term(), gen_server:from(), state()) -> {reply, {error, unknown_call}, state()}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), state()) -> {noreply, state()} | {noreply, state(), {continue, open}}.
handle_info({'EXIT', Acceptor, _Reason}, {_, _, Acceptor} = State) ->
    reopen(State);
handle_info(look, State) ->
    case State of
        {closed, _} ->
            {noreply, State, {continue, open}};
        {_, File, _} ->
            case file:read_link_info(File) of
                %% a socket has the type `other'
                {ok, #file_info{type = other}} -> {noreply, State};
                _ -> reopen(State)
            end
    end;
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec terminate(term(), state()) -> ok.
terminate(_Reason, {closed, _}) -> ok;
terminate(_Reason, {Listen, File, _Acceptor}) -> barrel_p2p_admin_socket:close(Listen, File).

reopen(State) ->
    ok = terminate(reopen, State),
    {noreply, {closed, <<>>}, {continue, open}}.

%%%===================================================================
%%% Connections
%%%===================================================================

accept(Listen) ->
    process_flag(trap_exit, true),
    accept(Listen, 0).

accept(Listen, Live) ->
    case gen_tcp:accept(Listen) of
        {ok, Socket} ->
            Others = await_free_slot(Live),
            Run =
                case Others < ?MAX_COMMANDS of
                    true -> fun run/3;
                    false -> fun refuse_command/3
                end,
            Pid = barrel_p2p_spawn:linked(fun() -> receive socket_ready -> serve(Socket, Run) end end),
            _ = gen_tcp:controlling_process(Socket, Pid),
            Pid ! socket_ready,
            accept(Listen, await_free_slot(Others + 1));
        {error, closed} ->
            exit(shutdown);
        {error, _} ->
            receive
            after ?ACCEPT_RETRY_MS -> accept(Listen, Live)
            end
    end.

%% Returns the number of live connections. Blocks until it is below the limit.
await_free_slot(Live) ->
    Wait =
        case Live < ?MAX_CONNECTIONS of
            true -> 0;
            false -> infinity
        end,
    receive
        {'EXIT', _Pid, _Reason} -> await_free_slot(Live - 1)
    after Wait -> Live
    end.

serve(Socket, Run) ->
    _ = barrel_p2p_admin_socket:send(Socket, barrel_p2p_admin_socket:greeting()),
    serve_request(Socket, Run).

serve_request(Socket, Run) ->
    case barrel_p2p_admin_socket:recv(Socket, ?REQUEST_TIMEOUT_MS) of
        {ok, syntax} ->
            ok = barrel_p2p_text:set_syntax(barrel_p2p_text:node_syntax()),
            _ = barrel_p2p_admin_socket:send(Socket, {syntax, barrel_p2p_text:syntax()}),
            serve_request(Socket, Run);
        %% the tool of the previous release marks the commands whose answer has parts
        {ok, {Command, Arguments, {Timeout, parts}}} ->
            send_answer(Socket, Run(Command, Arguments, Timeout));
        {ok, {Command, Arguments, Timeout}} ->
            send_answer(Socket, Run(Command, Arguments, Timeout));
        %% the client only checked that this node is alive
        _ ->
            close(Socket)
    end.

send_answer(Socket, events) ->
    ok = setopts(Socket, [{active, true}]),
    forward_events(Socket);
send_answer(Socket, {slow, Work}) ->
    send_answer(Socket, run_slow(Socket, Work));
send_answer(Socket, {rows, Next}) ->
    %% the tool reads only as fast as its output is consumed
    ok = setopts(Socket, [{send_timeout, infinity}]),
    _ = send_parts(Socket, Next),
    close(Socket);
send_answer(Socket, Answer) ->
    _ = barrel_p2p_admin_socket:send(Socket, Answer),
    close(Socket).

setopts({process, _}, _Options) -> ok;
setopts(Socket, Options) -> inet:setopts(Socket, Options).

close({process, _}) -> ok;
close(Socket) -> gen_tcp:close(Socket).

send_parts(Socket, Next) ->
    case Next() of
        done ->
            barrel_p2p_admin_socket:send(Socket, {ok, []});
        {Rows, Others} ->
            case barrel_p2p_admin_socket:send(Socket, {part, Rows}) of
                ok -> send_parts(Socket, Others);
                {error, _} = Error -> Error
            end
    end.

refuse_command(_Command, _Arguments, _Timeout) ->
    {error, io_lib:format("~b commands run already, such as monitor: end one of them", [?MAX_COMMANDS])}.

run(Command, Arguments, Timeout) ->
    catch_errors(fun() -> barrel_p2p_admin_commands:run(Command, Arguments, Timeout) end).

%% The work continues if the tool exits, so that Ctrl-C leaves no change half done.
run_slow(Socket, Work) ->
    Syntax = barrel_p2p_text:syntax(),
    Request = erpc:send_request(node(), fun() ->
        ok = barrel_p2p_text:set_syntax(Syntax),
        catch_errors(Work)
    end),
    await_slow(Socket, Request).

await_slow(Socket, Request) ->
    case erpc:wait_response(Request, ?WORKING_MS) of
        {response, Answer} ->
            Answer;
        no_response ->
            _ = barrel_p2p_admin_socket:send(Socket, working),
            await_slow(Socket, Request)
    end.

catch_errors(Work) ->
    try
        Work()
    catch
        Class:Reason:Stack -> {error, erl_error:format_exception(Class, Reason, Stack)}
    end.

forward_events(Socket) ->
    receive
        {tcp_closed, Socket} ->
            ok;
        {tcp_error, Socket, _} ->
            ok;
        {'DOWN', _, process, Tool, _} when Socket =:= {process, Tool} ->
            ok;
        Message ->
            Sent = [barrel_p2p_admin_socket:send(Socket, {event, E}) || E <- barrel_p2p_admin_events:event(Message)],
            %% disconnect a tool that does not read
            _ = lists:all(fun(Result) -> Result =:= ok end, Sent) andalso forward_events(Socket),
            ok
    end.
