%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads what {@link barrel_p2p_majority_rule} decides by. The functions run in the caller.
-module(barrel_p2p_majority_view).

%% API
-export([read/0]).

%% @doc Returns the view of this node.
-spec read() -> barrel_p2p_majority_rule:view().
read() ->
    Status = barrel_p2p_lifecycle:start_status(),
    Announcements = barrel_p2p_voter_roster:announcements(),
    Peers = [to_peer(Member, Announcements) || Member <- members()],
    View = #{
        name => atom_to_binary(node()),
        is_voter => barrel_p2p_remembered:is_voter(node()),
        incarnation => barrel_p2p_endpoint:incarnation(),
        time => os:system_time(millisecond),
        is_current => barrel_p2p_map_sup:disk() =:= ok andalso barrel_p2p_map_unfetched:partial() =:= [],
        status => Status,
        peers => maps:from_list(Peers)
    },
    case Status of
        {waiting, _, _} ->
            View#{contacts => check_contacts(), has_unused_data => barrel_p2p_unused_data:facts() =/= []};
        _ ->
            View
    end.

members() ->
    [{Node, Incarnation} || {Node, #{status := up, incarnation := Incarnation}} <- barrel_p2p_directory:rows()].

to_peer({Node, Incarnation}, Announcements) ->
    Name = atom_to_binary(Node),
    Announcement = maps:get(Node, Announcements, #{phase => joining}),
    {Name, Announcement#{is_voter => barrel_p2p_remembered:is_voter(Node), incarnation => Incarnation}}.

%%%===================================================================
%%% Contacts
%%%===================================================================

check_contacts() ->
    Refusals = barrel_p2p_lifecycle_contacts:refusals(barrel_p2p_lifecycle:contacts()),
    Found = maps:get(contacts, barrel_p2p_lifecycle:dns(), #{}),
    Unnamed = barrel_p2p_contacts:unnamed(),
    case {Refusals, [Name || Name <- Unnamed, not is_map_key(Name, Found)]} of
        {[], []} -> count_contacts(barrel_p2p_contacts:names(), maps:to_list(maps:with(Unnamed, Found)));
        {[], Unresolved} -> {unresolved, lists:map(fun label/1, Unresolved)};
        {_, _} -> {refusing, [label(Contact) || {Contact, _Reason} <- Refusals]}
    end.

%% A name without an address stands for a node that is down. Without a mode that does not hold for a
%% single name, which may list only the nodes that are ready.
count_contacts([], []) ->
    wait_in_production([]);
count_contacts([], [{Name, []}]) ->
    wait_in_production([label(Name)]);
count_contacts(Named, Found) ->
    Behind = lists:append([Contacts || {_Name, Contacts} <- Found]),
    All = lists:usort(Named ++ Behind ++ [Name || {Name, []} <- Found]),
    Missing = [Contact || Contact <- All, not is_reached(Contact)],
    case 2 * length(Missing) < length(All) of
        true -> enough;
        false -> {contacts, lists:map(fun label/1, Missing)}
    end.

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
