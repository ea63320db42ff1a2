%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The records of the application soak: two files, to which all nodes and the driver append.
%%% The many records of entities have their own file, because the driver polls the other one.
%%%
%%% A record is one write without a buffer, so a killed node loses none. All nodes read the clock of this machine.
-module(barrel_p2p_soak_records).

-export([open/1, write/1, write/2, read/0, read/1, write_text/1]).

-export_type([entry/0, counter/0]).

-type file() :: records | entities.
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
    %% of entities and their callers
    | {requested, barrel_p2p_soak_entity:key(), entity_request(), Began :: integer(), Answer :: term()}
    | {terminated, barrel_p2p_soak_entity:key(), Reason :: term()}
    %% of the soak of tokens
    | {probing, Fence :: integer()}
    | {held, Fence :: integer(), boolean()}
    | {cancelled, Keys :: [term()], node(), CutOff :: [node()]}
    | {fired, Key :: term(), Members :: [node()]}
    %% of the Raft soak
    | {appending, barrel_p2p_soak_raft_entity:key(), Number :: pos_integer()}
    | {appended, barrel_p2p_soak_raft_entity:key(), Number :: pos_integer(), Answer :: term()}
    | {numbers, barrel_p2p_soak_raft_entity:key(), {ok, [pos_integer()]} | {failed, term()}}
    | {must_serve, #{event := atom(), nodes := [node()], began | from | to := Ms :: integer()}}
    %% of the soak of jobs
    | {adding, barrel_p2p_soak_jobs_app:key()}
    | {added, barrel_p2p_soak_jobs_app:key(), Answer :: term()}
    | {job_began, RunId :: integer(), barrel_p2p_soak_jobs_app:run()}
    | {job_ended, RunId :: integer(), ok | {error, planned}}
    | {set_aside, [barrel_p2p_soak_jobs_app:key()]}
    %% of the driver
    | {fault, barrel_p2p_soak_steps:fault(), Victims :: [node()], Began :: integer()}
    | {launched, barrel_p2p_soak_app:version()}
    | {drained, node(), barrel_p2p_drain:open()}
    | {running, [node()]}
    | {event, term()}
    | {took, Step :: atom(), node(), Ms :: integer()}
    | {not_ready, Reasons :: [term()]}
    | {ended | lost_disk, node()}
    | {failed, term()}
    | {settling, Running :: [node()]}.
-type entity_request() :: {call | cast, barrel_p2p_soak_entity:id()} | {crash, now | later} | read.
-type entry() :: {Milliseconds :: integer(), node(), fact()}.

%% @doc Sets the directory of the records for this VM.
-spec open(file:filename()) -> ok.
open(Dir) ->
    persistent_term:put(?MODULE, Dir).

-spec write(fact()) -> ok.
write(Fact) ->
    write(records, Fact).

-spec write(file(), fact()) -> ok.
write(File, Fact) ->
    ok = file:write_file(path(File), term_to_binary({os:system_time(millisecond), node(), Fact}), [append, raw]).

%% @doc Returns the records in the order of their writes.
-spec read() -> [entry()].
read() ->
    read(records).

-spec read(file()) -> [entry()].
read(File) ->
    case file:read_file(path(File)) of
        {ok, Bytes} -> decode(Bytes);
        {error, enoent} -> []
    end.

path(File) ->
    filename:join(persistent_term:get(?MODULE), File).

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
    Records = lists:keysort(1, read(records) ++ read(entities)),
    ok = file:write_file(File, lists:map(fun format_record/1, Records)).

format_record({Ms, Node, Fact}) ->
    Time = calendar:system_time_to_rfc3339(Ms, [{unit, millisecond}]),
    unicode:characters_to_binary(io_lib:format("~s ~s ~0p~n", [Time, Node, Fact])).
