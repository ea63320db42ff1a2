%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The expiry of a confirmation, and its effect on a batch. The tests choose the time.
-module(barrel_p2p_job_confirmation_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_job_confirmation, [new/2, holds/2]).

-define(HOUR_MS, 3600000).

a_confirmation_expires_with_the_suspect_timeout_test() ->
    Confirmation = new(at(0), 1000),
    ?assert(holds(Confirmation, at(1000))),
    ?assertNot(holds(Confirmation, at(1001))).

a_confirmation_expires_when_a_cancellation_stops_waiting_test() ->
    Confirmation = new(at(0), ?HOUR_MS),
    ReplyMs = barrel_p2p_reminder_peers:reply_ms(),
    ?assert(holds(Confirmation, at(ReplyMs))),
    ?assertNot(holds(Confirmation, at(ReplyMs + 1))).

either_clock_expires_a_confirmation_test() ->
    Confirmation = new({0, 0}, 1000),
    Suspended = {1, ?HOUR_MS},
    SetBack = {1001, -?HOUR_MS},
    ?assertNot(holds(Confirmation, Suspended)),
    ?assertNot(holds(Confirmation, SetBack)).

a_worker_without_a_quorum_has_no_expiry_test() ->
    {ok, Confirmation, []} = barrel_p2p_job_confirmation:request(none),
    ?assert(holds(Confirmation, at(?HOUR_MS))).

%% Each case owns the tables, in place of the reminder server.
batch_test_() ->
    Cases = [
        fun a_batch_begins_no_job_on_a_confirmation_that_it_reads_too_late/0,
        fun a_batch_checks_the_confirmation_before_each_job/0,
        fun a_batch_with_a_quorum_is_ready_for_one_period/0
    ],
    [{spawn, {timeout, 30, fun() -> with_tables(Case) end}} || Case <- Cases].

a_batch_begins_no_job_on_a_confirmation_that_it_reads_too_late() ->
    Ready = confirm(record_jobs([a, b]), 0),
    {none, Recording} = next(1001, Ready),
    ?assertMatch({{q, a, _}, {start, _}, _}, next(1002, confirm(Recording, 1001))).

a_batch_checks_the_confirmation_before_each_job() ->
    Ready = confirm(record_jobs([a, b, c]), 0),
    {{q, a, _}, {start, Shared}, AfterA} = next(1, Ready),
    {{q, b, _}, {start, Shared}, AfterB} = next(1000, AfterA),
    {none, Recording} = next(1001, AfterB),
    ?assertMatch([{q, c, _}], barrel_p2p_job_batch:ids(Recording)).

a_batch_with_a_quorum_is_ready_for_one_period() ->
    Ready = confirm(record_jobs([a, b]), 0),
    {Id, {start, _}, Running} = next(1, Ready),
    Short = #{id => Id, started => erlang:monotonic_time()},
    Ended = barrel_p2p_job_batch:end_job(Short, ok, Running),
    receive
        {{barrel_p2p_job_batch, q}, {_Timer, {timeout, _}} = Timeout} ->
            ?assertMatch({none, _}, next(2, barrel_p2p_job_batch:handle_event(Timeout, Ended)))
    end.

with_tables(Case) ->
    ok = barrel_p2p_reminder_index:create(),
    ok = barrel_p2p_job_starts:create(),
    try
        Case()
    after
        Owned = [Table || Table <- ets:all(), ets:info(Table, owner) =:= self()],
        lists:foreach(fun ets:delete/1, Owned)
    end.

record_jobs(Keys) ->
    Put = fun({At, Key}) -> ok = barrel_p2p_reminder_index:put({q, Key, 1}, {At, 1, none}, true) end,
    lists:foreach(Put, lists:enumerate(Keys)),
    {none, Recording} = next(0, barrel_p2p_job_batch:new(q, majority)),
    Recording.

%% Replaces the result of the write with a confirmation that holds for 1000 ms.
confirm(Recording, RequestedMs) ->
    receive
        {{barrel_p2p_job_batch, q}, {Ref, Result}} when element(1, Result) =/= timeout ->
            barrel_p2p_job_batch:handle_event({Ref, {ok, new(at(RequestedMs), 1000), []}}, Recording)
    end.

next(Ms, Batch) ->
    Context = #{room => 10, retry_room => 5, scopes => [shared], phase => running, now => at(Ms)},
    barrel_p2p_job_batch:next(Context, Batch).

at(Ms) ->
    {Ms, Ms}.
