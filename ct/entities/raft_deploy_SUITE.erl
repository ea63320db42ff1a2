%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Stops and starts of the nodes of a Raft group, with `ready' and `drain'.
-module(raft_deploy_SUITE).
-tier(ra).

-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0]).
-export([
    a_stop_passes_on_the_leadership_first/1,
    a_paused_leader_serves_no_old_state/1,
    after_a_kill_of_all_a_majority_is_ready_with_all_updates/1,
    a_client_that_joins_without_a_majority_stays_ready/1,
    a_drain_waits_while_the_group_needs_the_node/1,
    a_drain_does_not_count_on_a_server_whose_disk_hangs/1,
    a_client_opens_a_channel_to_a_drained_server/1,
    the_full_channel_of_a_client_does_not_block_the_leader/1,
    one_of_two_drains_at_once_ends/1,
    a_group_of_one_may_drain_and_one_of_two_may_not/1,
    three_deploys_at_once_fail_no_call/1
]).

-define(THREE, [a, b, c]).
-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        a_stop_passes_on_the_leadership_first,
        a_paused_leader_serves_no_old_state,
        after_a_kill_of_all_a_majority_is_ready_with_all_updates,
        a_client_that_joins_without_a_majority_stays_ready,
        a_drain_waits_while_the_group_needs_the_node,
        a_drain_does_not_count_on_a_server_whose_disk_hangs,
        a_client_opens_a_channel_to_a_drained_server,
        the_full_channel_of_a_client_does_not_block_the_leader,
        one_of_two_drains_at_once_ends,
        a_group_of_one_may_drain_and_one_of_two_may_not,
        three_deploys_at_once_fail_no_call
    ].

%%%===================================================================
%%% Stops
%%%===================================================================

a_stop_passes_on_the_leadership_first(Config) ->
    Nodes = raft_nodes:found(Config, ?THREE),
    Stopped = assert_passes_leadership(Nodes, fun raft_nodes:stop_group/1),
    ok = raft_nodes:start_group(Stopped, ?THREE),
    ok = raft_nodes:await_voters(Stopped, ?THREE),
    assert_passes_leadership(Nodes, fun(Node) -> cluster:stop(Node, sigterm) end).

assert_passes_leadership(Nodes, Stop) ->
    Leader = raft_nodes:leader(hd(Nodes)),
    Id = raft_nodes:local_id(Leader),
    Followers = Nodes -- [Leader],
    [cluster:call(Node, erlang, spawn, [fun() -> record_role_at_exit(Id) end]) || Node <- Followers],
    ok = Stop(Leader),
    Recorded = {persistent_term, get, [Id, none]},
    ?assert(lists:member({ok, leader}, [cluster:await(Node, Recorded, ?WAIT_MS) || Node <- Followers])),
    Leader.

record_role_at_exit(Leader) ->
    Monitor = monitor(process, Leader),
    receive
        {'DOWN', Monitor, process, _, _} ->
            #{log := #{role := Role}} = barrel_p2p_raft_local:status(shop),
            persistent_term:put(Leader, {ok, Role})
    end.

a_paused_leader_serves_no_old_state(Config) ->
    Nodes = raft_nodes:found(Config, ?THREE),
    Paused = raft_nodes:leader(hd(Nodes)),
    [Other, _] = Nodes -- [Paused],
    ?assertEqual([1], raft_nodes:increment(Paused)),
    ok = cluster:signal(Paused, "STOP"),
    ?assertNotEqual(Paused, raft_nodes:leader(Other)),
    ?assertEqual([2], raft_nodes:increment(Other)),
    ok = cluster:signal(Paused, "CONT"),
    ?assertEqual([2], raft_nodes:stored(Paused)).

%%%===================================================================
%%% Readiness
%%%===================================================================

after_a_kill_of_all_a_majority_is_ready_with_all_updates(Config) ->
    [A, B, C] = Nodes = raft_nodes:found(Config, ?THREE),
    ?assertEqual([1], raft_nodes:call_all(A, add)),
    cluster:parallel([fun() -> cluster:kill(Node) end || Node <- Nodes]),
    C = raft_nodes:restart(Config, C, ?THREE),
    ok = raft_nodes:await_ready(C, {error, [{raft, shop, {no_majority, [A, B]}}]}),
    B = raft_nodes:restart(Config, B, ?THREE),
    [ok = raft_nodes:await_ready(Node, ok) || Node <- [B, C]],
    ?assertEqual([2], raft_nodes:call_all(C, add)).

a_client_that_joins_without_a_majority_stays_ready(Config) ->
    [A, B, C] = raft_nodes:found(Config, ?THREE),
    ?assertEqual([1], raft_nodes:call_all(A, add)),
    [ok = cluster:stop(Node, init_stop) || Node <- [B, C]],
    Client = raft_nodes:start(Config, d, ?THREE),
    ok = raft_nodes:await_ready(Client, ok),
    Reason = {no_majority, [B, C]},
    Errors = [{exit, {start_failed, {load_failed, Reason}}}, {exit, {save_failed, Reason}}],
    ?assertEqual([], raft_nodes:call_all(Client, add) -- Errors),
    [?assertEqual(ok, cluster:call(Node, barrel_p2p, ready, [])) || Node <- [A, Client]],
    ?assertEqual({[], false}, {drain(Client, 1000), raft_nodes:runs_ra(Client)}),
    ?assertEqual([{shop, Reason}], drain(A, 1000)),
    ok = raft_nodes:await_ready(raft_nodes:restart(Config, B, ?THREE), ok),
    ?assertMatch({ok, _}, raft_nodes:store(Client, save, [new, 1, undefined])).

%%%===================================================================
%%% Drains
%%%===================================================================

a_drain_waits_while_the_group_needs_the_node(Config) ->
    [A, _, C] = raft_nodes:found(Config, ?THREE),
    ok = cluster:stop(C, init_stop),
    ?assertEqual([{shop, {needed_for_majority, [C]}}], drain(A, 1000)),
    ?assertEqual([1], raft_nodes:increment(A)),
    Restart = fun() -> raft_nodes:restart(Config, C, ?THREE) end,
    ?assertEqual([[], C], cluster:parallel([fun() -> drain(A, ?WAIT_MS) end, Restart])),
    ?assertMatch(#{health := ok}, raft_nodes:server(A, C)),
    ?assertMatch(#{role := follower, is_draining := true}, raft_nodes:server(C, A)).

a_drain_does_not_count_on_a_server_whose_disk_hangs(Config) ->
    Nodes = raft_nodes:found(Config, ?THREE),
    [Draining, Hanging] = Nodes -- [raft_nodes:leader(hd(Nodes))],
    Writer = raft_nodes:log_writer(Hanging),
    ok = cluster:call(Hanging, sys, suspend, [Writer]),
    ?assertEqual([{shop, {needed_for_majority, [Hanging]}}], drain(Draining, 1000)),
    ok = cluster:call(Hanging, sys, resume, [Writer]),
    ?assertEqual([], drain(Draining, ?WAIT_MS)).

%% The server has no entities, whose handovers would keep it open too.
a_client_opens_a_channel_to_a_drained_server(Config) ->
    A = raft_nodes:boot(Config, a, #{}),
    ok = raft_nodes:start_group(A, [a]),
    ok = raft_nodes:await_ready(A, ok),
    ?assertEqual([], drain(A, ?WAIT_MS)),
    %% without contacts it is no neighbour of the server
    Client = raft_nodes:boot(Config, d, #{}),
    ok = raft_nodes:start_group(Client, [a]),
    ok = raft_nodes:await_voters(Client, [a]),
    ?assertEqual([1], raft_nodes:increment(Client)).

the_full_channel_of_a_client_does_not_block_the_leader(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    Client = raft_nodes:start(Config, d, [a]),
    {ok, _} = raft_nodes:store(Client, save, [large, rand:bytes(1 bsl 20), undefined]),
    {Leader, Term} = cluster:call(Client, barrel_p2p_raft_local, route, [shop]),
    ReadLast = fun() -> element(2, map_get(last, element(2, barrel_p2p_raft_ra:await_log(Leader)))) end,
    Writer = raft_nodes:log_writer(A),
    ok = cluster:call(A, sys, suspend, [Writer]),
    Before = cluster:run(A, ReadLast),
    Load = [Leader, Term, {load, carts, barrel_p2p_canonical:encode(large)}, infinity],
    [cluster:call(Client, erlang, spawn, [barrel_p2p_raft_ra, command, Load]) || _ <- lists:seq(1, 100)],
    true = cluster:await(A, fun() -> ReadLast() >= Before + 100 end, ?WAIT_MS),
    ok = cluster:signal(Client, "STOP"),
    ok = cluster:call(A, sys, resume, [Writer]),
    Result = raft_nodes:store(A, save, [other, 1, undefined]),
    ok = cluster:signal(Client, "CONT"),
    ?assertMatch({ok, _}, Result).

one_of_two_drains_at_once_ends(Config) ->
    [A, B, _] = raft_nodes:found(Config, ?THREE),
    Results = cluster:parallel([fun() -> {drain(Node, 5000), Node} end || Node <- [A, B]]),
    [{[], Released}, {Refusal, Needed}] = lists:sort(Results),
    ?assertEqual([{shop, {needed_for_majority, [Released]}}], Refusal),
    ?assertEqual([], drain(Released, ?WAIT_MS)),
    ok = cluster:call(Released, barrel_p2p, undrain, []),
    ?assertEqual([], drain(Needed, ?WAIT_MS)).

a_group_of_one_may_drain_and_one_of_two_may_not(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    B = raft_nodes:start(Config, b, [a]),
    ?assertEqual([], drain(A, ?WAIT_MS)),
    ?assertEqual([1], raft_nodes:call_all(B, add)),
    ok = cluster:call(A, barrel_p2p, undrain, []),
    ok = raft_nodes:raft(A, add_server, [B, ?WAIT_MS]),
    ?assertEqual([{shop, {needed_for_majority, []}}], drain(A, 1000)).

%% Only the drains keep these deploys apart.
three_deploys_at_once_fail_no_call(Config) ->
    Nodes = raft_nodes:found(Config, ?THREE),
    Client = raft_nodes:start(Config, d, ?THREE),
    ok = raft_nodes:await_ready(Client, ok),
    Done = counters:new(1, []),
    Deploy = fun(Node) ->
        ?assertEqual([], drain(Node, ?WAIT_MS)),
        ok = cluster:stop(Node, sigterm),
        ok = raft_nodes:await_ready(raft_nodes:restart(Config, Node, ?THREE), ok),
        counters:add(Done, 1, 1)
    end,
    Calls = fun() -> add_until_deployed(Client, Done, 1) end,
    [Count | _] = cluster:parallel([Calls | [fun() -> Deploy(Node) end || Node <- Nodes]]),
    ?assertEqual([Count], raft_nodes:stored(Client)).

add_until_deployed(Client, Done, Count) ->
    ?assertEqual([Count], raft_nodes:call_all(Client, add)),
    case counters:get(Done, 1) of
        3 -> Count;
        _ -> add_until_deployed(Client, Done, Count + 1)
    end.

%% Returns the groups that still need the node.
drain(Node, Timeout) ->
    {ok, Open} = cluster:call(Node, barrel_p2p, drain, [#{timeout => Timeout}]),
    maps:get(raft, Open, []).
