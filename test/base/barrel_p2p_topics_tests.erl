%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Subscriptions of each kind cost what they deliver. The cost is the reductions of the server.
-module(barrel_p2p_topics_tests).

-include_lib("eunit/include/eunit.hrl").

topics_test_() ->
    Tests = [
        fun equal_numbers_are_distinct_topics_after_a_restart/0,
        fun tags_cost_what_they_deliver/0,
        fun names_cost_what_they_deliver/0,
        fun patterns_cost_what_they_deliver/0,
        fun monitors_of_groups_cost_what_they_deliver/0,
        fun subscribers_of_maps_and_members_have_a_constant_cost/0,
        fun subscribers_of_partitions_have_a_constant_cost/0,
        fun subscribers_of_reminders_have_a_constant_cost/0
    ],
    Each = [{timeout, 120, {spawn, Test}} || Test <- Tests],
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, Each}.

the_index_finds_the_patterns_that_match_test() ->
    Parts = [a, 1, 1.0, "a", [], <<"a">>, {}, {a}, {a, 1}, [a | 1], #{a => 1}, #{a => 1, b => 2}, other],
    Variables = ['_', '$1', '$a', [a | '_'], [{'$1'}], {a, '_'}, #{a => '_'}],
    Names = with_pairs(Parts),
    Patterns = with_pairs(Parts ++ Variables),
    Empty = barrel_p2p_service_patterns:new(),
    Index = lists:foldl(fun barrel_p2p_service_patterns:add/2, Empty, Patterns),
    Check = fun(Name) ->
        Expected = [P || P <- Patterns, ets:test_ms({Name}, [{{P}, [], [true]}]) =:= {ok, true}],
        Found = barrel_p2p_service_patterns:find(Name, Index),
        ?assertEqual({Name, [], []}, {Name, Expected -- Found, Found -- Expected})
    end,
    lists:foreach(Check, Names),
    ?assertEqual(Empty, lists:foldl(fun barrel_p2p_service_patterns:remove/2, Index, Patterns)).

with_pairs(Terms) ->
    Pairs = [{First, Second} || First <- Terms, Second <- Terms],
    maps:keys(maps:from_keys(Terms ++ Pairs, [])).

equal_numbers_are_distinct_topics_after_a_restart() ->
    First = barrel_p2p_topics:restore(?MODULE),
    lists:foreach(fun(Topic) -> barrel_p2p_topics:add(self(), Topic, First) end, [1, 1.0, 1, '_']),
    Restored = barrel_p2p_topics:restore(?MODULE),
    ok = barrel_p2p_topics:send(none, [2], Restored),
    ok = barrel_p2p_topics:send(once, [1, 1.0], Restored),
    ?assertEqual({messages, [once]}, process_info(self(), messages)),
    Unused = barrel_p2p_topics:remove(self(), Restored),
    ?assertEqual({3, []}, {length(Unused), Unused -- [1, 1.0, '_']}),
    ?assertEqual([], barrel_p2p_topics:list(Restored)),
    ?assertEqual([], barrel_p2p_topics:list(barrel_p2p_topics:restore(?MODULE))).

tags_cost_what_they_deliver() ->
    Subscribe = fun(Number) -> barrel_p2p_plumtree:subscribe(self(), {user, Number}) end,
    Deliver = fun(Number) -> barrel_p2p_plumtree:broadcast({user, Number}, hint) end,
    check_costs(barrel_p2p_plumtree, Subscribe, Deliver).

names_cost_what_they_deliver() ->
    Subscribe = fun(Number) -> barrel_p2p:subscribe_services(self(), {name, {user, Number, a}}) end,
    check_costs(barrel_p2p_registry, Subscribe, fun register_briefly/1).

patterns_cost_what_they_deliver() ->
    Subscribe = fun(Number) -> barrel_p2p:subscribe_services(self(), {match, {user, Number, '_'}}) end,
    check_costs(barrel_p2p_registry, Subscribe, fun register_briefly/1).

monitors_of_groups_cost_what_they_deliver() ->
    {ok, Scope} = barrel_p2p_pg:start_link(?MODULE),
    Subscribe = fun(Number) -> barrel_p2p_pg:monitor(?MODULE, Number) end,
    Deliver = fun(Number) ->
        ok = barrel_p2p_pg:join(?MODULE, Number, self()),
        barrel_p2p_pg:leave(?MODULE, Number, self())
    end,
    check_costs(Scope, Subscribe, Deliver),
    gen_server:stop(Scope).

%% Each of these subscribers gets each event.
subscribers_of_maps_and_members_have_a_constant_cost() ->
    {ok, Map} = barrel_p2p_map:new(m),
    check_many_processes(Map, fun(Pid) -> barrel_p2p_map:subscribe(m, Pid) end),
    check_many_processes(barrel_p2p_events, fun barrel_p2p_events:subscribe/1).

subscribers_of_partitions_have_a_constant_cost() ->
    check_many_processes(barrel_p2p_ring_default, fun barrel_p2p:subscribe_shard/1).

subscribers_of_reminders_have_a_constant_cost() ->
    check_many_processes(barrel_p2p_reminder_server, fun barrel_p2p:subscribe_reminders/1),
    AddWorker = fun(Pid) -> barrel_p2p:subscribe_reminders(Pid, #{queue => q}) end,
    check_many_processes(barrel_p2p_reminder_server, AddWorker).

check_many_processes(Server, Subscribe) ->
    SubscribeAnother = fun(_) -> ok = Subscribe(spawn_link(timer, sleep, [infinity])) end,
    check_costs(Server, SubscribeAnother, fun(_) -> ok end).

register_briefly(Number) ->
    ok = barrel_p2p:register_service({user, Number, a}),
    barrel_p2p:unregister_service({user, Number, a}).

check_costs(Name, Subscribe, Deliver) when is_atom(Name) ->
    check_costs(whereis(Name), Subscribe, Deliver);
check_costs(Server, Subscribe, Deliver) ->
    [Few, Many] = [measure(Server, Subscribe, Deliver, Count) || Count <- [1000, 10000]],
    Compare = fun(Step, Cost) ->
        ?assertMatch({_, Small, Large} when Large < 3 * Small, {Step, maps:get(Step, Few), Cost})
    end,
    maps:foreach(Compare, Many).

%% Returns the cost of one subscription, of its end, and of a delivery.
measure(Server, Subscribe, Deliver, Count) ->
    Test = self(),
    AtStart = reductions(Server),
    Subscriber = spawn(fun() ->
        lists:foreach(Subscribe, lists:seq(1, Count)),
        Test ! subscribed,
        timer:sleep(infinity)
    end),
    receive
        subscribed -> ok
    end,
    Subscribed = reductions(Server),
    Deliveries = [measure_delivery(Server, Deliver, Number) || Number <- lists:seq(1, 99)],
    Delivered = reductions(Server),
    true = exit(Subscriber, kill),
    test_groups:await(fun() -> has_forgotten(Server, Subscriber) end),
    #{
        subscribe => (Subscribed - AtStart) / Count,
        %% the median, because a garbage collection counts as reductions too
        deliver => lists:nth(50, lists:sort(Deliveries)),
        exit => (reductions(Server) - Delivered) / Count
    }.

measure_delivery(Server, Deliver, Number) ->
    Before = reductions(Server),
    ok = Deliver(Number),
    reductions(Server) - Before.

%% A few processes of the library may subscribe too.
has_forgotten(Server, Subscriber) ->
    {monitors, Monitors} = process_info(Server, monitors),
    length(Monitors) < 10 andalso not lists:member({process, Subscriber}, Monitors).

reductions(Server) ->
    _ = sys:statistics(Server, get),
    element(2, process_info(Server, reductions)).
