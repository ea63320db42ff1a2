%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% A replica with a custom merge: for each key the greatest number wins, regardless of writer and time.
-module(replica_example).
-behaviour(barrel_p2p_replica).

-export([start/2, set/3, raise/3, all/1, size/1, removed/1]).
-export([
    replica_merge_delta/2,
    replica_apply_full_sync/2,
    replica_full_sync_snapshot/1,
    replica_remove_node/2,
    replica_merge_custom/2
]).

%% @doc Starts the replica with `Initial' as its state.
start(Name, Initial) ->
    Parent = self(),
    _ = spawn(fun() ->
        Name = ets:new(Name, [named_table, public]),
        true = ets:insert(Name, [{{value, Key}, Value} || {Key, Value} <- maps:to_list(Initial)]),
        {ok, _} = barrel_p2p_replica:start_link(#{name => Name, callback => ?MODULE}),
        Parent ! {started, Name},
        receive
            stop -> ok
        end
    end),
    receive
        {started, Name} -> ok
    end.

%% @doc Writes through an update. This merge ignores the timestamp of the entry.
set(Name, Key, Value) ->
    barrel_p2p_replica:broadcast_update(Name, {add, Key, Value}).

%% @doc Writes through a custom term, which is merged locally before it is broadcast.
raise(Name, Key, Value) ->
    ok = replica_merge_custom(Name, {Key, Value}),
    barrel_p2p_replica:broadcast_custom(Name, {Key, Value}).

all(Name) ->
    maps:from_list([{Key, Value} || {{value, Key}, Value} <- ets:tab2list(Name)]).

size(Name) ->
    byte_size(term_to_binary(all(Name))).

%% @doc How often each node was removed.
removed(Name) ->
    [{Node, Times} || {{removed, Node}, Times} <- ets:tab2list(Name)].


%%%===================================================================
%%% barrel_p2p_replica
%%%===================================================================

replica_merge_delta(Name, Delta) ->
    maps:foreach(fun(Key, {put, Value, _Stamp, _Writer}) -> keep_greatest(Name, Key, Value) end, Delta).

replica_apply_full_sync(Name, Snapshot) ->
    maps:foreach(fun(Key, Value) -> keep_greatest(Name, Key, Value) end, Snapshot).

replica_full_sync_snapshot(Name) ->
    case all(Name) of
        Empty when map_size(Empty) =:= 0 -> empty;
        All -> {sync, All}
    end.

replica_remove_node(Name, Node) ->
    _ = ets:update_counter(Name, {removed, Node}, 1, {{removed, Node}, 0}),
    ok.

replica_merge_custom(Name, {Key, Value}) ->
    keep_greatest(Name, Key, Value).

keep_greatest(Name, Key, Value) ->
    case ets:lookup(Name, {value, Key}) of
        [{_, Known}] when Known >= Value -> ok;
        _ -> true = ets:insert(Name, {{value, Key}, Value})
    end,
    ok.
