%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads the files that build, configure and start the release of a project, for
%%% {@link barrel_p2p_install}.
-module(barrel_p2p_install_files).

-include_lib("kernel/include/file.hrl").

%% API
-export([read/2, read_text/2, find_undecoded/1, code_lines/1]).

-export_type([files/0]).

%% Relative paths, with the lines of each file. Comments and surrounding white space are removed.
-type files() :: [{file:filename(), Lines :: [binary()]}].

%% Dependencies, results of builds, and what is not deployed.
-define(OTHER_DIRS,
    "^([._].*|deps|node_modules|vendor|target|tests?|ct|docs?|examples?|assets|static|logs?|tmp)$"
).
-define(NAMES,
    "(?i)dockerfile|containerfile|^procfile|^mix\\.exs$|^\\.env|vm\\.args|"
    "\\.(sh|bash|env|args|service|toml|ya?ml|conf|config|schema)(\\.(eex|src|in|j2|template))?$"
).
%% Larger or deeper files are data.
-define(MAX_BYTES, 262144).
-define(MAX_DEPTH, 6).

%% @doc Reads the project in `Dir'. `Edited' replaces what is on the disk, as a dry run needs it.
-spec read(Dir :: file:filename(), Edited :: #{file:filename() => binary()}) -> files().
read(Dir, Edited) ->
    Stored = maps:from_list([{File, to_searchable(Bytes)} || {File, Bytes} <- read_dir(Dir, [])]),
    Texts = maps:merge(Stored, Edited),
    [{File, code_lines(Text)} || {File, Text} <- lists:sort(maps:to_list(Texts))].

%% A shell runs a script in any encoding, so its flags must be found. The patterns are ASCII, and
%% match bytes.
to_searchable(Bytes) ->
    case barrel_p2p_encoding:decode(Bytes) of
        {ok, Text} -> Text;
        {error, _} -> Bytes
    end.

%% @doc Returns the files of {@link read/2} that hold no text.
-spec find_undecoded(Dir :: file:filename()) -> [{file:filename(), barrel_p2p_encoding:cause()}].
find_undecoded(Dir) ->
    Decoded = [{File, barrel_p2p_encoding:decode(Bytes)} || {File, Bytes} <- read_dir(Dir, [])],
    lists:sort([{File, Cause} || {File, {error, Cause}} <- Decoded]).

%% @doc Reads a file on which the steps depend, as UTF-8. Throws `{not_text, File, Cause}', which
%% ends the installation.
-spec read_text(Dir :: file:filename(), File :: file:filename()) -> {ok, binary()} | {error, atom()}.
read_text(Dir, File) ->
    case file:read_file(filename:join(Dir, File)) of
        {ok, Bytes} ->
            case barrel_p2p_encoding:decode(Bytes) of
                {ok, _} = Ok -> Ok;
                {error, Cause} -> throw({not_text, File, Cause})
            end;
        {error, _} = Error ->
            Error
    end.

read_dir(Dir, Parents) ->
    case file:list_dir_all(filename:join([Dir | Parents])) of
        {ok, Names} -> lists:append([read_entry(Dir, Parents ++ [Name]) || [_ | _] = Name <- Names]);
        {error, _} -> []
    end.

read_entry(Dir, Parts) ->
    Path = filename:join([Dir | Parts]),
    case file:read_link_info(Path) of
        {ok, #file_info{type = directory}} when length(Parts) < ?MAX_DEPTH ->
            case is_other_dir(Path) orelse is_other_project(Path, Parts) of
                true -> [];
                false -> read_dir(Dir, Parts)
            end;
        {ok, #file_info{type = regular, size = Size}} when Size =< ?MAX_BYTES ->
            read_file(Path, filename:join(Parts));
        _ ->
            []
    end.

is_other_dir(Path) ->
    matches(filename:basename(Path), ?OTHER_DIRS) orelse
        filelib:is_regular(filename:join(Path, "releases/start_erl.data")) orelse
        filelib:is_regular(filename:join(Path, "priv/barrel_p2p.args")).

%% The applications of an umbrella are one level deeper.
is_other_project(Path, [_TopLevel]) -> filelib:wildcard("{mix.exs,rebar.config}", Path) =/= [];
is_other_project(_Path, _Parts) -> false.

%% A script may have no extension.
read_file(Path, File) ->
    IsKnown =
        matches(filename:basename(File), ?NAMES) orelse
            matches(File, "^config/(?!dev\\.|test\\.).*\\.exs$"),
    case (IsKnown orelse filename:extension(File) =:= "") andalso file:read_file(Path) of
        {ok, Bytes} when IsKnown -> [{File, Bytes}];
        {ok, <<"#!", _/binary>> = Bytes} -> [{File, Bytes}];
        _ -> []
    end.

%% @doc Returns the lines of a text as {@link read/2} does.
-spec code_lines(binary()) -> [binary()].
code_lines(Text) ->
    %% `#{' begins a map or an interpolation, and `%>' ends a tag of a template. A script's message
    %% sets nothing.
    Ignored =
        "^[ \\t]*echo\\w* [^>|;&\\n]*(>&2)?$|"
        "(^|[ \\t]+)(#(?!\\{)|%(?![>{\\w])).*|^%.*|^[ \\t]+|[ \\t\\r]+$",
    Code = re:replace(Text, Ignored, "", [global, multiline, {return, binary}]),
    binary:split(Code, <<"\n">>, [global, trim_all]).

matches(Name, Pattern) ->
    re:run(Name, Pattern, [unicode]) =/= nomatch.
