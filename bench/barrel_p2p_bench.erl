%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs the benchmark: two nodes per carrier, rounds of measurements, a report.
%%%
%%% This module runs in a node without a name. It controls the measured nodes over their
%%% standard input and output (`peer'), so their distribution carries only the measured
%%% traffic, and a result never queues behind that traffic.
%%%
%%% <pre>
%%% barrel_p2p_bench            the measurements and their order
%%%   _place                    starts nodes, on loopback or in a network namespace
%%%   _tunnels                  starts pairs whose link passes a relay or TCP
%%%   _peers                    the measurements of one node with many peers
%%%   _node, _calls             code that runs inside the nodes
%%%   _bare                     QUIC without the BEAM
%%%   _usage                    processor time and memory of OS processes
%%%   _figures, _targets        from samples to figures and verdicts
%%%   _report, _svg             tables, picture and JSON
%%% </pre>
%%%
%%% All carriers get the same flags and find their peers in the same way, through
%%% `barrel_p2p_epmd'. TLS does not check certificates: it does less than
%%% barrel_p2p, which proves both keys.
-module(barrel_p2p_bench).

%% API
-export([main/0]).

%% Time allowed on top of the length of a measurement. Messages in flight may have to arrive
%% first, and inet_tls of OTP 25 stalls for many seconds.
-define(TIMEOUT_MS, 120000).
%% The same limit on a path of 20 ms. At 3 % loss TCP needs seconds to empty its queues.
-define(PATH_TIMEOUT_MS, 60000).
-define(MIB, 1048576).
%% Processes that send bulk while round trips are measured.
-define(BULK_SENDERS, 4).
%% Links of one node in the measurement `rtt_links'.
-define(LINKS, 8).
%% Peers of the hub in the measurements of `barrel_p2p_bench_peers'.
-define(PEERS, 12).
-define(ERPC_CALLERS, 32).
%% Nodes that boot at the same time.
-define(BOOTS, 4).
%% Delay between the last connect and the reading of memory.
-define(SETTLE_MS, 2000).
%% Links that are opened before the first reading of memory.
-define(WARM_LINKS, 4).
%% The period of paced calls.
-define(PACE_MS, 2).
%% The loss, in per cent, of the path on which bulk is measured in rounds.
-define(LOSSY, 1).
%% The carriers whose link is in a tunnel, with the path that it must have.
-define(TUNNELS, #{barrel_p2p_relay => relay, barrel_p2p_tcp => tcp}).

-record(plan, {
    carriers :: [atom()],
    %% the kinds of measurement to run; [] runs all
    only :: [string()],
    rounds :: pos_integer(),
    %% warm-up and length of a measurement
    warm_ms :: pos_integer(),
    run_ms :: pos_integer(),
    %% warm-up and length of a bulk measurement on a path of 20 ms
    path_warm_ms :: pos_integer(),
    path_run_ms :: pos_integer(),
    %% loss rates on that path, in per cent
    losses :: [non_neg_integer()],
    idle_ms :: pos_integer(),
    links :: pos_integer(),
    bare :: file:filename() | none
}).
-record(pair, {
    carrier :: atom(),
    %% the sending node
    a :: barrel_p2p_bench_place:vm(),
    %% the receiving node
    b :: barrel_p2p_bench_place:vm(),
    %% the node between them, for `barrel_p2p_relay'
    relays = [] :: [barrel_p2p_bench_place:vm()],
    %% a measurement fails after this time
    timeout_ms :: pos_integer()
}).
%% One node with many peers.
-record(star, {
    carrier :: atom(),
    hub :: barrel_p2p_bench_place:vm(),
    peers :: [barrel_p2p_bench_place:vm(), ...]
}).
%% A pair of QUIC endpoints without the BEAM.
-record(bare, {
    command :: barrel_p2p_bench_bare:command(),
    listener :: barrel_p2p_bench_bare:listener()
}).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Measures, reports, and halts this node.
-spec main() -> no_return().
main() ->
    {Pid, Monitor} = spawn_monitor(fun run/0),
    receive
        {'DOWN', Monitor, process, Pid, normal} -> halt(0);
        {'DOWN', Monitor, process, Pid, Reason} -> failed(Reason)
    end.

-spec failed(term()) -> no_return().
failed(Reason) ->
    print("~nbench: FAILED: ~ts~n", [explain(Reason)]),
    lists:foreach(
        fun(File) ->
            {ok, Text} = file:read_file(File),
            Tail = binary:part(Text, byte_size(Text), -min(byte_size(Text), 4000)),
            print("~n--- the end of ~ts~n~ts", [File, Tail])
        end,
        filelib:wildcard("*.log")
    ),
    halt(1).

explain({cannot_measure, What, Carrier, Reason}) ->
    io_lib:format("~ts could not be measured on ~w: ~tp", [What, Carrier, Reason]);
explain(Reason) ->
    io_lib:format("~tp", [Reason]).

%%%===================================================================
%%% The run
%%%===================================================================

run() ->
    Plan = plan(),
    {Started, Begin} = {calendar:universal_time(), erlang:monotonic_time(second)},
    {Veth, NoVeth} = veth(Plan),
    {Loopback, Datagram} = loopback(Plan),
    Links = [Sample || wanted(links, Plan), Sample <- links(Plan)],
    {OnPaths, Skipped} = paths(Plan),
    {Stuck, Paths} = lists:partition(fun({_, _, Metric, _}) -> Metric =:= stuck end, OnPaths),
    Samples = Veth ++ Loopback ++ Links ++ Paths,
    Run = #{
        started => Started,
        took_s => erlang:monotonic_time(second) - Begin,
        commit => os:getenv("BARREL_P2P_BENCH_COMMIT"),
        otp => erlang:system_info(otp_release),
        flags => os:getenv("BARREL_P2P_BENCH_FLAGS"),
        kernel => barrel_p2p_bench_usage:kernel(),
        processor => barrel_p2p_bench_usage:processor(),
        processors => erlang:system_info(logical_processors_available),
        load => barrel_p2p_bench_usage:load(),
        rounds => Plan#plan.rounds,
        run_ms => Plan#plan.run_ms,
        datagram => Datagram,
        skipped =>
            NoVeth ++ Skipped ++
                ["bare QUIC: barrel_bare was not built" || Plan#plan.bare =:= none, Loopback =/= []] ++
                [barrel_p2p_bench_report:scene_title(Scene) ++ ": " ++ What || {Scene, _, _, What} <- Stuck],
        scenes => scenes(Samples)
    },
    barrel_p2p_bench_report:write(
        Run,
        barrel_p2p_bench_figures:samples(Samples),
        os:getenv("BARREL_P2P_BENCH_OUT"),
        os:getenv("BARREL_P2P_BENCH_NAME")
    ).

plan() ->
    Plan =
        case os:getenv("BARREL_P2P_BENCH_QUICK") of
            "" -> full();
            _ -> quick()
        end,
    Plan#plan{
        carriers = [list_to_atom(C) || C <- words("BARREL_P2P_BENCH_CARRIERS")],
        only = words("BARREL_P2P_BENCH_ONLY"),
        rounds =
            case os:getenv("BARREL_P2P_BENCH_ROUNDS") of
                "" -> Plan#plan.rounds;
                Given -> list_to_integer(Given)
            end,
        bare =
            case os:getenv("BARREL_P2P_BENCH_BARE") of
                "" -> none;
                Program -> Program
            end
    }.

full() ->
    #plan{
        carriers = [], only = [], bare = none,
        rounds = 5, warm_ms = 250, run_ms = 1000,
        path_warm_ms = 1000, path_run_ms = 4000, losses = [0, 1, 3],
        idle_ms = 20000, links = 50
    }.

quick() ->
    #plan{
        carriers = [], only = [], bare = none,
        rounds = 2, warm_ms = 150, run_ms = 600,
        path_warm_ms = 500, path_run_ms = 1500, losses = [1],
        idle_ms = 3000, links = 8
    }.

words(Variable) ->
    string:lexemes(os:getenv(Variable), ",").

wanted(_Kind, #plan{only = []}) -> true;
wanted({Name, _, _}, #plan{only = Only}) -> lists:member(atom_to_list(Name), Only);
wanted(Name, #plan{only = Only}) -> lists:member(atom_to_list(Name), Only).

%% The scenes that have samples, each with its carriers. barrel_p2p comes first: ratios divide it by the others.
scenes(Samples) ->
    Order = [pinned, unpinned, loopback, {path, 0}, {path, 1}, {path, 3}, fair],
    [
        {Scene, Carriers}
     || Scene <- Order,
        Known <- [[Carrier || {S, Carrier, _, _} <- Samples, S =:= Scene]],
        Carriers <- [[C || C <- carrier_order(), lists:member(C, Known)]],
        Carriers =/= []
    ].

carrier_order() ->
    [barrel_p2p, barrel_p2p_token, barrel_p2p_nopoll, barrel_p2p_process, barrel_p2p_1452, barrel_p2p_cubic, barrel_p2p_bbr,
        barrel_p2p_relay, barrel_p2p_tcp, inet_tcp, inet_tcp_bbr, inet_tls, bare].

%%%===================================================================
%%% On a veth
%%%===================================================================

veth(Plan) ->
    Kinds = [Kind || Kind <- veth_kinds(), wanted(veth, Plan) orelse wanted(veth_name(Kind), Plan)],
    case Kinds =/= [] andalso barrel_p2p_bench_place:veth_unavailable() of
        false ->
            {lists:append([on_veth(Scene, Kinds, Plan) || Kinds =/= [], Scene <- veth_scenes(Plan)]), []};
        {true, Why} ->
            print("no veth: ~ts~n", [Why]),
            {[], ["on a veth: " ++ Why]}
    end.

veth_scenes(Plan) ->
    case [Scene || Scene <- [pinned, unpinned], wanted(Scene, Plan)] of
        [] -> [pinned, unpinned];
        Named -> Named
    end.

veth_kinds() ->
    [{calls, 1}, {calls, 16}, {calls, 256}, erpc, paced, {bulk, ?MIB, 1}, {peers, fan_out}, {peers, spread}, {peers, serial}].

veth_name({calls, Callers}) -> list_to_atom("calls" ++ integer_to_list(Callers));
veth_name(erpc) -> erpc;
veth_name(paced) -> paced;
veth_name({peers, Kind}) -> Kind;
veth_name({bulk, _, _}) -> veth_bulk.

on_veth(Scene, Kinds, Plan) ->
    print("~ts~n", [barrel_p2p_bench_report:scene_title(Scene)]),
    Carriers = [C || C <- Plan#plan.carriers, lists:member(C, [barrel_p2p, barrel_p2p_process, barrel_p2p_nopoll, inet_tcp, inet_tls])],
    WithPeers = [Kind || {peers, _} = Kind <- Kinds],
    barrel_p2p_bench_place:with_veth(fun
        (Places) when Scene =:= pinned ->
            Pinned = barrel_p2p_bench_place:pin(Places),
            OfPairs = alternate(Scene, Kinds -- WithPeers, Carriers, Pinned, Plan),
            OfPairs ++ alternate_stars(WithPeers, Carriers, Pinned, Plan);
        (Places) ->
            alternate(Scene, Kinds -- WithPeers, Carriers, Places, Plan)
    end).

%% Like `alternate/5', with a hub at the first place and its peers at the second.
alternate_stars(Kinds, Carriers, Places, #plan{rounds = Rounds} = Plan) ->
    case [start_star(Carrier, Places) || Carrier <- Carriers, star_kinds(Carrier, Kinds) =/= []] of
        [] ->
            [];
        Stars ->
            Samples = [run_round(N, star_steps(N, Stars, Kinds), Plan) || N <- lists:seq(1, Rounds)],
            lists:foreach(fun stop/1, Stars),
            [{pinned, Carrier, Metric, Value} || {Carrier, Metric, Value} <- lists:append(Samples)]
    end.

star_steps(Number, Stars, Kinds) ->
    [{Kind, Star} || Star <- rotate(Number, Stars), Kind <- star_kinds(carrier(Star), Kinds)].

star_kinds(Carrier, Kinds) ->
    [{peers, Kind} || Kind <- barrel_p2p_bench_peers:kinds(Carrier), lists:member({peers, Kind}, Kinds)].

start_star(Carrier, {HubPlace, PeerPlace}) ->
    Hub = barrel_p2p_bench_place:boot(HubPlace, Carrier, "hub", []),
    Peers = boot_batches(PeerPlace, Carrier, [], lists:seq(1, ?PEERS), []),
    lists:foreach(fun(Peer) -> connect_to(Peer, Hub) end, Peers),
    #star{carrier = Carrier, hub = Hub, peers = Peers}.

%% Measures each kind on all carriers, in rounds.
alternate(_Scene, [], _Carriers, _Places, _Plan) ->
    [];
alternate(Scene, Kinds, Carriers, Places, #plan{rounds = Rounds} = Plan) ->
    Pairs = [start_connected(Carrier, Places, "") || Carrier <- Carriers],
    Samples = [run_round(N, [{Kind, Pair} || Kind <- Kinds, Pair <- rotate(N, Pairs)], Plan) || N <- lists:seq(1, Rounds)],
    lists:foreach(fun stop/1, Pairs),
    [{Scene, Carrier, Metric, Value} || {Carrier, Metric, Value} <- lists:append(Samples)].

%% Returns the calls a second, their median time, and the processor time and the packets for each.
calls(Callers, PeriodMs, #pair{b = B, timeout_ms = Ms} = Pair, Plan) ->
    Servers = barrel_p2p_bench_place:call(B, barrel_p2p_bench_calls, start_servers, [Callers], Ms),
    Figures = call_servers(Servers, PeriodMs, Pair, Plan),
    ok = barrel_p2p_bench_place:call(B, barrel_p2p_bench_calls, stop_servers, [Servers], Ms),
    Figures.

call_servers(Servers, PeriodMs, #pair{a = A, timeout_ms = Ms} = Pair, Plan) ->
    At = fun(Vm, Function, Args) -> barrel_p2p_bench_place:call(Vm, barrel_p2p_bench_calls, Function, Args, Ms) end,
    Usage = fun() -> {cpu_nanos(Pair), barrel_p2p_bench_usage:packets(barrel_p2p_bench_place:os_pid(A))} end,
    #{first := Warm} = At(A, run, [Servers, PeriodMs, Plan#plan.warm_ms]),
    true = barrel_p2p_bench_place:call(A, erlang, exit, [Warm, kill], Ms),
    {Cpu0, Packets0} = Usage(),
    #{calls := Calls, micros := Micros, first := First} = At(A, run, [Servers, PeriodMs, Plan#plan.run_ms]),
    {Cpu1, Packets1} = Usage(),
    Median = quantile(0.5, At(A, times, [First])),
    {Calls * 1.0e6 / Micros, Median, (Cpu1 - Cpu0) / 1000 / Calls, (Packets1 - Packets0) / Calls}.

%%%===================================================================
%%% On loopback
%%%===================================================================

loopback(Plan) ->
    case lists:any(fun(Kind) -> wanted(Kind, Plan) end, [idle | kinds(barrel_p2p)]) of
        true -> on_loopback(Plan);
        false -> {[], 0}
    end.

on_loopback(Plan) ->
    Pairs = [start_pair(Carrier, loopback_places()) || Carrier <- Plan#plan.carriers],
    Whole = [Pair || #pair{carrier = C} = Pair <- Pairs, kinds() -- kinds(C) =:= []],
    Alone = idle(idle_cpu_alone, Whole, Plan),
    lists:foreach(fun connect/1, Pairs),
    Connected = idle(idle_cpu, Whole, Plan),
    Bare = start_bare(loopback_places(), Plan),
    Rounds = [run_round(N, loopback_steps(N, Pairs ++ Bare, Plan), Plan) || N <- lists:seq(1, Plan#plan.rounds)],
    Datagram = datagram(Pairs),
    lists:foreach(fun stop/1, Pairs ++ Bare),
    {[{loopback, C, M, V} || {C, M, V} <- lists:append([Alone, Connected | Rounds])], Datagram}.

loopback_places() ->
    Place = barrel_p2p_bench_place:loopback(),
    {Place, Place}.

loopback_steps(Number, Pairs, Plan) ->
    [
        {Kind, Pair}
     || Kind <- kinds(barrel_p2p),
        wanted(Kind, Plan),
        Pair <- rotate(Number, Pairs),
        lists:member(Kind, kinds(carrier(Pair)))
    ].

run_round(Number, Steps, Plan) ->
    print("round ~b of ~b: ", [Number, Plan#plan.rounds]),
    Samples = lists:append([measure(Kind, Number, Pair, Plan) || {Kind, Pair} <- Steps]),
    print("~n"),
    Samples.

%% Changes the order each round, so that no carrier always runs first or after the same carrier.
rotate(Number, Pairs) ->
    {Front, Back} = lists:split(Number rem length(Pairs), Pairs),
    case Number rem 2 of
        0 -> Back ++ Front;
        1 -> lists:reverse(Back ++ Front)
    end.

kinds() ->
    [
        rtt,
        rtt_links,
        rtt_computing,
        {messages, 16, 1},
        {messages, 16, 8},
        {messages, 1024, 1},
        {messages, 1024, 8},
        {bulk, ?MIB, 1},
        {bulk, ?MIB, 4},
        {bulk, 65536, 1},
        rtt_under_bulk,
        first_contact
    ].

kinds(barrel_p2p) -> kinds() ++ [turns];
kinds(barrel_p2p_nopoll) -> [rtt];
kinds(barrel_p2p_token) -> [first_contact];
kinds(barrel_p2p_process) -> [rtt, {messages, 16, 1}, {bulk, ?MIB, 1}, rtt_under_bulk];
kinds(barrel_p2p_1452) -> bulk_kinds();
kinds(barrel_p2p_bbr) -> bulk_kinds();
kinds(Carrier) when is_map_key(Carrier, ?TUNNELS) -> [rtt | bulk_kinds()];
%% Without loss, Cubic behaves like the default controller.
kinds(barrel_p2p_cubic) -> [];
kinds(bare) -> [rtt, rtt_under_bulk | bulk_kinds()];
kinds(_Carrier) -> kinds().

bulk_kinds() ->
    [{bulk, ?MIB, 1}, {bulk, ?MIB, 4}, {bulk, 65536, 1}].

%% Prints one dot for each measurement.
measure(Kind, Number, Pair, Plan) ->
    Carrier = carrier(Pair),
    try
        Samples = sample(Kind, Number, Pair, Plan),
        ok = check_path(Pair),
        print("."),
        [{Carrier, Metric, Value} || {Metric, Value} <- Samples]
    catch
        Class:Reason:Stack ->
            exit({cannot_measure, io_lib:format("~0p", [Kind]), Carrier, {Class, Reason, Stack}})
    end.

check_path(#pair{carrier = Carrier, a = A, b = B}) when is_map_key(Carrier, ?TUNNELS) ->
    barrel_p2p_bench_tunnels:check_path(A, B, maps:get(Carrier, ?TUNNELS));
check_path(_Pair) ->
    ok.

sample(rtt, _Number, #bare{} = Bare, Plan) ->
    Times = bare(["rtt"], Bare, Plan),
    quantiles(Times, rtt_p50, rtt_p99);
sample({bulk, Size, Senders}, _Number, #bare{} = Bare, Plan) ->
    #{bytes := Bytes, micros := Micros, cpu_micros := Cpu} =
        bare(["bulk", "--size", integer_to_list(Size), "--streams", integer_to_list(Senders)], Bare, Plan),
    bulk_samples(Size, Senders, Bytes, Micros, Cpu);
sample(rtt_under_bulk, _Number, #bare{} = Bare, Plan) ->
    #{max_ns := Max, count := Count} = Times = bare(["rtt_under_bulk", "--streams", "1"], Bare, Plan),
    quantiles(Times, rtt_bulk_p50, rtt_bulk_p99) ++
        [{rtt_bulk_max, Max / 1000}, {rtt_bulk_count, Count * 1000 / Plan#plan.run_ms}];
sample({calls, N}, _Number, Pair, Plan) ->
    {Rate, Median, Cpu, Packets} = calls(N, 0, Pair, Plan),
    [{{calls, N}, Rate}, {{call_p50, N}, Median}, {{cpu_per_call, N}, Cpu}, {{packets_per_call, N}, Packets}];
sample(erpc, _Number, #pair{b = B} = Pair, Plan) ->
    Nodes = lists:duplicate(?ERPC_CALLERS, barrel_p2p_bench_place:name(B)),
    {Rate, _, Cpu, _} = call_servers(Nodes, 0, Pair, Plan),
    [{erpc_calls, Rate}, {erpc_cpu, Cpu}];
sample({peers, Kind}, _Number, #star{hub = Hub, peers = Peers}, #plan{warm_ms = Warm, run_ms = Run}) ->
    barrel_p2p_bench_peers:sample(Kind, Hub, Peers, {Warm, Run});
sample(paced, _Number, Pair, Plan) ->
    {_, Median, Cpu, _} = calls(1, ?PACE_MS, Pair, Plan),
    [{paced_p50, Median}, {paced_cpu, Cpu}];
sample(rtt, _Number, Pair, Plan) ->
    Echo = at_b(Pair, start_echo, []),
    _ = at_a(Pair, round_trips, [[Echo], 0, Plan#plan.warm_ms]),
    Before = cpu_nanos(Pair),
    Times = at_a(Pair, round_trips, [[Echo], 0, Plan#plan.run_ms]),
    [{rtt_p50, quantile(0.5, Times)}, {rtt_p99, quantile(0.99, Times)}] ++
        [{cpu_per_rtt, (cpu_nanos(Pair) - Before) / 1000 / length(Times)} || Before =/= unknown];
sample(rtt_links, Number, #pair{carrier = Carrier, b = B} = Pair, #plan{warm_ms = Warm, run_ms = Run}) ->
    {Place, _} = loopback_places(),
    Others = boot_batches(Place, Carrier, [], [100 * Number + N || N <- lists:seq(2, ?LINKS)], []),
    Echoes = [call(Vm, start_echo, [], ?TIMEOUT_MS) || Vm <- [B | Others]],
    Median = fun(Some, WarmMs, RunMs) -> quantile(0.5, at_a(Pair, round_trips, [Some, WarmMs, RunMs])) end,
    Rotating = Median(Echoes, Warm, Run div 2),
    Each = [Median([Echo], Warm div 8, Run div 5) || Echo <- Echoes],
    lists:foreach(fun barrel_p2p_bench_place:stop/1, Others),
    [{rtt_links_worst, lists:max(Each)}, {rtt_links_rotating, Rotating}];
sample(rtt_computing, Number, Pair, Plan) ->
    Compute = fun(On) -> [ok, ok] = [at_a(Pair, compute, [On]), at_b(Pair, compute, [On])] end,
    _ = Compute(true),
    [{rtt_p50, Median} | _] = sample(rtt, Number, Pair, Plan),
    _ = Compute(false),
    [{rtt_computing, Median}];
sample(turns, Number, #pair{a = A, b = B} = Pair, Plan) ->
    Timing = fun(On) ->
        [barrel_p2p_bench_place:call(Vm, barrel_p2p_nif, dist_port_timing, [On], ?TIMEOUT_MS) || Vm <- [A, B]]
    end,
    _ = Timing(true),
    _ = [sample(Kind, Number, Pair, Plan) || Kind <- [rtt, {messages, 16, 8}, {messages, 1024, 8}, rtt_under_bulk]],
    {Calls, Long, Longest} = lists:unzip3(Timing(false)),
    [{turn_max, lists:max(Longest)}, {turns_long, barrel_p2p_bench_figures:per(1.0e6 * lists:sum(Long), lists:sum(Calls))}];
sample({messages, Size, Senders}, _Number, Pair, Plan) ->
    #{messages := Messages, micros := Micros, cpu_micros := Cpu} = flow(Size, Senders, Pair, Plan),
    [
        {{messages, Size, Senders}, Messages * 1.0e6 / Micros}
        | [
            {{cpu_per_message, Size, Senders}, barrel_p2p_bench_figures:per(Cpu, Messages)}
         || {Size, Senders} =:= {16, 1}
        ]
    ];
sample({bulk, Size, Senders}, _Number, Pair, Plan) ->
    #{bytes := Bytes, micros := Micros, cpu_micros := Cpu} = flow(Size, Senders, Pair, Plan),
    bulk_samples(Size, Senders, Bytes, Micros, Cpu);
sample(rtt_under_bulk, Number, Pair, Plan) ->
    sample({rtt_under_bulk, ?MIB}, Number, Pair, Plan);
sample({rtt_under_bulk, Size}, _Number, Pair, Plan) ->
    Sinks = at_b(Pair, start_sinks, [?BULK_SENDERS]),
    Echo = at_b(Pair, start_echo, []),
    ok = at_a(Pair, start_senders, [Sinks, Size]),
    #{bytes := _} = at_b(Pair, window, [Plan#plan.warm_ms, 1, []]),
    Times = at_a(Pair, round_trips, [[Echo], 0, Plan#plan.run_ms]),
    ok = at_a(Pair, stop_senders, [Pair#pair.timeout_ms]),
    [
        {rtt_bulk_p50, quantile(0.5, Times)},
        {rtt_bulk_p99, quantile(0.99, Times)},
        {rtt_bulk_max, quantile(1.0, Times)},
        {rtt_bulk_count, length(Times) * 1000 / Plan#plan.run_ms}
    ];
sample(first_contact, Number, #pair{carrier = Carrier} = Pair, _Plan) ->
    {Place, _} = loopback_places(),
    Fresh = barrel_p2p_bench_place:boot(Place, Carrier, "fresh" ++ integer_to_list(Number), []),
    {Micros, pong} = at_a(Pair, first_contact, [barrel_p2p_bench_place:name(Fresh)]),
    ok = barrel_p2p_bench_place:stop(Fresh),
    [{first_contact, Micros}].

%% Runs senders on A and sinks on B. Returns what B counts while the flow is steady.
flow(Size, Senders, Pair, Plan) ->
    Sinks = at_b(Pair, start_sinks, [Senders]),
    ok = at_a(Pair, start_senders, [Sinks, Size]),
    Window = at_b(Pair, window, [Plan#plan.warm_ms, Plan#plan.run_ms, os_pids(Pair)]),
    ok = at_a(Pair, stop_senders, [Pair#pair.timeout_ms]),
    Window.

bulk_samples(Size, Senders, Bytes, Micros, Cpu) ->
    Seconds =
        case Cpu of
            unknown -> unknown;
            _ -> Cpu / 1.0e6
        end,
    [
        {{bulk, Size, Senders}, Bytes / ?MIB * 1.0e6 / Micros}
        | [
            {{cpu_per_gib, Size, Senders}, barrel_p2p_bench_figures:per(Seconds, Bytes / (1024 * ?MIB))}
         || Size =:= ?MIB
        ]
    ].

%% Takes nanoseconds, returns microseconds.
quantile(Part, Sorted) ->
    barrel_p2p_bench_figures:quantile(Part, Sorted) / 1000.

quantiles(#{p50_ns := P50, p99_ns := P99}, Half, Most) ->
    [{Half, P50 / 1000}, {Most, P99 / 1000}].

datagram(Pairs) ->
    lists:max([
        0
        | [
            Mtu
         || #pair{carrier = barrel_p2p, a = A} <- Pairs,
            #{mtu := Mtu} <- barrel_p2p_bench_place:call(A, barrel_p2p_endpoint, links, [], ?TIMEOUT_MS)
        ]
    ]).

%%%===================================================================
%%% Idle nodes
%%%===================================================================

%% Processor time of both nodes, in ms per minute. Idle pairs do not disturb each other, so all are measured together.
idle(Metric, Pairs, Plan) ->
    case wanted(idle, Plan) of
        true -> idle_samples(Metric, Pairs, Plan#plan.idle_ms);
        false -> []
    end.

idle_samples(Metric, Pairs, Ms) ->
    print("~ts: ", [maps:get(title, barrel_p2p_bench_figures:row(Metric))]),
    %% let the work of connecting finish
    pause(?SETTLE_MS),
    Before = [cpu_nanos(Pair) || Pair <- Pairs],
    pause(Ms),
    After = [cpu_nanos(Pair) || Pair <- Pairs],
    print("~b s~n", [Ms div 1000]),
    [
        {Pair#pair.carrier, Metric, idle_rate(Used, Using, Ms)}
     || {Pair, Used, Using} <- lists:zip3(Pairs, Before, After)
    ].

cpu_nanos(Pair) ->
    barrel_p2p_bench_usage:cpu_nanos(os_pids(Pair)).

os_pids(#pair{a = A, b = B, relays = Relays}) ->
    [barrel_p2p_bench_place:os_pid(Vm) || Vm <- [A, B | Relays]].

idle_rate(unknown, _, _Ms) -> unknown;
idle_rate(_, unknown, _Ms) -> unknown;
idle_rate(Before, After, Ms) -> (After - Before) / 1.0e6 * 60000 / Ms.

%% Memory for each link of one node. The first links are not counted, because they allocate what all links share.
links(Plan) ->
    print("memory of ~b links: ", [Plan#plan.links]),
    Carriers = [C || C <- Plan#plan.carriers, lists:member(C, [barrel_p2p, inet_tcp, inet_tls])],
    Samples = lists:append([links(Carrier, Plan) || Carrier <- Carriers]) ++ bare_links(Plan),
    print("~n"),
    [{loopback, Carrier, Metric, Value} || {Carrier, Metric, Value} <- Samples ++ native(Samples)].

%% Native memory is the growth that the VM does not report. That also includes the slack of the VM's allocators,
%% so the same figure of inet_tcp, which has no native memory, is subtracted.
native(Samples) ->
    Unknown = fun(Carrier) ->
        [All - Vm || {C, link_memory, All} <- Samples, C =:= Carrier, {D, link_vm, Vm} <- Samples, D =:= Carrier]
    end,
    [{barrel_p2p, link_native, Ours - Theirs} || Ours <- Unknown(barrel_p2p), Theirs <- Unknown(inet_tcp)].

links(Carrier, #plan{links = Count}) ->
    {Place, _} = loopback_places(),
    Hub = barrel_p2p_bench_place:boot(Place, Carrier, "hub", []),
    Peers = boot_many(Place, Carrier, ?WARM_LINKS + Count),
    {Warm, Counted} = lists:split(?WARM_LINKS, Peers),
    lists:foreach(fun(Peer) -> connect_to(Peer, Hub) end, Warm),
    {All0, Vm0} = memory(Hub),
    lists:foreach(fun(Peer) -> connect_to(Peer, Hub) end, Counted),
    {All1, Vm1} = memory(Hub),
    Known = barrel_p2p_bench_place:call(Hub, erlang, nodes, [connected], ?TIMEOUT_MS),
    lists:foreach(fun barrel_p2p_bench_place:stop/1, [Hub | Peers]),
    print("."),
    case length(Known) of
        Enough when Enough >= length(Peers) ->
            [{Carrier, link_memory, (All1 - All0) / Count}, {Carrier, link_vm, (Vm1 - Vm0) / 1024 / Count}];
        Few ->
            exit({cannot_measure, "links", Carrier, {connected, Few, of_these, length(Peers)}})
    end.

%% Collects twice, because memory that the first collection frees returns to the system with a delay.
memory(Hub) ->
    pause(?SETTLE_MS),
    _ = vm_memory(Hub),
    pause(?SETTLE_MS),
    Vm = vm_memory(Hub),
    {barrel_p2p_bench_usage:private_kib(barrel_p2p_bench_place:os_pid(Hub)), Vm}.

vm_memory(Hub) ->
    barrel_p2p_bench_place:call(Hub, barrel_p2p_bench_node, memory, [], ?TIMEOUT_MS).

connect_to(Peer, Hub) ->
    true = barrel_p2p_bench_place:call(
        Peer, net_kernel, connect_node, [barrel_p2p_bench_place:name(Hub)], ?TIMEOUT_MS
    ).

%% Boots small VMs, ?BOOTS at a time.
boot_many(Place, Carrier, Count) ->
    Light = ["-hidden", "+S", "1:1", "+SDcpu", "1:1", "+SDio", "1", "+A", "1"],
    boot_batches(Place, Carrier, Light, lists:seq(1, Count), []).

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

bare_links(#plan{links = Count} = Plan) ->
    lists:append([
        begin
            #{links := Links, kib_before := Before, kib_after := After} =
                bare(["links", "--count", integer_to_list(Count)], Bare, Plan),
            stop(Bare),
            print("."),
            [{bare, link_memory, (After - Before) / Links}, {bare, link_native, (After - Before) / Links}]
        end
     || Bare <- start_bare(loopback_places(), Plan)
    ]).

%%%===================================================================
%%% On a path of 20 ms
%%%===================================================================

paths(Plan) ->
    case [Kind || Kind <- [lossy, path, fairness], wanted(Kind, Plan)] of
        [] ->
            {[], []};
        Kinds ->
            case barrel_p2p_bench_place:unavailable() of
                false ->
                    NoBbr = ["inet_tcp_bbr: this kernel has no BBR" || not barrel_p2p_bench_place:tcp_has("bbr")],
                    {lists:append([on_paths(Kind, Plan) || Kind <- Kinds]), NoBbr};
                {true, Why} ->
                    print("no path of 20 ms: ~ts~n", [Why]),
                    {[], ["on a path of 20 ms: " ++ Why]}
            end
    end.

on_paths(lossy, #plan{path_warm_ms = Warm, path_run_ms = Run} = Plan) ->
    print("~ts~n", [barrel_p2p_bench_report:scene_title({path, ?LOSSY})]),
    %% TLS is as slow as the TCP below it, and may get stuck.
    Carriers = path_carriers(Plan) -- [inet_tls],
    barrel_p2p_bench_place:with_path(path_settings(?LOSSY), fun(Places) ->
        alternate({path, ?LOSSY}, [{bulk, 65536, 1}], Carriers, Places, Plan#plan{warm_ms = Warm, run_ms = Run})
    end);
on_paths(path, Plan) ->
    lists:append([on_path(Loss, Plan) || Loss <- Plan#plan.losses]);
on_paths(fairness, Plan) ->
    print("beside one TCP flow: "),
    Samples = beside_tcp(Plan),
    print("~n"),
    Samples.

on_path(Loss, Plan) ->
    print("20 ms, ~b % lost: ", [Loss]),
    Samples = barrel_p2p_bench_place:with_path(path_settings(Loss), fun(Places) ->
        lists:append([path_samples(Carrier, Loss, Places, Plan) || Carrier <- path_carriers(Plan)])
    end),
    print("~n"),
    [{{path, Loss}, Carrier, Metric, Value} || {Carrier, Metric, Value} <- Samples].

path_settings(Loss) ->
    [{both, delay, 10}, {both, loss, Loss / 100}].

path_carriers(#plan{carriers = Carriers}) ->
    (Carriers -- [barrel_p2p_token, barrel_p2p_nopoll, barrel_p2p_process, barrel_p2p_1452 | maps:keys(?TUNNELS)]) ++
        [inet_tcp_bbr || lists:member(inet_tcp, Carriers), barrel_p2p_bench_place:tcp_has("bbr")].

path_samples(Carrier, Loss, Places, #plan{path_warm_ms = Warm, path_run_ms = Run} = Plan) ->
    Pair = start_connected(Carrier, Places, ""),
    Short = [{Kind, Plan#plan{warm_ms = Warm}} || Kind <- path_kinds(Carrier)],
    Long = [{Kind, Plan#plan{warm_ms = Warm, run_ms = Run}} || Kind <- path_bulk_kinds(Loss)],
    measure_each(Short ++ Long, Pair).

%% If another carrier gets stuck on the path, that is a result. If barrel_p2p does, the run fails.
measure_each([], Pair) ->
    stop(Pair),
    [];
measure_each([{Kind, Plan} | Kinds], #pair{carrier = Carrier} = Pair) ->
    try measure(Kind, 1, Pair, Plan) of
        Samples -> Samples ++ measure_each(Kinds, Pair)
    catch
        exit:{cannot_measure, _, _, _} when Carrier =/= barrel_p2p, Carrier =/= barrel_p2p_cubic, Carrier =/= barrel_p2p_bbr ->
            print("x"),
            kill(Pair),
            [{Carrier, stuck, lists:flatten(io_lib:format("~w on ~w: it got stuck", [Kind, Carrier]))}]
    end.

path_kinds(inet_tcp_bbr) -> [];
path_kinds(_Carrier) -> [rtt, {messages, 16, 1}].

%% Uses messages of 64 KiB: only complete messages are counted, and 1 MiB may take seconds.
path_bulk_kinds(?LOSSY) -> [{rtt_under_bulk, 65536}];
path_bulk_kinds(_Loss) -> [{bulk, 65536, 1}, {rtt_under_bulk, 65536}].

%% Each carrier in turn shares 50 Mbit/s with a bulk flow of inet_tcp. A fair share is 50 %. Two flows of
%% inet_tcp are measured for comparison.
beside_tcp(#plan{carriers = Carriers, path_warm_ms = Warm, path_run_ms = Run} = Plan) ->
    Long = Plan#plan{warm_ms = Warm, run_ms = Run + Run div 2},
    Settings = [{both, delay, 10}, {both, rate, 50000000}, {both, queue, 262144}],
    barrel_p2p_bench_place:with_path(Settings, fun(Places) ->
        lists:append([
            share(Carrier, Places, Long)
         || Carrier <- [barrel_p2p, barrel_p2p_cubic, barrel_p2p_bbr, inet_tcp], lists:member(Carrier, Carriers)
        ])
    end).

share(Carrier, Places, Plan) ->
    Pair = start_connected(Carrier, Places, ""),
    Tcp = start_connected(inet_tcp, Places, "tcp_"),
    {Pid, Monitor} = spawn_monitor(fun() -> exit({flow, measure({bulk, 65536, 1}, 1, Tcp, Plan)}) end),
    [{_, _, Ours} | _] = measure({bulk, 65536, 1}, 1, Pair, Plan),
    Theirs =
        receive
            {'DOWN', Monitor, process, Pid, {flow, [{_, _, Rate} | _]}} -> Rate;
            {'DOWN', Monitor, process, Pid, Reason} -> exit(Reason)
        end,
    stop(Tcp),
    stop(Pair),
    [{fair, Carrier, share, share_of(Ours, Theirs)}, {fair, Carrier, {bulk, 65536, 1}, Ours}].

share_of(Ours, Theirs) ->
    barrel_p2p_bench_figures:per(100 * Ours, Ours + Theirs).

%%%===================================================================
%%% Pairs
%%%===================================================================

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

start_connected(Carrier, Places, Prefix) ->
    Pair = start_pair(Carrier, Places, Prefix, ?PATH_TIMEOUT_MS),
    connect(Pair),
    Pair.

connect(#pair{carrier = Carrier, b = B} = Pair) ->
    case at_a(Pair, first_contact, [barrel_p2p_bench_place:name(B)]) of
        {_, pong} -> ok;
        {_, pang} -> exit({cannot_connect, Carrier})
    end.

%% Returns [] if the program was not built.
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

kill(#pair{a = A, b = B}) ->
    ok = barrel_p2p_bench_place:kill(A),
    ok = barrel_p2p_bench_place:kill(B).

stop(#pair{a = A, b = B, relays = Relays}) ->
    lists:foreach(fun barrel_p2p_bench_place:stop/1, [A, B | Relays]);
stop(#star{hub = Hub, peers = Peers}) ->
    lists:foreach(fun barrel_p2p_bench_place:stop/1, [Hub | Peers]);
stop(#bare{listener = Listener}) ->
    barrel_p2p_bench_bare:stop(Listener).

carrier(#pair{carrier = Carrier}) -> Carrier;
carrier(#star{carrier = Carrier}) -> Carrier;
carrier(#bare{}) -> bare.

bare(Arguments, #bare{command = Command, listener = Listener}, Plan) ->
    Times = ["--warm-ms", integer_to_list(Plan#plan.warm_ms), "--run-ms", integer_to_list(Plan#plan.run_ms)],
    barrel_p2p_bench_bare:measure(Command, Arguments ++ Times, Listener).

at_a(#pair{a = A, timeout_ms = Ms}, Function, Args) -> call(A, Function, Args, Ms).

at_b(#pair{b = B, timeout_ms = Ms}, Function, Args) -> call(B, Function, Args, Ms).

%% Waits longer than the timeout of the called function, so that its error arrives first.
call(Vm, Function, Args, TimeoutMs) ->
    barrel_p2p_bench_place:call(Vm, barrel_p2p_bench_node, Function, Args, TimeoutMs + TimeoutMs div 4).

%% Sleeps on purpose: a measurement lasts a fixed time.
pause(Ms) ->
    receive
    after Ms -> ok
    end.

print(Text) ->
    print(Text, []).

print(Format, Args) ->
    io:format(Format, Args).
