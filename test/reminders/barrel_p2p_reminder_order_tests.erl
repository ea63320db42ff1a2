%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which run a queue delivers next, and when its timer starts. The tests supply the time, and
%%% their process is the worker.
-module(barrel_p2p_reminder_order_tests).

-include_lib("eunit/include/eunit.hrl").

-define(QUEUES, barrel_p2p_reminder_queues).
-define(WINDOWS, barrel_p2p_reminder_windows).
-define(OPTIONS, #{window => 32, retry_ms => 1, max_attempts => infinity, quorum => none}).
-define(BOTH, [regular, retry]).

order_test_() ->
    [{spawn, Case} || Case <- [
        fun a_crash_pauses_until_6_s_after_the_restart/0,
        fun suspects_go_alone_and_the_oldest_goes_last/0,
        fun only_a_run_that_was_alone_gets_an_attempt/0,
        fun an_exit_is_a_crash_if_a_run_may_have_caused_it/0,
        fun known_bad_runs_take_a_tenth_of_the_time/0,
        fun a_retry_does_not_wait_long_for_a_busy_worker/0,
        fun a_timer_starts_when_the_earlier_runs_of_all_queues_have_ended/0,
        fun a_timer_starts_when_a_later_run_is_read_and_acknowledged/0
    ]].

a_crash_pauses_until_6_s_after_the_restart() ->
    {_, Crashed} = ?QUEUES:handle_crash(self(), badarg, 0, with_runs([a])),
    ?assertEqual({[q], []}, {?QUEUES:wanted(5999, Crashed), ?QUEUES:wanted(6000, Crashed)}),
    Restarted = subscribe(2000, subscribe(1000, Crashed)),
    ?assertMatch({none, _}, ?QUEUES:next(q, ?BOTH, 6999, Restarted)),
    ?assertMatch({regular, _, _}, ?QUEUES:next(q, [regular], 7000, Restarted)).

suspects_go_alone_and_the_oldest_goes_last() ->
    {none, Crashed} = ?QUEUES:handle_crash(self(), badarg, 0, with_runs([c, b, a])),
    Run = fun(Key, Queues) ->
        {{q, Key, 1} = Id, Receiver, Taken} = ?QUEUES:next(q, ?BOTH, 6000, Queues),
        Busy = ?QUEUES:deliver(Receiver, Id, {1, x, regular}, 6000, Taken),
        {none, Waiting} = ?QUEUES:next(q, ?BOTH, 6000, Busy),
        end_run(Key, acknowledged, Waiting)
    end,
    Cleared = lists:foldl(Run, subscribe(0, Crashed), [b, a, c]),
    ?assertMatch({regular, {_, _, shared}, _}, ?QUEUES:next(q, [regular], 6000, Cleared)).

only_a_run_that_was_alone_gets_an_attempt() ->
    Blame = fun(Reason, Queues) -> element(1, ?QUEUES:handle_crash(self(), Reason, 0, Queues)) end,
    ?assertEqual(none, Blame(badarg, deliver({q, b, 1}, shared, expire(a, with_runs([a]))))),
    ?assertEqual(none, Blame(badarg, end_run(a, acknowledged, with_runs([a, b])))),
    ?assertEqual(none, Blame(badarg, deliver({other, b, 1}, shared, with_runs([a])))),
    ?assertEqual(none, Blame(killed, with_runs([a]))),
    ?assertMatch({{q, a, 1}, _}, Blame(badarg, with_runs([a]))),
    ?assertMatch({{q, a, 1}, _}, Blame(killed, deliver({q, a, 1}, isolated, with_runs([])))).

an_exit_is_a_crash_if_a_run_may_have_caused_it() ->
    Reasons = [badarg, killed, {shutdown, why}, normal, shutdown],
    Crashes = fun(Queues) -> [Reason || Reason <- Reasons, ?QUEUES:is_crash(self(), Reason, 0, Queues)] end,
    ?assertEqual([], Crashes(with_runs([]))),
    ?assertEqual([badarg, {shutdown, why}], Crashes(end_run(a, acknowledged, with_runs([a])))),
    ?assertEqual([badarg, killed, {shutdown, why}], Crashes(with_runs([a]))),
    {[], Returned} = ?QUEUES:handle_stop(self(), 0, with_runs([a])),
    ?assertEqual(Reasons, Crashes(deliver({q, a, 1}, shared, Returned))).

%% The run takes 4 s, and the pause 6 s.
known_bad_runs_take_a_tenth_of_the_time() ->
    {retry, {_, _, isolated} = Receiver, Taken} = ?QUEUES:next(q, ?BOTH, 0, with_runs([])),
    Busy = ?QUEUES:deliver(Receiver, {q, a, 1}, {1, x, retry}, 0, Taken),
    ?assertMatch({retry, _, _}, ?QUEUES:next(q, ?BOTH, 4000, end_run(a, acknowledged, Busy))),
    {{{q, a, 1}, _}, Crashed} = ?QUEUES:handle_crash(self(), badarg, 4000, Busy),
    Restarted = subscribe(4000, Crashed),
    Next = [element(1, ?QUEUES:next(q, ?BOTH, Now, Restarted)) || Now <- [9999, 10000, 99999, 100000]],
    ?assertEqual([none, regular, regular, retry], Next).

a_retry_does_not_wait_long_for_a_busy_worker() ->
    Step = fun(Now, Queues) ->
        case ?QUEUES:next(q, ?BOTH, Now, Queues) of
            {Lane, _Receiver, Next} -> {Lane, Next};
            {none, Next} -> {none, Next}
        end
    end,
    {Lanes, Last} = lists:mapfoldl(Step, with_runs([long]), [0, 2000, 19999, 20000, 23999, 24000]),
    ?assertEqual([none, regular, regular, none, none, regular], Lanes),
    ?assertMatch({retry, _}, Step(24001, end_run(long, acknowledged, Last))).

a_timer_starts_when_the_earlier_runs_of_all_queues_have_ended() ->
    [A, B, C, D] = Ids = [{q, a, 1}, {q, b, 1}, {other, c, 1}, {q, d, 1}],
    Runs = open_runs(Ids),
    {ok, Expired} = receive {timeout, Timer, {retry, A}} -> ?WINDOWS:expire(A, Timer, Runs) end,
    Acknowledged = ?WINDOWS:take(B, acknowledged, Expired),
    Cancelled = ?WINDOWS:take(C, obsolete, Acknowledged),
    Timed = lists:map(fun ?WINDOWS:timed/1, [Runs, Expired, Acknowledged, Cancelled]),
    ?assertEqual([[A], [B], [C], [D]], Timed).

a_timer_starts_when_a_later_run_is_read_and_acknowledged() ->
    [A, B, C, D, _] = Ids = [{q, Key, 1} || Key <- [a, b, c, d, e]],
    Runs = open_runs(Ids),
    TimedAfter = fun(Why) ->
        Rest = ?WINDOWS:take(D, Why, Runs),
        lists:sort(?WINDOWS:timed(Rest))
    end,
    ?assertEqual([A], TimedAfter(acknowledged)),
    _ = [receive {barrel_p2p_reminder, Key, x, 1} -> ok end || Key <- [a, b, c, d]],
    ?assertEqual([A], TimedAfter(obsolete)),
    ?assertEqual([A, B, C], TimedAfter(acknowledged)).

%%%===================================================================
%%% Internal
%%%===================================================================

with_runs(Keys) ->
    Deliver = fun(Key, Queues) -> deliver({q, Key, 1}, shared, Queues) end,
    lists:foldl(Deliver, subscribe(0, ?QUEUES:new()), Keys).

subscribe(Now, Queues) ->
    ?QUEUES:subscribe(self(), q, ?OPTIONS, Now, Queues).

deliver(Id, Mode, Queues) ->
    ?QUEUES:deliver({self(), ?OPTIONS, Mode}, Id, {1, x, regular}, 0, Queues).

end_run(Key, Why, Queues) ->
    ?QUEUES:end_run({q, Key, 1}, Why, Queues).

expire(Key, Queues) ->
    receive
        {timeout, Timer, {retry, {_, Key, _} = Id}} ->
            {ok, Expired} = ?QUEUES:expire(Id, Timer, 0, Queues),
            Expired
    end.

open_runs(Ids) ->
    Deliver = fun(Id, Runs) -> ?WINDOWS:deliver({self(), ?OPTIONS, shared}, Id, 1, x, Runs) end,
    lists:foldl(Deliver, ?WINDOWS:new(), Ids).
