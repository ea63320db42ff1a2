%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests which configurations are accepted or refused, and the error texts.
-module(barrel_p2p_config_tests).

-include_lib("eunit/include/eunit.hrl").

%%%===================================================================
%%% The schema
%%%===================================================================

every_default_is_accepted_by_its_own_check_test() ->
    %% Default directories are placeholders that are resolved later.
    Defaults = [
        {Key, Default}
     || {Key, _, Default, _} <- barrel_p2p_config:schema(), not is_placeholder(Default)
    ],
    ?assertMatch({ok, _, []}, barrel_p2p_config:validate(Defaults)).

every_key_is_unique_and_has_a_description_test() ->
    Keys = [Key || {Key, _, _, _} <- barrel_p2p_config:schema()],
    ?assertEqual(lists:usort(Keys), lists:sort(Keys)),
    ?assertEqual([], [Key || {Key, _, _, ""} <- barrel_p2p_config:schema()]).

no_legacy_key_is_a_known_key_test() ->
    Keys = [Key || {Key, _, _, _} <- barrel_p2p_config:schema()],
    {ok, _, Warnings} = barrel_p2p_config:validate([{Key, 1} || Key <- legacy_keys()]),
    ?assertEqual(lists:sort(legacy_keys()), lists:sort([Key || {Key, _} <- Warnings])),
    ?assertEqual([], [Key || Key <- legacy_keys(), lists:member(Key, Keys)]).

an_empty_environment_is_the_defaults_test() ->
    ?assertEqual({ok, barrel_p2p_config:defaults(), []}, barrel_p2p_config:validate([])).

%%%===================================================================
%%% Values
%%%===================================================================

good_values_test_() ->
    [
        {lists:flatten(io_lib:format("~w ~w", [Key, Value])),
            ?_assertMatch({ok, #{Key := Expected}, []}, barrel_p2p_config:validate([{Key, Value}]))}
     || {Key, Value, Expected} <- [
            {listen_port, auto, auto},
            {listen_port, 0, 0},
            {listen_port, 65535, 65535},
            {listen_ip, any, any},
            {advertise, {"gate.example", 9200}, [{"gate.example", 9200}]},
            {advertise, [{{203, 0, 113, 7}, 9200}, {"::1", 1}], [{{203, 0, 113, 7}, 9200}, {"::1", 1}]},
            {listen_ip, {10, 0, 0, 1}, {10, 0, 0, 1}},
            {listen_ip, "10.0.0.1", {10, 0, 0, 1}},
            {listen_ip, "::1", {0, 0, 0, 0, 0, 0, 0, 1}},
            {listen_ip, <<"127.0.0.1">>, {127, 0, 0, 1}},
            {contact_nodes, <<"a@host:9100, b@::1 dns:app:9200">>, [{a@host, {"host", 9100}}, 'b@::1', {dns, {"app", 9200}}]},
            {contact_nodes, [nil, 'a@10.0.0.1:1', "dns:::1"], [{'a@10.0.0.1', {"10.0.0.1", 1}}, {dns, "::1"}]},
            {auth_key_file, "/some/file", <<"/some/file">>},
            {auth_key_dir, "/some/dir", <<"/some/dir">>},
            {auth_key_dir, <<"/some/dir">>, <<"/some/dir">>},
            {cluster_secret, undefined, undefined},
            {cluster_secret, <<255:128>>, <<255:128>>},
            {cluster_secret, "0123456789abcdef", <<"0123456789abcdef">>},
            {cluster_secret, "\t0123456789abcdef \r\n", <<"0123456789abcdef">>},
            {cluster_secret, <<"0123456789abcdef\n">>, <<"0123456789abcdef">>},
            %% Random bytes are not trimmed.
            {cluster_secret, <<10, 255:120, 32>>, <<10, 255:120, 32>>},
            {accepted_secrets, ["0123456789abcdef\n", <<255:128>>, cookie], [<<"0123456789abcdef">>, <<255:128>>, cookie]},
            {accepted_secrets, "0123456789abcdef", [<<"0123456789abcdef">>]},
            {accepted_secrets, <<"0123456789abcdef">>, [<<"0123456789abcdef">>]},
            {accepted_secrets, cookie, [cookie]},
            {contact_nodes, [a@b], [a@b]},
            {contact_nodes, [{a@b, {"c", 9100}}], [{a@b, {"c", 9100}}]},
            {contact_nodes, [{a@b, {{1, 2, 3, 4}, 1}}], [{a@b, {{1, 2, 3, 4}, 1}}]},
            %% The forms that come from environment variables.
            {contact_nodes, a@b, [a@b]},
            {contact_nodes, "web1\r\nweb2\r\n", [{dns, "web1"}, {dns, "web2"}]},
            {contact_nodes, "a@b", [a@b]},
            {contact_nodes, <<"a@b">>, [a@b]},
            {contact_nodes, "a@b,c@10.0.0.1 d@e.f, \n", [a@b, 'c@10.0.0.1', 'd@e.f']},
            {contact_nodes, ["a@b", <<"c@d">>, e@f], [a@b, c@d, e@f]},
            {contact_nodes, {"a@b", {<<"c">>, 9100}}, [{a@b, {<<"c">>, 9100}}]},
            {contact_nodes, {dns, "app.internal."}, [{dns, "app.internal."}]},
            {contact_nodes, [{dns, {<<"app">>, 9200}}, {dns, app}], [{dns, {<<"app">>, 9200}}, {dns, app}]},
            {contact_nodes, "web1,192.0.2.1:9200", [{dns, "web1"}, {dns, {"192.0.2.1", 9200}}]},
            {contact_nodes, [<<"::1">>, "[::1]:9200"], [{dns, "::1"}, {dns, {"::1", 9200}}]},
            {contact_nodes, "a@b,dns:app.internal", [a@b, {dns, "app.internal"}]},
            {contact_nodes, <<"tcp:gate:443 a@b,tcp:[::1]:1">>, [{tcp, {"gate", 443}}, a@b, {tcp, {"::1", 1}}]},
            {contact_nodes, {tcp, {{10, 0, 0, 1}, 443}}, [{tcp, {{10, 0, 0, 1}, 443}}]},
            {via, "tcp:localhost:9100", {tcp, {"localhost", 9100}}},
            {via, <<"tcp:[fd00::1]:1\n">>, {tcp, {"fd00::1", 1}}},
            {via, {tcp, {<<"gate">>, 443}}, {tcp, {<<"gate">>, 443}}},
            {via, nil, undefined},
            {tcp_port, 0, 0},
            {relay_rate, 125000, 125000},
            {relay_rate, infinity, infinity},
            {contact_nodes, "", []},
            {contact_nodes, <<>>, []},
            {discovery_backends, [my_backend, {other, [{x, 1}]}], [my_backend, {other, [{x, 1}]}]},
            {replicated_maps, [{sessions, #{}}], [{sessions, #{}}]},
            {max_datagram, 1200, 1200},
            {congestion_control, bbr, bbr},
            {metrics_port, 0, 0},
            {name_conflict, oldest, oldest},
            {name_conflict, {not_loaded_yet, resolve}, {not_loaded_yet, resolve}},
            {log_level, debug, debug},
            {log_level, none, none}
        ]
    ].

bad_values_name_key_value_and_what_is_allowed_test_() ->
    [
        {lists:flatten(io_lib:format("~w ~w", [Key, Value])), fun() ->
            {error, [Problem]} = barrel_p2p_config:validate([{Key, Value}]),
            ?assertMatch(#{key := Key, problem := invalid, value := Value, allowed := _}, Problem),
            Text = unicode:characters_to_list(barrel_p2p_config:format_error([Problem])),
            ?assertNotEqual(nomatch, string:find(Text, atom_to_list(Key))),
            ?assertNotEqual(nomatch, string:find(Text, "allowed is "))
        end}
     || {Key, Value} <- [
            {listen_port, 65536},
            {listen_port, -1},
            {listen_port, "9100"},
            {voters, "my_app"},
            {voters, "a@*,b@*"},
            {voters, [a@h]},
            {listen_ip, {1, 2, 3}},
            {listen_ip, {256, 0, 0, 1}},
            {listen_ip, "localhost"},
            {listen_ip, loopback},
            {auth_enabled, yes},
            {auth_trust_mode, loose},
            {auth_key_dir, ""},
            {auth_key_dir, data},
            {active_size, 0},
            {active_size, 2.0},
            {shuffle_period, 0},
            {idle_timeout_ms, infinity},
            {native_threads, 0},
            {send_window, 1},
            {max_datagram, 1199},
            {congestion_control, reno},
            {name_conflict, newest},
            {name_conflict, {"carts", resolve}},
            {name_conflict, {carts, "resolve"}},
            {name_conflict, {carts, resolve, []}},
            {name_conflict, fun erlang:min/2},
            {max_datagram, 8901},
            {contact_nodes, [a]},
            {contact_nodes, "a..b"},
            {contact_nodes, "192.0.2.256"},
            {contact_nodes, "a@192.0.2.256:9100"},
            {contact_nodes, "a@b c/d"},
            {contact_nodes, 5},
            {contact_nodes, "dns:"},
            {contact_nodes, "tcp:gate"},
            {contact_nodes, "tcp:gate:0"},
            {contact_nodes, "tcp::443"},
            {contact_nodes, "tcp:::1:443"},
            {contact_nodes, "tcp:a@b:443"},
            {contact_nodes, {tcp, "gate"}},
            {via, "gate:443"},
            {via, "tcp:gate:https"},
            {via, "tcp:a:1,tcp:b:1"},
            {via, ""},
            {via, a@b},
            {tcp_port, 65536},
            {relay, "false"},
            {relay_rate, 0},
            {contact_nodes, "dns:app:0"},
            {contact_nodes, {dns, "a..b"}},
            {contact_nodes, {dns, "a@b"}},
            {contact_nodes, {dns, lists:duplicate(64, $a)}},
            {contact_nodes, {dns, {"app", 0}}},
            {contact_nodes, lists:duplicate(300, $a) ++ "@b"},
            {contact_nodes, [<<255>>]},
            {contact_nodes, ['@b']},
            {contact_nodes, ['a@b@c']},
            {contact_nodes, [{a@b, {"c", 0}}]},
            {contact_nodes, [a@b | c@d]},
            {discovery_backends, my_backend},
            {discovery_backends, ["my_backend"]},
            {discovery_backends, [undefined]},
            {replicated_maps, [sessions]},
            {replicated_maps, [{sessions, #{}}, {sessions, #{persist => true}}]},
            {metrics_port, any},
            {log_level, loud}
        ]
    ].

a_contact_with_a_bad_port_is_refused_test() ->
    Texts = ["a@host:", "a@host:0", "a@host:65536", "a@host:x", "a@:9100", "dns:app:x", "dns::9100"],
    ?assertEqual([], [Text || Text <- Texts, {ok, _, _} <- [barrel_p2p_config:validate([{contact_nodes, Text}])]]).

nil_means_not_set_except_for_the_secret_test() ->
    Keys = maps:keys(barrel_p2p_config:defaults()) -- [cluster_secret],
    ?assertEqual({ok, barrel_p2p_config:defaults(), []}, barrel_p2p_config:validate([{Key, nil} || Key <- Keys])),
    [
        begin
            {error, Report} = barrel_p2p_config:validate([Secret]),
            ?assertNotEqual(nomatch, string:find(barrel_p2p_config:format_error(Report), " is nil"))
        end
     || Secret <- [{cluster_secret, nil}, {accepted_secrets, [nil]}]
    ].

a_secret_is_never_shown_test() ->
    {error, Report} = barrel_p2p_config:validate([{cluster_secret, "tooshort"}]),
    Text = unicode:characters_to_list(barrel_p2p_config:format_error(Report)),
    ?assertEqual(nomatch, string:find(Text, "tooshort")),
    {error, Misspelt} = barrel_p2p_config:validate([{cluster_secrt, "my precious secret"}]),
    Other = unicode:characters_to_list(barrel_p2p_config:format_error(Misspelt)),
    ?assertEqual(nomatch, string:find(Other, "precious")),
    {error, Accepted} = barrel_p2p_config:validate([{accepted_secrets, ["my precious secret", "tooshort"]}]),
    Shown = io_lib:format("~tp ~ts", [Accepted, barrel_p2p_config:format_error(Accepted)]),
    ?assertEqual([nomatch, nomatch], [string:find(Shown, Part) || Part <- ["precious", "tooshort"]]),
    ?assertNotEqual(nomatch, string:find(Other, "cluster_secret")).

%%%===================================================================
%%% Keys
%%%===================================================================

an_unknown_key_is_refused_with_the_nearest_name_test_() ->
    [
        ?_assertMatch(
            {error, [#{key := Key, problem := unknown, nearest := Nearest}]},
            barrel_p2p_config:validate([{Key, 1}])
        )
     || {Key, Nearest} <- [
            {listen_prot, listen_port},
            {contact_node, contact_nodes},
            {auth_keydir, auth_key_dir},
            {trust_mode, auth_trust_mode},
            {loglevel, log_level}
        ]
    ].

every_problem_is_reported_at_once_test() ->
    {error, Report} = barrel_p2p_config:validate([{nonsense, 1}, {listen_port, x}, {cookie_only_nodes, [a@b]}]),
    ?assertEqual([nonsense, listen_port, cookie_only_nodes], [Key || #{key := Key} <- Report]).

too_short_or_too_many_secrets_are_refused_test_() ->
    [
        ?_assertMatch({error, [#{key := Key, problem := invalid}]}, barrel_p2p_config:validate([{Key, Value}]))
     || {Key, Value} <- [
            {cluster_secret, "0123456789abcd\n\n"},
            {accepted_secrets, ["0123456789abcd\n\n"]},
            {accepted_secrets, [undefined]},
            {accepted_secrets, undefined},
            {accepted_secrets, lists:duplicate(9, <<"0123456789abcdef">>)}
        ]
    ].

cookie_only_nodes_is_refused_with_the_reason_test() ->
    {error, [#{problem := refused}] = Report} = barrel_p2p_config:validate([{cookie_only_nodes, ['c@*']}]),
    Text = unicode:characters_to_list(barrel_p2p_config:format_error(Report)),
    ?assertNotEqual(nomatch, string:find(Text, "without proof of their key")).

strict_without_authentication_is_refused_test() ->
    ?assertMatch(
        {error, [#{key := auth_enabled, problem := conflict}]},
        barrel_p2p_config:validate([{auth_enabled, false}, {auth_trust_mode, strict}])
    ),
    ?assertMatch({ok, _, []}, barrel_p2p_config:validate([{auth_enabled, false}])),
    ?assertMatch({ok, _, []}, barrel_p2p_config:validate([{auth_trust_mode, strict}])).

keep_alive_may_be_longer_than_the_idle_timeout_test() ->
    ?assertMatch({ok, _, []}, barrel_p2p_config:validate([{keep_alive_ms, 20000}])).

each_conflict_is_reported_test() ->
    {error, Report} = barrel_p2p_config:validate([
        {auth_enabled, false}, {auth_trust_mode, strict}, {path_watchdog_ms, 1}
    ]),
    ?assertEqual([auth_enabled, path_watchdog_ms], [Key || #{key := Key} <- Report]).

settings_of_the_published_api_are_accepted_test() ->
    Quic = [{dist, [{nodes, [{a@b, {"192.0.2.1", 4433}}]}, {verify, verify_none}]}],
    ?assertMatch({ok, _, []}, barrel_p2p_config:validate([{quic, Quic}])),
    ?assertMatch({ok, _, [{cookie_only_nodes, _}]}, barrel_p2p_config:validate([{cookie_only_nodes, []}])),
    ?assertMatch({ok, _, []}, barrel_p2p_config:validate([{replicated_maps, [{sessions, #{scan_ms => 5000}}]}])),
    ?assertNot(is_map_key(scan_ms, barrel_p2p_map_settings:with_defaults(#{scan_ms => 5000}))).

the_path_watchdog_must_lie_between_keep_alive_and_idle_timeout_test() ->
    Watch = fun(Others) -> barrel_p2p_config:validate([{path_watchdog_ms, 2000} | Others]) end,
    ?assertMatch({ok, #{path_watchdog_ms := 2000}, []}, Watch([])),
    [
        ?assertMatch({error, [#{key := path_watchdog_ms, problem := conflict}]}, Watch([Other]))
     || Other <- [{keep_alive_ms, 1001}, {idle_timeout_ms, 3999}, {migration_enabled, false}]
    ].

distance_is_the_number_of_edits_test() ->
    ?assertEqual(0, barrel_p2p_spelling:distance("same", "same")),
    ?assertEqual(3, barrel_p2p_spelling:distance("kitten", "sitting")),
    ?assertEqual(3, barrel_p2p_spelling:distance("", "abc")),
    ?assertEqual(3, barrel_p2p_spelling:distance("abc", "")),
    ?assertEqual(1, barrel_p2p_spelling:distance("abc", "ab")),
    ?assertEqual(2, barrel_p2p_spelling:distance("ab", "ba")).

distance_is_symmetric_and_obeys_the_triangle_inequality_test() ->
    Words = ["", "a", "ab", "ba", "listen_port", "listen_ip", "log_level", "prwl"],
    D = fun barrel_p2p_spelling:distance/2,
    [?assertEqual(D(A, B), D(B, A)) || A <- Words, B <- Words],
    [?assert(D(A, C) =< D(A, B) + D(B, C)) || A <- Words, B <- Words, C <- Words].

%%%===================================================================
%%% Directories
%%%===================================================================

default_directories_hold_the_node_name_test() ->
    Dir = barrel_p2p_config:get(auth_key_dir, 'a@b.example'),
    ?assertEqual(absolute, filename:pathtype(Dir)),
    ?assertEqual([<<"data">>, <<"a@b.example">>, <<"keys">>], last_parts(3, Dir)),
    ?assertEqual(Dir, barrel_p2p_config:get(auth_key_dir, <<"a@b.example">>)),
    ?assertEqual([<<"x@y">>, <<"quic">>], last_parts(2, barrel_p2p_config:get(quic_cert_dir, x@y))),
    ?assertEqual([<<"x@y">>, <<"maps">>], last_parts(2, barrel_p2p_config:get(barrel_p2p_map_data_dir, x@y))).

a_configured_directory_is_used_as_it_is_test() ->
    with_env([{auth_key_dir, "/etc/node/keys"}], fun() ->
        ?assertEqual(<<"/etc/node/keys">>, barrel_p2p_config:get(auth_key_dir, a@b)),
        ?assert(barrel_p2p_config:configured(auth_key_dir)),
        ?assertNot(barrel_p2p_config:configured(quic_cert_dir))
    end).

a_relative_directory_does_not_move_with_the_current_one_test() ->
    with_env([{auth_key_dir, "keys"}], fun() ->
        Before = barrel_p2p_config:get(auth_key_dir, a@b),
        {ok, Cwd} = file:get_cwd(),
        ok = file:set_cwd("/"),
        try
            ?assertEqual(Before, barrel_p2p_config:get(auth_key_dir, a@b))
        after
            ok = file:set_cwd(Cwd)
        end
    end).

the_release_root_is_used_if_it_contains_code_and_boot_file_test() ->
    with_dir(fun(Dir) ->
        Library = filename:join([Dir, "lib", "barrel_p2p-0.1.0"]),
        ok = filelib:ensure_dir(filename:join(Library, "x")),
        ?assertEqual(Dir, barrel_p2p_config_dirs:base_dir({Library, Dir}, "/cwd")),
        %% A boot file of another installation.
        ?assertEqual("/cwd", barrel_p2p_config_dirs:base_dir({Library, "/usr"}, "/cwd")),
        %% A checkout, whose code is not under lib.
        ?assertEqual("/cwd", barrel_p2p_config_dirs:base_dir({filename:join(Dir, "barrel_p2p"), Dir}, "/cwd")),
        ?assertEqual("/cwd", barrel_p2p_config_dirs:base_dir(none, "/cwd"))
    end).

the_release_root_may_be_reached_by_a_link_test() ->
    with_dir(fun(Dir) ->
        Root = filename:join(Dir, "v1"),
        Link = filename:join(Dir, "current"),
        Library = filename:join([Root, "lib", "barrel_p2p-0.1.0"]),
        ok = filelib:ensure_dir(filename:join(Library, "x")),
        ok = file:make_symlink(Root, Link),
        ?assertEqual(Link, barrel_p2p_config_dirs:base_dir({Library, Link}, "/cwd"))
    end).

a_safe_runtime_directory_is_used_test() ->
    with_dir(fun(Dir) ->
        Uid = uid(Dir),
        ok = file:change_mode(Dir, 8#700),
        Expected = filename:join(list_to_binary(Dir), <<"barrel_p2p">>),
        ?assertEqual(Expected, barrel_p2p_config_dirs:discovery_dir(Dir, "/var/tmp", Uid)),
        Other = list_to_binary("/var/tmp/barrel_p2p-" ++ integer_to_list(Uid)),
        ok = file:change_mode(Dir, 8#755),
        ?assertEqual(Other, barrel_p2p_config_dirs:discovery_dir(Dir, "/var/tmp", Uid)),
        ok = file:change_mode(Dir, 8#700),
        ?assertEqual(
            list_to_binary("/var/tmp/barrel_p2p-" ++ integer_to_list(Uid + 1)),
            barrel_p2p_config_dirs:discovery_dir(Dir, "/var/tmp", Uid + 1)
        ),
        ?assertEqual(Other, barrel_p2p_config_dirs:discovery_dir(filename:join(Dir, "none"), "/var/tmp", Uid)),
        ?assertEqual(Other, barrel_p2p_config_dirs:discovery_dir("relative", "/var/tmp", Uid))
    end).

without_proc_the_user_is_that_of_the_process_test() ->
    with_dir(fun(Dir) ->
        Uid = uid(Dir),
        ?assertEqual(Uid, barrel_p2p_config_dirs:uid(filename:join(Dir, "none"))),
        %% A failure gives 0 too, but is not kept.
        ?assertEqual(Uid, persistent_term:get({barrel_p2p_config_dirs, uid}))
    end).

%% A service and a login session have different environments, but share at least one directory.
a_service_and_a_login_session_share_a_directory_test() ->
    with_dir(fun(Dir) ->
        Uid = uid(Dir),
        ok = file:change_mode(Dir, 8#700),
        Login = filename:join(list_to_binary(Dir), <<"barrel_p2p">>),
        Service = list_to_binary("/var/tmp/barrel_p2p-" ++ integer_to_list(Uid)),
        Dirs = fun(Runtime, Default) -> barrel_p2p_config_dirs:user_dirs(Runtime, Default, "/var/tmp", Uid) end,
        ?assertEqual([Login, Service], Dirs(Dir, Dir)),
        ?assertEqual([Service, Login], Dirs(false, Dir)),
        %% The runtime directory of another user, as after sudo.
        ?assertEqual([Service, Login], Dirs("/", Dir)),
        ?assertEqual([Service], Dirs(false, filename:join(Dir, "none"))),
        %% A custom runtime directory.
        ?assertEqual([Login, Service], Dirs(Dir, "/run"))
    end).

without_a_runtime_directory_it_is_below_the_temporary_one_test() ->
    ?assertEqual(<<"/var/tmp/barrel_p2p-7">>, barrel_p2p_config_dirs:discovery_dir(false, "/var/tmp", 7)),
    ?assertEqual(<<"/tmp/barrel_p2p-7">>, barrel_p2p_config_dirs:discovery_dir(false, false, 7)),
    ?assertEqual(<<"/tmp/barrel_p2p-7">>, barrel_p2p_config_dirs:discovery_dir(false, "relative", 7)).

%%%===================================================================
%%% The environment and the flags
%%%===================================================================

a_change_at_run_time_is_visible_and_an_invalid_one_gives_the_default_test() ->
    with_env([{active_size, 9}], fun() ->
        ?assertEqual(9, barrel_p2p_config:get(active_size)),
        ok = application:set_env(barrel_p2p, active_size, none),
        ?assertEqual(5, barrel_p2p_config:get(active_size))
    end).

load_checks_the_environment_test() ->
    with_env([{active_size, 9}], fun() ->
        ?assertMatch({ok, #{active_size := 9, passive_size := 30}}, barrel_p2p_config:load())
    end),
    with_env([{activesize, 9}], fun() ->
        ?assertMatch({error, [#{key := activesize, nearest := active_size}]}, barrel_p2p_config:load())
    end).

flags_win_over_the_environment_test_() ->
    Flags = ["-barrel_p2p_dist_port", "4711", "-barrel_p2p_dist_cert_dir", "/certs", "-barrel_p2p", "listen_port", "1"],
    test_vm:test(Flags, fun(Vm) ->
        ?assertMatch(
            {ok, #{listen_port := 4711, quic_cert_dir := <<"/certs">>}}, test_vm:call(Vm, barrel_p2p_config, load, [])
        ),
        ?assertEqual(4711, test_vm:call(Vm, barrel_p2p_config, get, [listen_port])),
        ?assertEqual(<<"/certs">>, test_vm:call(Vm, barrel_p2p_config, get, [quic_cert_dir, a@b])),
        ?assert(test_vm:call(Vm, barrel_p2p_config, configured, [listen_port]))
    end).

a_port_flag_that_is_not_a_number_is_an_error_of_listen_port_test_() ->
    test_vm:test(["-barrel_p2p_dist_port", "many"], fun(Vm) ->
        ?assertMatch(
            {error, [#{key := listen_port, problem := invalid, value := "many"}]},
            test_vm:call(Vm, barrel_p2p_config, load, [])
        )
    end).

a_setting_on_the_command_line_is_an_erlang_term_test_() ->
    test_vm:test(["-barrel_p2p", "contact_nodes", "['a@b']"], fun(Vm) ->
        ?assertMatch({ok, #{contact_nodes := ['a@b']}}, test_vm:call(Vm, barrel_p2p_config, load, []))
    end).

%%%===================================================================
%%% Internal
%%%===================================================================

is_placeholder({node_dir, _}) -> true;
is_placeholder(user_dir) -> true;
is_placeholder(_) -> false.

%% The keys of the published 0.1 configuration that are now ignored.
legacy_keys() ->
    [
        auth_timestamp_window,
        barrel_p2p_map_scan_ms,
        base_backoff_ms,
        churn_window_ms,
        dist_cookie,
        max_fail_count,
        member_heartbeat_ms,
        member_skew_ms,
        member_ttl_ms,
        passive_cleanup_period,
        passive_max_age_ms,
        pending_timeout_ms,
        proxy_cast_max_in_flight,
        reminder_data_dir,
        reminder_scan_ms,
        reminder_tombstone_ttl_ms,
        route_cache_sweep_period_ms,
        router_max_in_flight
    ].

last_parts(N, Path) ->
    Parts = filename:split(Path),
    lists:nthtail(length(Parts) - N, Parts).

with_env(Env, Fun) ->
    _ = application:load(barrel_p2p),
    Before = application:get_all_env(barrel_p2p),
    try
        [ok = application:set_env(barrel_p2p, Key, Value) || {Key, Value} <- Env],
        Fun()
    after
        [application:unset_env(barrel_p2p, Key) || {Key, _} <- application:get_all_env(barrel_p2p)],
        [application:set_env(barrel_p2p, Key, Value) || {Key, Value} <- Before]
    end.

with_dir(Fun) ->
    Name = lists:concat(["barrel_p2p_config_", os:getpid(), "_", erlang:unique_integer([positive])]),
    Dir = filename:join(os:getenv("TMPDIR", "/tmp"), Name),
    ok = file:make_dir(Dir),
    try
        Fun(Dir)
    after
        ok = file:del_dir_r(Dir)
    end.

uid(Path) ->
    {ok, Info} = file:read_file_info(Path, [raw]),
    element(13, Info).
