%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The steps of {@link barrel_p2p_install} that give `rebar3 shell', `eunit' and `ct' the mode
%%% `development'. Each command keeps the settings that it has had.
-module(barrel_p2p_install_shells).

%% API
-export([steps/2]).

-define(SHELL_FILE, "config/shell.config").
-define(TEST_FILE, "config/test.config").

%% @doc Takes the terms of `rebar.config', and the configuration files of its releases.
-spec steps(Config :: [term()], Released :: [file:filename() | unknown]) -> [barrel_p2p_install:step()].
steps(Config, Released) ->
    Uses = [
        shell_use(files(shell, config, Config), Config, Released),
        test_use(eunit_opts, Config),
        test_use(ct_opts, Config)
    ],
    Additions = lists:append([Added || {_Source, Added} <- Uses]),
    Sources = lists:uniq([Source || {Source, _Added} <- Uses]),
    [
        barrel_p2p_install_terms:step("rebar.config", Additions)
        | lists:flatmap(fun(Source) -> source_steps(Source, Released) end, Sources)
    ].

%% Without a file of its own, the shell reads the one that the options of relx name. A template
%% cannot be included.
shell_use([], Config, _Released) ->
    Option = {[shell], "{config, \"" ?SHELL_FILE "\"}"},
    case {files(relx, sys_config_src, Config), files(relx, sys_config, Config)} of
        {[], []} -> {{file, ?SHELL_FILE}, [Option]};
        {[], [File | _]} -> {{include, File}, [Option]};
        {[_Template | _], _} -> {{file, unknown}, []}
    end;
shell_use([File | _], _Config, Released) ->
    case lists:member(File, Released) andalso filename:extension(File) =:= ".config" of
        true -> {{redirect, File}, []};
        false -> {{file, File}, []}
    end.

test_use(Command, Config) ->
    case files(Command, sys_config, Config) of
        [] -> {{file, ?TEST_FILE}, [{[Command], "{sys_config, [\"" ?TEST_FILE "\"]}"}]};
        Files -> {{file, lists:last(Files)}, []}
    end.

source_steps({file, File}, Released) ->
    case lists:member(File, Released) of
        true -> [barrel_p2p_install_mode:step(development, unknown)];
        false -> [barrel_p2p_install_mode:step(development, File)]
    end;
source_steps({include, File}, _Released) ->
    [{edit, ?SHELL_FILE, fun(Text) -> include(File, Text) end}];
source_steps({redirect, File}, Released) ->
    [{edit, "rebar.config", fun(Text) -> redirect(File, Text) end} | source_steps({include, File}, Released)].

%% The later setting overrides that of the included file.
include(File, Text) ->
    Name = unicode:characters_to_binary(io_lib:write_string(File)),
    Lines = [[Name, ","], "{barrel_p2p, [{mode, development}]}"],
    case Text of
        <<>> -> {ok, ["[\n", [["    ", Line, "\n"] || Line <- Lines], "].\n"]};
        _ -> {manual, "rebar3 shell now reads this file; add these entries in this order", Lines}
    end.

redirect(File, Text) ->
    Option = ["(?m)^[^%\\n]*\\{config,\\s*\"\\K(?:\\./)?\\Q", unicode:characters_to_binary(File), "\\E"],
    case re:run(Text, Option, [global]) of
        {match, [_]} -> {ok, re:replace(Text, Option, ?SHELL_FILE)};
        _ -> {manual, "give the shell this option", ["{config, \"" ?SHELL_FILE "\"}"]}
    end.

files(Section, Key, Config) ->
    Options = proplists:get_value(Section, Config, []),
    lists:flatmap(fun to_files/1, proplists:get_all_values(Key, Options)).

to_files("./" ++ File) -> [File];
to_files([First | _] = File) when is_integer(First) -> [File];
to_files(Files) when is_list(Files) -> lists:flatmap(fun to_files/1, Files);
to_files(_Disabled) -> [].
