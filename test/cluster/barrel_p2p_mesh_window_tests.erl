%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% How many attempts of a full mesh run at once, in virtual time.
-module(barrel_p2p_mesh_window_tests).

-include_lib("eunit/include/eunit.hrl").

-define(WINDOW, barrel_p2p_mesh_window).

quick_attempts_double_the_window_up_to_its_limit_test() ->
    ?assertEqual([4, 8, 16, 16], sizes(4, fun(Attempts, Window) -> finish(Attempts, 10, Window) end)).

slow_attempts_leave_two_at_once_test() ->
    ?assertEqual([4, 2, 2], sizes(3, fun(Attempts, Window) -> finish(Attempts, 5000, Window) end)).

attempts_whose_peers_answer_keep_their_slots_test() ->
    Check = fun(_Attempts, Window) -> ?WINDOW:check(fun(_) -> true end, 60000, Window) end,
    ?assertEqual([4, 0], sizes(2, Check)).

silent_peers_make_room_for_the_others_up_to_a_limit_test() ->
    Check = fun(_Attempts, Window) -> ?WINDOW:check(fun(_) -> false end, ?WINDOW:check_ms(), Window) end,
    ?assertEqual([4, 8, 16, 16, 16, 0], sizes(6, Check)).

a_young_attempt_is_not_silent_test() ->
    Check = fun(_Attempts, Window) -> ?WINDOW:check(fun(_) -> false end, ?WINDOW:check_ms() - 1, Window) end,
    ?assertEqual([4, 0], sizes(2, Check)).

the_end_of_a_silent_attempt_does_not_narrow_the_window_test() ->
    Fail = fun(Attempts, Window) -> finish(Attempts, 7000, ?WINDOW:check(fun(_) -> false end, 1000, Window)) end,
    ?assertEqual([4, 8], sizes(2, Fail)).

%% Returns how many attempts begin in each round. All begin at the time 0.
sizes(Rounds, Next) ->
    Round = fun(_Number, Before) ->
        {Attempts, Full} = fill([], Before),
        {length(Attempts), Next(Attempts, Full)}
    end,
    {Sizes, _Window} = lists:mapfoldl(Round, ?WINDOW:new(), lists:seq(1, Rounds)),
    Sizes.

fill(Attempts, Window) ->
    Attempt = make_ref(),
    case ?WINDOW:has_room(Window) of
        true -> fill([Attempt | Attempts], ?WINDOW:add(Attempt, 'peer@host', 0, Window));
        false -> {Attempts, Window}
    end.

finish(Attempts, NowMs, Window) ->
    lists:foldl(fun(Attempt, Before) -> ?WINDOW:remove(Attempt, NowMs, Before) end, Window, Attempts).
