%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds a moment at which no key of a partition is in a callback, and then stops all keys. Runs in
%%% {@link barrel_p2p_entity_partition}. Times are monotonic milliseconds.
%%%
%%% <pre>
%%%              all keys are quiet              all processes have exited
%%%   holding -----------------------> stopping --------------------------> stopped
%%%    |   ^
%%%    |   | the callbacks that were too slow have ended
%%%    v   |
%%%   serving      after a period that doubles, so that one slow key does not block the others
%%% </pre>
%%%
%%% In `holding' each key pauses after its callback, and requests stay in the queues. A callback may
%%% wait for such a request, which then has a greater depth. So a key still serves a call that is deeper
%%% than some running callback. That ends, because the least depth only grows.
-module(barrel_p2p_entity_move).

%% API
-export([new/2, advance/3, poll/2, busy_keys/1, blocking_keys/1]).

-export_type([move/0]).

-type key() :: barrel_p2p_entity:key().
-type life() :: barrel_p2p_entity_key:life().

-record(move, {
    step = serving :: holding | serving | stopping,
    began :: integer(),
    since :: integer(),
    %% the keys that the step waits for
    busy = #{} :: #{key() => barrel_p2p_entity_server:depth()},
    period = 0 :: non_neg_integer(),
    %% how long a deferred reply keeps its key from pausing
    patience :: pos_integer(),
    shutdown :: pos_integer(),
    deadline :: barrel_p2p_time:deadline()
}).

-opaque move() :: #move{}.

-define(FIRST_PERIOD_MS, 100).
-define(MAX_PERIOD_MS, 30000).
%% Long polls never all end. Beside them, other deferred replies get only this time.
-define(SHORT_PATIENCE_MS, 1000).
%% The period follows the time of slow callbacks up to this, and then only doubles.
-define(MAX_EXPECTED_MS, 1500).
%% A partition that has lost to a rival has no gate, so its keys cannot finish calls to each other.
-define(LOSER_MS, 1000).
-define(BLOCKING_MS, 10000).

%% @doc Returns a move that begins at the next {@link poll/2}. A forced one waits `Shutdown' for
%% callbacks, and again for the exits.
-spec new(voluntary | await_calls | at_once, Shutdown :: pos_integer()) -> move().
new(at_once, Shutdown) ->
    new(await_calls, min(Shutdown, ?LOSER_MS));
new(Kind, Shutdown) ->
    Now = barrel_p2p_time:now_ms(),
    Deadline =
        case Kind of
            voluntary -> infinity;
            await_calls -> Now + Shutdown
        end,
    #move{began = Now, since = Now, patience = Shutdown, shutdown = Shutdown, deadline = Deadline}.

%% @doc Returns the keys that must be advanced as time passes.
-spec busy_keys(move()) -> [key()].
busy_keys(#move{busy = Busy}) ->
    maps:keys(Busy).

%% @doc Returns the keys that a move of more than 10 s waits for.
-spec blocking_keys(move()) -> [key()].
blocking_keys(#move{began = Began} = Move) ->
    case barrel_p2p_time:now_ms() - Began >= ?BLOCKING_MS of
        true -> busy_keys(Move);
        false -> []
    end.

%% @doc Lets a key take the step that the move allows. {@link poll/2} must follow.
-spec advance(life(), barrel_p2p_entity_spec:spec(), move()) -> {life(), move()}.
advance(Life, Spec, #move{step = holding, busy = Busy} = Move) ->
    Key = barrel_p2p_entity_key:key(Life),
    Others = maps:remove(Key, Busy),
    Order = choose_order(barrel_p2p_entity_key:status(Life), Life, Move#move{busy = Others}),
    Advanced = barrel_p2p_entity_key:advance(Order, Spec, Life),
    case {barrel_p2p_entity_key:status(Advanced), Order} of
        {Status, _} when Status =:= quiet; Status =:= asleep -> {Advanced, Move#move{busy = Others}};
        {_, {serve, Depth}} -> {Advanced, Move#move{busy = Others#{Key => Depth}}};
        _ -> {Advanced, Move}
    end;
advance(Life, Spec, #move{step = serving, busy = Busy, since = Since} = Move) ->
    Key = barrel_p2p_entity_key:key(Life),
    Left =
        case is_map_key(Key, Busy) andalso has_finished(Life, Since, Move) of
            true -> maps:remove(Key, Busy);
            false -> Busy
        end,
    case map_size(Left) of
        %% the slowest key must not begin its next callback
        0 -> {Life, Move#move{busy = Left}};
        _ -> {barrel_p2p_entity_key:advance({serve, 0}, Spec, Life), Move#move{busy = Left}}
    end;
advance(Life, Spec, #move{step = stopping, busy = Busy} = Move) ->
    Key = barrel_p2p_entity_key:key(Life),
    case barrel_p2p_entity_key:pid(Life) of
        undefined -> {Life, Move#move{busy = maps:remove(Key, Busy)}};
        _ -> {barrel_p2p_entity_key:advance(stop, Spec, Life), Move#move{busy = Busy#{Key => 0}}}
    end.

choose_order({working, _}, _Life, _Move) ->
    wait;
choose_order(_Status, Life, #move{busy = Others} = Move) ->
    Deepest = barrel_p2p_entity_key:deepest_call(Life),
    MayBeAwaited = Deepest > 0 andalso has_lower_depth(Deepest, maps:next(maps:iterator(Others))),
    case {MayBeAwaited, has_finished(Life, infinity, Move)} of
        {true, _} -> {serve, Deepest};
        {false, true} -> pause;
        {false, false} -> wait
    end.

has_lower_depth(Depth, {_Key, Other, Next}) -> Other < Depth orelse has_lower_depth(Depth, maps:next(Next));
has_lower_depth(_Depth, none) -> false.

%% Replies that were deferred after `Until' do not count.
has_finished(Life, Until, #move{patience = Patience}) ->
    Oldest = barrel_p2p_time:now_ms() - Patience,
    case barrel_p2p_entity_key:status(Life) of
        {working, _} -> false;
        _ -> [At || At <- barrel_p2p_entity_key:deferred_at(Life), At > Oldest, At =< Until] =:= []
    end.

%% @doc After `changed' the partition must advance all keys, and poll again.
-spec poll(#{key() => life()}, move()) -> unchanged | {changed, move()} | stopped.
poll(Keys, #move{step = Step, busy = Busy, since = Since, deadline = Deadline} = Move) ->
    Now = barrel_p2p_time:now_ms(),
    IsDone = map_size(Busy) =:= 0,
    case Step of
        stopping when IsDone; Now - Move#move.shutdown >= Deadline -> stopped;
        stopping -> unchanged;
        _ when Now >= Deadline -> {changed, Move#move{step = stopping, since = Now}};
        holding when IsDone -> {changed, Move#move{step = stopping, since = Now}};
        holding when Now - Since >= Move#move.period -> {changed, Move#move{step = serving, since = Now}};
        serving when IsDone -> {changed, begin_holding(Now, Keys, Move)};
        _ -> unchanged
    end.

%% The jitter keeps partitions that wait for each other from holding at the same times.
begin_holding(Now, Keys, #move{period = Period, since = Since} = Move) ->
    First = ?FIRST_PERIOD_MS + rand:uniform(?FIRST_PERIOD_MS div 2),
    Expected = min(2 * (Now - Since), ?MAX_EXPECTED_MS),
    Move#move{
        step = holding,
        since = Now,
        busy = maps:filtermap(fun find_depth/2, Keys),
        period = lists:max([First, barrel_p2p_backoff:double(Period, ?MAX_PERIOD_MS), Expected]),
        patience = choose_patience(Now, Keys, Move)
    }.

find_depth(_Key, Life) ->
    case barrel_p2p_entity_key:status(Life) of
        {working, Depth} -> {true, Depth};
        ready -> {true, 0};
        _ -> false
    end.

choose_patience(_Now, _Keys, #move{period = 0, patience = Patience}) ->
    Patience;
choose_patience(Now, Keys, #move{patience = Patience}) ->
    Times = lists:flatmap(fun barrel_p2p_entity_key:deferred_at/1, maps:values(Keys)),
    case Now - lists:min([Now | Times]) >= Patience of
        true -> min(Patience, ?SHORT_PATIENCE_MS);
        false -> Patience
    end.
