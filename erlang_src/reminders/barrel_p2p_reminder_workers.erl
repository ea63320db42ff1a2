%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The local workers of one queue: decides which run is next, and which worker gets it. Runs in
%%% {@link barrel_p2p_reminder_server}; times are monotonic milliseconds.
%%%
%%% Nothing is delivered in the pause after a crash. Otherwise the order is:
%%%
%%% ```
%%% suspects   the runs of a worker that has crashed        each alone
%%% retries    runs with attempts, whose delay has passed   alone, within a tenth of the time
%%% again      the runs of a worker that was stopped
%%% due        all others
%%% '''
%%%
%%% To deliver a run alone, a busy worker is reserved: it gets nothing until its runs have ended. One
%%% of them may take hours, so a reservation ends, and the next one lasts twice as long.
%%%
%%% A job can also make its worker exit with `normal' or `shutdown'. Such an exit therefore counts as a
%%% crash if the worker had a run alone, or if it is the second exit with the same run. It also does if
%%% the only worker of the node had open runs, and is then restarted.
-module(barrel_p2p_reminder_workers).

%% API
-export([new/1, put/4, remove/2, handle_stop/3, handle_crash/3, handle_expiry/3]).
-export([next/3, start_retry/3, end_run/2, drop/2]).
-export([count/1, is_worker/2, list_pausing/3, quorums/1]).
-export([reserved/1, was_left/3, pause_left/2, is_wanted/2, is_used/2]).

-export_type([workers/0, options/0, context/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type windows() :: barrel_p2p_reminder_windows:windows().
-type lane() :: barrel_p2p_reminder_index:lane().
-type options() :: #{
    window := pos_integer(),
    retry_ms := pos_integer(),
    max_attempts := pos_integer() | infinity,
    quorum := barrel_p2p_leader:quorum()
}.
%% `due' are the lanes that have a due run, and `reserved' the workers that other queues wait for.
-type context() :: #{due := [lane()], reserved := [pid()], windows := windows()}.

-record(workers, {
    name :: barrel_p2p_reminder_store:queue(),
    workers = #{} :: #{pid() => options()},
    %% the number of workers with each option `quorum'
    quorums = #{} :: #{barrel_p2p_leader:quorum() => pos_integer()},
    pause = none :: barrel_p2p_reminder_pause:pause(),
    suspects = [] :: [id()],
    again = [] :: [id()],
    retry = allowed :: allowed | {running, id(), Since :: integer()} | {barred, Until :: integer()},
    reservation = none ::
        none
        | {held, pid(), Until :: integer(), Ms :: pos_integer()}
        | {barred, Until :: integer(), NextMs :: pos_integer()},
    %% the oldest run of the worker that was stopped last
    left = none :: none | {id(), Until :: integer()}
}).

-opaque workers() :: #workers{}.

%% After time was lost to a bad run, the other runs get this many times as much.
-define(SHARE, 9).
-define(FIRST_RESERVATION_MS, 2000).

%%%===================================================================
%%% Workers
%%%===================================================================

%% @doc Returns a queue without workers.
-spec new(barrel_p2p_reminder_store:queue()) -> workers().
new(Name) ->
    #workers{name = Name}.

%% @doc Adds a worker, or changes its options. A new worker that follows one which has ended with open
%% runs is a restart. The supervisor counts it whatever the reason was, so the queue pauses.
-spec put(pid(), options(), Now :: integer(), workers()) -> workers().
put(Pid, Options, Now, #workers{workers = None, left = {Oldest, Until}} = Queue) when None =:= #{}, Now < Until ->
    Added = add_worker(Pid, Options, Queue),
    Added#workers{
        pause = barrel_p2p_reminder_pause:start(Now),
        %% remembered until that run has been delivered again
        left = {Oldest, Now + 2 * barrel_p2p_reminder_pause:duration_ms()}
    };
put(Pid, Options, Now, #workers{pause = Pause} = Queue) ->
    Added = add_worker(Pid, Options, delete_worker(Pid, Queue)),
    Added#workers{pause = barrel_p2p_reminder_pause:handle_subscribe(Now, Pause)}.

add_worker(Pid, Options, #workers{workers = Workers, quorums = Quorums} = Queue) ->
    Queue#workers{workers = Workers#{Pid => Options}, quorums = count_quorum(Options, 1, Quorums)}.

delete_worker(Pid, #workers{workers = Workers, quorums = Quorums} = Queue) ->
    case maps:take(Pid, Workers) of
        {Options, Rest} -> Queue#workers{workers = Rest, quorums = count_quorum(Options, -1, Quorums)};
        error -> Queue
    end.

count_quorum(#{quorum := Quorum}, Change, Quorums) ->
    case maps:get(Quorum, Quorums, 0) + Change of
        0 -> maps:remove(Quorum, Quorums);
        Count -> Quorums#{Quorum => Count}
    end.

%% @doc Ends the deliveries to a worker.
-spec remove(pid(), workers()) -> workers().
remove(Pid, #workers{reservation = {held, Pid, _, _}} = Queue) ->
    remove(Pid, Queue#workers{reservation = none});
remove(Pid, Queue) ->
    delete_worker(Pid, Queue).

%% @doc Keeps the runs of a worker that has ended without a crash. A retry is not kept, because it
%% must be delivered alone again: it is returned.
-spec handle_stop([id()], Now :: integer(), workers()) -> {[id()], workers()}.
handle_stop([], _Now, Queue) ->
    {[], Queue};
handle_stop([Id], _Now, #workers{retry = {running, Id, _}} = Queue) ->
    {[Id], Queue#workers{retry = allowed}};
handle_stop([Oldest | _] = Lost, Now, #workers{again = Again} = Queue) ->
    Until = Now + barrel_p2p_reminder_pause:duration_ms(),
    {[], Queue#workers{again = Again ++ Lost, left = {Oldest, Until}}}.

%% @doc Pauses the queue, and makes the runs of the worker suspects. The oldest is the likeliest
%% cause, and goes last so that the others need not wait for a second pause.
-spec handle_crash([id()], Now :: integer(), workers()) -> workers().
handle_crash([], Now, Queue) ->
    Queue#workers{pause = barrel_p2p_reminder_pause:start(Now), reservation = none};
handle_crash([Oldest | Others], Now, #workers{suspects = Suspects} = Queue) ->
    Charged = handle_expiry(Oldest, Now + barrel_p2p_reminder_pause:duration_ms(), Queue),
    handle_crash([], Now, Charged#workers{suspects = Suspects ++ Others ++ [Oldest]}).

%% @doc Handles a run that has taken the time until `End' without being acknowledged.
-spec handle_expiry(id(), End :: integer(), workers()) -> workers().
handle_expiry(Id, End, #workers{retry = {running, Id, Since}} = Queue) ->
    Queue#workers{retry = {barred, End + ?SHARE * (End - Since)}};
handle_expiry(_Id, _End, Queue) ->
    Queue.

%%%===================================================================
%%% Runs
%%%===================================================================

%% @doc Returns the next run, or the lane from which the caller takes it, and its worker.
-spec next(Now :: integer(), context(), workers()) ->
    {id() | lane(), barrel_p2p_reminder_windows:receiver(), workers()} | {none, workers()}.
next(Now, #{due := Due} = Context, #workers{suspects = Suspects, retry = Retry} = Queue) ->
    HasRetry = lists:member(retry, Due) andalso may_retry(Now, Retry),
    case pause_left(Now, Queue) of
        0 when Suspects =/= []; HasRetry -> next_isolated(Now, Context, Queue);
        0 -> next_shared(Context, Queue#workers{reservation = none});
        _ -> {none, Queue}
    end.

may_retry(_Now, allowed) -> true;
may_retry(_Now, {running, _, _}) -> false;
may_retry(Now, {barred, Until}) -> Now >= Until.

next_isolated(Now, #{windows := Windows} = Context, #workers{reservation = Reservation} = Queue) ->
    Ranked = rank(Windows, Queue),
    Idle = [Pid || Pid <- Ranked, barrel_p2p_reminder_windows:count(Pid, Windows) =:= 0],
    case {choose(Idle, Windows, Queue), Queue#workers.suspects} of
        {{Pid, Options}, [Id | Rest]} ->
            {Id, {Pid, Options, isolated}, Queue#workers{suspects = Rest, reservation = none}};
        {{Pid, Options}, []} ->
            {retry, {Pid, Options, isolated}, Queue#workers{reservation = none}};
        {none, _} ->
            next_shared(Context, Queue#workers{reservation = reserve(Ranked, Now, Reservation)})
    end.

reserve([], _Now, _Reservation) -> none;
reserve([Pid | _], Now, none) -> {held, Pid, Now + ?FIRST_RESERVATION_MS, ?FIRST_RESERVATION_MS};
reserve(_Ranked, Now, {held, _, Until, Ms}) when Now >= Until ->
    {barred, Now + ?SHARE * Ms, barrel_p2p_backoff:double(Ms, infinity)};
reserve([Pid | _], Now, {barred, Until, Ms}) when Now >= Until -> {held, Pid, Now + Ms, Ms};
reserve(_Ranked, _Now, Reservation) -> Reservation.

next_shared(#{due := Due}, #workers{again = []} = Queue) when Due =:= []; Due =:= [retry] ->
    {none, Queue};
next_shared(#{windows := Windows, reserved := Reserved}, #workers{again = Again} = Queue) ->
    Free = rank(Windows, Queue) -- (reserved(Queue) ++ Reserved),
    case {choose(Free, Windows, Queue), Again} of
        {{Pid, Options}, [Id | Rest]} -> {Id, {Pid, Options, shared}, Queue#workers{again = Rest}};
        {{Pid, Options}, []} -> {regular, {Pid, Options, shared}, Queue};
        {none, _} -> {none, Queue}
    end.

rank(Windows, #workers{workers = Workers}) ->
    Loads = [{barrel_p2p_reminder_windows:load(Pid, Windows), Pid} || Pid <- maps:keys(Workers)],
    [Pid || {_, Pid} <- lists:sort(Loads)].

choose([], _Runs, _Queue) ->
    none;
choose([Pid | Pids], Windows, #workers{name = Name, workers = Workers} = Queue) ->
    #{window := Window} = Options = map_get(Pid, Workers),
    case barrel_p2p_reminder_windows:has_room(Pid, Name, Window, Windows) of
        true -> {Pid, Options};
        false -> choose(Pids, Windows, Queue)
    end.

%% @doc Notes the delivery of a run that has attempts.
-spec start_retry(id(), Now :: integer(), workers()) -> workers().
start_retry(Id, Now, Queue) ->
    Queue#workers{retry = {running, Id, Now}}.

%% @doc Forgets a run.
-spec end_run(id(), workers()) -> workers().
end_run(Id, #workers{retry = {running, Id, _}} = Queue) ->
    end_run(Id, Queue#workers{retry = allowed});
end_run(Id, #workers{suspects = Suspects, again = Again} = Queue) ->
    Queue#workers{suspects = lists:delete(Id, Suspects), again = lists:delete(Id, Again)}.

%% @doc Takes the runs that wait for their repetition and that match.
-spec drop(fun((id()) -> boolean()), workers()) -> {[id()], workers()}.
drop(Matches, #workers{suspects = Suspects, again = Again} = Queue) ->
    Dropped = lists:filter(Matches, Suspects ++ Again),
    {Dropped, Queue#workers{suspects = Suspects -- Dropped, again = Again -- Dropped}}.

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Counts the subscribed workers.
-spec count(workers()) -> non_neg_integer().
count(#workers{workers = Workers}) ->
    map_size(Workers).

%% @doc Whether a process is subscribed.
-spec is_worker(pid(), workers()) -> boolean().
is_worker(Pid, #workers{workers = Workers}) ->
    is_map_key(Pid, Workers).

%% @doc Returns the workers whose exit can lead to a pause: those that have been sent a run. After a
%% worker has left open runs, the exit of any other can make the next subscription a restart.
-spec list_pausing(Now :: integer(), windows(), workers()) -> [pid()].
list_pausing(Now, _Windows, #workers{workers = Workers, left = {_, Until}}) when Now < Until ->
    maps:keys(Workers);
list_pausing(_Now, Windows, Queue) ->
    [Pid || Pid <- barrel_p2p_reminder_windows:list_known(Windows), is_worker(Pid, Queue)].

%% @doc Returns the distinct options `quorum' of the workers.
-spec quorums(workers()) -> [barrel_p2p_leader:quorum()].
quorums(#workers{quorums = Quorums}) ->
    maps:keys(Quorums).

%% @doc Returns the reserved worker, if there is one.
-spec reserved(workers()) -> [pid()].
reserved(#workers{reservation = {held, Pid, _, _}}) -> [Pid];
reserved(_Queue) -> [].

%% @doc Whether another worker has just ended, without a crash, with this as its oldest run.
-spec was_left(id(), Now :: integer(), workers()) -> boolean().
was_left(Id, Now, #workers{left = {Id, Until}}) -> Now < Until;
was_left(_Id, _Now, _Queue) -> false.

%% @doc Returns the rest of the pause, or 0.
-spec pause_left(Now :: integer(), workers()) -> non_neg_integer().
pause_left(Now, #workers{pause = Pause}) ->
    barrel_p2p_reminder_pause:time_left(Now, Pause).

%% @doc Whether this node belongs in the ring of the queue. It stays during a pause, because the
%% next owner would not know the suspects.
-spec is_wanted(Now :: integer(), workers()) -> boolean().
is_wanted(Now, #workers{workers = Workers} = Queue) ->
    map_size(Workers) > 0 orelse pause_left(Now, Queue) > 0.

%% @doc Whether the state must be kept.
-spec is_used(Now :: integer(), workers()) -> boolean().
is_used(Now, #workers{left = {_, Until}}) when Now < Until -> true;
is_used(Now, #workers{suspects = [], again = []} = Queue) -> is_wanted(Now, Queue);
is_used(_Now, _Queue) -> true.
