%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The pure rules for the histories in a map of entities.
-module(barrel_p2p_entity_history_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_entity_map_rules, [to_fence/2, initial_fence/1, of_fence/1]).

-define(BEGIN, 1800000000).
-define(DAY, 86400).

older_histories_and_later_tenures_have_higher_fences_test() ->
    Histories = [?BEGIN + 1, ?BEGIN, established],
    Written = [{to_fence(History, tenure(At)), History} || History <- Histories, At <- [-?DAY, 2, 3, 999 * ?DAY]],
    All = [{initial_fence(History), History} || History <- Histories] ++ Written,
    ?assertEqual(All, [{Fence, of_fence(Fence)} || {Fence, _} <- lists:ukeysort(1, All)]).

only_a_kept_history_ranks_by_its_time_test() ->
    Own = to_fence(?BEGIN, tenure(5)),
    Others = [0, to_fence(?BEGIN + 9, tenure(9)), tenure(4), tenure(5)],
    CountHidden = fun(Fate) ->
        Rank = fun(Fence) -> barrel_p2p_entity_map_rules:rank(Fence, fun(?BEGIN) -> Fate; (_) -> open end) end,
        length([Other || Other <- Others, Rank(Other) < Rank(Own)])
    end,
    ?assertEqual([1, 2, 3], lists:map(CountHidden, [yielded, open, kept])).

an_empty_map_is_provisional_while_any_node_lacks_a_contact_test() ->
    Complete = (replica(none, none))#{has_silent_contacts := false},
    Empty = #{own => Complete, open => [], is_empty => true},
    ?assertEqual({serve, established}, decide(0, [Complete], Empty)),
    ?assertEqual({record, ?BEGIN, open}, decide(0, [replica(none, none)], Empty)),
    ?assertEqual({serve, established}, decide(0, [replica({established, 0}, none)], Empty)).

a_history_yields_only_to_one_that_has_worked_since_its_begin_test() ->
    Cases = [
        {yielded, 30, {established, 20}, none},
        {yielded, 3, {established, 3}, none},
        {yielded, 30 * ?DAY, {established, 600}, none},
        {yielded, 30, none, {established, ?BEGIN + 5}},
        {kept, 30, none, {established, ?BEGIN - 5}},
        {kept, 30, {established, 2}, {established, ?BEGIN - 5}},
        {kept, ?DAY, {established, 60}, none}
    ],
    _ = [
        ?assertEqual({record, ?BEGIN, Fate}, decide(Age, [replica(Serves, Served)], #{}))
     || {Fate, Age, Serves, Served} <- Cases
    ].

a_history_is_not_kept_without_an_answer_of_the_other_side_test() ->
    ?assertEqual({serve, ?BEGIN}, decide(30, [], #{})),
    ?assertEqual({serve, ?BEGIN}, decide(30, [replica({?BEGIN, 30}, none)], #{})),
    ?assertEqual(undecided, decide(30, [unknown, replica(none, none)], #{})).

of_two_open_histories_one_stays_open_test() ->
    Older = ?BEGIN - 60,
    Both = #{open => [Older, ?BEGIN], has_established => false},
    ?assertEqual({record, ?BEGIN, yielded}, decide(30, [replica({Older, 90}, none)], Both)),
    ?assertEqual({record, Older, yielded}, decide(30, [replica(none, {Older, Older})], Both)).

a_lone_history_is_kept_after_a_week_test() ->
    Alone = #{has_established => false},
    ?assertEqual({serve, ?BEGIN}, decide(6 * ?DAY, [], Alone)),
    ?assertEqual({record, ?BEGIN, kept}, decide(8 * ?DAY, [], Alone)),
    ?assertEqual({serve, ?BEGIN}, decide(8 * ?DAY, [], Alone#{own => replica({?BEGIN, 5}, none)})).

decide(Age, Others, Changes) ->
    View = #{
        now => ?BEGIN + Age,
        own => replica({?BEGIN, Age}, none),
        others => Others,
        open => [?BEGIN],
        has_established => true,
        is_empty => false
    },
    barrel_p2p_entity_map_rules:decide(maps:merge(View, Changes)).

replica(Serves, Served) ->
    #{serves => Serves, served => Served, has_silent_contacts => true}.

tenure(Seconds) ->
    ((?BEGIN + Seconds) * 1000) bsl 16.
