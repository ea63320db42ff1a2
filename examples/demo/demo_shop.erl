%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A small workload for the live page. It runs inside each node of {@link demo}.
%%%
%%% Each node has a process that offers a service, is in two groups and writes to a map. One node runs
%%% the singleton `billing'.
%%% The node with the page also sends data to the services, at rates that rise and fall.
-module(demo_shop).

%% API
-export([start/1, start_traffic/0]).
%% Callbacks
-export([start_billing/0]).

-define(SERVICES, [checkout, catalogue, search, payments]).
-define(WRITE_MS, 3000).
-define(SEND_MS, 100).
-define(MAX_SEND_BYTES, 24000).

%% @doc Starts the process of the node with this number, and returns when it has registered.
-spec start(Number :: pos_integer()) -> ok.
start(Number) ->
    {ok, _} = barrel_p2p_pg:start(shop),
    [{ok, _} = barrel_p2p:new_map(Map) || Map <- [stock, orders]],
    Caller = self(),
    {Pid, Monitor} = spawn_monitor(fun() -> init(Number, Caller) end),
    receive
        {Pid, started} -> ok;
        {'DOWN', Monitor, process, Pid, Reason} -> error(Reason)
    end.

%% @doc Starts to send data to three of the services.
-spec start_traffic() -> ok.
start_traffic() ->
    _ = [spawn(fun() -> send_data(Service, 0, Step) end) || {Service, Step} <- [{catalogue, 0.03}, {search, 0.05}, {payments, 0.08}]],
    ok.

%% @doc Starts the child of the singleton.
-spec start_billing() -> {ok, pid()}.
start_billing() ->
    {ok, spawn_link(fun serve/0)}.

init(Number, Caller) ->
    ok = barrel_p2p:register_service(lists:nth(1 + (Number - 1) rem length(?SERVICES), ?SERVICES)),
    [ok = barrel_p2p_pg:join(shop, Group, self()) || Group <- [prices, {region, element(1 + Number rem 2, {east, west})}]],
    {ok, _} = barrel_p2p_singleton:start_link(#{
        name => billing, start => {?MODULE, start_billing, []}, start_timeout => 10000, priority => Number
    }),
    {ok, _} = timer:send_interval(?WRITE_MS, write),
    Caller ! {self(), started},
    serve().

serve() ->
    receive
        write -> _ = barrel_p2p:map_put(orders, rand:uniform(500), node());
        _Data -> ok
    end,
    serve().

send_data(Service, Phase, Step) ->
    Bytes = round(?MAX_SEND_BYTES * (1.1 + math:sin(Phase)) / 2.1),
    case barrel_p2p:whereis_service(Service) of
        {ok, _Node, Pid} -> Pid ! binary:copy(<<0>>, Bytes);
        _ -> ok
    end,
    timer:sleep(?SEND_MS),
    send_data(Service, Phase + Step, Step).
