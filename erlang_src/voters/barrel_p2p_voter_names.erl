%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Counts the members that match the key `voters' by their names. That stands in for the agreed
%%% value until a cluster has one. The functions run in the caller.
-module(barrel_p2p_voter_names).

%% API
-export([list/0, missing/0, silent_contacts/0, margin_without/1, standing/0]).

%% @doc Returns these members, with this node if it is one.
-spec list() -> [node()].
list() ->
    lists:filter(fun barrel_p2p_remembered:is_voter/1, [node()]) ++ barrel_p2p_remembered:all().

%% @doc Returns those that are not reachable.
-spec missing() -> [node()].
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
