%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Durable reminders: a message at a given time, on the node that owns its key. docs/concepts/reminders.md has the rules.
%%%
%%% Writes run in the caller, and go to a persistent map. The key of the map is `{Key, Fence}', so each reminder is an
%%% entry of its own. Removing a reminder that has fired therefore never removes the one that has replaced it meanwhile.
%%% Of several entries for one key, the one with the highest fence counts.
-module(barrel_p2p_reminder).

%% API
-export([remind/3, remind_after/3, cancel/1, subscribe/1, unsubscribe/1, list/1, stats/0]).
%% Internal
-export([map/0, decode/2]).

-export_type([event/0, error/0, reminder/0, stats/0]).

-type fence() :: barrel_p2p_fences:fence().
-type event() :: {barrel_p2p_reminder, Key :: term(), Payload :: term(), fence()}.
%% After `disk' the change is made, but it is not durable on this node.
-type error() :: too_large | too_deep | full | busy | not_listening | not_started | {disk, Text :: binary()}.
%% `at' is in milliseconds since 1970.
-type reminder() :: #{key := term(), at := integer(), payload := term(), fence := fence()}.
-type stats() :: #{
    %% the reminders of the cluster, and those that this node has to fire
    stored := non_neg_integer(),
    owned := non_neg_integer(),
    %% the time of the earliest owned one
    next_at := integer() | undefined,
    subscribers := non_neg_integer()
}.

-define(MAP, barrel_p2p_reminders).
-define(FORMAT, 1).
-define(IS_TIME(Ms), is_integer(Ms), abs(Ms) < 1 bsl 63).
%% A key of this size cannot fit an entry of the map.
-define(MAX_KEY_BYTES, 62464).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Sets a reminder for a time in milliseconds since 1970, and replaces any other with this key. Returns when it is
%% on the disk of this node.
%%
%% Errors: `too_large' if key and payload exceed 60 KiB encoded, `full' with a million reminders or 256 MiB of them.
-spec remind(Key :: term(), FireAtMs :: integer(), Payload :: term()) -> ok | {error, error()}.
remind(Key, FireAtMs, Payload) when ?IS_TIME(FireAtMs) ->
    case barrel_p2p_canonical:is_too_deep(Key) orelse find_fences(Key) of
        true ->
            {error, too_deep};
        {ok, Older} ->
            Fence = barrel_p2p_fences:successor(lists:max([0 | Older])),
            case barrel_p2p_map:put(?MAP, {Key, Fence}, {?FORMAT, FireAtMs, Payload}) of
                {error, Reason} when is_atom(Reason) ->
                    api_result({error, Reason});
                Written ->
                    %% If a removal fails, the owner removes that entry.
                    _ = remove_all(Key, Older),
                    api_result(Written)
            end;
        {error, _} = Error ->
            Error
    end.

%% @doc Like {@link remind/3}, for `DelayMs' after the current time of this node.
-spec remind_after(Key :: term(), DelayMs :: non_neg_integer(), Payload :: term()) -> ok | {error, error()}.
remind_after(Key, DelayMs, Payload) when is_integer(DelayMs), DelayMs >= 0 ->
    remind(Key, os:system_time(millisecond) + DelayMs, Payload).

%% @doc Cancels the reminder with this key, if this node knows one.
-spec cancel(Key :: term()) -> ok | {error, error()}.
cancel(Key) ->
    case find_fences(Key) of
        {ok, Fences} -> first_error(remove_all(Key, Fences));
        {error, too_large} -> ok;
        {error, _} = Error -> Error
    end.

%% @doc Sends `Pid' an {@type event()} for each reminder that fires on this node. Subscribing again has no effect.
-spec subscribe(pid()) -> ok.
subscribe(Pid) when is_pid(Pid) ->
    barrel_p2p_reminder_server:subscribe(Pid).

%% @doc Unsubscribes `Pid'. Reminders in its mailbox count as delivered.
-spec unsubscribe(pid()) -> ok.
unsubscribe(Pid) when is_pid(Pid) ->
    barrel_p2p_reminder_server:unsubscribe(Pid).

%% @doc Returns the earliest `Max' reminders of the cluster. Scans all of them.
-spec list(Max :: non_neg_integer()) -> [reminder()].
list(Max) ->
    [
        #{key => Key, at => At, payload => Payload, fence => Fence}
     || {Key, Fence} = MapKey <- barrel_p2p_reminder_index:earliest(Max),
        {ok, Value} <- [barrel_p2p_map:get(?MAP, MapKey)],
        {ok, At, Payload} <- [decode(MapKey, Value)]
    ].

%% @doc Returns the counts of this node. They are 0 until a node of the cluster uses reminders.
-spec stats() -> stats().
stats() ->
    (barrel_p2p_reminder_index:stats())#{subscribers => barrel_p2p_reminder_server:count_subscribers()}.

%% @private
-spec map() -> barrel_p2p_map:name().
map() ->
    ?MAP.

%% @private Reads an entry of the map. One of another format is left alone.
-spec decode(MapKey :: term(), Value :: term()) -> {ok, FireAtMs :: integer(), Payload :: term()} | error.
decode({_Key, Fence}, {?FORMAT, FireAtMs, Payload}) when ?IS_TIME(FireAtMs) ->
    case barrel_p2p_fences:is_fence(Fence) of
        true -> {ok, FireAtMs, Payload};
        false -> error
    end;
decode(_MapKey, _Value) ->
    error.

%%%===================================================================
%%% Internal
%%%===================================================================

find_fences(Key) ->
    case barrel_p2p_term:is_larger(Key, ?MAX_KEY_BYTES) of
        true -> {error, too_large};
        false -> barrel_p2p_reminder_server:find_fences(barrel_p2p_canonical:normalize(Key))
    end.

%% The lowest fence goes first, so that a replaced reminder never becomes the current one again.
remove_all(Key, Fences) ->
    [barrel_p2p_map:remove(?MAP, {Key, Fence}) || Fence <- lists:sort(Fences)].

first_error(Results) ->
    api_result(hd([Error || {error, _} = Error <- Results] ++ [ok])).

api_result({error, no_such_map}) -> {error, not_started};
api_result(Result) -> barrel_p2p_coordination_map:to_result(Result).
