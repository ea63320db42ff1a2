%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Divides a list into batches. Pure.
-module(barrel_p2p_batch).

%% API
-export([take/2]).

%% @doc Like `lists:split/2', but a shorter list is one batch.
-spec take(Size :: pos_integer(), [Item]) -> {Batch :: [Item], Later :: [Item]}.
take(Size, List) ->
    Batch = lists:sublist(List, Size),
    {Batch, lists:nthtail(length(Batch), List)}.
