%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_text_tests).

-include_lib("eunit/include/eunit.hrl").

%% Escape, C1 (CSI), DEL, right-to-left override, line separator, byte order mark, a tag.
-define(HARMFUL, [$\e, 16#9B, 16#7F, 16#202E, 16#2028, 16#FEFF, 16#E0041, $\n, $\r, 0]).

harmful_characters_are_escaped_test_() ->
    [
        {integer_to_list(Char, 16), fun() ->
            Line = barrel_p2p_text:line(unicode:characters_to_binary([$a, Char, $b])),
            ?assert(lists:all(fun barrel_p2p_text:is_printable/1, Line)),
            %% Erlang parses the escape sequence as the same character.
            ?assertEqual({ok, [$a, Char, $b]}, parse([$", Line, $"]))
        end}
     || Char <- ?HARMFUL
    ].

different_texts_stay_different_test() ->
    Chars = [$\\, $e, $x, $n, $a, $\e, $\n, 1],
    Texts = ["\\x{1}" | [[A] || A <- Chars] ++ [[A, B] || A <- Chars, B <- Chars] ++ [[A, B, C] || A <- Chars, B <- Chars, C <- Chars]],
    ?assertEqual(length(Texts), length(lists:usort([barrel_p2p_text:distinct_lines(Text) || Text <- Texts]))),
    ?assertEqual("a\\b\\", barrel_p2p_text:distinct_lines("a\\b\\")).

printable_text_is_unchanged_test_() ->
    [?_assertEqual(Text, barrel_p2p_text:line(Text)) || Text <- ["", "a b\\n", "grün", "名前", "نام", [16#1F600], "می" ++ [16#200C] ++ "خواهم"]].

invalid_utf8_is_escaped_test_() ->
    [
        {Expected, ?_assertEqual(Expected, barrel_p2p_text:line(Text))}
     || {Expected, Text} <- [
            {"a\\x{FF}b", <<"a", 255, "b">>},
            {"\\x{E9}", [[], <<>>, [<<233>>]]},
            {"ü\\x{C3}", <<"ü"/utf8, 195>>},
            {"\\x{ED}\\x{A0}\\x{80}\\x{C0}\\x{8A}\\e", <<16#ED, 16#A0, 16#80, 16#C0, 16#8A, $\e>>},
            {"a\\x{D800}\\x{9B}", [$a, 16#D800 | <<16#9B>>]},
            {"\\x{110000}x", [16#110000, $x]}
        ]
    ].

lines_keeps_line_breaks_and_joined_removes_them_test() ->
    ?assertEqual("a\nb\\e", barrel_p2p_text:lines("a\nb\e")),
    ?assertEqual(<<"bad: a; b">>, barrel_p2p_text:joined(["bad:\n  a\n", "  b\n"])).

%% A random value with harmful characters is shown as a text that parses back to the same value.
a_shown_value_parses_back_test_() ->
    Seed = erlang:phash2(make_ref()),
    {lists:concat(["seed ", Seed]), fun() ->
        State = rand:seed(exsss, Seed),
        ?assertMatch({_, _}, State),
        [
            begin
                Text = [lists:nth(rand:uniform(16), ?HARMFUL ++ [$", $\\, $a, $', 16#FC, 16#540D]) || _ <- lists:seq(0, rand:uniform(8))],
                Value = make(Type, [$\e | Text]),
                Shown = unicode:characters_to_list(barrel_p2p_text:value(Value)),
                ?assert(lists:all(fun barrel_p2p_text:is_printable/1, Shown), Shown),
                ?assertEqual({ok, Value}, parse(Shown), Shown)
            end
         || Type <- [binary, atom, tuple], _ <- lists:seq(1, 200)
        ]
    end}.

a_printable_value_is_shown_without_quotes_test() ->
    ?assertEqual(["greeter", "a b", "<<255>>", "{a,\"b\"}"], [
        unicode:characters_to_list(barrel_p2p_text:value(V))
     || V <- [greeter, <<"a b">>, <<255>>, {a, "b"}]
    ]).

make(binary, Text) -> unicode:characters_to_binary(Text);
make(atom, Text) -> list_to_atom(Text);
make(tuple, Text) -> {make(binary, Text), Text}.

parse(Text) ->
    {ok, Tokens, _} = erl_scan:string(unicode:characters_to_list([Text, "."])),
    erl_parse:parse_term(Tokens).
