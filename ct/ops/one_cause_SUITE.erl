%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% One event gives one series in the metrics, and one entry in the log.
-module(one_cause_SUITE).
-tier(fast).

-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, suite/0]).
%% Cases
-export([the_gauge_counts_a_cause_without_its_consequences/1, a_ring_logs_its_stopped_partitions_once/1]).

-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [the_gauge_counts_a_cause_without_its_consequences, a_ring_logs_its_stopped_partitions_once].

the_gauge_counts_a_cause_without_its_consequences(Config) ->
    {ok, Cluster} = barrel_p2p_test_cluster:start(2, #{dir => new_dir(Config, "gauge")}),
    [A, B] = barrel_p2p_test_cluster:nodes(Cluster),
    Options = #{name => poller, start => {gen_event, start_link, []}, quorum => majority},
    {ok, _} = call(Cluster, A, supervisor, start_child, [kernel_safe_sup, barrel_p2p_singleton:child_spec(Options)]),
    ok = barrel_p2p_test_cluster:kill_node(Cluster, B),
    HasOneSeries = fun() ->
        #{barrel_p2p_findings := Samples} = barrel_p2p_metrics:samples(),
        [Sample || {[_, Level, _], _} = Sample <- Samples, Level =/= notice] =:=
            [{[members, error, members_unreachable], 1}]
    end,
    ok = barrel_p2p_test_cluster:await(Cluster, A, HasOneSeries, ?WAIT_MS),
    {failed, [Cause, Consequence | _]} = call(Cluster, A, barrel_p2p_admin_state, doctor, [[], ?WAIT_MS]),
    ?assertMatch(#{id := members_unreachable, level := warning}, Cause),
    ?assertMatch(#{id := leader_no_quorum, caused_by := members_unreachable, remedy := _}, Consequence),
    ok = barrel_p2p_test_cluster:stop(Cluster).

%% The partitions of two rings stop in turn. Each further second allows another entry.
a_ring_logs_its_stopped_partitions_once(Config) ->
    Dir = new_dir(Config, "log"),
    {ok, Cluster} = barrel_p2p_test_cluster:start(1, #{dir => Dir}),
    [A] = barrel_p2p_test_cluster:nodes(Cluster),
    StopAll = fun() ->
        Began = barrel_p2p_time:now_ms(),
        [barrel_p2p_child_losses:report_rival({ring, Ring, 64}, N) || N <- lists:seq(0, 63), Ring <- [carts, rooms]],
        lists:foreach(fun logger_std_h:filesync/1, logger:get_handler_ids()),
        (barrel_p2p_time:now_ms() - Began) div 1000
    end,
    Seconds = barrel_p2p_test_cluster:call(Cluster, A, StopAll, []),
    ok = barrel_p2p_test_cluster:stop(Cluster),
    {ok, Log} = file:read_file(filename:join(Dir, "node01.log")),
    Counts = [length(binary:matches(Log, Text)) || Text <- [<<"ring: carts">>, <<"ring: rooms">>]],
    ?assertEqual([], [Count || Count <- Counts, Count =:= 0 orelse Count > 1 + Seconds]).

new_dir(Config, Name) ->
    filename:join(proplists:get_value(priv_dir, Config), Name).

call(Cluster, Node, Module, Function, Arguments) ->
    barrel_p2p_test_cluster:call(Cluster, Node, Module, Function, Arguments).
