%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What an operator has restricted stays restricted: allowed nodes, the secret, the bound address, and key files.
-module(security_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, suite/0]).
%% Cases
-export([
    an_excluded_node_gets_no_link_but_is_counted_if_another_member_admits_it/1,
    a_later_exclusion_closes_the_links_without_a_channel/1,
    a_release_upgrade_keeps_the_secret_and_the_trust_mode/1,
    the_address_of_the_listen_options_is_bound/1,
    the_interface_of_the_listen_options_is_bound/1,
    git_ignores_the_keys_of_a_new_node/1
]).

-define(WAIT_MS, 30000).
-define(LOOPBACK, {127, 0, 0, 1}).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        an_excluded_node_gets_no_link_but_is_counted_if_another_member_admits_it,
        a_later_exclusion_closes_the_links_without_a_channel,
        a_release_upgrade_keeps_the_secret_and_the_trust_mode,
        the_address_of_the_listen_options_is_bound,
        the_interface_of_the_listen_options_is_bound,
        git_ignores_the_keys_of_a_new_node
    ].

%%%===================================================================
%%% net_kernel:allow/1
%%%===================================================================

an_excluded_node_gets_no_link_but_is_counted_if_another_member_admits_it(Config) ->
    [A, B, X] = start(Config, [a, b, x], #{start_app => true}),
    ok = cluster:call(A, net_kernel, allow, [[B]]),
    ?assertEqual({error, {auth, {refused, refused}}}, join(X, A)),
    _ = cluster:await_log(A, cluster:has_text([atom_to_list(X), "net_kernel:allow/1 excludes it"]), ?WAIT_MS),
    ?assertEqual({error, {auth, not_allowed}}, join(A, X)),
    ?assertEqual({error, {auth, not_allowed}}, cluster:call(A, barrel_p2p_streams, open, [<<"tag">>, X])),
    ?assertMatch({error, {auth, _}}, cluster:call(X, barrel_p2p_streams, open, [<<"tag">>, A])),
    %% a contact from DNS is dialled without a name
    {ok, Port} = cluster:call(X, barrel_p2p_dist, listen_port, []),
    ok = cluster:call(A, application, set_env, [[{barrel_p2p, [{contact_nodes, {dns, {"127.0.0.1", Port}}}]}]]),
    cluster:run(A, fun() -> barrel_p2p_dns_contacts ! start_round end),
    cluster:await_equal(A, fun() -> maps:get(failed, barrel_p2p_dns_contacts:status()) end, [{{?LOOPBACK, Port}, {auth, refused}}], ?WAIT_MS),
    ?assertEqual({[], [A]}, {linked(A), cluster:call(A, barrel_p2p, members, [])}),
    ?assertEqual({error, not_found}, cluster:call(A, barrel_p2p_dist_keys, lookup_key, [X])),
    [ok = join(Node, B) || Node <- [A, X]],
    [cluster:await_equal(Node, {barrel_p2p, members, []}, [A, B, X], ?WAIT_MS) || Node <- [A, B, X]],
    _ = cluster:await_log(A, cluster:has_text([atom_to_list(X), "excludes are members"]), ?WAIT_MS),
    ?assertMatch([#{id := excluded_members, details := #{nodes := [X]}}], allow_findings(A)),
    ?assertEqual([B], linked(A)),
    ok = cluster:call(A, net_kernel, allow, [[X]]),
    ?assertEqual({pong, []}, {cluster:ping(X, A), allow_findings(A)}).

a_later_exclusion_closes_the_links_without_a_channel(Config) ->
    [A, Connected, X] = start(Config, [a, connected, x], #{start_app => true}),
    ok = join(X, A),
    ok = cluster:connect(Connected, A),
    [Client] = start(Config, [client], #{listen => false}),
    ok = cluster:connect(Client, A),
    ?assertEqual(['127.0.0.1', Connected, X], linked(A)),
    ok = cluster:call(A, net_kernel, allow, [[friend@host]]),
    cluster:await_equal(A, fun linked/0, ['127.0.0.1', Connected], ?WAIT_MS),
    cluster:await_equal(A, {barrel_p2p, members, []}, [A], ?WAIT_MS),
    ?assertEqual([Client, Connected], lists:sort(cluster:call(A, erlang, nodes, [connected]))),
    [true = cluster:call(A, erlang, disconnect_node, [Node]) || Node <- [Client, Connected]],
    cluster:await_equal(A, fun linked/0, [], ?WAIT_MS).

%%%===================================================================
%%% Settings
%%%===================================================================

a_release_upgrade_keeps_the_secret_and_the_trust_mode(Config) ->
    [A, B, X] = start(Config, [a, b, x], #{start_app => true}),
    [ok = cluster:call(Node, application, set_env, [barrel_p2p, cluster_secret, "a secret that is in no file"]) || Node <- [A, B]],
    ok = cluster:connect(A, B),
    upgrade(A),
    ?assertEqual(pang, cluster:ping(X, A)),
    _ = cluster:await_log(A, cluster:has_text(["keeps its value", "cluster_secret", "release upgrade"]), ?WAIT_MS),
    ok = cluster:call(A, barrel_p2p_dist_keys, set_trust_mode, [strict]),
    upgrade(A),
    ok = cluster:call(A, barrel_p2p_endpoint, renew, []),
    ?assertEqual(strict, cluster:call(A, barrel_p2p_dist_keys, get_trust_mode, [])),
    [cluster:await_equal(Node, {erlang, nodes, []}, [], ?WAIT_MS) || Node <- [A, B]],
    ?assertEqual(pong, cluster:ping(A, B)),
    ?assertEqual([], lists:filter(cluster:has_text(["in no file"]), cluster:logs(A))).

the_address_of_the_listen_options_is_bound(Config) ->
    Kernel = [{inet_dist_listen_options, [{ip, ?LOOPBACK}, {nodelay, true}]}],
    [A] = start(Config, [a], #{start_app => true, kernel => Kernel}),
    ?assertMatch(#{address := {?LOOPBACK, _}}, cluster:call(A, barrel_p2p_endpoint, info, [])),
    ?assertEqual([], option_findings(A)),
    [B] = start(Config, [b], #{start_app => true, kernel => [{inet_dist_connect_options, [{netns, "/none"}]} | Kernel], env => [{listen_ip, any}]}),
    _ = cluster:await_log(B, cluster:has_text(["inet_dist_listen_options", "all addresses"]), ?WAIT_MS),
    ?assertEqual([ip, netns], option_findings(B)),
    ok = cluster:connect(B, A).

%% The node has two cables, and binds to the first.
the_interface_of_the_listen_options_is_bound(Config) ->
    case netns:create(Config, [a, inside, outside]) of
        {error, Why} ->
            {skip, Why};
        {ok, Machines} ->
            ok = netns:connect(Machines, {a, "10.91.0.1/24"}, {inside, "10.91.0.2/24"}),
            ok = netns:connect(Machines, {a, "10.92.0.1/24"}, {outside, "10.92.0.2/24"}),
            Options = io_lib:format("~w", [[{bind_to_device, list_to_binary(netns:interface(inside))}]]),
            A = netns:start_node(Config, Machines, a, "a@10.91.0.1", ["-kernel", "inet_dist_listen_options", lists:flatten(Options)]),
            {ok, _} = cluster:call(A, application, ensure_all_started, [barrel_p2p]),
            ?assertEqual([], [Ip || {{10, 92, _, _} = Ip, _} <- cluster:call(A, barrel_p2p_addresses, announced, [])]),
            Inside = netns:start_member(Config, Machines, inside, 'b@10.91.0.2', []),
            Outside = netns:start_member(Config, Machines, outside, 'c@10.92.0.2', []),
            ok = netns:join(Inside, 'a@10.91.0.1'),
            Join = [{'a@10.91.0.1', {"10.92.0.1", 9100}}, #{await => ?WAIT_MS}],
            ?assertMatch({error, {connect, _}}, cluster:call(Outside, barrel_p2p, join, Join))
    end.

git_ignores_the_keys_of_a_new_node(Config) ->
    case os:find_executable("git") of
        false ->
            {skip, "needs git"};
        _ ->
            [A] = start(Config, [a], #{start_app => true}),
            {ok, _} = cluster:call(A, barrel_p2p_rotate, rotate_identity, []),
            {ok, _} = cluster:call(A, barrel_p2p_rotate, rotate_cert, []),
            {ok, Dir} = cluster:call(A, file, get_cwd, []),
            ?assertMatch([_, _, _, _], filelib:wildcard("data/**/node.key", Dir)),
            ok = file:write_file(filename:join(Dir, "source.erl"), ""),
            %% lists what `git add .' takes, which itself fails on a file that the node is writing
            Git = "git init -q && git ls-files --others --exclude-standard",
            Listed = string:lexemes(cluster:call(A, os, cmd, [Git]), "\n"),
            ?assertEqual(["source.erl"], [File || File <- Listed, re:run(File, "/keys/|/quic/|source") =/= nomatch])
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

start(Config, Names, Options) ->
    cluster:parallel([fun() -> cluster:start(?config(cluster, Config), Name, Options#{longnames => true}) end || Name <- Names]).

join(Node, Contact) ->
    cluster:call(Node, barrel_p2p, join, [Contact, #{await => ?WAIT_MS}]).

linked(Node) ->
    cluster:run(Node, fun linked/0).

linked() ->
    lists:usort([binary_to_atom(Name) || #{name := Name} <- barrel_p2p_endpoint:links()]).

allow_findings(Node) ->
    cluster:run(Node, fun() -> barrel_p2p_doctor_allow:findings(barrel_p2p_doctor_allow:facts()) end).

option_findings(Node) ->
    Findings = cluster:run(Node, fun() -> barrel_p2p_check:findings(barrel_p2p_check:facts()) end),
    [Option || #{id := socket_option_ignored, details := #{option := Option}} <- Findings].

%% The calls with which `release_handler' installs a release that has an empty `sys.config'.
upgrade(Node) ->
    cluster:run(Node, fun() ->
        Before = application_controller:prep_config_change(),
        {ok, Specs} = file:consult(code:where_is_file("barrel_p2p.app")),
        ok = application_controller:change_application_data(Specs, []),
        ok = application_controller:config_change(Before)
    end).
