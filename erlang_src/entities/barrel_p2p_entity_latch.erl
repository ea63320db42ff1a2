%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Lets one caller at a time send its call straight to the process of a key. All other requests
%%% wait in the queue of the key, in its partition. The functions run in the caller.
%%%
%%% <pre>
%%%              open (partition)              take (caller)
%%%   closed -----------------------> free ---------------------> taken
%%%    ^  ^                           |  ^                        |  |
%%%    |  +---------------------------+  +------------------------+  | reclaim (partition)
%%%    |        reclaim (partition)          release (process)       v
%%%    +--------------------------------------------------------- recalled
%%%                          close (process)
%%% </pre>
%%%
%%% The partition opens a latch only while the process has no request and the queue is empty. It reclaims
%%% the latch before it queues one, so no call overtakes a queued request.
%%%
%%% The process runs a direct call only in `taken' and `recalled', and only the process ends those
%%% states. So it is in no such call while the latch is `closed'. A caller that is killed before it has sent
%%% its call delays no other, because the partition never waits for the caller.
-module(barrel_p2p_entity_latch).

%% By the partition
-export([new/0, publish/4, remove/3, open/1, reclaim/1, is_taken/1, taken_at/1]).
%% By a caller
-export([take/2, has_begun/2]).
%% By the process of the key
-export([admits_call/1, mark_begun/2, release/1, close/1]).
%% By a process that makes the partition start a key again
-export([withdraw/2]).
%% Internal
-export([create_table/0]).

-export_type([latch/0]).

-type name() :: barrel_p2p_entity:name().
-type key() :: barrel_p2p_entity:key().
-type stamp() :: barrel_p2p_entity_saver:stamp().

-opaque latch() :: atomics:atomics_ref().

-define(TABLE, ?MODULE).
%% The state, the monotonic time of the last `take', and the stamp of the last call that has begun.
-define(STATE, 1).
-define(TAKEN_AT, 2).
-define(BEGUN, 3).
%% The values of ?STATE.
-define(CLOSED, 0).
-define(FREE, 1).
-define(TAKEN, 2).
-define(RECALLED, 3).

%% @doc Returns a closed latch for a new process.
-spec new() -> latch().
new() ->
    Latch = atomics:new(3, []),
    ok = atomics:put(Latch, ?TAKEN_AT, barrel_p2p_time:now_ms()),
    Latch.

%% @doc Lets the callers of this node find the process of a key.
-spec publish(name(), key(), pid(), latch()) -> ok.
publish(Name, Key, Pid, Latch) ->
    barrel_p2p_rows:put(?TABLE, {Name, Key}, {Pid, Latch}).

%% @doc Undoes {@link publish/4}, unless the key has another process.
-spec remove(name(), key(), pid()) -> ok.
remove(Name, Key, Pid) ->
    case barrel_p2p_rows:get(?TABLE, {Name, Key}) of
        {Pid, _Latch} = Row -> barrel_p2p_rows:remove(?TABLE, {Name, Key}, Row);
        _ -> ok
    end.

%% @doc Sends all later calls to the partition, until the key has its next process. So none overtakes a
%% message that the caller then sends there.
-spec withdraw(name(), key()) -> ok.
withdraw(Name, Key) ->
    barrel_p2p_rows:remove(?TABLE, {Name, Key}).

%% @doc Frees a closed latch.
-spec open(latch()) -> ok.
open(Latch) ->
    atomics:put(Latch, ?STATE, ?FREE).

%% @doc Keeps further callers from taking an opened latch. After `recalled' the process must close it.
-spec reclaim(latch()) -> closed | recalled.
reclaim(Latch) ->
    case atomics:compare_exchange(Latch, ?STATE, ?FREE, ?CLOSED) of
        ok ->
            closed;
        _Taken ->
            ok = atomics:put(Latch, ?STATE, ?RECALLED),
            recalled
    end.

%% @doc Whether a direct call is on its way or runs.
-spec is_taken(latch()) -> boolean().
is_taken(Latch) ->
    atomics:get(Latch, ?STATE) =:= ?TAKEN.

%% @doc Returns the monotonic time of the last direct call, or else that of {@link new/0}.
-spec taken_at(latch()) -> integer().
taken_at(Latch) ->
    atomics:get(Latch, ?TAKEN_AT).

%% @doc Reserves the process of a key for one call. `error': it is busy, or not on this node.
-spec take(name(), key()) -> {ok, pid(), latch()} | error.
take(Name, Key) ->
    case barrel_p2p_ets:lookup(?TABLE, {Name, Key}) of
        [{_, {Pid, Latch}}] -> take_if_free(Pid, Latch);
        [] -> error
    end.

take_if_free(Pid, Latch) ->
    case atomics:compare_exchange(Latch, ?STATE, ?FREE, ?TAKEN) of
        ok ->
            ok = atomics:put(Latch, ?TAKEN_AT, barrel_p2p_time:now_ms()),
            {ok, Pid, Latch};
        _NotFree ->
            error
    end.

%% @doc Whether a process that has exited without a message to the caller had begun its call.
-spec has_begun(stamp(), latch()) -> boolean().
has_begun(Stamp, Latch) ->
    atomics:get(Latch, ?BEGUN) =:= Stamp.

%% @doc Whether the process may run a direct call. Such a call can arrive long after its `take'.
-spec admits_call(latch()) -> boolean().
admits_call(Latch) ->
    atomics:get(Latch, ?STATE) >= ?TAKEN.

%% @doc Precedes the callback of a direct call.
-spec mark_begun(stamp(), latch()) -> ok.
mark_begun(Stamp, Latch) ->
    atomics:put(Latch, ?BEGUN, Stamp).

%% @doc Frees the latch after a direct call, unless it is recalled.
-spec release(latch()) -> ok.
release(Latch) ->
    _ = atomics:compare_exchange(Latch, ?STATE, ?TAKEN, ?FREE),
    ok.

%% @doc Closes a recalled latch.
-spec close(latch()) -> ok.
close(Latch) ->
    atomics:put(Latch, ?STATE, ?CLOSED).

%% @private The supervisor of the application owns the table. A `set' keeps the keys 1 and 1.0 apart.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}, {write_concurrency, true}]),
    ok.
