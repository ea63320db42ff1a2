%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Follows each recipe of docs/how-to/backup.md with the commands of that page, in a cluster that has
%%% entities in a map and in Raft. Each state is 1 in the backups, and 2 afterwards.
-module(raft_backups_SUITE).
-tier(ra).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-define(WAIT_MS, 60000).
-define(NAMES, [a, b, c]).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        a_lost_node_returns_empty_or_from_its_archive,
        all_nodes_return_to_their_backups,
        one_archive_is_enough_after_a_forced_start
    ].

init_per_testcase(_Case, Config) ->
    majority_nodes:init(Config).

%%%===================================================================
%%% Cases
%%%===================================================================

a_lost_node_returns_empty_or_from_its_archive(Config) ->
    [A, B, C] = Nodes = back_up_and_continue(Config),
    cluster:kill(B),
    ok = file:del_dir_r(node_dir(Config, b)),
    B = start(Config, b),
    await_cluster(Nodes),
    cluster:kill(C),
    restore(Config, c),
    C = start(Config, c),
    await_cluster(Nodes),
    [?assertEqual({[2], [2]}, read(Node)) || Node <- [A, B, C]].

%% This is the recipe for the loss of all nodes, and for a wrong write.
all_nodes_return_to_their_backups(Config) ->
    [A | _] = Nodes = back_up_and_continue(Config),
    majority_nodes:cut_power(Nodes),
    lists:foreach(fun(Name) -> restore(Config, Name) end, ?NAMES),
    Nodes = start_all(Config),
    assert_raft_is_refused(A),
    restore_group(Config, A),
    await_cluster(Nodes),
    [?assertEqual({[1], [1]}, read(Node)) || Node <- Nodes].

one_archive_is_enough_after_a_forced_start(Config) ->
    [A | _] = Nodes = back_up_and_continue(Config),
    majority_nodes:cut_power(Nodes),
    restore(Config, a),
    _ = [ok = file:del_dir_r(node_dir(Config, Name)) || Name <- [b, c]],
    Nodes = start_all(Config),
    Waits = fun() -> is_tuple(barrel_p2p_majority:holds_up()) andalso element(1, barrel_p2p_majority:holds_up()) end,
    cluster:await_equal(A, Waits, voters, ?WAIT_MS),
    ?assertMatch({[{exit, _}], [{exit, _}]}, read(A, 200)),
    majority_nodes:tool(Config, A, ["force-start"], 0, ""),
    assert_raft_is_refused(A),
    restore_group(Config, A),
    await_cluster(Nodes),
    [?assertEqual({[1], [1]}, read(Node)) || Node <- Nodes].

assert_raft_is_refused(Node) ->
    IsLost = fun() ->
        {ok, #{status := Status}} = barrel_p2p_raft:info(shop),
        is_tuple(Status) andalso string:find(io_lib:format("~p", [Status]), "disks_lost") =/= nomatch
    end,
    cluster:await_equal(Node, IsLost, true, ?WAIT_MS),
    ?assertEqual([1], call_all(Node, in_map, get, ?WAIT_MS)),
    ?assertMatch([{exit, _} | _], call_all(Node, in_raft, get, ?WAIT_MS)),
    ?assertEqual([], [State || State <- call_all(Node, in_raft, get, 200), is_integer(State)]).

%%%===================================================================
%%% The commands of the page
%%%===================================================================

back_up_and_continue(Config) ->
    [A | _] = Nodes = start_all(Config),
    await_cluster(Nodes),
    add(A, 1),
    majority_nodes:tool(Config, A, ["raft", "backup", "shop", group_backup(Config)], 0, "keys +20"),
    BackUp = fun({Name, Node}) ->
        majority_nodes:stop(Node),
        run_sample(Config, Name, "czf"),
        Node = start(Config, Name),
        await_cluster(Nodes)
    end,
    lists:foreach(BackUp, lists:zip(?NAMES, Nodes)),
    add(A, 2),
    Nodes.

restore(Config, Name) ->
    run_sample(Config, Name, "xzpf").

restore_group(Config, Node) ->
    majority_nodes:tool(Config, Node, ["raft", "restore", "shop", group_backup(Config), "--force"], 0, "keys +20").

run_sample(Config, Name, Flags) ->
    {ok, Page} = file:read_file(filename:join(test_os:source_root(), "docs/how-to/backup.md")),
    {match, [Sample]} = re:run(Page, ["(?m)^.*tar .*-", Flags, " a.tgz.*$"], [{capture, first, list}]),
    Home = filename:dirname(node_dir(Config, Name)),
    Command = ["cd ", Home, " && ", string:replace(Sample, "/var/lib/my_app", Home, all)],
    ?assertMatch({0, _}, test_os:command(["sh", "-c", lists:flatten(Command)], [])).

group_backup(Config) ->
    token_cluster:path(Config, "shop.backup").

node_dir(Config, Name) ->
    filename:join(token_cluster:path(Config, atom_to_list(Name)), "node").

%%%===================================================================
%%% Nodes and entities
%%%===================================================================

start_all(Config) ->
    cluster:parallel([fun() -> start(Config, Name) end || Name <- ?NAMES]).

start(Config, Name) ->
    {Machine, Name} = lists:keyfind(Name, 2, lists:enumerate(?NAMES)),
    Env = [{mode, production}, {node_dir, node_dir(Config, Name)}, majority_nodes:contacts(Config, [1, 2, 3])],
    Options = #{env => Env, args => raft_nodes:path_arguments()},
    Node = token_cluster:start(Config, Name, Machine, [{"BARREL_P2P_TOKEN", ?config(token, Config)}], Options),
    Entities = #{module => test_entity, partitions => 16},
    Children = [
        barrel_p2p_raft:child_spec(#{name => shop, servers => lists:map(fun raft_nodes:name/1, ?NAMES)}),
        barrel_p2p_entity:child_spec(Entities#{name => in_raft, store => {raft, shop}}),
        barrel_p2p_entity:child_spec(Entities#{name => in_map, store => {map, states}})
    ],
    _ = [{ok, _} = cluster:call(Node, supervisor, start_child, [kernel_safe_sup, Child]) || Child <- Children],
    Node.

await_cluster(Nodes) ->
    majority_nodes:await_working(Nodes),
    lists:foreach(fun(Node) -> ok = raft_nodes:await_voters(Node, ?NAMES) end, Nodes).

add(Node, Expected) ->
    [?assertEqual([Expected], call_all(Node, Name, add, ?WAIT_MS)) || Name <- [in_map, in_raft]],
    ok.

read(Node) ->
    read(Node, ?WAIT_MS).

read(Node, Timeout) ->
    {call_all(Node, in_map, get, Timeout), call_all(Node, in_raft, get, Timeout)}.

call_all(Node, Name, Request, Timeout) ->
    Call = fun(Key) ->
        try
            cluster:call(Node, barrel_p2p_entity, call, [Name, Key, Request, Timeout])
        catch
            exit:{Reason, {barrel_p2p_entity, call, _}} -> {exit, Reason}
        end
    end,
    lists:usort(cluster:parallel([fun() -> Call(Key) end || Key <- lists:seq(1, 20)])).
