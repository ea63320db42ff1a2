%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The reminders in the order of their keys and of their times. {@link barrel_p2p_reminder_server} owns the tables
%%% and is their only writer. The payloads stay in the map.
%%%
%%% Keys are stored encoded, because an ordered table takes 1 and 1.0 for the same key. Names of queues are, because an
%%% atom can be a pattern.
-module(barrel_p2p_reminder_index).

%% Reading
-export([find/2, state/1, next_at/1, earliest/2, failed/1, size/0, counts/1, queues/1, fold/2]).
%% Writing
-export([create/0, put/4, remove/1, activate/2, deactivate/2, take_next/1, set_state/2]).

-export_type([state/0, run/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type queue() :: barrel_p2p_reminder_store:queue().
-type partition() :: barrel_p2p_rendezvous:partition().
-type run() :: barrel_p2p_fences:fence() | failed.
%% A time is the place in the order of firing. `idle': another node owns the partition. `taken': the run is delivered.
%% `done': it waits for a write to the map.
-type state() :: integer() | idle | taken | done.
-type counts() :: #{stored | owned | failed => non_neg_integer()}.

%% {{EncodedQueue, partition(), EncodedKey, Fence}, FireAtMs, run(), state()}
-define(ALL, barrel_p2p_reminders_by_key).
%% {{EncodedQueue, Time, KeyOfAll}}, for the rows whose state is a time
-define(DUE, barrel_p2p_reminders_by_time).
%% {queue(), Stored, Owned, Failed}, while the queue has reminders
-define(COUNTS, barrel_p2p_reminders_by_queue).

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the entries for a key, by ascending fence.
-spec find(queue(), Key :: term()) -> [{barrel_p2p_fences:fence(), run(), state()}].
find(Queue, Key) ->
    ets:select(?ALL, [{{row_key({Queue, Key, '$1'}), '_', '$2', '$3'}, [], [{{'$1', '$2', '$3'}}]}]).

%% @doc Returns the state of a reminder.
-spec state(id()) -> state() | absent.
state(Id) ->
    case ets:lookup(?ALL, row_key(Id)) of
        [{_, _, _, State}] -> State;
        [] -> absent
    end.

%% @doc Returns the earliest time in the active partitions of a queue.
-spec next_at(queue()) -> integer() | undefined.
next_at(Queue) ->
    try first_due(encode(Queue)) of
        {At, _Row} -> At;
        none -> undefined
    catch
        %% the application is not running
        error:badarg -> undefined
    end.

first_due(Queue) ->
    case ets:next(?DUE, {Queue, -(1 bsl 63), 0}) of
        {Queue, At, Row} -> {At, Row};
        _ -> none
    end.

%% @doc Returns the earliest `Max' entries in all partitions of a queue, or of all queues. Scans them.
-spec earliest({queue, queue()} | all, Max :: non_neg_integer()) -> [id()].
earliest(Queues, Max) ->
    Pattern =
        case Queues of
            {queue, Queue} -> {encode(Queue), '_', '_', '_'};
            all -> '_'
        end,
    Spec = [{{Pattern, '$1', '_', '$2'}, [{'=/=', '$2', done}], [{{'$1', {element, 1, '$_'}}}]}],
    Keep = fun(Rows, Kept) -> lists:sublist(lists:merge(lists:sort(Rows), Kept), Max) end,
    try fold_chunks(Keep, [], ets:select(?ALL, Spec, 1000)) of
        Earliest -> [to_id(Row) || {_At, Row} <- Earliest]
    catch
        error:badarg -> []
    end.

fold_chunks(_Fun, Acc, '$end_of_table') -> Acc;
fold_chunks(Fun, Acc, {Rows, Continuation}) -> fold_chunks(Fun, Fun(Rows, Acc), ets:select(Continuation)).

%% @doc Returns one reminder of a queue whose `next' function has failed, if there is any.
-spec failed(queue()) -> [id()].
failed(Queue) ->
    lists:map(fun to_id/1, barrel_p2p_ets:select(?ALL, [{{{encode(Queue), '_', '_', '_'}, '_', failed, '_'}, [], [{element, 1, '$_'}]}], 1)).

%% @doc Returns the number of all entries.
-spec size() -> non_neg_integer().
size() ->
    barrel_p2p_ets:size(?ALL).

%% @doc Counts the entries of a queue: all, those that wait in the active partitions, and those whose `next' has failed.
-spec counts(queue()) -> counts().
counts(Queue) ->
    try ets:lookup(?COUNTS, Queue) of
        [{_, Stored, Owned, Failed}] -> #{stored => Stored, owned => Owned, failed => Failed};
        [] -> #{stored => 0, owned => 0, failed => 0}
    catch
        error:badarg -> #{stored => 0, owned => 0, failed => 0}
    end.

%% @doc Returns the first names of the queues that have entries.
-spec queues(Max :: pos_integer() | infinity) -> [queue()].
queues(Max) ->
    Spec = [{{'$1', '_', '_', '_'}, [{'=/=', '$1', []}], ['$1']}],
    case Max of
        infinity -> barrel_p2p_ets:select(?COUNTS, Spec);
        _ -> barrel_p2p_ets:select(?COUNTS, Spec, Max)
    end.

%% @doc Folds over all entries. `Fun' may remove its entry.
-spec fold(fun((id(), Acc) -> Acc), Acc) -> Acc.
fold(Fun, Initial) ->
    ets:foldl(fun({Row, _, _, _}, Acc) -> Fun(to_id(Row), Acc) end, Initial, ?ALL).

%%%===================================================================
%%% Writing
%%%===================================================================

%% @doc Creates the tables.
-spec create() -> ok.
create() ->
    lists:foreach(fun(Table) -> ets:new(Table, [ordered_set, named_table, protected]) end, [?ALL, ?DUE, ?COUNTS]).

%% @doc Adds an entry or changes its run. Returns the former run if it has ended by that.
-spec put(id(), FireAtMs :: integer(), run(), IsActive :: boolean()) -> [run()].
put({Queue, _, _} = Id, At, Run, IsActive) ->
    Row = row_key(Id),
    case ets:lookup(?ALL, Row) of
        [{_, At, Run, _}] -> [];
        Old -> replace(Queue, Old, [{Row, At, Run, waiting(IsActive, At)}])
    end.

waiting(true, At) -> At;
waiting(false, _At) -> idle.

%% @doc Removes an entry, if it exists. Returns its run.
-spec remove(id()) -> [run()].
remove({Queue, _, _} = Id) ->
    replace(Queue, ets:take(?ALL, row_key(Id)), []).

%% @doc Adds the idle entries of a partition to the order of times.
-spec activate(queue(), partition()) -> ok.
activate(Queue, Partition) ->
    _ = [change(Queue, Entry, At) || {_, At, _, _} = Entry <- select(Queue, Partition, {'=:=', '$1', idle})],
    ok.

%% @doc Undoes {@link activate/2}.
-spec deactivate(queue(), partition()) -> ok.
deactivate(Queue, Partition) ->
    _ = [change(Queue, Entry, idle) || Entry <- select(Queue, Partition, {is_integer, '$1'})],
    ok.

select(Queue, Partition, Guard) ->
    ets:select(?ALL, [{{{encode(Queue), Partition, '_', '_'}, '_', '_', '$1'}, [Guard], ['$_']}]).

%% @doc Takes the earliest entry of the active partitions of a queue, which must exist.
-spec take_next(queue()) -> id().
take_next(Queue) ->
    {_At, Row} = first_due(encode(Queue)),
    _ = change(Queue, hd(ets:lookup(?ALL, Row)), taken),
    to_id(Row).

%% @doc Sets the state of an entry, if it exists.
-spec set_state(id(), state()) -> ok.
set_state({Queue, _, _} = Id, State) ->
    _ = [change(Queue, Entry, State) || Entry <- ets:lookup(?ALL, row_key(Id))],
    ok.

change(Queue, {Row, At, Run, _} = Entry, State) ->
    replace(Queue, [Entry], [{Row, At, Run, State}]).

replace(Queue, Old, New) ->
    {Removed, Added} = {due_keys(Old), due_keys(New)},
    _ = [ets:delete(?DUE, Key) || Key <- Removed],
    _ = [ets:insert(?DUE, {Key}) || Key <- Added],
    true = ets:insert(?ALL, New),
    Changes = [{2, length(New) - length(Old)}, {3, length(Added) - length(Removed)}, {4, count_failed(New) - count_failed(Old)}],
    _ = hd(ets:update_counter(?COUNTS, Queue, Changes, {Queue, 0, 0, 0})) =:= 0 andalso ets:delete(?COUNTS, Queue),
    [Run || {_, _, Run, _} <- Old].

due_keys(Entries) ->
    [{element(1, Row), Time, Row} || {Row, _, _, Time} <- Entries, is_integer(Time)].

count_failed([{_, _, failed, _}]) -> 1;
count_failed(_) -> 0.

row_key({Queue, Key, Fence}) ->
    {encode(Queue), barrel_p2p_reminder_store:partition({Queue, Key, 0}), barrel_p2p_canonical:encode(Key), Fence}.

encode([]) -> [];
encode(Queue) -> barrel_p2p_canonical:encode(Queue).

%% The terms were encoded on this node, so decoding creates no atoms.
to_id({[], _Partition, Key, Fence}) -> {[], binary_to_term(Key), Fence};
to_id({Queue, _Partition, Key, Fence}) -> {binary_to_term(Queue), binary_to_term(Key), Fence}.
