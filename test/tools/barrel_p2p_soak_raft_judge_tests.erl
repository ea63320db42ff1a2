%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The judge of the Raft soak finds each kind of violation, and only those.
-module(barrel_p2p_soak_raft_judge_tests).

-include_lib("eunit/include/eunit.hrl").

-define(JUDGE, barrel_p2p_soak_raft_judge).

a_list_of_the_acknowledged_numbers_passes_test() ->
    ?assertEqual([], broken([call(7, {ok, 1}), call(8, {ok, 2}), list([7, 8])])).

a_missing_number_is_lost_test() ->
    Records = [call(7, {ok, 1}), call(8, {ok, 1}), list([8])],
    ?assertMatch([{kept_numbers, [#{number := 7}]}], broken(Records)).

a_number_under_another_key_is_lost_and_stray_test() ->
    Records = [call(7, {ok, 1}), list([]), driver({numbers, 2, {ok, [7]}})],
    ?assertMatch([{kept_numbers, [_]}, {stray_numbers, [{2, 7}]}], broken(Records)).

a_number_must_keep_the_position_of_its_answer_test() ->
    Records = [call(7, {ok, 1}), call(8, {ok, 1}), list([7, 8])],
    ?assertMatch([{number_positions, [#{number := 8}]}], broken(Records)).

a_call_with_an_unknown_result_may_take_effect_once_test_() ->
    [
        [
            ?_assertEqual([], broken([call(7, Answer), list([])])),
            ?_assertEqual([], broken([call(7, Answer), list([7])])),
            ?_assertEqual([{doubled_updates, [{1, 7}]}], broken([call(7, Answer), list([7, 7])]))
        ]
     || Answer <- [none, {failed, timeout}, {failed, {save_failed, no_leader}}]
    ].

an_acknowledged_number_must_not_be_there_twice_test() ->
    ?assertEqual([{doubled_updates, [{1, 7}]}], broken([call(7, {ok, 2}), list([7, 7])])).

a_refused_call_must_have_no_effect_test_() ->
    [
        ?_assertEqual([{stray_numbers, [{1, 7}]}], broken([call(7, {failed, Reason}), list([7])]))
     || Reason <- [noproc, overloaded, {start_failed, {load_failed, timeout}}]
    ].

an_unread_key_is_no_loss_test() ->
    Records = [call(7, {ok, 1}), driver({numbers, 1, {failed, timeout}})],
    ?assertEqual([{entity_reads, [1]}], broken(Records)),
    ?assertEqual([{entity_reads, [1]}, {found_losses, [nothing_lost]}], broken_control(Records)).

a_call_that_begins_in_a_window_must_succeed_test_() ->
    [
        ?_assertMatch(
            [{Invariant, [{Event, #{number := 7}}]}],
            broken([window(Event), call(Ms, a, 7, Answer), list([])])
        )
     || {Event, Invariant} <- [{netsplit, majority_calls}, {deploy, deploy_calls}],
        Ms <- [100, 199],
        Answer <- [none, {failed, timeout}]
    ].

other_calls_may_fail_test() ->
    Failed = [call(Ms, Node, Ms, {failed, timeout}) || {Ms, Node} <- [{99, a}, {200, a}, {150, b}]],
    Records = lists:flatten([window(netsplit), Failed, call(150, a, 7, {ok, 1}), list([7])]),
    ?assertEqual([], broken(Records)),
    ?assertEqual(
        [{"calls", [{acknowledged, 1}, {timeout, 3}]}, {"last failure, ms", [{netsplit, 49}]}],
        ?JUDGE:counts(Records)
    ).

each_node_of_a_window_must_call_test() ->
    ?assertEqual([{majority_calls, [{pause, {no_calls, a}}]}], broken([window(pause), list([])])).

a_failed_step_and_an_unfinished_drain_are_violations_test() ->
    Clean = #{calls => [], streams => []},
    Open = Clean#{raft => [{states, last_server}]},
    Facts = [{failed, timeout}, {drained, a, Clean}, {drained, b, Open}],
    Records = [list([]) | lists:map(fun driver/1, Facts)],
    ?assertEqual([{recoveries, [timeout]}, {drains, [{b, Open}]}], broken(Records)).

the_control_passes_only_with_a_loss_test() ->
    ?assertEqual([], broken_control([call(7, {ok, 1}), list([])])),
    ?assertEqual([{found_losses, [nothing_lost]}], broken_control([call(7, {ok, 1}), list([7])])).

broken(Records) ->
    violations(?JUDGE:verdicts([1], lists:flatten(Records))).

broken_control(Records) ->
    violations(?JUDGE:control_verdicts([1], lists:flatten(Records))).

violations(Verdicts) ->
    %% the report leaves out an invariant that it does not know
    ?assertEqual(lists:sort(Verdicts), lists:sort(barrel_p2p_soak_check:table(Verdicts))),
    [{Invariant, Broken} || {Invariant, _, [_ | _] = Broken} <- Verdicts].

call(Number, Answer) ->
    call(0, a, Number, Answer).

call(Ms, Node, Number, none) ->
    [{Ms, Node, {appending, 1, Number}}];
call(Ms, Node, Number, Answer) ->
    [{Ms, Node, {appending, 1, Number}}, {Ms + 10, Node, {appended, 1, Number, Answer}}].

window(Event) ->
    driver({must_serve, #{event => Event, nodes => [a], began => 50, from => 100, to => 200}}).

list(Numbers) ->
    driver({numbers, 1, {ok, Numbers}}).

driver(Fact) ->
    {1000, nonode@nohost, Fact}.
