#!/usr/bin/env escript
%% SPDX-License-Identifier: Apache-2.0
%%
%% Fails if a test calls a function that a module of the library does not export. Such a test would
%% fail only in its own tier, or not at all where it is skipped.
%%
%%   escript tools/test_calls.escript DIRECTORY_WITH_EBIN_AND_CT

-mode(compile).

main([Lib]) ->
    {ok, Xref} = xref:start([{xref_mode, functions}]),
    ok = xref:set_default(Xref, [{warnings, false}, {verbose, false}]),
    ok = xref:set_library_path(Xref, [filename:join(Lib, "ebin")]),
    {ok, _Modules} = xref:add_directory(Xref, filename:join(Lib, "ct")),
    %% The shop of the histories also runs on the previous release.
    {ok, Calls} = xref:q(Xref, "(XC || (U * (Fun) LM)) - (XC | shop_console : Mod) - UC"),
    lists:foreach(fun print_call/1, Calls),
    halt(min(length(Calls), 1)).

print_call({{Module, Caller, CallerArity}, {Library, Function, Arity}}) ->
    io:format("~s:~s/~b calls the undefined ~s:~s/~b~n", [Module, Caller, CallerArity, Library, Function, Arity]).
