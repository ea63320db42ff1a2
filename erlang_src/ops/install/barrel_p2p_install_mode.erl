%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The steps of {@link barrel_p2p_install} that give a new set-up the key `mode'.
%%%
%%% The setting goes into the configuration, because a flag would silently override a value that the
%%% user writes there. A project that already has the carrier may have a running cluster, so it gets
%%% only advice.
-module(barrel_p2p_install_mode).

%% API
-export([steps/3, step/2, flags/1]).

-type step() :: barrel_p2p_install:step().
%% The line for Mix chooses the mode by the environment.
-type setting() :: production | development | mix.

-define(SET_UP,
    "\\bmin_members\\b|-proto_dist\\b.*\\bbarrel_p2p\\b|barrel_p2p(_epmd|\\w*\\.args)|relx/barrel_p2p"
).
%% White space and comments of Erlang.
-define(BLANK, "(?:\\s|%.*)*+").

%% @doc Returns `ForNew' if the project in `Dir' is a new set-up. It must not be edited yet.
-spec steps(Dir :: file:filename(), mix | rebar3 | other, ForNew :: [step()]) -> [step()].
steps(Dir, BuildTool, ForNew) ->
    Files = barrel_p2p_install_files:read(Dir, #{}),
    case classify(Files) of
        new -> ForNew ++ discovery_steps(Files);
        lacks_mode -> [advice(BuildTool)];
        has_mode -> []
    end.

%% @doc Returns the step that writes a setting. The file is `unknown' if the installer cannot find it.
-spec step(setting(), file:filename() | unknown) -> step().
step(mix, unknown) ->
    {manual, "the configuration of the project", "add this", [elixir_line("config_env()")]};
step(production, unknown) ->
    {manual, "the configuration of the release", "add this", [section(production)]};
step(development, unknown) ->
    Instruction = "give them a file that the release does not read, with this setting",
    {manual, "the configuration of shells and tests", Instruction, [section(development)]};
step(mix, File) ->
    {edit, File, fun add_to_elixir/1};
step(Mode, File) ->
    {edit, File, fun(Text) -> add_to_erlang(Mode, Text) end}.

%% @doc Returns the setting as flags, for a project whose build tool is unknown.
-spec flags(Dir :: file:filename()) -> [string()].
flags(Dir) ->
    case classify(barrel_p2p_install_files:read(Dir, #{})) of
        new -> ["-barrel_p2p mode production"];
        _ -> []
    end.

classify(Files) ->
    case {barrel_p2p_install_review:has_key("mode", Files), grep(?SET_UP, Files)} of
        {true, _} -> has_mode;
        {false, []} -> new;
        {false, _} -> lacks_mode
    end.

advice(BuildTool) ->
    Text =
        "this project has no mode, so a node that lacks its token or its directory may work alone. "
        "Check that each node has contacts and a BARREL_P2P_NODE_DIR outside its release. Then add "
        "this, which replaces min_members unless that is a number, and deploy as usual",
    {advice, Text, advised_lines(BuildTool)}.

advised_lines(mix) ->
    [elixir_line("config_env()")];
advised_lines(rebar3) ->
    [[section(production), "  % for the release"], [section(development), "  % for shells and tests"]];
advised_lines(other) ->
    ["-barrel_p2p mode production"].

%% The token is outside the project, so only the user knows whether it has contacts. A node
%% without them does not start, so the installation need not fail.
discovery_steps(Files) ->
    Instruction =
        "this dependency joins a node after its start, but a node in production must know what to wait "
        "for. Give the token contacts, or else set min_members to a number: more than half of your nodes",
    Builds = [File || {Name, _} = File <- Files, is_build_file(filename:basename(Name))],
    [
        {advice, [Name, ": ", Instruction], [Line]}
     || {Name, Line} <- lists:sublist(grep("\\b(libcluster\\w*|dns_cluster)\\b", Builds), 1)
    ].

is_build_file(Name) ->
    Name =:= "mix.exs" orelse Name =:= "rebar.config".

grep(Pattern, Files) ->
    {ok, Compiled} = re:compile(Pattern),
    [{Name, Line} || {Name, Lines} <- Files, Line <- Lines, re:run(Line, Compiled) =/= nomatch].

%%%===================================================================
%%% Edits
%%%===================================================================

%% Any further environment, such as that of a staging cluster, gets the safe mode.
elixir_line(Env) ->
    ["config :barrel_p2p, mode: if(", Env, " in [:dev, :test], do: :development, else: :production)"].

section(Mode) ->
    ["{barrel_p2p, [", pair(Mode), "]}"].

pair(Mode) ->
    ["{mode, ", atom_to_list(Mode), "}"].

%% The line comes first, so that every other line and file overrides it.
add_to_elixir(<<>>) ->
    add_to_elixir(<<"import Config\n">>);
add_to_elixir(Text) ->
    case {split_after("^import Config\\b.*", Text), split_after("^use Mix\\.Config\\b.*", Text)} of
        {{Head, Rest}, _} -> {ok, [Head, "\n\n", elixir_line("config_env()"), Rest]};
        {_, {Head, Rest}} -> {ok, [Head, "\n\n", elixir_line("Mix.env()"), Rest]};
        _ -> add_to_elixir(<<"import Config\n\n", Text/binary>>)
    end.

%% The file may be a template with variables, which no parser accepts.
add_to_erlang(Mode, <<>>) ->
    {ok, ["[\n    ", section(Mode), "\n].\n"]};
add_to_erlang(Mode, Text) ->
    Section = "^[^%\\n]*\\{" ?BLANK "'?barrel_p2p'?" ?BLANK ",",
    Lines = barrel_p2p_install_files:code_lines(Text),
    case {barrel_p2p_install_review:has_key("mode", [{"sys.config", Lines}]), split_after(Section, Text)} of
        {true, _} -> {ok, Text};
        {false, {Head, List}} -> prepend(pair(Mode), Head, List, Mode);
        {false, nomatch} -> prepend(section(Mode), <<>>, Text, Mode)
    end.

prepend(Element, Head, List, Mode) ->
    case split_after("\\A" ?BLANK "\\[", List) of
        {Bracket, Rest} -> {ok, [Head, Bracket, format_first(Element, Rest), Rest]};
        nomatch -> {manual, "the installer cannot edit its syntax; add this", [section(Mode)]}
    end.

format_first(Element, Rest) ->
    case {split_after("\\A" ?BLANK "\\]", Rest), split_after("\\A\\s+", Rest)} of
        {{_, _}, _} -> Element;
        {nomatch, {Indent, _}} -> [Indent, Element, ","];
        {nomatch, nomatch} -> [Element, ", "]
    end.

split_after(Pattern, Text) ->
    case re:run(Text, Pattern, [multiline, {capture, first}]) of
        {match, [{Start, Length}]} -> split_binary(Text, Start + Length);
        nomatch -> nomatch
    end.
