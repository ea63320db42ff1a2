%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The agreed voters on real nodes: their disks, their leases and their cost.
-module(voters_SUITE).
-tier(slow).

-include_lib("stdlib/include/assert.hrl").

-import(majority_nodes, [boot/4, start/3, start_all/2, start_all/3, stop/1, cut_power/1]).
-import(majority_nodes, [add/2, assert_carts/2, await_working/1]).

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    repaired_kills_keep_the_quorum/1,
    a_leader_keeps_its_term_while_all_other_voters_change/1,
    a_cluster_that_needs_no_value_opens_no_channel/1,
    a_clone_of_a_running_disk_votes_at_once_as_a_newcomer/1,
    a_cold_start_needs_a_value_only_for_stored_data/1,
    nodes_that_were_alone_agree_without_a_report/1,
    a_restored_disk_is_a_newcomer_and_counts_for_a_cold_start/1,
    a_disk_with_a_damaged_file_waits_for_its_former_peers/1,
    migrated_lists_of_voters_start_a_cluster/1
]).

-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [
        repaired_kills_keep_the_quorum,
        a_leader_keeps_its_term_while_all_other_voters_change,
        a_cluster_that_needs_no_value_opens_no_channel,
        a_clone_of_a_running_disk_votes_at_once_as_a_newcomer,
        a_cold_start_needs_a_value_only_for_stored_data,
        nodes_that_were_alone_agree_without_a_report,
        a_restored_disk_is_a_newcomer_and_counts_for_a_cold_start,
        a_disk_with_a_damaged_file_waits_for_its_former_peers,
        migrated_lists_of_voters_start_a_cluster
    ].

init_per_testcase(_Case, Config) ->
    majority_nodes:init(Config).

%%%===================================================================
%%% Cases
%%%===================================================================

repaired_kills_keep_the_quorum(Config) ->
    First = start_all(Config, [a, b, c]),
    add(hd(First), tea),
    Replace = fun({Machine, Name}, [Old | Others]) ->
        cluster:kill(Old),
        majority_nodes:wipe(Config, Machine),
        Nodes = Others ++ [start(Config, Name, Machine)],
        await_voters(Nodes),
        Nodes
    end,
    [D, _, _] = lists:foldl(Replace, First, lists:enumerate([d, e, f])),
    _ = elect(D),
    assert_carts(D, [tea]).

a_leader_keeps_its_term_while_all_other_voters_change(Config) ->
    [A, B, C] = start_all(Config, [a, b, c]),
    Fence = elect(A),
    cluster:kill(C),
    cluster:await_equal(A, {barrel_p2p_voters, unreachable, []}, [C], ?WAIT_MS),
    stop(B),
    await_voters([A]),
    Newcomers = [start(Config, d, 2), start(Config, e, 3)],
    await_voters([A | Newcomers]),
    %% the newcomers are ready after more than the time of a lease
    await_working([A | Newcomers]),
    ?assertEqual({ok, Fence}, cluster:call(A, barrel_p2p, fence, [office])),
    ?assertMatch(#{elections := 1}, cluster:call(A, barrel_p2p_coordination, counts, [])).

a_cluster_that_needs_no_value_opens_no_channel(Config) ->
    Nodes = [boot(Config, Name, Machine, [{min_members, 1}]) || {Machine, Name} <- lists:enumerate([a, b, c])],
    await_working(Nodes),
    Usage = fun() -> {map_get(rules, barrel_p2p_voters:describe()), nodes(connected)} end,
    ?assertEqual([{unfounded, []}], lists:usort([cluster:run(Node, Usage) || Node <- Nodes])).

%% A hard link has the identity of its file, as on a clone of a block device.
a_clone_of_a_running_disk_votes_at_once_as_a_newcomer(Config) ->
    [A | _] = Nodes = start_all(Config, [a, b, c]),
    await_voters(Nodes),
    Disk = read_disk(A),
    ok = filelib:ensure_dir(voters_file(Config, 4)),
    ok = file:make_link(voters_file(Config, 1), voters_file(Config, 4)),
    Clone = start(Config, d, 4),
    await_voters([Clone | Nodes]),
    ?assertEqual(Disk, read_disk(A)),
    ?assertNotEqual(Disk, read_disk(Clone)),
    ?assertEqual(informed, cluster:call(Clone, barrel_p2p_quorum, memory, [])).

a_cold_start_needs_a_value_only_for_stored_data(Config) ->
    Boot = fun({Machine, Name}) -> boot(Config, Name, Machine, []) end,
    First = lists:map(Boot, lists:enumerate([a, b, c])),
    await_working(First),
    lists:foreach(fun majority_nodes:stop/1, First),
    Nodes = lists:map(Boot, lists:enumerate([a, b])),
    await_working(Nodes),
    ?assertMatch(#{rules := unfounded}, cluster:call(hd(Nodes), barrel_p2p_voters, describe, [])),
    {ok, _} = cluster:call(hd(Nodes), barrel_p2p_map, new, [prices, #{persist => true}]),
    await_voters(Nodes).

nodes_that_were_alone_agree_without_a_report(Config) ->
    Env = [{min_members, 1}, {contact_nodes, []}],
    [A, B] = Nodes = [boot(Config, Name, Machine, Env) || {Machine, Name} <- lists:enumerate([a, b])],
    _ = cluster:parallel([fun() -> elect(Node) end || Node <- Nodes]),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    await_voters(Nodes),
    CountLeaders = fun() -> length([Node || Node <- [A, B], erpc:call(Node, barrel_p2p, is_leader, [office])]) end,
    cluster:await_equal(A, CountLeaders, 1, ?WAIT_MS),
    Events = lists:flatmap(fun cluster:logs/1, Nodes),
    ?assertEqual([], lists:filter(cluster:has_text([" voters"]), Events)).

a_restored_disk_is_a_newcomer_and_counts_for_a_cold_start(Config) ->
    [A, _, C] = Nodes = start_all(Config, [a, b, c]),
    add(A, tea),
    await_voters(Nodes),
    Disk = read_disk(C),
    cluster:kill(C),
    restore(Config, 3),
    C = start(Config, c, 3),
    await_working(Nodes),
    await_voters(Nodes),
    ?assertNotEqual(Disk, read_disk(C)),

    cut_power(Nodes),
    lists:foreach(fun(Machine) -> restore(Config, Machine) end, [1, 2]),
    Restored = start_all(Config, [d, e]),
    await_voters(Restored),
    assert_carts(hd(Restored), [tea]).

%% Node 1 is the only contact, so without a value it would found a cluster with its old carts.
a_disk_with_a_damaged_file_waits_for_its_former_peers(Config) ->
    Env = [majority_nodes:contacts(Config, [1])],
    [A, B, C] = Nodes = start_all(Config, [a, b, c], Env),
    add(A, tea),
    await_voters(Nodes),
    stop(A),
    add(B, milk),
    cut_power([B, C]),
    File = voters_file(Config, 1),
    {ok, #{agreed := Agreed} = Stored} = barrel_p2p_term_file:read(File),
    Damaged = [
        <<"damage">>,
        barrel_p2p_term_file:encode(Stored#{agreed := #{}}),
        barrel_p2p_term_file:encode(Stored#{agreed := Agreed#{value := {no_id, []}}})
    ],
    AssertWaits = fun(Bytes) ->
        ok = file:write_file(File, Bytes),
        A = majority_nodes:start(Config, a, 1, Env),
        _ = cluster:await_log(A, cluster:has_text(["the file of the voters is damaged"]), ?WAIT_MS),
        majority_nodes:assert_waits(A, voters, [B, C]),
        cluster:kill(A)
    end,
    lists:foreach(AssertWaits, Damaged),
    Nodes = start_all(Config, [a, b, c], Env),
    assert_carts(A, [tea, milk]).

migrated_lists_of_voters_start_a_cluster(Config) ->
    [A, B, C] = Nodes = start_all(Config, [a, b, c]),
    add(A, tea),
    await_voters(Nodes),
    stop(A),
    add(B, milk),
    cut_power([B, C]),
    lists:foreach(fun(Machine) -> keep_only_lists(Config, Machine) end, [1, 2, 3]),
    [A, B] = [start(Config, a, 1), start(Config, b, 2)],
    majority_nodes:assert_waits(A, voters, [C]),
    await_working([A, B, start(Config, c, 3)]),
    await_voters(Nodes),
    assert_carts(A, [tea, milk]).

%%%===================================================================
%%% Steps
%%%===================================================================

await_voters(Nodes) ->
    Expected = {agreed, lists:sort([{atom_to_binary(Node), reachable} || Node <- Nodes])},
    Read = fun() ->
        #{rules := Rules, voters := Voters} = barrel_p2p_voters:describe(),
        case barrel_p2p_quorum:read_voters() of
            #{value := #{old := Old, new := New}} when Old =/= New -> changing;
            _ -> {Rules, lists:sort(Voters)}
        end
    end,
    lists:foreach(fun(Node) -> cluster:await_equal(Node, Read, Expected, ?WAIT_MS) end, Nodes).

elect(Node) ->
    _ = cluster:start_candidate(Node, office, #{quorum => majority}),
    cluster:await(Node, {barrel_p2p, is_leader, [office]}, ?WAIT_MS),
    {ok, Fence} = cluster:call(Node, barrel_p2p, fence, [office]),
    Fence.

%% A file that its node replaces during the read looks like a copy.
read_disk(Node) ->
    Read = fun() ->
        case barrel_p2p_voter_disk:read(barrel_p2p_map_internal:dir()) of
            {written, #{disk := Disk}} -> {ok, Disk};
            {unwritten, _} -> unwritten
        end
    end,
    {ok, Id} = cluster:await(Node, Read, ?WAIT_MS),
    Id.

voters_file(Config, Machine) ->
    iolist_to_binary(filename:join([majority_nodes:disk(Config, Machine), "maps", "voters"])).

%% As the manual does it. The new file often gets the inode of the deleted one.
restore(Config, Machine) ->
    File = voters_file(Config, Machine),
    {ok, Bytes} = file:read_file(File),
    ok = file:delete(File),
    ok = file:write_file(File, Bytes).

%% Writes the file as releases up to 0.5.0 do. A disk that is no voter has the voters as its successors.
keep_only_lists(Config, Machine) ->
    File = voters_file(Config, Machine),
    {ok, #{disk := Disk, agreed := #{value := Encoded}}} = barrel_p2p_term_file:read(File),
    {ok, Value} = barrel_p2p_voter_value:decode(Encoded),
    Voters = maps:from_list(barrel_p2p_voter_value:voters(Value)),
    Successors =
        case is_map_key(Disk, Voters) of
            true -> #{};
            false -> Voters
        end,
    ChangedAt = os:system_time(millisecond),
    Lists = #{disk => Disk, voters => Voters, successors => Successors, changed_at => ChangedAt},
    ok = barrel_p2p_term_file:replace(File, Lists).
