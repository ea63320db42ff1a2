%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Broadcasts on a single node: delivery and refusals.
-module(barrel_p2p_plumtree_tests).

-include_lib("eunit/include/eunit.hrl").

broadcast_test_() ->
    {foreach, fun start/0, fun stop/1, [
        fun a_subscriber_gets_each_message_once/0,
        fun a_subscriber_of_tags_gets_only_them/0,
        fun only_a_process_subscribes/0,
        fun an_unsubscribed_process_gets_nothing/0,
        fun a_dead_subscriber_is_forgotten/0,
        fun more_than_a_mebibyte_is_refused/0,
        fun undecodable_messages_are_counted/0,
        fun statistics_are_zero_without_neighbours/0
    ]}.

a_subscriber_gets_each_message_once() ->
    ok = barrel_p2p_plumtree:subscribe(self()),
    ok = barrel_p2p_plumtree:subscribe(self(), tag),
    ok = barrel_p2p_plumtree:subscribe(self()),
    [?assertEqual(ok, barrel_p2p_plumtree:broadcast(tag, N)) || N <- [1, 2]],
    ?assertEqual(ok, barrel_p2p_plumtree:broadcast({other, 1.0}, #{})),
    ?assertEqual([{tag, 1}, {tag, 2}, {{other, 1.0}, #{}}], messages()).

a_subscriber_of_tags_gets_only_them() ->
    ok = barrel_p2p_plumtree:subscribe(self(), one),
    ok = barrel_p2p_plumtree:subscribe(self(), two),
    ok = barrel_p2p_plumtree:subscribe(self(), one),
    [ok = barrel_p2p_plumtree:broadcast(Tag, x) || Tag <- [one, two, three]],
    ?assertEqual([{one, x}, {two, x}], messages()).

only_a_process_subscribes() ->
    ?assertError(function_clause, barrel_p2p_plumtree:subscribe(a_name)),
    ?assertError(function_clause, barrel_p2p_plumtree:subscribe(a_name, tag)).

an_unsubscribed_process_gets_nothing() ->
    ok = barrel_p2p_plumtree:subscribe(self()),
    ok = barrel_p2p_plumtree:unsubscribe(self()),
    ok = barrel_p2p_plumtree:broadcast(tag, x),
    ?assertEqual([], messages()),
    ?assertEqual(ok, barrel_p2p_plumtree:unsubscribe(self())).

a_dead_subscriber_is_forgotten() ->
    {Pid, Monitor} = spawn_monitor(fun() -> ok = barrel_p2p_plumtree:subscribe(self(), of_the_dead) end),
    receive
        {'DOWN', Monitor, process, Pid, Reason} -> ?assertEqual(normal, Reason)
    end,
    test_groups:await(fun() ->
        Subscribers = test_state:get(barrel_p2p_plumtree, subscribers),
        not barrel_p2p_topics:has_subscribers({tag, of_the_dead}, Subscribers)
    end).

more_than_a_mebibyte_is_refused() ->
    ok = barrel_p2p_plumtree:subscribe(self(), size),
    ?assertEqual(ok, barrel_p2p_plumtree:broadcast(size, binary:copy(<<0>>, 1048576 - 128))),
    ?assertEqual({error, too_large}, barrel_p2p_plumtree:broadcast(size, binary:copy(<<0>>, 1048576))),
    VeryLarge = binary:copy(<<0>>, 100 bsl 20),
    Broadcast = fun() -> barrel_p2p_plumtree:broadcast(size, VeryLarge) end,
    ?assertEqual({{error, too_large}, []}, test_calls:during(Broadcast, [{erlang, term_to_binary, 2}])),
    ?assertMatch([{size, _}], messages()).

undecodable_messages_are_counted() ->
    ok = barrel_p2p_plumtree:subscribe(self()),
    [ok = barrel_p2p_plumtree:received(Body) || Body <- [<<>>, <<131, 119, 4, "\xff\xff\xff\xff">>, term_to_binary(no_pair)]],
    ?assertEqual([], messages()),
    ?assertMatch(#{undecodable := 3}, barrel_p2p_plumtree:get_stats()).

statistics_are_zero_without_neighbours() ->
    Keys = [
        eager_peers, lazy_peers, cached_messages, pending_ihaves, broadcasts, gossip_sent, gossip_received, duplicates,
        ihave_sent, ihave_received, graft_sent, graft_received, prune_sent, prune_received, lost, undecodable
    ],
    Stats = barrel_p2p_plumtree:get_stats(),
    ?assertEqual([], Keys -- maps:keys(Stats)),
    ?assertEqual(0, lists:sum(maps:values(Stats))).

%%%===================================================================
%%% Internal
%%%===================================================================

start() ->
    ok = barrel_p2p_native:ensure_loaded(),
    {ok, Sup} = barrel_p2p_sup:start_link(),
    unlink(Sup),
    Sup.

stop(Sup) ->
    Monitor = erlang:monitor(process, Sup),
    exit(Sup, shutdown),
    receive
        {'DOWN', Monitor, process, Sup, _} -> ok
    end.

%% Returns all messages so far. The call is a barrier: its reply comes after the server's earlier messages.
messages() ->
    _ = gen_server:call(barrel_p2p_plumtree, barrier),
    received().

received() ->
    receive
        {plumtree_broadcast, Message} -> [Message | received()]
    after 0 -> []
    end.
