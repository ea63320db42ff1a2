%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The agreement on the voters, in the virtual time of {@link voter_world}, which checks the
%%% invariants in each of these cases.
-module(barrel_p2p_voter_machine_tests).

-include_lib("eunit/include/eunit.hrl").

-import(voter_world, [act/2, act_on/3, run/2, voters/2, has_quorum/2, phase/2, count/2, pick/1]).

%% For a random run by hand
-export([check_consent/1, check_forces/1, check_founding/1, check_split_founding/1]).

%% Longer than a verdict, and a change whose messages are lost several times.
-define(SETTLE_MS, 20000).
-define(FORCES, [younger_of_two, heirs, departed, retired, restarted, forget]).

%%%===================================================================
%%% Changes
%%%===================================================================

all_contacts_found_a_cluster_test() ->
    Two = play([{start, [1, 2]}], new()),
    ?assertEqual({waiting, none}, {phase(1, Two), voter_world:value(1, Two)}),
    ?assertEqual([1, 2, 3], lists:sort(voters(3, play([{start, [3]}], Two)))).

repaired_kills_keep_the_quorum_test() ->
    Replace = fun({Old, New}, World) -> play([{kill, [Old]}, {start, [New]}], World) end,
    World = lists:foldl(Replace, cluster(3), [{1, 4}, {2, 5}, {3, 6}]),
    ?assertEqual({[4, 5, 6], []}, {voters(6, World), list_forces(World)}).

a_missing_voter_stays_only_as_the_third_of_three_test() ->
    Four = play([{kill, [5]}], cluster(5)),
    ?assertEqual([1, 2, 3, 4], lists:sort(voters(1, Four))),
    Three = play([{kill, [4]}, {kill, [3]}], Four),
    ?assertEqual([1, 2, 3], lists:sort(voters(1, Three))),
    ?assertEqual([1], voters(1, play([{stop, [2]}], Three))).

a_single_voter_hands_over_to_its_successor_test() ->
    World = play([{stop, [2]}, {stop, [3]}, {start, [4]}, {stop, [1]}], cluster(3)),
    ?assertEqual({[4], []}, {voters(4, World), list_forces(World)}).

no_newcomer_gives_a_minority_a_quorum_test() ->
    World = play([{cut, [3, 4, 5, 6]}, {start, [4, 5, 6]}], cluster(3)),
    ?assertEqual([working], lists:usort([phase(Id, World) || Id <- [4, 5, 6]])),
    ?assertEqual([1, 2], list_with_quorum(World)),
    ?assertEqual([1, 2, 3, 4, 5, 6], lists:sort(voters(6, play([heal], World)))).

of_two_halves_only_the_one_with_the_oldest_voter_goes_on_test() ->
    Before = cluster(4),
    [Oldest, Second | Younger] = voters(1, Before),
    Split = play([{cut, [6 | Younger]}], Before),
    ?assertEqual({lists:sort([Oldest, Second]), []}, {list_with_quorum(Split), list_forces(Split)}),
    ?assertEqual(lists:sort([Oldest, Second, 5]), list_with_quorum(play([{start, [5, 6]}], Split))).

two_voters_need_each_other_test() ->
    Two = play([{stop, [3]}], cluster(3)),
    ?assertEqual([], list_with_quorum(play([{cut, [2]}], Two))),
    ?assertEqual([[], []], [list_with_quorum(play([{kill, [Id]}], Two)) || Id <- [1, 2]]).

newcomers_that_crash_leave_the_quorum_test() ->
    World = play([{start, [4, 5, 6]}, {power_off, [4, 5, 6]}], cluster(3)),
    ?assertEqual({[1, 2, 3], []}, {list_with_quorum(World), list_forces(World)}).

dropped_voters_and_one_of_the_majority_are_no_quorum_test() ->
    World = play([{cut, [4, 5]}, {cut, [3, 4, 5]}], cluster(5)),
    ?assertEqual([1, 2], list_with_quorum(World)).

a_voter_accepts_no_value_below_its_promise_test() ->
    Value = voter_samples:settled([a, b, c]),
    Propose = fun(Round) -> barrel_p2p_voter_value:propose(voter_samples:voters([a, b]), voter_samples:term(Round), 0, Value) end,
    Prepare = {prepare, voter_samples:term(3), barrel_p2p_voter_value:id(Value)},
    {_, Promised} = receive_message(Prepare, machine(c, Value)),
    ?assertMatch({[{send, _, {refusal, {3, _, _}, Value}}], Promised}, receive_message({joint, Propose(2)}, Promised)),
    ?assertMatch({[{answer, _, _, none, with_duties} | _], _}, receive_message({joint, Propose(3)}, Promised)).

the_new_set_inherits_a_silence_only_if_the_consent_needs_that_voter_test() ->
    ?assertEqual(0, find_inherited_silence([{a, 0}, {b, 9000}, {c, 0}])),
    ?assertEqual(4000, find_inherited_silence([{a, 0}, {b, 9000}, {c, 4000}])).

%% Lets `a' admit `d', with the old voters answering in this order.
find_inherited_silence(Silences) ->
    View = voter_samples:view([{a, working}, {b, working}, {c, working}, {d, fetched}]),
    {[{send, _, {prepare, Term, _}} | _], Begun} =
        barrel_p2p_voter_machine:handle_event(check, View, machine(a, voter_samples:settled([a, b, c]))),
    Answer = fun({Step, {Node, Ms}}, Machine) ->
        [{Disk, Name}] = voter_samples:voters([Node]),
        Duties = #{leases => [], silent_ms => Ms, fence => 0, marks => []},
        barrel_p2p_voter_machine:handle_event({message, Name, {answer, {Term, Step}, Disk, Duties}}, View, Machine)
    end,
    Answers = [{Step, Voter} || Step <- [prepare, confirm, joint], Voter <- [{d, 0} | Silences]],
    {Effects, _} = lists:mapfoldl(Answer, Begun, Answers),
    [Silence] = [Ms || {send, _, {gather, _, #{silent_ms := Ms}}} <- lists:append(Effects)],
    Silence.

a_disk_stores_nothing_only_if_it_has_worked_without_maps_test() ->
    View = fun(Phase, IsStateless) -> voter_samples:view([{a, #{phase => Phase, is_stateless => IsStateless}}]) end,
    StoresNothing = fun(Views) ->
        Check = fun(Each, Before) -> element(2, barrel_p2p_voter_machine:handle_event(check, Each, Before)) end,
        Machine = lists:foldl(Check, machine(a, none), Views),
        Complete = barrel_p2p_voter_machine:complete_view(lists:last(Views), Machine),
        map_get(stores_nothing, barrel_p2p_voter_member:own(Complete))
    end,
    ?assert(StoresNothing([View(working, true), View(waiting, true)])),
    ?assertNot(StoresNothing([View(waiting, true)])),
    ?assertNot(StoresNothing([View(working, true), View(waiting, false)])),
    ?assertNot(StoresNothing([View(working, true), View(working, false), View(waiting, true)])).

machine(Node, Value) ->
    barrel_p2p_voter_machine:new((barrel_p2p_voter_machine:new_disk(Node))#{value := Value, term := voter_samples:term(1)}, <<>>).

receive_message(Message, Machine) ->
    barrel_p2p_voter_machine:handle_event({message, voter_samples:name(a), Message}, voter_samples:view([{c, working}]), Machine).

%%%===================================================================
%%% Cold starts
%%%===================================================================

after_stops_in_turn_all_wait_for_the_last_node_test() ->
    Waiting = play([{stop, [1]}, {stop, [2]}, {stop, [3]}, {start, [1, 2]}, {wait, 120000}], cluster(3)),
    ?assertEqual([{voters, [<<"n3@host">>]}], lists:usort([voter_world:wait(Id, Waiting) || Id <- [1, 2]])),
    ?assertEqual([1, 2, 3], list_with_quorum(play([{start, [3]}], Waiting))).

after_a_power_cut_two_of_three_begin_at_once_test() ->
    World = play([{kill, [1, 2, 3]}, {start, [2, 3]}], cluster(3)),
    ?assertEqual({[2, 3], []}, {list_with_quorum(World), list_forces(World)}).

three_of_five_wait_a_minute_for_a_fourth_test() ->
    Waiting = play([{kill, [1, 2, 3, 4, 5]}, {start, [3, 4, 5]}], cluster(5)),
    ?assertEqual([waiting], lists:usort([phase(Id, Waiting) || Id <- [3, 4, 5]])),
    ?assertEqual(working, phase(3, play([{start, [1]}], Waiting))),
    ?assertEqual(working, phase(3, play([{wait, 40000}], Waiting))).

wiped_disks_do_not_count_until_force_start_test() ->
    Waiting = play([{kill, [1, 2, 3]}, {wipe, [1, 2]}, {start, [3]}, {start, [1, 2]}, {wait, 120000}], cluster(3)),
    ?assertEqual([waiting], lists:usort([phase(Id, Waiting) || Id <- [1, 2, 3]])),
    World = play([{force_start, [3]}], Waiting),
    ?assertEqual({[1, 2, 3], [restarted]}, {list_with_quorum(World), list_forces(World)}).

restored_disks_count_for_a_cold_start_test() ->
    All = [1, 2, 3],
    World = play([{backup, All}, {kill, All}, {restore, All}, {start, All}], cluster(3)),
    ?assertEqual({All, [restarted], 0}, {list_with_quorum(World), list_forces(World), count(lost_to_rival, World)}).

%%%===================================================================
%%% Forces and rivals
%%%===================================================================

a_restored_disk_and_a_stale_voter_are_no_quorum_test() ->
    Moved = play([{backup, [2]}, {cut, [3]}, {start, [4, 5]}, {kill, [2]}], cluster(3)),
    World = play([{restore, [2]}, {cut, [2, 3]}, {start, [2]}], Moved),
    ?assertEqual({[1, 4, 5], []}, {list_with_quorum(World), list_forces(World)}).

either_of_two_voters_is_replaced_test() ->
    Two = play([{stop, [3]}], cluster(3)),
    [Older, Younger] = voters(1, Two),
    Replace = fun(Id) ->
        World = play([{kill, [Id]}, {start, [4]}], Two),
        {list_with_quorum(World), list_forces(World)}
    end,
    ?assertEqual({[Older, 4], []}, Replace(Younger)),
    ?assertEqual({[Younger, 4], [younger_of_two]}, Replace(Older)).

no_voter_is_given_up_without_evidence_test() ->
    Two = play([{stop, [3]}], cluster(3)),
    [Older, Younger] = voters(1, Two),
    Split = play([{cut, [Younger, 5]}, {start, [4, 5]}], Two),
    ?assertEqual({[Older, 4], []}, {list_with_quorum(Split), list_forces(Split)}),
    ?assertEqual([], list_with_quorum(play([{power_off, [Older]}, {start, [4]}], Two))),
    ?assertEqual([], list_with_quorum(play([{power_off, [1, 2]}, {wipe, [1, 2]}, {start, [1, 2]}], cluster(3)))).

a_voter_goes_on_when_all_missing_ones_have_returned_empty_test() ->
    Half = play([{kill, [1, 2]}, {wipe, [1, 2]}, {start, [1]}], cluster(3)),
    ?assertEqual([], list_with_quorum(Half)),
    World = play([{start, [2]}], Half),
    ?assertEqual({[1, 2, 3], [heirs]}, {list_with_quorum(World), list_forces(World)}).

a_forget_gives_the_remaining_voters_a_quorum_test() ->
    World = play([{kill, [3, 4, 5]}, {forget_missing, [1]}], cluster(5)),
    ?assertEqual({[1, 2], 0}, {list_with_quorum(World), count(lost_to_rival, World)}).

the_same_forget_on_two_nodes_reports_no_rival_test() ->
    Four = cluster(4),
    {Older, Younger} = lists:split(2, voters(1, Four)),
    World = play([{kill, Older}, {forget_missing, Younger}], Four),
    ?assertEqual(lists:sort(Younger), list_with_quorum(World)),
    ?assertEqual({2, 0}, {count({forced, forget}, World), count(lost_to_rival, World)}).

a_majority_that_loses_to_a_force_reports_it_test() ->
    Split = play([{cut, [3]}, {forget_missing, [3]}], cluster(3)),
    ?assertEqual([1, 2, 3], list_with_quorum(Split)),
    World = play([heal], Split),
    ?assertEqual([[3, 1, 2]], lists:usort([sort_tail(voters(Id, World)) || Id <- [1, 2, 3]])),
    ?assertEqual(2, count(lost_to_rival, World)).

copies_of_running_disks_are_newcomers_test() ->
    Before = cluster(3),
    World = play([{{copy_of, Id}, [Id + 3]} || Id <- [1, 2, 3]] ++ [{start, [4, 5, 6]}], Before),
    ListVoters = fun(When) -> [voter_world:voter(Id, When) || Id <- [1, 2, 3]] end,
    ?assertEqual(ListVoters(Before), ListVoters(World)),
    {Old, New} = lists:split(3, voters(1, World)),
    ?assertEqual({voters(1, Before), [4, 5, 6], []}, {Old, lists:sort(New), list_forces(World)}).

%%%===================================================================
%%% Random runs
%%%===================================================================

without_an_operator_there_is_one_quorum_at_a_time_test_() ->
    Probes = [lease, write, read, cold_start, {forced, departed}, {forced, retired}],
    {timeout, 3600, fun() -> check_probes(Probes, fun check_consent/1) end}.

three_empty_nodes_all_begin_test_() ->
    {timeout, 3600, fun() -> check_probes([lease], fun check_founding/1) end}.

a_netsplit_in_a_founding_makes_no_second_quorum_test_() ->
    {timeout, 3600, fun() -> check_probes([lease], fun check_split_founding/1) end}.

after_forces_and_lost_disks_one_command_restores_the_quorum_test_() ->
    Probes = [lease, lost_to_rival | [{forced, Cause} || Cause <- ?FORCES]],
    {timeout, 3600, fun() -> check_probes(Probes, fun check_forces/1) end}.

check_probes(Probes, Check) ->
    Worlds = [prove:with_seed(Seed, Check) || Seed <- lists:seq(1, prove:rounds(40, 5000))],
    ?assertEqual([], [Probe || Probe <- Probes, lists:all(fun(World) -> count(Probe, World) =:= 0 end, Worlds)]).

check_consent(Seed) ->
    World = repair(play_random(Seed, list_actions())),
    Forces = lists:sum([count({forced, Cause}, World) || Cause <- ?FORCES]),
    ?assertEqual([], list_forces(World) -- [younger_of_two, departed, retired]),
    ?assert(length(voter_world:lineages(World)) =< 1 + Forces),
    assert_agreed(World).

check_forces(Seed) ->
    Actions = [force_start, forget_missing, replace, replace, backup, roll_back | list_actions()],
    Repaired = repair(play_random(Seed, Actions)),
    assert_agreed(play([{force_start, [1]}, {forget_missing, [1]}, {wait, ?SETTLE_MS}], Repaired)).

check_founding(Seed) ->
    _ = rand:seed(exsss, Seed),
    Start = fun(Id, World) -> run(pick([0, 0, 0, 5, 50, 500, 2000]), act({start, Id}, World)) end,
    World = run(?SETTLE_MS, lists:foldl(Start, voter_world:new(3), voter_world:shuffle([1, 2, 3]))),
    ?assertEqual([1, 2, 3], voter_world:working(World)),
    assert_agreed(World).

check_split_founding(Seed) ->
    _ = rand:seed(exsss, Seed),
    Started = run(rand:uniform(1500), act_on(start, [1, 2, 3], voter_world:new(3))),
    assert_agreed(repair(run(?SETTLE_MS, act({cut, [pick([1, 2, 3])]}, Started)))).

list_actions() ->
    Departures = [stop, drain, undrain, {stop_and_kill, 0}, {stop_and_kill, 100}, {stop_and_kill, 5000}],
    Faults = [kill, {next_write, fatal}, power_off, cut, pair, pair, heal, heal, power_cut],
    lists:duplicate(8, start) ++ Departures ++ Faults.

play_random(Seed, Actions) ->
    _ = rand:seed(exsss, Seed),
    Step = fun(_Number, World) -> run(pick([5, 50, 200, 2000, 10000]), act_random(pick(Actions), World)) end,
    Started = act_on(start, [1, 2, 3], voter_world:new(pick([3, 4, 5, 6, 7]))),
    lists:foldl(Step, Started, lists:seq(1, 80)).

act_random(heal, World) ->
    act(heal, World);
act_random(cut, World) ->
    act({cut, [Id || Id <- voter_world:hosts(World), rand:uniform(2) =:= 1]}, World);
act_random(pair, World) ->
    act({pair, pick(voter_world:hosts(World)), pick(voter_world:hosts(World))}, World);
act_random(power_cut, World) ->
    Some = [Id || Id <- voter_world:hosts(World), rand:uniform(4) > 1],
    act_on(start, Some, act_on(kill, Some, World));
act_random(replace, World) ->
    act_in_turn([kill, wipe, start], pick(voter_world:hosts(World)), World);
act_random(roll_back, World) ->
    act_in_turn([kill, restore, start], pick(voter_world:hosts(World)), World);
act_random(Action, World) ->
    act({Action, pick(voter_world:hosts(World))}, World).

act_in_turn(Actions, Id, World) ->
    lists:foldl(fun(Action, Acc) -> act({Action, Id}, Acc) end, World, Actions).

repair(World) ->
    Hosts = voter_world:hosts(World),
    play([heal, {{next_write, normal}, Hosts}, {undrain, Hosts}, {start, Hosts}, {wait, 60000}], World).

assert_agreed(World) ->
    Hosts = voter_world:hosts(World),
    ?assertEqual([working], lists:usort([phase(Id, World) || Id <- Hosts])),
    ?assertMatch([_], lists:usort([voter_world:value(Id, World) || Id <- Hosts])),
    ?assertEqual(Hosts, lists:sort(voters(1, World))),
    World.

%%%===================================================================
%%% Helpers
%%%===================================================================

new() ->
    _ = rand:seed(exsss, 1),
    voter_world:new(6).

cluster(Size) ->
    play([{start, [1, 2, 3]} | [{start, [Id]} || Id <- lists:seq(4, Size)]], new()).

play(Steps, World) ->
    voter_world:play(Steps, ?SETTLE_MS, World).

list_with_quorum(World) ->
    Running = [Id || Id <- voter_world:hosts(World), voter_world:is_running(Id, World)],
    [Id || Id <- Running, phase(Id, World) =:= working, has_quorum(Id, World)].

list_forces(World) ->
    [Cause || Cause <- ?FORCES, count({forced, Cause}, World) > 0].

sort_tail([Oldest | Others]) ->
    [Oldest | lists:sort(Others)].
