%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The store files of the nodes in tests of long histories. A node is given by the name that
%%% {@link cluster:start/3} takes. The suite calls {@link test_build:past/1} first.
-module(map_history).

-include_lib("common_test/include/ct.hrl").

%% API
-export([env/2, write/4, read/3]).

-type row() :: {log | floor | value | moved_value | removal | other, Key :: binary()}.

%% @doc Returns the setting that makes a node use the file of this module.
-spec env(Config :: list(), Name :: atom()) -> {atom(), file:filename()}.
env(Config, Name) ->
    {barrel_p2p_map_data_dir, filename:dirname(store(Config, Name))}.

%% @doc Adds a map with a generated past to the file of a node that does not run.
-spec write(Config :: list(), Name :: atom(), Map :: atom(), Past :: map()) -> ok.
write(Config, Name, Map, Past) ->
    barrel_p2p_bench_past:write(?config(past, Config), store(Config, Name), Map, Past).

%% @doc Returns the rows of a map on a running node, which is suspended while its file is copied.
-spec read(Config :: list(), node(), Map :: atom()) -> [row()].
read(Config, Node, Map) ->
    [Name, _Host] = string:split(atom_to_list(Node), "@"),
    Copy = filename:join(cluster:dir(?config(cluster, Config)), "copy.redb"),
    ok = cluster:signal(Node, "STOP"),
    {ok, _} = file:copy(store(Config, Name), Copy),
    ok = cluster:signal(Node, "CONT"),
    Rows = barrel_p2p_bench_past:read(?config(past, Config), Copy, Map),
    [{classify(Key, Value), Key} || {Key, Value} <- Rows].

store(Config, Name) ->
    filename:join([cluster:dir(?config(cluster, Config)), Name, "stores.redb"]).

%% native/barrel_node/src/wire/persisted.rs has the layout.
classify(<<0, _/binary>>, <<1, _Stamp:64, _Parked, Writers, _:Writers/unit:128, Rest/binary>>) ->
    {Births, AfterCount} = read_varint(Rest),
    {KeySize, Pair} = read_varint(skip_births(Births, AfterCount)),
    case {byte_size(Pair), Births} of
        {KeySize, _} -> removal;
        {_, 0} -> value;
        {_, _} -> moved_value
    end;
classify(<<1, _/binary>>, _Value) ->
    log;
classify(<<2, _/binary>>, _Value) ->
    floor;
classify(_Key, _Value) ->
    other.

skip_births(0, Bytes) ->
    Bytes;
skip_births(Count, <<_Origin:128, Bytes/binary>>) ->
    {_Incarnation, AfterIncarnation} = read_varint(Bytes),
    {_Operation, AfterOperation} = read_varint(AfterIncarnation),
    {_Moves, Rest} = read_varint(AfterOperation),
    skip_births(Count - 1, Rest).

read_varint(<<0:1, Number:7, Rest/binary>>) ->
    {Number, Rest};
read_varint(<<1:1, Low:7, Bytes/binary>>) ->
    {High, Rest} = read_varint(Bytes),
    {High bsl 7 bor Low, Rest}.
