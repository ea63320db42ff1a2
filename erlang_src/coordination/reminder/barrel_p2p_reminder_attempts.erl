%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Counts a crash against the run that has caused it, and delays that run or sets it aside.
%%% Runs in {@link barrel_p2p_reminder_server}.
-module(barrel_p2p_reminder_attempts).

%% API
-export([add/4]).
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
            Attempts = plan_next(count(Before) + 1, Max),
            Text = format_reason(Reason),
            ok = barrel_p2p_reminder_index:set_attempts(Id, Attempts),
            ok = report(Id, Attempts, Text),
            barrel_p2p_reminder_writes:put_attempts(Id, Run, Attempts, Text, Writes);
        error ->
            Writes
    end.

count(none) -> 0;
count({Count, _}) -> Count.

plan_next(Count, Max) when is_integer(Max), Count >= Max -> {Count, set_aside};
plan_next(Count, _Max) -> {Count, os:system_time(millisecond) + delay_ms(Count)}.

%% @private Returns the delay after an attempt.
-spec delay_ms(Count :: pos_integer()) -> pos_integer().
delay_ms(Count) ->
    min(barrel_p2p_reminder_pause:duration_ms() bsl min(Count - 1, 16), ?MAX_DELAY_MS).

format_reason(Reason) ->
    Chars = lists:flatten(io_lib:format("~0tP", [Reason, 12], [{chars_limit, ?MAX_REASON_CHARS}])),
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
