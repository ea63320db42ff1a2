%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_text_elixir_tests).

-include_lib("eunit/include/eunit.hrl").

terms_are_written_as_elixir_does_test_() ->
    Date = #{calendar => 'Elixir.Calendar.ISO', year => 2026, month => 1, day => 2},
    Time = #{hour => 3, minute => 4, second => 5, microsecond => {60000, 3}},
    [
        ?_assertEqual(Text, format(Term, infinity))
     || {Term, Text} <- [
            {[nil, true, ok, 'ok?', a@b, 'a b', '', 'Elixir.A.B', 'Elixir.a'], "[nil, true, :ok, :ok?, :a@b, :\"a b\", :\"\", A.B, :\"Elixir.a\"]"},
            {{-1, 1.5, 1.0e10, 1.0e20, {}, []}, "{-1, 1.5, 10000000000.0, 1.0e20, {}, []}"},
            {<<"é \"a\"\\\n#{b}"/utf8>>, "\"é \\\"a\\\"\\\\\\n\\#{b}\""},
            {{<<>>, <<0, 255>>, <<1, 2:3>>}, "{\"\", <<0, 255>>, <<1, 2::size(3)>>}"},
            {{"abc", [1, 2], [a | b], [$a | b]}, "{~c\"abc\", [1, 2], [:a | :b], [97 | :b]}"},
            {{[{a, 1}, {'b c', 2}], [{'Elixir.A', 1}]}, "{[a: 1, \"b c\": 2], [{A, 1}]}"},
            {{#{}, #{b => 1, a => 2}, #{a => 1, <<"b">> => 2}}, "{%{}, %{a: 2, b: 1}, %{:a => 1, \"b\" => 2}}"},
            {struct('Elixir.User', #{id => 1}), "%User{id: 1}"},
            {struct('Elixir.Date', Date), "~D[2026-01-02]"},
            {struct('Elixir.DateTime', maps:merge(Date, Time#{time_zone => <<"Etc/UTC">>})), "~U[2026-01-02 03:04:05.060Z]"},
            {struct('Elixir.Range', #{first => 1, last => 3, step => 1}), "1..3"},
            {struct('Elixir.MapSet', #{map => #{a => []}}), "MapSet.new([:a])"},
            {struct('Elixir.Range', #{first => a, last => b, step => 1}), "%Range{first: :a, last: :b, step: 1}"},
            {{fun lists:sort/1, c:pid(0, 1, 0)}, "{&:lists.sort/1, #PID<0.1.0>}"}
        ]
    ].

no_character_controls_the_terminal_test() ->
    ?assertEqual(
        "{\"\\e\\u202E\\u{E0001}\", :\"\\u0007\", [\"\\r\": 1]}",
        format({<<"\e", 16#202E/utf8, 16#E0001/utf8>>, '\^g', [{'\r', 1}]}, infinity)
    ).

only_the_start_of_a_huge_term_is_visited_test() ->
    Huge = lists:foldl(fun(_, Term) -> {Term, Term} end, leaf, lists:seq(1, 200)),
    ?assertEqual("{{{{{...", format(Huge, 5)),
    ?assertEqual(":leaf", format(leaf, 5)).

struct(Module, Fields) ->
    Fields#{'__struct__' => Module}.

format(Term, Limit) ->
    barrel_p2p_text_elixir:format(Term, Limit, fun barrel_p2p_text:is_printable/1).
