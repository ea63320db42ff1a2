%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The node to which the election or the ring assigns a slot. The functions are ETS reads in the caller.
-module(barrel_p2p_child_assignment).

%% API
-export([owner/2, successor/2, destination/2, keeps_share/1]).

-type set() :: barrel_p2p_child_slots:set().

%% The largest state that moves voluntarily. Both nodes hold it encoded and decoded at the same time.
-define(MAX_BYTES, (256 bsl 20)).

%% @doc Returns the leader of a singleton, or the node of a partition.
-spec owner(set(), Index :: non_neg_integer()) -> node() | undefined.
owner({singleton, Name}, _Index) ->
    case barrel_p2p_leader:leader(Name) of
        {ok, Node, _} -> Node;
        {error, _} -> undefined
    end;
owner({ring, Name, Size}, Partition) ->
    barrel_p2p_rings:owner(Name, Size, Partition);
owner({default, _Tag, Size}, Partition) ->
    barrel_p2p_shard:owner(Size, Partition).

%% @doc Like {@link owner/2}, on a node that drains or leaves. For a singleton it does not wait for the election.
%% `failing' names a node that would have the slot if its child started there.
-spec successor(set(), Index :: non_neg_integer()) -> node() | undefined | {failing, node()}.
successor({singleton, Name} = Set, Index) ->
    {ok, Key} = barrel_p2p_leader_candidates:key(Name),
    Others = barrel_p2p_leader_election:sort(barrel_p2p_leader_candidates:others(Key)),
    Willing = [node(Pid) || #{pid := Pid, draining := false} = Candidate <- Others, maps:get(yielded, Candidate, false) =/= true],
    Failing = [{failing, node(Pid)} || #{pid := Pid, failing := true} <- Others],
    case {owner(Set, Index), Willing ++ Failing, barrel_p2p_coordination:status()} of
        {Other, _, _} when Other =/= node(), Other =/= undefined -> Other;
        {_, [Other | _], _} -> Other;
        {_, [], left} -> find_draining(Others);
        {Owner, [], _} -> Owner
    end;
successor({ring, Name, Size} = Set, Partition) ->
    case {owner(Set, Partition), barrel_p2p_rings:home(Name, Size, Partition)} of
        {Owner, Home} when Owner =:= node(), Home =/= node() -> {failing, Home};
        {Owner, _} -> Owner
    end;
successor(Set, Index) ->
    owner(Set, Index).

find_draining(Candidates) ->
    case [node(Pid) || #{pid := Pid} <- Candidates, lists:member(node(Pid), barrel_p2p_voter_roster:draining())] of
        [Node | _] -> Node;
        [] -> undefined
    end.

%% @doc Returns where the state of a local child would go.
-spec destination(set(), Index :: non_neg_integer()) -> barrel_p2p_child_slot_life:destination().
destination(Set, Index) ->
    Successor = successor(Set, Index),
    case {is_resized(Set), barrel_p2p_lifecycle:can_work()} of
        {true, _} -> {abandoned, resized};
        {false, false} -> forced;
        {false, true} -> check_successor(Set, Successor)
    end.

%% @doc Whether this node is among those that share a named ring. Only such a ring moves partitions between them.
-spec keeps_share(set()) -> boolean().
keeps_share({ring, Name, _Size}) -> lists:member(node(), barrel_p2p_rings:list_nodes(Name));
keeps_share(_Set) -> false.

is_resized({singleton, _}) ->
    false;
is_resized({default, _, Size}) ->
    barrel_p2p_shard:established_size() =/= Size;
is_resized({ring, Name, Size}) ->
    case barrel_p2p_rings:find(Name) of
        {ok, Established, _} -> Established =/= Size;
        error -> false
    end.

check_successor(_Set, {failing, _}) ->
    here;
check_successor(_Set, Node) when Node =:= node(); Node =:= undefined ->
    case barrel_p2p_lifecycle:is_draining() andalso barrel_p2p_directory:size() > 0 of
        true -> nowhere;
        false -> here
    end;
check_successor(Set, Node) ->
    case {takes_states(Set, Node), barrel_p2p_child_connector:is_connected(Node)} of
        {false, _} -> nowhere;
        {true, false} -> {no_channel, Node};
        {true, true} -> {node, Node, ?MAX_BYTES}
    end.

%% The drain of a departing node may have returned, so it may be killed at any moment.
takes_states(Set, Node) ->
    IsChildless = element(1, Set) =:= default andalso lists:member(Node, barrel_p2p_shard:childless()),
    IsDeparting = lists:member(Node, barrel_p2p_voter_roster:departing()),
    not (IsChildless orelse IsDeparting).
