%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Released and current nodes, for the suites of `make compat'.
-module(compat_nodes).

-include_lib("common_test/include/ct.hrl").

-export([old/1, new/0, await_members/1, await_placement/1]).
%% Runs on the nodes
-export([squares/0, square/2]).

-define(WAIT_MS, 30000).

%% @doc Returns the options of a node of the group's release.
-spec old(Config :: list()) -> map().
old(Config) ->
    (new())#{library => ?config(released, Config)}.

%% @doc Returns the options of a current node.
-spec new() -> map().
new() ->
    #{longnames => true, start_app => true}.

%% @doc Waits until the members of each node are exactly the given nodes.
-spec await_members([node()]) -> ok.
await_members(Nodes) ->
    Expected = lists:sort(Nodes),
    _ = [cluster:await(Node, fun() -> barrel_p2p:members() =:= Expected end, ?WAIT_MS) || Node <- Nodes],
    ok.

%% @doc Waits until each of the nodes, at most three and sorted, places keys on all of them.
-spec await_placement([node()]) -> list().
await_placement(Nodes) ->
    [cluster:await_equal(Node, fun() -> lists:sort(barrel_p2p:owners(key, 3)) end, Nodes, ?WAIT_MS) || Node <- Nodes].

%% @doc Registers a process that answers a number with its square.
-spec squares() -> yes.
squares() ->
    yes = barrel_p2p:register_name({squares, node()}, spawn(fun answer_squares/0)).

answer_squares() ->
    receive
        {From, Number} -> From ! {square, Number * Number}
    end,
    answer_squares().

%% @doc Asks the process of {@link squares/0} on a node.
-spec square(node(), integer()) -> integer() | late.
square(Node, Number) ->
    _ = barrel_p2p:send({squares, Node}, {self(), Number}),
    receive
        {square, Square} -> Square
    after ?WAIT_MS -> late
    end.
