%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The order of the holders of a `via' name.
-module(barrel_p2p_conflict_rule_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_conflict_rule, [oldest/1, older_than/2, registration_time/2, is_time/1]).

the_earliest_registration_is_the_oldest_test() ->
    [A, B, C] = [{30, pid($a, 1)}, {10, pid($b, 1)}, {20, pid($c, 1)}],
    ?assertEqual(B, oldest([A, B, C])),
    ?assertEqual([B, C], older_than(A, [A, B, C])),
    ?assertEqual([], older_than(B, [A, B, C])).

a_tie_goes_to_the_smallest_node_name_whatever_the_pids_test() ->
    [
        ?assertEqual({5, pid($a, OfA)}, oldest([{5, pid($b, OfB)}, {5, pid($a, OfA)}]))
     || {OfA, OfB} <- [{1, 2}, {2, 1}]
    ].

%% Each node sees its own holder and some of the others, in any order.
whatever_the_nodes_see_only_the_oldest_holder_never_yields_test() ->
    Seed = erlang:phash2(os:timestamp()),
    _ = rand:seed(exsss, Seed),
    Shuffle = fun(List) -> [Item || {_, Item} <- lists:sort([{rand:uniform(), Item} || Item <- List])] end,
    Round = fun(_) ->
        %% few different times, so that ties are common
        Holders = [{rand:uniform(3), pid($a + N, rand:uniform(100))} || N <- lists:seq(0, rand:uniform(6))],
        Oldest = oldest(Holders),
        ?assertEqual(Oldest, oldest(Shuffle(Holders)), {seed, Seed}),
        ?assertEqual([Oldest], [Own || Own <- Holders, older_than(Own, Shuffle(Holders)) =:= []], {seed, Seed}),
        [?assertNotEqual(older_than(A, [B]) =:= [], older_than(B, [A]) =:= [], {seed, Seed}) || A <- Holders, B <- Holders -- [A]]
    end,
    lists:foreach(Round, lists:seq(1, 300)).

a_registration_is_younger_than_the_known_ones_even_with_a_slow_clock_test() ->
    Known = [{1000, pid($b, 1)}, {2000, pid($c, 1)}],
    ?assertEqual(5000, registration_time(5000, Known)),
    [?assertEqual(Known, older_than({registration_time(Now, Known), pid($a, 1)}, Known)) || Now <- [0, 1500, 2000]].

a_registration_time_is_always_valid_test() ->
    ?assert(is_time(registration_time(-1, []))),
    ?assert(is_time(registration_time(1, [{(1 bsl 64) - 1, pid($a, 1)}]))),
    ?assertEqual([], lists:filter(fun(Term) -> is_time(Term) end, [-1, 1 bsl 64, 1.0, now, <<>>])).

pid(Letter, Number) ->
    binary_to_term(<<131, 88, 119, 3, Letter, "@h", Number:32, 0:32, 1:32>>).
