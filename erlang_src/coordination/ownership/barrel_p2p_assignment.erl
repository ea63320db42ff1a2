%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The node to which the election or the ring assigns a slot. The functions are ETS reads in the caller.
-module(barrel_p2p_assignment).

%% API
-export([owner/2, successor/2]).

-type set() :: barrel_p2p_slots:set().

%% @doc Returns the leader of a singleton, or the node of a partition.
-spec owner(set(), Index :: non_neg_integer()) -> node() | undefined.
owner({singleton, Name}, _Index) ->
    case barrel_p2p_leader:leader(Name) of
        {ok, Node, _} -> Node;
        {error, no_leader} -> undefined
    end;
owner({ring, Name, Size}, Partition) ->
    barrel_p2p_rings:owner(Name, Size, Partition);
owner({default, _Tag, Size}, Partition) ->
    barrel_p2p_shard:owner(Size, Partition).

%% @doc Like {@link owner/2}, on a node that drains or leaves. For a singleton it does not wait for the election.
-spec successor(set(), Index :: non_neg_integer()) -> node() | undefined.
successor({singleton, Name} = Set, Index) ->
    {ok, Key} = barrel_p2p_candidates:key(Name),
    Willing = [
        node(Pid)
     || #{pid := Pid, draining := false} = Candidate <- barrel_p2p_candidates:others(Key), maps:get(yielded, Candidate, false) =/= true
    ],
    case {owner(Set, Index), Willing, barrel_p2p_coordination:status()} of
        {Other, _, _} when Other =/= node(), Other =/= undefined -> Other;
        {_, [Other | _], _} -> Other;
        {_, [], left} -> undefined;
        {Owner, [], _} -> Owner
    end;
successor(Set, Index) ->
    owner(Set, Index).
