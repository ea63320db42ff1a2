%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The measurements without traffic: processor time of idle pairs, and memory of idle links.
%%% They run in the controlling node, and print their progress.
-module(barrel_p2p_bench_idle).

-include("barrel_p2p_bench.hrl").

%% API
-export([sample_cpu/3, sample_links/1, memory/1]).

%% Delay between the last connect and the reading of memory.
-define(SETTLE_MS, 2000).
%% Links that are opened before the first reading of memory.
-define(WARM_LINKS, 4).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Processor time of both nodes, in ms per minute, measured over `Ms'. Idle pairs do not
%% disturb each other, so all are measured together.
-spec sample_cpu(Metric, [#pair{}], Ms :: pos_integer()) ->
    [{barrel_p2p_bench_figures:carrier(), Metric, float() | unknown}]
when
    Metric :: idle_cpu | idle_cpu_alone.
sample_cpu(Metric, Pairs, Ms) ->
    io:format("~ts: ", [maps:get(title, barrel_p2p_bench_figures:row(Metric))]),
    %% let the work of connecting finish
    timer:sleep(?SETTLE_MS),
    Before = [barrel_p2p_bench_subject:cpu_nanos(Pair) || Pair <- Pairs],
    timer:sleep(Ms),
    After = [barrel_p2p_bench_subject:cpu_nanos(Pair) || Pair <- Pairs],
    io:format("~b s~n", [Ms div 1000]),
    [
        {Pair#pair.carrier, Metric, idle_rate(Used, Using, Ms)}
     || {Pair, Used, Using} <- lists:zip3(Pairs, Before, After)
    ].

%% @doc Memory for each link of one node, in KiB, on new nodes on loopback. The first links are not
%% counted, because they allocate what all links share. Exits if the node loses a link.
-spec sample_links(#plan{}) -> [barrel_p2p_bench_figures:sample()].
sample_links(Plan) ->
    io:format("memory of ~b links: ", [Plan#plan.links]),
    Carriers = [C || C <- Plan#plan.carriers, lists:member(C, [barrel_p2p, inet_tcp, inet_tls])],
    OfNodes = lists:append([carrier_links(Carrier, Plan) || Carrier <- Carriers]),
    Samples = OfNodes ++ bare_links(Plan),
    io:format("~n"),
    [{loopback, Carrier, Metric, Value} || {Carrier, Metric, Value} <- Samples ++ native(Samples)].

%%%===================================================================
%%% Internal
%%%===================================================================

idle_rate(unknown, _, _Ms) -> unknown;
idle_rate(_, unknown, _Ms) -> unknown;
idle_rate(Before, After, Ms) -> (After - Before) / 1.0e6 * 60000 / Ms.

%% Native memory is the growth that the VM does not report. That also includes the slack of the VM's allocators,
%% so the same figure of inet_tcp, which has no native memory, is subtracted.
native(Samples) ->
    Unknown = fun(Carrier) ->
        [All - Vm || {C, link_memory, All} <- Samples, C =:= Carrier, {D, link_vm, Vm} <- Samples, D =:= Carrier]
    end,
    [{barrel_p2p, link_native, Ours - Theirs} || Ours <- Unknown(barrel_p2p), Theirs <- Unknown(inet_tcp)].

carrier_links(Carrier, #plan{links = Count}) ->
    Place = barrel_p2p_bench_place:loopback(),
    Hub = barrel_p2p_bench_place:boot(Place, Carrier, "hub", []),
    Peers = boot_many(Place, Carrier, ?WARM_LINKS + Count),
    {Warm, Counted} = lists:split(?WARM_LINKS, Peers),
    lists:foreach(fun(Peer) -> barrel_p2p_bench_subject:connect_to(Peer, Hub) end, Warm),
    {All0, Vm0} = memory(Hub),
    lists:foreach(fun(Peer) -> barrel_p2p_bench_subject:connect_to(Peer, Hub) end, Counted),
    {All1, Vm1} = memory(Hub),
    Known = barrel_p2p_bench_place:call(Hub, erlang, nodes, [connected], ?TIMEOUT_MS),
    lists:foreach(fun barrel_p2p_bench_place:stop/1, [Hub | Peers]),
    io:format("."),
    case length(Known) of
        Enough when Enough >= length(Peers) ->
            [{Carrier, link_memory, (All1 - All0) / Count}, {Carrier, link_vm, (Vm1 - Vm0) / 1024 / Count}];
        Few ->
            exit({cannot_measure, "links", Carrier, {connected, Few, of_these, length(Peers)}})
    end.

%% @doc Returns the anonymous memory of a node in KiB, and that of its VM in bytes. Collects twice,
%% because memory that the first collection frees returns to the system with a delay.
-spec memory(barrel_p2p_bench_place:vm()) -> {pos_integer() | unknown, pos_integer()}.
memory(Hub) ->
    timer:sleep(?SETTLE_MS),
    _ = vm_memory(Hub),
    timer:sleep(?SETTLE_MS),
    Vm = vm_memory(Hub),
    {barrel_p2p_bench_usage:private_kib(barrel_p2p_bench_place:os_pid(Hub)), Vm}.

vm_memory(Hub) ->
    barrel_p2p_bench_place:call(Hub, barrel_p2p_bench_node, memory, [], ?TIMEOUT_MS).

%% Boots small VMs.
boot_many(Place, Carrier, Count) ->
    Light = ["-hidden", "+S", "1:1", "+SDcpu", "1:1", "+SDio", "1", "+A", "1"],
    barrel_p2p_bench_subject:boot_nodes(Place, Carrier, Light, lists:seq(1, Count)).

bare_links(#plan{links = Count} = Plan) ->
    Place = barrel_p2p_bench_place:loopback(),
    case barrel_p2p_bench_subject:start_bare({Place, Place}, Plan) of
        [] ->
            [];
        [Bare] ->
            Arguments = ["links", "--count", integer_to_list(Count)],
            #{links := Links, kib_before := Before, kib_after := After} =
                barrel_p2p_bench_subject:run_bare(Arguments, Bare, Plan),
            barrel_p2p_bench_subject:stop(Bare),
            io:format("."),
            PerLink = (After - Before) / Links,
            [{bare, link_memory, PerLink}, {bare, link_native, PerLink}]
    end.
