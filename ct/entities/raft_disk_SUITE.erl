%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The files of a Raft server: their size, damage, slow syncs, and a full volume, which needs root.
-module(raft_disk_SUITE).
-tier(ra).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, init_per_testcase/2]).
-export([
    snapshots_bound_the_disk/1,
    a_server_with_damaged_files_does_not_vote/1,
    a_single_server_with_a_cut_log_waits_for_a_recovery/1,
    a_log_that_is_left_as_a_link_is_read/1,
    slow_disks_elect_a_leader_and_are_reported/1,
    the_files_move_to_a_node_dir_on_another_volume/1,
    requests_use_another_server_while_the_leader_is_full/1,
    a_full_disk_does_not_end_a_permanent_ra/1,
    the_last_save_before_a_full_disk_is_kept/1,
    a_rollover_without_room_loses_nothing/1,
    servers_that_all_fill_their_disks_lose_nothing/1,
    a_founding_and_a_restart_wait_for_room/1,
    a_backup_or_a_restore_without_room_changes_nothing/1
]).

-define(THREE, [a, b, c]).
-define(WAIT_MS, 60000).
-define(MIB, (1 bsl 20)).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        snapshots_bound_the_disk,
        a_server_with_damaged_files_does_not_vote,
        a_single_server_with_a_cut_log_waits_for_a_recovery,
        a_log_that_is_left_as_a_link_is_read,
        slow_disks_elect_a_leader_and_are_reported,
        the_files_move_to_a_node_dir_on_another_volume,
        requests_use_another_server_while_the_leader_is_full,
        a_full_disk_does_not_end_a_permanent_ra,
        the_last_save_before_a_full_disk_is_kept,
        a_rollover_without_room_loses_nothing,
        servers_that_all_fill_their_disks_lose_nothing,
        a_founding_and_a_restart_wait_for_room,
        a_backup_or_a_restore_without_room_changes_nothing
    ].

init_per_testcase(snapshots_bound_the_disk, Config) -> Config;
init_per_testcase(a_server_with_damaged_files_does_not_vote, Config) -> Config;
init_per_testcase(a_single_server_with_a_cut_log_waits_for_a_recovery, Config) -> Config;
init_per_testcase(a_log_that_is_left_as_a_link_is_read, Config) -> Config;
init_per_testcase(slow_disks_elect_a_leader_and_are_reported, Config) ->
    case os:type() of
        {unix, linux} -> Config;
        _ -> {skip, "needs LD_PRELOAD"}
    end;
init_per_testcase(_NeedsVolume, Config) -> test_os:add_disk(Config, "200m").

%%%===================================================================
%%% Files
%%%===================================================================

snapshots_bound_the_disk(Config) ->
    [A, B, Absent] = raft_nodes:found(Config, ?THREE),
    ok = raft_nodes:stop_group(Absent),
    ?assertEqual([1], raft_nodes:increment(A)),
    ?assertEqual(ok, overwrite(A, 120 * ?MIB)),
    [await_size_below(raft_nodes:directory(Config, Node), 40 * ?MIB) || Node <- [A, B]],
    %% only snapshots have the counters now: for a server that returns, a new disk, and a restart
    ok = raft_nodes:start_group(Absent, ?THREE),
    ok = raft_nodes:await_voters(A, ?THREE),
    ok = raft_nodes:wipe(Config, B),
    ok = raft_nodes:await_voters(raft_nodes:restart(Config, B, ?THREE), ?THREE),
    [ok = cluster:kill(Node) || Node <- [A, B, Absent]],
    [raft_nodes:restart(Config, Node, ?THREE) || Node <- [B, Absent]],
    [ok = raft_nodes:await_ready(Node, ok) || Node <- [B, Absent]],
    ?assertEqual([2], raft_nodes:increment(B)).

slow_disks_elect_a_leader_and_are_reported(Config) ->
    Switch = filename:join(?config(priv_dir, Config), "slow"),
    Library = test_os:build_preload("slow_syncs", ?config(priv_dir, Config)),
    Nodes = raft_nodes:found(Config, ?THREE, #{
        args => ["-aten", "poll_interval", "900"],
        os_env => [{"LD_PRELOAD", Library}, {"SLOW_SYNCS_FILE", Switch}]
    }),
    Leader = raft_nodes:leader(hd(Nodes)),
    [Asked | _] = Survivors = lists:sort(Nodes -- [Leader]),
    ?assertEqual([1], raft_nodes:increment(Asked)),
    ok = file:write_file(Switch, <<>>),
    ok = cluster:kill(Leader),
    true = cluster:await_equal(Asked, fun list_slow_disks/0, Survivors, ?WAIT_MS),
    ?assert(lists:member(raft_nodes:leader(Asked), Survivors)),
    ?assertEqual({ok, 900}, cluster:call(Asked, application, get_env, [aten, poll_interval])),
    {Server, _} = raft_nodes:local_id(Asked),
    HasConfiguredTimeout = fun() ->
        {_Role, State} = sys:get_state(Server, ?WAIT_MS),
        lists:member(900, tuple_to_list(element(2, State)))
    end,
    ?assertNot(cluster:run(Asked, HasConfiguredTimeout)),
    ok = file:delete(Switch),
    true = cluster:await_equal(Asked, fun list_slow_disks/0, [], ?WAIT_MS),
    true = cluster:await(Asked, HasConfiguredTimeout, ?WAIT_MS),
    ?assertEqual([2], raft_nodes:increment(Asked)).

list_slow_disks() ->
    Findings = barrel_p2p_doctor_raft:findings(barrel_p2p_doctor_raft:facts()),
    [Node || #{id := raft_slow_disk, details := #{node := Node}} <- Findings].

await_size_below(Dir, Limit) ->
    ?assert(cluster:poll(fun() -> measure(Dir) < Limit end, ?WAIT_MS, 100), measure(Dir)).

measure(Dir) ->
    filelib:fold_files(Dir, "", true, fun(File, Sum) -> Sum + filelib:file_size(File) end, 0).

a_server_with_damaged_files_does_not_vote(Config) ->
    [A, _, C] = raft_nodes:found(Config, ?THREE),
    Dir = raft_nodes:directory(Config, C),
    Damage = fun({Pattern, Change}, Count) ->
        ct:log("damaging ~s", [Pattern]),
        ok = raft_nodes:stop_group(C),
        [_ | _] = Files = filelib:wildcard(Pattern, Dir),
        [ok = Change(filename:join(Dir, File)) || File <- Files],
        ok = raft_nodes:start_group(C, ?THREE),
        await_failure(C),
        ?assertMatch(#{health := {failed, _}}, raft_nodes:server(A, C)),
        ?assertEqual([Count], raft_nodes:increment(C)),
        %% the remedy
        ok = raft_nodes:stop_group(C),
        ok = file:del_dir_r(Dir),
        ok = raft_nodes:start_group(C, ?THREE),
        ok = raft_nodes:await_voters(A, ?THREE),
        Count + 1
    end,
    Garble = fun(File) -> file:write_file(File, "garbage") end,
    lists:foldl(Damage, 1, [
        {"server", Garble},
        {"server", fun file:delete/1},
        {"[0-9A-F]*", fun file:del_dir_r/1},
        {"*/meta.dets", fun file:delete/1},
        {"*/meta.dets", Garble},
        {"*/*/config", Garble},
        {"*/names.dets", fun cut/1},
        {"*/*.wal", fun file:delete/1},
        {"*/*.wal", fun cut/1}
    ]).

a_single_server_with_a_cut_log_waits_for_a_recovery(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    ?assertEqual([1], raft_nodes:increment(A)),
    {ok, _} = raft_nodes:store(A, save, [lost, rand:bytes(?MIB), undefined]),
    ok = raft_nodes:stop_group(A),
    [Log] = filelib:wildcard(filename:join(raft_nodes:directory(Config, A), "*/*.wal")),
    ok = cut(Log),
    ok = raft_nodes:start_group(A, [a]),
    ?assertMatch({ok, {disk, _, incomplete}}, await_failure(A)),
    ?assertMatch({ok, {disk, _, incomplete}}, await_failure(raft_nodes:restart(Config, A, [a]))),
    ?assertEqual({ok, 20}, raft_nodes:raft(A, recover, [])),
    ok = raft_nodes:await_ready(A, ok),
    ?assertEqual([2], raft_nodes:increment(A)).

%% A disk that ran ra 2 has such a link beside its log, and after a failed copy in place of it.
a_log_that_is_left_as_a_link_is_read(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    Find = fun(Pattern) -> filelib:wildcard(filename:join(raft_nodes:directory(Config, A), Pattern)) end,
    Restart = fun({Count, Leave}) ->
        ?assertEqual([Count], raft_nodes:increment(A)),
        ok = cluster:kill(A),
        [Log] = Find("*/*.wal"),
        ok = Leave(Log, Log ++ ".kept"),
        ok = raft_nodes:await_ready(raft_nodes:restart(Config, A, [a]), ok),
        ?assertEqual({[Count], []}, {raft_nodes:stored(A), Find("*/*.kept")})
    end,
    lists:foreach(Restart, [{1, fun file:make_link/2}, {2, fun file:rename/2}]).

cut(File) ->
    {ok, Bytes} = file:read_file(File),
    file:write_file(File, binary:part(Bytes, 0, byte_size(Bytes) div 2)).

the_files_move_to_a_node_dir_on_another_volume(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    ?assertEqual([1], raft_nodes:increment(A)),
    ok = overwrite(A, 10 * ?MIB),
    ok = raft_nodes:await_ready(raft_nodes:restart(Config, A, [a], on_volume(Config)), ok),
    ?assertEqual([2], raft_nodes:increment(A)),
    ?assert(filelib:is_regular(filename:join(?config(disk, Config), "node/maps/raft/shop/server"))).

%%%===================================================================
%%% A full volume
%%%===================================================================

requests_use_another_server_while_the_leader_is_full(Config) ->
    [Full] = raft_nodes:found(Config, [a], on_volume(Config)),
    [B, _] = Others = [raft_nodes:start(Config, Name, [a]) || Name <- [b, c]],
    [ok = raft_nodes:raft(Full, add_server, [Node, ?WAIT_MS]) || Node <- Others],
    ?assertEqual({Full, [1]}, {raft_nodes:leader(B), raft_nodes:increment(B)}),
    fill(Config),
    ?assertEqual(ok, overwrite(Full, ?MIB)),
    await_full(Full),
    ?assertEqual([2], raft_nodes:increment(Full)),
    ?assertMatch(#{status := ok, spare := 0}, raft_nodes:info(B)),
    make_room(Config),
    ok = raft_nodes:await_voters(B, ?THREE),
    ok = raft_nodes:await_ready(Full, ok),
    ok = raft_nodes:stop_group(B),
    ?assertEqual([3], raft_nodes:increment(Full)).

%% The VM would halt if the failures reached the top supervisor of `ra'.
a_full_disk_does_not_end_a_permanent_ra(Config) ->
    A = raft_nodes:boot(Config, a, on_volume(Config)),
    {ok, _} = cluster:call(A, application, ensure_all_started, [ra, permanent]),
    ok = raft_nodes:start_group(A, [a]),
    ok = raft_nodes:await_voters(A, [a]),
    FailOnce = fun(Count) ->
        ?assertEqual([Count], raft_nodes:increment(A)),
        fill(Config),
        ?assertMatch({error, _}, overwrite(A, ?MIB)),
        await_full(A),
        make_room(Config),
        ok = raft_nodes:await_ready(A, ok)
    end,
    lists:foreach(FailOnce, [1, 2]),
    ?assertEqual([2], raft_nodes:stored(A)).

%% After a restart `ra' has a segment file. It copies the write-ahead log there when a write fails,
%% and then deletes that log.
the_last_save_before_a_full_disk_is_kept(Config) ->
    [A] = raft_nodes:found(Config, [a], on_volume(Config)),
    ok = raft_nodes:await_ready(raft_nodes:restart(Config, A, [a]), ok),
    State = binary:copy(<<"private">>, 10000),
    {ok, Version} = raft_nodes:store(A, save, [last, State, undefined]),
    fill(Config),
    ?assertMatch({error, _}, raft_nodes:store(A, save, [refused, State, undefined])),
    await_full(A),
    ?assertEqual(nomatch, binary:match(term_to_binary(cluster:logs(A)), <<"privateprivate">>)),
    make_room(Config),
    ok = raft_nodes:await_ready(A, ok),
    ?assertMatch({ok, State, Version}, raft_nodes:store(A, load, [last])).

%% The next write-ahead log has room, and the copy of the old one has not.
a_rollover_without_room_loses_nothing(Config) ->
    [A] = raft_nodes:found(Config, [a], on_volume(Config)),
    State = rand:bytes(?MIB),
    {ok, Version} = raft_nodes:store(A, save, [last, State, undefined]),
    leave_room(Config, ?MIB div 2),
    ok = cluster:call(A, ra_log_wal, force_roll_over, [raft_nodes:log_writer(A)]),
    await_full(A),
    ok = cluster:kill(A),
    make_room(Config),
    ok = raft_nodes:await_ready(raft_nodes:restart(Config, A, [a]), ok),
    ?assertMatch({ok, State, Version}, raft_nodes:store(A, load, [last])).

%% The servers share the volume. With more room they get as far as snapshots and segments.
servers_that_all_fill_their_disks_lose_nothing(Config) ->
    [A | _] = Nodes = raft_nodes:found(Config, ?THREE, #{env => [{data_dir, ?config(disk, Config)}]}),
    FillUp = fun(Room, Before) ->
        leave_room(Config, Room * ?MIB),
        [_ | _] = New = save_until_refused(A),
        make_room(Config),
        ok = raft_nodes:await_voters(A, ?THREE),
        New ++ Before
    end,
    Saved = lists:foldl(FillUp, [], [2, 14, 24]),
    [ok = cluster:kill(Node) || Node <- Nodes],
    [raft_nodes:restart(Config, Node, ?THREE) || Node <- Nodes],
    ok = raft_nodes:await_voters(A, ?THREE),
    [?assertMatch({ok, _, Version}, raft_nodes:store(A, load, [Key])) || {Key, Version} <- Saved].

save_until_refused(Node) ->
    Key = rand:bytes(8),
    case raft_nodes:store(Node, save, [Key, <<0:(?MIB div 8)/unit:8>>, undefined]) of
        {ok, Version} -> [{Key, Version} | save_until_refused(Node)];
        {error, _} -> []
    end.

a_founding_and_a_restart_wait_for_room(Config) ->
    A = raft_nodes:boot(Config, a, on_volume(Config)),
    fill(Config),
    ok = raft_nodes:start_group(A, [a]),
    ok = raft_nodes:settle([A]),
    ?assertMatch(#{status := {error, {not_founded, [A]}}, local := {failed, _}}, raft_nodes:info(A)),
    make_room(Config),
    ok = raft_nodes:await_voters(A, [a]),
    ?assertEqual([1], raft_nodes:increment(A)),
    ok = cluster:kill(A),
    fill(Config),
    await_full(raft_nodes:restart(Config, A, [a])),
    make_room(Config),
    ok = raft_nodes:await_ready(A, ok),
    ?assertEqual([2], raft_nodes:increment(A)).

a_backup_or_a_restore_without_room_changes_nothing(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    [Full] = raft_nodes:found(Config, [b], on_volume(Config)),
    ?assertEqual([1], raft_nodes:increment(Full)),
    File = filename:join(cluster:dir(?config(cluster, Config)), "backup"),
    ?assertEqual({ok, 0}, raft_nodes:raft(A, backup, [File])),
    fill(Config),
    Cut = filename:join(?config(disk, Config), "backup"),
    ?assertEqual({error, {file, Cut, enospc}}, raft_nodes:raft(A, backup, [Cut])),
    ?assertNot(filelib:is_file(Cut)),
    ?assertMatch({error, {disk, _, enospc}}, raft_nodes:raft(Full, restore, [File])),
    make_room(Config),
    ok = raft_nodes:await_voters(Full, [b]),
    ?assertEqual([2], raft_nodes:increment(Full)).

%%%===================================================================
%%% Internal
%%%===================================================================

%% Saves one new key again and again, until the log has got this many bytes or a save fails.
overwrite(Node, Bytes) ->
    cluster:run(Node, fun() -> overwrite(rand:bytes(8), rand:bytes(?MIB div 4), undefined, Bytes) end).

overwrite(_Key, _State, _Version, 0) ->
    ok;
overwrite(Key, State, Version, Left) ->
    case barrel_p2p_raft_store:save({shop, carts}, Key, State, Version) of
        {ok, Next} -> overwrite(Key, State, Next, Left - byte_size(State));
        {error, _} = Error -> Error
    end.

await_failure(Node) ->
    cluster:await(Node, fun find_failure/0, ?WAIT_MS).

await_full(Node) ->
    IsFull = fun() ->
        case find_failure() of
            {ok, {disk, _Path, enospc}} -> true;
            Other -> {not_yet, Other}
        end
    end,
    cluster:await(Node, IsFull, ?WAIT_MS).

find_failure() ->
    case barrel_p2p:ready() of
        {error, [{raft, shop, {failed, Reason}} | _]} -> {ok, Reason};
        Other -> Other
    end.

on_volume(Config) ->
    #{env => [{node_dir, filename:join(?config(disk, Config), "node")}]}.

fill(Config) ->
    {error, enospc} = file:write_file(filler(Config), lists:duplicate(200, <<0:?MIB/unit:8>>)).

leave_room(Config, Bytes) ->
    Reserve = filename:join(?config(disk, Config), "reserve"),
    ok = file:write_file(Reserve, <<0:Bytes/unit:8>>),
    fill(Config),
    ok = file:delete(Reserve).

make_room(Config) ->
    ok = file:delete(filler(Config)).

filler(Config) ->
    filename:join(?config(disk, Config), "filler").
