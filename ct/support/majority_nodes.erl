%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Nodes with a token, a `node_dir' and `{min_members, majority}', and an application that keeps
%%% carts in a persistent map. Each node runs on a numbered machine, which has a port and a disk.
-module(majority_nodes).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% Nodes
-export([init/1, port/2, contacts/2, boot/4, start/3, start/4, start_all/2, start_all/3]).
-export([start_carts/1, stop/1, cut_power/1, wipe/2, disk/2]).
%% Data and assertions
-export([add/2, assert_carts/2, await_working/1, assert_waits/3, tool/5]).

-define(WAIT_MS, 60000).
-define(CARTS, 12).

%%%===================================================================
%%% Nodes
%%%===================================================================

%% @doc For `init_per_testcase'. The token has no contacts.
init(Before) ->
    Config = token_cluster:init(Before),
    [{token, token_cluster:create([{ports, []} | Config], [])} | Config].

port(Config, Machine) ->
    lists:nth(Machine, token_cluster:ports(Config)).

%% @doc Returns the setting that makes the addresses of these machines the contacts.
contacts(Config, Machines) ->
    {contact_nodes, [lists:concat(["127.0.0.1:", port(Config, Machine)]) || Machine <- Machines]}.

%% @doc Starts a node without the carts. By default, its contacts are the first three machines.
boot(Config, Name, Machine, Env) ->
    Defaults = [{min_members, majority}, {node_dir, disk(Config, Machine)}, contacts(Config, [1, 2, 3])],
    Variables = [{"BARREL_P2P_TOKEN", ?config(token, Config)}],
    token_cluster:start(Config, Name, Machine, Variables, #{env => Env ++ Defaults}).

start(Config, Name, Machine) ->
    start(Config, Name, Machine, []).

start(Config, Name, Machine, Env) ->
    Node = boot(Config, Name, Machine, Env),
    start_carts(Node),
    Node.

start_all(Config, Names) ->
    start_all(Config, Names, []).

%% @doc Starts nodes together on the first machines, and waits until they work.
start_all(Config, Names, Env) ->
    Starts = [fun() -> start(Config, Name, Machine, Env) end || {Machine, Name} <- lists:enumerate(Names)],
    Nodes = cluster:parallel(Starts),
    await_working(Nodes),
    Nodes.

start_carts(Node) ->
    ok = compat_callbacks:start_entities(Node, carts, {map, cart_states}).

stop(Node) ->
    ok = cluster:stop(Node, sigterm).

%% @doc Kills the nodes so that none notices the end of another.
cut_power(Nodes) ->
    lists:foreach(fun(Node) -> cluster:signal(Node, "STOP") end, Nodes),
    lists:foreach(fun cluster:kill/1, Nodes).

wipe(Config, Machine) ->
    ok = file:del_dir_r(disk(Config, Machine)).

disk(Config, Machine) ->
    token_cluster:path(Config, lists:concat([disk, Machine])).

%%%===================================================================
%%% Data and assertions
%%%===================================================================

%% @doc Adds an item to each cart.
add(Node, Item) ->
    [?assertMatch({Count, _} when is_integer(Count), Reply) || Reply <- call_carts(Node, {add, Item})],
    ok.

%% @doc Asserts that each cart has exactly these items, oldest first.
assert_carts(Node, Items) ->
    ?assertEqual(lists:duplicate(?CARTS, lists:reverse(Items)), call_carts(Node, items)).

call_carts(Node, Request) ->
    cluster:run(Node, fun() ->
        [barrel_p2p_entity:call(carts, Key, Request, ?WAIT_MS) || Key <- lists:seq(1, ?CARTS)]
    end).

%% @doc Waits until the nodes work, are ready, and are the only members.
await_working(Nodes) ->
    Status = fun() -> {barrel_p2p_lifecycle:state(), barrel_p2p:ready(), barrel_p2p:members()} end,
    [cluster:await_equal(Node, Status, {working, ok, lists:sort(Nodes)}, ?WAIT_MS) || Node <- Nodes],
    ok.

%% @doc Waits until the node gives this reason, and asserts that it serves no cart. `Names' are nodes
%% or texts.
assert_waits(Node, Subject, Names) ->
    Expected = {no_majority, {Subject, lists:sort([list_to_binary(lists:concat([Name])) || Name <- Names])}},
    cluster:await_equal(Node, fun majority_reason/0, Expected, ?WAIT_MS),
    ?assertMatch({error, _}, cluster:call(Node, barrel_p2p_map, await, [cart_states, 100])),
    ?assertExit(_, cluster:call(Node, barrel_p2p_entity, call, [carts, 1, items, 100])),
    ?assertEqual(joining, cluster:call(Node, barrel_p2p_lifecycle, state, [])).

majority_reason() ->
    case barrel_p2p:ready() of
        {error, Reasons} -> proplists:lookup(no_majority, Reasons);
        ok -> ready
    end.

%% @doc Runs the tool for a node, and asserts its exit code and its output.
tool(Config, Node, Words, Code, Pattern) ->
    token_cluster:expect(Config, Words ++ ["--node", atom_to_list(Node)], Code, Pattern).
