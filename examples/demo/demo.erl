%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The steps of the demo, each printed and checked. It runs eight nodes with three neighbours each.
%%%
%%% This module runs in a node without a name, and controls a `barrel_p2p_test_cluster'.
%%% The code that runs inside those nodes is in {@link demo_node}, {@link demo_cart} and {@link demo_shop}.
%%%
%%% If a step fails, the demo prints the logs of the nodes and exits with code 1.
-module(demo).

%% API
-export([main/0]).

-define(NODES, 8).
-define(NEIGHBOURS, 3).
-define(WAIT_MS, 30000).
%% The time limit of the whole demo. It does not apply while the demo waits for Enter.
-define(LIMIT_MS, 180000).
-define(ROUND_TRIPS, 1000).
-define(CARTS, 100).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Runs the demo, then halts this node.
-spec main() -> no_return().
main() ->
    Main = self(),
    {Runner, Monitor} = spawn_monitor(fun() -> run_steps(Main) end),
    await_end(Runner, Monitor, ?LIMIT_MS).

await_end(Runner, Monitor, Limit) ->
    receive
        {Runner, waits_for_user} -> await_end(Runner, Monitor, infinity);
        {'DOWN', Monitor, process, Runner, normal} -> halt(0);
        {'DOWN', Monitor, process, Runner, {failed, Why}} -> failed(Why);
        {'DOWN', Monitor, process, Runner, Reason} -> failed(io_lib:format("~tp", [Reason]))
    after Limit ->
        failed(io_lib:format("the demo did not end within ~b s", [?LIMIT_MS div 1000]))
    end.

%%%===================================================================
%%% Steps
%%%===================================================================

run_steps(Main) ->
    print("~nbarrel_p2p: a cluster of ~b Erlang nodes on this machine, over authenticated QUIC~n", [?NODES]),
    print("OTP ~s, no epmd, no certificates to hand out, no leader~n", [erlang:system_info(otp_release)]),
    step(1, "Eight nodes boot, each alone"),
    Cluster = boot(),
    Port = demo_page:enable(Cluster),
    print("    Watch the next steps in a browser: ~s~n", [page_address(Port)]),
    joining(Cluster),
    trust(Cluster),
    service(Cluster),
    map(Cluster),
    broadcast(Cluster),
    relay(Cluster),
    killed(Cluster),
    partition(Cluster),
    carts(Cluster),
    live_page(Cluster, Port, Main),
    step(12, "The end"),
    ok = barrel_p2p_test_cluster:stop(Cluster),
    print("    All nodes have ended.~n").

boot() ->
    Options = #{
        dir => filename:absname("nodes"),
        join => false,
        %% short periods, so that failures are detected quickly
        env => [
            {active_size, ?NEIGHBOURS},
            {shuffle_period, 1000},
            {probe_period_ms, 1000},
            {suspect_timeout_ms, 1000},
            {keep_alive_ms, 500},
            {idle_timeout_ms, 3000}
        ]
    },
    case barrel_p2p_test_cluster:start(?NODES, Options) of
        {ok, Cluster} ->
            [
                print("    ~-9s UDP port ~b, key ~s~n", [
                    short(Node), element(2, call(Cluster, Node, barrel_p2p_dist, listen_port, [])), brief(fingerprint(Cluster, Node))
                ])
             || Node <- nodes_of(Cluster)
            ],
            Cluster;
        {error, Reason} ->
            fail(io_lib:format("the nodes do not start: ~tp", [Reason]))
    end.

joining(Cluster) ->
    [Seed | Others] = Nodes = nodes_of(Cluster),
    step(2, "Seven of them join through the first one, at the same time"),
    {Micros, _} = timer:tc(fun() ->
        [check(call(Cluster, Node, barrel_p2p, join, [Seed]) =:= ok, "a node cannot join") || Node <- Others],
        await_members(Cluster, Nodes)
    end),
    print("    After ~.2f s each of them knows all eight. Neighbours, to whom gossip is sent:~n", [Micros / 1.0e6]),
    [
        begin
            View = call(Cluster, Node, barrel_p2p, active_view, []),
            check(length(View) =< ?NEIGHBOURS, "a node has too many neighbours"),
            print("    ~-9s ~s~n", [short(Node), lists:join(", ", [short(Neighbour) || Neighbour <- View])])
        end
     || Node <- Nodes
    ].

trust(Cluster) ->
    [First | _] = nodes_of(Cluster),
    step(3, "Each link is QUIC with TLS 1.3, and each end has proven its key and the secret"),
    [
        begin
            Proven = call(Cluster, First, demo_node, link_to, [Neighbour]),
            check(Proven =:= fingerprint(Cluster, Neighbour), "a node proved another key than its own"),
            print("    ~s knows ~s by its key ~s~n", [short(First), short(Neighbour), brief(Proven)])
        end
     || Neighbour <- call(Cluster, First, barrel_p2p, active_view, [])
    ].

service(Cluster) ->
    step(4, "A service, found and called by a node that is no neighbour"),
    {Near, Far} = distant_pair(Cluster),
    check(call(Cluster, Near, erlang, nodes, []) =:= [], "a node has a channel already"),
    ok = call(Cluster, Far, demo_node, start_adder, [adder]),
    print("    ~s: register_service(adder, Pid, \#{}).~n", [short(Far)]),
    check(barrel_p2p_test_cluster:await(Cluster, Near, {demo_node, finds, [adder]}, ?WAIT_MS) =:= ok, "the service is not found"),
    {ok, Far, Adder} = call(Cluster, Near, barrel_p2p, whereis_service, [adder]),
    print("    ~s: whereis_service(adder) is {ok, ~s, ~p}, a read of a local table.~n", [short(Near), short(Far), Adder]),
    Sums = [call(Cluster, Near, demo_node, add, [Adder, N]) || N <- [20, 20, 2]],
    check(Sums =:= [20, 40, 42], "the process cannot add"),
    print("    It sends to that pid: add 20, add 20, add 2: ~w.~n", [lists:last(Sums)]),
    check(call(Cluster, Near, erlang, nodes, []) =:= [Far], "there should be one channel"),
    print("    That opened a channel between these two: nodes() of ~s is [~s].~n", [short(Near), short(Far)]),
    print("    Half of ~b round trips took less than ~b us.~n", [
        ?ROUND_TRIPS, call(Cluster, Near, demo_node, round_trips, [Adder, ?ROUND_TRIPS])
    ]).

map(Cluster) ->
    step(5, "A map, written on one node and read on all"),
    [First | _] = Nodes = nodes_of(Cluster),
    Last = lists:last(Nodes),
    [{ok, _} = call(Cluster, Node, barrel_p2p, new_map, [stock]) || Node <- Nodes],
    print("    All: new_map(stock).~n"),
    [
        begin
            ok = call(Cluster, Writer, barrel_p2p, map_put, [stock, tea, Cups]),
            await_value(Cluster, Nodes, tea, Cups),
            print("    ~s: map_put(stock, tea, ~b). All ~b read it in a local table: map_get(stock, tea) is {ok, ~b}.~n", [
                short(Writer), Cups, length(Nodes), Cups
            ])
        end
     || {Writer, Cups} <- [{First, 8}, {Last, 7}]
    ].

broadcast(Cluster) ->
    step(6, "One broadcast reaches all"),
    [First | _] = Nodes = nodes_of(Cluster),
    Listeners = [{Node, call(Cluster, Node, demo_node, listen, [])} || Node <- Nodes],
    ok = call(Cluster, First, barrel_p2p_plumtree, broadcast, [<<"tea">>, <<"ready">>]),
    Received = [call(Cluster, Node, demo_node, await_broadcast, [Pid]) || {Node, Pid} <- Listeners],
    check(lists:usort(Received) =:= [{plumtree_broadcast, {<<"tea">>, <<"ready">>}}], "a node received another message"),
    print("    ~s broadcasts that tea is ready; all ~b receive it, along a tree of the links.~n", [short(First), length(Received)]).

relay(Cluster) ->
    step(7, "Two nodes lose their direct path, and their calls go on"),
    [Caller, Callee | _] = nodes_of(Cluster),
    ok = call(Cluster, Callee, demo_node, start_adder, [counter]),
    {ok, Counter} = call(Cluster, Callee, barrel_p2p, whereis_service, [counter]),
    First = call(Cluster, Caller, demo_node, add, [Counter, 1]),
    Watcher = call(Cluster, Caller, demo_node, watch_channels, []),
    ok = barrel_p2p_test_cluster:cut_direct(Cluster, [[Caller], [Callee]]),
    print("    ~s keeps calling ~s. From now on every datagram between the two is dropped.~n", [short(Caller), short(Callee)]),
    {Moved, {Second, Relay}} = timer:tc(fun() -> call(Cluster, Caller, demo_node, count_until, [Counter, First, relay]) end),
    print("    ~.1f s later their link passes through ~s, which forwards it and cannot decrypt it.~n", [
        Moved / 1.0e6, short(binary_to_atom(Relay))
    ]),
    ok = barrel_p2p_test_cluster:heal(Cluster),
    {Returned, {Calls, _}} = timer:tc(fun() -> call(Cluster, Caller, demo_node, count_until, [Counter, Second, direct]) end),
    print("    ~.1f s after the direct path is back, the link uses it again.~n", [Returned / 1.0e6]),
    check(not call(Cluster, Caller, demo_node, saw_nodedown, [Watcher, Callee]), "the channel was lost"),
    print("    All ~b calls were answered, each once, and there was no nodedown.~n", [Calls]).

killed(Cluster) ->
    step(8, "A node is killed with -9"),
    [Witness | _] = Nodes = nodes_of(Cluster),
    Victim = lists:last(Nodes),
    Watcher = call(Cluster, Witness, demo_node, watch, []),
    {Micros, _} = timer:tc(fun() ->
        ok = barrel_p2p_test_cluster:kill_node(Cluster, Victim),
        _ = call(Cluster, Witness, demo_node, await_event, [Watcher, {node_down, Victim, unreachable}]),
        await_members(Cluster, Nodes -- [Victim])
    end),
    print("    It sends nothing more. ~.1f s later all nodes know that ~s is unreachable.~n", [Micros / 1.0e6, short(Victim)]),
    check(barrel_p2p_test_cluster:restart_node(Cluster, Victim) =:= ok, "it does not boot again"),
    check(call(Cluster, Victim, barrel_p2p, join, [Witness]) =:= ok, "it cannot join again"),
    _ = call(Cluster, Witness, demo_node, await_event, [Watcher, {node_up, Victim}]),
    await_members(Cluster, Nodes),
    print("    It boots again, at another port, with its key, and is known again.~n"),
    {ok, _} = call(Cluster, Victim, barrel_p2p, new_map, [stock]),
    await_value(Cluster, [Victim], tea, 7),
    print("    It kept no copy of the map, and gets its own write back from the others: {ok, 7}.~n").

partition(Cluster) ->
    step(9, "The network is cut in two, and healed"),
    Nodes = nodes_of(Cluster),
    {Left, Right} = Halves = lists:split(?NODES div 2, Nodes),
    {Cut, _} = timer:tc(fun() ->
        ok = barrel_p2p_test_cluster:partition(Cluster, tuple_to_list(Halves)),
        [await_members(Cluster, Half) || Half <- [Left, Right]]
    end),
    print("    ~.1f s after the cut each half knows that it is four.~n", [Cut / 1.0e6]),
    [
        begin
            ok = call(Cluster, Writer, barrel_p2p, map_put, [stock, Key, Cups]),
            await_value(Cluster, Half, Key, Cups),
            print("    ~s: map_put(stock, ~s, ~b), seen by its half.~n", [short(Writer), Key, Cups])
        end
     || {[Writer | _] = Half, Key, Cups} <- [{Left, milk, 2}, {Right, sugar, 3}]
    ],
    {Healed, _} = timer:tc(fun() ->
        ok = barrel_p2p_test_cluster:heal(Cluster),
        await_members(Cluster, Nodes)
    end),
    print("    ~.1f s after it is healed they are eight again, without a call to join.~n", [Healed / 1.0e6]),
    [await_value(Cluster, Nodes, Key, Cups) || {Key, Cups} <- [{milk, 2}, {sugar, 3}, {tea, 7}]],
    print("    On each of them the map holds milk, sugar and tea.~n").

carts(Cluster) ->
    step(10, "Carts survive the replacement of a node, and a kill"),
    [Front, Old, Victim, New | _] = nodes_of(Cluster),
    [ok = call(Cluster, Node, demo_cart, start, []) || Node <- [Front, Old, Victim]],
    await_carts(Cluster, [Front, Old, Victim]),
    ok = call_carts(Cluster, add, [tea]),
    print("    Three nodes run ~b carts: one process each, saved in a map. Each cart gets tea.~n", [?CARTS]),
    replace_cart_node(Cluster, Old, New),
    await_carts(Cluster, [Front, Victim, New]),
    kill_cart_node(Cluster, Victim),
    check(barrel_p2p_test_cluster:restart_node(Cluster, [Old, Victim]) =:= ok, "a node does not boot again"),
    [check(call(Cluster, Node, barrel_p2p, join, [Front]) =:= ok, "a node cannot join again") || Node <- [Old, Victim]],
    await_members(Cluster, nodes_of(Cluster)),
    print("    ~s and ~s boot again.~n", [short(Old), short(Victim)]).

replace_cart_node(Cluster, Old, New) ->
    Held = call_carts(Cluster, count_on, [Old]),
    print("    ~s has ~b of them. ~s takes its place, and ~s drains and stops.~n", [short(Old), Held, short(New), short(Old)]),
    ok = call(Cluster, New, demo_cart, start, []),
    {Shopper, Monitor} = spawn_monitor(fun() -> ok = call_carts(Cluster, add, [milk]) end),
    {ok, _} = call(Cluster, Old, barrel_p2p, drain, [#{timeout => ?WAIT_MS}]),
    ok = barrel_p2p_test_cluster:stop_node(Cluster, Old),
    receive
        {'DOWN', Monitor, process, Shopper, normal} -> ok;
        {'DOWN', Monitor, process, Shopper, Reason} -> fail(io_lib:format("a call to a cart has failed: ~tp", [Reason]))
    end,
    check_carts(Cluster, [tea, milk]),
    print("    Meanwhile each cart gets milk. No call fails, and all ~b hold [tea,milk].~n", [?CARTS]).

kill_cart_node(Cluster, Victim) ->
    Held = call_carts(Cluster, count_on, [Victim]),
    ok = call_carts(Cluster, add, [sugar]),
    ok = barrel_p2p_test_cluster:kill_node(Cluster, Victim),
    print("    Each cart gets sugar. Right after the last reply, ~s is killed with its ~b carts.~n", [short(Victim), Held]),
    {Micros, _} = timer:tc(fun() ->
        %% a call that is sent to the killed node would fail
        await_members(Cluster, barrel_p2p_test_cluster:running(Cluster)),
        check_carts(Cluster, [tea, milk, sugar])
    end),
    print("    ~.1f s later they run on the other nodes, and all ~b hold [tea,milk,sugar].~n", [Micros / 1.0e6, ?CARTS]).

live_page(Cluster, Port, Main) ->
    step(11, "The live page of the first node"),
    ok = demo_page:start_shop(Cluster),
    Names = [atom_to_binary(Name) || Name <- [carts, payments, prices, orders, billing | nodes_of(Cluster)]],
    check(demo_page:await_text(Port, Names) =:= ok, "the live page does not show the cluster"),
    print("    The nodes now run a small shop: services, groups, a map of orders, a leader and traffic.~n"),
    print("~n        ~s~n~n", [page_address(Port)]),
    case os:getenv("BARREL_P2P_DEMO_WAIT", "") of
        "" ->
            print("    On a terminal the demo waits here for Enter.~n");
        _ ->
            print("    Open that address. Twice a minute ~s is killed, and boots again.~n", [short(lists:last(nodes_of(Cluster)))]),
            print("    Press Enter to end the demo.~n"),
            Main ! {self(), waits_for_user},
            demo_page:run_until_enter(Cluster)
    end.

page_address(Port) ->
    io_lib:format("http://127.0.0.1:~b/", [Port]).

%%%===================================================================
%%% Nodes
%%%===================================================================

nodes_of(Cluster) ->
    barrel_p2p_test_cluster:nodes(Cluster).

call(Cluster, Node, M, F, A) ->
    barrel_p2p_test_cluster:call(Cluster, Node, M, F, A).

fingerprint(Cluster, Node) ->
    call(Cluster, Node, demo_node, fingerprint, []).

await_members(Cluster, Nodes) ->
    case barrel_p2p_test_cluster:await_members(Cluster, Nodes, ?WAIT_MS) of
        ok -> ok;
        {error, Late} -> fail(io_lib:format("some nodes do not know all members: ~tp", [Late]))
    end.

await_value(Cluster, Nodes, Key, Value) ->
    Condition = {demo_node, holds, [stock, Key, Value]},
    [
        check(barrel_p2p_test_cluster:await(Cluster, Node, Condition, ?WAIT_MS) =:= ok, "a value of the map is not seen")
     || Node <- Nodes
    ].

%% Applies a function of demo_cart to all customers, on the first node.
call_carts(Cluster, Function, Arguments) ->
    call(Cluster, hd(nodes_of(Cluster)), demo_cart, Function, [lists:seq(1, ?CARTS) | Arguments]).

await_carts(Cluster, Nodes) ->
    Condition = {demo_cart, run_on, [lists:seq(1, ?CARTS), Nodes]},
    check(barrel_p2p_test_cluster:await(Cluster, hd(Nodes), Condition, ?WAIT_MS) =:= ok, "a node gets no carts").

check_carts(Cluster, Items) ->
    check(call_carts(Cluster, items, []) =:= lists:duplicate(?CARTS, Items), "a cart has lost or doubled an item").

%% Two nodes that are not neighbours. With eight nodes and three neighbours each, such a pair exists.
distant_pair(Cluster) ->
    [Near | Others] = nodes_of(Cluster),
    [Far | _] = lists:reverse(Others -- call(Cluster, Near, barrel_p2p, active_view, [])),
    {Near, Far}.

short(Node) ->
    hd(string:split(atom_to_list(Node), "@")).

%%%===================================================================
%%% Checks
%%%===================================================================

check(true, _Otherwise) -> ok;
check(false, Otherwise) -> fail(Otherwise).

-spec fail(iodata()) -> no_return().
fail(Why) ->
    exit({failed, Why}).

-spec failed(iodata()) -> no_return().
failed(Why) ->
    print("~ndemo: FAILED: ~ts~n", [Why]),
    lists:foreach(
        fun(File) ->
            {ok, Text} = file:read_file(File),
            print("~n--- ~ts~n~ts", [File, Text])
        end,
        filelib:wildcard("nodes/*.log")
    ),
    halt(1).

%%%===================================================================
%%% Output
%%%===================================================================

step(Number, Title) ->
    {On, Off} =
        case os:getenv("BARREL_P2P_DEMO_BOLD") of
            "" -> {"", ""};
            _ -> {"\e[1m", "\e[0m"}
        end,
    print("~n~s~2b. ~s~s~n", [On, Number, Title, Off]).

print(Format) ->
    print(Format, []).

print(Format, Args) ->
    io:format(Format, Args).

%% The first 64 of the 256 bits of a fingerprint.
brief(<<A:4/binary, B:4/binary, C:4/binary, D:4/binary, _/binary>>) ->
    lists:join(" ", [A, B, C, D]).
