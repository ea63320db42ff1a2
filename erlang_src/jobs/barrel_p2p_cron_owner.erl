%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Turns the times that workers offer for a cron key into jobs. The API runs in the caller,
%%% and the rest in a temporary process on the owner of the key.
%%%
%%% The job is written before its time, so a kill between the two loses no run. The fence of the job
%%% follows from the time, so a second creation of it is the same entry of the map. A job that begins
%%% before its time is stored writes that itself, or the next offer would create it again after its run.
-module(barrel_p2p_cron_owner).

%% API
-export([offer/3, note_run/3, scheduled_at/2, note_obsolete/2]).
%% Internal: other nodes call this
-export([accept/4]).

-export_type([offer/0]).

-type queue() :: barrel_p2p_reminder:queue().
%% `due' and `next' are the times around the worker's clock. It has watched the entry from `since' on.
-type offer() :: #{
    due := integer(),
    next := integer(),
    since := integer(),
    schedule := {Expression :: binary(), Zone :: binary()},
    payload := term(),
    quorum := barrel_p2p_leader:quorum()
}.

%% What the map has for a key at the time `now'.
-record(stored, {
    queue :: queue(),
    key :: term(),
    now :: integer(),
    times :: barrel_p2p_cron_times:times(),
    fences :: [barrel_p2p:fence()],
    job :: barrel_p2p_reminder_store:reminder() | none
}).

%% Covers the wait for a claim and a catch-up.
-define(REPLY_MS, 45000).
%% After this time another node may have created the job, while this one was paused.
-define(LATE_MS, 2500).
%% A due job for which a worker has room is recorded as started within this time.
-define(START_MS, 1000).
-define(RETRY_MS, 1000).

%% @doc Offers a time to the owner of a key. After an error the caller offers its latest time again.
-spec offer(queue(), Key :: term(), offer()) -> ok | {error, Reason :: term()}.
offer(Queue, Key, Offer) ->
    case barrel_p2p_shard:owners(barrel_p2p_reminder_store:ring(Queue), Key, 1) of
        [Owner] -> send_offer(Owner, Queue, Key, Offer);
        [] -> {error, no_owner}
    end.

send_offer(Node, Queue, Key, Offer) ->
    try
        barrel_p2p_remote:call(Node, ?MODULE, accept, [owner, Queue, Key, Offer], ?REPLY_MS)
    catch
        %% the stack may have the payload
        error:{exception, Reason, _Stack} -> {error, {Node, Reason}};
        _:Reason -> {error, {Node, Reason}}
    end.

%% @doc Stores the time of a job that is about to run, if a schedule has created it.
-spec note_run(queue(), Key :: term(), barrel_p2p:fence()) -> ok.
note_run(Queue, Key, Fence) ->
    Due = barrel_p2p_fences:to_ms(Fence),
    IsOfSchedule = Fence =:= to_fence(Queue, Due),
    Now = barrel_p2p_clock:now(millisecond),
    case IsOfSchedule andalso barrel_p2p_cron_times:read(Queue, Key, Now) of
        #{last := Last, next := Next} = Times when Last < Due, is_integer(Next) ->
            store_last(Queue, Key, Due, Times);
        _StoredOrOtherJob ->
            ok
    end.

%% A time of a clock that was ahead is stored in its own slot, and must not replace the last one.
store_last(Queue, Key, Due, #{early := Early} = Times) ->
    case lists:member(Due, Early) of
        true ->
            ok;
        false ->
            %% the map reports its limits and its disk, and the job must run anyway
            _ = barrel_p2p_cron_times:write(Queue, Key, Times#{last := Due}),
            ok
    end.

%% @doc Returns the time that a job stands for. A job of a schedule may be due earlier, because it takes the
%% place of the one that it has replaced.
-spec scheduled_at(barrel_p2p_reminder_store:id(), At :: integer()) -> Ms :: integer().
scheduled_at({_Queue, _Key, Fence} = Id, At) ->
    Due = barrel_p2p_fences:to_ms(Fence),
    case At < Due andalso find_last_time(Id) of
        {ok, _Last} -> Due;
        _OtherJob -> At
    end.

%% @doc Reports a job that has ended without success, if a later time has replaced it during its run.
-spec note_obsolete(barrel_p2p_reminder_store:id(), barrel_p2p_cron_replaced:cause()) -> ok.
note_obsolete({Queue, Key, Fence} = Id, Cause) ->
    Due = barrel_p2p_fences:to_ms(Fence),
    case find_last_time(Id) of
        {ok, Last} when Last > Due -> barrel_p2p_cron_replaced:report({Queue, Key}, Due, Cause);
        _CancelledOrOtherJob -> ok
    end.

%% Returns `error' unless a schedule has created the job.
find_last_time({Queue, Key, Fence}) ->
    IsOfSchedule = Fence =:= to_fence(Queue, barrel_p2p_fences:to_ms(Fence)),
    Now = barrel_p2p_clock:now(millisecond),
    case IsOfSchedule andalso barrel_p2p_cron_times:read(Queue, Key, Now) of
        #{last := Last, next := Next} when is_integer(Next) -> {ok, Last};
        _ -> error
    end.

%% @private The first argument is constant. The previous release has no form without it.
-spec accept(owner, queue(), Key :: term(), offer()) -> ok | {error, Reason :: term()}.
accept(owner, Queue, Key, Offer) ->
    Read = fun() -> read_confirmed(Queue, Key, Offer) end,
    Accept = fun
        ({granted, _}) -> {unchanged, apply_offer(Offer, read_settled(Offer, Read))};
        (_Refused) -> {unchanged, {error, busy}}
    end,
    case barrel_p2p_reminder_claims:hold({cron, Queue, Key}, [node()], Accept) of
        ok -> confirm_writes(Offer);
        {error, _} = Error -> Error
    end.

%% After `ok' the worker does not offer the time again, so its job must outlast the disk of this node.
confirm_writes(#{quorum := Quorum}) ->
    case barrel_p2p_job_quorum:confirm(Quorum) of
        {ok, _Reachable} -> ok;
        {error, _} = Error -> Error
    end.

%%%===================================================================
%%% Reading
%%%===================================================================

read_settled(#{due := Due, quorum := Quorum} = Offer, Read) ->
    case Read() of
        {ok, #stored{job = #{repeat := {_, _}, at := At}, now = Now}} when At =< Now ->
            timer:sleep(?START_MS),
            Read();
        {ok, Stored} when Quorum =:= none ->
            case is_late(Due, Stored) andalso decide(Offer, Stored) =:= create of
                true ->
                    ok = barrel_p2p_reminder_peers:catch_up(),
                    Read();
                false ->
                    {ok, Stored}
            end;
        Result ->
            Result
    end.

%% A time that passed during the last catch-up is no reason for another one.
is_late(Due, #stored{now = Now, times = #{next := Expected, written_at := WrittenAt}}) ->
    Now - min(Due, max(Expected, WrittenAt)) > ?LATE_MS.

%% A job that a minority has created would run after the netsplit, as a second run of its time. The
%% confirmation also fetches the writes of the quorum.
read_confirmed(Queue, Key, #{quorum := Quorum} = Offer) ->
    case barrel_p2p_job_quorum:confirm(Quorum) of
        {ok, _} -> read_key(Queue, Key, Offer);
        {error, _} = Error -> Error
    end.

read_key(Queue, Key, #{due := Due}) ->
    Now = barrel_p2p_clock:now(millisecond),
    case may_write(Queue, Key) andalso barrel_p2p_reminder_server:find(Queue, Key) of
        false ->
            {error, no_owner};
        {ok, _, _} when Due > Now ->
            {error, clock_ahead_of_owner};
        {ok, Fences, _IsPending} ->
            Times = barrel_p2p_cron_times:read(Queue, Key, Now),
            Job = read_job({Queue, Key, lists:max([0 | Fences])}),
            {ok, #stored{queue = Queue, key = Key, now = Now, times = Times, fences = Fences, job = Job}};
        {error, _} = Error ->
            Error
    end.

may_write(Queue, Key) ->
    barrel_p2p_shard:is_owner(barrel_p2p_reminder_store:ring(Queue), Key) andalso
        barrel_p2p_lifecycle:can_start() andalso
        barrel_p2p_map_mark:is_synced(barrel_p2p_reminder_store:map()) andalso
        not barrel_p2p_mode:is_task().

read_job(Id) ->
    case barrel_p2p_reminder_store:read_with_starts(Id) of
        {ok, Job} -> Job;
        error -> none
    end.

%%%===================================================================
%%% The decision
%%%===================================================================

%% `covered': the time has a run already, but is not stored yet.
-spec decide(offer(), #stored{}) -> create | covered | skip.
decide(#{due := Due}, #stored{times = #{last := Last}}) when Due =< Last ->
    skip;
decide(#{due := Due} = Offer, Stored) ->
    case {has_run(Due, Stored), needs_run(Offer, Stored)} of
        {true, _} -> covered;
        {false, true} -> create;
        {false, false} -> skip
    end.

%% A recurring job gets the fence of its next run when a run ends.
has_run(Due, #stored{job = #{repeat := {_, _}, run := Run, at := At}, fences = Fences, now = Now}) ->
    At > Now andalso is_integer(Run) andalso Run > lists:last(Fences) andalso Run >= Due bsl 16;
has_run(Due, #stored{queue = Queue, fences = Fences, times = #{early := Early}}) ->
    lists:member(to_fence(Queue, Due), Fences) orelse lists:member(Due, Early).

%% A time from before the worker's start counts only if a run was expected and has not happened. So a
%% new or changed entry begins at its next time.
needs_run(#{due := Due, since := Since}, _Stored) when Due > Since -> true;
needs_run(_Offer, #stored{job = #{repeat := {_, _}, at := At}, now = Now}) -> At =< Now;
needs_run(#{since := Since} = Offer, #stored{times = #{next := Expected}}) ->
    Expected =< Since andalso is_scheduled(Expected, Offer).

is_scheduled(Time, #{schedule := {Expression, Zone}}) ->
    case barrel_p2p_calendar:cron_times(Expression, Zone, Time) of
        {ok, {Last, _Next}} -> Last =:= Time;
        {error, _} -> true
    end.

%% A fence has milliseconds above 16 further bits. An acknowledgement names no queue, so these differ.
to_fence(Queue, Due) ->
    (Due bsl 16) + erlang:phash2(Queue, 1 bsl 15).

%%%===================================================================
%%% Writing
%%%===================================================================

%% If this run failed after the removal of its job, nothing would repeat it.
apply_offer(_Offer, {ok, #stored{job = #{repeat := {_, _}, started := _}}}) ->
    {error, recurring_job_runs};
apply_offer(#{due := Due, next := Next} = Offer, {ok, #stored{times = Times} = Stored}) ->
    case {decide(Offer, Stored), Times} of
        {create, _} -> replace_job(Offer, Stored);
        {covered, _} -> update_times(Times#{last := Due, next := Next}, Stored);
        %% the clock of the worker is behind
        {skip, #{last := Last}} when Next =< Last -> update_times(Times, Stored);
        {skip, _} -> update_times(Times#{next := Next}, Stored)
    end;
apply_offer(_Offer, {error, _} = Error) ->
    Error.

update_times(Times, #stored{job = Job} = Stored) ->
    case {write_times(Times, Stored), Job} of
        {ok, #{repeat := {_, _}}} -> remove_jobs(Stored);
        {Result, _} -> Result
    end.

%% A new job has no deaths, so one that kills its VM would never be set aside.
replace_job(Offer, #stored{job = none} = Stored) ->
    create_job(Offer, Stored);
replace_job(Offer, #stored{queue = Queue, key = Key, fences = Fences, job = Job} = Stored) ->
    case barrel_p2p_job_deaths:has_lost_vm({Queue, Key, lists:max(Fences)}, Job) of
        true -> {error, last_job_has_lost_its_vm};
        false -> create_job(Offer, Stored)
    end.

create_job(#{due := Due, next := Next, payload := Payload}, #stored{queue = Queue, key = Key} = Stored) ->
    #stored{times = Times, fences = Fences, job = Replaced} = Stored,
    Fence = max(to_fence(Queue, Due), lists:max([0 | Fences]) + 1),
    case to_result(barrel_p2p_reminder_store:put({Queue, Key, Fence}, job_time(Due, Replaced), Payload, none)) of
        ok ->
            ok = report_replaced(Stored),
            %% the delivery of the job also removes those that it has replaced
            _ = remove_jobs(Stored),
            await_times_written(Times#{last := Due, next := Next}, Stored);
        {error, _} = Error ->
            Error
    end.

%% A running job reports itself if it does not succeed. A recurring one has become the schedule.
report_replaced(#stored{job = #{repeat := none, at := At} = Job} = Stored) when not is_map_key(started, Job) ->
    #stored{queue = Queue, key = Key, fences = Fences} = Stored,
    ScheduledAt = scheduled_at({Queue, Key, lists:max(Fences)}, At),
    barrel_p2p_cron_replaced:report({Queue, Key}, ScheduledAt, find_cause(Job));
report_replaced(#stored{}) ->
    ok.

find_cause(#{attempts := {0, RetryAt}}) when is_integer(RetryAt) -> snoozed;
find_cause(#{attempts := _}) -> failed;
find_cause(#{}) -> waiting.

%% A job that waits keeps its place. Otherwise a backlog longer than the interval would starve it.
job_time(Due, #{at := At} = Job) when not is_map_key(started, Job), not is_map_key(attempts, Job) ->
    min(At, Due);
job_time(Due, _Replaced) ->
    Due.

%% The job may have taken the last room of the map. If the claim ended now, each offer would repeat it.
await_times_written(Times, Stored) ->
    case write_times(Times, Stored) of
        {error, Reason} when Reason =:= full; Reason =:= busy ->
            timer:sleep(?RETRY_MS),
            await_times_written(Times, Stored);
        Result ->
            Result
    end.

write_times(Times, #stored{times = Times}) ->
    ok;
write_times(Times, #stored{queue = Queue, key = Key}) ->
    to_result(barrel_p2p_cron_times:write(Queue, Key, Times)).

remove_jobs(#stored{queue = Queue, key = Key, fences = Fences}) ->
    remove_entries([MapKey || Fence <- Fences, MapKey <- barrel_p2p_reminder_store:map_keys({Queue, Key, Fence})]).

remove_entries([]) ->
    ok;
remove_entries([MapKey | Rest]) ->
    case to_result(barrel_p2p_map:remove(barrel_p2p_reminder_store:map(), MapKey)) of
        ok -> remove_entries(Rest);
        {error, _} = Error -> Error
    end.

%% After a disk error the write is made, and the map reports its disk.
to_result({error, {disk, _}}) -> ok;
to_result(Result) -> Result.
