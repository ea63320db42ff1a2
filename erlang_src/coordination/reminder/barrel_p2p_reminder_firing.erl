%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Delivers the due reminders of the partitions that this node owns, and ends their runs. Runs in
%%% {@link barrel_p2p_reminder_server}; `Now' is in monotonic milliseconds.
-module(barrel_p2p_reminder_firing).

%% API
-export([new/0, subscribe/4, unsubscribe/2, handle_exit/4, ack/3, find/4, refresh/2, handle_info/2]).
-export([activate/3, deactivate/3, abandon/3, reset_ownership/1, is_active/2, step/3]).
-export([busy_partitions/1, wanted_queues/2, has_runs/2, counts/1]).

-export_type([firing/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type queue() :: barrel_p2p_reminder_store:queue().
-type partition() :: barrel_p2p_rendezvous:partition().

-record(firing, {
    %% the subscribers without a queue
    subscribers = [] :: [pid()],
    mailboxes = barrel_p2p_reminder_mailboxes:new() :: barrel_p2p_reminder_mailboxes:mailboxes(),
    queues = #{} :: #{queue() => barrel_p2p_reminder_workers:workers()},
    %% in milliseconds since 1970
    active = #{} :: #{{queue(), partition()} => Since :: integer()},
    writes :: barrel_p2p_reminder_writes:writes()
}).

-opaque firing() :: #firing{}.

%% The caller of `remind' removes the reminder that it replaces. After concurrent calls it is done here, this much later.
-define(REPLACED_MS, 2000).
%% Progress can arrive before its reminder, so it is removed only if it is still alone after this time.
-define(ORPHAN_MS, 60000).

%%%===================================================================
%%% Subscribers
%%%===================================================================

%% @doc Returns the state without subscribers and partitions.
-spec new() -> firing().
new() ->
    #firing{writes = barrel_p2p_reminder_writes:new()}.

%% @doc Adds a subscriber or a worker.
-spec subscribe(pid(), queue(), barrel_p2p_reminder_workers:options() | [], firing()) -> firing().
subscribe(Pid, [], [], #firing{subscribers = Subscribers} = Firing) ->
    Firing#firing{subscribers = ordsets:add_element(Pid, Subscribers)};
subscribe(Pid, Queue, Options, Firing) ->
    set_workers(Queue, barrel_p2p_reminder_workers:put(Pid, Options, workers(Queue, Firing)), Firing).

%% @doc Ends all subscriptions of a process.
-spec unsubscribe(pid(), firing()) -> firing().
unsubscribe(Pid, #firing{subscribers = Subscribers, mailboxes = Mailboxes, queues = Queues} = Firing) ->
    remove_read(Firing#firing{
        subscribers = ordsets:del_element(Pid, Subscribers),
        mailboxes = barrel_p2p_reminder_mailboxes:unsubscribe(Pid, Mailboxes),
        queues = maps:map(fun(_, Workers) -> barrel_p2p_reminder_workers:unsubscribe(Pid, Workers) end, Queues)
    }).

%% @doc Handles the exit of a subscriber or a worker.
-spec handle_exit(pid(), Reason :: term(), Now :: integer(), firing()) -> firing().
handle_exit(Pid, Reason, Now, #firing{subscribers = Subscribers, mailboxes = Mailboxes, queues = Queues} = Firing) ->
    remove_read(Firing#firing{
        subscribers = ordsets:del_element(Pid, Subscribers),
        mailboxes = barrel_p2p_reminder_mailboxes:handle_exit(Pid, Reason, Now, Mailboxes),
        queues = maps:map(fun(_, Workers) -> barrel_p2p_reminder_workers:handle_exit(Pid, Reason, Now, Workers) end, Queues)
    }).

%% @doc Ends a run of any queue, also if another node has delivered it.
-spec ack(Key :: term(), barrel_p2p_fences:fence(), firing()) -> firing().
ack(Key, Run, #firing{queues = Queues} = Firing) ->
    Find = fun(Names) -> [{Queue, Key, Fence} || Queue <- Names, {Fence, Of, State} <- barrel_p2p_reminder_index:find(Queue, Key), Of =:= Run, State =/= done] end,
    Found =
        case Find(maps:keys(Queues)) of
            [] -> Find(barrel_p2p_reminder_index:queues(infinity));
            Local -> Local
        end,
    case Found of
        [{Queue, _, _} = Id | _] ->
            {SentAt, Taken} = take_run(Queue, {Key, Run}, Firing),
            finish(Id, SentAt, Run, Taken);
        [] ->
            Firing
    end.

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
%%% The map
%%%===================================================================

%% @doc Updates the index after a change of a reminder or of its progress. Returns its time if this node has to fire it.
-spec refresh(id(), firing()) -> {At :: integer() | infinity, firing()}.
refresh({Queue, Key, _} = Id, Firing) ->
    case barrel_p2p_reminder_store:read(Id) of
        {ok, #{at := At, run := Run}} ->
            IsActive = is_active(Id, Firing),
            Ended = barrel_p2p_reminder_index:put(Id, At, index_run(Run), IsActive),
            _ = IsActive andalso length(barrel_p2p_reminder_index:find(Queue, Key)) > 1 andalso erlang:send_after(?REPLACED_MS, self(), {replaced, Queue, Key}),
            {lists:min([infinity | [At || IsActive]]), end_runs(Id, Ended, Firing)};
        error ->
            _ = barrel_p2p_reminder_store:is_orphan(Id) andalso erlang:send_after(?ORPHAN_MS, self(), {orphan, Id}),
            {infinity, end_runs(Id, barrel_p2p_reminder_index:remove(Id), Firing)}
    end.

index_run({failed, _, _, _}) -> failed;
index_run(Fence) -> Fence.

end_runs({Queue, Key, _}, [Run], Firing) when is_integer(Run) -> element(2, take_run(Queue, {Key, Run}, Firing));
end_runs(_Id, _Runs, Firing) -> Firing.

%% @doc Handles timers and the results of writes, and ignores other messages.
-spec handle_info(term(), firing()) -> firing().
handle_info({timeout, Timer, {retry, Queue, Run}}, Firing) ->
    {Expired, Workers} = barrel_p2p_reminder_workers:expire(Run, Timer, workers(Queue, Firing)),
    _ = [barrel_p2p_coordination:count(retried_reminders) || _ <- Expired],
    give_back(Expired, set_workers(Queue, Workers, Firing));
handle_info({replaced, Queue, Key}, #firing{writes = Writes} = Firing) ->
    case barrel_p2p_reminder_index:find(Queue, Key) of
        [_, _ | _] = Entries -> Firing#firing{writes = barrel_p2p_reminder_writes:remove_replaced({Queue, Key, element(1, lists:last(Entries))}, Writes)};
        _ -> Firing
    end;
handle_info({orphan, Id} = Message, #firing{writes = Writes} = Firing) ->
    case barrel_p2p_reminder_store:is_orphan(Id) andalso {owner, is_active(Id, Firing)} of
        {owner, true} -> Firing#firing{writes = barrel_p2p_reminder_writes:remove_progress(Id, Writes)};
        {owner, false} -> _ = erlang:send_after(?ORPHAN_MS, self(), Message), Firing;
        false -> Firing
    end;
handle_info(Message, #firing{writes = Writes} = Firing) ->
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
abandon(Queue, Partition, Firing) ->
    Matches = fun(Id) -> barrel_p2p_reminder_store:partition(Id) =:= Partition end,
    {Dropped, Workers} = barrel_p2p_reminder_workers:drop({all, Matches}, workers(Queue, Firing)),
    give_back(Dropped, deactivate(Queue, Partition, set_workers(Queue, Workers, Firing))).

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

%% A run that is repeated goes behind those that are due, so that runs which always fail cannot fill the windows for good.
give_back(Ids, Firing) ->
    Now = os:system_time(millisecond),
    _ = [
        barrel_p2p_reminder_index:set_state(Id, maps:get(is_active(Id, Firing), #{true => Now, false => idle}))
     || Id <- Ids, barrel_p2p_reminder_index:state(Id) =:= taken
    ],
    Firing.

%% @doc Returns the partitions with a reminder that is unread, unacknowledged or not yet removed.
-spec busy_partitions(firing()) -> #{{queue(), partition()} => []}.
busy_partitions(#firing{mailboxes = Mailboxes, queues = Queues, writes = Writes}) ->
    Open = lists:flatmap(fun barrel_p2p_reminder_workers:ids/1, maps:values(Queues)),
    maps:from_keys(lists:map(fun slot/1, barrel_p2p_reminder_mailboxes:ids(Mailboxes) ++ barrel_p2p_reminder_writes:ids(Writes) ++ Open), []).

%%%===================================================================
%%% Delivery
%%%===================================================================

%% @doc Removes what was read, and with `MayFire' delivers what is due. Returns the milliseconds until the next step is needed.
-spec step(Now :: integer(), MayFire :: boolean(), firing()) -> {timeout(), firing()}.
step(Now, MayFire, #firing{mailboxes = Mailboxes, queues = Queues} = Firing) ->
    Looked = remove_read(Firing#firing{mailboxes = barrel_p2p_reminder_mailboxes:look(Now, Mailboxes)}),
    Names = [[] | maps:keys(Queues)],
    Cleaned = lists:foldl(fun drop_released/2, Looked, Names),
    Clock = os:system_time(millisecond),
    Fired = remove_read(lists:foldl(fun(Queue, Acc) -> fire(Queue, Now, Clock, Acc) end, Cleaned, [Queue || MayFire, Queue <- Names])),
    %% What is due and was not delivered waits for an event.
    Times = [At - Clock || Queue <- Names, At <- [barrel_p2p_reminder_index:next_at(Queue)], is_integer(At), At > Clock],
    Looks = [max(0, At - Now) || At <- [barrel_p2p_reminder_mailboxes:deadline(Fired#firing.mailboxes)], is_integer(At)],
    Used = maps:filter(fun(_, Workers) -> barrel_p2p_reminder_workers:is_used(Now, Workers) end, Fired#firing.queues),
    {lists:min([infinity | Looks ++ Times]), Fired#firing{queues = Used}}.

%% The next owner repeats what a subscriber has left behind in a released partition.
drop_released([], #firing{mailboxes = Mailboxes} = Firing) ->
    {Dropped, Rest} = barrel_p2p_reminder_mailboxes:drop_again(fun(Id) -> not is_active(Id, Firing) end, Mailboxes),
    give_back(Dropped, Firing#firing{mailboxes = Rest});
drop_released(Queue, Firing) ->
    {Dropped, Rest} = barrel_p2p_reminder_workers:drop({again, fun(Id) -> not is_active(Id, Firing) end}, workers(Queue, Firing)),
    give_back(Dropped, set_workers(Queue, Rest, Firing)).

remove_read(#firing{mailboxes = Mailboxes, writes = Writes} = Firing) ->
    {Read, Rest} = barrel_p2p_reminder_mailboxes:take_read(Mailboxes),
    Firing#firing{mailboxes = Rest, writes = lists:foldl(fun barrel_p2p_reminder_writes:remove/2, Writes, Read)}.

fire(Queue, Now, Clock, #firing{writes = Writes} = Firing) ->
    %% `undefined' compares greater than any number
    IsDue = barrel_p2p_reminder_index:next_at(Queue) =< Clock,
    case barrel_p2p_reminder_writes:has_room(Writes) andalso take_next(Queue, IsDue, Now, Firing) of
        {Id, Receivers, Taken} -> fire(Queue, Now, Clock, deliver(Id, Receivers, Now, Taken));
        _ -> Firing
    end.

take_next([], IsDue, Now, #firing{subscribers = Subscribers, mailboxes = Mailboxes} = Firing) ->
    Again = barrel_p2p_reminder_mailboxes:take_again(Now, Mailboxes),
    IsReady = is_tuple(Again) orelse (Again =:= none andalso IsDue andalso barrel_p2p_reminder_mailboxes:has_room(Mailboxes)),
    %% The exit of a subscriber may still be in the mailbox.
    case {[Pid || IsReady, Pid <- Subscribers, node(Pid) =/= node() orelse is_process_alive(Pid)], Again} of
        {[], _} -> none;
        {Live, {Id, Rest}} -> {Id, Live, Firing#firing{mailboxes = Rest}};
        {Live, none} -> {barrel_p2p_reminder_index:take_next([]), Live, Firing}
    end;
take_next(Queue, IsDue, Now, Firing) ->
    Workers = workers(Queue, Firing),
    Again = barrel_p2p_reminder_workers:take_again(Now, Workers),
    case {(IsDue orelse Again =/= none) andalso barrel_p2p_reminder_workers:choose(Workers), Again} of
        {{ok, Pid}, {Id, Rest}} -> _ = barrel_p2p_coordination:count(retried_reminders), {Id, [Pid], set_workers(Queue, Rest, Firing)};
        {{ok, Pid}, none} -> {barrel_p2p_reminder_index:take_next(Queue), [Pid], Firing};
        _ -> none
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
    _ = barrel_p2p_reminder_index:remove(Id),
    element(2, refresh(Id, Firing)).

send({[], _, _} = Id, _Run, Payload, Subscribers, Now, #firing{mailboxes = Mailboxes} = Firing) ->
    ok = barrel_p2p_coordination:count(fired_reminders),
    Sent = barrel_p2p_reminder_mailboxes:deliver(Id, Payload, Subscribers, Now, Mailboxes),
    %% without a mailbox to follow, only the writes limit the deliveries
    case barrel_p2p_reminder_mailboxes:deadline(Sent) of
        infinity -> remove_read(Firing#firing{mailboxes = Sent});
        _ -> Firing#firing{mailboxes = Sent}
    end;
send({Queue, _, _} = Id, Run, Payload, [Pid], _Now, Firing) ->
    ok = barrel_p2p_coordination:count(fired_reminders),
    set_workers(Queue, barrel_p2p_reminder_workers:deliver(Pid, Id, Run, Payload, workers(Queue, Firing)), Firing).

%% Does nothing if the map has a later run already.
finish(Id, SentAt, Run, #firing{writes = Writes} = Firing) ->
    case [Reminder || {ok, #{run := Current} = Reminder} <- [barrel_p2p_reminder_store:read(Id)], index_run(Current) =:= Run] of
        [Reminder] -> Firing#firing{writes = barrel_p2p_reminder_writes:finish(Id, Reminder, SentAt, Writes)};
        [] -> Firing
    end.

take_run(Queue, Run, #firing{queues = Queues} = Firing) when is_map_key(Queue, Queues) ->
    {SentAt, Workers} = barrel_p2p_reminder_workers:take(Run, map_get(Queue, Queues)),
    {SentAt, set_workers(Queue, Workers, Firing)};
take_run(_Queue, _Run, Firing) ->
    {undefined, Firing}.

workers(Queue, #firing{queues = Queues}) ->
    maps:get(Queue, Queues, barrel_p2p_reminder_workers:new()).

set_workers(Queue, Workers, #firing{queues = Queues} = Firing) ->
    Firing#firing{queues = Queues#{Queue => Workers}}.

%%%===================================================================
%%% Counts
%%%===================================================================

%% @doc Returns the queues in whose rings this node belongs.
-spec wanted_queues(Now :: integer(), firing()) -> [queue()].
wanted_queues(Now, #firing{queues = Queues}) ->
    [Queue || {Queue, Workers} <- maps:to_list(Queues), barrel_p2p_reminder_workers:is_wanted(Now, Workers)].

%% @doc Whether a process has unacknowledged runs.
-spec has_runs(pid(), firing()) -> boolean().
has_runs(Pid, #firing{queues = Queues}) ->
    lists:any(fun(Workers) -> barrel_p2p_reminder_workers:has_runs(Pid, Workers) end, maps:values(Queues)).

%% @doc Counts the subscribers, the reminders that a drain waits for, and for each queue the workers and their runs.
-spec counts(firing()) -> barrel_p2p_reminder_server:counts().
counts(#firing{subscribers = Subscribers, mailboxes = Mailboxes, queues = Queues, writes = Writes}) ->
    ByQueue = maps:map(fun(_, Workers) -> barrel_p2p_reminder_workers:count(Workers) end, Queues),
    Open = length(barrel_p2p_reminder_mailboxes:ids(Mailboxes)) + lists:sum([Runs || {_, Runs} <- maps:values(ByQueue)]),
    #{subscribers => length(Subscribers), unread => Open + barrel_p2p_reminder_writes:count(Writes), queues => ByQueue}.
