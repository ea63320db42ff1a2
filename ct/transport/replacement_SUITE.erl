%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Nodes that restart without their data, contacts that are not members, and members that never return.
-module(replacement_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0]).
%% Cases
-export([
    a_contact_that_lost_its_data_is_found_by_its_cluster/1,
    a_contact_with_a_new_key_is_found_when_the_key_is_accepted/1,
    all_nodes_are_replaced_without_their_data/1,
    a_member_that_is_gone_is_forgotten_on_all_nodes/1,
    a_refused_contact_is_a_finding_and_its_remedy_works/1
]).
%% On the nodes
-export([findings/0, has_finding/1, is_forgotten/1]).

-define(WAIT_MS, 60000).
-define(FIRST, 'node01@127.0.0.1').

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [
        a_contact_that_lost_its_data_is_found_by_its_cluster,
        a_contact_with_a_new_key_is_found_when_the_key_is_accepted,
        all_nodes_are_replaced_without_their_data,
        a_member_that_is_gone_is_forgotten_on_all_nodes,
        a_refused_contact_is_a_finding_and_its_remedy_works
    ].

%%%===================================================================
%%% Cases
%%%===================================================================

%% The first node is the only contact of the others, and has none itself.
a_contact_that_lost_its_data_is_found_by_its_cluster(Config) ->
    Cluster = start(Config, 3, [{contact_nodes, [?FIRST]}, {auth_enabled, false}]),
    ok = barrel_p2p_test_cluster:await_members(Cluster, ?WAIT_MS),
    ok = lose_data(Cluster, ?FIRST),
    ok = barrel_p2p_test_cluster:restart_node(Cluster, ?FIRST),
    ok = barrel_p2p_test_cluster:await_members(Cluster, ?WAIT_MS),
    ok = barrel_p2p_test_cluster:stop(Cluster).

a_contact_with_a_new_key_is_found_when_the_key_is_accepted(Config) ->
    Cluster = start(Config, 3, [{contact_nodes, [?FIRST]}]),
    [?FIRST | Others] = barrel_p2p_test_cluster:nodes(Cluster),
    ok = barrel_p2p_test_cluster:await_members(Cluster, ?WAIT_MS),
    ok = lose_data(Cluster, ?FIRST),
    ok = barrel_p2p_test_cluster:restart_node(Cluster, ?FIRST),
    [await(Cluster, Node, {?MODULE, has_finding, [contact_refused]}) || Node <- Others],
    {ok, Key} = barrel_p2p_test_cluster:call(Cluster, ?FIRST, barrel_p2p_endpoint, key, []),
    [ok = barrel_p2p_test_cluster:call(Cluster, Node, barrel_p2p_dist_keys, store_key, [?FIRST, Key]) || Node <- Others],
    ok = barrel_p2p_test_cluster:await_members(Cluster, ?WAIT_MS),
    ?assertEqual([], barrel_p2p_test_cluster:call(Cluster, hd(Others), ?MODULE, findings, [])),
    ok = barrel_p2p_test_cluster:stop(Cluster).

%% Like a rolling deployment of containers without volumes.
all_nodes_are_replaced_without_their_data(Config) ->
    Cluster = start(Config, 4, [{auth_enabled, false}]),
    Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    [
        begin
            ok = lose_data(Cluster, Node),
            ok = barrel_p2p_test_cluster:restart_node(Cluster, Node),
            ?assertEqual(ok, barrel_p2p_test_cluster:await_members(Cluster, Nodes, ?WAIT_MS))
        end
     || Node <- Nodes
    ],
    ok = barrel_p2p_test_cluster:stop(Cluster).

a_member_that_is_gone_is_forgotten_on_all_nodes(Config) ->
    Cluster = start(Config, 4, []),
    Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    {[First | _] = Running, [Gone]} = lists:split(3, Nodes),
    ok = barrel_p2p_test_cluster:await_members(Cluster, ?WAIT_MS),
    Forget = fun(Node) ->
        barrel_p2p_test_cluster:call(Cluster, First, barrel_p2p_admin_commands, run, ["forget", [atom_to_binary(Node)], 5000])
    end,
    ?assertMatch({error, _}, Forget(Gone)),
    ?assertMatch({error, _}, Forget(First)),
    ?assertMatch({error, _}, Forget('absent@127.0.0.1')),
    ok = barrel_p2p_test_cluster:kill_node(Cluster, Gone),
    ok = barrel_p2p_test_cluster:await_members(Cluster, Running, ?WAIT_MS),
    await(Cluster, First, {?MODULE, has_finding, [members_unreachable]}),
    ?assertMatch({ok, #{forgotten := Gone, pinned := <<_, _/binary>>}}, Forget(Gone)),
    [await(Cluster, Node, {?MODULE, is_forgotten, [Gone]}) || Node <- Running],
    ?assertEqual([], barrel_p2p_test_cluster:call(Cluster, First, ?MODULE, findings, [])),
    %% a forgotten node that still has its data can return
    ok = barrel_p2p_test_cluster:restart_node(Cluster, Gone),
    ok = barrel_p2p_test_cluster:await_members(Cluster, Nodes, ?WAIT_MS),
    ok = barrel_p2p_test_cluster:stop(Cluster).

a_refused_contact_is_a_finding_and_its_remedy_works(Config) ->
    Cluster = start(Config, 2, [{contact_nodes, [?FIRST]}, {cluster_secret, <<"the secret of the cluster">>}]),
    [?FIRST, Other] = Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    ok = barrel_p2p_test_cluster:await_members(Cluster, ?WAIT_MS),
    Changed = fun(Secret) ->
        Env = env([{contact_nodes, [?FIRST]}, {cluster_secret, Secret}]),
        ok = barrel_p2p_test_cluster:restart_node(Cluster, Other, #{env => Env})
    end,
    Changed(<<"the secret of another cluster">>),
    await(Cluster, Other, {?MODULE, has_finding, [contact_refused]}),
    await(Cluster, Other, {?MODULE, has_finding, [alone]}),
    Changed(<<"the secret of the cluster">>),
    ok = barrel_p2p_test_cluster:await_members(Cluster, Nodes, ?WAIT_MS),
    ?assertEqual([], barrel_p2p_test_cluster:call(Cluster, Other, ?MODULE, findings, [])),
    ok = barrel_p2p_test_cluster:stop(Cluster).

%%%===================================================================
%%% Steps
%%%===================================================================

start(Config, N, Env) ->
    Dir = filename:join(?config(priv_dir, Config), integer_to_list(erlang:unique_integer([positive]))),
    {ok, Cluster} = barrel_p2p_test_cluster:start(N, #{dir => Dir, env => env(Env), join => not is_map_key(contact_nodes, maps:from_list(Env))}),
    Cluster.

env(Env) ->
    Env ++ [{probe_period_ms, 500}, {suspect_timeout_ms, 500}, {shuffle_period, 500}, {contact_retry_ms, 200}].

%% Simulates the loss of the machine.
lose_data(Cluster, Node) ->
    ok = barrel_p2p_test_cluster:kill_node(Cluster, Node),
    file:del_dir_r(filename:join([barrel_p2p_test_cluster:dir(Cluster), "data", atom_to_list(Node)])).

await(Cluster, Node, Condition) ->
    ?assertEqual(ok, barrel_p2p_test_cluster:await(Cluster, Node, Condition, ?WAIT_MS)).

%%%===================================================================
%%% On the nodes
%%%===================================================================

findings() ->
    [Id || #{id := Id} <- barrel_p2p_doctor_members:findings(barrel_p2p_doctor_members:facts())].

has_finding(Id) ->
    Found = findings(),
    lists:member(Id, Found) orelse Found.

is_forgotten(Node) ->
    case barrel_p2p_directory:lookup(Node) of
        {error, not_found} -> true;
        {ok, Record} -> Record
    end.
