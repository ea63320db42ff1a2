%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_doctor_terms_tests).

-include_lib("eunit/include/eunit.hrl").

hidden_entries_are_counted_test() ->
    Facts = #{hidden_services => 0, hidden_entries => [{prices, 0}], max_remote_atoms => 50000},
    ?assertEqual([], barrel_p2p_doctor_terms:findings(Facts)),
    [Maps] = barrel_p2p_doctor_terms:findings(Facts#{hidden_entries := [{carts, 0}, {prices, 45}]}),
    ?assertMatch(#{id := entries_hidden, level := warning, details := #{services := 0, maps := #{prices := 45}}}, Maps),
    [#{what := What, remedy := Remedy}] = barrel_p2p_doctor_terms:findings(Facts#{hidden_services := 3, hidden_entries := [{prices, 45}]}),
    ?assertNotEqual(nomatch, string:find(What, "3 services, 45 of the map prices")),
    ?assertNotEqual(nomatch, string:find(Remedy, "max_remote_atoms, 100000)")).
