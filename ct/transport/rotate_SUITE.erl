%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Key rotation on running nodes, and keys that are no longer trusted.
-module(rotate_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0]).
%% Cases
-export([
    a_node_changes_its_key_and_stays_a_member/1,
    a_peer_that_was_away_follows_two_changes/1,
    a_peer_that_missed_the_overlap_logs_a_working_command/1,
    strict_trust_follows_a_rotation_only_if_configured/1,
    a_key_that_is_deleted_or_replaced_loses_its_links/1,
    strict_trust_ends_links_to_unpinned_peers/1,
    a_new_certificate_ends_no_link/1,
    the_script_provisions_strict_trust/1
]).

-define(WAIT_MS, 30000).

suite() ->
    [{timetrap, {minutes, 2}}].

all() ->
    [
        a_node_changes_its_key_and_stays_a_member,
        a_peer_that_was_away_follows_two_changes,
        a_peer_that_missed_the_overlap_logs_a_working_command,
        strict_trust_follows_a_rotation_only_if_configured,
        a_key_that_is_deleted_or_replaced_loses_its_links,
        strict_trust_ends_links_to_unpinned_peers,
        a_new_certificate_ends_no_link,
        the_script_provisions_strict_trust
    ].

%%%===================================================================
%%% The identity
%%%===================================================================

%% B has a channel to A. C knows A from the gossip and from an earlier link.
a_node_changes_its_key_and_stays_a_member(Config) ->
    Cluster = ?config(cluster, Config),
    Nodes = [A, B, C] = [cluster:start(Cluster, Name, #{start_app => true}) || Name <- [a, b, c]],
    [ok = cluster:call(Node, barrel_p2p, join, [A, #{await => ?WAIT_MS}]) || Node <- [B, C]],
    [await_members(Node, Nodes) || Node <- Nodes],
    ok = cluster:connect(B, A),
    Registered = cluster:call(A, erlang, whereis, [kernel_sup]),
    ok = cluster:call(A, barrel_p2p, register_service, [service, Registered, #{}]),
    {ok, _} = cluster:call(A, barrel_p2p, new_map, [kept, #{persist => true}]),
    ok = cluster:call(A, barrel_p2p, map_put, [kept, key, before]),
    Old = key(A),
    {ok, #{public_key := New, backup_dir := Backup, restart_required := false}} =
        cluster:call(A, barrel_p2p_rotate, rotate_identity, []),
    ?assertEqual({ok, Old}, file:read_file(filename:join(Backup, "node.pub"))),
    ?assertMatch({match, _}, re:run(Backup, "/backups/[0-9]{8}T[0-9]{6}Z$")),
    ?assertEqual(New, key(A)),
    connection_closed = cluster:await_nodedown(B, A, ?WAIT_MS),
    [
        begin
            cluster:await(Node, fun() -> New =:= directory_key(A) end, ?WAIT_MS),
            await_members(Node, Nodes),
            ?assertEqual({Node, {pinned, New}}, {Node, pin(Node, A)}),
            ?assertEqual(pong, cluster:ping(Node, A)),
            cluster:await(Node, fun() -> {ok, A, Registered} =:= barrel_p2p:whereis_service(service) end, ?WAIT_MS)
        end
     || Node <- [B, C]
    ],
    await_members(A, Nodes),
    ?assertEqual({ok, before}, cluster:call(A, barrel_p2p, map_get, [kept, key])),
    ok = cluster:call(A, barrel_p2p, map_put, [kept, key, behind]),
    %% no node logged a warning or an error
    ?assertEqual([], [Warning || Node <- Nodes, Warning <- warnings(Node)]).

%% The second change is made while the node is down, as in a planned restart.
a_peer_that_was_away_follows_two_changes(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    cluster:stop(B, halt),
    {ok, _} = cluster:call(A, barrel_p2p_rotate, rotate_identity, []),
    cluster:stop(A, halt),
    C = cluster:start(Cluster, c, #{}),
    {ok, #{public_key := New}} = rotate(C, keys(Cluster, A)),
    [A, B] = [cluster:restart(Cluster, Node) || Node <- [A, B]],
    ?assertEqual(New, key(A)),
    ?assertEqual(pong, cluster:ping(B, A)),
    ?assertEqual({pinned, New}, pin(B, A)).

a_peer_that_missed_the_overlap_logs_a_working_command(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{env => [{rotation_overlap_ms, 1}]}) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    Old = key(A),
    {ok, #{public_key := New}} = cluster:call(A, barrel_p2p_rotate, rotate_identity, []),
    connection_closed = cluster:await_nodedown(B, A, ?WAIT_MS),
    ?assertEqual([pang, pang], [cluster:ping(B, A), cluster:ping(A, B)]),
    Cause = refusal(B, <<"changed_key">>),
    ?assertNotEqual(nomatch, string:find(Cause, fingerprint(Old))),
    {match, [Command]} = re:run(Cause, "barrel_p2p_dist_keys:.*>>\\)\\)", [{capture, first, list}]),
    ok = cluster:run(B, fun evaluate/1, [Command ++ "."]),
    ?assertEqual({pinned, New}, pin(B, A)),
    ?assertEqual(pong, cluster:ping(B, A)).

strict_trust_follows_a_rotation_only_if_configured(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{}),
    Strict = fun(Follows) -> #{env => [{auth_trust_mode, strict}, {strict_follows_rotation, Follows}]} end,
    [B, C] = [cluster:start(Cluster, Name, Strict(Follows)) || {Name, Follows} <- [{b, false}, {c, true}]],
    [ok = cluster:call(Node, barrel_p2p_dist_keys, store_key, [A, key(A)]) || Node <- [B, C]],
    ?assertEqual([pong, pong], [cluster:ping(A, B), cluster:ping(A, C)]),
    [ok = cluster:await_rpc_hello(A, Node) || Node <- [B, C]],
    {ok, _} = cluster:call(A, barrel_p2p_rotate, rotate_identity, []),
    [cluster:await_nodedown(A, Node, ?WAIT_MS) || Node <- [B, C]],
    ?assertEqual([pang, pong], [cluster:ping(A, B), cluster:ping(A, C)]),
    _ = refusal(B, <<"changed_key">>),
    ?assertEqual(strict, cluster:call(C, barrel_p2p_dist_keys, get_trust_mode, [])).

%%%===================================================================
%%% The trust store
%%%===================================================================

a_key_that_is_deleted_or_replaced_loses_its_links(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B, C] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b, c]],
    [ok = cluster:connect(A, Node) || Node <- [B, C]],
    ok = cluster:call(A, barrel_p2p_dist_keys, delete_key, [B]),
    connection_closed = cluster:await_nodedown(A, B, ?WAIT_MS),
    connection_closed = cluster:await_nodedown(B, A, ?WAIT_MS),
    %% under tofu the next connection pins the key again
    ?assertEqual(pong, cluster:ping(A, B)),
    ok = cluster:call(A, barrel_p2p_dist_keys, store_key, [B, key(C)]),
    connection_closed = cluster:await_nodedown(A, B, ?WAIT_MS),
    ?assertEqual(pang, cluster:ping(B, A)),
    %% the same key again changes nothing
    ok = cluster:call(A, barrel_p2p_dist_keys, store_key, [C, key(C)]),
    ?assertEqual([C], cluster:call(A, erlang, nodes, [])),
    ?assertEqual([], [Event || {nodedown, _, _} = Event <- cluster:events(C)]).

strict_trust_ends_links_to_unpinned_peers(Config) ->
    Cluster = ?config(cluster, Config),
    Nodes = [A, B] = [cluster:start(Cluster, Name, #{start_app => true}) || Name <- [a, b]],
    Client = cluster:start(Cluster, remsh, #{dynamic => true}),
    true = cluster:call(Client, net_kernel, connect_node, [A]),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    [await_members(Node, Nodes) || Node <- Nodes],
    ok = cluster:connect(A, B),
    %% the pin of B stays trusted; the client's key was never provisioned
    ok = cluster:call(A, barrel_p2p_dist_keys, set_trust_mode, [strict]),
    connection_closed = cluster:await_nodedown(Client, A, ?WAIT_MS),
    true = cluster:await(A, {erlang, '=:=', [[B], {erlang, nodes, [connected]}]}, ?WAIT_MS),
    ok = cluster:call(A, barrel_p2p_dist_keys, delete_key, [B]),
    connection_closed = cluster:await_nodedown(B, A, ?WAIT_MS),
    await_members(A, [A]),
    ?assertEqual(pang, cluster:ping(A, B)),
    ok = cluster:call(A, barrel_p2p_dist_keys, store_key, [B, key(B)]),
    ?assertEqual(pong, cluster:ping(A, B)),
    [await_members(Node, Nodes) || Node <- Nodes].

%%%===================================================================
%%% The certificate
%%%===================================================================

a_new_certificate_ends_no_link(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B, C] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b, c]],
    ok = cluster:connect(A, B),
    {ok, #{cert_file := File, key_file := KeyFile, backup_dir := Backup, restart_required := false}} =
        cluster:call(A, barrel_p2p_rotate, rotate_cert, []),
    [
        begin
            {ok, Now} = file:read_file(Path),
            {ok, Before} = file:read_file(filename:join(Backup, filename:basename(Path))),
            ?assertNotEqual(Before, Now)
        end
     || Path <- [File, KeyFile]
    ],
    ?assertEqual([pong, pong], [cluster:ping(C, A), cluster:ping(A, B)]),
    ?assertEqual([], [Event || Node <- [A, B], {nodedown, _, _} = Event <- cluster:events(Node)]),
    A = cluster:restart(Cluster, A),
    connection_closed = cluster:await_nodedown(C, A, ?WAIT_MS),
    ?assertEqual(pong, cluster:ping(C, A)),
    ?assertMatch({error, {not_found, _}}, cluster:call(A, barrel_p2p_rotate, rotate_cert, [#{cert_dir => "nowhere"}])).

%%%===================================================================
%%% Strict trust from the start
%%%===================================================================

the_script_provisions_strict_trust(Config) ->
    Cluster = ?config(cluster, Config),
    Script = filename:join([test_os:source_root(), "examples", "strict", "provision.sh"]),
    Provision = fun(Names) ->
        Nodes = [Name ++ "@127.0.0.1" || Name <- Names],
        Env = [{"ERL_LIBS", filename:dirname(code:lib_dir(barrel_p2p))}],
        {0, Output} = test_os:command(["sh", Script, filename:join(cluster:dir(Cluster), "data") | Nodes], Env),
        Output
    end,
    Output = Provision(["a", "b"]),
    Opts = #{longnames => true, env => [{auth_trust_mode, strict}]},
    [A, B] = [cluster:start(Cluster, Name, Opts) || Name <- [a, b]],
    ?assertEqual(pong, cluster:ping(A, B)),
    ?assertNotEqual(nomatch, string:find(Output, fingerprint(key(A)))),
    %% add a node while the others run
    _ = Provision(["a", "b", "c"]),
    C = cluster:start(Cluster, c, Opts),
    ?assertEqual([pong, pong], [cluster:ping(C, A), cluster:ping(B, C)]).

%%%===================================================================
%%% Internal
%%%===================================================================

rotate(Node, Dir) ->
    cluster:call(Node, barrel_p2p_rotate, rotate_identity, [#{key_dir => Dir}]).

key(Node) ->
    {ok, Key} = cluster:call(Node, barrel_p2p_dist_auth, get_public_key, []),
    Key.

pin(On, Of) ->
    cluster:call(On, barrel_p2p_dist_keys, lookup_pin, [Of]).

keys(Cluster, Node) ->
    filename:join([cluster:dir(Cluster), "data", atom_to_list(Node), "keys"]).

fingerprint(Key) ->
    string:lowercase(binary_to_list(binary:encode_hex(crypto:hash(sha256, Key)))).

await_members(Node, Members) ->
    Sorted = lists:sort(Members),
    true = cluster:await(Node, fun() -> barrel_p2p:members() =:= Sorted end, ?WAIT_MS).

directory_key(Node) ->
    case barrel_p2p_directory:lookup(Node) of
        {ok, #{key := Key}} -> Key;
        {error, not_found} -> none
    end.

evaluate(Command) ->
    {ok, Tokens, _} = erl_scan:string(Command),
    {ok, Expressions} = erl_parse:parse_exprs(Tokens),
    {value, Value, _} = erl_eval:exprs(Expressions, []),
    Value.

%% Returns the cause that `Node' logged for a refusal with this code.
refusal(Node, Code) ->
    Refused = fun
        (#{msg := {report, #{what := <<"a peer was refused">>, fields := #{<<"code">> := C}}}}) -> C =:= Code;
        (_) -> false
    end,
    #{msg := {report, #{fields := #{<<"cause">> := Cause}}}} = cluster:await_log(Node, Refused, ?WAIT_MS),
    unicode:characters_to_list(Cause).

%% Returns the warnings and errors of a node, except the notice of a key rotation.
warnings(Node) ->
    [
        {Node, Report}
     || #{level := Level, msg := {report, #{what := What} = Report}} <- cluster:logs(Node),
        lists:member(Level, [warning, error]),
        What =/= <<"a node has a new key, for which its old one vouches">>
    ].
