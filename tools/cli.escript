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
        "cli_help", "cli_revoke", "cli_stdio", "finding", "private", "text", "text_elixir"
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
    %% The flags of a node, where its environment has them, are not for the tool. BusyBox cannot drop them.
    Bare = "/usr/bin/env -S -u ERL_FLAGS -u ERL_AFLAGS -u ERL_ZFLAGS",
    Shebang =
        case os:cmd(Bare ++ " echo can") of
            "can\n" -> Bare ++ " escript";
            _ -> "/usr/bin/env escript"
        end,
    %% stdin belongs to the remote shell; arguments are UTF-8 in any locale; with a token the tool may become a client
    Flags = "-noinput +fnu +Q 1024 -nocookie -proto_dist barrel_p2p -epmd_module barrel_p2p_epmd -start_epmd false -escript main barrel_p2p_cli",
    ok = escript:create(File, [{shebang, Shebang}, {emu_args, Flags}, {archive, [{"barrel_p2p.app", Application} | Beams], []}]),
    ok = file:change_mode(File, 8#755).
