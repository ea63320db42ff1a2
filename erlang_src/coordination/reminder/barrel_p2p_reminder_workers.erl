%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The local workers of one queue, and their unacknowledged runs. Runs in {@link barrel_p2p_reminder_server}; times
%%% are monotonic milliseconds.
%%%
%%% The server receives `{timeout, Timer, {retry, Queue, run()}}' when the `retry_ms' of a run has passed.
-module(barrel_p2p_reminder_workers).

%% API
-export([new/0, put/3, unsubscribe/2, handle_exit/4, choose/1, deliver/5, take/2, expire/3, take_again/2, drop/2]).
-export([count/1, ids/1, has_runs/2, is_wanted/2, is_used/2]).

-export_type([workers/0, options/0, run/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type options() :: #{window := pos_integer(), retry_ms := pos_integer()}.
-type run() :: {Key :: term(), barrel_p2p_fences:fence()}.

-record(worker, {
    %% the window is 0 after `unsubscribe'
    window :: non_neg_integer(),
    retry_ms :: pos_integer(),
    open = 0 :: non_neg_integer(),
    %% the number of its last delivery
    last = 0 :: non_neg_integer(),
    %% a run has expired since its last acknowledgement
    is_late = false :: boolean()
}).

-record(delivery, {
    id :: id(),
    worker :: pid(),
    number :: pos_integer(),
    timer :: reference(),
    %% in milliseconds since 1970
    sent_at :: integer()
}).

-record(workers, {
    workers = #{} :: #{pid() => #worker{}},
    runs = #{} :: #{run() => #delivery{}},
    deliveries = 0 :: non_neg_integer(),
    %% the runs of workers that have exited, and the end of the delay after a crash
    again = [] :: [{run(), id()}],
    again_at :: integer() | undefined
}).

-opaque workers() :: #workers{}.

%% @doc Returns a queue without workers.
-spec new() -> workers().
new() ->
    #workers{}.

%% @doc Adds a worker, or changes its options.
-spec put(pid(), options(), workers()) -> workers().
put(Pid, #{window := Window, retry_ms := Ms}, #workers{workers = Workers} = Queue) ->
    Worker = maps:get(Pid, Workers, #worker{window = Window, retry_ms = Ms}),
    Queue#workers{workers = Workers#{Pid => Worker#worker{window = Window, retry_ms = Ms}}}.

%% @doc Ends the deliveries to a worker. It may still acknowledge its runs.
-spec unsubscribe(pid(), workers()) -> workers().
unsubscribe(Pid, Queue) ->
    update(Pid, fun(Worker) -> Worker#worker{window = 0} end, Queue).

%% @doc Removes a worker, and keeps its runs for {@link take_again/2}.
%%
%% After a crash they wait, and the oldest goes last. It is the likeliest cause, and must not hold up the others for good.
-spec handle_exit(pid(), Reason :: term(), Now :: integer(), workers()) -> workers().
handle_exit(Pid, Reason, Now, #workers{workers = Workers, runs = Runs} = Queue) ->
    Sorted = lists:sort([{Number, Run, Id} || {Run, #delivery{worker = Of, number = Number, id = Id}} <- maps:to_list(Runs), Of =:= Pid]),
    Lost = [{Run, Id} || {_, Run, Id} <- Sorted],
    #workers{again = Again} = Rest = remove_runs([Run || {Run, _} <- Lost], Queue#workers{workers = maps:remove(Pid, Workers)}),
    case {Lost, Reason =:= normal orelse barrel_p2p_reminder_mailboxes:is_stopped(Reason)} of
        {[Oldest | Others], false} ->
            #{Pid := #worker{retry_ms = Ms}} = Workers,
            Rest#workers{again = Again ++ Others ++ [Oldest], again_at = Now + min(Ms, barrel_p2p_reminder_mailboxes:crash_delay_ms())};
        _ ->
            Rest#workers{again = Again ++ Lost}
    end.

%% @doc Returns the worker for the next run: of those with room, the one with the fewest runs.
-spec choose(workers()) -> {ok, pid()} | none.
choose(#workers{workers = Workers}) ->
    Ranked = lists:sort([{IsLate, Open, Last, Pid} || {Pid, #worker{is_late = IsLate, open = Open, last = Last, window = Window}} <- maps:to_list(Workers), Open < Window]),
    case lists:search(fun({_, _, _, Pid}) -> can_receive(Pid, map_get(Pid, Workers)) end, Ranked) of
        {value, {_, _, _, Pid}} -> {ok, Pid};
        false -> none
    end.

%% The expired runs of a worker that hangs are still in its mailbox, which must not grow with each retry.
can_receive(Pid, #worker{is_late = true, window = Window}) ->
    Unread = barrel_p2p_reminder_mailboxes:reminders_in(Pid),
    is_list(Unread) andalso length(Unread) < Window;
can_receive(Pid, _Worker) ->
    is_process_alive(Pid).

%% @doc Sends a run to the worker that {@link choose/1} has returned.
-spec deliver(pid(), id(), barrel_p2p_fences:fence(), Payload :: term(), workers()) -> workers().
deliver(Pid, {Name, Key, _} = Id, Fence, Payload, #workers{workers = Workers, runs = Runs, deliveries = Count} = Queue) ->
    #{Pid := #worker{retry_ms = Ms, open = Open} = Worker} = Workers,
    Pid ! {barrel_p2p_reminder, Key, Payload, Fence},
    Timer = erlang:start_timer(Ms, self(), {retry, Name, {Key, Fence}}),
    Queue#workers{
        workers = Workers#{Pid := Worker#worker{open = Open + 1, last = Count + 1}},
        runs = Runs#{{Key, Fence} => #delivery{id = Id, worker = Pid, number = Count + 1, timer = Timer, sent_at = os:system_time(millisecond)}},
        deliveries = Count + 1
    }.

%% @doc Ends a run that is acknowledged or obsolete. Returns the time of its delivery if a worker has it.
-spec take(run(), workers()) -> {SentAt :: integer() | undefined, workers()}.
take(Run, #workers{runs = Runs, again = Again} = Queue) ->
    case Runs of
        #{Run := #delivery{worker = Pid, sent_at = SentAt}} -> {SentAt, set_late(Pid, false, remove_runs([Run], Queue))};
        _ -> {undefined, Queue#workers{again = [Entry || {Other, _} = Entry <- Again, Other =/= Run]}}
    end.

%% @doc Handles the timer of a run, and returns its reminder unless the run has ended.
-spec expire(run(), Timer :: reference(), workers()) -> {[id()], workers()}.
expire(Run, Timer, #workers{runs = Runs} = Queue) ->
    case Runs of
        #{Run := #delivery{timer = Timer, worker = Pid, id = Id}} -> {[Id], set_late(Pid, true, remove_runs([Run], Queue))};
        _ -> {[], Queue}
    end.

%% @doc Takes the next reminder of a worker that has exited.
-spec take_again(Now :: integer(), workers()) -> {id(), workers()} | none.
take_again(Now, #workers{again = [{_, Id} | Again], again_at = At} = Queue) when At =:= undefined; At =< Now ->
    {Id, Queue#workers{again = Again}};
take_again(_Now, _Queue) ->
    none.

%% @doc Takes the reminders that match: those that wait for a repetition, and with `all' also those of the workers.
-spec drop({again | all, fun((id()) -> boolean())}, workers()) -> {[id()], workers()}.
drop({Which, Matches}, #workers{runs = Runs, again = Again} = Queue) ->
    {Dropped, Kept} = lists:partition(fun({_, Id}) -> Matches(Id) end, Again),
    Open = [{Run, Id} || Which =:= all, {Run, #delivery{id = Id}} <- maps:to_list(Runs), Matches(Id)],
    {[Id || {_, Id} <- Dropped ++ Open], remove_runs([Run || {Run, _} <- Open], Queue#workers{again = Kept})}.

%% @doc Returns the number of subscribed workers, and of their unacknowledged runs.
-spec count(workers()) -> {Workers :: non_neg_integer(), Runs :: non_neg_integer()}.
count(#workers{workers = Workers, runs = Runs}) ->
    {length([Window || #worker{window = Window} <- maps:values(Workers), Window > 0]), map_size(Runs)}.

%% @doc Returns the reminders that workers have.
-spec ids(workers()) -> [id()].
ids(#workers{runs = Runs}) ->
    [Id || #delivery{id = Id} <- maps:values(Runs)].

%% @doc Whether a process has unacknowledged runs.
-spec has_runs(pid(), workers()) -> boolean().
has_runs(Pid, #workers{workers = Workers}) ->
    is_map_key(Pid, Workers) andalso (map_get(Pid, Workers))#worker.open > 0.

%% @doc Whether this node belongs in the ring of the queue. It stays during the delay after a crash, because the next owner
%% would deliver the cause at once.
-spec is_wanted(Now :: integer(), workers()) -> boolean().
is_wanted(Now, #workers{again_at = At} = Queue) ->
    element(1, count(Queue)) > 0 orelse (is_integer(At) andalso Now < At).

%% @doc Whether the state must be kept.
-spec is_used(Now :: integer(), workers()) -> boolean().
is_used(Now, #workers{workers = Workers, again = Again} = Queue) ->
    map_size(Workers) > 0 orelse Again =/= [] orelse is_wanted(Now, Queue).

remove_runs(Removed, Queue) ->
    Remove = fun(Run, #workers{runs = Runs} = Acc) ->
        {#delivery{worker = Pid, timer = Timer}, Rest} = maps:take(Run, Runs),
        ok = erlang:cancel_timer(Timer, [{async, true}, {info, false}]),
        update(Pid, fun(#worker{open = Open} = Worker) -> Worker#worker{open = Open - 1} end, Acc#workers{runs = Rest})
    end,
    lists:foldl(Remove, Queue, Removed).

set_late(Pid, IsLate, Queue) ->
    update(Pid, fun(Worker) -> Worker#worker{is_late = IsLate} end, Queue).

%% A worker that has unsubscribed is kept only while it has runs.
update(Pid, Change, #workers{workers = Workers} = Queue) ->
    case [Change(Worker) || #{Pid := Worker} <- [Workers]] of
        [#worker{window = 0, open = 0}] -> Queue#workers{workers = maps:remove(Pid, Workers)};
        [Changed] -> Queue#workers{workers = Workers#{Pid := Changed}};
        [] -> Queue
    end.
