%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Helpers that use the operating system: mounts, commands and the memory of processes.
-module(test_os).

-export([is_root/0, mount/2, add_disk/2, mount_image/2, command/1, command/2, executable/1, library/0, source_root/0, memory/2]).
-export([converse/4, build_preload/2]).

%% What tests do as root needs Linux, so this is `false' on other systems.
is_root() ->
    os:type() =:= {unix, linux} andalso string:trim(os:cmd("id -u")) =:= "0".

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

%% For `init_per_testcase': adds `disk', a tmpfs that lasts as long as the case, or skips the case.
add_disk(Config, Size) ->
    Disk = filename:join(cluster:dir(proplists:get_value(cluster, Config)), "disk"),
    ok = file:make_dir(Disk),
    case mount(Disk, Size) of
        ok ->
            ok = suite_hook:on_exit(Config, fun() -> command(["umount", "-l", Disk]) end),
            [{disk, Disk} | Config];
        {error, Why} ->
            {skip, Why}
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

%% Compiles `ct/support/Name.c' into a library for `LD_PRELOAD' in `Dir', and returns its path.
build_preload(Name, Dir) ->
    Source = filename:join([source_root(), "ct/support", Name ++ ".c"]),
    Library = filename:absname(filename:join(Dir, Name ++ ".so")),
    _ = command(["cc", "-shared", "-fPIC", "-o", Library, Source]),
    Library.

%% Runs a command on a terminal, and types the next keys when their prompt has appeared. Returns the exit
%% code, the steps that are left and the last output.
converse(Words, Env, Dialogue, Ms) ->
    Command = lists:flatten(lists:join(" ", lists:map(fun quote/1, Words))),
    Port = open_port({spawn_executable, executable("script")}, [
        {args, ["-qec", Command, "/dev/null"]}, {env, Env}, exit_status, stderr_to_stdout
    ]),
    await_prompt(Port, Dialogue, "", Ms).

quote(Word) ->
    ["'", string:replace(Word, "'", "'\\''", all), "'"].

await_prompt(Port, Dialogue, Output, Ms) ->
    case [Keys || {Prompt, Keys} <- lists:sublist(Dialogue, 1), string:find(Output, Prompt) =/= nomatch] of
        [Keys] ->
            true = port_command(Port, Keys),
            await_prompt(Port, tl(Dialogue), "", Ms);
        [] ->
            receive
                {Port, {data, More}} -> await_prompt(Port, Dialogue, Output ++ More, Ms);
                {Port, {exit_status, Code}} -> {Code, Dialogue, Output}
            after Ms -> {timeout, Dialogue, Output}
            end
    end.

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

%% The bytes in a field of the status of a process. Other systems than Linux have only "VmRSS".
memory(OsPid, Field) ->
    memory(os:type(), OsPid, Field).

memory({unix, Name}, OsPid, "VmRSS") when Name =/= linux ->
    list_to_integer(string:trim(command(["ps", "-o", "rss=", "-p", OsPid]))) * 1024;
memory({unix, linux}, OsPid, Field) ->
    {ok, Status} = file:read_file("/proc/" ++ OsPid ++ "/status"),
    {match, [KiB]} = re:run(Status, Field ++ ":\\s+(\\d+) kB", [{capture, all_but_first, list}]),
    list_to_integer(KiB) * 1024.
