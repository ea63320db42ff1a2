%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads ETS tables that exist only while their owner runs. A missing table counts as empty.
%%%
%%% The functions run in the caller.
-module(barrel_p2p_ets).

%% API
-export([lookup/2, member/2, get/3, select/2, select/3, size/1]).

%% @doc Like `ets:lookup/2'.
-spec lookup(ets:table(), Key :: term()) -> [tuple()].
lookup(Table, Key) ->
    try
        ets:lookup(Table, Key)
    catch
        error:badarg -> []
    end.

%% @doc Like `ets:member/2'.
-spec member(ets:table(), Key :: term()) -> boolean().
member(Table, Key) ->
    try
        ets:member(Table, Key)
    catch
        error:badarg -> false
    end.

%% @doc Returns the value of the row `{Key, Value}', or the default.
-spec get(ets:table(), Key :: term(), Default :: term()) -> term().
get(Table, Key, Default) ->
    case lookup(Table, Key) of
        [{_, Value}] -> Value;
        [] -> Default
    end.

%% @doc Like `ets:select/2'.
-spec select(ets:table(), ets:match_spec()) -> [term()].
select(Table, Spec) ->
    try
        ets:select(Table, Spec)
    catch
        error:badarg -> []
    end.

%% @doc Returns at most `Limit' matches, without reading the rest of the table.
-spec select(ets:table(), ets:match_spec(), Limit :: pos_integer()) -> [term()].
select(Table, Spec, Limit) ->
    try ets:select(Table, Spec, Limit) of
        {Matches, _Continuation} -> Matches;
        '$end_of_table' -> []
    catch
        error:badarg -> []
    end.

%% @doc Returns the number of rows.
-spec size(ets:table()) -> non_neg_integer().
size(Table) ->
    case ets:info(Table, size) of
        undefined -> 0;
        Size -> Size
    end.
