%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Checks that the tutorials and the installer give the projects in `examples'.
%%%
%%% In the Erlang tutorials, the line before a block says what the block is:
%%%
%%% <ul>
%%% <li>a path and a colon: a file that the reader writes;</li>
%%% <li>"From", a path and a colon: a part of that file of the example;</li>
%%% <li>a comment that names a terminal: a transcript, which `tools/foreign/examples.sh' types and compares.</li>
%%% </ul>
-module(barrel_p2p_tutorial_tests).

-include_lib("eunit/include/eunit.hrl").

every_block_is_a_transcript_or_belongs_to_the_example_test_() ->
    [
        {Page ++ ": " ++ binary_to_list(Label), fun() -> check_block(Example, Label, Block) end}
     || {Page, Example} <- [{"hello-cluster.md", "quickstart"}, {"chat.md", "chat"}], [Label, Block] <- blocks(Page)
    ].

hello_cluster_and_the_installer_give_the_quickstart_test() ->
    Page = "hello-cluster.md",
    Written = [{File, Block} || [Label, Block] <- blocks(Page), {whole, File} <- [parse_label(Label)]],
    check_installation(Page, Written, "quickstart", ["rebar.config", "{src,test,config}/*"]).

%% tools/foreign/elixir.sh compares the modules.
the_installer_gives_the_release_of_the_elixir_example_test() ->
    Written = [{"mix.exs", read(["examples", "elixir", "mix.exs"])}],
    check_installation("elixir-application.md", Written, "elixir", ["mix.exs", "{rel,config}/**"]).

the_chat_has_the_flags_of_the_installer_test() ->
    Flags = read(["examples", "elixir", "rel", "vm.args.eex"]),
    assert_contains(read(["examples", "chat", "config", "vm.args.src"]), Flags).

the_chat_has_the_settings_of_the_installer_test() ->
    Installed = settings("examples/quickstart/config/sys.config"),
    ?assertEqual([], Installed -- settings("examples/chat/config/sys.config.src")).

%% Runs the installer on the written files. Compares the files that match a pattern with those of
%% the example, and the report with the lines of it that the page shows.
check_installation(Page, Written, Example, Patterns) ->
    Dir = filename:join(os:getenv("TMPDIR", "/tmp"), lists:concat([?MODULE, "_", os:getpid()])),
    lists:foreach(fun({File, Text}) -> write(filename:join(Dir, File), Text) end, Written),
    try
        {ok, Report} = barrel_p2p_install:run(Dir, #{}),
        Expected = read_files(path(["examples", Example]), Patterns),
        Installed = read_files(Dir, Patterns),
        ?assertEqual(Expected -- Installed, Installed -- Expected),
        lists:foreach(fun([Line]) -> assert_contains(Report, Line) end, report_lines(Page))
    after
        ok = file:del_dir_r(Dir)
    end.

report_lines(Page) ->
    Text = read(["docs", "tutorials", Page]),
    Pattern = "^((create|update) \\S+|    [+-] .*)\n",
    {match, Lines} = re:run(Text, Pattern, [global, multiline, {capture, first, binary}]),
    Lines.

settings(File) ->
    {ok, [Config]} = file:consult(path([File])),
    proplists:get_value(barrel_p2p, Config).

assert_contains(Text, Part) ->
    ?assertNotEqual(nomatch, binary:match(Text, Part), Part).

check_block(Example, Label, Block) ->
    case parse_label(Label) of
        %% The installer may change the file, so its contents are compared after that.
        {whole, _File} -> ?assertEqual("quickstart", Example);
        {part, File} -> assert_contains(read(["examples", Example, File]), Block);
        transcript -> ?assertMatch({match, _}, re:run(Block, "^(\\$|.*>) ", [multiline]))
    end.

parse_label(Label) ->
    case binary:split(Label, <<"`">>, [global]) of
        [<<>>, File, <<":">>] -> {whole, File};
        [<<"From ">>, File, <<":">>] -> {part, File};
        [<<"<!-- terminal ", _/binary>>] -> transcript;
        _ -> error({block_without_label, Label})
    end.

%% Returns the label and the contents of each block.
blocks(Page) ->
    Text = read(["docs", "tutorials", Page]),
    {match, Blocks} = re:run(Text, "^(.+)\n+```.*\n((?s).*?)^```$", [global, multiline, {capture, [1, 2], binary}]),
    ?assertEqual(2 * length(Blocks), length(binary:matches(Text, <<"```">>))),
    Blocks.

read_files(Dir, Patterns) ->
    [
        {File, file:read_file(filename:join(Dir, File))}
     || Pattern <- Patterns, File <- filelib:wildcard(Pattern, Dir)
    ].

write(Path, Text) ->
    ok = filelib:ensure_dir(Path),
    ok = file:write_file(Path, Text).

read(Parts) ->
    {ok, Text} = file:read_file(path(Parts)),
    Text.

path(Parts) ->
    filename:join([test_os:source_root() | Parts]).
