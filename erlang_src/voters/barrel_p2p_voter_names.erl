%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Counts the members that match the key `voters' by their names. That stands in for the agreed
%%% value until a cluster has one, and serves a number for `quorum' or `min_members'. The functions
%%% run in the caller.
-module(barrel_p2p_voter_names).

%% Reading
-export([list/0, reachable/0, silent_contacts/0, margin_without/1, standing/0]).
%% Removing
-export([remove/1, remove_everywhere/1, remove_absent/2]).

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns these members, with this node if it is one.
-spec list() -> [node()].
list() ->
    lists:filter(fun barrel_p2p_remembered:is_voter/1, [node()]) ++ barrel_p2p_remembered:all().

%% @doc Returns those that are reachable.
-spec reachable() -> [node()].
reachable() ->
    [Node || Node <- list(), Node =:= node() orelse barrel_p2p_directory:is_member(Node)].

missing() ->
    [Node || Node <- barrel_p2p_remembered:all(), not barrel_p2p_directory:is_member(Node)].

%% @doc Returns the further names that count as missing for a first value: see
%% {@link barrel_p2p_majority_contacts:list_silent/0}.
-spec silent_contacts() -> [binary()].
silent_contacts() ->
    case barrel_p2p_mode:min_members() of
        majority ->
            Silent = barrel_p2p_majority_contacts:list_silent() -- lists:map(fun erlang:atom_to_binary/1, list()),
            lists:filter(fun barrel_p2p_remembered:is_voter/1, Silent);
        _Number ->
            []
    end.

%% @doc Returns by how many the others outnumber these members.
-spec margin_without([node()]) -> integer().
margin_without(Nodes) ->
    length(list()) - 2 * length(lists:filter(fun barrel_p2p_remembered:is_voter/1, lists:usort(Nodes))).

%% @doc Returns how many of them this node reaches.
-spec standing() -> barrel_p2p_voters:standing().
standing() ->
    barrel_p2p_quorum:to_standing(margin_without(missing())).

%%%===================================================================
%%% Removing
%%%===================================================================

%% @doc Stops counting a name, unless a reachable member has it. Does not block.
-spec remove(Name :: binary()) -> ok.
remove(Name) ->
    Nodes = [Node || Node <- missing(), atom_to_binary(Node) =:= Name],
    lists:foreach(fun barrel_p2p_remembered:delete/1, Nodes).

%% @doc Like {@link remove/1}, on all members. One without a majority keeps the name until then.
-spec remove_everywhere(Name :: binary()) -> ok | {error, busy}.
remove_everywhere(Name) ->
    ok = remove(Name),
    case barrel_p2p_entries:broadcast(barrel_p2p_entries:space(leaders, <<>>), ["forget ", Name]) of
        {error, busy} -> {error, busy};
        _ -> ok
    end.

%% @doc Stops counting the absent members once this node has a value, or the directory of its cluster.
%% Each of them has left, or is a missing voter of the value.
-spec remove_absent(barrel_p2p_voter_value:value() | none, barrel_p2p_voter_member:view()) -> ok.
remove_absent(Value, #{members := Members}) ->
    IsInformed = map_size(Members) > 1 orelse Value =/= none,
    case IsInformed andalso barrel_p2p_lifecycle:can_start() andalso not barrel_p2p_lifecycle:is_outside() of
        true -> barrel_p2p_remembered:delete_absent();
        false -> ok
    end.
