%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Leases and majorities on four nodes, through restarts, draining and cuts. Each case leaves the cluster whole.
-module(leases_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-import(six_nodes, [run/3, await_equal/4]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(WAIT_MS, 120000).

suite() ->
    [prove:timetrap(5, 60)].

all() ->
    [{group, four}].

groups() ->
    [
        {four, [sequence], [
            a_draining_node_grants_to_a_node_without_a_channel,
            restarts_inside_the_library_begin_no_term,
            a_candidate_with_one_link_yields_and_returns,
            only_the_record_of_the_last_run_is_used,
            a_node_grants_at_once_after_an_orderly_restart,
            a_node_that_is_cut_off_remembers_its_members,
            a_member_that_left_during_a_restart_stops_counting,
            a_killed_voter_counts_only_as_the_third_of_three
        ]}
    ].

init_per_group(four, Config) ->
    Cluster = cluster:start_joined(Config, 4, six_nodes:timing()),
    [{cluster, Cluster}, {nodes, ?CLUSTER:nodes(Cluster)} | Config].

end_per_group(_Group, _Config) ->
    ok.

%%%===================================================================
%%% Cases
%%%===================================================================

a_draining_node_grants_to_a_node_without_a_channel(Config) ->
    [A, _, _, D] = Nodes = ?config(nodes, Config),
    {ok, _} = run(Config, D, fun() -> barrel_p2p:drain(#{timeout => 0}) end),
    _ = run(Config, A, fun() -> erlang:disconnect_node(D) end),
    lead(Config, A, all, #{quorum => 4}),
    await_leader(Config, Nodes, all, A),
    ok = run(Config, D, fun barrel_p2p:undrain/0),
    resign(Config, Nodes, all).

restarts_inside_the_library_begin_no_term(Config) ->
    [A, B | _] = Nodes = ?config(nodes, Config),
    _ = [
        begin
            lead(Config, A, Name, #{quorum => Quorum}),
            await_leader(Config, Nodes, Name, A),
            lead(Config, B, Name, #{quorum => Quorum})
        end
     || {Name, Quorum} <- [{plain, none}, {all, 4}]
    ],
    %% a term of B, however short, would leave its fence in its candidacy
    Fences = fun() ->
        [{Status, Fence} || Name <- [plain, all], {ok, Key} <- [barrel_p2p_leader_candidates:key(Name)],
            {ok, _, #{status := Status, fence := Fence}} <- [barrel_p2p_leader_candidates:find_own(Key)]]
    end,
    Terms = fun() -> [[_, _] = run(Config, Node, Fences) || Node <- [A, B]] end,
    Before = Terms(),
    _ = [
        begin
            ok = run(Config, Node, fun() -> restart_process(Server) end),
            await_published(Config, Node, Server),
            ?assertEqual({Node, Server, Before}, {Node, Server, Terms()})
        end
     || Server <- [barrel_p2p_leader_candidates, barrel_p2p_fences, barrel_p2p_coordination_sup, barrel_p2p_entries], Node <- [A, B]
    ],
    _ = [begin resign(Config, [A], Name), await_leader(Config, Nodes, Name, B), resign(Config, [B], Name) end || Name <- [plain, all]].

a_candidate_with_one_link_yields_and_returns(Config) ->
    [A, B, C, D] = Nodes = ?config(nodes, Config),
    lead(Config, C, most, #{quorum => 3}),
    await_leader(Config, Nodes, most, C),
    ok = ?CLUSTER:partition(?config(cluster, Config), [[A], [C, D]]),
    Before = run(Config, C, fun elections/0),
    lead(Config, A, most, #{quorum => 3, priority => 1}),
    await_equal(Config, C, fun elections/0, Before + 1),
    await_leader(Config, [B, C, D], most, C),
    ok = ?CLUSTER:heal(?config(cluster, Config)),
    await_leader(Config, Nodes, most, A),
    resign(Config, [C], most).

only_the_record_of_the_last_run_is_used(Config) ->
    run(Config, hd(?config(nodes, Config)), fun() ->
        File = filename:join(barrel_p2p_map_internal:dir(), "leases"),
        Open = [{<<"name">>, {self(), 1}}],
        Take = fun(Change) ->
            ok = barrel_p2p_lease_file:write(Open),
            {ok, Bytes} = file:read_file(File),
            ok = Change(Bytes),
            Taken = barrel_p2p_lease_file:take(),
            ?assertEqual(error, barrel_p2p_lease_file:take()),
            Taken
        end,
        ?assertEqual({ok, Open}, Take(fun(_) -> ok end)),
        Restore = fun(Bytes) -> ok = file:write_file(<<File/binary, ".copy">>, Bytes), file:rename(<<File/binary, ".copy">>, File) end,
        ?assertEqual(error, Take(Restore)),
        ?assertEqual(error, Take(fun(Bytes) -> file:write_file(File, binary:part(Bytes, 0, byte_size(Bytes) - 1)) end)),
        %% as if another VM had used the key directory since the record was written
        {ok, #{incarnation := Own} = Endpoint} = barrel_p2p_endpoint:opened_with(),
        Later = fun(Found) ->
            Taken = Take(fun(_) -> barrel_p2p_endpoint_table:insert(open, Endpoint#{incarnation := Own + 2, found_incarnation := Found}), ok end),
            _ = barrel_p2p_endpoint_table:insert(open, Endpoint),
            Taken
        end,
        ?assertEqual([{ok, Open}, error, error], lists:map(Later, [Own, Own + 1, undefined]))
    end).

a_node_grants_at_once_after_an_orderly_restart(Config) ->
    [A, B | _] = ?config(nodes, Config),
    ok = run(Config, A, fun() -> await_lease(B, most) end),
    ok = ?CLUSTER:restart_node(?config(cluster, Config), B),
    ok = run(Config, B, fun() ->
        {ok, Key} = barrel_p2p_leader_candidates:key(most),
        _ = [barrel_p2p_grantor ! {request, Name, self(), {Attempt, renew, 0}, members} || {Name, Attempt} <- [{Key, 1}, {<<"other">>, 2}]],
        ?assertEqual({local, {2, renew, 0}, 0}, receive {barrel_p2p_grant, Grant} -> Grant after ?WAIT_MS -> none end),
        ?assertNot(filelib:is_file(filename:join(barrel_p2p_map_internal:dir(), "leases")))
    end),
    ok = ?CLUSTER:await_members(?config(cluster, Config), ?WAIT_MS),
    await_equal(Config, B, fun barrel_p2p_grantor:is_ready/0, true),
    resign(Config, [A], most).

a_node_that_is_cut_off_remembers_its_members(Config) ->
    [A, B, C, D] = ?config(nodes, Config),
    Cluster = ?config(cluster, Config),
    lead(Config, A, brief, #{quorum => majority}),
    await_leader(Config, [A], brief, A),
    resign(Config, [A], brief),
    %% B has just restarted. Three voters without it would have one to spare, too.
    Describe = fun() -> maps:with([rules, needed, spare], barrel_p2p_voters:describe()) end,
    await_equal(Config, D, Describe, #{rules => agreed, needed => 3, spare => 1}),
    ok = ?CLUSTER:partition(Cluster, [[A, B, C], [D]]),
    Losses = [
        fun() -> run(Config, D, fun() -> restart_process(barrel_p2p_entries) end) end,
        fun() -> run(Config, D, fun barrel_p2p_endpoint:renew/0) end,
        fun() -> element(1, run(Config, D, fun barrel_p2p_rotate:rotate_identity/0)) end,
        fun() -> ?CLUSTER:restart_node(Cluster, D) end,
        fun() -> ok = ?CLUSTER:kill_node(Cluster, D), ?CLUSTER:restart_node(Cluster, D) end
    ],
    _ = [
        begin
            ok = Lose(),
            ok = ?CLUSTER:partition(Cluster, [[A, B, C], [D]]),
            await_equal(Config, D, fun barrel_p2p_voters:unreachable/0, [A, B, C]),
            await_equal(Config, D, fun() -> maps:with([needed, spare], barrel_p2p_voters:describe()) end, #{needed => 3, spare => -2})
        end
     || Lose <- Losses
    ],
    ?assertMatch({error, _}, run(Config, D, fun forget_unreachable/0)),
    ok = ?CLUSTER:heal(Cluster),
    ok = run(Config, D, fun() -> barrel_p2p:join(A, #{await => ?WAIT_MS}) end),
    ok = ?CLUSTER:await_members(Cluster, ?WAIT_MS).

a_member_that_left_during_a_restart_stops_counting(Config) ->
    [_, _, C, D] = ?config(nodes, Config),
    Cluster = ?config(cluster, Config),
    _ = [ok = ?CLUSTER:stop_node(Cluster, Node) || Node <- [C, D]],
    ok = ?CLUSTER:restart_node(Cluster, C),
    await_equal(Config, C, fun() -> {barrel_p2p_voters:count(), barrel_p2p_voters:unreachable()} end, {3, []}),
    ok = ?CLUSTER:restart_node(Cluster, D),
    ok = ?CLUSTER:await_members(Cluster, ?WAIT_MS).

a_killed_voter_counts_only_as_the_third_of_three(Config) ->
    [A, B, C, D] = Nodes = ?config(nodes, Config),
    lead(Config, A, ledger, #{quorum => majority}),
    await_leader(Config, Nodes, ledger, A),
    Risk = fun() ->
        {match, [Spare]} = re:run(barrel_p2p_metrics:text(), "\nbarrel_p2p_leader_majority_spare (.*)", [{capture, [1], list}]),
        {Spare, [Id || #{id := Id} <- barrel_p2p_doctor_voters:findings(barrel_p2p_doctor_voters:facts())]}
    end,
    await_equal(Config, A, fun barrel_p2p_voters:count/0, 4),
    await_equal(Config, A, Risk, {"1", []}),
    ok = ?CLUSTER:kill_node(?config(cluster, Config), D),
    await_equal(Config, A, fun barrel_p2p_voters:count/0, 3),
    await_equal(Config, A, Risk, {"1", []}),
    ok = ?CLUSTER:kill_node(?config(cluster, Config), C),
    await_equal(Config, A, Risk, {"0", [majority_at_risk]}),
    await_equal(Config, B, fun barrel_p2p_voters:unreachable/0, [C, D]),
    ?assertMatch({ok, [#{forgotten := C}, #{forgotten := D}]}, run(Config, B, fun forget_unreachable/0)),
    _ = [await_equal(Config, Node, fun barrel_p2p_voters:count/0, 2) || Node <- [A, B]],
    await_leader(Config, [A, B], ledger, A).

%%%===================================================================
%%% Helpers
%%%===================================================================

lead(Config, Node, Name, Options) ->
    ok = run(Config, Node, fun() ->
        Caller = self(),
        Pid = spawn(fun() -> Caller ! {self(), barrel_p2p:lead(Name, Options)}, timer:sleep(infinity) end),
        receive {Pid, {ok, _}} -> ok end
    end).

resign(Config, Nodes, Name) ->
    lists:foreach(fun(Node) -> ok = run(Config, Node, fun() -> barrel_p2p:resign(Name) end) end, Nodes).

await_leader(Config, Nodes, Name, Leader) ->
    lists:foreach(fun(Node) -> await_equal(Config, Node, fun() -> element(2, barrel_p2p:leader(Name)) end, Leader) end, Nodes).

%% Waits until all nodes have the current candidacies of a node.
await_published(Config, Node, Mark) ->
    Nodes = ?config(nodes, Config),
    lead(Config, Node, {Node, Mark}, #{quorum => none}),
    await_leader(Config, Nodes, {Node, Mark}, Node),
    resign(Config, [Node], {Node, Mark}).

await_lease(Grantor, Name) ->
    {ok, Key} = barrel_p2p_leader_candidates:key(Name),
    IsHolder = fun() -> [node(Pid) || {_, {Pid, _}, _} <- erpc:call(Grantor, ets, lookup, [barrel_p2p_grantor, Key])] =:= [node()] end,
    barrel_p2p_test_node:await(IsHolder, ?WAIT_MS).

elections() ->
    map_get(elections, barrel_p2p_coordination:counts()).

%% Polls, because the process that `barrel_p2p_test_node:await/2' subscribes to may restart too.
restart_process(Name) ->
    Before = whereis(barrel_p2p_leader_candidates),
    exit(whereis(Name), kill),
    restarted(Before).

restarted(Before) ->
    case lists:member(whereis(barrel_p2p_leader_candidates), [Before, undefined]) of
        true -> receive after 10 -> restarted(Before) end;
        false -> _ = supervisor:count_children(barrel_p2p_sup), ok
    end.

forget_unreachable() ->
    barrel_p2p_admin_commands:run("forget", [#{unreachable => true}], ?WAIT_MS).
