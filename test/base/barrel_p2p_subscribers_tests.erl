%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The bookkeeping of subscribers. Each test is the server, in a process of its own.
-module(barrel_p2p_subscribers_tests).

-include_lib("eunit/include/eunit.hrl").

subscribers_test_() ->
    [{spawn, Test} || Test <- [fun a_subscriber_has_one_monitor_until_it_is_removed/0, fun a_message_reaches_the_subscribers/0]].

a_subscriber_has_one_monitor_until_it_is_removed() ->
    Pid = spawn(fun() -> receive stop -> ok end end),
    Twice = barrel_p2p_subscribers:put(Pid, second, barrel_p2p_subscribers:put(Pid, first, barrel_p2p_subscribers:new())),
    ?assertEqual({[{Pid, second}], {monitors, [{process, Pid}]}}, {barrel_p2p_subscribers:to_list(Twice), process_info(self(), monitors)}),
    Removed = barrel_p2p_subscribers:remove(Pid, barrel_p2p_subscribers:remove(Pid, Twice)),
    ?assertEqual({none, {monitors, []}}, {barrel_p2p_subscribers:get(Pid, Removed, none), process_info(self(), monitors)}),
    ?assertEqual(1, barrel_p2p_subscribers:count(barrel_p2p_subscribers:put(Pid, again, Removed))),
    Pid ! stop,
    ?assertMatch({subscriber_down, _, process, Pid, normal}, receive Message -> Message end).

a_message_reaches_the_subscribers() ->
    Subscribers = barrel_p2p_subscribers:put(self(), red, barrel_p2p_subscribers:new()),
    ok = barrel_p2p_subscribers:send(all, Subscribers),
    ?assertEqual(all, receive Message -> Message end).
