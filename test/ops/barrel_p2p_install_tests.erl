%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The installers, on the files of projects. `make foreign' builds and boots their releases.
-module(barrel_p2p_install_tests).

-include_lib("eunit/include/eunit.hrl").

-define(CARRIER, "-epmd_module barrel_p2p_epmd -proto_dist barrel_p2p\n-start_epmd false\n").
-define(HEADING, "## Distribution over barrel_p2p\n").
-define(PROFILE,
    ?HEADING ?CARRIER "-kernel connect_all true\n-kernel prevent_overlapping_partitions false\n"
    "-kernel net_ticktime 60\n"
).
-define(VM_ARGS, "rel/vm.args.eex").
-define(RELEASE, "{release, {shop, \"1\"}, [shop]}").
-define(TOOL, {copy, "{{barrel_p2p}}/priv/relx/barrel_p2p", "bin/barrel_p2p"}).
-define(START, {template, "{{barrel_p2p}}/priv/relx/start", "bin/{{release_name}}"}).
-define(ERL_CALL, {copy, "{{barrel_p2p}}/priv/relx/erl_call", "erts-{{erts_vsn}}/bin/erl_call"}).

%%%===================================================================
%%% mix, and flags
%%%===================================================================

a_mix_project_gets_the_profile_and_the_tool_test() ->
    {ok, Report, Changed} = mix(#{}),
    ?assertMatch(
        #{
            ?VM_ARGS := ?PROFILE,
            "rel/remote.vm.args.eex" := ?HEADING ?CARRIER "-kernel connect_all false\n" ++ _,
            "rel/overlays/bin/barrel_p2p" := "#!/bin/sh" ++ _
        },
        Changed
    ),
    assert_contains(Report, "token create --authority ~/").

the_directories_of_development_nodes_are_ignored_once_test_() ->
    [
        ?_assertEqual(New, maps:get(".gitignore", element(3, mix(#{".gitignore" => Old})), Old))
     || {Old, New} <- [
            {"/_build/\n", "/_build/\n/data/*@*\n"},
            {"/data/seeds.csv", "/data/seeds.csv\n/data/*@*\n"},
            {"data/\r\n", "data/\r\n"}
        ]
    ].

a_release_of_an_umbrella_that_lacks_the_library_is_named_test() ->
    Umbrella = #{
        "mix.exs" =>
            "apps_path: \"apps\", releases: [\n"
            "  front: [applications: [web: :permanent]],\n"
            "  edge: [include_executables_for: [:unix], applications: [proxy: :permanent]]]",
        "apps/core/mix.exs" => "app: :core, deps: [{:barrel_p2p, path: \"..\"}]",
        "apps/web/mix.exs" => "app: :web, deps: [{:core, in_umbrella: true}]",
        "apps/proxy/mix.exs" => "app: :proxy, deps: [] # {:barrel_p2p, path: \"..\"}"
    },
    {failed, Report, Changed} = mix(Umbrella),
    assert_contains(Report, "would not boot with its flags: edge;"),
    Wrap = fun(_File, Flags) ->
        "<%= if Map.has_key?(@release.applications, :barrel_p2p) do %>\n" ++ Flags ++ "<% end %>\n"
    end,
    Wrapped = maps:map(Wrap, maps:with([?VM_ARGS, "rel/remote.vm.args.eex"], Changed)),
    ?assertMatch({ok, _, _}, mix(maps:merge(Umbrella, Wrapped))).

a_release_outside_an_umbrella_may_list_other_applications_test() ->
    Project = "app: :shop, releases: [shop: [applications: [ra: :load]]]",
    ?assertMatch({ok, _, _}, mix(#{"mix.exs" => Project})).

another_carrier_is_removed_and_the_rest_is_kept_test_() ->
    [
        ?_assertEqual(Kept ++ ?PROFILE, changed(?VM_ARGS, mix(#{?VM_ARGS => Old})))
     || {Old, Kept} <- [
            {"+Q 1024", "+Q 1024\n\n"},
            {"-proto_dist inet6_tcp\n", ""},
            {"+Q 1024\r\n-proto_dist inet_tls\n", "+Q 1024\r\n\n"},
            {"+Q 1024 -proto_dist a b -heart # caf\303\251\n", "+Q 1024 -heart # caf\303\251\n\n"},
            {"-start_epmd true -epmd_module Elixir.My.Epmd\n", ""},
            {?CARRIER "-proto_dist barrel_p2p\n", ""},
            {"##-proto_dist a -kernel net_ticktime 5\n", "##-proto_dist a -kernel net_ticktime 5\n\n"}
        ]
    ].

the_settings_of_the_project_are_not_overridden_test() ->
    Result = mix(#{
        ?VM_ARGS => "-connect_all false\n",
        "config/config.exs" => "config :kernel, net_ticktime: 20\n# prevent_overlapping_partitions"
    }),
    ?assertEqual(
        "-connect_all false\n\n" ?HEADING ?CARRIER "-kernel prevent_overlapping_partitions false\n",
        changed(?VM_ARGS, Result)
    ).

a_setting_of_the_runtime_configuration_is_not_overridden_test() ->
    Result = mix(#{"config/runtime.exs" => "config :kernel, net_ticktime: 20"}),
    ?assertEqual(nomatch, string:find(changed(?VM_ARGS, Result), "net_ticktime")).

the_commands_name_the_port_of_the_project_test_() ->
    [
        ?_test(begin
            {ok, Report, _} = mix(#{File => Text}),
            assert_contains(Report, "(?s),web3" ++ Expected)
        end)
     || {File, Text, Expected} <- [
            {?VM_ARGS, "-kernel inet_dist_listen_min 9000", ":9000 .*UDP port 9000"},
            {"config/prod.exs", "config :kernel, inet_dist_listen_min: 4370", ":4370 .*port 4370"},
            {?VM_ARGS, "-barrel_p2p listen_port 9200 -kernel inet_dist_listen_min $P", ":9200 .*port 9200"},
            {"config/runtime.exs", "config :barrel_p2p,\n  listen_port: 9300", ":9300 .*port 9300"},
            {"config/runtime.exs", "config :barrel_p2p, listen_port: port()", ":PORT "},
            {"config/sys.config", "[{barrel_p2p, [{a, []}, {listen_port, 9400}]}].", ":9400 "},
            {"config/sys.config", "[{barrel_p2p, []}, {web, [{listen_port, 80}]}].", " .*port 9100"},
            {?VM_ARGS, "# -kernel inet_dist_listen_min 9000", " .*UDP port 9100"}
        ]
    ].

a_carrier_is_removed_from_the_environment_test_() ->
    [
        ?_assertEqual(New, changed(File, mix(#{File => Old})))
     || {File, Old, New} <- [
            {"rel/env.sh.eex", "export ERL_AFLAGS=\"-proto_dist inet6_tcp\"\n", "export ERL_AFLAGS=\"\"\n"},
            {"rel/env.sh.eex", "ERL_FLAGS=\"-proto_dist a $ERL_FLAGS\"", "ERL_FLAGS=\"$ERL_FLAGS\""},
            {"Dockerfile", "ENV ERL_AFLAGS \"+S 1 -proto_dist a +Q 9\"", "ENV ERL_AFLAGS \"+S 1 +Q 9\""},
            {"fly.toml", "ERL_AFLAGS = '-proto_dist a -start_epmd false'", "ERL_AFLAGS = ''"}
        ]
    ].

a_file_that_is_unsafe_to_edit_stays_and_its_lines_are_shown_test_() ->
    [
        ?_test(begin
            {failed, Report, Changed} = mix(#{File => Text}),
            ?assertNot(is_map_key(File, Changed)),
            assert_contains(Report, "TO DO " ++ File ++ ".*\n    .*-proto_dist")
        end)
     || {File, Text} <- [
            {?VM_ARGS, "-args_file other.args\n"},
            {?VM_ARGS, "-extra word\n"},
            {?VM_ARGS, "-proto_dist <%= carrier %>\n"},
            {?VM_ARGS, "-proto_dist\n  inet_tls\n"},
            {?VM_ARGS, "<%= if tls do %>\n-proto_dist inet_tls\n<% end %>\n"},
            {"rel/env.sh.eex", "export ERL_AFLAGS=\"-proto_dist inet${V}_tcp\"\n"},
            {"Dockerfile", "ENV ERL_AFLAGS -proto_dist inet6_tcp\n"}
        ]
    ].

another_directory_of_templates_is_left_to_the_user_test() ->
    {failed, Report, Changed} = mix(#{"mix.exs" => "[rel_templates_path: path()]"}),
    ?assertEqual(["config/config.exs"], maps:keys(Changed)),
    assert_contains(Report, "-dist_listen false").

a_file_that_cannot_be_read_is_reported_test() ->
    {failed, Report, _} = mix(#{"rel" => "a file"}),
    assert_contains(Report, "TO DO rel/vm.args.eex: not a directory").

%%%===================================================================
%%% rebar3
%%%===================================================================

an_application_without_a_release_gets_one_test() ->
    Result = rebar("% no newline", #{}),
    ?assertMatch(
        [
            {deps, [{barrel_p2p, {git, _, _}}]},
            {relx, [{release, {shop, "1"}, [shop]}, {mode, prod}, {overlay, [?TOOL, ?ERL_CALL]}]},
            {shell, _},
            {eunit_opts, _},
            {ct_opts, _}
        ],
        terms(changed("rebar.config", Result))
    ),
    assert_contains(changed("src/shop.app.src", Result), "\\[kernel, stdlib, barrel_p2p\\]"),
    assert_contains(changed("config/vm.args", Result), "^-sname shop\n-setcookie \\w{64}\n").

comments_and_layout_are_kept_test() ->
    Before = "%% caf\303\251 {relx, [\n{deps, [barrel_p2p]}.\n{relx, [" ?RELEASE ",\n"
        "\t{overlay, [\n\t\t{mkdir, \"]\303\251\"}",
    After = " % logs ]\n\t]}]}.\n",
    Added = ",\n\t\t{copy, \"{{barrel_p2p}}/priv/relx/barrel_p2p\", \"bin/barrel_p2p\"}"
        ",\n\t\t{template, \"{{barrel_p2p}}/priv/relx/start\", \"bin/{{release_name}}\"}",
    [Edited, _Appended] = string:split(changed("rebar.config", rebar(Before ++ After, #{})), "\n{shell"),
    ?assertEqual(Before ++ Added ++ After, Edited).

each_profile_gets_its_flags_and_only_one_with_erts_gets_erl_call_test() ->
    Config =
        "{relx, [" ?RELEASE ", {mode, dev}, {vm_args, \"./dev.args\"}]}.\n"
        "{profiles, [{test, []}, {prod, [{relx, [{mode, prod}, {vm_args_src, \"prod.args\"}]}]}]}.",
    {ok, _, Changed} = rebar(Config, #{"dev.args" => "-sname a\n", "prod.args" => "-name ${N}\n"}),
    ?assertMatch(
        [
            {relx, [_, _, _, {overlay, [?TOOL, ?START]}]},
            {profiles, [{test, []}, {prod, [{relx, [_, _, {overlay, [?ERL_CALL]}]}]}]},
            {deps, _}
            | _Shells
        ],
        terms(map_get("rebar.config", Changed))
    ),
    ?assertMatch(#{"dev.args" := "-sname a\n\n" ?PROFILE}, Changed),
    ?assertMatch(#{"prod.args" := "-name ${N}\n\n" ?PROFILE}, Changed).

each_profile_keeps_the_settings_of_its_own_configuration_test() ->
    Config =
        "{relx, [" ?RELEASE "]}.\n"
        "{profiles, [{prod, [{relx, [{vm_args, \"prod.args\"}, {sys_config, \"prod.config\"}]}]}]}.",
    Result = rebar(Config, #{
        "config/sys.config" => "[{kernel, [{connect_all, false}]}].",
        "prod.config" => "[{kernel, [{net_ticktime, 120}]}].",
        "prod.args" => "-sname a\n"
    }),
    assert_contains(changed("config/vm.args", Result), "net_ticktime 60"),
    assert_contains(changed("prod.args", Result), "connect_all true"),
    ?assertEqual(nomatch, string:find(changed("prod.args", Result), "net_ticktime")).

a_vm_args_with_a_computed_path_is_not_created_test() ->
    Overlay = "{overlay, [{copy, \"{{site}}/vm.args\", \"releases/1/vm.args\"}]}",
    {failed, Report, Changed} = rebar("{relx, [" ?RELEASE ", " ++ Overlay ++ "]}.", #{}),
    Configs = ["config/shell.config", "config/sys.config", "config/test.config"],
    ?assertEqual(Configs ++ ["rebar.config", "src/shop.app.src"], lists:sort(maps:keys(Changed))),
    assert_contains(Report, "TO DO {{site}}/vm.args").

the_start_script_of_the_project_is_not_replaced_test_() ->
    [
        ?_test(begin
            {_, _, #{"rebar.config" := Config}} = rebar("{relx, [" ?RELEASE ", " ++ Option ++ "]}.", #{}),
            ?assertEqual(nomatch, string:find(Config, "relx/start"))
        end)
     || Option <- ["{generate_start_script, false}", "{overlay, [{copy, \"run\", \"bin/shop\"}]}"]
    ].

a_release_that_is_unsafe_to_edit_is_left_to_the_user_test_() ->
    [
        ?_test(begin
            {failed, Report, Changed} = rebar(Config, Files),
            ?assertEqual(Config, hd(string:split(maps:get("rebar.config", Changed, Config), "\n{shell"))),
            assert_contains(Report, "priv/relx/barrel_p2p")
        end)
     || {Config, Files} <- [
            {"", #{"relx.config" => ?RELEASE "."}},
            {"", #{"rebar.config.script" => "[{relx, []} | CONFIG]."}},
            {"", #{"apps/b/src/b.app.src" => "{application, b, []}."}},
            {"{relx, [{release, {shop, \"1\"}, [shop], [{overlay, []}]}]}.", #{}},
            {"{profiles, [{prod, [{deps, [barrel_p2p]}]}]}.", #{}},
            {"{relx, [" ?RELEASE " | []]}.", #{}}
        ]
    ].

a_wrong_directory_or_a_broken_file_is_an_error_test_() ->
    [
        ?_test(begin
            {error, Why, Changed} = install(Files, Subdir),
            ?assertEqual(#{}, Changed),
            assert_contains(Why, Expected)
        end)
     || {Files, Subdir, Expected} <- [
            {#{"rebar.config" => "{deps, [}."}, ".", "rebar.config: 1: syntax error"},
            {#{"mix.exs" => "apps_path: 1", "apps/a/mix.exs" => "build_path: 1"}, "apps/a", "umbrella"}
        ]
    ].

%%%===================================================================
%%% The mode
%%%===================================================================

a_new_mix_project_gets_the_mode_before_its_own_configuration_test_() ->
    File = "config/config.exs",
    Line =
        "import Config\n\n"
        "config :barrel_p2p, mode: if(config_env() in [:dev, :test], do: :development, else: :production)\n",
    [
        ?_assertEqual(Line, changed(File, mix(#{}))),
        ?_assertEqual(
            "# min_members\n" ++ Line ++ "import_config \"a.exs\"\n",
            changed(File, mix(#{File => "# min_members\nimport Config\nimport_config \"a.exs\"\n"}))
        )
    ].

a_new_rebar3_project_gets_the_mode_in_its_configuration_test_() ->
    Setting = "{mode, production}",
    Section = "{barrel_p2p, [" ++ Setting ++ "]}",
    [
        ?_assertEqual(lists:flatten(New), changed(File, rebar("", #{File => Old})))
     || File <- ["config/sys.config", "config/sys.config.src"],
        {Old, New} <- [
            {"", ["[\n    ", Section, "\n].\n"]},
            {"[ % none\n].", ["[", Section, " % none\n]."]},
            {"[\n  {shop, [{a, ${A}}]}\n].", ["[\n  ", Section, ",\n  {shop, [{a, ${A}}]}\n]."]},
            {"% [{barrel_p2p, []}]\n[\"a\"].", ["% [{barrel_p2p, []}]\n[", Section, ", \"a\"]."]},
            {"[{a, []}, {barrel_p2p, []}].", ["[{a, []}, ", Section, "]."]},
            {"[{barrel_p2p,\n [{a, 1}]}].", ["[{barrel_p2p,\n [", Setting, ", {a, 1}]}]."]}
        ]
    ].

each_profile_gets_the_mode_test() ->
    Config = "{relx, [" ?RELEASE "]}.\n{profiles, [{prod, [{relx, [{sys_config, \"./p.config\"}]}]}]}.",
    Result = rebar(Config, #{"p.config" => "[].\n"}),
    [
        ?assertEqual([[{barrel_p2p, [{mode, production}]}]], terms(changed(File, Result)))
     || File <- ["config/sys.config", "p.config"]
    ].

a_project_with_the_carrier_or_min_members_gets_only_advice_test_() ->
    [
        ?_test(begin
            {_, Report, Changed} = Install(#{File => Text}),
            assert_contains(Report, "NOTE this project has no mode.*\n.*mode.*production"),
            ?assertEqual(nomatch, re:run(maps:values(Changed), "production|development"))
        end)
     || Install <- [
            fun(Files) -> mix(Files#{"mix.exs" => "{:libcluster, \"~> 3.0\"}"}) end,
            fun(Files) -> rebar("", Files) end,
            fun(Files) -> install(Files, ".") end
        ],
        {File, Text} <- [
            {?VM_ARGS, ?PROFILE},
            {"config/vm.args", "-args_file priv/barrel_p2p_drop_in.args\n"},
            {"config/vm.args", "-barrel_p2p min_members 2\n"},
            {"config/runtime.exs", "config :barrel_p2p, min_members: 2"},
            {"config/sys.config", "[{barrel_p2p, [{min_members, 1}]}]."}
        ]
    ].

the_mode_is_shown_where_it_cannot_be_written_test_() ->
    Relx = fun(Option) -> #{"rebar.config" => "{relx, [" ?RELEASE ", " ++ Option ++ "]}."} end,
    [
        ?_test(begin
            {failed, _, Report, Changed} = install_twice(Files, "."),
            assert_contains(Report, "mode.*production"),
            ?assertEqual(nomatch, string:find(maps:values(Changed), "production"))
        end)
     || Files <- [
            #{"gleam.toml" => ""},
            #{"mix.exs" => "config_path: path()"},
            Relx("{sys_config, false}"),
            Relx("{sys_config, \"generated.config\"}"),
            (Relx("{mode, prod}"))#{"config/sys.config.src" => "[{barrel_p2p, ${SETTINGS}}]."}
        ]
    ].

shells_and_tests_get_development_and_keep_their_settings_test_() ->
    Development = {barrel_p2p, [{mode, development}]},
    Relx = "{relx, [" ?RELEASE ", {sys_config, \"./config/sys.config\"}]}.\n",
    Files = #{"config/sys.config" => "[].\n", "own.config" => "[{shop, [{mode, fast}]}].\n"},
    Including = ["config/sys.config", Development],
    Own = [Development, {shop, [{mode, fast}]}],
    [
        ?_test(begin
            Result = rebar(Config, Files),
            ?assertEqual([Expected], terms(changed(File, Result))),
            assert_contains(changed("rebar.config", Result), File)
        end)
     || {Config, File, Expected} <- [
            {"", "config/shell.config", [Development]},
            {Relx, "config/test.config", [Development]},
            {Relx, "config/shell.config", Including},
            {"{shell, [{config, \"config/sys.config\"}]}.", "config/shell.config", Including},
            {"{shell, [{config, \"own.config\"}]}.", "own.config", Own},
            {"{ct_opts, [{sys_config, [\"own.config\"]}]}.", "own.config", Own}
        ]
    ].

the_idle_stops_of_fly_are_reported_test_() ->
    [
        ?_assertMatch({Status, _, _}, mix(#{"fly.toml" => "  auto_stop_machines = " ++ Value}))
     || {Status, Value} <- [{failed, "'stop'"}, {failed, "\"suspend\""}, {failed, "true"}, {ok, "'off'"}]
    ].

a_library_that_joins_nodes_is_reported_at_the_first_run_test_() ->
    [
        ?_test(begin
            {ok, ok, Report, _} = install_twice(#{"mix.exs" => Dependency}, "."),
            assert_contains(Report, "NOTE mix.exs: .*min_members to a number")
        end)
     || Dependency <- ["{:libcluster, \"~> 3.0\"}", "{:dns_cluster, \"~> 0.2\"}"]
    ].

%%%===================================================================
%%% Cookies
%%%===================================================================

a_guessable_cookie_is_replaced_test_() ->
    [
        ?_test(begin
            {ok, Report, _} = Result = rebar("", #{"config/vm.args" => Before ++ Cookie ++ After}),
            Expected = ["^\\Q", Before, "\\E[0-9A-F]{64}\\Q", After, "\\E"],
            assert_contains(changed("config/vm.args", Result), Expected),
            assert_contains(Report, "old cookie could be guessed")
        end)
     || {Before, Cookie, After} <- [
            {"-sname shop\n\n-setcookie ", "shop_cookie", "\n\n+K true\n"},
            {"-setcookie ", "a_shop_with_a_long_name_2", "\r\n"},
            {"-sname shop -setcookie '", "Shop1", "' +K true # why\n"},
            {"-setcookie\t", "PLEASE_CHANGE_ME_BEFORE_USE", ""},
            {"-setcookie ${COOKIE:-", "shop_cookie", "}\n"}
        ]
    ].

any_other_cookie_stays_test_() ->
    [
        ?_assertEqual(Old ++ "\n" ?PROFILE, changed(?VM_ARGS, mix(#{?VM_ARGS => Old})))
     || Old <- [
            "-setcookie 4be1c0a97d3f52e86b01d9c7a3f4e528\n",
            "-setcookie ${COOKIE}\n",
            "-setcookie shop_${SUFFIX}\n",
            "-setcookie <%= cookie() %>\n",
            "-setcookie a@host 4be1c0a97d3f52e86b01d9c7a3f4e528\n",
            "# -setcookie shop\n"
        ]
    ].

an_installed_project_keeps_its_cookie_and_is_told_test() ->
    {failed, Report, Changed} = rebar("", #{"config/vm.args" => "-setcookie shop_cookie\n" ?PROFILE}),
    ?assertNot(is_map_key("config/vm.args", Changed)),
    assert_contains(Report, "TO DO config/vm.args: .*guesses this cookie").

%%%===================================================================
%%% What the user must change
%%%===================================================================

each_trap_is_reported_once_until_it_is_removed_test_() ->
    [
        {File ++ ": " ++ Cause, ?_test(begin
            {failed, Report, _} = mix(#{File => Trap}),
            assert_contains(Report, ["TO DO ", File, ": .*", Cause]),
            ?assertMatch([_], binary:matches(Report, <<"TO DO ">>)),
            ?assertMatch({ok, _, _}, mix(#{File => Mended}))
        end)}
     || {File, Cause, Trap, Mended} <- [
            {"Dockerfile", "Rust", "# no Rust\nRUN mix release", "RUN apk add cargo\nRUN mix release"},
            {"ops/app.Dockerfile", "Rust", "RUN rebar3 as prod tar", "COPY release /app"},
            {"Dockerfile", "remove", "  ENV ERL_AFLAGS -proto_dist inet6_tcp # IPv6", ""},
            {"entry.sh", "remove", "ERL_AFLAGS='-proto_dist inet_tls' caf\351", "# -proto_dist a"},
            {"bin/boot", "remove", "#!/bin/sh\nF=\"-proto_dist $P\"", "#!/bin/sh\n"},
            {"k8s/app.yaml", "remove", "value: -epmd_module my_epmd", "value: +Q 1024"},
            {"Procfile", "does not read", "web: mix phx.server", "web: bin/shop start"},
            {"start.sh", "does not read", "erl -name shop", "erl -name shop -args_file vm.args"},
            {"shop.service", "does not read", "Environment=RELEASE_VM_ARGS=/etc/vm.args", ""},
            {"rel/env.sh.eex", "name", "RELEASE_DISTRIBUTION=none", "RELEASE_DISTRIBUTION=name"},
            {"rel/env.sh.eex", "cookie", "RELEASE_COOKIE=\"${C:-shop}\"", "RELEASE_COOKIE=$(cat f)"},
            {"compose.yml", "cookie", "RELEASE_COOKIE: secret", "RELEASE_COOKIE: ${RELEASE_COOKIE}"},
            {"Dockerfile", "cookie", "ENV RELEASE_COOKIE shop", "ENV RELEASE_COOKIE $C"},
            {"mix.exs", "cookie", "cookie: \"shop_cookie\"", "cookie: System.get_env(\"C\")"},
            {"a.sh", "cookie", "echo '-setcookie shop' >>f", "  echo 'no -setcookie flag' >&2"},
            {"vars.config", "cookie", "{cookie, \"shop\"}.", "{cookie, \"${COOKIE}\"}."},
            {?VM_ARGS, "cookie", "-setcookie <%= @release.name %>_cookie", ""},
            {"rel/env.sh.eex", "listen_port", "F='-kernel inet_dist_listen_min $P'", ""},
            {?VM_ARGS, "no effect", "-erl_epmd_port 9", "-erl_epmd_port 9 -barrel_p2p listen_port 9"},
            {"Dockerfile", "UDP", "EXPOSE 4369 9100", "EXPOSE 4369 9100/udp"}
        ]
    ].

dependencies_builds_and_documents_are_not_reviewed_test() ->
    Files = [
        "deps/a/run.sh", "_build/a.sh", "out/releases/start_erl.data", "out/a.sh",
        "other/mix.exs", "other/a.sh", "NOTES", "a.md"
    ],
    ?assertMatch({ok, _, _}, mix(maps:from_keys(Files, "erl -proto_dist inet_tls"))).

a_runner_that_ignores_vm_args_is_reported_test_() ->
    Own = "{relx, [" ?RELEASE ", {overlay, [{template, \"launch\", \"bin/shop\"}]}]}.",
    [
        ?_assertMatch({Status, _, _}, rebar(Config, Files))
     || {Status, Config, Files} <- [
            {failed, Own, #{"launch" => "exec erlexec"}},
            {ok, Own, #{"launch" => "exec erlexec -args_file $DIR/vm.args"}},
            {failed, "{relx, [" ?RELEASE ", {generate_start_script, false}]}.", #{}},
            {failed, "{deps, [cuttlefish]}.", #{}},
            {ok, "{deps, [cuttlefish]}.", #{"priv/vm.schema" => "{default, barrel_p2p_epmd}"}}
        ]
    ].

%%%===================================================================
%%% Encodings and line ends
%%%===================================================================

%% The installer edits each file of these projects. None needs a random cookie.
edited_projects() ->
    Cookie = "-setcookie 4be1c0a97d3f52e86b01d9c7a3f4e528\n",
    Mix = #{
        ?VM_ARGS => "# grün\n+Q 1024\n-proto_dist inet_tls\n",
        "rel/env.sh.eex" => "export ERL_AFLAGS=\"-proto_dist inet6_tcp\"\n",
        "config/config.exs" => "import Config\nconfig :kernel, net_ticktime: 20\n",
        ".gitignore" => "/_build/\n"
    },
    Rebar = #{
        "rebar.config" => "%% grün\n{relx, [\n    " ?RELEASE "\n]}.\n",
        "src/shop.app.src" => "{application, shop, [\n    {applications, [kernel]}\n]}.\n",
        "config/vm.args" => "-sname shop\n" ++ Cookie,
        "config/sys.config" => "[\n    {shop, [{name, \"名前\"}]}\n].\n"
    },
    [{Mix, #{"mix.exs" => ""}}, {Rebar, #{}}].

each_encoding_gives_the_clean_result_with_its_own_line_ends_test_() ->
    [
        {timeout, 60, ?_test(begin
            {ok, _, Clean} = install(save(Project, Others, utf8, "\n"), "."),
            ?assertEqual([], maps:keys(Project) -- maps:keys(Clean)),
            {ok, Report, Changed} = install(save(Project, Others, Encoding, End), "."),
            WithEnds = fun(_File, Text) -> lists:append(string:replace(Text, "\n", End, all)) end,
            ?assertEqual(maps:merge(Clean, maps:map(WithEnds, maps:with(maps:keys(Project), Clean))), Changed),
            ?assertEqual(Encoding =:= utf8, string:find(Report, "byte order mark") =:= nomatch)
        end)}
     || {Project, Others} <- edited_projects(),
        Encoding <- [utf8, {marked, utf8}, {marked, {utf16, little}}, {marked, {utf16, big}}],
        End <- ["\n", "\r\n"]
    ].

a_file_in_another_encoding_is_named_before_any_file_changes_test_() ->
    [
        ?_test(begin
            Files = (save(Project, Others, utf8, "\n"))#{File := binary_to_list(Bytes)},
            with_project(Files, fun(Root) ->
                {error, Why} = barrel_p2p_install:run(Root, #{}),
                ?assertNotEqual(nomatch, string:prefix(Why, [File, " ", barrel_p2p_encoding:format_error(Cause)])),
                ?assertEqual(Files, read_all(Root))
            end)
        end)
     || {Project, Others} <- edited_projects(),
        {File, Text} <- maps:to_list(Project),
        {Bytes, Cause} <- encodings:refused(Text)
    ].

a_mark_is_removed_from_flags_that_need_no_other_change_test() ->
    ?assertEqual(?PROFILE, changed(?VM_ARGS, mix(#{?VM_ARGS => "\357\273\277" ?PROFILE}))).

a_file_that_is_only_reviewed_is_read_in_each_encoding_and_not_changed_test_() ->
    [
        ?_test(begin
            {failed, Report, Changed} = mix(#{"run.sh" => binary_to_list(Bytes)}),
            assert_contains(Report, "TO DO run.sh: remove -proto_dist.*\n    erl -proto_dist inet_tls\n"),
            ?assertNot(is_map_key("run.sh", Changed))
        end)
     || Bytes <- encodings:accepted("erl -proto_dist inet_tls\n")
    ].

a_reviewed_file_in_another_encoding_is_named_and_escaped_test() ->
    {failed, Report, _} = mix(#{"run.sh" => "caf\351\e -proto_dist a\n", "tool" => [0, 255]}),
    assert_contains(Report, "NOTE checked only as ASCII: run.sh is not UTF-8"),
    assert_contains(Report, "\\Qcaf\\x{E9}\\e -proto_dist a\\E"),
    ?assertEqual(nomatch, string:find(Report, "ASCII: tool")).

an_existing_tool_may_be_binary_test() ->
    {ok, Report, _} = mix(#{"rel/overlays/bin/barrel_p2p" => "#!/bin/sh\n" ++ [0, 255]}),
    assert_contains(Report, "keep rel/overlays/bin/barrel_p2p").

crlf_in_the_flags_of_relx_is_reported_test() ->
    {ok, Report, _} = rebar("", #{"config/vm.args" => "-sname shop\r\n"}),
    assert_contains(Report, "NOTE config/vm.args: .* CRLF").

a_syntax_error_in_rebar_config_is_named_with_its_line_test_() ->
    [
        ?_test(with_project(#{"rebar.config" => "{deps, []}.\n" ++ Text}, fun(Root) ->
            {error, Why} = barrel_p2p_install:run(Root, #{}),
            assert_contains(Why, "^rebar.config: 2: ")
        end))
     || Text <- ["{a, b}", "{a, b.", "{a, \"b}.", "{a, f()}."]
    ].

save(Project, Others, Encoding, End) ->
    Save = fun(_File, Text) -> binary_to_list(encodings:encode(string:replace(Text, "\n", End, all), Encoding)) end,
    maps:merge(Others, maps:map(Save, Project)).

%%%===================================================================
%%% Helpers
%%%===================================================================

mix(Files) ->
    install(maps:merge(#{"mix.exs" => ""}, Files), ".").

rebar(Config, Files) ->
    App = "{application, shop, [{vsn, \"1\"}, {applications, [kernel, stdlib]}]}.\n",
    install(Files#{"rebar.config" => Config, "src/shop.app.src" => App}, ".").

%% Returns the files that have changed. Asserts that a dry run and a second run change none.
install(Files, Subdir) ->
    {Status, Status, Report, Changed} = install_twice(Files, Subdir),
    {Status, Report, Changed}.

install_twice(Files, Subdir) ->
    with_project(Files, fun(Root) ->
        Dir = filename:join(Root, Subdir),
        {Status, _} = barrel_p2p_install:run(Dir, #{dry_run => true}),
        ?assertEqual(Files, read_all(Root)),
        {Status, Report} = barrel_p2p_install:run(Dir, #{}),
        Installed = read_all(Root),
        {Second, _} = barrel_p2p_install:run(Dir, #{}),
        ?assertEqual(Installed, read_all(Root)),
        {Status, Second, Report, maps:from_list(maps:to_list(Installed) -- maps:to_list(Files))}
    end).

with_project(Files, Fun) ->
    Name = lists:concat([?MODULE, "_", os:getpid(), "_", erlang:unique_integer([positive])]),
    Root = filename:join(os:getenv("TMPDIR", "/tmp"), Name),
    maps:foreach(fun(File, Text) -> write(filename:join(Root, File), Text) end, Files),
    try
        Fun(Root)
    after
        ok = file:del_dir_r(Root)
    end.

write(Path, Text) ->
    ok = filelib:ensure_dir(Path),
    ok = file:write_file(Path, Text).

read_all(Dir) ->
    Read = [{File, file:read_file(filename:join(Dir, File))} || File <- filelib:wildcard("**", Dir)],
    maps:from_list([{File, binary_to_list(Text)} || {File, {ok, Text}} <- Read]).

changed(File, {ok, _Report, Changed}) ->
    map_get(File, Changed).

terms(Text) ->
    case erl_scan:tokens([], Text, 1) of
        {done, {ok, Tokens, _}, Rest} ->
            {ok, Term} = erl_parse:parse_term(Tokens),
            [Term | terms(Rest)];
        {more, _} ->
            []
    end.

assert_contains(Text, Pattern) ->
    ?assertMatch({{match, _}, _}, {re:run(Text, Pattern), Text}).
