%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Which findings are consequences, and which keep their own remedy.
-module(barrel_p2p_doctor_causes_tests).

-include_lib("eunit/include/eunit.hrl").

a_pulled_cable_is_one_incident_with_one_command_after_its_condition_test() ->
    Dns = #{empty => ["web1"], unresolved => [{"web2", timeout}], failed => [{address(), timeout}]},
    Voters = two_missing_voters(),
    Majority = {lost, barrel_p2p_doctor_voters:advise(Voters)},
    Findings =
        members(#{others => 0, unreachable => [{a, voter}, {b, voter}], dns => Dns, majority => Majority}) ++
            barrel_p2p_doctor_voters:findings(Voters) ++
            barrel_p2p_doctor_joining:findings([{absent_voters, [<<"a">>, <<"b">>], Voters}]) ++
            raft({no_majority, [a, b]}) ++
            [finding(leader_no_quorum, #{}), finding(entity_store_fails, #{store => raft})],
    Incidents = barrel_p2p_doctor_causes:fold(Findings),
    ?assertMatch([#{level := error, cause := #{id := members_unreachable}}], Incidents),
    Listed = barrel_p2p_doctor_causes:to_list(Incidents),
    ?assertEqual(lists:sort(Findings), lists:sort([maps:remove(caused_by, One) || One <- Listed])),
    Text = barrel_p2p_cli_show:text(findings, Listed),
    Command = "Only if their machines are lost for good, run barrel_p2p forget --unreachable --force",
    [Before, After] = string:split(Text, Command, all),
    ?assertEqual(nomatch, re:run([Before, After], "forget|recover|force|correct")).

voters_that_the_directory_lacks_are_one_incident_test() ->
    Others = [finding(Id, #{}) || Id <- [leader_no_quorum, queue_no_quorum, restart_needs_absent]],
    ?assertEqual([no_majority], causes(Others ++ barrel_p2p_doctor_voters:findings(two_missing_voters()))).

a_majority_is_not_called_cut_off_by_the_voters_that_it_has_replaced_test() ->
    Replaced = [{Node, voter} || Node <- [a, b, c, d]],
    [#{what := What, remedy := Remedy}] = members(#{others => 2, unreachable => Replaced, majority => held}),
    ?assertEqual(nomatch, re:run([What, Remedy], "netsplit|without it")).

the_address_of_an_unreachable_member_is_not_blamed_test() ->
    Dns = #{empty => [], unresolved => [], failed => [{address(), timeout}]},
    ?assertEqual([members_unreachable], causes(members(#{dns => Dns, addresses => #{a => [address()]}}))),
    ?assertEqual([members_unreachable, contact_unreachable], causes(members(#{dns => Dns}))).

a_start_that_waited_in_a_netsplit_is_no_reason_to_discard_a_state_test() ->
    ?assertEqual([members_unreachable], causes(members(#{}) ++ failing_children([<<"start_timeout">>]))).

an_independent_problem_keeps_its_remedy_test_() ->
    Device = members(#{unreachable => [{a, no_voter}]}),
    [
        ?_assertEqual(2, length(causes(First ++ Second)))
     || {First, Second} <- [
            {Device, [finding(leader_no_quorum, #{})]},
            {members(#{}), raft({not_founded, [a]})},
            {members(#{}), raft({no_majority, [a, wiped]})},
            {members(#{}), [finding(raft_server_unhealthy, #{node => other})]},
            {members(#{}), [finding(entities_failing, #{})]},
            {members(#{}), failing_children([<<"start_timeout">>, <<"badarg">>])},
            {members(#{}), [finding(start_awaits_majority, #{})]},
            {members(#{}), [finding(states_lost, #{cause => crashed})]},
            {raft(no_leader), [finding(entity_store_fails, #{map => carts})]},
            {raft(no_leader), [finding(entity_store_fails, #{})]},
            {[finding(queue_no_worker, #{queue => a})], [finding(queue_behind, #{queue => b})]}
        ]
    ].

the_tool_prints_a_cause_with_the_level_of_its_worst_consequence_test() ->
    Findings = [
        barrel_p2p_finding:new(alone, notice, "alone", "join", #{}),
        barrel_p2p_finding:new(not_writable, notice, "read-only", "mount", #{}),
        barrel_p2p_finding:new(map_file, error, "no file", "hidden", #{})
    ],
    Listed = barrel_p2p_doctor_causes:to_list(barrel_p2p_doctor_causes:fold(Findings)),
    ?assertEqual(
        <<"error: read-only\n    mount\n    - as a result (error): no file\nnotice: alone\n    join\n">>,
        iolist_to_binary(barrel_p2p_cli_show:text(findings, Listed))
    ).

causes(Findings) ->
    [Id || #{cause := #{id := Id}} <- barrel_p2p_doctor_causes:fold(Findings)].

finding(Id, Details) ->
    barrel_p2p_finding:new(Id, warning, "what", "use --force", Details).

failing_children(Reasons) ->
    Failing = [#{set => {ring, carts, 8}, index => 0, reason => Reason, summary => Reason} || Reason <- Reasons],
    Facts = #{other_sizes => [], established_size => 64, rings => [], childless => [], stuck => [], losses => []},
    barrel_p2p_doctor_placement:findings(Facts#{failing => Failing}).

two_missing_voters() ->
    #{
        rules => agreed,
        voters => [{<<"a">>, missing}, {<<"b">>, missing}, {<<"c">>, reachable}],
        needed => 2,
        spare => -1,
        usage => quorums,
        is_working => true,
        matching => 1,
        min_members => majority
    }.

address() ->
    {{192, 0, 2, 11}, 9100}.

members(Changes) ->
    Facts = #{
        member => true,
        left => false,
        configured => true,
        others => 1,
        unreachable => [{a, voter}],
        missing => [],
        dns => #{empty => [], unresolved => [], failed => []}
    },
    barrel_p2p_doctor_members:findings(maps:merge(Facts, Changes)).

%% A founder is still a client, and runs ra.
raft(Reason) ->
    Group = #{name => shop, local => client, last_status => {error, Reason}},
    barrel_p2p_doctor_raft:findings(#{node => c, groups => [Group], users => [], running => [ra]}).
