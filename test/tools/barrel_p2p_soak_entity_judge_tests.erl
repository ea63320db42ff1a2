%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Each invariant of the soak's entities holds for a good run, and fails for one change of its records.
-module(barrel_p2p_soak_entity_judge_tests).

-include_lib("eunit/include/eunit.hrl").

-define(MEMORY, 1).
-define(MAP, 2).

each_fault_breaks_its_invariant_test_() ->
    Doubled = [doubled_updates],
    Cases = [
        {"a good run", [], [[], [], []]},
        {"a lost call in memory", [read(?MEMORY, [])], [[kept_updates], [], []]},
        {"a lost call in the map", [read(?MAP, [3, 4])], [[kept_updates], [saved_updates], []]},
        {"a lost cast", [read(?MAP, [2, 4])], [[kept_updates], [], []]},
        {"an overtaken cast", [read(?MAP, [2, 4, 3])], [[kept_updates], [], []]},
        {"a doubled update", [read(?MAP, [2, 3, 4, 3])], [Doubled, Doubled, Doubled]},
        {"concurrent updates", [request(10, ?MEMORY, {call, 5}, ok), read(?MEMORY, [5, 1])], [[], [], []]},
        {"an update after the read", [request(100, ?MAP, {call, 5}, ok)], [[], [], []]},
        {"a failed cast", [request(50, ?MAP, {cast, 5}, {failed, timeout})], [[entity_requests], [], []]},
        {"a crash that fails another call", [request(50, ?MAP, {call, 5}, {failed, planned_crash})],
            [[entity_requests], [], []]}
    ],
    [
        {Title, ?_assertEqual(Expected, [broken(Kind, good(Kind) ++ Added) || Kind <- [orderly, kills, all]])}
     || {Title, Added, Expected} <- Cases
    ].

an_entity_must_answer_at_the_end_test() ->
    Records = [read(?MEMORY, {failed, timeout}) | good(all) -- [read(?MEMORY, [1])]],
    ?assertEqual([entity_reads], broken(all, Records)).

a_run_must_have_each_condition_test() ->
    ?assertEqual([entity_conditions], broken(kills, good(orderly))),
    [?assertEqual([entity_conditions], broken(all, good(all) -- [Stop])) || Stop <- stops()].

good(kills) ->
    [request(0, ?MAP, {call, 9}, {failed, {nodedown, b}}) | good(orderly)];
good(_Kind) ->
    [
        request(10, ?MEMORY, {call, 1}, ok),
        request(20, ?MAP, {call, 2}, ok),
        request(30, ?MAP, {cast, 3}, ok),
        request(40, ?MAP, {call, 4}, ok),
        request(50, ?MAP, {crash, now}, {failed, planned_crash}),
        request(60, ?MAP, {crash, later}, ok),
        read(?MEMORY, [1]),
        read(?MAP, [2, 3, 4])
        | stops()
    ].

stops() ->
    [{70, a, {terminated, ?MAP, Reason}} || Reason <- [planned_crash, {shutdown, idle}, shutdown]].

read(Key, Answer) ->
    request(100, Key, read, Answer).

request(Began, Key, Label, Answer) ->
    {Began + 1, a, {requested, Key, Label, Began, Answer}}.

broken(Kind, Records) ->
    [Invariant || {Invariant, _, [_ | _]} <- barrel_p2p_soak_entity_judge:verdicts(Kind, 2, Records)].
