%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests the text of the start commands. `make foreign' runs them.
-module(barrel_p2p_start_command_tests).

-include_lib("eunit/include/eunit.hrl").

each_program_has_its_own_command_test_() ->
    Paths = #{flag => "sname", name => "a", ebin => "lib/ebin", args_file => "lib/x.args"},
    [
        {atom_to_list(Program), ?_assertEqual(Command, lists:flatten(barrel_p2p_start_command:text(Program, Paths)))}
     || {Program, Command} <- [
            {erl, "erl -pa lib/ebin -args_file lib/x.args -sname a"},
            {rebar3, "ERL_FLAGS=\"-args_file lib/x.args\" rebar3 shell --sname a"},
            {iex, "iex --erl \"-pa lib/ebin -args_file lib/x.args\" --sname a -S mix"},
            {mix, "elixir --erl \"-pa lib/ebin -args_file lib/x.args\" --sname a -S mix run --no-halt"}
        ]
    ].

the_files_of_the_command_exist_test() ->
    Words = string:lexemes(lists:flatten(barrel_p2p_start_command:text()), " \""),
    ?assertMatch([_], [File || File <- Words, filename:extension(File) =:= ".args", filelib:is_regular(File)]).
