%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Nodes with different protocol versions. The other version is a test build that imitates one. Each case connects in
%%% both directions.
-module(versions_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0, init_per_suite/1, end_per_suite/1]).
-export([
    another_hello_version_is_refused_and_both_are_logged/1,
    another_gossip_version_is_refused_and_both_are_logged/1,
    a_common_gossip_version_is_enough/1,
    features_that_one_side_has_are_ignored/1
]).

-define(WAIT_MS, 20000).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [
        another_hello_version_is_refused_and_both_are_logged,
        another_gossip_version_is_refused_and_both_are_logged,
        a_common_gossip_version_is_enough,
        features_that_one_side_has_are_ignored
    ].

init_per_suite(Config) ->
    test_build:init(Config).

end_per_suite(_Config) ->
    ok.

%%%===================================================================
%%% Cases
%%%===================================================================

%% The acceptor logs both versions. The initiator receives only the close code.
another_hello_version_is_refused_and_both_are_logged(Config) ->
    {Own, Other} = pair(Config, "hello:9"),
    ?assertEqual(pang, cluster:call(Own, net_adm, ping, [Other])),
    _ = cluster:await_log(Other, cluster:has_text(["version 1 of the hello", "version 9"]), ?WAIT_MS),
    _ = cluster:await_log(Own, cluster:has_text(["refused this node", "version"]), ?WAIT_MS),
    ?assertEqual(pang, cluster:call(Other, net_adm, ping, [Own])),
    _ = cluster:await_log(Own, cluster:has_text(["version 9 of the hello", "version 1"]), ?WAIT_MS),
    _ = cluster:await_log(Other, cluster:has_text(["refused this node", "version"]), ?WAIT_MS),
    ?assertMatch({error, _}, join(Own, Other)).

%% The distribution is unaffected.
another_gossip_version_is_refused_and_both_are_logged(Config) ->
    {Own, Other} = pair(Config, "gossip:7-8"),
    ?assertEqual(pong, cluster:call(Own, net_adm, ping, [Other])),
    lists:foreach(
        fun({From, To}) -> ok = cluster:call(From, barrel_p2p, join, [To]) end,
        [{Own, Other}, {Other, Own}]
    ),
    {Range, "7-8"} = await_logged_ranges(Own),
    ?assertMatch("3-" ++ _, Range),
    ?assertEqual({"7-8", Range}, await_logged_ranges(Other)),
    ?assertEqual([Own], cluster:call(Own, barrel_p2p, members, [])),
    ?assertEqual([Other], cluster:call(Other, barrel_p2p, members, [])),
    ?assertEqual(pong, cluster:call(Other, net_adm, ping, [Own])).

%% Returns the gossip versions of the node and those of its peer.
await_logged_ranges(Node) ->
    Event = cluster:await_log(Node, cluster:has_text(["no version of the gossip"]), ?WAIT_MS),
    Text = logger_formatter:format(Event, #{single_line => true}),
    Options = [unicode, {capture, all_but_first, list}],
    {match, [Ours]} = re:run(Text, "ours\\W+(\\d+-\\d+)", Options),
    {match, [Theirs]} = re:run(Text, "theirs\\W+(\\d+-\\d+)", Options),
    {Ours, Theirs}.

a_common_gossip_version_is_enough(Config) ->
    assert_compatible(pair(Config, "gossip:1-9")).

features_that_one_side_has_are_ignored(Config) ->
    assert_compatible(pair(Config, "features:8000000000000001")).

%%%===================================================================
%%% Internal
%%%===================================================================

pair(Config, Pose) ->
    Cluster = ?config(cluster, Config),
    Other = #{start_app => true, os_env => test_build:env([{"BARREL_P2P_POSE", Pose}], Config)},
    {cluster:start(Cluster, own, #{start_app => true}), cluster:start(Cluster, other, Other)}.

%% Each node is the initiator once. After a leave, only a join by the node itself brings it back.
assert_compatible({Own, Other}) ->
    ?assertEqual(ok, join(Other, Own)),
    ?assertEqual(ok, cluster:call(Own, barrel_p2p, leave, [])),
    ?assertEqual(ok, join(Own, Other)),
    ?assertEqual([Own], cluster:call(Other, barrel_p2p, active_view, [])),
    ?assertEqual(pong, cluster:call(Own, net_adm, ping, [Other])).

join(Node, Contact) ->
    cluster:call(Node, barrel_p2p, join, [Contact, #{await => ?WAIT_MS}]).
