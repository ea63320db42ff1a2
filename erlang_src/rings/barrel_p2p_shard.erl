%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds the node of a key: each key belongs to a partition, and each partition to one node.
%%%
%%% ```
%%% Partition = barrel_p2p_shard:partition({user, 42}),
%%% Node = barrel_p2p_shard:place({user, 42}).
%%% '''
%%%
%%% This module starts no process and moves no state. To keep state by key, prefer
%%% {@link barrel_p2p_entity}. {@link place/2} finds the node of a key on a named ring. The
%%% functions without the argument `Ring' use the default ring.
%%%
%%% Reads are ETS lookups in the calling process. See
%%% <a href="concepts-placement.md">docs/concepts/placement.md</a>.
-module(barrel_p2p_shard).

%% API
-export([place/1, owners/2, is_owner/1, partition/1, subscribe/1, unsubscribe/1, info/0]).
%% API: any ring
-export([place/2, owners/3, is_owner/2, partition/2]).
%% Internal
-export([childless/0, size/0, established_size/0, owner/2]).
%% Internal: writing
-export([create_table/0, set_info/1, set_owners/2, set_held/2, read/2]).

-export_type([partition/0, event/0, info/0]).

-type partition() :: non_neg_integer().
%% The number of a partition. The first is 0.

-type event() :: {barrel_p2p_shard, {acquired | released, partition()}}.

-type info() :: #{
    nodes := [node()],
    participants := [node()],
    other_sizes := [{node(), pos_integer()}],
    held := [partition()]
}.
%% The default ring as this node sees it.
%% <ul>
%% <li>`nodes': the nodes among which the partitions are divided.</li>
%% <li>`participants': the reachable nodes that take part in placement, leases and reminders.</li>
%% <li>`other_sizes': the nodes whose `ring_size' differs from that of this node.</li>
%% <li>`held': the partitions that this node has acquired.</li>
%% </ul>

%% {size, Size}, {partition(), node()}, {{held, partition()}, boolean()}, and one row for each key of set_info/1
-define(TABLE, ?MODULE).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the node that a key is assigned to. Returns `undefined' if the application is not running, or while
%% this node is joining or has left and sees no other node.
-spec place(Key :: term()) -> node() | undefined.
place(Key) ->
    Size = established_size(),
    owner(Size, erlang:phash2(Key, Size)).

%% @doc Returns at most `N' nodes for a key: its owner, then the nodes that would succeed it.
-spec owners(Key :: term(), N :: non_neg_integer()) -> [node()].
owners(Key, N) when is_integer(N), N >= 0 ->
    lists:sublist(barrel_p2p_ring_rendezvous:rank(erlang:phash2(Key, established_size()), read(nodes, [])), N).

%% @doc Whether this node has acquired the partition of a key, and not released it since.
-spec is_owner(Key :: term()) -> boolean().
is_owner(Key) ->
    read({held, partition(Key)}, false).

%% @doc Returns `erlang:phash2(Key, RingSize)'.
-spec partition(Key :: term()) -> partition().
partition(Key) ->
    erlang:phash2(Key, size()).

%% @doc Like {@link place/1}, on any ring and any node. Returns `undefined' if the ring has no node. The default ring is `default'.
-spec place(Ring :: term(), Key :: term()) -> node() | undefined.
place(default, Key) ->
    place(Key);
place(Ring, Key) ->
    case barrel_p2p_rings:find(Ring) of
        {ok, Size, _} -> barrel_p2p_rings:owner(Ring, Size, erlang:phash2(Key, Size));
        error -> undefined
    end.

%% @doc Like {@link owners/2}, on any ring. A named ring limits the share of a node, so a later one may be the successor.
-spec owners(Ring :: term(), Key :: term(), N :: non_neg_integer()) -> [node()].
owners(default, Key, N) ->
    owners(Key, N);
owners(Ring, Key, N) when is_integer(N), N >= 0 ->
    case {place(Ring, Key), barrel_p2p_rings:find(Ring)} of
        {Owner, {ok, Size, Nodes}} when Owner =/= undefined -> lists:sublist([Owner | barrel_p2p_ring_rendezvous:rank(erlang:phash2(Key, Size), Nodes -- [Owner])], N);
        _ -> []
    end.

%% @doc Like {@link is_owner/1}, on any ring. On a named ring it is true from before the start of the child until it has stopped.
-spec is_owner(Ring :: term(), Key :: term()) -> boolean().
is_owner(default, Key) ->
    is_owner(Key);
is_owner(Ring, Key) ->
    case barrel_p2p_rings:find(Ring) of
        {ok, Size, _} -> barrel_p2p_rings:is_held(Ring, Size, erlang:phash2(Key, Size));
        error -> false
    end.

%% @doc Returns `erlang:phash2(Key, Partitions)', or `undefined' if a named ring has no member.
-spec partition(Ring :: term(), Key :: term()) -> partition() | undefined.
partition(default, Key) ->
    partition(Key);
partition(Ring, Key) ->
    case barrel_p2p_rings:find(Ring) of
        {ok, Size, _} -> erlang:phash2(Key, Size);
        error -> undefined
    end.

%% @doc Sends `Pid' an {@link event()} for each change, beginning with `acquired' for each partition that this node
%% holds. Subscribing again has no effect.
-spec subscribe(pid()) -> ok.
subscribe(Pid) when is_pid(Pid) ->
    barrel_p2p_ring_default:subscribe(Pid, plain).

%% @doc Unsubscribes `Pid'. No event is sent after this returns, but earlier ones may be in its mailbox.
-spec unsubscribe(pid()) -> ok.
unsubscribe(Pid) when is_pid(Pid) ->
    barrel_p2p_ring_default:unsubscribe(Pid).

%% @doc Returns the state of placement on this node. The lists are empty if the application is not running.
-spec info() -> info().
info() ->
    #{
        nodes => read(nodes, []),
        participants => barrel_p2p_voter_roster:participants(),
        other_sizes => read(other_sizes, []),
        held => read(held, [])
    }.

%% @private Returns the nodes of the default ring that run no shard children, if another node does.
-spec childless() -> [node()].
childless() ->
    read(childless, []).

%% @private Returns `ring_size' as it was when the application started.
-spec size() -> pos_integer().
size() ->
    case read(size, undefined) of
        undefined -> barrel_p2p_config:get(ring_size);
        Size -> Size
    end.

%% @private Returns the `ring_size' of the oldest member, by which the keys are placed.
-spec established_size() -> pos_integer().
established_size() ->
    case read(established_size, undefined) of
        undefined -> size();
        Size -> Size
    end.

%% @private Returns the node of a partition, or `undefined' if the default ring has no node or another size.
-spec owner(Size :: pos_integer(), partition()) -> node() | undefined.
owner(Size, Partition) ->
    case read(established_size, undefined) of
        Size -> read(Partition, undefined);
        _ -> undefined
    end.

%% @private
-spec read(Key :: term(), Default :: term()) -> term().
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

%% @private The supervisor of the application owns the table. Each partition has its row from the start, so the table
%% does not grow while partitions move.
-spec create_table() -> ok.
create_table() ->
    Size = barrel_p2p_config:get(ring_size),
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    true = ets:insert(?TABLE, [{size, Size}, {is_placed, barrel_p2p_config:get(placement)}]),
    true = ets:insert(?TABLE, [{{held, Partition}, false} || Partition <- lists:seq(0, Size - 1)]),
    ok.

%% @private
-spec set_info(#{atom() => term()}) -> ok.
set_info(Info) ->
    true = ets:insert(?TABLE, maps:to_list(Info)),
    ok.

%% @private
-spec set_owners(Size :: pos_integer(), #{partition() => node()}) -> ok.
set_owners(Size, Owners) ->
    Rows = [{Partition, maps:get(Partition, Owners, undefined)} || Partition <- lists:seq(0, Size - 1)],
    true = ets:insert(?TABLE, [{established_size, Size} | Rows]),
    ok.

%% @private
-spec set_held(partition(), boolean()) -> ok.
set_held(Partition, IsHeld) ->
    true = ets:insert(?TABLE, {{held, Partition}, IsHeld}),
    ok.
