%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The reminders in the order of their keys and of their times. {@link barrel_p2p_reminder_server} owns the tables
%%% and is their only writer. The payloads stay in the map.
%%%
%%% Keys are stored encoded, because an ordered table takes 1 and 1.0 for the same key.
-module(barrel_p2p_reminder_index).

%% Reading
-export([fences/1, next_at/0, earliest/1, stats/0]).
%% Writing
-export([create/0, clear/0, put/3, remove/1, activate/1, deactivate/1, take_next/0]).

-export_type([map_key/0]).

-type partition() :: barrel_p2p_ring:partition().
-type map_key() :: {Key :: term(), barrel_p2p_fences:fence()}.

%% {{partition(), EncodedKey, Fence}, FireAtMs | done}; `done' waits for its removal from the map
-define(ALL, barrel_p2p_reminders_by_key).
%% {{FireAtMs, {partition(), EncodedKey, Fence}}}, for the active partitions
-define(DUE, barrel_p2p_reminders_by_time).

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the fences of the entries for a key, ascending.
-spec fences(Key :: term()) -> [barrel_p2p_fences:fence()].
fences(Key) ->
    {Partition, Encoded, _} = row_key({Key, 0}),
    row_fences(Partition, Encoded).

row_fences(Partition, Encoded) ->
    ets:select(?ALL, [{{{Partition, Encoded, '$1'}, '_'}, [], ['$1']}]).

%% @doc Returns the earliest time in the active partitions.
-spec next_at() -> integer() | undefined.
next_at() ->
    case ets:first(?DUE) of
        {At, _} -> At;
        '$end_of_table' -> undefined
    end.

%% @doc Returns the earliest `Max' entries of all partitions.
-spec earliest(Max :: non_neg_integer()) -> [map_key()].
earliest(Max) ->
    Keep = fun(Rows, Kept) -> lists:sublist(lists:merge(lists:sort(Rows), Kept), Max) end,
    try fold_chunks(Keep, [], ets:select(?ALL, [{{'$1', '$2'}, [{is_integer, '$2'}], [{{'$2', '$1'}}]}], 1000)) of
        Earliest -> [to_map_key(Row) || {_At, Row} <- Earliest]
    catch
        %% the application is not running
        error:badarg -> []
    end.

fold_chunks(_Fun, Acc, '$end_of_table') -> Acc;
fold_chunks(Fun, Acc, {Rows, Continuation}) -> fold_chunks(Fun, Fun(Rows, Acc), ets:select(Continuation)).

%% @doc Returns the counts that {@link barrel_p2p_reminder:stats/0} describes.
-spec stats() -> #{stored := non_neg_integer(), owned := non_neg_integer(), next_at := integer() | undefined}.
stats() ->
    try {ets:info(?ALL, size), ets:info(?DUE, size), next_at()} of
        {Stored, Owned, Next} -> #{stored => Stored, owned => Owned, next_at => Next}
    catch
        error:badarg -> #{stored => 0, owned => 0, next_at => undefined}
    end.

%%%===================================================================
%%% Writing
%%%===================================================================

%% @doc Creates the tables.
-spec create() -> ok.
create() ->
    lists:foreach(fun(Table) -> ets:new(Table, [ordered_set, named_table, protected]) end, [?ALL, ?DUE]).

%% @doc Removes all entries.
-spec clear() -> ok.
clear() ->
    lists:foreach(fun ets:delete_all_objects/1, [?ALL, ?DUE]).

%% @doc Adds or changes an entry. `Active' has the partitions that were activated.
-spec put(map_key(), FireAtMs :: integer(), Active :: #{partition() => _}) -> ok.
put(MapKey, At, Active) ->
    {Partition, _, _} = Row = row_key(MapKey),
    _ = [ets:delete(?DUE, {Old, Row}) || {_, Old} <- ets:lookup(?ALL, Row)],
    true = ets:insert(?ALL, {Row, At}),
    _ = is_map_key(Partition, Active) andalso ets:insert(?DUE, {{At, Row}}),
    ok.

%% @doc Removes an entry, if it exists.
-spec remove(map_key()) -> ok.
remove(MapKey) ->
    Row = row_key(MapKey),
    lists:foreach(fun({_, At}) -> ets:delete(?DUE, {At, Row}) end, ets:take(?ALL, Row)).

%% @doc Adds the entries of a partition to the order of times.
-spec activate(partition()) -> ok.
activate(Partition) ->
    lists:foreach(fun(Due) -> ets:insert(?DUE, {Due}) end, pending(Partition)).

%% @doc Undoes {@link activate/1}.
-spec deactivate(partition()) -> ok.
deactivate(Partition) ->
    lists:foreach(fun(Due) -> ets:delete(?DUE, Due) end, pending(Partition)).

pending(Partition) ->
    ets:select(?ALL, [{{{Partition, '_', '_'}, '$1'}, [{is_integer, '$1'}], [{{'$1', {element, 1, '$_'}}}]}]).

%% @doc Takes the earliest entry of the active partitions, which must exist, and the older ones for its key. Returns
%% whether it is the current reminder of its key, and the taken entries with the earliest one last.
-spec take_next() -> {current | replaced, [map_key(), ...]}.
take_next() ->
    {_At, {Partition, Encoded, Fence}} = ets:first(?DUE),
    {Taken, Newer} = lists:partition(fun(Other) -> Other =< Fence end, row_fences(Partition, Encoded)),
    Rows = [{Partition, Encoded, Other} || Other <- Taken],
    lists:foreach(fun mark_done/1, Rows),
    case Newer of
        [] -> {current, [to_map_key(Row) || Row <- Rows]};
        _ -> {replaced, [to_map_key(Row) || Row <- Rows]}
    end.

mark_done(Row) ->
    true = ets:delete(?DUE, {ets:lookup_element(?ALL, Row, 2), Row}),
    true = ets:insert(?ALL, {Row, done}).

row_key({Key, Fence}) ->
    {barrel_p2p_shard:partition(Key), barrel_p2p_canonical:encode(Key), Fence}.

%% The key was encoded on this node, so decoding creates no atoms.
to_map_key({_Partition, Encoded, Fence}) ->
    {binary_to_term(Encoded), Fence}.
