%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Maps and reminders that thousands of departed nodes have written.
-module(long_history_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_suite/1, end_per_suite/1]).
%% Cases
-export([a_ready_node_has_all_values_and_reminders_of_a_long_history/1]).

-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [a_ready_node_has_all_values_and_reminders_of_a_long_history].

init_per_suite(Config) ->
    test_build:past(Config).

end_per_suite(_Config) ->
    ok.

a_ready_node_has_all_values_and_reminders_of_a_long_history(Config) ->
    Keys = lists:seq(1, 300),
    Values = [{Key, {value, Key}} || Key <- Keys],
    Reminders = [{{Key, _Fence = Key}, {_Format = 1, _Due = 0, payload}} || Key <- Keys],
    Past = #{writers => 6000, starts => 600},
    ok = map_history:write(Config, first, shared, Past#{content => Values}),
    ok = map_history:write(Config, first, barrel_p2p_reminders, Past#{content => Reminders}),
    First = start(Config, first, []),
    %% a cluster opens the map of reminders when it first uses them
    ok = cluster:call(First, barrel_p2p, remind, [unused, 0, payload]),
    ok = cluster:call(First, barrel_p2p, cancel_reminder, [unused]),
    Second = start(Config, second, [First]),
    ?assertEqual({Values, Keys}, cluster:run(Second, fun read_when_ready/0)),
    ok = cluster:stop(First, init_stop),
    ok = cluster:stop(Second, init_stop),
    Second = start(Config, second, []),
    ?assertEqual({Values, Keys}, cluster:run(Second, fun read_when_ready/0)),
    ?assertEqual(Keys, cluster:run(Second, fun receive_reminders/1, [Keys])).

start(Config, Name, Contacts) ->
    Env = [
        map_history:env(Config, Name),
        {contact_nodes, Contacts},
        {replicated_maps, [{shared, #{persist => true}}]}
    ],
    cluster:start(?config(cluster, Config), Name, #{start_app => true, env => Env}).

read_when_ready() ->
    true = cluster:poll(fun() -> barrel_p2p:ready() =:= ok end, ?WAIT_MS, 1),
    Reminders = [Key || {Key, _Fence} <- barrel_p2p:map_keys(barrel_p2p_reminders)],
    {lists:sort(barrel_p2p:map_to_list(shared)), lists:sort(Reminders)}.

receive_reminders(Keys) ->
    ok = barrel_p2p:subscribe_reminders(),
    lists:sort([receive_reminder() || _ <- Keys]).

receive_reminder() ->
    receive
        {barrel_p2p_reminder, Key, payload, _Fence} -> Key
    after ?WAIT_MS -> error(no_reminder)
    end.
