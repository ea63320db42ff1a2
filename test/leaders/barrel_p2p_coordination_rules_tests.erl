%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The edge cases of the pure rules of elections, leases and placement. ct/coordination/coordination_properties_SUITE has their properties.
-module(barrel_p2p_coordination_rules_tests).

-include_lib("eunit/include/eunit.hrl").

%%%===================================================================
%%% barrel_p2p_leader_election
%%%===================================================================

the_first_difference_decides_an_election_test() ->
    Pairs = [
        {#{draining => true}, #{yielded => true, priority => 1, since => 0}},
        {#{}, #{draining => true, priority => 1, status => leading, since => 0}},
        {#{priority => 1}, #{status => leading, since => 0}},
        {#{status => leading, fence => 1}, #{since => 0}},
        {#{since => 0}, #{}}
    ],
    _ = [
        begin
            ?assertNot(lists:member(decide(Winner, [Loser]), [follow, step_down])),
            ?assert(lists:member(decide(Loser, [Winner]), [follow, step_down]))
        end
     || {Winner, Loser} <- Pairs
    ].

the_node_name_decides_between_equals_test() ->
    {A, B} = {candidate(a@h, #{}), candidate(b@h, #{})},
    ?assertEqual({follow, take_office}, {barrel_p2p_leader_election:decide(A, [B]), barrel_p2p_leader_election:decide(B, [A])}).

a_winner_waits_for_its_slowest_predecessor_test() ->
    ?assertEqual(take_office, decide(#{}, [])),
    Busy = [#{status => leading, stop_ms => 100}, #{stop_ms => 900}, #{status => stopping, stop_ms => 300}],
    ?assertEqual({await, [n1@h, n3@h], 5300}, decide(#{priority => 1}, Busy)),
    ?assertEqual({await, [n1@h], infinity}, decide(#{}, [#{status => stopping, stop_ms => infinity}])).

a_stopping_candidate_neither_wins_nor_blocks_test() ->
    ?assertEqual(follow, decide(#{status => stopping}, [])),
    Stopping = #{status => stopping, priority => 1},
    ?assertEqual({await, [n1@h], 5000}, decide(#{}, [Stopping])),
    _ = [?assertEqual(stay, decide(#{status => leading, fence => 1, quorum => Quorum}, [Stopping])) || Quorum <- [none, 2]].

a_leader_without_a_quorum_needs_the_single_highest_fence_test() ->
    ?assertEqual([stay, raise_fence, raise_fence], [decide(#{status => leading, fence => 5}, [#{fence => Fence}]) || Fence <- [4, 5, 6]]).

a_leader_with_a_lease_yields_only_to_a_higher_priority_test() ->
    Own = #{status => leading, quorum => 2, fence => 1},
    ?assertEqual(stay, decide(Own, [#{status => leading, quorum => 2, since => 0, fence => 9}])),
    ?assertEqual(step_down, decide(Own, [#{priority => 1}])).

of_two_leaders_without_a_common_quorum_exactly_one_stays_test() ->
    Kinds = [#{quorum => none}, #{quorum => majority}, #{quorum => majority, alone => true}],
    Pairs = [{Old, Young} || Old <- Kinds, Young <- Kinds] -- [{#{quorum => majority}, #{quorum => majority}}],
    Check = fun({OldKind, YoungKind}) ->
        Old = candidate(a@h, OldKind#{status => leading, since => 1, fence => 2}),
        Young = candidate(b@h, YoungKind#{status => leading, since => 2, fence => 1}),
        Decisions = {barrel_p2p_leader_election:decide(Old, [Young]), barrel_p2p_leader_election:decide(Young, [Old])},
        ?assertEqual({stay, step_down}, Decisions, {OldKind, YoungKind})
    end,
    lists:foreach(Check, Pairs).

of_two_leaders_the_one_that_stays_is_shown_test() ->
    [Old, Young] = [candidate(a@h, #{status => leading, since => Since}) || Since <- [1, 2]],
    Waiting = candidate(b@h, #{priority => 1}),
    ?assertEqual({{ok, Old}, error}, {barrel_p2p_leader_election:leader([Young, Waiting, Old]), barrel_p2p_leader_election:leader([Waiting])}).

a_new_candidacy_is_the_youngest_test() ->
    ?assertEqual([11, 11, 12], [barrel_p2p_voter_roster:since(Clock, [candidate(a@h, #{since => 10})]) || Clock <- [0, 10, 12]]).

a_candidate_needs_all_known_keys_and_may_have_others_test() ->
    Valid = candidate(a@h, #{}),
    ?assert(barrel_p2p_leader_election:is_candidate(Valid#{later => key})),
    Invalid = [[] | [maps:remove(Key, Valid) || Key <- maps:keys(Valid)]] ++ [Valid#{Key := 1.0} || Key <- maps:keys(Valid)],
    ?assertEqual([], lists:filter(fun barrel_p2p_leader_election:is_candidate/1, Invalid)).

decide(Own, Others) ->
    Numbered = [candidate(list_to_atom(lists:concat([n, Number, '@h'])), Other) || {Number, Other} <- lists:enumerate(Others)],
    barrel_p2p_leader_election:decide(candidate(a@h, Own), Numbered).

candidate(Node, Changes) ->
    Default = #{priority => 0, quorum => none, since => 5, status => waiting, fence => 0, stop_ms => 0, draining => false},
    maps:merge(Default#{pid => test_groups:remote_pid(Node, 1)}, Changes).

%%%===================================================================
%%% barrel_p2p_leader_lease, with a quorum of two
%%%===================================================================

a_node_counts_once_and_the_highest_fence_is_learned_test() ->
    {Outcomes, Lease} = count(10, [{a, {1, learn, 0}, 7}, {a, {1, learn, 5}, 7}, {b, {1, learn, 5}, 3}], barrel_p2p_leader_lease:new(1)),
    ?assertEqual([none, none, {learned, 7}], Outcomes),
    ?assertError(function_clause, barrel_p2p_leader_lease:propose(7, Lease)),
    ?assertEqual({1, {store, 8}, 20}, barrel_p2p_leader_lease:request(20, barrel_p2p_leader_lease:propose(8, Lease))).

a_fence_needs_a_quorum_of_its_own_test() ->
    Grants = [{a, {1, {store, 1}, 0}, 1}, {b, {1, learn, 0}, 0}, {b, {1, {store, 2}, 0}, 2}, {b, {1, {store, 1}, 0}, 1}],
    ?assertMatch({[none, none, none, {acquired, 1}], _}, count(0, Grants, proposed())).

a_term_ends_8_s_after_the_older_request_of_the_quorum_test() ->
    {_, Lease} = count(3000, [{a, {1, renew, 3000}, 0}, {b, {1, renew, 2000}, 0}, {b, {1, renew, 1000}, 0}], acquired()),
    ?assertEqual(10000, barrel_p2p_leader_lease:expiry(Lease)),
    ?assertEqual([false, true], [barrel_p2p_leader_lease:is_expired(Now, Lease) || Now <- [9999, 10000]]).

an_expired_lease_is_not_revived_test() ->
    _ = [
        ?assertMatch({[none, none], _}, count(8000, [{Node, {1, Phase, 7999}, 1} || Node <- [a, b]], Lease))
     || {Phase, Lease} <- [{{store, 1}, proposed()}, {renew, acquired()}]
    ].

grants_that_are_too_old_make_no_quorum_test() ->
    {Outcomes, Lease} = count(8000, [{a, {1, learn, 0}, 0}, {b, {1, learn, 8000}, 0}], barrel_p2p_leader_lease:new(1)),
    ?assertEqual({[none, none], undefined}, {Outcomes, barrel_p2p_leader_lease:expiry(Lease)}).

outdated_and_malformed_grants_are_ignored_test() ->
    Lease = barrel_p2p_leader_lease:new(1),
    Grants = [{a, {0, learn, 0}, 0}, {a, {1, learn, 1}, 0}, {a, {1, learn, now}, 0}, {a, {1, learn, 0}, high}, {1, {1, learn, 0}, 0}, other],
    _ = [?assertEqual({none, Lease}, barrel_p2p_leader_lease:handle_grant(0, Grant, {members, 1}, Lease)) || Grant <- Grants].

proposed() ->
    {_, Lease} = count(0, [{Node, {1, learn, 0}, 0} || Node <- [a, b]], barrel_p2p_leader_lease:new(1)),
    barrel_p2p_leader_lease:propose(1, Lease).

acquired() ->
    element(2, count(0, [{Node, {1, {store, 1}, 0}, 1} || Node <- [a, b]], proposed())).

count(Now, Grants, Lease) ->
    lists:mapfoldl(fun(Grant, Acc) -> barrel_p2p_leader_lease:handle_grant(Now, Grant, {members, 2}, Acc) end, Lease, Grants).

%%%===================================================================
%%% barrel_p2p_leader_standing, with a quorum of two
%%%===================================================================

a_candidate_yields_after_three_rounds_without_a_quorum_test() ->
    Others = [candidate(b@h, #{quorum => 2})],
    Yields = fun(Rounds) -> barrel_p2p_leader_standing:yields(standing(Rounds), Others) end,
    ?assertEqual([false, true], [Yields(lists:duplicate(Count, [a, a])) || Count <- [3, 4]]),
    ?assertNot(Yields([[a], [a], [a], [a], [a, b]])),
    ?assertEqual([false, true], [Yields([[], [a, b] | lists:duplicate(Count, [a])]) || Count <- [2, 3]]).

a_candidate_yields_only_to_one_that_stands_with_a_quorum_test() ->
    Others = [candidate(b@h, Changes) || Changes <- [#{}, #{quorum => 2, yielded => true}, #{quorum => 2, status => stopping}]],
    ?assertNot(barrel_p2p_leader_standing:yields(standing([[], [], [], []]), Others)).

only_answers_to_its_own_probes_count_for_a_candidate_test() ->
    Standing = standing([[], [], [], []]),
    Answers = [{a, {2, renew, 4}, 0}, {a, {1, learn, 4}, 0}, {a, {1, renew, 5}, 0}, {"a", {1, renew, 4}, 0}, other],
    _ = [?assertEqual(Standing, barrel_p2p_leader_standing:handle_answer(Answer, {members, 1}, Standing)) || Answer <- Answers].

%% Takes the nodes that answer in each round.
standing(Rounds) ->
    Round = fun(Nodes, Before) ->
        {Probes, Standing} = barrel_p2p_leader_standing:next_round(Before),
        Answers = [{Node, Probe, 0} || Probe <- Probes, Node <- Nodes],
        lists:foldl(fun(Answer, Acc) -> barrel_p2p_leader_standing:handle_answer(Answer, {members, 2}, Acc) end, Standing, Answers)
    end,
    lists:foldl(Round, barrel_p2p_leader_standing:new(1), Rounds).

%%%===================================================================
%%% barrel_p2p_leader_grants
%%%===================================================================

a_node_grants_nothing_in_its_first_12_s_test() ->
    ?assertEqual([false, true], [is_granted(Now, barrel_p2p_leader_grants:new(-12000)) || Now <- [-1, 0]]).

a_name_is_taken_for_10_s_from_the_last_request_test() ->
    Grants = granted([{0, {a, 1}}, {500, {a, 1}}]),
    ?assertEqual([false, true], [is_granted(Now, Grants) || Now <- [10499, 10500]]),
    ?assertMatch({ok, _}, barrel_p2p_leader_grants:grant(500, other_name, {b, 1}, Grants)),
    ?assertEqual([1, 0], [barrel_p2p_leader_grants:count(barrel_p2p_leader_grants:remove_expired(Now, Grants)) || Now <- [10499, 10500]]).

only_the_latest_attempt_of_the_holder_releases_test() ->
    Grants = granted([{0, {a, 2}}, {0, {a, 1}}]),
    Holders = [{b, 2}, {a, 1}, {a, 2}, {a, 3}],
    ?assertEqual([false, false, true, true], [is_granted(0, barrel_p2p_leader_grants:release(0, name, Holder, Grants)) || Holder <- Holders]).

an_open_lease_lasts_10_s_more_after_an_orderly_restart_test() ->
    Grants = granted([{0, {a, 1}}]),
    ?assertEqual([unknown, {ok, [{name, {a, 1}}]}, {ok, []}], [barrel_p2p_leader_grants:close(Now, Grants) || Now <- [-1, 9999, 10000]]),
    Resumed = barrel_p2p_leader_grants:resume(500, [{name, {a, 1}}]),
    ?assertEqual([false, true], [is_granted(Now, Resumed) || Now <- [10499, 10500]]),
    _ = [?assertMatch({ok, _}, barrel_p2p_leader_grants:grant(500, Name, Holder, Resumed)) || {Name, Holder} <- [{name, {a, 1}}, {other, {b, 1}}]].

granted(Requests) ->
    Grant = fun({Now, Holder}, Grants) -> element(2, barrel_p2p_leader_grants:grant(Now, name, Holder, Grants)) end,
    lists:foldl(Grant, barrel_p2p_leader_grants:new(-12000), Requests).

is_granted(Now, Grants) ->
    barrel_p2p_leader_grants:grant(Now, name, {b, 1}, Grants) =/= refused.

%%%===================================================================
%%% barrel_p2p_ring_rendezvous
%%%===================================================================

the_owners_do_not_depend_on_earlier_nodes_test() ->
    Sets = [[], [a], [a, b, c], [c, b, a, a], [b, d], [e, f]],
    _ = [?assertEqual(owners([Nodes]), owners([Before, Nodes])) || Before <- Sets, Nodes <- Sets],
    ?assertEqual({#{}, maps:from_keys(lists:seq(0, 63), a)}, {owners([[]]), owners([[a]])}).

the_rank_is_the_order_of_succession_test() ->
    _ = [
        begin
            [First, Second, Third] = barrel_p2p_ring_rendezvous:rank(Partition, [a, b, c]),
            ?assertEqual({First, Second}, {map_get(Partition, owners([[a, b, c]])), map_get(Partition, owners([[Second, Third]]))})
        end
     || Partition <- lists:seq(0, 63)
    ].

owners(Sets) ->
    barrel_p2p_ring_rendezvous:owners(lists:foldl(fun barrel_p2p_ring_rendezvous:set_nodes/2, barrel_p2p_ring_rendezvous:new(64), Sets)).

%%%===================================================================
%%% barrel_p2p_ring_acquisition
%%%===================================================================

releases_precede_acquisitions_and_ignore_other_holders_test() ->
    {Changes, Handover} = update([{0, [2, 1, 1], []}, {1, [0, 1], [1, 2]}]),
    ?assertEqual([[{acquired, 1}, {acquired, 2}], [{released, 2}, {acquired, 0}]], Changes),
    ?assertEqual({[0, 1], infinity}, {barrel_p2p_ring_acquisition:held(Handover), barrel_p2p_ring_acquisition:deadline(Handover)}).

a_taken_partition_is_acquired_after_its_release_or_5_s_test() ->
    ?assertMatch({[[], [{acquired, 1}]], _}, update([{0, [1], [1]}, {5000, [1], []}])),
    ?assertMatch({[[], [], [{forced, 1}], []], _}, update([{Now, [1], [1]} || Now <- [0, 4999, 5000, 5001]])).

the_wait_begins_again_when_a_partition_is_assigned_again_test() ->
    {Changes, Handover} = update([{0, [1], [1]}, {4000, [], [1]}, {6000, [1], [1]}, {7000, [1, 2], [1, 2]}]),
    ?assertEqual({[], [], 11000}, {lists:append(Changes), barrel_p2p_ring_acquisition:held(Handover), barrel_p2p_ring_acquisition:deadline(Handover)}).

update(Steps) ->
    Update = fun({Now, Assigned, Taken}, Handover) -> barrel_p2p_ring_acquisition:update(Now, Assigned, Taken, 0, Handover) end,
    lists:mapfoldl(Update, barrel_p2p_ring_acquisition:new([]), Steps).
