%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which changes are announced, in virtual time.
-module(barrel_p2p_announcer_tests).

-include_lib("eunit/include/eunit.hrl").

announcer_test_() ->
    Tests = [
        fun a_lasting_burst_has_announcements_only_at_its_start/0,
        fun a_thousand_changes_a_second_are_all_announced/0,
        fun announcements_resume_soon_after_a_burst/0
    ],
    {setup, fun keep_channels/0, fun restore/1, Tests}.

keep_channels() ->
    application:set_env(barrel_p2p, dist_gc_min_age_ms, infinity).

restore(ok) ->
    application:unset_env(barrel_p2p, dist_gc_min_age_ms).

a_lasting_burst_has_announcements_only_at_its_start() ->
    Plans = reserve_at([Number div 100 || Number <- lists:seq(1, 300000)]),
    {Announced, Omitted} = lists:splitwith(fun(Plan) -> Plan =:= announce end, Plans),
    ?assertEqual({252, [omit]}, {length(Announced), lists:usort(Omitted)}).

a_thousand_changes_a_second_are_all_announced() ->
    ?assertEqual([announce], lists:usort(reserve_at(lists:seq(1, 10000)))).

announcements_resume_soon_after_a_burst() ->
    ?assertEqual(announce, lists:last(reserve_at(lists:duplicate(100000, 0) ++ [101]))).

reserve_at(Times) ->
    New = barrel_p2p_announcer:new(?MODULE, 250),
    Start = barrel_p2p_time:now_ms(),
    Reserve = fun(Ms, Announcer) -> barrel_p2p_announcer:reserve(Start + Ms, 1, Announcer) end,
    element(1, lists:mapfoldl(Reserve, New, Times)).
