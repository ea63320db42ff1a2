%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% What callers of a map can wait for on real nodes: copies of their writes, and the first sync.
-module(map_waits_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0]).
%% Cases
-export([
    confirmed_writes_of_many_callers_are_on_the_other_disk/1,
    a_wait_for_copies_ends_with_a_new_replica_or_with_the_local_one/1,
    a_removal_before_the_first_sync_removes_the_value_of_the_cluster/1,
    a_reminder_that_is_set_during_the_first_sync_replaces_that_of_the_cluster/1,
    a_first_sync_waits_for_a_replica_that_it_cannot_reach/1,
    a_node_at_a_limit_becomes_ready_when_the_cause_is_gone/1,
    a_node_is_not_ready_while_a_limit_hides_the_reminders/1,
    new_nodes_do_not_take_the_part_of_a_lost_source_for_the_whole/1,
    with_a_majority_a_part_of_a_map_needs_force_start/1,
    a_full_directory_is_an_error_of_the_first_sync/1
]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(WAIT_MS, 60000).
-define(TWO, #{copies => 2, timeout => ?WAIT_MS}).

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [
        confirmed_writes_of_many_callers_are_on_the_other_disk,
        a_wait_for_copies_ends_with_a_new_replica_or_with_the_local_one,
        a_removal_before_the_first_sync_removes_the_value_of_the_cluster,
        a_reminder_that_is_set_during_the_first_sync_replaces_that_of_the_cluster,
        a_first_sync_waits_for_a_replica_that_it_cannot_reach,
        a_node_at_a_limit_becomes_ready_when_the_cause_is_gone,
        a_node_is_not_ready_while_a_limit_hides_the_reminders,
        new_nodes_do_not_take_the_part_of_a_lost_source_for_the_whole,
        with_a_majority_a_part_of_a_map_needs_force_start,
        a_full_directory_is_an_error_of_the_first_sync
    ].

confirmed_writes_of_many_callers_are_on_the_other_disk(Config) ->
    Maps = {replicated_maps, [{m, #{persist => true}}]},
    A = start(Config, a, [Maps]),
    B = start(Config, b, [Maps, {contact_nodes, [A]}]),
    ok = call(B, await, [m, ?WAIT_MS]),
    Write = fun
        (N) when N rem 10 =:= 0 ->
            ok = barrel_p2p_map:put(m, N, N, ?TWO),
            barrel_p2p_map:remove(m, N, ?TWO);
        (N) ->
            barrel_p2p_map:put(m, N, N, ?TWO)
    end,
    Keys = lists:seq(1, 10000),
    Results = cluster:run(A, fun() -> cluster:parallel([fun() -> Write(N) end || N <- Keys]) end),
    lists:foreach(fun cluster:kill/1, [B, A]),
    ?assertEqual([ok], lists:usort(Results)),
    B = cluster:restart(?config(cluster, Config), B),
    ?assertEqual([N || N <- Keys, N rem 10 =/= 0], lists:sort(call(B, keys, [m]))).

a_wait_for_copies_ends_with_a_new_replica_or_with_the_local_one(Config) ->
    A = start(Config, a, [{replicated_maps, [{m, #{}}]}]),
    B = start(Config, b, [{contact_nodes, [A]}]),
    PutDuring = fun(Value, Copies, Action) ->
        cluster:run(A, fun() ->
            ok = barrel_p2p_map:subscribe(m),
            Options = #{copies => Copies, timeout => infinity},
            Put = erpc:send_request(node(), barrel_p2p_map, put, [m, k, Value, Options]),
            receive {barrel_p2p_map, m, {put, k, Value}} -> Action() end,
            erpc:receive_response(Put, ?WAIT_MS)
        end)
    end,
    ?assertEqual(ok, PutDuring(1, 2, fun() -> erpc:call(B, barrel_p2p_map, new, [m]) end)),
    ?assertEqual(ok, call(A, remove, [m, never_written, ?TWO])),
    ?assertEqual({error, not_listening}, PutDuring(2, 3, fun barrel_p2p_endpoint:renew/0)),
    cluster:await_equal(A, {barrel_p2p_map, put, [m, reopened, true]}, ok, ?WAIT_MS),
    ?assertEqual({error, no_such_map}, PutDuring(3, 3, fun() -> barrel_p2p_map:delete_map(m) end)).

a_removal_before_the_first_sync_removes_the_value_of_the_cluster(Config) ->
    Maps = {replicated_maps, [{m, #{}}]},
    A = start(Config, a, [Maps]),
    [ok = call(A, put, [m, Key, old]) || Key <- [removed, changed, kept]],
    ok = cluster:signal(A, "STOP"),
    B = start(Config, b, [Maps, {contact_nodes, [A]}]),
    ?assertEqual({error, timeout}, call(B, await, [m, 0])),
    ok = call(B, remove, [m, removed]),
    ok = call(B, put, [m, changed, new]),
    ok = cluster:signal(A, "CONT"),
    Entries = fun() -> lists:sort(barrel_p2p_map:to_list(m)) end,
    [cluster:await_equal(Node, Entries, [{changed, new}, {kept, old}], ?WAIT_MS) || Node <- [A, B]].

%% The first reminder has the fence of a clock that is ahead. It reaches the new node's table only
%% after the second has got its fence.
a_reminder_that_is_set_during_the_first_sync_replaces_that_of_the_cluster(Config) ->
    A = start(Config, a, []),
    B = start(Config, b, []),
    Remind = fun(Payload) -> barrel_p2p:remind_after(key, 3600000, Payload, #{copies => 1}) end,
    ok = cluster:run(A, fun() ->
        {ok, _} = barrel_p2p_nif:hlc_update(barrel_p2p_nif:hlc_now() + (50000 bsl 16), 60000),
        Remind(old)
    end),
    ok = cluster:run(B, fun() ->
        not_found = barrel_p2p_reminder:get(key),
        {ok, #{pid := Map}} = barrel_p2p_map_sup:find(barrel_p2p_reminder:map()),
        ok = sys:suspend(Map),
        ok = barrel_p2p:join(A),
        true = cluster:poll(fun() -> lists:member(A, barrel_p2p:members()) end, ?WAIT_MS, 10),
        Request = erpc:send_request(node(), fun() -> Remind(new) end),
        HasPut = fun() ->
            {messages, Messages} = process_info(Map, messages),
            [Put || {'$gen_call', _, {put, _, _} = Put} <- Messages] =/= []
        end,
        true = cluster:poll(HasPut, ?WAIT_MS, 10),
        ok = sys:resume(Map),
        erpc:receive_response(Request, ?WAIT_MS)
    end),
    Payloads = fun() -> [Payload || #{payload := Payload} <- barrel_p2p_reminder:list(10)] end,
    [cluster:await_equal(Node, Payloads, [new], ?WAIT_MS) || Node <- [A, B]].

%% The node in the middle keeps `shared', and can replace the first node for that map.
a_first_sync_waits_for_a_replica_that_it_cannot_reach(Config) ->
    Cluster = cluster:start_joined(Config, 3, [{relay, false}]),
    [A, Middle, B] = ?CLUSTER:nodes(Cluster),
    Call = fun(Node, Function, Args) -> ?CLUSTER:call(Cluster, Node, barrel_p2p_map, Function, Args) end,
    Findings = fun() -> [{Id, Details} || #{id := Id, details := Details} <- findings()] end,
    try
        [{ok, _} = Call(Node, new, [Map]) || {Node, Map} <- [{A, single}, {A, shared}, {Middle, shared}]],
        ok = Call(A, put, [single, k, v]),
        ok = Call(A, put, [shared, k, v, ?TWO]),
        %% the name follows the announcements of the maps in the log of the first node
        Register = fun() -> barrel_p2p:register_name(marker, whereis(kernel_sup)) end,
        yes = ?CLUSTER:call(Cluster, A, Register, []),
        ok = ?CLUSTER:await(Cluster, B, fun() -> is_pid(barrel_p2p:whereis_name(marker)) end, ?WAIT_MS),
        ok = ?CLUSTER:partition(Cluster, [[A], [B]]),
        IsCut = fun() -> element(1, barrel_p2p_gossip:views()) =:= [Middle] end,
        ok = ?CLUSTER:await(Cluster, B, IsCut, ?WAIT_MS),
        [{ok, _} = Call(B, new, [Map]) || Map <- [single, shared]],
        ?assertEqual(ok, Call(B, await, [shared, ?WAIT_MS])),
        ?assertEqual({ok, v}, Call(B, get, [shared, k])),
        Silent = [{map_incomplete, #{map => single, cause => silent}}],
        ok = ?CLUSTER:await(Cluster, B, fun() -> Findings() =:= Silent end, ?WAIT_MS),
        ?assertEqual({error, timeout}, Call(B, await, [single, 0])),
        ok = ?CLUSTER:heal(Cluster),
        ?assertEqual(ok, Call(B, await, [single, ?WAIT_MS])),
        ?assertEqual({ok, v}, Call(B, get, [single, k])),
        ?assertEqual([], ?CLUSTER:call(Cluster, B, Findings, []))
    after
        ?CLUSTER:stop(Cluster)
    end.

a_node_at_a_limit_becomes_ready_when_the_cause_is_gone(Config) ->
    case filelib:wildcard("/usr/lib/*/faketime/libfaketimeMT.so.1") of
        [] -> {skip, "libfaketime is not installed"};
        [Library | _] -> join_with_a_slow_clock(Config, Library)
    end.

join_with_a_slow_clock(Config, Library) ->
    Cluster = ?config(cluster, Config),
    Maps = {replicated_maps, [{m, #{}}]},
    A = start(Config, a, [Maps]),
    Fill = fun() -> [ok = barrel_p2p_map:put(m, N, N) || N <- lists:seq(1, 200)] end,
    _ = cluster:run(A, Fill),
    Clock = filename:join(cluster:dir(Cluster), "clock"),
    SetClock = fun(Offset) ->
        ok = file:write_file(Clock ++ ".new", Offset),
        ok = file:rename(Clock ++ ".new", Clock)
    end,
    SetClock("-300s"),
    OsEnv = [
        {"LD_PRELOAD", Library},
        {"FAKETIME_TIMESTAMP_FILE", Clock},
        {"FAKETIME_CACHE_DURATION", "1"},
        {"FAKETIME_DONT_FAKE_MONOTONIC", "1"},
        {"FAKETIME_FORCE_MONOTONIC_FIX", "0"}
    ],
    B = cluster:start(Cluster, b, #{start_app => true, os_env => OsEnv, env => [Maps, {contact_nodes, [A]}]}),
    Limit = {error, {limit, clock_ahead}},
    ?assertEqual(Limit, call(B, await, [m, ?WAIT_MS])),
    cluster:await_log(B, cluster:has_text(["lacks entries of other nodes"]), ?WAIT_MS),
    ?assertMatch([#{id := map_incomplete, level := error}], cluster:run(B, fun findings/0)),
    CatchUp = fun() ->
        barrel_p2p_map_goal:first_sync(barrel_p2p_map_sup:id(m), barrel_p2p_map_goal:new_ticket(), 0)
    end,
    cluster:await_equal(B, CatchUp, refused, ?WAIT_MS),
    ?assertEqual({error, [{syncing, [m]}]}, cluster:call(B, barrel_p2p, ready, [])),
    SetClock("+0"),
    cluster:await_equal(B, {barrel_p2p, ready, []}, ok, ?WAIT_MS),
    ?assertEqual({ok, 200}, {call(B, await, [m, 0]), call(B, size, [m])}),
    %% a node that was ready stays so
    AheadEnv = lists:keyreplace("FAKETIME_TIMESTAMP_FILE", 1, OsEnv, {"FAKETIME", "+300s"}),
    Ahead = cluster:start(Cluster, c, #{start_app => true, os_env => AheadEnv, env => [Maps]}),
    _ = cluster:run(Ahead, Fill),
    ok = cluster:call(Ahead, barrel_p2p, join, [B]),
    cluster:await_equal(B, {barrel_p2p_map, await, [m, 0]}, Limit, ?WAIT_MS),
    ?assertEqual(ok, cluster:call(B, barrel_p2p, ready, [])).

a_full_directory_is_an_error_of_the_first_sync(Config) ->
    Maps = {replicated_maps, [{m, #{}}]},
    A = start(Config, a, [Maps]),
    ok = call(A, put, [m, k, v]),
    B = start(Config, b, [Maps, {max_members, 1}, {contact_nodes, [A]}]),
    ?assertEqual({error, {limit, registry}}, call(B, await, [m, ?WAIT_MS])),
    ?assertMatch({error, _}, cluster:call(B, barrel_p2p, ready, [])).

a_node_is_not_ready_while_a_limit_hides_the_reminders(Config) ->
    A = start(Config, a, []),
    ok = cluster:call(A, barrel_p2p, remind_after, [key, 3600000, payload]),
    B = start(Config, b, [{max_members, 1}, {contact_nodes, [A]}]),
    cluster:await(B, fun() -> barrel_p2p_lifecycle:epoch() =/= waiting end, ?WAIT_MS),
    ?assertEqual([{syncing, [barrel_p2p_reminders]}], cluster:call(B, barrel_p2p_coordination, waits_for, [])),
    ?assertMatch({error, _}, cluster:call(B, barrel_p2p, ready, [])).

new_nodes_do_not_take_the_part_of_a_lost_source_for_the_whole(Config) ->
    Maps = {replicated_maps, [{m, #{}}]},
    A = start(Config, a, [Maps]),
    Fill = fun() -> [ok = barrel_p2p_map:put(m, N, <<N:400000>>) || N <- lists:seq(1, 200)] end,
    _ = cluster:run(A, Fill),
    B = start(Config, b, []),
    _ = impaired:between(A, B, #{settings => [{both, rate, 2000000}]}),
    ok = cluster:call(B, barrel_p2p, join, [A]),
    {ok, _} = call(B, new, [m]),
    cluster:await(B, fun() -> barrel_p2p_map:size(m) > 0 end, ?WAIT_MS),
    cluster:kill(A),
    C = start(Config, c, [Maps, {contact_nodes, [B]}]),
    Causes = fun() -> [Cause || #{details := #{cause := Cause}} <- findings()] end,
    [cluster:await_equal(Node, Causes, [silent], ?WAIT_MS) || Node <- [B, C]],
    ?assertEqual({error, [{syncing, [m]}]}, cluster:call(C, barrel_p2p, ready, [])),
    cluster:await_equal(B, {barrel_p2p, members, []}, [B, C], ?WAIT_MS),
    ok = cluster:call(B, barrel_p2p, forget, [A]),
    [cluster:await_equal(Node, Causes, [source_lost], ?WAIT_MS) || Node <- [B, C]],
    cluster:await_equal(C, {barrel_p2p, ready, []}, ok, ?WAIT_MS).

with_a_majority_a_part_of_a_map_needs_force_start(Config) ->
    [A, B] = [start(Config, Name, [{min_members, majority}]) || Name <- [a, b]],
    [cluster:await(Node, {barrel_p2p_lifecycle, can_start, []}, ?WAIT_MS) || Node <- [A, B]],
    {ok, _} = call(A, new, [m, #{persist => true}]),
    _ = cluster:run(A, fun() -> [ok = barrel_p2p_map:put(m, N, <<N:400000>>) || N <- lists:seq(1, 200)] end),
    _ = impaired:between(A, B, #{settings => [{both, rate, 2000000}]}),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    {ok, _} = call(B, new, [m, #{persist => true}]),
    cluster:await(B, fun() -> barrel_p2p_map:size(m) > 0 end, ?WAIT_MS),
    %% a restart would wait for these
    StoredVoters = fun() ->
        case barrel_p2p_voter_disk:read(barrel_p2p_map_internal:dir()) of
            {written, #{value := Value}} ->
                [binary_to_atom(Name) || {_Disk, Name} <- barrel_p2p_voter_value:voters(Value)];
            %% the node has replaced the file between the read and the check of its identity
            {unwritten, _} ->
                unwritten
        end
    end,
    cluster:await_equal(B, StoredVoters, [A], ?WAIT_MS),
    cluster:kill(A),
    cluster:await_equal(B, {barrel_p2p, members, []}, [B], ?WAIT_MS),
    ok = cluster:call(B, barrel_p2p, forget, [A]),
    HasCause = fun() -> lists:member({m, source_awaited}, barrel_p2p_doctor_map_limits:facts()) end,
    cluster:await(B, HasCause, ?WAIT_MS),
    ?assertEqual({error, [{syncing, [m]}]}, cluster:call(B, barrel_p2p, ready, [])),
    {ok, #{partial_maps := [m]}} = cluster:call(B, barrel_p2p_admin_cluster, force_start, [[], ?WAIT_MS]),
    ?assertEqual(ok, call(B, await, [m, ?WAIT_MS])),
    cluster:await_equal(B, StoredVoters, [B], ?WAIT_MS).

findings() ->
    barrel_p2p_doctor_map_limits:findings(barrel_p2p_doctor_map_limits:facts()).

start(Config, Name, Env) ->
    cluster:start(?config(cluster, Config), Name, #{start_app => true, env => Env}).

call(Node, Function, Arguments) ->
    cluster:call(Node, barrel_p2p_map, Function, Arguments, 2 * ?WAIT_MS).
