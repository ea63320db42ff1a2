%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Breaks the cluster on request. This module is for the demonstration: do not copy it into an application.
%%%
%%% A cut uses `barrel_p2p_test_node:cut/1', the function behind `barrel_p2p_test_cluster:partition/2'. It drops
%%% datagrams in the socket without notice, like a broken cable.
-module(chat_faults).

%% API
-export([kill/0, cut/1, heal/0, is_cut/0]).
%% Internal
-export([cut_here/1, heal_here/0]).

-define(TIMEOUT_MS, 5000).

%% @doc Kills this VM with SIGKILL, so that it cannot notify the other nodes.
-spec kill() -> ok.
kill() ->
    _ = os:cmd("kill -KILL " ++ os:getpid()),
    ok.

%% @doc Cuts this node and `Others' off from all other nodes on this machine. Returns the nodes that did not answer.
-spec cut(Others :: [node()]) -> Failed :: [node()].
cut(Others) ->
    Side = lists:usort([node() | Others]),
    Ports = [Port || Node <- Side, {ok, #{addresses := Addresses}} <- [barrel_p2p:member_info(Node)], {_, Port} <- Addresses],
    call_all(Side, cut_here, [Ports]).

%% @doc Ends the cut on this node and on the members that it reaches. Returns the nodes that did not answer.
-spec heal() -> Failed :: [node()].
heal() ->
    call_all(barrel_p2p:members(), heal_here, []).

%% @doc Whether this node drops datagrams.
-spec is_cut() -> boolean().
is_cut() ->
    persistent_term:get(?MODULE, false).

%% @private Blocks every other port, so that a node that starts later does not connect the two sides.
-spec cut_here(OpenPorts :: [inet:port_number()]) -> ok.
cut_here(OpenPorts) ->
    ok = barrel_p2p_test_node:cut([{{127, 0, 0, 1}, Port} || Port <- lists:seq(1, 65535) -- OpenPorts]),
    persistent_term:put(?MODULE, true),
    chat_session:notify("The network is cut. Talk on both sides, then /heal it.").

%% @private
-spec heal_here() -> ok.
heal_here() ->
    case is_cut() of
        true ->
            ok = barrel_p2p_test_node:cut([]),
            persistent_term:put(?MODULE, false),
            chat_session:notify("The network is healed.");
        false ->
            ok
    end.

call_all(Nodes, Function, Arguments) ->
    Results = erpc:multicall(Nodes, ?MODULE, Function, Arguments, ?TIMEOUT_MS),
    [Node || {Node, Result} <- lists:zip(Nodes, Results), Result =/= {ok, ok}].
