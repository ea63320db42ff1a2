%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_doctor_clock_tests).

-include_lib("eunit/include/eunit.hrl").

a_node_that_follows_its_wall_clock_has_no_finding_test() ->
    ?assertEqual([], barrel_p2p_doctor_clock:findings(0)).

a_held_step_is_named_with_its_direction_and_size_test() ->
    [#{id := clock_not_followed, what := Forward}] = barrel_p2p_doctor_clock:findings(3599999),
    ?assertMatch({match, _}, re:run(Forward, "jumped forward by 3600 s")),
    [#{what := Back, details := #{step_ms := -600}}] = barrel_p2p_doctor_clock:findings(-600),
    ?assertMatch({match, _}, re:run(Back, "jumped back by 1 s")).
