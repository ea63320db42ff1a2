%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Splits a message that is too large for one broadcast, and puts it together again. Pure.
%%%
%%% Fragments arrive in any order, and some may never arrive. An incomplete message is dropped when the buffer has been
%%% rotated twice since its last fragment. The owner rotates it with a timer, and it rotates by itself when it is full.
-module(barrel_p2p_pg_fragments).

%% API
-export([max_bytes/0, split/2, new/0, add/2, rotate/1, is_empty/1]).

-export_type([buffer/0]).

-type key() :: {Id :: binary(), Count :: pos_integer()}.
-type partial() :: {Cost :: non_neg_integer(), #{Index :: non_neg_integer() => binary()}}.

-record(buffer, {
    young = #{} :: #{key() => partial()},
    old = #{} :: #{key() => partial()},
    %% of the young messages
    cost = 0 :: non_neg_integer()
}).

-opaque buffer() :: #buffer{}.

%% In a whole message this is the size of the group, which cannot be so large.
-define(MARK, 16#FFFFFFFF:32).
%% Leaves room for the header and the longest name of a scope in a broadcast of 60 KiB.
-define(FRAGMENT_BYTES, (56 * 1024)).
%% Every member forwards a broadcast, so a larger message would delay the gossip of the cluster for too long.
-define(MAX_BYTES, (8 bsl 20)).
-define(MAX_FRAGMENTS, (?MAX_BYTES div ?FRAGMENT_BYTES + 1)).
%% The limit of each generation: four senders of the largest message at once.
-define(MAX_COST, (4 * ?MAX_FRAGMENTS * (?FRAGMENT_BYTES + ?ENTRY_COST))).
%% The memory of a fragment beside its bytes.
-define(ENTRY_COST, 256).

%% @doc Returns the size of the largest message.
-spec max_bytes() -> pos_integer().
max_bytes() ->
    ?MAX_BYTES.

%% @doc Returns the fragments of a message. `Id' must be unique in the cluster.
-spec split(Id :: <<_:128>>, Message :: binary()) -> [iodata()].
split(Id, Message) ->
    Size = byte_size(Message),
    Offsets = lists:seq(0, Size - 1, ?FRAGMENT_BYTES),
    Count = length(Offsets),
    [
        [<<?MARK, Id:16/binary, Count:16, (Offset div ?FRAGMENT_BYTES):16>>, binary:part(Message, Offset, min(?FRAGMENT_BYTES, Size - Offset))]
     || Offset <- Offsets
    ].

%% @doc Returns an empty buffer.
-spec new() -> buffer().
new() ->
    #buffer{}.

%% @doc Takes the body of a broadcast, and returns the message that it completes. A body that is no valid fragment is
%% returned as it is.
-spec add(Body :: binary(), buffer()) -> {{ok, Message :: binary()} | incomplete, buffer()}.
add(<<?MARK, Id:16/binary, Count:16, Index:16, Bytes/binary>>, Buffer) when
    Index < Count, Count =< ?MAX_FRAGMENTS, byte_size(Bytes) =< ?FRAGMENT_BYTES
->
    %% copied, because they are part of a larger batch
    Key = {binary:copy(Id), Count},
    {{Cost, Parts}, Rest} = take(Key, Buffer),
    case Parts#{Index => binary:copy(Bytes)} of
        All when map_size(All) =:= Count ->
            {{ok, iolist_to_binary([Part || {_, Part} <- lists:sort(maps:to_list(All))])}, Rest};
        Some ->
            {incomplete, store(Key, {Cost + byte_size(Bytes) + ?ENTRY_COST, Some}, Rest)}
    end;
add(Body, Buffer) ->
    {{ok, Body}, Buffer}.

take(Key, #buffer{young = Young, old = Old, cost = Total} = Buffer) ->
    case maps:take(Key, Young) of
        {{Cost, _} = Partial, Rest} -> {Partial, Buffer#buffer{young = Rest, cost = Total - Cost}};
        error -> {maps:get(Key, Old, {0, #{}}), Buffer#buffer{old = maps:remove(Key, Old)}}
    end.

store(Key, {Cost, _} = Partial, #buffer{cost = Total} = Buffer) when Total > 0, Total + Cost > ?MAX_COST ->
    store(Key, Partial, rotate(Buffer));
store(Key, {Cost, _} = Partial, #buffer{young = Young, cost = Total} = Buffer) ->
    Buffer#buffer{young = Young#{Key => Partial}, cost = Total + Cost}.

%% @doc Drops the messages that have had no fragment since the last rotation.
-spec rotate(buffer()) -> buffer().
rotate(#buffer{young = Young}) ->
    #buffer{old = Young}.

%% @doc Whether no message is incomplete.
-spec is_empty(buffer()) -> boolean().
is_empty(#buffer{young = Young, old = Old}) ->
    map_size(Young) + map_size(Old) =:= 0.
