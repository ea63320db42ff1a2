%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads `contact_nodes'. An entry is either a node or a DNS name that stands for any number of nodes.
%%%
%%% Runs in the calling process and works during boot.
-module(barrel_p2p_contacts).

%% API
-export([named/0, names/0, dns/0]).

%% @doc The entries that name a node.
-spec named() -> [barrel_p2p_gossip:contact()].
named() ->
    lists:filter(fun barrel_p2p_config_types:is_contact/1, barrel_p2p_config:get(contact_nodes)).

%% @doc The names of those nodes, sorted.
-spec names() -> [node()].
names() ->
    lists:usort([barrel_p2p_join:contact_node(Contact) || Contact <- named()]).

%% @doc The DNS names, each with its port if one is given.
-spec dns() -> [{Host :: string(), inet:port_number() | undefined}].
dns() ->
    [host_and_port(Entry) || {dns, Entry} <- barrel_p2p_config:get(contact_nodes)].

host_and_port({Host, Port}) -> {barrel_p2p_host:text(Host), Port};
host_and_port(Host) -> {barrel_p2p_host:text(Host), undefined}.
