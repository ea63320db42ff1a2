%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Postpones the voluntary move of a partition of a queue until no open run holds it. The partition
%%% delivers nothing meanwhile. Runs in {@link barrel_p2p_reminder_server}.
-module(barrel_p2p_reminder_moves).

%% API
-export([new/0, start/3, call_off/3, remove/2, step/2]).

-export_type([moves/0]).

-type slot() :: {barrel_p2p_reminder_store:queue(), barrel_p2p_ring_rendezvous:partition()}.

-opaque moves() :: #{slot() => {Preparer :: pid(), waiting | confirmed}}.

%% @doc Returns the state without moves.
-spec new() -> moves().
new() ->
    #{}.

%% @doc Starts the move of a partition that the caller has deactivated. `Preparer' is confirmed when
%% the partition is free.
-spec start(slot(), Preparer :: pid(), moves()) -> moves().
start(Slot, Preparer, Moves) ->
    Moves#{Slot => {Preparer, waiting}}.

%% @doc Handles the exit of a preparer. After `ok' the partition stays, and the caller activates it.
-spec call_off(slot(), Preparer :: pid(), moves()) -> {ok, moves()} | error.
call_off(Slot, Preparer, Moves) ->
    case maps:take(Slot, Moves) of
        {{Preparer, _}, Rest} -> {ok, Rest};
        _ -> error
    end.

%% @doc Forgets the move of a partition whose child stops.
-spec remove(slot(), moves()) -> moves().
remove(Slot, Moves) ->
    maps:remove(Slot, Moves).

%% @doc Confirms the moves whose partitions are free.
-spec step(moves(), barrel_p2p_reminder_firing:firing()) -> moves().
step(Moves, _Firing) when map_size(Moves) =:= 0 ->
    Moves;
step(Moves, Firing) ->
    Busy = barrel_p2p_reminder_firing:busy_partitions(Firing),
    maps:map(fun(Slot, Move) -> advance(Slot, Move, Busy) end, Moves).

advance(Slot, {Preparer, waiting}, Busy) when not is_map_key(Slot, Busy) ->
    ok = barrel_p2p_reminder_partition:confirm(Preparer),
    {Preparer, confirmed};
advance(_Slot, Move, _Busy) ->
    Move.
