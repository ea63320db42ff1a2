%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs tools/histories.sh: the stored plans, a replay, a baseline, and wrong arguments.
-module(virtual_time_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, init_per_suite/1, end_per_suite/1]).
-export([
    the_stored_plans_have_no_finding/1,
    a_plan_replays_exactly_and_its_seed_changes_the_timing/1,
    a_wrong_plan_is_refused_with_its_line/1,
    a_finding_fails_a_plan_unless_that_expects_it/1,
    a_finding_beside_a_released_node_fails_unless_the_baseline_has_it/1
]).

suite() ->
    [prove:timetrap(20, 90)].

all() ->
    [
        a_wrong_plan_is_refused_with_its_line,
        a_plan_replays_exactly_and_its_seed_changes_the_timing,
        a_finding_fails_a_plan_unless_that_expects_it,
        a_finding_beside_a_released_node_fails_unless_the_baseline_has_it,
        the_stored_plans_have_no_finding
    ].

init_per_suite(Config) ->
    case test_os:command(["bash", script(), "--check-machine"], []) of
        {0, _} -> Config;
        {3, Why} -> {skip, Why}
    end.

end_per_suite(_Config) ->
    ok.

%% Plans with Raft run only below tools/with_ra.sh, and those with a database only with Elixir.
%% Each fault adds a plan, so only `make histories-stored' and `make prove' have the time for all.
the_stored_plans_have_no_finding(Config) ->
    IsSelected = fun(File) ->
        {ok, Plan} = history_plan:read(File),
        Needs = history_plan:needs(Plan),
        lists:all(fun is_present/1, Needs) andalso
            (prove:is_full() orelse lists:member(ra, Needs) orelse catches_a_defect(File))
    end,
    Stored = filelib:wildcard(filename:join(test_os:source_root(), "histories/plans/*.plan")),
    [_ | _] = Files = lists:filter(IsSelected, Stored),
    Output = run(Files, 0, Config),
    ?assertMatch({match, _}, re:run(Output, [$\n, integer_to_list(length(Files)), " passed, 0 failed"])).

catches_a_defect(File) ->
    Defects = history_defects:read(test_os:source_root()),
    Names = [Name || #{caught_by := {plan, Name, _Kind}} <- Defects],
    lists:member(filename:basename(File, ".plan"), Names).

is_present(ra) -> os:getenv("RA_LIBS") =/= false;
is_present(elixir) -> os:find_executable("elixirc") =/= false;
is_present(released) -> true.

a_plan_replays_exactly_and_its_seed_changes_the_timing(Config) ->
    Steps = [
        "features map jobs names; start 1 2 3; wait 5; bad_line 3; slow_disk 2; burst 3; wait 0.1;",
        "cut 1; power_off 2; wait 3; check"
    ],
    Plans = [{"first", "seed 1;"}, {"again", "seed 1;"}, {"other", "seed 2;"}],
    run([write_plan(Name, [Seed, Steps], Config) || {Name, Seed} <- Plans], 0, Config),
    [First, Again, Other] = [read_history(Name, Config) || {Name, _} <- Plans],
    ?assertEqual([], First -- Again),
    ?assert(First =:= Again),
    ?assert(First =/= Other).

a_wrong_plan_is_refused_with_its_line(Config) ->
    Output = run([write_plan("wrong", "features map\nkil 1\ncheck\n", Config)], 2, Config),
    ?assertMatch({match, _}, re:run(Output, "line 2 is not valid: kil 1")).

%% The library of this case lacks the module of streams, so its node cannot start the shop.
a_finding_fails_a_plan_unless_that_expects_it(Config) ->
    Library = copy_library("broken", Config),
    ok = file:delete(filename:join(Library, "ebin/barrel_p2p_streams.beam")),
    Broken = #{"HISTORIES_LIBRARY" => Library},
    Steps = "contacts 1; features streams; start 1; check",
    Output = run([write_plan("unexpected", Steps, Config)], 1, Broken, Config),
    {match, Kinds} = re:run(Output, "^ +1  ([a-z_/]+) +unexpected$", [global, multiline, {capture, [1], list}]),
    ?assert(lists:member(["node/died"], Kinds)),
    Expected = write_plan("expected", ["expect ", lists:join(" ", Kinds), ";", Steps], Config),
    ?assertMatch({match, _}, re:run(run([Expected], 0, Broken, Config), "expected: node/died")).

%% The faulty library has another version than its native part, which `doctor' reports without a cause in
%% the plan. Host 1 is a client, so the baseline must also replace the build of that version.
a_finding_beside_a_released_node_fails_unless_the_baseline_has_it(Config) ->
    Faulty = copy_library("faulty", Config),
    App = filename:join(Faulty, "ebin/barrel_p2p.app"),
    {ok, [{application, Name, Keys}]} = file:consult(App),
    Changed = {application, Name, lists:keyreplace(vsn, 1, Keys, {vsn, "99.0.0"})},
    ok = file:write_file(App, io_lib:format("~p.", [Changed])),
    Steps = "contacts 1; features streams; install 1 client; install 2 released; start 1 2; check",
    Plan = write_plan("mixed", Steps, Config),
    Failed = "\n    doctor_invents/library_differs",
    Excused = "\n    also on the previous release alone: doctor_invents/library_differs",
    InCurrent = #{"HISTORIES_LIBRARY" => Faulty, "HISTORIES_RELEASED" => library()},
    ?assertMatch({match, _}, re:run(run([Plan], 1, InCurrent, Config), Failed)),
    InReleased = #{"HISTORIES_RELEASED" => Faulty},
    ?assertMatch({match, _}, re:run(run([Plan], 0, InReleased, Config), Excused)),
    Baseline = filename:join([?config(priv_dir, Config), "mixed-released", "steps.plan"]),
    ?assertMatch({match, _}, re:run(run([Baseline], 1, InReleased, Config), Failed)).

copy_library(Name, Config) ->
    Library = filename:join(?config(priv_dir, Config), Name),
    ok = file:make_dir(Library),
    Parts = [filename:join(library(), Part) || Part <- ["ebin", "priv"]],
    {0, _} = test_os:command(["cp", "-RL" | Parts] ++ [Library], []),
    Library.

library() ->
    filename:absname(code:lib_dir(barrel_p2p)).

run(Files, ExpectedStatus, Config) ->
    run(Files, ExpectedStatus, #{}, Config).

%% The worlds have a low priority, because other suites depend on real time.
run(Files, ExpectedStatus, Overrides, Config) ->
    Unset = maps:from_keys(["SEED", "MINUTES", "FINDING", "HISTORIES_RELEASED"], false),
    Defaults = Unset#{
        "PLAN" => lists:append(lists:join(" ", Files)),
        "HISTORIES_DIR" => ?config(priv_dir, Config),
        "HISTORIES_LIBRARY" => library()
    },
    case test_os:command(["nice", "bash", script()], maps:to_list(maps:merge(Defaults, Overrides))) of
        {ExpectedStatus, Output} -> Output;
        {Status, Output} -> ct:fail("status ~b:~n~ts", [Status, Output])
    end.

script() ->
    filename:join(test_os:source_root(), "tools/histories.sh").

write_plan(Name, Text, Config) ->
    File = filename:join(?config(priv_dir, Config), Name ++ ".plan"),
    ok = file:write_file(File, Text),
    File.

read_history(Name, Config) ->
    {ok, Bytes} = file:read_file(filename:join([?config(priv_dir, Config), Name, "history.term"])),
    binary_to_term(Bytes).
