%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The detector of pauses.
-module(barrel_p2p_pause_tests).

-include_lib("eunit/include/eunit.hrl").

a_gap_on_either_clock_is_a_pause_test() ->
    Detect = fun(Later) -> barrel_p2p_pause:detect({0, 5000}, Later, 100) end,
    ?assertEqual(running, Detect({100, 5100})),
    ?assertEqual(running, Detect({1, 0})),
    ?assertEqual({paused, 101}, Detect({101, 0})),
    ?assertEqual({paused, 1}, Detect({1, 5101})).
