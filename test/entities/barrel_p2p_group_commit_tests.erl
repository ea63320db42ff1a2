%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The batches of one lane. Each test has its own process, whose mailbox gets the timers.
-module(barrel_p2p_group_commit_tests).

-include_lib("eunit/include/eunit.hrl").

-define(COMMIT, barrel_p2p_group_commit).

lanes_test_() ->
    [
        {spawn, fun a_lone_caller_never_waits/0},
        {spawn, fun callers_that_return_share_one_batch/0},
        {spawn, fun a_caller_after_many_waits_once/0},
        {spawn, fun a_lane_whose_callers_do_not_return_becomes_idle/0},
        {spawn, fun a_batch_that_hangs_holds_up_no_other/0},
        {spawn, fun a_full_batch_goes_at_once/0}
    ].

a_lone_caller_never_waits() ->
    {[{lane, [1], Ended}], Sending} = add([1], #{}),
    ?assertEqual({none, #{}}, ?COMMIT:handle_message(Ended, Sending)).

callers_that_return_share_one_batch() ->
    ?assertMatch({[{lane, [1, 2, 3, 4, 5, 6], _}], _}, add(lists:seq(1, 6), gather(6))).

a_caller_after_many_waits_once() ->
    {[], Waiting} = add([1], gather(6)),
    {{lane, [1], Ended}, Sending} = handle_timer(Waiting),
    ?assertEqual({none, #{}}, ?COMMIT:handle_message(Ended, Sending)).

a_lane_whose_callers_do_not_return_becomes_idle() ->
    ?assertEqual({none, #{}}, handle_timer(gather(6))).

a_batch_that_hangs_holds_up_no_other() ->
    {[_, _, _, _], Waiting} = add(lists:seq(1, 6), #{}),
    ?assertMatch({{lane, [5, 6], _}, _}, handle_timer(Waiting)).

a_full_batch_goes_at_once() ->
    {[], Waiting} = add([1], gather(6)),
    ?assertMatch({{lane, [1, 2], _}, _}, ?COMMIT:add(lane, 2, 256 * 1024, Waiting)).

%% Returns a lane that has just sent the requests of this many callers in one batch.
gather(Callers) ->
    All = lists:seq(1, Callers),
    {Singles, Sending} = add(All, #{}),
    {_, _, LastEnded} = lists:last(Singles),
    {none, First} = ?COMMIT:handle_message(LastEnded, Sending),
    {[{lane, _, Ended}], Shared} = add(lists:sublist(All, length(Singles)), First),
    {none, Gathering} = ?COMMIT:handle_message(Ended, Shared),
    Gathering.

add(Requests, Lanes) ->
    {Batches, Next} = lists:mapfoldl(fun(Request, Acc) -> ?COMMIT:add(lane, Request, 10, Acc) end, Lanes, Requests),
    {[Batch || Batch <- Batches, Batch =/= none], Next}.

%% Skips the timers of earlier batches.
handle_timer(Lanes) ->
    receive
        {?COMMIT, _} = Message ->
            case ?COMMIT:handle_message(Message, Lanes) of
                {none, Next} when Next =/= #{} -> handle_timer(Next);
                Result -> Result
            end
    end.
