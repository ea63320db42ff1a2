%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Maps that are in a node's file and not yet open, and the members that a new replica waits for.
-module(stored_maps_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0]).
%% Cases
-export([
    maps_that_no_node_has_opened_are_fetched_and_stored/1,
    a_loaded_map_takes_the_options_with_which_it_is_opened/1,
    a_load_may_coincide_with_opening_and_deleting/1,
    loaded_maps_survive_a_restart_of_the_gossip_node/1,
    a_fetch_fails_only_if_it_needs_the_lost_member/1,
    a_damaged_file_is_an_error/1,
    a_full_or_read_only_disk_offers_its_entries/1,
    a_limit_of_a_loaded_map_is_reported/1,
    a_new_replica_waits_for_its_unreachable_keeper/1,
    a_write_does_not_end_the_wait_for_a_stopped_keeper/1,
    a_node_waits_for_the_map_that_its_sponsor_waits_for/1,
    a_deleted_map_is_no_longer_expected/1
]).

-define(WAIT_MS, 60000).
-define(PERSIST, #{persist => true}).

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [
        maps_that_no_node_has_opened_are_fetched_and_stored,
        a_loaded_map_takes_the_options_with_which_it_is_opened,
        a_load_may_coincide_with_opening_and_deleting,
        loaded_maps_survive_a_restart_of_the_gossip_node,
        a_fetch_fails_only_if_it_needs_the_lost_member,
        a_damaged_file_is_an_error,
        a_full_or_read_only_disk_offers_its_entries,
        a_limit_of_a_loaded_map_is_reported,
        a_new_replica_waits_for_its_unreachable_keeper,
        a_write_does_not_end_the_wait_for_a_stopped_keeper,
        a_node_waits_for_the_map_that_its_sponsor_waits_for,
        a_deleted_map_is_no_longer_expected
    ].

maps_that_no_node_has_opened_are_fetched_and_stored(Config) ->
    [A, B, C, Empty] = Nodes = [start(Config, Name, []) || Name <- [a, b, c, empty]],
    store(A, m, [{removed, 1}, {changed, old}]),
    store(B, m, [{changed, new}, {removed, 2}]),
    ok = call(B, remove, [m, removed]),
    store(C, m, [{added, 3}]),
    [restart(Config, Node) || Node <- [A, B, C]],
    [ok = load(Node) || Node <- Nodes],
    [join(A, Node) || Node <- [Empty, B, C]],
    ?assertEqual(ok, fetch(A, [Empty], [B, C])),
    lists:foreach(fun cluster:kill/1, Nodes),
    A = cluster:restart(?config(cluster, Config), A),
    ?assertEqual([{added, 3}, {changed, new}], open(A, m, ?PERSIST)).

a_loaded_map_takes_the_options_with_which_it_is_opened(Config) ->
    [A, B] = [start(Config, Name, []) || Name <- [a, b]],
    Maps = [validated, pruned, short, in_memory, deleted],
    [store(A, Map, [{own, 1}]) || Map <- Maps],
    ok = call(A, remove, [short, own]),
    restart(Config, A),
    ok = load(A),
    join(B, A),
    [store(B, Map, []) || Map <- Maps],
    [ok = call(B, put, [Map, other, text, #{copies => 2, timeout => ?WAIT_MS}]) || Map <- Maps],
    cluster:kill(B),
    cluster:await_equal(A, {barrel_p2p, members, []}, [A], ?WAIT_MS),
    ?assertEqual([{own, 1}], open(A, validated, #{persist => true, validator => {erlang, is_integer}})),
    ?assertEqual(ok, call(A, await, [validated, ?WAIT_MS])),
    ?assertEqual(ok, call(A, put, [validated, own, 2])),
    ?assertEqual([{own, 1}], open(A, pruned, #{persist => true, prune_on_peer_down => true})),
    ?assertEqual([{other, text}], open(A, short, #{persist => true, tombstone_ttl_ms => 1000})),
    Removals = fun() -> maps:get(removals, maps:get(short, barrel_p2p_map_stats:all())) end,
    cluster:await_equal(A, Removals, 0, ?WAIT_MS),
    {ok, _} = call(A, new, [in_memory]),
    ok = call(A, put, [in_memory, own, 2]),
    ?assertEqual([{own, 2}], call(A, to_list, [in_memory])),
    ok = call(A, delete_map, [deleted]),
    restart(Config, A),
    ?assertEqual([{other, text}, {own, 2}], open(A, validated, ?PERSIST)),
    ?assertEqual([{other, text}, {own, 1}], open(A, in_memory, ?PERSIST)),
    ?assertEqual([], open(A, deleted, ?PERSIST)).

a_load_may_coincide_with_opening_and_deleting(Config) ->
    A = start(Config, a, []),
    {Kept, Deleted} = lists:split(10, [list_to_atom([Letter]) || Letter <- lists:seq($a, $t)]),
    [store(A, Map, [{k, v}]) || Map <- Kept ++ Deleted],
    restart(Config, A),
    Calls = fun({One, Other}) ->
        [
            fun() -> {ok, _} = barrel_p2p_map:new(One, ?PERSIST), barrel_p2p_map:put(One, l, w) end,
            fun barrel_p2p_map_stored:load/0,
            fun() -> barrel_p2p_map:delete_map(Other) end
        ]
    end,
    Results = cluster:call(A, cluster, parallel, [lists:flatmap(Calls, lists:zip(Kept, Deleted))]),
    ?assertEqual([ok], lists:usort(Results)),
    [?assertEqual([], open(A, Map, ?PERSIST)) || Map <- Deleted],
    restart(Config, A),
    [?assertEqual([{k, v}, {l, w}], open(A, Map, ?PERSIST)) || Map <- Kept].

loaded_maps_survive_a_restart_of_the_gossip_node(Config) ->
    [A, B] = [start(Config, Name, []) || Name <- [a, b]],
    store(A, m, [{k, v}]),
    restart(Config, A),
    ok = load(A),
    Before = cluster:call(A, barrel_p2p_map_sup, find_gossip_node, []),
    true = cluster:run(A, fun() -> exit(whereis(barrel_p2p_gossip), kill) end),
    cluster:await(A, fun() -> barrel_p2p_map_sup:find_gossip_node() =/= Before end, ?WAIT_MS),
    store(B, m, []),
    join(B, A),
    ?assertEqual(ok, fetch(B, [A], [])),
    ?assertEqual({ok, v}, call(B, get, [m, k])).

a_fetch_fails_only_if_it_needs_the_lost_member(Config) ->
    [A, B, C] = Nodes = [start(Config, Name, []) || Name <- [a, b, c]],
    [store(Node, m, [{Node, 1}]) || Node <- Nodes],
    [join(A, Node) || Node <- [B, C]],
    ok = fetch(A, [], [B, C]),
    ok = cluster:signal(C, "STOP"),
    ?assertEqual(ok, fetch(A, [C, B], [])),
    ?assertEqual({error, source_lost}, fetch(A, [], [B, C])),
    ?assertEqual({error, source_lost}, fetch(A, [C], [B])),
    ?assertEqual(ok, fetch(A, [B], [C])),
    cluster:kill(C).

a_damaged_file_is_an_error(Config) ->
    Dir = filename:join(cluster:dir(?config(cluster, Config)), "maps"),
    A = start(Config, a, [{barrel_p2p_map_data_dir, Dir}]),
    ?assertEqual(ok, load(A)),
    cluster:kill(A),
    [File] = filelib:wildcard(Dir ++ "/**/stores.redb"),
    ok = file:write_file(File, binary:copy(<<"damage">>, 10000)),
    A = cluster:restart(?config(cluster, Config), A),
    {error, Text} = load(A),
    ?assertNotEqual(nomatch, string:find(Text, "stores.redb is corrupted")),
    [Kept] = filelib:wildcard(File ++ ".corrupt-*"),
    Examine = fun() ->
        Findings = barrel_p2p_doctor:findings(barrel_p2p_doctor:facts()),
        [What || #{id := map_file_damaged, what := What} <- Findings]
    end,
    [Finding] = cluster:run(A, Examine),
    ?assertNotEqual(nomatch, string:find(Finding, Kept)),
    ok = file:delete(Kept),
    ?assertEqual([], cluster:run(A, Examine)).

a_full_or_read_only_disk_offers_its_entries(Config) ->
    Disk = filename:join(cluster:dir(?config(cluster, Config)), "disk"),
    ok = file:make_dir(Disk),
    case test_os:mount(Disk, "8m") of
        ok ->
            try
                offer_from_failing_disk(Config, Disk)
            after
                test_os:command(["umount", "--lazy", Disk])
            end;
        {error, Reason} ->
            {skip, Reason}
    end.

offer_from_failing_disk(Config, Disk) ->
    Dir = {barrel_p2p_map_data_dir, filename:join(Disk, "maps")},
    A = start(Config, a, [Dir, {replicated_maps, [{configured, ?PERSIST}]}]),
    Maps = [configured, lazy],
    [store(A, Map, [{k, v}]) || Map <- Maps],
    cluster:kill(A),
    Offer = fun(Name) ->
        A = cluster:restart(?config(cluster, Config), A),
        ?assertEqual(ok, load(A)),
        B = start(Config, Name, []),
        [store(B, Map, [{Name, <<0:400000>>}]) || Map <- Maps],
        join(B, A),
        ?assertEqual({ok, ok}, {fetch(B, [A], []), fetch(A, [B], [])}),
        [?assertEqual({ok, v}, call(B, get, [Map, k])) || Map <- Maps],
        lists:foreach(fun cluster:kill/1, [A, B])
    end,
    {error, enospc} = file:write_file(filename:join(Disk, "filler"), <<0:80000000>>),
    Offer(b),
    "" = test_os:command(["mount", "-o", "remount,ro", Disk]),
    Offer(c).

a_limit_of_a_loaded_map_is_reported(Config) ->
    case filelib:wildcard("/usr/lib/*/faketime/libfaketimeMT.so.1") of
        [] -> {skip, "libfaketime is not installed"};
        [Library | _] -> fetch_with_a_slow_clock(Config, Library)
    end.

fetch_with_a_slow_clock(Config, Library) ->
    OsEnv = [
        {"LD_PRELOAD", Library},
        {"FAKETIME", "-300s"},
        {"FAKETIME_DONT_FAKE_MONOTONIC", "1"},
        {"FAKETIME_FORCE_MONOTONIC_FIX", "0"}
    ],
    A = start(Config, a, []),
    B = cluster:start(?config(cluster, Config), b, #{start_app => true, os_env => OsEnv}),
    store(A, m, [{N, N} || N <- lists:seq(1, 200)]),
    store(B, m, [{k, v}]),
    restart(Config, B),
    ok = load(B),
    join(B, A),
    Fetch = cluster:call(B, erlang, spawn, [barrel_p2p_map_stored, fetch, [[A], []]]),
    cluster:await_log(B, cluster:has_text(["lacks entries of other nodes"]), ?WAIT_MS),
    cluster:await_equal(B, fun causes/0, [clock_ahead], ?WAIT_MS),
    ?assert(cluster:call(B, erlang, is_process_alive, [Fetch])),
    ok = call(B, delete_map, [m]),
    ?assertEqual([], cluster:run(B, fun causes/0)).

a_new_replica_waits_for_its_unreachable_keeper(Config) ->
    A = start(Config, a, []),
    New = [start_voter(Config, Name, [{contact_nodes, [A]}]) || Name <- [b, c]],
    [cluster:await_equal(Node, {barrel_p2p, ready, []}, ok, ?WAIT_MS) || Node <- New],
    OpenWithoutKeeper = fun(Map) ->
        %% a map from before the joins would be expected, and would wait also after `forget'
        store(A, Map, [{k, v}]),
        %% The name is broadcast after the announcement of the map. It could overtake one that was
        %% written before a join, which arrives only by a sync.
        yes = cluster:run(A, fun() -> barrel_p2p:register_name(Map, whereis(kernel_sup)) end),
        HasName = fun() -> is_pid(barrel_p2p:whereis_name(Map)) end,
        [cluster:await(Node, HasName, ?WAIT_MS) || Node <- New],
        cluster:kill(A),
        [cluster:await_equal(Node, {barrel_p2p, members, []}, New, ?WAIT_MS) || Node <- New],
        [store(Node, Map, [{early, 1}]) || Node <- New],
        [cluster:await_equal(Node, fun causes/0, [silent], ?WAIT_MS) || Node <- New],
        [?assertEqual({error, timeout}, call(Node, await, [Map, 0])) || Node <- New]
    end,
    OpenWithoutKeeper(returns),
    A = cluster:restart(?config(cluster, Config), A),
    ok = load(A),
    join(A, hd(New)),
    [?assertEqual(ok, call(Node, await, [returns, ?WAIT_MS])) || Node <- New],
    [?assertEqual({ok, v}, call(Node, get, [returns, k])) || Node <- New],
    OpenWithoutKeeper(forgotten),
    ok = cluster:call(hd(New), barrel_p2p, forget, [A]),
    [?assertEqual(ok, call(Node, await, [forgotten, ?WAIT_MS])) || Node <- New].

a_write_does_not_end_the_wait_for_a_stopped_keeper(Config) ->
    {A, B} = replace_keeper(Config),
    store(B, m, [{early, 1}]),
    assert_awaits_source(B),
    restart(Config, B),
    ?assertEqual([{early, 1}], open(B, m, ?PERSIST)),
    assert_awaits_source(B),
    return_keeper(Config, A, [B]).

a_node_waits_for_the_map_that_its_sponsor_waits_for(Config) ->
    {A, B} = replace_keeper(Config),
    store(B, m, [{early, 1}]),
    C = start_voter(Config, c, [{contact_nodes, [B]}, {replicated_maps, [{m, ?PERSIST}]}]),
    assert_awaits_source(C),
    restart(Config, C),
    lists:foreach(fun assert_awaits_source/1, [C, B]),
    return_keeper(Config, A, [B, C]).

a_deleted_map_is_no_longer_expected(Config) ->
    {_A, B} = replace_keeper(Config),
    store(B, m, []),
    ok = call(B, delete_map, [m]),
    store(B, m, []),
    ?assertEqual(ok, await_outcome(B)).

%% The only keeper of `m' stops before the other node has opened that map.
replace_keeper(Config) ->
    A = start_voter(Config, a, []),
    store(A, m, [{k, old}]),
    B = start_voter(Config, b, [{contact_nodes, [A]}]),
    store(A, m, [{k, v}]),
    ok = cluster:stop(A, sigterm),
    cluster:await_equal(B, {barrel_p2p, members, []}, [B], ?WAIT_MS),
    {A, B}.

%% The others get the entries before the application of the keeper opens the map.
return_keeper(Config, Keeper, Others) ->
    Keeper = cluster:restart(?config(cluster, Config), Keeper),
    join(Keeper, hd(Others)),
    AssertComplete = fun(Node) ->
        store(Node, m, []),
        ?assertEqual(ok, call(Node, await, [m, ?WAIT_MS])),
        ?assertEqual([{early, 1}, {k, v}], lists:sort(call(Node, to_list, [m])))
    end,
    lists:foreach(AssertComplete, Others ++ [Keeper]).

assert_awaits_source(Node) ->
    ?assertEqual({error, timeout}, await_outcome(Node)),
    ?assertMatch({error, _}, cluster:call(Node, barrel_p2p, ready, [])).

%% Waits until the first sync of `m' has ended, or has reported its wait.
await_outcome(Node) ->
    HasOutcome = fun() -> barrel_p2p_map_mark:is_synced(m) orelse causes() =:= [source_awaited] end,
    cluster:await(Node, HasOutcome, ?WAIT_MS),
    call(Node, await, [m, 0]).

start_voter(Config, Name, Env) ->
    Node = start(Config, Name, [{min_members, majority} | Env]),
    cluster:await(Node, fun() -> barrel_p2p_lifecycle:epoch() =/= waiting end, ?WAIT_MS),
    Node.

causes() ->
    Findings = barrel_p2p_doctor_map_limits:findings(barrel_p2p_doctor_map_limits:facts()),
    [Cause || #{id := map_incomplete, details := #{cause := Cause}} <- Findings].

start(Config, Name, Env) ->
    cluster:start(?config(cluster, Config), Name, #{start_app => true, env => Env}).

restart(Config, Node) ->
    cluster:kill(Node),
    Node = cluster:restart(?config(cluster, Config), Node).

join(Node, Contact) ->
    ok = cluster:call(Node, barrel_p2p, join, [Contact]),
    cluster:await(Node, {barrel_p2p_directory, is_member, [Contact]}, ?WAIT_MS),
    cluster:await(Contact, {barrel_p2p_directory, is_member, [Node]}, ?WAIT_MS).

store(Node, Map, Entries) ->
    {ok, _} = call(Node, new, [Map, ?PERSIST]),
    [ok = call(Node, put, [Map, Key, Value]) || {Key, Value} <- Entries].

open(Node, Map, Options) ->
    {ok, _} = call(Node, new, [Map, Options]),
    lists:sort(call(Node, to_list, [Map])).

load(Node) ->
    cluster:call(Node, barrel_p2p_map_stored, load, [], ?WAIT_MS).

fetch(Node, Preferred, Others) ->
    cluster:call(Node, barrel_p2p_map_stored, fetch, [Preferred, Others], ?WAIT_MS).

call(Node, Function, Arguments) ->
    cluster:call(Node, barrel_p2p_map, Function, Arguments, 2 * ?WAIT_MS).
