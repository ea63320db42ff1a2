%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Exponential backoff, in milliseconds. Runs in the caller.
-module(barrel_p2p_backoff).

%% API
-export([delay/2, double/2]).

-export_type([limits/0]).

-type limits() :: {Min :: non_neg_integer(), Max :: non_neg_integer()}.

%% @doc Returns the delay after a number of failures in a row, which is always within the limits.
%%
%% Jitter separates the retries of work that has failed at the same time. It adds up to a quarter.
%% A delay that has reached `Max' loses up to a fifth instead.
-spec delay(Failures :: pos_integer(), limits()) -> non_neg_integer().
delay(Failures, {Min, Max}) ->
    case Min bsl min(Failures - 1, 32) of
        Ms when Ms < Max -> pick_between(Ms, min(Ms + Ms div 4, Max));
        _ -> pick_between(max(Min, Max - Max div 5), Max)
    end.

%% @doc Returns the period that follows `Ms'. It keeps the jitter of the first period and adds none,
%% so that a pure state machine can use it.
-spec double(Ms :: non_neg_integer(), Max :: pos_integer() | infinity) -> pos_integer().
double(0, _Max) -> 1;
double(Ms, infinity) -> 2 * Ms;
double(Ms, Max) -> min(2 * Ms, Max).

%% The caller may be a process of the user, whose state of `rand' must not change.
pick_between(Low, High) ->
    {Number, _} = rand:uniform_s(High - Low + 1, rand:seed_s(exsss)),
    Low + Number - 1.
