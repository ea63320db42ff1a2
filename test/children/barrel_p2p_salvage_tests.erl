%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The winner of a slot sees a loser until the salvage of its state has ended. On the pure machine.
-module(barrel_p2p_salvage_tests).

-include_lib("eunit/include/eunit.hrl").

a_winner_has_no_open_access_until_the_salvage_has_ended_test() ->
    Rival = (barrel_p2p_child_tenure:new(1))#{stateful := true},
    {Contested, First} = handle(tick, #{others => #{b => Rival}}, start_child(#{})),
    {Won, Second} = handle(tick, #{others => #{b => Rival#{phase := lost}}}, Contested),
    {Salvaged, Third} = handle(tick, #{salvagers => [b]}, Won),
    {_, Fourth} = handle(tick, #{}, Salvaged),
    ?assertEqual([[contested], [won], [], [open]], lists:map(fun accesses/1, [First, Second, Third, Fourth])).

a_winner_does_not_move_during_a_salvage_test() ->
    {Staying, _} = handle({runner, report(leave, working)}, #{salvagers => [b]}, start_child(#{})),
    {Moving, _} = handle(tick, #{}, Staying),
    ?assertEqual([running, closing], [barrel_p2p_child_slot_life:state(Life) || Life <- [Staying, Moving]]).

a_child_starts_during_the_salvage_of_another_node_test() ->
    Life = start_child(#{salvagers => [b]}),
    ?assertMatch({_, [{access, open} | _]}, handle(tick, #{}, Life)).

a_loser_salvages_from_the_event_that_drops_its_tenure_test() ->
    {Life, Effects} = lose(),
    ?assertEqual([salvage, drop_state], [Effect || Effect <- Effects, is_atom(Effect)]),
    ?assertEqual(undefined, barrel_p2p_child_slot_life:tenure(Life)),
    ?assert(barrel_p2p_child_slot_life:is_salvaging(Life)),
    {Ended, _} = handle(salvage_ended, #{}, Life),
    ?assertNot(barrel_p2p_child_slot_life:is_salvaging(Ended)).

a_loser_that_gets_the_slot_back_waits_for_its_own_salvage_test() ->
    {Lost, _} = lose(),
    Parked = (barrel_p2p_child_tenure:new(50))#{phase := parked, bytes => 0},
    {Taking, _} = handle({runner, report(stay, none)}, #{others => #{b => Parked}}, Lost),
    {Taken, _} = handle({taken, Parked, undefined}, #{}, Taking),
    {Running, Started} = handle({runner, report(stay, working)}, #{}, Taken),
    ?assertMatch([{access, won}, {to_runner, {order, serve, _}}], Started),
    {_, Ended} = handle(salvage_ended, #{}, Running),
    ?assertEqual([open], accesses(Ended)).

a_restarted_driver_waits_for_no_earlier_salvage_test() ->
    {Lost, _} = lose(),
    {Restarted, _} = handle(restarted, #{}, Lost),
    ?assertNot(barrel_p2p_child_slot_life:is_salvaging(Restarted)).

start_child(Facts) ->
    {Starting, _} = handle({runner, report(stay, none)}, Facts, barrel_p2p_child_slot_life:new()),
    {Running, _} = handle({runner, report(stay, working)}, Facts, Starting),
    ?assertEqual(running, barrel_p2p_child_slot_life:state(Running)),
    Running.

lose() ->
    Running = start_child(#{}),
    #{origin := Origin} = barrel_p2p_child_slot_life:tenure(Running),
    Winner = (barrel_p2p_child_tenure:new(50))#{rank => {2, 2, true, 50}, sides := #{{a, Origin} => {2, 50}}},
    Facts = #{others => #{b => Winner}},
    {Contested, _} = handle(tick, Facts, Running),
    {Lost, _} = handle(tick, Facts, Contested),
    handle(runner_down, Facts#{bytes => 100}, Lost).

report(Wish, Child) ->
    #{
        pid => runner, set => {ring, name, 1}, wish => Wish, child => Child,
        stateful => true, failing => false, has_quorum => false
    }.

handle(Event, Facts, Life) ->
    Env = #{
        node => a,
        now => 0,
        others => #{},
        salvagers => [],
        members => [],
        referees => fun() -> [] end,
        can_start => true,
        has_parent => fun() -> true end,
        destination => fun(_Set) -> {node, b, 1000} end,
        keeps_share => fun(_Set) -> false end,
        drain => undefined,
        bytes => 0,
        is_used => true,
        next_fence => fun(Above) -> Above + 10 end,
        history => fun(_Fence) -> {1, true} end
    },
    barrel_p2p_child_slot_life:handle(Event, maps:merge(Env, Facts), Life).

accesses(Effects) ->
    [Access || {access, Access} <- Effects].
