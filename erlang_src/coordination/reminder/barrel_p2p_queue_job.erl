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
-module(barrel_p2p_queue_job).

%% API
-export([start_link/3, to_result/1, report/3]).
%% Internal
-export([guard/4, run/3]).

-export_type([result/0, outcome/0]).

-type job() :: barrel_p2p_reminder_pools:job().
-type failure() :: #{reason := binary(), remedy := binary(), stacktrace => binary()}.
-type result() :: ok | {failed, failure()}.
%% `obsolete': the job has failed, and was cancelled or replaced while it ran.
-type outcome() :: done | retrying | set_aside | obsolete.

%% Terms of any size become text of about this length, before they reach a process of the library.
-define(MAX_CHARS, 1500).

%%%===================================================================
%%% Processes
%%%===================================================================

%% @doc Starts an attempt, and returns its guard.
-spec start_link(job(), Payload :: term(), barrel_p2p_queue:options()) -> pid().
start_link(#{id := {_, Key, _}} = Job, Payload, #{run := Run, timeout := Timeout}) ->
    Arguments = [Key, Payload, maps:with([fence, attempt], Job)],
    proc_lib:spawn_link(?MODULE, guard, [self(), Run, Arguments, Timeout]).

%% @doc Returns the result for the exit reason of a guard.
-spec to_result(Reason :: term()) -> result().
to_result({shutdown, {?MODULE, Result}}) -> Result;
to_result(Reason) -> {failed, describe({exit, Reason})}.

%% @private
-spec guard(Worker :: pid(), {module(), atom()}, [term()], Timeout :: pos_integer()) -> no_return().
guard(Worker, Run, Arguments, Timeout) ->
    _ = process_flag(trap_exit, true),
    Pid = proc_lib:spawn_link(?MODULE, run, [self(), Run, Arguments]),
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
        after 0 -> {failed, describe(Cause)}
        end,
    exit({shutdown, {?MODULE, Result}}).

kill(Pid, Monitor, Cause) ->
    true = exit(Pid, kill),
    receive
        {'DOWN', Monitor, process, Pid, _} -> Cause
    end.

%% @private
-spec run(Guard :: pid(), {module(), atom()}, [term()]) -> ok.
run(Guard, {Module, Function}, Arguments) ->
    try apply(Module, Function, Arguments) of
        ok -> send_result(Guard, ok);
        {error, _} = Error -> fail(Guard, describe(Error));
        Other -> fail(Guard, describe({bad_result, Other}))
    catch
        Class:Reason:Stacktrace ->
            Failure = describe({Class, Reason}),
            Frames = lists:takewhile(fun(Frame) -> element(1, Frame) =/= ?MODULE end, Stacktrace),
            fail(Guard, Failure#{stacktrace => format(Frames)})
    end.

%% The exit reason ends the linked processes, without a second log entry.
-spec fail(Guard :: pid(), failure()) -> no_return().
fail(Guard, Failure) ->
    ok = send_result(Guard, {failed, Failure}),
    exit(shutdown).

send_result(Guard, Result) ->
    Guard ! {?MODULE, self(), Result},
    ok.

describe({Kind, _} = Reason) ->
    #{reason => format(Reason), remedy => remedy(Kind)}.

remedy(bad_result) -> <<"return ok from the function when the job is done, or {error, Reason}">>;
remedy(timeout) -> <<"shorten the job, or raise the option timeout of its worker">>;
remedy(_) -> <<"remove the cause, or cancel the job">>.

format(Term) ->
    Chars = lists:flatten(io_lib:format("~0tp", [Term], [{chars_limit, ?MAX_CHARS}])),
    <<<<Char/utf8>> || Char <- lists:sublist(Chars, 2 * ?MAX_CHARS)>>.

%%%===================================================================
%%% Reports
%%%===================================================================

%% @doc Emits the end of an attempt, and logs a failure. Runs in {@link barrel_p2p_reminder_server}.
-spec report(job(), result(), outcome()) -> ok.
report(#{id := {Queue, Key, _}, fence := Fence, attempt := Attempt, started := Started}, Result, Outcome) ->
    Measurements = #{duration => erlang:monotonic_time() - Started},
    Fields = #{queue => Queue, key => Key, attempt => Attempt},
    case Result of
        ok ->
            barrel_p2p_telemetry:emit([job, done], Measurements, Fields#{fence => Fence});
        {failed, #{reason := Reason} = Failure} ->
            Metadata = Fields#{fence => Fence, reason => Reason, set_aside => Outcome =:= set_aside},
            ok = barrel_p2p_telemetry:emit([job, failed], Measurements, Metadata),
            log_failure(Outcome, maps:merge(Fields, Failure))
    end.

log_failure(retrying, Fields) ->
    barrel_p2p_log:report(warning, "a job has failed, and is repeated later", Fields);
log_failure(set_aside, #{remedy := Remedy} = Fields) ->
    Extended = <<Remedy/binary, "; barrel_p2p_reminder:retry/2 runs it again">>,
    barrel_p2p_log:report(error, "a job has failed, and is set aside", Fields#{remedy := Extended});
log_failure(obsolete, Fields) ->
    barrel_p2p_log:report(warning, "a job has failed", Fields).
