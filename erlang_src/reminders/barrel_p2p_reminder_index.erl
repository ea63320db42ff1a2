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
-export([find/2, find_taken/1, attempts/1, next_at/1, next_at/2, earliest/3, earliest/4, failed/1]).
-export([list_due/3, size/0, counts/1, queues/1, fold/2]).
%% Writing
-export([create/0, put/3, remove/1, activate/2, deactivate/2]).
-export([take_next/2, take_due/2, defer/2, give_back/2, set_done/1, set_attempts/2]).

-export_type([state/0, run/0, lane/0, filter/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type queue() :: barrel_p2p_reminder_store:queue().
-type partition() :: barrel_p2p_ring_rendezvous:partition().
-type run() :: barrel_p2p_fences:fence() | failed.
-type attempts() :: barrel_p2p_reminder_store:attempts() | none.
%% A time is the place in the order of firing. `idle': another node owns the partition, or the run is
%% set aside. `taken': the run is delivered. `done': it waits for a write to the map.
-type state() :: integer() | idle | taken | done.
%% The runs with attempts have their own order, so that the others can pass them.
-type lane() :: regular | retry.
%% `pending' is all that is not set aside. `delayed' is `retrying', or postponed without a failure.
-type filter() :: any | pending | delayed | retrying | set_aside.
-type counts() :: #{stored | owned | failed | retrying | set_aside | attempts => non_neg_integer()}.

%% {{EncodedQueue, partition(), EncodedKey, Fence}, FireAtMs, run(), state(), attempts()}
-define(ALL, barrel_p2p_reminders_by_key).
%% {{EncodedQueue, lane(), Time, KeyOfAll}}, for the rows whose state is a time
-define(DUE, barrel_p2p_reminders_by_time).
%% {queue(), Stored, Owned, Failed, Retrying, SetAside, Attempts}, while the queue has reminders
-define(COUNTS, barrel_p2p_reminders_by_queue).

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the entries for a key, by ascending fence.
-spec find(queue(), Key :: term()) -> [{barrel_p2p_fences:fence(), run(), state()}].
find(Queue, Key) ->
    ets:select(?ALL, [{{row_key({Queue, Key, '$1'}), '_', '$2', '$3', '_'}, [], [{{'$1', '$2', '$3'}}]}]).

%% @doc Returns the run of a reminder if it is delivered.
-spec find_taken(id()) -> {ok, barrel_p2p_fences:fence(), attempts()} | error.
find_taken(Id) ->
    case ets:lookup(?ALL, row_key(Id)) of
        [{_, _, Run, taken, Attempts}] when is_integer(Run) -> {ok, Run, Attempts};
        _ -> error
    end.

%% @doc Returns the attempts of the current run of a reminder.
-spec attempts(id()) -> attempts().
attempts(Id) ->
    case ets:lookup(?ALL, row_key(Id)) of
        [{_, _, _, _, Attempts}] -> Attempts;
        [] -> none
    end.

%% @doc Like {@link next_at/2}, for the runs without attempts.
-spec next_at(queue()) -> integer() | undefined.
next_at(Queue) ->
    next_at(Queue, regular).

%% @doc Returns the earliest time of a lane in the active partitions of a queue.
-spec next_at(queue(), lane()) -> integer() | undefined.
next_at(Queue, Lane) ->
    try first_due(encode(Queue), Lane) of
        {At, _Row} -> At;
        none -> undefined
    catch
        %% the application is not running
        error:badarg -> undefined
    end.

first_due(Queue, Lane) ->
    case ets:next(?DUE, {Queue, Lane, -(1 bsl 63), 0}) of
        {Queue, Lane, At, Row} -> {At, Row};
        _ -> none
    end.

%% @doc Returns the first `Max' due runs of a lane, with their places in the order of firing.
-spec list_due(queue(), lane(), Max :: non_neg_integer()) ->
    [{integer(), barrel_p2p_job_starts:claim()}].
list_due(Queue, Lane, Max) ->
    list_after({encode(Queue), Lane, -(1 bsl 63), 0}, barrel_p2p_clock:now(millisecond), Max).

list_after(_Previous, _Now, 0) ->
    [];
list_after({Queue, Lane, _, _} = Previous, Now, Max) ->
    case ets:next(?DUE, Previous) of
        {Queue, Lane, Time, Row} = Next when Time =< Now ->
            [Entry] = ets:lookup(?ALL, Row),
            [{Time, {to_id(Row), to_attempt(Entry)}} | list_after(Next, Now, Max - 1)];
        _ ->
            []
    end.

to_attempt({_, _, Run, _, none}) -> {Run, 0};
to_attempt({_, _, Run, _, {Failed, _}}) -> {Run, Failed}.

%% @doc Returns the earliest `Max' entries in all partitions of a queue, or of all queues. Scans them.
-spec earliest({queue, queue()} | all, filter(), Max :: non_neg_integer()) -> [id()].
earliest(Queues, Filter, Max) ->
    earliest(Queues, Filter, fun(_Id) -> true end, Max).

%% @doc Like {@link earliest/3}, for the entries that a function accepts.
-spec earliest({queue, queue()} | all, filter(), fun((id()) -> boolean()), non_neg_integer()) -> [id()].
earliest(Queues, Filter, Accepts, Max) ->
    Pattern =
        case Queues of
            {queue, Queue} -> {encode(Queue), '_', '_', '_'};
            all -> '_'
        end,
    Guards = [{'=/=', '$2', done}, to_guard(Filter, '$3')],
    Spec = [{{Pattern, '$1', '_', '$2', '$3'}, Guards, [{{'$1', {element, 1, '$_'}}}]}],
    Keep = fun(Rows, Kept) -> merge_accepted(lists:sort(Rows), Kept, Accepts, Max) end,
    try fold_chunks(Keep, [], ets:select(?ALL, Spec, 1000)) of
        Earliest -> [to_id(Row) || {_At, Row} <- Earliest]
    catch
        error:badarg -> []
    end.

merge_accepted(Rows, Kept, _Accepts, Max) when Rows =:= []; Max =:= 0 ->
    lists:sublist(Kept, Max);
merge_accepted([New | _] = Rows, [Old | Kept], Accepts, Max) when Old < New ->
    [Old | merge_accepted(Rows, Kept, Accepts, Max - 1)];
merge_accepted([{_At, Row} = New | Rows], Kept, Accepts, Max) ->
    case Accepts(to_id(Row)) of
        true -> [New | merge_accepted(Rows, Kept, Accepts, Max - 1)];
        false -> merge_accepted(Rows, Kept, Accepts, Max)
    end.

to_guard(any, _Attempts) -> true;
to_guard(pending, Attempts) -> {'orelse', {'=:=', Attempts, none}, to_guard(delayed, Attempts)};
to_guard(delayed, Attempts) -> {is_integer, {element, 2, Attempts}};
to_guard(retrying, Attempts) -> {'andalso', to_guard(delayed, Attempts), {'>', {element, 1, Attempts}, 0}};
to_guard(set_aside, Attempts) -> {'=:=', {element, 2, Attempts}, set_aside}.

fold_chunks(_Fun, Acc, '$end_of_table') -> Acc;
fold_chunks(Fun, Acc, {Rows, Continuation}) -> fold_chunks(Fun, Fun(Rows, Acc), ets:select(Continuation)).

%% @doc Returns one reminder of a queue whose `next' function has failed, if there is any.
-spec failed(queue()) -> [id()].
failed(Queue) ->
    Spec = [{{{encode(Queue), '_', '_', '_'}, '_', failed, '_', '_'}, [], [{element, 1, '$_'}]}],
    lists:map(fun to_id/1, barrel_p2p_ets:select(?ALL, Spec, 1)).

%% @doc Returns the number of all entries.
-spec size() -> non_neg_integer().
size() ->
    barrel_p2p_ets:size(?ALL).

%% @doc Counts the entries of a queue. `owned' wait in the active partitions, `failed' have a failing
%% `next' function, and `attempts' is the sum over those that are `retrying' or `set_aside'.
-spec counts(queue()) -> counts().
counts(Queue) ->
    Names = [stored, owned, failed, retrying, set_aside, attempts],
    try ets:lookup(?COUNTS, Queue) of
        [Row] -> maps:from_list(lists:zip(Names, tl(tuple_to_list(Row))));
        [] -> maps:from_keys(Names, 0)
    catch
        error:badarg -> maps:from_keys(Names, 0)
    end.

%% @doc Returns the first names of the queues that have entries.
-spec queues(Max :: pos_integer() | infinity) -> [queue()].
queues(Max) ->
    Spec = [{{'$1', '_', '_', '_', '_', '_', '_'}, [{'=/=', '$1', []}], ['$1']}],
    case Max of
        infinity -> barrel_p2p_ets:select(?COUNTS, Spec);
        _ -> barrel_p2p_ets:select(?COUNTS, Spec, Max)
    end.

%% @doc Folds over all entries. `Fun' may remove its entry.
-spec fold(fun((id(), Acc) -> Acc), Acc) -> Acc.
fold(Fun, Initial) ->
    ets:foldl(fun({Row, _, _, _, _}, Acc) -> Fun(to_id(Row), Acc) end, Initial, ?ALL).

%%%===================================================================
%%% Writing
%%%===================================================================

%% @doc Creates the tables.
-spec create() -> ok.
create() ->
    lists:foreach(fun(Table) -> ets:new(Table, [ordered_set, named_table, protected]) end, [?ALL, ?DUE, ?COUNTS]).

%% @doc Adds or changes an entry. Returns `ended' if its former run has ended by that.
-spec put(id(), {FireAtMs :: integer(), run(), attempts()}, IsActive :: boolean()) -> ok | ended.
put({Queue, _, _} = Id, {At, Run, Attempts}, IsActive) ->
    Row = row_key(Id),
    Waiting = {Row, At, Run, waiting(IsActive, At, Attempts), Attempts},
    case ets:lookup(?ALL, Row) of
        [] ->
            replace(Queue, none, Waiting);
        [{_, At, Run, _, Attempts}] ->
            ok;
        [{_, At, Run, State, _} = Old] when State =:= taken; State =:= done ->
            replace(Queue, Old, {Row, At, Run, State, Attempts});
        [Old] ->
            ok = replace(Queue, Old, Waiting),
            ended
    end.

waiting(false, _At, _Attempts) -> idle;
waiting(true, At, none) -> At;
waiting(true, _At, {_, set_aside}) -> idle;
waiting(true, At, {_, RetryAt}) -> max(At, RetryAt).

%% @doc Removes an entry, if it exists.
-spec remove(id()) -> ok.
remove(Id) ->
    update(Id, fun(_Entry) -> none end).

%% @doc Adds the idle entries of a partition to the order of times.
-spec activate(queue(), partition()) -> ok.
activate(Queue, Partition) ->
    Activate = fun({_, At, _, _, Attempts} = Entry) ->
        replace(Queue, Entry, with_state(Entry, waiting(true, At, Attempts)))
    end,
    lists:foreach(Activate, select(Queue, Partition, {'=:=', '$1', idle})).

%% @doc Undoes {@link activate/2}.
-spec deactivate(queue(), partition()) -> ok.
deactivate(Queue, Partition) ->
    Deactivate = fun(Entry) -> replace(Queue, Entry, with_state(Entry, idle)) end,
    lists:foreach(Deactivate, select(Queue, Partition, {is_integer, '$1'})).

select(Queue, Partition, Guard) ->
    ets:select(?ALL, [{{{encode(Queue), Partition, '_', '_'}, '_', '_', '$1', '_'}, [Guard], ['$_']}]).

%% @doc Takes the earliest entry of a lane, which must exist.
-spec take_next(queue(), lane()) -> id().
take_next(Queue, Lane) ->
    {_At, Row} = first_due(encode(Queue), Lane),
    [Entry] = ets:lookup(?ALL, Row),
    ok = replace(Queue, Entry, with_state(Entry, taken)),
    to_id(Row).

%% @doc Takes an entry of {@link list_due/3}, if that attempt is still due on this node.
-spec take_due(id(), Attempt :: {run(), non_neg_integer()}) -> boolean().
take_due({Queue, _, _} = Id, Attempt) ->
    Now = barrel_p2p_clock:now(millisecond),
    case [Entry || Entry <- ets:lookup(?ALL, row_key(Id)), to_attempt(Entry) =:= Attempt] of
        [{_, _, _, Time, _} = Due] when is_integer(Time), Time =< Now ->
            ok = replace(Queue, Due, with_state(Due, taken)),
            true;
        _ ->
            false
    end.

%% @doc Delays a waiting entry on this node.
-spec defer(id(), Ms :: pos_integer()) -> ok.
defer(Id, Ms) ->
    Until = barrel_p2p_clock:now(millisecond) + Ms,
    update(Id, fun
        ({_, _, _, Time, _} = Entry) when is_integer(Time) -> with_state(Entry, max(Time, Until));
        (Entry) -> Entry
    end).

%% @doc Undoes {@link take_next/2}. The run goes behind those that are due, so that runs which always
%% fail cannot fill the windows for good.
-spec give_back(id(), IsActive :: boolean()) -> ok.
give_back(Id, IsActive) ->
    Now = barrel_p2p_clock:now(millisecond),
    update(Id, fun
        ({_, _, _, taken, Attempts} = Entry) -> with_state(Entry, waiting(IsActive, Now, Attempts));
        (Entry) -> Entry
    end).

%% @doc Marks the run of an entry as ended.
-spec set_done(id()) -> ok.
set_done(Id) ->
    update(Id, fun(Entry) -> with_state(Entry, done) end).

%% @doc Sets the attempts of a run.
-spec set_attempts(id(), attempts()) -> ok.
set_attempts(Id, Attempts) ->
    update(Id, fun
        ({Row, At, Run, Time, _}) when is_integer(Time) -> {Row, At, Run, waiting(true, At, Attempts), Attempts};
        ({Row, At, Run, State, _}) -> {Row, At, Run, State, Attempts}
    end).

with_state({Row, At, Run, _, Attempts}, State) ->
    {Row, At, Run, State, Attempts}.

update({Queue, _, _} = Id, Change) ->
    case ets:lookup(?ALL, row_key(Id)) of
        [Entry] -> replace(Queue, Entry, Change(Entry));
        [] -> ok
    end.

%% One of the two entries may be `none'.
replace(Queue, Old, New) ->
    lists:foreach(fun(Key) -> ets:delete(?DUE, Key) end, due_keys(Old)),
    lists:foreach(fun(Key) -> ets:insert(?DUE, {Key}) end, due_keys(New)),
    case New of
        none -> true = ets:delete(?ALL, element(1, Old));
        _ -> true = ets:insert(?ALL, New)
    end,
    Changes = lists:zipwith(fun erlang:'-'/2, to_counts(New), to_counts(Old)),
    case ets:update_counter(?COUNTS, Queue, lists:enumerate(2, Changes), {Queue, 0, 0, 0, 0, 0, 0}) of
        [0 | _] ->
            true = ets:delete(?COUNTS, Queue),
            ok;
        _ ->
            ok
    end.

due_keys({Row, _, _, Time, none}) when is_integer(Time) -> [{element(1, Row), regular, Time, Row}];
due_keys({Row, _, _, Time, {0, _}}) when is_integer(Time) -> [{element(1, Row), regular, Time, Row}];
due_keys({Row, _, _, Time, _}) when is_integer(Time) -> [{element(1, Row), retry, Time, Row}];
due_keys(_Entry) -> [].

%% What an entry adds to the columns of ?COUNTS.
to_counts(none) ->
    [0, 0, 0, 0, 0, 0];
to_counts({_, _, Run, State, Attempts}) ->
    [1, count_if(is_integer(State)), count_if(Run =:= failed) | count_attempts(Attempts)].

count_attempts(none) -> [0, 0, 0];
count_attempts({Count, set_aside}) -> [0, 1, Count];
count_attempts({0, _SnoozedUntil}) -> [0, 0, 0];
count_attempts({Count, _RetryAt}) -> [1, 0, Count].

count_if(true) -> 1;
count_if(false) -> 0.

row_key({Queue, Key, Fence}) ->
    {encode(Queue), barrel_p2p_reminder_store:partition({Queue, Key, 0}), barrel_p2p_canonical:encode(Key), Fence}.

encode([]) -> [];
encode(Queue) -> barrel_p2p_canonical:encode(Queue).

%% The terms were encoded on this node, so decoding creates no atoms.
to_id({[], _Partition, Key, Fence}) -> {[], binary_to_term(Key), Fence};
to_id({Queue, _Partition, Key, Fence}) -> {binary_to_term(Queue), binary_to_term(Key), Fence}.
