%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Starts, calls and stops the subjects of the benchmark. It runs in the controlling node.
%%%
%%% A *subject* is what one measurement runs on: a *pair* of nodes, a *star* of one hub and its
%%% peers, or a *bare* pair of QUIC endpoints without the BEAM.
-module(barrel_p2p_bench_subject).

-include("barrel_p2p_bench.hrl").

%% API
-export([start_pair/2, start_connected/3, connect/1, start_star/3, start_bare/2, stop/1, kill/1]).
-export([carrier/1, check_path/1, os_pids/1, cpu_nanos/1, run_bare/3, start_fan_in/3, stop_fan_in/1]).
-export([boot_nodes/4, connect_to/2, call/4]).

-export_type([subject/0]).

-type subject() :: #pair{} | #star{} | #fresh{} | #bare{}.
-type carrier() :: barrel_p2p_bench_figures:carrier().
-type place() :: barrel_p2p_bench_place:place().
-type vm() :: barrel_p2p_bench_place:vm().

%% Replaces ?TIMEOUT_MS on a path of 20 ms. At 3 % loss TCP needs seconds to empty its queues.
-define(PATH_TIMEOUT_MS, 60000).
%% Nodes that boot at the same time.
-define(BOOTS, 4).

%%%===================================================================
%%% Starting and stopping
%%%===================================================================

%% @doc Starts the sending node at the first place and the receiving node at the second, without
%% connecting them. A carrier with a tunnel needs the same place twice.
-spec start_pair(carrier(), {place(), place()}) -> #pair{}.
start_pair(Carrier, {Place, Place}) when is_map_key(Carrier, ?TUNNELS) ->
    [A, B | Relays] = barrel_p2p_bench_tunnels:boot(Place, Carrier),
    #pair{carrier = Carrier, a = A, b = B, relays = Relays, timeout_ms = ?TIMEOUT_MS};
start_pair(Carrier, Places) ->
    start_pair(Carrier, Places, "", ?TIMEOUT_MS).

%% The prefix distinguishes two pairs of one carrier.
start_pair(Carrier, {PlaceA, PlaceB}, Prefix, TimeoutMs) ->
    #pair{
        carrier = Carrier,
        a = barrel_p2p_bench_place:boot(PlaceA, Carrier, Prefix ++ "a", []),
        b = barrel_p2p_bench_place:boot(PlaceB, Carrier, Prefix ++ "b", []),
        timeout_ms = TimeoutMs
    }.

%% @doc Starts and connects a pair that has the timeout of a path. `Prefix' begins the names of
%% its nodes.
-spec start_connected(carrier(), {place(), place()}, Prefix :: string()) -> #pair{}.
start_connected(Carrier, Places, Prefix) ->
    Pair = start_pair(Carrier, Places, Prefix, ?PATH_TIMEOUT_MS),
    connect(Pair),
    Pair.

%% @doc Connects the nodes of a pair. Exits with `{cannot_connect, Carrier}' if that fails.
-spec connect(#pair{}) -> ok.
connect(#pair{carrier = Carrier, a = A, b = B, timeout_ms = Ms}) ->
    case call(A, first_contact, [barrel_p2p_bench_place:name(B)], Ms) of
        {_, pong} -> ok;
        {_, pang} -> exit({cannot_connect, Carrier})
    end.

%% @doc Starts a hub at the first place and its peers at the second, and connects each to the hub.
-spec start_star(carrier(), {place(), place()}, Peers :: pos_integer()) -> #star{}.
start_star(Carrier, {HubPlace, PeerPlace}, Count) ->
    Hub = barrel_p2p_bench_place:boot(HubPlace, Carrier, "hub", []),
    Peers = boot_nodes(PeerPlace, Carrier, [], lists:seq(1, Count)),
    lists:foreach(fun(Peer) -> connect_to(Peer, Hub) end, Peers),
    #star{carrier = Carrier, hub = Hub, peers = Peers}.

%% @doc Starts the listener of `barrel_bare' at the second place. Returns [] if the program was
%% not built.
-spec start_bare({place(), place()}, #plan{}) -> [#bare{}].
start_bare(_Places, #plan{bare = none}) ->
    [];
start_bare({PlaceA, PlaceB}, #plan{bare = Program}) ->
    Command = barrel_p2p_bench_place:command(PlaceB, Program),
    [
        #bare{
            command = barrel_p2p_bench_place:command(PlaceA, Program),
            listener = barrel_p2p_bench_bare:listen(Command, barrel_p2p_bench_place:host(PlaceB))
        }
    ].

%% @doc Stops all nodes of a subject, or its listener.
-spec stop(subject()) -> ok.
stop(#pair{a = A, b = B, relays = Relays}) ->
    lists:foreach(fun barrel_p2p_bench_place:stop/1, [A, B | Relays]);
stop(#star{hub = Hub, peers = Peers}) ->
    lists:foreach(fun barrel_p2p_bench_place:stop/1, [Hub | Peers]);
stop(#fresh{}) ->
    ok;
stop(#bare{listener = Listener}) ->
    barrel_p2p_bench_bare:stop(Listener).

%% @doc Kills the sending and the receiving node of a pair that is stuck.
-spec kill(#pair{}) -> ok.
kill(#pair{a = A, b = B}) ->
    ok = barrel_p2p_bench_place:kill(A),
    ok = barrel_p2p_bench_place:kill(B).

%%%===================================================================
%%% A running subject
%%%===================================================================

%% @doc The carrier under which the samples of a subject are reported.
-spec carrier(subject()) -> carrier().
carrier(#pair{carrier = Carrier}) -> Carrier;
carrier(#star{carrier = Carrier}) -> Carrier;
carrier(#fresh{carrier = Carrier}) -> Carrier;
carrier(#bare{}) -> bare.

%% @doc Raises if the carrier has a tunnel and the link of the pair does not use it.
-spec check_path(subject()) -> ok.
check_path(#pair{carrier = Carrier, a = A, b = B}) when is_map_key(Carrier, ?TUNNELS) ->
    barrel_p2p_bench_tunnels:check_path(A, B, maps:get(Carrier, ?TUNNELS));
check_path(_Pair) ->
    ok.

%% @doc The OS processes of a pair, with its relay.
-spec os_pids(#pair{}) -> [string()].
os_pids(#pair{a = A, b = B, relays = Relays}) ->
    [barrel_p2p_bench_place:os_pid(Vm) || Vm <- [A, B | Relays]].

%% @doc Processor time of a pair and its relay so far, in nanoseconds.
-spec cpu_nanos(#pair{}) -> non_neg_integer() | unknown.
cpu_nanos(Pair) ->
    barrel_p2p_bench_usage:cpu_nanos(os_pids(Pair)).

%% @doc Runs one command of `barrel_bare' with the warm-up and length of the plan. Returns the
%% figures that it prints.
-spec run_bare(Arguments :: [string()], #bare{}, #plan{}) -> #{atom() => non_neg_integer()}.
run_bare(Arguments, #bare{command = Command, listener = Listener}, Plan) ->
    Times = ["--warm-ms", integer_to_list(Plan#plan.warm_ms), "--run-ms", integer_to_list(Plan#plan.run_ms)],
    barrel_p2p_bench_bare:measure(Command, Arguments ++ Times, Listener).

%% @doc Makes each peer send binaries of this size to the hub, without a pause.
-spec start_fan_in(Hub :: vm(), Peers :: [vm(), ...], Size :: pos_integer()) -> ok.
start_fan_in(Hub, Peers, Size) ->
    Sinks = call(Hub, start_sinks, [length(Peers)], ?TIMEOUT_MS),
    Start = fun({Peer, Sink}) -> ok = call(Peer, start_senders, [[Sink], Size], ?TIMEOUT_MS) end,
    lists:foreach(Start, lists:zip(Peers, Sinks)).

%% @doc Stops the senders of these peers. Raises unless all their messages arrive.
-spec stop_fan_in(Peers :: [vm()]) -> ok.
stop_fan_in(Peers) ->
    barrel_p2p_bench_fleet:call_all(Peers, barrel_p2p_bench_node, stop_senders, [?TIMEOUT_MS]).

%%%===================================================================
%%% Single nodes
%%%===================================================================

%% @doc Boots a node for each number, a few at a time, and returns them in that order. The number
%% is a part of the node's name. Exits with `{cannot_boot, Reason}' if a node does not start.
-spec boot_nodes(place(), carrier(), Flags :: [string()], Numbers :: [pos_integer()]) -> [vm()].
boot_nodes(Place, Carrier, Flags, Numbers) ->
    boot_batches(Place, Carrier, Flags, Numbers, []).

boot_batches(_Place, _Carrier, _Flags, [], Booted) ->
    lists:append(lists:reverse(Booted));
boot_batches(Place, Carrier, Flags, Numbers, Booted) ->
    {Now, Later} = lists:split(min(?BOOTS, length(Numbers)), Numbers),
    Boots = [
        spawn_monitor(fun() ->
            exit({booted, barrel_p2p_bench_place:boot(Place, Carrier, "peer" ++ integer_to_list(N), Flags)})
        end)
     || N <- Now
    ],
    boot_batches(Place, Carrier, Flags, Later, [[booted(Boot) || Boot <- Boots] | Booted]).

booted({Pid, Monitor}) ->
    receive
        {'DOWN', Monitor, process, Pid, {booted, Vm}} -> Vm;
        {'DOWN', Monitor, process, Pid, Reason} -> exit({cannot_boot, Reason})
    end.

%% @doc Connects a peer to a hub. Raises if that fails.
-spec connect_to(Peer :: vm(), Hub :: vm()) -> true.
connect_to(Peer, Hub) ->
    true = barrel_p2p_bench_place:call(
        Peer, net_kernel, connect_node, [barrel_p2p_bench_place:name(Hub)], ?TIMEOUT_MS
    ).

%% @doc Calls a function of `barrel_p2p_bench_node' in a node. Waits longer than the timeout of the
%% called function, so that its error arrives first.
-spec call(vm(), Function :: atom(), Args :: [term()], TimeoutMs :: pos_integer()) -> term().
call(Vm, Function, Args, TimeoutMs) ->
    barrel_p2p_bench_place:call(Vm, barrel_p2p_bench_node, Function, Args, TimeoutMs + TimeoutMs div 4).
