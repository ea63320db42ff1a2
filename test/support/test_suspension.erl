%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Traces which modules a process uses while it keeps another one suspended.
-module(test_suspension).

-export([list_unloaded/2]).

-define(STEPS, [{code, ensure_loaded, 1}, {erlang, suspend_process, 1}, {erlang, exit, 2}]).

%% @doc `Fun' must make `Pid' suspend a process and kill it. Returns the modules of the library that `Pid'
%% has called in between, although it had neither loaded nor called them before.
-spec list_unloaded(pid(), fun(() -> term())) -> [module()].
list_unloaded(Pid, Fun) ->
    Sources = filelib:wildcard("erlang_src/**/*.erl", test_os:source_root()),
    Library = [list_to_atom(filename:basename(Source, ".erl")) || Source <- Sources],
    ok = code:ensure_modules_loaded(Library),
    Patterns = ?STEPS ++ [{Module, '_', '_'} || Module <- Library],
    _ = [erlang:trace_pattern(Pattern, true, []) || Pattern <- Patterns],
    1 = erlang:trace(Pid, true, [call]),
    try
        Fun()
    after
        [erlang:trace_pattern(Pattern, false, []) || Pattern <- Patterns]
    end,
    Calls = receive_calls(Pid, erlang:trace_delivered(Pid)),
    {Before, [{erlang, suspend_process, [Suspended]} | After]} = split_at(suspend_process, Calls),
    {Between, [{erlang, exit, [Suspended, kill]} | _]} = split_at(exit, After),
    list_modules(Between) -- list_modules(Before).

receive_calls(Pid, Delivered) ->
    receive
        {trace, Pid, call, Call} -> [Call | receive_calls(Pid, Delivered)];
        {trace_delivered, Pid, Delivered} -> []
    end.

split_at(Function, Calls) ->
    lists:splitwith(fun({Module, Called, _Arguments}) -> {Module, Called} =/= {erlang, Function} end, Calls).

list_modules(Calls) ->
    lists:usort(lists:map(fun to_module/1, Calls)).

to_module({code, ensure_loaded, [Module]}) -> Module;
to_module({Module, _Function, _Arguments}) -> Module.
