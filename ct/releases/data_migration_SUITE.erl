%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The migration of the stored samples: its result, kills, disks that refuse it, and later formats.
-module(data_migration_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, groups/0, init_per_suite/1, end_per_suite/1, init_per_testcase/2]).
%% Cases
-export([
    the_sample_is_whole_after_a_kill_in_its_migration/1,
    a_kill_at_any_step_leads_to_the_same_files/1,
    earlier_files_are_migrated_beside_the_current_number/1,
    a_node_that_gets_its_name_late_migrates_then/1,
    reminders_without_a_mark_are_loaded_at_the_start/1,
    other_maps_get_no_mark_of_reminders/1,
    a_new_directory_gets_the_number/1,
    a_full_disk_is_migrated_when_it_has_room/1,
    a_read_only_disk_is_migrated_when_it_is_writable/1,
    a_node_that_lacks_only_the_number_votes_on_a_full_disk/1,
    a_later_or_damaged_format_is_refused/1,
    a_later_format_in_a_directory_that_is_set_late_is_refused/1
]).

-define(WAIT_MS, 60000).
%% The sample with the most earlier forms.
-define(EARLIER, {"eae519a", cluster}).
-define(KNOWN, #{group => [[{founder, 'a@127.0.0.1'}]], servers => ['a@127.0.0.1']}).
-define(NEVER, 0).

suite() ->
    [prove:timetrap(10, 30)].

all() ->
    [
        a_kill_at_any_step_leads_to_the_same_files,
        earlier_files_are_migrated_beside_the_current_number,
        a_node_that_gets_its_name_late_migrates_then,
        reminders_without_a_mark_are_loaded_at_the_start,
        other_maps_get_no_mark_of_reminders,
        a_new_directory_gets_the_number,
        a_full_disk_is_migrated_when_it_has_room,
        a_read_only_disk_is_migrated_when_it_is_writable,
        a_node_that_lacks_only_the_number_votes_on_a_full_disk,
        a_later_or_damaged_format_is_refused,
        a_later_format_in_a_directory_that_is_set_late_is_refused
        | [{group, Group} || {Group, _, _} <- groups()]
    ].

groups() ->
    compat_sample:groups(fun list_cases/1).

list_cases({_Release, Kind}) when Kind =:= data; Kind =:= tokens; Kind =:= cluster ->
    [the_sample_is_whole_after_a_kill_in_its_migration];
list_cases(_OfOneMap) ->
    [].

init_per_suite(Config) ->
    case os:type() of
        {unix, linux} ->
            Library = test_os:build_preload("kill_at_step", ?config(priv_dir, Config)),
            ok = barrel_p2p_native:ensure_loaded(),
            [{killer, Library} | Config];
        _ ->
            {skip, "needs Linux"}
    end.

end_per_suite(_Config) ->
    ok.

init_per_testcase(Case, Config) when
    Case =:= a_full_disk_is_migrated_when_it_has_room;
    Case =:= a_read_only_disk_is_migrated_when_it_is_writable;
    Case =:= a_node_that_lacks_only_the_number_votes_on_a_full_disk
->
    test_os:add_disk(Config, "8m");
init_per_testcase(_Case, Config) ->
    Config.

%%%===================================================================
%%% Kills
%%%===================================================================

%% `make prove' tries each step.
the_sample_is_whole_after_a_kill_in_its_migration(Config) ->
    Counted = compat_sample:from_group(Config),
    Count = count_steps(Counted, hd(compat_sample:names(Counted))),
    Shuffled = [Step || {_, Step} <- lists:sort([{rand:uniform(), Step} || Step <- lists:seq(1, Count)])],
    Steps = prove:first(1, Shuffled),
    ct:pal("kills before the steps ~w of ~b", [Steps, Count]),
    lists:foreach(fun(Step) -> assert_whole_after_kill(Config, Step) end, Steps).

assert_whole_after_kill(Config, Step) ->
    Cluster = cluster:new(Config),
    Sample = compat_sample:from_group([{cluster, Cluster} | Config]),
    _ = cluster:parallel([fun() -> boot(Sample, Name, Step) end || Name <- compat_sample:names(Sample)]),
    _ = compat_sample:start(Sample, #{}),
    ok = compat_contents:assert_whole(Sample),
    lists:foreach(fun(Name) -> await_number(maps_dir(Sample, Name)) end, compat_sample:names(Sample)),
    cluster:stop(Cluster).

a_kill_at_any_step_leads_to_the_same_files(Config) ->
    Unkilled = unpack_earlier(Config),
    Before = read_voter_lists(Unkilled),
    {0, Output} = boot(Unkilled, a, ?NEVER),
    ok = assert_migrated(Unkilled, Before),
    %% the number is the last file, and one sync follows it
    [UntilNumber, _] = string:split(Output, "step: rename " ++ maps_dir(Unkilled, a) ++ "/format.new"),
    Count = count_printed(UntilNumber) + 2,
    ?assert(Count > 10),
    KillAndResume = fun(Step) ->
        Sample = unpack_earlier([{cluster, cluster:new(Config)} | Config]),
        ?assertMatch({137, _}, boot(Sample, a, Step), Step),
        {0, _} = boot(Sample, a, ?NEVER),
        assert_migrated(Sample, Before)
    end,
    lists:foreach(KillAndResume, lists:seq(1, Count)).

count_steps(Sample, Name) ->
    {0, Output} = boot(Sample, Name, ?NEVER),
    count_printed(Output).

count_printed(Output) ->
    length(string:split(Output, "step: ", all)) - 1.

%% The node halts when its application has started, unless it is killed first.
boot(#{config := Config} = Sample, Name, Step) ->
    Env = [{"LD_PRELOAD", ?config(killer, Config)}, {"KILL_AT_STEP", integer_to_list(Step)}],
    cluster:boot_fails(?config(cluster, Config), Name, compat_sample:options(Sample, Name, #{os_env => Env})).

%%%===================================================================
%%% Results
%%%===================================================================

%% A release that knows no number has run since the migration.
earlier_files_are_migrated_beside_the_current_number(Config) ->
    Sample = unpack_earlier(Config),
    Before = read_voter_lists(Sample),
    ok = file:write_file(maps_file(Sample, "format"), "8\n"),
    ok = barrel_p2p_term_file:replace(maps_file(Sample, "group-shop"), ?KNOWN#{servers := []}),
    A = compat_sample:start_node(Sample, a, #{}),
    ok = assert_migrated(Sample, Before),
    cluster:await_log(A, cluster:has_text(["the files of this node are migrated"]), ?WAIT_MS).

a_node_that_gets_its_name_late_migrates_then(Config) ->
    Sample = unpack_earlier(Config),
    Before = read_voter_lists(Sample),
    Vm = compat_sample:start_node(Sample, a, #{nameless => true}),
    ?assertEqual(Before, read_voter_lists(Sample)),
    {ok, _} = cluster:call(Vm, net_kernel, start, ['a@127.0.0.1', #{name_domain => longnames}]),
    await_waiting_for_voters(Vm),
    assert_migrated(Sample, Before).

reminders_without_a_mark_are_loaded_at_the_start(Config) ->
    Sample = compat_sample:unpack(Config, {"84335d5", data}),
    Keeper = compat_sample:start_node(Sample, keeper, #{}),
    cluster:await(Keeper, fun() -> map_get(stored, barrel_p2p_reminder:stats()) > 0 end, ?WAIT_MS).

other_maps_get_no_mark_of_reminders(Config) ->
    Keeper = compat_sample:start_node(compat_sample:unpack(Config, {"3a7d25a", data}), keeper, #{}),
    ?assertNot(cluster:call(Keeper, barrel_p2p_map_internal, was_used, [barrel_p2p_reminder:map()])).

a_new_directory_gets_the_number(Config) ->
    Node = cluster:start(?config(cluster, Config), new, #{start_app => true}),
    await_number(cluster:call(Node, barrel_p2p_map_internal, dir, [])).

%% Adds the forms that the archive lacks: the note of a client of Raft, and a log that only its link keeps.
unpack_earlier(Config) ->
    Sample = compat_sample:unpack(Config, ?EARLIER),
    ok = barrel_p2p_term_file:replace(maps_file(Sample, "raft/shop/known"), ?KNOWN),
    [Log] = filelib:wildcard("raft/shop/*/*.wal", maps_dir(Sample, a)),
    Lost = filename:join(filename:dirname(Log), "0000000000000000.wal.kept"),
    ok = file:write_file(maps_file(Sample, Lost), "lost"),
    Sample.

read_voter_lists(Sample) ->
    {ok, Lists} = barrel_p2p_term_file:read(maps_file(Sample, "voters")),
    ?assertNot(is_map_key(agreed, Lists)),
    Lists.

assert_migrated(Sample, #{disk := Disk, voters := Voters, changed_at := ChangedAt}) ->
    Dir = maps_dir(Sample, a),
    ok = await_number(Dir),
    Left = [filelib:wildcard(Pattern, Dir) || Pattern <- ["members", "served-*", "**/known", "**/*.kept", "*.new"]],
    ?assertEqual([], lists:append(Left)),
    ?assertEqual({ok, ?KNOWN}, barrel_p2p_term_file:read(maps_file(Sample, "group-shop"))),
    [Lost, _Log] = filelib:wildcard("raft/shop/*/*.wal", Dir),
    ?assertEqual({ok, <<"lost">>}, file:read_file(maps_file(Sample, Lost))),
    File = maps_file(Sample, "voters"),
    {ok, #{disk := Disk, agreed := #{file_id := FileId, value := Value}}} = barrel_p2p_term_file:read(File),
    ?assertEqual(barrel_p2p_node_dir:identify_file(File), FileId),
    Presumed = barrel_p2p_voter_value:presume(lists:keysort(2, maps:to_list(Voters)), ChangedAt),
    ?assertEqual({ok, Presumed}, barrel_p2p_voter_value:decode(Value)).

await_number(Dir) ->
    true = cluster:poll(fun() -> file:read_file(filename:join(Dir, "format")) =:= {ok, <<"8\n">>} end, ?WAIT_MS, 20),
    ok.

await_waiting_for_voters(Node) ->
    Wait = {voters, [<<"b@127.0.0.1">>, <<"c@127.0.0.1">>]},
    cluster:await_equal(Node, {barrel_p2p_lifecycle, majority_wait, []}, Wait, ?WAIT_MS).

%%%===================================================================
%%% Disks that refuse it
%%%===================================================================

a_full_disk_is_migrated_when_it_has_room(Config) ->
    assert_waits_for_disk(Config, fun fill/1, fun make_room/1, "no space left on device").

a_read_only_disk_is_migrated_when_it_is_writable(Config) ->
    Remount = fun(Mode) -> fun(Disk) -> test_os:command(["mount", "-o", "remount," ++ Mode, Disk]) end end,
    assert_waits_for_disk(Config, Remount("ro"), Remount("rw"), "read-only file system").

assert_waits_for_disk(Config, Break, Mend, Cause) ->
    Sample = compat_sample:unpack(Config, ?EARLIER),
    Disk = move_maps_to_disk(Sample),
    _ = Break(Disk),
    Before = read_small_files(Sample),
    [A | _] = compat_sample:start(Sample, #{}),
    cluster:await_log(A, cluster:has_text(["cannot be migrated", Cause, "does not vote"]), ?WAIT_MS),
    ?assertMatch([#{id := data_not_migrated, level := error}], diagnose(A)),
    ?assertMatch({error, _}, cluster:call(A, barrel_p2p, ready, [])),
    ?assertEqual(Before, read_small_files(Sample)),
    _ = Mend(Disk),
    ok = await_number(maps_dir(Sample, a)),
    ok = compat_contents:assert_whole(Sample),
    ?assertEqual([], diagnose(A)).

a_node_that_lacks_only_the_number_votes_on_a_full_disk(Config) ->
    Sample = compat_sample:unpack(Config, {"509d085", cluster}),
    ok = file:del_dir_r(maps_file(Sample, "raft")),
    Disk = move_maps_to_disk(Sample),
    ok = fill(Disk),
    A = compat_sample:start_node(Sample, a, #{}),
    cluster:await_log(A, cluster:has_text(["cannot be migrated", "can read its files"]), ?WAIT_MS),
    cluster:await(A, fun() -> element(1, sys:get_state(barrel_p2p_voter_server)) =/= unread end, ?WAIT_MS),
    ?assertEqual([], diagnose(A)),
    ok = make_room(Disk),
    await_number(maps_dir(Sample, a)).

move_maps_to_disk(#{config := Config} = Sample) ->
    Disk = ?config(disk, Config),
    Dir = maps_dir(Sample, a),
    _ = test_os:command(["mv", Dir, Disk]),
    ok = file:make_dir(Dir),
    _ = test_os:command(["mount", "--bind", filename:join(Disk, "maps"), Dir]),
    ok = suite_hook:on_exit(Config, fun() -> test_os:command(["umount", "-l", Dir]) end),
    Disk.

fill(Disk) ->
    {error, enospc} = file:write_file(filename:join(Disk, "filler"), <<0:(8 bsl 20)/unit:8>>),
    ok.

make_room(Disk) ->
    file:delete(filename:join(Disk, "filler")).

%% The node writes to `stores.redb' wherever that file has room. Temporary files come and go with each attempt.
read_small_files(Sample) ->
    [File || {Path, _} = File <- read_files(maps_dir(Sample, a)), not is_changing(Path)].

is_changing(Path) ->
    Path =:= "stores.redb" orelse filename:extension(Path) =:= ".new".

diagnose(Node) ->
    barrel_p2p_doctor_migration:findings(cluster:call(Node, barrel_p2p_doctor_migration, facts, [])).

%%%===================================================================
%%% Later formats
%%%===================================================================

a_later_or_damaged_format_is_refused(Config) ->
    Sample = compat_sample:unpack(Config, ?EARLIER),
    File = maps_file(Sample, "format"),
    AssertRefused = fun({Content, Text}) ->
        ok = file:write_file(File, Content),
        Before = read_files(compat_sample:node_dir(Sample, a)),
        %% another name would change the key
        Options = compat_sample:options(Sample, a, #{}),
        {1, Output} = cluster:boot_fails(?config(cluster, Config), renamed, Options),
        ?assertNotEqual(nomatch, string:find(Output, [File, Text]), Output),
        ?assertEqual(Before, read_files(compat_sample:node_dir(Sample, a)))
    end,
    lists:foreach(AssertRefused, [
        {"9\n", " says that the data has format 9"},
        {"12 and more\n", " says that the data has format 12"},
        {"", " is damaged"},
        {<<255, 0, 0>>, " is damaged"}
    ]),
    ok = file:delete(File),
    await_waiting_for_voters(compat_sample:start_node(Sample, a, #{})).

a_later_format_in_a_directory_that_is_set_late_is_refused(Config) ->
    Sample = compat_sample:unpack(Config, ?EARLIER),
    ok = file:write_file(maps_file(Sample, "format"), "9\n"),
    Before = read_files(maps_dir(Sample, a)),
    Node = cluster:start(?config(cluster, Config), late, #{}),
    ok = cluster:call(Node, application, set_env, [barrel_p2p, barrel_p2p_map_data_dir, maps_dir(Sample, a)]),
    Started = cluster:call(Node, application, ensure_all_started, [barrel_p2p]),
    ?assertMatch({error, {barrel_p2p, {{data_format, {later_format, _}}, _}}}, Started),
    ?assertEqual(Before, read_files(maps_dir(Sample, a))).

%%%===================================================================
%%% Files
%%%===================================================================

maps_dir(Sample, Name) ->
    filename:join(compat_sample:node_dir(Sample, Name), "maps").

maps_file(Sample, Path) ->
    list_to_binary(filename:join(maps_dir(Sample, a), Path)).

read_files(Dir) ->
    [{Path, file:read_file(filename:join(Dir, Path))} || Path <- filelib:wildcard("**", Dir)].
