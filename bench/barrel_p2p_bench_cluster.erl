%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc `make cluster': measures a cluster of many small nodes on one machine.
%%%
%%% All nodes join at once, register names and call each other. Then a tenth of them is killed. The nodes
%%% share the processors of this machine, so the times show processor load and not network delay.
-module(barrel_p2p_bench_cluster).

%% API
-export([main/0, run/2, percentile/2, at_once/1, print/2]).
%% On the nodes
-export([bytes/0, count_handshakes/0, time_calls/1]).

-define(WITNESS, barrel_p2p_bench_witness).
-define(WAIT_MS, 900000).
%% The number of registrations that are made in sequence, each by another node.
-define(SERVICES, 40).
%% The time for the nodes to fill their views, and to return the memory of joining.
-define(IDLE_MS, 40000).

%% @doc Reads the flags `-nodes N', `-millicores N', `-full_mesh' and `-join_only'.
-spec main() -> no_return().
main() ->
    case has_flag(full_mesh) of
        true ->
            Installed = filename:join(code:priv_dir(barrel_p2p), "barrel_p2p_drop_in.args"),
            run(kernel_flags(Installed), fun report/1);
        false ->
            run([], fun report/1)
    end.

has_flag(Flag) ->
    init:get_argument(Flag) =/= error.

kernel_flags(File) ->
    {ok, Text} = file:read_file(File),
    Lines = string:lexemes(binary_to_list(Text), "\n"),
    lists:append([string:lexemes(Line, " ") || "-kernel " ++ _ = Line <- Lines]).

%% @doc Starts the nodes with these further arguments and without joining them, runs `Report', and halts.
-spec run(Args :: [string()], Report :: fun((barrel_p2p_test_cluster:cluster()) -> term())) -> no_return().
run(Args, Report) ->
    {ok, [[Text]]} = init:get_argument(nodes),
    N = list_to_integer(Text),
    case timer:tc(fun() -> barrel_p2p_test_cluster:start(N, options(Args)) end) of
        {Micros, {ok, Cluster}} ->
            print("~b nodes on ~b processors, OTP ~s", [N, erlang:system_info(logical_processors), erlang:system_info(otp_release)]),
            print("started within ~.1f s", [Micros / 1.0e6]),
            _ = Report(Cluster),
            ok = barrel_p2p_test_cluster:stop(Cluster),
            halt(0);
        {_, {error, Reason}} ->
            print("the nodes do not start: ~tp", [Reason]),
            halt(1)
    end.

options(MoreArgs) ->
    %% small VMs
    Args = ["+S", "1:1", "+SDcpu", "1:1", "+SDio", "1", "+A", "1", "+P", "4096", "+Q", "1024", "-boot", "no_dot_erlang"],
    #{
        join => false,
        dir => filename:absname("nodes"),
        timeout => ?WAIT_MS,
        args => Args ++ MoreArgs
    }.

%%%===================================================================
%%% What is measured
%%%===================================================================

report(Cluster) ->
    _ = on_all(Cluster, ?WITNESS, start, []),
    ok = maybe_starve(Cluster),
    measure_join(Cluster),
    case has_flag(join_only) of
        true -> report_losses(Cluster, []);
        false -> report_use(Cluster)
    end.

report_use(Cluster) ->
    timer:sleep(?IDLE_MS),
    report_memory(Cluster),
    measure_names_at_once(Cluster),
    measure_names_in_sequence(Cluster),
    measure_calls(Cluster),
    Victims = measure_kill(Cluster),
    report_losses(Cluster, Victims).

maybe_starve(Cluster) ->
    case init:get_argument(millicores) of
        {ok, [[Text]]} ->
            print("each node has ~s millicores", [Text]),
            barrel_p2p_bench_starve:limit(os_pids(Cluster), list_to_integer(Text));
        error ->
            ok
    end.

%% All nodes join at the same time through the first node.
measure_join(Cluster) ->
    [Contact | Others] = barrel_p2p_test_cluster:nodes(Cluster),
    Before = processor_ms(Cluster),
    Began = now_us(),
    _ = at_once([fun() -> ok = call(Cluster, Node, barrel_p2p, join, [Contact]) end || Node <- Others]),
    print_seconds("joined, each knows all", await_count(Cluster, members, length(Others), Began)),
    case has_flag(full_mesh) of
        true -> print_seconds("connected to all", await_count(Cluster, channels, length(Others), Began));
        false -> ok
    end,
    Busy = lists:zipwith(fun erlang:'-'/2, processor_ms(Cluster), Before),
    Handshakes = on_all(Cluster, ?MODULE, count_handshakes, []),
    print("until then, of a node           ~.1f handshakes accepted, max ~b; ~b ms of a processor, max ~b", [
        mean(Handshakes), lists:max(Handshakes), round(mean(Busy)), round(lists:max(Busy))
    ]).

report_memory(Cluster) ->
    {Resident, Private} = lists:unzip(lists:map(fun memory/1, os_pids(Cluster))),
    print("memory per node                 p50 ~.1f MiB, max ~.1f MiB, of which its own p50 ~.1f MiB", [
        percentile(50, Resident) / 1024, percentile(100, Resident) / 1024, percentile(50, Private) / 1024
    ]),
    Connected = lists:map(fun length/1, on_all(Cluster, erlang, nodes, [])),
    print("nodes() per node                p50 ~b, max ~b", [percentile(50, Connected), percentile(100, Connected)]).

measure_names_at_once(Cluster) ->
    Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    Began = now_us(),
    _ = at_once([fun() -> register_name(Cluster, Node, {each, Node}) end || Node <- Nodes]),
    print_seconds("a name of each, seen by all", await_count(Cluster, services, length(Nodes), Began)).

measure_names_in_sequence(Cluster) ->
    Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    Measure = fun(Number) ->
        Began = now_us(),
        ok = register_name(Cluster, lists:nth(Number rem length(Nodes) + 1, Nodes), {bench, Number}),
        [At - Began || At <- on_all(Cluster, ?WITNESS, await_service, [{bench, Number}])]
    end,
    print_milliseconds("register_service, seen by all", lists:flatmap(Measure, lists:seq(1, ?SERVICES))).

register_name(Cluster, Node, Name) ->
    Owner = call(Cluster, Node, erlang, whereis, [?WITNESS]),
    ok = call(Cluster, Node, barrel_p2p, register_service, [Name, Owner, #{}]).

%% Each node calls a random one, and all do so at the same time.
measure_calls(Cluster) ->
    Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    Call = fun(Node) ->
        [Peer] = pick(1, lists:delete(Node, Nodes)),
        call(Cluster, Node, ?MODULE, time_calls, [Peer])
    end,
    {First, Second} = lists:unzip(at_once([fun() -> Call(Node) end || Node <- Nodes])),
    print_milliseconds("a first call, all at once", First),
    print_milliseconds("the next call", Second).

measure_kill(Cluster) ->
    Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    Victims = pick(max(1, length(Nodes) div 10), Nodes),
    Began = now_us(),
    ok = barrel_p2p_test_cluster:kill_node(Cluster, Victims),
    Left = length(Nodes) - length(Victims) - 1,
    print_seconds("a tenth killed, seen by all", await_count(Cluster, members, Left, Began)),
    Victims.

report_losses(Cluster, Victims) ->
    Losses = lists:append(on_all(Cluster, ?WITNESS, losses, [])),
    False = [What || {What, Node, _Time} <- Losses, not lists:member(Node, Victims)],
    {Verdicts, Nodedowns} = lists:partition(fun(What) -> What =:= verdict end, False),
    print("for living nodes                ~b verdicts, ~b nodedowns", [length(Verdicts), length(Nodedowns)]).

%% Returns the time that each running node has needed.
await_count(Cluster, Kind, Count, Began) ->
    [At - Began || At <- on_all(Cluster, ?WITNESS, await_count, [Kind, Count])].

processor_ms(Cluster) ->
    [barrel_p2p_bench_usage:cpu_nanos([OsPid]) / 1.0e6 || OsPid <- os_pids(Cluster)].

os_pids(Cluster) ->
    [barrel_p2p_test_cluster:os_pid(Cluster, Node) || Node <- barrel_p2p_test_cluster:running(Cluster)].

%% Resident memory and its private part, in KiB.
memory(OsPid) ->
    {ok, Text} = file:read_file(filename:join(["/proc", OsPid, "status"])),
    {kib(Text, "VmRSS"), kib(Text, "RssAnon")}.

kib(Text, Key) ->
    {match, [Number]} = re:run(Text, [Key, ":\\s+([0-9]+) kB"], [{capture, all_but_first, list}]),
    list_to_integer(Number).

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% @doc How many handshakes have given this node a link, at either end.
-spec count_handshakes() -> non_neg_integer().
count_handshakes() ->
    #{handshakes := Handshakes} = barrel_p2p_endpoint:info(),
    proplists:get_value(accepted, Handshakes, 0).

%% @doc Calls a node twice, and returns the microseconds of each call.
-spec time_calls(node()) -> {First :: non_neg_integer(), Second :: non_neg_integer()}.
time_calls(Peer) ->
    {First, Peer} = timer:tc(erpc, call, [Peer, erlang, node, []]),
    {Second, Peer} = timer:tc(erpc, call, [Peer, erlang, node, []]),
    {First, Second}.

%% @doc Returns the time in ms, and the bytes that the socket has sent and received.
-spec bytes() -> {integer(), non_neg_integer(), non_neg_integer()}.
bytes() ->
    #{sent_bytes := Sent, received_bytes := Received} = barrel_p2p_endpoint:info(),
    {erlang:monotonic_time(millisecond), Sent, Received}.

%%%===================================================================
%%% Internal
%%%===================================================================

%% @doc The percentile by nearest rank.
-spec percentile(1..100, [number(), ...]) -> number().
percentile(Percent, Values) ->
    Sorted = lists:sort(Values),
    lists:nth(max(1, ceil(length(Sorted) * Percent / 100)), Sorted).

mean(Values) ->
    lists:sum(Values) / length(Values).

print_seconds(Title, Micros) ->
    Seconds = [percentile(Percent, Micros) / 1.0e6 || Percent <- [50, 99, 100]],
    print("~-32sp50 ~.2f s, p99 ~.2f s, max ~.2f s", [Title | Seconds]).

print_milliseconds(Title, Micros) ->
    Milliseconds = [percentile(Percent, Micros) / 1.0e3 || Percent <- [50, 99, 100]],
    print("~-32sp50 ~.2f ms, p99 ~.2f ms, max ~.2f ms", [Title | Milliseconds]).

pick(Count, Nodes) ->
    Shuffled = lists:sort([{rand:uniform(), Node} || Node <- Nodes]),
    [Node || {_, Node} <- lists:sublist(Shuffled, Count)].

%% The clock of `barrel_p2p_bench_witness'.
now_us() ->
    os:system_time(microsecond).

%% Fails after the time limit, because a node that lacks a member would wait for ever.
on_all(Cluster, Module, Function, Arguments) ->
    Call = fun(Node) ->
        {ok, Limit} = timer:exit_after(?WAIT_MS, {timeout, Node, Function, Arguments}),
        Result = call(Cluster, Node, Module, Function, Arguments),
        {ok, cancel} = timer:cancel(Limit),
        Result
    end,
    at_once([fun() -> Call(Node) end || Node <- barrel_p2p_test_cluster:running(Cluster)]).

call(Cluster, Node, Module, Function, Arguments) ->
    barrel_p2p_test_cluster:call(Cluster, Node, Module, Function, Arguments).

%% @doc Runs the functions in parallel, and returns their results in order.
-spec at_once([fun(() -> Result)]) -> [Result].
at_once(Funs) ->
    Running = [spawn_monitor(fun() -> exit({done, Fun()}) end) || Fun <- Funs],
    [
        receive
            {'DOWN', Monitor, process, Pid, {done, Result}} -> Result;
            {'DOWN', Monitor, process, Pid, Reason} -> error(Reason)
        end
     || {Pid, Monitor} <- Running
    ].

%% @doc Prints one line of a report.
-spec print(io:format(), [term()]) -> ok.
print(Format, Args) ->
    io:format("    " ++ Format ++ "~n", Args).
