%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Authentication with real nodes: key files, pins, strict trust, secrets, names and certificates. Refusals are
%%% checked on both sides.
-module(identity_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("kernel/include/file.hrl").
-include_lib("public_key/include/public_key.hrl").
-include_lib("stdlib/include/assert.hrl").
-include("barrel_p2p.hrl").

%% common_test
-export([suite/0, all/0]).
%% Cases
-export([
    the_first_boot_creates_keys_with_private_modes/1,
    key_files_open_to_others_are_refused/1,
    a_mismatched_public_key_is_refused/1,
    a_key_directory_that_cannot_be_made_is_refused/1,
    a_full_disk_is_reported/1,
    the_first_contact_pins_the_key/1,
    a_changed_key_is_refused_until_its_pin_is_deleted/1,
    an_impostor_is_refused_and_the_real_node_is_unaffected/1,
    strict_trust_accepts_only_provisioned_keys/1,
    strict_trust_accepts_only_provisioned_clients/1,
    the_trust_mode_changes_while_the_node_runs/1,
    without_authentication_pins_are_not_consulted/1,
    another_cookie_is_refused/1,
    a_new_cookie_on_all_nodes_keeps_their_identities/1,
    the_cluster_secret_takes_precedence_over_cookies/1,
    a_peer_with_the_same_key_is_refused/1,
    one_key_under_two_names_is_refused/1,
    a_client_may_not_take_the_name_of_a_member/1,
    an_address_of_another_node_is_refused/1,
    a_full_trust_store_refuses_new_peers/1,
    the_trust_store_api_works/1,
    the_identity_api_works/1,
    the_operators_certificate_is_used/1,
    an_expired_certificate_is_renewed/1,
    secret_keys_appear_nowhere/1
]).

-define(WAIT_MS, 15000).

suite() ->
    [{timetrap, {minutes, 2}}].

all() ->
    [
        the_first_boot_creates_keys_with_private_modes,
        key_files_open_to_others_are_refused,
        a_mismatched_public_key_is_refused,
        a_key_directory_that_cannot_be_made_is_refused,
        a_full_disk_is_reported,
        the_first_contact_pins_the_key,
        a_changed_key_is_refused_until_its_pin_is_deleted,
        an_impostor_is_refused_and_the_real_node_is_unaffected,
        strict_trust_accepts_only_provisioned_keys,
        strict_trust_accepts_only_provisioned_clients,
        the_trust_mode_changes_while_the_node_runs,
        without_authentication_pins_are_not_consulted,
        another_cookie_is_refused,
        a_new_cookie_on_all_nodes_keeps_their_identities,
        the_cluster_secret_takes_precedence_over_cookies,
        a_peer_with_the_same_key_is_refused,
        one_key_under_two_names_is_refused,
        a_client_may_not_take_the_name_of_a_member,
        an_address_of_another_node_is_refused,
        a_full_trust_store_refuses_new_peers,
        the_trust_store_api_works,
        the_identity_api_works,
        the_operators_certificate_is_used,
        an_expired_certificate_is_renewed,
        secret_keys_appear_nowhere
    ].

%%%===================================================================
%%% Keys on the disk
%%%===================================================================

the_first_boot_creates_keys_with_private_modes(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{}),
    Keys = keys(Cluster, A),
    Certs = filename:join(filename:dirname(Keys), "quic"),
    ?assertEqual([8#700, 8#700], [mode(Dir) || Dir <- [Keys, Certs]]),
    Secrets = [filename:join(Dir, "node.key") || Dir <- [Keys, Certs]],
    ?assertEqual([8#600, 8#600], [mode(File) || File <- Secrets]),
    ?assertEqual(32, filelib:file_size(filename:join(Keys, "node.key"))),
    {ok, Public} = file:read_file(filename:join(Keys, "node.pub")),
    ?assertEqual({ok, Public}, cluster:call(A, barrel_p2p_dist_auth, get_public_key, [])),
    [{'Certificate', Der, not_encrypted}] = public_key:pem_decode(read(filename:join(Certs, "node.crt"))),
    ?assertEqual(nomatch, binary:match(Der, atom_to_binary(A))),
    %% the keys survive a restart
    A = cluster:restart(Cluster, A),
    ?assertEqual({ok, Public}, cluster:call(A, barrel_p2p_dist_auth, get_public_key, [])).

key_files_open_to_others_are_refused(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{}),
    Keys = keys(Cluster, A),
    Certs = filename:join(filename:dirname(Keys), "quic"),
    cluster:stop(A, halt),
    [
        begin
            File = filename:join(Dir, "node.key"),
            ok = file:change_mode(File, Mode),
            refuses_to_boot(Cluster, a, #{}, [File, "chmod 600"]),
            ok = file:change_mode(File, 8#600)
        end
     || {Dir, Mode} <- prove:first(3, [{Keys, 8#640}, {Certs, 8#604}, {Keys, 8#620}, {Certs, 8#640}, {Keys, 8#604}, {Certs, 8#620}])
    ],
    ?assertEqual(A, cluster:restart(Cluster, A)).

a_mismatched_public_key_is_refused(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    [cluster:stop(Node, halt) || Node <- [A, B]],
    File = filename:join(keys(Cluster, A), "node.pub"),
    Own = read(File),
    {ok, _} = file:copy(filename:join(keys(Cluster, B), "node.pub"), File),
    refuses_to_boot(Cluster, a, #{}, [keys(Cluster, A), "node.pub", "backup"]),
    ok = file:write_file(File, <<"short">>),
    refuses_to_boot(Cluster, a, #{}, [File, "5 bytes instead of 32"]),
    %% a missing public key is derived from the secret key, as after an interrupted first start
    ok = file:delete(File),
    ?assertEqual(A, cluster:restart(Cluster, A)),
    ?assertEqual(Own, read(File)).

%% Root ignores file modes, so a regular file blocks the directory instead.
a_key_directory_that_cannot_be_made_is_refused(Config) ->
    Cluster = ?config(cluster, Config),
    Taken = filename:join(cluster:dir(Cluster), "taken"),
    ok = file:write_file(Taken, <<"a file">>),
    refuses_to_boot(Cluster, a, #{env => [{auth_key_dir, Taken}]}, [Taken, "ot a directory"]),
    Below = filename:join(Taken, "below"),
    refuses_to_boot(Cluster, a, #{env => [{quic_cert_dir, Below}]}, [Taken, "ot a directory"]),
    ?assertEqual(<<"a file">>, read(Taken)).

a_full_disk_is_reported(Config) ->
    Cluster = ?config(cluster, Config),
    Disk = filename:join(cluster:dir(Cluster), "disk"),
    ok = file:make_dir(Disk),
    case {test_os:is_root(), test_os:is_root() andalso mount(Disk)} of
        {false, _} ->
            {skip, "needs root"};
        {true, {0, _}} ->
            try
                Filler = filename:join(Disk, "filler"),
                _ = test_os:command(["dd", "if=/dev/zero", "of=" ++ Filler, "bs=4096"], []),
                Dir = filename:join(Disk, "keys"),
                A = cluster:start(Cluster, a, #{start_app => true, env => [{auth_key_dir, Dir}]}),
                {error, {disk_full, Text}} = cluster:call(A, barrel_p2p_key_writer, write_key, []),
                ?assertNotEqual(nomatch, string:find(Text, Disk)),
                ok = file:delete(Filler),
                cluster:await(A, {filelib, is_regular, [filename:join(Dir, "node.key")]}, 30000),
                cluster:stop(A, halt)
            after
                test_os:command(["umount", Disk])
            end;
        {true, {_, Output}} ->
            {skip, "no file system can be mounted here: " ++ Output}
    end.

mount(Dir) ->
    test_os:command(["mount", "-t", "tmpfs", "-o", "size=64k,mode=0700", "tmpfs", Dir], []).

%%%===================================================================
%%% Trust on first use
%%%===================================================================

the_first_contact_pins_the_key(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    ?assertEqual([not_pinned, not_pinned], [pin(A, B), pin(B, A)]),
    ok = cluster:connect(A, B),
    ?assertEqual([{pinned, key(B)}, {pinned, key(A)}], [pin(A, B), pin(B, A)]),
    File = filename:join([keys(Cluster, A), "trusted", atom_to_list(B) ++ ".pub"]),
    ?assertEqual(key(B), read(File)),
    ?assertEqual(8#700, mode(filename:dirname(File))),
    %% the pin outlives the node
    A = cluster:restart(Cluster, A),
    ?assertEqual({pinned, key(B)}, pin(A, B)).

a_changed_key_is_refused_until_its_pin_is_deleted(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    Old = key(B),
    cluster:stop(B, halt),
    connection_closed = cluster:await_nodedown(A, B, ?WAIT_MS),
    ok = file:del_dir_r(keys(Cluster, B)),
    B = cluster:restart(Cluster, B),
    New = key(B),
    ?assertNotEqual(Old, New),
    Attempts = [cluster:ping(From, To) || _ <- lists:seq(1, 10), {From, To} <- [{A, B}, {B, A}]],
    ?assertEqual([pang], lists:usort(Attempts)),
    Refused = refusal(A, B, <<"changed_key">>),
    ?assertEqual(fingerprint(New), maps:get(<<"fingerprint">>, Refused)),
    assert_contains(maps:get(<<"cause">>, Refused), [fingerprint(Old), "store_key"]),
    assert_contains(maps:get(<<"cause">>, refused_by(B, A)), ["changed_key", "how to accept"]),
    ?assertNot(is_map_key(<<"fingerprint">>, refused_by(B, A))),
    %% the twenty attempts cause few log lines
    [?assertMatch(Lines when length(Lines) =< 2, refusals(Node)) || Node <- [A, B]],
    ?assertEqual({pinned, Old}, pin(A, B)),
    ok = cluster:call(A, barrel_p2p_dist_keys, delete_key, [B]),
    ?assertEqual(pong, cluster:ping(A, B)),
    ?assertEqual({pinned, New}, pin(A, B)).

%% The discovery directory would detect the duplicate name at boot, so the impostor uses another directory and a
%% configured address.
an_impostor_is_refused_and_the_real_node_is_unaffected(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    with_outsider(Config, Cluster, b, #{}, fun(Impostor) ->
        set_contact(Impostor, A),
        ?assertEqual(B, test_vm:call(Impostor, erlang, node, [])),
        ?assertEqual(pang, test_vm:call(Impostor, net_adm, ping, [A])),
        Refused = refusal(A, B, <<"changed_key">>),
        Key = test_vm:call(Impostor, barrel_p2p_dist_auth, get_public_key, []),
        ?assertEqual({ok, Key}, {ok, {ok, check_fingerprint(A, maps:get(<<"fingerprint">>, Refused), Key)}}),
        ?assertEqual({pinned, key(B)}, pin(A, B)),
        %% the real node kept its connection
        ?assertEqual([B], cluster:call(A, erlang, nodes, [])),
        ?assertEqual(pong, cluster:ping(B, A)),
        ?assertError({no_nodedown, _, _, _}, cluster:await_nodedown(A, B, 1))
    end).

%% Asserts that the fingerprint belongs to the key, and returns the key.
check_fingerprint(Node, Fingerprint, {ok, Key}) ->
    Fingerprint = cluster:call(Node, barrel_p2p_nif, fingerprint, [Key]),
    Key.

%%%===================================================================
%%% Strict trust, and authentication turned off
%%%===================================================================

strict_trust_accepts_only_provisioned_keys(Config) ->
    Cluster = ?config(cluster, Config),
    Opts = #{env => [{auth_trust_mode, strict}]},
    [A, B] = [cluster:start(Cluster, Name, Opts) || Name <- [a, b]],
    ?assertEqual([pang, pang], [cluster:ping(A, B), cluster:ping(B, A)]),
    Refused = refusal(B, A, <<"unknown_key">>),
    ?assertEqual(fingerprint(key(A)), maps:get(<<"fingerprint">>, Refused)),
    assert_contains(maps:get(<<"cause">>, Refused), ["strict", "trusted/"]),
    assert_contains(maps:get(<<"cause">>, refused_by(A, B)), ["unknown_key", "place the public key"]),
    %% one side is not enough
    ok = cluster:call(A, barrel_p2p_dist_keys, store_key, [B, key(B)]),
    ?assertEqual([pang, pang], [cluster:ping(A, B), cluster:ping(B, A)]),
    ok = cluster:call(B, barrel_p2p_dist_keys, store_key, [A, key(A)]),
    ?assertEqual(pong, cluster:ping(A, B)),
    %% key files that are copied while the nodes run are used
    C = cluster:start(Cluster, c, Opts),
    ?assertEqual(pang, cluster:ping(C, A)),
    provision_key(Cluster, C, A, atom_to_list(C) ++ ".pub"),
    provision_key(Cluster, A, C, atom_to_list(A) ++ ".pub"),
    ?assertEqual(pong, cluster:ping(C, A)).

strict_trust_accepts_only_provisioned_clients(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{env => [{auth_trust_mode, strict}]}),
    Keys = filename:join(cluster:dir(Cluster), "client"),
    Client = cluster:start(Cluster, remsh, #{dynamic => true, env => [{auth_key_dir, Keys}]}),
    %% it has no name before its first connection, so it cannot ping
    ?assertEqual(false, cluster:call(Client, net_kernel, connect_node, [A])),
    Refused = await_refusal(A, fun(#{<<"code">> := Code}) -> Code =:= <<"unknown_key">> end),
    assert_contains(maps:get(<<"cause">>, Refused), ["trusted/clients/"]),
    Public = read(filename:join(Keys, "node.pub")),
    ?assertEqual(fingerprint(Public), maps:get(<<"fingerprint">>, Refused)),
    Placed = filename:join([keys(Cluster, A), "trusted", "clients", "operator.pub"]),
    ok = filelib:ensure_dir(Placed),
    [ok = file:change_mode(Dir, 8#700) || Dir <- [filename:dirname(Placed), filename:dirname(filename:dirname(Placed))]],
    ok = file:write_file(Placed, Public),
    ?assertEqual(true, cluster:call(Client, net_kernel, connect_node, [A])),
    %% a client key is not listed as a trusted node
    ?assertEqual([], trusted(A)),
    %% removing the file closes no link until trust is evaluated again
    ok = file:delete(Placed),
    ok = cluster:call(A, barrel_p2p_dist_keys, set_trust_mode, [strict]),
    cluster:await(Client, {erlang, '=:=', [[], {erlang, nodes, [hidden]}]}, ?WAIT_MS),
    %% a client key does not admit a member
    B = cluster:start(Cluster, b, #{env => [{auth_key_dir, Keys}]}),
    ?assertEqual(Public, key(B)),
    ?assertEqual(pang, cluster:ping(B, A)),
    _ = refusal(A, B, <<"unknown_key">>).

the_trust_mode_changes_while_the_node_runs(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B, C] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b, c]],
    ?assertEqual(tofu, cluster:call(A, barrel_p2p_dist_keys, get_trust_mode, [])),
    ok = cluster:connect(A, B),
    ok = cluster:call(A, barrel_p2p_dist_keys, set_trust_mode, [strict]),
    ?assertEqual(strict, cluster:call(A, barrel_p2p_dist_keys, get_trust_mode, [])),
    ?assertEqual(pang, cluster:ping(C, A)),
    _ = refusal(A, C, <<"unknown_key">>),
    %% existing pins remain trusted
    ?assertEqual(pong, cluster:ping(B, A)),
    ok = cluster:call(A, barrel_p2p_dist_keys, set_trust_mode, [tofu]),
    ?assertEqual(pong, cluster:ping(C, A)).

without_authentication_pins_are_not_consulted(Config) ->
    Cluster = ?config(cluster, Config),
    Off = #{env => [{auth_enabled, false}], start_app => true},
    [A, B] = [cluster:start(Cluster, Name, Off) || Name <- [a, b]],
    IsError = fun(#{level := Level, msg := {report, #{finding := Finding}}}) -> {Level, Finding} =:= {error, auth_disabled};
              (_) -> false
    end,
    _ = cluster:await_log(A, IsError, ?WAIT_MS),
    ok = cluster:connect(A, B),
    ?assertEqual(off, cluster:call(A, barrel_p2p_dist_keys, get_trust_mode, [])),
    ?assertEqual({error, auth_disabled}, cluster:call(A, barrel_p2p_dist_keys, set_trust_mode, [strict])),
    ok = cluster:call(A, barrel_p2p_dist_keys, store_key, [B, key(A)]),
    cluster:stop(B, halt),
    connection_closed = cluster:await_nodedown(A, B, ?WAIT_MS),
    ok = file:del_dir_r(keys(Cluster, B)),
    B = cluster:restart(Cluster, B),
    ?assertEqual(pong, cluster:ping(A, B)),
    %% the secret is still proven
    C = cluster:start(Cluster, c, Off#{cookie => "another_cookie_of_good_length"}),
    ?assertEqual(pang, cluster:ping(C, A)),
    refuses_to_boot(Cluster, d, #{env => [{auth_enabled, false}, {auth_trust_mode, strict}]}, ["auth_enabled", "strict"]).

%%%===================================================================
%%% Secrets
%%%===================================================================

another_cookie_is_refused(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{}),
    B = cluster:start(Cluster, b, #{cookie => "another_cookie_of_good_length"}),
    ?assertEqual([pang, pang], [cluster:ping(A, B), cluster:ping(B, A)]),
    assert_contains(maps:get(<<"cause">>, refusal(A, B, <<"refused">>)), ["cluster secret", "cookie"]),
    assert_contains(maps:get(<<"cause">>, refused_by(B, A)), ["refused", "cookie"]),
    ?assertEqual([not_pinned, not_pinned], [pin(A, B), pin(B, A)]),
    %% cookies can change at run time, also for a single peer
    true = cluster:call(A, erlang, set_cookie, [B, another_cookie_of_good_length]),
    true = cluster:call(B, erlang, set_cookie, [A, another_cookie_of_good_length]),
    ?assertEqual(pong, cluster:ping(A, B)).

%% Like a deployment that generates a new cookie each time.
a_new_cookie_on_all_nodes_keeps_their_identities(Config) ->
    Cluster = ?config(cluster, Config),
    Nodes = [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    Pins = [pin(A, B), pin(B, A)],
    [ok = cluster:stop(Node, halt) || Node <- Nodes],
    [Node = cluster:restart(Cluster, Node, #{cookie => "the_cookie_of_another_deployment"}) || Node <- Nodes],
    ?assertEqual([pong, pong], [cluster:ping(A, B), cluster:ping(B, A)]),
    ?assertEqual(Pins, [pin(A, B), pin(B, A)]).

%% With a cluster secret, only OTP's handshake checks the cookie, after the link is up.
the_cluster_secret_takes_precedence_over_cookies(Config) ->
    Cluster = ?config(cluster, Config),
    Secret = {cluster_secret, "0123456789abcdef0123456789abcdef"},
    Other = {cluster_secret, "fedcba9876543210fedcba9876543210"},
    A = cluster:start(Cluster, a, #{env => [Secret]}),
    B = cluster:start(Cluster, b, #{env => [Secret], cookie => "another_cookie_of_good_length"}),
    C = cluster:start(Cluster, c, #{env => [Other]}),
    D = cluster:start(Cluster, d, #{env => [Secret]}),
    ?assertEqual(pang, cluster:ping(B, A)),
    ?assertEqual({pinned, key(B)}, pin(A, B)),
    %% same cookie, another secret
    ?assertEqual([pang, pang], [cluster:ping(C, A), cluster:ping(A, C)]),
    assert_contains(maps:get(<<"cause">>, refusal(A, C, <<"refused">>)), ["cluster secret"]),
    ?assertEqual(not_pinned, pin(A, C)),
    ?assertEqual(pong, cluster:ping(D, A)).

%%%===================================================================
%%% Names
%%%===================================================================

a_peer_with_the_same_key_is_refused(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{}),
    B = cluster:start(Cluster, b, #{env => [{auth_key_dir, copy_keys(Cluster, A)}]}),
    ?assertEqual(key(A), key(B)),
    ?assertEqual([pang, pang], [cluster:ping(B, A), cluster:ping(A, B)]),
    assert_contains(maps:get(<<"cause">>, refusal(A, B, <<"refused">>)), ["our own key", "key directory"]).

one_key_under_two_names_is_refused(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    C = cluster:start(Cluster, c, #{env => [{auth_key_dir, copy_keys(Cluster, B)}]}),
    ?assertEqual([pang, pang], [cluster:ping(C, A), cluster:ping(A, C)]),
    assert_contains(maps:get(<<"cause">>, refusal(A, C, <<"conflict">>)), [atom_to_list(B)]),
    assert_contains(maps:get(<<"cause">>, refused_by(C, A)), ["conflict"]),
    ?assertEqual([B], cluster:call(A, erlang, nodes, [])),
    %% also after the first node has stopped, because the key is pinned to its name
    cluster:stop(B, halt),
    connection_closed = cluster:await_nodedown(A, B, ?WAIT_MS),
    ?assertEqual([pang, pang], [cluster:ping(C, A), cluster:ping(A, C)]).

a_client_may_not_take_the_name_of_a_member(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    with_outsider(Config, Cluster, b, #{listen => false}, fun(Client) ->
        set_contact(Client, A),
        ?assertEqual(B, test_vm:call(Client, erlang, node, [])),
        ?assertEqual(pang, test_vm:call(Client, net_adm, ping, [A])),
        Name = atom_to_binary(B),
        IsRefusal = fun
            (#{msg := {report, #{what := <<"a client was refused", _/binary>>, peer := Peer}}}) -> Peer =:= Name;
            (_) -> false
        end,
        #{msg := {report, Report}} = cluster:await_log(A, IsRefusal, ?WAIT_MS),
        ?assertMatch(#{fingerprint := <<_:64/bytes>>, remedy := <<_/binary>>}, Report),
        ?assertEqual([B], cluster:call(A, erlang, nodes, [connected])),
        ?assertEqual(pong, cluster:ping(B, A)),
        %% also while the member is down
        cluster:stop(B, halt),
        connection_closed = cluster:await_nodedown(A, B, ?WAIT_MS),
        ?assertEqual(pang, test_vm:call(Client, net_adm, ping, [A]))
    end),
    %% an unused name is accepted
    with_outsider(Config, Cluster, z, #{listen => false}, fun(Client) ->
        set_contact(Client, A),
        ?assertEqual(pong, test_vm:call(Client, net_adm, ping, [A]))
    end).

an_address_of_another_node_is_refused(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    {ok, Port} = cluster:call(B, barrel_p2p_dist, listen_port, []),
    C = list_to_atom("c@" ++ host(B)),
    ok = cluster:call(A, application, set_env, [barrel_p2p, contact_nodes, [{C, {{127, 0, 0, 1}, Port}}]]),
    ?assertEqual(pang, cluster:ping(A, C)),
    assert_contains(maps:get(<<"cause">>, await_refusal(B, fun(#{<<"peer">> := Peer}) -> Peer =:= atom_to_binary(A) end)), [
        "dialled another node"
    ]),
    assert_contains(maps:get(<<"cause">>, refused_by(A, C)), ["address"]),
    ?assertEqual([], cluster:call(A, erlang, nodes, [])),
    %% the address works for the node that listens there
    ?assertEqual(pong, cluster:ping(A, B)).

a_full_trust_store_refuses_new_peers(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{env => [{max_pins, 1}]}),
    [B, C] = [cluster:start(Cluster, Name, #{}) || Name <- [b, c]],
    ?assertEqual([pong, pang], [cluster:ping(B, A), cluster:ping(C, A)]),
    assert_contains(maps:get(<<"cause">>, refusal(A, C, <<"trust_store">>)), ["1 keys", "max_pins"]),
    assert_contains(maps:get(<<"cause">>, refused_by(C, A)), ["trust_store", "full"]),
    ?assertEqual({error, too_many_pins}, cluster:call(A, barrel_p2p_dist_keys, store_key, [C, key(C)])),
    ok = cluster:call(A, barrel_p2p_dist_keys, delete_key, [B]),
    ?assertEqual(pong, cluster:ping(C, A)).

%%%===================================================================
%%% The functions for operators
%%%===================================================================

the_trust_store_api_works(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{}),
    Keys = fun(Function, Args) -> cluster:call(A, barrel_p2p_dist_keys, Function, Args) end,
    [{One, _}, {Two, _}] = [cluster:call(A, barrel_p2p_dist_auth, generate_keypair, []) || _ <- [1, 2]],
    Node = 'someone@somewhere',
    ?assertEqual({error, not_found}, Keys(lookup_key, [Node])),
    ?assertEqual(not_pinned, Keys(lookup_pin, [Node])),
    ?assertEqual([], Keys(list_trusted, [])),
    ?assertEqual(ok, Keys(store_key_if_new, [Node, One])),
    ?assertEqual(ok, Keys(store_key_if_new, [Node, One])),
    ?assertEqual({error, key_mismatch}, Keys(store_key_if_new, [Node, Two])),
    ?assertEqual({ok, One}, Keys(lookup_key, [Node])),
    ?assertEqual([true, false], [Keys(is_trusted, [Node, Key]) || Key <- [One, Two]]),
    ?assertEqual(ok, Keys(store_key, [Node, Two])),
    ?assertEqual({pinned, Two}, Keys(lookup_pin, [Node])),
    [Entry] = Keys(list_trusted, []),
    Fingerprint = crypto:hash(sha256, Two),
    ?assertEqual(Fingerprint, Keys(fingerprint, [Two])),
    ?assertMatch(
        #peer_key{node = Node, public_key = Two, fingerprint = Fingerprint, trust_level = tofu}, Entry
    ),
    Age = erlang:system_time(millisecond) - Entry#peer_key.added_at,
    ?assert(Age > -2000 andalso Age < 120000, Age),
    ?assertEqual({error, invalid_key_size}, Keys(store_key, [Node, <<1:248>>])),
    ?assertMatch({error, {bad_name, _}}, Keys(store_key, ['../../escape@x', Two])),
    ?assertEqual(ok, Keys(delete_key, [Node])),
    ?assertEqual(ok, Keys(delete_key, [Node])),
    ?assertEqual(not_pinned, Keys(lookup_pin, [Node])).

the_identity_api_works(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{}),
    Auth = fun(Function, Args) -> cluster:call(A, barrel_p2p_dist_auth, Function, Args) end,
    Dir = filename:join(cluster:dir(Cluster), "made"),
    ?assertMatch({error, _}, Auth(load_keypair, [Dir])),
    {Public, Secret} = Auth(generate_keypair, []),
    ?assertEqual({32, 32}, {byte_size(Public), byte_size(Secret)}),
    ?assertEqual({Public, Secret}, crypto:generate_key(eddsa, ed25519, Secret)),
    ?assertEqual(ok, Auth(save_keypair, [Dir, Public, Secret])),
    ?assertEqual(8#600, mode(filename:join(Dir, "node.key"))),
    ?assertEqual({ok, Public, Secret}, Auth(load_keypair, [Dir])),
    {Other, _} = Auth(generate_keypair, []),
    ?assertMatch({error, _}, Auth(save_keypair, [Dir, Other, Secret])),
    ?assertEqual({error, invalid_key_size}, Auth(save_keypair, [Dir, Public, <<"short">>])),
    ?assertEqual(ok, Auth(ensure_keypair, [])),
    %% a node that is given this directory has this key
    B = cluster:start(Cluster, b, #{env => [{auth_key_dir, Dir}]}),
    ?assertEqual(Public, key(B)).

%%%===================================================================
%%% Certificates
%%%===================================================================

the_operators_certificate_is_used(Config) ->
    Cluster = ?config(cluster, Config),
    B = cluster:start(Cluster, b, #{}),
    lists:foreach(
        fun({Name, Key}) ->
            Dir = filename:join(cluster:dir(Cluster), "own_" ++ atom_to_list(Name)),
            {Crt, Pem} = own_certificate(Dir, Key),
            A = cluster:start(Cluster, Name, #{env => [{quic_cert_dir, Dir}]}),
            ?assertEqual({Name, pong}, {Name, cluster:ping(A, B)}),
            A = cluster:restart(Cluster, A),
            connection_closed = cluster:await_nodedown(B, A, ?WAIT_MS),
            ?assertEqual({Name, pong}, {Name, cluster:ping(B, A)}),
            ?assertEqual({Crt, Pem}, {read(filename:join(Dir, "node.crt")), read(filename:join(Dir, "node.key"))}),
            cluster:stop(A, halt)
        end,
        [{ec, {namedCurve, secp256r1}}] ++
            %% Since OTP 28, public_key writes RSA keys without the NULL parameters that RFC 3279 section 2.3.1 requires,
            %% and TLS rejects such a certificate as not matching the key.
            [{rsa, {rsa, 2048, 65537}} || list_to_integer(erlang:system_info(otp_release)) < 28]
    ),
    %% a mismatched pair is refused, which shows that the files are read
    [Ec, Other] = [filename:join(cluster:dir(Cluster), Name) || Name <- ["own_ec", "own_other"]],
    _ = own_certificate(Other, {namedCurve, secp256r1}),
    {ok, _} = file:copy(filename:join(Other, "node.crt"), filename:join(Ec, "node.crt")),
    refuses_to_boot(Cluster, ec, #{env => [{quic_cert_dir, Ec}]}, [Ec, "node.crt", "right pair"]).

an_expired_certificate_is_renewed(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    cluster:stop(A, halt),
    Dir = filename:join(filename:dirname(keys(Cluster, A)), "quic"),
    File = filename:join(Dir, "node.crt"),
    Expired = expire(File, filename:join(Dir, "node.key")),
    ?assert(not_after(File) < "21"),
    A = cluster:restart(Cluster, A),
    ?assertNotEqual(Expired, read(File)),
    ?assert(not_after(File) > "21"),
    ?assertEqual([pong, pong], [cluster:ping(A, B), cluster:ping(B, A)]),
    %% a valid certificate is kept
    Fresh = read(File),
    A = cluster:restart(Cluster, A),
    ?assertEqual(Fresh, read(File)).

own_certificate(Dir, Key) ->
    Chain = #{root => [{key, Key}], intermediates => [], peer => [{key, Key}]},
    #{server_config := Server} = public_key:pkix_test_data(#{server_chain => Chain, client_chain => Chain}),
    {KeyType, KeyDer} = proplists:get_value(key, Server),
    Certs = [proplists:get_value(cert, Server) | proplists:get_value(cacerts, Server)],
    Crt = public_key:pem_encode([{'Certificate', Der, not_encrypted} || Der <- Certs]),
    Pem = public_key:pem_encode([{KeyType, KeyDer, not_encrypted}]),
    ok = filelib:ensure_dir(filename:join(Dir, "x")),
    ok = file:change_mode(Dir, 8#700),
    ok = file:write_file(filename:join(Dir, "node.crt"), Crt),
    ok = file:write_file(filename:join(Dir, "node.key"), Pem),
    ok = file:change_mode(filename:join(Dir, "node.key"), 8#600),
    {Crt, Pem}.

%% Rewrites the certificate with an expired validity period, signed by its own key.
expire(File, KeyFile) ->
    [{'Certificate', Der, not_encrypted}] = public_key:pem_decode(read(File)),
    #'OTPCertificate'{tbsCertificate = Tbs} = public_key:pkix_decode_cert(Der, otp),
    [KeyEntry | _] = public_key:pem_decode(read(KeyFile)),
    Past = #'Validity'{notBefore = {utcTime, "190101000000Z"}, notAfter = {utcTime, "200101000000Z"}},
    Signed = public_key:pkix_sign(Tbs#'OTPTBSCertificate'{validity = Past}, public_key:pem_entry_decode(KeyEntry)),
    Pem = public_key:pem_encode([{'Certificate', Signed, not_encrypted}]),
    ok = file:write_file(File, Pem),
    Pem.

%% Returns a UTCTime string, which starts with the two-digit year.
not_after(File) ->
    [{'Certificate', Der, not_encrypted}] = public_key:pem_decode(read(File)),
    #'OTPCertificate'{tbsCertificate = #'OTPTBSCertificate'{validity = #'Validity'{notAfter = {utcTime, Text}}}} =
        public_key:pkix_decode_cert(Der, otp),
    Text.

%%%===================================================================
%%% Secrecy
%%%===================================================================

secret_keys_appear_nowhere(Config) ->
    Cluster = ?config(cluster, Config),
    Opts = #{start_app => true, env => [{log_level, debug}, {cluster_secret, "a cluster secret that must not leak"}]},
    [A, B] = [cluster:start(Cluster, Name, Opts) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    Seed = read(filename:join(keys(Cluster, A), "node.key")),
    [{_, CertKey, _} | _] = public_key:pem_decode(read(filename:join([keys(Cluster, A), "..", "quic", "node.key"]))),
    %% every encoding in which a log could show the bytes
    Forms = lists:append([
        [S, binary:encode_hex(S), string:lowercase(binary:encode_hex(S)), base64:encode(S), iolist_to_binary(io_lib:format("~w", [S]))]
     || S <- [Seed, binary:part(CertKey, 0, min(40, byte_size(CertKey)))]
    ]),
    LeaksIn = fun(Bytes) -> [F || F <- Forms, binary:match(Bytes, F) =/= nomatch] end,
    Processes = cluster:run(A, fun process_states/0),
    ?assert(byte_size(Processes) > 1000),
    ?assertEqual([], LeaksIn(Processes)),
    %% a crash report, as an event and as written to the log file
    Owner = cluster:call(A, erlang, whereis, [barrel_p2p_endpoint]),
    ok = cluster:call(A, sys, terminate, [Owner, on_purpose]),
    cluster:await(A, fun() -> is_pid(whereis(barrel_p2p_endpoint)) andalso whereis(barrel_p2p_endpoint) =/= Owner end, ?WAIT_MS),
    Logged = term_to_binary(cluster:logs(A)),
    ?assertEqual([], LeaksIn(Logged)),
    ?assertEqual([], LeaksIn(read(filename:join(cluster:dir(Cluster), "a.log")))),
    ?assertEqual(nomatch, binary:match(Logged, <<"must not leak">>)),
    %% a crash dump
    Dump = filename:join(cluster:dir(Cluster), "erl_crash.dump"),
    cluster:stop(A, {mfa, erlang, halt, ["a dump on purpose"]}),
    Dumped = read(Dump),
    ok = file:delete(Dump),
    ?assert(byte_size(Dumped) > 10000),
    ?assertEqual([], LeaksIn(Dumped)).

process_states() ->
    Names = [barrel_p2p_endpoint, barrel_p2p_secret, barrel_p2p_log, barrel_p2p_sup, barrel_p2p_dist_sup],
    term_to_binary([
        [{Name, sys:get_state(Name), sys:get_status(Name)} || Name <- Names, whereis(Name) =/= undefined],
        persistent_term:get(),
        [{Table, ets:tab2list(Table)} || Table <- ets:all(), ets:info(Table, protection) =/= private],
        [process_info(Pid, [dictionary, messages]) || Pid <- processes()]
    ]).

%%%===================================================================
%%% Internal: nodes
%%%===================================================================

pin(On, Of) ->
    cluster:call(On, barrel_p2p_dist_keys, lookup_pin, [Of]).

trusted(Node) ->
    cluster:call(Node, barrel_p2p_dist_keys, list_trusted, []).

key(Node) ->
    {ok, Key} = cluster:call(Node, barrel_p2p_dist_auth, get_public_key, []),
    Key.

fingerprint(Key) ->
    string:lowercase(binary:encode_hex(crypto:hash(sha256, Key))).

host(Node) ->
    [_, Host] = string:split(atom_to_list(Node), "@"),
    Host.

%% Runs `Fun' with a node that has its own discovery and data directories. Its name may duplicate one in the cluster,
%% so it is addressed by its `peer' process.
with_outsider(Config, #{cookie := Cookie}, Name, Opts, Fun) ->
    Outside = (cluster:new(Config, "o"))#{cookie => Cookie},
    {Shell, Before} = cluster:in_directory(cluster:dir(Outside), cluster:erl(Opts)),
    test_vm:run(#{exec => {Shell, Before}, args => cluster:arguments(Outside, Name, Opts)}, Fun).

%% Configures the address of `Node' on an outsider.
set_contact(Peer, Node) ->
    {ok, Port} = cluster:call(Node, barrel_p2p_dist, listen_port, []),
    ok = test_vm:call(Peer, application, set_env, [barrel_p2p, contact_nodes, [{Node, {{127, 0, 0, 1}, Port}}]]).

refuses_to_boot(Cluster, Name, Opts, Parts) ->
    {Status, Output} = cluster:boot_fails(Cluster, Name, Opts),
    ?assertNotEqual({0, Output}, {Status, Output}),
    assert_contains(Output, Parts).

%%%===================================================================
%%% Internal: the log
%%%===================================================================

%% Returns the fields of the warning that `Node' logged when it refused `Peer'.
refusal(Node, Peer, Code) ->
    Name = atom_to_binary(Peer),
    await_refusal(Node, fun(#{<<"peer">> := P, <<"code">> := C}) -> {P, C} =:= {Name, Code} end).

await_refusal(Node, Predicate) ->
    await_report(Node, <<"a peer was refused">>, Predicate).

%% Returns the fields of the warning that `Node' logged when `Peer' refused it.
refused_by(Node, Peer) ->
    Name = atom_to_binary(Peer),
    await_report(Node, <<"a peer refused this node">>, fun(#{<<"peer">> := P}) -> P =:= Name end).

await_report(Node, What, Predicate) ->
    Matches = fun
        (#{msg := {report, #{what := W, fields := Fields}}}) -> W =:= What andalso Predicate(Fields);
        (_) -> false
    end,
    #{level := warning, msg := {report, #{fields := Fields}}} = cluster:await_log(Node, Matches, ?WAIT_MS),
    Fields.

refusals(Node) ->
    [
        Fields
     || #{msg := {report, #{what := What, fields := Fields}}} <- cluster:logs(Node),
        lists:member(What, [<<"a peer was refused">>, <<"a peer refused this node">>])
    ].

assert_contains(Output, Parts) ->
    [?assertNotEqual({Output, lacks, Part}, {Output, lacks, found(Output, Part)}) || Part <- Parts],
    ok.

found(Output, Part) ->
    case string:find(unicode:characters_to_list(Output), unicode:characters_to_list(Part)) of
        nomatch -> Part;
        _ -> found
    end.

%%%===================================================================
%%% Internal: files
%%%===================================================================

keys(Cluster, Node) ->
    filename:join([cluster:dir(Cluster), "data", atom_to_list(Node), "keys"]).

copy_keys(Cluster, Node) ->
    Copy = filename:join(cluster:dir(Cluster), "copy"),
    ok = filelib:ensure_dir(filename:join(Copy, "x")),
    ok = file:change_mode(Copy, 8#700),
    [
        begin
            {ok, 32} = file:copy(filename:join(keys(Cluster, Node), File), filename:join(Copy, File)),
            ok = file:change_mode(filename:join(Copy, File), 8#600)
        end
     || File <- ["node.pub", "node.key"]
    ],
    Copy.

%% Copies the public key of `Of' into the trust store of `On'.
provision_key(Cluster, Of, On, Name) ->
    Trusted = filename:join(keys(Cluster, On), "trusted"),
    ok = filelib:ensure_dir(filename:join(Trusted, "x")),
    ok = file:change_mode(Trusted, 8#700),
    {ok, 32} = file:copy(filename:join(keys(Cluster, Of), "node.pub"), filename:join(Trusted, Name)),
    ok.

mode(File) ->
    {ok, #file_info{mode = Mode}} = file:read_file_info(File),
    Mode band 8#777.

read(File) ->
    {ok, Bytes} = file:read_file(File),
    Bytes.
