%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decides when a channel may sleep. Both ends must find that it may.
%%%
%%% Rust judges the link and its path (`link/hub/sleepers.rs'). For tests, the variable
%%% `BARREL_P2P_FORCE_SLEEP_MS' replaces `dist_sleep_ms', and lifts the conditions on the peer.
-module(barrel_p2p_dist_sleep_rule).

%% API
-export([check/3, retry_ms/1]).

%% The longest time between two checks. No event reports a changed setting or a link's other streams.
-define(MAX_WAIT_MS, 10000).

%% @doc Returns what a wake will need, or the milliseconds until the next check.
-spec check(node(), barrel_p2p_nif:stream(), SilentMs :: non_neg_integer()) ->
    {ok, barrel_p2p_dist_wake:sleeper()} | {wait, pos_integer()}.
check(Node, Stream, SilentMs) ->
    case rule() of
        {_Rule, infinity} ->
            {wait, ?MAX_WAIT_MS};
        {_Rule, SleepMs} when SilentMs < SleepMs ->
            {wait, min(SleepMs - SilentMs, ?MAX_WAIT_MS)};
        {Rule, _SleepMs} ->
            case prepare(Rule, Node, Stream) of
                {ok, Sleeper} -> {ok, Sleeper};
                none -> {wait, retry_ms(SilentMs)}
            end
    end.

%% @doc The milliseconds until the next check of a silent channel that could not sleep.
-spec retry_ms(SilentMs :: non_neg_integer()) -> pos_integer().
retry_ms(SilentMs) ->
    min(SilentMs div 4 + 1, ?MAX_WAIT_MS).

rule() ->
    case string:to_integer(os:getenv("BARREL_P2P_FORCE_SLEEP_MS", "")) of
        {Ms, ""} when is_integer(Ms), Ms > 0 -> {forced, Ms};
        _ -> {if_useful, barrel_p2p_config:get(dist_sleep_ms)}
    end.

prepare(Rule, Node, Stream) ->
    case Rule =:= forced orelse barrel_p2p_dist_watch:can_watch(Node) of
        true -> barrel_p2p_dist_wake:prepare(Node, Stream, Rule);
        false -> none
    end.
