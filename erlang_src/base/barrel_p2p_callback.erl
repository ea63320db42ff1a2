%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds and calls the functions of a module of the user. Runs in the caller.
-module(barrel_p2p_callback).

%% API
-export([exists/3, require/1, run/3]).

%% @doc Whether a module exports a function. Loads the module, which a development shell may have unloaded.
-spec exists(module(), Function :: atom(), arity()) -> boolean().
exists(Module, Function, Arity) ->
    _ = code:ensure_loaded(Module),
    erlang:function_exported(Module, Function, Arity).

%% @doc Returns the first of these callbacks that does not exist.
-spec require([mfa()]) -> ok | {error, {missing_callback, mfa()}}.
require([]) ->
    ok;
require([{Module, Function, Arity} = Callback | Others]) ->
    case exists(Module, Function, Arity) of
        true -> require(Others);
        false -> {error, {missing_callback, Callback}}
    end.

%% @doc Applies a callback. Like `gen_server', takes a thrown term as its result.
-spec run(module(), Function :: atom(), Arguments :: list()) -> term().
run(Module, Function, Arguments) ->
    try
        apply(Module, Function, Arguments)
    catch
        throw:Result -> Result
    end.
