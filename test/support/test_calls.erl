%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Traces which functions a fun calls.
-module(test_calls).

-export([during/2]).

%% @doc Runs `Fun' in a new process. Returns its result and the calls of `Functions' in that process, in order.
-spec during(fun(() -> Result), [mfa()]) -> {Result, [mfa()]}.
during(Fun, Functions) ->
    {Pid, Monitor} = spawn_monitor(fun() ->
        receive
            traced -> exit({result, Fun()})
        end
    end),
    _ = [{module, Module} = code:ensure_loaded(Module) || {Module, _, _} <- Functions],
    _ = [1 = erlang:trace_pattern(Function, true, []) || Function <- Functions],
    1 = erlang:trace(Pid, true, [call, arity]),
    Pid ! traced,
    try
        receive
            {'DOWN', Monitor, process, Pid, {result, Result}} -> {Result, traced(Pid, erlang:trace_delivered(Pid))}
        end
    after
        [erlang:trace_pattern(Function, false, []) || Function <- Functions]
    end.

traced(Pid, Delivered) ->
    receive
        {trace, Pid, call, Function} -> [Function | traced(Pid, Delivered)];
        {trace_delivered, Pid, Delivered} -> []
    end.
