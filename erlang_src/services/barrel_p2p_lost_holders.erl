%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Frees the `via' names of a node whose channel has broken, as `global' does at a `nodedown'.
%%%
%%% The names of a killed node stay until its verdict, which comes after the `DOWN' of their processes.
%%% So a lookup asks a node whose channel has broken, and skips its names if it cannot be reached.
%%%
%%% A node has a row from its `nodeup' on, because a `DOWN' also comes before the `nodedown'. The row
%%% goes when the channel ends on purpose. The lookups run in the caller.
-module(barrel_p2p_lost_holders).

%% API
-export([is_lost/1]).
%% Internal: run in the process of the registry
-export([follow_channels/0, handle_change/3, forget_departed/0]).

%% A node that takes longer may only be busy, and keeps its names.
-define(REPLY_MS, 1000).

%% @doc Whether the channel to a node has broken, and no new one can be opened.
-spec is_lost(node()) -> boolean().
is_lost(Node) ->
    barrel_p2p_rows:get(?MODULE, Node) =/= undefined andalso
        not lists:member(Node, nodes(connected)) andalso
        is_unreachable(Node).

is_unreachable(Node) ->
    try barrel_p2p_remote:call(Node, erlang, node, [], ?REPLY_MS) of
        _Node -> false
    catch
        error:Reason -> Reason =:= {erpc, noconnection}
    end.

%% @private The caller then gets `{nodeup | nodedown, Node, Info}'.
-spec follow_channels() -> ok.
follow_channels() ->
    ok = net_kernel:monitor_nodes(true, [{node_type, all}, nodedown_reason]),
    lists:foreach(fun(Node) -> handle_change(nodeup, Node, []) end, nodes(connected)).

%% @private
-spec handle_change(nodeup | nodedown, node(), Info :: list()) -> ok.
handle_change(nodeup, Node, _Info) ->
    barrel_p2p_rows:put(?MODULE, Node, has_had_channel);
handle_change(nodedown, Node, Info) ->
    case proplists:get_value(nodedown_reason, Info) of
        Reason when Reason =:= idle; Reason =:= disconnect -> barrel_p2p_rows:remove(?MODULE, Node);
        _Broken -> ok
    end.

%% @private Removes the rows of nodes that have neither a channel nor names.
-spec forget_departed() -> ok.
forget_departed() ->
    Unconnected = [Node || {Node, _} <- barrel_p2p_rows:list(?MODULE)] -- nodes(connected),
    Departed = [Node || Node <- Unconnected, not barrel_p2p_directory:is_member(Node)],
    lists:foreach(fun(Node) -> barrel_p2p_rows:remove(?MODULE, Node) end, Departed).
