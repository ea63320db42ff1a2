%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Settings that are made after the VM has booted, as by `iex -S mix', `config/runtime.exs' and `rebar3 shell
%%% --config': the distribution is up, then `application:set_env' is called, then the application starts.
-module(settings_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0]).
%% Cases
-export([
    late_settings_are_in_effect_when_the_application_has_started/1,
    nodes_with_a_late_discovery_directory_find_each_other/1,
    late_strict_trust_drops_first_use_pins_and_their_links/1,
    a_late_key_directory_is_used_though_a_node_is_connected/1,
    a_late_secret_closes_links_that_the_cookie_has_proven/1,
    while_a_node_is_connected_other_settings_wait/1,
    a_late_port_that_is_taken_is_a_warning/1,
    a_late_key_directory_that_cannot_be_used_stops_the_start/1,
    a_change_while_the_application_runs_is_a_finding/1,
    a_tool_that_knows_the_secret_prints_only_its_result/1,
    a_secret_is_changed_node_by_node/1,
    white_space_around_a_secret_does_not_count/1
]).

-define(WAIT_MS, 20000).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        late_settings_are_in_effect_when_the_application_has_started,
        nodes_with_a_late_discovery_directory_find_each_other,
        late_strict_trust_drops_first_use_pins_and_their_links,
        a_late_key_directory_is_used_though_a_node_is_connected,
        a_late_secret_closes_links_that_the_cookie_has_proven,
        while_a_node_is_connected_other_settings_wait,
        a_late_port_that_is_taken_is_a_warning,
        a_late_key_directory_that_cannot_be_used_stops_the_start,
        a_change_while_the_application_runs_is_a_finding,
        a_tool_that_knows_the_secret_prints_only_its_result,
        a_secret_is_changed_node_by_node,
        white_space_around_a_secret_does_not_count
    ].

%%%===================================================================
%%% Nothing is connected
%%%===================================================================

late_settings_are_in_effect_when_the_application_has_started(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    Port = cluster:free_port(),
    Keys = directory(Cluster, "keys"),
    ok = configure(A, [
        {listen_port, Port},
        {auth_key_dir, Keys},
        {auth_trust_mode, strict},
        {idle_timeout_ms, 9000},
        {max_pins, 77},
        {log_level, error}
    ]),
    ok = start_app(A),
    ?assertMatch(#{port := Port, key_dir := Keys}, in_binaries(cluster:call(A, barrel_p2p_endpoint, info, []))),
    ?assertMatch({ok, #{settings := #{idle_timeout_ms := 9000}}}, cluster:call(A, barrel_p2p_endpoint, opened_with, [])),
    ?assertEqual(strict, cluster:call(A, barrel_p2p_dist_keys, get_trust_mode, [])),
    ?assertMatch({ok, #{max_pins := 77}}, cluster:call(A, barrel_p2p_dist_keys, counts, [])),
    ?assertEqual([{barrel_p2p_endpoint, error}], cluster:call(A, logger, get_module_level, [barrel_p2p_endpoint])),
    ?assertEqual([], findings(A)),
    %% the check looks at the files in use
    [{KeyFile, _}, {_, _}] = maps:get(key_files, cluster:call(A, barrel_p2p_check, facts, [])),
    ?assertEqual(filename:join(Keys, "node.key"), text(KeyFile)),
    %% others find it at its new port, with the key of that directory
    {ok, Key} = file:read_file(filename:join(Keys, "node.pub")),
    ok = cluster:call(A, barrel_p2p_dist_keys, store_key, [B, element(2, cluster:call(B, barrel_p2p_endpoint, key, []))]),
    ok = cluster:connect(B, A),
    ?assertEqual({ok, Key}, cluster:call(B, barrel_p2p_dist_keys, lookup_key, [A])).

nodes_with_a_late_discovery_directory_find_each_other(Config) ->
    Cluster = ?config(cluster, Config),
    Dir = directory(Cluster, "late"),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    [ok = configure(Node, [{discovery_dir, Dir}]) || Node <- [A, B]],
    [ok = start_app(Node) || Node <- [A, B]],
    ?assertEqual(2, length(filelib:wildcard(filename:join(Dir, "*.endpoint")))),
    ?assertEqual([], filelib:wildcard(filename:join(cluster:discovery_dir(Cluster), "*.endpoint"))),
    ?assertEqual(pong, cluster:ping(A, B)),
    ?assertEqual([], findings(A)),
    %% and while another node is connected
    Other = directory(Cluster, "other"),
    ok = cluster:call(A, application, stop, [barrel_p2p]),
    ok = configure(A, [{discovery_dir, Other}]),
    ok = start_app(A),
    ?assert(lists:member(B, cluster:call(A, erlang, nodes, []))),
    ?assertEqual(1, length(filelib:wildcard(filename:join(Other, "*.endpoint")))),
    ?assertEqual(1, length(filelib:wildcard(filename:join(Dir, "*.endpoint")))),
    ?assertEqual([], findings(A)).

%%%===================================================================
%%% Trust
%%%===================================================================

late_strict_trust_drops_first_use_pins_and_their_links(Config) ->
    Cluster = ?config(cluster, Config),
    [A, Provisioned, Unprovisioned] = [cluster:start(Cluster, Name, #{}) || Name <- [a, provisioned, unprovisioned]],
    {ok, Key} = cluster:call(Provisioned, barrel_p2p_endpoint, key, []),
    %% provisioned by an operator before the node boots
    ok = cluster:stop(A, init_stop),
    Trusted = filename:join([cluster:dir(Cluster), "data", atom_to_list(A), "keys", "trusted"]),
    ok = filelib:ensure_dir(filename:join(Trusted, "x")),
    ok = file:write_file(filename:join(Trusted, atom_to_list(Provisioned) ++ ".pub"), Key),
    A = cluster:restart(Cluster, A),
    [ok = cluster:connect(A, Node) || Node <- [Provisioned, Unprovisioned]],
    ok = configure(A, [{auth_trust_mode, strict}]),
    ok = start_app(A),
    _ = cluster:await_nodedown(A, Unprovisioned, ?WAIT_MS),
    ?assertEqual([Provisioned], cluster:call(A, erlang, nodes, [])),
    ?assertEqual({error, not_found}, cluster:call(A, barrel_p2p_dist_keys, lookup_key, [Unprovisioned])),
    ?assertEqual({ok, Key}, cluster:call(A, barrel_p2p_dist_keys, lookup_key, [Provisioned])),
    ?assertEqual(pang, cluster:ping(A, Unprovisioned)),
    ?assertEqual(pang, cluster:ping(Unprovisioned, A)),
    ?assertEqual([], findings(A)).

a_late_key_directory_is_used_though_a_node_is_connected(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    Keys = directory(Cluster, "keys"),
    ok = configure(A, [{auth_key_dir, Keys}]),
    ok = start_app(A),
    {ok, Key} = file:read_file(filename:join(Keys, "node.pub")),
    ?assertEqual({ok, Key}, cluster:call(A, barrel_p2p_endpoint, key, [])),
    _ = cluster:await_nodedown(A, B, ?WAIT_MS),
    ?assertEqual([], findings(A)).

a_late_secret_closes_links_that_the_cookie_has_proven(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    ok = cluster:connect(B, A),
    Secret = [{cluster_secret, <<"the secret of this cluster">>}],
    ok = configure(A, Secret),
    ok = start_app(A),
    _ = cluster:await_nodedown(A, B, ?WAIT_MS),
    _ = cluster:await_nodedown(B, A, ?WAIT_MS),
    ?assertEqual({error, not_found}, cluster:call(A, barrel_p2p_dist_keys, lookup_key, [B])),
    ?assertEqual(pang, cluster:ping(B, A)),
    ok = configure(B, Secret),
    ?assertEqual(pong, cluster:ping(B, A)),
    %% a link that has proven the secret survives the next application start
    ok = cluster:call(A, application, stop, [barrel_p2p]),
    ok = start_app(A),
    ?assertEqual([B], cluster:call(A, erlang, nodes, [])).

%%%===================================================================
%%% What cannot be applied
%%%===================================================================

while_a_node_is_connected_other_settings_wait(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    {ok, Old} = cluster:call(A, barrel_p2p_dist, listen_port, []),
    Port = cluster:free_port(),
    ok = configure(A, [{listen_port, Port}, {idle_timeout_ms, 9000}]),
    ok = start_app(A),
    ?assertEqual([B], cluster:call(A, erlang, nodes, [])),
    ?assertEqual({ok, Old}, cluster:call(A, barrel_p2p_dist, listen_port, [])),
    Warned = cluster:has_text(["not in effect", "listen_port", "idle_timeout_ms", "barrel_p2p_endpoint:renew()"]),
    ?assertMatch(#{level := warning}, cluster:await_log(A, Warned, ?WAIT_MS)),
    ?assertMatch(
        [
            #{
                level := warning,
                details := #{
                    settings := [
                        #{key := idle_timeout_ms, in_effect := 5000, configured := 9000},
                        #{key := listen_port, in_effect := Old, configured := Port}
                    ]
                }
            }
        ],
        findings(A)
    ),
    %% the remedy
    ok = cluster:call(A, barrel_p2p_endpoint, renew, []),
    ?assertEqual({ok, Port}, cluster:call(A, barrel_p2p_dist, listen_port, [])),
    ?assertEqual([], findings(A)),
    _ = cluster:await_nodedown(A, B, ?WAIT_MS),
    _ = cluster:await_nodedown(B, A, ?WAIT_MS),
    ?assertEqual(pong, cluster:ping(B, A)).

a_late_port_that_is_taken_is_a_warning(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{env => [{listen_ip, "127.0.0.1"}]}),
    {ok, Old} = cluster:call(A, barrel_p2p_dist, listen_port, []),
    {ok, Socket} = gen_udp:open(0, [{ip, {127, 0, 0, 1}}]),
    {ok, Taken} = inet:port(Socket),
    ok = configure(A, [{listen_port, Taken}, {idle_timeout_ms, 9000}]),
    ok = start_app(A),
    ?assertEqual({ok, Old}, cluster:call(A, barrel_p2p_dist, listen_port, [])),
    ?assertMatch(#{level := warning}, cluster:await_log(A, cluster:has_text(["not in effect", integer_to_list(Taken)]), ?WAIT_MS)),
    ?assertMatch([#{details := #{settings := [#{key := listen_port, configured := Taken}]}}], findings(A)),
    ok = gen_udp:close(Socket),
    ok = cluster:call(A, barrel_p2p_endpoint, renew, []),
    ?assertEqual({ok, Taken}, cluster:call(A, barrel_p2p_dist, listen_port, [])),
    ?assertEqual([], findings(A)).

a_late_key_directory_that_cannot_be_used_stops_the_start(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{}),
    File = filename:join(cluster:dir(Cluster), "file"),
    ok = file:write_file(File, <<"no directory">>),
    ok = configure(A, [{auth_key_dir, File}]),
    ?assertMatch({error, {barrel_p2p, {{settings, _}, _}}}, cluster:call(A, application, ensure_all_started, [barrel_p2p])),
    ?assertMatch(#{level := error}, cluster:await_log(A, cluster:has_text(["does not start", File]), ?WAIT_MS)),
    ?assertEqual({error, closed}, cluster:call(A, barrel_p2p_endpoint, handle, [])),
    Keys = directory(Cluster, "keys"),
    ok = configure(A, [{auth_key_dir, Keys}]),
    %% the endpoint keeps trying to open
    {ok, _} = cluster:await(A, {barrel_p2p_endpoint, key, []}, ?WAIT_MS),
    ok = start_app(A),
    ?assertEqual(file:read_file(filename:join(Keys, "node.pub")), cluster:call(A, barrel_p2p_endpoint, key, [])).

a_change_while_the_application_runs_is_a_finding(Config) ->
    A = cluster:start(?config(cluster, Config), a, #{start_app => true}),
    ?assertEqual([], findings(A)),
    ok = configure(A, [{keep_alive_ms, 900}, {active_size, 7}, {admin_socket, true}, {dist_gc_min_age_ms, 5000}]),
    ?assertMatch(
        [
            #{details := #{settings := [#{key := keep_alive_ms}, #{key := active_size, in_effect := 5, configured := 7}]}},
            #{details := #{settings := [#{key := admin_socket}]}}
        ],
        findings(A)
    ),
    ok = cluster:call(A, barrel_p2p_endpoint, renew, []),
    ?assertMatch([#{details := #{settings := [#{key := admin_socket}]}}], findings(A)),
    %% the trust store may outlive the endpoint, and must still get the new limit
    ok = configure(A, [{max_pins, 78}]),
    ok = cluster:call(A, barrel_p2p_endpoint, renew, []),
    ?assertMatch({ok, #{max_pins := 78}}, cluster:call(A, barrel_p2p_dist_keys, counts, [])),
    ok = cluster:call(A, application, stop, [barrel_p2p]),
    ok = start_app(A),
    ?assertEqual([], findings(A)),
    ok = configure(A, [{active_size, 0}]),
    ?assertMatch([#{id := configuration_invalid} | _], findings(A)).

%%%===================================================================
%%% Secrets
%%%===================================================================

%% `bin/app rpc' of an Elixir release, with the flags of docs/how-to/install.md. Elixir has a lower log level.
a_tool_that_knows_the_secret_prints_only_its_result(Config) ->
    Cluster = ?config(cluster, Config),
    Secret = <<"the secret of this cluster">>,
    A = cluster:start(Cluster, a, #{start_app => true, env => [{cluster_secret, Secret}]}),
    File = filename:join(cluster:dir(Cluster), "remote"),
    ok = file:write_file(File ++ ".config", io_lib:format("~p.~n", [[{barrel_p2p, [{cluster_secret, Secret}]}]])),
    Call = io_lib:format(
        "ok = logger:set_primary_config(level, debug), io:put_chars(atom_to_list(rpc:call('~ts', erlang, node, [])))", [A]
    ),
    Tool = #{hidden => true, listen => false, args => ["-config", File, "-eval", lists:flatten(Call)]},
    ?assertEqual({0, atom_to_list(A)}, cluster:boot_fails(Cluster, tool, Tool)),
    %% the tool left no pin and no directory
    ?assertEqual([], cluster:call(A, barrel_p2p_dist_keys, list_trusted, [])),
    ?assertNot(lists:member("tool", [hd(string:lexemes(Dir, "@")) || Dir <- list_dir(filename:join(cluster:dir(Cluster), "data"))])).

%% The three steps of docs/how-to/authentication.md, from one secret to another and from the cookie to a secret. Nodes at
%% adjacent steps can connect.
a_secret_is_changed_node_by_node(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    New = <<"the new secret of this cluster">>,
    lists:foreach(
        fun({Old, OldAccepted}) ->
            Steps = [{Old, []}, {Old, [New]}, {New, [OldAccepted]}, {New, []}],
            _ = [
                ?assertEqual({Before, After, pong}, {Before, After, ping_with_secrets(One, Before, Other, After)})
             || {Before, After} <- lists:zip(lists:droplast(Steps), tl(Steps)),
                {One, Other} <- [{A, B}, {B, A}]
            ],
            ?assertEqual(pang, ping_with_secrets(A, hd(Steps), B, lists:last(Steps)))
        end,
        [{"the old secret of this cluster", <<"the old secret of this cluster">>}, {undefined, cookie}]
    ).

white_space_around_a_secret_does_not_count(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    Plain = {<<"a secret that was read from a file">>, []},
    Spaced = {<<" \ta secret that was read from a file\r\n">>, []},
    ?assertEqual([pong, pong, pong], [ping_with_secrets(A, One, B, Two) || {One, Two} <- [{Plain, Spaced}, {Spaced, Plain}, {Spaced, Spaced}]]).

%% Configures the secrets of both nodes, and pings over a new link.
ping_with_secrets(One, OneSecrets, Other, OtherSecrets) ->
    _ = [
        begin
            ok = configure(Node, [{cluster_secret, Secret}, {accepted_secrets, Accepted}]),
            ok = cluster:call(Node, barrel_p2p_endpoint, renew, [])
        end
     || {Node, {Secret, Accepted}} <- [{One, OneSecrets}, {Other, OtherSecrets}]
    ],
    _ = [true = cluster:await(Node, {erlang, '=:=', [{erlang, nodes, []}, []]}, ?WAIT_MS) || Node <- [One, Other]],
    case cluster:ping(One, Other) of
        pong ->
            ok = cluster:await_rpc_hello(One, Other),
            pong;
        pang ->
            pang
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

configure(Node, Env) ->
    _ = [ok = cluster:call(Node, application, set_env, [barrel_p2p, Key, Value]) || {Key, Value} <- Env],
    ok.

start_app(Node) ->
    {ok, _} = cluster:call(Node, application, ensure_all_started, [barrel_p2p]),
    ok.

findings(Node) ->
    cluster:run(Node, fun() -> barrel_p2p_doctor_settings:findings(barrel_p2p_doctor_settings:facts()) end).

directory(Cluster, Name) ->
    Dir = filename:join(cluster:dir(Cluster), Name),
    ok = filelib:ensure_dir(filename:join(Dir, "x")),
    ok = file:change_mode(Dir, 8#700),
    Dir.

in_binaries(#{key_dir := Dir} = Info) ->
    Info#{key_dir := text(Dir)}.

list_dir(Dir) ->
    {ok, Names} = file:list_dir(Dir),
    Names.

text(Name) ->
    unicode:characters_to_list(Name).
