%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keeps a process suspended beyond the call of a test. Runs on a node.
-module(suspension).

-export([start_holder/1]).

%% @doc Returns when `Suspend' has returned `true' in a new process. The suspension ends with that process.
-spec start_holder(Suspend :: fun(() -> true)) -> pid().
start_holder(Suspend) ->
    Caller = self(),
    Holder = spawn(fun() ->
        Caller ! {self(), Suspend()},
        timer:sleep(infinity)
    end),
    receive
        {Holder, true} -> Holder
    end.
