%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The Raft store of the earlier releases: their logs and backups open, and the servers of the
%%% previous one work in one group with current ones.
%%%
%%% The groups are those of `compat_SUITE'. Releases before 0.4.0 have no Raft store.
-module(mixed_raft_SUITE).
-tier(ra).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, groups/0, init_per_group/2, end_per_group/2]).
%% Cases
-export([
    a_released_group_opens_with_its_servers_and_states/1,
    a_released_backup_is_restored_into_a_new_group/1,
    public_functions_return_the_same_as_in_the_release/1,
    each_version_is_a_client_of_the_other/1,
    a_rolling_upgrade_and_its_rollback_lose_no_update/1
]).

-define(SERVERS, [a, b, c]).
-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [{group, Group} || {Group, _, _} <- groups()].

groups() ->
    Stored = [
        a_released_group_opens_with_its_servers_and_states,
        a_released_backup_is_restored_into_a_new_group
    ],
    [
        {release_c83933a, [], Stored ++ [
            {with_build, [], [public_functions_return_the_same_as_in_the_release]}
        ]},
        {release_eae519a, [], Stored ++ [
            {in_one_cluster, [], [
                public_functions_return_the_same_as_in_the_release,
                each_version_is_a_client_of_the_other,
                a_rolling_upgrade_and_its_rollback_lose_no_update
            ]}
        ]}
    ].

init_per_group(Group, Config) when Group =:= with_build; Group =:= in_one_cluster ->
    case os:getenv("BARREL_P2P_RELEASED_" ++ ?config(release, Config)) of
        false -> {skip, "run by `make compat'"};
        Library -> [{released, Library} | Config]
    end;
init_per_group(Group, Config) ->
    "release_" ++ Release = atom_to_list(Group),
    [{release, Release} | Config].

end_per_group(_Group, _Config) ->
    ok.

%%%===================================================================
%%% Cases
%%%===================================================================

a_released_group_opens_with_its_servers_and_states(Config) ->
    ok = compat_sample:unpack(Config),
    Boot = fun(Name) -> raft_nodes:boot(Config, Name, compat_sample:options(Config, Name)) end,
    [A, B, _] = Nodes = lists:map(Boot, ?SERVERS),
    lists:foreach(fun(Node) -> start_accounts(Node, ?SERVERS) end, Nodes),
    lists:foreach(fun majority_nodes:start_carts/1, Nodes),
    ok = raft_nodes:await_voters(A, ?SERVERS),
    ok = majority_nodes:await_working(Nodes),
    ok = raft_nodes:await_info(A, entities, #{accounts => 50}),
    ok = compat_sample:assert_entities(A, accounts),
    ok = compat_sample:assert_entities(A, carts),
    ?assertMatch({3, _}, cluster:call(B, barrel_p2p_entity, call, [accounts, 11, {add, milk}, ?WAIT_MS])).

a_released_backup_is_restored_into_a_new_group(Config) ->
    ok = compat_sample:unpack(Config),
    Node = raft_nodes:boot(Config, new, #{}),
    ok = start_accounts(Node, [new]),
    ok = raft_nodes:await_voters(Node, [new]),
    Backup = compat_sample:path(Config, ["shop.backup"]),
    ?assertEqual({ok, 50}, raft_nodes:raft(Node, restore, [Backup])),
    ok = compat_sample:assert_entities(Node, accounts).

public_functions_return_the_same_as_in_the_release(Config) ->
    Old = record_calls(Config, compat_nodes:old(Config), compat_nodes:old(Config)),
    New = record_calls(Config, compat_nodes:new(), compat_nodes:new()),
    ?assertEqual([], public_calls:differences(Old, New)).

each_version_is_a_client_of_the_other(Config) ->
    Old = record_calls(Config, compat_nodes:old(Config), compat_nodes:new()),
    New = record_calls(Config, compat_nodes:new(), compat_nodes:old(Config)),
    ?assertEqual([], public_calls:differences(Old, New)).

%% While the second server is down, each update needs one server of each version.
a_rolling_upgrade_and_its_rollback_lose_no_update(Config) ->
    [A | _] = raft_nodes:found(Config, ?SERVERS, compat_nodes:old(Config)),
    Versions = [compat_nodes:new(), compat_nodes:old(Config)],
    Steps = [{Name, Options} || Options <- Versions, Name <- ?SERVERS],
    Count = lists:foldl(fun(Step, Before) -> replace_server(Config, Step, Before) end, 0, Steps),
    ?assertEqual([Count], raft_nodes:stored(A)).

%%%===================================================================
%%% Steps
%%%===================================================================

start_accounts(Node, Servers) ->
    ok = raft_nodes:start_group(Node, Servers),
    compat_callbacks:start_entities(Node, accounts, {raft, shop}).

record_calls(CaseConfig, ServerOptions, ClientOptions) ->
    Cluster = cluster:new(CaseConfig),
    Config = [{cluster, Cluster} | CaseConfig],
    [Server] = raft_nodes:found(Config, [a], ServerOptions),
    Client = raft_nodes:start(Config, b, [a], ClientOptions),
    ok = raft_nodes:await_ready(Client, ok),
    ?assertEqual([1], raft_nodes:call_all(Client, add)),
    Calls = cluster:run(Server, fun public_calls:run_raft/1, [Client]),
    ok = cluster:stop(Cluster),
    Calls.

%% Updates each cart while the server is down, and again after its start. Returns the new count.
replace_server(Config, {Name, Options}, Count) ->
    Node = raft_nodes:name(Name),
    [Other | _] = ?SERVERS -- [Name],
    ok = raft_nodes:stop_entities(Node, carts),
    ok = raft_nodes:stop_group(Node),
    ok = cluster:stop(Node, init_stop),
    ?assertEqual([Count + 1], raft_nodes:call_all(raft_nodes:name(Other), add)),
    Node = raft_nodes:start(Config, Name, ?SERVERS, Options),
    ok = raft_nodes:await_voters(Node, ?SERVERS),
    ok = raft_nodes:await_ready(Node, ok),
    ?assertEqual([Count + 2], raft_nodes:call_all(Node, add)),
    Count + 2.
