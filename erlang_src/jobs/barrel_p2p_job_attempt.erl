%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc One attempt of a job: its processes, and the report of its result.
%%%
%%% ```
%%% worker --link-- guard --link-- the process that calls the user's function
%%% '''
%%%
%%% The user's function may trap exits, so a link alone would not end it. The guard kills it at the
%%% timeout or when the worker exits, and then exits with the result.
-module(barrel_p2p_job_attempt).

%% API
-export([start_link/4, to_result/1, report/3]).
%% Internal
-export([guard/3, run/2]).

-export_type([result/0, outcome/0]).

-type job() :: barrel_p2p_job_pools:job().
-type id() :: barrel_p2p_reminder_store:id().
-type confirmation() :: barrel_p2p_job_confirmation:confirmation().
%% `not_begun': the confirmation had expired, or the job was removed. It has used no attempt.
-type result() :: barrel_p2p_job_result:result() | not_begun.
%% `skipped': a run of a recurring job has failed its last attempt. `obsolete': the job was cancelled
%% or replaced while it ran.
-type outcome() :: done | cancelled | snoozed | retrying | set_aside | skipped | obsolete.

-record(call, {
    id :: id(),
    function :: {module(), atom()},
    arguments :: [term()],
    confirmation :: confirmation()
}).

%% Of a reason or a stack trace in the log.
-define(MAX_CHARS, 1500).

%%%===================================================================
%%% Processes
%%%===================================================================

%% @doc Starts an attempt, and returns its guard.
-spec start_link(job(), Payload :: term(), confirmation(), barrel_p2p_queue:options()) -> pid().
start_link(#{id := {_, Key, _} = Id} = Job, Payload, Confirmation, #{run := Run, timeout := Timeout}) ->
    ScheduledAt = barrel_p2p_cron_owner:scheduled_at(Id, map_get(scheduled_at, Job)),
    Arguments = [Key, Payload, maps:put(scheduled_at, ScheduledAt, maps:with([fence, attempt], Job))],
    Call = #call{id = Id, function = Run, arguments = Arguments, confirmation = Confirmation},
    proc_lib:spawn_link(?MODULE, guard, [self(), Call, Timeout]).

%% @doc Returns the result for the exit reason of a guard.
-spec to_result(Reason :: term()) -> result().
to_result({shutdown, {?MODULE, Result}}) -> Result;
to_result(Reason) -> barrel_p2p_job_result:from_exit(Reason).

%% @private
-spec guard(Worker :: pid(), #call{}, Timeout :: pos_integer()) -> no_return().
guard(Worker, Call, Timeout) ->
    _ = process_flag(trap_exit, true),
    Pid = proc_lib:spawn_link(?MODULE, run, [self(), Call]),
    Monitor = erlang:monitor(process, Pid),
    Cause =
        receive
            {'DOWN', Monitor, process, Pid, Reason} -> {exit, Reason};
            {'EXIT', Worker, Reason} -> kill(Pid, Monitor, {exit, Reason})
        after Timeout -> kill(Pid, Monitor, {timeout, Timeout})
        end,
    Result =
        receive
            {?MODULE, Pid, Returned} -> Returned
        after 0 -> describe(Cause)
        end,
    exit({shutdown, {?MODULE, Result}}).

describe({exit, Reason}) -> barrel_p2p_job_result:from_exit(Reason);
describe({timeout, Ms}) -> barrel_p2p_job_result:from_timeout(Ms).

kill(Pid, Monitor, Cause) ->
    true = exit(Pid, kill),
    receive
        {'DOWN', Monitor, process, Pid, _} -> Cause
    end.

%% @private
-spec run(Guard :: pid(), #call{}) -> ok.
run(Guard, #call{id = {Queue, Key, Fence}} = Call) ->
    ok = barrel_p2p_cron_owner:note_run(Queue, Key, Fence),
    Result = call_if_current(Call),
    Guard ! {?MODULE, self(), Result},
    case Result of
        ok -> ok;
        %% This reason ends the linked processes, without a second log entry.
        _ -> exit(shutdown)
    end.

%% Since the pool has checked the job, it may have waited for the worker or for the disk. A
%% cancellation may have returned meanwhile.
call_if_current(#call{id = Id, function = Function, arguments = Arguments, confirmation = Confirmation}) ->
    {Queue, _, _} = Id,
    IsStored = barrel_p2p_reminder_store:read(Id) =/= error,
    case IsStored andalso barrel_p2p_job_confirmation:holds(Confirmation, barrel_p2p_pause:read_clocks()) of
        true -> barrel_p2p_job_result:call(Queue, Function, Arguments);
        false -> not_begun
    end.

%%%===================================================================
%%% Reports
%%%===================================================================

%% @doc Emits the end of an attempt, and logs a failure.
-spec report(job(), barrel_p2p_job_result:result(), outcome()) -> ok.
report(Job, ok, _Outcome) ->
    emit(done, Job, #{}, #{});
report(Job, {snooze, Ms}, Outcome) ->
    ok = maybe_report_replaced(Job, snoozed, Outcome),
    emit(snoozed, Job, #{delay => Ms}, #{});
report(Job, {cancel, #{reason := Reason, summary := Summary}}, _Outcome) ->
    Shown = barrel_p2p_redact:choose(to_text(Summary), Reason),
    ok = emit(cancelled, Job, #{reason => Shown}, #{reason => Reason}),
    barrel_p2p_log:report(notice, "a job has cancelled itself", add_job(Job, #{reason => Shown}));
report(Job, {failed, #{reason := Reason, exception := Exception} = Failure}, Outcome) ->
    ok = maybe_report_replaced(Job, failed, Outcome),
    #{reason := Text, exception := Shown} = Chosen = barrel_p2p_redact:choose(redact(Failure), Failure),
    Metadata = Shown#{reason => Text, set_aside => Outcome =:= set_aside, outcome => Outcome},
    ok = emit(failed, Job, Metadata, Exception#{reason => Reason}),
    {Level, What} = describe_outcome(Outcome),
    Fields = add_job(Job, extend_remedy(Outcome, maps:with([reason, stacktrace, remedy], Chosen))),
    barrel_p2p_log:report(Level, What, Fields, #{crash_reason => to_crash_reason(Shown)}).

redact(#{summary := Summary, exception := #{kind := Kind, stacktrace := Frames}, remedy := Remedy}) ->
    Calls = barrel_p2p_redact:term(Frames),
    Exception = #{kind => Kind, error => Summary, stacktrace => Calls},
    Failure = #{reason => to_text({Kind, Summary}), remedy => Remedy, exception => Exception},
    case Calls of
        [] -> Failure;
        _ -> Failure#{stacktrace => to_text(Calls)}
    end.

to_text(Redacted) ->
    unicode:characters_to_binary(barrel_p2p_text:term(Redacted, ?MAX_CHARS)).

%% The report writes to the map, for which the caller must not wait.
maybe_report_replaced(#{id := Id}, Cause, obsolete) ->
    _ = barrel_p2p_spawn:unlinked(fun() -> barrel_p2p_cron_owner:note_obsolete(Id, Cause) end),
    ok;
maybe_report_replaced(_Job, _Cause, _Outcome) ->
    ok.

emit(Event, #{id := {Queue, Key, _}, fence := Fence, attempt := Attempt, started := Started}, Shown, Details) ->
    Metadata = Shown#{queue => Queue, key => Key, attempt => Attempt, fence => Fence},
    barrel_p2p_telemetry:emit([job, Event], #{duration => erlang:monotonic_time() - Started}, Metadata, Details).

add_job(#{id := {Queue, Key, _}, attempt := Attempt}, Fields) ->
    Fields#{queue => Queue, key => Key, attempt => Attempt}.

describe_outcome(retrying) -> {warning, "a job has failed, and is repeated later"};
describe_outcome(set_aside) -> {error, "a job has failed, and is set aside"};
describe_outcome(skipped) -> {error, "a job has failed its last attempt, and its schedule continues"};
describe_outcome(obsolete) -> {warning, "a job has failed"}.

extend_remedy(set_aside, #{remedy := Remedy} = Texts) ->
    Texts#{remedy := <<Remedy/binary, "; barrel_p2p jobs retry runs it again">>};
extend_remedy(_Outcome, Texts) ->
    Texts.

%% The form that Elixir's Logger defines.
to_crash_reason(#{kind := throw, error := Value, stacktrace := Frames}) -> {{nocatch, Value}, Frames};
to_crash_reason(#{error := Error, stacktrace := Frames}) -> {Error, Frames}.
