%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests the commands that the Makefile would run.
-module(barrel_p2p_makefile_tests).

-include_lib("eunit/include/eunit.hrl").

the_tool_is_packed_from_the_default_build_test() ->
    ?assertEqual(
        ["_build/default/lib/barrel_p2p/ebin", "_build/default/bin/barrel_p2p"],
        list_pack_arguments("")
    ).

the_tool_is_packed_from_the_build_for_another_otp_test() ->
    ?assertEqual(
        ["/a b/otp27/default/lib/barrel_p2p/ebin", "/a b/otp27/default/bin/barrel_p2p"],
        list_pack_arguments("/a b/otp27")
    ).

list_pack_arguments(BaseDir) ->
    Environment = ["env", "MAKEFLAGS=", "REBAR_BASE_DIR=" ++ BaseDir],
    Make = ["make", "--dry-run", "-C", test_os:source_root(), "build"],
    Commands = test_os:command(Environment ++ Make),
    Pattern = "tools/cli.escript '(.*)' '(.*)'",
    {match, Arguments} = re:run(Commands, Pattern, [{capture, all_but_first, list}]),
    Arguments.
