%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The records of the application soak: one file, to which all nodes and the driver append.
%%%
%%% A record is one write without a buffer, so a killed node loses none. All nodes read the clock of this machine.
-module(barrel_p2p_soak_records).

-export([open/1, write/1, read/0, write_text/1]).

-export_type([entry/0, counter/0]).

-type counter() :: singleton | Partition :: non_neg_integer().
-type fact() ::
    %% of clients
    {called, counter(), Began :: integer(), {ok, Count :: pos_integer()} | {failed, term()}}
    | {read, counter(), {ok, Count :: non_neg_integer(), Child :: pid()} | {failed, term()}}
    | {set, Key :: term(), Due :: integer() | recurring, Answer :: term()}
    | {members, [node()]}
    | {received, Listener :: pid(), Sender :: pid(), Number :: pos_integer()}
    %% of workers and counters
    | {ran, Key :: term()}
    | {starting | started | stopped, counter(), pid()}
    %% a condition that each run must have, with its counter, job or nodes
    | {condition, Name :: atom(), Subject :: term()}
    %% of the soak of tokens
    | {probing, Fence :: integer()}
    | {held, Fence :: integer(), boolean()}
    | {cancelled, Keys :: [term()], node(), CutOff :: [node()]}
    | {fired, Key :: term(), Members :: [node()]}
    %% of the driver
    | {launched, barrel_p2p_soak_app:version()}
    | {drained, node(), barrel_p2p_drain:open()}
    | {running, [node()]}
    | {event, term()}
    | {took, Step :: atom(), node(), Ms :: integer()}
    | {not_ready, Reasons :: [term()]}
    | {ended, node()}
    | {failed, term()}
    | {settling, Running :: [node()]}.
-type entry() :: {Milliseconds :: integer(), node(), fact()}.

%% @doc Sets the directory of the records for this VM.
-spec open(file:filename()) -> ok.
open(Dir) ->
    persistent_term:put(?MODULE, filename:join(Dir, "records")).

-spec write(fact()) -> ok.
write(Fact) ->
    ok = file:write_file(persistent_term:get(?MODULE), term_to_binary({os:system_time(millisecond), node(), Fact}), [append, raw]).

%% @doc Returns the records in the order of their writes.
-spec read() -> [entry()].
read() ->
    {ok, Bytes} = file:read_file(persistent_term:get(?MODULE)),
    decode(Bytes).

decode(Bytes) ->
    try binary_to_term(Bytes, [used]) of
        {Record, Used} -> [Record | decode(binary_part(Bytes, Used, byte_size(Bytes) - Used))]
    catch
        %% the end of the file, or a write in progress
        error:badarg -> []
    end.

%% @doc Writes the records as text, with times in the form of the logs.
-spec write_text(file:filename()) -> ok.
write_text(File) ->
    Lines = [io_lib:format("~s ~s ~0p~n", [calendar:system_time_to_rfc3339(Ms, [{unit, millisecond}]), Node, Fact]) || {Ms, Node, Fact} <- read()],
    ok = file:write_file(File, unicode:characters_to_binary(Lines)).
