%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests `build_beams' of `tools/erlang_tests.sh' in a checkout of one module and one suite.
-module(barrel_p2p_test_build_tests).

-include_lib("eunit/include/eunit.hrl").
-include_lib("kernel/include/file.hrl").

%% The lint builds while tests run. A build that reads a half-written list of inputs removes all compiled tests.
a_second_build_writes_neither_a_beam_nor_the_list_of_inputs_test() ->
    with_checkout(fun(Root) ->
        {0, _} = build(Root),
        ?assertEqual([2000, 2000, 2000, 2000], [mtime(File) || File <- built(Root, "{.inputs,*.beam}")])
    end).

a_new_or_removed_source_changes_only_its_own_beam_test_() ->
    Test = fun(Root) ->
        write(Root, "erlang_src/b.erl", "-module(b).\nunused() -> ok.\n"),
        ok = file:delete(filename:join(Root, "ct/a/a_SUITE.erl")),
        write(Root, "ct/a/a.erl", "-module(a).\n"),
        {1, Printed} = build(Root),
        ?assertNotEqual(nomatch, string:find(Printed, "ct/a/a.erl and erlang_src/a.erl")),
        ok = file:delete(filename:join(Root, "ct/a/a.erl")),
        {0, _} = build(Root),
        IsKept = [{filename:basename(File), mtime(File) =:= 2000} || File <- built(Root, "*.beam")],
        ?assertEqual([{"a.beam", true}, {"b.beam", false}], IsKept),
        %% The lint reads this file. The release of OTP decides to which output erlc writes.
        {ok, Warnings} = file:read_file(lists:last(built(Root, ".warnings"))),
        ?assertNotEqual(nomatch, string:find(Warnings, "unused/0"))
    end,
    {timeout, 180, fun() -> with_checkout(Test) end}.

%% The sources have the time 1000, and the files of their first build 2000.
with_checkout(Test) ->
    Root = string:trim(test_os:command(["mktemp", "-d"])),
    try
        Dirs = ["bench", "ct/a", "erlang_src", "include", "priv", "test"],
        [ok = filelib:ensure_path(filename:join(Root, Dir)) || Dir <- Dirs],
        write(Root, "erlang_src/a.erl", "-module(a).\n"),
        write(Root, "erlang_src/barrel_p2p.app.src", ""),
        write(Root, "ct/a/a_SUITE.erl", "-module(a_SUITE).\n"),
        {0, _} = build(Root),
        [set_mtime(File, 2000) || File <- built(Root, "{.inputs,*.beam}")],
        Test(Root)
    after
        file:del_dir_r(Root)
    end.

write(Root, Name, Text) ->
    File = filename:join(Root, Name),
    ok = file:write_file(File, Text),
    set_mtime(File, 1000).

built(Root, Pattern) ->
    Files = filelib:wildcard("_build/ct/*/lib/barrel_p2p/{ebin,ct}/" ++ Pattern, Root),
    [filename:join(Root, File) || File <- Files].

build(Root) ->
    Script = filename:join(test_os:source_root(), "tools/erlang_tests.sh"),
    test_os:command(["bash", "-c", "root=$0 && cd \"$root\" && . \"$1\" && build_beams", Root, Script], []).

set_mtime(File, Seconds) ->
    ok = file:write_file_info(File, #file_info{mtime = Seconds}, [{time, posix}]).

mtime(File) ->
    {ok, #file_info{mtime = Seconds}} = file:read_file_info(File, [{time, posix}]),
    Seconds.
