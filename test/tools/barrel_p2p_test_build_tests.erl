%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests `build_beams' of `tools/erlang_tests.sh' in a checkout of one module and one suite.
-module(barrel_p2p_test_build_tests).

-include_lib("eunit/include/eunit.hrl").
-include_lib("kernel/include/file.hrl").

%% The lint builds while tests run. A build that reads a half-written list of inputs removes all compiled tests.
a_second_build_writes_neither_a_beam_nor_the_list_of_inputs_test() ->
    Root = string:trim(test_os:command(["mktemp", "-d"])),
    try
        [ok = filelib:ensure_path(filename:join(Root, Dir)) || Dir <- ["bench", "ct/a", "erlang_src", "include", "priv", "test"]],
        Sources = [{"erlang_src/a.erl", "-module(a).\n"}, {"ct/a/a_SUITE.erl", "-module(a_SUITE).\n"}, {"erlang_src/barrel_p2p.app.src", ""}],
        [ok = file:write_file(filename:join(Root, File), Text) || {File, Text} <- Sources],
        [set_mtime(filename:join(Root, File), 1000) || {File, _} <- Sources],
        build(Root),
        Built = [filename:join(Root, File) || File <- filelib:wildcard("_build/ct/*/lib/barrel_p2p/{ebin,ct}/{.inputs,*.beam}", Root)],
        [set_mtime(File, 2000) || File <- Built],
        build(Root),
        ?assertEqual([2000, 2000, 2000, 2000], [mtime(File) || File <- Built])
    after
        file:del_dir_r(Root)
    end.

build(Root) ->
    Script = filename:join(test_os:source_root(), "tools/erlang_tests.sh"),
    test_os:command(["bash", "-c", "root=$0 && cd \"$root\" && . \"$1\" && build_beams", Root, Script]).

set_mtime(File, Seconds) ->
    ok = file:write_file_info(File, #file_info{mtime = Seconds}, [{time, posix}]).

mtime(File) ->
    {ok, #file_info{mtime = Seconds}} = file:read_file_info(File, [{time, posix}]),
    Seconds.
