%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The hybrid logical clock: monotonicity, updates, the drift limit and encodings.
-module(barrel_p2p_hlc_tests).

-include_lib("eunit/include/eunit.hrl").

-define(LAST, 16#FFFFFFFFFFFF).

clock_test_() ->
    {setup, fun() -> ok = barrel_p2p_native:ensure_loaded() end, [
        fun stamps_grow/0,
        fun stamps_of_many_processes_differ/0,
        fun a_stamp_is_near_the_wall_clock/0,
        fun an_update_advances_the_clock_past_the_stamp/0,
        fun a_past_stamp_is_accepted/0,
        fun a_stamp_too_far_ahead_is_refused/0,
        fun the_drift_limit_is_configurable/0
    ]}.

stamps_grow() ->
    Stamps = [barrel_p2p_hlc:now() || _ <- lists:seq(1, 10000)],
    ?assertEqual(Stamps, lists:usort(Stamps)),
    _ = lists:foldl(
        fun(Next, Last) ->
            ?assertEqual(lt, barrel_p2p_hlc:compare(Last, Next)),
            Next
        end,
        hd(Stamps),
        tl(Stamps)
    ).

stamps_of_many_processes_differ() ->
    Take = fun() -> exit({stamps, [barrel_p2p_hlc:now() || _ <- lists:seq(1, 1000)]}) end,
    Takers = [spawn_monitor(Take) || _ <- lists:seq(1, 8)],
    Stamps = lists:append([
        receive
            {'DOWN', Monitor, process, Pid, {stamps, Some}} -> Some
        end
     || {Pid, Monitor} <- Takers
    ]),
    ?assertEqual(8000, length(lists:usort(Stamps))).

a_stamp_is_near_the_wall_clock() ->
    Before = erlang:system_time(millisecond),
    Wall = barrel_p2p_hlc:wall_time(barrel_p2p_hlc:now()),
    After = erlang:system_time(millisecond),
    %% other tests may have advanced the clock
    ?assert(Wall >= Before - 1000 andalso Wall =< After + 1000).

an_update_advances_the_clock_past_the_stamp() ->
    [
        begin
            Now = barrel_p2p_hlc:now(),
            Theirs = {hlc, barrel_p2p_hlc:wall_time(Now) + Ahead, Counter},
            {ok, Arrival} = barrel_p2p_hlc:update(Theirs),
            ?assertEqual(gt, barrel_p2p_hlc:compare(Arrival, Theirs)),
            ?assertEqual(gt, barrel_p2p_hlc:compare(Arrival, Now)),
            ?assertEqual(gt, barrel_p2p_hlc:compare(barrel_p2p_hlc:now(), Arrival))
        end
     || Ahead <- [0, 1, 20], Counter <- [0, 7, 16#FFFF]
    ].

a_past_stamp_is_accepted() ->
    Now = barrel_p2p_hlc:now(),
    {ok, Later} = barrel_p2p_hlc:update({hlc, 0, 0}),
    ?assertEqual(gt, barrel_p2p_hlc:compare(Later, Now)).

a_stamp_too_far_ahead_is_refused() ->
    Wall = erlang:system_time(millisecond),
    {error, {clock_drift, Ahead}} = barrel_p2p_hlc:update({hlc, Wall + 3600000, 0}),
    ?assert(Ahead > 3590000 andalso Ahead =< 3600000),
    ?assert(barrel_p2p_hlc:wall_time(barrel_p2p_hlc:now()) < Wall + 1800000),
    ?assertMatch({error, {clock_drift, _}}, barrel_p2p_hlc:update({hlc, ?LAST, 16#FFFF})).

the_drift_limit_is_configurable() ->
    Stamp = fun() -> {hlc, erlang:system_time(millisecond) + 5000, 0} end,
    ?assertMatch({error, {clock_drift, _}}, barrel_p2p_hlc:update(Stamp())),
    ok = application:set_env(barrel_p2p, max_clock_drift_ms, 10000),
    try
        ?assertMatch({ok, _}, barrel_p2p_hlc:update(Stamp()))
    after
        application:unset_env(barrel_p2p, max_clock_drift_ms)
    end.

%%%===================================================================
%%% Encodings
%%%===================================================================

encodings_sort_like_stamps_test() ->
    Stamps = [{hlc, Wall, Counter} || Wall <- [0, 1, 255, 256, ?LAST - 1, ?LAST], Counter <- [0, 1, 255, 256, 16#FFFF]],
    [
        ?assertEqual(
            [barrel_p2p_hlc:compare(A, B), order(A, B)],
            [order(barrel_p2p_hlc:to_binary(A), barrel_p2p_hlc:to_binary(B)), order(barrel_p2p_hlc:pack(A), barrel_p2p_hlc:pack(B))]
        )
     || A <- Stamps, B <- Stamps
    ].

the_binary_encoding_round_trips_test() ->
    [
        ?assertEqual(Stamp, barrel_p2p_hlc:from_binary(barrel_p2p_hlc:to_binary(Stamp)))
     || Stamp <- [{hlc, 0, 0}, {hlc, 1790000000000, 3}, {hlc, ?LAST, 16#FFFF}]
    ],
    ?assertEqual(<<0, 0, 0, 0, 0, 2, 0, 1>>, barrel_p2p_hlc:to_binary({hlc, 2, 1})),
    ?assertEqual(16#20001, barrel_p2p_hlc:pack({hlc, 2, 1})).

wall_time_and_logical_return_the_parts_test() ->
    ?assertEqual({5, 6}, {barrel_p2p_hlc:wall_time({hlc, 5, 6}), barrel_p2p_hlc:logical({hlc, 5, 6})}).

an_invalid_stamp_is_refused_test() ->
    [
        ?assertError(function_clause, barrel_p2p_hlc:pack(Bad))
     || Bad <- [now, {hlc, -1, 0}, {hlc, 0, 16#10000}, {hlc, ?LAST + 1, 0}, {hlc, 0.0, 0}, {0, 0}]
    ],
    ?assertError(function_clause, barrel_p2p_hlc:from_binary(<<1, 2, 3>>)).

order(A, B) when A < B -> lt;
order(A, B) when A > B -> gt;
order(_, _) -> eq.
