%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds the releases of a mix umbrella that lack this library. All releases share the files in
%%% `rel', and one without the library does not boot with its flags.
-module(barrel_p2p_install_umbrella).

%% API
-export([steps/1]).

%% A key whose list has `applications', after other keys with flat values.
-define(RELEASE, "(\\w+):\\s*\\[(?:[^\\[\\]]|\\[[^\\[\\]]*\\])*?\\bapplications:\\s*\\[([^\\]]*)\\]").
-define(TEMPLATES, ["rel/vm.args.eex", "rel/remote.vm.args.eex"]).
-define(CONDITION, "<%= if Map.has_key?(@release.applications, :barrel_p2p) do %>").

%% @doc Returns the changes that are left to the user of the project in `Dir'.
-spec steps(file:filename()) -> [barrel_p2p_install:step()].
steps(Dir) ->
    Users = find_users([<<"barrel_p2p">>], read_dependencies(Dir)),
    Releases = capture(read_code(Dir, "mix.exs"), ?RELEASE),
    case [Name || [Name, Listed] <- Releases, not has_any(list_keys(Listed), Users)] of
        [] ->
            [];
        Lacking ->
            Files = [File || File <- ?TEMPLATES, not depends_on_release(Dir, File)],
            [{manual, File, explain(Lacking), [?CONDITION, "<% end %>"]} || File <- Files]
    end.

depends_on_release(Dir, Template) ->
    capture(read_code(Dir, Template), "(@release\\b)") =/= [].

explain(Releases) ->
    [
        "these releases lack barrel_p2p, and would not boot with its flags: ",
        lists:join(", ", Releases),
        "; add it to their applications, or put its flags between these lines"
    ].

%% Returns the applications that depend on one of `Users', directly or not, together with these.
find_users(Users, Applications) ->
    case lists:partition(fun({_Name, Needed}) -> has_any(Needed, Users) end, Applications) of
        {[], _Others} -> Users;
        {Found, Others} -> find_users(Users ++ proplists:get_keys(Found), Others)
    end.

read_dependencies(Dir) ->
    Files = [File || File <- filelib:wildcard("*/*/mix.exs", Dir), not lists:prefix("deps/", File)],
    lists:flatmap(fun(File) -> read_application(Dir, File) end, Files).

read_application(Dir, File) ->
    Code = read_code(Dir, File),
    Needed = lists:append(capture(Code, "\\{\\s*:(\\w+)\\s*,")),
    [{Name, Needed} || [Name] <- capture(Code, "\\bapp:\\s*:(\\w+)")].

list_keys(Keywords) ->
    lists:append(capture(Keywords, "(\\w+):")).

has_any(Names, Wanted) ->
    lists:any(fun(Name) -> lists:member(Name, Wanted) end, Names).

read_code(Dir, File) ->
    case barrel_p2p_install_files:read_text(Dir, File) of
        {ok, Text} -> lists:join("\n", barrel_p2p_install_files:code_lines(Text));
        {error, _} -> []
    end.

capture(Text, Pattern) ->
    case re:run(Text, Pattern, [global, {capture, all_but_first, binary}]) of
        {match, Matches} -> Matches;
        nomatch -> []
    end.
