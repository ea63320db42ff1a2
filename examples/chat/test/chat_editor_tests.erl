%%% SPDX-License-Identifier: Apache-2.0
-module(chat_editor_tests).
-include_lib("eunit/include/eunit.hrl").

keys_edit_the_line_however_the_input_is_split_test_() ->
    Cases = [
        {<<"one\rtwo\n">>, [<<"one">>, <<"two">>]},
        {<<"grüß\d\dün\r"/utf8>>, [<<"grün"/utf8>>]},
        {<<"ac\e[Db\e[Cd\r">>, [<<"abcd">>]},
        {<<"bc\^Aa\^Ed\e[H\e[3~\r">>, [<<"bcd">>]},
        {<<"one two \^Wthree\r">>, [<<"one three">>]},
        {<<"one\^Utwo\r\eOA!\r">>, [<<"two">>, <<"two!">>]},
        {<<"a\e[15~", 255, 7, "\eb\r">>, [<<"ab">>]},
        {<<"\^D">>, [<<"/quit">>]},
        {<<"a\^D\^C">>, [<<"/quit">>]},
        {<<(binary:copy(<<"x">>, 1001))/binary, "\r">>, [binary:copy(<<"x">>, 1000)]}
    ],
    [?_assertEqual(Lines, enter(Parts)) || {Input, Lines} <- Cases, Parts <- [[Input], [<<Byte>> || <<Byte>> <= Input]]].

a_long_line_scrolls_within_the_reported_width_test() ->
    {[], AtEnd} = chat_editor:feed(<<"\e[5;10R0123456789">>, chat_editor:new()),
    ?assertEqual({"3456789", ""}, chat_editor:visible("> ", AtEnd)),
    {[], AtStart} = chat_editor:feed(<<"\^A\e[C">>, AtEnd),
    ?assertEqual({"0", "123456"}, chat_editor:visible("> ", AtStart)).

enter(Parts) ->
    {Lines, _} = lists:mapfoldl(fun chat_editor:feed/2, chat_editor:new(), Parts),
    lists:append(Lines).
