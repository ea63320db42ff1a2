%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Delivers the due reminders of the partitions that this node owns, and ends their runs. Runs in
%%% {@link barrel_p2p_reminder_server}; `Now' is in monotonic milliseconds.
-module(barrel_p2p_reminder_firing).

%% API
-export([new/0, subscribe/5, unsubscribe/2, handle_exit/4, ack/3, find/4, refresh/2, handle_info/3]).
-export([find_pool/2, open_pool/4, close_pool/3, end_job/4, job_ms/2]).
-export([activate/3, deactivate/3, abandon/3, reset_ownership/1, is_active/2, pause/3, step/3]).
-export([busy_partitions/1, wanted_queues/2, has_runs/2, has_spare/2, counts/1]).

-export_type([firing/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type queue() :: barrel_p2p_reminder_store:queue().
-type partition() :: barrel_p2p_rendezvous:partition().

-record(firing, {
    %% the subscribers without a queue
    subscribers = [] :: [pid()],
    mailboxes = barrel_p2p_reminder_mailboxes:new() :: barrel_p2p_reminder_mailboxes:mailboxes(),
    pause = none :: barrel_p2p_reminder_pause:pause(),
    queues = barrel_p2p_reminder_queues:new() :: barrel_p2p_reminder_queues:queues(),
    pools = barrel_p2p_reminder_pools:new() :: barrel_p2p_reminder_pools:pools(),
    %% in milliseconds since 1970
    active = #{} :: #{{queue(), partition()} => Since :: integer()},
    writes :: barrel_p2p_reminder_writes:writes()
}).

-opaque firing() :: #firing{}.

%% The caller of `remind' removes the reminder that it replaces. After concurrent calls it is done here, this much later.
-define(REPLACED_MS, 2000).
%% Progress and attempts can arrive before their reminder, so they are removed only after this time.
-define(ORPHAN_MS, 60000).
%% About the time of a write to the disk.
-define(COUNTING_MS, 10).

%%%===================================================================
%%% Subscribers
%%%===================================================================

%% @doc Returns the state without subscribers and partitions.
-spec new() -> firing().
new() ->
    #firing{writes = barrel_p2p_reminder_writes:new()}.

%% @doc Adds a subscriber or a worker.
-spec subscribe(pid(), queue(), barrel_p2p_reminder_workers:options() | [], Now :: integer(), firing()) ->
    firing().
subscribe(Pid, [], [], Now, #firing{subscribers = Subscribers, pause = Pause} = Firing) ->
    Firing#firing{
        subscribers = ordsets:add_element(Pid, Subscribers),
        pause = barrel_p2p_reminder_pause:handle_subscribe(Now, Pause)
    };
subscribe(Pid, Queue, Options, Now, #firing{queues = Queues} = Firing) ->
    Firing#firing{queues = barrel_p2p_reminder_queues:subscribe(Pid, Queue, Options, Now, Queues)}.

%% @doc Ends all subscriptions of a process.
-spec unsubscribe(pid(), firing()) -> firing().
unsubscribe(Pid, #firing{subscribers = Subscribers, mailboxes = Mailboxes, queues = Queues} = Firing) ->
    remove_read(Firing#firing{
        subscribers = ordsets:del_element(Pid, Subscribers),
        mailboxes = barrel_p2p_reminder_mailboxes:unsubscribe(Pid, Mailboxes),
        queues = barrel_p2p_reminder_queues:unsubscribe(Pid, Queues)
    }).

%% @doc Handles the exit of a subscriber or a worker.
-spec handle_exit(pid(), Reason :: term(), Now :: integer(), firing()) -> firing().
handle_exit(Pid, Reason, Now, #firing{mailboxes = Mailboxes, queues = Queues} = Firing) ->
    IsCrash =
        barrel_p2p_reminder_mailboxes:is_crash(Pid, Reason, Mailboxes) orelse
            barrel_p2p_reminder_queues:is_crash(Pid, Reason, Now, Queues),
    Handled =
        case IsCrash of
            true ->
                handle_crash(Pid, Reason, Now, pause_subscribers(Pid, Now, Firing));
            false ->
                {Returned, Rest} = barrel_p2p_reminder_queues:handle_stop(Pid, Now, Queues),
                give_back(Returned, Firing#firing{queues = Rest})
        end,
    remove_read(Handled#firing{
        subscribers = ordsets:del_element(Pid, Firing#firing.subscribers),
        mailboxes = barrel_p2p_reminder_mailboxes:handle_exit(Pid, Reason, Now, Mailboxes)
    }).

%% @doc Pauses a queue, or with `[]' the deliveries to subscribers.
-spec pause(barrel_p2p_reminder_store:queue(), Now :: integer(), firing()) -> firing().
pause([], Now, Firing) ->
    Firing#firing{pause = barrel_p2p_reminder_pause:start(Now)};
pause(Name, Now, #firing{queues = Queues} = Firing) ->
    Firing#firing{queues = barrel_p2p_reminder_queues:pause(Name, Now, Queues)}.

pause_subscribers(Pid, Now, #firing{subscribers = Subscribers} = Firing) ->
    case ordsets:is_element(Pid, Subscribers) of
        true -> pause([], Now, Firing);
        false -> Firing
    end.

handle_crash(Pid, Reason, Now, #firing{queues = Queues, writes = Writes} = Firing) ->
    ok = barrel_p2p_coordination:count(reminder_crashes),
    case barrel_p2p_reminder_queues:handle_crash(Pid, Reason, Now, Queues) of
        {{Id, #{max_attempts := Max}}, Paused} ->
            Counted = barrel_p2p_reminder_attempts:add(Id, Reason, Max, Writes),
            give_back([Id], Firing#firing{queues = Paused, writes = Counted});
        {none, Paused} ->
            What = "a receiver of reminders has crashed, so their delivery pauses for 6 s",
            ok = barrel_p2p_log:report(warning, What, #{process => Pid, reason => Reason}),
            Firing#firing{queues = Paused}
    end.

%% @doc Ends a run of any queue, also if another node has delivered it.
-spec ack(Key :: term(), barrel_p2p_fences:fence(), firing()) -> firing().
ack(Key, Run, #firing{queues = Queues} = Firing) ->
    Found =
        case find_run(Key, Run, barrel_p2p_reminder_queues:names(Queues)) of
            [] -> find_run(Key, Run, barrel_p2p_reminder_index:queues(infinity));
            Local -> Local
        end,
    case Found of
        [Id | _] ->
            {SentAt, Rest} = barrel_p2p_reminder_queues:end_run(Id, acknowledged, Queues),
            finish(Id, SentAt, Run, Firing#firing{queues = Rest});
        [] ->
            Firing
    end.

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
find(Queue, Key, Now, #firing{mailboxes = Mailboxes} = Firing) ->
    Entries = barrel_p2p_reminder_index:find(Queue, Key),
    Fences = [Fence || {Fence, _, _} <- Entries],
    case lists:reverse(Entries) of
        [] ->
            {Fences, false, Firing};
        [{Fence, _, taken} | _] when Queue =:= [] ->
            Looked = barrel_p2p_reminder_mailboxes:look({now, Now}, Mailboxes),
            {Fences, not barrel_p2p_reminder_mailboxes:is_read({Queue, Key, Fence}, Looked), remove_read(Firing#firing{mailboxes = Looked})};
        [{Fence, _, done} | _] ->
            {Fences, [Repeat || {ok, #{repeat := {_, _} = Repeat}} <- [barrel_p2p_reminder_store:read({Queue, Key, Fence})]] =/= [], Firing};
        _ ->
            {Fences, true, Firing}
    end.

%%%===================================================================
%%% Pools
%%%===================================================================

%% @doc Returns the worker of the pool of a queue.
-spec find_pool(queue(), firing()) -> {ok, pid()} | error.
find_pool(Queue, #firing{pools = Pools}) ->
    barrel_p2p_reminder_pools:find_worker(Queue, Pools).

%% @doc Adds the pool of a queue that has none.
-spec open_pool(pid(), barrel_p2p_queue:options(), [barrel_p2p_reminder_pools:job()], firing()) -> firing().
open_pool(Worker, Options, Jobs, #firing{pools = Pools} = Firing) ->
    Firing#firing{pools = barrel_p2p_reminder_pools:open(Worker, Options, Jobs, Pools)}.

%% @doc Ends the deliveries to a pool.
-spec close_pool(pid(), queue(), firing()) -> firing().
close_pool(Worker, Queue, #firing{pools = Pools} = Firing) ->
    Firing#firing{pools = barrel_p2p_reminder_pools:close(Worker, Queue, Pools)}.

%% @doc Acknowledges a job, or counts its failure.
-spec end_job(pid(), barrel_p2p_reminder_pools:job(), barrel_p2p_queue_job:result(), firing()) -> firing().
end_job(Worker, #{id := Id} = Job, Result, #firing{pools = Pools} = Firing) ->
    case barrel_p2p_reminder_pools:end_job(Worker, Job, Result, Pools) of
        {Options, Rest} ->
            Writes = barrel_p2p_reminder_attempts:apply_result(Job, Result, Options, Firing#firing.writes),
            give_back_key(Id, Firing#firing{pools = Rest, writes = Writes});
        error ->
            Firing
    end.

%% Includes a replacement that has waited for the job.
give_back_key({Queue, Key, _}, Firing) ->
    give_back([{Queue, Key, Fence} || {Fence, _, taken} <- barrel_p2p_reminder_index:find(Queue, Key)], Firing).

%% @doc Returns the longest time of a job, or 0 for a queue without a pool.
-spec job_ms(queue(), firing()) -> non_neg_integer().
job_ms(Queue, #firing{pools = Pools}) ->
    barrel_p2p_reminder_pools:timeout_ms(Queue, Pools).

%%%===================================================================
%%% The map
%%%===================================================================

%% @doc Updates the index after a change of an entry of a reminder. Returns its time if this node has to fire it.
-spec refresh(id(), firing()) -> {At :: integer() | infinity, firing()}.
refresh(Id, Firing) ->
    case barrel_p2p_reminder_store:read(Id) of
        {ok, #{at := At, run := Run} = Reminder} ->
            IsActive = is_active(Id, Firing),
            Entry = {At, index_run(Run), maps:get(attempts, Reminder, none)},
            Updated =
                case barrel_p2p_reminder_index:put(Id, Entry, IsActive) of
                    ended -> end_run(Id, Firing);
                    ok -> Firing
                end,
            case IsActive of
                true ->
                    ok = watch_replaced(Id),
                    {At, Updated};
                false ->
                    {infinity, Updated}
            end;
        error ->
            ok = watch_orphan(Id),
            ok = barrel_p2p_reminder_index:remove(Id),
            {infinity, end_run(Id, Firing)}
    end.

watch_replaced({Queue, Key, _}) ->
    case barrel_p2p_reminder_index:find(Queue, Key) of
        [_, _ | _] -> send_later(?REPLACED_MS, {replaced, Queue, Key});
        _ -> ok
    end.

watch_orphan(Id) ->
    case barrel_p2p_reminder_store:is_orphan(Id) of
        true -> send_later(?ORPHAN_MS, {orphan, Id});
        false -> ok
    end.

send_later(Ms, Message) ->
    _ = erlang:send_after(Ms, self(), Message),
    ok.

index_run({failed, _, _, _}) -> failed;
index_run(Fence) -> Fence.

end_run(Id, #firing{queues = Queues} = Firing) ->
    {_SentAt, Rest} = barrel_p2p_reminder_queues:end_run(Id, obsolete, Queues),
    Firing#firing{queues = Rest}.

%% @doc Handles timers and the results of writes, and ignores other messages.
-spec handle_info(term(), Now :: integer(), firing()) -> firing().
handle_info({timeout, Timer, {retry, Id}}, Now, #firing{queues = Queues} = Firing) ->
    case barrel_p2p_reminder_queues:expire(Id, Timer, Now, Queues) of
        {ok, Rest} ->
            ok = barrel_p2p_coordination:count(retried_reminders),
            give_back([Id], Firing#firing{queues = Rest});
        error ->
            Firing
    end;
handle_info({{pool_down, Queue}, _Monitor, process, Worker, _Reason}, _Now, #firing{pools = Pools} = Firing) ->
    {Lost, Rest} = barrel_p2p_reminder_pools:remove(Worker, Queue, Pools),
    lists:foldl(fun give_back_key/2, Firing#firing{pools = Rest}, Lost);
handle_info({give_back, Id}, _Now, Firing) ->
    give_back([Id], Firing);
handle_info({replaced, Queue, Key}, _Now, #firing{writes = Writes} = Firing) ->
    case lists:reverse(barrel_p2p_reminder_index:find(Queue, Key)) of
        [{Fence, _, _}, _ | _] ->
            Firing#firing{writes = barrel_p2p_reminder_writes:remove_replaced({Queue, Key, Fence}, Writes)};
        _ ->
            Firing
    end;
handle_info({orphan, Id}, _Now, #firing{writes = Writes} = Firing) ->
    case is_active(Id, Firing) andalso barrel_p2p_reminder_store:is_orphan(Id) of
        true ->
            Firing#firing{writes = barrel_p2p_reminder_writes:remove_extras(Id, Writes)};
        false ->
            ok = watch_orphan(Id),
            Firing
    end;
handle_info(Message, _Now, #firing{writes = Writes} = Firing) ->
    Firing#firing{writes = barrel_p2p_reminder_writes:handle_info(Message, Writes)}.

%%%===================================================================
%%% Partitions
%%%===================================================================

%% @doc Begins to fire the reminders of a partition.
-spec activate(queue(), partition(), firing()) -> firing().
activate(Queue, Partition, #firing{active = Active} = Firing) ->
    ok = barrel_p2p_reminder_index:activate(Queue, Partition),
    Firing#firing{active = Active#{{Queue, Partition} => os:system_time(millisecond)}}.

%% @doc Undoes {@link activate/3}. The delivered reminders may still be read or acknowledged.
-spec deactivate(queue(), partition(), firing()) -> firing().
deactivate(Queue, Partition, #firing{active = Active} = Firing) ->
    ok = barrel_p2p_reminder_index:deactivate(Queue, Partition),
    Firing#firing{active = maps:remove({Queue, Partition}, Active)}.

%% @doc Like {@link deactivate/3} for a queue, and no longer waits for acknowledgements.
-spec abandon(queue(), partition(), firing()) -> firing().
abandon(Queue, Partition, #firing{queues = Queues} = Firing) ->
    Open = [Id || Id <- barrel_p2p_reminder_queues:ids(Queues), slot(Id) =:= {Queue, Partition}],
    Ended = lists:foldl(fun end_run/2, Firing, Open),
    give_back(Open, deactivate(Queue, Partition, Ended)).

%% @doc Counts the runs that were due before now as missed. For the end of a pause of the VM.
-spec reset_ownership(firing()) -> firing().
reset_ownership(#firing{active = Active} = Firing) ->
    Firing#firing{active = maps:from_keys(maps:keys(Active), os:system_time(millisecond))}.

%% @doc Whether this node fires a reminder.
-spec is_active(id(), firing()) -> boolean().
is_active(Id, #firing{active = Active}) ->
    is_map_key(slot(Id), Active).

slot({Queue, _, _} = Id) ->
    {Queue, barrel_p2p_reminder_store:partition(Id)}.

give_back(Ids, Firing) ->
    lists:foreach(fun(Id) -> barrel_p2p_reminder_index:give_back(Id, is_active(Id, Firing)) end, Ids),
    Firing.

%% @doc Returns the partitions with a reminder that is unread, unacknowledged or not yet written, each
%% with its unacknowledged runs.
-spec busy_partitions(firing()) -> #{{queue(), partition()} => [id()]}.
busy_partitions(#firing{mailboxes = Mailboxes, queues = Queues, pools = Pools, writes = Writes}) ->
    Others = barrel_p2p_reminder_mailboxes:ids(Mailboxes) ++ barrel_p2p_reminder_writes:ids(Writes),
    Open = barrel_p2p_reminder_queues:ids(Queues) ++ barrel_p2p_reminder_pools:ids(Pools),
    Runs = maps:groups_from_list(fun slot/1, Open),
    maps:merge(maps:from_keys(lists:map(fun slot/1, Others), []), Runs).

%%%===================================================================
%%% Delivery
%%%===================================================================

%% @doc Removes what was read, and with `MayFire' delivers what is due. Returns the milliseconds until the next step is needed.
-spec step(Now :: integer(), MayFire :: boolean(), firing()) -> {timeout(), firing()}.
step(Now, MayFire, #firing{mailboxes = Mailboxes} = Firing) ->
    Looked = remove_read(Firing#firing{mailboxes = barrel_p2p_reminder_mailboxes:look(Now, Mailboxes)}),
    Cleaned = drop_released(Now, Looked),
    Pooled = barrel_p2p_reminder_pools:wanted(Cleaned#firing.pools),
    Names = [[] | lists:uniq(barrel_p2p_reminder_queues:names(Cleaned#firing.queues) ++ Pooled)],
    Clock = os:system_time(millisecond),
    Fire = fun(Queue, Acc) -> fire(Queue, Now, Clock, Acc) end,
    Fired =
        case MayFire of
            true -> remove_read(lists:foldl(Fire, Cleaned, Names));
            false -> Cleaned
        end,
    {next_step_ms(Names, Now, Clock, Fired), Fired}.

%% What is due and was not delivered waits for an event.
next_step_ms(Names, Now, Clock, #firing{mailboxes = Mailboxes, pause = Pause, queues = Queues}) ->
    Next = [barrel_p2p_reminder_index:next_at(Name, Lane) || Name <- Names, Lane <- [regular, retry]],
    Times = [At - Clock || At <- Next, is_integer(At)],
    Pauses = [barrel_p2p_reminder_pause:time_left(Now, Pause) | barrel_p2p_reminder_queues:pauses(Now, Queues)],
    Look =
        case barrel_p2p_reminder_mailboxes:deadline(Mailboxes) of
            infinity -> infinity;
            Deadline -> max(0, Deadline - Now)
        end,
    lists:min([Look | [Ms || Ms <- Times ++ Pauses, Ms > 0]]).

%% The next owner repeats what a receiver has left behind in a released partition. A pool repeats
%% what the last subscribed worker of its queue has left behind.
drop_released(Now, #firing{mailboxes = Mailboxes, queues = Queues, pools = Pools} = Firing) ->
    IsReleased = fun(Id) -> not is_active(Id, Firing) end,
    {Unread, OtherMailboxes} = barrel_p2p_reminder_mailboxes:drop_again(IsReleased, Mailboxes),
    OnlyPooled = barrel_p2p_reminder_pools:wanted(Pools) -- barrel_p2p_reminder_queues:wanted(Now, Queues),
    IsLeft = fun({Queue, _, _} = Id) -> IsReleased(Id) orelse lists:member(Queue, OnlyPooled) end,
    {Runs, OtherQueues} = barrel_p2p_reminder_queues:prune(IsLeft, Now, Queues),
    give_back(Unread ++ Runs, Firing#firing{mailboxes = OtherMailboxes, queues = OtherQueues}).

remove_read(#firing{mailboxes = Mailboxes, writes = Writes} = Firing) ->
    {Read, Rest} = barrel_p2p_reminder_mailboxes:take_read(Mailboxes),
    Firing#firing{mailboxes = Rest, writes = lists:foldl(fun barrel_p2p_reminder_writes:remove/2, Writes, Read)}.

fire(Queue, Now, Clock, #firing{writes = Writes} = Firing) ->
    case barrel_p2p_reminder_writes:has_room(Writes) of
        true ->
            case take_next(Queue, Now, Clock, Firing) of
                {Id, Receivers, Taken} -> fire(Queue, Now, Clock, deliver_or_hold(Id, Receivers, Now, Taken));
                {none, Waiting} -> Waiting
            end;
        false ->
            Firing
    end.

take_next([], Now, Clock, #firing{mailboxes = Mailboxes} = Firing) ->
    case barrel_p2p_reminder_mailboxes:take_again(Now, Mailboxes) of
        wait ->
            {none, Firing};
        none ->
            case is_due([], regular, Clock) andalso barrel_p2p_reminder_mailboxes:has_room(Mailboxes) of
                true -> take_for_subscribers(regular, Now, Firing);
                false -> {none, Firing}
            end;
        Again ->
            take_for_subscribers(Again, Now, Firing)
    end;
take_next(Queue, Now, Clock, #firing{queues = Queues} = Firing) ->
    Due = [Lane || Lane <- [regular, retry], is_due(Queue, Lane, Clock)],
    case barrel_p2p_reminder_queues:next(Queue, Due, Now, Queues) of
        {Next, Receiver, Rest} ->
            {Id, Lane} = take_run(Queue, Next),
            {Id, {Receiver, Lane}, Firing#firing{queues = Rest}};
        {none, Rest} ->
            take_for_pool(Queue, Due, Firing#firing{queues = Rest})
    end.

take_for_pool(Queue, Due, #firing{pools = Pools} = Firing) ->
    case barrel_p2p_reminder_pools:next_lane(Queue, Due, Pools) of
        none ->
            {none, Firing};
        Lane ->
            {barrel_p2p_reminder_index:take_next(Queue, Lane), pool, Firing}
    end.

is_due(Queue, Lane, Clock) ->
    At = barrel_p2p_reminder_index:next_at(Queue, Lane),
    is_integer(At) andalso At =< Clock.

%% A subscriber's exit may still be in the mailbox, and may start a pause. So it is awaited.
take_for_subscribers(Next, Now, #firing{subscribers = Subscribers, pause = Pause} = Firing) ->
    IsReady =
        Subscribers =/= [] andalso
            barrel_p2p_reminder_pause:time_left(Now, Pause) =:= 0 andalso
            lists:all(fun(Pid) -> node(Pid) =/= node() orelse is_process_alive(Pid) end, Subscribers),
    case {IsReady, Next} of
        {false, _} -> {none, Firing};
        {true, regular} -> {barrel_p2p_reminder_index:take_next([], regular), Subscribers, Firing};
        {true, {Id, Rest}} -> {Id, Subscribers, Firing#firing{mailboxes = Rest}}
    end.

take_run(Queue, regular) ->
    {barrel_p2p_reminder_index:take_next(Queue, regular), regular};
take_run(Queue, retry) ->
    ok = barrel_p2p_coordination:count(retried_reminders),
    {barrel_p2p_reminder_index:take_next(Queue, retry), retry};
take_run(_Queue, Id) ->
    ok = barrel_p2p_coordination:count(retried_reminders),
    {Id, regular}.

%% A reminder stays taken until the running job with its key has ended. It also waits for the write of
%% its last attempt, which after a short backoff could otherwise overwrite the next one.
deliver_or_hold(Id, Receivers, Now, #firing{pools = Pools, writes = Writes} = Firing) ->
    case {barrel_p2p_reminder_pools:is_running(Id, Pools), barrel_p2p_reminder_writes:is_counting(Id, Writes)} of
        {true, _} ->
            Firing;
        {false, true} when Receivers =:= pool ->
            ok = send_later(?COUNTING_MS, {give_back, Id}),
            Firing;
        {false, _} ->
            deliver(Id, Receivers, Now, Firing)
    end.

%% The map is ahead of the index. So the reminder may just have been cancelled, or have a newer run.
deliver({Queue, Key, Fence} = Id, Receivers, Now, #firing{active = Active, writes = Writes} = Firing) ->
    case {lists:last([none | barrel_p2p_reminder_index:find(Queue, Key)]), barrel_p2p_reminder_store:read(Id)} of
        {{Fence, Indexed, taken}, {ok, #{run := Run, payload := Payload} = Reminder}} ->
            case {index_run(Run), barrel_p2p_reminder_repeat:is_missed(Id, Reminder, map_get(slot(Id), Active))} of
                {Indexed, false} when is_integer(Run) ->
                    Delay = erlang:convert_time_unit(os:system_time(millisecond) - map_get(at, Reminder), millisecond, native),
                    Metadata = #{queue => hd([Queue || Queue =/= []] ++ [undefined]), key => Key, fence => Run},
                    ok = barrel_p2p_telemetry:emit([reminder, fired], #{delay => Delay}, Metadata),
                    send(Id, Run, Payload, Receivers, Now, Firing);
                {Indexed, _} -> finish(Id, undefined, Indexed, Firing);
                _ -> reindex(Id, Firing)
            end;
        {{Newer, _, _}, {ok, _}} when Newer > Fence ->
            Firing#firing{writes = barrel_p2p_reminder_writes:remove(Id, Writes)};
        _ ->
            reindex(Id, Firing)
    end.

reindex(Id, Firing) ->
    ok = barrel_p2p_reminder_index:remove(Id),
    element(2, refresh(Id, Firing)).

send({[], _, _} = Id, _Run, Payload, Subscribers, Now, #firing{mailboxes = Mailboxes} = Firing) ->
    ok = barrel_p2p_coordination:count(fired_reminders),
    Sent = barrel_p2p_reminder_mailboxes:deliver(Id, Payload, Subscribers, Now, Mailboxes),
    %% without a mailbox to follow, only the writes limit the deliveries
    case barrel_p2p_reminder_mailboxes:deadline(Sent) of
        infinity -> remove_read(Firing#firing{mailboxes = Sent});
        _ -> Firing#firing{mailboxes = Sent}
    end;
send(Id, Run, Payload, pool, _Now, #firing{pools = Pools} = Firing) ->
    ok = barrel_p2p_coordination:count(fired_reminders),
    Firing#firing{pools = barrel_p2p_reminder_pools:deliver(Id, Run, Payload, Pools)};
send(Id, Run, Payload, {Receiver, Lane}, Now, #firing{queues = Queues} = Firing) ->
    ok = barrel_p2p_coordination:count(fired_reminders),
    Firing#firing{queues = barrel_p2p_reminder_queues:deliver(Receiver, Id, {Run, Payload, Lane}, Now, Queues)}.

%% Does nothing if the map has a later run already.
finish(Id, SentAt, Run, #firing{writes = Writes} = Firing) ->
    case [Reminder || {ok, #{run := Current} = Reminder} <- [barrel_p2p_reminder_store:read(Id)], index_run(Current) =:= Run] of
        [Reminder] -> Firing#firing{writes = barrel_p2p_reminder_writes:finish(Id, Reminder, SentAt, Writes)};
        [] -> Firing
    end.

%%%===================================================================
%%% Counts
%%%===================================================================

%% @doc Returns the queues in whose rings this node belongs.
-spec wanted_queues(Now :: integer(), firing()) -> [queue()].
wanted_queues(Now, #firing{queues = Queues, pools = Pools}) ->
    lists:uniq(barrel_p2p_reminder_queues:wanted(Now, Queues) ++ barrel_p2p_reminder_pools:wanted(Pools)).

%% @doc Whether a process has unacknowledged runs.
-spec has_runs(pid(), firing()) -> boolean().
has_runs(Pid, #firing{queues = Queues}) ->
    barrel_p2p_reminder_queues:has_runs(Pid, Queues).

%% @doc Whether a worker of a queue has room for a run, and nothing waits in its mailbox.
-spec has_spare(queue(), firing()) -> boolean().
has_spare(Queue, #firing{queues = Queues, pools = Pools}) ->
    barrel_p2p_reminder_pools:has_room(Queue, Pools) orelse barrel_p2p_reminder_queues:has_spare(Queue, Queues).

%% @doc Counts the subscribers, the reminders that a drain waits for, and for each queue the workers and their runs.
-spec counts(firing()) -> barrel_p2p_reminder_server:counts().
counts(#firing{subscribers = Subscribers, mailboxes = Mailboxes, queues = Queues, pools = Pools, writes = Writes}) ->
    ByPool = barrel_p2p_reminder_pools:counts(Pools),
    AddPool = fun(Queue, #{running := Running}, Sums) ->
        {Workers, Runs} = maps:get(Queue, Sums, {0, 0}),
        Sums#{Queue => {Workers + 1, Runs + Running}}
    end,
    ByQueue = maps:fold(AddPool, barrel_p2p_reminder_queues:counts(Queues), ByPool),
    Open = length(barrel_p2p_reminder_mailboxes:ids(Mailboxes)) + lists:sum([Runs || {_, Runs} <- maps:values(ByQueue)]),
    Unread = Open + barrel_p2p_reminder_writes:count(Writes),
    #{subscribers => length(Subscribers), unread => Unread, queues => ByQueue, pools => ByPool}.
