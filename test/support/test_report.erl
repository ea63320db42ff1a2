%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Prints the results of EUnit and Common Test to standard error, in the form that `tools/test_all.sh' reads.
-module(test_report).

%% API
-export([print_reason/4, print_summary/3, format_brief/3]).

%% Limits the text of one failure.
-define(MAX_CHARS, 4000).
-define(BRIEF_CHARS, 400).

-spec print_reason(module(), Test :: atom() | unicode:chardata(), Outcome :: string(), Reason :: term()) -> ok.
print_reason(Module, Test, Outcome, Reason) ->
    print("%%% ~s ==> ~ts: ~s~n%%% ~s ==> ~tp~n", [Module, Test, Outcome, Module, Reason]),
    case Outcome of
        "FAILED" -> print("%%% in brief: ~ts", [format_brief(Module, Test, Reason)]);
        _ -> ok
    end.

%% @doc Describes a failure in one line: the test, its lines in the stack, and the bare reason.
-spec format_brief(module(), Test :: atom() | unicode:chardata(), Reason :: term()) -> string().
format_brief(Module, Test, Reason) ->
    {Bare, Stack} = split_stack(Reason),
    Lines = [
        [":", integer_to_list(Line)]
     || {Caller, _, _, Location} <- Stack, Caller =:= Module, {line, Line} <- Location
    ],
    Text = io_lib:format("~0tp", [shorten_assertion(Bare)], [{chars_limit, ?BRIEF_CHARS}]),
    lists:flatten(io_lib:format("~s~s ~ts ~ts", [Module, Lines, Test, Text])).

split_stack({error, {_Class, Reason, Stack}}) when is_list(Stack) -> {Reason, Stack};
split_stack({Reason, [{_, _, _, Location} | _] = Stack}) when is_list(Location) -> {Reason, Stack};
split_stack(Reason) -> {Reason, []}.

shorten_assertion({Assertion, [{module, _} | Details]}) ->
    {Assertion, lists:keydelete(expression, 1, Details)};
shorten_assertion(Reason) ->
    Reason.

-spec print_summary(Passed :: non_neg_integer(), Failed :: non_neg_integer(), Skipped :: non_neg_integer()) -> ok.
print_summary(Passed, Failed, Skipped) ->
    print("Failed ~b tests. Skipped ~b tests. Passed ~b tests.", [Failed, Skipped, Passed]).

print(Format, Arguments) ->
    io:put_chars(standard_error, [io_lib:format(Format, Arguments, [{chars_limit, ?MAX_CHARS}]), $\n]).
