%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_doctor_members_tests).

-include_lib("eunit/include/eunit.hrl").

ids(Facts) ->
    Dns = #{pending => false, empty => [], unresolved => [], incomplete => false, failed => []},
    Healthy = #{member => true, left => false, others => 2, missing => [], dns => Dns, configured => true},
    Findings = barrel_p2p_doctor_members:findings(maps:merge(Healthy#{unreachable => []}, Facts)),
    [?assertNotEqual(<<>>, Remedy) || #{remedy := Remedy} <- Findings],
    [{Id, Level} || #{id := Id, level := Level} <- Findings].

a_member_whose_contacts_are_members_has_no_findings_test() ->
    ?assertEqual([], ids(#{})),
    ?assertEqual([], ids(#{member => false, others => 0})).

leaving_is_a_notice_and_a_lost_name_is_an_error_test() ->
    ?assertEqual([{left, notice}], ids(#{left => left, others => 0})),
    ?assertEqual([{name_lost, error}], ids(#{left => name_lost, others => 0})).

a_node_that_is_its_only_contact_has_no_findings_test() ->
    ?assertEqual([], ids(#{others => 0, configured => false, has_contacts => true})).

a_missing_contact_is_reported_without_asking_it_test() ->
    ?assertEqual([{contact_unreachable, notice}], ids(#{missing => [{b@h, not_asked}]})).

being_alone_is_a_warning_only_with_contacts_test() ->
    ?assertEqual([{alone, notice}], ids(#{others => 0, configured => false})),
    Silent = #{others => 0, missing => [{b@h, silent}]},
    ?assertEqual([{alone, warning}, {contact_unreachable, warning}], ids(Silent)).

each_missing_contact_has_a_finding_for_its_cause_test() ->
    Missing = [
        {b@h, {failed, {auth, {refused, refused}}}},
        {c@h, {failed, {connect, {unreachable, []}}}},
        {d@h, {apart, 3}},
        {e@h, silent},
        {f@h, joined}
    ],
    ?assertEqual(
        [{contact_refused, warning}, {contact_unreachable, notice}, {split, warning}, {contact_unreachable, notice}],
        ids(#{missing => Missing})
    ).

an_unreachable_member_is_a_warning_unless_it_is_no_voter_test() ->
    ?assertEqual([{members_unreachable, notice}], ids(#{unreachable => [{b@h, no_voter}]})),
    ?assertEqual([{members_unreachable, warning}], ids(#{unreachable => [{b@h, no_voter}, {c@h, voter}]})).

a_replaced_member_is_a_notice_and_hides_no_other_test() ->
    Replaced = {b@h, replaced},
    ?assertEqual([{members_unreachable, notice}], ids(#{unreachable => [Replaced]})),
    ?assertEqual([{members_unreachable, notice}], ids(#{unreachable => [Replaced], others => 0})),
    ?assertEqual([{members_unreachable, warning}], ids(#{unreachable => [Replaced, {c@h, voter}]})).

a_node_that_is_cut_off_is_not_called_the_only_member_test() ->
    CutOff = #{others => 0, configured => false, unreachable => [{b@h, no_voter}]},
    ?assertEqual([{members_unreachable, warning}], ids(CutOff)).
