%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The file `voters' beside the maps, which holds a {@link barrel_p2p_majority_memory}. The
%%% functions run in the caller, and wait for the disk.
-module(barrel_p2p_majority_file).

%% API
-export([read/0, write/1, new_disk/0]).

-define(FILE_NAME, "voters").

%% @doc Returns the memory of this node. `not_yet': the node is no member, or has
%% not read the names of its former peers.
-spec read() -> {ok, barrel_p2p_majority_memory:memory()} | not_yet.
read() ->
    Remembered = barrel_p2p_lifecycle_contacts:remembered(barrel_p2p_lifecycle:contacts()),
    case barrel_p2p_map_internal:dir() of
        Dir when Dir =:= undefined; Remembered =:= unknown -> not_yet;
        Dir -> {ok, to_memory(barrel_p2p_term_file:read(filename:join(Dir, ?FILE_NAME)), Remembered)}
    end.

to_memory({ok, #{disk := _, voters := _, successors := _, changed_at := _} = Stored}, _Remembered) ->
    maps:with([disk, voters, successors, changed_at], Stored);
to_memory({ok, _Other}, Remembered) ->
    to_memory({error, damaged}, Remembered);
to_memory({error, Reason}, Remembered) when Reason =:= enoent; Reason =:= enotdir ->
    Names = [atom_to_binary(Node) || Node <- Remembered, Node =/= node(), barrel_p2p_remembered:is_voter(Node)],
    barrel_p2p_majority_memory:from_names(new_disk(), atom_to_binary(node()), Names);
to_memory({error, Reason}, Remembered) ->
    ok = barrel_p2p_voter_disk:report_failure(Reason),
    to_memory({error, enoent}, Remembered).

%% @doc Replaces the memory on disk, durably.
-spec write(barrel_p2p_majority_memory:memory()) -> ok | {error, term()}.
write(Memory) ->
    case barrel_p2p_map_internal:dir() of
        undefined -> {error, enoent};
        Dir -> write(filename:join(Dir, ?FILE_NAME), Memory)
    end.

%% A node with a full disk hands its work over, so it must not restart with the voters of before.
write(File, Memory) ->
    case barrel_p2p_term_file:replace(File, Memory) of
        {error, Full} when Full =:= enospc; Full =:= edquot -> barrel_p2p_term_file:overwrite(File, Memory);
        Result -> Result
    end.

%% @doc Returns a new id.
-spec new_disk() -> barrel_p2p_majority_memory:disk().
new_disk() ->
    Unique = {node(), barrel_p2p_endpoint:key(), os:system_time(), rand:bytes(8)},
    barrel_p2p_majority_memory:to_disk(Unique).
