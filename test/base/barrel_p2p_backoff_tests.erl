%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The limits and the jitter of delays.
-module(barrel_p2p_backoff_tests).

-include_lib("eunit/include/eunit.hrl").

a_delay_doubles_and_jitter_only_lengthens_it_test() ->
    ?assertEqual([8, 9, 10], delays(1, {8, 35})),
    ?assertEqual(lists:seq(16, 20), delays(2, {8, 35})),
    ?assertEqual(lists:seq(32, 35), delays(3, {8, 35})).

the_longest_delay_has_jitter_within_the_limits_test() ->
    ?assertEqual(lists:seq(28, 35), delays(1 bsl 31, {8, 35})),
    ?assertEqual([34, 35], delays(2, {34, 35})),
    ?assertEqual([35], delays(1, {35, 35})).

the_random_state_of_the_caller_stays_test() ->
    Before = rand:export_seed(),
    _ = barrel_p2p_backoff:delay(1, {100, 1000}),
    ?assertEqual(Before, rand:export_seed()).

a_period_doubles_from_zero_to_its_limit_test() ->
    ?assertEqual([1, 2, 8, 9], [barrel_p2p_backoff:double(Ms, 9) || Ms <- [0, 1, 4, 5]]).

delays(Failures, Limits) ->
    lists:usort([barrel_p2p_backoff:delay(Failures, Limits) || _ <- lists:seq(1, 1000)]).

a_poll_returns_the_last_result_test() ->
    Count = fun
        (3) -> {done, three};
        (N) -> {again, N + 1}
    end,
    ?assertEqual(three, barrel_p2p_backoff:poll(Count, 0, infinity)),
    ?assertEqual(1, barrel_p2p_backoff:poll(Count, 0, barrel_p2p_time:deadline(0))),
    ?assertEqual(late, barrel_p2p_backoff:poll(fun() -> {again, late} end, barrel_p2p_time:deadline(5))).
