%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_cli_tests).

-include_lib("eunit/include/eunit.hrl").

options_are_accepted_in_any_position_test() ->
    Expected = {"ping", [<<"b@host">>], #{json => true, node => "a", timeout => 3000, key_dir => undefined}},
    ?assertEqual(Expected, parsed("ping b@host --json --node a --timeout 3")),
    ?assertEqual(Expected, parsed("--timeout 3 --node a ping --json b@host")).

the_usual_spellings_are_accepted_test() ->
    ?assertEqual(parsed("ping b --node a --timeout 3"), parsed("ping b --node=a --timeout=3")),
    ?assertMatch({"ping", [<<"b">>], #{node := "a"}}, parsed("-n a ping b")),
    ?assertMatch({"reminders", [#{limit := 5}], _}, parsed("reminders --limit=5")),
    ?assertMatch({"services", [<<"help">>], _}, parsed("services help")),
    ?assertEqual(
        [version, {help, ""}, {help, ""}, {help, "trust"}, {help, "trust"}],
        [barrel_p2p_cli:parse(Words) || Words <- [["--version"], ["help"], ["-h"], ["help", "trust"], ["trust", "-h"]]]
    ).

a_name_is_matched_without_new_atoms_test() ->
    ?assertNot((barrel_p2p_admin_text:matcher(<<"a_word_of_the_cli_tests">>))(other)),
    ?assertError(badarg, binary_to_existing_atom(<<"a_word_of_the_cli_tests">>)),
    Names = [{<<"sales">>, sales}, {<<":sales">>, sales}, {<<"'sales'">>, sales}, {<<"A.B">>, 'Elixir.A.B'}, {<<"{a, 1}">>, {a, 1}}],
    ?assertEqual([], [Text || {Text, Name} <- Names, not (barrel_p2p_admin_text:matcher(Text))(Name)]).

one_name_is_found_without_new_atoms_test() ->
    Names = [carts, <<"carts">>, <<"rooms">>, 'Elixir.A.B', 'C', <<"C">>],
    Find = fun(Text) -> barrel_p2p_admin_text:find_name(Text, Names) end,
    ?assertEqual({ok, carts}, Find(<<"carts">>)),
    ?assertEqual({ok, <<"rooms">>}, Find(<<"rooms">>)),
    ?assertEqual({ok, 'Elixir.A.B'}, Find(<<"A.B">>)),
    ?assertEqual(error, Find(<<"C">>)),
    ?assertEqual(error, Find(<<"{another_word_of_the_cli_tests,1}">>)),
    ?assertError(badarg, binary_to_existing_atom(<<"another_word_of_the_cli_tests">>)).

a_name_in_a_remedy_passes_through_a_shell_test() ->
    Names = [carts, <<"carts">>, 'Elixir.A.B', {cart, 1}, 'it\'s $HOME', <<"a\nb">>, "a b"],
    ?assertEqual(<<"NAME">>, barrel_p2p_admin_text:shell_word(<<"carts">>)),
    Quote = fun() -> [[" ", barrel_p2p_admin_text:shell_word(Name)] || Name <- Names] end,
    Words = barrel_p2p_redact:with_details(Quote),
    Script = unicode:characters_to_list(["printf '%s\\n'" | Words]),
    Lines = string:lexemes(list_to_binary(test_os:command(["sh", "-c", Script])), "\n"),
    Found = [barrel_p2p_admin_text:find_name(Line, Names) || Line <- Lines],
    ?assertEqual([{ok, Name} || Name <- Names], Found).

a_node_is_found_by_its_full_or_short_name_test() ->
    Find = fun(Text) -> barrel_p2p_admin_text:find_node(Text, [a@x, a@y, b@x]) end,
    ?assertEqual([{ok, a@y}, {ok, b@x}, none], lists:map(Find, [<<"a@y">>, <<"b">>, <<"b@y">>])),
    {error, Why} = Find(<<"a">>),
    ?assertEqual(<<"several nodes are called a, give one of: a@x, a@y">>, iolist_to_binary(Why)).

a_command_may_have_two_words_test() ->
    ?assertMatch({"trust remove", [<<"b@host">>], _}, parsed("trust remove b@host")).

optional_arguments_may_be_omitted_test() ->
    ?assertMatch({"services", [], _}, parsed("services")),
    ?assertMatch({"services", [<<"greeter">>], _}, parsed("services greeter")),
    ?assertMatch({"join", [_, {"::1", 9100}], _}, parsed("join b@host [::1]:9100")).

via_is_an_address_with_a_port_test() ->
    ?assertMatch({"remsh", [<<"a@h">>], #{via := {tcp, {"localhost", 9100}}}}, parsed("remsh a@h --via tcp:localhost:9100")),
    ?assertMatch({"members", [], #{via := {tcp, {"::1", 1}}}}, parsed("members --via=tcp:[::1]:1")).

the_options_of_a_token_are_converted_test() ->
    Expected = #{authority => <<"d">>, contact => [<<"a@x">>, <<"b@y:1">>, <<"dns:z">>], ttl => 7200, client => true},
    ?assertMatch({"token create", [Expected], _}, parsed("token create --contact a@x,b@y:1 --authority=d --contact dns:z --ttl 2h --client")).

usage_errors_name_the_wrong_argument_test_() ->
    [
        {Words, ?_assertMatch({match, _}, re:run(usage_error(Words), Named))}
     || {Words, Named} <- [
            {"fly", "no command fly"},
            {"trust", "no command trust"},
            {"ping", "NODE is missing"},
            {"ping b@", "b@ is not a node name"},
            {"trust remove b", "b is not a node name"},
            {"status --fast=1", "no option --fast"},
            {"ping a@b c", "too many: c"},
            {"status --fast", "no option --fast"},
            {"status --node", "--node, or it lacks"},
            {"status --timeout soon", "number of seconds"},
            {"remsh a@h --via localhost:9100", "--via needs tcp:HOST:PORT"},
            {"remsh a@h --via tcp:localhost", "--via needs"},
            {"join b@host host", "not an address"},
            {"join b@host host:0", "0 is not a port"},
            {"trust add b@host short", "short is no key"},
            {"raft ad shop a", "too many: ad"},
            {"raft add shop", "NODE is missing"},
            {"raft backup shop -", "FILE must be the name of a file"},
            {"raft backup shop file --force", "has no option --force"},
            {"raft drop shop --force", "ENTITIES is missing"},
            {"token create", "token create needs --authority DIR"},
            {"token create --authority d --ttl 90", "--ttl needs a number with one of the units"},
            {"token create --authority d --ttl 0d", "--ttl needs"},
            {"token create --authority d --name=", "--name needs a value"},
            {"token create --authority d --contact=,", "--contact is empty"},
            {"token create --authority d --name a@* --name b@*", "--name is given twice"},
            {"token revoke --authority d", "ID is missing"},
            {"token show --authority d", "has no option --authority"},
            {"status bp2p_token_" ++ lists:duplicate(60, $A), "^a token is no argument[^A]*$"},
            {"rpc a@b m f {}", "not an Erlang list"},
            {"rpc a@b m f [", "not an Erlang list"}
        ]
    ].

every_command_has_help_test_() ->
    [
        {Name, fun() ->
            {help, Prefix} = barrel_p2p_cli:parse(string:lexemes(Name, " ") ++ ["--help"]),
            Text = unicode:characters_to_list(barrel_p2p_cli_help:text(Prefix)),
            ?assertNotEqual(nomatch, string:find(Text, Name)),
            ?assertNotEqual(nomatch, string:find(Text, Help))
        end}
     || {Name, _, _, _, Help} <- barrel_p2p_admin_commands:table()
    ].

every_command_has_an_example_that_parses_test_() ->
    [
        {Name, fun() ->
            Text = barrel_p2p_cli_help:text(Name),
            {match, [Line]} = re:run(Text, "^example: barrel_p2p ([^<\n]*)", [multiline, {capture, [1], list}]),
            WithKey = lists:flatten(string:replace(Line, "node.pub", lists:duplicate(64, $a))),
            ?assertMatch({run, {Name, _, _, _, _}, _, _}, barrel_p2p_cli:parse(string:lexemes(WithKey, " '")))
        end}
     || {Name, _, _, _, _} <- barrel_p2p_admin_commands:table()
    ].

a_timeout_may_have_a_unit_test() ->
    Parse = fun(Time) -> barrel_p2p_cli:parse(["drain", "--timeout", Time]) end,
    [?assertMatch({run, _, _, #{timeout := 120000}}, Parse(Time)) || Time <- ["120", "120s", "2m"]],
    [?assertMatch({usage_error, _}, Parse(Time)) || Time <- ["", "s", "0s", "-1", "2d", "1.5m", "90ms"]].

a_command_that_is_a_prefix_of_another_has_no_arguments_test() ->
    Table = barrel_p2p_admin_commands:table(),
    %% An option begins with dashes, so it is never taken for the name of a command.
    IsArgument = fun(Spec) -> is_atom(Spec) orelse element(1, Spec) =:= optional end,
    ?assertEqual([], [
        {Short, Long}
     || {Short, Specs, _, _, _} <- Table, lists:any(IsArgument, Specs),
        {Long, _, _, _, _} <- Table,
        lists:prefix(Short ++ " ", Long)
    ]),
    ?assertMatch({"raft", [], _}, parsed("raft")),
    ?assertMatch({"raft add", [<<"raft">>, <<"add">>], _}, parsed("raft add raft add")).

a_key_is_accepted_in_each_form_test() ->
    Key = crypto:strong_rand_bytes(32),
    File = filename:join(os:getenv("TMPDIR", "/tmp"), "barrel_p2p_cli_tests_" ++ os:getpid()),
    ok = file:write_file(File, Key),
    Forms = [File, binary_to_list(binary:encode_hex(Key)), base64:encode_to_string(Key)],
    Results = [barrel_p2p_cli:argument(key, Form) || Form <- Forms],
    ok = file:delete(File),
    ?assertEqual([{ok, Key}, {ok, Key}, {ok, Key}], Results).

parsed(Words) ->
    {run, {Name, _, _, _, _}, Arguments, Options} = barrel_p2p_cli:parse(string:lexemes(Words, " ")),
    {Name, Arguments, Options}.

usage_error(Words) ->
    {usage_error, Why} = barrel_p2p_cli:parse(string:lexemes(Words, " ")),
    unicode:characters_to_binary(Why).

%% ERL_MAX_PORTS has the effect of a high limit of open files.
the_port_table_of_the_tool_stays_small_test() ->
    Start = filename:join(code:lib_dir(barrel_p2p), "priv/bin/barrel_p2p_erl"),
    Print = "io:write(erlang:system_info(port_limit)), halt().",
    Words = ["sh", Start, "-noinput", "-eval", Print],
    ?assertEqual({0, "1024"}, test_os:command(Words, [{"ERL_MAX_PORTS", "1000000"}])).
