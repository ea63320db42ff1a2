%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The rules of the policy that the hosts of {@link voter_world} do not reach.
-module(barrel_p2p_voter_policy_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_voter_policy, [decide/2]).
-import(voter_samples, [name/1, voters/1, settled/1, view/1, lose/3]).

only_matching_nodes_with_their_data_are_admitted_test() ->
    Others = [{b, joining}, {c, waiting}, {d, fetched}, {e, #{may_vote => false}}, {f, #{is_current => false}}],
    ?assertEqual({change, voters([a, d])}, decide(settled([a]), view([{a, working} | Others]))).

a_failing_disk_stays_only_as_the_third_of_three_test() ->
    Full = #{is_current => false},
    Three = [{a, working}, {b, working}, {c, Full}],
    ?assertEqual(none, decide(settled([a, b, c]), view(Three))),
    ?assertEqual({change, voters([a, b, d])}, decide(settled([a, b, c]), view([{d, working} | Three]))),
    ?assertEqual(none, decide(settled([a, b]), view([{a, Full}, {b, Full}]))).

a_missing_voter_that_has_left_the_directory_is_no_third_test() ->
    #{listed := Listed} = View = view([{a, working}, {b, working}]),
    ?assertEqual(none, decide(settled([c, a, b]), View#{listed := [name(c) | Listed]})),
    ?assertEqual({change, voters([a, b])}, decide(settled([c, a, b]), View)).

a_renamed_voter_keeps_its_age_test() ->
    [{Disk, _}, B] = voters([a, b]),
    View = view([{b, working}, {z, #{disk => Disk}}]),
    ?assertEqual({change, [{Disk, name(z)}, B]}, decide(settled([a, b]), View)).

nodes_that_all_stop_change_nothing_test() ->
    ?assertEqual(none, decide(settled([a, b, c]), view([{Node, #{departure => stop}} || Node <- [a, b, c]]))).

the_last_voter_waits_for_a_member_that_has_not_announced_itself_test() ->
    View = view([{a, #{departure => stop}}]),
    Check = fun(Names) -> barrel_p2p_voter_policy:check_retirement(settled([a]), View#{unannounced := Names}) end,
    ?assertEqual(last, Check([])),
    ?assertMatch({pending, _}, Check([name(b)])).

half_of_the_voters_drop_only_those_that_need_evidence_to_force_test() ->
    Value = settled([a, b, c, d]),
    Half = [{a, working}, {b, working}],
    Decide = fun(Others) -> decide(Value, lose([c, d], silent, view(Half ++ Others))) end,
    ?assertEqual({change, voters([a, b, c])}, Decide([{c, working}, {d, working}])),
    ?assertEqual(none, Decide([{c, working}, {d, #{release => previous}}])),
    ?assertEqual(none, Decide([{c, working}])).

the_set_has_a_limit_and_further_nodes_do_not_wait_for_a_place_test() ->
    Nodes = [list_to_atom("n" ++ integer_to_list(N)) || N <- lists:seq(100, 249)],
    View = view([{Node, working} || Node <- lists:reverse(Nodes)]),
    Admitted = lists:sublist(Nodes, 99),
    ?assertEqual({change, voters(Admitted)}, decide(settled([n100]), View)),
    ?assertEqual(none, decide(settled(Admitted), View)),
    ?assertNot(barrel_p2p_voter_policy:is_admitting(settled([n100]), View)).

a_value_is_founded_only_when_a_member_needs_it_test() ->
    Presumed = barrel_p2p_voter_value:presume([{name(Node), name(Node)} || Node <- [a, b, c]], 0),
    ?assertEqual(none, decide(Presumed, view([{a, working}, {b, working}]))),
    ?assertEqual({change, voters([a, b])}, decide(Presumed, view([{a, working}, {b, #{needs_value => true}}]))),
    ?assertEqual(none, decide(Presumed, view([{a, #{needs_value => true}}]))).

no_voter_forces_beside_a_member_that_may_know_more_test() ->
    Value = settled([a, b]),
    Stuck = #{stuck_at => barrel_p2p_voter_value:id(Value)},
    WithoutA = fun(Nodes) -> lose([a], ended, view(Nodes ++ [{a, working}])) end,
    View = WithoutA([{b, working}, {c, Stuck}]),
    ?assertEqual({force, younger_of_two}, decide(Value, View)),
    ?assertEqual(none, decide(Value, View#{unannounced := [name(a)]})),
    ?assertEqual(none, decide(Value, View#{silent := [name(d)]})),
    ?assertEqual(none, decide(Value, WithoutA([{b, working}, {c, working}]))),
    ?assertEqual(none, decide(Value, WithoutA([{b, waiting}, {c, Stuck}]))),
    ?assertEqual(none, decide(Value, WithoutA([{b, #{departure => stop}}, {c, Stuck}]))).

an_heir_is_no_evidence_test() ->
    Value = settled([a, b, c]),
    [{Original, _}] = voters([a]),
    Heir = #{stuck_at => barrel_p2p_voter_value:id(Value), incarnation => 2},
    Heirs = [{a, Heir#{disk => <<"restored">>, original => Original}}, {b, Heir#{disk => <<"empty">>}}],
    #{seen := Seen} = view([{c, working}, {a, working}, {b, working}]),
    View = (view([{c, working} | Heirs]))#{seen := Seen},
    ?assertEqual(none, decide(Value, View)),
    ?assertEqual(none, decide(Value, View#{ended := [{name(b), 1}]})),
    ?assertEqual(none, decide(Value, View#{ended := [{name(a), 0}, {name(b), 1}]})),
    ?assertEqual({force, heirs}, decide(Value, View#{ended := [{name(a), 1}, {name(b), 1}]})).

a_single_voter_goes_on_from_its_backup_test() ->
    [{Original, _}] = voters([a]),
    View = view([{a, #{disk => <<"restored">>, original => Original}}]),
    ?assertEqual({force, heirs}, decide(settled([a]), View)).
