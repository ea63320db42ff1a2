%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures what the load of some links of a hub costs its other links. It runs in the
%%% controlling node.
%%%
%%% <pre>
%%% slow_interface     quiet peer ---- hub ==10 Mbit/s==>  four peers
%%% shared_interface                   hub ==100 Mbit/s==> four peers and the quiet peer
%%% quiet_peer         four peers and the quiet peer ====> hub
%%% multicall                            eight peers ====> hub
%%% </pre>
-module(barrel_p2p_bench_busy).

-include("barrel_p2p_bench.hrl").

%% API
-export([kinds/0, start/3, sample/3]).

-export_type([kind/0]).

-import(barrel_p2p_bench_cluster, [at_once/1]).

-type kind() :: slow_interface | shared_interface | quiet_peer | multicall.
-type place() :: barrel_p2p_bench_place:place().

-define(PLACE, barrel_p2p_bench_place).
-define(SUBJECT, barrel_p2p_bench_subject).
-define(BULK_PEERS, 4).
-define(BULK_BYTES, 65536).
-define(ANSWERS, 8).
-define(ANSWER_BYTES, 200000).
%% Calls without a pause would mostly sample the moments in which the queues are short.
-define(CALL_PAUSE_MS, 5).
-define(MULTICALL_PAUSE_MS, 20).

%%%===================================================================
%%% API
%%%===================================================================

-spec kinds() -> [kind()].
kinds() ->
    [slow_interface, shared_interface, quiet_peer, multicall].

%% @doc Starts the subject of all rounds. A limited interface gets new nodes for each measurement,
%% because their queues would need up to a minute to drain.
-spec start(kind(), barrel_p2p_bench_figures:carrier(), {place(), place()}) -> #star{} | #fresh{}.
start(quiet_peer, Carrier, Places) -> start_star(Carrier, Places, ?BULK_PEERS + 1);
start(multicall, Carrier, Places) -> start_star(Carrier, Places, ?ANSWERS);
start(_Interface, Carrier, _Places) -> #fresh{carrier = Carrier}.

%% @doc Measures once.
-spec sample(kind(), #star{} | #fresh{}, #plan{}) ->
    [{barrel_p2p_bench_figures:metric(), number() | unknown}].
sample(slow_interface, #fresh{carrier = Carrier}, Plan) ->
    {Times, Rates} = ?PLACE:with_two_veths(fun({HubPlace, Slow, Idle}) ->
        call_beside_bulk(Carrier, {HubPlace, Slow, Idle}, 10, Plan)
    end),
    [{slow_p99, micros(0.99, Times)}, {slow_rate, lists:sum(Rates)}];
sample(shared_interface, #fresh{carrier = Carrier}, Plan) ->
    {Times, Rates} = ?PLACE:with_veth(fun({HubPlace, Shared}) ->
        call_beside_bulk(Carrier, {HubPlace, Shared, Shared}, 100, Plan)
    end),
    [
        {shared_p99, micros(0.99, Times)},
        {shared_fairness, barrel_p2p_bench_figures:per(lists:min(Rates), lists:max(Rates))},
        {shared_rate, lists:sum(Rates)}
    ];
sample(quiet_peer, #star{hub = Hub, peers = [Quiet | Senders]} = Star, Plan) ->
    {WarmMs, RunMs} = {Plan#plan.path_warm_ms, 2 * Plan#plan.run_ms},
    Echo = call(Hub, start_echo, []),
    ok = ?SUBJECT:start_fan_in(Hub, Senders, ?BULK_BYTES),
    timer:sleep(WarmMs),
    {{Times, [Rate]}, Drops} = count_drops(Star, fun() -> observe(Quiet, Echo, [Hub], RunMs) end),
    ok = ?SUBJECT:stop_fan_in(Senders),
    [
        {quiet_p50, micros(0.5, Times)},
        {quiet_p99, micros(0.99, Times)},
        {quiet_rate, Rate},
        {quiet_drops, barrel_p2p_bench_figures:per(Drops, RunMs / 1000)}
    ];
sample(multicall, #star{hub = Hub, peers = Peers} = Star, Plan) ->
    Nodes = [?PLACE:name(Peer) || Peer <- Peers],
    lists:foreach(fun(Peer) -> ok = call(Peer, store_answer, [?ANSWER_BYTES]) end, Peers),
    Run = fun(Ms) -> call(Hub, paced_multicalls, [Nodes, ?MULTICALL_PAUSE_MS, Ms]) end,
    _ = Run(Plan#plan.path_warm_ms),
    {Times, Drops} = count_drops(Star, fun() -> Run(2 * Plan#plan.run_ms) end),
    [
        {multicall_p50, micros(0.5, Times)},
        {multicall_p90, micros(0.9, Times)},
        {multicall_drops, barrel_p2p_bench_figures:per(Drops, length(Times))}
    ].

%%%===================================================================
%%% Internal
%%%===================================================================

start_star(Carrier, {HubPlace, PeerPlace}, Peers) ->
    ?SUBJECT:start_star(Carrier, {small(HubPlace), small(PeerPlace)}, Peers).

small(Place) ->
    ?PLACE:add_flags(Place, ["+S", "1:1" | ?NO_SPINNING]).

call_beside_bulk(Carrier, {HubPlace, BulkPlace, QuietPlace}, Mbit, Plan) ->
    ok = ?PLACE:limit_rate(HubPlace, Mbit),
    Places = [HubPlace, QuietPlace | lists:duplicate(?BULK_PEERS, BulkPlace)],
    Vms = at_once([prepare_boot(Place, Carrier) || Place <- Places]),
    [Hub, Quiet | Receivers] = Vms,
    lists:foreach(fun(Peer) -> ?SUBJECT:connect_to(Hub, Peer) end, [Quiet | Receivers]),
    Echo = call(Quiet, start_echo, []),
    Sinks = lists:append([call(Peer, start_sinks, [1]) || Peer <- Receivers]),
    ok = call(Hub, start_senders, [Sinks, ?BULK_BYTES]),
    timer:sleep(2 * Plan#plan.path_warm_ms),
    Result = observe(Hub, Echo, Receivers, Plan#plan.path_run_ms),
    lists:foreach(fun ?PLACE:kill/1, Vms),
    Result.

%% A killed node leaves its endpoint file, so no name is used twice.
prepare_boot(Place, Carrier) ->
    Role = "n" ++ integer_to_list(erlang:unique_integer([positive])),
    %% The first use of a carrier writes its files, which simultaneous boots would all do.
    _ = ?PLACE:carrier_flags(Carrier),
    fun() -> ?PLACE:boot(small(Place), Carrier, Role, []) end.

%% Returns the sorted times of the calls, and the Mbit/s that each receiver gets meanwhile.
observe(Caller, Echo, Receivers, RunMs) ->
    Calls = fun() -> call(Caller, paced_round_trips, [Echo, ?CALL_PAUSE_MS, RunMs]) end,
    [Times | Rates] = at_once([Calls | [fun() -> mbit(Vm, RunMs) end || Vm <- Receivers]]),
    {Times, Rates}.

mbit(Receiver, RunMs) ->
    #{bytes := Bytes, micros := Micros} = call(Receiver, window, [0, RunMs, []]),
    8 * Bytes / Micros.

count_drops(#star{carrier = barrel_p2p, hub = Hub}, Fun) ->
    Before = barrel_p2p_bench_usage:udp_drops(?PLACE:os_pid(Hub)),
    Result = Fun(),
    {Result, barrel_p2p_bench_usage:udp_drops(?PLACE:os_pid(Hub)) - Before};
count_drops(_OnTcp, Fun) ->
    {Fun(), unknown}.

micros(Part, SortedNanos) ->
    barrel_p2p_bench_figures:quantile(Part, SortedNanos) / 1000.

call(Vm, Function, Args) ->
    ?SUBJECT:call(Vm, Function, Args, ?TIMEOUT_MS).
