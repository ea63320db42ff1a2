%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% When a node yields its work, in virtual time.
-module(barrel_p2p_disk_health_tests).

-include_lib("eunit/include/eunit.hrl").

a_node_yields_only_while_it_has_a_successor_test() ->
    run([{0, works, [b], keeps}, {1, fails, [], keeps}, {2, fails, [b], yields}, {3, fails, [], keeps}]).

a_disk_that_is_not_needed_moves_no_work_test() ->
    run([{0, unused, [b], keeps}, {1, works, [b], keeps}]).

disks_that_recover_together_move_no_work_test() ->
    run([{0, fails, [], keeps}, {5, works, [], keeps}, {11, works, [b], keeps}]).

a_disk_that_works_now_and_then_gets_no_work_test() ->
    Round = [{0, fails}, {1, works}, {10, works}],
    run([{11 * N + Second, Disk, [b], yields} || N <- lists:seq(0, 50), {Second, Disk} <- Round]).

each_relapse_doubles_the_hold_until_the_disk_has_lasted_test() ->
    Outage = fun({Pause, Hold}, Before) ->
        At = Before + Pause,
        Held = [{At, fails, [b], yields}, {At, works, [b], yields}, {At + Hold - 1, works, [b], yields}],
        {Held ++ [{At + Hold, works, [b], keeps}], At + Hold}
    end,
    Outages = [{1, Hold} || Hold <- [10, 20, 40, 80, 160, 300, 300]] ++ [{600, 10}],
    {Steps, _} = lists:mapfoldl(Outage, 0, Outages),
    run(lists:append(Steps)).

run(Steps) ->
    Apply = fun({Second, Disk, Successors, Expected} = Step, Before) ->
        After = barrel_p2p_ring_disk_health:next(1000 * Second, #{disk => Disk, successors => Successors}, Before),
        ?assertEqual({Step, Expected =:= yields}, {Step, barrel_p2p_ring_disk_health:is_yielding(After)}),
        After
    end,
    lists:foldl(Apply, barrel_p2p_ring_disk_health:new(), Steps).
