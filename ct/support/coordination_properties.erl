%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The properties of leadership and placement. Each function takes a log of {@link trace_replay} and returns the
%%% violations, as tuples that begin with their kind.
-module(coordination_properties).

-export([check_leaders/2, check_leases/1, check_placement/2, count_terms/1]).

-type violation() :: tuple().

%% @doc At the end of a phase, each side that has a candidate and a quorum has one leader, and the others have none. A
%% phase in which nodes only start has no election.
-spec check_leaders(trace_replay:log(), none | pos_integer()) -> [violation()].
check_leaders(Log, Quorum) ->
    lists:append([check_sides(At, Sides, Quorum) ++ check_office(Events) || {At, Events, Sides} <- split_phases(Log)]).

check_sides(At, Sides, Quorum) ->
    [
        {leaders, At, Leaders, {expected, Expected}}
     || Side <- Sides,
        Candidates <- [[Candidate || #{} = Candidate <- maps:values(Side)]],
        Leaders <- [[node(Pid) || #{status := leading, pid := Pid} <- Candidates]],
        Expected <- [length([leader || Candidates =/= [], Quorum =:= none orelse map_size(Side) >= Quorum])],
        length(Leaders) =/= Expected
    ].

check_office(Events) ->
    [{office_taken, At, Node} || fault_kinds(Events) =:= [start], {At, {note, Node, Note}} <- Events, is_election(Note)].

is_election({valid_until, _}) -> false;
is_election(_ElectedOrRevoked) -> true.

%% @doc No term begins before the previous lease has ended, no ended lease is renewed, and each fence is above all
%% earlier ones.
-spec check_leases(trace_replay:log()) -> [violation()].
check_leases(Log) ->
    check_leases(Log, #{}, 0).

check_leases([], _Leases, _Highest) ->
    [];
check_leases([{At, {note, Node, {elected, Fence}}}, {At, {note, Node, {valid_until, Until}}} | Log], Leases, Highest) ->
    [{overlap, At, Node, Other} || {Other, End} <- maps:to_list(Leases), End > At] ++
        [{fence_not_higher, At, Node, Fence, Highest} || Fence =< Highest] ++
        check_leases(Log, Leases#{Node => Until}, max(Fence, Highest));
check_leases([{At, {note, Node, {valid_until, Until}}} | Log], Leases, Highest) ->
    [{revived, At, Node} || map_get(Node, Leases) =< At] ++ check_leases(Log, Leases#{Node := Until}, Highest);
check_leases([{_, {note, Node, revoked}} | Log], Leases, Highest) ->
    check_leases(Log, maps:remove(Node, Leases), Highest);
check_leases([{_, {kill, Node}} | Log], Leases, Highest) ->
    check_leases(Log, maps:remove(Node, Leases), Highest);
check_leases([{_, Event} | Log], Leases, Highest) when not is_tuple(Event); element(1, Event) =/= note ->
    check_leases(Log, Leases, Highest).

%% @doc Returns the number of elections.
-spec count_terms(trace_replay:log()) -> non_neg_integer().
count_terms(Log) ->
    length([Fence || {_, {note, _, {elected, Fence}}} <- Log]).

%% @doc At the end of a phase, each partition has one holder on each side: the node of the documented formula. While nodes
%% only start or only die, no other partition than theirs is released, and none is taken by force.
-spec check_placement(trace_replay:log(), RingSize :: pos_integer()) -> [violation()].
check_placement(Log, Size) ->
    lists:append([
        check_share(Events, Sides) ++ lists:append([check_holders(At, Side, Size) || Side <- Sides])
     || {At, Events, Sides} <- split_phases(Log)
    ]).

check_holders(At, Side, Size) ->
    Held = lists:sort([{Partition, Node} || {Node, {_, Partitions}} <- maps:to_list(Side), Partition <- Partitions]),
    Owners = [{P, element(2, lists:max([{erlang:phash2({Node, P}), Node} || Node <- maps:keys(Side)]))} || P <- lists:seq(0, Size - 1)],
    [{holders, At, {wrong, Held -- Owners}, {missing, Owners -- Held}} || Held =/= Owners].

check_share(Events, [Side | _]) ->
    Share = [Partition || {_, {start, Node}} <- Events, #{Node := {_, Held}} <- [Side], Partition <- Held],
    [
        {moved, At, Node, Change}
     || lists:member(fault_kinds(Events), [[start], [kill]]),
        {At, {note, Node, {Kind, Partition} = Change}} <- Events,
        Kind =:= forced orelse Kind =:= released andalso not lists:member(Partition, Share)
    ].

%% Returns the end, the events and the sides of each phase.
split_phases([]) ->
    [];
split_phases(Log) ->
    {Events, [{At, {settled, Sides}} | Later]} = lists:splitwith(fun({_, Event}) -> kind(Event) =/= settled end, Log),
    [{At, Events, Sides} | split_phases(Later)].

fault_kinds(Events) ->
    lists:usort([kind(Event) || {_, Event} <- Events]) -- [note].

kind(heal) -> heal;
kind(Event) -> element(1, Event).
