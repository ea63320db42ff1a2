%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The announcements and the gossip about one name of another node, in any order.
-module(barrel_p2p_service_announced_tests).

-include_lib("eunit/include/eunit.hrl").

-define(ANNOUNCED, barrel_p2p_service_announced).
-define(NODE, a@there).
-define(NODE_NAME, <<"a@there">>).
-define(REGISTERED, {service_registered, name, ?NODE}).
-define(UNREGISTERED, {service_unregistered, name, ?NODE}).
-define(DOWN(Reason), {service_down, name, ?NODE, Reason}).

announced_test_() ->
    Tests = [
        fun each_registration_is_shown_once_and_in_order/0,
        fun both_paths_report_a_change_once/0,
        fun a_late_announcement_does_not_show_an_ended_name/0,
        fun late_gossip_does_not_show_an_ended_name/0,
        fun an_overdue_registration_ends_with_the_answer/0,
        fun a_withdrawn_registration_can_return/0,
        fun a_registration_ends_with_its_node_and_can_return/0,
        fun a_registration_that_is_confirmed_after_a_reset_stays/0,
        fun an_unconfirmed_registration_expires/0,
        fun gossip_decides_after_the_expiry/0,
        fun a_stamp_makes_no_via_name_and_no_metadata/0,
        fun malformed_announcements_are_ignored/0,
        fun unconfirmed_changes_are_bounded/0
    ],
    [{timeout, 120, {spawn, {setup, local, fun start/0, Test}}} || Test <- Tests].

start() ->
    ok = barrel_p2p_term:create_counters(),
    barrel_p2p_services:create_tables().

%% Announcements keep their order, but any may be missing. Gossip omits changes that a later one
%% has replaced.
each_registration_is_shown_once_and_in_order() ->
    Seed = erlang:unique_integer([positive]) + os:system_time(),
    io:format("seed ~b~n", [Seed]),
    _ = rand:seed(exsss, Seed),
    lists:foreach(fun(_) -> check_random_schedule() end, lists:seq(1, 10000)).

both_paths_report_a_change_once() ->
    Changes = [{register, 1}, {exit, 1}, {register, 2}, {unregister, 2}],
    Expected = [?REGISTERED, ?DOWN(killed), ?REGISTERED, ?UNREGISTERED],
    Check = fun(Steps) ->
        ok = clear_tables(),
        ?assertEqual({Steps, {Expected, ?ANNOUNCED:new()}}, {Steps, run(Steps)})
    end,
    lists:foreach(Check, all_interleavings(tag(announce, Changes), tag(gossip, Changes))).

a_late_announcement_does_not_show_an_ended_name() ->
    Steps = tag(gossip, [{register, 1}, {unregister, 1}]) ++ [{announce, {register, 1}}],
    ?assertMatch({[?REGISTERED, ?UNREGISTERED], _}, run(Steps)).

late_gossip_does_not_show_an_ended_name() ->
    Steps = [{gossip, {register, 1}}, {announce, {exit, 1}}, {gossip, {update, 1}}],
    {Events, Announced} = run(Steps),
    ?assertEqual([?REGISTERED, ?DOWN(killed)], Events),
    ?assertEqual({[], ?ANNOUNCED:new()}, ?ANNOUNCED:expire(30000, [?NODE], Announced)).

an_overdue_registration_ends_with_the_answer() ->
    {_, Announced} = run([{announce, {register, 1}}]),
    ?assertEqual(#{}, ?ANNOUNCED:questions(999, Announced)),
    ?assertEqual(#{?NODE => [{key(), 1}]}, ?ANNOUNCED:questions(1000, Announced)),
    {Events, Ended} = run([{announce, {unregister, 1}}, {gossip, {register, 1}}], Announced),
    ?assertEqual({[?UNREGISTERED], #{}}, {Events, ?ANNOUNCED:questions(1000, Ended)}).

a_withdrawn_registration_can_return() ->
    Steps = [{announce, {register, 1}}, {announce, {withdraw, 1}}, {gossip, {register, 1}}],
    ?assertMatch({[?REGISTERED, ?UNREGISTERED, ?REGISTERED], _}, run(Steps)).

a_registration_ends_with_its_node_and_can_return() ->
    {_, Announced} = run([{announce, {register, 1}}]),
    ?assertEqual({[], Announced}, ?ANNOUNCED:remove_node(<<"b@there">>, left, Announced)),
    {Events, Removed} = ?ANNOUNCED:remove_node(?NODE_NAME, unreachable, Announced),
    ?assertEqual([?DOWN(noconnection)], Events),
    ?assertMatch({[?REGISTERED], _}, run([{gossip, {register, 1}}], Removed)).

a_registration_that_is_confirmed_after_a_reset_stays() ->
    {_, Announced} = run([{announce, {register, 1}}]),
    {[], Reset} = ?ANNOUNCED:apply_event(services_reset, Announced),
    ?assertEqual({[], ?ANNOUNCED:new()}, run([{gossip, {register, 1}}], Reset)),
    ?assertEqual([], barrel_p2p_services:apply_event(services_complete)),
    ?assertEqual([pid(1)], barrel_p2p_services:pids(name)).

an_unconfirmed_registration_expires() ->
    {_, First} = run([{announce, {register, 1}}]),
    ?assertEqual({[], First}, ?ANNOUNCED:expire(29999, [?NODE], First)),
    Undone = {[?DOWN(noconnection)], ?ANNOUNCED:new()},
    ?assertEqual(Undone, ?ANNOUNCED:expire(30000, [?NODE], First)),
    {_, Second} = run([{announce, {register, 2}}]),
    ?assertEqual(Undone, ?ANNOUNCED:expire(0, [], Second)).

gossip_decides_after_the_expiry() ->
    {_, Announced} = run([{announce, {register, 1}}]),
    Unstamped = {service_up, ?NODE_NAME, key(), barrel_p2p_services:entry(pid(2), #{})},
    {[], Held} = ?ANNOUNCED:apply_event(Unstamped, Announced),
    _ = ?ANNOUNCED:expire(30000, [?NODE], Held),
    ?assertEqual([pid(2)], barrel_p2p_services:pids(name)).

a_stamp_makes_no_via_name_and_no_metadata() ->
    _ = run([{announce, {register, 1}}]),
    ?assertEqual([{pid(1), #{}}], barrel_p2p_services:entries(name)),
    ?assertEqual([], barrel_p2p_services:holders(name)).

malformed_announcements_are_ignored() ->
    Before = barrel_p2p_term:stats(),
    Changes = [
        unknown,
        {registered, name, value},
        {registered, <<>>, value(1, #{})},
        {registered, key(), <<131>>},
        {registered, key(), barrel_p2p_services:entry(pid(1), #{})},
        {ended, <<>>, 1, unregistered},
        {ended, key(), none, {exited, none}}
    ],
    None = ?ANNOUNCED:new(),
    [?assertEqual({[], None}, ?ANNOUNCED:accept(0, ?NODE, Change, None)) || Change <- Changes],
    ?assertEqual(Before, barrel_p2p_term:stats()).

unconfirmed_changes_are_bounded() ->
    Accept = fun(Number, Announced) ->
        Change = {registered, barrel_p2p_canonical:encode(Number), value(Number, #{})},
        element(2, ?ANNOUNCED:accept(0, ?NODE, Change, Announced))
    end,
    _ = lists:foldl(Accept, ?ANNOUNCED:new(), lists:seq(1, 66000)),
    ?assertMatch(#{names := 65536}, barrel_p2p_services:stats()).

%%%===================================================================
%%% Internal
%%%===================================================================

check_random_schedule() ->
    ok = clear_tables(),
    Lives = lists:flatmap(fun random_life/1, lists:seq(1, 4)),
    Changes = lists:sublist(Lives, rand:uniform(length(Lives))),
    Announcements = [Change || {Verb, _} = Change <- Changes, Verb =/= update, rand:uniform(5) > 1],
    Gossip = [Change || Change <- lists:droplast(Changes), rand:uniform(2) > 1] ++ [lists:last(Changes)],
    Steps = interleave(tag(announce, Announcements), tag(gossip, Gossip)),
    Observe = fun(Step, Announced) ->
        {_, Next} = run([Step], Announced),
        {shown(), Next}
    end,
    {Seen, Announced} = lists:mapfoldl(Observe, ?ANNOUNCED:new(), Steps),
    Appearances = [Number || [Number] <- without_repeats(Seen)],
    ?assertEqual({Steps, lists:usort(Appearances)}, {Steps, Appearances}),
    Current = [Number || {Verb, Number} <- [lists:last(Changes)], Verb =:= register orelse Verb =:= update],
    Asked = [Stamp || {_, Stamp} <- maps:get(?NODE, ?ANNOUNCED:questions(1000, Announced), [])],
    {_, Answered} = run([{announce, {unregister, Stamp}} || Stamp <- Asked -- Current], Announced),
    ?assertEqual({Steps, Current}, {Steps, shown()}),
    ?assertEqual({Steps, {[], ?ANNOUNCED:new()}}, {Steps, ?ANNOUNCED:expire(30000, [?NODE], Answered)}).

random_life(Number) ->
    Updates = lists:duplicate(rand:uniform(2) - 1, {update, Number}),
    End = lists:nth(rand:uniform(2), [exit, unregister]),
    [{register, Number}] ++ Updates ++ [{End, Number}].

shown() ->
    [Stamp || {ok, Stamp} <- [barrel_p2p_services:find_stamp(name, ?NODE)]].

without_repeats([Same, Same | Rest]) -> without_repeats([Same | Rest]);
without_repeats([First | Rest]) -> [First | without_repeats(Rest)];
without_repeats([]) -> [].

interleave([], Second) ->
    Second;
interleave([Next | Rest] = First, Second) ->
    case rand:uniform(2) of
        1 -> [Next | interleave(Rest, Second)];
        2 -> interleave(Second, First)
    end.

all_interleavings([A | As], [B | Bs]) ->
    [[A | Rest] || Rest <- all_interleavings(As, [B | Bs])] ++
        [[B | Rest] || Rest <- all_interleavings([A | As], Bs)];
all_interleavings(As, Bs) ->
    [As ++ Bs].

tag(Path, Changes) ->
    [{Path, Change} || Change <- Changes].

run(Steps) ->
    run(Steps, ?ANNOUNCED:new()).

run(Steps, Announced) ->
    {Events, Last} = lists:mapfoldl(fun step/2, Announced, Steps),
    {lists:append(Events), Last}.

step({announce, Change}, Announced) -> ?ANNOUNCED:accept(0, ?NODE, to_announcement(Change), Announced);
step({gossip, Change}, Announced) -> ?ANNOUNCED:apply_event(to_event(Change), Announced).

to_announcement({register, Stamp}) -> {registered, key(), value(Stamp, #{})};
to_announcement({unregister, Stamp}) -> {ended, key(), Stamp, unregistered};
to_announcement({withdraw, Stamp}) -> {ended, key(), Stamp, withdrawn};
to_announcement({exit, Stamp}) -> {ended, key(), Stamp, {exited, barrel_p2p_services:exit_note(killed)}}.

to_event({register, Stamp}) -> {service_up, ?NODE_NAME, key(), value(Stamp, #{})};
to_event({update, Stamp}) -> {service_up, ?NODE_NAME, key(), value(Stamp, #{updated => true})};
to_event({unregister, Stamp}) -> {service_down, ?NODE_NAME, key(), value(Stamp, #{}), removed};
to_event({exit, _Stamp}) -> {service_up, ?NODE_NAME, key(), barrel_p2p_services:exit_note(killed)}.

key() ->
    barrel_p2p_canonical:encode(name).

value(Stamp, Meta) ->
    barrel_p2p_services:entry(pid(Stamp), barrel_p2p_services:mark_service(Meta, Stamp)).

pid(Number) ->
    binary_to_term(<<131, 88, 119, 7, "a@there", (Number rem 32768):32, 0:32, 1:32>>).

clear_tables() ->
    true = ets:delete_all_objects(barrel_p2p_services),
    barrel_p2p_services:forget_node(?NODE).
