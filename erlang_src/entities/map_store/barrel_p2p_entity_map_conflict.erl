%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Resolves the conflict of a key: by the callback `merge', or else by keeping each loser as a
%%% loss. Runs in the caller.
%%%
%%% The result is always a new version. Otherwise two nodes with different views could each remove
%%% the winner of the other.
-module(barrel_p2p_entity_map_conflict).

%% API
-export([read_resolved/2, drop_other_histories/2]).

-type key() :: barrel_p2p_entity:key().

%% @doc Reads the versions of a key, and resolves a conflict. Runs in the process of the key.
-spec read_resolved(barrel_p2p_entity_spec:shared(), key()) ->
    {ok, barrel_p2p_entity_map_entries:versions()} | {error, term()}.
read_resolved(#{name := Name} = Shared, Key) ->
    case barrel_p2p_entity_map_entries:read(Shared, Key) of
        {ok, #{live := [_, _ | _]}} -> sync_and_resolve(barrel_p2p_entity_spec:find(Name), Key);
        {error, conflict} -> sync_and_resolve(barrel_p2p_entity_spec:find(Name), Key);
        Result -> Result
    end.

%% @doc After the end of a history, makes losses of the versions that its fate has hidden. Any node may
%% do that.
-spec drop_other_histories(barrel_p2p_entity_spec:spec(), key()) -> ok | {error, term()}.
drop_other_histories(Spec, Key) ->
    case {has_merge(Spec), barrel_p2p_entity_map_entries:read(Spec, Key)} of
        {false, {ok, #{live := [Winner | Losers]}}} ->
            Hidden = [Loser || Loser <- Losers, history(Loser) =/= history(Winner)],
            case barrel_p2p_entity_map_losses:keep(Spec, Key, Hidden) of
                ok -> barrel_p2p_entity_map_entries:remove(Spec, Key, Hidden);
                {error, _} = Error -> Error
            end;
        _ ->
            ok
    end.

history({Fence, _Content}) ->
    barrel_p2p_entity_map_rules:of_fence(Fence).

%%%===================================================================
%%% Resolving
%%%===================================================================

%% The removal of one version, or a later write of the other side, may still be on its way.
sync_and_resolve(Spec, Key) ->
    ok = barrel_p2p_entity_map_index:await_sync(Spec, step_ms(Spec)),
    _ = barrel_p2p_entity_map_standing:check(Spec),
    case barrel_p2p_entity_map_entries:read(Spec, Key) of
        {ok, #{live := [_, _ | _] = Live} = Versions} -> resolve(merge(Live, Key, Spec), Versions, Key, Spec);
        Result -> Result
    end.

%% The sync, `merge' and `init' share the time of a start.
step_ms(#{start_timeout := Ms}) ->
    Ms div 3.

resolve({ok, Merged}, #{live := Live} = Versions, Key, Spec) ->
    Deletions = [Version || {_, {deleted, _}} = Version <- Live],
    case continue_with({state, Merged}, Deletions, Versions, Key, Spec) of
        {error, too_large} = Error -> resolve(Error, Versions, Key, Spec);
        Result -> Result
    end;
resolve({error, Reason}, Versions, Key, #{name := Name} = Spec) ->
    barrel_p2p_log:report(warning, "merge/3 of an entity has failed, so only one state continues", #{
        entities => Name,
        key => barrel_p2p_entity_stats:to_text(Key),
        reason => barrel_p2p_entity_stats:to_text(Reason),
        remedy => <<"correct merge/3; barrel_p2p losses shows the other state">>
    }),
    resolve(unmerged, Versions, Key, Spec);
resolve(unmerged, #{live := [{_, {deleted, _} = Marker} | Losers]} = Versions, Key, Spec) ->
    continue_with(Marker, [Version || {_, {state, _}} = Version <- Losers], Versions, Key, Spec);
resolve(unmerged, #{live := [{_, State} | Losers]} = Versions, Key, Spec) ->
    continue_with(State, Losers, Versions, Key, Spec).

continue_with(Content, Lost, Versions, Key, Spec) ->
    Result =
        case barrel_p2p_entity_map_losses:keep(Spec, Key, Lost) of
            ok -> barrel_p2p_entity_map_entries:replace(all, Spec, Key, Content, Versions);
            {error, _} = NotKept -> NotKept
        end,
    case Result of
        {ok, Fence} -> {ok, #{live => [{Fence, Content}], outdated => []}};
        %% the partition is about to stop and can save nothing, so its rival resolves the conflict
        {error, superseded} -> {ok, Versions};
        {error, _} = Error -> Error
    end.

%%%===================================================================
%%% The callback
%%%===================================================================

has_merge(#{module := Module}) ->
    barrel_p2p_callback:exists(Module, merge, 3).

merge([{_, {state, First}} | Losers], Key, #{module := Module} = Spec) ->
    Others = [Saved || {_, {state, Saved}} <- Losers],
    Add = fun(Other, Merged) -> Module:merge(Key, Merged, Other) end,
    case has_merge(Spec) of
        true -> run_within(step_ms(Spec), fun() -> lists:foldl(Add, First, Others) end);
        false -> unmerged
    end;
merge([{_, {deleted, _}} | _], _Key, _Spec) ->
    unmerged.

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
