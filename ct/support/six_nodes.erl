%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A cluster that is larger than its active views, shared by the cases of a suite.
-module(six_nodes).

-include_lib("common_test/include/ct.hrl").

-export([start/2, timing/0, run/3, await_equal/4]).

%% Deadline for a change, including the detection of a failure on a loaded machine.
-define(WAIT_MS, 120000).

%% @doc Starts the cluster, and adds `cluster' and `nodes' to the configuration.
start(Config, Env) ->
    Overlay = [{active_size, 3}, {small_cluster_size, 0}, {shuffle_period, 1000}],
    Cluster = cluster:start_joined(Config, 6, Overlay ++ Env),
    [{cluster, Cluster}, {nodes, barrel_p2p_test_cluster:nodes(Cluster)} | Config].

%% @doc Returns the settings with which a cluster detects failures in seconds.
timing() ->
    [{probe_period_ms, 1000}, {suspect_timeout_ms, 1000}, {keep_alive_ms, 500}, {idle_timeout_ms, 3000}].

run(Config, Node, Fun) ->
    barrel_p2p_test_cluster:call(?config(cluster, Config), Node, Fun, []).

%% @doc Waits until `Fun' returns `Expected' on the node.
await_equal(Config, Node, Fun, Expected) ->
    Condition = fun() ->
        case Fun() of
            Expected -> true;
            Other -> {found, Other}
        end
    end,
    case barrel_p2p_test_cluster:await(?config(cluster, Config), Node, Condition, ?WAIT_MS) of
        ok -> ok;
        Error -> error({Node, Error, {expected, Expected}})
    end.
