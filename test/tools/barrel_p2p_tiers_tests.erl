%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests the lint of tiers, and the total of `.ci/run', in a checkout with only these scripts.
-module(barrel_p2p_tiers_tests).

-include_lib("eunit/include/eunit.hrl").

each_suite_is_listed_in_its_tier_test() ->
    Files = [
        {"ct/a/a_SUITE.erl", "-tier(fast).\n"},
        {"ct/b/b_SUITE.erl", "-tier(slow).\n"},
        {"ct/c/c_SUITE.erl", "-tier(ra).\n"}
    ],
    ?assertEqual({0, []}, run("sh tools/suites.sh", Files)),
    ?assertEqual({0, ["a_SUITE"]}, run("sh tools/suites.sh fast", Files)),
    ?assertEqual({0, ["b_SUITE"]}, run("sh tools/suites.sh slow", Files)),
    ?assertEqual({0, ["c_SUITE"]}, run("sh tools/suites.sh ra", Files)).

a_suite_without_exactly_one_tier_fails_the_lint_test_() ->
    [
        ?_assertMatch(
            {1, ["ct/a/a_SUITE.erl needs one line -tier(fast)." ++ _]},
            run("sh tools/suites.sh", [{"ct/a/a_SUITE.erl", Text}])
        )
     || Text <- ["", "%% -tier(fast).\n", "-tier(quick).\n", "-tier(fast).\n-tier(slow).\n"]
    ].

ci_adds_up_its_three_targets_test() ->
    ?assertEqual({0, "111 passed, 0 failed"}, ci("echo 1 passed, 0 failed")),
    ?assertEqual({0, "111 passed, 0 failed, 2 skipped"}, ci("echo 1 passed, 0 failed, 2 skipped")).

ci_goes_on_after_a_failure_test() ->
    ?assertEqual({1, "111 passed, 3 failed"}, ci("echo 1 passed, 3 failed; false")).

ci_counts_a_target_that_ends_badly_as_one_failure_test() ->
    ?assertEqual({1, "111 passed, 1 failed"}, ci("echo 1 passed, 0 failed; false")),
    ?assertEqual({1, "110 passed, 1 failed"}, ci("echo no total")).

ci_ends_with_the_failures_of_an_early_target_test() ->
    Failures = [["echo FAILED: ", Name, lists:duplicate(500, $x), "; "] || Name <- "abcd"],
    {1, Lines} = run_ci([Failures, "seq 100; echo 1 passed, 4 failed; false"]),
    End = lists:nthtail(length(Lines) - 8, Lines),
    ?assertEqual("abcd", [Name || "FAILED: " ++ [Name | _] <- End]),
    ?assert(iolist_size(End) < 1500).

a_failure_is_described_in_one_line_test() ->
    Stack = [{cluster, await, 3, [{line, 7}]}, {a_SUITE, a_case, 1, [{file, "a"}, {line, 12}]}],
    Brief = fun(Reason) -> test_report:format_brief(a_SUITE, a_case, Reason) end,
    ?assertEqual("a_SUITE:12 a_case {badmatch,1}", Brief({{badmatch, 1}, Stack})),
    Assertion = {assert, [{module, a_SUITE}, {expression, "long"}, {value, false}]},
    ?assertEqual("a_SUITE:12 a_case {assert,[{value,false}]}", Brief({error, {error, Assertion, Stack}})),
    ?assertEqual("a_SUITE a_case timetrap_timeout", Brief(timetrap_timeout)).

%% Returns the exit code and the last line, given the recipe of `make test'.
ci(Recipe) ->
    {Code, Lines} = run_ci(Recipe),
    {Code, lists:last(Lines)}.

run_ci(Recipe) ->
    Makefile = [
        ["test:; @", Recipe, "\n"],
        "lint:; @echo 10 passed, 0 failed\n",
        "test-slow:; @echo 100 passed, 0 failed\n"
    ],
    run("bash .ci/run", [{"Makefile", Makefile}]).

run(Command, Files) ->
    Root = string:trim(test_os:command(["mktemp", "-d"])),
    Scripts = [{Name, read(Name)} || Name <- [".ci/run", "tools/suites.sh", "tools/total.awk"]],
    try
        [write(filename:join(Root, Name), Text) || {Name, Text} <- Scripts ++ Files],
        {Code, Output} = test_os:command(["sh", "-c", "cd \"$0\" && " ++ Command, Root], []),
        {Code, string:lexemes(Output, "\n")}
    after
        file:del_dir_r(Root)
    end.

read(Name) ->
    {ok, Text} = file:read_file(filename:join(test_os:source_root(), Name)),
    Text.

write(File, Text) ->
    ok = filelib:ensure_dir(File),
    ok = file:write_file(File, Text).
