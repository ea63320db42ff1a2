%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Resolves the conflict of a key: by the callback `merge', or else by keeping each loser as a
%%% loss. Runs in the process of the key.
%%%
%%% The result is always a new version. Otherwise two nodes with different views could each remove
%%% the winner of the other.
-module(barrel_p2p_entity_map_conflict).

%% API
-export([read_resolved/2]).

-type key() :: barrel_p2p_entity:key().

%% @doc Returns the versions of a key, with the one that continues first.
-spec read_resolved(barrel_p2p_entity_spec:shared(), key()) ->
    {ok, barrel_p2p_entity_map_lineage:versions()} | {error, term()}.
read_resolved(#{name := Name} = Shared, Key) ->
    case barrel_p2p_entity_map_entries:read_checked(Shared, Key) of
        {ok, #{live := Live} = Versions} when length(Live) < 2 -> {ok, maybe_adopt(Versions, Key, Shared)};
        _ConflictOrGap -> sync_and_resolve(barrel_p2p_entity_spec:find(Name), Key)
    end.

%% A quorum writes a version of a minority again, because only then may the sweeper remove the older
%% ones. If that fails, the sweeper asks again.
maybe_adopt(#{live := [#{fence := Fence, content := Content} = Version]} = Versions, Key, Spec) ->
    IsOfQuorum = barrel_p2p_entity_map_rank:is_quorum(barrel_p2p_entity_map_rank:standing(Fence)),
    case not IsOfQuorum andalso barrel_p2p_entity_map_standing:side(Spec) of
        quorum ->
            Change = #{kind => copy, content => Content, read => [Version]},
            case barrel_p2p_entity_map_entries:write(Spec, Key, Change, Versions) of
                {ok, Copy} -> Versions#{live := [Copy]};
                {error, _} -> Versions
            end;
        _ ->
            Versions
    end;
maybe_adopt(Versions, _Key, _Spec) ->
    Versions.

%%%===================================================================
%%% Resolving
%%%===================================================================

%% A receipt, a removal or a later write of the other side may still be on its way. If the sync takes too
%% long for a request, `merge' can run all the same. Without it the best version serves the request, and
%% the sweeper reports the loss after its own sync.
sync_and_resolve(Spec, Key) ->
    Sync = barrel_p2p_entity_map_index:await_sync(Spec, step_ms(Spec)),
    IsSynced = Sync =:= ok orelse lists:member(Key, barrel_p2p_entity_spec:fetch(synced_keys, Spec)),
    MayResolve = IsSynced orelse has_merge(Spec),
    case barrel_p2p_entity_map_entries:read_checked(Spec, Key) of
        {error, _} = Error ->
            Error;
        {ok, #{live := Live} = Versions} when length(Live) < 2 ->
            {ok, Versions};
        {ok, Versions} ->
            case rank_rivals(Versions, Key, Spec) of
                {ok, Rivals} when MayResolve -> resolve(Rivals, Versions, Key, Spec);
                {ok, Rivals} -> {ok, Versions#{live := Rivals}};
                {error, _} = Error -> Error
            end
    end.

%% The sync, `merge' and `init' share the time of a start.
step_ms(#{start_timeout := Ms}) ->
    Ms div 3.

%% Returns the winner first.
rank_rivals(#{live := Live} = Versions, Key, #{store := {map, Map}} = Spec) ->
    Rivals = barrel_p2p_entity_map_lineage:drop_overtaken_copies(Live, barrel_p2p_entity_map_standing:side(Spec)),
    ByMapKey = maps:from_list([{barrel_p2p_entity_map_entries:map_key(Key, Rival), Rival} || Rival <- Rivals]),
    case barrel_p2p_map_versions:newest_first(Map, maps:keys(ByMapKey)) of
        {ok, MapKeys} ->
            ByRank = choose_winner([map_get(MapKey, ByMapKey) || MapKey <- MapKeys], Map),
            Winner = barrel_p2p_entity_map_lineage:keep_quorum_writes(ByRank, Rivals, Versions),
            {ok, [Winner | Rivals -- [Winner]]};
        {error, _} = Error ->
            Error
    end.

choose_winner(NewestFirst, Map) ->
    Ranked = [{barrel_p2p_entity_map_lineage:ranking_fence(Rival), Rival} || Rival <- NewestFirst],
    FindFate = fun(Fence) -> barrel_p2p_entity_map_provisional:find_fate(Map, Fence) end,
    Chosen = barrel_p2p_entity_map_rank:choose([Fence || {Fence, _} <- Ranked], FindFate),
    {Chosen, Winner} = lists:keyfind(Chosen, 1, Ranked),
    Winner.

resolve([#{content := Content} = Winner | _] = Rivals, Versions, Key, Spec) ->
    OldestMs = barrel_p2p_entity_map_expiry:oldest_ms(),
    Distinct = drop_equal_losers(Rivals, Spec),
    {Mergeable, Others} = barrel_p2p_entity_map_lineage:sort_out_losers(Distinct, Versions, OldestMs),
    case continue_merged(merge(Winner, Mergeable, Key, Spec), Others, Winner, Versions, Key, Spec) of
        unmerged -> continue_with({copy, Content}, Mergeable ++ Others, Winner, Versions, Key, Spec);
        Result -> Result
    end.

%% With `merge', a state has all updates of an equal one. Without it, both sides may have added 1.
drop_equal_losers([#{content := Content} = Winner | Losers] = Rivals, Spec) ->
    case has_merge(Spec) of
        true -> [Winner | [Loser || #{content := Other} = Loser <- Losers, Other =/= Content]];
        false -> Rivals
    end.

continue_merged({ok, Merged}, Lost, Winner, Versions, Key, Spec) ->
    case continue_with({update, {state, Merged}}, Lost, Winner, Versions, Key, Spec) of
        {error, too_large} = Error -> continue_merged(Error, Lost, Winner, Versions, Key, Spec);
        Result -> Result
    end;
continue_merged({error, Reason}, _Lost, _Winner, _Versions, Key, Spec) ->
    ok = report_failure(Reason, Key, Spec),
    unmerged;
continue_merged(unmerged, _Lost, _Winner, _Versions, _Key, _Spec) ->
    unmerged.

continue_with({Kind, Content}, Lost, Winner, #{live := Live} = Versions, Key, Spec) ->
    Read = [Winner | Live -- [Winner]],
    Change = #{kind => Kind, content => Content, read => Read},
    Result =
        case barrel_p2p_entity_map_losses:keep(Spec, Key, Lost) of
            ok -> barrel_p2p_entity_map_entries:write(Spec, Key, Change, Versions);
            {error, _} = NotKept -> NotKept
        end,
    case Result of
        {ok, Version} -> {ok, Versions#{live := [Version]}};
        %% the partition is about to stop and can save nothing, so its rival resolves the conflict
        {error, superseded} -> {ok, Versions#{live := Read}};
        {error, _} = Error -> Error
    end.

%%%===================================================================
%%% The callback
%%%===================================================================

has_merge(#{module := Module}) ->
    barrel_p2p_callback:exists(Module, merge, 3).

merge(_Winner, [], _Key, _Spec) ->
    unmerged;
merge(#{content := {state, First}}, Losers, Key, #{module := Module} = Spec) ->
    Add = fun(#{content := {state, Other}}, Merged) -> Module:merge(Key, Merged, Other) end,
    case has_merge(Spec) of
        true -> run_within(step_ms(Spec), fun() -> lists:foldl(Add, First, Losers) end);
        false -> unmerged
    end.

report_failure(Reason, Key, #{name := Name}) ->
    barrel_p2p_log:report(warning, "merge/3 of an entity has failed, so only one state continues", #{
        entities => Name,
        key => Key,
        reason => barrel_p2p_redact:to_text(Reason),
        remedy => <<"correct merge/3; barrel_p2p losses shows the other state">>
    }).

%% The timer also ends a callback whose entity was killed.
run_within(Ms, Merge) ->
    Caller = self(),
    {Pid, Monitor} = barrel_p2p_spawn:monitored(fun() -> Caller ! {self(), catch_failure(Merge)} end),
    {ok, _} = timer:kill_after(Ms, Pid),
    receive
        {Pid, Result} ->
            true = demonitor(Monitor, [flush]),
            Result;
        {'DOWN', Monitor, process, Pid, killed} ->
            {error, timeout};
        {'DOWN', Monitor, process, Pid, Reason} ->
            {error, Reason}
    end.

catch_failure(Merge) ->
    try
        {ok, Merge()}
    catch
        _:Reason:Stack -> {error, {Reason, Stack}}
    end.
