%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Drains, stops and deploys, in the virtual time of {@link voter_world}.
-module(barrel_p2p_voter_departure_tests).

-include_lib("eunit/include/eunit.hrl").

-import(voter_world, [act/2, run/2, voters/2, retirement/2, wait/2, working/1, count/2]).
-import(voter_world, [act_on/3, pick/1, shuffle/1]).

%% For a random run by hand
-export([check_deploys/1, check_stop_of_all/1]).

%% Longer than a verdict, and several changes on slow disks.
-define(SETTLE_MS, 40000).
-define(BLUE, [1, 2, 3]).
-define(GREEN, [4, 5, 6]).

%%%===================================================================
%%% Retirement
%%%===================================================================

stops_that_are_killed_leave_their_votes_test() ->
    World = play([{start, ?GREEN}, {{stop_and_kill, 10000}, ?BLUE}], cluster()),
    ?assertEqual({?GREEN, 0}, {lists:sort(voters(4, World)), count({forced, departed}, World)}).

a_kill_before_the_retirement_ends_in_a_force_test() ->
    Slow = play([{{write_ms, 3000}, ?BLUE}, {{stop_and_kill, 5000}, [1, 2]}], cluster()),
    ?assertEqual({[3], 1}, {voters(3, Slow), count({forced, departed}, Slow)}),
    %% their disks still name them as a majority
    Returned = play([{cut, [1, 2]}, {start, [1, 2]}, {wait, 120000}], Slow),
    ?assertEqual({[3], {voters, [<<"n3@host">>]}}, {working(Returned), wait(1, Returned)}).

the_older_of_two_drops_a_voter_that_was_killed_in_its_stop_test() ->
    Two = play([{stop, [3]}], cluster()),
    [Older, Younger] = voters(1, Two),
    World = play([{{write_ms, 6000}, [Younger]}, {{stop_and_kill, 5000}, [Younger]}], Two),
    ?assertEqual({[Older], 0}, {voters(Older, World), count({forced, departed}, World)}).

nodes_that_stop_hand_over_to_one_that_still_starts_test() ->
    Starting = run(100, act({start, 4}, act({{write, tea}, 1}, cluster()))),
    ?assertEqual(joining, voter_world:phase(4, Starting)),
    World = play([{stop, ?BLUE}], Starting),
    ?assertEqual({[4], [4], [tea]}, {working(World), voters(4, World), voter_world:data(4, World)}).

a_drained_node_votes_again_as_a_newcomer_test() ->
    Drained = play([{drain, [1]}], cluster()),
    ?assertEqual({retired, [2, 3]}, {retirement(1, Drained), lists:sort(voters(2, Drained))}),
    ?assertEqual(1, lists:last(voters(2, play([{undrain, [1]}], Drained)))).

the_last_voter_gives_its_vote_to_one_drained_node_test() ->
    Drained = play([{drain, [1]}, {drain, [2]}, {drain, [3]}], cluster()),
    ?assertEqual({last, [3]}, {retirement(3, Drained), voters(3, Drained)}),
    ?assertEqual([1], voters(2, play([{stop, [3]}], Drained))).

a_minority_cannot_retire_test() ->
    World = play([{cut, [3]}, {drain, [3]}], cluster()),
    ?assertEqual({stuck, [<<"n1@host">>, <<"n2@host">>]}, retirement(3, World)),
    Half = play([{stop, [3]}, {cut, [1]}, {drain, [1, 2]}], cluster()),
    ?assertMatch([{stuck, [_]}, {stuck, [_]}], [retirement(Id, Half) || Id <- [1, 2]]).

%%%===================================================================
%%% Blue and green
%%%===================================================================

drained_nodes_can_be_switched_off_test() ->
    World = play([{start, ?GREEN}, {drain, ?BLUE}, {power_off, ?BLUE}], cluster()),
    ?assertEqual(?GREEN, lists:sort(voters(4, World))).

retired_nodes_take_over_from_voters_that_have_ended_test() ->
    Switched = play([{start, ?GREEN}, {drain, ?BLUE}], cluster()),
    Failed = play([{kill, ?GREEN}], Switched),
    ?assertEqual({[1], 1}, {voters(1, Failed), count({forced, retired}, Failed)}),
    ?assertEqual(?BLUE, lists:sort(voters(1, play([{undrain, ?BLUE}], Failed)))),
    Undrained = play([{undrain, ?BLUE}], act_on(kill, ?GREEN, Switched)),
    ?assertEqual(?BLUE, lists:sort(voters(1, Undrained))).

the_drain_of_a_survivor_gives_up_no_crashed_voter_test() ->
    Crashed = act_on(kill, [1, 2], cluster()),
    [?assertNot(voter_world:has_quorum(3, play([{drain, [3]}], run(Ms, Crashed)))) || Ms <- [0, ?SETTLE_MS]].

a_node_that_was_switched_off_in_an_earlier_deploy_prevents_no_force_test() ->
    Earlier = play([{start, [4]}, {drain, ?BLUE}, {power_off, ?BLUE}], cluster()),
    ?assertEqual([4], voters(4, play([{start, [5]}, {drain, [4]}, {kill, [5]}], Earlier))).

retired_nodes_do_not_take_over_from_silent_voters_test() ->
    Switched = play([{start, ?GREEN}, {drain, ?BLUE}], cluster()),
    [
        ?assertNot(voter_world:has_quorum(1, play(Steps ++ [{undrain, ?BLUE}], Switched)))
     || Steps <- [[{cut, ?GREEN}], [{power_off, ?GREEN}], [{cut, [2]}, {kill, ?GREEN}]]
    ].

%%%===================================================================
%%% Cold starts
%%%===================================================================

a_cold_start_waits_a_minute_for_the_last_writes_of_a_retired_node_test() ->
    Retired = play([{{stop_and_kill, 3 * ?SETTLE_MS}, [1]}, {stop, [2, 3]}, {{write, tea}, [1]}], cluster()),
    Waiting = play([{start, [2, 3]}], Retired),
    ?assertEqual({[], {voters, [<<"n1@host">>]}}, {working(Waiting), wait(2, Waiting)}),
    ?assertEqual([tea], voter_world:data(2, play([{start, [1]}], Waiting))),
    ?assertEqual([2, 3], working(play([{wait, 0}], Waiting))).

a_cold_start_does_not_wait_for_a_node_whose_copy_was_confirmed_test() ->
    Dark = play([{drain, [1]}, {power_off, ?BLUE}], cluster()),
    ?assertEqual([2, 3], working(play([{start, [2, 3]}], Dark))).

%%%===================================================================
%%% Random runs
%%%===================================================================

no_deploy_needs_an_operator_test_() ->
    {timeout, 3600, fun() -> for_each_seed(fun check_deploys/1) end}.

a_stop_of_all_nodes_loses_no_write_test_() ->
    {timeout, 3600, fun() -> for_each_seed(fun check_stop_of_all/1) end}.

for_each_seed(Check) ->
    lists:foreach(fun(Seed) -> prove:with_seed(Seed, Check) end, lists:seq(1, prove:rounds(20, 2000))).

check_deploys(Seed) ->
    _ = rand:seed(exsss, Seed),
    Hosts = ?BLUE ++ ?GREEN,
    Founded = play([{{write_ms, pick([0, 800])}, Hosts}, {start, ?BLUE}], voter_world:new(6)),
    lists:foldl(fun(_Round, World) -> deploy(working(World), Hosts, World) end, Founded, lists:seq(1, 4)).

deploy(Old, Hosts, Before) ->
    New = lists:sublist(Hosts -- Old, rand:uniform(4) - 1),
    Going = select_going(Old, New),
    Started = run(pick([1000, ?SETTLE_MS]), in_turn(start, New, Before)),
    Departed = run(?SETTLE_MS, depart(pick([stop, kill, drain, fail]), Going, New, Started)),
    Running = [Id || Id <- Hosts, voter_world:is_running(Id, Departed)],
    ?assertNotEqual([], Running),
    ?assertEqual(Running, [Id || Id <- working(Departed), voter_world:has_quorum(Id, Departed)]),
    Departed.

select_going([_Staying | Others], []) -> Others;
select_going(Old, _New) -> Old.

depart(stop, Going, _New, World) ->
    in_turn(stop, Going, World);
depart(kill, Going, _New, World) ->
    run(30000, in_turn({stop_and_kill, pick([5000, 10000, 30000])}, Going, World));
depart(drain, Going, _New, World) ->
    in_turn(power_off, Going, run(?SETTLE_MS, in_turn(drain, Going, World)));
depart(fail, Going, New, World) ->
    %% a kill before any retirement would be a plain crash of voters
    {Ms, Action} = pick([{100, stop}, {2000, stop}, {?SETTLE_MS, stop}, {?SETTLE_MS, kill}]),
    Drained = run(Ms, in_turn(drain, Going, run(?SETTLE_MS, World))),
    in_turn(undrain, Going, run(pick([0, ?SETTLE_MS]), in_turn(Action, New, Drained))).

%% Each node writes until its end, and they return in any order within a minute.
check_stop_of_all(Seed) ->
    _ = rand:seed(exsss, Seed),
    Hosts = lists:seq(1, pick([2, 3, 4, 5])),
    Founded = play([{{write_ms, pick([0, 800])}, Hosts}, {start, Hosts}], voter_world:new(length(Hosts), Hosts)),
    Stop = fun(Id, World) ->
        run(pick([0, 0, 50, 1000]), act({pick([stop, {stop_and_kill, 5000 + rand:uniform(5000)}]), Id}, World))
    end,
    {Dark, Writes} = write_until_dark(lists:foldl(Stop, Founded, shuffle(Hosts)), []),
    {_Earlier, Counted} = voter_world:take_begun(Dark),
    Start = fun(Id, World) -> run(pick([0, 1000, 10000]), act({start, Id}, World)) end,
    {Begun, World} = voter_world:take_begun(run(?SETTLE_MS, lists:foldl(Start, Counted, shuffle(Hosts)))),
    ?assertEqual(Hosts, working(World)),
    ?assertEqual([], [{Id, Writes -- Data} || {Id, Data} <- Begun, Writes -- Data =/= []]).

write_until_dark(World, Writes) ->
    case working(World) of
        [] ->
            {World, Writes};
        Working ->
            Write = length(Writes),
            write_until_dark(run(500, act({{write, Write}, pick(Working)}, World)), [Write | Writes])
    end.

%%%===================================================================
%%% Helpers
%%%===================================================================

cluster() ->
    _ = rand:seed(exsss, 1),
    play([{start, ?BLUE}], voter_world:new(6)).

play(Steps, World) ->
    voter_world:play(Steps, ?SETTLE_MS, World).

in_turn(Action, Ids, World) ->
    lists:foldl(fun(Id, Acc) -> run(pick([0, 0, 50, 1000]), act({Action, Id}, Acc)) end, World, Ids).
