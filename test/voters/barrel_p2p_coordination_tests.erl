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
    Rows = count_rows(),
    Subjects = [data, leases, cookie],
    lists:foreach(fun(Subject) -> barrel_p2p_lifecycle:report({ready, Subject}) end, Subjects),
    ok = barrel_p2p_coordination:note_limit(),
    ?assertEqual(Subjects, lists:filter(fun barrel_p2p_lifecycle:was_ready/1, Subjects)),
    ?assertEqual(Rows, count_rows()).

count_rows() ->
    [ets:info(Table, size) || Table <- [barrel_p2p_coordination, barrel_p2p_lifecycle]].
