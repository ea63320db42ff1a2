%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Replicated maps on real nodes: replication, values whose writer is down, persistence and disk failures.
-module(maps_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0]).
%% Cases
-export([
    a_write_reaches_all_nodes_and_subscribers/1,
    a_write_loses_against_the_one_that_it_has_caused/1,
    a_stop_right_after_a_burst_loses_nothing/1,
    a_validator_hides_invalid_remote_values/1,
    a_slow_validator_has_a_bounded_mailbox/1,
    a_restart_of_the_gossip_node_leaves_no_gap/1,
    a_map_on_one_node_survives_a_restart_of_the_gossip_node/1,
    a_late_node_gets_everything/1,
    more_than_a_link_can_hold_arrives_when_there_is_room/1,
    values_outlive_their_writer_and_can_be_hidden_with_it/1,
    writes_of_a_node_in_a_crash_loop_keep_arriving/1,
    kill_9_in_a_write_loop_loses_nothing_acknowledged/1,
    a_restart_of_the_whole_cluster_keeps_all_values/1,
    removed_keys_stay_removed_and_do_not_count_as_entries/1,
    files_that_were_written_apart_for_longer_than_the_ttl_converge/1,
    a_removal_waits_for_an_absent_member_or_its_return_is_reported/1,
    the_doctors_remedy_for_a_nearly_full_map_works/1,
    the_doctors_remedy_for_many_removals_works/1,
    a_full_disk_is_an_error_to_the_caller/1,
    a_corrupted_file_is_kept_aside_and_entries_come_from_peers/1,
    a_node_that_is_named_again_and_again_keeps_its_file/1,
    a_second_node_on_the_same_directory_reports_an_error/1
]).
%% On the nodes
-export([is_small/1, waits_for_gate/1, start_recorder/1, recorded_events/0]).

-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [
        a_write_reaches_all_nodes_and_subscribers,
        a_write_loses_against_the_one_that_it_has_caused,
        a_stop_right_after_a_burst_loses_nothing,
        a_validator_hides_invalid_remote_values,
        a_slow_validator_has_a_bounded_mailbox,
        a_restart_of_the_gossip_node_leaves_no_gap,
        a_map_on_one_node_survives_a_restart_of_the_gossip_node,
        a_late_node_gets_everything,
        more_than_a_link_can_hold_arrives_when_there_is_room,
        values_outlive_their_writer_and_can_be_hidden_with_it,
        writes_of_a_node_in_a_crash_loop_keep_arriving,
        kill_9_in_a_write_loop_loses_nothing_acknowledged,
        a_restart_of_the_whole_cluster_keeps_all_values,
        removed_keys_stay_removed_and_do_not_count_as_entries,
        files_that_were_written_apart_for_longer_than_the_ttl_converge,
        a_removal_waits_for_an_absent_member_or_its_return_is_reported,
        the_doctors_remedy_for_a_nearly_full_map_works,
        the_doctors_remedy_for_many_removals_works,
        a_full_disk_is_an_error_to_the_caller,
        a_corrupted_file_is_kept_aside_and_entries_come_from_peers,
        a_node_that_is_named_again_and_again_keeps_its_file,
        a_second_node_on_the_same_directory_reports_an_error
    ].

%%%===================================================================
%%% Between nodes
%%%===================================================================

a_write_reaches_all_nodes_and_subscribers(Config) ->
    [A, B, C] = Nodes = start_cluster(Config, [a, b, c], #{}),
    [{ok, _} = call(Node, new_map, [m]) || Node <- Nodes],
    ok = cluster:call(C, ?MODULE, start_recorder, [m]),
    ok = call(A, map_put, [m, {a, key}, #{a => value}]),
    %% the writer sees it immediately
    ?assertEqual({ok, #{a => value}}, call(A, map_get, [m, {a, key}])),
    [await_value(Node, m, {a, key}, {ok, #{a => value}}) || Node <- [B, C]],
    ok = call(B, map_put, [m, {a, key}, changed]),
    [await_value(Node, m, {a, key}, {ok, changed}) || Node <- [A, C]],
    ok = call(A, map_remove, [m, {a, key}]),
    [await_value(Node, m, {a, key}, not_found) || Node <- [B, C]],
    Recorded = [{put, {a, key}, #{a => value}}, {put, {a, key}, changed}, {remove, {a, key}}],
    await_equal(C, {?MODULE, recorded_events, []}, Recorded).

%% The second write often reaches the first node while its own is still queued.
a_write_loses_against_the_one_that_it_has_caused(Config) ->
    [A, B] = Nodes = start_cluster(Config, [a, b], #{}),
    [{ok, _} = call(Node, new_map, [m]) || Node <- Nodes],
    Keys = lists:seq(1, 3000),
    Write = fun(Key) ->
        ok = barrel_p2p:map_put(m, Key, cause),
        ok = erpc:call(B, barrel_p2p, map_put, [m, Key, effect])
    end,
    cluster:run(A, fun() -> lists:foreach(Write, Keys) end),
    [await_all(Node, m, [{Key, effect} || Key <- Keys]) || Node <- Nodes].

a_stop_right_after_a_burst_loses_nothing(Config) ->
    [A, B] = Nodes = start_cluster(Config, [a, b], #{}),
    [{ok, _} = call(Node, new_map, [m]) || Node <- Nodes],
    [ok = cluster:call(Node, barrel_p2p_map, await, [m, ?WAIT_MS]) || Node <- Nodes],
    Keys = lists:seq(1, 5000),
    cluster:run(A, fun() ->
        lists:foreach(fun(Key) -> ok = barrel_p2p:map_put(m, Key, <<0:32000>>) end, Keys),
        ok = application:stop(barrel_p2p)
    end),
    await_equal(B, fun() -> lists:sort(barrel_p2p:map_keys(m)) end, Keys).

a_validator_hides_invalid_remote_values(Config) ->
    [A, B] = start_cluster(Config, [a, b], #{}),
    {ok, _} = call(A, new_map, [m]),
    {ok, _} = call(B, new_map, [m, #{validator => {?MODULE, is_small}}]),
    ok = call(A, map_put, [m, k, 5]),
    await_value(B, m, k, {ok, 5}),
    ok = call(A, map_put, [m, k, 50]),
    await_value(B, m, k, not_found),
    ?assertEqual({ok, 50}, call(A, map_get, [m, k])),
    ?assertEqual({error, invalid_value}, call(B, map_put, [m, k, 51])),
    ok = call(B, map_put, [m, k, 6]),
    await_value(A, m, k, {ok, 6}),
    ?assertEqual({ok, 6}, call(B, map_get, [m, k])).

%% A map that falls too far behind skips changes and reloads the current state later. It blocks neither other maps nor
%% the writes that its validator makes.
a_slow_validator_has_a_bounded_mailbox(Config) ->
    [A, B] = start_cluster(Config, [a, b], #{}),
    [{ok, _} = call(Node, new_map, [Map]) || Node <- [A, B], Map <- [other, validated]],
    {ok, _} = call(A, new_map, [m]),
    Gate = cluster:run(B, fun() -> spawn(fun() -> register(gate, self()), receive open -> ok end end) end),
    {ok, _} = call(B, new_map, [m, #{validator => {?MODULE, waits_for_gate}}]),
    Unread = fun() ->
        {ok, #{pid := Pid}} = barrel_p2p_map_sup:find(m),
        {messages, Messages} = process_info(Pid, messages),
        lists:sum([length(Changes) || {gossip_changes, Changes} <- Messages])
    end,
    {First, More} = lists:split(1000, [{{key, N}, N} || N <- lists:seq(1, 12000)]),
    Put = fun(Pairs) -> cluster:run(A, fun() -> [ok = barrel_p2p:map_put(m, K, V) || {K, V} <- Pairs], ok end) end,
    Put(First),
    cluster:await(B, fun() -> Unread() > 100 end, ?WAIT_MS),
    %% the result of this removal is among the skipped changes
    Remover = cluster:run(B, fun() ->
        spawn(fun() ->
            Seen = {barrel_p2p:map_remove(m, {key, 1}), barrel_p2p:map_get(m, {key, 1})},
            receive {seen, To} -> To ! {self(), Seen} end
        end)
    end),
    cluster:await(B, fun() -> process_info(Remover, status) =:= {status, waiting} end, ?WAIT_MS),
    Put(More),
    ok = call(A, map_put, [other, key, value]),
    await_value(B, other, key, {ok, value}),
    cluster:await(B, fun() -> barrel_p2p:map_keys(validated) =/= [] end, ?WAIT_MS),
    Waiting = cluster:run(B, Unread),
    ct:pal("~b changes wait", [Waiting]),
    %% the validator holds up a batch of at most 500 further changes
    ?assert(Waiting > 4096 - 500 andalso Waiting < 6000),
    Seen = cluster:run(B, fun() ->
        Gate ! open,
        Remover ! {seen, self()},
        receive {Remover, Answer} -> Answer end
    end),
    ?assertEqual({ok, not_found}, Seen),
    [await_all(Node, m, tl(First) ++ More) || Node <- [A, B]].

%% Entries that only peers still have are restored before readers see them missing.
a_restart_of_the_gossip_node_leaves_no_gap(Config) ->
    [A, B] = start_cluster(Config, [a, b], #{}),
    [{ok, _} = call(Node, new_map, [m]) || Node <- [A, B]],
    All = [{{key, N}, N} || N <- lists:seq(1, 1000)],
    cluster:run(A, fun() -> [ok = barrel_p2p:map_put(m, K, V) || {K, V} <- All], ok end),
    await_all(B, m, All),
    ok = cluster:call(B, ?MODULE, start_recorder, [m]),
    ok = call(A, map_remove, [m, {key, 1}]),
    await_value(B, m, {key, 1}, not_found),
    ok = cluster:call(B, barrel_p2p_endpoint, renew, []),
    cluster:await(B, fun() -> barrel_p2p:map_put(m, {key, 2}, changed) =:= ok end, ?WAIT_MS),
    ?assertEqual([{remove, {key, 1}}, {put, {key, 2}, changed}], cluster:call(B, ?MODULE, recorded_events, [])),
    await_value(A, m, {key, 2}, {ok, changed}),
    [await_all(Node, m, lists:sort([{{key, 2}, changed} | lists:nthtail(2, All)])) || Node <- [A, B]].

a_map_on_one_node_survives_a_restart_of_the_gossip_node(Config) ->
    [A, B] = start_cluster(Config, [a, b], #{}),
    {ok, Map} = call(A, new_map, [m]),
    All = [{{key, N}, N} || N <- lists:seq(1, 100)],
    cluster:run(A, fun() -> [ok = barrel_p2p:map_put(m, K, V) || {K, V} <- All], ok end),
    ok = cluster:call(A, barrel_p2p_endpoint, renew, []),
    cluster:await(A, fun() -> barrel_p2p:map_remove(m, {key, 1}) =:= ok end, ?WAIT_MS),
    %% trigger the timeout that otherwise fires after 30 seconds
    Life = test_state:get(barrel_p2p_map_server, life, cluster:call(A, sys, get_state, [Map])),
    Epoch = barrel_p2p_map_life:epoch(Life),
    _ = cluster:run(A, fun() -> Map ! {confirmed, Epoch} end),
    {ok, _} = call(B, new_map, [m]),
    [await_all(Node, m, tl(All)) || Node <- [B, A]].

a_late_node_gets_everything(Config) ->
    [A, B] = start_cluster(Config, [a, b], #{}),
    {ok, _} = call(A, new_map, [m]),
    All = [{{key, N}, N} || N <- lists:seq(1, 3000)],
    cluster:run(A, fun() -> [ok = barrel_p2p:map_put(m, K, V) || {K, V} <- All], ok end),
    ?assertEqual({error, no_such_map}, call(B, map_to_list, [m])),
    {ok, _} = call(B, new_map, [m]),
    await_all(B, m, All).

%% The queue of a link holds 4 MiB. The overflow must not wait for the next periodic sync, which may be 15 s away.
more_than_a_link_can_hold_arrives_when_there_is_room(Config) ->
    [A, B] = start_cluster(Config, [a, b], #{}),
    [{ok, _} = call(Node, new_map, [m]) || Node <- [A, B]],
    lists:foreach(
        fun(Round) ->
            ok = cluster:run(A, fun() -> write_in_parallel(Round, 20, 25) end),
            Begin = erlang:monotonic_time(millisecond),
            cluster:await(B, fun() -> length(barrel_p2p:map_keys(m)) =:= 500 * Round end, 8000),
            ct:pal("round ~b: ~b ms", [Round, erlang:monotonic_time(millisecond) - Begin])
        end,
        [1, 2, 3]
    ).

%% Each writer puts `Values' values of 60,000 bytes.
write_in_parallel(Round, Writers, Values) ->
    Write = fun(W) ->
        [ok = barrel_p2p:map_put(m, {Round, W, V}, binary:copy(<<W>>, 60000)) || V <- lists:seq(1, Values)]
    end,
    Monitors = [spawn_monitor(fun() -> Write(W) end) || W <- lists:seq(1, Writers)],
    [receive {'DOWN', Monitor, process, Pid, normal} -> ok end || {Pid, Monitor} <- Monitors],
    ok.

values_outlive_their_writer_and_can_be_hidden_with_it(Config) ->
    [A, B] = start_cluster(Config, [a, b], #{}),
    [{ok, _} = call(Node, new_map, [kept]) || Node <- [A, B]],
    [{ok, _} = call(Node, new_map, [pruned, #{prune_on_peer_down => true}]) || Node <- [A, B]],
    [ok = call(A, map_put, [Map, k, v]) || Map <- [kept, pruned]],
    ok = call(B, map_put, [pruned, own, v]),
    [await_value(B, Map, k, {ok, v}) || Map <- [kept, pruned]],
    ok = cluster:kill(A),
    await_value(B, pruned, k, not_found),
    ?assertEqual({ok, v}, call(B, map_get, [kept, k])),
    ?assertEqual({ok, v}, call(B, map_get, [pruned, own])),
    A = cluster:restart(?config(cluster, Config), A),
    %% the restarted node starts empty and receives its own earlier writes, but not its presence
    {ok, _} = call(A, new_map, [kept]),
    {ok, _} = call(A, new_map, [pruned, #{prune_on_peer_down => true}]),
    await_value(A, kept, k, {ok, v}),
    await_value(A, pruned, own, {ok, v}),
    ?assertEqual([not_found, not_found], [call(Node, map_get, [pruned, k]) || Node <- [A, B]]),
    Stored = fun() -> maps:get(values, maps:get(pruned, barrel_p2p_map_stats:all())) end,
    [cluster:await_equal(Node, Stored, 1, ?WAIT_MS) || Node <- [A, B]],
    %% a new endpoint is no new VM
    ok = cluster:call(B, barrel_p2p_endpoint, renew, []),
    cluster:await_equal(B, {barrel_p2p_map, put, [pruned, renewed, v]}, ok, ?WAIT_MS),
    [await_value(A, pruned, Key, {ok, v}) || Key <- [renewed, own]].

%% The removal keeps the log of each incarnation open. The Rust tests in `map/restarts.rs' reach the limit of logs.
writes_of_a_node_in_a_crash_loop_keep_arriving(Config) ->
    Starts = lists:seq(1, prove:rounds(2, 20)),
    [A, B] = start_cluster(Config, [a, b], #{}),
    {ok, _} = call(A, new_map, [m]),
    lists:foreach(
        fun(Start) ->
            {ok, _} = call(B, new_map, [m]),
            ok = call(B, map_put, [m, lock, held]),
            ok = call(B, map_remove, [m, lock]),
            ok = call(B, map_put, [m, Start, v]),
            await_value(A, m, Start, {ok, v}),
            ok = cluster:kill(B),
            B = cluster:restart(?config(cluster, Config), B),
            ok = call(B, join, [A])
        end,
        Starts
    ),
    ?assertEqual(Starts, lists:sort(call(A, map_keys, [m]))).

%%%===================================================================
%%% On the disk
%%%===================================================================

%% Twenty callers write and record each acknowledged value. After the kill, every recorded key has that value or a
%% later one.
kill_9_in_a_write_loop_loses_nothing_acknowledged(Config) ->
    Cluster = ?config(cluster, Config),
    [A] = start_cluster(Config, [a], #{}),
    lists:foreach(
        fun(Round) ->
            {ok, _} = call(A, new_map, [m, #{persist => true}]),
            Acknowledged = write_until_killed(A, Round),
            A = cluster:restart(Cluster, A),
            {ok, _} = call(A, new_map, [m, #{persist => true}]),
            Before = call(A, map_to_list, [m]),
            ct:log("round ~b: ~b acknowledged, ~b there", [Round, length(Acknowledged), length(Before)]),
            Lost = [Key || {Key, N} <- Acknowledged, proplists:get_value(Key, Before, 0) < N],
            ?assertEqual([], Lost)
        end,
        lists:seq(1, prove:rounds(2, 3))
    ).

%% Kills the node after 500 acknowledged writes. Returns the last acknowledged value of each key.
write_until_killed(Node, Round) ->
    Table = ets:new(acknowledged, [public]),
    Test = self(),
    Writers = [
        spawn_monitor(fun() -> write_loop(Node, {Round, Writer}, Table, Test, 1) end)
     || Writer <- lists:seq(1, 20)
    ],
    lists:foreach(fun(_) -> receive acknowledged -> ok end end, lists:seq(1, 500)),
    ok = cluster:kill(Node),
    lists:foreach(fun({Pid, Monitor}) -> receive {'DOWN', Monitor, process, Pid, _} -> ok end end, Writers),
    flush(),
    ets:tab2list(Table).

write_loop(Node, Key, Table, Test, N) ->
    try call(Node, map_put, [m, Key, N]) of
        ok ->
            true = ets:insert(Table, {Key, N}),
            Test ! acknowledged,
            write_loop(Node, Key, Table, Test, N + 1)
    catch
        _:_ -> killed
    end.

flush() ->
    receive
        acknowledged -> flush()
    after 0 -> ok
    end.

a_restart_of_the_whole_cluster_keeps_all_values(Config) ->
    Cluster = ?config(cluster, Config),
    Nodes = start_cluster(Config, [a, b, c], #{env => [{replicated_maps, [{m, #{persist => true}}, {n, #{}}]}]}),
    All = lists:sort([{{Node, N}, N} || Node <- Nodes, N <- lists:seq(1, 100)]),
    [
        cluster:run(Node, fun() -> [ok = barrel_p2p:map_put(Map, {Node, N}, N) || Map <- [m, n], N <- lists:seq(1, 100)], ok end)
     || Node <- Nodes
    ],
    ok = call(hd(Nodes), map_put, [m, gone, v]),
    [await_value(Node, m, gone, {ok, v}) || Node <- Nodes],
    ok = call(lists:last(Nodes), map_remove, [m, gone]),
    [await_all(Node, m, All) || Node <- Nodes],
    cluster:parallel([fun() -> cluster:stop(Node, init_stop) end || Node <- Nodes]),
    Nodes = [cluster:restart(Cluster, Node) || Node <- Nodes],
    [?assertEqual(All, lists:sort(call(Node, map_to_list, [m]))) || Node <- Nodes],
    await_members(Nodes),
    %% the map without `persist' is empty
    [?assertEqual([], call(Node, map_to_list, [n])) || Node <- Nodes],
    ok = call(hd(Nodes), map_put, [m, more, v]),
    [await_value(Node, m, more, {ok, v}) || Node <- Nodes].

%% One node has the values on disk and is down while they are removed.
removed_keys_stay_removed_and_do_not_count_as_entries(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = start_cluster(Config, [a, b], #{env => [{replicated_maps, [{m, #{persist => true}}]}]}),
    Count = prove:rounds(500, 2000),
    All = [{N, N} || N <- lists:seq(1, Count)],
    cluster:run(A, fun() -> [ok = barrel_p2p:map_put(m, K, V) || {K, V} <- All], ok end),
    await_all(B, m, All),
    ok = cluster:stop(B, sigkill),
    cluster:run(A, fun() -> [ok = barrel_p2p:map_remove(m, K) || {K, _} <- All], ok end),
    B = cluster:restart(Cluster, B),
    await_members([A, B]),
    [await_all(Node, m, []) || Node <- [B, A]],
    lists:foreach(
        fun(Node) ->
            Stats = fun() -> maps:get(m, barrel_p2p_map_stats:all()) end,
            cluster:await(Node, fun() -> maps:get(removals, Stats()) =:= Count end, ?WAIT_MS),
            ?assertMatch(#{values := 0, value_bytes := 0, forgotten := 0}, cluster:run(Node, Stats)),
            Samples = cluster:call(Node, barrel_p2p_metrics, samples, []),
            ?assertMatch(#{barrel_p2p_map_entries := [{[m], 0}], barrel_p2p_map_removals := [{[m], Count}]}, Samples)
        end,
        [A, B]
    ).

%% Neither node knows a write of the other, and each has forgotten a removal.
files_that_were_written_apart_for_longer_than_the_ttl_converge(Config) ->
    Cluster = ?config(cluster, Config),
    Env = [{replicated_maps, [{m, #{persist => true, tombstone_ttl_ms => 200}}]}],
    Write = fun(Name) ->
        Node = cluster:start(Cluster, Name, #{start_app => true, env => Env}),
        [ok = call(Node, map_put, [m, Key, 1]) || Key <- [Name, removed]],
        ok = call(Node, map_remove, [m, removed]),
        await_equal(Node, fun() -> maps:get(removals, maps:get(m, barrel_p2p_map_stats:all())) end, 0),
        cluster:stop(Node, init_stop),
        Node
    end,
    Nodes = [Write(Name) || Name <- [a, b]],
    Nodes = [cluster:restart(Cluster, Node, #{env => [{contact_nodes, Nodes} | Env]}) || Node <- Nodes],
    lists:foreach(
        fun(Node) ->
            await_all(Node, m, [{a, 1}, {b, 1}]),
            ?assertEqual([], findings(Node)),
            #{barrel_p2p_map_divergent_replicas := Divergent, barrel_p2p_map_full_comparisons_total := Comparisons} =
                cluster:call(Node, barrel_p2p_metrics, samples, []),
            ?assertEqual({[m], 0}, lists:keyfind([m], 1, Divergent)),
            ?assertMatch({[m], _}, lists:keyfind([m], 1, Comparisons))
        end,
        Nodes
    ).

%% Each node writes while the other is down. In the map `forced', 72 MB of further removals exceed the limit.
a_removal_waits_for_an_absent_member_or_its_return_is_reported(Config) ->
    Cluster = ?config(cluster, Config),
    Options = #{persist => true, tombstone_ttl_ms => 200},
    Maps = [held, forced],
    Env = [{replicated_maps, [{Map, Options} || Map <- Maps]}],
    [A, B] = start_cluster(Config, [a, b], #{env => Env}),
    [ok = cluster:call(B, barrel_p2p_map, put, [Map, key, first, #{copies => 2}]) || Map <- Maps],
    ok = cluster:stop(A, sigkill),
    [ok = call(B, map_put, [Map, key, renewed]) || Map <- Maps],
    ok = cluster:stop(B, sigkill),
    A = cluster:restart(Cluster, A),
    cluster:run(A, fun() ->
        [ok = barrel_p2p_map:remove(Map, key) || Map <- Maps],
        [ok = barrel_p2p_map:remove(forced, <<N:32, 0:480000>>, #{}) || N <- lists:seq(1, 1200)],
        {ok, _} = barrel_p2p_map:new(unshared, Options),
        ok = barrel_p2p_map:remove(unshared, key, #{})
    end),
    await_equal(A, fun() -> count_removals(unshared) end, 0),
    ?assertEqual(1, cluster:run(A, fun() -> count_removals(held) end)),

    B = cluster:restart(Cluster, B, #{env => [{contact_nodes, [A]} | Env]}),
    await_all(B, held, []),
    await_all(A, forced, [{key, renewed}]),
    cluster:await_log(A, cluster:has_text(["a node has returned after their removals were forgotten"]), ?WAIT_MS),
    Check = fun() -> barrel_p2p_doctor_map_returns:findings(barrel_p2p_doctor_map_returns:facts()) end,
    Findings = fun() -> barrel_p2p_redact:with_details(Check) end,
    [#{id := map_removals_missed, level := error, details := Details}] = cluster:run(A, Findings),
    ?assertEqual(#{map => forced, node => atom_to_binary(B), count => 1, keys => [<<"key">>]}, Details),
    ok = call(A, map_remove, [forced, key]),
    ?assertMatch([#{details := #{count := 0}}], cluster:run(A, Findings)),
    await_equal(A, fun() -> lists:map(fun count_removals/1, Maps) end, [0, 0]).

count_removals(Map) ->
    maps:get(removals, maps:get(Map, barrel_p2p_map_stats:all())).

%% 216 MB are 80 % of what a map may hold.
the_doctors_remedy_for_a_nearly_full_map_works(Config) ->
    [A] = start_cluster(Config, [a], #{}),
    [{ok, _} = call(A, new_map, [Map]) || Map <- [m, other]],
    ok = cluster:run(A, fun() -> write_in_parallel(1, 20, 180) end),
    [#{id := map_nearly_full, details := #{map := m}, remedy := Remedy}] = findings(A),
    ?assertEqual(<<"remove entries that are not needed, or divide them among several maps">>, iolist_to_binary(Remedy)),
    Divide = fun() ->
        lists:foreach(
            fun(Key) ->
                {ok, Value} = barrel_p2p:map_get(m, Key),
                ok = barrel_p2p:map_put(other, Key, Value),
                ok = barrel_p2p:map_remove(m, Key)
            end,
            [{1, 1, V} || V <- lists:seq(1, 180)]
        )
    end,
    ok = cluster:run(A, Divide),
    ?assertEqual([], findings(A)).

%% Keys of 60,000 bytes: a thousand removals are 89 % of the limit.
the_doctors_remedy_for_many_removals_works(Config) ->
    Nodes = start_cluster(Config, [a, b], #{env => [{replicated_maps, [{m, #{}}]}]}),
    Shorter = #{env => [{contact_nodes, Nodes}, {replicated_maps, [{m, #{tombstone_ttl_ms => 500}}]}]},
    Remove = fun() ->
        Key = fun(N) -> {N, binary:copy(<<7>>, 60000)} end,
        [ok = barrel_p2p:map_put(m, Key(N), N) || N <- lists:seq(1, 1000)],
        ok = barrel_p2p:map_put(m, stays, 1),
        [ok = barrel_p2p:map_remove(m, Key(N)) || N <- lists:seq(1, 1000)],
        ok
    end,
    ok = cluster:run(hd(Nodes), Remove),
    [await_all(Node, m, [{stays, 1}]) || Node <- Nodes],
    [#{id := map_removals, remedy := Remedy} | _] = findings(hd(Nodes)),
    ?assertMatch({match, _}, re:run(Remedy, "shorter tombstone_ttl_ms on all nodes and start them again, one after the other")),
    lists:foreach(
        fun(Node) ->
            Node = cluster:restart(?config(cluster, Config), Node, Shorter),
            await_all(Node, m, [{stays, 1}])
        end,
        Nodes
    ),
    [await_equal(Node, fun findings/0, []) || Node <- Nodes].

findings(Node) ->
    cluster:run(Node, fun findings/0).

findings() ->
    barrel_p2p_doctor_maps:findings(barrel_p2p_doctor_maps:facts()).

a_full_disk_is_an_error_to_the_caller(Config) ->
    Disk = filename:join(cluster:dir(?config(cluster, Config)), "disk"),
    ok = file:make_dir(Disk),
    case test_os:mount(Disk, "3m") of
        {error, Why} ->
            {skip, Why};
        ok ->
            try
                on_a_full_disk(Config, Disk)
            after
                cluster:stop(?config(cluster, Config)),
                test_os:command(["umount", Disk])
            end
    end.

on_a_full_disk(Config, Disk) ->
    [A, B] = start_cluster(Config, [a, b], #{}, #{a => #{env => [{barrel_p2p_map_data_dir, Disk}]}}),
    [{ok, _} = call(Node, new_map, [m, #{persist => true}]) || Node <- [A, B]],
    ok = call(A, map_put, [m, before, 1]),
    Filler = filename:join(Disk, "filler"),
    {1, _} = test_os:command(["dd", "if=/dev/zero", "of=" ++ Filler, "bs=4096"], []),
    Large = binary:copy(<<7>>, 50000),
    {error, {disk, Text}} = put_until_refused(A, Large, 1),
    ct:log("~ts", [Text]),
    ?assertMatch({match, _}, re:run(Text, "No space left")),
    %% reads and replication from other nodes still work
    ?assertEqual({ok, 1}, call(A, map_get, [m, before])),
    ok = call(B, map_put, [m, elsewhere, 1]),
    await_value(A, m, elsewhere, {ok, 1}),
    %% a full disk is no copy, also of a value or a removal that the node shows already
    Two = #{copies => 2, timeout => 500},
    ?assertEqual({error, timeout}, cluster:call(B, barrel_p2p_map, put, [m, elsewhere, 1, Two])),
    ?assertEqual({error, timeout}, cluster:call(B, barrel_p2p_map, remove, [m, absent, Two])),
    ok = file:delete(Filler),
    ?assertEqual(ok, cluster:call(B, barrel_p2p_map, put, [m, copied, 1, Two#{timeout := ?WAIT_MS}])),
    await_equal(A, {barrel_p2p, map_put, [m, 'after', 1]}, ok),
    ok = cluster:kill(A),
    ok = cluster:kill(B),
    A = cluster:restart(?config(cluster, Config), A),
    {ok, _} = call(A, new_map, [m, #{persist => true}]),
    [?assertEqual({ok, 1}, call(A, map_get, [m, Key])) || Key <- [before, elsewhere, copied, 'after']].

%% The first writes may fit into free space inside the file.
put_until_refused(Node, Value, N) ->
    case call(Node, map_put, [m, {large, N}, Value]) of
        ok when N < 100 -> put_until_refused(Node, Value, N + 1);
        Answer -> Answer
    end.

a_corrupted_file_is_kept_aside_and_entries_come_from_peers(Config) ->
    [A, B] = start_cluster(Config, [a, b], #{env => [{replicated_maps, [{m, #{persist => true}}]}]}),
    Dir = cluster:call(A, barrel_p2p_config, get, [barrel_p2p_map_data_dir]),
    File = filename:join(Dir, "stores.redb"),
    All = [{N, N} || N <- lists:seq(1, 50)],
    cluster:run(A, fun() -> [ok = barrel_p2p:map_put(m, K, V) || {K, V} <- All], ok end),
    await_all(B, m, All),
    ok = cluster:stop(A, sigkill),
    {ok, Bytes} = file:read_file(File),
    Damaged = binary:part(Bytes, 0, byte_size(Bytes) div 2),
    ok = file:write_file(File, Damaged),
    A = cluster:restart(?config(cluster, Config), A),
    await_error(A, <<"a file of stores was corrupted and is kept aside; only its intact rows are used">>),
    await_all(A, m, All),
    [Kept] = filelib:wildcard(binary_to_list(filename:join(Dir, "stores.redb.corrupt-*"))),
    ?assertEqual(byte_size(Damaged), filelib:file_size(Kept)),
    ?assertEqual(ok, call(A, map_put, [m, new, 1])).

a_node_that_is_named_again_and_again_keeps_its_file(Config) ->
    Cluster = ?config(cluster, Config),
    Env = [{barrel_p2p_map_data_dir, filename:join(cluster:dir(Cluster), "maps")}, {replicated_maps, [{m, #{persist => true}}]}],
    Node = cluster:start(Cluster, a, #{nameless => true, carrier => inet_tcp, kernel => cluster:tcp_ports(), start_app => true, env => Env}),
    Round = fun(N) ->
        {ok, _} = cluster:call(Node, net_kernel, start, [[late, shortnames]]),
        cluster:await(Node, {barrel_p2p_endpoint, port, []}, ?WAIT_MS),
        await_equal(Node, {barrel_p2p, map_put, [m, {named, N}, v]}, ok),
        ok = cluster:call(Node, net_kernel, stop, []),
        await_equal(Node, {barrel_p2p_endpoint, port, []}, undefined),
        await_equal(Node, {barrel_p2p, map_put, [m, {nameless, N}, v]}, ok)
    end,
    lists:foreach(Round, lists:seq(1, 5)),
    ?assertEqual(10, cluster:call(Node, barrel_p2p_map, size, [m])).

a_second_node_on_the_same_directory_reports_an_error(Config) ->
    Dir = filename:join(cluster:dir(?config(cluster, Config)), "shared"),
    Opts = #{env => [{barrel_p2p_map_data_dir, Dir}]},
    [A] = start_cluster(Config, [a], Opts),
    {ok, _} = call(A, new_map, [m, #{persist => true}]),
    B = cluster:start(?config(cluster, Config), b, Opts#{start_app => true}),
    await_error(B, <<"stores have no file until the node starts again">>),
    {error, {disk, Text}} = call(B, new_map, [m, #{persist => true}]),
    ?assertMatch({match, _}, re:run(Text, "in use by another node")),
    %% maps without `persist' work
    ?assertMatch({ok, _}, call(B, new_map, [n])),
    ?assertEqual(ok, call(B, map_put, [n, k, v])),
    ?assertEqual(ok, call(A, map_put, [m, k, v])).

%%%===================================================================
%%% On the nodes
%%%===================================================================

is_small(Value) ->
    is_integer(Value) andalso Value < 10.

waits_for_gate(Value) ->
    ok = barrel_p2p:map_put(validated, Value, true),
    Gate = erlang:monitor(process, gate),
    receive
        {'DOWN', Gate, process, _, _} -> true
    end.

%% Spawns a subscriber that records the events of a map.
start_recorder(Map) ->
    Caller = self(),
    Pid = spawn(fun() ->
        true = register(?MODULE, self()),
        ok = barrel_p2p:subscribe_map(Map),
        Caller ! {self(), listening},
        recorder_loop(Map, [])
    end),
    receive
        {Pid, listening} -> ok
    end.

recorder_loop(Map, Recorded) ->
    receive
        {barrel_p2p_map, Map, Event} ->
            recorder_loop(Map, [Event | Recorded]);
        {recorded_events, From} ->
            From ! {recorded_events, lists:reverse(Recorded)},
            recorder_loop(Map, Recorded)
    end.

recorded_events() ->
    ?MODULE ! {recorded_events, self()},
    receive
        {recorded_events, Events} -> Events
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

start_cluster(Config, Names, Opts) ->
    start_cluster(Config, Names, Opts, #{}).

%% Starts a cluster. The first node is the contact of the others.
start_cluster(Config, [First | Others], Opts, Each) ->
    Cluster = ?config(cluster, Config),
    Env = maps:get(env, Opts, []),
    Start = fun(Name, Contacts) ->
        More = maps:get(env, maps:get(Name, Each, #{}), []),
        cluster:start(Cluster, Name, Opts#{start_app => true, env => Contacts ++ Env ++ More})
    end,
    Contact = Start(First, []),
    Nodes = [Contact | [Start(Name, [{contact_nodes, [Contact]}]) || Name <- Others]],
    await_members(Nodes),
    Nodes.

await_members(Nodes) ->
    [await_equal(Node, {barrel_p2p, members, []}, lists:sort(Nodes)) || Node <- Nodes].

call(Node, Function, Arguments) ->
    cluster:call(Node, barrel_p2p, Function, Arguments).

await_value(Node, Map, Key, Expected) ->
    await_equal(Node, {barrel_p2p, map_get, [Map, Key]}, Expected).

await_equal(Node, Fun, Expected) ->
    cluster:await_equal(Node, Fun, Expected, ?WAIT_MS).

await_all(Node, Map, Expected) ->
    await_equal(Node, fun() -> lists:sort(barrel_p2p:map_to_list(Map)) end, Expected).

await_error(Node, What) ->
    cluster:await_error(Node, What, ?WAIT_MS).
