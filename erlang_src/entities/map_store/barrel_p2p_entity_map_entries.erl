%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads and replaces the versions of one key in the map. Runs in the caller.
%%%
%%% A map cannot compare and write in one step. So each writer has an entry with its own fence, and
%%% removes only the exact values that it has read. A write that it has not read stays beside its own.
%%%
%%% <pre>
%%%   write the receipt --> write the version --> remove what was read --> remove the receipt
%%% </pre>
%%%
%%% The receipt covers a kill between these steps. Later saves only overwrite the version.
%%% docs/reference/wire.md has the keys.
-module(barrel_p2p_entity_map_entries).

%% API
-export([read/2, count_live/3, replace/5, write_initial/3, remove/3, write_options/1]).

-export_type([version/0, content/0, versions/0]).

-type spec() :: barrel_p2p_entity_spec:shared().
-type key() :: barrel_p2p_entity:key().
-type fence() :: barrel_p2p_entity_map_rules:fence().
-type content() :: {state, Saved :: term()} | {deleted, WallMs :: integer()}.
-type version() :: {fence(), content()}.
%% The first `live' version is the winner, and any others conflict with it. The `outdated' ones were
%% read by a later writer, or made by `init' alone.
-type versions() :: #{live := [version()], outdated := [version()]}.

%% Long enough to notice that the only other replica has died.
-define(WRITE_MS, 30000).

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the versions that an entity may read and replace. `conflict': one was just removed.
-spec read(spec(), key()) -> {ok, versions()} | {error, term()}.
read(#{store := {map, Map}} = Spec, Key) ->
    {Outdated, Live} = split_versions(Map, Key, barrel_p2p_entity_map_history:select(Key, Spec)),
    case [Error || {_, {error, _} = Error} <- Live ++ Outdated] of
        [] -> put_winner_first(Map, Key, #{live => Live, outdated => Outdated});
        [Error | _] -> Error
    end.

%% @doc Returns how many of these fences have a live version.
-spec count_live(spec(), key(), [fence()]) -> non_neg_integer().
count_live(#{store := {map, Map}}, Key, Fences) ->
    {_Outdated, Live} = split_versions(Map, Key, Fences),
    length([Version || {_, {Kind, _}} = Version <- Live, Kind =/= error]).

%% The receipts are read first, because each is removed after the versions that it names.
split_versions(Map, Key, Fences) ->
    Read = read_receipts(Map, Key, Fences),
    All = [{Fence, read_content(Map, Key, Fence)} || Fence <- Fences],
    lists:partition(fun(Version) -> is_outdated(Version, Read, Fences) end, All).

read_receipts(_Map, _Key, [_Only]) ->
    [];
read_receipts(Map, Key, Fences) ->
    Receipts = [barrel_p2p_map:get(Map, receipt_key(Key, Fence)) || Fence <- Fences],
    lists:append([Read || {ok, {_WallMs, Read}} <- Receipts, is_list(Read)]).

read_content(Map, Key, Fence) ->
    case barrel_p2p_map:get(Map, {Key, Fence}) of
        {ok, Saved} -> {state, Saved};
        not_found -> read_marker(barrel_p2p_map:get(Map, {<<"deleted">>, Key, Fence}));
        {error, _} = Error -> Error
    end.

read_marker({ok, WallMs}) -> {deleted, WallMs};
read_marker(_Removed) -> {error, conflict}.

is_outdated({Initial, _}, _Read, _Fences) when Initial =< 0 ->
    true;
%% An older release creates a deleted key again without seeing its marker.
is_outdated({Fence, {deleted, _}} = Version, Read, Fences) ->
    Later = [barrel_p2p_entity_map_rank:standing(Other) || Other <- Fences, Other > Fence],
    lists:member(unrecorded, Later) orelse lists:member(digest(Version), Read);
is_outdated(Version, Read, _Fences) ->
    Read =/= [] andalso lists:member(digest(Version), Read).

%% The fates of the histories decide first.
put_winner_first(Map, Key, #{live := [{First, _}, _ | _] = Live} = Versions) ->
    History = barrel_p2p_entity_map_rules:of_fence(First),
    Rivals = [
        {map_key(Key, Version), Fence}
     || {Fence, _} = Version <- Live, barrel_p2p_entity_map_rules:of_fence(Fence) =:= History
    ],
    case barrel_p2p_map_versions:newest_first(Map, proplists:get_keys(Rivals)) of
        {ok, MapKeys} ->
            Chosen = barrel_p2p_entity_map_rank:choose([proplists:get_value(Own, Rivals) || Own <- MapKeys]),
            {value, Winner, Losers} = lists:keytake(Chosen, 1, Live),
            {ok, Versions#{live := [Winner | Losers]}};
        {error, _} = Error ->
            Error
    end;
put_winner_first(_Map, _Key, Versions) ->
    {ok, Versions}.

%%%===================================================================
%%% Writing
%%%===================================================================

%% @doc Writes a version in place of the winner, or of all live versions. Runs below a partition.
-spec replace(winner | all, spec(), key(), content(), versions()) -> {ok, fence()} | {error, term()}.
replace(Scope, Spec, Key, Content, #{live := Live, outdated := Outdated}) ->
    Replaced =
        case Scope of
            winner -> lists:sublist(Live, 1) ++ Outdated;
            all -> Live ++ Outdated
        end,
    case barrel_p2p_child_context:find() of
        {ok, #{fence := Tenure}} ->
            Fence = choose_fence(Spec, Key, Tenure, Content, Live ++ Outdated),
            write(Spec, Key, {Fence, Content}, lists:keydelete(Fence, 1, Replaced));
        error ->
            {error, superseded}
    end.

%% A stored fence can be above that of the tenure: after a netsplit, or with a clock that was ahead.
choose_fence(Spec, Key, Tenure, Content, Stored) ->
    {Standing, Since} = barrel_p2p_entity_spec:fetch(standing, Spec),
    Least = barrel_p2p_entity_map_rules:to_fence(barrel_p2p_entity_map_history:own(Spec), max(Tenure, Since)),
    [Floor | _] = barrel_p2p_entity_map_history:sort([Least | [Fence || {Fence, _} <- Stored]], Spec),
    MayOverwrite =
        lists:member(barrel_p2p_entity_map_rank:standing(Floor), [Standing, unrecorded]) andalso
            barrel_p2p_entity_map_index:is_own(Spec, Key, Floor),
    case {Content, Stored} of
        {{state, _}, [{Floor, {state, _}}]} when MayOverwrite ->
            Floor;
        _ ->
            Random = erlang:phash2({node(), make_ref()}),
            barrel_p2p_entity_map_rank:next_fence(Floor, Standing, Random)
    end.

%% The replaced versions go only when the new one has its copy. The next write repeats a failed removal.
write(#{store := {map, Map}} = Spec, Key, {Fence, {Kind, Value}} = Version, Replaced) ->
    ok = barrel_p2p_entity_map_index:set_own(Spec, Key, Fence),
    ok = write_receipt(Map, Key, Fence, [digest(Old) || {Lower, _} = Old <- Replaced, Lower > 0]),
    case barrel_p2p_map:put(Map, map_key(Key, Version), Value, write_options(Map)) of
        ok when Replaced =:= [] ->
            {ok, Fence};
        ok ->
            Removal = remove_each(Map, Key, lists:sort(Replaced), removal_options(Kind, Map)),
            finish_write(Removal, Map, Key, Version);
        {error, NoRoom} when NoRoom =:= full; NoRoom =:= too_large ->
            ok = remove_receipt(Map, Key, Fence),
            {error, NoRoom};
        {error, _} = Error ->
            Error
    end.

%% For an older release, a key is deleted only when its state is removed.
removal_options(deleted, Map) -> write_options(Map);
removal_options(state, _Map) -> #{}.

finish_write(ok, Map, Key, {Fence, _Content}) ->
    ok = remove_receipt(Map, Key, Fence),
    {ok, Fence};
finish_write({error, _}, _Map, _Key, {Fence, {state, _}}) ->
    {ok, Fence};
finish_write({error, _} = Error, _Map, _Key, _Marker) ->
    Error.

write_receipt(_Map, _Key, _Fence, []) ->
    ok;
write_receipt(Map, Key, Fence, Digests) ->
    barrel_p2p_map_versions:send_put(Map, receipt_key(Key, Fence), {os:system_time(millisecond), Digests}).

remove_receipt(Map, Key, Fence) ->
    case barrel_p2p_map:get(Map, receipt_key(Key, Fence)) of
        {ok, _} -> barrel_p2p_map_versions:send_remove(Map, receipt_key(Key, Fence));
        _ -> ok
    end.

%% @doc Writes a state that only `init' has made. It is below all others, so a read on one side of a
%% netsplit does not hide the updates of the other.
-spec write_initial(spec(), key(), Saved :: term()) -> ok | {error, term()}.
write_initial(#{store := {map, Map}} = Spec, Key, Saved) ->
    Fence = barrel_p2p_entity_map_rules:initial_fence(barrel_p2p_entity_map_history:own(Spec)),
    barrel_p2p_map:put(Map, {Key, Fence}, Saved, write_options(Map)).

%% @doc Removes versions in this order, and writes none.
-spec remove(spec(), key(), [version()]) -> ok | {error, term()}.
remove(#{store := {map, Map}}, Key, Versions) ->
    remove_each(Map, Key, Versions, write_options(Map)).

remove_each(_Map, _Key, [], _Options) ->
    ok;
remove_each(Map, Key, [{_Fence, {_Kind, Value}} = Version | Later], Options) ->
    case barrel_p2p_map_versions:remove_exact(Map, map_key(Key, Version), Value, Options) of
        ok -> remove_each(Map, Key, Later, Options);
        {error, _} = Error -> Error
    end.

%% @doc Returns the options of a write that waits for a second disk, if one can take it.
-spec write_options(barrel_p2p_map:name()) -> barrel_p2p_map:write_options().
write_options(Map) ->
    ListFailing = fun() -> barrel_p2p_ring_disk_health:list_failing(Map) end,
    #{copies => 2, timeout => ?WRITE_MS, failing_disks => ListFailing}.

%%%===================================================================
%%% Keys of the map
%%%===================================================================

%% The tags are no atoms, which could exceed `max_remote_atoms' on another node.
map_key(Key, {Fence, {state, _}}) -> {Key, Fence};
map_key(Key, {Fence, {deleted, _}}) -> {<<"deleted">>, Key, Fence}.

receipt_key(Key, Fence) ->
    {<<"read">>, Key, Fence}.

digest({Fence, {_Kind, Value}}) ->
    {Fence, erlang:phash2(Value, 1 bsl 32)}.
