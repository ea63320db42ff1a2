%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Exponential backoff, in milliseconds. Runs in the caller.
-module(barrel_p2p_backoff).

%% API
-export([delay/2, exact_delay/2, double/2, poll/2, poll/3, poll/4]).

-export_type([limits/0]).

-type limits() :: {Min :: non_neg_integer(), Max :: non_neg_integer()}.
-type check(Result) :: {done | again, Result}.

%% For a check that asks no other node.
-define(POLL_PAUSES, {1, 50}).

%% @doc Returns the delay after a number of failures in a row, which is always within the limits.
%%
%% Jitter separates the retries of work that has failed at the same time. It adds up to a quarter.
%% A delay that has reached `Max' loses up to a fifth instead.
-spec delay(Failures :: pos_integer(), limits()) -> non_neg_integer().
delay(Failures, {Min, Max}) ->
    case exact_delay(Failures, {Min, Max}) of
        Ms when Ms < Max -> pick_between(Ms, min(Ms + Ms div 4, Max));
        _ -> pick_between(max(Min, Max - Max div 5), Max)
    end.

%% @doc Like {@link delay/2}, without jitter.
-spec exact_delay(Failures :: pos_integer(), limits()) -> non_neg_integer().
exact_delay(Failures, {Min, Max}) ->
    min(Min bsl min(Failures - 1, 32), Max).

%% @doc Returns the period that follows `Ms'. It keeps the jitter of the first period and adds none,
%% so that a pure state machine can use it.
-spec double(Ms :: non_neg_integer(), Max :: pos_integer() | infinity) -> pos_integer().
double(0, _Max) -> 1;
double(Ms, infinity) -> 2 * Ms;
double(Ms, Max) -> min(2 * Ms, Max).

%% @doc Repeats a check until it is `done', or until the deadline, and returns its last result. This
%% is for a condition whose change no event reports.
-spec poll(fun(() -> check(Result)), barrel_p2p_time:deadline()) -> Result.
poll(Check, Deadline) ->
    poll(fun(_Last) -> Check() end, none, Deadline).

%% @doc Like {@link poll/2}, for a check that takes its last result.
-spec poll(fun((First | Result) -> check(Result)), First, barrel_p2p_time:deadline()) -> Result.
poll(Check, First, Deadline) ->
    poll(Check, First, ?POLL_PAUSES, Deadline).

%% @doc Like {@link poll/3}, with the limits of the pause.
-spec poll(fun((First | Result) -> check(Result)), First, limits(), barrel_p2p_time:deadline()) -> Result.
poll(Check, Last, {Pause, Max}, Deadline) ->
    Outcome = Check(Last),
    case {Outcome, barrel_p2p_time:time_left(Deadline)} of
        {{again, Result}, Left} when Left =/= 0 ->
            timer:sleep(min(Pause, Left)),
            poll(Check, Result, {double(Pause, Max), Max}, Deadline);
        {{_, Result}, _} ->
            Result
    end.

%% The caller may be a process of the user, whose state of `rand' must not change.
pick_between(Low, High) ->
    {Number, _} = rand:uniform_s(High - Low + 1, rand:seed_s(exsss)),
    Low + Number - 1.
