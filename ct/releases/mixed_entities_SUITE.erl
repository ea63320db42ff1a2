%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Entities beside a node of the previous release. `make compat' runs the suite.
-module(mixed_entities_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_suite/1, end_per_suite/1]).
%% Cases
-export([each_version_understands_the_receipts_of_the_other/1, each_version_calls_the_keys_of_the_other/1]).

-define(WAIT_MS, 60000).
-define(KEYS, [added, converted, deleted, toggled]).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [each_version_understands_the_receipts_of_the_other, each_version_calls_the_keys_of_the_other].

init_per_suite(Config) ->
    compat_nodes:skip_without_previous(Config).

end_per_suite(_Config) ->
    ok.

%% The nodes run the entities in turn, and no sweeper removes a version. So each turn reads all versions
%% and receipts of the earlier ones. The last turn is that of a rollback, and sweeps.
each_version_understands_the_receipts_of_the_other(Config) ->
    Old = start(Config, old, compat_nodes:previous()),
    New = start(Config, new, compat_nodes:new()),
    ok = cluster:call(New, barrel_p2p, join, [Old, #{await => ?WAIT_MS}]),
    compat_nodes:await_members([Old, New]),
    lists:foreach(fun take_turn/1, lists:enumerate([Old, New, Old, New])),
    ok = cluster:stop(New, init_stop),
    New = start(Config, new, compat_nodes:previous()),
    ok = cluster:call(New, barrel_p2p, join, [Old, #{await => ?WAIT_MS}]),
    ok = cluster:run(New, fun start_entities/0),
    ?assertEqual([4, {loads, 4}, 1, off], cluster:run(New, fun() -> [call(Key, get) || Key <- ?KEYS] end)),
    cluster:await_equal(New, fun count_states/0, length(?KEYS), ?WAIT_MS),
    ?assertEqual({ok, []}, cluster:call(New, barrel_p2p_entity, losses, [counters])).

each_version_calls_the_keys_of_the_other(Config) ->
    Old = start(Config, released, compat_nodes:previous()),
    New = start(Config, current, compat_nodes:new()),
    ok = cluster:call(New, barrel_p2p, join, [Old, #{await => ?WAIT_MS}]),
    compat_nodes:await_members([Old, New]),
    ok = cluster:run(Old, fun start_entities/0),
    ?assertEqual({Old, 40}, cluster:run(New, fun send_each_request/0)),
    ok = cluster:run(New, fun start_entities/0),
    {ok, _} = cluster:call(Old, barrel_p2p, drain, [#{timeout => ?WAIT_MS}]),
    ?assertEqual({New, 80}, cluster:run(Old, fun send_each_request/0)).

take_turn({Turn, Node}) ->
    ok = cluster:run(Node, fun start_entities/0),
    ok = cluster:run(Node, fun() -> sys:suspend(find_sweeper()) end),
    ?assertEqual({Turn, {loads, Turn - 1}, 1, {ok, []}}, cluster:run(Node, fun() -> update_keys(Turn) end)),
    ?assert(cluster:run(Node, fun count_states/0) >= Turn * length(?KEYS)),
    ok = cluster:call(Node, supervisor, terminate_child, [kernel_safe_sup, counters]),
    ok = cluster:call(Node, supervisor, delete_child, [kernel_safe_sup, counters]).

start(Config, Name, Options) ->
    Node = cluster:start(?config(cluster, Config), Name, Options#{env => [map_history:env(Config, Name)]}),
    {ok, _} = cluster:call(Node, barrel_p2p, new_map, [states, #{persist => true}]),
    ok = cluster:call(Node, test_entity, hook, [init, fun convert/2]),
    Node.

%%%===================================================================
%%% On the nodes
%%%===================================================================

convert(converted, {saved, {loads, Count}}) -> {ok, {loads, Count + 1}};
convert(_Key, _Given) -> default.

start_entities() ->
    Options = #{name => counters, module => test_entity, store => {map, states}, partitions => 1},
    Child = barrel_p2p_entity:child_spec(Options),
    {ok, _} = supervisor:start_child(kernel_safe_sup, Child#{id := counters}),
    undefined = barrel_p2p_entity:whereis(counters, any),
    ok.

%% Returns the node of the key, and its count.
send_each_request() ->
    Calls = [erpc:send_request(node(), fun() -> call(shared, add) end) || _ <- lists:seq(1, 39)],
    ?assertEqual(39, length(lists:usort(lists:map(fun erpc:receive_response/1, Calls)))),
    ok = barrel_p2p_entity:cast(counters, shared, add),
    ?assertEqual(ok, call(shared, fun(From, Count) -> gen_server:reply(From, ok), {noreply, Count} end)),
    ?assertExit({timeout, _}, barrel_p2p_entity:call(counters, shared, fun(_, Count) -> {noreply, Count} end, 100)),
    ?assertExit({on_purpose, _}, call(shared, crash)),
    ok = barrel_p2p_entity:delete(counters, other),
    Count = call(shared, get),
    {node(barrel_p2p_entity:whereis(counters, shared)), Count}.

find_sweeper() ->
    barrel_p2p_entity_spec:fetch(barrel_p2p_entity_map_sweeper, barrel_p2p_entity_spec:find(counters)).

update_keys(Turn) ->
    case Turn of
        1 -> ok = call(converted, {set, {loads, 0}});
        _ -> ok
    end,
    [ok = call(toggled, {set, State}) || State <- [on, off, on, off]],
    ok = barrel_p2p_entity:delete(counters, deleted),
    {call(added, add), call(converted, get), call(deleted, add), barrel_p2p_entity:losses(counters)}.

call(Key, Request) ->
    barrel_p2p_entity:call(counters, Key, Request, ?WAIT_MS).

count_states() ->
    length([Key || {Key, Fence} <- barrel_p2p_map:keys(states), Fence > 0]).
