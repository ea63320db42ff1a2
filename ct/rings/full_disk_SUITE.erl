%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The work and the restarts of a node whose volume is full. The volume is a tmpfs, so the cases need root.
-module(full_disk_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, init_per_testcase/2]).
-export([
    work_leaves_a_full_disk_and_returns/1,
    nodes_that_are_all_full_keep_their_work/1,
    two_other_disks_take_the_save_that_finds_a_disk_full/1,
    a_node_restarts_without_free_blocks/1,
    a_node_restarts_without_free_inodes/1,
    a_new_key_is_written_when_there_is_room/1
]).

-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [
        work_leaves_a_full_disk_and_returns,
        nodes_that_are_all_full_keep_their_work,
        two_other_disks_take_the_save_that_finds_a_disk_full,
        a_node_restarts_without_free_blocks,
        a_node_restarts_without_free_inodes,
        a_new_key_is_written_when_there_is_room
    ].

init_per_testcase(_Case, Config) ->
    test_os:add_disk(token_cluster:init(Config), "16m,nr_inodes=200").

%%%===================================================================
%%% Work
%%%===================================================================

%% The full node is the only other replica, so the saves of its peer cannot wait for a copy.
work_leaves_a_full_disk_and_returns(Config) ->
    Full = start(Config, a, [{data_dir, ?config(disk, Config)}]),
    {_, {leader, _}} = cluster:start_candidate(Full, name, #{}),
    Sound = start(Config, b, [{contact_nodes, [Full]}]),
    {_, follower} = cluster:start_candidate(Sound, name, #{}),
    start_entities([Full, Sound]),
    ?assertEqual([1], call_all(Sound, add)),
    break_disk(Config, [Full]),
    await_hosts(Sound, [Sound]),
    ?assertEqual([2], call_all(Full, add)),
    cluster:await_equal(Full, fun() -> element(2, barrel_p2p:leader(name)) end, Sound, ?WAIT_MS),
    ?assertEqual([Sound], cluster:run(Full, fun() -> for_all_keys(fun barrel_p2p:place/1) end)),
    await_ready(Full, {error, [disk]}),
    ?assertEqual([map_file, work_yielded], findings(Full)),

    {ok, _} = cluster:call(Sound, barrel_p2p, drain, [#{timeout => 0}]),
    await_ready(Full, ok),
    ok = cluster:call(Sound, barrel_p2p, undrain, []),
    await_ready(Full, {error, [disk]}),

    make_room(Config),
    await_ready(Full, ok),
    await_hosts(Sound, [Full, Sound]),
    ?assertEqual({[3], []}, {call_all(Sound, add), findings(Full)}).

nodes_that_are_all_full_keep_their_work(Config) ->
    OnDisk = {data_dir, ?config(disk, Config)},
    A = start(Config, a, [OnDisk]),
    B = start(Config, b, [OnDisk, {contact_nodes, [A]}]),
    start_entities([A, B]),
    ?assertEqual([1], call_all(A, add)),
    break_disk(Config, [A, B]),
    Failing = {barrel_p2p_ring_disk_health, list_failing, [carts]},
    [cluster:await_equal(Node, Failing, [A, B] -- [Node], ?WAIT_MS) || Node <- [A, B]],
    [await_ready(Node, ok) || Node <- [A, B]],
    await_hosts(A, [A, B]),
    ?assertEqual({[1], [map_file]}, {call_all(A, get), findings(A)}),
    ?assertExit({{save_failed, {disk, _}}, _}, call_in(A, 1, add)).

%% No write has failed before, so the node still has its entities.
two_other_disks_take_the_save_that_finds_a_disk_full(Config) ->
    Full = start(Config, a, [{data_dir, ?config(disk, Config)}]),
    [B, _] = Sound = [start(Config, Name, [{contact_nodes, [Full]}]) || Name <- [b, c]],
    start_entities([Full | Sound]),
    [Key | _] = [Own || Own <- lists:seq(1, 40), node(call_in(B, Own, pid)) =:= Full],
    fill(Config, blocks),
    Last = save_until_full(B, Key, Full),
    ok = cluster:stop(Full, halt),
    await_hosts(B, Sound),
    ?assertEqual(Last, call_in(B, Key, get)).

save_until_full(Caller, Key, Full) ->
    State = rand:bytes(50000),
    ok = call_in(Caller, Key, {set, State}),
    case cluster:call(Full, barrel_p2p_map_sup, disk, []) of
        ok -> save_until_full(Caller, Key, Full);
        {error, _} -> State
    end.

call_in(Node, Key, Request) ->
    case cluster:run(Node, fun() -> catch barrel_p2p_entity:call(carts, Key, Request, 20000) end) of
        {'EXIT', Reason} -> exit(Reason);
        Reply -> Reply
    end.

start_entities(Nodes) ->
    Start = fun() ->
        Options = #{name => carts, module => test_entity, store => {map, carts}},
        {ok, Pid} = barrel_p2p_entity:start_link(Options),
        unlink(Pid)
    end,
    [cluster:run(Node, Start) || Node <- Nodes],
    await_hosts(hd(Nodes), Nodes).

await_hosts(Node, Hosts) ->
    Host = fun(Key) -> catch node(barrel_p2p_entity:call(carts, Key, pid, 5000)) end,
    cluster:await_equal(Node, fun() -> for_all_keys(Host) end, Hosts, ?WAIT_MS).

call_all(Node, Request) ->
    Call = fun(Key) -> barrel_p2p_entity:call(carts, Key, Request, 20000) end,
    cluster:run(Node, fun() -> for_all_keys(Call) end).

for_all_keys(Fun) ->
    lists:usort(lists:map(Fun, lists:seq(1, 40))).

%% The file of the stores has free pages, so the first writes succeed. A retry reopens the file and
%% may find further ones, so the unwritten values must be more than these hold.
break_disk(Config, Nodes) ->
    fill(Config, blocks),
    Fails = fun() -> barrel_p2p:map_put(notes, rand:bytes(8), rand:bytes(60000)) =/= ok end,
    [cluster:await(Node, Fails, ?WAIT_MS) || Node <- Nodes, _ <- lists:seq(1, 20)].

findings(Node) ->
    Facts = cluster:call(Node, barrel_p2p_doctor_map_file, facts, []),
    [Id || #{id := Id} <- barrel_p2p_doctor_map_file:findings(Facts)].

%%%===================================================================
%%% Restarts
%%%===================================================================

a_node_restarts_without_free_blocks(Config) ->
    assert_restarts(Config, blocks).

a_node_restarts_without_free_inodes(Config) ->
    assert_restarts(Config, inodes).

assert_restarts(Config, Resource) ->
    Authority = token_cluster:path(Config, "authority"),
    {ok, _} = barrel_p2p_authority:init(Authority, #{}),
    {ok, Token, _} = barrel_p2p_authority:create(Authority, #{}),
    Env = [{node_dir, ?config(disk, Config)}, {token, Token}],
    First = start(Config, a, Env),
    ok = cluster:call(First, barrel_p2p, map_put, [notes, ada, tea]),
    Restart = fun(Name, Running) ->
        ok = cluster:stop(Running, halt),
        fill(Config, Resource),
        start(Config, Name, Env)
    end,
    Last = lists:foldl(Restart, First, [a, b, c]),
    make_room(Config),
    cluster:await_equal(Last, {barrel_p2p, map_put, [notes, bob, milk]}, ok, ?WAIT_MS),
    Last = cluster:restart(?config(cluster, Config), Last),
    Stored = [cluster:call(Last, barrel_p2p, map_get, [notes, Key]) || Key <- [ada, bob]],
    ?assertEqual([{ok, tea}, {ok, milk}], Stored).

a_new_key_is_written_when_there_is_room(Config) ->
    fill(Config, blocks),
    A = start(Config, a, [{data_dir, ?config(disk, Config)}]),
    cluster:await_log(A, cluster:has_text(["the key of this node cannot be written"]), ?WAIT_MS),
    {ok, Key} = cluster:call(A, barrel_p2p_dist_auth, get_public_key, []),
    make_room(Config),
    File = filename:join([?config(disk, Config), A, "keys", "node.pub"]),
    cluster:await_equal(A, {file, read_file, [File]}, {ok, Key}, ?WAIT_MS).

%%%===================================================================
%%% Internal
%%%===================================================================

start(Config, Name, Env) ->
    Maps = {replicated_maps, [{Map, #{persist => true}} || Map <- [carts, notes]]},
    Options = #{start_app => true, key_in_memory => true, env => [Maps | Env]},
    Node = cluster:start(?config(cluster, Config), Name, Options),
    await_ready(Node, ok),
    Node.

await_ready(Node, Result) ->
    cluster:await_equal(Node, {barrel_p2p, ready, []}, Result, ?WAIT_MS).

fill(Config, blocks) -> write_fillers(Config, <<0:(1 bsl 20)/unit:8>>);
fill(Config, inodes) -> write_fillers(Config, <<>>).

write_fillers(Config, Bytes) ->
    Name = "filler" ++ integer_to_list(erlang:unique_integer([positive])),
    case file:write_file(filename:join(?config(disk, Config), Name), Bytes) of
        ok -> write_fillers(Config, Bytes);
        {error, enospc} -> ok
    end.

make_room(Config) ->
    Fillers = filelib:wildcard(filename:join(?config(disk, Config), "filler*")),
    [ok = file:delete(File) || File <- Fillers].
