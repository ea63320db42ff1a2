%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Checks the code blocks of the Erlang tutorials. The line before a block says what the block is:
%%%
%%% <ul>
%%% <li>a path and a colon: that whole file of the example;</li>
%%% <li>"From", a path and a colon: a part of that file;</li>
%%% <li>a comment that names a terminal: a transcript, which `tools/foreign/examples.sh' types and compares.</li>
%%% </ul>
-module(barrel_p2p_tutorial_tests).

-include_lib("eunit/include/eunit.hrl").

every_block_is_a_transcript_or_is_copied_from_the_example_test_() ->
    [
        {Page ++ ": " ++ binary_to_list(Label), fun() -> check_block(Example, Label, Block) end}
     || {Page, Example} <- [{"hello-cluster.md", "quickstart"}, {"chat.md", "chat"}], [Label, Block] <- blocks(Page)
    ].

hello_cluster_shows_every_file_of_the_quickstart_test() ->
    Files = ["rebar.config" | filelib:wildcard("{src,test,config}/*", path(["examples", "quickstart"]))],
    Shown = [binary_to_list(File) || [Label, _] <- blocks("hello-cluster.md"), {whole, File} <- [parse_label(Label)]],
    ?assertEqual(lists:sort(Files), lists:sort(Shown)).

check_block(Example, Label, Block) ->
    case parse_label(Label) of
        {whole, File} -> ?assertEqual(read(["examples", Example, File]), Block);
        {part, File} -> ?assertNotEqual(nomatch, binary:match(read(["examples", Example, File]), Block));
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

read(Parts) ->
    {ok, Text} = file:read_file(path(Parts)),
    Text.

path(Parts) ->
    filename:join([test_os:source_root() | Parts]).
