%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_doctor_mesh_tests).

-include_lib("eunit/include/eunit.hrl").

nodes_that_disagree_on_connect_all_are_named_test() ->
    Facts = #{connect_all => true, theirs => [{'b@h', true}, {'c@h', false}, {'d@h', false}], missing => []},
    ?assertMatch(
        [#{id := connect_all_differs, level := warning, details := #{others := ['c@h', 'd@h']}}],
        barrel_p2p_doctor_mesh:findings(Facts)
    ),
    ?assertEqual([], barrel_p2p_doctor_mesh:findings(Facts#{theirs := [{'b@h', true}]})).

members_that_a_full_mesh_lacks_are_named_test() ->
    Facts = #{connect_all => true, theirs => [], missing => ['b@h']},
    ?assertMatch([#{id := mesh_incomplete, details := #{nodes := ['b@h']}}], barrel_p2p_doctor_mesh:findings(Facts)).
