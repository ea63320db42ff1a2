%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The steps of {@link barrel_p2p_install} that give a new set-up `{min_members, majority}'.
%%%
%%% The setting goes into the configuration, because a flag would silently override a value that the
%%% user writes there. A project that already has the carrier may have a running cluster, so it gets
%%% no steps.
-module(barrel_p2p_install_majority).

%% API
-export([steps/2, flags/1]).

-export_type([target/0]).

%% A configuration file to edit or create, or `unknown' if the installer cannot find it.
-type target() :: {erlang | elixir, file:filename() | unknown}.

-define(SETTING, "{min_members, majority}").
-define(ERLANG, "{barrel_p2p, [" ?SETTING "]}").
-define(ELIXIR, "config :barrel_p2p, min_members: :majority").
-define(SET_UP,
    "\\bmin_members\\b|-proto_dist\\b.*\\bbarrel_p2p\\b|barrel_p2p(_epmd|\\w*\\.args)|relx/barrel_p2p"
).
%% White space and comments of Erlang.
-define(BLANK, "(?:\\s|%.*)*+").

%% @doc Returns the steps for the project in `Dir', which must not be edited yet.
-spec steps(Dir :: file:filename(), [target()]) -> [barrel_p2p_install:step()].
steps(Dir, Targets) ->
    Files = barrel_p2p_install_files:read(Dir, #{}),
    case grep(?SET_UP, Files) of
        [] -> lists:map(fun step/1, lists:usort(Targets)) ++ discovery_steps(Files);
        _ -> []
    end.

%% @doc Returns the setting as flags, for a project whose build tool is unknown.
-spec flags(Dir :: file:filename()) -> [string()].
flags(Dir) ->
    case grep(?SET_UP, barrel_p2p_install_files:read(Dir, #{})) of
        [] -> ["-barrel_p2p min_members majority"];
        _ -> []
    end.

step({erlang, unknown}) -> {manual, "the configuration of the release", "add this", [?ERLANG]};
step({elixir, unknown}) -> {manual, "the configuration of the release", "add this", [?ELIXIR]};
step({erlang, File}) -> {edit, File, fun add_to_erlang/1};
step({elixir, File}) -> {edit, File, fun add_to_elixir/1}.

%% The token is outside the project, so only the user knows whether it has contacts.
discovery_steps(Files) ->
    Instruction =
        "this library joins a node after its start, and majority protects an empty node only if it "
        "has contacts. Give the token a contact, or else set min_members to a number: more than "
        "half of your nodes",
    Builds = [File || {Name, _} = File <- Files, is_build_file(filename:basename(Name))],
    [
        {manual, Name, Instruction, [Line]}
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

%% The line comes first, so that every other line and file overrides it.
add_to_elixir(<<>>) ->
    {ok, "import Config\n\n" ?ELIXIR "\n"};
add_to_elixir(Text) ->
    case split_after("^(import Config|use Mix\\.Config)\\b.*", Text) of
        {Head, Rest} -> {ok, [Head, "\n\n" ?ELIXIR, Rest]};
        nomatch -> {ok, ["import Config\n\n" ?ELIXIR "\n\n", Text]}
    end.

%% The file may be a template with variables, which no parser accepts.
add_to_erlang(<<>>) ->
    {ok, "[\n    " ?ERLANG "\n].\n"};
add_to_erlang(Text) ->
    Section = "^[^%\\n]*\\{" ?BLANK "'?barrel_p2p'?" ?BLANK ",",
    case {split_after("^[^%\\n]*\\bmin_members\\b", Text), split_after(Section, Text)} of
        {{_, _}, _} -> {ok, Text};
        {nomatch, {Head, List}} -> prepend(?SETTING, Head, List);
        {nomatch, nomatch} -> prepend(?ERLANG, <<>>, Text)
    end.

prepend(Element, Head, List) ->
    case split_after("\\A" ?BLANK "\\[", List) of
        {Bracket, Rest} -> {ok, [Head, Bracket, format_first(Element, Rest), Rest]};
        nomatch -> {manual, "the installer cannot edit its syntax; add this", [?ERLANG]}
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
