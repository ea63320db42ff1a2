%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Gives up members and voters that will not return. The functions run in the caller.
%%%
%%% A node without a majority may be the one that is cut off. It gives a voter up only on the word of
%%% an operator, who names that voter or adds `force'. Anything else changes only the members, and
%%% leaves the value to the consent of the voters.
-module(barrel_p2p_forget).

%% API
-export([forget/1, forget_unreachable/1]).

-export_type([error/0]).

-type error() :: not_found | up | not_listening | busy.
-type authority() :: majority | force.

%% @doc Like {@link barrel_p2p_join:forget/1}, and also for a voter that is not in the directory. If the
%% reachable voters are no majority, they give that voter up without its consent.
-spec forget(node()) -> ok | {error, error()}.
forget(Node) ->
    forget(Node, force).

%% @doc Forgets all unreachable members and missing voters, and returns them. It stops at the first
%% error. With `majority', it refuses to begin unless the other voters are a majority.
-spec forget_unreachable(authority()) ->
    {ok, [node()]} | {no_majority, [node(), ...]} | {error, error(), Failed :: node(), Forgotten :: [node()]}.
forget_unreachable(Authority) ->
    Unreachable = barrel_p2p_voters:unreachable(),
    {Need, AbsentDisks} = barrel_p2p_voters:absent(),
    Nodes = lists:usort(Unreachable ++ lists:map(fun erlang:binary_to_atom/1, AbsentDisks)),
    HasMajority = Need =:= spare andalso barrel_p2p_voters:has_majority_without(Unreachable),
    case Nodes =:= [] orelse HasMajority orelse Authority =:= force of
        true -> forget_each(Nodes, Authority, []);
        false -> {no_majority, Nodes}
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

forget_each([], _Authority, Forgotten) ->
    {ok, lists:reverse(Forgotten)};
forget_each([Node | Nodes], Authority, Forgotten) ->
    case forget(Node, Authority) of
        ok -> forget_each(Nodes, Authority, [Node | Forgotten]);
        {error, Reason} -> {error, Reason, Node, lists:reverse(Forgotten)}
    end.

forget(Node, Authority) ->
    Name = atom_to_binary(Node),
    IsLost = lists:member(Node, barrel_p2p_voters:lost()),
    {_Need, AbsentDisks} = barrel_p2p_voters:absent(),
    IsStarting = barrel_p2p_lifecycle:majority_wait() =/= none,
    case {barrel_p2p_join:forget(Node), lists:member(Name, AbsentDisks)} of
        {ok, _} ->
            forget_name(Name, Authority);
        {{error, not_found}, _} when IsLost, not IsStarting ->
            forget_name(Name, Authority);
        %% a node with another disk may have the name by now
        {{error, Reason}, true} when Reason =:= not_found; Reason =:= up ->
            forget_name(Name, Authority);
        {Error, _} ->
            Error
    end.

forget_name(Name, majority) ->
    barrel_p2p_voter_names:remove_everywhere(Name);
forget_name(Name, force) ->
    case barrel_p2p_voter_server:forget(Name) of
        ok -> barrel_p2p_voter_names:remove_everywhere(Name);
        {error, busy} -> {error, busy}
    end.
