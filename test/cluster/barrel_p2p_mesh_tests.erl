%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_mesh_tests).

-include_lib("eunit/include/eunit.hrl").

one_of_two_nodes_connects_at_once_test() ->
    ?assertEqual(0, barrel_p2p_mesh:delay('a@h', 'b@h')),
    ?assertEqual(2000, barrel_p2p_mesh:delay('b@h', 'a@h')).

the_backoff_doubles_up_to_one_minute_test() ->
    ?assertEqual([2000, 4000, 8000, 16000, 32000, 60000, 60000], [barrel_p2p_mesh:backoff(N) || N <- [1, 2, 3, 4, 5, 6, 1000]]).

members_that_are_hidden_or_unreachable_are_not_missing_test() ->
    ok = barrel_p2p_directory:create_table(),
    Member = #{key => <<0:256>>, addresses => [], incarnation => 1, status => up, hidden => false},
    try
        ok = barrel_p2p_directory:put('visible@h', Member),
        ok = barrel_p2p_directory:put('hidden@h', Member#{hidden := true}),
        ok = barrel_p2p_directory:put('gone@h', Member#{status := unreachable}),
        ?assertEqual(['visible@h'], barrel_p2p_mesh:missing())
    after
        [true = ets:delete(Table) || Table <- [barrel_p2p_members, barrel_p2p_remembered]]
    end.
