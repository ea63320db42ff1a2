%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reports a node in production that is alone, and has not got the port at which others dial it.
%%%
%%% A member announces its port, so a random one does no harm after the join.
-module(barrel_p2p_doctor_port).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-type facts() :: {taken, Default :: inet:port_number(), Own :: inet:port_number()} | none.

%% @doc Reads the settings of the endpoint.
-spec facts() -> facts().
facts() ->
    case {barrel_p2p_endpoint_table:lookup(open), seeks_cluster()} of
        {#{mode := member, port := Own}, true} -> compare_ports(barrel_p2p_settings:ports(), Own);
        _ -> none
    end.

seeks_cluster() ->
    barrel_p2p_mode:is_production() andalso
        barrel_p2p_contacts:all() =/= [] andalso
        barrel_p2p:members() -- [node()] =:= [].

%% Only the default has a random port as its second choice.
compare_ports([Default, 0], Own) when Own =/= Default -> {taken, Default, Own};
compare_ports(_Ports, _Own) -> none.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(none) ->
    [];
findings({taken, Default, Own}) ->
    What = io_lib:format(
        "UDP port ~b was taken, so this node listens on port ~b, and a dial to port ~b reaches another program",
        [Default, Own, Default]
    ),
    Remedy =
        "give this application a port of its own: set listen_port on all its nodes, and add that port to "
        "each contact, as in web1:9200; or stop the other program, and restart this node",
    [barrel_p2p_finding:new(port_taken, warning, What, Remedy, #{taken => Default, port => Own})].
