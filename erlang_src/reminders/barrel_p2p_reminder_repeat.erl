%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The next run of a recurring reminder. Times are milliseconds since 1970.
%%%
%%% {@link advance/3} blocks, so the server runs it in a process of its own. A `next' function runs in a further process,
%%% with limits on its time and memory.
-module(barrel_p2p_reminder_repeat).

%% API
-export([is_missed/3, advance/3]).
%% Internal, exported for tests
-export([next/4]).

-type id() :: barrel_p2p_reminder_store:id().
-type rule() :: {every, pos_integer()} | {next, {module(), atom(), [term()]}}.

%% An orderly move of a partition takes less, so it skips no run.
-define(GRACE_MS, 5000).
-define(NEXT_TIMEOUT_MS, 5000).
-define(NEXT_HEAP_WORDS, 16 bsl 20).
%% After this many missed runs the function is given the current time instead.
-define(MAX_STEPS, 10000).
%% A deploy may bring the function, so a failed one is called again.
-define(RETRY_MS, 10000).

%% @doc Whether a run is skipped, because it was due well before this node owned it, or before it was set.
-spec is_missed(id(), barrel_p2p_reminder_store:reminder(), OwnedSince :: integer()) -> boolean().
is_missed(_Id, #{attempts := _}, _OwnedSince) ->
    false;
is_missed({_, _, Fence}, #{repeat := {Rule, skip}, at := At}, OwnedSince) ->
    SetAt = min(barrel_p2p_fences:to_ms(Fence), barrel_p2p_clock:now(millisecond)),
    At + lists:min([?GRACE_MS | [Ms || {every, Ms} <- [Rule]]]) < max(OwnedSince, SetAt);
is_missed(_Id, _Reminder, _OwnedSince) ->
    false.

%% @doc Writes the run that follows the current one. `stop' means that there is none.
-spec advance(id(), barrel_p2p_reminder_store:reminder(), SentAt :: integer() | undefined) -> ok | stop | {error, term()}.
advance({Queue, _, Fence} = Id, #{at := At, run := Run, repeat := {Rule, Missed}}, SentAt) ->
    {Due, After} =
        case Run of
            {failed, Done, Earlier, _} -> {Done, Earlier};
            %% the times that have passed during the run are missed, and get one run
            _ when Missed =:= once, is_integer(SentAt) -> {At, SentAt};
            _ -> {At, barrel_p2p_clock:now(millisecond)}
        end,
    case next(Rule, Due, max(Due, After), ?NEXT_TIMEOUT_MS) of
        {ok, Next} ->
            write(Id, Next, barrel_p2p_reminder_store:new_fence(Queue, lists:max([Fence | [Run || is_integer(Run)]])));
        stop ->
            stop;
        {error, Reason} ->
            Redacted = barrel_p2p_redact:details(Reason),
            Text = unicode:characters_to_binary(io_lib:format("~0tP", [Redacted, 12], [{chars_limit, 200}])),
            ok = report_first_failure(Run, Id, Reason),
            RetryAt = barrel_p2p_clock:now(millisecond) + ?RETRY_MS,
            write(Id, RetryAt, {failed, Due, After, binary:part(Text, 0, min(byte_size(Text), 300))})
    end.

report_first_failure({failed, _, _, _}, _Id, _Reason) ->
    ok;
report_first_failure(_Run, {Queue, Key, _}, Reason) ->
    What = "the next function of a recurring reminder has failed, so it has no further run",
    barrel_p2p_log:report(error, What, #{
        queue => Queue,
        key => Key,
        reason => barrel_p2p_redact:to_text(Reason),
        remedy => <<
            "correct the function on the nodes of the queue's workers, or set the reminder again; "
            "it is called every 10 s"
        >>
    }).

write(Id, At, Run) ->
    case barrel_p2p_reminder_store:read(Id) =:= error orelse barrel_p2p_reminder_store:put_progress(Id, At, Run) of
        true -> ok;
        %% the write is made, and the map repeats it on its file
        {error, {disk, _}} -> ok;
        Result -> Result
    end.

%% @private Returns the first time after `After' in the series that contains `Due'.
-spec next(rule(), Due :: integer(), After :: integer(), timeout()) -> {ok, integer()} | stop | {error, term()}.
next({every, Ms}, Due, After, _Timeout) ->
    case Due + ((After - Due) div Ms + 1) * Ms of
        Next when Next < 1 bsl 63 -> {ok, Next};
        _ -> stop
    end;
next({next, Function}, Due, After, Timeout) ->
    Caller = self(),
    Limit = {max_heap_size, #{size => ?NEXT_HEAP_WORDS, kill => true, error_logger => false}},
    {Pid, Monitor} = barrel_p2p_spawn:with_options(
        fun() -> Caller ! {self(), call_next(Function, Due, After, ?MAX_STEPS)} end, [monitor, Limit]
    ),
    receive
        {Pid, Result} -> true = erlang:demonitor(Monitor, [flush]), Result;
        {'DOWN', Monitor, process, Pid, Reason} -> {error, {exit, Reason}}
    after Timeout ->
        true = exit(Pid, kill),
        true = erlang:demonitor(Monitor, [flush]),
        {error, {timeout, Timeout}}
    end.

call_next(Function, Due, After, 0) when Due < After ->
    call_next(Function, After, After, 0);
call_next({Module, Name, Arguments} = Function, Due, After, Steps) ->
    try apply(Module, Name, Arguments ++ [Due]) of
        stop -> stop;
        Next when not is_integer(Next); Next =< Due; Next >= 1 bsl 63 -> {error, {not_a_later_time, Next}};
        Next when Next > After -> {ok, Next};
        Next -> call_next(Function, Next, After, Steps - 1)
    catch
        error:undef:Stack -> {error, {undef, hd([{M, F, length(A)} || {M, F, A, _} <- Stack, is_list(A)] ++ [{Module, Name}])}};
        Class:Reason -> {error, {Class, Reason}}
    end.
