%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests the scan for links and monitors on a single node. `ct/carrier/idle_SUITE' tests it with other nodes.
-module(barrel_p2p_dist_usage_tests).

-include_lib("eunit/include/eunit.hrl").

a_node_that_was_never_connected_is_not_in_use_test() ->
    ?assertEqual([], barrel_p2p_dist_usage:nodes_in_use(['unknown@nowhere', 'unknown@elsewhere'])),
    ?assertEqual([], barrel_p2p_dist_usage:nodes_in_use([])).

local_links_and_monitors_do_not_count_test() ->
    Pid = spawn_link(fun() ->
        receive
            stop -> ok
        end
    end),
    Monitor = erlang:monitor(process, Pid),
    ?assertEqual([], barrel_p2p_dist_usage:nodes_in_use([node()])),
    Pid ! stop,
    receive
        {'DOWN', Monitor, process, Pid, normal} -> ok
    end.
