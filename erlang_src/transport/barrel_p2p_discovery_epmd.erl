%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Discovery by the epmd daemon of the node's machine.
%%%
%%% This backend comes last, and only if the key `epmd' is in effect. Any local user can register any name with the
%%% daemon, so its reply is only an address to dial. The node there must still prove its key and the cluster secret.
-module(barrel_p2p_discovery_epmd).
-behaviour(barrel_p2p_discovery).

%% barrel_p2p_discovery
-export([lookup/3]).

-spec lookup(node(), Host :: string(), barrel_p2p_discovery:context()) -> barrel_p2p_discovery:answer().
lookup(_Node, "", _Context) ->
    {error, not_found};
lookup(Node, Host, #{timeout_ms := TimeoutMs}) ->
    [Name | _] = string:split(atom_to_list(Node), "@"),
    case erl_epmd:port_please(Name, Host, TimeoutMs) of
        {port, Port, _Version} -> {ok, {Host, Port}};
        _ -> {error, not_found}
    end.
