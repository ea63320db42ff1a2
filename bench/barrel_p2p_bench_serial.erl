%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures the *serial time* of a hub while all its peers send: the processor time that more
%%% processors cannot share. It runs in the controlling node.
-module(barrel_p2p_bench_serial).

-include("barrel_p2p_bench.hrl").

%% API
-export([kinds/0, start/1, sample/3]).

-export_type([kind/0]).

-import(barrel_p2p_bench_cluster, [at_once/1]).

-type kind() :: serial_bulk | serial_calls | serial_batched | serial_single.
-type place() :: barrel_p2p_bench_place:place().

-define(PLACE, barrel_p2p_bench_place).
-define(SUBJECT, barrel_p2p_bench_subject).
-define(MESSAGE_BYTES, 250).
-define(BULK_BYTES, 65536).
-define(CALLERS_OF_A_PEER, 16).
%% Long enough for each message to have a datagram of its own.
-define(SINGLE_PERIOD_MS, 2).

%%%===================================================================
%%% API
%%%===================================================================

-spec kinds() -> [kind()].
kinds() ->
    [serial_bulk, serial_calls, serial_batched, serial_single].

%% @doc Starts the hub and its peers. The hub neither spins nor polls, which would count as work
%% that is not serial.
-spec start({place(), place()}) -> #star{}.
start({HubPlace, PeerPlace}) ->
    ForHub = ?PLACE:add_flags(HubPlace, ?NO_SPINNING ++ ["-barrel_p2p", "busy_poll_us", "0"]),
    ForPeers = ?PLACE:add_flags(PeerPlace, ["+S", "1:1" | ?NO_SPINNING]),
    ?SUBJECT:start_star(barrel_p2p, {ForHub, ForPeers}, ?PEERS).

%% @doc Measures once.
-spec sample(kind(), #star{}, #plan{}) -> [{barrel_p2p_bench_figures:metric(), number() | unknown}].
sample(Kind, #star{hub = Hub} = Star, #plan{warm_ms = WarmMs, run_ms = RunMs}) ->
    Library = ?PLACE:call(Hub, barrel_p2p_native, file, [], ?TIMEOUT_MS),
    {Cost, Profile} = with_load(Kind, Star, fun(Run) ->
        _ = Run(2 * WarmMs),
        barrel_p2p_bench_profile:record(fun() -> cost(Hub, Run, 2 * RunMs) end)
    end),
    #{all := All, serial := Serial, receiving := Receiving, receiving_serial := Both} =
        barrel_p2p_bench_profile:count(Profile, ?PLACE:os_pid(Hub), Library),
    [
        {{Kind, share}, barrel_p2p_bench_figures:per(100 * Both, Receiving)},
        {{Kind, time}, barrel_p2p_bench_figures:per(in_unit(Kind, Cost) * Serial, All)},
        {{Kind, cpu}, in_unit(Kind, Cost)}
    ].

%%%===================================================================
%%% Internal
%%%===================================================================

%% Returns the processor time of the hub for one message, in microseconds.
cost(Hub, Run, RunMs) ->
    Before = barrel_p2p_bench_usage:cpu_micros([?PLACE:os_pid(Hub)]),
    Messages = Run(RunMs),
    (barrel_p2p_bench_usage:cpu_micros([?PLACE:os_pid(Hub)]) - Before) / Messages.

in_unit(serial_bulk, Micros) -> Micros / 1.0e6 * 1024 * ?MIB / ?BULK_BYTES;
in_unit(_Kind, Micros) -> Micros.

%% `Fun' gets a function that runs the load for some milliseconds, and returns how many messages
%% the hub has received.
with_load(serial_bulk, Star, Fun) ->
    with_senders(?BULK_BYTES, Star, Fun);
with_load(serial_batched, Star, Fun) ->
    with_senders(?MESSAGE_BYTES, Star, Fun);
with_load(serial_single, Star, Fun) ->
    Fun(fun(Ms) -> send_single(Star, Ms div ?SINGLE_PERIOD_MS) end);
with_load(serial_calls, #star{hub = Hub, peers = Peers}, Fun) ->
    Fun(fun(Ms) -> lists:sum(at_once([fun() -> call_hub(Peer, Hub, Ms) end || Peer <- Peers])) end).

with_senders(Size, #star{hub = Hub, peers = Peers}, Fun) ->
    ok = ?SUBJECT:start_fan_in(Hub, Peers, Size),
    Result = Fun(fun(Ms) -> maps:get(messages, call(Hub, window, [0, Ms, []])) end),
    ok = ?SUBJECT:stop_fan_in(Peers),
    Result.

send_single(#star{hub = Hub, peers = Peers}, Count) ->
    Sinks = call(Hub, start_sinks, [length(Peers)]),
    _ = at_once([
        fun() -> ok = call(Peer, send_to_all, [[Sink], ?MESSAGE_BYTES, ?SINGLE_PERIOD_MS, Count]) end
     || {Peer, Sink} <- lists:zip(Peers, Sinks)
    ]),
    Count * length(Peers).

call_hub(Peer, Hub, Ms) ->
    Module = barrel_p2p_bench_calls,
    Servers = ?PLACE:call(Hub, Module, start_servers, [?CALLERS_OF_A_PEER], ?TIMEOUT_MS),
    #{calls := Calls, first := First} = ?PLACE:call(Peer, Module, run, [Servers, 0, Ms], ?TIMEOUT_MS),
    true = ?PLACE:call(Peer, erlang, exit, [First, kill], ?TIMEOUT_MS),
    ok = ?PLACE:call(Hub, Module, stop_servers, [Servers], ?TIMEOUT_MS),
    Calls.

call(Vm, Function, Args) ->
    ?SUBJECT:call(Vm, Function, Args, ?TIMEOUT_MS).
