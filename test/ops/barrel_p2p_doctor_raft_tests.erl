%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_doctor_raft_tests).

-include_lib("eunit/include/eunit.hrl").

-define(FULL, {failed, {disk, <<"/data/raft">>, enospc}}).

a_healthy_group_has_no_finding_test_() ->
    [?_assertEqual([], findings(group(lists:duplicate(Size, ok)))) || Size <- [1, 3, 5]].

each_unhealthy_server_is_reported_test_() ->
    [
        ?_test(begin
            [Finding] = findings(group([ok, Health, ok, ok, ok])),
            ?assertMatch(#{id := raft_server_unhealthy, level := Level}, Finding),
            assert_text("server b@h of the Raft group shop " ++ Pattern, Finding)
        end)
     || {Health, Level, Pattern} <- [
            {starting, notice, "is starting"},
            {behind, notice, "is catching up"},
            {unreachable, warning, "does not answer.*barrel_p2p raft remove shop b@h"},
            {not_started, warning, "runs without the child.*child_spec"},
            {wiped, warning, "has lost its files"},
            {?FULL, warning, "has failed.*/data/raft"}
        ]
    ].

a_slow_disk_is_reported_with_its_server_test() ->
    #{servers := [A, B, C]} = Group = group([ok, ok, ok]),
    [Finding] = findings(Group#{servers := [A#{sync_ms => 30}, B#{sync_ms => 400}, C]}),
    ?assertMatch(#{id := raft_slow_disk, level := warning}, Finding),
    assert_text("server b@h of the Raft group shop has a slow disk.*400 ms.*volume", Finding),
    Last = #{name => shop, local => server},
    ?assertEqual([raft_slow_disk], ids(Last#{sync_ms => 400})),
    ?assertEqual([], ids(Last#{sync_ms => undefined})).

the_loss_of_the_last_spare_voter_is_reported_test() ->
    ?assertEqual([raft_server_unhealthy, raft_no_spare], ids(group([ok, ok, unreachable]))).

an_even_number_of_voters_is_reported_test() ->
    ?assertEqual([raft_no_spare, raft_even_voters], ids(group([ok, ok]))),
    ?assertEqual([raft_even_voters], ids(group([ok, ok, ok, ok]))).

a_learner_completes_an_odd_number_test() ->
    #{servers := [Learner | Voters]} = Group = group([behind, ok, ok, ok, ok]),
    Servers = [Learner#{role := learner} | Voters],
    ?assertEqual([raft_server_unhealthy], ids(Group#{servers := Servers})).

no_removal_is_suggested_without_a_majority_test() ->
    Group = group([ok, unreachable, unreachable]),
    [First, Second, _] = findings(Group#{status := {error, {no_majority, [b@h, c@h]}}}),
    ?assertMatch(#{id := raft_unavailable, level := error}, First),
    assert_text("b@h, c@h", First),
    ?assertMatch(#{remedy := <<"start the node, or repair its network">>}, Second).

every_cause_of_an_outage_is_explained_test_() ->
    WithNodes = [not_founded, servers_differ, no_majority, not_voting, disks_lost, two_groups],
    [
        ?_assertEqual([raft_unavailable], ids((group([]))#{status := {error, Reason}}))
     || Reason <- [no_leader, unnamed | [{Tag, [b@h]} || Tag <- WithNodes]]
    ].

the_list_of_servers_may_differ_only_in_its_order_test() ->
    Group = group([ok, ok, ok]),
    ?assertEqual([], ids(Group#{listed := [c@h, b@h, a@h]})),
    [#{id := raft_servers_differ} = Finding] = findings(Group#{listed := [a@h, b@h, x@h]}),
    assert_text("a@h, b@h, c@h, but this node lists a@h, b@h, x@h", Finding).

rivals_are_reported_once_test() ->
    Group = (group([ok]))#{rivals := [x@h]},
    [#{id := raft_rivals, level := error} = Finding] = findings(Group),
    assert_text("x@h", Finding),
    ?assertEqual([raft_unavailable], ids(Group#{status := {error, {two_groups, [x@h]}}})).

a_failed_local_server_is_reported_once_test() ->
    [Finding] = findings((group([?FULL, ok, ok, ok, ok]))#{local := ?FULL}),
    ?assertMatch(#{id := raft_local_failed, level := error}, Finding),
    assert_text("/data/raft", Finding).

states_without_entities_are_reported_test() ->
    Group = (group([ok]))#{entities := #{carts => 3, {old, 1} => 7}},
    Find = fun() -> findings(Group, #{unused => [{old, 1}]}) end,
    [#{id := raft_states_unused} = Finding] = barrel_p2p_redact:with_details(Find),
    assert_text("7 keys.*previous name.*raft drop shop '{old,1}' --force", Finding),
    assert_text("7 keys.*previous name.*raft drop shop NAME --force", hd(Find())).

entities_without_their_group_are_reported_test() ->
    [#{id := raft_not_started} = Finding] = findings(group([ok]), #{users => [{rooms, chat}]}),
    assert_text("rooms.*chat.*barrel_p2p_raft", Finding).

ra_is_reported_only_on_a_client_of_all_groups_test() ->
    Client = (group([ok]))#{local := client},
    ?assertMatch([#{id := raft_client_runs_ra, level := notice}], findings(Client)),
    ?assertEqual([], findings(Client, #{running => []})),
    ?assertEqual([], findings(Client, #{groups => [Client, (group([ok]))#{name := chat}]})),
    ?assertEqual([], findings(Client, #{groups => [], users => []})).

the_last_survey_of_a_server_is_evaluated_test() ->
    Group = #{name => shop, local => server},
    ?assertEqual([], ids(Group)),
    ?assertEqual([], ids(Group#{voters => 1, spare => 0})),
    ?assertEqual([], ids(Group#{voters => 3, spare => 1})),
    ?assertEqual([raft_no_spare], ids(Group#{voters => 3, spare => 0})),
    ?assertEqual([raft_unavailable], ids(Group#{last_status => {error, {no_majority, [b@h, c@h]}}})),
    ?assertEqual([raft_local_failed], ids(Group#{local := ?FULL})).

group(Healths) ->
    Nodes = lists:sublist([a@h, b@h, c@h, d@h, e@h], length(Healths)),
    #{
        name => shop,
        status => ok,
        listed => Nodes,
        servers => lists:zipwith(fun server/2, Nodes, Healths),
        spare => length([ok || ok <- Healths]) - (length(Nodes) div 2 + 1),
        entities => #{carts => 3},
        bytes => 100,
        rivals => [],
        local => server,
        directory => <<"/data/raft">>
    }.

server(Node, Health) ->
    #{node => Node, disk => <<"1">>, role => follower, health => Health, is_draining => false}.

ids(Group) ->
    [Id || #{id := Id} <- findings(Group)].

findings(Group) ->
    findings(Group, #{}).

findings(Group, Changes) ->
    Facts = #{
        node => a@h, groups => [Group], users => [{carts, shop}], unused => [], running => [ra, aten]
    },
    barrel_p2p_doctor_raft:findings(maps:merge(Facts, Changes)).

assert_text(Pattern, #{what := What, remedy := Remedy} = Finding) ->
    ?assertMatch({match, _}, re:run([What, "; ", Remedy], Pattern), Finding).
