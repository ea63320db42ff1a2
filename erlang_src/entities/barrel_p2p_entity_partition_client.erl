%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The messages to the local processes of {@link barrel_p2p_entity_partition}. The functions run in the caller.
-module(barrel_p2p_entity_partition_client).

-export([send/4, list_local/1, reload_keys/1, keep_keys/2, read_states/2]).

-type spec() :: barrel_p2p_entity_spec:spec().
-type key() :: barrel_p2p_entity:key().

%% @doc Sends a request that has passed the gate. Asynchronous.
-spec send(pid(), key(), barrel_p2p_entity_partition:request(), barrel_p2p_entity_caller:caller()) -> ok.
send(Partition, Key, Request, Caller) ->
    Partition ! {barrel_p2p_entity_partition, Key, Request, Caller},
    ok.

%% @doc Returns the partitions that this node runs.
-spec list_local(spec()) -> [pid()].
list_local(#{partitions := Size} = Spec) ->
    [Partition || Index <- lists:seq(0, Size - 1), {ok, Partition} <- [find_local(Index, Spec)]].

%% @doc Makes the running keys of this node start again, from their store. Asynchronous.
-spec reload_keys(spec()) -> ok.
reload_keys(Spec) ->
    lists:foreach(fun(Partition) -> gen_server:cast(Partition, restart_keys) end, list_local(Spec)).

%% @doc Gives each of these keys a process, if it belongs to this node and has a state. Asynchronous.
-spec keep_keys([key()], spec()) -> ok.
keep_keys(Keys, #{partitions := Size} = Spec) ->
    ByPartition = maps:groups_from_list(fun(Key) -> erlang:phash2(Key, Size) end, Keys),
    maps:foreach(fun(Index, Some) -> cast_local(Index, {keep, Some}, Spec) end, ByPartition).

%% @doc Returns the states in `memory' that a local partition has outside its processes.
-spec read_states(Partition :: non_neg_integer(), spec()) -> barrel_p2p_entity_parcel:states().
read_states(Index, Spec) ->
    case find_local(Index, Spec) of
        {ok, Partition} -> call_if_running(Partition, states, #{});
        error -> #{}
    end.

call_if_running(Partition, Request, Default) ->
    case gen_server:wait_response(gen_server:send_request(Partition, Request), infinity) of
        {reply, Reply} -> Reply;
        {error, _HasExited} -> Default
    end.

cast_local(Index, Message, Spec) ->
    case find_local(Index, Spec) of
        {ok, Partition} -> gen_server:cast(Partition, Message);
        error -> ok
    end.

find_local(Index, #{name := Name, partitions := Size}) ->
    case barrel_p2p_child_admission:find({ring, Name, Size}, Index) of
        {ok, Gate} -> {ok, barrel_p2p_child_admission:child(Gate)};
        error -> error
    end.
