%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Counts a crash or a failed job against its run, and delays that run or sets it aside.
%%% Runs in {@link barrel_p2p_reminder_server}.
-module(barrel_p2p_reminder_attempts).

%% API
-export([add/4, add_failure/4, count/1]).
%% Internal, exported for tests
-export([delay_ms/1]).

-type id() :: barrel_p2p_reminder_store:id().
-type writes() :: barrel_p2p_reminder_writes:writes().

-define(MAX_DELAY_MS, 3600000).
%% With a key of 60 KiB, an entry of the map has room for this many characters of four bytes.
-define(MAX_REASON_CHARS, 200).

%% @doc Adds an attempt to a delivered run. The index has it at once, so it holds on this node also
%% if the map refuses the write.
-spec add(id(), Reason :: term(), Max :: pos_integer() | infinity, writes()) -> writes().
add(Id, Reason, Max, Writes) ->
    case barrel_p2p_reminder_index:find_taken(Id) of
        {ok, Run, Before} ->
            Attempts = plan_next(count(Before) + 1, Max, fun delay_ms/1),
            Text = format_reason(Reason),
            ok = barrel_p2p_reminder_index:set_attempts(Id, Attempts),
            ok = report(Id, Attempts, Text),
            barrel_p2p_reminder_writes:put_attempts(Id, Run, Attempts, Text, Writes);
        error ->
            Writes
    end.

%% @doc Like {@link add/4}, for a job of {@link barrel_p2p_queue}. The caller reports the outcome.
-spec add_failure(barrel_p2p_reminder_pools:job(), Reason :: binary(), barrel_p2p_queue:options(), writes()) ->
    {barrel_p2p_queue_job:outcome(), writes()}.
add_failure(#{id := Id, fence := Run}, Reason, #{max_attempts := Max, backoff := Backoff}, Writes) ->
    case barrel_p2p_reminder_index:find_taken(Id) of
        {ok, Run, Before} ->
            Attempts = plan_next(count(Before) + 1, Max, fun(Count) -> delay_ms(Count, Backoff) end),
            Text = shorten([Char || <<Char/utf8>> <= Reason]),
            ok = barrel_p2p_reminder_index:set_attempts(Id, Attempts),
            {to_outcome(Attempts), barrel_p2p_reminder_writes:put_attempts(Id, Run, Attempts, Text, Writes)};
        _ ->
            {obsolete, Writes}
    end.

to_outcome({_, set_aside}) -> set_aside;
to_outcome({_, _RetryAt}) -> retrying.

%% @doc Returns the number of failed attempts.
-spec count(barrel_p2p_reminder_store:attempts() | none) -> non_neg_integer().
count(none) -> 0;
count({Count, _}) -> Count.

plan_next(Count, Max, _Delay) when is_integer(Max), Count >= Max -> {Count, set_aside};
plan_next(Count, _Max, Delay) -> {Count, os:system_time(millisecond) + Delay(Count)}.

%% @private Returns the delay after an attempt.
-spec delay_ms(Count :: pos_integer()) -> pos_integer().
delay_ms(Count) ->
    delay_ms(Count, {barrel_p2p_reminder_pause:duration_ms(), ?MAX_DELAY_MS}).

delay_ms(Count, {MinMs, MaxMs}) ->
    min(MinMs bsl min(Count - 1, 32), MaxMs).

format_reason(Reason) ->
    shorten(lists:flatten(io_lib:format("~0tP", [Reason, 12], [{chars_limit, ?MAX_REASON_CHARS}]))).

shorten(Chars) ->
    <<<<Char/utf8>> || Char <- lists:sublist(Chars, ?MAX_REASON_CHARS)>>.

report({Queue, Key, _}, {Count, Next}, Text) ->
    Fields = #{
        queue => Queue,
        key => Key,
        attempts => Count,
        reason => Text,
        remedy => <<"correct the worker and call barrel_p2p_reminder:retry/2, or cancel the reminder">>
    },
    case Next of
        set_aside ->
            barrel_p2p_log:report(error, "a run has crashed its worker, and is set aside", Fields);
        _ ->
            barrel_p2p_log:report(warning, "a run has crashed its worker, and is repeated later", Fields)
    end.
