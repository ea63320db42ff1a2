%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Removes the entries that ended runs and concurrent calls leave in the map. Runs
%%% in {@link barrel_p2p_reminder_server}, which receives `{barrel_p2p_reminder_leftovers, leftover()}'.
-module(barrel_p2p_reminder_leftovers).

%% API
-export([watch_replaced/1, watch_orphan/1, remove/3]).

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

send_later(Ms, Leftover) ->
    _ = erlang:send_after(Ms, self(), {?MODULE, Leftover}),
    ok.
