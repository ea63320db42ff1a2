%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Makes the release of a project use the drop-in profile. Runs in the tool or in mix.
%%%
%%% {@link barrel_p2p_install_mix} and {@link barrel_p2p_install_rebar} read the project and return
%%% steps. Only this module writes, so a dry run reports the same changes as a real one.
%%% {@link barrel_p2p_install_review} then looks at the result.
-module(barrel_p2p_install).

%% API
-export([run/2, run/3]).

-export_type([step/0, edit/0]).

%% An `edit' gets the text of the file in UTF-8, which is empty if it does not exist. A `script' gets
%% the bytes of an executable file. Paths are relative to the project. The installation is complete
%% without `advice'.
-type step() ::
    {edit | script, file:filename(), fun((binary()) -> edit())}
    | {manual, file:filename(), Instruction :: unicode:chardata(), Lines :: [iodata()]}
    | {advice, Text :: unicode:chardata(), Lines :: [iodata()]}.
-type edit() :: {ok, iodata()} | {manual, Instruction :: unicode:chardata(), Lines :: [iodata()]}.
-type options() :: #{dry_run => true}.
-type result() :: {ok | failed, Report :: binary()} | {error, unicode:chardata()}.

-record(change, {
    kind :: edit | script,
    action :: create | update,
    file :: file:filename(),
    old :: binary(),
    new :: binary(),
    had_mark :: boolean()
}).

%% Files that commonly set ERL_AFLAGS for a release.
-define(ENVIRONMENT_FILES, ["rel/env.sh.eex", "rel/overlays/bin/server", "Dockerfile*", "fly.toml"]).
-define(GUIDES, "https://github.com/barrel-p2p/barrel_p2p/blob/main/docs/how-to/").

%% @doc Like {@link run/3}, with the build tool whose file is in `Dir'. For any other
%% project, it reports the lines to add.
-spec run(Dir :: file:filename(), options()) -> result().
run(Dir, Options) ->
    case filelib:wildcard("{mix.exs,rebar.config}", Dir) of
        [] -> {failed, unicode:characters_to_binary(explain_other_project(Dir))};
        ["mix.exs"] -> run(mix, Dir, Options);
        _ -> run(rebar3, Dir, Options)
    end.

%% @doc Edits the project in `Dir'. Returns `failed' if the report has changes that the user must
%% make, and `error' if it could not begin. No file has changed then.
-spec run(mix | rebar3, Dir :: file:filename(), options()) -> result().
run(BuildTool, Dir, Options) ->
    case prepare(BuildTool, Dir) of
        {ok, Steps} ->
            Results = [run_step(Step, Dir, Options) || Step <- Steps],
            Edited = maps:from_list([{File, New} || #change{file = File, new = New} <- Results]),
            Files = barrel_p2p_install_files:read(Dir, Edited),
            Outcomes = lists:uniq(Results ++ barrel_p2p_install_review:steps(Files)),
            Status =
                case lists:keymember(manual, 1, Outcomes) of
                    true -> failed;
                    false -> ok
                end,
            Port = barrel_p2p_install_review:port(Files),
            Summary = summary(Status, Options, token_commands(find_tool(BuildTool, Dir), Dir, Port)),
            {Status, unicode:characters_to_binary([lists:map(fun format/1, Outcomes), Summary])};
        {error, _} = Error ->
            Error
    end.

%% Each file is decoded before the first is written. After half of the edits, a second run would
%% take the project for one with a running cluster, and give it no mode.
prepare(BuildTool, Dir) ->
    try
        case plan(BuildTool, Dir) of
            {ok, Planned} ->
                Steps = environment_steps(Dir) ++ Planned ++ git_steps(Dir),
                Read = fun(File) -> barrel_p2p_install_files:read_text(Dir, File) end,
                lists:foreach(Read, [File || {edit, File, _} <- Steps]),
                {ok, Steps ++ encoding_advice(Dir)};
            {error, _} = Error ->
                Error
        end
    catch
        throw:{not_text, Refused, Cause} ->
            {error, [explain_encoding(Refused, Cause), ". No file has changed"]}
    end.

encoding_advice(Dir) ->
    [
        {advice, ["checked only as ASCII: ", explain_encoding(File, Cause)], []}
     || {File, Cause} <- barrel_p2p_install_files:find_undecoded(Dir)
    ].

%% Erlang would go on to read a converted file as its comment says.
explain_encoding(File, Cause) ->
    Remedy = "; save it as UTF-8, without a comment \"coding: latin-1\", and run this again",
    [File, " ", barrel_p2p_encoding:format_error(Cause), Remedy].

plan(mix, Dir) -> barrel_p2p_install_mix:plan(Dir);
plan(rebar3, Dir) -> barrel_p2p_install_rebar:plan(Dir).

%% Every build tool ends in a call of `erl', which reads these variables.
explain_other_project(Dir) ->
    Libs = filename:dirname(filename:dirname(filename:absname(barrel_p2p_native:priv_dir()))),
    Quoted = unicode:characters_to_binary(["'", string:replace(Libs, "'", "'\\''", all), "'"]),
    Start = "-eval '{ok,_}=application:ensure_all_started(barrel_p2p)'",
    Settings = barrel_p2p_install_flags:node_flags(Dir, []) ++ barrel_p2p_install_mode:flags(Dir),
    Flags = Settings ++ ["-sname my_app -nocookie", Start],
    Lines = [
        ["export ERL_LIBS=", Quoted]
        | [["export ERL_AFLAGS=\"$ERL_AFLAGS ", Flag, "\""] || Flag <- Flags]
    ],
    Instruction = "copy the compiled library to each machine, and add these lines with its path",
    [
        "There is no rebar.config or mix.exs here. With rebar3 or mix, run this in the root of a "
        "project.\nWith Gleam, erlang.mk or another build tool:\n\n",
        format({manual, "the script that starts your node", Instruction, Lines}),
        lists:map(fun format/1, barrel_p2p_install_mode:steps(Dir, other, [])),
        summary(failed, #{}, token_commands([Quoted, "/barrel_p2p/priv/bin/barrel_p2p"], Dir, "9100"))
    ].

environment_steps(Dir) ->
    [
        {edit, File, fun barrel_p2p_install_flags:remove_from_environment/1}
     || Pattern <- ?ENVIRONMENT_FILES,
        File <- filelib:wildcard(Pattern, Dir),
        filelib:is_regular(filename:join(Dir, File))
    ].

git_steps(Dir) ->
    case filelib:is_regular(filename:join(Dir, ".gitignore")) of
        true -> [{edit, ".gitignore", fun ignore_node_dirs/1}];
        false -> []
    end.

%% A development node writes its secret key there. The rest of `data' may belong to the project.
ignore_node_dirs(Text) ->
    IsIgnored = re:run(Text, "^/?data(/|/\\*|/\\*@\\*/?)?\\s*$", [multiline, {capture, none}]) =:= match,
    case {IsIgnored, re:run(Text, "[^\\n]\\z", [{capture, none}])} of
        {true, _} -> {ok, Text};
        {false, match} -> {ok, [Text, "\n/data/*@*\n"]};
        {false, nomatch} -> {ok, [Text, "/data/*@*\n"]}
    end.

%%%===================================================================
%%% Steps
%%%===================================================================

run_step({Kind, File, _Edit} = Step, Dir, Options) when Kind =:= edit; Kind =:= script ->
    Path = filename:join(Dir, File),
    case file:read_file(Path) of
        {ok, Bytes} -> edit_file(Step, Path, {update, Bytes}, Options);
        {error, enoent} -> edit_file(Step, Path, {create, <<>>}, Options);
        {error, Reason} -> {manual, File, [file:format_error(Reason), "; make it readable"], []}
    end;
run_step(Manual, _Dir, _Options) ->
    Manual.

%% The result has no byte order mark. Neither rebar3 nor Mix reads a file with one, and `erl'
%% silently ignores the first flag after it, or all flags of a file in UTF-16.
edit_file({Kind, File, Edit}, Path, {Action, Bytes}, Options) ->
    {ok, Old} = decode(Kind, Bytes),
    case keep_line_ends(Edit, Old) of
        {ok, Contents} ->
            New = iolist_to_binary(Contents),
            case write_file(Kind, Path, Bytes, New, Options) of
                unchanged ->
                    {keep, File};
                ok ->
                    #change{
                        kind = Kind, action = Action, file = File, old = Old, new = New,
                        had_mark = Old =/= Bytes
                    };
                {error, Reason} ->
                    Instruction = [file:format_error(Reason), "; make these changes"],
                    {manual, File, Instruction, difference(Old, New)}
            end;
        {manual, Instruction, Lines} ->
            {manual, File, Instruction, Lines}
    end.

decode(edit, Bytes) -> barrel_p2p_encoding:decode(Bytes);
decode(script, Bytes) -> {ok, Bytes}.

%% An edit ends its new lines with LF. They get CRLF if all lines of the file have it.
keep_line_ends(Edit, Text) ->
    WithLf = binary:replace(Text, <<"\r\n">>, <<"\n">>, [global]),
    case WithLf =/= Text andalso to_crlf(WithLf) =:= Text of
        true ->
            case Edit(WithLf) of
                {ok, Edited} -> {ok, to_crlf(iolist_to_binary(Edited))};
                {manual, _, _} = Manual -> Manual
            end;
        false ->
            Edit(Text)
    end.

to_crlf(Text) ->
    binary:replace(Text, <<"\n">>, <<"\r\n">>, [global]).

%% Writing in place keeps the mode and the owner of a file, and a symbolic link.
write_file(_Kind, _Path, Same, Same, _Options) ->
    unchanged;
write_file(_Kind, _Path, _Old, _New, #{dry_run := true}) ->
    ok;
write_file(Kind, Path, _Old, New, _Options) ->
    case {filelib:ensure_dir(Path), file:write_file(Path, New)} of
        {ok, ok} when Kind =:= script -> file:change_mode(Path, 8#755);
        {ok, Written} -> Written;
        {Error, _} -> Error
    end.

%%%===================================================================
%%% The report
%%%===================================================================

difference(Old, New) ->
    Before = binary:split(Old, [<<"\r">>, <<"\n">>], [global, trim_all]),
    After = binary:split(New, [<<"\r">>, <<"\n">>], [global, trim_all]),
    [["- ", Line] || Line <- Before -- After] ++ [["+ ", Line] || Line <- After -- Before].

format({manual, File, Instruction, Lines}) ->
    ["TO DO ", File, ": ", Instruction, "\n", indent(Lines)];
format({advice, Text, Lines}) ->
    ["NOTE ", Text, "\n", indent(Lines)];
format({keep, File}) ->
    ["keep ", File, "\n"];
format(#change{kind = script, action = Action, file = File}) ->
    [atom_to_list(Action), " ", File, "\n"];
format(#change{action = Action, file = File, old = Old, new = New} = Change) ->
    Lines = difference(Old, New) ++ cookie_note(Old, New) ++ mark_note(Change),
    [atom_to_list(Action), " ", File, "\n", indent(Lines)].

mark_note(#change{had_mark = true}) -> ["The file is now UTF-8 without a byte order mark."];
mark_note(#change{had_mark = false}) -> [].

cookie_note(Old, New) ->
    case lists:map(fun barrel_p2p_install_cookie:has_guessable_flag/1, [Old, New]) of
        [true, false] ->
            [
                "The old cookie could be guessed, and admits other hosts to a node without a token.",
                "Keep the new one secret. Nodes that still have the old one cannot connect."
            ];
        _ ->
            []
    end.

indent(Lines) ->
    [["    ", barrel_p2p_text:line(iolist_to_binary(Line)), "\n"] || Line <- Lines].

summary(_Status, #{dry_run := true}, _Commands) ->
    "\nThis was a dry run. No file has changed.\n";
summary(ok, _Options, Commands) ->
    Commands;
summary(failed, _Options, Commands) ->
    [Commands, "\nThe installation is not complete. First make the changes marked TO DO.\n"].

%% The authority and the token are secrets, so the commands write them outside the project.
token_commands(Tool, Dir, Port) ->
    Project = lists:last([Part || Part <- filename:split(filename:absname(Dir)), Part =/= "."]),
    Prefix = ["~/", re:replace(Project, "[^A-Za-z0-9_-]", "_", [global, unicode])],
    {Opened, Suffix} = describe_port(Port),
    Contacts = lists:join(",", [[Host, Suffix] || Host <- ["web1", "web2", "web3"]]),
    [
        "\nCreate a token. As its contacts, write the host names or addresses of three of your\n"
        "machines, or of all if you have fewer:\n\n",
        indent([
            [Tool, " authority init ", Prefix, ".authority"],
            "umask 077",
            [Tool, " token create --authority ", Prefix, ".authority \\"],
            ["    --cluster production --contact ", Contacts, " >", Prefix, ".token"]
        ]),
        "\nOpen ", Opened, ", and start each node with its token. Only a node that stores maps,\n"
        "jobs or entities on its disk needs the directory:\n\n",
        indent([
            ["export BARREL_P2P_TOKEN_FILE=", Prefix, ".token BARREL_P2P_NODE_DIR=", Prefix, ".data"]
        ]),
        "\n"
        "These nodes cannot connect to nodes that use TCP. To move a running cluster, see\n"
        ?GUIDES "migrate.md\n"
    ].

%% A node listens in the range of the kernel, but dials a contact without a port at 9100.
describe_port("9100") -> {"UDP port 9100", ""};
describe_port(unknown) -> {"the UDP port that you wrote for PORT", ":PORT"};
describe_port(Port) -> {"UDP port " ++ Port, ":" ++ Port}.

find_tool(BuildTool, Dir) ->
    Parents =
        case BuildTool of
            mix -> ["deps", "_build/*/lib"];
            rebar3 -> ["_build/*/{lib,checkouts}"]
        end,
    Find = fun(Parent) -> filelib:wildcard(Parent ++ "/barrel_p2p/priv/bin/barrel_p2p", Dir) end,
    case lists:flatmap(Find, Parents) of
        [Tool | _] -> unicode:characters_to_binary(Tool);
        [] -> "barrel_p2p"
    end.
