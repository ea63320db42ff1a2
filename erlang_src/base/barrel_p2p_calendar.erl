%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Cron expressions in time zones, which the crate `barrel_cron' evaluates. Runs in the caller.
-module(barrel_p2p_calendar).

%% API
-export([cron_times/3]).

%% @doc Returns the last time up to `Now' and the first after it, in milliseconds since 1970.
-spec cron_times(Expression :: binary(), Zone :: binary(), Now :: integer()) ->
    {ok, {Last :: integer(), Next :: integer()}} | {error, Text :: binary()}.
cron_times(Expression, Zone, Now) ->
    barrel_p2p_nif:cron_times(Expression, Zone, Now).
