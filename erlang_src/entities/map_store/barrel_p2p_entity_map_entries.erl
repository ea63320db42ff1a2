%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads and writes the entries of one key in the map. Runs in the caller.
%%%
%%% A map cannot compare and write in one step. So each writer has an entry with its own fence, and a
%%% write that it has not read stays beside its own. The first write adds a receipt and a version, and
%%% later ones overwrite that version, unless it is a copy.
%%% docs/reference/wire.md has the stored form.
-module(barrel_p2p_entity_map_entries).

%% API
-export([read/2, map_versions/3, read_checked/2]).
-export([write/4, write_initial/4, remove/2, remove_receipts/2, map_key/2, write_options/1]).

-type spec() :: barrel_p2p_entity_spec:shared().
-type key() :: barrel_p2p_entity:key().
-type version() :: barrel_p2p_entity_map_lineage:version().
-type versions() :: barrel_p2p_entity_map_lineage:versions().
%% The new version replaces those in `read', and continues the first of them.
-type change() :: #{
    kind := barrel_p2p_entity_map_lineage:kind(),
    content := barrel_p2p_entity_map_lineage:content(),
    read := [version()],
    loaded_as => barrel_p2p_entity_map_rank:standing()
}.

%% Long enough to notice that the only other replica has died.
-define(WRITE_MS, 30000).
%% Their states are in memory at once, and take a part of the queue of the gossip node.
-define(READ_BATCH, 500).

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the versions of a key. `incomplete': this replica has lost the last state of the key, and
%% has no deletion of it.
%%
%% The highest version has no stamp. That spares most saves a request, and no receipt names that version.
-spec read(spec(), key()) -> {ok | incomplete, versions()}.
read(Spec, Key) ->
    read(Spec, Key, below_highest).

%% @doc Applies a function to the versions of each key, as {@link read/2} returns them. Many keys share
%% each wait for another process, so that a caller keeps up with many writers.
-spec map_versions(fun((key(), versions()) -> Result), [key()], spec()) -> [Result].
map_versions(_Fun, [], _Spec) ->
    [];
map_versions(Fun, Keys, Spec) ->
    {Batch, Later} = barrel_p2p_batch:take(?READ_BATCH, Keys),
    Results = [Fun(Key, Versions) || {Key, {_Status, Versions}} <- read_batch(Spec, Batch, below_highest)],
    Results ++ map_versions(Fun, Later, Spec).

read(Spec, Key, Stamps) ->
    [{_Key, Result}] = read_batch(Spec, [Key], Stamps),
    Result.

read_batch(#{store := {map, Map}} = Spec, Keys, Stamps) ->
    Found = barrel_p2p_entity_map_index:lookup(Spec, Keys),
    MapKeys = [map_key(Key, Fence, state) || {Key, _, Rows} <- Found, Fence <- select_stamped(Stamps, Rows)],
    Stamped = barrel_p2p_map_versions:get_stamped(Map, MapKeys),
    Read = fun({Key, Status, Rows}) ->
        Versions = [read_version(Map, Key, Row, Stamped) || Row <- Rows],
        case lists:member(removed, Versions) of
            %% its successor may have arrived after the lookup too
            true -> {Key, read(Spec, Key, Stamps)};
            false -> {Key, {Status, barrel_p2p_entity_map_lineage:classify(Versions)}}
        end
    end,
    lists:map(Read, Found).

select_stamped(below_highest, [_ | _] = Rows) -> select_stamped(all, Rows -- [lists:max(Rows)]);
select_stamped(_Stamps, Rows) -> [Fence || {Fence, state} <- Rows, Fence > 0].

%% @doc Returns the versions of a key with all their stamps, unless the latest one may be missing.
-spec read_checked(spec(), key()) -> {ok, versions()} | {error, incomplete | damaged}.
read_checked(Spec, Key) ->
    case barrel_p2p_entity_map_damage:is_damaged(Spec, Key) of
        true -> {error, damaged};
        false -> check_read(read(Spec, Key, all), Spec)
    end.

check_read({ok, #{live := [_ | _]} = Versions}, _Spec) ->
    {ok, Versions};
check_read({Status, Versions}, Spec) ->
    case {barrel_p2p_entity_map_damage:is_hidden(Spec, Status), Status} of
        {true, _} -> {error, damaged};
        {false, incomplete} -> {error, incomplete};
        {false, ok} -> {ok, Versions}
    end.

read_version(Map, Key, {Fence, Kind}, Stamped) ->
    case get_entry(Map, map_key(Key, Fence, Kind), Stamped) of
        {ok, Value, Stamp} ->
            Version = #{fence => Fence, stamp => Stamp, content => {Kind, Value}, receipt => none},
            Stored = barrel_p2p_map:get(Map, receipt_key(Key, Fence)),
            Version#{receipt := barrel_p2p_entity_map_receipt:decode(Stored, Version)};
        _ ->
            removed
    end.

get_entry(Map, MapKey, Stamped) ->
    case {barrel_p2p_map:get(Map, MapKey), Stamped} of
        {{ok, _Shown}, #{MapKey := {Value, Stamp}}} -> {ok, Value, Stamp};
        {{ok, Value}, _} -> {ok, Value, none};
        {_NotFound, _} -> removed
    end.

%%%===================================================================
%%% Writing
%%%===================================================================

%% @doc Adds a version, and waits for its copy. Runs below a partition.
-spec write(spec(), key(), change(), versions()) -> {ok, version()} | {error, term()}.
write(Spec, Key, Change, Versions) ->
    case barrel_p2p_child_context:find() of
        {ok, #{fence := Tenure}} -> write(Spec, Key, Change, Versions, Tenure);
        error -> {error, superseded}
    end.

write(Spec, Key, Change, #{live := Live, outdated := Outdated} = Versions, Tenure) ->
    #{kind := Kind, content := Given, read := Read} = Change,
    Known = Read ++ list_attempts(Spec, Key, Change, Live),
    Unread = barrel_p2p_entity_map_lineage:list_unread(Known, Versions),
    {Own, Since} = barrel_p2p_entity_map_standing:current(Spec),
    Standing = limit_standing(Own, Change, Unread, Spec),
    %% a stored fence can be above that of the tenure: after a netsplit, or with a clock that was ahead
    Stored = [Fence || #{fence := Fence} <- Read ++ Live ++ Outdated],
    Floor = lists:max([Tenure, Since, barrel_p2p_entity_map_index:find_removed_own(Spec, Key) | Stored]),
    Result =
        case is_next_state(Change, Outdated) andalso is_own_top(Read, Floor, Standing, Spec, Key) of
            true ->
                overwrite(Spec, Key, hd(Read), Given, Outdated);
            false ->
                Replaced = [add_stamp(Spec, Key, Version) || Version <- Known],
                {Content, Receipt} = barrel_p2p_entity_map_lineage:plan_write(Given, Kind, Replaced, Versions),
                Fence = choose_fence(Floor, Standing),
                add(Spec, Key, #{fence => Fence, stamp => none, content => Content, receipt => Receipt})
        end,
    correct_standing(Result, Standing, Spec, Key, Change).

%% A save that has failed may have left its version. The repeated save is the same update. An equal state
%% that continues another version is a different one.
list_attempts(Spec, Key, #{content := Content, read := Read}, Live) ->
    [
        Version
     || #{fence := Fence, content := Same} = Version <- Live,
        Same =:= Content,
        not barrel_p2p_entity_map_lineage:is_among(Version, Read),
        barrel_p2p_entity_map_lineage:names_all(Version, [Base || #{fence := F} = Base <- Read, F =/= Fence]),
        barrel_p2p_entity_map_index:is_own(Spec, Key, Fence)
    ].

%% A write does not return its stamp. No other node overwrites that version.
add_stamp(#{store := {map, Map}}, Key, #{stamp := none, content := {state, Saved}} = Version) ->
    MapKey = map_key(Key, Version),
    case barrel_p2p_map_versions:get_stamped(Map, [MapKey]) of
        #{MapKey := {Saved, Stamp}} -> Version#{stamp := Stamp};
        _ReplacedOrRemoved -> Version
    end;
add_stamp(_Spec, _Key, Version) ->
    Version.

choose_fence(Floor, Standing) ->
    Random = erlang:phash2({node(), make_ref()}),
    barrel_p2p_entity_map_rank:next_fence(Floor, Standing, barrel_p2p_entity_map_survey:writers(), Random).

%% A write must not outrank an unread version only by its new fence, or by a standing that has risen since
%% its state was loaded.
limit_standing(Standing, _Change, [], _Spec) ->
    Standing;
limit_standing(Standing, #{read := Read} = Change, Unread, #{store := {map, Map}}) ->
    Own = lists:map(fun barrel_p2p_entity_map_lineage:ranking_fence/1, Read),
    Others = lists:map(fun barrel_p2p_entity_map_lineage:ranking_fence/1, Unread),
    FindFate = fun(Fence) -> barrel_p2p_entity_map_provisional:find_fate(Map, Fence) end,
    case lists:member(barrel_p2p_entity_map_rank:choose(Own ++ Others, FindFate), Own) of
        true -> barrel_p2p_entity_map_standing:lower(Standing, maps:get(loaded_as, Change, Standing));
        false -> barrel_p2p_entity_map_standing:lower(Standing, minority)
    end.

%% The receipt of the old state must also serve for the new one. That of a copy would let the update yield.
is_next_state(#{read := [#{receipt := #{origin := Origin}}]}, _Outdated) when Origin =/= none ->
    false;
is_next_state(#{kind := update, content := {state, _}, read := [#{content := {state, _}} = Old]}, Outdated) ->
    barrel_p2p_entity_map_lineage:names_all(Old, Outdated);
is_next_state(_Change, _Outdated) ->
    false.

is_own_top([#{fence := Fence}], Floor, Standing, Spec, Key) ->
    Fence =:= Floor andalso barrel_p2p_entity_map_rank:standing(Fence) =:= Standing andalso
        barrel_p2p_entity_map_index:is_own(Spec, Key, Fence).

%% A receipt that still matters is written again. A replica that has missed the first one then gets it
%% with the state.
overwrite(#{store := {map, Map}}, Key, #{fence := Fence} = Old, Content, Outdated) ->
    ReceiptKey = receipt_key(Key, Fence),
    case Outdated =/= [] andalso barrel_p2p_map:get(Map, ReceiptKey) of
        {ok, Stored} -> ok = barrel_p2p_map_versions:send_put(Map, ReceiptKey, Stored);
        _ -> ok
    end,
    put_version(Map, Key, Old#{stamp := none, content := Content}).

add(#{store := {map, Map}} = Spec, Key, #{fence := Fence, receipt := #{replaces := []}} = Version) ->
    ok = barrel_p2p_entity_map_index:set_own(Spec, Key, Fence),
    put_version(Map, Key, Version#{receipt := none});
add(#{store := {map, Map}} = Spec, Key, #{fence := Fence} = Version) ->
    ok = barrel_p2p_entity_map_index:set_own(Spec, Key, Fence),
    ok = barrel_p2p_map_versions:send_put(Map, receipt_key(Key, Fence), encode_receipt(Version)),
    case put_version(Map, Key, Version) of
        {ok, _} ->
            ensure_receipt(Spec, Key, Version);
        {error, NoRoom} when NoRoom =:= full; NoRoom =:= too_large ->
            _ = remove_receipts(Spec, [{Key, Version}]),
            {error, NoRoom};
        {error, _} = Error ->
            Error
    end.

put_version(Map, Key, #{content := {_Kind, Value}} = Version) ->
    case barrel_p2p_map:put(Map, map_key(Key, Version), Value, write_options(Map)) of
        ok -> {ok, Version};
        {error, _} = Error -> Error
    end.

%% The map may have refused only the receipt. The version would then conflict with all that it replaces.
ensure_receipt(#{store := {map, Map}} = Spec, Key, #{fence := Fence} = Version) ->
    ReceiptKey = receipt_key(Key, Fence),
    IsAbsent = lists:member(barrel_p2p_map:get(Map, ReceiptKey), [not_found, {error, no_such_map}, {error, too_large}]),
    IsLacked = IsAbsent andalso is_in_conflict(Spec, Key),
    case IsLacked andalso barrel_p2p_map:put(Map, ReceiptKey, encode_receipt(Version), write_options(Map)) of
        {error, NoRoom} when NoRoom =:= full; NoRoom =:= too_large ->
            _ = remove(Spec, [{Key, Version}]),
            {error, NoRoom};
        {error, _} = Error ->
            Error;
        _Written ->
            {ok, Version}
    end.

is_in_conflict(Spec, Key) ->
    {_Status, #{live := Live}} = read(Spec, Key),
    length(Live) > 1.

%% A node notices a cut only while it waits for the copy. Its write must not rank as that of a majority.
correct_standing({ok, #{content := Content} = Version}, Written, Spec, Key, Change) ->
    {Standing, _Since} = barrel_p2p_entity_map_standing:current(Spec),
    case barrel_p2p_entity_map_standing:lower(Standing, Written) of
        Written ->
            {ok, Version};
        _Lower ->
            {_Status, Versions} = read(Spec, Key),
            write(Spec, Key, Change#{content := Content, read := [Version]}, Versions)
    end;
correct_standing({error, _} = Error, _Written, _Spec, _Key, _Change) ->
    Error.

%% @doc Writes a state that only `init' has made, in place of an earlier such one. It is below all others, so
%% a read on one side of a netsplit does not hide the updates of the other.
-spec write_initial(spec(), key(), Saved :: term(), version() | undefined) -> {ok, version()} | {error, term()}.
write_initial(#{store := {map, Map}} = Spec, Key, Saved, Earlier) ->
    Fence = choose_initial_fence(Earlier, barrel_p2p_entity_map_standing:current(Spec)),
    ok = barrel_p2p_entity_map_index:set_own(Spec, Key, Fence),
    put_version(Map, Key, #{fence => Fence, stamp => none, content => {state, Saved}, receipt => none}).

%% A node that was always alone also hides no such state of a cluster, or of an older node.
choose_initial_fence(#{fence := Fence}, _Standing) -> Fence;
choose_initial_fence(undefined, {alone, _Since}) -> -barrel_p2p_clock:now(second);
choose_initial_fence(undefined, _Standing) -> 0.

%% @doc Removes versions in this order, each with its receipt. A later state under one of their fences
%% survives. No wait separates the two, because the sweeper does not find a receipt without a version.
-spec remove(spec(), [{key(), version()}]) -> ok | {error, term()}.
remove(#{store := {map, Map}}, Versions) ->
    ListEntries = fun({Key, #{stamp := Stamp, content := {_Kind, Value}} = Version}) ->
        [{map_key(Key, Version), Value, Stamp} | find_receipt(Map, Key, Version)]
    end,
    Entries = lists:flatmap(ListEntries, Versions),
    barrel_p2p_map_versions:remove_exact(Map, Entries, write_options(Map)).

%% @doc Removes the receipts of versions. One that its writer has repeated on another side survives, as
%% its state does.
-spec remove_receipts(spec(), [{key(), version()}]) -> ok | {error, term()}.
remove_receipts(#{store := {map, Map}}, Versions) ->
    Entries = lists:flatmap(fun({Key, Version}) -> find_receipt(Map, Key, Version) end, Versions),
    barrel_p2p_map_versions:remove_exact(Map, Entries, #{}).

find_receipt(Map, Key, #{fence := Fence}) ->
    ReceiptKey = receipt_key(Key, Fence),
    case barrel_p2p_map:get(Map, ReceiptKey) of
        {ok, Value} -> [{ReceiptKey, Value, none}];
        _NotFound -> []
    end.

%% @doc Returns the options of a write that waits for a second disk, if one can take it.
-spec write_options(barrel_p2p_map:name()) -> barrel_p2p_map:write_options().
write_options(Map) ->
    ListFailing = fun() -> barrel_p2p_ring_disk_health:list_failing(Map) end,
    #{copies => 2, timeout => ?WRITE_MS, failing_disks => ListFailing}.

%%%===================================================================
%%% The stored form. Its tags are no atoms, which could exceed `max_remote_atoms' on another node.
%%%===================================================================

%% @doc Returns the key of a version in the map.
-spec map_key(key(), version()) -> barrel_p2p_map:key().
map_key(Key, #{fence := Fence, content := {Kind, _Value}}) ->
    map_key(Key, Fence, Kind).

map_key(Key, Fence, state) -> {Key, Fence};
map_key(Key, Fence, deleted) -> {<<"deleted">>, Key, Fence}.

receipt_key(Key, Fence) ->
    {<<"read">>, Key, Fence}.

encode_receipt(Version) ->
    barrel_p2p_entity_map_receipt:encode(Version, barrel_p2p_clock:now(millisecond)).
