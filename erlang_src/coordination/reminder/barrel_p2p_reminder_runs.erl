%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The unacknowledged runs of the local workers, and their timers. Runs in
%%% {@link barrel_p2p_reminder_server}, which receives `{timeout, Timer, {retry, id()}}'.
%%%
%%% The timer of a run starts when the earlier runs of its worker have ended, or a later one is
%%% acknowledged. A process has one mailbox, so that order covers all of its queues.
-module(barrel_p2p_reminder_runs).

%% API
-export([new/0, deliver/5, take/3, expire/3, remove_worker/2]).
-export([load/2, has_room/4, is_known/2, oldest/2, count/2, count_by_queue/1, ids/1]).
%% Internal, exported for tests
-export([timed/1]).

-export_type([runs/0, mode/0, receiver/0, sole/0]).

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
    timer :: reference() | undefined,
    %% in milliseconds since 1970
    sent_at :: integer()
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

-record(runs, {
    open = #{} :: #{id() => #run{}},
    workers = #{} :: #{pid() => #worker{}}
}).

-opaque runs() :: #runs{}.

%%%===================================================================
%%% Changes
%%%===================================================================

%% @doc Returns the state without runs.
-spec new() -> runs().
new() ->
    #runs{}.

%% @doc Sends a run to a worker.
-spec deliver(receiver(), id(), barrel_p2p_fences:fence(), Payload :: term(), runs()) -> runs().
deliver({Pid, _, Mode} = Receiver, {Queue, Key, _} = Id, Fence, Payload, Runs) ->
    #worker{open = Open, untimed = Untimed, expired = Expired} = Worker = worker(Pid, Runs),
    Pid ! {barrel_p2p_reminder, Key, Payload, Fence},
    Number = Worker#worker.deliveries + 1,
    Run = #run{
        receiver = Receiver,
        fence = Fence,
        number = Number,
        was_alone = count_open(Worker) =:= 0 andalso (Expired =:= none orelse Expired =:= Id),
        sent_at = os:system_time(millisecond)
    },
    Busy = Worker#worker{
        deliveries = Number,
        open = Open#{Queue => maps:get(Queue, Open, 0) + 1},
        untimed = gb_trees:insert(Number, Id, Untimed),
        mode = Mode,
        last = erlang:unique_integer([monotonic, positive])
    },
    start_timers(Pid, Busy, 0, put_run(Id, Run, Runs)).

%% @doc Ends a run. Returns the time of its delivery if a worker has it.
-spec take(id(), acknowledged | obsolete, runs()) -> {SentAt :: integer() | undefined, runs()}.
take(Id, Why, #runs{open = Open} = Runs) ->
    case Open of
        #{Id := #run{receiver = {Pid, _, _}, number = Number, sent_at = SentAt} = Run} ->
            {Worker, Rest} = remove_run(Id, Run, Runs),
            Passed =
                case Why =:= acknowledged andalso has_overtaken(Id, Run, Worker) of
                    true -> Number;
                    false -> 0
                end,
            {SentAt, start_timers(Pid, Worker#worker{expired = none}, Passed, Rest)};
        _ ->
            {undefined, Runs}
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
-spec expire(id(), Timer :: reference(), runs()) -> {ok, runs()} | error.
expire(Id, Timer, #runs{open = Open} = Runs) ->
    case Open of
        #{Id := #run{timer = Timer, receiver = {Pid, _, _}} = Run} ->
            {Worker, Rest} = remove_run(Id, Run, Runs),
            Expired = add_expired(Id, Worker#worker.expired),
            {ok, start_timers(Pid, Worker#worker{expired = Expired}, 0, Rest)};
        _ ->
            error
    end.

add_expired(Id, none) -> Id;
add_expired(Id, Id) -> Id;
add_expired(_Id, _Other) -> several.

%% @doc Forgets a process, and returns its runs in the order of their delivery.
-spec remove_worker(pid(), runs()) -> {[id()], sole(), runs()}.
remove_worker(Pid, #runs{open = Open, workers = Workers} = Runs) ->
    Lost = list_runs(Pid, Runs),
    lists:foreach(fun({_, _, Run}) -> cancel_timer(Run) end, Lost),
    Ids = [Id || {_, Id, _} <- Lost],
    {Ids, find_sole(Lost), #runs{open = maps:without(Ids, Open), workers = maps:remove(Pid, Workers)}}.

find_sole([{_, Id, #run{was_alone = true, receiver = {_, Options, Mode}}}]) -> {Id, Mode, Options};
find_sole(_Lost) -> none.

%% The caller stores the returned worker.
remove_run({Queue, _, _} = Id, #run{receiver = {Pid, _, _}, number = Number} = Run, Runs) ->
    ok = cancel_timer(Run),
    #worker{open = Open, untimed = Untimed} = Worker = worker(Pid, Runs),
    Changed = Worker#worker{
        open = Open#{Queue := map_get(Queue, Open) - 1},
        untimed = gb_trees:delete_any(Number, Untimed),
        mode = shared
    },
    {Changed, Runs#runs{open = maps:remove(Id, Runs#runs.open)}}.

%% Stores a worker, with timers for its oldest run and for those with a number below `Passed'.
start_timers(Pid, #worker{untimed = Untimed} = Worker, Passed, #runs{workers = Workers} = Runs) ->
    case needs_timer(Worker, Passed) of
        true ->
            {_, Id, Rest} = gb_trees:take_smallest(Untimed),
            #run{receiver = {_, #{retry_ms := Ms}, _}} = Run = map_get(Id, Runs#runs.open),
            Timed = Run#run{timer = erlang:start_timer(Ms, self(), {retry, Id})},
            start_timers(Pid, Worker#worker{untimed = Rest}, Passed, put_run(Id, Timed, Runs));
        false ->
            Runs#runs{workers = Workers#{Pid => Worker}}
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

put_run(Id, Run, #runs{open = Open} = Runs) ->
    Runs#runs{open = Open#{Id => Run}}.

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns a term that is smallest for the worker that should get the next run.
-spec load(pid(), runs()) -> {IsLate :: boolean(), Open :: non_neg_integer(), Last :: integer()}.
load(Pid, Runs) ->
    #worker{expired = Expired, last = Last} = Worker = worker(Pid, Runs),
    {Expired =/= none, count_open(Worker), Last}.

%% @doc Whether a worker may get a further run of a queue.
-spec has_room(pid(), queue(), Window :: pos_integer(), runs()) -> boolean().
has_room(Pid, Queue, Window, Runs) ->
    case worker(Pid, Runs) of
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
-spec is_known(pid(), runs()) -> boolean().
is_known(Pid, #runs{workers = Workers}) ->
    is_map_key(Pid, Workers).

%% @doc Returns the oldest run of a process.
-spec oldest(pid(), runs()) -> {id(), mode()} | none.
oldest(Pid, Runs) ->
    case list_runs(Pid, Runs) of
        [{_, Id, #run{receiver = {_, _, Mode}}} | _] -> {Id, Mode};
        [] -> none
    end.

list_runs(Pid, #runs{open = Open}) ->
    lists:sort([
        {Number, Id, Run}
     || {Id, #run{receiver = {Of, _, _}, number = Number} = Run} <- maps:to_list(Open), Of =:= Pid
    ]).

%% @doc Counts the runs of a process.
-spec count(pid(), runs()) -> non_neg_integer().
count(Pid, Runs) ->
    count_open(worker(Pid, Runs)).

%% @doc Counts the runs of each queue that has any.
-spec count_by_queue(runs()) -> #{queue() => pos_integer()}.
count_by_queue(#runs{workers = Workers}) ->
    Add = fun(_Pid, #worker{open = Open}, Sums) ->
        maps:merge_with(fun(_Queue, A, B) -> A + B end, Open, Sums)
    end,
    maps:filter(fun(_Queue, Count) -> Count > 0 end, maps:fold(Add, #{}, Workers)).

%% @doc Returns the reminders that workers have.
-spec ids(runs()) -> [id()].
ids(#runs{open = Open}) ->
    maps:keys(Open).

%% @private Returns the reminders whose timer has started.
-spec timed(runs()) -> [id()].
timed(#runs{open = Open}) ->
    [Id || {Id, #run{timer = Timer}} <- maps:to_list(Open), Timer =/= undefined].

worker(Pid, #runs{workers = Workers}) ->
    maps:get(Pid, Workers, #worker{}).

count_open(#worker{open = Open}) ->
    lists:sum(maps:values(Open)).
