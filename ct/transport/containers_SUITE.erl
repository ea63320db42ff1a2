%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Nodes as containers run them: with `data_dir', with a key from a mounted secret, and with nothing writable.
-module(containers_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    nodes_with_nothing_writable_join_and_say_what_they_cannot_keep/1,
    a_read_only_node_is_healthy_until_it_needs_a_store/1,
    a_key_and_placed_keys_are_read_from_mounted_secrets/1,
    all_state_follows_a_data_dir_that_is_set_after_the_boot/1
]).

-define(WAIT_MS, 30000).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        nodes_with_nothing_writable_join_and_say_what_they_cannot_keep,
        a_read_only_node_is_healthy_until_it_needs_a_store,
        a_key_and_placed_keys_are_read_from_mounted_secrets,
        all_state_follows_a_data_dir_that_is_set_after_the_boot
    ].

init_per_testcase(a_read_only_node_is_healthy_until_it_needs_a_store, Config) ->
    token_cluster:add_read_only(token_cluster:init(Config));
init_per_testcase(_Case, Config) ->
    test_os:add_disk(Config, "16m").

%%%===================================================================
%%% Cases
%%%===================================================================

nodes_with_nothing_writable_join_and_say_what_they_cannot_keep(Config) ->
    {Cluster, Disk} = {?config(cluster, Config), ?config(disk, Config)},
    %% The key directory of a is missing, and that of b is empty.
    ok = file:make_dir(filename:join(Disk, "empty")),
    remount(Disk, "ro"),
    A = cluster:start(Cluster, a, #{start_app => true, env => [{data_dir, Disk}]}),
    B = cluster:start(Cluster, b, #{start_app => true, env => [{data_dir, Disk}, {auth_key_dir, filename:join(Disk, "empty")}]}),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    true = cluster:await(A, fun() -> barrel_p2p:members() =:= [A, B] end, ?WAIT_MS),
    ?assertEqual([[key_not_kept, not_writable], [key_not_kept, not_writable]], [findings(A), findings(B)]),
    _ = cluster:await_log(A, cluster:has_text(["cannot keep", "persistent maps", Disk]), ?WAIT_MS),
    {ok, _} = cluster:call(A, barrel_p2p, new_map, [stored, #{persist => true}]),
    ?assertMatch({error, {disk, _}}, cluster:call(A, barrel_p2p, map_put, [stored, key, value])),
    ?assertMatch({error, {disk, _}}, cluster:call(A, barrel_p2p, remind, [key, 4102444800000, payload])),
    Learn = fun() -> gen_server:receive_response(barrel_p2p_fences:request(0, learn, gen_server:reqids_new()), ?WAIT_MS, true) end,
    ?assertMatch({{reply, {error, {disk, _}}}, learn, _}, cluster:run(A, Learn)),
    %% The key lasts as long as the VM.
    #{key := Key, incarnation := Incarnation} = info(B),
    ok = cluster:call(B, barrel_p2p_endpoint, renew, []),
    ?assertMatch(#{key := Key, incarnation := Later} when Later > Incarnation, info(B)),
    %% The pin of a member holds in memory as it does on a disk, and an operator can replace it.
    ok = cluster:kill(B),
    true = cluster:await(A, fun() -> barrel_p2p:members() =:= [A] andalso barrel_p2p_endpoint:links() =:= [] end, ?WAIT_MS),
    B = cluster:restart(Cluster, B),
    %% A ping can begin a second attempt, whose refusal the join would share.
    ?assertNot(cluster:call(B, net_kernel, connect_node, [A])),
    ?assertEqual({pinned, Key}, cluster:call(A, barrel_p2p_dist_keys, lookup_pin, [B])),
    ok = cluster:call(A, barrel_p2p_dist_keys, store_key, [B, maps:get(key, info(B))]),
    ?assertEqual(ok, cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}])),
    [true = cluster:await(Node, fun() -> barrel_p2p:members() =:= [A, B] end, ?WAIT_MS) || Node <- [A, B]].

a_read_only_node_is_healthy_until_it_needs_a_store(Config) ->
    Env = [{"BARREL_P2P_TOKEN", token_cluster:create(Config, [])}],
    %% Only a has a configured discovery_dir.
    A = token_cluster:start(Config, a, 1, Env, #{}),
    B = token_cluster:start(Config, b, 2, Env, #{env => [{discovery_dir, nil}]}),
    ok = token_cluster:await_members([A, B]),
    %% The map of the reminders is open, but the application stores nothing.
    not_found = cluster:call(B, barrel_p2p_reminder, get, [key]),
    true = cluster:await(B, fun() -> barrel_p2p:members() =:= [A, B] andalso barrel_p2p:ready() =:= ok end, ?WAIT_MS),
    Doctor = ["doctor", "--node", token_cluster:address(Config, B)],
    _ = token_cluster:expect(Config, Doctor, Env, 0, "cannot keep"),
    ?assertEqual([], [Event || Node <- [A, B], #{level := error} = Event <- cluster:logs(Node)]),
    {ok, _} = cluster:call(B, barrel_p2p, new_map, [stored, #{persist => true}]),
    ?assertMatch(#{level := error}, cluster:await_log(B, cluster:has_text(["cannot be stored", "stored", "set node_dir"]), ?WAIT_MS)),
    _ = token_cluster:expect(Config, Doctor, Env, 1, "^error: this node may not write.*set node_dir.*return an error: stored"),
    ok = cluster:call(A, barrel_p2p_endpoint, renew, []),
    IsUnpublished = cluster:has_text(["cannot find this node by its name"]),
    ?assertMatch([[#{level := warning}], []], [lists:filter(IsUnpublished, cluster:logs(Node)) || Node <- [A, B]]).

a_key_and_placed_keys_are_read_from_mounted_secrets(Config) ->
    {Cluster, Disk} = {?config(cluster, Config), ?config(disk, Config)},
    A = cluster:start(Cluster, a, #{start_app => true}),
    {Public, Seed} = cluster:call(A, barrel_p2p_dist_auth, generate_keypair, []),
    [Secret, Keys] = [filename:join(Disk, Name) || Name <- ["secret", "keys"]],
    Text = [binary:encode_hex(Seed), "\n"],
    project(Secret, [{"hex", Text, 8#440}, {"raw", Seed, 8#644}, {"cut", binary:part(Seed, 0, 31), 8#400}, {"open", Text, 8#666}]),
    project(filename:join(Keys, "trusted"), [{atom_to_list(A) ++ ".pub", maps:get(key, info(A)), 8#644}]),
    remount(Disk, "ro"),
    Env = [{data_dir, Disk}, {auth_key_dir, Keys}, {auth_key_file, filename:join(Secret, "hex")}, {auth_trust_mode, strict}],
    B = cluster:start(Cluster, b, #{start_app => true, env => Env}),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    ?assertEqual({pinned, Public}, cluster:call(A, barrel_p2p_dist_keys, lookup_pin, [B])),
    ?assertEqual([not_writable], findings(B)),
    ?assertEqual(ok, cluster:call(B, barrel_p2p_dist_auth, ensure_keypair, [])),
    ?assertMatch({error, {key_file, _}}, cluster:call(B, barrel_p2p_rotate, rotate_identity, [])),
    Read = fun(Name) -> cluster:call(B, barrel_p2p_nif, read_key_file, [list_to_binary(filename:join(Secret, Name))]) end,
    ?assertMatch(
        [{error, {bad_key_file, _}}, {error, {bad_key_file, _}}, {error, {writable_by_others, _}}, {error, {no_key_file, _}}],
        lists:map(Read, ["cut", "..data", "open", "missing"])
    ),
    ok = cluster:kill(B),
    B = cluster:restart(Cluster, B, #{env => lists:keystore(auth_key_file, 1, Env, {auth_key_file, filename:join(Secret, "raw")})}),
    ?assertEqual(ok, cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}])),
    ?assertEqual([not_writable, key_file_readable], findings(B)).

all_state_follows_a_data_dir_that_is_set_after_the_boot(Config) ->
    {Cluster, Disk} = {?config(cluster, Config), ?config(disk, Config)},
    Default = filename:join(cluster:dir(Cluster), "data"),
    A = cluster:start(Cluster, a, #{key_in_memory => true}),
    ok = cluster:call(A, application, set_env, [barrel_p2p, data_dir, Disk]),
    {ok, _} = cluster:call(A, application, ensure_all_started, [barrel_p2p]),
    {ok, _} = cluster:call(A, barrel_p2p, new_map, [stored, #{persist => true}]),
    ok = cluster:call(A, barrel_p2p, map_put, [stored, key, value]),
    Own = filename:join(Disk, atom_to_list(A)),
    ?assertEqual({["keys", "maps", "quic"], false, []}, {filelib:wildcard("*", Own), filelib:is_file(Default), findings(A)}),
    #{key := Key} = info(A),
    ok = cluster:call(A, barrel_p2p_lease_file, write, [[]]),
    ok = cluster:kill(A),
    ok = file:make_dir(Default),
    "" = test_os:command(["cp", "-a", Own, Default]),
    %% The copy is reported, and the record of leases that cannot be deleted delays the first grant.
    remount(Disk, "ro"),
    A = cluster:restart(Cluster, A, #{env => [{data_dir, Disk}]}),
    ?assertMatch({undeleted, Ms} when Ms > 0, cluster:call(A, barrel_p2p_lease_file, take, [])),
    ?assertMatch({#{key := Key}, [not_writable, unused_data, unused_data]}, {info(A), findings(A)}),
    %% The default directory has the same layout.
    A = cluster:restart(Cluster, A, #{env => [{data_dir, nil}], start_app => true}),
    {ok, _} = cluster:call(A, barrel_p2p, new_map, [stored, #{persist => true}]),
    ?assertMatch({#{key := Key}, {ok, value}, []}, {info(A), cluster:call(A, barrel_p2p, map_get, [stored, key]), findings(A)}).

%%%===================================================================
%%% Internal
%%%===================================================================

remount(Disk, How) ->
    "" = test_os:command(["mount", "-o", "remount," ++ How, Disk]).

%% Lays out files as Kubernetes does for a Secret.
project(Dir, Files) ->
    ok = filelib:ensure_path(filename:join(Dir, "..2026")),
    ok = file:make_symlink("..2026", filename:join(Dir, "..data")),
    [
        begin
            ok = file:make_symlink(filename:join("..data", Name), filename:join(Dir, Name)),
            ok = file:write_file(filename:join(Dir, Name), Content),
            ok = file:change_mode(filename:join(Dir, Name), Mode)
        end
     || {Name, Content, Mode} <- Files
    ],
    "" = test_os:command(["chmod", "1777", Dir]).

info(Node) ->
    cluster:call(Node, barrel_p2p_endpoint, info, []).

findings(Node) ->
    cluster:run(Node, fun() -> [Id || #{id := Id} <- barrel_p2p_check_storage:findings(barrel_p2p_check_storage:facts())] end).
