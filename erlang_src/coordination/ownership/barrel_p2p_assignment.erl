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
%% `failing' names a node that would have the slot if its child started there.
-spec successor(set(), Index :: non_neg_integer()) -> node() | undefined | {failing, node()}.
successor({singleton, Name} = Set, Index) ->
    {ok, Key} = barrel_p2p_candidates:key(Name),
    Others = barrel_p2p_candidates:others(Key),
    Willing = [node(Pid) || #{pid := Pid, draining := false} = Candidate <- Others, maps:get(yielded, Candidate, false) =/= true],
    Failing = [{failing, node(Pid)} || #{pid := Pid, failing := true} <- Others],
    case {owner(Set, Index), Willing ++ Failing, barrel_p2p_coordination:status()} of
        {Other, _, _} when Other =/= node(), Other =/= undefined -> Other;
        {_, [Other | _], _} -> Other;
        {_, [], left} -> undefined;
        {Owner, [], _} -> Owner
    end;
successor({ring, Name, Size} = Set, Partition) ->
    case {owner(Set, Partition), barrel_p2p_rings:home(Name, Size, Partition)} of
        {Owner, Home} when Owner =:= node(), Home =/= node() -> {failing, Home};
        {Owner, _} -> Owner
    end;
successor(Set, Index) ->
    owner(Set, Index).
