%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests the choice of ports, and the findings for settings that are not in effect.
-module(barrel_p2p_settings_tests).

-include_lib("eunit/include/eunit.hrl").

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
