%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The options that relx's start script gives to erl_call; calls to a node are in ct/releases/packaging_SUITE.
-module(barrel_p2p_cli_call_tests).

-include_lib("eunit/include/eunit.hrl").

calls_of_the_start_script_are_understood_test_() ->
    Script = ["-name", "a@host", "-R", "-c", "cookie", "-timeout", "5"],
    Call = #{node => "a@host", timeout => 5000},
    [
        ?_assertEqual({ok, maps:merge(Call, Expected)}, barrel_p2p_cli_call:parse(Script ++ Words))
     || {Words, Expected} <- [
            {["-a", "erlang is_alive"], #{apply => {"erlang", "is_alive", []}}},
            {["-a", "lists seq [1, 3]"], #{apply => {"lists", "seq", [1, 3]}}},
            {["-a", " lists  seq [1,\n3]. "], #{apply => {"lists", "seq", [1, 3]}}},
            {["-a", "my_app"], #{apply => {"my_app", "start", []}}},
            {["-e", "node()."], #{eval => "node()."}}
        ]
    ].

an_address_and_no_name_mean_the_only_node_test() ->
    ?assertMatch({ok, #{node := undefined}}, barrel_p2p_cli_call:parse(["-R", "-address", "127.0.0.1:9100", "-a", "os getpid"])).

invalid_arguments_are_errors_test_() ->
    [
        ?_assertMatch({error, _}, barrel_p2p_cli_call:parse(Words))
     || Words <- [
            [],
            ["-a"],
            ["-a", ""],
            ["-a", "lists seq {1}"],
            ["-a", "lists seq [1"],
            ["-a", "os getpid", "-e", "1."],
            ["-timeout", "soon", "-a", "os getpid"],
            ["-q", "-a", "os getpid"]
        ]
    ].
