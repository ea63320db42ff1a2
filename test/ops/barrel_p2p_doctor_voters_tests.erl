%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_doctor_voters_tests).

-include_lib("eunit/include/eunit.hrl").

each_state_has_at_most_one_finding_test_() ->
    Rows = [
        {[], 1, 0, #{}},
        {[], 3, 0, #{}},
        {[], 4, 1, #{}},
        {[{two_voters, notice}], 2, 0, #{}},
        {[], 2, 0, #{usage => stored}},
        {[], 2, 0, #{usage => none}},
        {[{majority_at_risk, warning}], 2, 1, #{}},
        {[{no_majority, warning}], 1, 1, #{}},
        {[{no_majority, warning}], 1, 2, #{usage => stored}},
        {[{no_majority, warning}], 1, 2, #{rules => unfounded}},
        {[{no_majority, warning}], 2, 0, #{min_members => 3, needed => 3, spare => -1}},
        {[], 1, 2, #{usage => none}},
        {[], 1, 2, #{is_working => false}}
    ],
    [
        ?_assertEqual(Expected, [{Id, Level} || #{id := Id, level := Level} <- find(Reachable, Missing, Changes)])
     || {Expected, Reachable, Missing, Changes} <- Rows
    ].

the_remedy_fits_the_cause_test_() ->
    Rows = [
        {"they may be working without it.*Only if.*forget --unreachable --force", 1, 2, #{}},
        {"have ended.*forget --unreachable --force", 1, 2, #{ended => [<<"2">>, <<"3">>]}},
        {"repair the network.*forget --unreachable --force", 1, 2, #{ended => [<<"2">>]}},
        {"forget --unreachable --force", 2, 2, #{}},
        %% new nodes have joined the minority
        {"forget --unreachable --force", 1, 2, #{matching => 3}},
        {"lower min_members", 1, 1, #{min_members => 2}},
        {"correct that key", 0, 0, #{}},
        {"a new node, which takes its place", 2, 1, #{}},
        {"forget --unreachable if", 2, 1, #{rules => unfounded}}
    ],
    [
        ?_assertMatch([{match, _}], [re:run(Remedy, Text) || #{remedy := Remedy} <- find(Reachable, Missing, Changes)])
     || {Text, Reachable, Missing, Changes} <- Rows
    ].

the_name_of_a_missing_voter_is_printable_test() ->
    [#{what := What}] = find(1, 1, #{voters => [{<<"a@h">>, reachable}, {<<"b\e[2J\n@h">>, missing}]}),
    ?assertEqual(nomatch, binary:match(What, [<<"\e">>, <<"\n">>])).

find(Reachable, Missing, Changes) ->
    States = lists:duplicate(Reachable, reachable) ++ lists:duplicate(Missing, missing),
    Needed = length(States) div 2 + 1,
    Facts = #{
        rules => agreed,
        voters => [{integer_to_binary(Number), State} || {Number, State} <- lists:enumerate(States)],
        needed => Needed,
        spare => Reachable - Needed,
        usage => quorums,
        is_working => true,
        matching => Reachable,
        min_members => majority
    },
    barrel_p2p_doctor_voters:findings(maps:merge(Facts, Changes)).
