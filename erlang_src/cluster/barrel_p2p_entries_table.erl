%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The ETS table of the internal entries of other nodes. Only {@link barrel_p2p_entries} writes it.
%%%
%%% Values stay encoded, so a node creates no atoms for a space that it does not use. Each row has the <em>origin</em>
%%% that wrote it, because a node has two origins for a moment after a key rotation. It also has the <em>epoch</em> in
%%% which the gossip node last reported it. Functions that change the table return the events for the owners.
-module(barrel_p2p_entries_table).

%% API
-export([exists/0, count/0, list/1, find/1, new_epoch/0, put/4, remove/2, remove_older/1]).
%% Internal
-export([create/0]).

-export_type([epoch/0]).

-type epoch() :: integer().
-type key() :: {barrel_p2p_entries:space(), barrel_p2p_entries:id(), node()}.
-type events() :: [{barrel_p2p_entries:space(), barrel_p2p_entries:event()}].

%% {RowKey, Origin, Value, epoch()}, ordered, so that a space is read without scanning the others
-define(TABLE, ?MODULE).

%% @doc Whether the table exists, which means that the application is running.
-spec exists() -> boolean().
exists() ->
    ets:whereis(?TABLE) =/= undefined.

%% @doc Returns the number of entries.
-spec count() -> non_neg_integer().
count() ->
    barrel_p2p_ets:size(?TABLE).

%% @doc Returns the entries of a space, ordered by their numbers.
-spec list(barrel_p2p_entries:space()) -> [{node(), barrel_p2p_entries:id(), Value :: binary()}].
list(Space) ->
    Row = {row_key({Space, '$1', '$2'}), '_', '$3', '_'},
    ets:select(?TABLE, [{Row, [], [{{'$2', '$1', '$3'}}]}]).

%% @doc Returns the value of one entry. Any process may call this.
-spec find(key()) -> {ok, Value :: binary()} | error.
find(Key) ->
    try
        {ok, ets:lookup_element(?TABLE, row_key(Key), 3)}
    catch
        error:badarg -> error
    end.

%% @doc Returns an epoch that is later than that of every row.
-spec new_epoch() -> epoch().
new_epoch() ->
    erlang:unique_integer([monotonic]).

%% @doc Adds, changes or confirms an entry.
-spec put(key(), Origin :: binary(), Value :: binary(), epoch()) -> events().
put({Space, Id, Node} = Key, Origin, Value, Epoch) ->
    Row = {row_key(Key), Origin, Value, Epoch},
    case ets:insert_new(?TABLE, Row) orelse replace_value(Row) =/= Value of
        true -> [{Space, {put, Node, Id, Value}}];
        false -> []
    end.

replace_value(Row) ->
    Old = ets:lookup_element(?TABLE, element(1, Row), 3),
    true = ets:insert(?TABLE, Row),
    Old.

%% @doc Removes an entry if `Origin' wrote it. The node is `unknown' if the gossip node has already forgotten its name.
-spec remove(key(), Origin :: binary()) -> events().
remove({Space, Id, unknown}, Origin) ->
    Row = {row_key({Space, Id, '_'}), Origin, '_', '_'},
    RowKeys = ets:select(?TABLE, [{Row, [], [{element, 1, '$_'}]}]),
    remove_keys(RowKeys);
remove(Key, Origin) ->
    remove_keys([RowKey || {RowKey, Writer, _, _} <- ets:lookup(?TABLE, row_key(Key)), Writer =:= Origin]).

%% @doc Removes the entries that were not reported in this epoch.
-spec remove_older(epoch()) -> events().
remove_older(Epoch) ->
    remove_keys(ets:select(?TABLE, [{{'$1', '_', '_', '$2'}, [{'<', '$2', Epoch}], ['$1']}])).

remove_keys(Keys) ->
    lists:foreach(fun(Key) -> true = ets:delete(?TABLE, Key) end, Keys),
    [{Space, {remove, Node, Id}} || {_, Id, Node, Space} <- Keys].

%% Also makes the key of a pattern. A lookup compares about twenty keys. With the hash of the space
%% in front, these comparisons end at small integers.
-spec row_key({Space, Id, Node}) -> {SpaceHash :: non_neg_integer(), Id, Node, Space}.
row_key({Space, Id, Node}) ->
    {erlang:phash2(Space), Id, Node, Space}.

%% @private The supervisor calls this and owns the table, so entries stay visible while the processes restart.
-spec create() -> ok.
create() ->
    _ = exists() orelse ets:new(?TABLE, [ordered_set, named_table, public]),
    ok.
