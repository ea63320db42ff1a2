%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A test cluster in which each node has its own token file and its own wall clock.
-module(token_fleet).

-export([has_clocks/0, start/2, stop/1, cluster/1, nodes/1, boot/2, boot/3]).
-export([give/3, revoke/3, set_clock/3, call/3, await/4, await_state/3, await_whole/2]).

-compile({no_auto_import, [nodes/1]}).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(WAIT_MS, 120000).

has_clocks() ->
    faketime() =/= [].

faketime() ->
    filelib:wildcard("/usr/lib/*/faketime/libfaketimeMT.so.1").

%% @doc Each node gets a token of its own for an hour, whose contact is the first node.
start(Dir, Count) ->
    {ok, Cluster} = ?CLUSTER:start(Count, #{dir => Dir, join => false}),
    Fleet = #{cluster => Cluster, dir => Dir},
    ok = ?CLUSTER:stop_node(Cluster, nodes(Fleet)),
    {ok, _} = barrel_p2p_authority:init(authority(Fleet), #{}),
    Start = fun(Node) ->
        _ = write_token(Fleet, [Node], #{}),
        ok = set_clock(Fleet, Node, "+0"),
        ok = boot(Fleet, Node)
    end,
    lists:foreach(Start, nodes(Fleet)),
    ok = await_whole(Fleet, nodes(Fleet)),
    Fleet.

stop(Fleet) ->
    ?CLUSTER:stop(cluster(Fleet)).

cluster(#{cluster := Cluster}) ->
    Cluster.

nodes(Fleet) ->
    ?CLUSTER:nodes(cluster(Fleet)).

%% @doc Starts or restarts a node.
boot(Fleet, Node) ->
    boot(Fleet, Node, []).

%% @doc The same with further arguments of the VM.
boot(Fleet, Node, More) ->
    Variables = [
        {"BARREL_P2P_TOKEN_FILE", file(Fleet, Node, ".token")},
        {"FAKETIME_TIMESTAMP_FILE", file(Fleet, Node, ".clock")},
        {"FAKETIME_CACHE_DURATION", "1"},
        {"FAKETIME_DONT_FAKE_MONOTONIC", "1"},
        {"FAKETIME_FORCE_MONOTONIC_FIX", "0"}
        | [{"LD_PRELOAD", Library} || Library <- faketime()]
    ],
    Args = lists:append([["-env", Name, Value] || {Name, Value} <- Variables]),
    ?CLUSTER:restart_node(cluster(Fleet), Node, #{args => Args ++ More}).

%% @doc Gives these nodes one new token, and waits until they use it.
give(Fleet, Nodes, Request) ->
    await(Fleet, Nodes, fun token_id/0, write_token(Fleet, Nodes, Request)).

%% @doc Applies the revocation of a node's token on another node.
revoke(Fleet, Holder, On) ->
    Id = call(Fleet, Holder, fun token_id/0),
    {ok, #{statement := Statement}} = barrel_p2p_authority:revoke(authority(Fleet), Id),
    {ok, _} = call(Fleet, On, fun() -> barrel_p2p_token:revoke(Statement) end),
    ok.

%% @doc Sets the offset of a wall clock, such as "+2h".
set_clock(Fleet, Node, Offset) ->
    replace(file(Fleet, Node, ".clock"), Offset).

call(Fleet, Node, Fun) ->
    ?CLUSTER:call(cluster(Fleet), Node, Fun, []).

await(Fleet, Nodes, Fun, Expected) ->
    Check = fun() ->
        case Fun() of
            Expected -> true;
            Other -> {node(), Other, instead_of, Expected}
        end
    end,
    lists:foreach(fun(Node) -> ok = ?CLUSTER:await(cluster(Fleet), Node, Check, ?WAIT_MS) end, Nodes).

await_state(Fleet, Nodes, State) ->
    await(Fleet, Nodes, fun barrel_p2p_lifecycle:state/0, State).

%% @doc Waits until exactly these nodes are members of each other, work and are ready.
await_whole(Fleet, Nodes) ->
    View = fun() -> {barrel_p2p:members(), barrel_p2p_lifecycle:state(), barrel_p2p:ready()} end,
    await(Fleet, Nodes, View, {lists:sort(Nodes), working, ok}).

token_id() ->
    #{grant := #{id := Id}} = barrel_p2p_token:status(),
    Id.

write_token(Fleet, Nodes, Request) ->
    Defaults = #{ttl => 3600, contacts => [atom_to_binary(hd(nodes(Fleet)))]},
    {ok, Token, #{id := Id}} = barrel_p2p_authority:create(authority(Fleet), maps:merge(Defaults, Request)),
    lists:foreach(fun(Node) -> ok = replace(file(Fleet, Node, ".token"), Token) end, Nodes),
    Id.

replace(File, Content) ->
    ok = file:write_file(File ++ ".new", Content),
    ok = file:change_mode(File ++ ".new", 8#600),
    file:rename(File ++ ".new", File).

authority(#{dir := Dir}) ->
    filename:join(Dir, "authority").

file(#{dir := Dir}, Node, Extension) ->
    filename:join(Dir, atom_to_list(Node) ++ Extension).
