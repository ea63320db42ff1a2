%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc `{min_members, majority}' on the pure machines, in the virtual time of {@link voter_world}.
-module(barrel_p2p_majority_tests).

-include_lib("eunit/include/eunit.hrl").

-import(voter_world, [act/2, run/2, working/1, wait/2]).

%% Longer than any chain of delays in a start.
-define(SETTLE_MS, 300000).
-define(ACTIONS, 60).

%%%===================================================================
%%% Scenes
%%%===================================================================

a_new_cluster_needs_all_its_contacts_test() ->
    ?assertEqual([1], working(cluster(1))),
    Two = play([{start, 1}, {start, 2}], new(3)),
    ?assertEqual({[], {contacts, [<<"n3@host">>]}}, {working(Two), wait(1, Two)}),
    ?assertEqual([1, 2, 3], working(play([{start, 3}], Two))).

after_stops_in_turn_all_wait_for_the_last_test_() ->
    {timeout, 120, fun after_stops_in_turn_all_wait_for_the_last/0}.

after_stops_in_turn_all_wait_for_the_last() ->
    Stopped = play(each(stop, [1, 2, 3, 4, 5]), cluster(5)),
    [?assertEqual({Ids, []}, {Ids, working(play(each(start, Ids), Stopped))}) || Ids <- subsets([1, 2, 3, 4])],
    Waiting = run(86400000, play(each(start, [1, 2, 3, 4]), Stopped)),
    ?assertEqual({voters, [<<"n5@host">>]}, wait(1, Waiting)),
    ?assertEqual([1, 2, 3, 4, 5], working(play([{rename, 5}, {start, 5}], Waiting))),
    ?assertEqual([5], working(play([{start, 5}], Stopped))).

a_killed_node_and_an_early_leaver_are_no_majority_test() ->
    Waiting = play([{kill, 3}, {stop, 1}, {stop, 2}, {start, 1}, {start, 3}], cluster(3)),
    ?assertEqual({voters, [<<"n2@host">>]}, wait(3, Waiting)).

nodes_that_stopped_together_wait_for_the_one_that_went_on_test() ->
    Shrunk = run(?SETTLE_MS, lists:foldl(fun voter_world:act/2, cluster(4), each(stop, [1, 2, 3]))),
    ?assertEqual([], working(play([{stop, 4} | each(start, [1, 2, 3])], Shrunk))).

after_a_power_cut_a_majority_of_the_disks_is_enough_test() ->
    Dark = lists:foldl(fun voter_world:act/2, cluster(3), each(kill, [1, 2, 3])),
    ?assertEqual([1, 2], working(play([{rename, 1}, {start, 1}, {start, 2}], Dark))),
    ?assertEqual([], working(play([{wipe, 2}, {start, 1}, {start, 2}], Dark))).

a_forced_start_gives_up_the_missing_disks_for_good_test() ->
    Waiting = play(each(stop, [1, 2, 3]) ++ each(start, [1, 2]), cluster(3)),
    Forced = play([{force_start, 1}], Waiting),
    ?assertEqual([1, 2], working(Forced)),
    ?assertEqual([2], working(play([{stop, 1}, {stop, 2}, {start, 2}], Forced))).

replaced_disks_do_not_accumulate_test() ->
    Deploy = [{Action, Id} || Id <- [1, 2, 3], Action <- [kill, wipe, rename, start]],
    World = run(600000, play(lists:append(lists:duplicate(20, Deploy)), cluster(3))),
    ?assertEqual([3, 3, 3], [length(voter_world:voters(Id, World)) || Id <- [1, 2, 3]]).

copies_of_one_disk_count_as_several_test() ->
    Copied = play([{start, 1}, {force_start, 1}, {{copy_of, 1}, 2}, {{copy_of, 1}, 3} | each(start, [2, 3])], new(3)),
    ?assertEqual([1, 2, 3], working(Copied)),
    Dark = lists:foldl(fun voter_world:act/2, Copied, each(kill, [1, 2, 3])),
    ?assertEqual([[], [], []], [working(play([{start, Id}], Dark)) || Id <- [1, 2, 3]]).

a_node_that_could_not_save_waits_although_it_stopped_last_test() ->
    Stopped = play([{{can_save, false}, 1}, {{write, tea}, 1}, {stop, 3}, {kill, 2}, {stop, 1}], cluster(3)),
    Waiting = play([{{can_save, true}, 1}, {start, 1}, {start, 3}], Stopped),
    ?assertEqual({{voters, [<<"n2@host">>]}, []}, {wait(1, Waiting), voter_world:data(1, Waiting)}),
    World = play([{start, 2}], Waiting),
    ?assertEqual({[1, 2, 3], [tea]}, {working(World), voter_world:data(1, World)}).

a_node_that_could_not_save_waits_for_the_last_good_disk_test() ->
    Stopped = play([{{can_save, false}, 1}, {{write, tea}, 1} | each(stop, [3, 2, 1])], cluster(3)),
    Waiting = play([{{can_save, true}, 1}, {start, 1}], Stopped),
    ?assertEqual({voters, [<<"n2@host">>]}, wait(1, Waiting)),
    ?assertEqual([tea], voter_world:data(1, play([{start, 2}], Waiting))).

a_node_that_cannot_save_keeps_its_successor_in_a_crash_test() ->
    Alone = play([{{can_save, false}, 1}, {stop, 3}, {kill, 2}, {crash_server, 1}], cluster(3)),
    Waiting = play([{stop, 1}, {{can_save, true}, 1}, {start, 1}], Alone),
    ?assertEqual({voters, [<<"n2@host">>]}, wait(1, Waiting)).

a_disk_that_recovers_before_the_last_stop_begins_alone_test() ->
    Alone = play([{{can_save, false}, 1}, {{write, tea}, 1}, {stop, 3}, {stop, 2}, {crash_server, 1}], cluster(3)),
    World = play([{{can_save, true}, 1}, {stop, 1}, {start, 1}], Alone),
    ?assertEqual({[1], [tea]}, {working(World), voter_world:data(1, World)}).

a_forced_start_gives_up_the_successors_of_a_full_disk_test() ->
    Waiting = play([{{can_save, false}, 1}, {kill, 2}, {stop, 1}, {start, 1}], cluster(2)),
    ?assertEqual([], working(Waiting)),
    ?assertEqual([1], working(play([{force_start, 1}, {stop, 1}, {start, 1}], Waiting))).

an_interrupted_fetch_founds_no_cluster_and_holds_up_no_restart_test() ->
    Single = play([{start, 1}, {force_start, 1}], new(3)),
    Fetching = run_until_wait(2, {fetching, [<<"n1@host">>]}, act({start, 2}, Single)),
    Dark = play([{kill, 1}], act({kill, 2}, Fetching)),
    ?assertEqual([], working(play(each(start, [2, 3]), Dark))),
    ?assertEqual([1], working(play([{start, 1}], Dark))).

a_disk_that_was_retired_long_ago_holds_up_no_restart_test() ->
    Stopped = play([{stop, 2}, {stop, 1}, {stop, 3}], cluster(3)),
    ?assertEqual([2, 3], working(play(each(start, [2, 3]), Stopped))).

a_majority_that_stops_in_turn_does_not_wait_for_a_dead_node_test() ->
    Two = run(60000, act({kill, 3}, cluster(3))),
    ?assertEqual([1, 2], working(play([{stop, 2}, {stop, 1}, {start, 2}, {start, 1}], Two))).

a_minority_drops_no_voter_test() ->
    CutOff = run(3600000, act({cut, [3]}, cluster(3))),
    ?assertEqual([1, 2], working(play([{stop, 3}, {start, 3}], CutOff))).

%%%===================================================================
%%% Random schedules
%%%===================================================================

%% Without cuts and with few kills, most stops are in good order. The count shows that the check applies.
no_node_begins_without_the_data_of_the_last_orderly_stop_test_() ->
    Mixes = [
        [start, start, stop, stop, rename],
        [start, start, start, stop, stop, kill, rename, power_cut],
        [start, start, start, start, stop, stop, kill, rename, cut, heal, power_cut]
    ],
    Run = fun(Mix) ->
        Counts = [check_kept_disks(Seed, Mix) || Seed <- seeds()],
        ?assert(lists:sum(Counts) > 2 * length(Counts))
    end,
    [{timeout, 3600, fun() -> Run(Mix) end} || Mix <- Mixes].

with_wiped_disks_all_work_or_one_command_starts_them_test_() ->
    Mix = [start, start, start, start, stop, stop, kill, rename, wipe, cut, heal, power_cut],
    {timeout, 3600, fun() -> lists:foreach(fun(Seed) -> check_wiped_disks(Seed, Mix) end, seeds()) end}.

seeds() ->
    lists:seq(1, prove:rounds(40, 5000)).

%% Returns the number of starts that had data to keep.
check_kept_disks(Seed, Mix) ->
    {World, Starts} = run_schedule(Seed, Mix),
    ?assertEqual({{seed, Seed}, voter_world:hosts(World)}, {{seed, Seed}, working(World)}),
    Checked = [Start || {_Id, Needed, _Data} = Start <- Starts, Needed =/= []],
    Lacking = [{Id, Needed -- Data} || {Id, Needed, Data} <- Checked, Needed -- Data =/= []],
    ?assertEqual({{seed, Seed}, []}, {{seed, Seed}, Lacking}),
    length(Checked).

check_wiped_disks(Seed, Mix) ->
    {World, _Starts} = run_schedule(Seed, Mix),
    Started =
        case working(World) of
            [] ->
                ?assertMatch({_, {voters, [_ | _]}}, {{seed, Seed}, wait(1, World)}),
                play([{force_start, 1}], World);
            _ ->
                World
        end,
    ?assertEqual({{seed, Seed}, voter_world:hosts(World)}, {{seed, Seed}, working(Started)}).

%% Ends with all hosts running and connected.
run_schedule(Seed, Mix) ->
    _ = rand:seed(exsss, Seed),
    Ids = lists:seq(1, 1 + Seed rem 5),
    World = voter_world:new(length(Ids), Ids),
    Pauses = [0, 5, 100, 3000, 60000, 60000, 700000],
    Random = [{choose(Mix), choose(Ids), choose(Pauses)} || _ <- lists:seq(1, ?ACTIONS)],
    Mend = [{heal, 1, ?SETTLE_MS} | [{start, Id, 0} || Id <- Ids]] ++ [{heal, 1, ?SETTLE_MS}],
    Schedule = [{start, Id, choose(Pauses)} || Id <- Ids] ++ Random ++ Mend,
    {Ended, _Needed, Starts} = lists:foldl(fun step/2, {World, [], []}, lists:enumerate(Schedule)),
    {Ended, Starts}.

step({Number, {Action, Id, Pause}}, {Before, Earlier, Starts}) ->
    Written = lists:foldl(fun voter_world:act/2, Before, [{{write, {W, Number}}, W} || W <- working(Before)]),
    Acted = lists:foldl(fun voter_world:act/2, Written, to_actions(Action, Id, Written)),
    Needed =
        case Action =:= stop andalso is_in_good_order(Id, Written) of
            true -> voter_world:data(Id, Written);
            false -> Earlier
        end,
    {Begun, After} = voter_world:take_begun(run(Pause, Acted)),
    {After, Needed, Starts ++ [{Starter, Needed, Data} || {Starter, Data} <- Begun]}.

%% No rule can protect the stop of a minority. To the others it looks like a power cut that has destroyed
%% the node, after which they must start. So no other node may work beyond a cut, and the working nodes
%% must be a majority of the newest value.
is_in_good_order(Id, World) ->
    Working = working(World),
    lists:member(Id, Working) andalso
        lists:all(fun(Other) -> voter_world:is_connected(Id, Other, World) end, Working) andalso
        is_majority_of_newest(Working, voter_world:value(Id, World), World).

is_majority_of_newest(_Ids, none, _World) ->
    false;
is_majority_of_newest(Ids, Value, World) ->
    Orders = [
        barrel_p2p_voter_value:compare(barrel_p2p_voter_value:id(Value), barrel_p2p_voter_value:id(Stored))
     || Other <- voter_world:hosts(World), #{} = Stored <- [voter_world:stored_value(Other, World)]
    ],
    lists:usort(Orders) -- [same, newer] =:= [] andalso
        barrel_p2p_voter_value:has_majority([voter_world:voter(Id, World) || Id <- Ids], Value).

to_actions(cut, Id, _World) -> [{{side, choose([2, 2, 3])}, Id}];
to_actions(heal, _Id, _World) -> [heal];
to_actions(power_cut, 1, World) -> each(kill, voter_world:hosts(World));
to_actions(power_cut, _Id, _World) -> [];
to_actions(Action, Id, _World) -> [{Action, Id}].

%%%===================================================================
%%% Helpers
%%%===================================================================

new(Count) ->
    _ = rand:seed(exsss, Count),
    voter_world:new(Count, lists:seq(1, Count)).

cluster(Count) ->
    play(each(start, lists:seq(1, Count)), new(Count)).

play(Actions, World) ->
    lists:foldl(fun(Action, Acc) -> run(?SETTLE_MS, act(Action, Acc)) end, World, Actions).

run_until_wait(Id, Wait, World) ->
    case wait(Id, World) of
        Wait -> World;
        {_, _} -> run_until_wait(Id, Wait, run(1, World))
    end.

each(Action, Ids) ->
    [{Action, Id} || Id <- Ids].

subsets([]) -> [[]];
subsets([First | Rest]) -> subsets(Rest) ++ [[First | Subset] || Subset <- subsets(Rest)].

choose(List) ->
    lists:nth(rand:uniform(length(List)), List).
