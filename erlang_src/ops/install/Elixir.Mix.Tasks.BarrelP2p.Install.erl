%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @private The task `mix barrel_p2p.install'. Mix finds a task by the name of its module, so a
%%% dependency that rebar3 compiles can provide one.
-module('Elixir.Mix.Tasks.BarrelP2p.Install').

%% Callbacks
-export([run/1, '__info__'/1]).
%% Internal
-export([write_docs/1]).

-define(USAGE, "usage: mix barrel_p2p.install [--dry-run]\n").

-spec run(Arguments :: [binary()]) -> ok.
run([]) ->
    install(#{});
run([<<"--dry-run">>]) ->
    install(#{dry_run => true});
run([<<"--help">>]) ->
    io:put_chars(?USAGE);
run(_Arguments) ->
    io:put_chars(standard_error, ?USAGE),
    exit({shutdown, 2}).

%% Mix reads the properties of a task with this function, which every Elixir module has.
-spec '__info__'(atom()) -> term().
'__info__'(attributes) -> [{shortdoc, [<<"Makes the release of this project use barrel_p2p">>]}];
'__info__'(functions) -> [{run, 1}];
'__info__'(struct) -> nil;
'__info__'(Key) when Key =:= macros; Key =:= deprecated -> [];
'__info__'(Key) -> ?MODULE:module_info(Key).

%% Replaces edoc's chunk during the build, because `mix help' needs Markdown.
-spec write_docs(DocDir :: file:filename()) -> ok.
write_docs(DocDir) ->
    Text = <<
        "Writes the flags of barrel_p2p and its tool to `rel`, and removes any other carrier.\n\n"
        "With `--dry-run` it shows the changes and writes nothing.\n"
    >>,
    Docs = {docs_v1, erl_anno:new(1), erlang, <<"text/markdown">>, #{<<"en">> => Text}, #{}, []},
    File = filename:join([DocDir, "chunks", ?MODULE_STRING ".chunk"]),
    ok = file:write_file(File, term_to_binary(Docs)).

install(Options) ->
    case barrel_p2p_install:run(mix, ".", Options) of
        {ok, Report} ->
            io:put_chars(Report);
        {failed, Report} ->
            io:put_chars(Report),
            exit({shutdown, 1});
        {error, Why} ->
            io:put_chars(standard_error, ["barrel_p2p: ", Why, "\n"]),
            exit({shutdown, 1})
    end.
