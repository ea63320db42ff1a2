%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The deliberate defects of defects.eterm. Each replaces text in a copy of the library's
%%% source, so the library has no code for them. tools/histories_planted.sh runs their tests.
-module(history_defects).

%% API
-export([read/1, plant/3]).
%% For tools/histories_planted.sh
-export([main/1]).

-export_type([defect/0]).

-type defect() :: #{
    name := atom(),
    effect := string(),
    changes := [change(), ...],
    caught_by := test()
}.
%% `Old' occurs exactly once in the source. A defect has at most one change of each module.
-type change() :: {module(), Old :: string(), New :: string()}.
%% A plan of histories/plans with the kind of its finding, or one test as the `T' of `make eunit' or
%% `make ct' names it.
-type test() :: {plan, Name :: string(), Kind :: string()} | {eunit | ct, string()}.
-type error() :: no_such_module | {old_occurs, Times :: non_neg_integer()} | {does_not_compile, term()}.

%% @doc Returns the defects of a checkout.
-spec read(Root :: file:filename()) -> [defect()].
read(Root) ->
    {ok, Defects} = file:consult(filename:join(Root, "histories/defects/defects.eterm")),
    Defects.

%% @doc Writes the source and the beam of each changed module to a directory.
-spec plant(defect(), Root :: file:filename(), Dir :: file:filename()) -> ok | {error, [{module(), error()}]}.
plant(#{changes := Changes}, Root, Dir) ->
    Results = [{Module, apply_change(Change, Root, Dir)} || {Module, _Old, _New} = Change <- Changes],
    case [{Module, Reason} || {Module, {error, Reason}} <- Results] of
        [] -> ok;
        Errors -> {error, Errors}
    end.

apply_change({Module, Old, New}, Root, Dir) ->
    case filelib:wildcard(lists:concat(["erlang_src/**/", Module, ".erl"]), Root) of
        [Path] ->
            Original = filename:join(Root, Path),
            {ok, Source} = file:read_file(Original),
            case string:split(Source, Old, all) of
                [Before, After] -> compile([Before, New, After], Original, Root, Dir);
                Parts -> {error, {old_occurs, length(Parts) - 1}}
            end;
        [] ->
            {error, no_such_module}
    end.

compile(Source, Original, Root, Dir) ->
    Copy = filename:join(Dir, filename:basename(Original)),
    ok = file:write_file(Copy, unicode:characters_to_binary(Source)),
    Includes = [{i, filename:dirname(Original)}, {i, filename:join(Root, "include")}],
    case compile:file(Copy, [debug_info, return_errors, {outdir, Dir} | Includes]) of
        {ok, _Module} -> ok;
        {error, Errors, _Warnings} -> {error, {does_not_compile, Errors}}
    end.

%% @doc Runs in a checkout. `list' prints the name and the test of each defect, and `plant NAME DIR' plants one.
-spec main([string()]) -> no_return().
main(["list"]) ->
    lists:foreach(fun print/1, read(".")),
    halt(0);
main(["plant", Name, Dir]) ->
    [Defect] = [Found || #{name := Of} = Found <- read("."), atom_to_list(Of) =:= Name],
    case plant(Defect, ".", Dir) of
        ok ->
            halt(0);
        {error, Reason} ->
            io:format("~s does not apply: ~p; adapt it in histories/defects/defects.eterm~n", [Name, Reason]),
            halt(1)
    end.

print(#{name := Name, caught_by := {plan, Plan, Kind}}) ->
    io:format("~s plan ~s ~s~n", [Name, Plan, Kind]);
print(#{name := Name, caught_by := {Runner, Test}}) ->
    io:format("~s ~s ~s~n", [Name, Runner, Test]).
