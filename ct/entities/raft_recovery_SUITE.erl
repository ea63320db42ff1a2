%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The recovery of a Raft group from one server, and its backups.
-module(raft_recovery_SUITE).
-tier(ra).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0]).
-export([
    two_wiped_disks_wait_for_a_recovery/1,
    a_killed_survivor_recovers_all_that_it_has_confirmed/1,
    old_servers_that_return_retire_and_keep_their_files/1,
    old_servers_that_were_paused_retire/1,
    a_recovery_names_a_survivor_with_more_updates/1,
    a_restore_replaces_all_states_and_keeps_the_servers/1,
    running_entities_continue_from_a_restored_state/1,
    a_backup_is_restored_after_the_loss_of_all_disks/1,
    a_bad_file_changes_nothing/1
]).

-define(THREE, [a, b, c]).
-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        two_wiped_disks_wait_for_a_recovery,
        a_killed_survivor_recovers_all_that_it_has_confirmed,
        old_servers_that_return_retire_and_keep_their_files,
        old_servers_that_were_paused_retire,
        a_recovery_names_a_survivor_with_more_updates,
        a_restore_replaces_all_states_and_keeps_the_servers,
        running_entities_continue_from_a_restored_state,
        a_backup_is_restored_after_the_loss_of_all_disks,
        a_bad_file_changes_nothing
    ].

%%%===================================================================
%%% Recovery
%%%===================================================================

two_wiped_disks_wait_for_a_recovery(Config) ->
    [A, B, C] = Nodes = raft_nodes:found(Config, ?THREE),
    ?assertEqual([1], raft_nodes:increment(C)),
    ?assertEqual({error, has_majority}, raft_nodes:raft(C, recover, [])),
    await_copy(Config, C),
    [ok = raft_nodes:wipe(Config, Node) || Node <- [A, B]],
    [raft_nodes:restart(Config, Node, ?THREE) || Node <- [A, B]],
    Reason = {no_majority, [A, B]},
    [ok = raft_nodes:await_ready(Node, {error, [{raft, shop, Reason}]}) || Node <- [A, B]],
    ok = raft_nodes:settle(Nodes),
    ?assertEqual({error, Reason}, raft_nodes:raft(C, add_server, [A, ?WAIT_MS])),
    ?assertEqual({error, Reason}, raft_nodes:raft(C, remove_server, [A, ?WAIT_MS])),
    ?assertEqual({error, {not_a_server, A}}, raft_nodes:raft(A, recover, [])),
    ?assertEqual({ok, 20}, raft_nodes:raft(C, recover, [])),
    [?assertEqual(ok, raft_nodes:raft(C, add_server, [Node, ?WAIT_MS])) || Node <- [A, B]],
    [ok = raft_nodes:await_ready(Node, ok) || Node <- Nodes],
    ?assertEqual([2], raft_nodes:call_all(A, add)).

%% After a kill the survivor does not know that its last entries are committed.
a_killed_survivor_recovers_all_that_it_has_confirmed(Config) ->
    [A, B, C] = raft_nodes:found(Config, ?THREE),
    ok = cluster:stop(B, init_stop),
    [?assertEqual([Count], raft_nodes:increment(A)) || Count <- [1, 2, 3]],
    [ok = cluster:kill(Node) || Node <- [C, A]],
    C = raft_nodes:restart(Config, C, ?THREE),
    ?assertEqual({ok, 20}, raft_nodes:raft(C, recover, [])),
    ok = cluster:kill(C),
    ok = raft_nodes:await_voters(raft_nodes:restart(Config, C, ?THREE), [c]),
    ?assertEqual([3], raft_nodes:stored(C)).

old_servers_that_return_retire_and_keep_their_files(Config) ->
    [A, B, C] = raft_nodes:found(Config, ?THREE),
    Client = raft_nodes:start(Config, d, ?THREE),
    ?assertEqual([1], raft_nodes:increment(Client)),
    await_copy(Config, C),
    #{disk := Uid} = raft_nodes:server(C, A),
    [ok = cluster:kill(Node) || Node <- [A, B]],
    ?assertEqual({ok, 20}, raft_nodes:raft(C, recover, [])),
    ?assertEqual([2], raft_nodes:increment(Client)),
    cluster:parallel([fun() -> raft_nodes:restart(Config, Node, ?THREE) end || Node <- [A, B]]),
    ?assertEqual([3], raft_nodes:increment(A)),
    [ok = raft_nodes:await_info(Node, local, client) || Node <- [A, B]],
    cluster:await_log(A, cluster:has_text(["has replaced the Raft group", Uid]), ?WAIT_MS),
    ?assert(filelib:is_dir(filename:join(raft_nodes:directory(Config, A), Uid))),
    [Kept] = cluster:call(A, barrel_p2p_raft_successor, list_kept, [shop]),
    ?assertMatch({ok, #{tables := #{carts := _}}}, barrel_p2p_raft_backup:read(shop, Kept)),
    ok = raft_nodes:await_voters(B, [c]),
    ?assertEqual([3], raft_nodes:stored(Client)).

%% These servers have a leader when they continue, and their nodes know the way to it.
old_servers_that_were_paused_retire(Config) ->
    Nodes = raft_nodes:found(Config, ?THREE),
    Leader = raft_nodes:leader(hd(Nodes)),
    [Follower, Survivor] = Nodes -- [Leader],
    ?assertEqual([1], raft_nodes:increment(Leader)),
    await_copy(Config, Survivor),
    [ok = cluster:signal(Node, "STOP") || Node <- [Leader, Follower]],
    ?assertEqual({ok, 20}, raft_nodes:raft(Survivor, recover, [])),
    ?assertEqual([2], raft_nodes:increment(Survivor)),
    [ok = cluster:signal(Node, "CONT") || Node <- [Leader, Follower]],
    [ok = raft_nodes:await_info(Node, local, client) || Node <- [Leader, Follower]],
    [?assertEqual([2], raft_nodes:stored(Node)) || Node <- Nodes],
    #{kept := [File]} = Facts = cluster:call(Leader, barrel_p2p_doctor_raft, facts, []),
    ?assertMatch([#{id := raft_replaced, level := error} | _], barrel_p2p_doctor_raft:findings(Facts)),
    ?assertEqual({ok, 20}, raft_nodes:raft(Leader, restore, [File])),
    ?assertEqual([1], raft_nodes:stored(Survivor)),
    ?assertEqual([], cluster:call(Survivor, barrel_p2p_raft_successor, list_kept, [shop])).

a_recovery_names_a_survivor_with_more_updates(Config) ->
    [A, B, C, Current, Stale] = Nodes = raft_nodes:found(Config, [a, b, c, d, e]),
    ok = raft_nodes:stop_group(Stale),
    ?assertEqual([1], raft_nodes:increment(A)),
    await_copy(Config, Current),
    [ok = raft_nodes:stop_group(Node) || Node <- [Current, A, B, C]],
    [ok = raft_nodes:start_group(Node, Nodes) || Node <- [Current, Stale]],
    ok = raft_nodes:await_info(Stale, status, {error, {no_majority, [A, B, C]}}),
    ?assertEqual({error, {newer_log, Current}}, raft_nodes:raft(Stale, recover, [])),
    ?assertEqual({ok, 20}, raft_nodes:raft(Current, recover, [])),
    ?assertEqual([1], raft_nodes:stored(Stale)).

%% A backup waits until its server has all updates.
await_copy(Config, Node) ->
    {ok, _} = raft_nodes:raft(Node, backup, [path(Config, "copy")]).

%%%===================================================================
%%% Backups
%%%===================================================================

a_restore_replaces_all_states_and_keeps_the_servers(Config) ->
    [A, B, C] = Nodes = raft_nodes:found(Config, ?THREE),
    Client = raft_nodes:start(Config, d, ?THREE),
    File = path(Config, "backup"),
    ?assertEqual([1], raft_nodes:increment(Client)),
    ?assertEqual({error, {not_a_server, Client}}, raft_nodes:raft(Client, backup, [File])),
    ?assertEqual({ok, 20}, raft_nodes:raft(B, backup, [File])),
    ?assertEqual([2], raft_nodes:increment(Client)),
    {ok, 2, Lost} = raft_nodes:store(A, load, [1]),
    {ok, _} = raft_nodes:store(A, save, [later, 1, undefined]),
    ?assertEqual({ok, 20}, raft_nodes:raft(C, restore, [File])),
    ?assertMatch(#{spare := 1, rivals := [], entities := #{carts := 20}}, raft_nodes:info(Client)),
    [?assertEqual([1], raft_nodes:stored(Node)) || Node <- [Client | Nodes]],
    ?assertEqual([2], raft_nodes:increment(Client)),
    ?assertEqual({error, conflict}, raft_nodes:store(A, save, [1, 3, Lost])),
    [ok = raft_nodes:await_ready(Node, ok) || Node <- Nodes].

running_entities_continue_from_a_restored_state(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    Client = raft_nodes:start(Config, d, [a]),
    ok = raft_nodes:await_ready(Client, ok),
    File = path(Config, "backup"),
    ?assertEqual([1], raft_nodes:call_all(Client, add)),
    {ok, 20} = raft_nodes:raft(A, backup, [File]),
    ?assertEqual([2], raft_nodes:call_all(Client, add)),
    {ok, 20} = raft_nodes:raft(A, restore, [File]),
    ?assertEqual([1], raft_nodes:call_all(Client, get)),
    ?assertEqual([2], raft_nodes:call_all(Client, add)).

a_backup_is_restored_after_the_loss_of_all_disks(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    Client = raft_nodes:start(Config, d, [a]),
    Large = rand:bytes(200000),
    File = path(Config, "backup"),
    ok = raft_nodes:await_voters(Client, [a]),
    [{ok, _} = raft_nodes:store(Client, save, [Key, Large, undefined]) || Key <- lists:seq(1, 20)],
    {ok, 20} = raft_nodes:raft(A, backup, [File]),
    ok = raft_nodes:wipe(Config, A),
    A = raft_nodes:restart(Config, A, [a], #{env => [{contact_nodes, [Client]}]}),
    ok = raft_nodes:await_info(A, status, {error, {disks_lost, [Client]}}),
    ?assertEqual({ok, 20}, raft_nodes:raft(A, restore, [File])),
    ?assert([Large] =:= raft_nodes:stored(Client)),
    %% a cluster that has never seen the group
    [Other] = raft_nodes:found(Config, [other]),
    ?assertEqual({ok, 20}, raft_nodes:raft(Other, restore, [File])),
    ?assert([Large] =:= raft_nodes:call_all(Other, get)).

a_bad_file_changes_nothing(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    File = path(Config, "backup"),
    ?assertEqual({error, {file, File, enoent}}, raft_nodes:raft(A, restore, [File])),
    ?assertEqual([1], raft_nodes:increment(A)),
    {ok, 20} = raft_nodes:raft(A, backup, [File]),
    {ok, <<Head:100/binary, Byte, Tail/binary>> = Whole} = file:read_file(File),
    ?assertEqual([2], raft_nodes:increment(A)),
    ?assertMatch({error, {file, File, _}}, raft_nodes:raft(A, backup, [File])),
    ?assertEqual({ok, Whole}, file:read_file(File)),
    Id = raft_nodes:local_id(A),
    Refuse = fun({Bytes, Cause}) ->
        ok = file:write_file(File, Bytes),
        ?assertEqual({error, {file, File, Cause}}, raft_nodes:raft(A, restore, [File]))
    end,
    lists:foreach(Refuse, [{Head, damaged}, {[Head, Byte bxor 1, Tail], damaged}, {"", not_a_backup}]),
    ?assertEqual({Id, [2]}, {raft_nodes:local_id(A), raft_nodes:stored(A)}).

path(Config, Name) ->
    filename:join(cluster:dir(?config(cluster, Config)), Name).
