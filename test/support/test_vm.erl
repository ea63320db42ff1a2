%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Helpers for tests that need their own VM. Boots and calls have long timeouts, because OTP's five seconds
%%% are too short on a busy machine.
-module(test_vm).

-export([test/2, run/2, options/1, call/4, clear_environment/0]).

-define(WAIT_MS, 50000).

%% @doc Wraps {@link run/2} as an EUnit test with a timeout.
-spec test(Arguments :: [string()], fun((Vm :: pid()) -> term())) -> {timeout, pos_integer(), fun(() -> term())}.
test(Arguments, Fun) ->
    {timeout, 60, fun() -> run(Arguments, Fun) end}.

%% @doc Calls `Fun' with a new VM and then stops the VM. Given a list of arguments, adds the library to the code path.
-spec run(Arguments | peer:start_options(), fun((Vm :: pid()) -> Result)) -> Result when Arguments :: [string()].
run(Arguments, Fun) when is_list(Arguments) ->
    Path = filename:absname(filename:dirname(code:which(barrel_p2p))),
    run(#{args => ["-pa", Path | Arguments]}, Fun);
run(Options, Fun) ->
    {ok, Vm, _} = peer:start_link(options(Options)),
    try
        Fun(Vm)
    after
        peer:stop(Vm)
    end.

%% @doc Adds the `peer' options that all VMs of tests and benchmarks share. A caller may pass its own `wait_boot'.
-spec options(peer:start_options()) -> peer:start_options().
options(Options) ->
    maps:merge(#{connection => standard_io, wait_boot => ?WAIT_MS}, Options).

-spec call(Vm :: pid(), module(), Function :: atom(), Arguments :: list()) -> term().
call(Vm, Module, Function, Arguments) ->
    peer:call(Vm, Module, Function, Arguments, ?WAIT_MS).

%% @doc Unsets the variables that are meant for the user's own nodes, so that no test inherits them.
-spec clear_environment() -> ok.
clear_environment() ->
    Flags = ["ERL_FLAGS", "ERL_AFLAGS", "ERL_ZFLAGS"],
    Tokens = ["BARREL_P2P_TOKEN", "BARREL_P2P_TOKEN_FILE", "BARREL_P2P_REVOKED"],
    lists:foreach(fun os:unsetenv/1, ["BARREL_P2P_NODE_DIR" | Flags ++ Tokens]).
