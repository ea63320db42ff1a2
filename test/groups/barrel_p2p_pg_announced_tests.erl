%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Announcements and gossip in any order. The node of the test stands for the other node.
-module(barrel_p2p_pg_announced_tests).

-include_lib("eunit/include/eunit.hrl").

-define(ANNOUNCED, barrel_p2p_pg_announced).
-define(ORDER, barrel_p2p_pg_order).

%% Announcements keep their order, but any may be missing. Gossip reorders entries, and omits a
%% membership that its note has replaced.
each_change_is_reported_once_and_in_order_test_() ->
    {timeout, 120, fun() ->
        Seed = erlang:unique_integer([positive]) + os:system_time(),
        io:format("seed ~b~n", [Seed]),
        _ = rand:seed(exsss, Seed),
        lists:foreach(fun(_) -> check_random_schedule() end, lists:seq(1, 2000))
    end}.

an_announcement_does_not_overtake_a_missing_change_test() ->
    {Reported, _} = run([{gossip, join(1)}, {announce, join(3)}, {announce, join(2)}]),
    ?assertEqual([{join, 1}, {join, 2}], Reported).

gossip_does_not_repeat_an_announced_change_test() ->
    {_, Announced} = run([{announce, join(1)}, {announce, join(2)}, {announce, leave(3, 2)}]),
    Puts = [{put, node(), Id, Value} || {_, Id, _, Value} <- [join(1), leave(3, 2)]],
    {Update, Confirmed} = ?ANNOUNCED:confirm({events, Puts}, Announced),
    ?assertEqual({events, []}, Update),
    ?assert(?ANNOUNCED:is_empty(Confirmed)).

a_run_does_not_begin_with_a_leave_test() ->
    ?assertMatch({[], _}, run([{announce, leave(2, 1)}])).

an_unconfirmed_join_is_undone_after_its_time_test() ->
    Steps = [{announce, join(1)}, {announce, join(2)}, {announce, leave(3, 2)}, {announce, join(4)}],
    {_, Announced} = run(Steps ++ [{gossip, join(1)}]),
    ?assertEqual({{events, []}, Announced}, ?ANNOUNCED:expire(29999, [node()], Announced)),
    {Update, Expired} = ?ANNOUNCED:expire(30000, [node()], Announced),
    ?assertEqual({events, [{leave, node(), 4}]}, Update),
    ?assert(?ANNOUNCED:is_empty(Expired)).

an_unconfirmed_join_is_undone_when_its_scope_or_node_is_gone_test() ->
    {_, Announced} = run([{announce, join(1)}, {announce, join(2)}, {gossip, join(1)}]),
    Undone = {events, [{leave, node(), 2}]},
    ?assertMatch({Undone, _}, ?ANNOUNCED:handle_down(self(), killed, Announced)),
    ?assertMatch({Undone, _}, ?ANNOUNCED:expire(0, [], Announced)),
    ?assertMatch({{events, []}, _}, ?ANNOUNCED:handle_down(self(), noconnection, Announced)).

an_unconfirmed_join_is_undone_once_when_its_scope_says_that_it_has_ended_test() ->
    {_, Announced} = run([{announce, join(1)}, {announce, join(2)}, {gossip, join(1)}]),
    ?assertEqual(#{}, ?ANNOUNCED:questions(999, Announced)),
    ?assertEqual(#{node() => #{self() => [2]}}, ?ANNOUNCED:questions(1000, Announced)),
    {Update, Ended} = ?ANNOUNCED:handle_ended(node(), [1, 2, 2], Announced),
    ?assertEqual({events, [{leave, node(), 2}]}, Update),
    ?assertEqual(#{}, ?ANNOUNCED:questions(1000, Ended)),
    Late = {events, [{put, node(), 2, membership(2)}]},
    ?assertMatch({{events, []}, _}, ?ANNOUNCED:confirm(Late, Ended)),
    %% later changes wait for the number of the leave
    Note = {events, [{put, node(), 2, element(4, leave(3, 2))}]},
    ?assertMatch({Note, _}, ?ANNOUNCED:confirm(Note, Ended)).

a_withdrawn_membership_ends_its_announced_join_test() ->
    {_, Announced} = run([{announce, join(1)}]),
    Put = {put, node(), barrel_p2p_entries:to_withdrawn(1), membership(1)},
    {Update, Confirmed} = ?ANNOUNCED:confirm({events, [Put]}, Announced),
    ?assertEqual({events, [Put, {remove, node(), 1}]}, Update),
    ?assert(?ANNOUNCED:is_empty(Confirmed)).

a_snapshot_replaces_all_announcements_test() ->
    {_, Announced} = run([{announce, join(1)}]),
    {Update, Confirmed} = ?ANNOUNCED:confirm({snapshot, []}, Announced),
    ?assertEqual({snapshot, []}, Update),
    ?assert(?ANNOUNCED:is_empty(Confirmed)).

unconfirmed_changes_are_bounded_test_() ->
    {timeout, 120, fun() ->
        Changes = [join(Id) || Id <- lists:seq(1, 70000)],
        {{events, Events}, _, _} = ?ANNOUNCED:accept(0, self(), Changes, ?ORDER:new(), ?ANNOUNCED:new()),
        ?assertEqual(65536, length(Events))
    end}.

%%%===================================================================
%%% Internal
%%%===================================================================

check_random_schedule() ->
    Changes = random_changes(2, 20, [1]),
    Announcements = [{announce, Change} || Change <- Changes, rand:uniform(10) > 1],
    Gossip = [{gossip, Change} || Change <- without_replaced(shuffle(Changes), [])],
    {Reported, Announced} = run([{gossip, join(1)} | interleave(Announcements, Gossip)]),
    Expected = [{verb(Change), Id} || {_, Id, _, _} = Change <- [join(1) | Changes]],
    ?assertEqual(Expected, Reported),
    ?assert(?ANNOUNCED:is_empty(Announced)).

random_changes(Number, Last, _Members) when Number > Last ->
    [];
random_changes(Number, Last, Members) ->
    case {shuffle(Members), rand:uniform(2)} of
        {[Id | Rest], 1} -> [leave(Number, Id) | random_changes(Number + 1, Last, Rest)];
        _ -> [join(Number) | random_changes(Number + 1, Last, [Number | Members])]
    end.

without_replaced([], _Written) ->
    [];
without_replaced([{Number, Id, _, _} = Change | Rest], Written) ->
    case Number =:= Id andalso lists:member(Id, Written) of
        true -> without_replaced(Rest, Written);
        false -> [Change | without_replaced(Rest, [Id | Written])]
    end.

shuffle(List) ->
    [Element || {_, Element} <- lists:sort([{rand:uniform(), Element} || Element <- List])].

interleave([], Right) ->
    Right;
interleave([First | Left], Right) ->
    case rand:uniform(2) of
        1 -> [First | interleave(Left, Right)];
        2 -> interleave(Right, [First | Left])
    end.

%% Returns the joins and leaves that the scope would send to a monitor, and the final state.
run(Steps) ->
    {Events, _, Announced} = lists:foldl(fun step/2, {[], ?ORDER:new(), ?ANNOUNCED:new()}, Steps),
    {to_changes(Events, []), Announced}.

step({announce, Change}, {Events, Order, Announced}) ->
    {{events, New}, NewOrder, Accepted} = ?ANNOUNCED:accept(0, self(), [Change], Order, Announced),
    {Events ++ New, NewOrder, Accepted};
step({gossip, {_, Id, _, Value}}, {Events, Order, Announced}) ->
    {Update, Confirmed} = ?ANNOUNCED:confirm({events, [{put, node(), Id, Value}]}, Announced),
    {{events, New}, NewOrder} = ?ORDER:apply_update(0, Update, Order),
    {Events ++ New, NewOrder, Confirmed}.

%% Like barrel_p2p_pg_remote, this ignores an event that changes nothing.
to_changes([], _Shown) ->
    [];
to_changes([Event | Events], Shown) ->
    Id = element(3, Event),
    case {element(1, Event), lists:member(Id, Shown)} of
        {put, false} -> [{join, Id} | to_changes(Events, [Id | Shown])];
        {leave, true} -> [{leave, Id} | to_changes(Events, Shown -- [Id])];
        _ -> to_changes(Events, Shown)
    end.

verb({Id, Id, _, _}) -> join;
verb(_) -> leave.

join(Id) ->
    {Id, Id, self(), membership(Id)}.

leave(Number, Id) ->
    {Number, Id, self(), barrel_p2p_term:encode(?ORDER:leave_note(Number, {Id, self()}))}.

membership(Id) ->
    barrel_p2p_term:encode({Id, self()}).
