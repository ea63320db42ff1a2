%%% SPDX-License-Identifier: Apache-2.0
-module(chat_view_tests).
-include_lib("eunit/include/eunit.hrl").

a_newer_line_is_appended_test() ->
    ?assertEqual([3], show_new([1, 2], [1, 2, 3])).

an_earlier_line_repeats_the_room_from_there_test() ->
    ?assertEqual([notice, 2, 3], show_new([1, 3], [1, 2, 3])).

a_removed_line_shows_nothing_test() ->
    ?assertEqual([], show_new([1, 2], [2])).

many_new_lines_show_one_page_test() ->
    ?assertEqual([notice | lists:seq(81, 100)], show_new([], lists:seq(1, 100))).

%% Each line has its number as its timestamp and its text.
show_new(Shown, Numbers) ->
    [to_number(Row) || Row <- chat_view:new_lines(lists:map(fun line/1, Shown), lists:map(fun line/1, Numbers))].

line(Number) ->
    {{barrel_p2p_hlc:from_binary(<<Number:64>>), node()}, #{room => <<"r">>, nick => <<"n">>, text => integer_to_binary(Number)}}.

to_number({notice, _}) -> notice;
to_number({line, Text}) -> binary_to_integer(lists:last(string:split(unicode:characters_to_binary(Text), "> "))).
