%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Nodes that return under other names, with and without `node_dir'. The tests of the Rust module
%%% `node_dir' have the rules of the move, with a kill at each step.
-module(node_dir_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    a_killed_cluster_returns_under_new_names_with_its_data_and_its_majority/1,
    a_key_of_the_operator_leaves_nothing_under_its_former_name/1,
    without_a_token_each_name_has_its_own_key/1,
    a_second_node_is_refused_and_tools_leave_the_directory_alone/1,
    a_node_that_begins_beside_unused_data_reports_it_until_the_remedy_is_applied/1,
    fences_and_running_nodes_are_no_unused_data/1,
    a_changed_node_dir_is_reported_and_that_of_another_node_is_not/1,
    data_moves_to_another_disk_only_if_it_fits/1
]).

-define(WAIT_MS, 60000).
-define(VARIABLE, "BARREL_P2P_NODE_DIR").

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        a_killed_cluster_returns_under_new_names_with_its_data_and_its_majority,
        a_key_of_the_operator_leaves_nothing_under_its_former_name,
        without_a_token_each_name_has_its_own_key,
        a_second_node_is_refused_and_tools_leave_the_directory_alone,
        a_node_that_begins_beside_unused_data_reports_it_until_the_remedy_is_applied,
        fences_and_running_nodes_are_no_unused_data,
        a_changed_node_dir_is_reported_and_that_of_another_node_is_not,
        data_moves_to_another_disk_only_if_it_fits
    ].

init_per_testcase(data_moves_to_another_disk_only_if_it_fits, Config) ->
    test_os:add_disk(Config, "16m");
init_per_testcase(_Case, Config) ->
    token_cluster:init(Config).

%%%===================================================================
%%% Cases
%%%===================================================================

a_killed_cluster_returns_under_new_names_with_its_data_and_its_majority(Config) ->
    Token = {"BARREL_P2P_TOKEN", token_cluster:create(Config, [])},
    Volume = fun(Index) -> path(Config, "volume" ++ integer_to_list(Index)) end,
    Start = fun(Name, Index, Variables) ->
        Env = [{data_dir, Volume(Index)}],
        token_cluster:start(Config, Name, Index, [Token | Variables], #{env => Env})
    end,
    Return = fun(Name, Index) -> Start(Name, Index, [{?VARIABLE, Volume(Index) ++ "/node"}]) end,
    [A, B] = [Start(a, 1, []), Start(b, 2, [])],
    ok = token_cluster:await_members([A, B]),
    ok = write_data(A),
    Revoked = revoke_token(Config, A),
    Key = key(A),
    _ = cluster:start_candidate(A, office, #{quorum => majority}),
    _ = [cluster:await_equal(Node, fun list_voters/0, {agreed, [A, B], 2}, ?WAIT_MS) || Node <- [A, B]],
    lists:foreach(fun cluster:kill/1, [A, B]),

    %% As in a crash loop, one name meets no other node.
    ok = cluster:kill(Return(brief, 2)),
    [C, D] = [Return(c, 1), Return(d, 2)],
    ok = token_cluster:await_members([C, D]),
    ok = assert_data(C),
    ?assertNotEqual(Key, key(C)),
    ?assertEqual({[Revoked], []}, {revoked(C), unused(C)}),
    _ = cluster:start_candidate(C, office, #{quorum => majority}),
    ?assertEqual({ok, "./node"}, file:read_link(filename:join(Volume(1), A))),
    _ = cluster:await_equal(C, {barrel_p2p_remembered, all, []}, [D], ?WAIT_MS),
    _ = cluster:await_equal(C, fun list_voters/0, {agreed, [C, D], 2}, ?WAIT_MS),

    %% A member that keeps running drops the former name too.
    ok = cluster:kill(D),
    E = Start(e, 4, [{?VARIABLE, Volume(2) ++ "/node"}]),
    ok = token_cluster:await_members([C, E]),
    _ = cluster:await_equal(C, {barrel_p2p_remembered, all, []}, [E], ?WAIT_MS),
    _ = cluster:await_equal(C, fun list_voters/0, {agreed, [C, E], 2}, ?WAIT_MS),
    ?assertEqual(pong, cluster:call(C, net_adm, ping, [E])).

a_key_of_the_operator_leaves_nothing_under_its_former_name(Config) ->
    Token = [{"BARREL_P2P_TOKEN", token_cluster:create(Config, [])}],
    %% Neither the link to a killed node nor its membership ends during the case.
    Patient = [{icmp_hints, false}, {idle_timeout_ms, 600000}, {suspect_timeout_ms, 600000}],
    A = token_cluster:start(Config, a, 1, Token, #{env => Patient}),
    Env = [{node_dir, path(Config, "node")}, {auth_key_dir, path(Config, "keys")}],
    Visit = fun(Name, Index) ->
        Node = token_cluster:start(Config, Name, Index, Token, #{env => Env}),
        {ok, _} = cluster:call(Node, gen_event, start, [{via, barrel_p2p, Name}]),
        ok = token_cluster:await_members([A, Node]),
        _ = cluster:await_equal(A, {barrel_p2p, list_services, []}, [Name], ?WAIT_MS),
        Key = key(Node),
        ok = cluster:kill(Node),
        Key
    end,
    ?assertEqual(Visit(b, 4), Visit(c, 5)).

without_a_token_each_name_has_its_own_key(Config) ->
    Seed = start(Config, seed, []),
    Visit = fun(Name, Check) ->
        Node = start(Config, Name, [{node_dir, path(Config, "node")}]),
        ok = cluster:call(Node, barrel_p2p, join, [Seed, #{await => ?WAIT_MS}]),
        ok = Check(Node),
        Key = key(Node),
        ?assertEqual({pinned, Key}, cluster:call(Seed, barrel_p2p_dist_keys, lookup_pin, [Node])),
        ok = cluster:stop(Node, init_stop),
        Key
    end,
    First = Visit(a, fun write_data/1),
    ?assertNotEqual(First, Visit(b, fun assert_data/1)),
    ?assertEqual(First, Visit(a, fun assert_data/1)).

a_second_node_is_refused_and_tools_leave_the_directory_alone(Config) ->
    {Cluster, Dir} = {?config(cluster, Config), path(Config, "node")},
    Shared = #{os_env => [{?VARIABLE, Dir}], key_in_memory => true},
    WithData = Shared#{start_app => true, env => [{data_dir, path(Config, "tools")}]},
    _Eval = cluster:start(Cluster, eval, WithData#{nameless => true}),
    Client = cluster:start(Cluster, client, WithData#{listen => false}),
    Rpc = cluster:start(Cluster, rpc, Shared#{hidden => true}),
    Shell = cluster:start(Cluster, shell, Shared#{args => ["-remsh", "a"]}),
    ?assertNot(filelib:is_file(Dir)),

    %% The application makes a hidden VM a node.
    A = cluster:start(Cluster, a, Shared#{hidden => true, start_app => true}),
    ?assert(filelib:is_regular(filename:join(Dir, "maps/stores.redb"))),
    [?assertEqual(pong, cluster:call(Tool, net_adm, ping, [A])) || Tool <- [Client, Rpc, Shell]],
    Stored = cluster:call(A, barrel_p2p_dist_auth, load_keypair, [filename:join(Dir, "keys")]),
    assert_refused(Config, b, Shared, ["in use by " ++ atom_to_list(A), "its own node_dir"]),
    ?assertEqual(Stored, barrel_p2p_dist_auth:load_keypair(filename:join(Dir, "keys"))).

a_node_that_begins_beside_unused_data_reports_it_until_the_remedy_is_applied(Config) ->
    Token = {"BARREL_P2P_TOKEN", token_cluster:create(Config, [])},
    Release = #{args => ["-boot_var", "RELEASE_LIB", "lib"]},
    Start = fun(Name, Variables) ->
        token_cluster:start(Config, Name, 1, [Token | Variables], Release)
    end,
    assert_refused(Config, a, #{args => ["-env", ?VARIABLE, ""], start_app => true}, ["is empty"]),
    A = Start(a, []),
    ok = write_data(A),
    Revoked = revoke_token(Config, A),
    ok = cluster:kill(A),

    B = Start(b, []),
    ?assertEqual([Revoked], revoked(B)),
    IsReport = cluster:has_text(["began with no data", atom_to_list(A)]),
    ?assertMatch(#{level := error}, cluster:await_log(B, IsReport, ?WAIT_MS)),
    B = cluster:restart(?config(cluster, Config), B),
    ?assertEqual([Revoked], revoked(B)),
    Output = token_cluster:expect(Config, ["doctor"], 1, "error.*began with no data"),
    {match, [Remedy]} = re:run(Output, ?VARIABLE "=(\\S+)", [{capture, all_but_first, list}]),
    ok = cluster:kill(B),

    Empty = #{os_env => [{?VARIABLE, path(Config, "node")}]},
    assert_refused(Config, c, Empty, ["is empty", atom_to_list(A), atom_to_list(B)]),
    C = Start(c, [{?VARIABLE, Remedy}]),
    ok = assert_data(C),
    ?assertEqual([], unused(C)).

fences_and_running_nodes_are_no_unused_data(Config) ->
    Env = [{data_dir, path(Config, "volume")}],
    A = start(Config, a, Env),
    _ = cluster:start_candidate(A, office, #{}),
    true = cluster:await(A, fun() -> barrel_p2p:is_leader(office) end, ?WAIT_MS),
    ok = cluster:kill(A),
    B = start(Config, b, Env),
    ok = write_data(B),
    C = start(Config, c, Env),
    ok = cluster:kill(B),
    ?assertEqual([], unused(C)),
    D = start(Config, d, Env),
    ?assertEqual([B], unused(D)),
    ok = file:del_dir_r(filename:join(path(Config, "volume"), B)),
    ?assertEqual([], unused(D)).

a_changed_node_dir_is_reported_and_that_of_another_node_is_not(Config) ->
    Run = fun(Name, Dir, Fun) ->
        Node = start(Config, Name, [{node_dir, path(Config, Dir)}]),
        Result = Fun(Node),
        ok = cluster:kill(Node),
        Result
    end,
    ok = Run(a, "volume/node", fun write_data/1),
    ?assertEqual([], Run(b, "volume/other", fun unused/1)),
    Changes = [{a, "volume/misspelt"}, {c, "volume"}, {d, "volume/node/below"}],
    [?assertEqual([node], Run(Name, Dir, fun unused/1), Dir) || {Name, Dir} <- Changes].

data_moves_to_another_disk_only_if_it_fits(Config) ->
    {Cluster, Disk} = {?config(cluster, Config), ?config(disk, Config)},
    A = start(Config, a, []),
    ok = write_data(A),
    Key = key(A),
    ok = cluster:kill(A),
    Filler = filename:join(Disk, "filler"),
    ok = file:write_file(Filler, <<0:(16 * 1024 * 1024 - 16384)/unit:8>>),
    assert_refused(Config, a, #{env => [{node_dir, Disk}]}, ["the data stays in", "free some space"]),
    ok = file:delete(Filler),
    Maps = filename:join([cluster:dir(Cluster), "data", A, "maps"]),
    "" = test_os:command(["mount", "--bind", Maps, Maps]),
    try
        assert_refused(Config, a, #{env => [{node_dir, Disk}]}, ["is a mount point"])
    after
        test_os:command(["umount", Maps])
    end,

    %% As from `runtime.exs', the setting comes after the boot.
    A = cluster:start(Cluster, a, #{}),
    ok = cluster:call(A, application, set_env, [barrel_p2p, node_dir, Disk]),
    {ok, _} = cluster:call(A, application, ensure_all_started, [barrel_p2p]),
    ok = assert_data(A),
    ?assert(filelib:is_regular(filename:join(Disk, "maps/stores.redb"))),

    %% A rollback follows the link.
    A = cluster:restart(Cluster, A, #{start_app => true}),
    ok = assert_data(A),
    ?assertEqual(Key, key(A)).

%%%===================================================================
%%% Internal
%%%===================================================================

start(Config, Name, Env) ->
    cluster:start(?config(cluster, Config), Name, #{start_app => true, env => Env}).

path(Config, Name) ->
    token_cluster:path(Config, Name).

assert_refused(Config, Name, Options, Texts) ->
    {Status, Output} = cluster:boot_fails(?config(cluster, Config), Name, Options),
    Missing = [Text || Text <- Texts, string:find(Output, Text) =:= nomatch],
    ?assertEqual({1, []}, {Status, Missing}, Output).

write_data(Node) ->
    {ok, _} = cluster:call(Node, barrel_p2p, new_map, [carts, #{persist => true}]),
    ok = cluster:call(Node, barrel_p2p, map_put, [carts, ada, tea]),
    ok = cluster:call(Node, barrel_p2p_queue, add, [mail, ada, receipt, #{delay => 86400000}]).

assert_data(Node) ->
    _ = cluster:await_equal(Node, {barrel_p2p, ready, []}, ok, ?WAIT_MS),
    {ok, _} = cluster:call(Node, barrel_p2p, new_map, [carts, #{persist => true}]),
    ?assertEqual({ok, tea}, cluster:call(Node, barrel_p2p, map_get, [carts, ada])),
    ?assertMatch({ok, _}, cluster:call(Node, barrel_p2p_reminder, get, [mail, ada])).

%% Returns the id of a new token that is revoked.
revoke_token(Config, Node) ->
    Leaked = token_cluster:create(Config, []),
    Command = token_cluster:revoke(Config, Leaked, ["--yes", "--node", atom_to_list(Node)]),
    _ = token_cluster:expect(Config, Command, 0, "stored"),
    list_to_binary(token_cluster:id(Leaked)).

revoked(Node) ->
    maps:get(revoked, cluster:call(Node, barrel_p2p_token, status, [])).

key(Node) ->
    {ok, Key} = cluster:call(Node, barrel_p2p_endpoint, key, []),
    Key.

%% The last parts of the reported directories.
unused(Node) ->
    Found = cluster:call(Node, barrel_p2p_unused_data, facts, []),
    [binary_to_atom(filename:basename(Dir)) || {Dir, _Times} <- Found].

list_voters() ->
    #{rules := Rules, voters := Voters} = barrel_p2p_voters:describe(),
    {Rules, lists:sort([binary_to_atom(Name) || {Name, reachable} <- Voters]), length(Voters)}.
