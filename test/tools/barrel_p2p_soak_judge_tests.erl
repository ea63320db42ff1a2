%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Each invariant of the application soak holds for the records of a good run, and fails for one change of them.
-module(barrel_p2p_soak_judge_tests).

-include_lib("eunit/include/eunit.hrl").

-define(MOVES, 10).
-define(LAST, ?MOVES + 1).

a_good_run_breaks_nothing_test() ->
    ?assertEqual([], broken(orderly, good())),
    ?assert(barrel_p2p_soak_judge:is_settled([singleton], good())).

each_fault_breaks_its_invariant_test_() ->
    [
        {Title, ?_assertEqual({Orderly, All}, {broken(orderly, Records), broken(all, Records)})}
     || {Title, Records, Orderly, All} <- [
            {"an exception", add({failed, badarg}), [deploy_steps], [deploy_steps]},
            {"a move without a call", replace({called, singleton, 50, {ok, 5}}, [{called, singleton, 52, {ok, 5}}]), [handovers], [handovers]},
            {"a halted VM", add({running, []}), [no_halt], [no_halt]},
            {"a halted VM that was started again", add({launched, good}), [no_halt], [no_halt]},
            {"a missing condition", replace({condition, bad_job, 1}, []), [conditions], [conditions]},
            {"a clean drain", add({drained, a, #{calls => [], streams => []}}), [], []},
            {"an open handover", add({drained, a, #{calls => [], streams => [], handovers => [x]}}), [drains], []},
            {"a call to a bad version", add({called, 1, 0, {failed, {shutdown, bad_version}}}), [], []},
            {"a counter without an answer", replace({read, singleton, {ok, ?LAST, ?LAST}}, []), [one_child], [one_child]},
            {"a failed call", add({called, singleton, 0, {failed, timeout}}), [healthy_calls], []},
            {"a failed call to the unhealthy child", add({called, 0, 0, {failed, noproc}}), [], []},
            {"a refused job", add({set, other, 0, {error, busy}}), [healthy_calls], []},
            {"a repeated count", replace({called, singleton, 50, {ok, 5}}, [{called, singleton, 50, {ok, 4}}]), [counters], []},
            {"an increment without an answer", add({read, singleton, {ok, ?LAST + 1, ?LAST}}), [counters], []},
            {"a late stop", replace({stopped, singleton, 4}, []) ++ [{200, a, {stopped, singleton, 4}}], [succession], []},
            {"a second child", add({starting, singleton, second}), [one_child, succession], [one_child]},
            {"no child", add({ended, a}), [one_child], [one_child]},
            {"an answer of another child", add({read, singleton, {ok, ?LAST, 1}}), [one_child], [one_child]},
            {"a lost job", replace({ran, once}, []), [jobs], [jobs]},
            {"a job on a lost disk", replace({ran, once}, [{lost_disk, a}]), [], []},
            {"a lost job of another disk", replace({ran, once}, [{lost_disk, b}]), [jobs], [jobs]},
            {"an early job", replace({set, once, 200, ok}, [{set, once, 201, ok}]), [jobs], [jobs]},
            {"a lost recurring job", replace({ran, again}, []), [jobs], [jobs]},
            {"a lost message", add({received, listener, sender, 3}), [publications], []},
            {"a repeated message", add({received, listener, sender, 1}), [publications], []},
            {"a member of a stopped node", add({members, [a, b]}), [group], [group]}
        ]
    ].

a_run_that_ends_early_still_shows_a_lost_state_test() ->
    Records = replace({settling, [a]}, [{called, singleton, 0, {ok, 1}}, {failed, timeout}]),
    ?assertEqual([counters, deploy_steps], broken(orderly, Records)).

only_faults_excuse_a_lost_state_in_a_log_test() ->
    Kinds = fun(Text) ->
        [Kind || Kind <- [orderly, entities, kills, all], barrel_p2p_soak_judge:is_expected(Kind, {"a.log", Text})]
    end,
    ?assertEqual([orderly, entities, kills, all], Kinds("errorContext: child_terminated / reason: bad_job")),
    ?assertEqual([kills, all], Kinds("barrel_p2p: the state of a child is lost")),
    ?assertEqual([all], Kinds("a state of an entity is lost, cause: unread_write")),
    ?assertEqual([all], Kinds("exception exit: {save_failed,conflict}")),
    ?assertEqual([], Kinds("exception exit: {save_failed,timeout}")),
    ?assertEqual([], Kinds("reason: reached_max_restart_intensity")),
    ?assertEqual([], Kinds("** When Server state == []")).

%% The singleton moves between the nodes `a' and `b'. Numbers stand for the pids of its children.
good() ->
    Life = fun(N) ->
        Node = element(1 + N rem 2, {b, a}),
        [{10 * N, Node, {starting, singleton, N}}, {10 * N + 1, Node, {started, singleton, N}}, {10 * N + 2, a, {called, singleton, 10 * N, {ok, N}}}] ++
            [{10 * N + 3, Node, {stopped, singleton, N}} || N < ?LAST]
    end,
    Jobs = [{set, once, 200, ok}, {set, again, recurring, ok}, {settling, [a]}, {ran, once}, {ran, again}, {ran, again}],
    Reads = [{received, listener, sender, 1}, {members, [a]}, {read, singleton, {ok, ?LAST, ?LAST}}],
    Conditions = [{condition, Name, 1} || Name <- barrel_p2p_soak_judge:conditions()],
    Facts = [{launched, good}, {running, [a]}] ++ Conditions ++ Jobs ++ Reads,
    lists:flatmap(Life, lists:seq(1, ?LAST)) ++ [{200, a, Fact} || Fact <- Facts].

add(Fact) ->
    good() ++ [{200, a, Fact}].

replace(Old, New) ->
    [{Ms, Node, Kept} || {Ms, Node, Fact} <- good(), Kept <- maps:get(Fact, #{Old => New}, [Fact])].

broken(Kind, Records) ->
    lists:sort([Invariant || {Invariant, _, [_ | _]} <- barrel_p2p_soak_judge:verdicts(Kind, [singleton], Records)]).
