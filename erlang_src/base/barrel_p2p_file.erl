%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Helpers for work with files. They run in the caller, and need no file server.
-module(barrel_p2p_file).

%% API
-export([read_start/2, run_steps/1]).

%% @doc Returns the first bytes of a file, or none if it cannot be read.
-spec read_start(file:name_all(), Size :: pos_integer()) -> binary().
read_start(File, Size) ->
    case file:open(File, [read, raw, binary]) of
        {ok, Handle} ->
            Result = file:read(Handle, Size),
            _ = file:close(Handle),
            case Result of
                {ok, Bytes} -> Bytes;
                _ -> <<>>
            end;
        {error, _} ->
            <<>>
    end.

%% @doc Runs steps in order, until the first error.
-spec run_steps([fun(() -> ok | {error, Reason})]) -> ok | {error, Reason}.
run_steps([]) ->
    ok;
run_steps([Step | Steps]) ->
    case Step() of
        ok -> run_steps(Steps);
        {error, _} = Error -> Error
    end.
