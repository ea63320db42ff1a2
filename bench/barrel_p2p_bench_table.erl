%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Prints the figures of a benchmark as a table for docs/performance.md.
-module(barrel_p2p_bench_table).

-export([print/2]).

-type cell() :: string() | number().

%% @doc Prints a Markdown table. Numbers get separators, and small floats more decimals than large ones.
-spec print(Headings :: [cell()], Rows :: [[cell()]]) -> ok.
print(Headings, Rows) ->
    io:nl(),
    print_row(Headings),
    io:format("|---|~s~n", [lists:duplicate(length(Headings) - 1, "--:|")]),
    lists:foreach(fun print_row/1, Rows).

print_row(Cells) ->
    io:format("| ~ts |~n", [lists:join(" | ", [format(Cell) || Cell <- Cells])]).

format(Text) when is_list(Text) -> Text;
format(N) when is_integer(N), N >= 1000 -> io_lib:format("~s,~3..0b", [format(N div 1000), N rem 1000]);
format(N) when is_integer(N) -> integer_to_list(N);
format(X) when X == 0 -> "0";
format(X) when X >= 100 -> format(round(X));
format(X) when X >= 10 -> float_to_list(X, [{decimals, 1}]);
format(X) when X >= 0.1 -> float_to_list(X, [{decimals, 2}]);
format(X) -> float_to_list(X, [{decimals, 4}]).
