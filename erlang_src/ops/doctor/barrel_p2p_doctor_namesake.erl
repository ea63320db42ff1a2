%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reports a node that is alone, and has refused a peer with its own name.
%%%
%%% That peer gets no cause, because the refusal precedes its authentication. If all machines have one
%%% host name, each node so finds the cause itself.
-module(barrel_p2p_doctor_namesake).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-type facts() :: {node(), barrel_p2p_discovery:address()} | none.

%% @doc Reads the last such peer from the endpoint.
-spec facts() -> facts().
facts() ->
    case {barrel_p2p_directory:members(), barrel_p2p_endpoint:info()} of
        {[], #{namesake := {_Ip, _Port} = Address}} -> {node(), Address};
        _ -> none
    end.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(none) ->
    [];
findings({Node, Address}) ->
    Text = barrel_p2p_admin_text:address(Address),
    What = ["a node at ", Text, " also has the name ", barrel_p2p_text:value(Node), ", so the two refuse each other"],
    Remedy = "give each machine a host name of its own, or each node another name, and restart the node",
    [barrel_p2p_finding:new(name_exists_twice, warning, What, Remedy, #{address => Text})].
