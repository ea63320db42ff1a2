%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Limits the entries of a map that are no states: losses, markers, and the receipts that the
%%% sweeper has left. Every node of the entities removes them. The functions run in the caller.
%%%
%%% The latest 50,000 entries of each kind stay: markers at any age, and the others for a week. The
%%% markers and receipts before them are <em>extra</em>. They stay while a member may lack them, because it may
%%% return with a rival. That ends after a week, or when the states need their room.
-module(barrel_p2p_entity_map_expiry).

%% In the process of the index, which owns the table
-export([new_table/0, note_put/3, note_removal/2, has_receipt/3]).
%% API
-export([list/3, count/1, oldest_ms/0, has_deletions_since/2, remove_expired/2, make_room/2]).

-export_type([extra/0]).

-type spec() :: barrel_p2p_entity_spec:shared().
%% What remains after a pass. `overdue': the next pass would remove more.
-type extra() :: none | needed | overdue.

-record(row, {
    map_key :: barrel_p2p_map:key(),
    written_ms :: integer(),
    %% A marker from another side of a netsplit arrives long after its write. A member that has left
    %% in between lacks it.
    arrived_ms :: integer(),
    bytes :: pos_integer()
}).

-define(WEEK_MS, (7 * 86400000)).
%% For each kind. They leave most of a map to the states.
-define(MAX_ENTRIES, 50000).
-define(MAX_BYTES, (32 bsl 20)).
%% The removals that share one wait for the disk.
-define(BATCH, 100).
%% The sweeper has other work between two passes.
-define(MAX_PASS, 50000).
%% The percentages of a map's limits above which extra entries go. The rest takes the writes until the next
%% sweep, which can have many more bytes than entries.
-define(CROWDED_ENTRIES, 90).
-define(CROWDED_BYTES, 75).
%% Making room reads all extra entries, so it frees this percentage more.
-define(SLACK, 5).

%% The fields of a row in select/4.
-define(WRITTEN, '$1').
-define(ARRIVED, '$2').
-define(BYTES, '$3').

%% @doc Returns the item `expiring' of the shared table.
-spec new_table() -> ets:table().
new_table() ->
    ets:new(?MODULE, [{keypos, #row.map_key}]).

%% @doc Reports a write of any entry.
-spec note_put(barrel_p2p_map:key(), barrel_p2p_map:value(), ets:table()) -> ok.
note_put(MapKey, Value, Table) ->
    case find_time(MapKey, Value) of
        WallMs when is_integer(WallMs), WallMs > 0, WallMs < 1 bsl 47 ->
            true = ets:insert(Table, #row{
                map_key = MapKey,
                written_ms = WallMs,
                arrived_ms = barrel_p2p_clock:now(millisecond),
                bytes = erlang:external_size({MapKey, Value})
            }),
            ok;
        _ ->
            ok
    end.

find_time({Tag, _Key, _Id}, {WallMs, _}) when Tag =:= <<"lost">>; Tag =:= <<"read">> -> WallMs;
find_time({<<"deleted">>, _Key, _Fence}, WallMs) -> WallMs;
%% the note of a node of 0.4.0 about a netsplit
find_time({<<"apart">>, _Nodes, WallMs}, _Value) -> WallMs;
find_time(_MapKey, _Value) -> none.

%% @doc Reports a removal of any entry.
-spec note_removal(barrel_p2p_map:key(), ets:table()) -> ok.
note_removal(MapKey, Table) ->
    true = ets:delete(Table, MapKey),
    ok.

%% @doc Whether the table has the receipt of a version.
-spec has_receipt(barrel_p2p_entity:key(), barrel_p2p_entity_map_rank:fence(), ets:table()) -> boolean().
has_receipt(Key, Fence, Table) ->
    ets:member(Table, {<<"read">>, Key, Fence}).

%% @doc Returns the keys of the map that have this tag, and were written since that time.
-spec list(Tag :: binary(), SinceMs :: integer(), spec()) -> [barrel_p2p_map:key()].
list(Tag, SinceMs, Spec) ->
    [MapKey || #row{map_key = MapKey} <- select(Tag, [{'>=', ?WRITTEN, SinceMs}], '$_', Spec)].

%% @doc Returns the number of entries that will expire.
-spec count(spec()) -> non_neg_integer().
count(Spec) ->
    barrel_p2p_ets:size(barrel_p2p_entity_spec:fetch(expiring, Spec)).

%% @doc Returns the time before which losses and receipts expire.
-spec oldest_ms() -> integer().
oldest_ms() ->
    barrel_p2p_clock:now(millisecond) - ?WEEK_MS.

%% @doc Whether no marker that was written since that time can have expired. The map must be synced.
-spec has_deletions_since(WallMs :: integer(), spec()) -> boolean().
has_deletions_since(WallMs, Spec) ->
    Markers = list_sizes(<<"deleted">>, Spec),
    IsFarFromLimits = skip_within(?MAX_ENTRIES div 2, ?MAX_BYTES div 2, Markers) =:= [],
    HasOlder = lists:any(fun({Written, _Bytes}) -> Written =< WallMs end, Markers),
    IsFarFromLimits orelse HasOlder.

%% @doc Removes the entries that are too old, and those beyond the limits that no member needs. A member
%% may lack what has arrived here since `NeededMs'.
-spec remove_expired(NeededMs :: integer(), barrel_p2p_entity_spec:spec()) -> extra().
remove_expired(NeededMs, Spec) ->
    ok = expire(<<"lost">>, Spec),
    ok = expire(<<"apart">>, Spec),
    Receipts = expire_receipts(NeededMs, Spec),
    case expire_markers(NeededMs, Spec) of
        none -> Receipts;
        Markers -> Markers
    end.

expire(Tag, Spec) ->
    Oldest = oldest_ms(),
    Surplus = [Row || Row <- list_extra(Tag, Spec), Row#row.written_ms >= Oldest],
    ok = report_surplus(Tag, length(Surplus), Spec),
    _ = remove_rows(Surplus ++ list_old(Tag, Oldest, Spec), Spec),
    ok.

%% The receipt of a state shows whether that is a copy. Those of markers would double what the
%% deletions leave.
expire_receipts(NeededMs, Spec) ->
    Oldest = oldest_ms(),
    Table = barrel_p2p_entity_spec:fetch(expiring, Spec),
    IsWanted = fun(#row{map_key = {_Tag, Key, Fence}, arrived_ms = ArrivedMs}) ->
        ArrivedMs >= NeededMs andalso not ets:member(Table, {<<"deleted">>, Key, Fence})
    end,
    Extra = [Row || Row <- list_extra(<<"read">>, Spec), Row#row.written_ms >= Oldest],
    {Wanted, Unwanted} = lists:partition(IsWanted, Extra),
    _ = remove_rows(Unwanted ++ list_old(<<"read">>, Oldest, Spec), Spec),
    case Wanted of
        [] -> none;
        _ -> needed
    end.

expire_markers(NeededMs, Spec) ->
    {Count, _NewestMs} = Extra = measure_extra(<<"deleted">>, Spec),
    IsUnwanted = {'orelse', {'<', ?ARRIVED, NeededMs}, {'<', ?WRITTEN, oldest_ms()}},
    Unwanted = select_extra(<<"deleted">>, Extra, [IsUnwanted], Spec),
    case remove_rows(lists:sublist(Unwanted, ?MAX_PASS), Spec) of
        Count -> none;
        Removed when Removed > 0, length(Unwanted) > ?MAX_PASS -> overdue;
        _ -> needed
    end.

%% @doc Removes extra entries if the map is nearly full: the receipts, and then the oldest markers.
-spec make_room(barrel_p2p_map_stats:stats(), barrel_p2p_entity_spec:spec()) -> none | needed.
make_room(Stats, Spec) ->
    case measure_excess(Stats) of
        none ->
            needed;
        {Entries, Bytes} ->
            Extra = list_extra(<<"read">>, Spec) ++ list_extra(<<"deleted">>, Spec),
            {Dropped, Kept} = split_excess(Entries, Bytes, Extra, []),
            case {remove_rows(Dropped, Spec), Kept} of
                {Removed, [_ | _]} when Removed > 0 -> needed;
                _ -> none
            end
    end.

measure_excess(Stats) ->
    #{values := Values, max_values := MaxValues, value_bytes := Bytes, max_value_bytes := MaxBytes} = Stats,
    ExcessValues = Values - MaxValues * ?CROWDED_ENTRIES div 100,
    ExcessBytes = Bytes - MaxBytes * ?CROWDED_BYTES div 100,
    case ExcessValues > 0 orelse ExcessBytes > 0 of
        true -> {ExcessValues + MaxValues * ?SLACK div 100, ExcessBytes + MaxBytes * ?SLACK div 100};
        false -> none
    end.

split_excess(Entries, Bytes, [Row | Rows], Taken) when Entries > 0; Bytes > 0 ->
    split_excess(Entries - 1, Bytes - Row#row.bytes, Rows, [Row | Taken]);
split_excess(_Entries, _Bytes, Rows, Taken) ->
    {lists:reverse(Taken), Rows}.

%%%===================================================================
%%% Selecting rows
%%%===================================================================

list_old(Tag, OldestMs, Spec) ->
    select(Tag, [{'<', ?WRITTEN, OldestMs}], '$_', Spec).

%% Returns the rows beyond the limits of their kind, the oldest first.
list_extra(Tag, Spec) ->
    select_extra(Tag, measure_extra(Tag, Spec), [], Spec).

%% Returns their number and the time of the newest. It copies no keys, of which there may be a million.
measure_extra(Tag, Spec) ->
    NewestFirst = lists:reverse(lists:sort(list_sizes(Tag, Spec))),
    case skip_within(?MAX_ENTRIES, ?MAX_BYTES, NewestFirst) of
        [] -> {0, 0};
        [{NewestMs, _Bytes} | _] = Extra -> {length(Extra), NewestMs}
    end.

select_extra(_Tag, {0, _NewestMs}, _Guards, _Spec) ->
    [];
select_extra(Tag, {Count, NewestMs}, Guards, Spec) ->
    Rows = select(Tag, [{'=<', ?WRITTEN, NewestMs} | Guards], '$_', Spec),
    lists:sublist(lists:keysort(#row.written_ms, Rows), Count).

list_sizes(Tag, Spec) ->
    select(Tag, [], {{?WRITTEN, ?BYTES}}, Spec).

select(Tag, Guards, Result, Spec) ->
    Pattern = {row, {Tag, '_', '_'}, ?WRITTEN, ?ARRIVED, ?BYTES},
    barrel_p2p_ets:select(barrel_p2p_entity_spec:fetch(expiring, Spec), [{Pattern, Guards, [Result]}]).

skip_within(Entries, Room, [{_WallMs, Bytes} | Sizes]) when Entries > 0, Bytes =< Room ->
    skip_within(Entries - 1, Room - Bytes, Sizes);
skip_within(_Entries, _Room, Sizes) ->
    Sizes.

%%%===================================================================
%%% Removing rows
%%%===================================================================

%% Returns the number of removals.
remove_rows(Rows, #{store := {map, Map}} = Spec) ->
    Keys = [Key || #row{map_key = {Tag, Key, _}} <- Rows, Tag =:= <<"deleted">> orelse Tag =:= <<"read">>],
    Lists = barrel_p2p_entity_map_entries:map_versions(fun list_in_use/2, Keys, Spec),
    InUse = maps:from_keys(lists:append(Lists), []),
    Unused = [Row || Row <- Rows, not is_map_key(Row#row.map_key, InUse)],
    ok = note_dropped(Map, [WallMs || #row{map_key = {<<"deleted">>, _, _}, written_ms = WallMs} <- Unused]),
    Remove = fun({Number, #row{map_key = MapKey}}) -> remove(Number, Map, MapKey) end,
    lists:foreach(Remove, lists:enumerate(Unused)),
    length(Unused).

note_dropped(_Map, []) -> ok;
note_dropped(Map, MarkerTimes) -> barrel_p2p_map_absence:note_dropped(Map, lists:max(MarkerTimes)).

%% A marker stays while it hides a version or is in a conflict, and a receipt while an older version stays.
list_in_use(Key, #{live := Live, outdated := Outdated}) ->
    All = Live ++ Outdated,
    IsInUse = fun(Fence, Older) -> length(Live) > 1 orelse has_lower(Fence, Older) end,
    Markers = [Fence || #{fence := Fence, content := {deleted, _}} <- All, IsInUse(Fence, All)],
    Receipts = [Fence || #{fence := Fence} <- All, IsInUse(Fence, Outdated)],
    [{<<"deleted">>, Key, Fence} || Fence <- Markers] ++ [{<<"read">>, Key, Fence} || Fence <- Receipts].

has_lower(Fence, Versions) ->
    lists:any(fun(#{fence := Other}) -> Other < Fence end, Versions).

remove(Number, Map, MapKey) when Number rem ?BATCH =:= 0 -> barrel_p2p_map:remove(Map, MapKey);
remove(_Number, Map, MapKey) -> barrel_p2p_map_versions:send_remove(Map, MapKey).

report_surplus(<<"lost">>, Count, #{name := Name}) when Count > 0 ->
    barrel_p2p_log:report(error, "the oldest losses of entities are dropped early, with their states", #{
        entities => Name,
        count => Count,
        remedy => <<"give the entities merge/3, or use the Raft store or a database">>
    });
report_surplus(_Tag, _Count, _Spec) ->
    ok.
