%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decides what follows an attempt: the end of its run, a delay, or that it is set aside.
%%% The functions that take writes run in {@link barrel_p2p_reminder_server}.
-module(barrel_p2p_reminder_attempts).

%% API
-export([apply_result/4, add/4, decide/3, count/1]).

-export_type([change/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type writes() :: barrel_p2p_reminder_writes:writes().
-type result() :: barrel_p2p_job_result:result().
%% `finish' removes the reminder, or moves a recurring one to its next time.
-type change() :: finish | {barrel_p2p_reminder_store:attempts(), LastError :: binary()}.

-define(MAX_DELAY_MS, 3600000).
%% With a key of 60 KiB, an entry of the map has room for this many characters of four bytes.
-define(MAX_REASON_CHARS, 200).

%% @doc Stores and reports the result of a job. The caller then gives back the run if it is still taken.
-spec apply_result(barrel_p2p_reminder_delivery:run(), result(), barrel_p2p_queue:options(), writes()) ->
    writes().
apply_result(#{id := Id, fence := Run, sent_at := SentAt} = Job, Result, Options, Writes) ->
    Pools = barrel_p2p_reminder_pools:module(),
    case read_open_run(Id) of
        {ok, #{run := Run} = Reminder} ->
            {Outcome, Change} = decide(Result, Reminder, Options),
            ok = Pools:report(Job, Result, Outcome),
            write(Change, Id, Reminder, SentAt, Writes);
        _ ->
            ok = Pools:report(Job, Result, obsolete),
            Writes
    end.

%% @doc Counts the crash of a subscribed worker against a delivered run.
-spec add(id(), Reason :: term(), Max :: pos_integer() | infinity, writes()) -> writes().
add(Id, Reason, Max, Writes) ->
    case {barrel_p2p_reminder_index:find_taken(Id), read_open_run(Id)} of
        {{ok, _Run, Before}, {ok, Reminder}} ->
            Text = format_reason(Reason),
            Backoff = {barrel_p2p_reminder_pause:duration_ms(), ?MAX_DELAY_MS},
            {Outcome, Change} = decide_failure(Text, Reminder, Max, Backoff),
            ok = report_crash(Outcome, Id, count(Before) + 1, Reason),
            write(Change, Id, Reminder, undefined, Writes);
        _ ->
            Writes
    end.

%% @doc Returns what a result means for the current run of a reminder.
-spec decide(result(), barrel_p2p_reminder_store:reminder(), barrel_p2p_queue:options()) ->
    {barrel_p2p_job_attempt:outcome(), change()}.
decide(ok, _Reminder, _Options) ->
    {done, finish};
decide({cancel, _Reason}, _Reminder, _Options) ->
    {cancelled, finish};
decide({snooze, Ms}, Reminder, _Options) ->
    Count = count(maps:get(attempts, Reminder, none)),
    {snoozed, {{Count, barrel_p2p_clock:now(millisecond) + Ms}, maps:get(last_error, Reminder, <<>>)}};
decide({failed, #{reason := Reason}}, Reminder, #{max_attempts := Max, backoff := Backoff}) ->
    decide_failure(shorten([Char || <<Char/utf8>> <= Reason]), Reminder, Max, Backoff).

decide_failure(Text, #{repeat := Repeat} = Reminder, Max, Backoff) ->
    case count(maps:get(attempts, Reminder, none)) + 1 of
        Count when Max =:= infinity; Count < Max ->
            RetryAt = barrel_p2p_clock:now(millisecond) + barrel_p2p_backoff:delay(Count, Backoff),
            {retrying, {{Count, RetryAt}, Text}};
        Count when Repeat =:= none ->
            {set_aside, {{Count, set_aside}, Text}};
        _ ->
            {skipped, finish}
    end.

%% @doc Returns the number of failed attempts.
-spec count(barrel_p2p_reminder_store:attempts() | none) -> non_neg_integer().
count(none) -> 0;
count({Count, _}) -> Count.

%% The attempts are those of the index, so they hold on this node also if the map has refused them.
read_open_run({Queue, Key, Fence} = Id) ->
    Indexed = lists:keyfind(Fence, 1, barrel_p2p_reminder_index:find(Queue, Key)),
    case {Indexed, barrel_p2p_reminder_store:read(Id)} of
        {{_, Run, State}, {ok, #{run := Run} = Reminder}} when State =/= done ->
            {ok, with_attempts(barrel_p2p_reminder_index:attempts(Id), Reminder)};
        _ ->
            error
    end.

with_attempts(none, Reminder) -> maps:remove(attempts, Reminder);
with_attempts(Attempts, Reminder) -> Reminder#{attempts => Attempts}.

write(finish, Id, Reminder, SentAt, Writes) ->
    barrel_p2p_reminder_writes:finish(Id, Reminder, SentAt, Writes);
write({Attempts, Text}, Id, #{run := Run}, _SentAt, Writes) ->
    ok = barrel_p2p_reminder_index:set_attempts(Id, Attempts),
    barrel_p2p_reminder_writes:put_attempts(Id, Run, Attempts, Text, Writes).

format_reason(Reason) ->
    Redacted = barrel_p2p_redact:details(Reason),
    shorten(lists:flatten(io_lib:format("~0tP", [Redacted, 12], [{chars_limit, ?MAX_REASON_CHARS}]))).

shorten(Chars) ->
    <<<<Char/utf8>> || Char <- lists:sublist(Chars, ?MAX_REASON_CHARS)>>.

report_crash(Outcome, {Queue, Key, _}, Count, Reason) ->
    Fields = #{
        queue => Queue,
        key => Key,
        attempts => Count,
        reason => barrel_p2p_redact:to_text(Reason),
        remedy => <<"correct the worker and call barrel_p2p_reminder:retry/2, or cancel the reminder">>
    },
    case Outcome of
        retrying ->
            barrel_p2p_log:report(warning, "a run has crashed its worker, and is repeated later", Fields);
        set_aside ->
            barrel_p2p_log:report(error, "a run has crashed its worker, and is set aside", Fields);
        skipped ->
            What = "a run has crashed its worker in its last attempt, and its schedule continues",
            barrel_p2p_log:report(error, What, Fields#{remedy := <<"correct the worker">>})
    end.
