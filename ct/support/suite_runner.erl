%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs one suite for `tools/ct.sh', with the logs in the current directory.
%%%
%%% The failures and the summary go to standard error, apart from the output of Common Test. The module is also the hook
%%% that reports the failures, and that selects a single case.
-module(suite_runner).

%% API
-export([main/1]).
%% Callbacks of Common Test
-export([init/2, post_groups/2, post_all/3, on_tc_fail/4, on_tc_skip/4]).

%% @doc Halts with 0 if nothing failed, also no configuration function, and no case was skipped after a failure.
%% The arguments are the suite, and optionally one of its cases.
-spec main([atom()]) -> no_return().
main([Suite, Case]) ->
    case select(Suite:all(), Suite, Case) of
        [] ->
            Format = "ct: ~ts has no case ~ts, or runs it only with BARREL_P2P_PROVE=full~n",
            io:format(standard_error, Format, [Suite, Case]),
            halt(2);
        _ ->
            ok = persistent_term:put({?MODULE, only}, Case),
            main([Suite])
    end;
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

%% The option `testcase' of Common Test would run a case without the setup of its groups.
post_groups(Suite, Groups) ->
    maybe_select(Groups, Suite).

post_all(Suite, All, _Groups) ->
    maybe_select(All, Suite).

maybe_select(Entries, Suite) ->
    case persistent_term:get({?MODULE, only}, all) of
        all -> Entries;
        Case -> select(Entries, Suite, Case)
    end.

%% Keeps the case, and the groups that lead to it.
select({skip, _} = Skip, _Suite, _Case) ->
    Skip;
select(Entries, Suite, Case) ->
    lists:filtermap(fun(Entry) -> select_entry(Entry, Suite, Case) end, Entries).

select_entry(Reference, Suite, Case) when element(1, Reference) =:= group ->
    Group = lists:keyfind(element(2, Reference), 1, Suite:groups()),
    select_entry(Group, Suite, Case) =/= false;
select_entry({testcase, Name, _Repeat}, _Suite, Case) ->
    Name =:= Case;
select_entry({Group, Properties, Entries}, Suite, Case) ->
    case select(Entries, Suite, Case) of
        [] -> false;
        Selected -> {true, {Group, Properties, Selected}}
    end;
select_entry(Name, _Suite, Case) ->
    Name =:= Case.

on_tc_fail(Suite, Case, Reason, State) ->
    print_reason(Suite, Case, "FAILED", Reason),
    %% the result of the run does not count a configuration function that failed
    ok = persistent_term:put(?MODULE, 1),
    State.

on_tc_skip(Suite, Case, {tc_auto_skip, {failed, {_, init_per_testcase, Reason}}}, State) ->
    print_reason(Suite, Case, "FAILED", Reason),
    State;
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
