%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The callers of a scene, and its waits. Runs on the measured nodes.
-module(barrel_p2p_bench_callers).

%% API
-export([run/3, repeat/2, await/1, describe/1, describe_bytes/1]).

%% No event reports a change in all of the compared libraries.
-define(POLL_MS, 5).
-define(WAIT_MS, 120000).

%% @doc Starts a process for each item, which applies `Fun' to it and to the numbers from 1 to `Times'.
-spec run([Item], Times :: pos_integer(), fun((Item, pos_integer()) -> term())) -> ok.
run(Items, Times, Fun) ->
    Callers = [fun() -> repeat(Times, fun(Number) -> Fun(Item, Number) end) end || Item <- Items],
    _ = barrel_p2p_test_cluster:in_parallel(Callers),
    ok.

%% @doc Applies `Fun' to the numbers from 1 to `Times'.
-spec repeat(Times :: non_neg_integer(), fun((pos_integer()) -> term())) -> ok.
repeat(Times, Fun) ->
    repeat(1, Times, Fun).

repeat(Number, Times, _Fun) when Number > Times ->
    ok;
repeat(Number, Times, Fun) ->
    _ = Fun(Number),
    repeat(Number + 1, Times, Fun).

%% @doc Waits until a condition holds, and fails after two minutes.
-spec await(fun(() -> boolean())) -> ok.
await(Condition) ->
    await(Condition, erlang:monotonic_time(millisecond) + ?WAIT_MS).

await(Condition, Deadline) ->
    case {Condition(), erlang:monotonic_time(millisecond) < Deadline} of
        {true, _} ->
            ok;
        {false, true} ->
            timer:sleep(?POLL_MS),
            await(Condition, Deadline);
        {false, false} ->
            error({timeout, node(), Condition})
    end.

%% @doc Returns a number of callers, for a title.
-spec describe(pos_integer()) -> string().
describe(1) -> "1 caller";
describe(Callers) -> integer_to_list(Callers) ++ " callers".

%% @doc Returns a size, for a title.
-spec describe_bytes(pos_integer()) -> string().
describe_bytes(Bytes) when Bytes rem 1024 =:= 0 -> integer_to_list(Bytes div 1024) ++ " KiB";
describe_bytes(Bytes) when Bytes rem 1000 =:= 0 -> integer_to_list(Bytes div 1000) ++ " kB";
describe_bytes(Bytes) -> integer_to_list(Bytes) ++ " B".
