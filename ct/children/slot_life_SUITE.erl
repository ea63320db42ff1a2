%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The life of a slot on four nodes, under seeded random schedules ({@link slot_world}). A failure
%%% names its seed, which `check_orderly/1' or `check_faults/1' repeats.
-module(slot_life_SUITE).
-tier(slow).

-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-define(NODES, [a, b, c, d]).
-define(ACTIONS, 80).
%% Below and above the times for which the machine waits for an entry.
-define(MAX_DELAYS_MS, [200, 3000, 5000]).
%% A node asks for a parked tenure, and gets the copy that is left of it.
-define(RARE_SEEDS, [{10058, 5000}, {16132, 5000}]).
%% Longer than any wait of the machine for an entry.
-define(SETTLE_MS, 100000).

suite() ->
    [prove:timetrap(5, 30)].

all() ->
    [orderly_events_never_make_a_second_child_or_lose_an_update, one_child_remains_after_pauses_cuts_and_kills].

orderly_events_never_make_a_second_child_or_lose_an_update(_Config) ->
    Expected = [vacant, taking, parked, giving, given, starting, confirming, running, closing, queued, stopping, releasing],
    ?assertEqual(lists:sort(Expected), run_seeds(fun check_orderly/1)).

one_child_remains_after_pauses_cuts_and_kills(_Config) ->
    ?assert(lists:member(lost, run_seeds(fun check_faults/1))).

%% Returns the states that the machines have been in.
run_seeds(Check) ->
    Run = fun(Seed, Seen) -> lists:usort(slot_world:states_seen(Check(Seed)) ++ Seen) end,
    Numbers = lists:seq(1, prove:rounds(400, 20000)),
    lists:foldl(Run, [], ?RARE_SEEDS ++ [{Number, Ms} || Ms <- ?MAX_DELAYS_MS, Number <- Numbers]).

check_orderly(Seed) ->
    AtMostOne = fun(World) -> ?assertNotMatch({_, [_, _ | _]}, {{seed, Seed}, slot_world:children(World)}) end,
    World = run_schedule(Seed, fun orderly_action/0, AtMostOne),
    Acknowledged = slot_world:acknowledged(World),
    ?assertMatch({_, [{_, Acknowledged}], []}, {{seed, Seed}, slot_world:children(World), slot_world:losses(World)}),
    assert_child_answers(Seed, World).

check_faults(Seed) ->
    World = run_schedule(Seed, fun any_action/0, fun(_) -> ok end),
    ?assertMatch({_, [_]}, {{seed, Seed}, slot_world:children(World)}),
    assert_child_answers(Seed, World).

assert_child_answers(Seed, World) ->
    Updated = act(updates(), 1, fun(_) -> ok end, World),
    ?assertMatch({_, [_]}, {{seed, Seed}, slot_world:acknowledged(Updated) -- slot_world:acknowledged(World)}),
    Updated.

run_schedule({Number, MaxDelayMs}, Choose, Check) ->
    _ = rand:seed(exsss, Number),
    Joined = act([heal], 1000 + MaxDelayMs, Check, slot_world:new(?NODES, MaxDelayMs)),
    Step = fun(_, World) -> act([Choose() | updates()], choose([0, 5, 20, 100, 300, 1500]), Check, World) end,
    Shaken = lists:foldl(Step, Joined, lists:seq(1, ?ACTIONS)),
    Mend = lists:append([[{broken, Node, false}, {status, Node, active}] || Node <- ?NODES]),
    act([heal | Mend], ?SETTLE_MS, Check, Shaken).

act(Actions, Ms, Check, World) ->
    slot_world:run(Ms, Check, lists:foldl(fun slot_world:act/2, World, Actions)).

updates() ->
    [{update, Node} || Node <- ?NODES].

orderly_action() ->
    Node = choose(?NODES),
    Rarely = choose([true, false, false]),
    Statuses = [{status, Node, Status} || Status <- [active, active, active, draining, draining, stopped]],
    choose([{crash, Node}, {broken, Node, Rarely}, {large, Rarely} | Statuses]).

any_action() ->
    Node = choose(?NODES),
    case rand:uniform(4) of
        1 -> choose([{pause, Node, rand:uniform(8000)}, {cut, Node}, heal, {kill, Node}]);
        _ -> orderly_action()
    end.

choose(Items) ->
    lists:nth(rand:uniform(length(Items)), Items).
