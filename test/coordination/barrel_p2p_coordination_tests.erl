%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The table of flags and counters that coordination shares.
-module(barrel_p2p_coordination_tests).

-include_lib("eunit/include/eunit.hrl").

table_test_() ->
    {setup, fun test_groups:start/0, fun test_groups:stop/1, [fun setting_a_flag_adds_no_row/0]}.

%% The checks for leaks count rows, and a node can set a flag long after its start.
setting_a_flag_adds_no_row() ->
    Rows = ets:info(barrel_p2p_coordination, size),
    Subjects = [data, leases, cookie],
    lists:foreach(fun barrel_p2p_coordination:set_ready/1, Subjects),
    ok = barrel_p2p_coordination:note_limit(),
    ?assertEqual(Subjects, lists:filter(fun barrel_p2p_coordination:was_ready/1, Subjects)),
    ?assertEqual(Rows, ets:info(barrel_p2p_coordination, size)).
