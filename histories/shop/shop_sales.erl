%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Flash sales, whose processes have `via' names. Every few seconds has its own sale, which a
%%% customer finds or starts. So both sides of a netsplit start the same ones, and those outlast the heal.
-module(shop_sales).
-behaviour(gen_server).

%% API
-export([visit/0]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-define(EVERY_SECONDS, 5).
%% Twice the time that the sides get to meet on slow disks.
-define(LIFE_MS, (2 * 40000)).

%% @doc Starts the current sale, unless this node knows its process.
-spec visit() -> ok.
visit() ->
    Number = os:system_time(second) div ?EVERY_SECONDS,
    _StartedOrFound = gen_server:start({via, barrel_p2p, {sale, Number}}, ?MODULE, Number, []),
    ok.

-spec init(Number :: integer()) -> {ok, shop:id()}.
init(Number) ->
    process_flag(trap_exit, true),
    Id = shop:new_id(),
    shop_journal:record({sale_began, Id, Number}),
    erlang:send_after(?LIFE_MS, self(), over),
    {ok, Id}.

-spec handle_call(term(), gen_server:from(), shop:id()) -> {noreply, shop:id()}.
handle_call(_Request, _From, Id) ->
    {noreply, Id}.

-spec handle_cast(term(), shop:id()) -> {noreply, shop:id()}.
handle_cast(_Message, Id) ->
    {noreply, Id}.

-spec handle_info(over | {'EXIT', pid(), term()}, shop:id()) -> {stop, normal, shop:id()}.
handle_info(over, Id) ->
    shop_journal:record({sale_ended, Id, over}),
    {stop, normal, Id};
handle_info({'EXIT', _From, {name_conflict, _Name, _Winner}}, Id) ->
    shop_journal:record({sale_ended, Id, name_conflict}),
    {stop, normal, Id}.
