#!/usr/bin/env escript
%%! -noinput
%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Packs the command-line tool into one escript. It contains only the modules that the tool
%%% needs, because modules that call the native library do not work from an archive.
%%%
%%%   escript tools/cli.escript EBIN FILE

main([Ebin, File]) ->
    Modules = [
        "config_dirs", "cli", "cli_client", "cli_key", "cli_show", "cli_shell", "cli_token", "admin_commands", "admin_socket", "tags",
        "cli_dir", "cli_help", "cli_revoke", "cli_stdio", "encoding", "finding", "private", "text", "text_elixir"
    ],
    Beams = [
        {Name, Bytes}
     || Module <- Modules,
        Name <- ["barrel_p2p_" ++ Module ++ ".beam"],
        {ok, Bytes} <- [file:read_file(filename:join(Ebin, Name))]
    ],
    true = length(Beams) =:= length(Modules),
    {ok, Application} = file:read_file(filename:join(Ebin, "barrel_p2p.app")),
    ok = filelib:ensure_dir(File),
    %% stdin belongs to the remote shell; arguments are UTF-8 in any locale; with a token the tool may become a client
    Flags = "-noinput +fnu +Q 1024 -nocookie -proto_dist barrel_p2p -epmd_module barrel_p2p_epmd -start_epmd false -escript main barrel_p2p_cli",
    Archive = {archive, [{"barrel_p2p.app", Application} | Beams], []},
    ok = escript:create(File, [{shebang, "/bin/sh"}, {comment, launcher()}, {emu_args, Flags}, Archive]),
    ok = file:change_mode(File, 8#755).

%% The second line of the file is a comment for escript, and a program for the shell. That program drops
%% the flags of a node, and boots the VM outside the caller's directory, as priv/bin/barrel_p2p_erl does.
%% Outside a pipeline, bash would take the comment sign for a job and complain.
launcher() ->
    "2>/dev/null | :; unset ERL_FLAGS ERL_AFLAGS ERL_ZFLAGS; "
    "export BARREL_P2P_CALLER_DIR=\"${PWD:-/removed-directory}\"; "
    "case $0 in /*) self=$0 ;; *) self=$PWD/$0 ;; esac; "
    "escript=$(command -v escript) || { echo 'barrel_p2p: there is no escript in PATH' >&2; exit 2; }; "
    "cd -- \"${escript%/*}/\" && exec \"$PWD/escript\" \"$self\" \"$@\"".
