%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Placement: each key belongs to a partition, and each partition to one node. docs/concepts/placement.md has the rules.
%%%
%%% Reads are ETS lookups in the caller. {@link barrel_p2p_shard_server} writes the table.
-module(barrel_p2p_shard).

%% API
-export([place/1, owners/2, is_owner/1, partition/1, subscribe/1, unsubscribe/1, info/0]).
%% Internal
-export([participants/0]).
%% Internal: writing
-export([create_table/1, set_info/1, set_owners/2, set_held/2]).

-export_type([event/0, info/0]).

-type partition() :: barrel_p2p_ring:partition().
-type event() :: {barrel_p2p_shard, {acquired | released, partition()}}.
-type info() :: #{
    %% the nodes among which the partitions are divided
    nodes := [node()],
    %% the reachable nodes that support placement, leases and reminders
    participants := [node()],
    %% the nodes whose `ring_size' differs from that of this node
    other_sizes := [{node(), pos_integer()}],
    %% the partitions that this node has acquired
    held := [partition()]
}.

%% {size, Size}, {partition(), node()}, {{held, partition()}, boolean()}, and one row for each key of info()
-define(TABLE, ?MODULE).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the node that a key is assigned to. Returns `undefined' if the application is not running, or while
%% this node is joining or has left and sees no other node.
-spec place(Key :: term()) -> node() | undefined.
place(Key) ->
    read(partition(Key), undefined).

%% @doc Returns at most `N' nodes for a key: its owner, then the nodes that would succeed it.
-spec owners(Key :: term(), N :: non_neg_integer()) -> [node()].
owners(Key, N) when is_integer(N), N >= 0 ->
    lists:sublist(barrel_p2p_ring:rank(partition(Key), read(nodes, [])), N).

%% @doc Whether this node has acquired the partition of a key, and not released it since.
-spec is_owner(Key :: term()) -> boolean().
is_owner(Key) ->
    read({held, partition(Key)}, false).

%% @doc Returns `erlang:phash2(Key, RingSize)'.
-spec partition(Key :: term()) -> partition().
partition(Key) ->
    case read(size, undefined) of
        undefined -> erlang:phash2(Key, barrel_p2p_config:get(ring_size));
        Size -> erlang:phash2(Key, Size)
    end.

%% @doc Sends `Pid' an {@type event()} for each change, beginning with `acquired' for each partition that this node
%% holds. Subscribing again has no effect.
-spec subscribe(pid()) -> ok.
subscribe(Pid) when is_pid(Pid) ->
    barrel_p2p_shard_server:subscribe(Pid, plain).

%% @doc Unsubscribes `Pid'. No event is sent after this returns, but earlier ones may be in its mailbox.
-spec unsubscribe(pid()) -> ok.
unsubscribe(Pid) when is_pid(Pid) ->
    barrel_p2p_shard_server:unsubscribe(Pid).

%% @doc Returns the state of placement on this node. The lists are empty if the application is not running.
-spec info() -> info().
info() ->
    maps:from_list([{Key, read(Key, [])} || Key <- [nodes, participants, other_sizes, held]]).

%% @private Returns `participants' of {@link info/0}.
-spec participants() -> [node()].
participants() ->
    read(participants, []).

read(Key, Default) ->
    try ets:lookup(?TABLE, Key) of
        [{_, Value}] -> Value;
        [] -> Default
    catch
        %% the application is not running
        error:badarg -> Default
    end.

%%%===================================================================
%%% Writing
%%%===================================================================

%% @private Each partition has its row from the start, so the table does not grow while partitions move.
-spec create_table(Size :: pos_integer()) -> ok.
create_table(Size) ->
    ?TABLE = ets:new(?TABLE, [named_table, protected, {read_concurrency, true}]),
    true = ets:insert(?TABLE, [{size, Size} | [{{held, Partition}, false} || Partition <- lists:seq(0, Size - 1)]]),
    ok.

%% @private
-spec set_info(info()) -> ok.
set_info(Info) ->
    true = ets:insert(?TABLE, maps:to_list(Info)),
    ok.

%% @private
-spec set_owners(Size :: pos_integer(), #{partition() => node()}) -> ok.
set_owners(Size, Owners) ->
    true = ets:insert(?TABLE, [{Partition, maps:get(Partition, Owners, undefined)} || Partition <- lists:seq(0, Size - 1)]),
    ok.

%% @private
-spec set_held(partition(), boolean()) -> ok.
set_held(Partition, IsHeld) ->
    true = ets:insert(?TABLE, {{held, Partition}, IsHeld}),
    ok.
