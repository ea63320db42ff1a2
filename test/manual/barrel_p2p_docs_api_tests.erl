%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Checks the API pages against the exports, the configuration of ExDoc, and the
%%% documentation of the public modules.
-module(barrel_p2p_docs_api_tests).

-include_lib("eunit/include/eunit.hrl").

-define(API, "docs/reference/api.md").
-define(PUBLISHED, "docs/reference/published-api.md").
%% Internal modules, of which the API page names only a few functions.
-define(PARTLY_PUBLIC, [
    barrel_p2p_discovery, barrel_p2p_dist, barrel_p2p_dist_gc, barrel_p2p_endpoint, barrel_p2p_page, barrel_p2p_remote,
    barrel_p2p_group_commit, barrel_p2p_mode, barrel_p2p_redact, barrel_p2p_term, barrel_p2p_test_node, barrel_p2p_text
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

every_section_of_the_api_page_is_a_feature_with_its_tier_test() ->
    Row = "api\\.md#([a-z-]+)\\) \\| (\\w+) \\|",
    {match, Rows} = re:run(read("docs/features.md"), Row, [global, {capture, [1, 2], list}]),
    Features = lists:usort([{Anchor, Tier} || [Anchor, Tier] <- Rows]),
    Sections = [tiers_in(Text) || Text <- re:split(read(?API), "\n#+ ", [{return, list}])],
    %% a section begins with its main functions
    ?assertEqual([], [Main || [Main | _] <- Sections] -- Features),
    ?assertEqual([], Features -- lists:append(Sections)).

%% Returns the anchor of the section and the tier, for each row of public functions.
tiers_in(Section) ->
    [Heading | Lines] = string:lexemes(Section, "\n"),
    Anchor = lists:flatten(string:replace(string:lowercase(Heading), " ", "-", all)),
    Tiers = [lists:last(string:lexemes(Line, "| ")) || "| `" ++ _ = Line <- Lines],
    [{Anchor, Tier} || Tier <- Tiers, Tier =/= "internal"].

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

ex_doc_shows_the_modules_of_the_api_page_test() ->
    %% Users implement these behaviours.
    Behaviours = [barrel_p2p_discovery, barrel_p2p_entity_store],
    Public = Behaviours ++ (modules_of(functions_in(read(?API))) -- ?PARTLY_PUBLIC),
    ?assertEqual(lists:sort(Public), test_examples:public_modules()).

only_the_commands_that_publish_need_a_plugin_test_() ->
    [
        ?_assertEqual([], plugins(["do", "compile,edoc,", "eunit,", "ct"])),
        ?_assertEqual([rebar3_ex_doc], plugins(["ex_doc"])),
        ?_assertEqual([rebar3_ex_doc], plugins(["do", "clean,ex_doc"])),
        ?_assertEqual([rebar3_hex, rebar3_ex_doc], plugins(["hex", "build"]))
    ].

every_public_module_begins_with_an_example_test() ->
    Sources = [test_examples:source(Module) || Module <- test_examples:public_modules()],
    ?assertEqual([], [File || File <- Sources, test_examples:examples(File) =:= []]).

%% ExDoc has no page for a type of an internal module.
public_modules_use_only_public_types_test_() ->
    Public = test_examples:public_modules(),
    [{atom_to_list(Module), ?_assertEqual([], internal_types(Module, Public))} || Module <- Public].

internal_types(Module, Public) ->
    [
        Type
     || {Owner, _Name} = Type <- remote_types(documented_forms(Module)),
        lists:prefix("barrel_p2p", atom_to_list(Owner)),
        not lists:member(Owner, Public)
    ].

%% edoc takes the comment below a type as its description.
no_public_type_has_a_comment_above_it_test() ->
    Sources = [test_examples:source(Module) || Module <- test_examples:public_modules()],
    Pattern = "^%.*\n-(type|opaque|callback) ",
    ?assertEqual([], [File || File <- Sources, re:run(read(File), Pattern, [multiline]) =/= nomatch]).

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
    File = test_examples:source(Module),
    Forms = forms(Module),
    Functions = [{erl_anno:line(Anno), {Module, Name, Arity}} || {function, Anno, Name, Arity, _} <- Forms],
    [
        hd([Function || {Start, Function} <- Functions, Start > Number])
     || {Number, Line} <- lists:enumerate(string:split(read(File), "\n", all)), lists:prefix(Tag, Line)
    ].

%% The types and callbacks of a module, and the specs of its public functions.
documented_forms(Module) ->
    Public = public_functions(Module),
    IsDocumented = fun
        ({attribute, _, spec, {{Name, Arity}, _}}) -> lists:member({Module, Name, Arity}, Public);
        ({attribute, _, Kind, _}) -> Kind =:= type orelse Kind =:= callback;
        (_) -> false
    end,
    lists:filter(IsDocumented, forms(Module)).

remote_types({remote_type, _, [{atom, _, Module}, {atom, _, Name}, Arguments]}) ->
    [{Module, Name} | remote_types(Arguments)];
remote_types(Form) when is_tuple(Form) ->
    remote_types(tuple_to_list(Form));
remote_types(Forms) when is_list(Forms) ->
    lists:flatmap(fun remote_types/1, Forms);
remote_types(_) ->
    [].

forms(Module) ->
    File = filename:join(root(), test_examples:source(Module)),
    {ok, Forms} = epp:parse_file(File, [{includes, [filename:join(root(), "include")]}]),
    Forms.

%% The plugins of all profiles, when rebar3 is called with these arguments.
plugins(Arguments) ->
    {ok, Tokens, _} = erl_scan:string(read("rebar.config.script")),
    {ok, Script} = erl_parse:parse_exprs(Tokens),
    Call = fun
        ({init, get_plain_arguments}, []) -> ["rebar3" | Arguments];
        ({Module, Function}, Values) -> apply(Module, Function, Values)
    end,
    Bindings = [{'CONFIG', rebar_config()}, {'SCRIPT', "rebar.config.script"}],
    {value, Config, _} = erl_eval:exprs(Script, Bindings, none, {value, Call}),
    Profiles = [Options || {_Name, Options} <- proplists:get_value(profiles, Config)],
    All = lists:append([Config | Profiles]),
    proplists:append_values(plugins, All) ++ proplists:append_values(project_plugins, All).

rebar_config() ->
    {ok, Config} = file:consult(filename:join(root(), "rebar.config")),
    Config.

read(File) ->
    {ok, Text} = file:read_file(filename:join(root(), File)),
    binary_to_list(Text).

root() ->
    test_os:source_root().
