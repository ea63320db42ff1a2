%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Changes of the code after which all keys of entities would look new.
-module(raft_renames_SUITE).
-tier(ra).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, init_per_testcase/2, end_per_testcase/2]).
-export([
    renamed_entities_are_refused_until_the_old_states_are_dropped/1,
    a_renamed_module_is_refused_and_another_application_is_not/1,
    entities_that_ran_together_are_no_rename/1,
    another_store_is_refused_after_a_stop_of_all_nodes/1
]).

-define(RENAMED(Old, New), {error, [{raft, shop, {failed, {entities_renamed, Old, New}}}]}).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        renamed_entities_are_refused_until_the_old_states_are_dropped,
        a_renamed_module_is_refused_and_another_application_is_not,
        entities_that_ran_together_are_no_rename,
        another_store_is_refused_after_a_stop_of_all_nodes
    ].

init_per_testcase(_Case, Config) ->
    [{cluster, cluster:new(Config)} | Config].

end_per_testcase(_Case, _Config) ->
    ok.

renamed_entities_are_refused_until_the_old_states_are_dropped(Config) ->
    {A, B} = start_with_carts(Config),
    ok = raft_nodes:start_entities(B, baskets, shop),
    ok = raft_nodes:await_ready(B, ?RENAMED(carts, baskets)),
    ?assertEqual({start_failed, {load_failed, {entities_renamed, carts, baskets}}}, add(B, baskets)),
    Facts = cluster:call(B, barrel_p2p_doctor_raft, facts, []),
    ?assertMatch([#{id := raft_entities_renamed}], barrel_p2p_doctor_raft:findings(Facts)),
    ?assertEqual(2, add(A, carts)),
    ok = raft_nodes:stop_entities(A, carts),
    File = filename:join(?config(priv_dir, Config), "backup"),
    [{ok, 1} = raft_nodes:raft(A, Step, [File]) || Step <- [backup, restore]],
    ?assertMatch({start_failed, {load_failed, {entities_renamed, _, _}}}, add(B, baskets)),
    ok = raft_nodes:raft(A, drop, [carts]),
    ok = raft_nodes:await_ready(B, ok),
    ?assertEqual(1, add(B, baskets)).

a_renamed_module_is_refused_and_another_application_is_not(Config) ->
    {A, B} = start_with_carts(Config),
    ok = raft_nodes:stop_entities(A, carts),
    SetOwner = fun(Application) ->
        Claim = {claim, carts, {module_of_the_old_version, Application}, []},
        {ok, _} = cluster:call(A, barrel_p2p_raft_client, request, [shop, Claim])
    end,
    SetOwner(cluster:call(B, application, get_application, [test_entity])),
    ok = raft_nodes:start_entities(B, baskets, shop),
    ok = raft_nodes:await_ready(B, ?RENAMED(carts, baskets)),
    SetOwner({ok, another_service}),
    ok = raft_nodes:await_ready(B, ok),
    ?assertEqual(1, add(B, baskets)).

%% As in the rollback of a version that has added the carts.
entities_that_ran_together_are_no_rename(Config) ->
    {A, B} = start_with_carts(Config),
    ok = raft_nodes:start_entities(A, rooms, shop),
    ok = cluster:call(A, barrel_p2p_raft_claim, ensure, [rooms]),
    ok = raft_nodes:stop_entities(A, rooms),
    ok = raft_nodes:stop_entities(A, carts),
    File = filename:join(?config(priv_dir, Config), "together"),
    [{ok, 1} = raft_nodes:raft(A, Step, [File]) || Step <- [backup, restore]],
    ?assertMatch({ok, #{claims := [_, _]}}, barrel_p2p_raft_backup:read(shop, File)),
    ok = raft_nodes:start_entities(B, rooms, shop),
    ?assertEqual(1, add(B, rooms)).

another_store_is_refused_after_a_stop_of_all_nodes(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    {ok, _} = start_entities(A, rooms, {map, room_states}),
    ?assertEqual({1, 1}, {add(A, carts), add(A, rooms)}),
    Maps = filename:dirname(filename:dirname(raft_nodes:directory(Config, A))),
    CountFiles = fun() -> length(filelib:wildcard("store-" ++ lists:duplicate(32, $?), Maps)) end,
    true = cluster:await_equal(A, CountFiles, 2, 60000),
    A = cluster:restart(?config(cluster, Config), A, #{}),
    [
        ?assertMatch({error, {store_changed, {raft, shop}, _}}, start_entities(A, carts, Store))
     || Store <- [{raft, bank}, {map, cart_states}, memory]
    ],
    ?assertMatch({error, {store_changed, _, _}}, start_entities(A, halls, {raft, bank})),
    {error, {store_changed, {map, room_states}, Remedy}} = start_entities(A, rooms, {raft, shop}),
    [_, File] = string:split(Remedy, "delete "),
    ok = file:delete(File),
    A = raft_nodes:restart(Config, A, [a]),
    {ok, _} = start_entities(A, rooms, {raft, shop}),
    ok = raft_nodes:await_ready(A, ok),
    ?assertEqual({2, 1}, {add(A, carts), add(A, rooms)}).

%% Returns a server with one cart, and a client without entities.
start_with_carts(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    ?assertEqual(1, add(A, carts)),
    B = raft_nodes:boot(Config, b, #{env => [{contact_nodes, [A]}]}),
    ok = raft_nodes:start_group(B, [a]),
    {A, B}.

start_entities(Node, Name, Store) ->
    Options = #{name => Name, module => test_entity, store => Store, partitions => 4},
    case cluster:call(Node, supervisor, start_child, [kernel_safe_sup, barrel_p2p_entity:child_spec(Options)]) of
        {error, {Reason, _Child}} -> {error, Reason};
        Started -> Started
    end.

add(Node, Name) ->
    cluster:run(Node, fun() ->
        try
            barrel_p2p_entity:call(Name, key, add, 60000)
        catch
            exit:{Reason, _Location} -> Reason
        end
    end).
