%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Gives the nodes of the network suites the socket buffers of an ordinary Linux, because
%%% large buffers hide drops and stalls. The programs that simulate the network keep theirs.
-module(ordinary_buffers).

%% API
-export([build/2, preload/2]).

-define(FOLDERS, ["carrier", "transport"]).

%% @doc Compiles `ordinary_buffers.c' into `Dir'. Returns `none' for a suite of another subject,
%% on another system than Linux, and without a C compiler.
-spec build(Suite :: module(), Dir :: file:filename()) -> file:filename() | none.
build(Suite, Dir) ->
    SuiteFile = proplists:get_value(source, Suite:module_info(compile)),
    IsWanted = lists:member(filename:basename(filename:dirname(SuiteFile)), ?FOLDERS),
    case {IsWanted, os:type(), os:find_executable("cc")} of
        {true, {unix, linux}, [_ | _]} ->
            test_os:build_preload("ordinary_buffers", Dir);
        _ ->
            none
    end.

%% @doc Adds the library to the environment of a node, behind those that it preloads already.
-spec preload(file:filename() | none, Env) -> Env when Env :: [{string(), string()}].
preload(none, Env) ->
    Env;
preload(Library, Env) ->
    case lists:keytake("LD_PRELOAD", 1, Env) of
        {value, {_, Others}, Rest} -> [{"LD_PRELOAD", Others ++ ":" ++ Library} | Rest];
        false -> [{"LD_PRELOAD", Library} | Env]
    end.
