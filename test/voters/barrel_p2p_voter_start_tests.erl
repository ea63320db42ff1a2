%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The rules of a start that the hosts of {@link voter_world} do not reach.
-module(barrel_p2p_voter_start_tests).

-include_lib("eunit/include/eunit.hrl").

-import(voter_samples, [name/1, settled/1, view/1]).

no_cluster_is_founded_beside_a_sign_of_one_test() ->
    Facts = facts(none, [{a, waiting}]),
    Signs = [
        facts(none, [{a, waiting}, {b, #{phase => waiting, has_unused_data => true}}]),
        facts(none, [{a, waiting}, {b, #{phase => joining, may_vote => false}}]),
        Facts#{view := (view([{a, waiting}]))#{unannounced := [name(b)]}},
        Facts#{is_dialling := true},
        Facts#{contacts := {refusing, [name(b)]}}
    ],
    Waits = [{unused_data, [name(b)]}, {fetching, [name(b)]}, {fetching, [name(b)]}, {fetching, []}, {refusing, [name(b)]}],
    ?assertEqual([[{wait, Wait}] || Wait <- Waits], lists:map(fun check/1, Signs)),
    ?assertEqual({fetch, {first, #{}}}, lists:last(check(Facts))).

a_node_that_may_not_vote_never_begins_first_test() ->
    ?assertEqual([{wait, {voters, []}}], check(facts(none, [{a, #{phase => waiting, may_vote => false}}]))).

a_disk_of_a_first_try_waits_for_its_contacts_test() ->
    Alone = facts(settled([a]), [{a, waiting}]),
    Silent = Alone#{contacts := {contacts, [name(b), name(c)]}},
    ?assertEqual([{wait, {began_alone, [name(b), name(c)]}}], check(Silent#{has_begun_alone := true})),
    ?assertMatch([_, {fetch, {first, _}}], check(Alone#{has_begun_alone := true})),
    ?assertMatch([_, {fetch, {first, _}}], check(Silent)).

a_cold_start_needs_no_contacts_and_is_begun_by_the_oldest_voter_test() ->
    Facts = fun(Nodes) -> (facts(settled([c, b, a]), Nodes))#{contacts := {contacts, [name(c)]}} end,
    ?assertEqual([{wait, {fetching, [name(b)]}}], check(Facts([{a, waiting}, {b, waiting}]))),
    ?assertEqual({fetch, {first, #{name(a) => 1}}}, lists:last(check(Facts([{b, waiting}, {a, waiting}])))).

a_node_begins_after_its_admission_and_a_second_fetch_test() ->
    Plan = {sponsored, #{name(a) => 1}},
    Outside = facts(settled([a]), [{b, joining}, {a, working}]),
    Admitted = facts(settled([a, b]), [{b, fetched}, {a, working}, {c, working}]),
    Steps = [{check, Outside}, {{fetched, Plan}, Outside}, {check, Outside}, {check, Admitted}, {{fetched, Plan}, Admitted}],
    ?assertMatch([[{wait, _}, {fetch, Plan}], [], [], [{fetch, Plan}], [{begin_work, sponsored}]], play(Steps)).

a_node_that_loses_its_sponsor_waits_for_that_disk_test() ->
    Plan = {sponsored, #{name(a) => 1}},
    Alone = facts(settled([a]), [{b, joining}]),
    Steps = [{check, facts(settled([a]), [{b, joining}, {a, working}])}, {{fetched, Plan}, Alone}],
    ?assertEqual([{wait, {voters, [name(a)]}}], lists:last(play(Steps))).

a_node_that_has_fetched_succeeds_the_sponsors_that_have_stopped_test() ->
    Stopping = facts(settled([a]), [{b, joining}, {a, #{departure => stop}}]),
    Alone = Stopping#{view := voter_samples:lose([a], ended, map_get(view, Stopping))},
    Fetched = {{fetched, {sponsored, #{name(a) => 1}}}, Stopping},
    ?assertEqual([{begin_work, sponsored}], lists:last(play([{check, Stopping}, Fetched, {check, Alone}]))),
    ?assertEqual([{wait, {voters, [name(a)]}}], lists:last(play([{check, Stopping}, {check, Alone}]))).

%% Each change of the phase is a broadcast, and causes the next check.
a_failed_fetch_is_repeated_in_the_same_phase_test() ->
    Facts = facts(settled([a]), [{b, joining}, {a, working}]),
    {[_, {fetch, Plan}], Fetching} = barrel_p2p_voter_start:handle_event(0, check, Facts, barrel_p2p_voter_start:new()),
    {[], Failed} = barrel_p2p_voter_start:handle_event(0, {fetch_failed, Plan}, Facts, Fetching),
    ?assertEqual(barrel_p2p_voter_start:phase(Fetching), barrel_p2p_voter_start:phase(Failed)),
    ?assertMatch({[_, {fetch, Plan}], Fetching}, barrel_p2p_voter_start:handle_event(0, check, Facts, Failed)).

facts(Value, Nodes) ->
    #{value => Value, view => view(Nodes), contacts => enough, has_begun_alone => false, is_dialling => false}.

check(Facts) ->
    hd(play([{check, Facts}])).

play(Steps) ->
    Step = fun({Event, Facts}, Start) -> barrel_p2p_voter_start:handle_event(0, Event, Facts, Start) end,
    {Effects, _Start} = lists:mapfoldl(Step, barrel_p2p_voter_start:new(), Steps),
    Effects.
