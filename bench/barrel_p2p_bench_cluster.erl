%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc `make cluster': measures a cluster of many small nodes on one machine.
%%%
%%% Prints the time until all nodes have joined, the time until all see a registration, and for
%%% each node its memory and its number of channels. All nodes share the
%%% processors of this machine, so the times show processor load and not network delay.
-module(barrel_p2p_bench_cluster).

%% API
-export([main/0, run/2, percentile/2, at_once/1, print/2]).
%% On the nodes
-export([watch/0, seen/2, bytes/0, work/0]).

-define(WAIT_MS, 300000).
%% The number of registrations. They are made in sequence, each by another node.
-define(SERVICES, 40).
%% The time for the nodes to return the memory of joining.
-define(IDLE_MS, 40000).

%% @doc The number of nodes is the value of `-nodes'.
-spec main() -> no_return().
main() ->
    run([], fun report/1).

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
    Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    measure_join(Cluster, Nodes),
    measure_registration(Cluster, Nodes),
    timer:sleep(?IDLE_MS),
    Memory = [memory(barrel_p2p_test_cluster:os_pid(Cluster, Node)) || Node <- Nodes],
    print("memory per node                 p50 ~.1f MiB, max ~.1f MiB, of which its own p50 ~.1f MiB", [
        percentile(50, [Rss || {Rss, _} <- Memory]) / 1024,
        percentile(100, [Rss || {Rss, _} <- Memory]) / 1024,
        percentile(50, [Anon || {_, Anon} <- Memory]) / 1024
    ]),
    Connected = [length(call(Cluster, Node, erlang, nodes, [])) || Node <- Nodes],
    print("nodes() per node                p50 ~b, max ~b", [percentile(50, Connected), percentile(100, Connected)]).

%% All nodes join at the same time through the first node.
measure_join(Cluster, [Seed | Others] = Nodes) ->
    Before = [call(Cluster, Node, ?MODULE, work, []) || Node <- Nodes],
    Began = erlang:monotonic_time(microsecond),
    [ok = call(Cluster, Node, barrel_p2p, join, [Seed]) || Node <- Others],
    Times = at_once([fun() -> await_members(Cluster, Node, Nodes, Began) end || Node <- Nodes]),
    print("joined, each knows all          p50 ~.2f s, p99 ~.2f s, max ~.2f s", seconds(Times)),
    After = [call(Cluster, Node, ?MODULE, work, []) || Node <- Nodes],
    {Accepted, Busy} = lists:unzip([{B - A, T - S} || {{A, S}, {B, T}} <- lists:zip(Before, After)]),
    print("until then, of a node           ~.1f handshakes accepted, max ~b; ~b ms of a processor, max ~b", [
        lists:sum(Accepted) / length(Nodes), lists:max(Accepted), lists:sum(Busy) div length(Nodes), lists:max(Busy)
    ]).

await_members(Cluster, Node, Nodes, Began) ->
    ok = barrel_p2p_test_cluster:await(Cluster, Node, {barrel_p2p_test_node, knows, [Nodes]}, ?WAIT_MS),
    erlang:monotonic_time(microsecond) - Began.

%% Timestamps of different nodes are comparable, because all run on one machine.
measure_registration(Cluster, Nodes) ->
    Watchers = [{Node, call(Cluster, Node, ?MODULE, watch, [])} || Node <- Nodes],
    Names = [{bench, Number} || Number <- lists:seq(1, ?SERVICES)],
    Times = lists:append([measure_registration(Cluster, Name, nth(Number, Watchers), Watchers) || {bench, Number} = Name <- Names]),
    print("register_service, seen by all   p50 ~.2f ms, p99 ~.2f ms, max ~.2f ms", milliseconds(Times)).

measure_registration(Cluster, Name, {By, Service}, Watchers) ->
    Began = erlang:system_time(microsecond),
    ok = call(Cluster, By, barrel_p2p, register_service, [Name, Service, #{}]),
    at_once([fun() -> call(Cluster, Node, ?MODULE, seen, [Watcher, Name]) - Began end || {Node, Watcher} <- Watchers]).

nth(Number, List) ->
    lists:nth((Number - 1) rem length(List) + 1, List).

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

%% @doc Starts a process that records when each service appears.
-spec watch() -> pid().
watch() ->
    Pid = spawn(fun() -> record_arrivals(#{}, []) end),
    ok = barrel_p2p:subscribe_services(Pid),
    Pid.

record_arrivals(Seen, Waiting) ->
    receive
        {barrel_p2p_service_event, {service_registered, Name, _Node}} ->
            At = erlang:system_time(microsecond),
            {Met, Others} = lists:partition(fun({Wanted, _}) -> Wanted =:= Name end, Waiting),
            _ = [From ! {self(), At} || {_, From} <- Met],
            record_arrivals(Seen#{Name => At}, Others);
        {barrel_p2p_service_event, _} ->
            record_arrivals(Seen, Waiting);
        {seen, Name, From} when is_map_key(Name, Seen) ->
            From ! {self(), maps:get(Name, Seen)},
            record_arrivals(Seen, Waiting);
        {seen, Name, From} ->
            record_arrivals(Seen, [{Name, From} | Waiting])
    end.

%% @doc Waits for a service, and returns the system time at which it appeared, in microseconds.
-spec seen(Watcher :: pid(), Name :: term()) -> integer().
seen(Watcher, Name) ->
    Watcher ! {seen, Name, self()},
    receive
        {Watcher, At} -> At
    after ?WAIT_MS -> error({not_seen, Name})
    end.

%% @doc How many handshakes this node has accepted, and the processor time that it has used, in ms.
-spec work() -> {non_neg_integer(), non_neg_integer()}.
work() ->
    #{handshakes := Handshakes} = barrel_p2p_endpoint:info(),
    {Busy, _} = erlang:statistics(runtime),
    {proplists:get_value(accepted, Handshakes, 0), Busy}.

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

seconds(Micros) -> [percentile(P, Micros) / 1.0e6 || P <- [50, 99, 100]].

milliseconds(Micros) -> [percentile(P, Micros) / 1.0e3 || P <- [50, 99, 100]].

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
