%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The records of an upgrade: one file, to which all nodes and the test append.
%%%
%%% A record is one write without a buffer, so a killed node loses none. All nodes read the clock of this machine.
-module(compat_records).

-export([open/1, write/1, read/0, follow_children/1]).

-export_type([entry/0]).

-type entry() :: {Milliseconds :: integer(), node(), Fact :: tuple()}.

%% @doc Sets the directory of the records for this VM.
-spec open(file:filename()) -> ok.
open(Dir) ->
    persistent_term:put(?MODULE, filename:join(Dir, "records")).

-spec write(Fact :: tuple()) -> ok.
write(Fact) ->
    Record = term_to_binary({os:system_time(millisecond), node(), Fact}),
    ok = file:write_file(persistent_term:get(?MODULE), Record, [append, raw]).

%% @doc Returns the records in the order of their writes.
-spec read() -> [entry()].
read() ->
    case file:read_file(persistent_term:get(?MODULE)) of
        {ok, Bytes} -> decode(Bytes);
        {error, enoent} -> []
    end.

decode(Bytes) ->
    try binary_to_term(Bytes, [used]) of
        {Record, Used} -> [Record | decode(binary_part(Bytes, Used, byte_size(Bytes) - Used))]
    catch
        %% the end of the file, or a write in progress
        error:badarg -> []
    end.

%% @doc Returns the children that still run, and the starts beside another child of the same counter.
-spec follow_children([entry()]) -> {#{pid() => {Counter :: term(), node()}}, Overlaps :: [term()]}.
follow_children(Records) ->
    lists:foldl(fun follow_child/2, {#{}, []}, Records).

follow_child({Ms, Node, {starting, Counter, Pid}}, {Running, Overlaps}) ->
    Beside = [{Ms, Counter, Node, beside, Other} || {Of, Other} <- maps:values(Running), Of =:= Counter],
    {Running#{Pid => {Counter, Node}}, Overlaps ++ Beside};
follow_child({_, _, {stopped, _, Pid}}, {Running, Overlaps}) ->
    {maps:remove(Pid, Running), Overlaps};
follow_child(_Record, Acc) ->
    Acc.
