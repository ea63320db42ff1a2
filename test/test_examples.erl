%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs the Erlang examples of a page of the manual.
-module(test_examples).

-export([run/1]).
%% supervisor
-export([init/1]).

%% @doc Evaluates each example in the caller, with a supervisor in the variable `MySupervisor'. An example that is a
%% module is loaded instead. Returns the number of examples.
-spec run(Page :: file:filename()) -> pos_integer().
run(Page) ->
    {ok, Text} = file:read_file(filename:join(barrel_p2p_boundary_tests:project_root(), Page)),
    {match, Examples} = re:run(Text, "```erlang\n(.*?)```", [global, dotall, {capture, [1], list}]),
    {ok, Supervisor} = supervisor:start_link(?MODULE, []),
    _ = [run_example(Example, Supervisor) || [Example] <- Examples],
    ok = gen_server:stop(Supervisor),
    length(Examples).

run_example("-module" ++ _ = Example, _Supervisor) ->
    {ok, Module, Beam} = compile:forms(parse_forms(Example), [report, warnings_as_errors]),
    {module, Module} = code:load_binary(Module, "example", Beam);
run_example(Example, Supervisor) ->
    {ok, Tokens, _} = erl_scan:string(Example),
    {ok, Expressions} = erl_parse:parse_exprs(Tokens),
    {value, _, _} = erl_eval:exprs(Expressions, [{'MySupervisor', Supervisor}]).

parse_forms(Text) ->
    case erl_scan:tokens([], Text, 1) of
        {done, {ok, Tokens, _}, Rest} ->
            {ok, Form} = erl_parse:parse_form(Tokens),
            [Form | parse_forms(Rest)];
        {more, _} ->
            []
    end.

init([]) ->
    {ok, {#{}, []}}.
