%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests the table of settings, the choice of ports, and the findings for settings that are not in effect.
-module(barrel_p2p_settings_tests).

-include_lib("eunit/include/eunit.hrl").

%%%===================================================================
%%% The table
%%%===================================================================

%% A row that says nothing means the endpoint, whose opening also starts the gossip node.
the_manual_says_when_each_key_is_read_test() ->
    Page = read_file("docs/reference/configuration.md"),
    Stated = fun(Key) ->
        {match, [Row]} = re:run(Page, ["^\\| `", atom_to_list(Key), "` \\| .+ \\| .+ \\|$"], [multiline, {capture, first, binary}]),
        case {re:run(Row, "\\*Live\\*(?!.* only \\|)"), re:run(Row, "\\*Start\\*")} of
            {nomatch, nomatch} -> endpoint;
            {nomatch, _} -> application;
            {_, nomatch} -> live
        end
    end,
    Table = [{Key, needs(Key)} || Key <- all_keys()],
    ?assertEqual([], [{Key, Stated(Key)} || Key <- all_keys()] -- Table).

%% Rust ignores an option that it does not know.
rust_decodes_every_option_test() ->
    Endpoint = barrel_p2p_settings:options(barrel_p2p_settings:read(#{name => m, host => "localhost", mode => member})),
    Gossip = barrel_p2p_settings:gossip_options(member),
    Unread = [
        {File, Name}
     || {File, Options} <- [{"endpoint.rs", Endpoint}, {"gossip.rs", Gossip}],
        Source <- [read_file("native/barrel_nif/src/" ++ File)],
        Name <- maps:keys(Options),
        string:find(Source, ["atoms::", atom_to_list(Name), "()"]) =:= nomatch
    ],
    ?assertEqual([], Unread),
    ?assertEqual([], maps:values(barrel_p2p_config:column(rust)) -- (maps:keys(Endpoint) ++ maps:keys(Gossip))),
    ?assertEqual([], barrel_p2p_config:keys(gossip) -- maps:keys(barrel_p2p_config:column(rust))).

only_a_period_that_is_set_reaches_rust_test_() ->
    [
        fun() ->
            ?assertMatch(#{Option := undefined}, barrel_p2p_settings:gossip_options(member)),
            ok = application:set_env(barrel_p2p, Key, 10000),
            try
                ?assertMatch(#{Option := 10000}, barrel_p2p_settings:gossip_options(member))
            after
                application:unset_env(barrel_p2p, Key)
            end
        end
     || {Key, Option} <- [{shuffle_period, shuffle_period_ms}, {probe_period_ms, probe_period_ms}]
    ].

the_rate_and_the_address_of_via_are_converted_for_rust_test() ->
    Settings = barrel_p2p_settings:read(#{name => m, host => "localhost", mode => member}),
    ?assertMatch(#{tcp_port := undefined, relay := true, relay_rate := undefined, via := undefined}, barrel_p2p_settings:options(Settings)),
    ?assertMatch(
        #{relay_rate := 1000, via := {<<"::1">>, 9}},
        barrel_p2p_settings:options(Settings#{relay_rate := 1000, via := {tcp, {{0, 0, 0, 0, 0, 0, 0, 1}, 9}}})
    ).

%%%===================================================================
%%% Ports
%%%===================================================================

a_configured_number_is_the_only_port_test() ->
    ?assertEqual([4711], barrel_p2p_settings:ports(4711, undefined, undefined)),
    ?assertEqual([4711], barrel_p2p_settings:ports(4711, 1000, 2000)),
    ?assertEqual([0], barrel_p2p_settings:ports(0, undefined, undefined)).

auto_takes_the_well_known_port_and_then_any_test() ->
    ?assertEqual([9100, 0], barrel_p2p_settings:ports(auto, undefined, undefined)).

auto_keeps_to_the_range_of_the_kernel_parameters_test() ->
    ?assertEqual([1000, 1001, 1002], barrel_p2p_settings:ports(auto, 1000, 1002)),
    ?assertEqual([1000], barrel_p2p_settings:ports(auto, 1000, 1000)),
    ?assertEqual([1000], barrel_p2p_settings:ports(auto, 1000, undefined)),
    ?assertEqual(1024, length(barrel_p2p_settings:ports(auto, 1, 65535))).

an_invalid_range_is_ignored_test() ->
    ?assertEqual([9100, 0], barrel_p2p_settings:ports(auto, 2000, 1000)),
    ?assertEqual([9100, 0], barrel_p2p_settings:ports(auto, "1000", "2000")),
    ?assertEqual([9100, 0], barrel_p2p_settings:ports(auto, undefined, 2000)).

a_port_is_kept_while_the_configuration_allows_it_test_() ->
    Settings = barrel_p2p_settings:read(#{name => m, host => "localhost", mode => member}),
    Changed = fun(Ports, Port) -> barrel_p2p_settings:changed(Settings, Settings#{listen_port := Ports}, Port) end,
    [
        ?_assertEqual([], Changed([4711], 4711)),
        ?_assertEqual([listen_port], Changed([4711], 9100)),
        ?_assertEqual([], Changed([9100, 0], 9100)),
        ?_assertEqual([], Changed([9100, 0], 50000)),
        ?_assertEqual([listen_port], Changed([1000, 1001], 1002))
    ].

%%%===================================================================
%%% Findings
%%%===================================================================

a_node_whose_settings_are_in_effect_has_no_finding_test() ->
    ?assertEqual([], findings(#{})),
    ?assertMatch(#{pending := _, idle_timeout_ms := 5000, mnesia_nodes := []}, barrel_p2p_doctor_settings:facts()).

pending_settings_are_listed_with_the_remedy_test() ->
    Pending = [
        #{key => listen_port, in_effect => 9100, configured => 9200, needs => endpoint},
        #{key => metrics_port, in_effect => undefined, configured => 9400, needs => application},
        #{key => active_size, in_effect => 5, configured => 6, needs => endpoint}
    ],
    [Endpoint, Application] = findings(#{pending => Pending}),
    ?assertMatch(#{id := settings_not_in_effect, level := warning, what := <<"configured, and not in effect: listen_port, active_size">>}, Endpoint),
    ?assertMatch(#{details := #{settings := [#{key := metrics_port, configured := 9400}]}}, Application),
    ?assertNotEqual(nomatch, binary:match(maps:get(remedy, Endpoint), <<"barrel_p2p_endpoint:renew()">>)),
    ?assertNotEqual(nomatch, binary:match(maps:get(remedy, Application), <<"application:start(barrel_p2p)">>)).

every_changed_key_is_reported_unless_it_is_live_test_() ->
    with_node(fun() ->
        Reported = [{Key, with_value(Key, other_value(Key), fun reported/0)} || Key <- all_keys() -- [strict_follows_rotation]],
        ?assertEqual([], [{Key, Found, expected(Key)} || {Key, Found} <- Reported, Found =/= expected(Key)]),
        %% This key has an effect only under `strict'.
        ?assertEqual([], with_value(strict_follows_rotation, true, fun reported/0)),
        ok = barrel_p2p_dist_keys:set_trust_mode(strict),
        ?assertEqual([], reported()),
        ?assertEqual(expected(strict_follows_rotation), with_value(strict_follows_rotation, true, fun reported/0)),
        ok = application:set_env(barrel_p2p, strict_follows_rotation, true),
        ok = barrel_p2p_dist_keys:set_trust_mode(strict),
        ?assertEqual([], reported()),
        ?assertEqual(expected(strict_follows_rotation), with_value(strict_follows_rotation, false, fun reported/0))
    end).

the_remedy_puts_a_changed_clock_drift_into_effect_test_() ->
    with_node(fun() ->
        ok = application:set_env(barrel_p2p, max_clock_drift_ms, 900),
        ?assertMatch(
            [#{details := #{settings := [#{key := max_clock_drift_ms, in_effect := 500, configured := 900}]}}],
            barrel_p2p_doctor_settings:findings(barrel_p2p_doctor_settings:facts())
        ),
        ok = barrel_p2p_endpoint:renew(),
        ?assertEqual([], reported())
    end).

setting_active_size_to_its_default_is_a_change_test_() ->
    with_node(fun() -> ?assertEqual([{active_size, endpoint}], with_value(active_size, 5, fun reported/0)) end).

a_log_level_that_was_set_at_run_time_is_in_effect_test_() ->
    with_node(fun() ->
        ok = barrel_p2p:set_log_level(error),
        ?assertEqual([], reported()),
        ?assertEqual([], with_value(log_level, error, fun reported/0))
    end).

a_configuration_that_became_invalid_is_an_error_test() ->
    {error, Report} = barrel_p2p_config:validate([{listen_prot, 1}, {active_size, 0}]),
    [Finding] = findings(#{invalid => Report}),
    ?assertMatch(#{id := configuration_invalid, level := error, details := #{keys := [listen_prot, active_size]}}, Finding),
    ?assertNotEqual(nomatch, binary:match(maps:get(what, Finding), <<"listen_port">>)).

a_change_of_secret_is_a_notice_until_it_is_complete_test() ->
    [Finding] = findings(#{accepted_secrets => 1}),
    ?assertMatch(#{id := secrets_accepted, level := notice}, Finding),
    ?assertEqual([], findings(#{accepted_secrets => 0})).

mnesia_on_several_nodes_needs_a_longer_idle_timeout_test() ->
    ?assertEqual([], findings(#{mnesia_nodes => [a@h]})),
    [Finding] = findings(#{mnesia_nodes => [a@h, b@h]}),
    ?assertMatch(#{id := mnesia_idle_timeout, level := notice}, Finding),
    %% The remedy is valid and removes the finding.
    {match, [Value]} = re:run(maps:get(remedy, Finding), "{idle_timeout_ms, ([0-9]+)}", [{capture, all_but_first, list}]),
    Ms = list_to_integer(Value),
    ?assertMatch({ok, #{idle_timeout_ms := Ms}, []}, barrel_p2p_config:validate([{idle_timeout_ms, Ms}])),
    ?assertEqual([], findings(#{mnesia_nodes => [a@h, b@h], idle_timeout_ms => Ms})).

%%%===================================================================
%%% Internal
%%%===================================================================

findings(Facts) ->
    barrel_p2p_doctor_settings:findings(maps:merge(#{invalid => [], pending => [], idle_timeout_ms => 5000, accepted_secrets => 0, mnesia_nodes => []}, Facts)).

all_keys() ->
    [Key || {Key, _, _, _} <- barrel_p2p_config:schema()].

needs(Key) ->
    Times = [{endpoint, endpoint}, {gossip, endpoint}, {application, application}, {live, live}],
    [Needs] = lists:usort([Restart || {When, Restart} <- Times, lists:member(Key, barrel_p2p_config:keys(When))]),
    Needs.

%% A token turns the trust mode off.
expected(token) ->
    [{auth_trust_mode, endpoint}, {token, endpoint}];
expected(Key) ->
    [{maps:get(Key, barrel_p2p_config:column(part_of), Key), needs(Key)} || needs(Key) =/= live].

%% The keys that `doctor' names, and what its remedy restarts.
reported() ->
    [
        {Key, Needs}
     || #{id := settings_not_in_effect, remedy := Remedy, details := #{settings := Settings}} <-
            barrel_p2p_doctor_settings:findings(barrel_p2p_doctor_settings:facts()),
        {Needs, Call} <- [{endpoint, "renew()"}, {application, "application:start"}],
        string:find(Remedy, Call) =/= nomatch,
        #{key := Key} <- Settings
    ].

%% The old value is set again before its key is removed, because the removal alone does not weaken a security setting.
with_value(Key, Value, Fun) ->
    {Old, WasSet} = {barrel_p2p_config:get(Key), barrel_p2p_config:configured(Key)},
    ok = application:set_env(barrel_p2p, Key, Value),
    ?assert(barrel_p2p_config:is_valid(Key), Key),
    Result = Fun(),
    ok = application:set_env(barrel_p2p, Key, Old),
    ?assertEqual({Key, Old}, {Key, barrel_p2p_config:get(Key)}),
    _ = WasSet orelse application:unset_env(barrel_p2p, Key),
    ?assertEqual({Key, []}, {Key, reported()}),
    Result.

other_value(Key) ->
    {Key, Type, _, _} = lists:keyfind(Key, 1, barrel_p2p_config:schema()),
    other_value(Type, barrel_p2p_config:get(Key)).

other_value(boolean, Value) -> not Value;
other_value({integer, _Min, Max}, Max) -> Max - 1;
other_value({integer, _Min, _Max}, Value) -> Value + 1;
other_value({or_atom, Atom, {integer, Min, _}}, Atom) -> Min;
other_value({or_atom, Atom, {one_of, [First | _]}}, Atom) -> First;
other_value({or_atom, Atom, _}, _) -> Atom;
other_value({one_of, Values}, Value) -> lists:last(Values -- [Value]);
other_value(directory, Dir) -> <<Dir/binary, "-other">>;
other_value(optional_file, _) -> <<"/a/key">>;
other_value(optional_directory, _) -> <<"/a/key">>;
other_value(listen_port, _) -> 1;
other_value(listen_ip, _) -> {127, 0, 0, 2};
other_value(optional_port, _) -> 0;
other_value(optional_tcp, _) -> <<"tcp:127.0.0.1:1">>;
other_value(optional_secret, _) -> <<"another secret of the test">>;
other_value(name_pattern, _) -> <<"other@*">>;
other_value(optional_token, _) -> <<"bp2p_token_other">>;
other_value(secrets, _) -> [cookie];
other_value(contacts, _) -> [node()];
other_value(endpoints, _) -> [{{127, 0, 0, 1}, element(2, barrel_p2p_endpoint:port())}];
other_value(backends, _) -> [barrel_p2p_discovery_file];
other_value(conflict_mode, _) -> oldest;
other_value(tags, _) -> #{zone => <<"eu-1">>};
other_value(maps, _) -> [{prices, #{}}].

%% Runs `Fun' on a node with the application and an endpoint on loopback.
with_node(Fun) ->
    {timeout, 60, fun() ->
        Name = lists:concat(["settings_", os:getpid(), "_", erlang:unique_integer([positive])]),
        Dir = filename:join(os:getenv("TMPDIR", "/tmp"), Name),
        Dirs = [{Key, filename:join(Dir, Key)} || {Key, directory, _, _} <- barrel_p2p_config:schema()],
        Env = [{listen_port, 0}, {listen_ip, {127, 0, 0, 1}} | Dirs],
        Args = ["-sname", Name, "-start_epmd", "false", "-dist_listen", "false", "-setcookie", "a_cookie_of_the_test"],
        try
            test_vm:run(["-pa", filename:absname(filename:dirname(code:which(?MODULE))) | Args], fun(Vm) ->
                ok = test_vm:call(Vm, application, set_env, [[{barrel_p2p, Env}], [{persistent, true}]]),
                {ok, _} = test_vm:call(Vm, application, ensure_all_started, [barrel_p2p]),
                test_vm:call(Vm, erlang, apply, [Fun, []])
            end)
        after
            _ = file:del_dir_r(Dir)
        end
    end}.

read_file(File) ->
    {ok, Text} = file:read_file(filename:join(test_os:source_root(), File)),
    Text.
