%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The text of plans, their generator, their baseline and their reduction.
-module(barrel_p2p_history_plan_tests).

-include_lib("eunit/include/eunit.hrl").

plans() ->
    lists:map(fun history_generator:generate/1, lists:seq(1, 1000)).

a_generated_plan_is_read_back_from_its_text_test() ->
    [?assertEqual({ok, Plan}, history_plan:parse(history_plan:format(Plan))) || Plan <- plans()].

a_seed_always_gives_the_same_plan_test() ->
    ?assertEqual(plans(), plans()).

the_seeds_use_each_feature_test() ->
    Plans = plans(),
    Features = [Feature || #{features := Features} <- Plans, Feature <- Features],
    ?assertEqual([], history_plan:features() -- Features).

any_hundred_successive_seeds_use_each_action_on_a_host_test() ->
    Used = [lists:usort([Verb || {Verb, _} <- Steps]) || #{steps := Steps} <- plans()],
    Unused = fun(First) -> history_plan:host_verbs() -- lists:umerge(lists:sublist(Used, First, 100)) end,
    ?assertEqual([[debug]], lists:usort(lists:map(Unused, lists:seq(1, 900)))).

some_seeds_have_twelve_nodes_and_none_a_host_beyond_the_last_test() ->
    Hosts = [lists:usort([Host || {start, Started} <- Steps, Host <- Started]) || #{steps := Steps} <- plans()],
    ?assert(lists:any(fun(OfPlan) -> length(OfPlan) >= 12 end, Hosts)),
    ?assert(lists:max(lists:append(Hosts)) =< history_machines:max_host()).

a_plan_names_the_findings_that_it_expects_test() ->
    {ok, Plan} = history_plan:parse("features map; expect map/lost_write jobs/late; check"),
    ?assertMatch(#{expect := ['map/lost_write', 'jobs/late']}, Plan),
    ?assertEqual({ok, Plan}, history_plan:parse(history_plan:format(Plan))).

the_manual_has_each_feature_and_each_action_on_a_host_test() ->
    {ok, Page} = file:read_file(filename:join(test_os:source_root(), "docs/contributing/histories.md")),
    Words = history_plan:features() ++ history_plan:host_verbs(),
    ?assertEqual([], [Word || Word <- Words, re:run(Page, [$`, atom_to_list(Word), "[` ]"]) =:= nomatch]).

a_plan_may_have_comments_semicolons_and_the_line_ends_of_windows_test() ->
    Text = [16#FEFF, "# a comment\r\nfeatures map\r\n\r\nstart 1\t2; wait 0.5 # kill 1\r\ncheck"],
    ?assertMatch({ok, #{steps := [{start, [1, 2]}, {wait, [0.5]}, {check, []}]}}, history_plan:parse(Text)).

a_wrong_statement_is_refused_test() ->
    Statements = ["kill", "kill 0", "kill 1 1", "kill a", "wait -1", "pair 1", "install 1 x", "features x", "expect x", "7", "build x"],
    [?assertMatch({error, _}, history_plan:parse(["features map;", Text, ";check"])) || Text <- Statements].

a_plan_that_would_check_nothing_is_refused_test() ->
    ?assertMatch({error, _}, history_plan:parse("start 1; check")),
    ?assertMatch({error, _}, history_plan:parse("features map; check; start 1")).

a_baseline_excuses_only_the_kinds_that_it_has_too_test() ->
    {ok, Plan} = history_plan:parse("features map; install 1 released; start 1 2; check"),
    Run = fun(Baseline) ->
        ?assertEqual(Plan#{build := released}, Baseline),
        ?assertEqual({ok, Baseline}, history_plan:parse(history_plan:format(Baseline))),
        ["map/stale_read", "node/died"]
    end,
    Entries = [{0, 1, {started, shop@web1, released}}, {0, 2, {started, shop@web2, current}}],
    Kinds = ["map/lost_write", "map/stale_read"],
    ?assertEqual(["map/stale_read"], history_baseline:list_excused(Kinds, Plan, Entries, Run)).

a_baseline_runs_only_for_a_finding_beside_a_released_node_test() ->
    {ok, Plan} = history_plan:parse("features map; install 1 released; check"),
    Excuse = fun(Kinds, Build, Version) ->
        Entries = [{0, 1, {started, shop@web1, Version}}],
        history_baseline:list_excused(Kinds, Plan#{build := Build}, Entries, fun erlang:error/1)
    end,
    ?assertEqual([], Excuse([], current, released)),
    ?assertEqual([], Excuse(["node/died"], current, current)),
    ?assertEqual([], Excuse(["node/died"], released, released)).

a_reduction_keeps_only_what_the_failure_needs_test() ->
    Text = "features map jobs ring; start 1; cut 1; wait 5; check; pause 2; kill 3; heal; check; stop 1; check",
    {ok, Plan} = history_plan:parse(Text),
    Fails = fun(#{features := Features, steps := Steps}) ->
        lists:member(jobs, Features) andalso [{cut, [1]}, {kill, [3]}] -- Steps =:= []
    end,
    ?assertEqual(
        Plan#{features := [jobs], steps := [{cut, [1]}, {kill, [3]}, {check, []}]},
        history_reducer:reduce(Plan, Fails)
    ).
