%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A node of {@link trace_replay} that calls the rules of placement as {@link barrel_p2p_ring_default} does.
%%%
%%% Options: `ring_size'; `defect', a deliberate violation of one rule.
%%%
%%% The entry is `{joining | active, Held}'. The notes are the changes of {@link barrel_p2p_ring_acquisition}.
-module(placement_model).

-export([init/1, handle/3]).

-type state() :: {barrel_p2p_ring_rendezvous:ring(), barrel_p2p_ring_acquisition:acquisition()}.

-spec init(trace_replay:context()) -> state().
init(#{options := #{ring_size := Size}}) ->
    {barrel_p2p_ring_rendezvous:new(Size), barrel_p2p_ring_acquisition:new([])}.

-spec handle(evaluate, trace_replay:context(), state()) -> {[trace_replay:output()], state()}.
handle(evaluate, #{joining := true}, State) ->
    {[{publish, {joining, []}}], State};
handle(evaluate, #{node := Node, now := Now, others := Others, options := Options}, {Before, Waiting}) ->
    Entries = maps:to_list(Others),
    Active = [Node | [Other || {Other, {active, _}} <- Entries]],
    Ring = barrel_p2p_ring_rendezvous:set_nodes(Active, Before),
    Assigned = [Partition || {Partition, Owner} <- owners(Ring, Active, Options), Owner =:= Node],
    Taken = [Partition || {_, {_, Held}} <- Entries, Partition <- Held],
    {Changes, Handover} = barrel_p2p_ring_acquisition:update(Now, Assigned, Taken, 0, Waiting),
    Timer = [{timer, Deadline} || Deadline <- [barrel_p2p_ring_acquisition:deadline(Handover)], Deadline =/= infinity],
    {[{publish, {active, barrel_p2p_ring_acquisition:held(Handover)}} | Timer] ++ [{note, Change} || Change <- Changes], {Ring, Handover}}.

owners(_Ring, Active, #{defect := modulo, ring_size := Size}) ->
    Sorted = list_to_tuple(lists:sort(Active)),
    [{Partition, element(erlang:phash2(Partition, tuple_size(Sorted)) + 1, Sorted)} || Partition <- lists:seq(0, Size - 1)];
owners(Ring, _Active, _Options) ->
    maps:to_list(barrel_p2p_ring_rendezvous:owners(Ring)).
