#!/usr/bin/env escript
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Prints the files of OTP that dialyzer needs for the modules in the given directories: the modules that those call or
%%% implement, and all modules whose types are named. A PLT of whole applications takes four times as long to build.
%%%
%%%   escript tools/plt_files.escript DIR...
-mode(compile).

-spec main([file:filename()]) -> ok.
main(Dirs) ->
    Beams = [filename:join(Dir, File) || Dir <- Dirs, File <- filelib:wildcard("*.beam", Dir)],
    Applications = filelib:wildcard(filename:join(code:lib_dir(), "{erts,kernel,stdlib,crypto,compiler}-*/ebin/*.beam")),
    Otp = maps:from_list([{list_to_atom(filename:basename(File, ".beam")), File} || File <- Applications]),
    Names = lists:usort(names([forms(Beam) || Beam <- Beams])),
    lists:foreach(fun(File) -> io:put_chars([File, $\n]) end, lists:sort(add_files(Names, Otp, Names))).

%% `Otp' has the modules that are not yet in the result. Only the specifications of `Called' functions matter.
add_files([Name | Names], Otp, Called) ->
    case maps:take(Name, Otp) of
        {File, Rest} ->
            Forms = forms(File),
            Types = [Type || {attribute, _, Kind, Type} <- Forms, lists:member(Kind, [type, opaque, nominal, callback])],
            Specs = [Spec || {attribute, _, spec, {{Function, _}, Spec}} <- Forms, lists:member({Name, Function}, Called)],
            [File | add_files(names([Types, Specs]) ++ Names, Rest, Called)];
        error ->
            add_files(Names, Otp, Called)
    end;
add_files([], _Otp, _Called) ->
    [].

forms(Beam) ->
    {ok, {_, [{abstract_code, {_, Forms}}]}} = beam_lib:chunks(Beam, [abstract_code]),
    Forms.

%% The names of other modules, and `{Module, Function}' for each call.
names({attribute, _, behaviour, Module}) -> [Module];
names({remote, _, {atom, _, Module}, {atom, _, Function}}) -> [Module, {Module, Function}];
names({function, {atom, _, Module}, {atom, _, Function}, _}) -> [Module, {Module, Function}];
names({remote_type, _, [{atom, _, Module}, _, Arguments]}) -> [Module | names(Arguments)];
names(Tuple) when is_tuple(Tuple) -> names(tuple_to_list(Tuple));
names(List) when is_list(List) -> lists:flatmap(fun names/1, List);
names(_) -> [].
