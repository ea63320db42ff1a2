%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_cli_show_tests).

-include_lib("eunit/include/eunit.hrl").

columns_are_aligned_test() ->
    Rows = [#{node => 'a@host', rtt_us => 7}, #{node => 'müller@host', rtt_us => undefined}],
    ?assertEqual("NODE         RTT_US\na@host       7\nmüller@host  -\n", text([node, rtt_us], Rows)).

members_has_a_note_only_if_the_node_reports_a_majority_test() ->
    Notes = fun(Row) -> barrel_p2p_cli_show:notes([node, status, voter], [Row]) end,
    Spare = fun(Count) -> #{majority => #{voters => 3, needed => 2, spare => Count}} end,
    ?assertEqual(["a majority is 2 of the 3 voters; 1 may still fail"], Notes(Spare(1))),
    ?assertEqual(["a majority is 2 of the 3 voters; this node lacks 1, see barrel_p2p doctor"], Notes(Spare(-1))),
    ?assertEqual([], Notes(#{majority => undefined})).

a_table_without_rows_has_no_header_test() ->
    ?assertEqual("", text([node], [])),
    ?assertEqual("stored  0\n", text({table, next, [key]}, #{next => [], stored => 0})).

a_text_is_shown_as_it_is_test() ->
    ?assertEqual("up 1\n", unicode:characters_to_list(barrel_p2p_cli_show:text(text, <<"up 1\n">>))).

a_map_shows_the_named_keys_first_test() ->
    ?assertEqual("z    1\na    x, y\nbcd  -\n", text([z], #{bcd => [], a => [x, <<"y">>], z => 1})).

the_name_of_a_service_is_any_term_test() ->
    Rows = [#{name => Name} || Name <- ["greeter", [a | b], [a, b], {a, "b"}, <<"c">>]],
    ?assertEqual("NAME\n\"greeter\"\n[a|b]\na, b\n{a,\"b\"}\nc\n", text([name], Rows)).

control_characters_are_escaped_test() ->
    Red = <<"\e[31mred\e[0m">>,
    ?assertEqual("NAME\n<<\"\\e[31mred\\e[0m\">>\n'a\\nb'\n", text([name], [#{name => Red}, #{name => 'a\nb'}])),
    ?assertEqual("x  <<\"\\e[31mred\\e[0m\">>\n", text([x], #{x => [Red]})),
    ?assertEqual("<<\"\\e[31mred\\e[0m\">>\n", text({event, [service]}, #{service => Red})),
    ?assertEqual("error: \\e[31mred\\e[0m\n    \\n\n", text(findings, [#{level => error, what => Red, remedy => <<"\n">>}])),
    ?assertEqual("{<<\"\\e[31mred\\e[0m\">>}\n", text(term, {Red})),
    ?assertEqual("\"\\u001b\\u202e\\udb40\\udc41\"", json(<<"\e", 16#202E/utf8, 16#E0041/utf8>>)).

an_event_omits_missing_columns_test() ->
    ?assertEqual("joined  {a,1}\n", text({event, [event, node, service]}, #{event => joined, service => {a, 1}})).

terms_are_converted_to_json_types_test_() ->
    [
        {Json, ?_assertEqual(Json, unicode:characters_to_list(barrel_p2p_cli_show:json(Term)))}
     || {Json, Term} <- [
            {"null", undefined},
            {"true", true},
            {"\"up\"", up},
            {"-12", -12},
            {"0.1", 0.1},
            {"[1,[]]", [1, []]},
            {"{\"1\":2,\"a\":\"b\",\"c\":{}}", #{a => <<"b">>, 1 => 2, c => #{}}},
            {"\"ü\\\"\\\\\\u000a\"", <<"ü\"\\\n"/utf8>>},
            {"\"<<255>>\"", <<255>>},
            {"\"{a,1}\"", {a, 1}},
            {"\"[a|b]\"", [a | b]}
        ]
    ].

json(Term) ->
    unicode:characters_to_list(barrel_p2p_cli_show:json(Term)).

text(Shape, Data) ->
    unicode:characters_to_list(barrel_p2p_cli_show:text(Shape, Data)).
