%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs the tests of the applications in `examples', each in a VM of its own.
%%%
%%% They use the library of this test run, so neither rebar3 nor Rust is needed. `tools/foreign/examples.sh' builds the
%%% releases and uses them in terminals.
-module(examples_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").

-export([all/0, groups/0, suite/0]).
-export([the_tests_of_the_chat_pass/1, the_tests_of_the_quickstart_pass/1]).

suite() -> [{timetrap, {minutes, 12}}].

all() -> [{group, examples}].

groups() -> [{examples, [parallel], [the_tests_of_the_chat_pass, the_tests_of_the_quickstart_pass]}].

the_tests_of_the_chat_pass(Config) ->
    run_tests("chat", Config).

the_tests_of_the_quickstart_pass(Config) ->
    run_tests("quickstart", Config).

run_tests(Name, Config) ->
    Ebin = filename:join([?config(priv_dir, Config), Name, "ebin"]),
    Dir = filename:join([test_os:source_root(), "examples", Name]),
    build(Dir, Name, Ebin),
    Tests = [list_to_atom(filename:rootname(File)) || File <- filelib:wildcard("*_tests.beam", Ebin)],
    Run = lists:flatten(io_lib:format("halt(case eunit:test(~w, [verbose]) of ok -> 0; _ -> 1 end).", [Tests])),
    Library = filename:dirname(filename:absname(code:which(barrel_p2p))),
    Erl = filename:join([code:root_dir(), "bin", "erl"]),
    Arguments = ["-noinput", "+sbwt", "none", "-pa", Library, Ebin | config_arguments(Dir)],
    {Status, Output} = test_os:command([Erl | Arguments] ++ ["-eval", Run], []),
    ct:log("~ts", [Output], [esc_chars]),
    case {Status, re:run(Output, "Test passed|\\d+ tests passed", [unicode, {capture, first, list}])} of
        {0, {match, [Summary]}} ->
            {comment, Summary};
        _ ->
            ct:print("~ts", [Output]),
            ct:fail({tests_failed, Name})
    end.

%% Has the effect of `rebar3 eunit --sys_config'.
config_arguments(Dir) ->
    File = filename:join(Dir, "config/test.config"),
    case filelib:is_regular(File) of
        true -> ["-config", File, "-eval", "ok = application:load(barrel_p2p)"];
        false -> []
    end.

build(Dir, Name, Ebin) ->
    ok = filelib:ensure_path(Ebin),
    Compile = fun(File) -> {ok, _} = compile:file(filename:join(Dir, File), [report, {outdir, Ebin}]) end,
    lists:foreach(Compile, filelib:wildcard("{src,test}/*.erl", Dir)),
    {ok, _} = file:copy(filename:join([Dir, "src", Name ++ ".app.src"]), filename:join(Ebin, Name ++ ".app")).
