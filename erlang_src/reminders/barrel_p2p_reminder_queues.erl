%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Delivers to subscribed workers. Applies each event to their windows
%%% ({@link barrel_p2p_reminder_windows}) and to the queues that it concerns
%%% ({@link barrel_p2p_reminder_workers}). Runs in {@link barrel_p2p_reminder_server}; times are
%%% monotonic milliseconds.
-module(barrel_p2p_reminder_queues).
-behaviour(barrel_p2p_reminder_delivery).

%% barrel_p2p_reminder_delivery
-export([new/0, choose/4, send/5, handle_event/3, is_crash/4, wanted/2, timeouts/2]).
%% API
-export([has_runs/2, list_pausing/3, count_workers/1, quorums/1, list_without_quorum/1]).
%% Internal, exported for tests
-export([subscribe/5, handle_crash/4, handle_stop/3, next/4, deliver/5, end_run/3, expire/4]).

-export_type([queues/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type queue() :: barrel_p2p_reminder_store:queue().
-type lane() :: barrel_p2p_reminder_index:lane().
-type receiver() :: barrel_p2p_reminder_windows:receiver().
-type outcome() :: barrel_p2p_reminder_delivery:outcome().
-type choice() :: {receiver(), barrel_p2p_reminder_delivery:source()}.
-type options() :: barrel_p2p_reminder_workers:options().

-record(queues, {
    by_name = #{} :: #{queue() => barrel_p2p_reminder_workers:workers()},
    windows = barrel_p2p_reminder_windows:new() :: barrel_p2p_reminder_windows:windows(),
    confirmations = barrel_p2p_reminder_confirmations:new() :: barrel_p2p_reminder_confirmations:confirmations(),
    %% the reserved workers at the last prune/3
    reserved = [] :: [{queue(), pid()}]
}).

-opaque queues() :: #queues{}.

%%%===================================================================
%%% barrel_p2p_reminder_delivery
%%%===================================================================

%% @doc Returns the state without workers.
-spec new() -> queues().
new() ->
    #queues{}.

%% @private
-spec choose(queue(), Due :: [lane()], Now :: integer(), queues()) ->
    {barrel_p2p_reminder_delivery:source(), choice(), queues()} | {none, queues()}.
choose(Name, Due, Now, #queues{by_name = ByName} = Queues) when is_map_key(Name, ByName) ->
    case next(Name, Due, Now, Queues) of
        {Source, Receiver, Rest} ->
            Quorum = to_quorum(map_get(Name, ByName)),
            case barrel_p2p_reminder_confirmations:check(Name, Quorum, Queues#queues.confirmations) of
                deliver -> {Source, {Receiver, Source}, Rest};
                {wait, Confirmations} -> {none, Queues#queues{confirmations = Confirmations}}
            end;
        {none, Rest} ->
            {none, Rest}
    end;
choose(_Name, _Due, _Now, Queues) ->
    {none, Queues}.

%% @private
-spec send(choice(), barrel_p2p_reminder_delivery:run(), term(), integer(), queues()) ->
    {[outcome()], queues()}.
send({Receiver, Source}, #{id := Id, fence := Fence}, Payload, Now, Queues) ->
    ok = count_repetition(Source),
    {[], deliver(Receiver, Id, {Fence, Payload, to_lane(Source)}, Now, Queues)}.

count_repetition(regular) -> ok;
count_repetition(_Source) -> barrel_p2p_coordination:count(retried_reminders).

to_lane(retry) -> retry;
to_lane(_Source) -> regular.

%% @private
-spec handle_event(barrel_p2p_reminder_delivery:event(), Now :: integer(), queues()) ->
    {[outcome()], queues()}.
handle_event({subscribe, Pid, Name, #{} = Options}, Now, Queues) ->
    {[], subscribe(Pid, Name, Options, Now, Queues)};
handle_event({unsubscribe, Pid}, _Now, Queues) ->
    {[], unsubscribe(Pid, Queues)};
handle_event({crash, Pid, Reason}, Now, Queues) ->
    case handle_crash(Pid, Reason, Now, Queues) of
        {{Id, #{max_attempts := Max}}, Paused} -> {[{Id, {crashed, Reason, Max}}], Paused};
        {none, Paused} -> {close_runs(Pid, Queues), Paused}
    end;
handle_event({stop, Pid, _Reason}, Now, Queues) ->
    {Ids, Rest} = handle_stop(Pid, Now, Queues),
    {close_runs(Pid, Queues) ++ return_runs(Ids), Rest};
handle_event({pause, Name}, Now, Queues) when Name =/= [] ->
    {[], store(Name, barrel_p2p_reminder_workers:handle_crash([], Now, find(Name, Queues)), Queues)};
handle_event({end_run, Id, Why}, _Now, Queues) ->
    {[{Id, closed}], end_run(Id, Why, Queues)};
handle_event({abandon, _Name, _Partition, Ids}, _Now, #queues{windows = Windows} = Queues) ->
    Own = [Id || Id <- Ids, barrel_p2p_reminder_windows:has_run(Id, Windows)],
    {return_runs(Own), lists:foldl(fun(Id, Acc) -> end_run(Id, obsolete, Acc) end, Queues, Own)};
handle_event({info, {timeout, Timer, {retry, Id}}}, Now, Queues) ->
    case expire(Id, Timer, Now, Queues) of
        {ok, Rest} ->
            ok = barrel_p2p_coordination:count(retried_reminders),
            {return_runs([Id]), Rest};
        error ->
            {[], Queues}
    end;
handle_event({info, Message}, _Now, #queues{confirmations = Confirmations} = Queues) ->
    {[], Queues#queues{confirmations = barrel_p2p_reminder_confirmations:handle_info(Message, Confirmations)}};
handle_event({step, IsLeft}, Now, Queues) ->
    {Ids, Rest} = prune(IsLeft, Now, Queues),
    Kept = barrel_p2p_reminder_confirmations:keep(quorums(Rest), Rest#queues.confirmations),
    {return_runs(Ids), Rest#queues{confirmations = Kept}};
handle_event(_Event, _Now, Queues) ->
    {[], Queues}.

close_runs(Pid, #queues{windows = Windows}) ->
    [{Id, closed} || Id <- barrel_p2p_reminder_windows:ids(Pid, Windows)].

return_runs(Ids) ->
    [{Id, returned} || Id <- Ids].

%%%===================================================================
%%% Workers
%%%===================================================================

%% @doc Adds a worker, or changes its options.
-spec subscribe(pid(), queue(), options(), Now :: integer(), queues()) -> queues().
subscribe(Pid, Name, Options, Now, Queues) ->
    store(Name, barrel_p2p_reminder_workers:put(Pid, Options, Now, find(Name, Queues)), Queues).

%% Ends the deliveries to a process. It may still acknowledge its runs.
unsubscribe(Pid, #queues{by_name = ByName, windows = Windows} = Queues) ->
    Rest = maps:map(fun(_, Workers) -> barrel_p2p_reminder_workers:remove(Pid, Workers) end, ByName),
    case barrel_p2p_reminder_windows:count(Pid, Windows) of
        0 ->
            {[], none, Others} = barrel_p2p_reminder_windows:remove_worker(Pid, Windows),
            Queues#queues{by_name = Rest, windows = Others};
        _ ->
            Queues#queues{by_name = Rest}
    end.

%% @doc Whether a run may have caused an exit. A supervisor also restarts a worker that returns or
%% exits with `shutdown', so that counts when it happens again with the same run.
-spec is_crash(pid(), Reason :: term(), Now :: integer(), queues()) -> boolean().
is_crash(Pid, Reason, Now, #queues{windows = Windows} = Queues) ->
    Oldest = barrel_p2p_reminder_windows:oldest(Pid, Windows),
    case {barrel_p2p_reminder_pause:classify_exit(Reason), Oldest} of
        {crashed, _} -> barrel_p2p_reminder_windows:is_known(Pid, Windows);
        {_, {_, isolated}} -> true;
        {aborted, none} when Reason =/= killed -> barrel_p2p_reminder_windows:is_known(Pid, Windows);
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
            {{Id, Options}, end_run(Id, obsolete, Paused)};
        _ ->
            {none, Paused}
    end.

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
remove_worker(Pid, #queues{by_name = ByName, windows = Windows} = Queues) ->
    {Ids, Sole, Rest} = barrel_p2p_reminder_windows:remove_worker(Pid, Windows),
    Subscribed = [
        Name
     || {Name, Workers} <- maps:to_list(ByName),
        barrel_p2p_reminder_workers:is_worker(Pid, Workers)
    ],
    Lost = maps:groups_from_list(fun({Name, _, _}) -> Name end, Ids),
    Removed = unsubscribe(Pid, Queues#queues{windows = Rest}),
    {maps:merge(maps:from_keys(Subscribed, []), Lost), Sole, Removed}.

%%%===================================================================
%%% Runs
%%%===================================================================

%% @doc Returns the next run of a queue, or the lane from which the caller takes it, and its worker.
-spec next(queue(), Due :: [lane()], Now :: integer(), queues()) ->
    {id() | lane(), receiver(), queues()} | {none, queues()}.
next(Name, Due, Now, #queues{windows = Windows, reserved = Reserved} = Queues) ->
    Context = #{due => Due, windows => Windows, reserved => [Pid || {By, Pid} <- Reserved, By =/= Name]},
    case barrel_p2p_reminder_workers:next(Now, Context, find(Name, Queues)) of
        {Next, Receiver, Workers} -> {Next, Receiver, store(Name, Workers, Queues)};
        {none, Workers} -> {none, store(Name, Workers, Queues)}
    end.

%% @doc Sends a run to the worker that {@link next/4} has returned.
-spec deliver(receiver(), id(), {barrel_p2p_fences:fence(), Payload :: term(), lane()}, integer(), queues()) ->
    queues().
deliver(Receiver, Id, {Fence, Payload, regular}, _Now, #queues{windows = Windows} = Queues) ->
    Queues#queues{windows = barrel_p2p_reminder_windows:deliver(Receiver, Id, Fence, Payload, Windows)};
deliver(Receiver, {Name, _, _} = Id, {Fence, Payload, retry}, Now, Queues) ->
    Workers = barrel_p2p_reminder_workers:start_retry(Id, Now, find(Name, Queues)),
    deliver(Receiver, Id, {Fence, Payload, regular}, Now, store(Name, Workers, Queues)).

%% @doc Ends a run.
-spec end_run(id(), acknowledged | obsolete, queues()) -> queues().
end_run({Name, _, _} = Id, Why, #queues{by_name = ByName, windows = Windows} = Queues) ->
    Taken = Queues#queues{windows = barrel_p2p_reminder_windows:take(Id, Why, Windows)},
    case ByName of
        #{Name := Workers} -> store(Name, barrel_p2p_reminder_workers:end_run(Id, Workers), Taken);
        _ -> Taken
    end.

%% @doc Ends the run of a timer. Returns `error' if it has ended already.
-spec expire(id(), Timer :: reference(), Now :: integer(), queues()) -> {ok, queues()} | error.
expire({Name, _, _} = Id, Timer, Now, #queues{windows = Windows} = Queues) ->
    case barrel_p2p_reminder_windows:expire(Id, Timer, Windows) of
        {ok, Rest} ->
            Workers = barrel_p2p_reminder_workers:handle_expiry(Id, Now, find(Name, Queues)),
            {ok, store(Name, Workers, Queues#queues{windows = Rest})};
        error ->
            error
    end.

%% Takes the runs that wait for their repetition and that match, and forgets unused queues.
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

%% @private
-spec wanted(Now :: integer(), queues()) -> [queue()].
wanted(Now, #queues{by_name = ByName}) ->
    [Name || {Name, Workers} <- maps:to_list(ByName), barrel_p2p_reminder_workers:is_wanted(Now, Workers)].

%% @private
-spec timeouts(Now :: integer(), queues()) -> [non_neg_integer()].
timeouts(Now, #queues{by_name = ByName}) ->
    Pauses = [barrel_p2p_reminder_workers:pause_left(Now, Workers) || Workers <- maps:values(ByName)],
    [Ms || Ms <- Pauses, Ms > 0].

%% @doc Whether a process has unacknowledged runs.
-spec has_runs(pid(), queues()) -> boolean().
has_runs(Pid, #queues{windows = Windows}) ->
    barrel_p2p_reminder_windows:count(Pid, Windows) > 0.

%% @doc Returns the workers of a queue whose exit can lead to a pause.
-spec list_pausing(queue(), Now :: integer(), queues()) -> [pid()].
list_pausing(Name, Now, #queues{windows = Windows} = Queues) ->
    barrel_p2p_reminder_workers:list_pausing(Now, Windows, find(Name, Queues)).

%% @doc Counts the workers of each queue.
-spec count_workers(queues()) -> #{queue() => non_neg_integer()}.
count_workers(#queues{by_name = ByName}) ->
    maps:map(fun(_Name, Workers) -> barrel_p2p_reminder_workers:count(Workers) end, ByName).

%% @doc Returns the quorum of each queue that has a worker.
-spec quorums(queues()) -> #{queue() => barrel_p2p_leader:quorum()}.
quorums(#queues{by_name = ByName}) ->
    Served = maps:filter(fun(_Name, Workers) -> barrel_p2p_reminder_workers:count(Workers) > 0 end, ByName),
    maps:map(fun(_Name, Workers) -> to_quorum(Workers) end, Served).

%% If the workers of a node differ, `majority' counts before a number, and `none' last.
to_quorum(Workers) ->
    case [Quorum || Quorum <- barrel_p2p_reminder_workers:quorums(Workers), Quorum =/= none] of
        [] -> none;
        Quorums -> lists:max(Quorums)
    end.

%% @doc Returns the queues that deliver nothing for lack of their quorum.
-spec list_without_quorum(queues()) -> [queue()].
list_without_quorum(#queues{confirmations = Confirmations}) ->
    barrel_p2p_reminder_confirmations:list_missing(Confirmations).

find(Name, #queues{by_name = ByName}) ->
    maps:get(Name, ByName, barrel_p2p_reminder_workers:new(Name)).

store(Name, Workers, #queues{by_name = ByName} = Queues) ->
    Queues#queues{by_name = ByName#{Name => Workers}}.
