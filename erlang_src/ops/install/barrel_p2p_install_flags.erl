%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Edits the flags of `erl' in the files of a project, for {@link barrel_p2p_install}.
%%%
%%% The three flags of the carrier replace those of the project. Any other flag is a setting, which
%%% is added only if the project does not set it.
-module(barrel_p2p_install_flags).

%% API
-export([node_flags/2, client_flags/0, add/2, remove_from_environment/1]).

-define(CARRIER, "(?<![\\w-])-(?:proto_dist|epmd_module|start_epmd)\\b").
-define(VALUES, "(?:[ \\t]+\\w[\\w.]*)+").

%% @doc Returns the lines of the drop-in profile. A flag overrides a configuration file, so the
%% settings that the project in `Dir' has in one of these files are left out.
-spec node_flags(Dir :: file:filename(), Files :: [file:filename()]) -> [binary()].
node_flags(Dir, Files) ->
    Config = [read_config(Dir, File) || File <- Files],
    [Flag || Flag <- profile(), is_carrier(Flag) orelse not is_set(Flag, Config)].

%% @doc Returns the lines for a VM that only controls a node.
-spec client_flags() -> [binary()].
client_flags() ->
    Carrier = lists:filter(fun is_carrier/1, profile()),
    Carrier ++ [<<"-kernel connect_all false">>, <<"-dist_listen false">>].

profile() ->
    File = filename:join(barrel_p2p_native:priv_dir(), "barrel_p2p_drop_in.args"),
    {ok, Text} = file:read_file(File),
    [string:trim(Line) || <<"-", _/binary>> = Line <- lines(Text)].

read_config(Dir, File) ->
    case barrel_p2p_install_files:read_text(Dir, File) of
        {ok, Text} -> re:replace(Text, "(^|\\s)[%#](?!{).*", "", [global, multiline]);
        {error, _} -> []
    end.

%% @doc Adds lines of flags to the contents of a `vm.args' file, and replaces a guessable cookie.
%% A file that already has the carrier keeps its cookie, because a running cluster may depend on it.
-spec add(Flags :: [binary()], Text :: binary()) -> barrel_p2p_install:edit().
add(Flags, Text) ->
    Code = [[code(Line), "\n"] || Line <- lines(Text)],
    {Carrier, Settings} = lists:partition(fun is_carrier/1, Flags),
    Unset = [Flag || Flag <- Settings, not is_set(Flag, Code)],
    HasCarrier = carrier_flags(Code) =:= carrier_flags(lists:join("\n", Carrier)),
    case {HasCarrier, find_obstacle(Code)} of
        {true, _} when Unset =:= [] ->
            {ok, Text};
        {true, none} ->
            {ok, append(Text, Unset)};
        {false, none} ->
            Kept = iolist_to_binary([remove_carrier(Line) || Line <- lines(Text)]),
            {ok, append(barrel_p2p_install_cookie:replace(Kept), Carrier ++ Unset)};
        {_, Obstacle} ->
            Instruction = [Obstacle, "; give the VM each of these flags once, and no other value"],
            {manual, Instruction, Carrier ++ Unset}
    end.

find_obstacle(Code) ->
    Obstacles = [
        {"-args_file\\b", "it includes another file"},
        {"(^|\\s)-extra\\s", "flags after -extra have no effect"},
        {"^(?=.*" ?CARRIER ").*([$\"']|<%|{{)", "its carrier has a variable or quotes"},
        {"(?s)" ?CARRIER ".*(<%-?\\s*end|{{/)", "its carrier may depend on a condition"},
        {?CARRIER ".*\\n\\s*\\w", "its carrier continues on another line"}
    ],
    case [Reason || {Pattern, Reason} <- Obstacles, matches(Code, Pattern)] of
        [First | _] -> First;
        [] -> none
    end.

carrier_flags(Code) ->
    case re:run(Code, ?CARRIER "(?:" ?VALUES ")?", [global, {capture, first, list}]) of
        {match, Flags} -> lists:sort([string:lexemes(Flag, " \t") || [Flag] <- Flags]);
        nomatch -> []
    end.

remove_carrier(Line) ->
    {Code, Comment} = split_binary(Line, byte_size(code(Line))),
    Rest = [re:replace(Code, ?CARRIER "(?:" ?VALUES ")?[ \\t]*", "", [global]), Comment],
    case is_carrier(Code) andalso not matches(Rest, "\\S") of
        true -> [];
        false -> Rest
    end.

append(Text, Flags) ->
    Separator =
        case Text of
            <<>> -> "";
            <<_:(byte_size(Text) - 1)/binary, "\n">> -> "\n";
            _ -> "\n\n"
        end,
    [Text, Separator, "## Distribution over barrel_p2p\n", [[Flag, "\n"] || Flag <- Flags]].

%% @doc Removes the flags of a carrier from quoted values of `ERL_AFLAGS' and similar variables, in
%% the contents of a shell script, a Dockerfile or a TOML file.
-spec remove_from_environment(binary()) -> barrel_p2p_install:edit().
remove_from_environment(Text) ->
    Lines = [remove_from_variable(Line) || Line <- lines(Text)],
    case lists:any(fun has_carrier/1, Lines) of
        false ->
            {ok, Lines};
        true ->
            Shown = [trim(code(Line)) || Line <- lines(Text), has_carrier(Line)],
            {manual, "remove -proto_dist, -epmd_module and -start_epmd with their values", Shown}
    end.

%% The flag must be followed by the closing quote, another flag, or a variable with flags.
remove_from_variable(Line) ->
    Variable = "(?:ERL_[AZ]?FLAGS|ELIXIR_ERL_OPTIONS)",
    Before = ["^([^#]*", Variable, "[ =]+[\"'][^\"']*?)"],
    After = ["(?: *(?=[\"'](?:[\\s;]|$))| +(?=[-+]|\\$\\{?", Variable, "))"],
    case re:replace(Line, [Before, ?CARRIER, ?VALUES, After], "\\1", [{return, binary}]) of
        Line -> Line;
        Shorter -> remove_from_variable(Shorter)
    end.

trim(Line) ->
    re:replace(Line, "^\\s+|\\s+$", "", [global, {return, binary}]).

has_carrier(Line) ->
    is_carrier(code(Line)).

is_carrier(Code) ->
    matches(Code, ?CARRIER).

%% The key of a setting is the word before its value.
is_set(Flag, Code) ->
    [_Value, Key | _] = lists:reverse(string:lexemes(Flag, " -")),
    matches(Code, ["\\b", Key, "\\b"]).

%% A line without its comment. `#{' begins an interpolation in a template.
code(Line) ->
    hd(re:split(Line, "(?<!\\S)#(?!{)", [{parts, 2}])).

%% Each line keeps its end.
lines(Text) ->
    case re:run(Text, "[^\\n]*\\n|[^\\n]+", [global, {capture, first, binary}]) of
        {match, Lines} -> lists:append(Lines);
        nomatch -> []
    end.

matches(Text, Pattern) ->
    re:run(Text, Pattern, [multiline, {capture, none}]) =:= match.
