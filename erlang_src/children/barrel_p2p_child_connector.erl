%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Opens the channels for calls and moves, with one process for each node.
%%%
%%% `net_kernel' needs time in the square of the requests that wait for one node, so callers wait for
%%% that process instead. The functions run in the caller.
-module(barrel_p2p_child_connector).

%% API
-export([is_connected/1, start/1, await/2]).

%% A node that refuses at once is not dialled more often.
-define(RETRY_MS, 100).

%% @doc Whether a channel to a node is open.
-spec is_connected(node()) -> boolean().
is_connected(Node) ->
    lists:member(Node, nodes(connected)).

%% @doc Returns a process that exits when an attempt to open a channel has ended.
-spec start(node()) -> pid().
start(Node) ->
    Row = barrel_p2p_rows:get(?MODULE, Node),
    case Row =/= undefined andalso is_process_alive(map_get(pid, Row)) of
        true -> map_get(pid, Row);
        false -> spawn(fun() -> connect(Node) end)
    end.

%% @doc Opens a channel unless there is one. Returns whether it is open.
-spec await(node(), timeout()) -> boolean().
await(Node, Timeout) ->
    is_connected(Node) orelse await_attempt(Node, Timeout).

await_attempt(Node, Timeout) ->
    Attempt = start(Node),
    _ = barrel_p2p_remote:run(Node, fun() -> barrel_p2p_leader_candidacy:await_exit(Attempt) end, Timeout),
    is_connected(Node).

connect(Node) ->
    case barrel_p2p_rows:register(?MODULE, Node, #{}) of
        ok ->
            case net_kernel:connect_node(Node) of
                true -> gen_server:cast(barrel_p2p_ownership, connected);
                _ -> timer:sleep(?RETRY_MS)
            end,
            barrel_p2p_rows:remove(?MODULE, Node);
        {error, {already_started, Other}} ->
            barrel_p2p_leader_candidacy:await_exit(Other);
        {error, not_started} ->
            ok
    end.
