%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Maps with `persist' whose file cannot be used when the node starts, and whose file is removed, moved or replaced while
%%% the node runs.
-module(map_files_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    a_map_with_an_unreadable_file_gets_its_entries_from_peers/1,
    a_map_on_a_full_disk_is_read_when_there_is_room/1,
    a_file_of_another_format_is_kept_and_its_version_reported/1,
    acknowledged_writes_survive_a_removed_file/1,
    acknowledged_writes_survive_a_file_that_was_overwritten/1,
    acknowledged_writes_survive_a_disk_that_turns_read_only/1
]).

-define(WAIT_MS, 60000).
-define(MAPS, [{replicated_maps, [{shared, #{persist => true}}, {own, #{persist => true}}]}]).

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [
        a_map_with_an_unreadable_file_gets_its_entries_from_peers,
        a_map_on_a_full_disk_is_read_when_there_is_room,
        a_file_of_another_format_is_kept_and_its_version_reported,
        acknowledged_writes_survive_a_removed_file,
        acknowledged_writes_survive_a_file_that_was_overwritten,
        acknowledged_writes_survive_a_disk_that_turns_read_only
    ].

init_per_testcase(_Case, Config) ->
    [{dir, filename:join(cluster:dir(?config(cluster, Config)), "maps")} | Config].

%%%===================================================================
%%% When the node starts
%%%===================================================================

%% Applies the remedy of the finding without a restart.
a_map_with_an_unreadable_file_gets_its_entries_from_peers(Config) ->
    {Cluster, Dir} = {?config(cluster, Config), ?config(dir, Config)},
    {A, B} = start_with_entries(Cluster, Dir),
    ok = cluster:stop(A, init_stop),
    ok = call(B, map_put, [shared, changed, later]),
    ok = call(B, map_remove, [shared, removed]),
    ok = file:change_mode(Dir, 8#777),
    A = cluster:restart(Cluster, A),
    await_error(A, <<"the file of the stores cannot be opened; it is tried again until it can">>),
    await_value(A, shared, changed, {ok, later}),
    await_value(A, shared, kept, {ok, 1}),
    {error, {disk, Text}} = call(A, map_get, [own, kept]),
    ?assertMatch({match, _}, re:run(Text, "0777")),
    ?assertMatch({error, {disk, _}}, call(A, map_get, [shared, unknown])),
    ?assertMatch({error, {disk, _}}, call(A, map_put, [own, changed, later])),
    ?assertMatch({error, {disk, _}}, call(A, map_put, [shared, new, 1])),
    ?assertMatch({error, {disk, _}}, call(A, map_remove, [own, removed])),
    await_value(B, shared, new, {ok, 1}),
    ?assertMatch({ok, _}, call(A, new_map, [later, #{persist => true}])),
    [#{level := error, what := What, remedy := Remedy}] = findings(A),
    ?assertMatch({match, _}, re:run(What, "own")),
    ?assertMatch({match, _}, re:run(Remedy, "chmod o-w")),
    "" = test_os:command(["chmod", "o-w", Dir]),
    assert_recovered(Cluster, A).

a_map_on_a_full_disk_is_read_when_there_is_room(Config) ->
    {Cluster, Dir} = {?config(cluster, Config), ?config(dir, Config)},
    ok = file:make_dir(Dir),
    case test_os:mount(Dir, "8m") of
        {error, Why} ->
            {skip, Why};
        ok ->
            try
                %% move the file away, and fill the disk so that a new one does not fit
                {A, _B} = start_with_entries(Cluster, Dir),
                ok = cluster:stop(A, init_stop),
                Away = filename:join(cluster:dir(Cluster), "away.redb"),
                {ok, _} = file:copy(file(Dir), Away),
                ok = file:delete(file(Dir)),
                Filler = filename:join(Dir, "filler"),
                {1, _} = test_os:command(["dd", "if=/dev/zero", "of=" ++ Filler, "bs=4096"], []),
                A = cluster:restart(Cluster, A),
                await_value(A, shared, kept, {ok, 1}),
                {error, {disk, Text}} = call(A, map_get, [own, kept]),
                ?assertMatch({match, _}, re:run(Text, "No space left")),
                ?assertMatch({error, {disk, _}}, call(A, map_put, [own, changed, later])),
                ?assertMatch({error, {disk, _}}, call(A, map_remove, [own, removed])),
                [#{remedy := Remedy}] = findings(A),
                ?assertMatch({match, _}, re:run(Remedy, "make room")),
                Partial = filename:join(Dir, "partial"),
                ok = while_paused(A, fun() ->
                    ok = file:delete(Filler),
                    {ok, _} = file:copy(Away, Partial),
                    file:rename(Partial, file(Dir))
                end),
                assert_recovered(Cluster, A)
            after
                cluster:stop(Cluster),
                test_os:command(["umount", Dir])
            end
    end.

a_file_of_another_format_is_kept_and_its_version_reported(Config) ->
    {Cluster, Dir} = {?config(cluster, Config), ?config(dir, Config)},
    {A, _B} = start_with_entries(Cluster, Dir),
    ok = cluster:stop(A, init_stop),
    {ok, <<Head:64/binary, 3, Middle:127/binary, 3, Rest/binary>> = Ours} = file:read_file(file(Dir)),
    Foreign = <<Head/binary, 4, Middle/binary, 4, Rest/binary>>,
    ok = file:write_file(file(Dir), Foreign),
    A = cluster:restart(Cluster, A),
    await_value(A, shared, kept, {ok, 1}),
    {error, {disk, Text}} = call(A, map_get, [own, kept]),
    ?assertMatch({match, _}, re:run(Text, "version 4 of redb's file format")),
    ?assertMatch({error, {disk, _}}, call(A, map_put, [own, changed, later])),
    ?assertMatch({error, {disk, _}}, call(A, map_remove, [own, removed])),
    ?assertEqual({ok, Foreign}, file:read_file(file(Dir))),
    ?assertEqual(["stores.redb"], filelib:wildcard("*stores*", Dir)),
    ok = while_paused(A, fun() -> file:write_file(file(Dir), Ours) end),
    assert_recovered(Cluster, A).

%% Checks that the file's entries are loaded, newer writes are kept and removed keys stay removed, also after a
%% restart.
assert_recovered(Cluster, A) ->
    Own = [{changed, later}, {kept, 1}],
    await_all(A, own, Own),
    await_equal(A, fun() -> barrel_p2p:map_get(own, unknown) end, not_found),
    cluster:await(A, fun() -> findings() =:= [] end, ?WAIT_MS),
    ok = call(A, map_put, [own, last, 1]),
    ok = cluster:kill(A),
    A = cluster:restart(Cluster, A),
    ?assertEqual(Own ++ [{last, 1}], lists:sort(call(A, map_to_list, [own]))).

%%%===================================================================
%%% While the node runs
%%%===================================================================

acknowledged_writes_survive_a_removed_file(Config) ->
    Dir = ?config(dir, Config),
    lists:foreach(
        fun(Remove) -> assert_writes_survive(Config, Remove) end,
        [
            fun() -> file:delete(file(Dir)) end,
            fun() -> file:del_dir_r(Dir) end,
            fun() -> file:rename(Dir, filename:join(filename:dirname(Dir), "moved")) end
        ]
    ).

%% Overwrites the file with a recent backup, then with empty content.
acknowledged_writes_survive_a_file_that_was_overwritten(Config) ->
    {Cluster, Dir} = {?config(cluster, Config), ?config(dir, Config)},
    Backup = filename:join(cluster:dir(Cluster), "backup.redb"),
    assert_writes_survive(Config, fun() ->
        {ok, _} = file:copy(file(Dir), Backup),
        ok
    end),
    assert_writes_survive(Config, fun() ->
        {ok, _} = file:copy(Backup, file(Dir)),
        ok
    end),
    assert_writes_survive(Config, fun() -> file:write_file(file(Dir), <<>>) end).

assert_writes_survive(Config, Change) ->
    {Cluster, Dir} = {?config(cluster, Config), ?config(dir, Config)},
    A = cluster:start(Cluster, a, #{start_app => true, env => [{barrel_p2p_map_data_dir, Dir} | ?MAPS]}),
    Put = fun(From, To) -> [ok = call(A, map_put, [own, N, N]) || N <- lists:seq(From, To)] end,
    Put(1, 20),
    ok = Change(),
    Put(21, 40),
    ok = cluster:kill(A),
    A = cluster:restart(Cluster, A),
    ?assertEqual([{N, N} || N <- lists:seq(1, 40)], lists:sort(call(A, map_to_list, [own]))),
    ok = cluster:stop(A, init_stop).

%% Linux does this after a device error. Only a new mount makes the file system writable again.
acknowledged_writes_survive_a_disk_that_turns_read_only(Config) ->
    {Cluster, Dir} = {?config(cluster, Config), ?config(dir, Config)},
    Image = filename:join(cluster:dir(Cluster), "image"),
    ok = file:make_dir(Dir),
    case test_os:mount_image(Image, Dir) of
        {error, Why} ->
            {skip, Why};
        ok ->
            try
                {A, _B} = start_with_entries(Cluster, Dir),
                "" = test_os:command(["mount", "-o", "remount,abort", Dir]),
                {error, {disk, Text}} = call(A, map_put, [own, changed, later]),
                ?assertMatch({match, _}, re:run(Text, "Read-only file system")),
                ?assertMatch({error, {disk, _}}, call(A, map_remove, [own, removed])),
                ?assertEqual({ok, 1}, call(A, map_get, [own, kept])),
                [#{level := error, remedy := Remedy}] = findings(A),
                ?assertMatch({match, _}, re:run(Remedy, "writable")),
                %% the node keeps the failed file system open, so mount a copy of the image
                "" = test_os:command(["umount", "--lazy", Dir]),
                Repaired = filename:join(cluster:dir(Cluster), "repaired"),
                {ok, _} = file:copy(Image, Repaired),
                ok = test_os:mount_image(Repaired, Dir),
                true = cluster:await(A, fun() -> findings() =:= [] end, ?WAIT_MS),
                assert_recovered(Cluster, A)
            after
                cluster:stop(Cluster),
                test_os:command(["umount", Dir])
            end
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

%% Starts two nodes with entries. Only the first has the map `own'.
start_with_entries(Cluster, Dir) ->
    B = cluster:start(Cluster, b, #{start_app => true, env => [{replicated_maps, [{shared, #{persist => true}}]}]}),
    A = cluster:start(Cluster, a, #{
        start_app => true,
        env => [{barrel_p2p_map_data_dir, Dir}, {contact_nodes, [B]} | ?MAPS]
    }),
    [await_equal(Node, fun barrel_p2p:members/0, lists:sort([A, B])) || Node <- [A, B]],
    [ok = call(A, map_put, [Map, Key, 1]) || Map <- [shared, own], Key <- [kept, changed, removed]],
    await_all(B, shared, [{Key, 1} || Key <- [changed, kept, removed]]),
    {A, B}.

%% A node that retried in the middle of a repair would begin a new file.
while_paused(Node, Repair) ->
    ok = cluster:signal(Node, "STOP"),
    try
        Repair()
    after
        cluster:signal(Node, "CONT")
    end.

file(Dir) ->
    filename:join(Dir, "stores.redb").

findings(Node) ->
    cluster:run(Node, fun findings/0).

%% The work of the node returns later than its file, as full_disk_SUITE shows.
findings() ->
    All = barrel_p2p_doctor_map_file:findings(barrel_p2p_doctor_map_file:facts()),
    [Finding || #{id := map_file} = Finding <- All].

call(Node, Function, Arguments) ->
    cluster:call(Node, barrel_p2p, Function, Arguments).

await_value(Node, Map, Key, Expected) ->
    await_equal(Node, fun() -> barrel_p2p:map_get(Map, Key) end, Expected).

await_all(Node, Map, Expected) ->
    await_equal(Node, fun() -> lists:sort(barrel_p2p:map_to_list(Map)) end, lists:sort(Expected)).

await_equal(Node, Fun, Expected) ->
    cluster:await_equal(Node, Fun, Expected, ?WAIT_MS).

await_error(Node, What) ->
    cluster:await_error(Node, What, ?WAIT_MS).
