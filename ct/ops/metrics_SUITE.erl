%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The metrics of a node that has a peer, a channel, a service and a map.
-module(metrics_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0, init_per_suite/1, end_per_suite/1]).
-export([
    every_metric_has_a_sample/1,
    the_samples_match_the_state_of_the_node/1,
    pending_bytes_of_a_channel_are_reported/1,
    the_http_page_serves_the_text_format/1,
    a_path_reports_round_trip_times/1
]).

-define(SOON, 60000).

suite() ->
    [{timetrap, {minutes, 2}}].

all() ->
    [
        every_metric_has_a_sample,
        the_samples_match_the_state_of_the_node,
        pending_bytes_of_a_channel_are_reported,
        the_http_page_serves_the_text_format,
        a_path_reports_round_trip_times
    ].

init_per_suite(Config) ->
    Cluster = cluster:new(Config),
    Port = cluster:free_port(),
    [A, B] = Nodes = cluster:parallel([
        fun() -> cluster:start(Cluster, Name, #{start_app => true, env => Env}) end
     || {Name, Env} <- [{a, [{metrics_port, Port}]}, {b, []}]
    ]),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?SOON}]),
    [true = cluster:await(N, {erlang, '=:=', [2, {erlang, length, [{barrel_p2p, members, []}]}]}, ?SOON) || N <- Nodes],
    {ok, _} = cluster:call(A, barrel_p2p, new_map, [users]),
    ok = cluster:call(A, barrel_p2p, map_put, [users, 1, one]),
    ok = cluster:call(A, barrel_p2p, register_service, [greeter, cluster:call(A, erlang, whereis, [init]), #{}]),
    ok = cluster:call(A, barrel_p2p, remind_after, [job, 3600000, payload, #{queue => jobs}]),
    1 = cluster:run(A, fun start_worker_and_entity/0),
    {ok, _} = cluster:call(A, barrel_p2p_pg, start, [chat]),
    ok = cluster:call(A, barrel_p2p_pg, join, [chat, lobby, cluster:call(A, erlang, whereis, [init])]),
    pong = cluster:ping(A, B),
    %% the nodes sync their services when they join
    true = cluster:await(A, fun() -> maps:is_key(services, barrel_p2p_gossip:sync_lags()) end, ?SOON),
    [{cluster, Cluster}, {nodes, {A, B}}, {port, Port} | Config].

end_per_suite(_Config) ->
    ok.

start_worker_and_entity() ->
    {ok, Worker} = barrel_p2p_queue:start_link(#{queue => jobs, run => {barrel_p2p_queue_tests, run}, quorum => none}),
    Carts = #{name => carts, module => test_entity, store => memory, partitions => 1, idle => infinity},
    {ok, Host} = barrel_p2p_entity:start_link(Carts),
    lists:foreach(fun erlang:unlink/1, [Worker, Host]),
    barrel_p2p_entity:call(carts, key, add, ?SOON).

every_metric_has_a_sample(Config) ->
    {A, _} = ?config(nodes, Config),
    Samples = cluster:call(A, barrel_p2p_metrics, samples, []),
    Catalogue = cluster:call(A, barrel_p2p_metrics, catalogue, []),
    %% token_tool_SUITE has a node with a token.
    OfTokens = [Name || {Name, _, _, _} <- Catalogue, lists:prefix("barrel_p2p_token_", atom_to_list(Name))],
    %% The scenes of the alerts have an election with a majority, and raft_metrics_SUITE a Raft group.
    Absent = OfTokens ++ [barrel_p2p_leader_voters, barrel_p2p_raft_voters, barrel_p2p_raft_majority_spare],
    Empty = [Name || {Name, _, _, _} <- Catalogue, maps:get(Name, Samples, []) =:= []],
    %% A healthy node has findings only now and then. one_cause_SUITE awaits one.
    ?assertEqual(Absent, Empty -- [barrel_p2p_findings]),
    ?assertEqual([], maps:keys(Samples) -- [Name || {Name, _, _, _} <- Catalogue]).

the_samples_match_the_state_of_the_node(Config) ->
    {A, B} = ?config(nodes, Config),
    Samples = cluster:call(A, barrel_p2p_metrics, samples, []),
    Value = fun(Name, Labels) -> proplists:get_value(Labels, maps:get(Name, Samples)) end,
    Ready = fun() -> maps:get(barrel_p2p_ready, barrel_p2p_metrics:samples()) end,
    cluster:await_equal(A, Ready, [{[], 1}], ?SOON),
    ?assertEqual(1, Value(barrel_p2p_members, [up])),
    ?assertEqual(1, Value(barrel_p2p_map_entries, [users])),
    ?assertEqual(1, Value(barrel_p2p_services, [shown])),
    ?assertEqual(1, Value(barrel_p2p_entities, [<<"carts">>, running])),
    ?assertEqual(1, Value(barrel_p2p_groups, [chat])),
    ?assertEqual(1, Value(barrel_p2p_group_memberships, [chat, local])),
    ?assertEqual(1, Value(barrel_p2p_events_total, [node_up])),
    ?assertEqual(3, Value(erlang_vm_dist_node_state, [B])),
    ?assertEqual(1, Value(barrel_p2p_channels, [awake])),
    ?assertEqual(0, Value(barrel_p2p_channel_asleep, [B])),
    ?assert(Value(barrel_p2p_handshakes_total, [accepted]) >= 1),
    _ = os:type() =:= {unix, linux} andalso ?assert(is_integer(Value(barrel_p2p_udp_dropped_total, []))),
    OfLink = [rtt_seconds, window_bytes, sent_bytes_total, received_bytes_total, sent_packets_total, streams],
    [?assert(Value(list_to_atom("barrel_p2p_link_" ++ atom_to_list(Name)), [atom_to_binary(B)]) > 0, Name) || Name <- OfLink],
    ?assert(Value(erlang_vm_dist_send_cnt, [B]) > 0).

%% The other side does not read.
pending_bytes_of_a_channel_are_reported(Config) ->
    {A, B} = ?config(nodes, Config),
    Waiting = fun() ->
        #{erlang_vm_dist_send_pend_bytes := [{[B], Bytes}]} = barrel_p2p_metrics:samples(),
        Bytes
    end,
    cluster:await_equal(A, Waiting, 0, ?SOON),
    {Holder, [_]} = cluster:stop_reading(B),
    Sender = cluster:run(A, fun() -> spawn(fun Send() -> {unregistered, B} ! binary:copy(<<7>>, 1_000_000), Send() end) end),
    %% the limit of a saturated queue follows the rate of the link, and the sender resumes at 64 KiB or more
    true = cluster:await(A, fun() -> Waiting() >= 65536 end, ?SOON),
    [true = cluster:call(N, erlang, exit, [Pid, kill]) || {N, Pid} <- [{A, Sender}, {B, Holder}]],
    true = cluster:await(A, fun() -> Waiting() =:= 0 end, ?SOON).

the_http_page_serves_the_text_format(Config) ->
    {ok, _} = application:ensure_all_started(inets),
    Url = "http://127.0.0.1:" ++ integer_to_list(?config(port, Config)),
    {ok, {{_, 200, _}, Head, Page}} = httpc:request(Url ++ "/metrics"),
    ?assertEqual("text/plain; version=0.0.4; charset=utf-8", proplists:get_value("content-type", Head)),
    ?assertMatch({match, _}, re:run(Page, "\n# TYPE barrel_p2p_members gauge\nbarrel_p2p_members{status=\"up\"} 1\n")),
    ?assertMatch({ok, {{_, 404, _}, _, _}}, httpc:request(Url ++ "/other")).

a_path_reports_round_trip_times(Config) ->
    {A, B} = ?config(nodes, Config),
    {ok, Path} = cluster:call(A, barrel_p2p_path_stats, summary, [B]),
    #{srtt := Smoothed, latest_rtt := Latest, min_rtt := Shortest, mtu := Mtu, remote := {{127, 0, 0, 1}, _}} = Path,
    ?assert(Smoothed > 0 andalso Latest >= Shortest andalso Shortest > 0 andalso Mtu >= 1200),
    ?assertMatch({ok, _}, cluster:call(A, barrel_p2p_path_stats, srtt, [B])),
    ?assertEqual({error, not_connected}, cluster:call(A, barrel_p2p_path_stats, srtt, [absent@nowhere])).
