%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What a disk remembers of its cluster: the disks of the voters when its node last worked. Pure.
%%%
%%% A disk has a random id, so it counts under any node name, and a wiped one does not count. A node
%%% before 0.4.0 has no id, and its name stands for its disk.
%%%
%%% The <em>successors</em> of a disk are voters that are known to have newer data. A node stores them
%%% when it stops in good order, while its disk is full or has only a part of a map, and when it finds
%%% a cluster at its start.
-module(barrel_p2p_majority_memory).

%% API
-export([to_disk/1, new/1, from_names/3, kind/1, add/2, identify/2, absent/2, reaches_majority/2, missing/2]).
-export([supersedes_until/2]).

-export_type([memory/0, disk/0, name/0, disks/0, kind/0]).

-type disk() :: binary().
-type name() :: binary().
%% Each disk with the name that its node had last.
-type disks() :: #{disk() => name()}.
-type memory() :: #{disk := disk(), voters := disks(), successors := disks(), changed_at := WallMs :: integer()}.
%% `last': the node was killed, or no voter went on after it.
-type kind() :: empty | last | succeeded.

%% @doc Returns the id for a unique term. It has no `@', so it is no node name.
-spec to_disk(Unique :: term()) -> disk().
to_disk(Unique) ->
    <<Bytes:8/binary, _/binary>> = erlang:md5(term_to_binary(Unique)),
    binary:encode_hex(Bytes).

%% @doc Returns the memory of an empty disk.
-spec new(disk()) -> memory().
new(Disk) ->
    #{disk => Disk, voters => #{}, successors => #{}, changed_at => 0}.

%% @doc Returns the memory of a disk that has only the names of other voters, as before 0.4.0.
-spec from_names(disk(), Own :: name(), Others :: [name()]) -> memory().
from_names(Disk, _Own, []) ->
    new(Disk);
from_names(Disk, Own, Others) ->
    Voters = maps:from_list([{Disk, Own} | [{Name, Name} || Name <- Others]]),
    (new(Disk))#{voters := Voters}.

%% @doc Returns whether the disk may have the newest data of a cluster.
-spec kind(memory()) -> kind().
kind(#{voters := Voters}) when map_size(Voters) =:= 0 -> empty;
kind(#{successors := Successors}) when map_size(Successors) =:= 0 -> last;
kind(#{}) -> succeeded.

%% @doc Adds voters, or updates their names.
-spec add(disks(), memory()) -> memory().
add(Disks, Before) ->
    #{voters := Voters} = Memory = identify(Disks, Before),
    Memory#{voters := maps:merge(Voters, Disks)}.

%% @doc Gives these ids to the disks that are known only by a name.
-spec identify(disks(), memory()) -> memory().
identify(Disks, #{voters := Voters, successors := Successors} = Memory) ->
    Memory#{
        voters := maps:fold(fun replace_name/3, Voters, Disks),
        successors := maps:fold(fun replace_name/3, Successors, Disks)
    }.

replace_name(Disk, Name, Disks) ->
    case maps:take(Name, Disks) of
        {_, Others} -> Others#{Disk => Name};
        error -> Disks
    end.

%% @doc Returns the voters that are not among these.
-spec absent(Reached :: [disk()], memory()) -> disks().
absent(Reached, #{voters := Voters}) ->
    maps:without(Reached, Voters).

%% @doc Whether these are more than half of the voters.
-spec reaches_majority(Reached :: [disk()], memory()) -> boolean().
reaches_majority(Reached, #{voters := Voters} = Memory) ->
    2 * map_size(absent(Reached, Memory)) < map_size(Voters).

%% @doc For a start at which no voter works: returns the disks that may have newer data than the
%% reached ones, or none if enough are reached.
-spec missing(Reached :: #{disk() => kind()}, memory()) -> disks().
missing(Reached, Memory) ->
    missing(kind(Memory), Reached, Memory).

missing(empty, _Reached, _Memory) ->
    #{};
%% A killed node may not have seen a voter leave. The others may since have worked without that voter.
missing(last, Reached, #{voters := Voters} = Memory) ->
    Outdated = [Disk || {Disk, Kind} <- maps:to_list(Reached), Kind =/= last],
    missing_for_majority(Reached, Memory#{voters := maps:without(Outdated, Voters)});
%% A successor that was among the last applies the clause above. Nodes that stop at the same time may
%% all be each other's successors.
missing(succeeded, Reached, #{successors := Successors} = Memory) ->
    Kinds = maps:values(maps:with(maps:keys(Successors), Reached)),
    Absent = maps:without(maps:keys(Reached), Successors),
    case lists:member(last, Kinds) of
        true -> #{};
        false when map_size(Absent) > 0 -> Absent;
        false -> missing_for_majority(Reached, Memory)
    end.

missing_for_majority(Reached, Memory) ->
    case reaches_majority(maps:keys(Reached), Memory) of
        true -> #{};
        false -> absent(maps:keys(Reached), Memory)
    end.

%% @doc Returns the time up to which this disk makes the successors of the reached disks needless, or 0.
%% The successors of a disk that was retired long ago may have been retired too.
-spec supersedes_until(Reached :: #{disk() => kind()}, memory()) -> WallMs :: integer().
supersedes_until(Reached, #{voters := Voters, changed_at := At} = Memory) ->
    Counted = maps:values(maps:with(maps:keys(Voters), Reached)),
    case kind(Memory) =:= last andalso not lists:member(succeeded, Counted) of
        true -> At;
        false -> 0
    end.
