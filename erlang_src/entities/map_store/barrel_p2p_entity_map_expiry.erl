%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Limits the entries of a map that are no states: losses, markers, and the receipts that the
%%% sweeper has left. Every node of the entities removes them. The functions run in the caller.
%%%
%%% A marker has no limit of age, because a node that was away for any time may have the deleted state.
-module(barrel_p2p_entity_map_expiry).

%% In the process of the index, which owns the table
-export([new_table/0, note_put/3, note_removal/2, has_receipt/3]).
%% API
-export([list/3, count/1, oldest_ms/0, has_deletions_since/2, remove_expired/1]).

-type spec() :: barrel_p2p_entity_spec:shared().

-define(WEEK_MS, (7 * 86400000)).
%% For each kind. They leave most of a map to the states.
-define(MAX_ENTRIES, 50000).
-define(MAX_BYTES, (32 bsl 20)).
%% The removals that share one wait for the disk.
-define(BATCH, 100).

%% @doc Returns the item `expiring' of the shared table, which has `{MapKey, WallMs, Bytes}'.
-spec new_table() -> ets:table().
new_table() ->
    ets:new(?MODULE, []).

%% @doc Reports a write of any entry.
-spec note_put(barrel_p2p_map:key(), barrel_p2p_map:value(), ets:table()) -> ok.
note_put(MapKey, Value, Table) ->
    case find_time(MapKey, Value) of
        WallMs when is_integer(WallMs), WallMs > 0, WallMs < 1 bsl 47 ->
            true = ets:insert(Table, {MapKey, WallMs, erlang:external_size({MapKey, Value})}),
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
    [MapKey || {MapKey, WallMs, _} <- select(Tag, Spec), WallMs >= SinceMs].

%% @doc Returns the number of entries that will expire.
-spec count(spec()) -> non_neg_integer().
count(Spec) ->
    barrel_p2p_ets:size(barrel_p2p_entity_spec:fetch(expiring, Spec)).

%% @doc Returns the time before which losses and receipts expire.
-spec oldest_ms() -> integer().
oldest_ms() ->
    os:system_time(millisecond) - ?WEEK_MS.

%% @doc Whether no marker that was written since that time can have expired. The map must be synced.
-spec has_deletions_since(WallMs :: integer(), spec()) -> boolean().
has_deletions_since(WallMs, Spec) ->
    Markers = select(<<"deleted">>, Spec),
    IsFarFromLimits = skip_within(?MAX_ENTRIES div 2, ?MAX_BYTES div 2, Markers) =:= [],
    HasOlder = lists:any(fun({_, Written, _}) -> Written =< WallMs end, Markers),
    IsFarFromLimits orelse HasOlder.

%% @doc Removes the entries that are too old, and the oldest ones beyond the limits.
-spec remove_expired(barrel_p2p_entity_spec:spec()) -> ok.
remove_expired(Spec) ->
    Tags = [<<"lost">>, <<"deleted">>, <<"read">>, <<"apart">>],
    lists:foreach(fun(Tag) -> remove_expired(Tag, Spec) end, Tags).

remove_expired(Tag, #{store := {map, Map}} = Spec) ->
    Oldest = oldest_ms(Tag),
    NewestFirst = lists:reverse(lists:keysort(2, select(Tag, Spec))),
    {Recent, Old} = lists:splitwith(fun({_, WallMs, _}) -> WallMs >= Oldest end, NewestFirst),
    Surplus = skip_within(?MAX_ENTRIES, ?MAX_BYTES, Recent),
    ok = report_surplus(Tag, length(Surplus), Spec),
    Expired = [MapKey || {MapKey, _, _} <- Surplus ++ Old, not is_needed(MapKey, Spec)],
    lists:foreach(fun({Number, MapKey}) -> remove(Number, Map, MapKey) end, lists:enumerate(Expired)).

oldest_ms(<<"deleted">>) -> 0;
oldest_ms(_Tag) -> oldest_ms().

select(Tag, Spec) ->
    Table = barrel_p2p_entity_spec:fetch(expiring, Spec),
    barrel_p2p_ets:select(Table, [{{{Tag, '_', '_'}, '_', '_'}, [], ['$_']}]).

skip_within(Entries, Room, [{_, _, Bytes} | Rows]) when Entries > 0, Bytes =< Room ->
    skip_within(Entries - 1, Room - Bytes, Rows);
skip_within(_Entries, _Room, Rows) ->
    Rows.

%% A marker stays while it hides a version or is in a conflict, and a receipt while an older version stays.
is_needed({<<"deleted">>, Key, Fence}, Spec) ->
    {_Status, #{live := Live, outdated := Outdated}} = barrel_p2p_entity_map_entries:read(Spec, Key),
    length(Live) > 1 orelse has_lower(Fence, Live ++ Outdated);
is_needed({<<"read">>, Key, Fence}, Spec) ->
    {_Status, #{live := Live, outdated := Outdated}} = barrel_p2p_entity_map_entries:read(Spec, Key),
    HasVersion = lists:any(fun(#{fence := Own}) -> Own =:= Fence end, Live ++ Outdated),
    HasVersion andalso (length(Live) > 1 orelse has_lower(Fence, Outdated));
is_needed(_MapKey, _Spec) ->
    false.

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
