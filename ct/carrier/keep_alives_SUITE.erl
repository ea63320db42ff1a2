%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Awake channels between members that are no neighbours. Their links have a keep-alive every 25 s.
-module(keep_alives_SUITE).
-tier(slow).
-linux_only([a_kill_is_noticed_before_the_next_keep_alive]).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, init_per_testcase/2, end_per_testcase/2]).
%% Cases
-export([
    a_cut_that_only_the_acceptor_notices_is_bridged/1,
    a_kill_is_noticed_before_the_next_keep_alive/1,
    a_node_that_has_left_watches_its_peers_itself/1,
    a_configured_interval_holds_for_all_links/1
]).

-define(BEFORE_KEEP_ALIVE_MS, 12000).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        a_cut_that_only_the_acceptor_notices_is_bridged,
        a_kill_is_noticed_before_the_next_keep_alive,
        a_node_that_has_left_watches_its_peers_itself,
        a_configured_interval_holds_for_all_links
    ].

init_per_testcase(Case, Config) ->
    Options = #{env => env(Case) ++ relaxed:env(), kernel => [{net_ticktime, 600}]},
    Nodes = sleeping:start_members(cluster:new(Config), [a, b, c, d, e], Options),
    [ok = sleeping:watch(A, B) || A <- Nodes, B <- Nodes -- [A]],
    [{nodes, Nodes} | Config].

end_per_testcase(_Case, _Config) ->
    ok.

env(a_configured_interval_holds_for_all_links) -> [{keep_alive_ms, 1000}];
env(_Case) -> [].

%%%===================================================================
%%% Cases
%%%===================================================================

a_cut_that_only_the_acceptor_notices_is_bridged(Config) ->
    {Acceptor, Initiator} = relaxed:await_pair(?config(nodes, Config)),
    ok = cut_direct(Acceptor, Initiator),
    Call = [Initiator, erlang, node, [], ?BEFORE_KEEP_ALIVE_MS],
    ?assertEqual(Initiator, cluster:call(Acceptor, erpc, call, Call)),
    ?assertMatch({relay, _}, cluster:call(Acceptor, netns, path, [Initiator])).

a_kill_is_noticed_before_the_next_keep_alive(Config) ->
    {A, B} = relaxed:await_pair(?config(nodes, Config)),
    ok = cluster:kill(B),
    ?assertEqual(connection_closed, sleeping:await_down(A, B, ?BEFORE_KEEP_ALIVE_MS)).

a_node_that_has_left_watches_its_peers_itself(Config) ->
    {A, B} = relaxed:await_pair(?config(nodes, Config)),
    ok = cluster:call(A, barrel_p2p, leave, []),
    Before = relaxed:count_packets(A, B),
    true = cluster:poll(fun() -> relaxed:count_packets(A, B) >= Before + 8 end, 20000, 250).

a_configured_interval_holds_for_all_links(Config) ->
    [?assertEqual([], relaxed:find_silent(?config(nodes, Config))) || _Round <- lists:seq(1, 5)].

%%%===================================================================
%%% Helpers
%%%===================================================================

cut_direct(Node, Peer) ->
    {ok, #{peer := #{address := Address}}} = cluster:call(Node, barrel_p2p_dist_ctrl, find, [Peer]),
    cluster:run(Node, fun() ->
        {ok, Endpoint} = barrel_p2p_endpoint:handle(),
        barrel_p2p_nif:node_cut(Endpoint, {direct, [Address]})
    end).
