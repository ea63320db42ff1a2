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
    Applications = filelib:wildcard(filename:join(code:lib_dir(), "{erts,kernel,stdlib,crypto}-*/ebin/*.beam")),
    Otp = maps:from_list([{list_to_atom(filename:basename(File, ".beam")), File} || File <- Applications]),
    Named = lists:append([modules(Form) || Beam <- Beams, Form <- forms(Beam)]),
    lists:foreach(fun(File) -> io:put_chars([File, $\n]) end, lists:sort(add_files(lists:usort(Named), Otp))).

%% `Otp' has the modules that are not yet in the result.
add_files([Module | Modules], Otp) ->
    case maps:take(Module, Otp) of
        {File, Rest} -> [File | add_files(modules([Value || {attribute, _, _, Value} <- forms(File)]) ++ Modules, Rest)];
        error -> add_files(Modules, Otp)
    end;
add_files([], _Otp) ->
    [].

forms(Beam) ->
    {ok, {_, [{abstract_code, {_, Forms}}]}} = beam_lib:chunks(Beam, [abstract_code]),
    Forms.

modules({attribute, _, behaviour, Module}) -> [Module];
modules({remote, _, {atom, _, Module}, _}) -> [Module];
modules({function, {atom, _, Module}, _, _}) -> [Module];
modules({remote_type, _, [{atom, _, Module}, _, Arguments]}) -> [Module | modules(Arguments)];
modules(Tuple) when is_tuple(Tuple) -> modules(tuple_to_list(Tuple));
modules(List) when is_list(List) -> lists:flatmap(fun modules/1, List);
modules(_) -> [].
