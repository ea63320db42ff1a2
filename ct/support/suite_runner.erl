%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs one suite for `tools/ct.sh', with the logs in the current directory.
%%%
%%% The failures and the summary go to standard error, apart from the output of Common Test. The module is also the hook
%%% that reports the failures.
-module(suite_runner).

%% API
-export([main/1]).
%% Callbacks of Common Test
-export([init/2, on_tc_fail/4, on_tc_skip/4]).

%% @doc Halts with 0 if nothing failed, also no configuration function, and no case was skipped after a failure.
-spec main([module()]) -> no_return().
main([Suite]) ->
    Result = ct:run_test([
        {dir, filename:dirname(code:which(Suite))},
        {suite, Suite},
        {auto_compile, false},
        {logopts, [no_src]},
        {ct_hooks, [suite_hook, ?MODULE]}
    ]),
    case {Result, persistent_term:get(?MODULE, 0)} of
        {{Passed, Failed, {ByUser, AfterFailure}}, Reported} ->
            test_report:print_summary(Passed, Failed, ByUser + AfterFailure),
            halt(min(1, Failed + AfterFailure + Reported));
        {Error, _} ->
            print_reason(Suite, all, "FAILED", Error),
            halt(1)
    end.

init(_Id, State) ->
    {ok, State}.

on_tc_fail(Suite, Case, Reason, State) ->
    print_reason(Suite, Case, "FAILED", Reason),
    %% the result of the run does not count a configuration function that failed
    ok = persistent_term:put(?MODULE, 1),
    State.

on_tc_skip(Suite, Case, {tc_auto_skip, Reason}, State) ->
    print_reason(Suite, Case, "SKIPPED AFTER A FAILURE", Reason),
    State;
on_tc_skip(Suite, Case, {tc_user_skip, Reason}, State) ->
    print_reason(Suite, Case, "SKIPPED", Reason),
    State.

print_reason(Suite, {Case, Group}, Outcome, Reason) ->
    print_reason(Suite, lists:concat([Group, ".", Case]), Outcome, Reason);
print_reason(Suite, Case, Outcome, Reason) ->
    test_report:print_reason(Suite, Case, Outcome, Reason).
