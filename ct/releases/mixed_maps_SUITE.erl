%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Maps with a long history, in the files of all releases and on nodes of the previous one. Nodes
%%% before 0.3.0 moved values, closed logs, and accepted the logs of at most 4,096 departed writers.
%%%
%%% The groups are those of `compat_SUITE'.
-module(mixed_maps_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, groups/0, init_per_group/2, end_per_group/2]).
%% Cases
-export([
    files_with_moved_values_and_closed_logs_converge/1,
    a_partial_replica_becomes_whole_after_its_upgrade/1,
    a_file_with_removals_opens_whole_on_the_released_version/1,
    a_released_file_is_loaded_and_a_released_node_is_a_source/1,
    a_long_history_passes_through_a_released_node/1,
    each_version_confirms_the_copies_of_the_other/1
]).

-define(MAP, shared).
%% Several periodic syncs.
-define(WAIT_MS, 120000).
-define(FILE_POLL_MS, 500).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [{group, Group} || {Group, _, _} <- groups()].

groups() ->
    Files = [a_file_with_removals_opens_whole_on_the_released_version],
    WithLimits = [
        files_with_moved_values_and_closed_logs_converge,
        a_partial_replica_becomes_whole_after_its_upgrade
    ],
    [
        {release_3a7d25a, [], Files ++ WithLimits},
        {release_84335d5, [], Files ++ WithLimits},
        {release_c2d19ad, [], Files ++ WithLimits},
        {release_a35b11c, [], Files},
        {release_c83933a, [], Files},
        {release_eae519a, [], Files ++ [
            a_released_file_is_loaded_and_a_released_node_is_a_source,
            a_long_history_passes_through_a_released_node,
            each_version_confirms_the_copies_of_the_other
        ]}
    ].

init_per_group(Group, Config) ->
    "release_" ++ Release = atom_to_list(Group),
    case os:getenv("BARREL_P2P_RELEASED_" ++ Release) of
        false -> {skip, "run by `make compat'"};
        Library -> test_build:past([{release, Release}, {released, Library} | Config])
    end.

end_per_group(_Group, _Config) ->
    ok.

%%%===================================================================
%%% Cases
%%%===================================================================

%% A released node moves values from its ninth log on, and closes empty logs from its 17th. The node
%% that is away has values that are removed before their move, and others that are removed after it.
files_with_moved_values_and_closed_logs_converge(Config) ->
    Witness = start(Config, witness, released, []),
    Away = start(Config, away, released, [Witness]),
    Writers = [One, Two] = [start(Config, Name, released, [Witness]) || Name <- [one, two]],
    Restart = fun(From, To, Model) ->
        Starts = [{Node, Start} || Start <- lists:seq(From, To), Node <- Writers],
        lists:foldl(fun(Start, Acc) -> write_and_restart(Config, Start, Witness, Acc) end, Model, Starts)
    end,
    Early = Restart(1, 3, #{}),
    await_content([Away], Early),
    ok = cluster:stop(Away, init_stop),
    Moving = Restart(4, 12, remove(Witness, [{One, 1, a}, {Two, 2, a}], Early)),
    await_rows(Config, Writers, moved_value, 20),
    await_content(Writers, Moving),
    Removed = remove(One, [{Two, 1, a}, {One, 3, a}], remove(Witness, [{One, 2, a}], Moving)),
    Closing = Restart(13, 19, put(Witness, [{{Two, 3, a}, replaced}], Removed)),
    await_rows(Config, Writers, floor, length(Writers)),
    lists:foreach(fun(Node) -> cluster:stop(Node, init_stop) end, [Witness | Writers]),
    One = start(Config, one, current, []),
    Nodes = [One | [start(Config, Name, current, [One]) || Name <- [two, witness, away, late]]],
    await_content(Nodes, Closing),
    Final = remove(lists:last(Nodes), [{One, 1, b}], remove(Away, [{Two, 1, b}], Closing)),
    await_content(Nodes, Final),
    await_equal_files(Config, Nodes),
    assert_content(Nodes, Final).

a_released_file_is_loaded_and_a_released_node_is_a_source(Config) ->
    [Old, Upgraded] = [start(Config, Name, released, []) || Name <- [old, upgraded]],
    Model = put(Old, [{old, 1}], put(Upgraded, [{upgraded, 2}], #{})),
    ok = cluster:stop(Upgraded, init_stop),
    Env = [map_history:env(Config, upgraded), {contact_nodes, [Old]}],
    Upgraded = cluster:start(?config(cluster, Config), upgraded, (compat_nodes:new())#{env => Env}),
    {ok, _} = cluster:call(Upgraded, barrel_p2p_map, new, [only_here]),
    ok = cluster:call(Upgraded, barrel_p2p_map_stored, load, []),
    ok = compat_nodes:await_members([Old, Upgraded]),
    ok = cluster:call(Upgraded, barrel_p2p_map_stored, fetch, [[Old], []], ?WAIT_MS),
    await_content([Old], Model),
    lists:foreach(fun cluster:kill/1, [Upgraded, Old]),
    assert_content([start(Config, upgraded, current, [])], Model).

a_partial_replica_becomes_whole_after_its_upgrade(Config) ->
    Past = write_past(Config, whole, #{writers => 8000}),
    Whole = start(Config, whole, released, []),
    assert_content([Whole], Past),
    Partial = start(Config, partial, released, [Whole]),
    await_rows(Config, [Partial], log, 4096),
    Held = cluster:call(Partial, barrel_p2p, map_keys, [?MAP]),
    Missing = maps:keys(Past) -- Held,
    ?assertMatch({[_ | _], [_, _ | _]}, {Held, Missing}),
    Written = put(Partial, [{lists:last(Missing), replaced}], remove(Partial, [hd(Held)], Past)),
    Final = remove(Whole, [hd(Missing)], Written),
    await_content([Whole], Final),
    ok = cluster:stop(Partial, init_stop),
    ok = cluster:stop(Whole, init_stop),
    Whole = start(Config, whole, current, []),
    Partial = start(Config, partial, current, [Whole]),
    await_content([Partial], Final),
    await_equal_files(Config, [Whole, Partial]),
    assert_content([Whole, Partial], Final).

%% The source returns with removed values, so it shows that the released node has the removals.
a_file_with_removals_opens_whole_on_the_released_version(Config) ->
    Past = write_past(Config, source, #{writers => 2000, starts => 100}),
    Source = start(Config, source, current, []),
    Node = start(Config, node, current, [Source]),
    Written = put(Node, [{own, 1}, {removed, 1}], Past),
    await_content([Source, Node], Written),
    Before = remove(Source, lists:seq(1, 50), Written),
    await_content([Node], Before),
    ok = cluster:stop(Source, init_stop),
    Final = remove(Node, [removed | lists:seq(51, 100)], Before),
    ok = cluster:stop(Node, init_stop),
    Node = start(Config, node, released, []),
    assert_content([Node], Final),
    ?assertEqual(101, count_rows(Config, Node, removal)),
    Source = start(Config, source, released, [Node]),
    await_content([Source], Final),
    Again = remove(Node, [own], Final),
    ok = cluster:stop(Source, init_stop),
    ok = cluster:stop(Node, init_stop),
    Node = start(Config, node, current, []),
    assert_content([Node], Again).

a_long_history_passes_through_a_released_node(Config) ->
    Past = write_past(Config, source, #{writers => 8000, starts => 2000}),
    Source = start(Config, source, current, []),
    Old = start(Config, old, released, [Source]),
    await_content([Old], Past),
    await_equal_files(Config, [Source, Old]),
    ok = cluster:stop(Source, init_stop),
    Final = put(Old, [{1, replaced}], remove(Old, [2], Past)),
    Late = start(Config, late, current, [Old]),
    await_content([Late], Final),
    assert_content([Old, Late], Final).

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

%%%===================================================================
%%% Nodes
%%%===================================================================

start(Config, Name, Version, Contacts) ->
    Options =
        case Version of
            current -> compat_nodes:new();
            released -> compat_nodes:old(Config)
        end,
    Env = [map_history:env(Config, Name), {contact_nodes, Contacts}],
    open_map(cluster:start(?config(cluster, Config), Name, Options#{env => Env})).

open_map(Node) ->
    {ok, _} = cluster:call(Node, barrel_p2p, new_map, [?MAP, #{persist => true}]),
    Node.

%%%===================================================================
%%% Writes. Each function returns the model: the right content of the map.
%%%===================================================================

write_past(Config, Name, Past) ->
    Content = [{Key, {value, Key}} || Key <- lists:seq(1, 1000)],
    ok = map_history:write(Config, Name, ?MAP, Past#{content => Content}),
    maps:from_list(Content).

put(Node, Pairs, Model) ->
    Put = fun({Key, Value}) -> ok = cluster:call(Node, barrel_p2p, map_put, [?MAP, Key, Value]) end,
    lists:foreach(Put, Pairs),
    maps:merge(Model, maps:from_list(Pairs)).

remove(Node, Keys, Model) ->
    Remove = fun(Key) -> ok = cluster:call(Node, barrel_p2p, map_remove, [?MAP, Key]) end,
    lists:foreach(Remove, Keys),
    maps:without(Keys, Model).

write_and_restart(Config, {Node, Start}, Witness, Model) ->
    Written = put(Node, [{{Node, Start, a}, Start}, {{Node, Start, b}, Start}], Model),
    await_content([Witness], Written),
    ok = cluster:call(Node, application, stop, [barrel_p2p]),
    Node = open_map(cluster:restart(?config(cluster, Config), Node)),
    Written.

%%%===================================================================
%%% Checks
%%%===================================================================

await_value(Node, Key, Expected) ->
    cluster:await_equal(Node, {barrel_p2p, map_get, [?MAP, Key]}, Expected, ?WAIT_MS).

await_content(Nodes, Model) ->
    Compare = fun() -> compare_content(Model) end,
    lists:foreach(fun(Node) -> cluster:await_equal(Node, Compare, [], ?WAIT_MS) end, Nodes).

%% Also checks that no node has found a corrupt file or a violation of the protocol.
assert_content(Nodes, Model) ->
    lists:foreach(
        fun(Node) ->
            ?assertEqual({Node, []}, {Node, cluster:run(Node, fun compare_content/1, [Model])}),
            ?assertEqual({Node, []}, {Node, lists:filter(fun is_complaint/1, cluster:logs(Node))})
        end,
        Nodes
    ).

%% A node that restarts every second exceeds a rate limit of the overlay, and each start puts its clock
%% ahead of the stored floor. Neither concerns the logs of a map.
is_complaint(Event) ->
    Has = fun(Text) -> (cluster:has_text([Text]))(Event) end,
    IsOfRestarts = Has("overlay message") orelse Has("a timestamp from the future"),
    Has("corrupt") orelse (Has("does not keep to the protocol") andalso not IsOfRestarts).

compare_content(Model) ->
    compare(maps:to_list(Model), barrel_p2p:map_to_list(?MAP)).

compare(Expected, Found) ->
    [{missing, One} || One <- Expected -- Found] ++ [{surplus, One} || One <- Found -- Expected].

count_rows(Config, Node, Kind) ->
    length(proplists:lookup_all(Kind, map_history:read(Config, Node, ?MAP))).

await_rows(Config, Nodes, Kind, Least) ->
    await_none(fun() ->
        Counts = [{Node, count_rows(Config, Node, Kind)} || Node <- Nodes],
        [{Node, Kind, Count} || {Node, Count} <- Counts, Count < Least]
    end).

%% Equal replicas have the same logs, and each value and removal at the same place in them.
await_equal_files(Config, [First | Others]) ->
    Read = fun(Node) ->
        Rows = map_history:read(Config, Node, ?MAP),
        [Row || {Kind, _} = Row <- Rows, Kind =/= floor, Kind =/= other]
    end,
    await_none(fun() ->
        Expected = Read(First),
        [{Node, Difference} || Node <- Others, Difference <- compare(Expected, Read(Node))]
    end).

await_none(ListFaults) ->
    Condition = fun() ->
        case ListFaults() of
            [] -> true;
            Faults -> Faults
        end
    end,
    ?assertEqual(true, cluster:poll(Condition, ?WAIT_MS, ?FILE_POLL_MS)).
