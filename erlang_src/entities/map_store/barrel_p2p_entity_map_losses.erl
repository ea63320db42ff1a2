%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The entries of a map that keep the losers of conflicts, for `losses' and `doctor'. The functions
%%% run in the caller.
-module(barrel_p2p_entity_map_losses).

%% API
-export([keep/3, keep_missing/3, list/2]).

%% An index that is stuck must not block `doctor'.
-define(INDEX_MS, 5000).

%% @doc Writes a loss for each version. The node that does so logs and counts it.
-spec keep(barrel_p2p_entity_spec:spec(), barrel_p2p_entity:key(), [barrel_p2p_entity_map_lineage:version()]) ->
    ok | {error, term()}.
keep(_Spec, _Key, []) ->
    ok;
keep(Spec, Key, [Version | Others]) ->
    case keep_once(Spec, Key, choose_id(Spec, Key, Version), map_get(content, Version)) of
        ok -> keep(Spec, Key, Others);
        {error, _} = Error -> Error
    end.

%% A node of an earlier release may have listed the state under its hash.
choose_id(_Spec, _Key, #{fence := Fence, stamp := none, content := Content}) ->
    hashed_id(Fence, Content);
choose_id(#{store := {map, Map}}, Key, #{fence := Fence, stamp := Stamp, content := Content}) ->
    Hashed = hashed_id(Fence, Content),
    Encoded = encode(Content),
    case barrel_p2p_map:get(Map, {<<"lost">>, Key, Hashed}) of
        {ok, {_WallMs, Encoded}} -> Hashed;
        _ -> {Fence, Stamp}
    end.

hashed_id(Fence, Content) ->
    {Fence, erlang:phash2(Content)}.

%% @doc Writes a loss for a state that no reachable replica has any more.
-spec keep_missing(barrel_p2p_entity_spec:spec(), barrel_p2p_entity:key(), barrel_p2p_entity_map_rank:fence()) ->
    ok | {error, term()}.
keep_missing(Spec, Key, Fence) ->
    keep_once(Spec, Key, hashed_id(Fence, missing), missing).

keep_once(#{store := {map, Map}} = Spec, Key, Id, Content) ->
    MapKey = {<<"lost">>, Key, Id},
    case barrel_p2p_map:get(Map, MapKey) of
        not_found -> report_written(write(Map, MapKey, encode(Content)), Spec, Key);
        {error, too_large} = Refusal -> report_written(Refusal, Spec, Key);
        {error, no_such_map} = Error -> Error;
        _KeptOrUnreadable -> ok
    end.

report_written(ok, Spec, Key) -> barrel_p2p_entity_losses:report_stored(Spec, Key);
report_written({error, _} = Error, _Spec, _Key) -> Error.

%% A loss is a few bytes larger than its version.
write(Map, MapKey, Encoded) ->
    Value = {barrel_p2p_clock:now(millisecond), Encoded},
    case barrel_p2p_map:put(Map, MapKey, Value, barrel_p2p_entity_map_entries:write_options(Map)) of
        {error, too_large} when is_list(Encoded) -> write(Map, MapKey, <<"too large">>);
        Result -> Result
    end.

encode({state, Saved}) -> [Saved];
encode({deleted, _WallMs}) -> <<"deleted">>;
encode(missing) -> <<"missing">>.

decode([Saved]) -> {state, Saved};
decode(<<"deleted">>) -> deleted;
decode(_TooLargeOrMissing) -> unknown.

%% @doc Returns the losses in the map of these entities, including one that was just written.
-spec list(barrel_p2p_entity_spec:spec(), SinceMs :: integer()) -> [barrel_p2p_entity_losses:loss()].
list(#{name := Name, store := {map, Map}} = Spec, SinceMs) ->
    _ = barrel_p2p_entity_map_index:await_events(Spec, ?INDEX_MS),
    Entries = [
        {Key, barrel_p2p_map:get(Map, MapKey)}
     || {_, Key, _} = MapKey <- barrel_p2p_entity_map_expiry:list(<<"lost">>, SinceMs, Spec)
    ],
    [
        #{entities => Name, key => Key, at => WallMs div 1000, lost => decode(Encoded)}
     || {Key, {ok, {WallMs, Encoded}}} <- Entries
    ].
