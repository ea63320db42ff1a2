%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The time of this node. Read it for every time that is stored, sent to another node or
%%% compared with such a time. The functions run in the caller.
-module(barrel_p2p_clock).

%% API
-export([now/1]).

%% @doc Returns the time since 1970.
-spec now(second | millisecond | microsecond) -> non_neg_integer().
now(Unit) ->
    os:system_time(Unit).
