%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc When a child may stop: the pure rules of the closing gate and of the pace, in virtual time.
-module(barrel_p2p_pace_tests).

-include_lib("eunit/include/eunit.hrl").

-define(MIB, (1 bsl 20)).

an_idle_child_stops_at_once_test() ->
    ?assertEqual([{0, stop}], close_gate(0, 0)).

a_gate_stays_closed_while_the_child_reads_its_requests_test() ->
    ?assertEqual([{16000, stop}], close_gate(16000, 16000)).

a_gate_opens_for_a_child_that_does_not_read_and_then_waits_longer_test() ->
    ?assertEqual([{30001, open}, {40000, close}, {80000, stop}], close_gate(40000, 40000)).

the_closed_period_grows_until_the_deferred_calls_fit_test() ->
    ?assertEqual([{100, open}, {3000, close}, {4666, open}, {6000, close}, {9000, stop}], close_gate(0, 3000)).

long_polls_close_the_gate_for_a_third_of_shutdown_test() ->
    ?assertEqual([{100, open}, {5000, close}, {6666, stop}], close_gate(0, 60000)).

a_quiet_child_serves_again_until_it_may_stop_test() ->
    Facts = #{is_read => true, unanswered => 0, may_stop => false},
    {{wait, Ms}, Quiet} = barrel_p2p_child_closing:poll(0, Facts, barrel_p2p_child_closing:new(0, 5000, 0.5)),
    {open, Queued} = barrel_p2p_child_closing:poll(Ms, Facts, Quiet),
    ?assert(barrel_p2p_child_closing:was_quiet(Queued)),
    ?assertMatch({close, _}, barrel_p2p_child_closing:poll(9000, Facts#{may_stop := true}, Queued)).

%% Each time that the gate closes, the child needs these times to read and to answer its calls.
close_gate(ReadMs, AnswerMs) ->
    poll(0, 0, {ReadMs, AnswerMs}, barrel_p2p_child_closing:new(0, 5000, 0.5)).

poll(Now, ClosedAt, {ReadMs, AnswerMs} = Child, Closing) ->
    Facts = #{is_read => Now - ClosedAt >= ReadMs, unanswered => max(0, ClosedAt + AnswerMs - Now), may_stop => true},
    case barrel_p2p_child_closing:poll(Now, Facts, Closing) of
        {{wait, _}, Next} -> poll(Now + 1, ClosedAt, Child, Next);
        {open, Next} -> [{Now, open} | poll(Now, ClosedAt, Child, Next)];
        {close, Next} -> [{Now, close} | poll(Now, Now, Child, Next)];
        {stop, _} -> [{Now, stop}]
    end.

small_states_all_leave_once_a_size_is_known_test() ->
    {[First | _] = Admitted, Pace} = barrel_p2p_child_pace:admit(0, enqueue(3000)),
    ?assertEqual(16, length(Admitted)),
    ?assertEqual(240, count_admitted(300, barrel_p2p_child_pace:handle_parked(First, 20, 300, Pace))).

large_states_leave_at_the_rate_of_the_line_test() ->
    {[First], Stopping} = barrel_p2p_child_pace:admit(0, enqueue(?MIB)),
    Giving = barrel_p2p_child_pace:handle_giving(First, barrel_p2p_child_pace:handle_parked(First, ?MIB, 0, Stopping)),
    ?assertEqual(0, count_admitted(8000, Giving)),
    ?assertEqual([1, 50], [count_admitted(Ms, barrel_p2p_child_pace:handle_given(First, Ms, Giving)) || Ms <- [8000, 10]]).

a_child_that_does_not_stop_holds_up_no_other_test() ->
    {[_], Stopping} = barrel_p2p_child_pace:admit(0, enqueue(?MIB)),
    ?assertEqual([0, 1], [count_admitted(Ms, Stopping) || Ms <- [1999, 2000]]).

enqueue(Memory) ->
    Add = fun(Index, Pace) -> barrel_p2p_child_pace:enqueue({<<>>, Index}, Memory, Pace) end,
    lists:foldl(Add, barrel_p2p_child_pace:new(), lists:seq(1, 256)).

count_admitted(Now, Pace) ->
    length(element(1, barrel_p2p_child_pace:admit(Now, Pace))).
