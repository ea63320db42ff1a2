%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Maps with a long history, in the files and on the nodes of the previous release. `make compat' runs
%%% the suite.
-module(mixed_maps_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_suite/1, end_per_suite/1]).
%% Cases
-export([
    a_file_with_removals_opens_whole_on_the_released_version/1,
    a_released_file_is_loaded_and_a_released_node_is_a_source/1,
    a_long_history_passes_through_a_released_node/1,
    each_version_confirms_the_copies_of_the_other/1,
    a_released_node_confirms_removals_and_ignores_who_is_away/1
]).

-define(MAP, shared).
%% Several periodic syncs.
-define(WAIT_MS, 120000).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [
        a_file_with_removals_opens_whole_on_the_released_version,
        a_released_file_is_loaded_and_a_released_node_is_a_source,
        a_long_history_passes_through_a_released_node,
        each_version_confirms_the_copies_of_the_other,
        a_released_node_confirms_removals_and_ignores_who_is_away
    ].

init_per_suite(Config) ->
    case compat_nodes:skip_without_previous(Config) of
        {skip, _} = Skip -> Skip;
        _ -> test_build:past(Config)
    end.

end_per_suite(_Config) ->
    ok.

%%%===================================================================
%%% Cases
%%%===================================================================

a_released_file_is_loaded_and_a_released_node_is_a_source(Config) ->
    [Old, Upgraded] = [start(Config, Name, released, []) || Name <- [old, upgraded]],
    Model = shared_map:put(Old, [{old, 1}], shared_map:put(Upgraded, [{upgraded, 2}], #{})),
    ok = cluster:stop(Upgraded, init_stop),
    Env = [map_history:env(Config, upgraded), {contact_nodes, [Old]}],
    Upgraded = cluster:start(?config(cluster, Config), upgraded, (compat_nodes:new())#{env => Env}),
    {ok, _} = cluster:call(Upgraded, barrel_p2p_map, new, [only_here]),
    ok = cluster:call(Upgraded, barrel_p2p_map_stored, load, []),
    ok = compat_nodes:await_members([Old, Upgraded]),
    ok = cluster:call(Upgraded, barrel_p2p_map_stored, fetch, [[Old], []], ?WAIT_MS),
    shared_map:await_content([Old], Model),
    lists:foreach(fun cluster:kill/1, [Upgraded, Old]),
    shared_map:assert_content([start(Config, upgraded, current, [])], Model).

%% The source returns with removed values, so it shows that the released node has the removals.
a_file_with_removals_opens_whole_on_the_released_version(Config) ->
    Past = write_past(Config, source, #{writers => 2000, starts => 100}),
    Source = start(Config, source, current, []),
    Node = start(Config, node, current, [Source]),
    Written = shared_map:put(Node, [{own, 1}, {removed, 1}], Past),
    shared_map:await_content([Source, Node], Written),
    Before = shared_map:remove(Source, lists:seq(1, 50), Written),
    shared_map:await_content([Node], Before),
    ok = cluster:stop(Source, init_stop),
    Final = shared_map:remove(Node, [removed | lists:seq(51, 100)], Before),
    ok = cluster:stop(Node, init_stop),
    Node = start(Config, node, released, []),
    shared_map:assert_content([Node], Final),
    ?assertEqual(101, shared_map:count_rows(Config, Node, removal)),
    Source = start(Config, source, released, [Node]),
    shared_map:await_content([Source], Final),
    Again = shared_map:remove(Node, [own], Final),
    ok = cluster:stop(Source, init_stop),
    ok = cluster:stop(Node, init_stop),
    Node = start(Config, node, current, []),
    shared_map:assert_content([Node], Again).

a_long_history_passes_through_a_released_node(Config) ->
    Past = write_past(Config, source, #{writers => 8000, starts => 2000}),
    Source = start(Config, source, current, []),
    Old = start(Config, old, released, [Source]),
    shared_map:await_content([Old], Past),
    shared_map:await_equal_files(Config, [Source, Old]),
    ok = cluster:stop(Source, init_stop),
    Final = shared_map:put(Old, [{1, replaced}], shared_map:remove(Old, [2], Past)),
    Late = start(Config, late, current, [Old]),
    shared_map:await_content([Late], Final),
    shared_map:assert_content([Old, Late], Final).

each_version_confirms_the_copies_of_the_other(Config) ->
    New = start(Config, new, current, []),
    Old = start(Config, old, released, [New]),
    compat_nodes:await_members([Old, New]),
    Copies = #{copies => 2, timeout => ?WAIT_MS div 2},
    lists:foreach(
        fun({Writer, Keeper}) ->
            ok = cluster:call(Writer, barrel_p2p_map, put, [?MAP, Writer, value, Copies]),
            await_value(Keeper, Writer, {ok, value}),
            ok = cluster:call(Writer, barrel_p2p_map, remove, [?MAP, Writer, Copies]),
            await_value(Keeper, Writer, not_found)
        end,
        [{Old, New}, {New, Old}]
    ).

a_released_node_confirms_removals_and_ignores_who_is_away(Config) ->
    New = start(Config, new, current, []),
    [Old, Away] = [start(Config, Name, released, [New]) || Name <- [old, away]],
    compat_nodes:await_members([Old, New, Away]),
    Open = [short, #{tombstone_ttl_ms => 1000}],
    [{ok, _} = cluster:call(Node, barrel_p2p_map, new, Open) || Node <- [New, Old, Away]],
    Remove = fun(Key, Copies) ->
        ok = cluster:call(New, barrel_p2p_map, put, [short, Key, value, #{copies => Copies, timeout => ?WAIT_MS}]),
        cluster:call(New, barrel_p2p_map, remove, [short, Key, #{copies => Copies, timeout => ?WAIT_MS}])
    end,
    Stats = fun(Node) -> maps:get(short, cluster:call(Node, barrel_p2p_map_stats, all, [])) end,
    Count = fun() -> map_get(removals, map_get(short, barrel_p2p_map_stats:all())) end,
    ok = Remove(confirmed, 3),
    cluster:await_equal(New, Count, 0, ?WAIT_MS),
    cluster:kill(Away),
    compat_nodes:await_members([Old, New]),
    ok = Remove(held, 2),
    cluster:await_equal(Old, Count, 0, ?WAIT_MS),
    ?assertMatch(#{removals := 1, full_comparisons := 0}, Stats(New)),
    ?assertMatch(#{removals := 0, full_comparisons := 0}, Stats(Old)).

%%%===================================================================
%%% Internal
%%%===================================================================

start(Config, Name, Version, Contacts) ->
    Options =
        case Version of
            current -> compat_nodes:new();
            released -> compat_nodes:previous()
        end,
    Env = [map_history:env(Config, Name), {contact_nodes, Contacts}],
    open_map(cluster:start(?config(cluster, Config), Name, Options#{env => Env})).

open_map(Node) ->
    {ok, _} = cluster:call(Node, barrel_p2p, new_map, [?MAP, #{persist => true}]),
    Node.

%% Returns the model.
write_past(Config, Name, Past) ->
    Content = [{Key, {value, Key}} || Key <- lists:seq(1, 1000)],
    ok = map_history:write(Config, Name, ?MAP, Past#{content => Content}),
    maps:from_list(Content).

await_value(Node, Key, Expected) ->
    cluster:await_equal(Node, {barrel_p2p, map_get, [?MAP, Key]}, Expected, ?WAIT_MS).
