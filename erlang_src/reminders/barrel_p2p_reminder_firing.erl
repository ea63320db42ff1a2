%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Takes the due runs of the partitions that this node owns, passes them to
%%% {@link barrel_p2p_reminder_delivery}, and records their outcomes. Runs in
%%% {@link barrel_p2p_reminder_server}; `Now' is in monotonic milliseconds.
-module(barrel_p2p_reminder_firing).

%% API
-export([new/0, step/3, handle_event/3, handle_exit/4, handle_info/3, ack/4, find/4, refresh/3]).
-export([activate/3, deactivate/3, abandon/4, reset_ownership/1, busy_partitions/1]).
-export([delivery/1, count_writes/1]).

-export_type([firing/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type queue() :: barrel_p2p_reminder_store:queue().
-type partition() :: barrel_p2p_ring_rendezvous:partition().

-record(firing, {
    delivery :: barrel_p2p_reminder_delivery:delivery(),
    %% in milliseconds since 1970
    active = #{} :: #{{queue(), partition()} => Since :: integer()},
    %% the time of the node at the last step
    stepped_at = 0 :: integer(),
    writes :: barrel_p2p_reminder_writes:writes()
}).

-opaque firing() :: #firing{}.

%% About the time of a write to the disk.
-define(COUNTING_MS, 10).
%% How often a subscribed worker looks whether the job of a former owner has ended.
-define(ELSEWHERE_MS, 500).

%% @doc Returns the state without receivers and partitions.
-spec new() -> firing().
new() ->
    #firing{delivery = barrel_p2p_reminder_delivery:new(), writes = barrel_p2p_reminder_writes:new()}.

%% @doc Returns the receivers and the open runs.
-spec delivery(firing()) -> barrel_p2p_reminder_delivery:delivery().
delivery(#firing{delivery = Delivery}) ->
    Delivery.

%% @doc Counts the outcomes that are not yet in the map.
-spec count_writes(firing()) -> non_neg_integer().
count_writes(#firing{writes = Writes}) ->
    barrel_p2p_reminder_writes:count(Writes).

%%%===================================================================
%%% Taking and delivering
%%%===================================================================

%% @doc With `MayFire', delivers what is due. Returns the milliseconds until the next step is needed.
-spec step(Now :: integer(), MayFire :: boolean(), firing()) -> {timeout(), firing()}.
step(Now, MayFire, Before) ->
    Clock = barrel_p2p_clock:now(millisecond),
    Firing = follow_clock(Clock, Before),
    Cleaned = handle_event({step, fun(Id) -> is_left(Id, Now, Firing) end}, Now, Firing),
    Names = [[] | barrel_p2p_reminder_delivery:wanted(Now, Cleaned#firing.delivery)],
    Fire = fun(Queue, Acc) -> fire(Queue, Now, Clock, Acc) end,
    Fired =
        case MayFire of
            true -> lists:foldl(Fire, Cleaned, Names);
            false -> Cleaned
        end,
    {next_step_ms(Names, Now, Clock, Fired), Fired}.

%% The start of an ownership and the delays in the index are times of this node. After its clock has
%% gone back they lie in the future, and would skip or delay runs. A new activation resets both.
follow_clock(Clock, #firing{stepped_at = SteppedAt} = Firing) when Clock >= SteppedAt ->
    Firing#firing{stepped_at = Clock};
follow_clock(Clock, #firing{stepped_at = SteppedAt, active = Active} = Before) ->
    Firing = Before#firing{stepped_at = Clock},
    Reactivate = fun({Queue, Partition}, Acc) ->
        activate(Queue, Partition, deactivate(Queue, Partition, Acc))
    end,
    case SteppedAt - Clock > barrel_p2p_config:get(max_clock_drift_ms) of
        true -> lists:foldl(Reactivate, Firing, maps:keys(Active));
        false -> Firing
    end.

%% The next owner repeats what a receiver has left behind in a released partition. A pool repeats
%% what the last subscribed worker of its queue has left behind.
is_left({Queue, _, _} = Id, Now, #firing{delivery = Delivery} = Firing) ->
    Serves = fun(Module) ->
        lists:member(Queue, Module:wanted(Now, barrel_p2p_reminder_delivery:state(Module, Delivery)))
    end,
    not is_active(Id, Firing) orelse
        (Serves(barrel_p2p_reminder_pools:module()) andalso not Serves(barrel_p2p_reminder_queues)).

%% What is due and was not delivered waits for an event.
next_step_ms(Names, Now, Clock, #firing{delivery = Delivery}) ->
    Next = [barrel_p2p_reminder_index:next_at(Name, Lane) || Name <- Names, Lane <- [regular, retry]],
    Times = [At - Clock || At <- Next, is_integer(At), At > Clock],
    lists:min([infinity | Times ++ barrel_p2p_reminder_delivery:timeouts(Now, Delivery)]).

fire(Queue, Now, Clock, #firing{delivery = Delivery, writes = Writes} = Firing) ->
    Due = [Lane || Lane <- [regular, retry], is_due(Queue, Lane, Clock)],
    HasRoom = barrel_p2p_reminder_writes:has_room(Writes),
    case HasRoom andalso barrel_p2p_reminder_delivery:choose(Queue, Due, Now, Delivery) of
        false ->
            Firing;
        {none, Waiting} ->
            Firing#firing{delivery = Waiting};
        {Source, Receiver, Chosen} ->
            Id = take_run(Queue, Source),
            Delivered = deliver_or_hold(Id, Receiver, Now, Firing#firing{delivery = Chosen}),
            fire(Queue, Now, Clock, Delivered)
    end.

is_due(Queue, Lane, Clock) ->
    At = barrel_p2p_reminder_index:next_at(Queue, Lane),
    is_integer(At) andalso At =< Clock.

take_run(Queue, Lane) when is_atom(Lane) -> barrel_p2p_reminder_index:take_next(Queue, Lane);
take_run(_Queue, Id) -> Id.

%% A reminder stays taken until the running job with its key has ended. It also waits for the write of
%% its last attempt, which after a short backoff could otherwise overwrite the next one.
deliver_or_hold(Id, {Module, _} = Receiver, Now, #firing{delivery = Delivery, writes = Writes} = Firing) ->
    Pools = barrel_p2p_reminder_pools:module(),
    IsCounting = barrel_p2p_reminder_writes:is_counting(Id, Writes),
    RunsElsewhere = Module =:= barrel_p2p_reminder_queues andalso Pools:runs_elsewhere(Id),
    case Pools:is_running(Id, barrel_p2p_reminder_delivery:state(Pools, Delivery)) of
        true ->
            Firing;
        false when RunsElsewhere ->
            _ = erlang:send_after(?ELSEWHERE_MS, self(), {give_back, Id}),
            Firing;
        false when IsCounting, Module =:= Pools ->
            _ = erlang:send_after(?COUNTING_MS, self(), {give_back, Id}),
            Firing;
        false ->
            deliver(Id, Receiver, Now, Firing)
    end.

%% The map is ahead of the index. So the reminder may just have been cancelled, or have a newer run.
deliver({Queue, Key, Fence} = Id, Receiver, Now, #firing{active = Active} = Firing) ->
    Latest = lists:last([none | barrel_p2p_reminder_index:find(Queue, Key)]),
    case {Latest, barrel_p2p_reminder_store:read(Id)} of
        {{Fence, Indexed, taken}, {ok, #{run := Run} = Reminder}} ->
            IsMissed = barrel_p2p_reminder_repeat:is_missed(Id, Reminder, map_get(slot(Id), Active)),
            case index_run(Run) of
                Indexed when is_integer(Run), not IsMissed -> send(Id, Reminder, Receiver, Now, Firing);
                Indexed -> finish(Id, Reminder, undefined, Firing);
                _ -> reindex(Id, Now, Firing)
            end;
        {{Newer, _, _}, {ok, _}} when Newer > Fence ->
            remove(Id, Firing);
        _ ->
            reindex(Id, Now, Firing)
    end.

send(Id, Reminder, {Pools, {withhold, Reason}}, _Now, #firing{writes = Writes} = Firing) ->
    give_back(Id, Firing#firing{writes = Pools:withhold(Id, Reminder, Reason, Writes)});
send(Id, #{at := At, run := Fence, payload := Payload}, Receiver, Now, Firing) ->
    Run = #{
        id => Id,
        fence => Fence,
        attempt => barrel_p2p_reminder_attempts:count(barrel_p2p_reminder_index:attempts(Id)) + 1,
        scheduled_at => At,
        sent_at => barrel_p2p_clock:now(millisecond),
        started => erlang:monotonic_time()
    },
    ok = report_fired(Run, At),
    record(barrel_p2p_reminder_delivery:send(Receiver, Run, Payload, Now, Firing#firing.delivery), Firing).

report_fired(#{id := {Queue, Key, _}, fence := Fence, sent_at := SentAt}, At) ->
    Delay = erlang:convert_time_unit(SentAt - At, millisecond, native),
    Metadata = #{queue => to_label(Queue), key => Key, fence => Fence},
    ok = barrel_p2p_telemetry:emit([reminder, fired], #{delay => Delay}, Metadata),
    barrel_p2p_coordination:count(fired_reminders).

to_label([]) -> undefined;
to_label(Queue) -> Queue.

%%%===================================================================
%%% Outcomes
%%%===================================================================

%% @doc Applies an event of a receiver.
-spec handle_event(barrel_p2p_reminder_delivery:event(), Now :: integer(), firing()) -> firing().
handle_event(Event, Now, #firing{delivery = Delivery} = Firing) ->
    record(barrel_p2p_reminder_delivery:handle_event(Event, Now, Delivery), Firing).

%% @doc Handles the exit of a subscriber or a subscribed worker.
-spec handle_exit(pid(), Reason :: term(), Now :: integer(), firing()) -> firing().
handle_exit(Pid, Reason, Now, #firing{delivery = Delivery} = Firing) ->
    case barrel_p2p_reminder_delivery:is_crash(Pid, Reason, Now, Delivery) of
        true ->
            ok = barrel_p2p_coordination:count(reminder_crashes),
            {Outcomes, Paused} = barrel_p2p_reminder_delivery:handle_event({crash, Pid, Reason}, Now, Delivery),
            ok = report_crash([Id || {Id, {crashed, _, _}} <- Outcomes], Pid, Reason),
            record({Outcomes, Paused}, Firing);
        false ->
            handle_event({stop, Pid, Reason}, Now, Firing)
    end.

%% An attempt has its own report.
report_crash([], Pid, Reason) ->
    What = "a receiver of reminders has crashed, so their delivery pauses for 6 s",
    barrel_p2p_log:report(warning, What, #{process => Pid, reason => barrel_p2p_redact:term(Reason)});
report_crash(_Attempted, _Pid, _Reason) ->
    ok.

%% @doc Handles timers and the results of writes, and ignores other messages.
-spec handle_info(term(), Now :: integer(), firing()) -> firing().
handle_info({give_back, Id}, _Now, Firing) ->
    give_back(Id, Firing);
handle_info({timeout, Timer, sweep_starts}, Now, #firing{writes = Writes} = Firing) ->
    handle_event({sweep_starts, Timer, barrel_p2p_reminder_writes:ids(Writes)}, Now, Firing);
handle_info({barrel_p2p_reminder_leftovers, {_, Id} = Leftover}, _Now, #firing{writes = Writes} = Firing) ->
    Firing#firing{writes = barrel_p2p_reminder_leftovers:remove(Leftover, is_active(Id, Firing), Writes)};
handle_info(Message, Now, #firing{writes = Writes} = Firing) ->
    Handled = Firing#firing{writes = barrel_p2p_reminder_writes:handle_info(Message, Writes)},
    handle_event({info, Message}, Now, Handled).

%% @doc Ends a run of any queue, also if another node has delivered it.
-spec ack(Key :: term(), barrel_p2p_fences:fence(), Now :: integer(), firing()) -> firing().
ack(Key, Run, Now, #firing{delivery = Delivery} = Firing) ->
    Found =
        case find_run(Key, Run, barrel_p2p_reminder_delivery:wanted(Now, Delivery)) of
            [] -> find_run(Key, Run, barrel_p2p_reminder_index:queues(infinity));
            Local -> Local
        end,
    case Found of
        [Id | _] ->
            SentAt = barrel_p2p_reminder_delivery:sent_at(Id, Delivery),
            Ended = handle_event({end_run, Id, acknowledged}, Now, Firing),
            case barrel_p2p_reminder_store:read(Id) of
                {ok, #{run := Run} = Reminder} -> finish(Id, Reminder, SentAt, Ended);
                _ -> Ended
            end;
        [] ->
            Firing
    end.

record({Outcomes, Delivery}, Firing) ->
    lists:foldl(fun record_outcome/2, Firing#firing{delivery = Delivery}, Outcomes).

record_outcome({Id, read}, Firing) ->
    remove(Id, Firing);
record_outcome({Id, returned}, Firing) ->
    give_back(Id, Firing);
record_outcome({Id, lost}, Firing) ->
    give_back_key(Id, Firing);
record_outcome({Id, {crashed, Reason, Max}}, #firing{writes = Writes} = Firing) ->
    give_back(Id, Firing#firing{writes = barrel_p2p_reminder_attempts:add(Id, Reason, Max, Writes)});
record_outcome({Id, {result, Job, Result, Options}}, #firing{writes = Writes} = Firing) ->
    Applied = barrel_p2p_reminder_attempts:apply_result(Job, Result, Options, Writes),
    give_back_key(Id, Firing#firing{writes = Applied});
record_outcome({_Id, _ClosedOrAdopted}, Firing) ->
    Firing.

finish(Id, Reminder, SentAt, #firing{writes = Writes} = Firing) ->
    Firing#firing{writes = barrel_p2p_reminder_writes:finish(Id, Reminder, SentAt, Writes)}.

remove(Id, #firing{writes = Writes} = Firing) ->
    Firing#firing{writes = barrel_p2p_reminder_writes:remove(Id, Writes)}.

%% Includes a replacement that has waited for the job.
give_back_key({Queue, Key, _}, Firing) ->
    Taken = [{Queue, Key, Fence} || {Fence, _, taken} <- barrel_p2p_reminder_index:find(Queue, Key)],
    lists:foldl(fun give_back/2, Firing, Taken).

give_back(Id, Firing) ->
    ok = barrel_p2p_reminder_index:give_back(Id, is_active(Id, Firing)),
    Firing.

%%%===================================================================
%%% The index
%%%===================================================================

find_run(Key, Run, Names) ->
    [
        {Queue, Key, Fence}
     || Queue <- Names,
        {Fence, Current, State} <- barrel_p2p_reminder_index:find(Queue, Key),
        Current =:= Run,
        State =/= done
    ].

%% @doc Returns the fences of a key, ascending, and whether the last one still has a run. A subscriber that has just
%% read its reminder finds it over.
-spec find(queue(), Key :: term(), Now :: integer(), firing()) -> {[barrel_p2p_fences:fence()], boolean(), firing()}.
find(Queue, Key, Now, Firing) ->
    Entries = barrel_p2p_reminder_index:find(Queue, Key),
    Fences = [Fence || {Fence, _, _} <- Entries],
    case lists:reverse(Entries) of
        [] ->
            {Fences, false, Firing};
        [{Fence, _, taken} | _] when Queue =:= [] ->
            Looked = handle_event(look, Now, Firing),
            {Fences, is_unread({Queue, Key, Fence}, Looked), Looked};
        [{Fence, _, done} | _] ->
            {Fences, is_recurring({Queue, Key, Fence}), Firing};
        _ ->
            {Fences, true, Firing}
    end.

is_unread(Id, #firing{delivery = Delivery}) ->
    Mailboxes = barrel_p2p_reminder_delivery:state(barrel_p2p_reminder_mailboxes, Delivery),
    barrel_p2p_reminder_index:find_taken(Id) =/= error andalso
        not barrel_p2p_reminder_mailboxes:is_read(Id, Mailboxes).

is_recurring(Id) ->
    case barrel_p2p_reminder_store:read(Id) of
        {ok, #{repeat := Repeat}} -> Repeat =/= none;
        error -> false
    end.

%% @doc Updates the index after a change of an entry of a reminder. Returns its time if this node has to fire it.
-spec refresh(id(), Now :: integer(), firing()) -> {At :: integer() | infinity, firing()}.
refresh(Id, Now, Firing) ->
    case barrel_p2p_reminder_store:read(Id) of
        {ok, #{at := At, run := Run} = Reminder} ->
            IsActive = is_active(Id, Firing),
            Entry = {At, index_run(Run), maps:get(attempts, Reminder, none)},
            Updated =
                case barrel_p2p_reminder_index:put(Id, Entry, IsActive) of
                    ended -> handle_event({end_run, Id, obsolete}, Now, Firing);
                    ok -> Firing
                end,
            case IsActive of
                true ->
                    ok = barrel_p2p_reminder_leftovers:watch_replaced(Id),
                    {At, Updated};
                false ->
                    {infinity, Updated}
            end;
        error ->
            ok = barrel_p2p_reminder_leftovers:watch_orphan(Id),
            ok = barrel_p2p_reminder_index:remove(Id),
            {infinity, handle_event({end_run, Id, obsolete}, Now, Firing)}
    end.

reindex(Id, Now, Firing) ->
    ok = barrel_p2p_reminder_index:remove(Id),
    {_At, Refreshed} = refresh(Id, Now, Firing),
    Refreshed.

index_run({failed, _, _, _}) -> failed;
index_run(Fence) -> Fence.

%%%===================================================================
%%% Partitions
%%%===================================================================

%% @doc Begins to fire the reminders of a partition.
-spec activate(queue(), partition(), firing()) -> firing().
activate(Queue, Partition, #firing{active = Active} = Firing) ->
    ok = barrel_p2p_reminder_index:activate(Queue, Partition),
    Firing#firing{active = Active#{{Queue, Partition} => barrel_p2p_clock:now(millisecond)}}.

%% @doc Undoes {@link activate/3}. The delivered reminders may still be read or acknowledged.
-spec deactivate(queue(), partition(), firing()) -> firing().
deactivate(Queue, Partition, #firing{active = Active} = Firing) ->
    ok = barrel_p2p_reminder_index:deactivate(Queue, Partition),
    Firing#firing{active = maps:remove({Queue, Partition}, Active)}.

%% @doc Like {@link deactivate/3} for a queue, and no longer waits for acknowledgements.
-spec abandon(queue(), partition(), Now :: integer(), firing()) -> firing().
abandon(Queue, Partition, Now, #firing{delivery = Delivery} = Firing) ->
    Open = [Id || Id <- barrel_p2p_reminder_delivery:ids(Delivery), slot(Id) =:= {Queue, Partition}],
    handle_event({abandon, Queue, Partition, Open}, Now, deactivate(Queue, Partition, Firing)).

%% @doc Counts the runs that were due before now as missed. For the end of a pause of the VM.
-spec reset_ownership(firing()) -> firing().
reset_ownership(#firing{active = Active} = Firing) ->
    Firing#firing{active = maps:from_keys(maps:keys(Active), barrel_p2p_clock:now(millisecond))}.

%% @doc Whether this node fires a reminder.
-spec is_active(id(), firing()) -> boolean().
is_active(Id, #firing{active = Active}) ->
    is_map_key(slot(Id), Active).

slot({Queue, _, _} = Id) ->
    {Queue, barrel_p2p_reminder_store:partition(Id)}.

%% @doc Returns the partitions that must not move, because a reminder is unread, unacknowledged or not yet
%% written. A running job counts only if the next owner would not know of it.
-spec busy_partitions(firing()) -> #{{queue(), partition()} => []}.
busy_partitions(#firing{delivery = Delivery, writes = Writes}) ->
    Pools = barrel_p2p_reminder_pools:module(),
    Announced = Pools:list_announced(barrel_p2p_reminder_delivery:state(Pools, Delivery)),
    Holding = barrel_p2p_reminder_writes:ids(Writes) ++ (barrel_p2p_reminder_delivery:ids(Delivery) -- Announced),
    maps:from_keys(lists:map(fun slot/1, Holding), []).
