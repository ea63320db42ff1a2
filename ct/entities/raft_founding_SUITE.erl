%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% When a Raft group is founded, and when it must not be.
-module(raft_founding_SUITE).
-tier(ra).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0]).
-export([
    servers_start_in_any_order/1,
    a_majority_of_the_list_waits_and_stays_ready/1,
    five_servers_spare_two/1,
    a_founder_halts_after_each_step/1,
    a_founder_is_wiped_after_each_step/1,
    founders_continue_from_different_steps/1,
    differing_lists_found_nothing/1,
    a_list_of_other_nodes_finds_the_existing_group/1,
    a_list_of_other_nodes_waits_for_a_group_that_is_down/1,
    a_wiped_group_of_one_is_not_founded_again/1,
    servers_that_return_from_a_backup_found_no_empty_group/1,
    a_wiped_seed_reports_the_group_that_its_clients_remember/1,
    clients_that_list_themselves_found_no_group_after_a_restart/1,
    two_groups_that_meet_are_reported_and_not_mixed/1,
    a_node_without_a_name_runs_one_server/1
]).

-define(THREE, [a, b, c]).
-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        servers_start_in_any_order,
        a_majority_of_the_list_waits_and_stays_ready,
        five_servers_spare_two,
        a_founder_halts_after_each_step,
        a_founder_is_wiped_after_each_step,
        founders_continue_from_different_steps,
        differing_lists_found_nothing,
        a_list_of_other_nodes_finds_the_existing_group,
        a_list_of_other_nodes_waits_for_a_group_that_is_down,
        a_wiped_group_of_one_is_not_founded_again,
        servers_that_return_from_a_backup_found_no_empty_group,
        a_wiped_seed_reports_the_group_that_its_clients_remember,
        clients_that_list_themselves_found_no_group_after_a_restart,
        two_groups_that_meet_are_reported_and_not_mixed,
        a_node_without_a_name_runs_one_server
    ].

%%%===================================================================
%%% Founding
%%%===================================================================

servers_start_in_any_order(Config) ->
    Nodes = boot_joined(Config, ?THREE),
    Found = fun([First, Second, Last] = Order) ->
        [ok = raft_nodes:start_group(Node, Order) || Node <- [First, Second]],
        ok = raft_nodes:await_info(First, status, {error, {not_founded, [Last]}}),
        ok = raft_nodes:start_group(Last, lists:reverse(Order)),
        assert_founded(Nodes),
        Ids = lists:sort(lists:map(fun raft_nodes:local_id/1, Nodes)),
        [?assertEqual(Ids, lists:sort(read_founders(Config, Node))) || Node <- Nodes],
        erase_group(Config, Nodes),
        Ids
    end,
    Orders = [[X, Y, Z] || X <- Nodes, Y <- Nodes -- [X], Z <- Nodes -- [X, Y]],
    ?assertEqual(18, length(lists:usort(lists:flatmap(Found, Orders)))).

a_majority_of_the_list_waits_and_stays_ready(Config) ->
    [A, B, Client] = [raft_nodes:start(Config, Name, ?THREE) || Name <- [a, b, d]],
    Reason = {not_founded, [raft_nodes:name(c)]},
    cluster:await_log(A, cluster:has_text(["serves no requests", "waits for c@"]), ?WAIT_MS),
    [ok = raft_nodes:await_ready(Node, ok) || Node <- [A, B, Client]],
    ?assertEqual([{exit, {start_failed, {load_failed, Reason}}}], raft_nodes:call_all(Client, add)),
    [?assertEqual(ok, cluster:call(Node, barrel_p2p, ready, [])) || Node <- [A, B, Client]],
    ?assertMatch(#{role := founder, health := ok}, raft_nodes:server(Client, A)),
    {ok, Open} = cluster:call(A, barrel_p2p, drain, []),
    ?assertNot(is_map_key(raft, Open)),
    ok = cluster:call(A, barrel_p2p, undrain, []),
    raft_nodes:start(Config, c, ?THREE),
    ok = raft_nodes:await_voters(Client, ?THREE),
    ?assertEqual([1], raft_nodes:increment(Client)).

five_servers_spare_two(Config) ->
    [A, B, C, _, E] = raft_nodes:found(Config, [a, b, c, d, e]),
    ?assertMatch({[1], #{spare := 2}}, {raft_nodes:increment(E), raft_nodes:info(E)}),
    [ok = raft_nodes:stop_group(Node) || Node <- [A, B]],
    raft_nodes:leader(E),
    ?assertEqual([2], raft_nodes:increment(E)),
    ok = raft_nodes:stop_group(C),
    ?assertMatch(#{spare := -1, status := {error, {no_majority, [A, B, C]}}}, raft_nodes:info(E)).

a_founder_halts_after_each_step(Config) ->
    interrupt_each_step(Config, fun(_Node) -> ok end).

a_founder_is_wiped_after_each_step(Config) ->
    interrupt_each_step(Config, fun(Node) -> raft_nodes:wipe(Config, Node) end).

%% The first founder is the one that begins the first election.
interrupt_each_step(Config, WhileDown) ->
    [A | Others] = Nodes = boot_joined(Config, ?THREE),
    Interrupt = fun(Step) ->
        ct:log("after ~p of the steps blank, agreed, entering and member", [Step]),
        [ok = raft_nodes:start_group(Node, Nodes) || Node <- Others],
        cluster:call(A, erlang, spawn, [fun() -> halt_after_writes(Step, Nodes) end]),
        ok = cluster:await_exit(A, ?WAIT_MS),
        ok = WhileDown(A),
        A = raft_nodes:boot(Config, a, #{env => [{contact_nodes, Others}]}),
        ok = raft_nodes:start_group(A, Nodes),
        assert_founded(Nodes),
        erase_group(Config, Nodes)
    end,
    lists:foreach(Interrupt, [1, 2, 3, 4]).

halt_after_writes(Count, Servers) ->
    process_flag(priority, max),
    {module, Disk} = code:ensure_loaded(barrel_p2p_raft_disk),
    1 = erlang:trace_pattern({Disk, write, 2}, [{'_', [], [{return_trace}]}]),
    erlang:trace(new_processes, true, [call]),
    {ok, _} = barrel_p2p_raft:start_link(#{name => shop, servers => Servers}),
    [receive {trace, _, return_from, _, ok} -> ok end || _ <- lists:seq(1, Count)],
    erlang:halt().

%% The disks are those that a power cut of all founders leaves.
founders_continue_from_different_steps(Config) ->
    Nodes = boot_joined(Config, ?THREE),
    Continue = fun(Phases) ->
        ct:log("from ~p", [Phases]),
        Unknown = #{group => undefined, servers => []},
        Disks = [cluster:call(Node, barrel_p2p_raft_disk, new, [Unknown]) || Node <- Nodes],
        Founders = [Id || #{id := Id} <- Disks],
        [ok = write_phase(Config, Phase, Disk, Founders) || {Phase, Disk} <- lists:zip(Phases, Disks)],
        [ok = raft_nodes:start_group(Node, Nodes) || Node <- Nodes],
        assert_founded(Nodes),
        erase_group(Config, Nodes)
    end,
    lists:foreach(Continue, [
        [agreed, blank, blank],
        [agreed, agreed, wiped],
        [wiped, wiped, agreed],
        [agreed, agreed, entering],
        [wiped, agreed, entering],
        [entering, entering, entering]
    ]).

write_phase(_Config, wiped, _Disk, _Founders) ->
    ok;
write_phase(Config, Phase, #{id := {_, Node}} = Blank, Founders) ->
    Servers = [Server || {_, Server} <- Founders],
    Disk =
        case Phase of
            blank -> Blank;
            agreed -> Blank#{phase := {agreed, Founders}};
            entering -> Blank#{phase := entering, group := [Founders], servers := Servers}
        end,
    cluster:call(Node, barrel_p2p_raft_disk, write, [directory(Config, Node), Disk]).

%%%===================================================================
%%% Mistakes in the list, and lost disks
%%%===================================================================

differing_lists_found_nothing(Config) ->
    [A, B, C] = Nodes = boot_joined(Config, ?THREE),
    [ok = raft_nodes:start_group(Node, Nodes) || Node <- [A, B]],
    Refuse = fun(Wrong) ->
        ok = raft_nodes:start_group(C, Wrong),
        ok = raft_nodes:settle(Nodes),
        ?assertEqual([{error, {servers_differ, [C]}}], raft_nodes:increment(A)),
        ?assertEqual([{error, {servers_differ, [A, B]}}], raft_nodes:increment(C)),
        [ok = raft_nodes:await_ready(Node, ok) || Node <- Nodes],
        ok = raft_nodes:stop_group(C)
    end,
    lists:foreach(Refuse, [[c], [a], [a, b, c, d, e]]),
    ok = raft_nodes:start_group(C, Nodes),
    assert_founded(Nodes).

a_list_of_other_nodes_finds_the_existing_group(Config) ->
    [A | New] = Nodes = boot_joined(Config, [a, b, c, d]),
    ok = raft_nodes:start_group(A, [A]),
    assert_founded([A]),
    [ok = raft_nodes:start_group(Node, New) || Node <- New],
    ok = raft_nodes:settle(Nodes),
    [?assertEqual([1], raft_nodes:stored(Node)) || Node <- Nodes],
    [ok = raft_nodes:stop_group(Node) || Node <- Nodes],
    [ok = raft_nodes:start_group(Node, New) || Node <- Nodes],
    ok = raft_nodes:settle(Nodes),
    [ok = raft_nodes:await_voters(Node, [A]) || Node <- Nodes],
    ?assertMatch(#{listed := New, local := server, rivals := []}, raft_nodes:info(A)),
    ?assertEqual([2], raft_nodes:increment(hd(New))).

a_list_of_other_nodes_waits_for_a_group_that_is_down(Config) ->
    [A, New, Client] = boot_joined(Config, ?THREE),
    [ok = raft_nodes:start_group(Node, [A]) || Node <- [A, Client]],
    assert_founded([A]),
    ?assertEqual([1], raft_nodes:stored(Client)),
    ok = raft_nodes:stop_group(A),
    ok = raft_nodes:start_group(New, [New]),
    ok = raft_nodes:settle([New]),
    ?assertMatch(#{status := {error, {no_majority, [A]}}}, raft_nodes:info(New)),
    ok = raft_nodes:start_group(A, [New]),
    ok = raft_nodes:await_voters(New, [A]),
    ?assertEqual([1], raft_nodes:stored(New)).

a_wiped_group_of_one_is_not_founded_again(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    Client = raft_nodes:start(Config, d, [a]),
    ?assertEqual([1], raft_nodes:increment(Client)),
    ok = raft_nodes:wipe(Config, A),
    A = raft_nodes:restart(Config, A, [a], #{env => [{contact_nodes, [Client]}]}),
    Lost = {disks_lost, [Client]},
    ok = raft_nodes:await_ready(A, {error, [{raft, shop, Lost}]}),
    ok = raft_nodes:settle([A]),
    [?assertEqual([{error, Lost}], raft_nodes:increment(Node)) || Node <- [A, Client]],
    %% the remedy that begins without states
    ok = raft_nodes:wipe(Config, Client),
    Client = raft_nodes:restart(Config, Client, [a]),
    assert_founded([A]).

servers_that_return_from_a_backup_found_no_empty_group(Config) ->
    [A | _] = Nodes = raft_nodes:found(Config, ?THREE),
    ?assertEqual([1], raft_nodes:increment(A)),
    File = filename:join(cluster:dir(?config(cluster, Config)), "backup"),
    {ok, Keys} = raft_nodes:raft(A, backup, [File]),
    Restore = fun() ->
        [ok = raft_nodes:stop_group(Node) || Node <- Nodes],
        [ok = file:del_dir_r(filename:dirname(directory(Config, Node))) || Node <- Nodes],
        [ok = raft_nodes:start_group(Node, Nodes) || Node <- Nodes],
        [ok = raft_nodes:await_info(Node, status, {error, {disks_lost, Nodes}}) || Node <- Nodes],
        ?assertEqual([{error, {disks_lost, Nodes}}], raft_nodes:increment(A))
    end,
    Restore(),
    ?assertEqual({ok, Keys}, raft_nodes:raft(A, restore, [File])),
    [ok = raft_nodes:await_voters(Node, Nodes) || Node <- Nodes],
    ?assertEqual([1], raft_nodes:stored(A)),
    %% the other remedy of that refusal
    Restore(),
    erase_group(Config, Nodes),
    [ok = raft_nodes:start_group(Node, Nodes) || Node <- Nodes],
    assert_founded(Nodes).

%% A seed has no contacts, so it founds a group before its clients return.
a_wiped_seed_reports_the_group_that_its_clients_remember(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    Client = raft_nodes:start(Config, d, [a]),
    ok = raft_nodes:await_voters(Client, [a]),
    ?assertEqual([1], raft_nodes:increment(Client)),
    ok = cluster:signal(Client, "STOP"),
    ok = raft_nodes:wipe(Config, A),
    ok = raft_nodes:await_voters(raft_nodes:restart(Config, A, [a]), [a]),
    ok = cluster:signal(Client, "CONT"),
    ok = raft_nodes:await_info(Client, status, {error, {two_groups, [A]}}),
    ?assertEqual([{error, {two_groups, [A]}}], raft_nodes:increment(Client)),
    cluster:await_log(A, cluster:has_text(["Raft group", atom_to_list(Client)]), ?WAIT_MS).

%% A blue/green deploy without `raft add'.
clients_that_list_themselves_found_no_group_after_a_restart(Config) ->
    [Blue, Green] = boot_joined(Config, [a, b]),
    ok = raft_nodes:start_group(Blue, [Blue]),
    assert_founded([Blue]),
    ok = raft_nodes:start_group(Green, [Green]),
    ?assertEqual([1], raft_nodes:stored(Green)),
    ok = raft_nodes:settle([Green]),
    ok = raft_nodes:stop_group(Blue),
    Green = raft_nodes:restart(Config, Green, [b]),
    ?assertEqual([{error, {no_majority, [Blue]}}], raft_nodes:increment(Green)),
    ok = raft_nodes:start_group(Blue, [Blue]),
    ok = raft_nodes:await_voters(Green, [Blue]),
    ?assertEqual([2], raft_nodes:increment(Green)).

two_groups_that_meet_are_reported_and_not_mixed(Config) ->
    [A] = raft_nodes:found(Config, [a]),
    [B] = raft_nodes:found(Config, [b]),
    ?assertEqual([1], raft_nodes:increment(A)),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    ok = raft_nodes:await_info(A, rivals, [B]),
    cluster:await_log(B, cluster:has_text(["another group with the same name"]), ?WAIT_MS),
    ?assertEqual([{error, {two_groups, [B]}}], raft_nodes:increment(A)),
    ?assertEqual([{error, {two_groups, [A]}}], raft_nodes:increment(B)),
    ?assertMatch({error, {on_node, B, {two_groups, _}}}, raft_nodes:raft(A, add_server, [B, ?WAIT_MS])),
    File = filename:join(cluster:dir(?config(cluster, Config)), "backup"),
    [?assertEqual({ok, 20}, raft_nodes:raft(A, Function, [File])) || Function <- [backup, restore]],
    ?assertMatch({[1], #{rivals := []}}, {raft_nodes:stored(B), raft_nodes:info(A)}).

%%%===================================================================
%%% A node without a name
%%%===================================================================

a_node_without_a_name_runs_one_server(Config) ->
    Node = raft_nodes:boot(Config, a, #{nameless => true}),
    ok = raft_nodes:start_group(Node, ?THREE),
    ok = raft_nodes:start_entities(Node, carts, shop),
    ?assertEqual([1], raft_nodes:call_all(Node, add)),
    #{servers := Servers, directory := Dir} = raft_nodes:info(Node),
    ?assertMatch([#{node := nonode@nohost, role := leader}], Servers),
    ok = raft_nodes:stop_group(Node),
    ok = raft_nodes:start_group(Node, []),
    ?assertEqual({[1], true}, {raft_nodes:stored(Node), filelib:is_dir(Dir)}),
    ok = cluster:stop(Node, halt),
    ?assert(cluster:poll(fun() -> not filelib:is_dir(Dir) end, ?WAIT_MS, 10)).

%%%===================================================================
%%% Internal
%%%===================================================================

boot_joined(Config, Names) ->
    Options = #{env => [{contact_nodes, lists:map(fun raft_nodes:name/1, Names)}]},
    Nodes = [raft_nodes:boot(Config, Name, Options) || Name <- Names],
    [ok = raft_nodes:await_ready(Node, ok) || Node <- Nodes],
    [ok = cluster:connect(From, To) || From <- Nodes, To <- Nodes, From < To],
    Nodes.

assert_founded([First | _] = Nodes) ->
    [ok = raft_nodes:await_voters(Node, Nodes) || Node <- Nodes],
    [ok = raft_nodes:await_ready(Node, ok) || Node <- Nodes],
    ?assertEqual([1], raft_nodes:increment(First)),
    [?assertEqual([1], raft_nodes:stored(Node)) || Node <- Nodes].

erase_group(Config, Nodes) ->
    [ok = raft_nodes:stop_group(Node) || Node <- Nodes],
    [ok = file:del_dir_r(directory(Config, Node)) || Node <- Nodes],
    [ok = file:delete(raft_nodes:group_file(Config, Node)) || Node <- Nodes].

read_founders(Config, Node) ->
    {ok, Disk} = cluster:call(Node, barrel_p2p_raft_disk, read, [directory(Config, Node)]),
    #{group := [Founders]} = Disk,
    Founders.

directory(Config, Node) ->
    unicode:characters_to_binary(raft_nodes:directory(Config, Node)).
