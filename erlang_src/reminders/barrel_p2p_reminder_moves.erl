%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Postpones the voluntary move of a partition of a queue until it has no open run. Runs in
%%% {@link barrel_p2p_reminder_server}; times are monotonic milliseconds.
%%%
%%% ```
%%%                  the period is over, and a worker is free
%%%  start --> closed ---------------------------------------> open
%%%             |  ^--------------------------------------------+
%%%     no run  |      the runs from before the opening have ended
%%%             v
%%%           ready
%%% '''
%%%
%%% Only an `open' partition delivers, so that one long run does not hold up its other jobs. Each closed
%%% period is longer than the last, so that a series of long runs does not prevent the move.
-module(barrel_p2p_reminder_moves).

%% API
-export([new/0, start/4, call_off/3, remove/2, step/3]).

-export_type([moves/0]).

-type slot() :: {barrel_p2p_reminder_store:queue(), barrel_p2p_ring_rendezvous:partition()}.
-type firing() :: barrel_p2p_reminder_firing:firing().
-type phase() ::
    {closed, Since :: integer(), Ms :: pos_integer()}
    | {open, Awaited :: [barrel_p2p_reminder_store:id()], NextMs :: pos_integer()}
    | ready.

-opaque moves() :: #{slot() => {Preparer :: pid(), phase()}}.

-define(FIRST_CLOSED_MS, 2000).
-define(GROWTH, 4).

%% @doc Returns the state without moves.
-spec new() -> moves().
new() ->
    #{}.

%% @doc Starts the move of a partition that the caller has deactivated. `Preparer' is confirmed when
%% the partition is ready.
-spec start(slot(), Preparer :: pid(), Now :: integer(), moves()) -> moves().
start(Slot, Preparer, Now, Moves) ->
    Moves#{Slot => {Preparer, {closed, Now, ?FIRST_CLOSED_MS}}}.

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

%% @doc Advances all moves. It must precede the deliveries, which may repeat a run that has ended.
-spec step(Now :: integer(), moves(), firing()) -> {moves(), firing()}.
step(_Now, Moves, Firing) when map_size(Moves) =:= 0 ->
    {Moves, Firing};
step(Now, Moves, Firing) ->
    Busy = barrel_p2p_reminder_firing:busy_partitions(Firing),
    Step = fun(Slot, {Preparer, Phase}, {Stepped, Before}) ->
        {Next, After} = advance(Phase, maps:find(Slot, Busy), {Slot, Preparer}, Now, Before),
        {Stepped#{Slot => {Preparer, Next}}, After}
    end,
    maps:fold(Step, {#{}, Firing}, Moves).

advance({closed, _, _}, error, {_Slot, Preparer}, _Now, Firing) ->
    ok = barrel_p2p_reminder_partition:confirm(Preparer),
    {ready, Firing};
advance({closed, Since, Ms} = Phase, {ok, [_ | _] = Runs}, {{Queue, Partition}, _}, Now, Firing) ->
    case Now - Since >= Ms andalso may_open(Queue, Ms, Firing) of
        true -> {{open, Runs, ?GROWTH * Ms}, barrel_p2p_reminder_firing:activate(Queue, Partition, Firing)};
        false -> {Phase, Firing}
    end;
advance({open, Awaited, Ms}, Busy, {{Queue, Partition}, _} = Move, Now, Firing) ->
    case still_open(Awaited, Busy) of
        [] ->
            Closed = barrel_p2p_reminder_firing:deactivate(Queue, Partition, Firing),
            advance({closed, Now, Ms}, Busy, Move, Now, Closed);
        Left ->
            {{open, Left, Ms}, Firing}
    end;
advance(Phase, _Busy, _Move, _Now, Firing) ->
    {Phase, Firing}.

%% An operator waits for a drain, so there a partition opens only once.
may_open(Queue, ClosedMs, Firing) ->
    (ClosedMs =:= ?FIRST_CLOSED_MS orelse not barrel_p2p_lifecycle:is_draining()) andalso
        barrel_p2p_reminder_delivery:has_spare(Queue, barrel_p2p_reminder_firing:delivery(Firing)).

still_open(Awaited, {ok, Runs}) -> [Id || Id <- Awaited, lists:member(Id, Runs)];
still_open(_Awaited, error) -> [].
