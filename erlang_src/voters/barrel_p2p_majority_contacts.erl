%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Whether the contacts allow an empty node to found a cluster. The functions run in the caller.
%%%
%%% More than half of the contacts must have answered. A DNS name is one contact. It has answered only
%%% when each of its addresses has, because the silent ones may be the cluster.
-module(barrel_p2p_majority_contacts).

%% API
-export([check/0, list_silent/0]).

%% @doc Returns what a founding waits for.
-spec check() -> enough | barrel_p2p_lifecycle_machine:majority_wait().
check() ->
    Refusals = barrel_p2p_lifecycle_contacts:refusals(barrel_p2p_lifecycle:contacts()),
    Found = read_names(),
    case {Refusals, barrel_p2p_contacts:unnamed() -- maps:keys(Found)} of
        {[], []} -> count_contacts(barrel_p2p_contacts:names(), maps:to_list(Found));
        {[], Unresolved} -> {unresolved, lists:map(fun label/1, Unresolved)};
        {_, _} -> {refusing, [label(Contact) || {Contact, _Reason} <- Refusals]}
    end.

%% @doc Returns the labels of the contacts that a founding does without. They could found a cluster with
%% one of its nodes, so they count as missing voters for the first value.
-spec list_silent() -> [binary()].
list_silent() ->
    Contacts = list_contacts(barrel_p2p_contacts:names(), maps:to_list(read_names())),
    case has_most(Contacts) of
        true -> [label(First) || [First | _] <- list_missing(Contacts)];
        false -> []
    end.

read_names() ->
    maps:with(barrel_p2p_contacts:unnamed(), maps:get(contacts, barrel_p2p_lifecycle:dns(), #{})).

%% A name without an address stands for a node that is down. Without a mode that does not hold for a
%% single name, which may list only the nodes that are ready.
count_contacts([], []) ->
    wait_in_production([]);
count_contacts([], [{Name, []}]) ->
    wait_in_production([label(Name)]);
count_contacts(Named, Found) ->
    Contacts = list_contacts(Named, Found),
    case has_most(Contacts) of
        true -> enough;
        false -> {contacts, lists:map(fun label/1, lists:usort(lists:append(list_missing(Contacts))))}
    end.

%% Returns for each contact what must answer.
list_contacts(Named, Found) ->
    lists:usort([[Node] || Node <- Named] ++ lists:map(fun list_behind/1, Found)).

list_behind({Name, []}) -> [Name];
list_behind({_Name, NodesAndAddresses}) -> NodesAndAddresses.

has_most(Contacts) ->
    2 * length(list_missing(Contacts)) < length(Contacts).

list_missing(Contacts) ->
    Silent = [[Part || Part <- Parts, not is_reached(Part)] || Parts <- Contacts],
    [Parts || Parts <- Silent, Parts =/= []].

wait_in_production(Missing) ->
    case barrel_p2p_mode:is_production() of
        true -> {contacts, Missing};
        false -> enough
    end.

is_reached(Node) when is_atom(Node) -> Node =:= node() orelse barrel_p2p_directory:is_member(Node);
is_reached(_AddressOrName) -> false.

label(Node) when is_atom(Node) -> atom_to_binary(Node);
label({_Kind, _Host, _Port} = Name) -> unicode:characters_to_binary(barrel_p2p_contacts:label(Name));
label(Address) -> barrel_p2p_host:format_address(Address).
