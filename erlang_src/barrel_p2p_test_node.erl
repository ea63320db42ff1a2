%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc One node of a {@link barrel_p2p_test_cluster}: a VM of its own, and the process
%%% that keeps it.
%%%
%%% There are three parties. The *keeper* is a process of the test VM; it starts a VM with
%%% OTP's `peer' over standard input and output, and ends it when it ends itself. It is
%%% linked to the *cluster*, so that nothing outlives that. The *VM* has this
%%% module in its code path; the functions at the end run there.
%%%
%%% Who may call: `barrel_p2p_test_cluster'.
-module(barrel_p2p_test_node).

%% API
-export([start/1, await_up/1, finish/2, signal/2]).
%% On the node
-export([address/0, cut/1, await/2, knows/1]).

-export_type([spec/0, up/0, condition/0]).

-type spec() :: #{
    node := node(),
    %% the current directory of the VM
    dir := file:filename(),
    discovery_dir := file:filename(),
    cookie := string(),
    carrier := barrel_p2p | inet_tcp,
    env := [{atom(), term()}],
    args := [string()],
    boot_ms := pos_integer()
}.
-type up() :: #{peer := pid(), os_pid := string()}.
%% Holds when it answers `true'.
-type condition() :: fun(() -> term()) | {module(), atom(), [term()]}.

%% How the end of a VM is asked for.
-define(GRACE_MS, 15000).
%% Asks again what no event tells of.
-define(LOOK_MS, 100).

%%%===================================================================
%%% API, on the test VM
%%%===================================================================

%% @doc Starts a VM, and answers its keeper at once.
-spec start(spec()) -> pid().
start(Spec) ->
    Cluster = self(),
    spawn_link(fun() -> keep(Cluster, Spec) end).

%% @doc Waits until the VM has booted. A keeper whose VM did not boot has ended.
-spec await_up(Keeper :: pid()) -> {ok, up()} | {error, term()}.
await_up(Keeper) ->
    receive
        {Keeper, Result} -> Result
    end.

%% @doc Ends the VM: in good order (`stop'), or as a power failure does (`kill'). Returns
%% when it has ended.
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

keep(Cluster, Spec) ->
    process_flag(trap_exit, true),
    case boot(Spec) of
        {ok, Up} ->
            Cluster ! {self(), {ok, Up}},
            watch(Cluster, Up);
        {error, _} = Error ->
            Cluster ! {self(), Error}
    end.

boot(#{dir := Dir, boot_ms := BootMs} = Spec) ->
    Erl = filename:join([code:root_dir(), "bin", "erl"]),
    %% flags of the surrounding Erlang must not reach it
    Script = "unset ERL_FLAGS ERL_AFLAGS ERL_ZFLAGS ERL_LIBS && cd \"$0\" && exec \"$@\"",
    Options = #{
        connection => standard_io,
        exec => {"/bin/sh", ["-c", Script, Dir, Erl]},
        args => arguments(Spec),
        wait_boot => BootMs
    },
    try peer:start_link(Options) of
        {ok, Peer, _Node} -> {ok, #{peer => Peer, os_pid => peer:call(Peer, os, getpid, [], BootMs)}};
        {error, _} = Error -> Error
    catch
        exit:Reason -> {error, Reason}
    end.

watch(Cluster, #{peer := Peer} = Up) ->
    receive
        {finish, stop} ->
            peer:cast(Peer, init, stop, []),
            await_end(Up);
        {finish, kill} ->
            signal(Up, "KILL"),
            await_end(Up);
        {'EXIT', Cluster, _} ->
            %% it may stand still: a case may have stopped it
            signal(Up, "KILL"),
            await_end(Up);
        {'EXIT', Peer, _} ->
            ok;
        {'EXIT', _, _} ->
            watch(Cluster, Up)
    end.

await_end(#{peer := Peer} = Up) ->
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

%% The arguments of the caller have precedence over all others: a flag that it gives replaces the one given here, the last
%% emulator flag counts, and every parameter of an application counts before those of a configuration file.
arguments(#{node := Node, cookie := Cookie, carrier := Carrier, args := Args} = Spec) ->
    Flags = [
        ["-setcookie", Cookie],
        ["-proto_dist", atom_to_list(Carrier)],
        ["-epmd_module", "barrel_p2p_epmd"],
        ["-start_epmd", "false"]
    ],
    lists:append([
        ["-pa" | own_code()],
        ["-name", atom_to_list(Node), "-config", configuration(Spec)],
        lists:append([Given || [Flag, _] = Given <- Flags, not lists:member(Flag, Args)]),
        %% many VMs share a machine: none may wait by spinning
        ["+sbwt", "none", "+sbwtdcpu", "none", "+sbwtdio", "none", "+S", "2:2"],
        Args
    ]).

%% What this VM has loaded from beside OTP: the library, its user and the user's tests.
own_code() ->
    Otp = code:lib_dir(),
    [
        filename:absname(Dir)
     || Dir <- code:get_path(), Dir =/= ".", not lists:prefix(Otp, Dir), filelib:is_dir(Dir)
    ].

%% Writes the configuration file of the node.
configuration(#{node := Node, dir := Dir} = Spec) ->
    [Short | _] = string:split(atom_to_list(Node), "@"),
    Base = filename:join(Dir, Short),
    Logger = [{handler, default, logger_std_h, #{config => #{file => Base ++ ".log"}}}],
    Terms = [{kernel, [{connect_all, false}, {logger, Logger}]}, {barrel_p2p, environment(Spec)}],
    ok = file:write_file(Base ++ ".config", unicode:characters_to_binary(io_lib:format("~0tp.~n", [Terms]))),
    Base ++ ".config".

environment(#{discovery_dir := Discovery, env := Env}) ->
    Defaults = [{admin_socket, false}, {discovery_dir, Discovery}, {listen_ip, {127, 0, 0, 1}}, {listen_port, 0}],
    lists:ukeymerge(1, lists:ukeysort(1, Env), lists:ukeysort(1, Defaults)).

%%%===================================================================
%%% On the node
%%%===================================================================

%% @doc Where the others send datagrams to.
-spec address() -> {ok, {inet:ip_address(), inet:port_number()}} | undefined.
address() ->
    case barrel_p2p_endpoint:port() of
        {ok, Port} -> {ok, {{127, 0, 0, 1}, Port}};
        undefined -> undefined
    end.

%% @doc Cuts this node off from these addresses, and from no others.
-spec cut([{inet:ip_address(), inet:port_number()}]) -> ok | {error, closed}.
cut(Addresses) ->
    case barrel_p2p_endpoint:handle() of
        {ok, Handle} -> barrel_p2p_nif:node_cut(Handle, Addresses);
        {error, closed} = Error -> Error
    end.

%% @doc Waits until a condition holds here; it is looked at with each event of
%% membership, and now and then for what no event tells of.
-spec await(condition(), timeout()) -> ok | {error, {timeout, Last :: term()}}.
await(Condition, Ms) ->
    %% a process of its own: its events die with it
    Caller = self(),
    {Pid, Monitor} = spawn_monitor(fun() ->
        ok = barrel_p2p:subscribe(),
        Caller ! {self(), hold(Condition, deadline(Ms))}
    end),
    receive
        {Pid, Result} ->
            true = erlang:demonitor(Monitor, [flush]),
            Result;
        {'DOWN', Monitor, process, Pid, Reason} ->
            error(Reason)
    end.

%% @doc Whether these are the members, as this node sees them.
-spec knows([node()]) -> true | [node()].
knows(Nodes) ->
    Expected = lists:sort(Nodes),
    case barrel_p2p:members() of
        Expected -> true;
        Others -> Others
    end.

hold(Condition, Deadline) ->
    case {evaluate(Condition), erlang:monotonic_time(millisecond)} of
        {true, _} ->
            ok;
        {Last, Now} when Now >= Deadline ->
            {error, {timeout, Last}};
        _ ->
            receive
                {barrel_p2p_event, _} -> hold(Condition, Deadline)
            after ?LOOK_MS -> hold(Condition, Deadline)
            end
    end.

evaluate({Module, Function, Arguments}) -> apply(Module, Function, Arguments);
evaluate(Fun) -> Fun().

%% An atom is greater than any number.
deadline(infinity) -> infinity;
deadline(Ms) -> erlang:monotonic_time(millisecond) + Ms.
