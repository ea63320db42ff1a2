%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_routine_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_routine, [due_at/2]).

%% Where the monotonic clock of a 64-bit VM begins, in milliseconds.
-define(START, -576460752000).

a_timer_expires_at_the_last_full_second_of_its_delay_test() ->
    [
        ?assertMatch(At when At rem 1000 =:= 0 andalso At =< Now + Ms andalso At > Now + Ms - 1000, due_at(Now, Ms))
     || Base <- [?START, 0], Now <- lists:seq(Base - 1001, Base + 1001), Ms <- [1000, 3750, 30000]
    ].

a_late_check_keeps_its_period_test() ->
    [?assertEqual(?START + 5000, due_at(?START + Late, 5000)) || Late <- [0, 1, 999]].

a_short_delay_is_exact_test() ->
    [?assertEqual(?START + 700 + Ms, due_at(?START + 700, Ms)) || Ms <- [0, 1, 400, 999]].

both_kinds_of_timer_reach_the_caller_test() ->
    Tag = make_ref(),
    Timer = barrel_p2p_routine:start_timer(0, Tag),
    _ = barrel_p2p_routine:send_within(0, Tag),
    ?assertEqual(Tag, receive {timeout, Timer, Message} -> Message end),
    receive Tag -> ok end.
