%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A node returns with its own version of an entity that the others have deleted, more than 50,000
%%% deletions ago.
-module(markers_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-import(majority_nodes, [start/3, start_all/2, await_working/1, cut_power/1]).

-define(WAIT_MS, 60000).
%% Enough for a pass of the sweeper with more than 50,000 markers.
-define(LATER_DELETIONS, 56000).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        a_marker_stays_for_an_absent_node,
        a_return_is_reported_if_the_states_have_needed_the_room
    ].

init_per_testcase(_Case, Config) ->
    majority_nodes:init(Config).

%%%===================================================================
%%% Cases
%%%===================================================================

a_marker_stays_for_an_absent_node(Config) ->
    [A, B] = delete_behind_a_node(Config),
    C = start(Config, c, 3),
    await_working([A, B, C]),
    ?assertEqual([], call(C, items)),
    cluster:await_equal(A, fun() -> length(list_losses()) end, 1, ?WAIT_MS),
    ?assertEqual([[], [], []], [cluster:run(Node, fun list_returns/0) || Node <- [A, B, C]]).

a_return_is_reported_if_the_states_have_needed_the_room(Config) ->
    [A, B] = delete_behind_a_node(Config),
    %% 204 MB are above 75 % of what a map may hold.
    cluster:run(A, fun() -> put_all([{N, <<0:60000/unit:8>>} || N <- lists:seq(1, 3400)]) end),
    lists:foreach(fun(Node) -> cluster:await_equal(Node, fun list_versions/0, [], ?WAIT_MS) end, [A, B]),
    C = start(Config, c, 3),
    await_working([A, B, C]),
    cluster:await_equal(A, fun list_returns/0, [atom_to_binary(C)], ?WAIT_MS),
    _ = cluster:await_log(A, cluster:has_text(["a node has returned after their removals were forgotten"]), ?WAIT_MS),
    ?assertEqual([milk, tea], call(A, items)),
    ok = cluster:call(A, barrel_p2p_entity, delete, [carts, cart]),
    ?assertEqual([], call(C, items)).

%%%===================================================================
%%% Steps
%%%===================================================================

%% Returns the two nodes that run. Only the disk of the third has the milk.
delete_behind_a_node(Config) ->
    [A, B, C] = start_all(Config, [a, b, c]),
    {1, _} = call(C, {add, tea}),
    cluster:await_equal(C, fun() -> length(list_versions()) end, 1, ?WAIT_MS),
    cut_power([A, B]),
    cluster:await_equal(C, {barrel_p2p, members, []}, [C], ?WAIT_MS),
    {2, _} = call(C, {add, milk}),
    cluster:kill(C),
    [A, B] = start_all(Config, [a, b]),
    ok = cluster:call(A, barrel_p2p_entity, delete, [carts, cart]),
    cluster:await_equal(A, fun list_versions/0, [deleted], ?WAIT_MS),
    cluster:run(A, fun add_later_markers/0),
    assert_markers_needed(A),
    [A, B].

%% As many real deletions would take a minute.
add_later_markers() ->
    [Fence] = [Marked || {<<"deleted">>, cart, Marked} <- barrel_p2p_map:keys(cart_states)],
    Now = barrel_p2p_clock:now(millisecond),
    put_all([{{<<"deleted">>, Key, Fence}, Now + 1} || Key <- lists:seq(1, ?LATER_DELETIONS)]).

%% Concurrent writes share their syncs.
put_all(Entries) ->
    Put = fun({Key, Value}) -> ok = barrel_p2p_map:put(cart_states, Key, Value) end,
    Shares = maps:groups_from_list(fun({Key, _Value}) -> erlang:phash2(Key, 100) end, Entries),
    _ = cluster:parallel([fun() -> lists:foreach(Put, Share) end || Share <- maps:values(Shares)]),
    ok.

%% Runs the pass that the sweeper would run at some time.
assert_markers_needed(Node) ->
    Expire = fun() ->
        NeededMs = barrel_p2p_map_absence:needed_since(cart_states),
        barrel_p2p_entity_map_expiry:remove_expired(NeededMs, barrel_p2p_entity_spec:find(carts))
    end,
    ?assertEqual(needed, cluster:run(Node, Expire)).

call(Node, Request) ->
    cluster:call(Node, barrel_p2p_entity, call, [carts, cart, Request, ?WAIT_MS]).

list_versions() ->
    [{cart, _Status, Rows}] = barrel_p2p_entity_map_index:lookup(barrel_p2p_entity_spec:find(carts), [cart]),
    [Kind || {_Fence, Kind} <- Rows].

list_losses() ->
    {ok, Losses} = barrel_p2p_entity:losses(carts),
    Losses.

list_returns() ->
    Findings = barrel_p2p_doctor_map_returns:findings(barrel_p2p_doctor_map_returns:facts()),
    [Node || #{level := error, details := #{node := Node}} <- Findings].
