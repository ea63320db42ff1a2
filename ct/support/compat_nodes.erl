%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Nodes of the previous release and current ones, for the suites of `make compat'.
-module(compat_nodes).

-include_lib("common_test/include/ct.hrl").

-export([skip_without_previous/1, previous/0, new/0, library/1, pack_tool/2]).
-export([await_members/1, await_placement/1]).
%% Runs on the nodes
-export([squares/0, square/2]).

-define(WAIT_MS, 30000).

%% @doc For an `init_per_*' function. `make compat' builds the previous release, and passes its directory.
-spec skip_without_previous(Config :: list()) -> list() | {skip, string()}.
skip_without_previous(Config) ->
    case library(previous) of
        false -> {skip, "run by `make compat'"};
        _ -> Config
    end.

%% @doc Returns the options of a node of the previous release.
-spec previous() -> map().
previous() ->
    (new())#{library => library(previous)}.

%% @doc Returns the options of a current node.
-spec new() -> map().
new() ->
    #{longnames => true, start_app => true}.

%% @doc Returns the `code:lib_dir(barrel_p2p)' of a version.
-spec library(current | previous) -> file:filename() | false.
library(current) -> filename:absname(code:lib_dir(barrel_p2p));
library(previous) -> os:getenv("BARREL_P2P_PREVIOUS").

%% @doc Makes the command-line tool of a version, and returns its file.
-spec pack_tool(Config :: list(), current | previous) -> file:filename().
pack_tool(Config, current) ->
    pack_tool(Config, test_os:source_root(), filename:dirname(code:which(barrel_p2p)));
pack_tool(Config, previous) ->
    %% the library is in _build/default/lib of its sources
    Parts = filename:split(library(previous)),
    Sources = filename:join(lists:sublist(Parts, length(Parts) - 4)),
    pack_tool(Config, Sources, filename:join(library(previous), "ebin")).

pack_tool(Config, Sources, Ebin) ->
    Tool = filename:join(?config(priv_dir, Config), filename:basename(Sources) ++ "_tool"),
    {0, _} = test_os:command(["escript", filename:join([Sources, "tools", "cli.escript"]), Ebin, Tool], []),
    Tool.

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
