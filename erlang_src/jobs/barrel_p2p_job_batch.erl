%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Chooses the next jobs of a pool, and records their start before they begin. Runs in
%%% {@link barrel_p2p_reminder_server}, which receives `{{barrel_p2p_job_batch, Queue}, Event}'.
%%%
%%% ```
%%%          jobs are due               written, and confirmed
%%%  idle -----------------> recording -----------------------> ready --> idle
%%%   |                       ^    |                              |    all have begun, jobs take long,
%%%   |                       |    |                              |    or the confirmation has expired
%%%   +------> waiting -------+    +--> resting --> idle          +--> alone --> idle
%%%   one must      the others      no quorum                          until it has ended
%%%   run alone     have ended
%%% '''
%%%
%%% Short jobs share a write and its confirmation. With a quorum, `ready' lasts one period of its timer,
%%% so a node that is cut off soon begins no more jobs. A timer is late after a pause or behind a long
%%% mailbox, so each job also needs a {@link barrel_p2p_job_confirmation} that holds by the clock.
%%%
%%% A job stays due in the index until it begins. So a cancellation, a move of its partition or the
%%% result of another node needs no event here: the job is then no longer found.
-module(barrel_p2p_job_batch).

%% API
-export([new/2, next/2, handle_event/2, end_job/3, reset/1, drop_partition/2]).
-export([scope/1, is_starting/1, ids/1, has_quorum/1]).

-export_type([batch/0, context/0, action/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type claim() :: barrel_p2p_job_starts:claim().
-type scope() :: barrel_p2p_job_deaths:scope().
-type confirmation() :: barrel_p2p_job_confirmation:confirmation().
-type action() :: {start, confirmation()} | {withhold, barrel_p2p_job_deaths:reason()}.
-type context() :: #{
    %% the free places of the pool, and those for jobs that have failed
    room := pos_integer(),
    retry_room := non_neg_integer(),
    %% the scopes in which a job can be recorded now; none while another pool needs the whole node
    scopes := [scope()],
    phase := barrel_p2p_job_starts:phase(),
    now := barrel_p2p_pause:clocks()
}.

-record(ready, {
    scope :: scope(),
    claims :: [claim()],
    timer :: reference(),
    confirmation :: confirmation(),
    reachable :: barrel_p2p_job_deaths:reachable()
}).

-record(batch, {
    queue :: barrel_p2p_reminder_store:queue(),
    quorum :: barrel_p2p_leader:quorum(),
    state = idle ::
        idle
        | {waiting | alone, scope()}
        | {recording, scope(), [claim()], reference()}
        | #ready{}
        | {resting, reference()},
    %% the short jobs that have ended since the last write began
    short = 0 :: non_neg_integer(),
    %% the jobs that must run alone, and have let others pass since the last such run
    yielded = no_run_yet :: #{id() => []} | no_run_yet,
    has_quorum = true :: boolean()
}).

-opaque batch() :: #batch{}.

%% Jobs that take less would spend much of their time waiting for the disk. So a write also covers
%% later jobs. Each ?READY_MS, only those stay that are expected to begin within ?PERIODS of them.
-define(SHORT_MS, 20).
-define(READY_MS, 100).
-define(PERIODS, 10).
-define(MAX_JOBS, 512).
-define(REST_MS, 250).
%% How long the start of a job that may end the VM waits for a second node.
-define(COPY_MS, 2000).

%%%===================================================================
%%% Changes
%%%===================================================================

%% @doc Returns the state of a new pool.
-spec new(barrel_p2p_reminder_store:queue(), barrel_p2p_leader:quorum()) -> batch().
new(Queue, Quorum) ->
    #batch{queue = Queue, quorum = Quorum}.

%% @doc Takes a job from the index, or prepares the next ones.
-spec next(context(), batch()) -> {id(), action(), batch()} | {none, batch()}.
next(#{now := Now} = Context, #batch{state = #ready{claims = [_ | _]} = Ready} = Batch) ->
    case barrel_p2p_job_confirmation:holds(Ready#ready.confirmation, Now) of
        true -> take_ready(Ready, Context, Batch);
        false -> next(Context, Batch#batch{state = idle})
    end;
next(_Context, #batch{state = {recording, _, _, _}} = Batch) ->
    {none, Batch};
next(_Context, #batch{state = {resting, _}} = Batch) ->
    {none, Batch};
next(#{scopes := Scopes} = Context, #batch{state = {alone, _}} = Batch) ->
    %% the job was cancelled just before its delivery if the pool is empty
    case lists:member(node, Scopes) of
        true -> next(Context, Batch#batch{state = idle});
        false -> {none, Batch}
    end;
next(#{scopes := []}, Batch) ->
    {none, Batch#batch{state = idle}};
next(Context, #batch{quorum = Quorum} = Batch) ->
    case barrel_p2p_job_quorum:is_reachable(Quorum) of
        true -> prepare(list_due(Context, Batch), Context, Batch#batch{state = idle});
        false -> {none, rest(Batch)}
    end.

take_ready(#ready{scope = Scope, claims = [Claim | Claims]} = Ready, Context, Batch) ->
    Rest = Batch#batch{state = Ready#ready{claims = Claims}},
    Start = {start, Ready#ready.confirmation},
    {Id, Attempt} = Claim,
    IsUnchanged = judge(Claim, Ready#ready.reachable) =:= Scope,
    case IsUnchanged andalso barrel_p2p_reminder_index:take_due(Id, Attempt) of
        true when Scope =:= shared -> {Id, Start, Rest};
        true -> {Id, Start, Batch#batch{state = {alone, Scope}}};
        false -> next(Context, Rest)
    end.

list_due(#{room := Room, retry_room := RetryRoom}, #batch{queue = Queue} = Batch) ->
    Max = min(Room + count_ahead(Batch), ?MAX_JOBS),
    Regular = barrel_p2p_reminder_index:list_due(Queue, regular, Max),
    Retries = barrel_p2p_reminder_index:list_due(Queue, retry, min(RetryRoom, Max)),
    [Claim || {_Time, Claim} <- lists:sublist(lists:keymerge(1, Regular, Retries), Max)].

count_ahead(#batch{short = Short}) ->
    4 * Short.

prepare([], _Context, Batch) ->
    {none, set_quorum(true, Batch#batch{short = 0})};
prepare([{Id, Attempt} = First | Others], Context, Batch) ->
    case judge(First, []) of
        shared ->
            Shared = lists:takewhile(fun(Claim) -> judge(Claim, []) =:= shared end, Others),
            {none, record(shared, barrel_p2p_job_starts:fit([First | Shared]), Context, Batch)};
        %% Deferred jobs can come due as fast as they are judged, so the server first reads its mailbox.
        elsewhere ->
            lists:foreach(fun(Claim) -> judge(Claim, []) end, Others),
            {none, Batch#batch{state = {resting, start_timer(0, Batch)}}};
        {withhold, _} = Action ->
            case barrel_p2p_reminder_index:take_due(Id, Attempt) of
                true -> {Id, Action, Batch};
                false -> {none, Batch}
            end;
        Scope ->
            {none, prepare_alone(Scope, First, Context, Batch)}
    end.

%% After two kills many jobs must run alone. The jobs that are due get a turn between them.
prepare_alone(_Scope, {Id, _}, _Context, #batch{yielded = #{} = Yielded} = Batch) when
    not is_map_key(Id, Yielded)
->
    ok = barrel_p2p_reminder_index:defer(Id, 1),
    Batch#batch{state = {resting, start_timer(0, Batch)}, yielded = Yielded#{Id => []}};
prepare_alone(Scope, Claim, #{scopes := Scopes} = Context, Batch) ->
    case lists:member(Scope, Scopes) of
        true ->
            ok = barrel_p2p_job_deaths:report_alone(Claim),
            record(Scope, [Claim], Context, Batch#batch{yielded = #{}});
        false ->
            Batch#batch{state = {waiting, Scope}}
    end.

%% Two nodes may see each other's start. Both drop theirs, and return at different times.
judge({Id, _} = Claim, Reachable) ->
    case barrel_p2p_job_deaths:judge(Claim, Reachable) of
        elsewhere ->
            ok = barrel_p2p_reminder_index:defer(Id, ?REST_MS + rand:uniform(2 * ?REST_MS)),
            elsewhere;
        Verdict ->
            Verdict
    end.

record(Scope, Claims, #{phase := Phase}, #batch{queue = Queue, quorum = Quorum} = Batch) ->
    Server = self(),
    Ref = make_ref(),
    Record = fun() ->
        Result =
            try
                ok = barrel_p2p_job_starts:record(Claims, Phase, write_options(Scope, Claims)),
                barrel_p2p_job_confirmation:request(Quorum)
            catch
                %% a process of the library restarts
                _:Reason -> {error, Reason}
            end,
        Server ! {{?MODULE, Queue}, {Ref, Result}}
    end,
    _ = barrel_p2p_spawn:unlinked(Record),
    Batch#batch{state = {recording, Scope, Claims, Ref}, short = 0}.

write_options(Scope, Claims) ->
    IsSuspect = Scope =:= node orelse lists:any(fun barrel_p2p_job_deaths:has_death/1, Claims),
    case IsSuspect andalso barrel_p2p_directory:members() =/= [] of
        true -> #{copies => 2, timeout => ?COPY_MS};
        false -> #{}
    end.

%% @doc Handles the end of a write, or a timer.
-spec handle_event({reference(), term()}, batch()) -> batch().
handle_event(
    {Ref, {ok, Confirmation, Reachable}}, #batch{state = {recording, Scope, Claims, Ref}} = Batch
) ->
    Ready = #ready{
        scope = Scope,
        claims = Claims,
        timer = start_timer(?READY_MS, Batch),
        confirmation = Confirmation,
        reachable = Reachable
    },
    set_quorum(true, Batch#batch{state = Ready});
handle_event({Ref, {error, _}}, #batch{state = {recording, _, _, Ref}} = Batch) ->
    rest(Batch);
handle_event({Ref, {timeout, Before}}, #batch{state = #ready{timer = Ref} = Ready} = Batch) ->
    end_period(Ready, Batch#batch.short - Before, Batch);
handle_event({Ref, {timeout, _}}, #batch{state = {resting, Ref}} = Batch) ->
    Batch#batch{state = idle};
handle_event(_Outdated, Batch) ->
    Batch.

end_period(#ready{scope = shared} = Ready, Ended, #batch{quorum = none} = Batch) when Ended > 0 ->
    Expected = lists:sublist(Ready#ready.claims, ?PERIODS * Ended),
    Batch#batch{state = Ready#ready{claims = Expected, timer = start_timer(?READY_MS, Batch)}};
end_period(_Ready, _Ended, Batch) ->
    Batch#batch{state = idle}.

rest(#batch{quorum = Quorum} = Batch) ->
    set_quorum(Quorum =:= none, Batch#batch{state = {resting, start_timer(?REST_MS, Batch)}}).

start_timer(Ms, #batch{queue = Queue, short = Short}) ->
    Ref = make_ref(),
    _ = erlang:send_after(Ms, self(), {{?MODULE, Queue}, {Ref, {timeout, Short}}}),
    Ref.

set_quorum(Same, #batch{has_quorum = Same} = Batch) ->
    Batch;
set_quorum(true, #batch{queue = Queue, quorum = Quorum} = Batch) ->
    ok = barrel_p2p_job_confirmation:report(restored, Queue, Quorum),
    Batch#batch{has_quorum = true};
set_quorum(false, #batch{queue = Queue, quorum = Quorum} = Batch) ->
    ok = barrel_p2p_job_confirmation:report(missing, Queue, Quorum),
    Batch#batch{has_quorum = false}.

%% @doc Handles the end of a job. A snooze clears its deaths, which other results end with the attempt.
-spec end_job(barrel_p2p_reminder_delivery:run(), barrel_p2p_job_attempt:result(), batch()) -> batch().
end_job(#{id := Id} = Job, {snooze, _}, Batch) ->
    _ = barrel_p2p_spawn:unlinked(barrel_p2p_job_deaths, forget, [Id]),
    free_place(Job, Batch);
end_job(Job, _Result, Batch) ->
    free_place(Job, Batch).

free_place(_Job, #batch{state = {alone, _}} = Batch) ->
    Batch#batch{state = idle};
free_place(#{started := Started}, #batch{short = Short} = Batch) ->
    case erlang:convert_time_unit(erlang:monotonic_time() - Started, native, millisecond) of
        Ms when Ms < ?SHORT_MS -> Batch#batch{short = Short + 1};
        _ -> Batch
    end.

%% @doc Drops the jobs that have not begun.
-spec reset(batch()) -> batch().
reset(#batch{state = {alone, _}} = Batch) -> Batch;
reset(Batch) -> Batch#batch{state = idle}.

%% @doc Drops those of one partition, whose next owner would otherwise wait for them.
-spec drop_partition(barrel_p2p_ring_rendezvous:partition(), batch()) -> batch().
drop_partition(Partition, #batch{state = {recording, Scope, Claims, Ref}} = Batch) ->
    Batch#batch{state = {recording, Scope, without_partition(Partition, Claims), Ref}};
drop_partition(Partition, #batch{state = #ready{claims = Claims} = Ready} = Batch) ->
    Batch#batch{state = Ready#ready{claims = without_partition(Partition, Claims)}};
drop_partition(_Partition, Batch) ->
    Batch.

without_partition(Partition, Claims) ->
    [Claim || {Id, _} = Claim <- Claims, barrel_p2p_reminder_store:partition(Id) =/= Partition].

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns where no further job may begin.
-spec scope(batch()) -> scope().
scope(#batch{state = idle}) -> shared;
scope(#batch{state = {resting, _}}) -> shared;
scope(#batch{state = {waiting, Scope}}) -> Scope;
scope(#batch{state = {alone, Scope}}) -> Scope;
scope(#batch{state = {recording, Scope, _, _}}) -> Scope;
scope(#batch{state = #ready{scope = Scope}}) -> Scope.

%% @doc Whether a job is about to begin.
-spec is_starting(batch()) -> boolean().
is_starting(#batch{state = {recording, _, _, _}}) -> true;
is_starting(#batch{state = #ready{claims = Claims}}) -> Claims =/= [];
is_starting(_Batch) -> false.

%% @doc Returns the jobs that are about to begin.
-spec ids(batch()) -> [id()].
ids(#batch{state = {recording, _, Claims, _}}) -> [Id || {Id, _} <- Claims];
ids(#batch{state = #ready{claims = Claims}}) -> [Id || {Id, _} <- Claims];
ids(_Batch) -> [].

%% @doc Returns `false' while jobs cannot begin for lack of a quorum.
-spec has_quorum(batch()) -> boolean().
has_quorum(#batch{has_quorum = HasQuorum}) ->
    HasQuorum.
