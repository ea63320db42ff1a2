%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs EUnit modules for `tools/eunit.sh'.
%%%
%%% EUnit's list of all tests, with their times, goes to standard output. The module is also the listener that reports
%%% the failures.
-module(eunit_runner).
-behaviour(eunit_listener).

%% API
-export([main/1]).
%% Callbacks of EUnit
-export([start/1, init/1, handle_begin/3, handle_end/3, handle_cancel/3, terminate/2]).

%% For a test without a timeout of its own. EUnit's five seconds are too short on a busy machine, and OTP 25 has no option for them.
-define(TIMEOUT_S, 60).

%% @doc Halts with 0 if all tests passed and no fixture failed.
-spec main([module()]) -> no_return().
main(Modules) ->
    Result = eunit:test([{atom_to_list(Module), module_tests(Module)} || Module <- Modules], [verbose, {report, {?MODULE, []}}]),
    halt(case Result of ok -> 0; _ -> 1 end).

module_tests(Module) ->
    [
        add_timeouts(Test, ?TIMEOUT_S)
     || {Name, 0} <- Module:module_info(exports),
        Test <-
            [fun Module:Name/0 || lists:suffix("_test", atom_to_list(Name))] ++
                [{generator, fun Module:Name/0} || lists:suffix("_test_", atom_to_list(Name))]
    ].

%% The last element of a tuple holds its tests. Those of a fixture may be a fun of the fixture's result.
add_timeouts(Test, Seconds) when is_function(Test, 0); is_integer(element(1, Test)) ->
    {timeout, Seconds, Test};
add_timeouts({timeout, Seconds, Tests}, _Default) ->
    {timeout, Seconds, add_timeouts(Tests, Seconds)};
add_timeouts({generator, Generate}, Seconds) ->
    {generator, fun() -> add_timeouts(Generate(), Seconds) end};
add_timeouts(Instantiate, Seconds) when is_function(Instantiate, 1) ->
    fun(Fixture) -> add_timeouts(Instantiate(Fixture), Seconds) end;
add_timeouts(Tests, Seconds) when is_list(Tests) ->
    [add_timeouts(Test, Seconds) || Test <- Tests];
add_timeouts(Tests, Seconds) when is_tuple(Tests) ->
    setelement(tuple_size(Tests), Tests, add_timeouts(element(tuple_size(Tests), Tests), Seconds)).

start(Options) ->
    eunit_listener:start(?MODULE, Options).

%% The state is the number of reported failures.
init(_Options) ->
    0.

handle_begin(_Kind, _Data, Failed) ->
    Failed.

handle_end(test, Data, Failed) ->
    case proplists:get_value(status, Data) of
        ok -> Failed;
        Status -> report_failure(Data, Status, Failed)
    end;
handle_end(group, _Data, Failed) ->
    Failed.

%% A test that times out or a fixture that fails also cancels the groups around it.
handle_cancel(_Kind, Data, Failed) ->
    case proplists:get_value(reason, Data) of
        undefined -> Failed;
        {blame, _} -> Failed;
        Reason -> report_failure(Data, Reason, Failed)
    end.

terminate({ok, Counts}, Failed) ->
    test_report:print_summary(proplists:get_value(pass, Counts), Failed, 0);
terminate({error, Reason}, _Failed) ->
    test_report:print_reason(eunit, all, "FAILED", Reason).

report_failure(Data, Reason, Failed) ->
    {Module, Function, _} = proplists:get_value(source, Data, {eunit, group, 0}),
    Title = [[" ", Text] || {desc, Text} <- Data, Text =/= undefined],
    test_report:print_reason(Module, [atom_to_list(Function) | Title], "FAILED", Reason),
    Failed + 1.
