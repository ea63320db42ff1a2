%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc One end of a transfer becomes unreachable, and its channel stays open, as it does with a long
%%% `net_ticktime'. The child ({@link test_counter}) must not wait for the end of that channel.
-module(cut_moves_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-import(late_entries_SUITE, [call/2, start_counter/1]).

-define(WAIT_MS, 60000).

suite() ->
    [prove:timetrap(5, 10)].

all() ->
    [
        a_successor_gives_up_a_silent_predecessor,
        a_successor_gives_up_the_pieces_of_a_silent_predecessor,
        a_predecessor_gives_up_a_silent_successor,
        a_ring_rebalances_only_to_a_node_that_answers
    ].

a_successor_gives_up_a_silent_predecessor(Config) ->
    silence_predecessor(Config, small).

a_successor_gives_up_the_pieces_of_a_silent_predecessor(Config) ->
    silence_predecessor(Config, rand:bytes(1 bsl 20)).

a_predecessor_gives_up_a_silent_successor(Config) ->
    {A, B} = begin_transfer(Config, 7),
    ok = cluster:signal(B, "STOP"),
    ok = cluster:call(A, sys, resume, [barrel_p2p_ownership]),
    cluster:await_equal(A, fun states/0, [giving], ?WAIT_MS),
    true = cluster:run(A, fun() -> start_counter(ring) end),
    ?assertEqual({8, [B]}, cluster:run(A, fun() -> {call(ring, add), nodes()} end)),
    ok = cluster:signal(B, "CONT"),
    assert_one_child([A, B], 8).

a_ring_rebalances_only_to_a_node_that_answers(Config) ->
    {A, B} = start_pair(Config),
    Add = fun() -> lists:max([barrel_p2p_shard_children:call(name, Key, add, 5000) || Key <- lists:seq(1, 40)]) end,
    _ = cluster:run(A, fun start_partitions/0),
    cluster:await_equal(A, fun states/0, lists:duplicate(4, running), ?WAIT_MS),
    ok = cluster:call(B, sys, suspend, [barrel_p2p_ownership]),
    _ = cluster:run(B, fun start_partitions/0),
    Staying = fun() -> length([Slot || {Slot, #{wish := stay}} <- barrel_p2p_child_slots:list_runners()]) end,
    cluster:await_equal(A, Staying, 2, ?WAIT_MS),
    Highest = cluster:run(A, Add),
    ok = cluster:call(B, sys, resume, [barrel_p2p_ownership]),
    _ = [cluster:await_equal(Node, fun states/0, [running, running], ?WAIT_MS) || Node <- [A, B]],
    ?assertEqual(2 * Highest, cluster:run(A, Add)).

%%%===================================================================
%%% Helpers
%%%===================================================================

silence_predecessor(Config, State) ->
    {A, B} = begin_transfer(Config, State),
    ok = cluster:signal(A, "STOP"),
    ?assertEqual({1, [A]}, cluster:run(B, fun() -> {call(ring, add), nodes()} end)),
    ok = cluster:signal(A, "CONT"),
    ok = cluster:call(A, sys, resume, [barrel_p2p_ownership]),
    assert_one_child([A, B], 1).

%% Returns when B's request for the parked state is in the mailbox of A's suspended server.
begin_transfer(Config, State) ->
    {A, B} = start_pair(Config),
    Supervisor = cluster:run(A, fun start_supervisor/0),
    ok = cluster:run(A, fun() -> call(ring, {set, State}) end),
    cluster:await_equal(B, fun holders/0, [A], ?WAIT_MS),
    ok = cluster:call(A, gen_server, stop, [Supervisor]),
    cluster:await_equal(B, fun holders/0, [], ?WAIT_MS),
    ok = cluster:call(A, sys, suspend, [barrel_p2p_ownership]),
    true = cluster:run(B, fun() -> start_counter(ring) end),
    true = cluster:await(A, fun has_request/0, ?WAIT_MS),
    {A, B}.

start_pair(Config) ->
    Options = #{start_app => true, kernel => [{net_ticktime, 600}]},
    [A, B] = [cluster:start(?config(cluster, Config), Name, Options) || Name <- [a, b]],
    late_entries_SUITE:join(A, B),
    {A, B}.

assert_one_child(Nodes, Count) ->
    States = fun() -> lists:sort(erpc:multicall(Nodes, fun states/0)) end,
    cluster:await_equal(hd(Nodes), States, [{ok, []}, {ok, [running]}], ?WAIT_MS),
    Counts = [cluster:run(Node, fun() -> call(ring, count) end) || Node <- Nodes],
    ?assertEqual([Count, Count], Counts).

%% The next functions run on a node.

start_supervisor() ->
    supervise(late_entries_SUITE:child_spec(ring, fun(_, _) -> ok end)).

start_partitions() ->
    Start = {test_counter, start_link, [fun(_, _) -> ok end]},
    supervise(barrel_p2p_shard_children:child_spec(#{ring => name, partitions => 4, start => Start})).

supervise(Child) ->
    {ok, Supervisor} = supervisor:start_link(late_entries_SUITE, Child),
    true = unlink(Supervisor),
    Supervisor.

holders() ->
    barrel_p2p_child_tenure_entries:holders(barrel_p2p_child_slots:slot({ring, name, 1}, 0)).

states() ->
    States = [barrel_p2p_child_slot_life:state(Life) || {_, Life} <- barrel_p2p_child_slots:list_lives()],
    [State || State <- States, State =/= vacant].

has_request() ->
    {messages, Messages} = process_info(whereis(barrel_p2p_ownership), messages),
    [Wanted || {'$gen_call', _, {give, Wanted, _}} <- Messages] =/= [].
