%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Checks the API pages against the exports, the configuration of ExDoc against the pages, and the help of the shell.
-module(barrel_p2p_docs_api_tests).

-include_lib("eunit/include/eunit.hrl").

-define(API, "docs/reference/api.md").
-define(PUBLISHED, "docs/reference/published-api.md").
%% Internal modules, of which the API page names only a few functions.
-define(PARTLY_PUBLIC, [
    barrel_p2p_discovery, barrel_p2p_dist, barrel_p2p_dist_gc, barrel_p2p_endpoint, barrel_p2p_term, barrel_p2p_test_node,
    barrel_p2p_text
]).

%%%===================================================================
%%% The API pages
%%%===================================================================

every_function_of_the_api_page_exists_test() ->
    ?assertEqual([], [Function || Function <- functions_in(read(?API)), not is_exported(Function)]).

every_public_function_is_on_the_api_page_exactly_once_test_() ->
    Named = functions_in(read(?API)),
    [
        {atom_to_list(Module), ?_assertEqual(public_functions(Module), lists:sort([F || {M, _, _} = F <- Named, M =:= Module]))}
     || Module <- modules_of(Named) -- ?PARTLY_PUBLIC
    ].

every_row_of_the_api_page_has_a_tier_test() ->
    Rows = [Line || "| `" ++ _ = Line <- string:lexemes(read(?API), "\n")],
    ?assertNotEqual([], Rows),
    ?assertEqual([], [Row || Row <- Rows, re:run(Row, "\\| (stable|beta|internal) \\|$") =:= nomatch]).

the_comparison_says_correctly_which_published_functions_exist_test() ->
    [Present, Absent] = [functions_in(Part) || Part <- string:split(read(?PUBLISHED), "## What will not come")],
    ?assertNotEqual([], Present),
    ?assertNotEqual([], Absent),
    ?assertEqual([], lists:usort(Present) -- functions_in(read(?API))),
    ?assertEqual([], lists:filter(fun is_exported/1, Absent)).

guides_call_only_public_functions_test() ->
    ?assertEqual([], internal_calls(["README.md", "SECURITY.md", "docs/{overview,concepts,tutorials,how-to}/*.md"])).

examples_call_only_public_functions_test() ->
    ?assertEqual([], internal_calls(["examples/*/src/*.erl", "{examples,integrations}/elixir/lib/**/*.ex"])).

%% Finds `module:function' in Erlang, and `:module.function' in Elixir.
internal_calls(Wildcards) ->
    Public = [[atom_to_list(Module), atom_to_list(Name)] || {Module, Name, _} <- functions_in(read(?API))],
    Pattern = "(?|\\b(barrel_p2p\\w*):|:(barrel_p2p\\w*)\\.)([a-z]\\w*)[(/]",
    Calls = [
        {File, Call}
     || Wildcard <- Wildcards,
        File <- filelib:wildcard(Wildcard, root()),
        {match, Matches} <- [re:run(read(File), Pattern, [global, {capture, [1, 2], list}])],
        Call <- Matches
    ],
    ?assertNotEqual([], Calls),
    [Use || {_File, Call} = Use <- Calls, not lists:member(Call, Public), not is_type(Call)].

is_type([Module, Name]) ->
    [File] = filelib:wildcard("erlang_src/**/" ++ Module ++ ".erl", root()),
    re:run(read(File), ["^-(type|opaque) ", Name, "\\("], [multiline]) =/= nomatch.

%%%===================================================================
%%% ExDoc and the shell
%%%===================================================================

the_extras_of_ex_doc_are_the_pages_that_exist_test() ->
    Pages = filelib:wildcard("*.md", root()) ++ filelib:wildcard("docs/**/*.md", root()),
    Extras = [Path || {Path, _Name} <- extras()],
    ?assertEqual({{not_in_rebar_config, []}, {no_such_page, []}}, {
        {not_in_rebar_config, Pages -- Extras}, {no_such_page, Extras -- Pages}
    }).

no_two_extras_are_written_to_the_same_file_test() ->
    Names = [Name || {_Path, Name} <- extras()],
    ?assertEqual([], Names -- lists:usort(Names)),
    ?assert(lists:member(ex_doc_option(main), Names)).

every_extra_but_the_front_pages_is_in_one_group_test() ->
    Grouped = [binary_to_list(Path) || {_Title, Paths} <- ex_doc_option(groups_for_extras), Path <- Paths],
    ?assertEqual(lists:sort([Path || {Path, _} <- extras()]), lists:sort(["README.md", "docs/README.md" | Grouped])).

ex_doc_shows_and_groups_the_public_modules_test() ->
    Grouped = lists:sort(lists:append([Modules || {_Title, Modules} <- ex_doc_option(groups_for_modules)])),
    Filter = ex_doc_option(filter_modules),
    All = [filename:basename(File, ".erl") || File <- filelib:wildcard("erlang_src/**/*.erl", root())],
    ?assertEqual(Grouped, lists:sort([list_to_atom(Name) || Name <- All, re:run(Name, Filter) =/= nomatch])),
    %% Users implement the behaviour of barrel_p2p_discovery.
    Public = [barrel_p2p_discovery | modules_of(functions_in(read(?API))) -- ?PARTLY_PUBLIC],
    ?assertEqual(lists:sort(Public), Grouped).

only_the_manual_profile_needs_a_plugin_test() ->
    Config = rebar_config(),
    Profiles = [{default, Config} | proplists:get_value(profiles, Config)],
    ?assertEqual([manual], [Name || {Name, Options} <- Profiles, {Key, _} <- Options, lists:member(Key, [plugins, project_plugins])]).

%% For a function with only an equiv tag, the shell shows no description.
every_function_of_the_main_module_has_a_description_test() ->
    Described = tagged(barrel_p2p, "%% @doc "),
    ?assertEqual([], public_functions(barrel_p2p) -- Described).

%%%===================================================================
%%% Internal
%%%===================================================================

%% A function without a module belongs to the module before it in the same line.
functions_in(Text) ->
    lists:append([functions_in_line(Line) || Line <- string:lexemes(Text, "\n")]).

functions_in_line(Line) ->
    case re:run(Line, "`(?:(\\w+):)?(\\w+)/([0-9,]+)`", [global, {capture, [1, 2, 3], list}]) of
        {match, [[[_ | _], _, _] | _] = Matches} -> expand(Matches, undefined);
        {match, _} -> error({function_without_module, Line});
        nomatch -> []
    end.

expand([], _Module) ->
    [];
expand([["", Name, Arities] | Matches], Module) ->
    [{Module, list_to_atom(Name), list_to_integer(Arity)} || Arity <- string:lexemes(Arities, ",")] ++ expand(Matches, Module);
expand([[Module, Name, Arities] | Matches], _Previous) ->
    expand([["", Name, Arities] | Matches], list_to_atom(Module)).

modules_of(Functions) ->
    lists:usort([Module || {Module, _, _} <- Functions]).

is_exported({Module, Name, Arity}) ->
    lists:member({Name, Arity}, Module:module_info(exports)).

%% The exports that are not generated, not callbacks of a behaviour, and not tagged as private.
public_functions(Module) ->
    Behaviours = lists:append([Names || {behaviour, Names} <- Module:module_info(attributes)]),
    Callbacks = lists:append([Behaviour:behaviour_info(callbacks) || Behaviour <- Behaviours]),
    Exports = Module:module_info(exports) -- [{module_info, 0}, {module_info, 1}, {behaviour_info, 1} | Callbacks],
    lists:sort([{Module, Name, Arity} || {Name, Arity} <- Exports]) -- tagged(Module, "%% @private").

%% The functions whose comment has a line that begins with Tag.
tagged(Module, Tag) ->
    [File] = filelib:wildcard("erlang_src/**/" ++ atom_to_list(Module) ++ ".erl", root()),
    {ok, Forms} = epp:parse_file(filename:join(root(), File), [{includes, [filename:join(root(), "include")]}]),
    Functions = [{erl_anno:line(Anno), {Module, Name, Arity}} || {function, Anno, Name, Arity, _} <- Forms],
    [
        hd([Function || {Start, Function} <- Functions, Start > Number])
     || {Number, Line} <- lists:enumerate(string:split(read(File), "\n", all)), lists:prefix(Tag, Line)
    ].

%% Each page with the name of its HTML file.
extras() ->
    [
        case Extra of
            {Path, #{filename := Name}} -> {Path, Name};
            Path -> {Path, string:lowercase(filename:basename(Path, ".md"))}
        end
     || Extra <- ex_doc_option(extras)
    ].

ex_doc_option(Key) ->
    lists:foldl(fun proplists:get_value/2, rebar_config(), [profiles, manual, ex_doc, Key]).

rebar_config() ->
    {ok, Config} = file:consult(filename:join(root(), "rebar.config")),
    Config.

read(File) ->
    {ok, Text} = file:read_file(filename:join(root(), File)),
    binary_to_list(Text).

root() ->
    test_os:source_root().
