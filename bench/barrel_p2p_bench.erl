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
%%% barrel_p2p_bench            the order of the run: scenes, rounds and kinds of measurement
%%%   _subject                  starts and stops what is measured: pairs, stars and bare pairs
%%%   _place                    starts nodes, on loopback or in a network namespace
%%%   _tunnels                  starts pairs whose link passes a relay or TCP
%%%   _pair                     the measurements of a pair with traffic
%%%   _idle                     processor time of idle pairs, and memory of idle links
%%%   _sleep                    the time of a wake, and memory of sleeping channels
%%%   _peers                    the measurements of one node with many peers
%%%   _busy                     what the load of some links costs the others
%%%   _serial, _profile         the time of a node that more processors cannot share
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

-include("barrel_p2p_bench.hrl").

%% API
-export([main/0, run_and_halt/1]).

%% The loss, in per cent, up to which bulk on a path is measured in rounds.
-define(LOSSY, 1).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Measures, reports, and halts this node.
-spec main() -> no_return().
main() ->
    run_and_halt(fun run/0).

%% @doc Runs a benchmark and halts this node. After a failure it prints the logs of the nodes.
-spec run_and_halt(fun(() -> term())) -> no_return().
run_and_halt(Run) ->
    {Pid, Monitor} = spawn_monitor(Run),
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
    {Busy, NoBusy} = busy(Plan),
    {Serial, NoSerial} = serial(Plan),
    {Loopback, Datagram} = loopback(Plan),
    Links = links(Plan) ++ wakes(Plan) ++ asleep(Plan),
    {OnPaths, Skipped} = paths(Plan),
    {Stuck, Paths} = lists:partition(fun({_, _, Metric, _}) -> Metric =:= stuck end, OnPaths),
    Samples = Veth ++ Busy ++ Serial ++ Loopback ++ Links ++ Paths,
    Run = #{
        started => Started,
        took_s => erlang:monotonic_time(second) - Begin,
        commit => os:getenv("BARREL_P2P_BENCH_COMMIT"),
        otp => erlang:system_info(otp_release),
        flags => os:getenv("BARREL_P2P_BENCH_FLAGS"),
        kernel => barrel_p2p_bench_usage:kernel(),
        buffers => os:getenv("BARREL_P2P_BENCH_BUFFERS"),
        processor => barrel_p2p_bench_usage:processor(),
        processors => erlang:system_info(logical_processors_available),
        load => barrel_p2p_bench_usage:load(),
        rounds => Plan#plan.rounds,
        run_ms => Plan#plan.run_ms,
        datagram => Datagram,
        skipped =>
            NoVeth ++ NoBusy ++ NoSerial ++ Skipped ++ skipped_bare(Loopback, Plan) ++
                [barrel_p2p_bench_report:scene_title(Scene) ++ ": " ++ What || {Scene, _, _, What} <- Stuck],
        scenes => scenes(Samples)
    },
    barrel_p2p_bench_report:write(
        Run,
        barrel_p2p_bench_figures:samples(Samples),
        os:getenv("BARREL_P2P_BENCH_OUT"),
        os:getenv("BARREL_P2P_BENCH_NAME")
    ).

skipped_bare([_ | _], #plan{bare = none}) -> ["bare QUIC: barrel_bare was not built"];
skipped_bare(_Loopback, _Plan) -> [].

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
    Order = [pinned, unpinned, busy, loopback, {path, 0}, {path, 1}, {path, 3}, fair],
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
%%% Rounds
%%%===================================================================

%% Measures each kind on all carriers, in rounds.
alternate_pairs(_Scene, [], _Carriers, _Places, _Plan) ->
    [];
alternate_pairs(_Scene, _Kinds, [], _Places, _Plan) ->
    [];
alternate_pairs(Scene, Kinds, Carriers, Places, Plan) ->
    Pairs = [barrel_p2p_bench_subject:start_connected(Carrier, Places, "") || Carrier <- Carriers],
    Steps = fun(Rotated) -> [{Kind, Pair} || Kind <- Kinds, Pair <- Rotated] end,
    alternate(Scene, Pairs, Steps, Plan).

%% Runs all rounds, then stops the subjects. `Steps' gets the subjects in the order of a round, and
%% returns the measurements of that round as `{Kind, Subject}'.
alternate(Scene, Subjects, Steps, #plan{rounds = Rounds} = Plan) ->
    Samples = [run_round(N, Steps(rotate(N, Subjects)), Plan) || N <- lists:seq(1, Rounds)],
    lists:foreach(fun barrel_p2p_bench_subject:stop/1, Subjects),
    [{Scene, Carrier, Metric, Value} || {Carrier, Metric, Value} <- lists:append(Samples)].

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

%% Prints one dot for each measurement.
measure(Kind, Number, Subject, Plan) ->
    Carrier = barrel_p2p_bench_subject:carrier(Subject),
    try
        Samples = sample(Kind, Number, Subject, Plan),
        ok = barrel_p2p_bench_subject:check_path(Subject),
        print("."),
        [{Carrier, Metric, Value} || {Metric, Value} <- Samples]
    catch
        Class:Reason:Stack ->
            exit({cannot_measure, io_lib:format("~0p", [Kind]), Carrier, {Class, Reason, Stack}})
    end.

sample({peers, Kind}, _Number, #star{hub = Hub, peers = Peers}, Plan) ->
    barrel_p2p_bench_peers:sample(Kind, Hub, Peers, {Plan#plan.warm_ms, Plan#plan.run_ms});
sample({busy, Kind}, _Number, Subject, Plan) ->
    barrel_p2p_bench_busy:sample(Kind, Subject, Plan);
sample({serial, Kind}, _Number, Star, Plan) ->
    barrel_p2p_bench_serial:sample(Kind, Star, Plan);
sample(Kind, Number, Pair, Plan) ->
    barrel_p2p_bench_pair:sample(Kind, Number, Pair, Plan).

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
    OfPairs = [{calls, 1}, {calls, 16}, {calls, 256}, erpc, paced, {bulk, ?MIB, 1}],
    OfPairs ++ [{peers, Kind} || Kind <- barrel_p2p_bench_peers:kinds(barrel_p2p)].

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
            OfPairs = alternate_pairs(Scene, Kinds -- WithPeers, Carriers, Pinned, Plan),
            OfPairs ++ alternate_stars(WithPeers, Carriers, Pinned, Plan);
        (Places) ->
            alternate_pairs(Scene, Kinds -- WithPeers, Carriers, Places, Plan)
    end).

%% Like `alternate_pairs/5', with a hub at the first place and its peers at the second.
alternate_stars(Kinds, Carriers, Places, Plan) ->
    case [Carrier || Carrier <- Carriers, star_kinds(Carrier, Kinds) =/= []] of
        [] ->
            [];
        Measured ->
            Stars = [barrel_p2p_bench_subject:start_star(Carrier, Places, ?PEERS) || Carrier <- Measured],
            alternate(pinned, Stars, fun(Rotated) -> star_steps(Rotated, Kinds) end, Plan)
    end.

star_steps(Stars, Kinds) ->
    [{Kind, Star} || #star{carrier = Carrier} = Star <- Stars, Kind <- star_kinds(Carrier, Kinds)].

star_kinds(Carrier, Kinds) ->
    [{peers, Kind} || Kind <- barrel_p2p_bench_peers:kinds(Carrier), lists:member({peers, Kind}, Kinds)].

%%%===================================================================
%%% With busy peers
%%%===================================================================

busy(#plan{carriers = All} = Plan) ->
    Carriers = [C || C <- All, lists:member(C, [barrel_p2p, inet_tcp, inet_tls])],
    case wanted_of(busy, barrel_p2p_bench_busy:kinds(), Plan) of
        [_ | _] = Kinds when Carriers =/= [] ->
            with_veth_or_skip("busy peers", false, fun(Places) ->
                lists:append([alternate_busy(Kind, Carriers, Places, Plan) || Kind <- Kinds])
            end);
        _ ->
            {[], []}
    end.

alternate_busy(Kind, Carriers, Places, Plan) ->
    print("~s~n", [Kind]),
    Subjects = [barrel_p2p_bench_busy:start(Kind, Carrier, Places) || Carrier <- Carriers],
    alternate(busy, Subjects, fun(Rotated) -> [{{busy, Kind}, One} || One <- Rotated] end, Plan).

serial(Plan) ->
    Kinds = wanted_of(serial, barrel_p2p_bench_serial:kinds(), Plan),
    case Kinds =/= [] andalso lists:member(barrel_p2p, Plan#plan.carriers) of
        true ->
            with_veth_or_skip("serial time", barrel_p2p_bench_profile:unavailable(), fun(Places) ->
                print("serial time~n"),
                Steps = fun([Star]) -> [{{serial, Kind}, Star} || Kind <- Kinds] end,
                alternate(busy, [barrel_p2p_bench_serial:start(Places)], Steps, Plan)
            end);
        false ->
            {[], []}
    end.

wanted_of(Group, Kinds, Plan) ->
    [Kind || Kind <- Kinds, wanted(Group, Plan) orelse wanted(Kind, Plan)].

%% Returns the samples, and what was skipped.
with_veth_or_skip(Title, {true, Why}, _Measure) ->
    {[], [Title ++ ": " ++ Why]};
with_veth_or_skip(Title, false, Measure) ->
    case barrel_p2p_bench_place:veth_unavailable() of
        false -> {barrel_p2p_bench_place:with_veth(Measure), []};
        Unavailable -> with_veth_or_skip(Title, Unavailable, Measure)
    end.

%%%===================================================================
%%% On loopback
%%%===================================================================

loopback(Plan) ->
    case lists:any(fun(Kind) -> wanted(Kind, Plan) end, [idle | kinds(barrel_p2p)]) of
        true -> on_loopback(Plan);
        false -> {[], 0}
    end.

on_loopback(Plan) ->
    Places = loopback_places(),
    Pairs = [barrel_p2p_bench_subject:start_pair(Carrier, Places) || Carrier <- Plan#plan.carriers],
    Whole = [Pair || #pair{carrier = C} = Pair <- Pairs, kinds() -- kinds(C) =:= []],
    Alone = idle(idle_cpu_alone, Whole, Plan),
    lists:foreach(fun barrel_p2p_bench_subject:connect/1, Pairs),
    Connected = idle(idle_cpu, Whole, Plan),
    Bare = barrel_p2p_bench_subject:start_bare(Places, Plan),
    Rounds = [run_round(N, loopback_steps(N, Pairs ++ Bare, Plan), Plan) || N <- lists:seq(1, Plan#plan.rounds)],
    Datagram = barrel_p2p_bench_pair:datagram(Pairs),
    lists:foreach(fun barrel_p2p_bench_subject:stop/1, Pairs ++ Bare),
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
        lists:member(Kind, kinds(barrel_p2p_bench_subject:carrier(Pair)))
    ].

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

%%%===================================================================
%%% Idle nodes
%%%===================================================================

idle(Metric, Pairs, Plan) ->
    case wanted(idle, Plan) of
        true -> barrel_p2p_bench_idle:sample_cpu(Metric, Pairs, Plan#plan.idle_ms);
        false -> []
    end.

links(Plan) ->
    case wanted(links, Plan) of
        true -> barrel_p2p_bench_idle:sample_links(Plan);
        false -> []
    end.

wakes(Plan) ->
    case wanted(wake, Plan) of
        true -> barrel_p2p_bench_sleep:sample_wakes(loopback, loopback_places(), Plan);
        false -> []
    end.

asleep(Plan) ->
    case wanted(asleep, Plan) of
        true -> barrel_p2p_bench_sleep:sample_memory(Plan);
        false -> []
    end.

%%%===================================================================
%%% On a path of 20 ms
%%%===================================================================

paths(Plan) ->
    case [Kind || Kind <- [clean, lossy, path, path_wake, fairness], wanted(Kind, Plan)] of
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

on_paths(clean, Plan) ->
    alternate_path_bulk(0, path_carriers(Plan), Plan);
on_paths(lossy, Plan) ->
    %% TLS is as slow as the TCP below it, and may get stuck.
    alternate_path_bulk(?LOSSY, path_carriers(Plan) -- [inet_tls], Plan);
on_paths(path, Plan) ->
    lists:append([on_path(Loss, Plan) || Loss <- Plan#plan.losses]);
on_paths(path_wake, Plan) ->
    OnPath = Plan#plan{carriers = path_carriers(Plan)},
    barrel_p2p_bench_place:with_path(path_settings(0), fun(Places) ->
        barrel_p2p_bench_sleep:sample_wakes({path, 0}, Places, OnPath)
    end);
on_paths(fairness, Plan) ->
    print("beside one TCP flow: "),
    Samples = beside_tcp(Plan),
    print("~n"),
    Samples.

alternate_path_bulk(Loss, Carriers, #plan{path_warm_ms = Warm, path_run_ms = Run} = Plan) ->
    print("~ts~n", [barrel_p2p_bench_report:scene_title({path, Loss})]),
    barrel_p2p_bench_place:with_path(path_settings(Loss), fun(Places) ->
        Long = Plan#plan{warm_ms = Warm, run_ms = Run},
        alternate_pairs({path, Loss}, [{bulk, 65536, 1}], Carriers, Places, Long)
    end).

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
    Pair = barrel_p2p_bench_subject:start_connected(Carrier, Places, ""),
    Short = [{Kind, Plan#plan{warm_ms = Warm}} || Kind <- path_kinds(Carrier)],
    Long = [{Kind, Plan#plan{warm_ms = Warm, run_ms = Run}} || Kind <- path_bulk_kinds(Loss)],
    measure_each(Short ++ Long, Pair).

%% If another carrier gets stuck on the path, that is a result. If barrel_p2p does, the run fails.
measure_each([], Pair) ->
    barrel_p2p_bench_subject:stop(Pair),
    [];
measure_each([{Kind, Plan} | Kinds], #pair{carrier = Carrier} = Pair) ->
    try measure(Kind, 1, Pair, Plan) of
        Samples -> Samples ++ measure_each(Kinds, Pair)
    catch
        exit:{cannot_measure, _, _, _} when Carrier =/= barrel_p2p, Carrier =/= barrel_p2p_cubic, Carrier =/= barrel_p2p_bbr ->
            print("x"),
            barrel_p2p_bench_subject:kill(Pair),
            [{Carrier, stuck, lists:flatten(io_lib:format("~w on ~w: it got stuck", [Kind, Carrier]))}]
    end.

path_kinds(inet_tcp_bbr) -> [];
path_kinds(_Carrier) -> [rtt, {messages, 16, 1}].

%% Uses messages of 64 KiB: only complete messages are counted, and 1 MiB may take seconds.
path_bulk_kinds(Loss) when Loss =< ?LOSSY -> [{rtt_under_bulk, 65536}];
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
    Pair = barrel_p2p_bench_subject:start_connected(Carrier, Places, ""),
    Tcp = barrel_p2p_bench_subject:start_connected(inet_tcp, Places, "tcp_"),
    {Pid, Monitor} = spawn_monitor(fun() -> exit({flow, measure({bulk, 65536, 1}, 1, Tcp, Plan)}) end),
    [{_, _, Ours} | _] = measure({bulk, 65536, 1}, 1, Pair, Plan),
    Theirs =
        receive
            {'DOWN', Monitor, process, Pid, {flow, [{_, _, Rate} | _]}} -> Rate;
            {'DOWN', Monitor, process, Pid, Reason} -> exit(Reason)
        end,
    barrel_p2p_bench_subject:stop(Tcp),
    barrel_p2p_bench_subject:stop(Pair),
    [{fair, Carrier, share, share_of(Ours, Theirs)}, {fair, Carrier, {bulk, 65536, 1}, Ours}].

share_of(Ours, Theirs) ->
    barrel_p2p_bench_figures:per(100 * Ours, Ours + Theirs).

%%%===================================================================
%%% Output
%%%===================================================================

print(Text) ->
    print(Text, []).

print(Format, Args) ->
    io:format(Format, Args).
