%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Nodes with new names: short-lived tools that leave no files, long-running nodes whose keys are persisted, and the
%%% commands that maintain the trust store.
-module(newcomers_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("kernel/include/file.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0]).
%% Cases
-export([
    tools_leave_no_directory_and_no_pin/1,
    a_new_node_is_persisted_when_it_joins/1,
    a_node_without_the_application_is_persisted_after_a_minute/1,
    two_new_nodes_of_one_name_exclude_each_other/1,
    an_existing_key_directory_is_used_at_once/1,
    a_new_key_is_accepted_on_all_members/1,
    a_new_key_becomes_a_member_when_its_file_is_placed/1,
    a_new_key_becomes_a_member_when_the_old_pin_is_removed/1,
    a_refused_key_is_accepted_by_its_fingerprint/1,
    old_pins_are_pruned_and_others_stay/1,
    a_full_trust_store_evicts_old_pins_for_new_nodes/1
]).

-define(WAIT_MS, 30000).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        tools_leave_no_directory_and_no_pin,
        a_new_node_is_persisted_when_it_joins,
        a_node_without_the_application_is_persisted_after_a_minute,
        two_new_nodes_of_one_name_exclude_each_other,
        an_existing_key_directory_is_used_at_once,
        a_new_key_is_accepted_on_all_members,
        a_new_key_becomes_a_member_when_its_file_is_placed,
        a_new_key_becomes_a_member_when_the_old_pin_is_removed,
        a_refused_key_is_accepted_by_its_fingerprint,
        old_pins_are_pruned_and_others_stay,
        a_full_trust_store_evicts_old_pins_for_new_nodes
    ].

%%%===================================================================
%%% Tools
%%%===================================================================

%% Half of the tools have unique names, like `bin/app rpc'. The others run in sequence under one name.
tools_leave_no_directory_and_no_pin(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{start_app => true}),
    Ask = lists:flatten(io_lib:format("pong = net_adm:ping('~ts'), ~p = rpc:call('~ts', erlang, node, []).", [A, A, A])),
    Tool = fun(Name) -> cluster:boot_fails(Cluster, Name, #{args => ["-eval", Ask]}) end,
    Names = [list_to_atom("tool" ++ integer_to_list(N)) || N <- lists:seq(1, prove:rounds(3, 12))],
    Ended = [Tool(Name) || Name <- Names ++ [same || _ <- Names]],
    ?assertEqual([], [Output || {Status, Output} <- Ended, Status =/= 0]),
    ?assertEqual([atom_to_list(A)], listed(filename:join(cluster:dir(Cluster), "data"))),
    true = cluster:await(A, fun() -> barrel_p2p_dist_keys:list_pins() =:= [] end, ?WAIT_MS),
    ?assertEqual([], pin_files(Cluster, A)),
    %% trigger the cleanup that otherwise runs every 30 seconds
    _ = cluster:call(A, barrel_p2p_publisher, renew, []),
    ?assertEqual([atom_to_list(A) ++ ".endpoint"], filelib:wildcard("*.endpoint", cluster:discovery_dir(Cluster))).

a_new_node_is_persisted_when_it_joins(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{start_app => true}),
    B = cluster:start(Cluster, b, #{key_in_memory => true}),
    ok = cluster:connect(B, A),
    ?assertEqual([], pin_files(Cluster, A)),
    ?assertMatch({ok, [#{origin := tofu, written := false}]}, command(A, "trust list", [])),
    ?assertEqual(false, filelib:is_file(keys(Cluster, B))),
    Key = key(B),
    %% the unwritten pin is in effect
    ?assertEqual({pinned, Key}, cluster:call(A, barrel_p2p_dist_keys, lookup_pin, [B])),
    {ok, _} = cluster:call(B, application, ensure_all_started, [barrel_p2p]),
    ?assertEqual({ok, Key}, file:read_file(filename:join(keys(Cluster, B), "node.pub"))),
    ?assert(filelib:is_regular(filename:join([keys(Cluster, B), "..", "quic", "node.key"]))),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    Written = fun() -> [true || #{written := true} <- barrel_p2p_dist_keys:list_pins()] =:= [true] end,
    true = cluster:await(A, Written, ?WAIT_MS),
    ?assertEqual([atom_to_list(B) ++ ".pub"], pin_files(Cluster, A)),
    %% a restart keeps the key and raises the incarnation
    Incarnation = incarnation(B),
    B = cluster:restart(Cluster, B),
    ?assertEqual(Key, key(B)),
    ?assert(incarnation(B) > Incarnation),
    ?assertEqual(pong, cluster:ping(B, A)).

%% A hidden node is not pinned, although its link is the older one.
a_node_without_the_application_is_persisted_after_a_minute(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{key_in_memory => true}) || Name <- [a, b]],
    Shell = cluster:start(Cluster, shell, #{hidden => true}),
    ok = cluster:connect(Shell, A),
    ok = cluster:connect(B, A),
    File = filename:join(trusted(Cluster, A), atom_to_list(B) ++ ".pub"),
    true = cluster:await(A, {filelib, is_file, [File]}, 4 * ?WAIT_MS),
    ?assertEqual({ok, key(B)}, file:read_file(File)),
    true = cluster:await(A, {filelib, is_file, [filename:join(keys(Cluster, B), "node.key")]}, 4 * ?WAIT_MS),
    ?assertEqual([filename:basename(File)], pin_files(Cluster, A)),
    ok = cluster:stop(Shell, halt),
    true = cluster:await(A, fun() -> barrel_p2p_dist_keys:lookup_pin(Shell) =:= not_pinned end, ?WAIT_MS),
    %% the same name with another key is admitted, and is pinned when it joins
    ok = file:del_dir_r(keys(Cluster, Shell)),
    Shell = cluster:restart(Cluster, Shell, #{start_app => true}),
    ?assertEqual(pong, cluster:ping(A, Shell)),
    ?assertEqual([filename:basename(File)], pin_files(Cluster, A)),
    {ok, _} = cluster:call(A, application, ensure_all_started, [barrel_p2p]),
    ok = cluster:call(Shell, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    true = cluster:await(A, {filelib, is_file, [filename:join(trusted(Cluster, A), atom_to_list(Shell) ++ ".pub")]}, ?WAIT_MS).

two_new_nodes_of_one_name_exclude_each_other(Config) ->
    Cluster = ?config(cluster, Config),
    _ = cluster:start(Cluster, a, #{key_in_memory => true}),
    {Status, Output} = cluster:boot_fails(Cluster, a, #{}),
    ?assertNotEqual(0, Status),
    ?assertNotEqual(nomatch, string:find(Output, "another node of this name runs on this machine"), Output).

an_existing_key_directory_is_used_at_once(Config) ->
    Cluster = ?config(cluster, Config),
    Dir = filename:join(cluster:dir(Cluster), "mounted"),
    ok = file:make_dir(Dir),
    A = cluster:start(Cluster, a, #{key_in_memory => true, env => [{auth_key_dir, Dir}]}),
    ?assertEqual({ok, key(A)}, file:read_file(filename:join(Dir, "node.pub"))).

%%%===================================================================
%%% New keys for known names
%%%===================================================================

a_new_key_is_accepted_on_all_members(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B, C] = Nodes = start_cluster(Cluster, [a, b, c]),
    Key = restart_with_new_key(Cluster, C, [A, B]),
    File = filename:join(keys(Cluster, C), "node.pub"),
    {ok, Key} = barrel_p2p_cli_key:read(File),
    %% a frozen member is listed under `no_answer'
    ok = cluster:signal(B, "STOP"),
    ?assertMatch({failed, #{accepted := [A], no_answer := [B], refused := []}}, command(A, "trust accept", [name(C), Key, #{all => true}], 2000)),
    ok = cluster:signal(B, "CONT"),
    ?assertMatch(
        {ok, #{accepted := [A, B], no_answer := [], refused := []}}, command(A, "trust accept", [name(C), Key, #{all => true}])
    ),
    ?assertEqual([pong, pong], [cluster:ping(C, Node) || Node <- [A, B]]),
    ok = cluster:call(C, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    [true = cluster:await(Node, fun() -> barrel_p2p:members() =:= lists:sort(Nodes) end, ?WAIT_MS) || Node <- Nodes].

%% The gossip node is not notified. `trust accept' also writes the file before it notifies.
a_new_key_becomes_a_member_when_its_file_is_placed(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = start_cluster(Cluster, [a, b]),
    Placed = filename:join(cluster:dir(Cluster), "placed"),
    ok = file:write_file(Placed, restart_with_new_key(Cluster, B, [A])),
    ok = file:rename(Placed, filename:join(trusted(Cluster, A), atom_to_list(B) ++ ".pub")),
    rejoin(B, A).

a_new_key_becomes_a_member_when_the_old_pin_is_removed(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = start_cluster(Cluster, [a, b]),
    _ = restart_with_new_key(Cluster, B, [A]),
    {ok, _} = command(A, "trust remove", [name(B)]),
    rejoin(B, A).

a_refused_key_is_accepted_by_its_fingerprint(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = start_cluster(Cluster, [a, b]),
    Key = restart_with_new_key(Cluster, B, [A]),
    Fingerprint = crypto:hash(sha256, Key),
    Hex = string:lowercase(binary:encode_hex(Key)),
    %% stored as a key, the fingerprint would lock the node out
    {error, Why} = command(A, "trust add", [name(B), Fingerprint]),
    ?assertNotEqual(nomatch, string:find(unicode:characters_to_binary(Why), Hex), Why),
    ?assertEqual({error, {is_fingerprint, Key}}, cluster:call(A, barrel_p2p_dist_keys, store_key, [B, Fingerprint])),
    {error, _} = command(A, "trust add", [name(B), crypto:strong_rand_bytes(32), #{fingerprint => true}]),
    {error, _} = command(A, "trust add", [<<"other@host">>, Fingerprint, #{fingerprint => true}]),
    ?assertEqual(pang, cluster:ping(B, A)),
    ?assertMatch({ok, #{fingerprint := _}}, command(A, "trust add", [name(B), Fingerprint, #{fingerprint => true}])),
    ?assertEqual(pong, cluster:ping(B, A)).

%% A join may share a dial that the contact has already refused, and is then repeated.
rejoin(Node, Contact) ->
    ok = cluster:call(Node, barrel_p2p, join, [Contact]),
    cluster:await_equal(Contact, {barrel_p2p, members, []}, lists:sort([Node, Contact]), ?WAIT_MS).

%% Restarts a node without its keys and checks that the others refuse it. Returns its new key.
restart_with_new_key(Cluster, Node, Others) ->
    ok = cluster:kill(Node),
    [_ = cluster:await(Other, fun() -> not lists:member(Node, barrel_p2p:members()) end, ?WAIT_MS) || Other <- Others],
    ok = file:del_dir_r(keys(Cluster, Node)),
    Node = cluster:restart(Cluster, Node),
    [?assertEqual(pang, cluster:ping(Node, Other)) || Other <- Others],
    key(Node).

%%%===================================================================
%%% The trust store
%%%===================================================================

old_pins_are_pruned_and_others_stay(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = start_cluster(Cluster, [a, b]),
    [{Old, _}, {Placed, _}, {Recent, _}] = [cluster:call(A, barrel_p2p_dist_auth, generate_keypair, []) || _ <- [1, 2, 3]],
    ok = cluster:call(A, barrel_p2p_dist_keys, store_key, ['placed@h', Placed]),
    [ok = write_pin(Cluster, A, Name, Key, Days) || {Name, Key, Days} <- [{"old@h", Old, 31}, {"recent@h", Recent, 29}]],
    [ok = set_pin_age(Cluster, A, Name, Days) || {Name, Days} <- [{atom_to_list(B), 40}]],
    {ok, Listed} = command(A, "trust list", []),
    ?assertEqual([<<"old@h">>, <<"recent@h">>], [Name || #{node := Name, origin := tofu} <- Listed, Name =/= name(B)]),
    ?assertMatch({ok, [#{node := <<"old@h">>, removed := false}]}, command(A, "trust prune", [#{dry_run => true}])),
    ?assertMatch({ok, [#{node := <<"old@h">>, removed := true}]}, command(A, "trust prune", [])),
    ?assertEqual({ok, []}, command(A, "trust prune", [])),
    ?assertMatch({ok, [#{node := <<"recent@h">>}]}, command(A, "trust prune", [#{days => 7}])),
    ?assertEqual(lists:sort([atom_to_list(B) ++ ".pub", "placed@h.pub"]), pin_files(Cluster, A)),
    ?assertEqual(pong, cluster:ping(A, B)).

a_full_trust_store_evicts_old_pins_for_new_nodes(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{start_app => true, env => [{max_pins, 1}]}),
    {Key, _} = cluster:call(A, barrel_p2p_dist_auth, generate_keypair, []),
    ok = write_pin(Cluster, A, "old@h", Key, 31),
    Findings = fun() -> [F || F = #{id := trust_store_full} <- barrel_p2p_doctor:findings(barrel_p2p_doctor:facts())] end,
    ?assertMatch([#{level := warning}], cluster:run(A, Findings)),
    B = cluster:start(Cluster, b, #{}),
    ?assertEqual(pong, cluster:ping(A, B)),
    ?assertEqual([atom_to_list(B) ++ ".pub"], pin_files(Cluster, A)),
    _ = cluster:await_log(A, cluster:has_text(["made room", "old@h", atom_to_list(B)]), ?WAIT_MS),
    C = cluster:start(Cluster, c, #{}),
    ?assertEqual(pang, cluster:ping(A, C)).

%%%===================================================================
%%% Internal
%%%===================================================================

start_cluster(Cluster, Names) ->
    Nodes = [First | Others] = [cluster:start(Cluster, Name, #{start_app => true}) || Name <- Names],
    [ok = cluster:call(Node, barrel_p2p, join, [First, #{await => ?WAIT_MS}]) || Node <- Others],
    All = lists:sort(Nodes),
    [true = cluster:await(Node, fun() -> barrel_p2p:members() =:= All end, ?WAIT_MS) || Node <- Nodes],
    %% make every node pin every other node
    [ok = cluster:connect(Node, Other) || Node <- Nodes, Other <- Nodes, Node =/= Other],
    Nodes.

command(Node, Name, Arguments) ->
    command(Node, Name, Arguments, 10000).

command(Node, Name, Arguments, Timeout) ->
    cluster:call(Node, barrel_p2p_admin_commands, run, [Name, Arguments, Timeout]).

name(Node) ->
    atom_to_binary(Node).

key(Node) ->
    {ok, Key} = cluster:call(Node, barrel_p2p_dist_auth, get_public_key, []),
    Key.

incarnation(Node) ->
    #{incarnation := Incarnation} = cluster:call(Node, barrel_p2p_endpoint, info, []),
    Incarnation.

keys(Cluster, Node) ->
    filename:join([cluster:dir(Cluster), "data", atom_to_list(Node), "keys"]).

trusted(Cluster, Node) ->
    filename:join(keys(Cluster, Node), "trusted").

pin_files(Cluster, Node) ->
    lists:sort(filelib:wildcard("*.pub", trusted(Cluster, Node))).

listed(Dir) ->
    {ok, Names} = file:list_dir(Dir),
    lists:sort(Names).

%% Writes a first-use pin that was created and last seen `Days' days ago.
write_pin(Cluster, Node, Name, Key, Days) ->
    File = filename:join(trusted(Cluster, Node), Name ++ ".pub"),
    ok = filelib:ensure_dir(File),
    ok = file:write_file(File, Key),
    ok = file:change_mode(filename:dirname(File), 8#700),
    set_pin_age(Cluster, Node, Name, Days).

set_pin_age(Cluster, Node, Name, Days) ->
    File = filename:join(trusted(Cluster, Node), Name ++ ".pub"),
    At = erlang:system_time(second) - Days * 86400,
    ok = file:write_file_info(File, #file_info{mtime = At}, [{time, posix}]),
    {ok, Key} = file:read_file(File),
    Line = io_lib:format("~ts tofu ~ts ~b ~b~n", [Name, string:lowercase(binary:encode_hex(Key)), At, At]),
    file:write_file(filename:join(trusted(Cluster, Node), ".records"), Line, [append]).
