%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Prints the results of EUnit and Common Test to standard error, in the form that `tools/test_all.sh' reads.
-module(test_report).

%% API
-export([print_reason/4, print_summary/3]).

%% Limits the text of one failure.
-define(MAX_CHARS, 4000).

-spec print_reason(module(), Test :: atom() | unicode:chardata(), Outcome :: string(), Reason :: term()) -> ok.
print_reason(Module, Test, Outcome, Reason) ->
    print("%%% ~s ==> ~ts: ~s~n%%% ~s ==> ~tp~n", [Module, Test, Outcome, Module, Reason]).

-spec print_summary(Passed :: non_neg_integer(), Failed :: non_neg_integer(), Skipped :: non_neg_integer()) -> ok.
print_summary(Passed, Failed, Skipped) ->
    print("Failed ~b tests. Skipped ~b tests. Passed ~b tests.", [Failed, Skipped, Passed]).

print(Format, Arguments) ->
    io:put_chars(standard_error, [io_lib:format(Format, Arguments, [{chars_limit, ?MAX_CHARS}]), $\n]).
