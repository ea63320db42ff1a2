%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% How servers enter and leave a Raft group.
-module(raft_servers_SUITE).
-tier(ra).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0]).
-export([
    each_disk_in_turn_is_wiped_and_enters_again/1,
    a_wiped_disk_gives_no_vote_to_a_stale_server/1,
    a_group_grows_to_three_and_shrinks_to_another_node/1,
    an_addition_names_what_the_node_lacks/1,
    a_learner_has_no_vote_until_it_has_caught_up/1,
    a_removed_server_never_adds_itself/1,
    a_server_that_is_down_can_be_removed/1,
    a_renamed_server_is_removed_and_added/1,
    a_renamed_group_of_one_is_recovered/1,
    the_files_move_into_a_node_dir/1
]).

-define(THREE, [a, b, c]).
-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        each_disk_in_turn_is_wiped_and_enters_again,
        a_wiped_disk_gives_no_vote_to_a_stale_server,
        a_group_grows_to_three_and_shrinks_to_another_node,
        an_addition_names_what_the_node_lacks,
        a_learner_has_no_vote_until_it_has_caught_up,
        a_removed_server_never_adds_itself,
        a_server_that_is_down_can_be_removed,
        a_renamed_server_is_removed_and_added,
        a_renamed_group_of_one_is_recovered,
        the_files_move_into_a_node_dir
    ].

%%%===================================================================
%%% Wiped disks
%%%===================================================================

each_disk_in_turn_is_wiped_and_enters_again(Config) ->
    [A | _] = Nodes = raft_nodes:found(Config, ?THREE),
    ?assertEqual([1], raft_nodes:increment(A)),
    Wipe = fun(Node) ->
        #{disk := Before} = raft_nodes:server(Node, Node),
        ok = raft_nodes:wipe(Config, Node),
        Node = raft_nodes:restart(Config, Node, ?THREE),
        %% a deploy waits for no more than this
        ok = raft_nodes:await_ready(Node, ok),
        ?assertMatch(#{disk := After, health := ok} when After =/= Before, raft_nodes:server(Node, Node))
    end,
    lists:foreach(Wipe, Nodes),
    ?assertEqual([2], raft_nodes:increment(A)).

%% With the vote of the wiped disk, the stale server would lead without the second update.
a_wiped_disk_gives_no_vote_to_a_stale_server(Config) ->
    [Current, Wiped, Stale] = raft_nodes:found(Config, ?THREE),
    ?assertEqual([1], raft_nodes:increment(Current)),
    ok = raft_nodes:stop_group(Stale),
    ?assertEqual([2], raft_nodes:increment(Current)),
    ok = raft_nodes:stop_group(Current),
    ok = raft_nodes:wipe(Config, Wiped),
    Wiped = raft_nodes:restart(Config, Wiped, ?THREE),
    ok = raft_nodes:start_group(Stale, ?THREE),
    Reason = {no_majority, [Current, Wiped]},
    ok = raft_nodes:await_ready(Wiped, {error, [{raft, shop, Reason}]}),
    ?assertEqual([{error, Reason}], raft_nodes:stored(Stale)),
    ?assertMatch(#{health := wiped}, raft_nodes:server(Stale, Wiped)),
    ok = raft_nodes:start_group(Current, ?THREE),
    ok = raft_nodes:await_voters(Wiped, ?THREE),
    ?assertEqual([2], raft_nodes:stored(Wiped)).

%%%===================================================================
%%% Additions and removals
%%%===================================================================

a_group_grows_to_three_and_shrinks_to_another_node(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    [B, C] = [raft_nodes:start(Config, Name, [a]) || Name <- [b, c]],
    ?assertEqual([1], raft_nodes:increment(C)),
    ?assertEqual({error, last_server}, remove(C, A)),
    ?assertEqual({error, {not_a_server, B}}, remove(C, B)),
    ?assertEqual([ok, ok], cluster:parallel([fun() -> add(C, Node) end || Node <- [B, C]])),
    ?assertMatch(#{spare := 1, local := server}, raft_nodes:info(C)),
    ?assertEqual(ok, add(A, B)),
    %% its disk makes it a server, though the list lacks it
    B = raft_nodes:restart(Config, B, [a]),
    ok = raft_nodes:await_voters(B, ?THREE),
    ?assertEqual([2], raft_nodes:increment(B)),
    ?assertEqual([ok, ok], [remove(A, Node) || Node <- [A, B]]),
    ?assertMatch(#{servers := [#{node := C}], local := client}, raft_nodes:info(A)),
    Client = raft_nodes:start(Config, d, [a]),
    ?assertEqual([3], raft_nodes:increment(Client)).

an_addition_names_what_the_node_lacks(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    B = raft_nodes:name(b),
    ?assertEqual({error, {unreachable, B}}, add(A, B)),
    B = raft_nodes:boot(Config, b, #{env => [{contact_nodes, [A]}]}),
    ok = raft_nodes:await_ready(B, ok),
    ?assertEqual({error, {on_node, B, {not_started, shop}}}, add(A, B)),
    ?assertMatch(#{servers := [#{node := A}]}, raft_nodes:info(A)).

a_learner_has_no_vote_until_it_has_caught_up(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    B = raft_nodes:start(Config, b, [a]),
    ?assertEqual([1], raft_nodes:increment(B)),
    %% the start of its server waits for this supervisor
    {ok, _} = cluster:call(B, application, ensure_all_started, [ra]),
    ok = cluster:call(B, sys, suspend, [ra_systems_sup]),
    ?assertEqual({error, {catching_up, B}}, raft_nodes:raft(A, add_server, [B, 3000])),
    ?assertMatch(#{role := learner}, raft_nodes:server(A, B)),
    ?assertEqual([2], raft_nodes:increment(B)),
    ok = cluster:call(B, sys, resume, [ra_systems_sup]),
    ok = raft_nodes:await_voters(A, [a, b]).

a_removed_server_never_adds_itself(Config) ->
    Nodes = raft_nodes:found(Config, ?THREE),
    Removed = raft_nodes:leader(hd(Nodes)),
    ?assertEqual([1], raft_nodes:increment(Removed)),
    ?assertEqual(ok, remove(Removed, Removed)),
    ?assert(cluster:poll(fun() -> not raft_nodes:runs_ra(Removed) end, ?WAIT_MS, 10)),
    assert_stays_out(Removed, Nodes),
    assert_stays_out(raft_nodes:restart(Config, Removed, ?THREE), Nodes),
    ?assertNot(raft_nodes:runs_ra(Removed)),
    ok = raft_nodes:wipe(Config, Removed),
    assert_stays_out(raft_nodes:restart(Config, Removed, ?THREE), Nodes),
    ?assertEqual(ok, add(Removed, Removed)),
    ok = raft_nodes:await_voters(Removed, ?THREE).

a_server_that_is_down_can_be_removed(Config) ->
    [A, B, C] = Nodes = raft_nodes:found(Config, ?THREE),
    ?assertEqual([1], raft_nodes:increment(B)),
    ok = cluster:kill(A),
    ?assertEqual({error, {needed_for_majority, [A]}}, remove(B, C)),
    ?assertEqual(ok, remove(B, A)),
    assert_stays_out(raft_nodes:restart(Config, A, ?THREE), Nodes).

assert_stays_out(Removed, Nodes) ->
    ok = raft_nodes:await_ready(Removed, ok),
    ok = raft_nodes:settle(Nodes),
    #{servers := Servers, local := Local} = raft_nodes:info(Removed),
    ?assertEqual({client, Nodes -- [Removed]}, {Local, [Node || #{node := Node} <- Servers]}),
    ?assertEqual([1], raft_nodes:stored(Removed)).

%%%===================================================================
%%% Names and directories
%%%===================================================================

a_renamed_server_is_removed_and_added(Config) ->
    [A, _] = [raft_nodes:start(Config, Name, ?THREE) || Name <- [a, b]],
    Old = raft_nodes:start(Config, c, ?THREE, in_node_dir(Config)),
    ok = raft_nodes:await_voters(A, ?THREE),
    ?assertEqual([1], raft_nodes:increment(A)),
    New = rename(Config, Old, ?THREE),
    ?assertEqual(ok, remove(A, Old)),
    ?assertEqual(ok, add(A, New)),
    ok = raft_nodes:await_voters(New, [a, b, New]),
    ok = raft_nodes:await_ready(New, ok),
    ?assertEqual([2], raft_nodes:increment(New)).

a_renamed_group_of_one_is_recovered(Config) ->
    [Old] = raft_nodes:found(Config, [a], in_node_dir(Config)),
    ?assertEqual([1], raft_nodes:increment(Old)),
    New = rename(Config, Old, [renamed]),
    ?assertMatch(#{status := {error, _}}, raft_nodes:info(New)),
    ?assertEqual({ok, 20}, raft_nodes:raft(New, recover, [])),
    ok = raft_nodes:await_ready(New, ok),
    ?assertEqual([2], raft_nodes:call_all(New, add)).

rename(Config, Old, Servers) ->
    ok = cluster:stop(Old, init_stop),
    New = raft_nodes:start(Config, renamed, Servers, in_node_dir(Config)),
    ok = raft_nodes:await_ready(New, {error, [{raft, shop, {failed, {renamed, Old}}}]}),
    New.

the_files_move_into_a_node_dir(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    ?assertEqual([1], raft_nodes:increment(A)),
    Id = raft_nodes:local_id(A),
    #{env := [{node_dir, NodeDir}]} = Options = in_node_dir(Config),
    ok = raft_nodes:await_ready(raft_nodes:restart(Config, A, [a], Options), ok),
    ?assertEqual({Id, [2]}, {raft_nodes:local_id(A), raft_nodes:increment(A)}),
    ?assert(filelib:is_regular(filename:join(NodeDir, "maps/raft/shop/server"))),
    %% without the link at the old place, a stored path would lead nowhere
    ok = cluster:stop(A, halt),
    ok = file:delete(filename:join([cluster:dir(?config(cluster, Config)), "data", A])),
    ok = raft_nodes:await_ready(raft_nodes:restart(Config, A, [a]), ok),
    ?assertEqual([3], raft_nodes:increment(A)).

in_node_dir(Config) ->
    #{env => [{node_dir, filename:join(cluster:dir(?config(cluster, Config)), "own volume")}]}.

%%%===================================================================
%%% Internal
%%%===================================================================

add(Node, Server) ->
    raft_nodes:raft(Node, add_server, [Server, ?WAIT_MS]).

remove(Node, Server) ->
    raft_nodes:raft(Node, remove_server, [Server, ?WAIT_MS]).
