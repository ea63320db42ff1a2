%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The partitions of a named ring whose children do not start on this node. Runs in {@link barrel_p2p_shard_children}.
%%%
%%% The node <em>declines</em> them, so that the ring offers them to other nodes ({@link barrel_p2p_ring_rendezvous:divert/3}). To learn
%%% whether the cause is gone it must stop a working child, so it tries one partition at a time, with a backoff. After a
%%% success it accepts all again. A partition whose child runs on no node stays declined, and therefore stops moving.
-module(barrel_p2p_child_declined).

%% API
-export([new/2, failures/2, add/3, handle_start/2, handle_info/2]).

-export_type([declined/0]).

-type partition() :: barrel_p2p_ring_rendezvous:partition().

-record(declined, {
    set :: barrel_p2p_child_slots:set(),
    backoff :: {pos_integer(), pos_integer()},
    %% the failures in a row, which the next runner continues
    failures = #{} :: #{partition() => pos_integer()},
    %% the keys of `failures' that are not being tried
    partitions = #{} :: #{partition() => []},
    %% the next try, and the timers since `failures' was empty
    timer :: reference() | undefined,
    rounds = 0 :: non_neg_integer(),
    %% the message `publish' is on its way
    is_due = false :: boolean()
}).

-opaque declined() :: #declined{}.

%% The children of a broken version fail together, and each change makes all nodes divide the ring again.
-define(PUBLISH_MS, 20).

%% @doc Returns the state of a node that declines nothing.
-spec new(barrel_p2p_child_slots:set(), barrel_p2p_child_options:spec()) -> declined().
new(Set, #{backoff := Backoff}) ->
    #declined{set = Set, backoff = Backoff}.

%% @doc Returns the failures that a new runner of a partition begins with.
-spec failures(partition(), declined()) -> non_neg_integer().
failures(Partition, #declined{failures = Failures}) ->
    maps:get(Partition, Failures, 0).

%% @doc Declines a partition. The default ring has its owners by the hash alone, so there this does nothing.
-spec add(partition(), Failures :: pos_integer(), declined()) -> declined().
add(Partition, Count, #declined{set = {ring, _, _}, failures = Failures, partitions = Partitions} = Declined) ->
    start_timer(set_partitions(Partitions#{Partition => []}, Declined#declined{failures = Failures#{Partition => Count}}));
add(_Partition, _Count, Declined) ->
    Declined.

%% @doc Handles the start of a child that had failed.
-spec handle_start(partition(), declined()) -> declined().
handle_start(Partition, #declined{failures = Failures} = Declined) when is_map_key(Partition, Failures) ->
    accept([Partition], forget(find_running(Declined), Declined));
handle_start(_Partition, Declined) ->
    Declined.

%% @doc Handles a timer. The caller passes the `Message' of each `{barrel_p2p_child_declined, Message}'.
-spec handle_info(publish | retry, declined()) -> declined().
handle_info(publish, #declined{set = {ring, Name, _}, partitions = Partitions} = Declined) ->
    ok = barrel_p2p_rings:decline(Name, maps:keys(Partitions)),
    Declined#declined{is_due = false};
handle_info(retry, #declined{set = {ring, Name, Size}} = Declined) ->
    IsDiverted = fun(Partition) -> barrel_p2p_rings:owner(Name, Size, Partition) =/= barrel_p2p_rings:home(Name, Size, Partition) end,
    {Diverted, AtHome} = lists:partition(IsDiverted, find_running(Declined)),
    #declined{failures = Failures, partitions = Partitions} = Rest = forget(AtHome, Declined#declined{timer = undefined}),
    BeingTried = maps:keys(Failures) -- maps:keys(Partitions),
    IsHere = fun(Partition) -> barrel_p2p_rings:owner(Name, Size, Partition) =:= node() end,
    Candidates = [{map_get(Partition, Failures), Partition} || Partition <- Diverted -- BeingTried],
    %% a start that hangs lasts longer than the delay between two tries
    case Candidates =/= [] andalso not lists:any(IsHere, BeingTried) of
        true ->
            {_, Next} = lists:min(Candidates),
            start_timer(set_partitions(maps:remove(Next, Partitions), Rest));
        false ->
            start_timer(Rest)
    end.

find_running(#declined{set = Set, failures = Failures}) ->
    barrel_p2p_ownership:run_elsewhere(Set, maps:keys(Failures)).

forget(Partitions, #declined{set = Set} = Declined) ->
    Slots = [barrel_p2p_child_slots:slot(Set, Partition) || Partition <- Partitions],
    lists:foreach(fun barrel_p2p_child_failures:forget/1, Slots),
    accept(Partitions, Declined).

accept(Accepted, #declined{failures = Failures, partitions = Partitions} = Declined) ->
    set_partitions(maps:without(Accepted, Partitions), Declined#declined{failures = maps:without(Accepted, Failures)}).

set_partitions(Partitions, #declined{partitions = Before, is_due = IsDue} = Declined) when IsDue; Partitions =:= Before ->
    Declined#declined{partitions = Partitions};
set_partitions(Partitions, Declined) ->
    _ = erlang:send_after(?PUBLISH_MS, self(), {?MODULE, publish}),
    Declined#declined{partitions = Partitions, is_due = true}.

start_timer(#declined{failures = Failures} = Declined) when map_size(Failures) =:= 0 ->
    Declined#declined{rounds = 0};
start_timer(#declined{set = Set, backoff = Backoff, failures = Failures, timer = undefined, rounds = Rounds} = Declined) ->
    Ms = barrel_p2p_backoff:delay(lists:min(maps:values(Failures)) + Rounds, Backoff),
    _ = [barrel_p2p_child_failures:extend(barrel_p2p_child_slots:slot(Set, Partition), Ms) || Partition <- maps:keys(Failures)],
    Declined#declined{timer = erlang:send_after(Ms, self(), {?MODULE, retry}), rounds = Rounds + 1};
start_timer(Declined) ->
    Declined.
