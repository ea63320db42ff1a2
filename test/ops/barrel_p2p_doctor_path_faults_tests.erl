%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_doctor_path_faults_tests).

-include_lib("eunit/include/eunit.hrl").

-define(ADDRESS, {{192, 0, 2, 1}, 9100}).

a_member_without_a_path_is_named_with_each_reason_test() ->
    Failures = [
        {{direct, ?ADDRESS}, no_answer},
        {{tcp, ?ADDRESS}, closed_port},
        {{relay, <<"c@h">>}, relay_unreachable}
    ],
    [#{id := no_path, level := warning, what := What, details := #{paths := Paths}}] =
        findings(#{without_path => [{b@h, c@h, Failures}]}),
    ?assertEqual(
        <<"b@h is up and answers c@h, but this node has no path to it: "
            "UDP 192.0.2.1:9100 (no answer), TCP 192.0.2.1:9100 (the port is closed), "
            "relay c@h (no usable link to the relay)">>,
        What
    ),
    ?assertMatch([#{address := <<"192.0.2.1:9100">>}, #{path := tcp}, #{relay := <<"c@h">>}], Paths).

a_failed_handshake_refers_to_the_logs_test() ->
    Facts = #{without_path => [{b@h, c@h, [{{direct, ?ADDRESS}, refused}]}]},
    ?assertMatch([#{remedy := <<"the logs of both nodes", _/binary>>}], findings(Facts)).

a_narrow_path_names_the_mtu_and_tcp_port_test() ->
    [#{id := narrow_path, what := What, remedy := Remedy}] = findings(#{narrow => [<<"b@h">>]}),
    ?assertMatch({match, _}, re:run([What, Remedy], "MTU.*b@h.*1238.*1258.*tcp_port")).

a_sticky_balancer_does_not_fail_the_command_test() ->
    ?assertMatch(
        [#{level := notice, what := <<"every dial to TCP 192.0.2.1:9100 reaches b@h", _/binary>>}],
        findings(#{sticky => [{tcp, ?ADDRESS, <<"b@h">>}]})
    ).

findings(Facts) ->
    None = #{without_path => [], narrow => [], sticky => []},
    barrel_p2p_doctor_path_faults:findings(maps:merge(None, Facts)).
