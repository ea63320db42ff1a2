%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Booting a node: configuration, port, name, native library, discovery directory, start-up check and log. A node that
%%% cannot boot prints file, cause and remedy and exits. It neither hangs nor writes a crash dump.
-module(boot_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0]).
%% Cases
-export([
    configuration_errors_stop_the_boot/1,
    configuration_errors_stop_only_the_application_on_another_carrier/1,
    all_configuration_errors_are_reported_together/1,
    keys_without_effect_are_accepted_with_one_warning/1,
    a_taken_port_stops_the_boot/1,
    a_taken_name_stops_the_boot_of_the_second/1,
    an_unusable_library_stops_the_boot/1,
    an_unusable_library_stops_only_the_application_without_distribution/1,
    an_embedded_system_boots_and_connects/1,
    findings_of_the_start_up_check_are_logged_once/1,
    a_wrong_carrier_stops_the_application/1,
    nodes_find_each_other_without_configuration/1,
    a_runtime_directory_open_to_others_is_ignored/1,
    files_of_killed_nodes_are_recognised/1,
    an_unsafe_discovery_directory_is_refused_and_the_node_works/1,
    the_log_level_changes_while_the_node_runs/1
]).

-define(WAIT_MS, 15000).

suite() ->
    [{timetrap, {minutes, 2}}].

all() ->
    [
        configuration_errors_stop_the_boot,
        configuration_errors_stop_only_the_application_on_another_carrier,
        all_configuration_errors_are_reported_together,
        keys_without_effect_are_accepted_with_one_warning,
        a_taken_port_stops_the_boot,
        a_taken_name_stops_the_boot_of_the_second,
        an_unusable_library_stops_the_boot,
        an_unusable_library_stops_only_the_application_without_distribution,
        an_embedded_system_boots_and_connects,
        findings_of_the_start_up_check_are_logged_once,
        a_wrong_carrier_stops_the_application,
        nodes_find_each_other_without_configuration,
        a_runtime_directory_open_to_others_is_ignored,
        files_of_killed_nodes_are_recognised,
        an_unsafe_discovery_directory_is_refused_and_the_node_works,
        the_log_level_changes_while_the_node_runs
    ].

%%%===================================================================
%%% Configuration
%%%===================================================================

%% Invalid environments, each with the strings that its error must contain.
%% The first three are an unknown key, a wrong value, and a conflict of two keys.
errors() ->
    [
        {[{listen_prt, 1}], ["listen_prt", "listen_port"]},
        {[{listen_port, 70000}], ["listen_port", "70000", "65535"]},
        {[{path_watchdog_ms, 60000}], ["path_watchdog_ms", "idle_timeout_ms"]},
        {[{auth_trust_mod, tofu}], ["auth_trust_mod:", "auth_trust_mode"]},
        {[{listen_ip, "nowhere"}], ["listen_ip", "nowhere"]},
        {[{auth_trust_mode, maybe_later}], ["auth_trust_mode", "tofu, strict"]},
        {[{contact_nodes, [nohost]}], ["contact_nodes", "nohost"]},
        {[{discovery_backends, [true]}], ["discovery_backends"]},
        {[{max_pins, 0}], ["max_pins", "from 1"]},
        {[{log_level, loud}], ["log_level", "loud"]},
        {[{auth_key_dir, 5}], ["auth_key_dir", "directory"]},
        {[{cookie_only_nodes, [a@b]}], ["cookie_only_nodes", "trust store"]}
    ].

configuration_errors_stop_the_boot(Config) ->
    Cluster = ?config(cluster, Config),
    [refuses_to_boot(Cluster, a, #{env => Env}, Parts) || {Env, Parts} <- prove:first(3, errors())],
    %% a secret is never shown
    Output = refuses_to_boot(Cluster, a, #{env => [{cluster_secret, "tooshort"}]}, ["cluster_secret", "16 bytes"]),
    ?assertEqual(nomatch, string:find(Output, "tooshort")).

configuration_errors_stop_only_the_application_on_another_carrier(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{carrier => inet_tcp, env => [{listen_prt, 1}]}),
    ?assertMatch(
        {error, {barrel_p2p, {{invalid_configuration, [#{key := listen_prt, nearest := listen_port}]}, _}}},
        cluster:call(A, application, ensure_all_started, [barrel_p2p])
    ),
    _ = cluster:await_log(A, fun(Event) -> contains(Event, ["listen_prt", "listen_port"]) end, ?WAIT_MS),
    %% the node keeps running, and the application starts once the error is corrected
    ok = cluster:call(A, application, unset_env, [barrel_p2p, listen_prt]),
    ?assertEqual({ok, [barrel_p2p]}, cluster:call(A, application, ensure_all_started, [barrel_p2p])).

all_configuration_errors_are_reported_together(Config) ->
    Env = [{listen_prt, 1}, {max_pins, 0}, {shuffle_period, never}],
    refuses_to_boot(?config(cluster, Config), a, #{env => Env}, ["listen_prt", "max_pins", "shuffle_period"]).

keys_without_effect_are_accepted_with_one_warning(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{start_app => true, env => [{dist_cookie, anything}]}),
    ok = cluster:call(A, application, stop, [barrel_p2p]),
    ok = cluster:call(A, application, start, [barrel_p2p]),
    ?assertMatch([#{level := warning}], [Event || Event <- cluster:logs(A), contains(Event, ["dist_cookie"])]).

%%%===================================================================
%%% Port and name
%%%===================================================================

a_taken_port_stops_the_boot(Config) ->
    Port = cluster:free_port(),
    {ok, Socket} = gen_udp:open(Port, [{ip, {127, 0, 0, 1}}]),
    Cluster = ?config(cluster, Config),
    Opts = #{env => [{listen_ip, "127.0.0.1"}, {listen_port, Port}]},
    refuses_to_boot(Cluster, a, Opts, [integer_to_list(Port), "listen_port"]),
    ok = gen_udp:close(Socket),
    A = cluster:start(Cluster, a, Opts),
    ?assertEqual({ok, Port}, cluster:call(A, barrel_p2p_dist, listen_port, [])).

a_taken_name_stops_the_boot_of_the_second(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    File = filename:join(cluster:discovery_dir(Cluster), atom_to_list(A) ++ ".endpoint"),
    Published = read(File),
    refuses_to_boot(Cluster, a, #{}, ["another node of this name", File]),
    %% the first node is unaffected
    ?assertEqual(Published, read(File)),
    ?assertEqual(pong, cluster:ping(B, A)).

%%%===================================================================
%%% The native library
%%%===================================================================

an_unusable_library_stops_the_boot(Config) ->
    Cluster = ?config(cluster, Config),
    [
        refuses_to_boot(Cluster, a, #{os_env => [{"BARREL_P2P_NIF", File}]}, [File, nif_version(), Remedy])
     || {File, Remedy} <- bad_libraries(Cluster)
    ],
    ?assertEqual([], filelib:wildcard(filename:join(cluster:discovery_dir(Cluster), "*.endpoint"))).

an_unusable_library_stops_only_the_application_without_distribution(Config) ->
    Cluster = ?config(cluster, Config),
    [
        with_node(Cluster, ["-pa", ebin()], [{"BARREL_P2P_NIF", File}], fun(Peer) ->
            {error, {barrel_p2p, {{native, Reason}, _}}} =
                test_vm:call(Peer, application, ensure_all_started, [barrel_p2p]),
            Text = lists:flatten(test_vm:call(Peer, barrel_p2p_native, format_error, [Reason])),
            [?assert(is_list(string:find(Text, Part)), {Text, lacks, Part}) || Part <- [File, nif_version(), Remedy]]
        end)
     || {File, Remedy} <- bad_libraries(Cluster)
    ].

bad_libraries(Cluster) ->
    Dir = cluster:dir(Cluster),
    Missing = filename:join(Dir, "missing.so"),
    Text = filename:join(Dir, "text.so"),
    Stub = filename:join(Dir, "stub.so"),
    ok = file:write_file(Text, <<"not a library">>),
    Script = filename:join([test_os:source_root(), "c_src_stub", "build.sh"]),
    {0, _} = test_os:command(["sh", Script, Stub], []),
    [{Missing, "rebar3 compile"}, {Text, "operating system and processor"}, {Stub, "C stub"}].

nif_version() ->
    "NIF version " ++ erlang:system_info(nif_version).

%%%===================================================================
%%% Embedded mode
%%%===================================================================

%% Boots like a release: the boot script loads all modules before the kernel's processes start.
an_embedded_system_boots_and_connects(Config) ->
    Cluster = ?config(cluster, Config),
    B = cluster:start(Cluster, b, #{}),
    Boot = boot_script(Cluster),
    Arguments = ["-mode", "embedded", "-boot", Boot | without_logger(cluster:arguments(Cluster, a, #{}))],
    with_node(Cluster, Arguments, [], fun(Peer) ->
        ?assertEqual(embedded, test_vm:call(Peer, code, get_mode, [])),
        ?assertMatch({ok, _}, test_vm:call(Peer, barrel_p2p_dist, listen_port, [])),
        ?assert(lists:keymember(barrel_p2p, 1, test_vm:call(Peer, application, which_applications, []))),
        ?assertEqual(pong, test_vm:call(Peer, net_adm, ping, [B])),
        A = test_vm:call(Peer, erlang, node, []),
        ?assertEqual(A, cluster:call(B, erpc, call, [A, erlang, node, []]))
    end).

boot_script(Cluster) ->
    Name = filename:join(cluster:dir(Cluster), "embedded"),
    Versions = [
        begin
            _ = application:load(App),
            {ok, Version} = application:get_key(App, vsn),
            {App, Version}
        end
     || App <- [kernel, stdlib, barrel_p2p]
    ],
    Release = {release, {"embedded", "1"}, {erts, erlang:system_info(version)}, Versions},
    ok = file:write_file(Name ++ ".rel", io_lib:format("~p.~n", [Release])),
    {ok, systools_make, _} = systools:make_script("embedded", [
        silent, local, no_warn_sasl, {path, [ebin(), cluster:dir(Cluster)]}, {outdir, cluster:dir(Cluster)}
    ]),
    Name.

%% The boot script does not contain `cluster_collector', which is the logger handler.
without_logger(["-kernel", "logger", _ | Arguments]) -> Arguments;
without_logger([Argument | Arguments]) -> [Argument | without_logger(Arguments)].

%%%===================================================================
%%% The start-up check
%%%===================================================================

findings_of_the_start_up_check_are_logged_once(Config) ->
    Cluster = ?config(cluster, Config),
    Cases = [
        {a, #{kernel => [{dist_auto_connect, never}]}, auto_connect},
        {b, #{cookie => "short"}, cookie_trivial},
        {c, #{cookie => "ABCDEFGHIJKLMNOPQRST"}, cookie_generated},
        {d, #{env => [{auth_enabled, false}]}, auth_disabled}
    ],
    lists:foreach(
        fun({Name, Opts, Finding}) ->
            Node = cluster:start(Cluster, Name, Opts#{start_app => true}),
            ok = cluster:call(Node, application, stop, [barrel_p2p]),
            ok = cluster:call(Node, application, start, [barrel_p2p]),
            ?assertMatch([{Finding, _}], findings(Node)),
            [{Finding, Report}] = findings(Node),
            ?assertMatch(#{what := <<_, _/binary>>, remedy := <<_, _/binary>>}, Report)
        end,
        Cases
    ),
    %% a correctly configured node has no findings
    Good = cluster:start(Cluster, e, #{start_app => true}),
    ?assertEqual([], findings(Good)).

findings(Node) ->
    [{Finding, Report} || #{msg := {report, #{finding := Finding} = Report}} <- cluster:logs(Node)].

%% OTP 25 ignores a repeated flag and uses unencrypted TCP. Later releases use the first value.
a_wrong_carrier_stops_the_application(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{args => ["-proto_dist", "inet_tcp"]}),
    Started = cluster:call(A, application, ensure_all_started, [barrel_p2p]),
    case list_to_integer(erlang:system_info(otp_release)) of
        25 ->
            ?assertMatch({error, {barrel_p2p, {{unsafe, #{id := carrier_not_used}}, _}}}, Started),
            [{carrier_not_used, Report}] = findings(A),
            ?assert(contains(Report, ["CLEAR TEXT", "once"]));
        _ ->
            ?assertEqual({ok, [barrel_p2p]}, Started),
            ?assertMatch([{proto_dist_repeated, _}], findings(A))
    end.

%%%===================================================================
%%% Discovery
%%%===================================================================

nodes_find_each_other_without_configuration(Config) ->
    Cluster = ?config(cluster, Config),
    Runtime = directory(Cluster, "runtime", 8#700),
    with_two_homes(Cluster, [{"XDG_RUNTIME_DIR", Runtime}], fun(One, Two) ->
        Other = test_vm:call(Two, erlang, node, []),
        ?assertEqual(pong, test_vm:call(One, net_adm, ping, [Other])),
        Expected = unicode:characters_to_binary(filename:join(Runtime, "barrel_p2p")),
        ?assertEqual([Expected, Expected], [discovery_dir(Peer) || Peer <- [One, Two]]),
        Homes = [maps:get(key_dir, maps:get(endpoint, test_vm:call(Peer, barrel_p2p, info, []))) || Peer <- [One, Two]],
        ?assertMatch([A, B] when A =/= B, [filename:dirname(filename:dirname(filename:dirname(Home))) || Home <- Homes]),
        ?assertMatch({ok, [{"one", _}, {"two", _}]}, test_vm:call(One, barrel_p2p_epmd, names, []))
    end).

%% The XDG specification requires a directory that only its user can access. Any other is ignored.
a_runtime_directory_open_to_others_is_ignored(Config) ->
    Cluster = ?config(cluster, Config),
    Runtime = directory(Cluster, "runtime", 8#777),
    Temporary = directory(Cluster, "temporary", 8#700),
    with_two_homes(Cluster, [{"XDG_RUNTIME_DIR", Runtime}, {"TMPDIR", Temporary}], fun(One, Two) ->
        Other = test_vm:call(Two, erlang, node, []),
        ?assertEqual(pong, test_vm:call(One, net_adm, ping, [Other])),
        ?assertEqual(Temporary, unicode:characters_to_list(filename:dirname(discovery_dir(One)))),
        ?assertEqual({ok, []}, file:list_dir(Runtime))
    end).

files_of_killed_nodes_are_recognised(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    File = filename:join(cluster:discovery_dir(Cluster), atom_to_list(A) ++ ".endpoint"),
    ?assertMatch({ok, [{"a", _}, {"b", _}]}, cluster:call(B, barrel_p2p_epmd, names, [])),
    cluster:kill(A),
    ?assert(filelib:is_regular(File)),
    ?assertMatch({ok, [{"b", _}]}, cluster:call(B, barrel_p2p_epmd, names, [])),
    ?assertMatch(
        {error, {no_address, #{tried := [_ | _]}}}, cluster:call(B, barrel_p2p_discovery, resolve, [A, 1000])
    ),
    ?assertEqual(pang, cluster:ping(B, A)),
    %% the stale file does not block the next node of that name
    A = cluster:restart(Cluster, A),
    ?assertEqual(pong, cluster:ping(B, A)),
    cluster:stop(A, init_stop),
    ?assertNot(filelib:is_regular(File)).

an_unsafe_discovery_directory_is_refused_and_the_node_works(Config) ->
    Cluster = ?config(cluster, Config),
    B = cluster:start(Cluster, b, #{}),
    Open = directory(Cluster, "open", 8#777),
    Linked = filename:join(cluster:dir(Cluster), "linked"),
    ok = file:make_symlink(directory(Cluster, "target", 8#700), Linked),
    Foreign = directory(Cluster, "foreign", 8#700),
    Cases =
        [{open, Open}, {linked, Linked}] ++
            case test_os:is_root() of
                true ->
                    "" = test_os:command(["chown", "65534", Foreign]),
                    [{foreign, Foreign}];
                %% only root can change the owner of a directory
                false ->
                    []
            end,
    lists:foreach(
        fun({Name, Dir}) ->
            A = cluster:start(Cluster, Name, #{env => [{discovery_dir, Dir}]}),
            _ = cluster:await_log(
                A,
                fun(#{level := Level} = Event) ->
                    Level =:= warning andalso contains(Event, ["cannot find this node by its name", Dir, "0700"])
                end,
                ?WAIT_MS
            ),
            ?assertEqual({Name, pang}, {Name, cluster:ping(B, A)}),
            %% the node is reachable at a configured address
            {ok, Port} = cluster:call(A, barrel_p2p_dist, listen_port, []),
            ok = cluster:call(B, application, set_env, [barrel_p2p, contact_nodes, [{A, {{127, 0, 0, 1}, Port}}]]),
            ?assertEqual({Name, pong}, {Name, cluster:ping(B, A)}),
            ?assertEqual({Name, []}, {Name, filelib:wildcard(filename:join(Dir, "*.endpoint"))})
        end,
        Cases
    ).

discovery_dir(Peer) ->
    test_vm:call(Peer, barrel_p2p_config, get, [discovery_dir]).

%% Runs `Fun' with two unconfigured nodes, each in its own directory.
with_two_homes(#{cookie := Cookie} = Cluster, Env, Fun) ->
    Start = fun(Name, Continue) ->
        Home = directory(Cluster, Name, 8#700),
        Arguments =
            ["-sname", Name, "-setcookie", Cookie, "-pa", ebin()] ++
                ["-proto_dist", "barrel_p2p", "-epmd_module", "barrel_p2p_epmd", "-start_epmd", "false"] ++
                ["-kernel", "connect_all", "false"],
        with_node(Cluster#{data => Home}, Arguments, Env, Continue)
    end,
    Start("one", fun(One) -> Start("two", fun(Two) -> Fun(One, Two) end) end).

%%%===================================================================
%%% The log
%%%===================================================================

the_log_level_changes_while_the_node_runs(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B, C] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b, c]],
    D = cluster:start(Cluster, d, #{cookie => "another_cookie_of_good_length"}),
    Level = fun(To) -> cluster:call(A, barrel_p2p, set_log_level, [To]) end,
    LinkUp = fun(#{msg := {report, #{what := What}}}) -> What =:= <<"link up">>;
                (_) -> false
    end,
    Refused = fun(#{msg := {report, #{what := What}}}) -> What =:= <<"a peer was refused">>;
                 (_) -> false
    end,
    Count = fun(Which) -> length(lists:filter(Which, cluster:logs(A))) end,
    %% quiet by default
    ok = cluster:connect(B, A),
    ?assertEqual(0, Count(LinkUp)),
    ok = Level(info),
    ok = cluster:connect(C, A),
    _ = cluster:await_log(A, LinkUp, ?WAIT_MS),
    ok = Level(none),
    ?assertEqual(pang, cluster:ping(D, A)),
    ok = Level(notice),
    ?assertEqual(0, Count(Refused)),
    ?assertEqual({error, bad_level}, Level(loud)),
    %% the level also applies to reports from the Erlang code
    Report = fun(Text) -> cluster:call(A, barrel_p2p_log, report, [info, Text]) end,
    ok = Report("suppressed"),
    ok = Level(debug),
    ok = Report("report at debug level"),
    _ = cluster:await_log(A, fun(Event) -> contains(Event, ["report at debug level"]) end, ?WAIT_MS),
    ?assertEqual([], [Event || Event <- cluster:logs(A), contains(Event, ["suppressed"])]).

%%%===================================================================
%%% Internal
%%%===================================================================

%% Asserts that the node exits with a non-zero status, prints all `Parts' and writes no crash dump.
refuses_to_boot(Cluster, Name, Opts, Parts) ->
    Env = maps:get(os_env, Opts, []),
    {Status, Output} = cluster:boot_fails(Cluster, Name, Opts#{os_env => [{"ERL_CRASH_DUMP_BYTES", "1000000"} | Env]}),
    ?assertNotEqual({0, Output}, {Status, Output}),
    [?assert(is_list(string:find(Output, Part)), {Output, lacks, Part}) || Part <- Parts],
    Dump = filename:join(cluster:dir(Cluster), "erl_crash.dump"),
    ?assertNot(filelib:is_regular(Dump), Output),
    Output.

%% Runs `Fun' with a node that has its own arguments and is not in the cluster's table.
with_node(#{data := Dir}, Arguments, Env, Fun) ->
    {Shell, Before} = cluster:in_directory(Dir, cluster:erl(#{})),
    test_vm:run(#{exec => {Shell, Before}, args => Arguments, env => Env}, Fun).

%% Whether an event or a report contains all `Parts', in any field.
contains(Term, Parts) ->
    Text = text(Term),
    lists:all(fun(Part) -> is_list(string:find(Text, Part)) end, Parts).

text(#{msg := {report, Report}}) -> text(Report);
text(#{msg := {string, Text}}) -> unicode:characters_to_list(Text);
text(#{msg := {Format, Args}}) -> lists:flatten(io_lib:format(Format, Args));
text(Report) -> lists:flatten([[text_of(Value), "\n"] || Value <- maps:values(Report)]).

text_of(Value) when is_binary(Value) ->
    case unicode:characters_to_list(Value) of
        Text when is_list(Text) -> Text;
        _ -> io_lib:format("~0tp", [Value])
    end;
text_of(Value) when is_map(Value) -> text(Value);
text_of(Value) ->
    io_lib:format("~0tp", [Value]).

ebin() ->
    filename:absname(filename:dirname(code:where_is_file("barrel_p2p.app"))).

directory(Cluster, Name, Mode) ->
    Dir = filename:join(cluster:dir(Cluster), Name),
    ok = filelib:ensure_dir(filename:join(Dir, "x")),
    ok = file:change_mode(Dir, Mode),
    Dir.

read(File) ->
    {ok, Bytes} = file:read_file(File),
    Bytes.
