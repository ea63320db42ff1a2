%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The socket between a node and the command-line tool: its location, access control and protocol.
%%%
%%% It is a Unix domain socket with a random name in a directory of {@link barrel_p2p_config_dirs:socket_dirs/0}.
%%% The permissions of that directory are the only access control: access gives full control of the node, like
%%% its cookie. Both ends refuse a directory that belongs to another user or that other users can enter.
%%%
%%% <pre>
%%% node   {barrel_p2p_admin, Version, Node}            greeting
%%% tool   syntax                                       optional
%%% node   {syntax, erlang | elixir}                    in which it writes the terms in its texts from now on
%%% tool   {Command, Arguments, Milliseconds}
%%%        {Command, Arguments, {Milliseconds, parts}}  the same, from the tool of the previous release
%%% node   {ok | failed, Data} | {error, Text}          then closes
%%%        {part, Rows}                                 for a long list; {ok, []} ends them
%%%        {event, Data}                                until the tool disconnects
%%% </pre>
%%%
%%% Each message is a four-byte length followed by a term in the external format. A tool that is a client of the
%%% node exchanges the same terms with a process there, and each end monitors the other.
%%%
%%% Nodes never share a file, and a file gets its final name only after its node listens. A file that refuses
%%% connections therefore belongs to a dead node, and any node or tool that finds it removes it.
%%%
%%% This module is part of the escript and must not use the native library.
-module(barrel_p2p_admin_socket).

-include_lib("kernel/include/file.hrl").

%% Node side
-export([listen/0, close/2, greeting/0]).
%% Tool side
-export([find/1, private_dir/0]).
%% Both sides
-export([send/2, recv/2]).
%% Internal, exported for tests
-export([check_permissions/2]).

-export_type([connection/0]).

-type connection() :: gen_tcp:socket() | {process, pid()}.

-define(VERSION, 1).
%% Sized for the arguments of `rpc', the longest requests.
-define(MAX_REQUEST, 16777216).
%% macOS and BSD refuse a connection when the backlog is full, as if the node were dead. This is their limit.
-define(BACKLOG, 128).
-define(OPTIONS, [binary, {packet, 4}, {active, false}, {send_timeout, 5000}, {send_timeout_close, true}]).
%% A node that takes longer to send its greeting is considered frozen.
-define(GREETING_TIMEOUT_MS, 5000).

%%%===================================================================
%%% Node side
%%%===================================================================

%% @doc Removes the sockets of dead nodes and opens a new listening socket.
-spec listen() -> {ok, gen_tcp:socket(), File :: file:filename_all()} | {error, Cause :: iodata(), Remedy :: iodata()}.
listen() ->
    [Dir | _] = barrel_p2p_config_dirs:socket_dirs(),
    case make_dir(Dir) of
        ok ->
            _ = [gen_tcp:close(Socket) || File <- files(Dir), {ok, Socket} <- [connect(File)]],
            listen(filename:join(Dir, [integer_to_list(rand:uniform(1 bsl 64), 36), ".sock"]));
        {error, Cause} ->
            {error, Cause, "make it a directory of this user with mode 0700, or set TMPDIR or XDG_RUNTIME_DIR to a writable place"}
    end.

listen(File) ->
    New = <<File/binary, ".new">>,
    case gen_tcp:listen(0, [{ifaddr, {local, New}}, {backlog, ?BACKLOG}, {packet_size, ?MAX_REQUEST} | ?OPTIONS]) of
        {ok, Listen} ->
            ok = file:change_mode(New, 8#600),
            ok = file:rename(New, File),
            {ok, Listen, File};
        {error, Reason} ->
            Cause = io_lib:format("cannot listen in ~ts: ~ts", [filename:dirname(New), inet:format_error(Reason)]),
            {error, Cause, "set XDG_RUNTIME_DIR to a directory with room"}
    end.

-spec close(gen_tcp:socket(), file:filename_all()) -> ok.
close(Listen, File) ->
    _ = file:delete(File),
    gen_tcp:close(Listen).

-spec greeting() -> term().
greeting() ->
    {barrel_p2p_admin, ?VERSION, node()}.

%%%===================================================================
%%% Tool side
%%%===================================================================

%% @doc Connects to the node with this name, which may be just the part before the `@'. With `undefined',
%% the name is that in `RELEASE_NODE'. Without any name, exactly one node must be running.
-spec find(Name :: string() | undefined) -> {ok, gen_tcp:socket(), node()} | {error, unicode:chardata()}.
find(Name) ->
    Dirs = barrel_p2p_config_dirs:socket_dirs(),
    Found = [
        {File, Greeting}
     || Dir <- Dirs,
        check_dir(Dir) =:= ok,
        File <- files(Dir),
        {ok, Socket, Greeting} <- [connect_and_read_greeting(File)],
        ok =:= gen_tcp:close(Socket)
    ],
    {Wanted, Others} = choose(Name, Found),
    case Wanted of
        [{File, {_, ?VERSION, Node}}] ->
            %% Reconnect: the node would have timed out the first connection while we waited for silent nodes.
            case connect_and_read_greeting(File) of
                {ok, Socket, {_, _, Node}} -> {ok, Socket, Node};
                _ -> {error, explain_no_match(Name, [{File, silent}], Others, Dirs)}
            end;
        _ ->
            {error, explain_no_match(Name, Wanted, Others, Dirs)}
    end.

choose(undefined, Found) ->
    case os:getenv("RELEASE_NODE", "") of
        "" -> {Found, []};
        Name -> choose(Name, Found)
    end;
choose(Name, Found) ->
    lists:partition(fun({_, Greeting}) -> is_wanted(Name, Greeting) end, Found).

is_wanted(Name, {_, _, Node}) -> lists:member(Name, [atom_to_list(Node), hd(string:split(atom_to_list(Node), "@"))]);
is_wanted(_Name, silent) -> false.

explain_no_match(_Name, [{_, silent}], _, _) ->
    "the node does not answer: it is frozen or overloaded";
explain_no_match(_Name, [{_, {_, Version, Node}}], _, _) ->
    io_lib:format("~ts speaks version ~b of this protocol, and this tool ~b: use the tool of its release", [
        Node, Version, ?VERSION
    ]);
explain_no_match(_Name, [_ | _] = Several, _, _) ->
    ["several nodes run here, choose one with --node: ", names(Several)];
explain_no_match(undefined, [], [_ | _] = Others, _) ->
    [
        "RELEASE_NODE names ", os:getenv("RELEASE_NODE", ""), ", which was not found here; ",
        "--node chooses another node: ", names(Others)
    ];
explain_no_match(_Name, [], [_ | _] = Others, _) ->
    ["no node of this name runs here, but: ", names(Others)];
explain_no_match(_Name, [], [], Dirs) ->
    [
        "no node was found in ",
        lists:join(" or ", Dirs),
        "; it must run as this user, with the application barrel_p2p started and admin_socket not false, "
        "and with the XDG_RUNTIME_DIR and TMPDIR of this shell"
    ].

names(Found) ->
    lists:join(", ", lists:sort([name(Greeting) || {_, Greeting} <- Found])).

name(silent) -> "one that does not answer";
name({_, _, Node}) -> atom_to_list(Node).

connect_and_read_greeting(File) ->
    case connect(File) of
        {ok, Socket} -> {ok, Socket, recv_greeting(Socket)};
        {error, _} = Error -> Error
    end.

%% Also removes the file if its node is dead.
connect(File) ->
    case gen_tcp:connect({local, File}, 0, ?OPTIONS, ?GREETING_TIMEOUT_MS) of
        {error, econnrefused} = Dead ->
            _ = file:delete(File),
            Dead;
        Connected ->
            Connected
    end.

recv_greeting(Socket) ->
    case recv(Socket, ?GREETING_TIMEOUT_MS) of
        {ok, {barrel_p2p_admin, _, _} = Greeting} -> Greeting;
        _ -> silent
    end.

%% @doc Creates a directory that only this user can enter.
-spec private_dir() -> file:filename_all().
private_dir() ->
    [Dir | _] = barrel_p2p_config_dirs:socket_dirs(),
    ok = make_dir(Dir),
    New = filename:join(Dir, ["tool-", integer_to_list(rand:uniform(1 bsl 64), 36)]),
    ok = barrel_p2p_private:make_dir(New),
    New.

%%%===================================================================
%%% Both sides
%%%===================================================================

-spec send(connection(), term()) -> ok | {error, term()}.
%% Events would pile up behind a tool that does not read.
send({process, Pid}, {event, _} = Event) ->
    case erlang:send(Pid, {?MODULE, self(), Event}, [noconnect, nosuspend]) of
        ok -> ok;
        Reason -> {error, Reason}
    end;
send({process, Pid}, Term) ->
    case erlang:send(Pid, {?MODULE, self(), Term}, [noconnect]) of
        ok -> ok;
        noconnect -> {error, closed}
    end;
send(Socket, Term) ->
    gen_tcp:send(Socket, term_to_binary(Term)).

%% @doc Receives a term. It is decoded without `safe', because the other end belongs to the same user.
-spec recv(connection(), timeout()) -> {ok, term()} | {error, term()}.
recv({process, Pid}, Timeout) ->
    receive
        {?MODULE, Pid, Term} -> {ok, Term};
        {'DOWN', _, process, Pid, _} -> {error, closed}
    after Timeout -> {error, timeout}
    end;
recv(Socket, Timeout) ->
    case gen_tcp:recv(Socket, 0, Timeout) of
        {ok, Bytes} -> {ok, binary_to_term(Bytes)};
        {error, _} = Error -> Error
    end.

%%%===================================================================
%%% The directory
%%%===================================================================

make_dir(Dir) ->
    case file:read_link_info(Dir) of
        {ok, _} -> check_dir(Dir);
        {error, _} -> create_dir(Dir)
    end.

%% A node that starts at the same time may create it first.
create_dir(Dir) ->
    Created = barrel_p2p_private:make_dir(Dir),
    case {Created, file:read_link_info(Dir)} of
        {{error, Cause}, {error, _}} -> {error, io_lib:format("cannot create ~ts: ~ts", [Dir, Cause])};
        _ -> check_dir(Dir)
    end.

check_dir(Dir) ->
    case file:read_link_info(Dir) of
        {ok, Info} -> check_permissions(Info, barrel_p2p_config_dirs:uid());
        {error, Reason} -> {error, io_lib:format("~ts: ~ts", [Dir, file:format_error(Reason)])}
    end.

%% @private Checks that the file is a directory that only this user can enter.
-spec check_permissions(file:file_info(), Uid :: non_neg_integer()) -> ok | {error, iodata()}.
check_permissions(#file_info{type = directory, uid = Uid, mode = Mode}, Uid) when Mode band 8#077 =:= 0 -> ok;
check_permissions(#file_info{type = directory, uid = Uid}, Uid) -> {error, "other users may enter the directory"};
check_permissions(#file_info{type = directory}, _Uid) -> {error, "the directory belongs to another user"};
check_permissions(_, _Uid) -> {error, "it is not a directory"}.

files(Dir) ->
    [filename:join(Dir, File) || File <- filelib:wildcard("*.sock", unicode:characters_to_list(Dir))].
