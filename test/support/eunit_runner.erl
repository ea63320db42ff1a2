%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs EUnit modules for `tools/eunit.sh', and gives `rebar3 eunit' the same tests and timeouts.
%%%
%%% EUnit's list of all tests, with their times, goes to standard output. The module is also the listener that reports
%%% the failures.
-module(eunit_runner).
-behaviour(eunit_listener).

%% API
-export([main/1, all_tests/0]).
%% Callbacks of EUnit
-export([start/1, init/1, handle_begin/3, handle_end/3, handle_cancel/3, terminate/2]).

%% For a test without a timeout of its own. EUnit's five seconds are too short on a busy machine, and OTP 25 has no option for them.
-define(TIMEOUT_S, 60).

%% @doc Halts with 0 if all tests passed and no fixture failed.
%% The arguments are modules. Before them, `only' and a name select one function.
-spec main([atom()]) -> no_return().
main([only, Name | Modules]) ->
    Names = [lists:concat([Name, Suffix]) || Suffix <- ["", "_test", "_test_"]],
    IsWanted = fun(Function) -> lists:member(atom_to_list(Function), Names) end,
    case lists:append([module_tests(Module, IsWanted) || Module <- Modules]) of
        [] ->
            io:format(standard_error, "eunit: there is no test ~ts in ~w~n", [Name, Modules]),
            halt(2);
        Tests ->
            run(Tests)
    end;
main(Modules) ->
    run(tests(Modules)).

run(Tests) ->
    Result = eunit:test(Tests, [verbose, {report, {?MODULE, []}}]),
    halt(case Result of ok -> 0; _ -> 1 end).

%% @doc The generator that `rebar.config' names. The tests run in an empty directory, so that they
%% neither read nor leave the files of a node in the checkout.
-spec all_tests() -> tuple().
all_tests() ->
    Sources = filelib:wildcard("test/**/*_tests.erl", test_os:source_root()),
    Modules = [list_to_atom(filename:basename(Source, ".erl")) || Source <- Sources],
    {setup, fun set_up/0, fun file:set_cwd/1, tests(Modules)}.

%% Returns the previous working directory.
set_up() ->
    ok = test_vm:clear_environment(),
    {ok, Previous} = file:get_cwd(),
    Dir = filename:join(test_os:source_root(), "_build/test/logs/eunit"),
    _ = file:del_dir_r(Dir),
    ok = filelib:ensure_path(Dir),
    ok = file:set_cwd(Dir),
    Previous.

tests(Modules) ->
    [{atom_to_list(Module), module_tests(Module, fun(_) -> true end)} || Module <- Modules].

%% Each function has its own process, so that it inherits no messages, links or flags of another one.
module_tests(Module, IsWanted) ->
    [
        {spawn, add_timeouts(Test, ?TIMEOUT_S)}
     || {Name, 0} <- Module:module_info(exports),
        IsWanted(Name),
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
