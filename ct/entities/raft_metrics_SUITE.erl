%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The gauges of a Raft group, on which priv/prometheus/alerts.yml has a rule.
-module(raft_metrics_SUITE).
-tier(ra).

-export([all/0, suite/0]).
-export([the_gauges_follow_the_loss_and_return_of_servers/1]).

-define(WAIT_MS, 60000).
-define(SERVERS, [a, b, c]).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [the_gauges_follow_the_loss_and_return_of_servers].

the_gauges_follow_the_loss_and_return_of_servers(Config) ->
    [A, B, C] = raft_nodes:found(Config, ?SERVERS),
    await_spare([A, B, C], "1"),
    ok = cluster:stop(C, halt),
    await_spare([A, B], "0"),
    ok = cluster:stop(B, halt),
    await_spare([A], "-1"),
    [B, C] = [raft_nodes:restart(Config, Node, ?SERVERS) || Node <- [B, C]],
    await_spare([A, B, C], "1").

await_spare(Nodes, Spare) ->
    Pattern = "(?m)^barrel_p2p_raft_(\\w+)\\{group=\"shop\"\\} (.*)",
    Read = fun() -> re:run(barrel_p2p_metrics:text(), Pattern, [global, {capture, [1, 2], list}]) end,
    Expected = {match, [["voters", "3"], ["majority_spare", Spare]]},
    lists:foreach(fun(Node) -> cluster:await_equal(Node, Read, Expected, ?WAIT_MS) end, Nodes).
