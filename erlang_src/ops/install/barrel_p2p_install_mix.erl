%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The steps of {@link barrel_p2p_install} for a mix project. `mix release' finds the files in
%%% `rel' by their names, so `mix.exs' needs no change.
-module(barrel_p2p_install_mix).

%% API
-export([plan/1]).

-define(CONFIG_FILES, ["config/config.exs", "config/prod.exs", "config/runtime.exs"]).

%% @doc Returns the steps for the project in `Dir'.
-spec plan(file:filename()) -> {ok, [barrel_p2p_install:step()]} | {error, unicode:chardata()}.
plan(Dir) ->
    Node = barrel_p2p_install_flags:node_flags(Dir, ?CONFIG_FILES),
    Client = barrel_p2p_install_flags:client_flags(),
    IsInUmbrella = has_key(Dir, "build_path") andalso has_key(Dir, "../../mix.exs", "apps_path"),
    case {IsInUmbrella, has_key(Dir, "rel_templates_path")} of
        {true, _} ->
            {error, "this application is part of an umbrella; run this in the umbrella's root"};
        {false, true} ->
            Where = "mix.exs sets rel_templates_path; in that directory, ",
            Add = [Where, "remove every -proto_dist, and add these lines"],
            Copy = [Where, "create it as a copy of this file"],
            {ok, [
                {manual, "vm.args.eex", Add, Node},
                {manual, "remote.vm.args.eex", Add, Client},
                {manual, "overlays/bin/barrel_p2p", Copy, [unicode:characters_to_binary(tool())]}
                | mode_steps(Dir)
            ]};
        {false, false} ->
            {ok, [
                flags_step("rel/vm.args.eex", Node),
                flags_step("rel/remote.vm.args.eex", Client),
                {script, "rel/overlays/bin/barrel_p2p", fun add_tool/1}
                | mode_steps(Dir) ++ umbrella_steps(Dir)
            ]}
    end.

mode_steps(Dir) ->
    File =
        case has_key(Dir, "config_path") of
            true -> unknown;
            false -> "config/config.exs"
        end,
    barrel_p2p_install_mode:steps(Dir, mix, [barrel_p2p_install_mode:step(mix, File)]).

%% Outside an umbrella, each release has the application of the project, whatever else it lists.
umbrella_steps(Dir) ->
    case has_key(Dir, "apps_path") of
        true -> barrel_p2p_install_umbrella:steps(Dir);
        false -> []
    end.

flags_step(File, Flags) ->
    {edit, File, fun(Text) -> barrel_p2p_install_flags:add(Flags, Text) end}.

add_tool(<<>>) -> {ok, _} = file:read_file(tool());
add_tool(Existing) -> {ok, Existing}.

tool() ->
    filename:join(barrel_p2p_native:priv_dir(), "relx/barrel_p2p").

has_key(Dir, Key) ->
    has_key(Dir, "mix.exs", Key).

has_key(Dir, File, Key) ->
    case barrel_p2p_install_files:read_text(Dir, File) of
        {ok, Text} -> re:run(Text, ["^[^#\\n]*\\b", Key, ":"], [multiline]) =/= nomatch;
        {error, _} -> false
    end.
