%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The queues of this node. Applies each event to the open runs
%%% ({@link barrel_p2p_reminder_runs}) and to the queues that it concerns
%%% ({@link barrel_p2p_reminder_workers}). Runs in {@link barrel_p2p_reminder_server}; times are
%%% monotonic milliseconds.
-module(barrel_p2p_reminder_queues).

%% API
-export([new/0, subscribe/5, unsubscribe/2, is_crash/4, handle_crash/4, handle_stop/3, pause/3]).
-export([next/4, deliver/5, end_run/3, expire/4, prune/3]).
-export([names/1, wanted/2, pauses/2, has_runs/2, has_spare/2, ids/1, counts/1]).

-export_type([queues/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type queue() :: barrel_p2p_reminder_store:queue().
-type lane() :: barrel_p2p_reminder_index:lane().
-type receiver() :: barrel_p2p_reminder_runs:receiver().
-type options() :: barrel_p2p_reminder_workers:options().

-record(queues, {
    by_name = #{} :: #{queue() => barrel_p2p_reminder_workers:workers()},
    runs = barrel_p2p_reminder_runs:new() :: barrel_p2p_reminder_runs:runs(),
    %% the reserved workers at the last prune/3
    reserved = [] :: [{queue(), pid()}]
}).

-opaque queues() :: #queues{}.

%%%===================================================================
%%% Workers
%%%===================================================================

%% @doc Returns the state without workers.
-spec new() -> queues().
new() ->
    #queues{}.

%% @doc Adds a worker, or changes its options.
-spec subscribe(pid(), queue(), options(), Now :: integer(), queues()) -> queues().
subscribe(Pid, Name, Options, Now, Queues) ->
    store(Name, barrel_p2p_reminder_workers:put(Pid, Options, Now, find(Name, Queues)), Queues).

%% @doc Ends the deliveries to a process. It may still acknowledge its runs.
-spec unsubscribe(pid(), queues()) -> queues().
unsubscribe(Pid, #queues{by_name = ByName, runs = Runs} = Queues) ->
    Rest = maps:map(fun(_, Workers) -> barrel_p2p_reminder_workers:remove(Pid, Workers) end, ByName),
    case barrel_p2p_reminder_runs:count(Pid, Runs) of
        0 ->
            {[], none, Others} = barrel_p2p_reminder_runs:remove_worker(Pid, Runs),
            Queues#queues{by_name = Rest, runs = Others};
        _ ->
            Queues#queues{by_name = Rest}
    end.

%% @doc Whether a run may have caused an exit. A supervisor also restarts a worker that returns or
%% exits with `shutdown', so that counts when it happens again with the same run.
-spec is_crash(pid(), Reason :: term(), Now :: integer(), queues()) -> boolean().
is_crash(Pid, Reason, Now, #queues{runs = Runs} = Queues) ->
    Oldest = barrel_p2p_reminder_runs:oldest(Pid, Runs),
    case {barrel_p2p_reminder_pause:classify_exit(Reason), Oldest} of
        {crashed, _} -> barrel_p2p_reminder_runs:is_known(Pid, Runs);
        {_, {_, isolated}} -> true;
        {aborted, none} when Reason =/= killed -> barrel_p2p_reminder_runs:is_known(Pid, Runs);
        {_, none} -> false;
        {aborted, _} -> true;
        {_ReturnedOrStopped, {{Name, _, _} = Id, shared}} ->
            barrel_p2p_reminder_workers:was_left(Id, Now, find(Name, Queues))
    end.

%% @doc Removes a worker, and pauses its queues. Returns the run for which the crash is an attempt.
-spec handle_crash(pid(), Reason :: term(), Now :: integer(), queues()) ->
    {{id(), options()} | none, queues()}.
handle_crash(Pid, Reason, Now, Queues) ->
    {Lost, Sole, Removed} = remove_worker(Pid, Queues),
    Pause = fun(Name, Ids, Acc) ->
        store(Name, barrel_p2p_reminder_workers:handle_crash(Ids, Now, find(Name, Acc)), Acc)
    end,
    Paused = maps:fold(Pause, Removed, Lost),
    case {Sole, barrel_p2p_reminder_pause:classify_exit(Reason)} of
        %% A supervisor kills a worker that is slow to stop, so a kill counts only against a suspect.
        {{Id, Mode, Options}, Exit} when Exit =:= crashed; Mode =:= isolated ->
            {_, Ended} = end_run(Id, obsolete, Paused),
            {{Id, Options}, Ended};
        _ ->
            {none, Paused}
    end.

%% @doc Pauses a queue.
-spec pause(queue(), Now :: integer(), queues()) -> queues().
pause(Name, Now, Queues) ->
    store(Name, barrel_p2p_reminder_workers:handle_crash([], Now, find(Name, Queues)), Queues).

%% @doc Removes a worker that has not crashed. Returns the runs that go back to the index.
-spec handle_stop(pid(), Now :: integer(), queues()) -> {[id()], queues()}.
handle_stop(Pid, Now, Queues) ->
    {Lost, _Sole, Removed} = remove_worker(Pid, Queues),
    Keep = fun(Name, Ids, {Returned, Acc}) ->
        {More, Workers} = barrel_p2p_reminder_workers:handle_stop(Ids, Now, find(Name, Acc)),
        {More ++ Returned, store(Name, Workers, Acc)}
    end,
    maps:fold(Keep, {[], Removed}, Lost).

%% Returns the runs of the process for each of its queues.
remove_worker(Pid, #queues{by_name = ByName, runs = Runs} = Queues) ->
    {Ids, Sole, Rest} = barrel_p2p_reminder_runs:remove_worker(Pid, Runs),
    Subscribed = [
        Name
     || {Name, Workers} <- maps:to_list(ByName),
        lists:member(Pid, barrel_p2p_reminder_workers:pids(Workers))
    ],
    Lost = maps:groups_from_list(fun({Name, _, _}) -> Name end, Ids),
    Removed = unsubscribe(Pid, Queues#queues{runs = Rest}),
    {maps:merge(maps:from_keys(Subscribed, []), Lost), Sole, Removed}.

%%%===================================================================
%%% Runs
%%%===================================================================

%% @doc Returns the next run of a queue, or the lane from which the caller takes it, and its worker.
-spec next(queue(), Due :: [lane()], Now :: integer(), queues()) ->
    {id() | lane(), receiver(), queues()} | {none, queues()}.
next(Name, Due, Now, #queues{runs = Runs, reserved = Reserved} = Queues) ->
    Context = #{due => Due, runs => Runs, reserved => [Pid || {By, Pid} <- Reserved, By =/= Name]},
    case barrel_p2p_reminder_workers:next(Now, Context, find(Name, Queues)) of
        {Next, Receiver, Workers} -> {Next, Receiver, store(Name, Workers, Queues)};
        {none, Workers} -> {none, store(Name, Workers, Queues)}
    end.

%% @doc Sends a run to the worker that {@link next/4} has returned.
-spec deliver(receiver(), id(), {barrel_p2p_fences:fence(), Payload :: term(), lane()}, integer(), queues()) ->
    queues().
deliver(Receiver, Id, {Fence, Payload, regular}, _Now, #queues{runs = Runs} = Queues) ->
    Queues#queues{runs = barrel_p2p_reminder_runs:deliver(Receiver, Id, Fence, Payload, Runs)};
deliver(Receiver, {Name, _, _} = Id, {Fence, Payload, retry}, Now, Queues) ->
    Workers = barrel_p2p_reminder_workers:start_retry(Id, Now, find(Name, Queues)),
    deliver(Receiver, Id, {Fence, Payload, regular}, Now, store(Name, Workers, Queues)).

%% @doc Ends a run. Returns the time of its delivery if a worker has it.
-spec end_run(id(), acknowledged | obsolete, queues()) -> {SentAt :: integer() | undefined, queues()}.
end_run({Name, _, _} = Id, Why, #queues{by_name = ByName, runs = Runs} = Queues) ->
    {SentAt, Rest} = barrel_p2p_reminder_runs:take(Id, Why, Runs),
    Taken = Queues#queues{runs = Rest},
    case ByName of
        #{Name := Workers} ->
            {SentAt, store(Name, barrel_p2p_reminder_workers:end_run(Id, Workers), Taken)};
        _ ->
            {SentAt, Taken}
    end.

%% @doc Ends the run of a timer. Returns `error' if it has ended already.
-spec expire(id(), Timer :: reference(), Now :: integer(), queues()) -> {ok, queues()} | error.
expire({Name, _, _} = Id, Timer, Now, #queues{runs = Runs} = Queues) ->
    case barrel_p2p_reminder_runs:expire(Id, Timer, Runs) of
        {ok, Rest} ->
            Workers = barrel_p2p_reminder_workers:handle_expiry(Id, Now, find(Name, Queues)),
            {ok, store(Name, Workers, Queues#queues{runs = Rest})};
        error ->
            error
    end.

%% @doc Takes the runs that wait for their repetition and that match, and forgets unused queues.
-spec prune(fun((id()) -> boolean()), Now :: integer(), queues()) -> {[id()], queues()}.
prune(Matches, Now, #queues{by_name = ByName} = Queues) ->
    Prune = fun(Name, Workers, {Dropped, #queues{reserved = Reserved} = Acc}) ->
        {More, Rest} = barrel_p2p_reminder_workers:drop(Matches, Workers),
        Own = [{Name, Pid} || Pid <- barrel_p2p_reminder_workers:reserved(Rest)],
        case barrel_p2p_reminder_workers:is_used(Now, Rest) of
            true -> {More ++ Dropped, store(Name, Rest, Acc#queues{reserved = Own ++ Reserved})};
            false -> {More ++ Dropped, Acc}
        end
    end,
    maps:fold(Prune, {[], Queues#queues{by_name = #{}, reserved = []}}, ByName).

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the queues that have a state on this node.
-spec names(queues()) -> [queue()].
names(#queues{by_name = ByName}) ->
    maps:keys(ByName).

%% @doc Returns the queues in whose rings this node belongs.
-spec wanted(Now :: integer(), queues()) -> [queue()].
wanted(Now, Queues) ->
    [Name || Name <- names(Queues), barrel_p2p_reminder_workers:is_wanted(Now, find(Name, Queues))].

%% @doc Returns for each queue the rest of its pause, or 0.
-spec pauses(Now :: integer(), queues()) -> [non_neg_integer()].
pauses(Now, #queues{by_name = ByName}) ->
    [barrel_p2p_reminder_workers:pause_left(Now, Workers) || Workers <- maps:values(ByName)].

%% @doc Whether a process has unacknowledged runs.
-spec has_runs(pid(), queues()) -> boolean().
has_runs(Pid, #queues{runs = Runs}) ->
    barrel_p2p_reminder_runs:count(Pid, Runs) > 0.

%% @doc Whether a worker of a queue has room for a run, and nothing waits in its mailbox.
-spec has_spare(queue(), queues()) -> boolean().
has_spare(Name, #queues{runs = Runs} = Queues) ->
    barrel_p2p_reminder_workers:has_spare(Runs, find(Name, Queues)).

%% @doc Returns the reminders that workers have.
-spec ids(queues()) -> [id()].
ids(#queues{runs = Runs}) ->
    barrel_p2p_reminder_runs:ids(Runs).

%% @doc Counts the workers and the runs of each queue that has either.
-spec counts(queues()) -> #{queue() => {Workers :: non_neg_integer(), Runs :: non_neg_integer()}}.
counts(#queues{by_name = ByName, runs = Runs} = Queues) ->
    Open = barrel_p2p_reminder_runs:count_by_queue(Runs),
    Count = fun(Name, _) ->
        Pids = barrel_p2p_reminder_workers:pids(find(Name, Queues)),
        case {length(Pids), maps:get(Name, Open, 0)} of
            {0, 0} -> false;
            Counts -> {true, Counts}
        end
    end,
    maps:filtermap(Count, maps:merge(ByName, Open)).

find(Name, #queues{by_name = ByName}) ->
    maps:get(Name, ByName, barrel_p2p_reminder_workers:new(Name)).

store(Name, Workers, #queues{by_name = ByName} = Queues) ->
    Queues#queues{by_name = ByName#{Name => Workers}}.
