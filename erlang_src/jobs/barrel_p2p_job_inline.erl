%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs the jobs of a queue in the calling process.
%%%
%%% The caller first reserves the queue on each member. A member refuses that while it has a worker,
%%% and a worker that starts later gets no job until the reservation ends. All callers visit the
%%% members in the same order, so they take turns without a deadlock.
-module(barrel_p2p_job_inline).

%% API
-export([run/2]).

-type selection() :: #{keys => [term()], scheduled => boolean()}.

-define(BACKOFF, {1, 100}).
%% The ring of a worker that has just stopped may take this long to end.
-define(STOPPING_MS, 10000).
-define(SYNC_MS, 15000).

%% @doc Gives each selected job one attempt. The options of the worker are valid and complete.
-spec run(barrel_p2p_queue:options(), selection()) ->
    {ok, [{Key :: term(), barrel_p2p_queue:outcome()}]} | {error, barrel_p2p_queue:run_error()}.
run(#{queue := Queue} = Options, Selection) ->
    case barrel_p2p_job_list:await_index(Queue) of
        ok ->
            Nodes = lists:usort([node() | barrel_p2p_directory:members()]),
            with_reservations(Nodes, [], Options, Selection);
        {error, _} = Error ->
            Error
    end.

with_reservations([Node | Nodes], Reserved, #{queue := Queue} = Options, Selection) ->
    case reserve(Node, Queue, 1, barrel_p2p_time:deadline(?STOPPING_MS)) of
        ok ->
            try
                with_reservations(Nodes, [Node | Reserved], Options, Selection)
            after
                barrel_p2p_reminder_server:end_reservation(Node, Queue)
            end;
        {error, _} = Error ->
            Error
    end;
with_reservations([], Reserved, #{queue := Queue} = Options, Selection) ->
    case catch_up(Reserved -- [node()], Queue, Reserved) of
        ok -> run_each(select(Queue, Selection), Reserved, Options, []);
        {error, _} = Error -> Error
    end.

reserve(Node, Queue, Round, Deadline) ->
    case {barrel_p2p_reminder_server:reserve(Node, Queue), barrel_p2p_time:time_left(Deadline)} of
        {ok, _} ->
            ok;
        {{error, {reserved, Pid}}, _} when Pid =:= self() ->
            {error, nested};
        {{error, Reason}, Left} when Reason =:= has_worker; Reason =:= stopping, Left =:= 0 ->
            {error, {has_worker, Node}};
        {{error, unreachable}, _} ->
            {error, {unreachable, Node}};
        {{error, _ReservedOrStopping}, _} ->
            timer:sleep(barrel_p2p_backoff:delay(Round, ?BACKOFF)),
            reserve(Node, Queue, Round + 1, Deadline)
    end.

%% The results of the last worker or caller may still be on their way from another node.
catch_up([], Queue, Reserved) ->
    check_queue(Queue, Reserved);
catch_up([Node | Nodes], Queue, Reserved) ->
    case barrel_p2p_map_mark:fetch(all, [Node], ?SYNC_MS, barrel_p2p_time:deadline(2 * ?SYNC_MS)) of
        [{ok, _}] -> catch_up(Nodes, Queue, Reserved);
        [{error, _}] -> {error, {unreachable, Node}}
    end.

%% A node that has joined meanwhile has no reservation.
check_queue(Queue, Reserved) ->
    case ring_nodes(Queue) -- Reserved of
        [] -> barrel_p2p_job_list:await_index(Queue);
        [Node | _] -> {error, {has_worker, Node}}
    end.

ring_nodes(Queue) ->
    barrel_p2p_rings:list_nodes(barrel_p2p_reminder_store:ring(Queue)).

%% Jobs of the same millisecond keep the order of their fences, in which they were added.
select(Queue, Selection) ->
    Now = barrel_p2p_clock:now(millisecond),
    Jobs = [
        {At, Fence, Id}
     || Id <- barrel_p2p_job_list:select(Queue, key_test(Selection)),
        #{at := At, fence := Fence, state := State} <- barrel_p2p_job_list:read(Id),
        State =/= set_aside,
        At =< Now orelse maps:get(scheduled, Selection, false)
    ],
    [Id || {_, _, Id} <- lists:sort(Jobs)].

key_test(#{keys := Keys}) ->
    Set = maps:from_keys(lists:map(fun barrel_p2p_canonical:normalize/1, Keys), []),
    fun(Key) -> is_map_key(Key, Set) end;
key_test(_Selection) ->
    fun(_Key) -> true end.

run_each([], _Reserved, _Options, Outcomes) ->
    {ok, lists:reverse(Outcomes)};
run_each([{Queue, Key, _} = Id | Ids], Reserved, Options, Outcomes) ->
    case {check_queue(Queue, Reserved), barrel_p2p_reminder_store:read(Id)} of
        {ok, {ok, #{run := Run} = Reminder}} when is_integer(Run) ->
            case run_job(Id, Reminder, Options) of
                {ok, Outcome} -> run_each(Ids, Reserved, Options, [{Key, Outcome} | Outcomes]);
                {error, _} = Error -> Error
            end;
        {ok, _NoRun} ->
            run_each(Ids, Reserved, Options, Outcomes);
        {{error, _} = Error, _} ->
            Error
    end.

run_job({Queue, Key, _} = Id, #{run := Run, payload := Payload} = Reminder, #{run := Function} = Options) ->
    Attempt = barrel_p2p_reminder_attempts:count(maps:get(attempts, Reminder, none)) + 1,
    ScheduledAt = barrel_p2p_cron_owner:scheduled_at(Id, map_get(at, Reminder)),
    Info = #{fence => Run, attempt => Attempt, scheduled_at => ScheduledAt},
    Now = barrel_p2p_clock:now(millisecond),
    Job = Info#{id => Id, sent_at => Now, started => erlang:monotonic_time()},
    Result = barrel_p2p_job_result:call(Queue, Function, [Key, Payload, Info]),
    case store_result(Job, Result, Options) of
        ok -> {ok, to_outcome(Result)};
        {error, no_such_map} -> {error, not_started};
        {error, _} = Error -> Error
    end.

store_result(#{id := Id, fence := Run} = Job, Result, Options) ->
    case barrel_p2p_reminder_store:read(Id) of
        {ok, #{run := Run} = Reminder} ->
            {Outcome, Change} = barrel_p2p_reminder_attempts:decide(Result, Reminder, Options),
            ok = barrel_p2p_job_attempt:report(Job, Result, Outcome),
            barrel_p2p_map_internal:to_result(write(Change, Job, Reminder));
        _ ->
            barrel_p2p_job_attempt:report(Job, Result, obsolete)
    end.

write(finish, #{id := Id}, #{repeat := none}) ->
    remove(Id);
write(finish, #{id := Id, sent_at := SentAt}, Reminder) ->
    case barrel_p2p_reminder_repeat:advance(Id, Reminder, SentAt) of
        stop -> remove(Id);
        Written -> Written
    end;
write({Attempts, Text}, #{id := Id, fence := Run}, _Reminder) ->
    barrel_p2p_reminder_store:put_attempts(Id, Run, Attempts, Text).

%% The jobs that this one has replaced go first, so that none becomes the current one again.
remove({Queue, Key, Fence}) ->
    Results = [
        barrel_p2p_map:remove(barrel_p2p_reminder_store:map(), MapKey)
     || {Stored, _, _} <- barrel_p2p_reminder_index:find(Queue, Key),
        Stored =< Fence,
        MapKey <- barrel_p2p_reminder_store:map_keys({Queue, Key, Stored})
    ],
    case lists:keyfind(error, 1, Results) of
        false -> ok;
        Error -> Error
    end.

to_outcome(ok) -> done;
to_outcome({cancel, _}) -> cancelled;
to_outcome({snooze, _}) -> snoozed;
to_outcome({failed, #{reason := Reason}}) -> {failed, Reason}.
