%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Timers for the routine checks of an idle node. The functions run in the caller.
%%%
%%% A scheduler spins after each wake-up, which costs far more than a check. So these timers expire
%%% together, at full seconds of the monotonic clock. A timer may be up to a second early, and is never
%%% later than an ordinary one. Do not use them for timeouts.
-module(barrel_p2p_routine).

%% API
-export([send_within/2, start_timer/2]).
%% Internal, exported for tests
-export([due_at/2]).

-define(STEP_MS, 1000).

%% @doc Like `erlang:send_after/3' to the calling process.
-spec send_within(Ms :: non_neg_integer(), Message :: term()) -> reference().
send_within(Ms, Message) ->
    erlang:send_after(due_at(barrel_p2p_time:now_ms(), Ms), self(), Message, [{abs, true}]).

%% @doc Like `erlang:start_timer/3' to the calling process.
-spec start_timer(Ms :: non_neg_integer(), Message :: term()) -> reference().
start_timer(Ms, Message) ->
    erlang:start_timer(due_at(barrel_p2p_time:now_ms(), Ms), self(), Message, [{abs, true}]).

%% @private A delay of less than a second stays as it is. Monotonic time can be negative.
-spec due_at(Now :: integer(), Ms :: non_neg_integer()) -> integer().
due_at(Now, Ms) when Ms < ?STEP_MS -> Now + Ms;
due_at(Now, Ms) -> floor((Now + Ms) / ?STEP_MS) * ?STEP_MS.
