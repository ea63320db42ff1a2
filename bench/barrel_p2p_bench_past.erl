%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Gives a persistent map a generated past, and reads the rows of a store file. Calls
%%% `barrel_past', a program of the simulator, on a file that no node has open.
-module(barrel_p2p_bench_past).

%% API
-export([write/4, read/3]).

-type past() :: #{
    %% the number of logs
    writers := pos_integer(),
    %% how many of them are starts of one key
    starts => non_neg_integer(),
    content := [{Key :: term(), Value :: term()}]
}.

%% @doc Adds a map to a store file, which is created if needed.
-spec write(Program :: file:filename(), Store :: file:filename(), Map :: atom(), past()) -> ok.
write(Program, Store, Map, #{writers := Writers, content := Content} = Past) ->
    Pairs = Store ++ ".pairs",
    ok = filelib:ensure_dir(Store),
    ok = file:change_mode(filename:dirname(Store), 8#700),
    ok = file:write_file(Pairs, lists:map(fun encode_pair/1, Content)),
    Numbers = [integer_to_list(Number) || Number <- [Writers, maps:get(starts, Past, 0)]],
    ok = run(Program, ["write", Store, atom_to_list(Map), Pairs | Numbers]),
    ok = file:delete(Pairs).

%% @doc Returns the rows of a map, ordered by key.
-spec read(Program :: file:filename(), Store :: file:filename(), Map :: atom()) ->
    [{Key :: binary(), Value :: binary()}].
read(Program, Store, Map) ->
    Pairs = Store ++ ".pairs",
    ok = run(Program, ["read", Store, atom_to_list(Map), Pairs]),
    {ok, Bytes} = file:read_file(Pairs),
    ok = file:delete(Pairs),
    [{Key, Value} || <<KeySize:32, Key:KeySize/binary, Size:32, Value:Size/binary>> <= Bytes].

encode_pair({Key, Value}) ->
    Fields = [barrel_p2p_canonical:encode(Key), barrel_p2p_term:encode(Value)],
    [[<<(byte_size(Field)):32>>, Field] || Field <- Fields].

run(Program, Arguments) ->
    Port = open_port({spawn_executable, Program}, [{args, Arguments}, exit_status]),
    receive
        {Port, {exit_status, 0}} -> ok;
        {Port, {exit_status, Status}} -> error({barrel_past, Arguments, Status})
    end.
