%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Disks that are full, read-only or lose a directory, under a running node and under a booting one. Operations that
%%% need no write continue, the others fail with an error that names the path, and no partial file is left. The disk is
%%% a small mounted file system, so the cases need root.
-module(disks_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    a_full_disk_blocks_no_peer/1,
    a_read_only_disk_blocks_no_peer/1,
    on_a_full_disk_a_node_leads_and_its_reminders_fire/1,
    a_node_starts_on_a_full_disk_and_keeps_its_identity/1,
    losing_the_key_directory_loses_the_identity/1,
    a_discovery_directory_on_a_full_disk_leaves_the_node_working/1
]).

-define(WAIT_MS, 15000).

suite() ->
    [{timetrap, {minutes, 2}}].

all() ->
    [
        a_full_disk_blocks_no_peer,
        a_read_only_disk_blocks_no_peer,
        on_a_full_disk_a_node_leads_and_its_reminders_fire,
        a_node_starts_on_a_full_disk_and_keeps_its_identity,
        losing_the_key_directory_loses_the_identity,
        a_discovery_directory_on_a_full_disk_leaves_the_node_working
    ].

init_per_testcase(_Case, Config) ->
    test_os:add_disk(Config, "128k").

%%%===================================================================
%%% A running node
%%%===================================================================

a_full_disk_blocks_no_peer(Config) ->
    assert_peers_connect(Config, fun fill/1, fun make_room/1, "No space left").

a_read_only_disk_blocks_no_peer(Config) ->
    assert_peers_connect(Config, fun read_only/1, fun writable/1, "Read-only").

on_a_full_disk_a_node_leads_and_its_reminders_fire(Config) ->
    Disk = ?config(disk, Config),
    fill(Disk),
    Env = [{barrel_p2p_map_data_dir, filename:join(Disk, "maps")}],
    A = cluster:start(?config(cluster, Config), a, #{start_app => true, env => Env}),
    ?assertMatch({ok, {leader, _}}, cluster:call(A, barrel_p2p, lead, [name])),
    _ = cluster:await_log(A, cluster:has_text(["fence of a leader cannot be kept", "No space left"]), ?WAIT_MS),
    %% without its file the node cannot know the highest fence, so it must not answer for a lease
    Learn = fun() -> gen_server:receive_response(barrel_p2p_fences:request(0, learn, gen_server:reqids_new()), ?WAIT_MS, true) end,
    ?assertMatch({{reply, {error, {disk, _}}}, learn, _}, cluster:run(A, Learn)),
    Remind = fun() ->
        ok = barrel_p2p:subscribe_reminders(),
        Result = barrel_p2p:remind(key, 0, payload),
        receive {barrel_p2p_reminder, key, payload, _} -> Result end
    end,
    ?assertMatch({error, {disk, _}}, cluster:run(A, Remind)).

assert_peers_connect(Config, Break, Repair, Words) ->
    {Cluster, Disk} = {?config(cluster, Config), ?config(disk, Config)},
    A = cluster:start(Cluster, a, #{env => keys_on(Disk)}),
    [B, C, D] = [cluster:start(Cluster, Name, #{}) || Name <- [b, c, d]],
    [ok = cluster:connect(A, Node) || Node <- [B, C]],
    true = cluster:call(A, erlang, disconnect_node, [C]),
    Pins = pins(Disk),
    ok = Break(Disk),
    %% a connected peer and a pinned peer
    ?assertEqual(B, cluster:call(A, erpc, call, [B, erlang, node, []])),
    ?assertEqual(pong, cluster:ping(A, C)),
    %% the key of a new peer is kept in memory
    ?assertEqual([pong, pong], [cluster:ping(A, D), cluster:ping(D, A)]),
    IsWriteFailure = cluster:has_text(["cannot be written", atom_to_list(D), Disk, Words]),
    #{level := Level} = cluster:await_log(A, IsWriteFailure, ?WAIT_MS),
    ?assert(logger:compare_levels(Level, warning) =/= lt, Level),
    ?assertMatch({pinned, _}, cluster:call(A, barrel_p2p_dist_keys, lookup_pin, [D])),
    ?assertEqual(Pins, pins(Disk)),
    ok = Repair(Disk),
    %% the key is written at the next connect
    D = cluster:restart(Cluster, D),
    ?assertEqual(pong, cluster:ping(A, D)),
    ?assertEqual(length(Pins) + 1, length(pins(Disk))).

%%%===================================================================
%%% A booting node
%%%===================================================================

a_node_starts_on_a_full_disk_and_keeps_its_identity(Config) ->
    {Cluster, Disk} = {?config(cluster, Config), ?config(disk, Config)},
    Opts = #{env => keys_on(Disk)},
    A = cluster:start(Cluster, a, Opts),
    B = cluster:start(Cluster, b, #{}),
    ok = cluster:connect(A, B),
    Key = key(A),
    ok = cluster:stop(A, halt),
    Files = files(Disk),
    ok = fill(Disk),
    A = cluster:start(Cluster, a, Opts),
    ?assertEqual({Key, pong}, {key(A), cluster:ping(A, B)}),
    ok = cluster:stop(A, halt),
    ok = make_room(Disk),
    ?assertEqual(Files, files(Disk)),
    A = cluster:start(Cluster, a, Opts),
    ?assertEqual(Key, key(A)),
    ?assertEqual(pong, cluster:ping(A, B)).

%% The node continues with the key in memory. After a restart it has a new key, and its peers refuse it.
losing_the_key_directory_loses_the_identity(Config) ->
    {Cluster, Disk} = {?config(cluster, Config), ?config(disk, Config)},
    A = cluster:start(Cluster, a, #{env => keys_on(Disk)}),
    [B, C] = [cluster:start(Cluster, Name, #{}) || Name <- [b, c]],
    ok = cluster:connect(A, B),
    Key = key(A),
    ok = file:del_dir_r(filename:join(Disk, "keys")),
    ?assertEqual(B, cluster:call(A, erpc, call, [B, erlang, node, []])),
    true = cluster:call(A, erlang, disconnect_node, [B]),
    %% a ping over the closing connection would fail
    connection_closed = cluster:await_nodedown(B, A, ?WAIT_MS),
    ?assertEqual([pong, pong], [cluster:ping(B, A), cluster:ping(A, C)]),
    ?assertEqual(Key, key(A)),
    A = cluster:restart(Cluster, A),
    ?assertNotEqual(Key, key(A)),
    ?assertEqual([pang, pang], [cluster:ping(B, A), cluster:ping(A, B)]),
    _ = cluster:await_log(B, cluster:has_text([atom_to_list(A), "pinned to another key", "store_key"]), ?WAIT_MS),
    ok = cluster:call(B, barrel_p2p_dist_keys, delete_key, [A]),
    ?assertEqual(pong, cluster:ping(B, A)).

a_discovery_directory_on_a_full_disk_leaves_the_node_working(Config) ->
    {Cluster, Disk} = {?config(cluster, Config), ?config(disk, Config)},
    Dir = filename:join(Disk, "discovery"),
    ok = file:make_dir(Dir),
    ok = file:change_mode(Dir, 8#700),
    ok = fill(Disk),
    A = cluster:start(Cluster, a, #{env => [{discovery_dir, Dir}]}),
    B = cluster:start(Cluster, b, #{}),
    #{level := warning} = cluster:await_log(A, cluster:has_text(["cannot find this node by its name", Dir, "No space left"]), ?WAIT_MS),
    ?assertEqual(pang, cluster:ping(B, A)),
    %% the node is reachable at a configured address
    {ok, Port} = cluster:call(A, barrel_p2p_dist, listen_port, []),
    ok = cluster:call(B, application, set_env, [barrel_p2p, contact_nodes, [{A, {{127, 0, 0, 1}, Port}}]]),
    ?assertEqual(pong, cluster:ping(B, A)),
    ?assertEqual([], filelib:wildcard(filename:join(Dir, "*.endpoint"))).

%%%===================================================================
%%% Disks
%%%===================================================================

keys_on(Disk) ->
    [{auth_key_dir, filename:join(Disk, "keys")}].

fill(Disk) ->
    {1, _} = test_os:command(["dd", "if=/dev/zero", "of=" ++ filler(Disk), "bs=4096"], []),
    ok.

make_room(Disk) ->
    file:delete(filler(Disk)).

filler(Disk) ->
    filename:join(Disk, "filler").

read_only(Disk) ->
    "" = test_os:command(["mount", "-o", "remount,ro", Disk]),
    ok.

writable(Disk) ->
    "" = test_os:command(["mount", "-o", "remount,rw", Disk]),
    ok.

pins(Disk) ->
    lists:sort(filelib:wildcard(filename:join([Disk, "keys", "trusted", "*"]))).

files(Disk) ->
    [{File, file:read_file(File)} || File <- lists:sort(filelib:wildcard(filename:join(Disk, "**")))].

%%%===================================================================
%%% Internal
%%%===================================================================

key(Node) ->
    {ok, Key} = cluster:call(Node, barrel_p2p_dist_auth, get_public_key, []),
    Key.
