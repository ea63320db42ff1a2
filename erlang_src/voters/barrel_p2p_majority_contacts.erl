%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Whether the contacts allow an empty node to found a cluster. The functions run in the caller.
%%%
%%% A silent contact may have the data of the cluster, so all contacts must have answered. That holds
%%% whatever the application uses, because it may open its first map at any later time. More than
%%% half are enough only if each reachable member stores nothing: {@link barrel_p2p_lasting_dir} bars it
%%% from that, or it has worked before without a stored map.
%%%
%%% A DNS name is one contact. It has answered when each of its addresses has.
-module(barrel_p2p_majority_contacts).

%% API
-export([check/1, list_silent/0]).
%% The pure rules
-export([count/3, select_silent/2]).

-export_type([contact/0]).

%% The labels of the nodes or addresses that must answer for one contact.
-type contact() :: [binary(), ...].

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns what a founding waits for.
-spec check(barrel_p2p_voter_member:view()) -> enough | barrel_p2p_lifecycle_machine:majority_wait().
check(View) ->
    Refusals = barrel_p2p_lifecycle_contacts:refusals(barrel_p2p_lifecycle:contacts()),
    Dns = barrel_p2p_lifecycle:dns(),
    case {Refusals, list_unresolved(Dns)} of
        {[], []} -> check_answers(barrel_p2p_contacts:names(), list_found(Dns), View);
        {[], Unresolved} -> {unresolved, lists:map(fun label/1, Unresolved)};
        {_, _} -> {refusing, [label(Contact) || {Contact, _Reason} <- Refusals]}
    end.

%% @doc Applies {@link select_silent/2} to the contacts and the members of this node.
-spec list_silent() -> [binary()].
list_silent() ->
    Contacts = to_contacts(barrel_p2p_contacts:names(), list_found(barrel_p2p_lifecycle:dns())),
    Listed = [Node || {Node, _Member} <- barrel_p2p_directory:rows()],
    Known = [node() | Listed] ++ barrel_p2p_remembered:absent(),
    select_silent(Contacts, lists:map(fun label/1, Known)).

%%%===================================================================
%%% The pure rules
%%%===================================================================

%% @doc Returns whether all contacts, or more than half of them, are among the reached nodes.
-spec count([contact(), ...], Reached :: [binary()], all | most) -> enough | {contacts, [binary()]}.
count(Contacts, Reached, Needed) ->
    Missing = list_missing(Contacts, Reached),
    case Missing =:= [] orelse (Needed =:= most andalso is_minority(Missing, Contacts)) of
        true -> enough;
        false -> {contacts, lists:usort(lists:append(Missing))}
    end.

%% @doc Returns the contacts that a founding has done without. They could found a cluster with one of
%% its nodes, so they count as missing voters for the first value. If they are half or more, an
%% operator has forced the start, or the contacts have left for good, and none counts.
%%
%% `Known' must include the unreachable members. Otherwise a netsplit would change the result.
-spec select_silent([contact()], Known :: [binary()]) -> [binary()].
select_silent(Contacts, Known) ->
    Missing = list_missing(Contacts, Known),
    case is_minority(Missing, Contacts) of
        true -> [First || [First | _] <- Missing];
        false -> []
    end.

list_missing(Contacts, Nodes) ->
    Silent = [Labels -- Nodes || Labels <- Contacts],
    [Labels || Labels <- Silent, Labels =/= []].

is_minority(Part, Contacts) ->
    2 * length(Part) < length(Contacts).

%%%===================================================================
%%% Reading the contacts
%%%===================================================================

list_unresolved(Dns) ->
    Found = maps:get(contacts, Dns, #{}),
    Failed = maps:get(unresolved, Dns, []),
    [
        Name
     || {_Kind, Host, _Port} = Name <- barrel_p2p_contacts:unnamed(),
        not is_map_key(Name, Found) orelse lists:keymember(Host, 1, Failed)
    ].

list_found(Dns) ->
    Found = maps:get(contacts, Dns, #{}),
    [{Name, maps:get(Name, Found, [])} || Name <- barrel_p2p_contacts:unnamed()].

%% A name without an address stands for a node that is down.
check_answers([], [], _View) ->
    case barrel_p2p_mode:is_production() of
        true -> {contacts, []};
        false -> enough
    end;
check_answers(Named, Found, #{members := Members, unannounced := Unannounced}) ->
    count(to_contacts(Named, Found), maps:keys(Members) ++ Unannounced, find_needed(Members)).

%% The other waiting nodes follow a founder, so a worker without a directory must wait for their sake.
find_needed(Members) ->
    case lists:all(fun(Member) -> map_get(stores_nothing, Member) end, maps:values(Members)) of
        true -> most;
        false -> all
    end.

to_contacts(Named, Found) ->
    lists:usort([[label(Node)] || Node <- Named] ++ lists:map(fun list_behind/1, Found)).

list_behind({Name, []}) -> [label(Name)];
list_behind({_Name, NodesAndAddresses}) -> lists:map(fun label/1, NodesAndAddresses).

label(Node) when is_atom(Node) -> atom_to_binary(Node);
label({_Kind, _Host, _Port} = Name) -> unicode:characters_to_binary(barrel_p2p_contacts:label(Name));
label(Address) -> barrel_p2p_host:format_address(Address).
