%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Causes a fault in a fleet, and measures the time until the last node has reacted. It runs in
%%% the controlling node.
-module(barrel_p2p_bench_repair).

%% API
-export([measure/2]).

-export_type([fault/0]).

-import(barrel_p2p_bench_fleet, [await_members/1, call_all/4]).

-type fault() :: kill | vanish | split.

%% Nodes dial lost members more and more rarely, so only netsplits of one length are comparable.
-define(SPLIT_MS, 30000).

%% @doc Returns the steps of the repair. `split' needs a fleet with one empty map.
-spec measure(fault(), barrel_p2p_bench_fleet:fleet()) -> [{Step :: string(), Seconds :: float()}].
measure(kill, #{vms := Vms}) ->
    ok = barrel_p2p_bench_place:kill(lists:last(Vms)),
    [{"all know of a killed node", time(fun() -> await_members(lists:droplast(Vms)) end)}];
measure(vanish, #{router := Router, vms := Vms}) ->
    Last = length(Vms),
    ok = barrel_p2p_bench_network:cut(Router, lists:seq(1, Last - 1), [Last]),
    [{"all know of a vanished machine", time(fun() -> await_members(lists:droplast(Vms)) end)}];
measure(split, #{spec := #{maps := [Map], size := Size}, router := Router, vms := Vms}) ->
    {These, Those} = lists:split(Size div 2, lists:seq(1, Size)),
    {Left, Right} = lists:split(Size div 2, Vms),
    ok = barrel_p2p_bench_network:cut(Router, These, Those),
    End = barrel_p2p_time:deadline(?SPLIT_MS),
    Known = time_each([fun() -> await_members(Side) end || Side <- [Left, Right]]),
    ok = call_all([lists:last(Left)], barrel_p2p, map_put, [Map, left, true]),
    ok = call_all([lists:last(Right)], barrel_p2p, map_put, [Map, right, true]),
    timer:sleep(barrel_p2p_time:time_left(End)),
    ok = barrel_p2p_bench_network:heal(Router, These, Those),
    [Merged, Synced] = time_each([
        fun() -> await_members(Vms) end,
        fun() -> call_all(Vms, barrel_p2p_bench_member, await_keys, [Map, [left, right]]) end
    ]),
    [
        {"all know of a netsplit", lists:max(Known)},
        {"after its end, all know all members", Merged},
        {"after its end, all have the writes of both sides", Synced}
    ].

time_each(Funs) ->
    barrel_p2p_bench_cluster:at_once([fun() -> time(Fun) end || Fun <- Funs]).

time(Fun) ->
    {Micros, ok} = timer:tc(Fun),
    Micros / 1.0e6.
