%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Helpers that use the operating system: nodes in a network namespace or a Debian chroot, mounts, and commands. Nodes
%%% are controlled by `peer' over standard input and output, so only the carrier under test connects them.
%%%
%%% Not a process: {@link start/1} links the peer to its caller.
-module(test_os).

-include_lib("stdlib/include/assert.hrl").

%% API
-export([
    start/1, stop/1, call/4, call/5, watch/2, nodedown_reason/2, is_root/0, create_namespace/1, delete_namespace/1, erl_inside/2, mount/2, mount_image/2, command/1,
    command/2, library/0, cookie/0, source_root/0, memory/2
]).
%% Internal: run on the nodes, which need this module in their code path
-export([start_watcher/1, ask_watcher/0]).

-define(CALL_MS, 60000).

%% Opts: `name' (including the host), `exec' (a command and arguments that end in an `erl'), `args' (extra flags),
%% `env', and `pa' (the ebin directory as the node sees it).
start(#{name := Name, pa := Pa} = Opts) ->
    Args =
        ["-name", Name, "-setcookie", cookie(), "-proto_dist", "barrel_p2p"] ++
            ["-epmd_module", "barrel_p2p_epmd", "-start_epmd", "false", "-kernel", "connect_all", "false"] ++
            ["-pa", Pa | maps:get(args, Opts, [])],
    {ok, Peer, _} = peer:start_link(test_vm:options(#{
        wait_boot => 60000,
        exec => maps:get(exec, Opts),
        args => Args,
        env => maps:get(env, Opts, [])
    })),
    Node = list_to_atom(Name),
    ?assertEqual(Node, test_vm:call(Peer, erlang, node, [])),
    {Peer, Node}.

%% The case may have killed the node already.
stop({Peer, _Node}) ->
    case is_process_alive(Peer) of
        true -> peer:stop(Peer);
        false -> ok
    end.

call(Vm, Module, Function, Args) ->
    call(Vm, Module, Function, Args, ?CALL_MS).

call({Peer, _Node}, Module, Function, Args, Ms) ->
    peer:call(Peer, Module, Function, Args, Ms).

%% Connects `Vm' to `Node' and starts a process on `Vm' that waits for its `nodedown'.
watch(Vm, Node) ->
    ?assertEqual(connected, call(Vm, ?MODULE, start_watcher, [Node])).

%% Waits until the watched node goes down and returns the reason.
nodedown_reason(Vm, Ms) ->
    call(Vm, ?MODULE, ask_watcher, [], Ms).

start_watcher(Node) ->
    Self = self(),
    Pid = spawn(fun() ->
        ok = net_kernel:monitor_nodes(true, [nodedown_reason]),
        Self ! {self(), net_adm:ping(Node)},
        receive
            {nodedown, Node, Info} ->
                receive
                    {From, reason} -> From ! {self(), proplists:get_value(nodedown_reason, Info)}
                end
        end
    end),
    true = register(?MODULE, Pid),
    receive
        {Pid, pong} -> connected;
        {Pid, pang} -> not_connected
    end.

ask_watcher() ->
    Watcher = whereis(?MODULE),
    Watcher ! {self(), reason},
    receive
        {Watcher, Reason} -> Reason
    end.

is_root() ->
    string:trim(os:cmd("id -u")) =:= "0".

%% Creates a network namespace that has only a loopback interface. Its name contains the OS pid of this VM, so that
%% concurrent runs do not collide.
create_namespace(Prefix) ->
    Ns = Prefix ++ os:getpid() ++ "x" ++ integer_to_list(erlang:unique_integer([positive]) rem 1000),
    case is_root() andalso command(["ip", "netns", "add", Ns], []) of
        false ->
            {error, "needs root"};
        {0, _} ->
            "" = command(["ip", "-n", Ns, "link", "set", "lo", "up"]),
            {ok, Ns};
        {_, Output} ->
            {error, "network namespaces are not available: " ++ Output}
    end.

delete_namespace(Ns) ->
    command(["ip", "netns", "delete", Ns]).

%% Writes a script to `Dir' that runs erl in the namespace. Returns its path.
erl_inside(Ns, Dir) ->
    File = filename:join(Dir, "erl"),
    Script = ["#!/bin/sh\nexec ip netns exec ", Ns, " '", cluster:erl(#{}), "' \"$@\"\n"],
    ok = file:write_file(File, Script),
    ok = file:change_mode(File, 8#700),
    File.

%% Mounts a tmpfs on `Dir'. `Size' has the syntax of `mount'. The caller runs `umount'.
mount(Dir, Size) ->
    case is_root() of
        false ->
            {error, "needs root"};
        true ->
            case command(["mount", "-t", "tmpfs", "-o", "size=" ++ Size ++ ",mode=0700", "tmpfs", Dir], []) of
                {0, _} -> ok;
                {_, Output} -> {error, "no file system can be mounted here: " ++ Output}
            end
    end.

%% Mounts the ext4 image `Image' on `Dir', and creates the image if it is missing. Unlike a tmpfs, this file system can
%% be made to fail.
mount_image(Image, Dir) ->
    case is_root() andalso os:find_executable("mkfs.ext4") =/= false of
        false ->
            {error, "needs root and mkfs.ext4"};
        true ->
            _ = filelib:is_regular(Image) orelse command(["mkfs.ext4", "-q", Image, "16M"]),
            case command(["mount", "-t", "ext4", "-o", "loop", Image, Dir], []) of
                {0, _} -> ok;
                {_, Output} -> {error, "no file can be mounted here: " ++ Output}
            end
    end.

%% Runs a command and returns its output. Raises unless the exit status is 0.
command(Words) ->
    case command(Words, []) of
        {0, Output} -> Output;
        {Status, Output} -> error({failed, Words, Status, Output})
    end.

command([Name | Args], Env) ->
    Port = open_port({spawn_executable, executable(Name)}, [
        {args, Args}, {env, Env}, exit_status, stderr_to_stdout, binary
    ]),
    collect(Port, []).

executable(Name) ->
    case os:find_executable(Name) of
        false ->
            [File | _] = [F || Dir <- ["/usr/sbin", "/sbin"], F <- [filename:join(Dir, Name)], filelib:is_regular(F)],
            File;
        File ->
            File
    end.

collect(Port, Acc) ->
    receive
        {Port, {data, Bytes}} -> collect(Port, [Acc, Bytes]);
        {Port, {exit_status, Status}} -> {Status, unicode:characters_to_list(iolist_to_binary(Acc))}
    end.

%% The native library of this run.
library() ->
    filename:absname(barrel_p2p_native:file()).

cookie() ->
    "elsewhere_0123456789abcdef".

%% Returns the root of the checkout, independent of the working directory and of where rebar3 copied the sources.
source_root() ->
    {ok, Cwd} = file:get_cwd(),
    Source = proplists:get_value(source, ?MODULE:module_info(compile)),
    [Root | _] = lists:append([search_up(filename:dirname(File)) || File <- [Source, code:which(?MODULE), Cwd ++ "/x"]]),
    Root.

search_up(Dir) ->
    case {filelib:is_regular(filename:join([Dir, "native", "build.sh"])), filename:dirname(Dir)} of
        {true, _} -> [Dir];
        {false, Dir} -> [];
        {false, Parent} -> search_up(Parent)
    end.

%% The bytes in a field of the status of a process, such as "VmRSS".
memory(OsPid, Field) ->
    {ok, Status} = file:read_file("/proc/" ++ OsPid ++ "/status"),
    {match, [KiB]} = re:run(Status, Field ++ ":\\s+(\\d+) kB", [{capture, all_but_first, list}]),
    list_to_integer(KiB) * 1024.
