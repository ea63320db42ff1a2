#!/usr/bin/env escript
%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Makes a copy of ra 2.17.2 fit for the tests. It is not fit for production.
%%%
%%%   escript tools/ra_shim.escript EBIN
%%%
%%% The copy gets a version that the library does not refuse. It also gets the one correction of ra 3
%%% that the tests of a full disk need: ra 2 ignores an error of the last write to a segment, and then
%%% deletes the write-ahead log.
-mode(compile).

-define(VERSION, "3.1.10+shim.2.17.2").

main([Ebin]) ->
    ok = replace_version(filename:join(Ebin, "ra.app")),
    ok = check_last_write(filename:join(Ebin, "ra_log_segment.beam")).

replace_version(File) ->
    {ok, [{application, ra, Keys}]} = file:consult(File),
    {vsn, "2.17.2"} = lists:keyfind(vsn, 1, Keys),
    Application = {application, ra, lists:keyreplace(vsn, 1, Keys, {vsn, ?VERSION})},
    file:write_file(File, io_lib:format("~p.~n", [Application])).

check_last_write(File) ->
    {ok, {_, [{abstract_code, {raw_abstract_v1, Forms}}]}} = beam_lib:chunks(File, [abstract_code]),
    {ok, ra_log_segment, Beam} = compile:forms(lists:map(fun correct_close/1, Forms), [debug_info]),
    file:write_file(File, Beam).

%% Replaces `_ = sync(State)' with `{ok, _} = sync(State)'.
correct_close({function, Anno, close, 1, [{clause, _, Head, Guards, [First | Body]} | Clauses]}) ->
    {match, _, {var, _, '_'} = Any, {call, _, {atom, _, sync}, _} = Sync} = First,
    Checked = {match, Anno, {tuple, Anno, [{atom, Anno, ok}, Any]}, Sync},
    {function, Anno, close, 1, [{clause, Anno, Head, Guards, [Checked | Body]} | Clauses]};
correct_close(Form) ->
    Form.
