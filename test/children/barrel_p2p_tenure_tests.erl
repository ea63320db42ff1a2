%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The pure rules of ownership and of named rings.
-module(barrel_p2p_tenure_tests).

-include_lib("eunit/include/eunit.hrl").

only_a_single_parked_tenure_is_taken_test() ->
    Claim = fun(Tenures) -> barrel_p2p_child_tenure:claim(maps:from_list(Tenures)) end,
    ?assertEqual({create, {take, a, 5}}, {Claim([]), Claim([{a, tenure(parked, 1, 5)}])}),
    _ = [?assertEqual(wait, Claim([{a, tenure(parked, 1, 5)}, {b, tenure(Phase, 2, 2)}])) || Phase <- [held, parked, lost]],
    _ = [?assertEqual(wait, Claim([{a, tenure(Phase, 1, 5)}])) || Phase <- [held, lost]],
    ?assertEqual({take, b, 6}, Claim([{a, tenure(parked, 1, 5)}, {b, tenure(parked, 1, 6)}])).

of_two_tenures_exactly_the_greater_side_or_the_higher_fence_continues_test() ->
    _ = [
        begin
            {A, B} = meet({tenure(PhaseA, 1, FenceA), SideA}, {tenure(PhaseB, 2, FenceB), SideB}),
            case {SideA, FenceA} > {SideB, FenceB} of
                true -> ?assertEqual({PhaseA, lost}, {A, B});
                false -> ?assertEqual({lost, PhaseB}, {A, B})
            end
        end
     || PhaseA <- [held, parked], PhaseB <- [held, parked], SideA <- [1, 2, 3], SideB <- [1, 2, 3], FenceA <- [5, 7], FenceB <- [5, 6]
    ].

of_three_rivals_exactly_the_greatest_rank_continues_test() ->
    Kinds = [{Use, Side, Met} || Use <- lists:enumerate([unused, inherited, used]), Side <- [1, 2], Met <- [false, true]],
    _ = [
        begin
            Nodes = [{A, 5, a}, {B, 6, b}, {C, 7, c}],
            {_, _, Winner} = lists:max([{Kind, tiebreak(Kind, Fence), Node} || {Kind, Fence, Node} <- Nodes]),
            Tenures = maps:from_list([{Node, (barrel_p2p_child_tenure:new(Fence))#{use := Use}} || {{{_, Use}, _, _}, Fence, Node} <- Nodes]),
            Meet = fun({{_, Side, Met}, _, Node}, All) ->
                {Own, Others} = maps:take(Node, All),
                All#{Node := barrel_p2p_child_tenure:meet(Node, Own, Others, fun(_) -> {Side, Met} end)}
            end,
            ?assertEqual([Winner], barrel_p2p_child_tenure:nodes_in([held], lists:foldl(Meet, Tenures, Nodes ++ Nodes)))
        end
     || A <- Kinds, B <- Kinds, C <- Kinds
    ].

%% Of nodes that have always been alone, the oldest wins.
tiebreak({_, _, true}, Fence) -> Fence;
tiebreak({_, _, false}, Fence) -> -Fence.

a_newcomer_loses_to_an_older_state_of_a_node_that_it_had_not_met_test() ->
    FindWinner = fun(Use, Origin, Met) ->
        Pasts = #{a => {1, false, []}, c => {2, true, Met}},
        Meet = fun(Node, All) ->
            {Own, Others} = maps:take(Node, All),
            All#{Node := barrel_p2p_child_tenure:meet(Node, Own, Others, fun(_) -> map_get(Node, Pasts) end)}
        end,
        Tenures = #{a => (barrel_p2p_child_tenure:new(Origin))#{use := Use}, c => (barrel_p2p_child_tenure:new(6))#{use := used}},
        barrel_p2p_child_tenure:nodes_in([held], lists:foldl(Meet, Tenures, [a, c, a, c]))
    end,
    ?assertEqual([[a], [a], [c]], [FindWinner(Use, 5, [d]) || Use <- [used, inherited, unused]]),
    ?assertEqual([[c], [c]], [FindWinner(used, 7, [d]), FindWinner(used, 5, [a, d])]).

use_does_not_count_beside_a_rival_without_a_rank_test() ->
    Used = (barrel_p2p_child_tenure:new(5))#{use := used},
    ?assertEqual({lost, held}, meet({Used, 1}, {tenure(held, 6, 6), 2})),
    ?assertEqual({held, lost}, meet({Used, 1}, {barrel_p2p_child_tenure:new(6), 2})).

an_empty_child_that_has_moved_still_loses_to_a_used_one_test() ->
    Move = fun(Use, Fence) ->
        barrel_p2p_child_tenure:succeed(Fence + 2, (barrel_p2p_child_tenure:new(Fence))#{phase := parked, use := Use, stateful := true})
    end,
    ?assertEqual({held, lost}, meet({Move(used, 5), 1}, {Move(unused, 6), 2})).

exactly_one_tenure_continues_whatever_the_pasts_and_the_order_test() ->
    Pasts = [{Side, HadMember} || Side <- [1, 2], HadMember <- [false, true]] ++
        [{Side, HadMember, Met} || Side <- [1, 2], HadMember <- [false, true], Met <- [[], [a, b]]],
    Orders = [[a, b, a, b], [b, a, b, a]],
    Kinds = [{Past, Ranked, Fence} || Past <- Pasts, Ranked <- [false, true], Fence <- [5, 7]],
    lists:foreach(
        fun({{PastA, RankedA, FenceA}, {PastB, RankedB, FenceB}, Order} = Case) ->
            A = (tenure(held, 1, FenceA))#{ranked := RankedA},
            B = (tenure(held, 2, FenceB))#{ranked := RankedB},
            ?assertMatch({_, [_]}, {Case, find_winners(#{a => {A, PastA}, b => {B, PastB}}, Order)})
        end,
        [{A, B, Order} || A <- Kinds, B <- Kinds, Order <- Orders]
    ).

a_successor_is_a_newcomer_only_if_the_creator_was_one_test() ->
    FindWinners = fun(Ranked, OfCreator, OfSuccessor) ->
        Old = (tenure(parked, 1, 5))#{ranked := Ranked, use := used},
        New = (tenure(parked, 6, 6))#{ranked := Ranked, use := used},
        Created = barrel_p2p_child_tenure:record_creation(New, fun(6) -> OfCreator end),
        Successor = barrel_p2p_child_tenure:succeed(7, Created),
        Held = barrel_p2p_child_tenure:record_creation(Successor, fun(_) -> OfSuccessor end),
        find_winners(#{a => {Old, {1, true}}, b => {Held, OfSuccessor}}, [a, b, a, b])
    end,
    Restarted = {2, false, []},
    lists:foreach(
        fun(Ranked) ->
            ?assertEqual([b], FindWinners(Ranked, {2, true}, Restarted)),
            ?assertEqual([b], FindWinners(Ranked, {2, true, [a, c]}, Restarted)),
            ?assertEqual([a], FindWinners(Ranked, {1, false, []}, {2, true}))
        end,
        [false, true]
    ).

%% Each node publishes a tenure after it has seen the last one of the other, and a loser is no rival any more.
find_winners(Nodes, Order) ->
    Meet = fun(Node, All) ->
        {_, Past} = map_get(Node, Nodes),
        {Own, Others} = maps:take(Node, All),
        All#{Node := barrel_p2p_child_tenure:meet(Node, Own, Others, fun(_) -> Past end)}
    end,
    First = maps:map(fun(_Node, {Tenure, _Past}) -> Tenure end, Nodes),
    %% the first publications cross
    Crossed = maps:map(fun(Node, _) -> map_get(Node, Meet(Node, First)) end, First),
    Results = [barrel_p2p_child_tenure:nodes_in([held, parked], lists:foldl(Meet, Start, Order)) || Start <- [First, Crossed]],
    case lists:usort(Results) of
        [Winners] -> Winners;
        Differing -> {differing, Differing}
    end.

a_stated_side_does_not_change_and_ends_with_its_rival_test() ->
    Others = #{b => tenure(held, 2, 6)},
    Met = barrel_p2p_child_tenure:meet(a, tenure(held, 1, 5), Others, fun(2) -> {3, true} end),
    ?assertEqual(Met, barrel_p2p_child_tenure:meet(a, Met, Others, fun(_) -> {1, true} end)),
    ?assertEqual(tenure(held, 1, 5), barrel_p2p_child_tenure:meet(a, Met, #{}, fun(_) -> {1, true} end)).

a_parked_tenure_yields_to_its_successor_whatever_the_sides_test() ->
    Successor = barrel_p2p_child_tenure:succeed(6, tenure(parked, 1, 5)),
    ?assertEqual({given, held}, meet({tenure(parked, 1, 5), 3}, {Successor, 1})),
    ?assertEqual({lost, held}, meet({tenure(parked, 1, 5), 3}, {Successor#{started := 6}, 1})).

the_newest_copy_is_taken_and_only_if_there_is_nothing_else_test() ->
    Copies = #{a => (tenure(given, 1, 5))#{started := 4}, b => (tenure(given, 1, 6))#{started := 4}, c => (tenure(given, 2, 9))#{started := 3}},
    ?assertEqual({take, b, 6}, barrel_p2p_child_tenure:claim(Copies)),
    ?assertEqual([wait, {take, d, 7}, wait], [barrel_p2p_child_tenure:claim(Copies#{d => tenure(Phase, 1, 7)}) || Phase <- [held, parked, lost]]),
    ?assertEqual(#{}, barrel_p2p_child_tenure:rivals(tenure(parked, 3, 3), Copies)).

a_copy_lasts_until_a_child_has_started_elsewhere_test() ->
    Copy = (tenure(given, 1, 5))#{started := 4},
    Meet = fun(Phase, Started) -> meet({Copy, 3}, {(tenure(Phase, 2, 7))#{started := Started}, 1}) end,
    _ = [?assertEqual({given, Phase}, Meet(Phase, Started)) || {Phase, Started} <- [{held, 0}, {held, 4}, {parked, 0}, {parked, 4}, {given, 4}]],
    _ = [?assertEqual({lost, Phase}, Meet(Phase, 6)) || Phase <- [held, parked, given]],
    ?assertEqual({lost, held}, Meet(held, 3)).

%% The first successor was only cut off, and is handing over when the two meet.
the_second_successor_of_a_copy_competes_by_its_side_test() ->
    First = (barrel_p2p_child_tenure:succeed(6, tenure(parked, 1, 5)))#{phase := parked, started := 6},
    ?assertEqual({parked, lost}, meet({First, 2}, {barrel_p2p_child_tenure:succeed(7, tenure(given, 1, 5)), 1})).

a_declined_partition_goes_to_an_active_node_then_to_a_draining_one_then_home_test() ->
    Statuses = [{a, active}, {b, active}, {c, draining}, {d, stopping}],
    Owners = fun(Declining) ->
        Member = fun(Node, Status) -> #{size => 3, status => Status, since => 0, declined => barrel_p2p_ring_rendezvous:to_bitmap(3, [1 || lists:member(Node, Declining)])} end,
        barrel_p2p_ring_rendezvous:divert(3, [a, a, b], maps:from_list([{Node, Member(Node, Status)} || {Node, Status} <- Statuses]))
    end,
    ?assertEqual([[a, Owner, b] || Owner <- [a, a, b, c, a]], lists:map(Owners, [[], [b], [a], [a, b], [a, b, c]])),
    _ = [?assertEqual([a], barrel_p2p_ring_rendezvous:divert(1, [a], #{a => #{size => 1, status => active, since => 0, declined => Malformed}})) || Malformed <- [<<>>, 1]].

a_tenure_needs_all_known_keys_test() ->
    Valid = maps:with([phase, fence, started, origin, sides, ranked, stateful], tenure(held, 1, 1)),
    ?assert(barrel_p2p_child_tenure:is_tenure(Valid#{later => key})),
    Invalid = [[], Valid#{created => {1, true, a}} | [maps:remove(Key, Valid) || Key <- maps:keys(Valid)]] ++ [Valid#{Key := -1} || Key <- maps:keys(Valid)],
    ?assertEqual([], lists:filter(fun barrel_p2p_child_tenure:is_tenure/1, Invalid)).

a_parked_tenure_and_a_copy_need_the_size_of_their_state_test() ->
    Tenures = [tenure(parked, 1, 1), tenure(given, 1, 1)],
    ?assertEqual([], lists:filter(fun barrel_p2p_child_tenure:is_tenure/1, Tenures)),
    ?assert(lists:all(fun(Tenure) -> barrel_p2p_child_tenure:is_tenure(Tenure#{bytes => 0}) end, Tenures)).

the_side_is_the_smallest_count_and_a_pause_counts_as_one_test() ->
    Sample = fun(Samples) -> lists:foldl(fun({S, Count}, History) -> barrel_p2p_child_side:sample(S * 1000, Count, History) end, barrel_p2p_child_side:new(), Samples) end,
    Cut = fun(Last) -> Sample([{S, 5} || S <- lists:seq(0, 9)] ++ [{S, 2} || S <- lists:seq(10, 19)] ++ [{S, 5} || S <- lists:seq(20, Last)]) end,
    ?assertEqual([2, 5], [barrel_p2p_child_side:smallest(Since, Cut(40)) || Since <- [15000, 25000]]),
    %% a clock that is ahead, and a cut that is long over
    ?assertEqual({2, 5}, {barrel_p2p_child_side:smallest(99000, Cut(22)), barrel_p2p_child_side:smallest(0, Cut(90))}),
    ?assertEqual([5, 1], [barrel_p2p_child_side:smallest(0, Sample([{0, 5}, {S, 5}])) || S <- [3, 4]]).

three_nodes_are_within_a_fifth_of_an_even_share_test() ->
    _ = [
        begin
            Nodes = [list_to_atom(lists:concat([Name, Number, "@h"])) || Name <- [a, b, c]],
            Owners = barrel_p2p_ring_rendezvous:balance(256, Nodes),
            ?assertEqual(Owners, barrel_p2p_ring_rendezvous:balance(256, lists:reverse(Nodes))),
            ?assertEqual([], [Share || Node <- Nodes, Share <- [length([1 || Owner <- Owners, Owner =:= Node])], abs(Share * 3 - 256) > 51])
        end
     || Number <- lists:seq(1, 200)
    ],
    ?assertEqual({[], [a]}, {barrel_p2p_ring_rendezvous:balance(4, []), barrel_p2p_ring_rendezvous:balance(1, [a])}).

the_oldest_member_sets_the_size_and_draining_nodes_come_last_test() ->
    Member = fun(Size, Status, Since) -> #{size => Size, status => Status, since => Since} end,
    Settle = fun(Status) -> barrel_p2p_ring_rendezvous:settle(#{a => Member(8, active, 3), b => Member(4, Status, 1), c => Member(4, draining, 2)}) end,
    ?assertEqual([{4, Nodes, [{a, 8}]} || Nodes <- [[b], [b, c], [c]]], lists:map(Settle, [active, draining, stopping])).

%% As that of a singleton with a quorum, which competes by its side.
tenure(Phase, Origin, Fence) ->
    (barrel_p2p_child_tenure:new(Origin))#{phase := Phase, fence := Fence, ranked := false}.

%% Returns the phases after the nodes a and b have exchanged their tenures twice.
meet({A, SideA}, {B, SideB}) ->
    Exchange = fun({OfA, OfB}) ->
        {barrel_p2p_child_tenure:meet(a, OfA, #{b => OfB}, fun(_) -> {SideA, true} end), barrel_p2p_child_tenure:meet(b, OfB, #{a => OfA}, fun(_) -> {SideB, true} end)}
    end,
    {#{phase := PhaseA}, #{phase := PhaseB}} = Exchange(Exchange({A, B})),
    {PhaseA, PhaseB}.

the_majority_outweighs_a_side_with_more_members_test() ->
    Weights = [barrel_p2p_child_side:weigh(Count, Side) || {Count, Side} <- [{2, other}, {900, other}, {1, majority}, {2, majority}]],
    ?assertEqual(lists:usort(Weights), Weights).
