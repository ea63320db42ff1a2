%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Checks the documents against the code: configuration keys and defaults, metrics, NIFs, close codes and the Rust
%%% version. Also checks their links.
-module(barrel_p2p_docs_tests).

-include_lib("eunit/include/eunit.hrl").

every_metric_has_one_row_test() ->
    Rows = [
        {Name, Type, string:lexemes(Labels, " `,"), string:trim(Help)}
     || Line <- string:lexemes(read("docs/reference/metrics.md"), "\n"),
        {match, [Name, Type, Labels, Help]} <- [
            re:run(Line, "^\\| `(\\w+)` \\| (\\w+) \\|([^|]*)\\|(.*)\\|$", [{capture, all_but_first, list}])
        ]
    ],
    Catalogue = [
        {atom_to_list(Name), atom_to_list(Type), [atom_to_list(Label) || Label <- Labels], Help}
     || {Name, Type, Labels, Help} <- barrel_p2p_metrics:catalogue()
    ],
    ?assertEqual(Catalogue, Rows).

%%%===================================================================
%%% What operators type and read
%%%===================================================================

every_command_of_the_tool_parses_test() ->
    %% The labels of the wire format also begin with `barrel_p2p'.
    Files = documents() -- ["docs/reference/wire.md"],
    Commands = [{File, Words} || File <- Files, Words <- tool_commands(read(File))],
    ?assertNotEqual([], Commands),
    ?assertEqual([], [
        {File, Words, unicode:characters_to_list(Why)}
     || {File, Words} <- Commands, {usage_error, Why} <- [parse_command(Words)]
    ]).

a_command_is_found_in_each_form_test_() ->
    Texts = [
        "```sh\nbarrel_p2p drain --timeout 30    # a comment\n```",
        "Run `barrel_p2p drain --timeout 30` first.",
        "```ini\nExecStop=/opt/my_app/bin/barrel_p2p drain --timeout 30\n```",
        "```yaml\ncommand: [barrel_p2p, drain, --timeout, \"30\"]\n```"
    ],
    [?_assertEqual([["drain", "--timeout", "30"]], tool_commands(Text)) || Text <- Texts].

every_make_target_exists_test() ->
    Targets = matches("Makefile", "^([a-z0-9-]+):"),
    Named = [
        {File, Target}
     || File <- documents(),
        Code <- code_lines(read(File)),
        [Words] <- captures(Code, "^(?:\\$ )?make((?: [a-z][a-z0-9-]*)+)"),
        Target <- string:lexemes(Words, " ")
    ],
    ?assert(lists:member({"README.md", "test"}, Named)),
    ?assertEqual([], [Use || {_, Target} = Use <- Named, not lists:member(Target, Targets)]).

%% In a quotation, `...' stands for a variable part.
quoted_log_entries_exist_in_the_sources_test() ->
    Files = filelib:wildcard("erlang_src/**/*.erl", root()) ++ filelib:wildcard("native/barrel_{quic,gossip,nif}/src/**/*.rs", root()),
    Sources = re:replace([read(File) || File <- Files], "\\\\\\n *", "", [global, {return, binary}]),
    Quoted =
        matches("docs/how-to/troubleshoot.md", "\"([^\"\\n]+)\"") ++
            matches("docs/how-to/failures.md", "Log: \"([^\"\\n]+)\""),
    Parts = [string:trim(Part) || Quotation <- Quoted, Part <- string:split(Quotation, "...", all), Part =/= ""],
    ?assertNotEqual([], Parts),
    ?assertEqual([], [Part || Part <- Parts, binary:match(Sources, list_to_binary(Part)) =:= nomatch]).

the_changelog_names_every_new_key_test() ->
    #{keys := Released} = compat_sample:read_api(),
    New = [atom_to_list(Key) || {Key, _, _, _} <- barrel_p2p_config:schema(), not lists:keymember(Key, 1, Released)],
    ?assertEqual([], New -- matches("CHANGELOG.md", "`(\\w+)`")).

%% Returns the arguments of each call of the tool in a document.
tool_commands(Text) ->
    Call = "(?:^|^\\$ |bin/| exec \\w+ )barrel_p2p ([a-z-].*?)(?:  | [|#<>].*|$)",
    Shell = [
        [string:trim(Word, both, "'") || [Word] <- captures(Line, "('[^']*'|\\S+)")]
     || Code <- code_lines(Text), [Line] <- captures(Code, Call)
    ],
    Shell ++ [string:lexemes(List, " ,\"") || [List] <- captures(Text, "command: \\[barrel_p2p, ([^\\]]*)\\]")].

%% Text may name a command without its arguments. Placeholders and key files are replaced by values.
parse_command(Words) ->
    Key = "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a",
    Values = #{"NODE" => "a@host", "KEY" => Key, "node.pub" => Key, "N" => "1"},
    case lists:keymember(lists:flatten(lists:join(" ", Words)), 1, barrel_p2p_admin_commands:table()) of
        true -> name_only;
        false -> barrel_p2p_cli:parse([maps:get(filename:basename(Word), Values, Word) || Word <- Words])
    end.

%% Returns the lines of the fenced blocks, and the inline code of the text between them.
code_lines(Text) ->
    Parts = lists:enumerate(re:split(Text, "^ *```.*$", [multiline, {return, list}])),
    [string:trim(Line) || {N, Block} <- Parts, N rem 2 =:= 0, Line <- string:lexemes(Block, "\n")] ++
        [Code || {N, Prose} <- Parts, N rem 2 =:= 1, [Code] <- captures(Prose, "`([^`]+)`")].

captures(Text, Pattern) ->
    case re:run(Text, Pattern, [global, {capture, [1], list}]) of
        {match, Matches} -> Matches;
        nomatch -> []
    end.

%%%===================================================================
%%% docs/reference/configuration.md
%%%===================================================================

every_key_of_the_schema_has_exactly_one_row_test() ->
    Keys = [Key || {Key, _, _, _} <- barrel_p2p_config:schema()],
    ?assertEqual(lists:sort(Keys), lists:sort([Key || {Key, _} <- configuration_rows()])).

the_defaults_are_those_of_the_schema_test() ->
    Rows = configuration_rows(),
    Plain = [{Key, Default} || {Key, Type, Default, _} <- barrel_p2p_config:schema(), Type =/= directory],
    Wrong = [
        {Key, Default, proplists:get_value(Key, Rows)}
     || {Key, Default} <- Plain, without_blanks(proplists:get_value(Key, Rows, "")) =/= "`" ++ text(Default) ++ "`"
    ],
    ?assertEqual([], Wrong).

default_directories_are_shown_with_the_node_name_test() ->
    Rows = configuration_rows(),
    Named = [{Key, Leaf} || {Key, directory, {node_dir, Leaf}, _} <- barrel_p2p_config:schema()],
    ?assertEqual(
        [{Key, "`data/<node>/" ++ Leaf ++ "`"} || {Key, Leaf} <- Named],
        [{Key, proplists:get_value(Key, Rows)} || {Key, _} <- Named]
    ).

every_key_has_an_effect_test() ->
    ?assertEqual([], [Key || {Key, _, _, _} <- barrel_p2p_config:schema()] -- (read_keys() ++ maps:keys(barrel_p2p_config:column(rust)))).

%%%===================================================================
%%% docs/reference/published-api.md
%%%===================================================================

the_ignored_keys_are_those_of_the_code_test() ->
    [_, Rest] = string:split(read("docs/reference/published-api.md"), "## Ignored keys"),
    [Section, _] = string:split(Rest, "\n## "),
    Rows = pairs_in(Section, "^\\| (`[^|]+) \\| (.+) \\|$"),
    Names = lists:sort([list_to_atom(Name) || [Keys, _Instead] <- Rows, Name <- string:lexemes(Keys, "`, ")]),
    {ok, _, Warnings} = barrel_p2p_config:validate([{Name, 1} || Name <- Names]),
    ?assertEqual(Names, lists:sort([Key || {Key, _Reason} <- Warnings])),
    [Legacy] = matches("erlang_src/base/barrel_p2p_config.erl", "^legacy\\(\\) ->([^}]+)"),
    ?assertEqual(Names, lists:sort([list_to_atom(Key) || [Key, _] <- pairs_in(Legacy, "^ +(\\w+) => (.)")])),
    ?assertMatch({error, [#{problem := refused}]}, barrel_p2p_config:validate([{cookie_only_nodes, [a@b]}])).

%%%===================================================================
%%% docs/contributing/boundary.md
%%%===================================================================

every_function_of_the_boundary_is_listed_once_test() ->
    Documented = lists:append([Short ++ Dirty || {Short, Dirty} <- boundary_functions()]),
    Exported = barrel_p2p_nif:module_info(exports) -- [{module_info, 0}, {module_info, 1}],
    ?assertEqual(lists:sort(Exported), lists:sort(Documented)).

%% In Rust, an attribute above a NIF selects the dirty scheduler.
documented_dirty_functions_match_the_rust_attributes_test() ->
    Marked = [atom_to_list(Name) || {_Short, Dirty} <- boundary_functions(), {Name, _} <- Dirty],
    Sources = filelib:wildcard(filename:join([root(), "native", "barrel_nif", "src", "*.rs"])),
    Dirty = lists:append([
        matches_in(File, "schedule = \"DirtyIo\"\\)\\]\\s*fn (\\w+)") || File <- Sources
    ]),
    ?assertEqual(lists:sort(Dirty), lists:sort(Marked)).

every_signal_of_the_boundary_module_is_in_the_document_test() ->
    Table = matches_pairs("erlang_src/base/barrel_p2p_nif.erl", "^%%% (node|stream|pipe|log) +\\{?(\\w+)"),
    Documented = [
        [Handle, Signal]
     || [Handle, Signals] <- matches_pairs("docs/contributing/boundary.md", "^\\| (node|stream|pipe|log) \\| (.+) \\|$"),
        Signal <- string:lexemes(Signals, "`, ")
    ],
    ?assertEqual(lists:sort(Table), lists:sort(Documented)).

%% Returns the functions in the two columns of each row.
boundary_functions() ->
    Functions = fun(Cell) ->
        [
            {list_to_atom(Name), list_to_integer(Arity)}
         || [Function] <- captures(Cell, "`(\\w+/\\d)`"), [Name, Arity] <- [string:split(Function, "/")]
        ]
    end,
    Rows = matches_pairs("docs/contributing/boundary.md", "^\\|[^|\\n]+\\|([^|\\n]*)\\|([^|\\n]*)\\|$"),
    [{Functions(Short), Functions(Dirty)} || [Short, Dirty] <- Rows].

%%%===================================================================
%%% docs/reference/wire.md
%%%===================================================================

every_close_code_has_its_number_test() ->
    Source = matches_pairs("native/barrel_quic/src/seam.rs", "\\((\\d+), Code::\\w+, \"(\\w+)\"\\)"),
    [_, Codes] = string:split(read("docs/reference/wire.md"), "## Codes of CONNECTION_CLOSE"),
    Documented = pairs_in(Codes, "^\\| (\\d+) \\| `(\\w+)` \\|"),
    ?assertNotEqual([], Source),
    ?assertEqual(Source, Documented).

%%%===================================================================
%%% Other documents
%%%===================================================================

the_readme_names_the_minimum_rust_version_test() ->
    [Version] = matches("Cargo.toml", "^rust-version = \"([0-9.]+)\""),
    ?assertMatch({match, _}, re:run(read("README.md"), "Rust " ++ Version ++ " or\\s+newer")).

the_changelog_has_a_section_for_this_version_test() ->
    _ = application:load(barrel_p2p),
    {ok, Version} = application:get_key(barrel_p2p, vsn),
    ?assertMatch({match, _}, re:run(read("CHANGELOG.md"), "^## " ++ Version, [multiline])).

links_between_documents_lead_to_a_file_and_a_heading_test_() ->
    [{File, fun() -> ?assertEqual([], broken_links(File)) end} || File <- documents()].

each_of_the_first_pages_shows_both_languages_and_leads_to_the_next_test() ->
    Item = "^\\d\\. \\[[^]]+\\]\\(([^)]+)\\)",
    Pages = ["docs/" ++ Page || Page <- matches("docs/README.md", Item)],
    ?assertEqual(5, length(Pages)),
    Next = [matches(Page, "^Next: .*?([a-z-]+\\.md)") || Page <- lists:droplast(Pages)],
    ?assertEqual([[filename:basename(Page)] || Page <- tl(Pages)], Next),
    WithErlang = [Page || Page <- Pages, matches(Page, "^```(erlang)") =/= []],
    ?assertEqual([], [Page || Page <- WithErlang, matches(Page, "^```(elixir)") =:= []]).

the_first_page_is_short_and_needs_no_stored_data_test() ->
    Text = read("docs/how-to/first-cluster.md"),
    ?assert(length(string:lexemes(Text, " \n")) =< 1200),
    ?assertEqual(nomatch, re:run(Text, "\\b(entit(y|ies)|jobs?|raft|quorum)\\b", [caseless])).

%% A version in quotes is that of a sample application.
only_the_pages_about_versions_name_a_released_one_test() ->
    Allowed = [
        "CHANGELOG.md",
        "docs/how-to/upgrade.md",
        "docs/reference/wire.md",
        %% about another implementation
        "docs/reference/published-api.md"
    ],
    [_Current | Earlier] = matches("CHANGELOG.md", "^## (\\d+\\.\\d+\\.\\d+)"),
    Versions = ["(?<![\"\\d.-])\\Q" ++ Version ++ "\\E\\b" || Version <- Earlier],
    Released = ["(", lists:join("|", Versions ++ released_commits()), ")"],
    ?assertNotEqual([], matches("CHANGELOG.md", Released)),
    ?assertEqual([], [{File, Name} || File <- documents() -- Allowed, Name <- matches(File, Released)]).

the_upgrade_page_has_a_row_for_each_released_commit_test() ->
    Rows = matches("docs/how-to/upgrade.md", "\\| ([0-9a-f]{7}) \\|"),
    ?assertEqual(released_commits(), lists:sort(Rows)).

released_commits() ->
    lists:usort([Commit || {Commit, _Kind} <- compat_sample:all()]).

%% The hub also gives a page its position in the sidebar of ExDoc.
every_page_is_linked_from_the_hub_of_its_folder_test() ->
    Pages = filelib:wildcard("docs/*/*.md", root()),
    Hubs = lists:usort([filename:join(filename:dirname(Page), "README.md") || Page <- Pages]),
    Linked = [
        filename:join(filename:dirname(Hub), Name)
     || Hub <- Hubs, Name <- matches(Hub, "\\]\\(([^)#]+)")
    ],
    ?assertEqual([], Pages -- (Hubs ++ Linked)).

%%%===================================================================
%%% Internal
%%%===================================================================

documents() ->
    ["README.md", "ARCHITECTURE.md", "SECURITY.md", "CHANGELOG.md", "CONTRIBUTING.md"] ++
        filelib:wildcard("docs/**/*.md", root()).

broken_links(File) ->
    Links = matches(File, "\\]\\(([^)\\s]+)\\)"),
    [Link || Link <- Links, not is_external(Link), not target_exists(File, Link)].

is_external(Link) ->
    lists:any(fun(Scheme) -> lists:prefix(Scheme, Link) end, ["https:", "http:", "mailto:"]).

target_exists(From, Link) ->
    {Name, Anchor} =
        case string:split(Link, "#") of
            [N, A] -> {N, A};
            [N] -> {N, none}
        end,
    Target =
        case Name of
            "" -> From;
            _ -> filename:join(filename:dirname(From), Name)
        end,
    filelib:is_file(filename:join(root(), Target)) andalso
        (Anchor =:= none orelse lists:member(Anchor, anchors(Target))).

%% Heading anchors as common renderers generate them: lower case, dashes for spaces, no punctuation.
anchors(File) ->
    [
        re:replace(
            re:replace(string:lowercase(Heading), "[^a-z0-9 _-]", "", [global, {return, list}]),
            " ", "-", [global, {return, list}]
        )
     || Heading <- matches(File, "^#+ (.+)$")
    ].

configuration_rows() ->
    [Row || {Key, _} = Row <- rows(read("docs/reference/configuration.md")), is_key(Key)].

%% Rows of three columns that begin with a name in back quotes.
rows(Text) ->
    {match, Matches} = re:run(
        Text,
        "^\\| `(\\w+)` \\| (.+?) \\| .+ \\|$",
        [global, multiline, {capture, [1, 2], list}]
    ),
    [{list_to_atom(Key), Default} || [Key, Default] <- Matches].

is_key(Key) ->
    lists:keymember(Key, 1, barrel_p2p_config:schema()).

%% The keys that are read outside barrel_p2p_config and barrel_p2p_nif.
read_keys() ->
    Sources = filelib:wildcard(filename:join([root(), "erlang_src", "**", "*.erl"])),
    lists:usort([
        list_to_atom(Key)
     || File <- Sources,
        not lists:member(filename:basename(File), ["barrel_p2p_config.erl", "barrel_p2p_nif.erl"]),
        Key <- matches_in(File, "(?:[gG]et|configured|raw)\\((\\w+)\\b")
    ]).

text(Term) ->
    without_blanks(lists:flatten(io_lib:format("~0p", [Term]))).

without_blanks(Text) ->
    [C || C <- Text, C =/= $\s].

matches(File, Pattern) ->
    matches_in(filename:join(root(), File), Pattern).

matches_in(File, Pattern) ->
    {ok, Text} = file:read_file(File),
    case re:run(Text, Pattern, [global, multiline, {capture, [1], list}]) of
        {match, Matches} -> [Match || [Match] <- Matches];
        nomatch -> []
    end.

matches_pairs(File, Pattern) ->
    pairs_in(read(File), Pattern).

pairs_in(Text, Pattern) ->
    {match, Matches} = re:run(Text, Pattern, [global, multiline, {capture, [1, 2], list}]),
    Matches.

read(File) ->
    {ok, Text} = file:read_file(filename:join(root(), File)),
    Text.

root() ->
    test_os:source_root().
