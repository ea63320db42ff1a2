%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc One node of a {@link barrel_p2p_test_cluster}: a separate VM and the process that controls it.
%%%
%%% The *keeper* is a process in the test VM. It starts the node's VM with OTP's `peer', over standard input and output.
%%% It is linked to the cluster's server and kills the VM when that server exits. The functions in the last section run
%%% on the node.
-module(barrel_p2p_test_node).

%% API
-export([start/1, await_up/1, finish/2, signal/2, flags/3, in_directory/2]).
%% On the node
-export([address/0, cut/1, await/2, knows/1, await_mesh/2]).

-export_type([spec/0, up/0, condition/0]).

-type spec() :: #{
    %% The working directory of the VM.
    dir := file:filename(),
    args := [string()],
    boot_ms := pos_integer(),
    %% Replaces the `erl' of this VM.
    command => [string()],
    os_env => [{string(), string()}],
    %% With `node' the next keys are required. Without it, `args' is the whole command line.
    node => node(),
    discovery_dir => file:filename(),
    cookie => string(),
    carrier => barrel_p2p | inet_tcp,
    kernel => [{atom(), term()}],
    env => [{atom(), term()}]
}.
-type up() :: #{peer := pid(), os_pid := string(), node := node()}.
-type condition() :: barrel_p2p_test_cluster:condition().

%% How long a VM may take to stop before it is killed.
-define(GRACE_MS, 15000).
%% Poll interval for conditions that no membership event signals.
-define(POLL_MS, 100).

%%%===================================================================
%%% API, on the test VM
%%%===================================================================

%% @doc Starts a VM and returns its keeper without waiting for the boot.
-spec start(spec()) -> pid().
start(Spec) ->
    Cluster = self(),
    spawn_link(fun() -> keeper_init(Cluster, Spec) end).

%% @doc Waits until the VM has booted. After an error the keeper exits.
-spec await_up(Keeper :: pid()) -> {ok, up()} | {error, term()}.
await_up(Keeper) ->
    receive
        {Keeper, Result} -> Result
    end.

%% @doc Ends the VM with `init:stop/0' (`stop') or SIGKILL (`kill'). Returns when it has exited.
-spec finish(Keeper :: pid(), stop | kill) -> ok.
finish(Keeper, How) ->
    Monitor = erlang:monitor(process, Keeper),
    Keeper ! {finish, How},
    receive
        {'DOWN', Monitor, process, Keeper, _} -> ok
    end.

%% @doc Sends a signal such as `"STOP"' to the VM.
-spec signal(up(), string()) -> ok.
signal(#{os_pid := OsPid}, Signal) ->
    _ = os:cmd("kill -" ++ Signal ++ " " ++ OsPid ++ " 2>&1"),
    ok.

%%%===================================================================
%%% The keeper
%%%===================================================================

keeper_init(Cluster, Spec) ->
    process_flag(trap_exit, true),
    case boot(Spec) of
        {ok, Up} ->
            Cluster ! {self(), {ok, Up}},
            keeper_loop(Cluster, Up);
        {error, _} = Error ->
            Cluster ! {self(), Error}
    end.

boot(#{dir := Dir, boot_ms := BootMs} = Spec) ->
    Options = #{
        connection => standard_io,
        exec => in_directory(Dir, maps:get(command, Spec, [filename:join([code:root_dir(), "bin", "erl"])])),
        args => arguments(Spec),
        env => os_env(maps:get(os_env, Spec, [])),
        wait_boot => BootMs
    },
    try peer:start_link(Options) of
        {ok, Peer, Node} -> {ok, #{peer => Peer, node => Node, os_pid => peer:call(Peer, os, getpid, [], BootMs)}};
        {error, _} = Error -> Error
    catch
        exit:Reason -> {error, Reason}
    end.

%% A token of the developer's shell would join the node to a real cluster, and all nodes would
%% share the directory of a real node.
os_env(Given) ->
    Unset = ["BARREL_P2P_TOKEN", "BARREL_P2P_TOKEN_FILE", "BARREL_P2P_REVOKED", "BARREL_P2P_NODE_DIR"],
    [{Name, false} || Name <- Unset, not lists:keymember(Name, 1, Given)] ++ Given.

keeper_loop(Cluster, #{peer := Peer} = Up) ->
    receive
        {finish, stop} ->
            peer:cast(Peer, init, stop, []),
            await_exit(Up);
        {finish, kill} ->
            signal(Up, "KILL"),
            await_exit(Up);
        {'EXIT', Cluster, _} ->
            %% Kill it, because a test may have suspended it.
            signal(Up, "KILL"),
            await_exit(Up);
        {'EXIT', Peer, _} ->
            ok;
        {'EXIT', _, _} ->
            keeper_loop(Cluster, Up)
    end.

await_exit(#{peer := Peer} = Up) ->
    receive
        {'EXIT', Peer, _} -> ok
    after ?GRACE_MS ->
        signal(Up, "KILL"),
        receive
            {'EXIT', Peer, _} -> ok
        end
    end.

%%%===================================================================
%%% The command line
%%%===================================================================

%% @private Returns a program and its arguments that run `Command' in `Dir', without the flags of the test VM.
-spec in_directory(file:filename(), Command :: [string()]) -> {file:filename(), [string()]}.
in_directory(Dir, Command) ->
    {"/bin/sh", ["-c", "unset ERL_FLAGS ERL_AFLAGS ERL_ZFLAGS ERL_LIBS && cd \"$0\" && exec \"$@\"", Dir | Command]}.

%% @private Puts the flags that every node needs before `Args'. `Args' take precedence: their flags replace the ones
%% here, and the last emulator flag wins.
-spec flags(Cookie :: string(), Carrier :: atom(), Args :: [string()]) -> [string()].
flags(Cookie, Carrier, Args) ->
    Flags = [
        ["-setcookie", Cookie],
        ["-proto_dist", atom_to_list(Carrier)],
        ["-epmd_module", "barrel_p2p_epmd"],
        ["-start_epmd", "false"]
    ],
    %% many VMs share a machine: none may wait by spinning
    Emulator = ["+sbwt", "none", "+sbwtdcpu", "none", "+sbwtdio", "none", "+S", "2:2"],
    lists:append([Given || [Flag, _] = Given <- Flags, not lists:member(Flag, Args)]) ++ Emulator ++ Args.

%% Application parameters in the caller's arguments override the configuration file.
arguments(#{node := Node, cookie := Cookie, carrier := Carrier, args := Args} = Spec) ->
    ["-pa" | own_code()] ++ ["-name", atom_to_list(Node), "-config", configuration(Spec) | flags(Cookie, Carrier, Args)];
arguments(#{args := Args}) ->
    Args.

%% The code path of this VM outside OTP: the library, the user's application and its tests.
own_code() ->
    Otp = code:lib_dir(),
    [
        filename:absname(Dir)
     || Dir <- code:get_path(), Dir =/= ".", not lists:prefix(Otp, Dir), filelib:is_dir(Dir)
    ].

%% Writes the configuration file of the node, which may hold a secret or a token.
configuration(#{node := Node, dir := Dir, kernel := Kernel} = Spec) ->
    [Short | _] = string:split(atom_to_list(Node), "@"),
    Base = filename:join(Dir, Short),
    Logger = [{handler, default, logger_std_h, #{config => #{file => Base ++ ".log"}}}],
    Terms = [{kernel, [{logger, Logger} | Kernel]}, {barrel_p2p, environment(Spec)}],
    File = Base ++ ".config",
    _ = file:delete(File),
    ok = barrel_p2p_private:write_file(File, unicode:characters_to_binary(io_lib:format("~0tp.~n", [Terms]))),
    File.

environment(#{discovery_dir := Discovery, env := Env}) ->
    Defaults = [{admin_socket, false}, {discovery_dir, Discovery}, {listen_ip, {127, 0, 0, 1}}, {listen_port, 0}],
    lists:ukeymerge(1, lists:ukeysort(1, Env), lists:ukeysort(1, Defaults)).

%%%===================================================================
%%% On the node
%%%===================================================================

%% @doc Returns the UDP address of this node.
-spec address() -> {ok, {inet:ip_address(), inet:port_number()}} | undefined.
address() ->
    case barrel_p2p_endpoint:port() of
        {ok, Port} -> {ok, {{127, 0, 0, 1}, Port}};
        undefined -> undefined
    end.

%% @doc Drops all datagrams to and from the nodes at these addresses, or with `direct' only those that pass no relay and no
%% TCP connection. Each form replaces its own previous list.
-spec cut(Addresses | {direct, Addresses}) -> ok | {error, closed} when Addresses :: [{inet:ip_address(), inet:port_number()}].
cut(Addresses) ->
    case barrel_p2p_endpoint:handle() of
        {ok, Handle} -> barrel_p2p_nif:node_cut(Handle, Addresses);
        {error, closed} = Error -> Error
    end.

%% @doc Waits until a condition holds on this node. It is evaluated after each membership event and every 100 ms.
-spec await(condition(), timeout()) -> ok | {error, {timeout, Last :: term()}}.
await(Condition, Ms) ->
    %% A separate process, so that the subscription and its events end with it.
    Caller = self(),
    {Pid, Monitor} = spawn_monitor(fun() ->
        ok = subscribe_if_running(),
        Caller ! {self(), poll_condition(Condition, barrel_p2p_time:deadline(Ms))}
    end),
    receive
        {Pid, Result} ->
            true = erlang:demonitor(Monitor, [flush]),
            Result;
        {'DOWN', Monitor, process, Pid, Reason} ->
            error(Reason)
    end.

%% @doc Returns `true' if this node sees exactly `Nodes' as members, else the members that it sees.
-spec knows([node()]) -> true | [node()].
knows(Nodes) ->
    Expected = lists:sort(Nodes),
    case barrel_p2p:members() of
        Expected -> true;
        Others -> Others
    end.

%% @doc Waits until exactly `Nodes' are members, and in a full mesh also until they are connected and
%% `global' has exchanged its names with them.
-spec await_mesh([node()], timeout()) -> ok | {error, {timeout, Last :: term()}}.
await_mesh(Nodes, Ms) ->
    Deadline = barrel_p2p_time:deadline(Ms),
    case {await({?MODULE, knows, [Nodes]}, Ms), barrel_p2p_flags:connect_all()} of
        {ok, true} -> await(fun() -> sync_global(Nodes, Deadline) end, barrel_p2p_time:time_left(Deadline));
        {Result, _} -> Result
    end.

%% The library connects members only with its own carrier, and after a netsplit with a backoff.
sync_global(Nodes, Deadline) ->
    Sync = fun() ->
        case [Node || Node <- Nodes, net_kernel:connect_node(Node) =/= true] of
            [] -> global:sync() =:= ok;
            Missing -> {not_connected, Missing}
        end
    end,
    try
        erpc:call(node(), Sync, max(?POLL_MS, barrel_p2p_time:time_left(Deadline)))
    catch
        error:{erpc, timeout} -> global_not_synced
    end.

%% Events only shorten the wait, so a test can also wait while the application is stopped or restarts its processes.
subscribe_if_running() ->
    try
        barrel_p2p:subscribe()
    catch
        exit:{_Reason, {gen_server, call, _}} -> ok
    end.

poll_condition(Condition, Deadline) ->
    case {evaluate(Condition), barrel_p2p_time:time_left(Deadline)} of
        {true, _} ->
            ok;
        {Last, 0} ->
            {error, {timeout, Last}};
        _ ->
            receive
                {barrel_p2p_event, _} -> poll_condition(Condition, Deadline)
            after ?POLL_MS -> poll_condition(Condition, Deadline)
            end
    end.

evaluate({Module, Function, Arguments}) -> apply(Module, Function, Arguments);
evaluate(Fun) -> Fun().
