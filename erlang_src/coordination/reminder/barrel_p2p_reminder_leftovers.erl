%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Removes the entries that ended runs, concurrent calls and older nodes leave in the map. Runs
%%% in {@link barrel_p2p_reminder_server}, which receives `{barrel_p2p_reminder_leftovers, leftover()}'.
-module(barrel_p2p_reminder_leftovers).

%% API
-export([watch_replaced/1, watch_orphan/1, remove/3, sweep_starts/2]).

-export_type([leftover/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type writes() :: barrel_p2p_reminder_writes:writes().
-type leftover() :: {replaced | orphan, id()}.

%% The caller of `remind' has this time to remove the reminder that it replaces.
-define(REPLACED_MS, 2000).
%% Progress and attempts can arrive before their reminder, so they are removed only after this time.
-define(ORPHAN_MS, 60000).

%% @doc Starts a timer if the key of a reminder has several entries.
-spec watch_replaced(id()) -> ok.
watch_replaced({Queue, Key, _} = Id) ->
    case barrel_p2p_reminder_index:find(Queue, Key) of
        [_, _ | _] -> send_later(?REPLACED_MS, {replaced, Id});
        _ -> ok
    end.

%% @doc Starts a timer if a reminder that does not exist has further entries.
-spec watch_orphan(id()) -> ok.
watch_orphan(Id) ->
    case barrel_p2p_reminder_store:is_orphan(Id) of
        true -> send_later(?ORPHAN_MS, {orphan, Id});
        false -> ok
    end.

%% @doc Handles such a timer.
-spec remove(leftover(), IsOwner :: boolean(), writes()) -> writes().
remove({replaced, {Queue, Key, _}}, _IsOwner, Writes) ->
    case lists:reverse(barrel_p2p_reminder_index:find(Queue, Key)) of
        [{Fence, _, _}, _ | _] -> barrel_p2p_reminder_writes:remove_replaced({Queue, Key, Fence}, Writes);
        _ -> Writes
    end;
remove({orphan, Id}, IsOwner, Writes) ->
    case IsOwner andalso barrel_p2p_reminder_store:is_orphan(Id) of
        true ->
            barrel_p2p_reminder_writes:remove_extras(Id, Writes);
        false ->
            ok = watch_orphan(Id),
            Writes
    end.

%% @doc Reduces the starts of this VM to the `Open' jobs, and removes the entries of lost VMs whose
%% runs have all ended. Does not block. A write that fails is repeated by a later call.
-spec sweep_starts(Open :: [id()], PhaseOf) -> empty | not_empty when
    PhaseOf :: fun((barrel_p2p_reminder_store:queue()) -> barrel_p2p_reminder_starts:phase()).
sweep_starts(Open, PhaseOf) ->
    case lists:sort(fun is_newer/2, barrel_p2p_reminder_starts:entries()) of
        [] ->
            empty;
        Entries ->
            Sweep = fun(Entry, Unseen) -> sweep_entry(Entry, Unseen, PhaseOf) end,
            _ = lists:foldl(Sweep, maps:from_keys(Open, []), Entries),
            not_empty
    end.

is_newer({#{entry := A}, _}, {#{entry := B}, _}) ->
    A >= B.

%% A job that is repeated quickly can be open at each sweep, so only its newest start stays.
sweep_entry({#{phase := Phase} = Start, [{{Queue, _, _}, _} | _] = Claims}, Unseen, PhaseOf) ->
    case barrel_p2p_reminder_deaths:fate(Start, []) of
        own ->
            Kept = [Claim || {Id, _} = Claim <- Claims, is_map_key(Id, Unseen)],
            ok = update_start(Start, {Phase, Claims}, {PhaseOf(Queue), Kept}),
            maps:without([Id || {Id, _} <- Kept], Unseen);
        alive ->
            Unseen;
        _ ->
            ok = update_start(Start, {Phase, Claims}, {Phase, keep_if_needed(Claims)}),
            Unseen
    end.

is_current({Id, {Run, _Failed}}) ->
    case barrel_p2p_reminder_store:read(Id) of
        {ok, #{run := Run}} -> true;
        _ -> false
    end.

keep_if_needed(Claims) ->
    IsSynced = barrel_p2p_map_mark:is_synced(barrel_p2p_reminder_store:map()),
    case IsSynced andalso not lists:any(fun is_current/1, Claims) of
        true -> [];
        false -> Claims
    end.

update_start(_Start, Same, Same) ->
    ok;
update_start(Start, _Before, {Phase, Claims}) ->
    _ = spawn(barrel_p2p_reminder_starts, update, [Start, Phase, Claims]),
    ok.

send_later(Ms, Leftover) ->
    _ = erlang:send_after(Ms, self(), {?MODULE, Leftover}),
    ok.
