%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The timers: entities that wake once, and then delete themselves. Each has a new key. Each store of
%%% the plan has its own kind of them.
-module(shop_timers).
-behaviour(barrel_p2p_entity).

%% API
-export([child_specs/0, request/0]).
%% Callbacks
-export([init/2, handle_call/3, wake_at/2, handle_wake/1]).

-type state() :: {shop_lists:kind(), shop:id(), barrel_p2p_entity:time()}.

%% Timers are due before, in and after a failover.
-define(MAX_DELAY_MS, 25000).
-define(HOUR_MS, 3600000).
%% Shorter than most delays, so that a wake must start its key.
-define(IDLE_MS, 1000).
-define(WORK_MS, 100).

-spec child_specs() -> [supervisor:child_spec()].
child_specs() ->
    [shop_lists:companion_spec(Store, timers, #{module => ?MODULE, idle => ?IDLE_MS}) || Store <- shop_lists:stores()].

%% @doc Sets a timer in each store. Some first have a later time, which must not count.
-spec request() -> ok.
request() ->
    _ = shop:in_parallel(fun set_timer/1, shop_lists:stores()),
    ok.

set_timer(Store) ->
    Key = {Store, shop:new_id()},
    Delays = shop:pick([[], [?HOUR_MS]]) ++ [rand:uniform(?MAX_DELAY_MS)],
    try
        lists:foreach(fun(Ms) -> ok = shop_lists:call_companion(timers, Key, {set, Ms}) end, Delays),
        shop_journal:record({timer_acknowledged, Key})
    catch
        exit:{_Reason, {barrel_p2p_entity, call, _}} -> ok
    end.

-spec init({shop_lists:kind(), shop:id()}, new | {saved, state()}) -> {ok, state()}.
init({Store, Id}, new) -> {ok, {Store, Id, never}};
init(_Key, {saved, State}) -> {ok, State}.

-spec handle_call({set, pos_integer()}, gen_server:from(), state()) -> {reply, ok, state()}.
handle_call({set, Ms}, _From, {Store, Id, _Time}) ->
    shop_journal:record({timer_set, {Store, Id}, Ms}),
    {reply, ok, {Store, Id, os:system_time(millisecond) + Ms}}.

-spec wake_at(term(), state()) -> barrel_p2p_entity:time().
wake_at(_Key, {_Store, _Id, Time}) ->
    Time.

%% The work lets moves and faults meet a running wake.
-spec handle_wake(state()) -> {noreply, state()}.
handle_wake({Store, Id, _Time} = State) ->
    shop_journal:record({timer_woke, {Store, Id}}),
    timer:sleep(rand:uniform(?WORK_MS)),
    ok = barrel_p2p_entity:delete(shop_lists:companion_name(Store, timers), {Store, Id}),
    {noreply, State}.
