%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The window of each subscribed worker: the order of its runs, and their timers. Runs in
%%% {@link barrel_p2p_reminder_server}, which receives `{timeout, Timer, {retry, id()}}'.
%%%
%%% The timer of a run starts when the earlier runs of its worker have ended, or a later one is
%%% acknowledged. A process has one mailbox, so that order covers all of its queues.
-module(barrel_p2p_reminder_windows).

%% API
-export([new/0, deliver/5, take/3, expire/3, remove_worker/2]).
-export([load/2, has_room/4, is_known/2, list_known/1, oldest/2, count/2, ids/2, has_run/2]).
%% Internal, exported for tests
-export([timed/1]).

-export_type([windows/0, mode/0, receiver/0, sole/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type queue() :: barrel_p2p_reminder_store:queue().
-type options() :: barrel_p2p_reminder_workers:options().
%% A worker gets no other run while it has an `isolated' one.
-type mode() :: shared | isolated.
-type receiver() :: {pid(), options(), mode()}.
%% The only run that a worker can have been working on.
-type sole() :: {id(), mode(), options()} | none.

-record(run, {
    receiver :: receiver(),
    fence :: barrel_p2p_fences:fence(),
    %% its place among the deliveries to its worker
    number :: pos_integer(),
    %% the worker had no other run at the delivery
    was_alone :: boolean(),
    timer :: reference() | undefined
}).

-record(worker, {
    deliveries = 0 :: non_neg_integer(),
    open = #{} :: #{queue() => non_neg_integer()},
    %% the open runs without a timer, by number
    untimed = gb_trees:empty() :: gb_trees:tree(pos_integer(), id()),
    mode = shared :: mode(),
    %% what has expired since a run last ended otherwise; the worker may still be busy with it
    expired = none :: none | id() | several,
    %% orders the workers by their last delivery
    last = 0 :: non_neg_integer()
}).

-record(windows, {
    open = #{} :: #{id() => #run{}},
    workers = #{} :: #{pid() => #worker{}}
}).

-opaque windows() :: #windows{}.

%%%===================================================================
%%% Changes
%%%===================================================================

%% @doc Returns the state without runs.
-spec new() -> windows().
new() ->
    #windows{}.

%% @doc Sends a run to a worker.
-spec deliver(receiver(), id(), barrel_p2p_fences:fence(), Payload :: term(), windows()) -> windows().
deliver({Pid, _, Mode} = Receiver, {Queue, Key, _} = Id, Fence, Payload, Windows) ->
    #worker{open = Open, untimed = Untimed, expired = Expired} = Worker = worker(Pid, Windows),
    Pid ! {barrel_p2p_reminder, Key, Payload, Fence},
    Number = Worker#worker.deliveries + 1,
    Run = #run{
        receiver = Receiver,
        fence = Fence,
        number = Number,
        was_alone = count_open(Worker) =:= 0 andalso (Expired =:= none orelse Expired =:= Id)
    },
    Busy = Worker#worker{
        deliveries = Number,
        open = Open#{Queue => maps:get(Queue, Open, 0) + 1},
        untimed = gb_trees:insert(Number, Id, Untimed),
        mode = Mode,
        last = erlang:unique_integer([monotonic, positive])
    },
    start_timers(Pid, Busy, 0, put_run(Id, Run, Windows)).

%% @doc Ends a run.
-spec take(id(), acknowledged | obsolete, windows()) -> windows().
take(Id, Why, #windows{open = Open} = Windows) ->
    case Open of
        #{Id := #run{receiver = {Pid, _, _}, number = Number} = Run} ->
            {Worker, Rest} = remove_run(Id, Run, Windows),
            Passed =
                case Why =:= acknowledged andalso has_overtaken(Id, Run, Worker) of
                    true -> Number;
                    false -> 0
                end,
            start_timers(Pid, Worker#worker{expired = none}, Passed, Rest);
        _ ->
            Windows
    end.

%% If the run is still in the mailbox, the acknowledgement is a late one of an expired delivery.
%% The length of the mailbox usually decides that, and saves a copy.
has_overtaken(_Id, #run{timer = Timer}, _Worker) when is_reference(Timer) ->
    false;
has_overtaken({_, Key, _}, #run{receiver = {Pid, _, _}, number = Number, fence = Fence}, Worker) ->
    case process_info(Pid, message_queue_len) of
        {message_queue_len, Length} when Length =< Worker#worker.deliveries - Number ->
            true;
        _ ->
            Unread = barrel_p2p_reminder_mailboxes:reminders_in(Pid),
            is_list(Unread) andalso not lists:member({Key, Fence}, Unread)
    end.

%% @doc Ends the run of a timer. Returns `error' if it has ended already.
-spec expire(id(), Timer :: reference(), windows()) -> {ok, windows()} | error.
expire(Id, Timer, #windows{open = Open} = Windows) ->
    case Open of
        #{Id := #run{timer = Timer, receiver = {Pid, _, _}} = Run} ->
            {Worker, Rest} = remove_run(Id, Run, Windows),
            Expired = add_expired(Id, Worker#worker.expired),
            {ok, start_timers(Pid, Worker#worker{expired = Expired}, 0, Rest)};
        _ ->
            error
    end.

add_expired(Id, none) -> Id;
add_expired(Id, Id) -> Id;
add_expired(_Id, _Other) -> several.

%% @doc Forgets a process, and returns its runs in the order of their delivery.
-spec remove_worker(pid(), windows()) -> {[id()], sole(), windows()}.
remove_worker(Pid, #windows{open = Open, workers = Workers} = Windows) ->
    Lost = list_runs(Pid, Windows),
    lists:foreach(fun({_, _, Run}) -> cancel_timer(Run) end, Lost),
    Ids = [Id || {_, Id, _} <- Lost],
    {Ids, find_sole(Lost), #windows{open = maps:without(Ids, Open), workers = maps:remove(Pid, Workers)}}.

find_sole([{_, Id, #run{was_alone = true, receiver = {_, Options, Mode}}}]) -> {Id, Mode, Options};
find_sole(_Lost) -> none.

%% The caller stores the returned worker.
remove_run({Queue, _, _} = Id, #run{receiver = {Pid, _, _}, number = Number} = Run, Windows) ->
    ok = cancel_timer(Run),
    #worker{open = Open, untimed = Untimed} = Worker = worker(Pid, Windows),
    Changed = Worker#worker{
        open = Open#{Queue := map_get(Queue, Open) - 1},
        untimed = gb_trees:delete_any(Number, Untimed),
        mode = shared
    },
    {Changed, Windows#windows{open = maps:remove(Id, Windows#windows.open)}}.

%% Stores a worker, with timers for its oldest run and for those with a number below `Passed'.
start_timers(Pid, #worker{untimed = Untimed} = Worker, Passed, #windows{workers = Workers} = Windows) ->
    case needs_timer(Worker, Passed) of
        true ->
            {_, Id, Rest} = gb_trees:take_smallest(Untimed),
            #run{receiver = {_, #{retry_ms := Ms}, _}} = Run = map_get(Id, Windows#windows.open),
            Timed = Run#run{timer = erlang:start_timer(Ms, self(), {retry, Id})},
            start_timers(Pid, Worker#worker{untimed = Rest}, Passed, put_run(Id, Timed, Windows));
        false ->
            Windows#windows{workers = Workers#{Pid => Worker}}
    end.

needs_timer(#worker{untimed = Untimed} = Worker, Passed) ->
    case gb_trees:size(Untimed) of
        0 ->
            false;
        Size ->
            {Oldest, _} = gb_trees:smallest(Untimed),
            Oldest < Passed orelse Size =:= count_open(Worker)
    end.

cancel_timer(#run{timer = undefined}) -> ok;
cancel_timer(#run{timer = Timer}) -> erlang:cancel_timer(Timer, [{async, true}, {info, false}]).

put_run(Id, Run, #windows{open = Open} = Windows) ->
    Windows#windows{open = Open#{Id => Run}}.

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns a term that is smallest for the worker that should get the next run.
-spec load(pid(), windows()) -> {IsLate :: boolean(), Open :: non_neg_integer(), Last :: integer()}.
load(Pid, Windows) ->
    #worker{expired = Expired, last = Last} = Worker = worker(Pid, Windows),
    {Expired =/= none, count_open(Worker), Last}.

%% @doc Whether a worker may get a further run of a queue.
-spec has_room(pid(), queue(), Window :: pos_integer(), windows()) -> boolean().
has_room(Pid, Queue, Window, Windows) ->
    case worker(Pid, Windows) of
        #worker{mode = isolated} ->
            false;
        #worker{open = #{Queue := Open}} when Open >= Window ->
            false;
        #worker{expired = none} ->
            is_process_alive(Pid);
        #worker{} ->
            %% The expired runs of a worker that hangs are still in its mailbox, which must not grow.
            Unread = barrel_p2p_reminder_mailboxes:reminders_in(Pid),
            is_list(Unread) andalso length(Unread) < Window
    end.

%% @doc Whether a process has been sent a run.
-spec is_known(pid(), windows()) -> boolean().
is_known(Pid, #windows{workers = Workers}) ->
    is_map_key(Pid, Workers).

%% @doc Returns the processes that have been sent a run.
-spec list_known(windows()) -> [pid()].
list_known(#windows{workers = Workers}) ->
    maps:keys(Workers).

%% @doc Returns the oldest run of a process.
-spec oldest(pid(), windows()) -> {id(), mode()} | none.
oldest(Pid, Windows) ->
    case list_runs(Pid, Windows) of
        [{_, Id, #run{receiver = {_, _, Mode}}} | _] -> {Id, Mode};
        [] -> none
    end.

list_runs(Pid, #windows{open = Open}) ->
    lists:sort([
        {Number, Id, Run}
     || {Id, #run{receiver = {Of, _, _}, number = Number} = Run} <- maps:to_list(Open), Of =:= Pid
    ]).

%% @doc Counts the runs of a process.
-spec count(pid(), windows()) -> non_neg_integer().
count(Pid, Windows) ->
    count_open(worker(Pid, Windows)).

%% @doc Returns the reminders that a process has.
-spec ids(pid(), windows()) -> [id()].
ids(Pid, Windows) ->
    [Id || {_, Id, _} <- list_runs(Pid, Windows)].

%% @doc Whether a worker has a reminder.
-spec has_run(id(), windows()) -> boolean().
has_run(Id, #windows{open = Open}) ->
    is_map_key(Id, Open).

%% @private Returns the reminders whose timer has started.
-spec timed(windows()) -> [id()].
timed(#windows{open = Open}) ->
    [Id || {Id, #run{timer = Timer}} <- maps:to_list(Open), Timer =/= undefined].

worker(Pid, #windows{workers = Workers}) ->
    maps:get(Pid, Workers, #worker{}).

count_open(#worker{open = Open}) ->
    lists:sum(maps:values(Open)).
