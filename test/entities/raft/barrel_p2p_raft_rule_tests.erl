%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The view of a Raft group, and the decisions that follow from it. Each test changes some
%%% answers of a healthy group of three, which `a' leads.
-module(barrel_p2p_raft_rule_tests).

-include_lib("eunit/include/eunit.hrl").

-define(NODES, [a, b, c]).
-define(GROUP, [[id(a), id(b), id(c)]]).
-define(UNKNOWN, #{group => undefined, servers => []}).

%%%===================================================================
%%% The view
%%%===================================================================

a_leader_counts_only_with_a_majority_in_its_term_test() ->
    ?assertEqual(ok, status(#{c => unreachable})),
    ?assertEqual({error, {no_majority, [b, c]}}, status(#{b => not_started, c => unreachable})),
    ?assertEqual({error, {no_majority, [b, c]}}, status(#{b => blank(b), c => blank(c)})),
    ?assertEqual({error, no_leader}, status(#{a => unreachable})),
    Later = #{b => member(b, #{term => 3, role => leader}), c => member(c, #{term => 3})},
    ?assertMatch(#{leader := {_, b}}, view(Later)),
    ?assertEqual({error, no_leader}, status(Later#{c := unreachable})).

a_learner_confirms_no_leader_test() ->
    Changes = with_members((members())#{id(c) := learner()}),
    ?assertEqual({error, {no_majority, [b]}}, status(Changes#{b := unreachable})).

each_server_has_a_health_test() ->
    Check = fun({Changes, Health, Spare}) ->
        View = view(Changes),
        ?assertMatch([_, _, #{node := c, health := Health}], barrel_p2p_raft_view:servers(View)),
        ?assertEqual(Spare, barrel_p2p_raft_view:spare(View))
    end,
    lists:foreach(Check, [
        {with_lag(c, 10), ok, 1},
        {with_lag(c, 10000), behind, 0},
        {#{c => member(c, #{term => 1})}, behind, 0},
        {#{c => maps:remove(log, member(c))}, starting, 0},
        {#{c => (member(c))#{failure := timeout}}, {failed, timeout}, 0},
        {#{c => blank(c)}, wiped, 0},
        {#{c => unreachable}, unreachable, 0},
        {#{c => not_started}, not_started, 0}
    ]).

a_node_stays_with_its_group_beside_a_rival_test() ->
    Answers = answers(#{d => single(d, [])}),
    Known = map_get(known, member(a)),
    ?assertMatch(#{leader := {_, a}, rivals := [d]}, barrel_p2p_raft_view:new(Answers, [d], Known)),
    ?assertMatch({error, {two_groups, _}}, status(Answers)),
    ?assertEqual([run, run], [step(Node, Answers) || Node <- [a, d]]).

only_a_group_with_a_leader_is_remembered_test() ->
    ?assertEqual(#{group => ?GROUP, servers => ?NODES}, barrel_p2p_raft_view:known(view(#{}))),
    ?assertEqual(?UNKNOWN, barrel_p2p_raft_view:known(view(#{a => unreachable}))).

the_election_timeout_follows_the_fastest_majority_test() ->
    Check = fun({Times, Configured, Expected}) ->
        ToAnswer = fun
            (_Node, unreachable) -> unreachable;
            (Node, Ms) -> (member(Node))#{sync_ms => Ms}
        end,
        View = view(maps:map(ToAnswer, Times)),
        ?assertEqual(Expected, barrel_p2p_raft_timing:choose_timeout(View, Configured), Times)
    end,
    lists:foreach(Check, [
        {#{a => undefined}, 1000, 1000},
        {#{a => 1, b => 20, c => 60}, 1000, 1000},
        {#{a => 1, b => 1, c => 400}, 1000, 1000},
        {#{a => unreachable, b => 1, c => 400}, 1000, 6400},
        {#{a => 100, b => 400, c => 1000}, 1000, 6400},
        {#{c => 400}, 1000, 6400},
        {#{a => 400, b => 400, c => 400}, 10000, 10000},
        {#{a => 1, b => 1, c => 1}, 500, 500}
    ]).

%%%===================================================================
%%% Steps
%%%===================================================================

any_doubt_prevents_a_founding_test() ->
    ?assertEqual({agree, lists:map(fun new_id/1, ?NODES)}, step(a, all_blank())),
    Check = fun({Changes, Reason}) ->
        Answers = maps:merge(all_blank(), Changes),
        ?assertEqual({{error, Reason}, wait}, {status(Answers), step(a, Answers)})
    end,
    lists:foreach(Check, [
        {#{b => unreachable, c => not_started}, {not_founded, [b, c]}},
        {#{c => (client())#{phase := unreadable}}, {not_founded, [c]}},
        {#{c => (blank(c))#{failure := {disk, <<"/">>, enospc}}}, {not_founded, [c]}},
        {#{c => (blank(c))#{listed := [c]}}, {servers_differ, [c]}},
        {#{d => (blank(d))#{listed := [a, b, d]}}, {servers_differ, [d]}},
        {#{c => member(c)}, {no_majority, [a, b]}},
        {#{d => (client())#{known := map_get(known, member(a))}}, {disks_lost, [d]}}
    ]).

a_known_group_without_any_answer_lacks_its_majority_test() ->
    Known = barrel_p2p_raft_view:known(view(#{})),
    View = barrel_p2p_raft_view:new(maps:from_keys(?NODES, unreachable), ?NODES, Known),
    ?assertEqual({error, {no_majority, ?NODES}}, barrel_p2p_raft_view:status(View)).

a_single_server_waits_for_silent_members_test() ->
    Status = fun(Answer) ->
        Answers = #{a => (blank(a))#{listed := [a]}, d => Answer},
        barrel_p2p_raft_view:status(barrel_p2p_raft_view:new(Answers, [a], ?UNKNOWN))
    end,
    ?assertEqual({error, {not_founded, [d]}}, Status(unreachable)),
    ?assertEqual({error, {not_founded, []}}, Status(not_started)).

only_a_listed_node_or_a_former_server_creates_an_id_test() ->
    ?assertEqual(wait, step(d, #{d => client()})),
    ?assertEqual(create_id, step(c, (all_blank())#{c := client()})),
    ?assertEqual(create_id, step(c, (all_blank())#{c := blank(former_name)})),
    Added = with_members((members())#{id(d) => voter()}),
    ?assertEqual(create_id, step(d, Added#{d => client()})),
    ?assertEqual(wait, step(c, #{c => (client())#{phase := unreadable}})).

a_wiped_disk_enters_through_the_leader_test() ->
    Wiped = #{c => blank(c)},
    ?assertEqual({wait, {add, new_id(c)}, none}, {step(c, Wiped), duty(a, Wiped), duty(b, Wiped)}),
    ?assertEqual(none, duty(a, Wiped#{b => unreachable})),
    Both = (members())#{new_id(c) => learner()},
    ?assertEqual(wait, step(c, Wiped#{a => member(a, #{members => Both, is_settled => false})})),
    Added = maps:merge(with_members(Both), Wiped),
    ?assertEqual({{enter, ?GROUP}, {remove, id(c)}}, {step(c, Added), duty(a, Added)}),
    Replaced = with_members(maps:remove(id(c), Both)),
    ?assertEqual(write, duty(a, maps:merge(Replaced, Wiped))).

a_server_retires_only_after_a_committed_removal_test() ->
    Two = maps:remove(id(c), members()),
    Removed = with_members(Two),
    ?assertEqual({retire, removed}, step(c, Removed)),
    ?assertEqual(run, step(c, Removed#{b := unreachable})),
    ?assertEqual(run, step(c, Removed#{a := member(a, #{members => Two, is_settled => false})})),
    Wiped = Removed#{c := blank(c)},
    ?assertEqual({wait, none}, {step(c, Wiped), duty(a, Wiped)}).

a_successor_replaces_a_group_that_has_a_majority_test() ->
    Successor = single(c, ?GROUP),
    Steps = [step(Node, #{c => Successor}) || Node <- ?NODES],
    ?assertEqual([{retire, replaced}, {retire, replaced}, run], Steps),
    Witness = (client())#{known := map_get(known, Successor)},
    ?assertEqual({retire, replaced}, step(a, #{c => unreachable, d => Witness})).

%%%===================================================================
%%% Duties and checks
%%%===================================================================

an_election_needs_a_majority_without_a_leader_test() ->
    ?assertEqual([none, none], [duty(Node, #{}) || Node <- [a, b]]),
    ?assertEqual(elect, duty(b, #{a => unreachable})),
    ?assertEqual(none, duty(b, #{a => unreachable, c => (member(c))#{sees_leader := true}})),
    ?assertEqual(none, duty(b, #{a => unreachable, c => unreachable})).

a_draining_leader_chooses_the_best_follower_that_stays_test() ->
    #{a := A, c := C} = Lagging = with_lag(b, 10),
    Draining = Lagging#{a := A#{is_draining := true}},
    ?assertEqual({transfer, id(c)}, duty(a, Draining)),
    Two = Draining#{c := C#{is_draining := true}},
    ?assertEqual({transfer, id(b)}, duty(a, Two)),
    ?assertEqual(none, duty(a, Two#{b := unreachable})).

no_stop_or_removal_takes_the_majority_test() ->
    Check = fun(Changes) ->
        View = view(Changes),
        Needed = {error, {needed_for_majority, [c]}},
        ?assertEqual(Needed, barrel_p2p_raft_rule:check_stop(id(b), View)),
        ?assertEqual(Needed, barrel_p2p_raft_rule:check_removal(b, View)),
        ?assertEqual(ok, barrel_p2p_raft_rule:check_stop(id(c), View)),
        ?assertEqual({ok, {remove, id(c)}}, barrel_p2p_raft_rule:check_removal(c, View))
    end,
    Stopping = (member(c))#{is_draining := true, may_stop := true},
    lists:foreach(Check, [#{c => unreachable}, #{c => blank(c)}, #{c => Stopping}, with_lag(c, 10000)]).

a_stop_counts_only_on_servers_that_have_written_test() ->
    View = view(#{c => member(c, #{written => 19999})}),
    Check = fun(Index) ->
        barrel_p2p_raft_rule:check_stop(id(b), barrel_p2p_raft_view:require_index(Index, View))
    end,
    ?assertEqual([ok, {error, {needed_for_majority, [c]}}], [Check(19999), Check(20000)]).

a_learner_may_stop_only_if_a_voter_could_test() ->
    Check = fun(Voters) ->
        Members = (maps:from_keys(Voters, voter()))#{id(c) => learner()},
        barrel_p2p_raft_rule:check_stop(id(c), view(with_members(Members)))
    end,
    ?assertEqual({error, {needed_for_majority, []}}, Check([id(a)])),
    ?assertEqual(ok, Check([id(a), id(b)])).

an_interrupted_promotion_can_be_recovered_test() ->
    Two = maps:remove(id(c), members()),
    #{log := Log} = Former = member(a, #{role => pre_vote, members => Two}),
    Unaware = member(b, #{members => Two#{id(b) := learner()}, last => {2, 19999}}),
    Changes = #{a => Former, b => Unaware, c => client()},
    ?assertEqual({error, {not_voting, [b]}}, status(Changes)),
    ?assertEqual(ok, barrel_p2p_raft_rule:check_recovery(id(a), Log, view(Changes))).

a_leader_does_not_remove_itself_test() ->
    ?assertEqual({ok, {transfer, id(b)}}, barrel_p2p_raft_rule:check_removal(a, view(#{}))),
    Alone = view(with_members(#{id(a) => voter()})),
    ?assertEqual({error, last_server}, barrel_p2p_raft_rule:check_removal(a, Alone)),
    ?assertEqual(ok, barrel_p2p_raft_rule:check_stop(id(a), Alone)).

a_recovery_needs_a_lost_majority_and_the_newest_log_test() ->
    #{log := Log} = member(c),
    Check = fun(Changes) -> barrel_p2p_raft_rule:check_recovery(id(c), Log, view(Changes)) end,
    ?assertEqual(ok, Check(#{a => unreachable, b => blank(b)})),
    ?assertEqual({error, has_majority}, Check(#{a => unreachable, b => maps:remove(log, member(b))})),
    Five = (members())#{id(d) => voter(), id(e) => voter()},
    LaterTerm = member(b, #{members => Five, last => {3, 1}}),
    ?assertEqual({error, {newer_log, b}}, Check(#{a => unreachable, b => LaterTerm})),
    Own = member(c, #{members => Five}),
    ?assertEqual({error, timeout}, Check(#{a => unreachable, b => maps:remove(log, LaterTerm), c => Own})).

only_the_servers_of_a_founded_group_wait_to_be_ready_test() ->
    ?assertEqual(ready, readiness(c, #{b => unreachable})),
    ?assertEqual({waits, catching_up}, readiness(c, with_lag(c, 10000))),
    ?assertEqual({waits, catching_up}, readiness(c, #{c => blank(c)})),
    Minority = #{a => unreachable, b => unreachable, d => client()},
    ?assertEqual({waits, {no_majority, [a, b]}}, readiness(c, Minority)),
    ?assertEqual(unaffected, readiness(d, Minority)),
    ?assertEqual(unaffected, readiness(c, Minority#{c => blank(c)})).

%%%===================================================================
%%% Decisions for changed answers
%%%===================================================================

status(Changes) ->
    barrel_p2p_raft_view:status(view(Changes)).

step(Node, Changes) ->
    barrel_p2p_raft_rule:next_step(Node, disk(Node, Changes), view_of(Node, Changes)).

duty(Node, Changes) ->
    barrel_p2p_raft_rule:next_duty(id(Node), view_of(Node, Changes)).

readiness(Node, Changes) ->
    barrel_p2p_raft_rule:readiness(Node, disk(Node, Changes), view_of(Node, Changes)).

disk(Node, Changes) ->
    maps:with([id, phase, group], map_get(Node, answers(Changes))).

%% That of a new client.
view(Changes) ->
    barrel_p2p_raft_view:new(answers(Changes), ?NODES, ?UNKNOWN).

view_of(Node, Changes) ->
    #{Node := #{known := Known}} = Answers = answers(Changes),
    barrel_p2p_raft_view:new(Answers, ?NODES, Known).

%%%===================================================================
%%% Answers
%%%===================================================================

answers(Changes) ->
    maps:merge(with_members(members()), Changes).

with_members(Members) ->
    maps:from_list([{Node, member(Node, #{members => Members})} || Node <- ?NODES]).

with_lag(Node, Lag) ->
    with_members((members())#{id(Node) := #{votes => true, lag => Lag}}).

all_blank() ->
    maps:from_list([{Node, blank(Node)} || Node <- ?NODES]).

client() ->
    #{
        phase => client,
        listed => ?NODES,
        known => ?UNKNOWN,
        failure => undefined,
        sees_leader => false,
        is_draining => false,
        may_stop => false
    }.

blank(Node) ->
    (client())#{phase := blank, id => new_id(Node), group => undefined}.

member(Node) ->
    member(Node, #{}).

member(Node, Changes) ->
    Log = #{
        role => role(Node),
        term => 2,
        leader => id(a),
        last => {2, 20000},
        written => 20000,
        applied => 20000,
        members => members(),
        is_settled => true
    },
    Known = #{group => ?GROUP, servers => ?NODES},
    Status = (client())#{phase := member, known := Known, id => id(Node), group => ?GROUP},
    Status#{log => maps:merge(Log, Changes)}.

%% The only server of another group.
single(Node, Replaced) ->
    Id = new_id(Node),
    Group = [[Id] | Replaced],
    Status = member(Node, #{role => leader, leader => Id, members => #{Id => voter()}}),
    Status#{id := Id, group := Group, known := #{group => Group, servers => [Node]}}.

role(a) -> leader;
role(_) -> follower.

members() -> maps:from_keys(hd(?GROUP), voter()).

voter() -> #{votes => true, lag => 0}.

learner() -> #{votes => false, lag => 0}.

id(Node) -> {barrel_p2p_raft_old, Node}.

new_id(Node) -> {barrel_p2p_raft_new, Node}.
