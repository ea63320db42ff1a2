%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures services: registration, lookup, propagation and memory.
-module(barrel_p2p_bench_services).

-export([main/0]).
%% For the other benchmarks of applications
-export([main/1]).
%% On the nodes
-export([latencies/1, at_once/1, lookups/1, fill/2, has/1, memory/0]).

-define(REGISTRATIONS, 5000).
-define(AT_ONCE, 1000).
-define(NAMES, 1000).
-define(LOOKUPS, 1000000).
%% Services on each of two nodes.
-define(SERVICES, 50000).
-define(WAIT_MS, 300000).

-spec main() -> no_return().
main() ->
    main(fun run/0).

%% @doc Runs a benchmark and ends the VM.
-spec main(fun(() -> term())) -> no_return().
main(Run) ->
    try
        true = code:add_patha(os:getenv("BARREL_P2P_BENCH_EBIN")),
        Run(),
        halt(0)
    catch
        Class:Reason:Stack ->
            io:format(standard_error, "~p~n", [{Class, Reason, Stack}]),
            halt(1)
    end.

run() ->
    {ok, Cluster} = barrel_p2p_test_cluster:start(3),
    [A, B, C] = barrel_p2p_test_cluster:nodes(Cluster),
    Call = fun(Node, Function, Arguments) ->
        barrel_p2p_test_cluster:call(Cluster, Node, ?MODULE, Function, Arguments)
    end,
    io:format("Erlang/OTP ~s, ~p schedulers~n~n", [erlang:system_info(otp_release), erlang:system_info(schedulers)]),
    _ = Call(A, latencies, [?REGISTRATIONS]),
    {P50, P99, Max} = Call(A, latencies, [?REGISTRATIONS]),
    io:format("one registration after the other: p50 ~p us, p99 ~p us, max ~p us~n", [P50, P99, Max]),
    io:format("~p registrations at once: ~p us together~n~n", [?AT_ONCE, Call(A, at_once, [?AT_ONCE])]),
    [io:format("~-36s ~6.1f ns~n", [What, Ns]) || {What, Ns} <- Call(A, lookups, [?LOOKUPS])],
    Before = Call(A, memory, []),
    Start = erlang:monotonic_time(millisecond),
    Fillers = [spawn_monitor(fun() -> Call(Node, fill, [Node, ?SERVICES]) end) || Node <- [B, C]],
    _ = [
        receive
            {'DOWN', Monitor, process, Pid, Reason} -> normal = Reason
        end
     || {Pid, Monitor} <- Fillers
    ],
    Written = erlang:monotonic_time(millisecond),
    ok = barrel_p2p_test_cluster:await(Cluster, A, {?MODULE, has, [2 * ?SERVICES]}, ?WAIT_MS),
    Seen = erlang:monotonic_time(millisecond),
    io:format("~n~p services of two nodes: registered after ~p ms, on the third node ~p ms later~n", [
        2 * ?SERVICES, Written - Start, max(0, Seen - Written)
    ]),
    After = Call(A, memory, []),
    [
        io:format("~-36s ~6.1f MiB more, ~6.1f MiB in all~n", [What, (maps:get(What, After) - maps:get(What, Before)) / 1048576, maps:get(What, After) / 1048576])
     || What <- [tables, erlang, resident]
    ],
    ok = barrel_p2p_test_cluster:stop(Cluster),
    ok = barrel_p2p_bench_names:run(),
    ok = barrel_p2p_bench_maps:run().

%%%===================================================================
%%% On the nodes
%%%===================================================================

latencies(Number) ->
    Names = [{latency, N} || N <- lists:seq(1, Number)],
    Took = lists:sort([time_us(fun() -> ok = barrel_p2p:register_service(Name) end) || Name <- Names]),
    _ = [ok = barrel_p2p:unregister_service(Name) || Name <- Names],
    {lists:nth(Number div 2, Took), lists:nth(Number * 99 div 100, Took), lists:last(Took)}.

at_once(Number) ->
    Holder = whereis(init),
    Took = time_us(fun() ->
        Writers = [spawn_monitor(fun() -> ok = barrel_p2p:register_service({at_once, N}, Holder, #{}) end) || N <- lists:seq(1, Number)],
        [
            receive
                {'DOWN', Monitor, process, Pid, normal} -> ok
            end
         || {Pid, Monitor} <- Writers
        ]
    end),
    _ = [ok = barrel_p2p:unregister_service({at_once, N}) || N <- lists:seq(1, Number)],
    Took.

%% Nanoseconds for each lookup, including the loop. All tables hold the same names.
lookups(Number) ->
    Names = [{name, N} || N <- lists:seq(1, ?NAMES)],
    Table = ets:new(bare, [{read_concurrency, true}]),
    %% `global' allows only one name for each process
    Holders = [{Name, spawn(fun hold/0)} || Name <- Names],
    _ = [
        begin
            true = ets:insert(Table, {Name, Pid}),
            ok = barrel_p2p:register_service(Name, Pid, #{}),
            yes = global:register_name(Name, Pid)
        end
     || {Name, Pid} <- Holders
    ],
    Rounds = Number div ?NAMES,
    Measured = [
        {What, 1000 * time_us(fun() -> repeat(Rounds, Names, Lookup) end) / Number}
     || {What, Lookup} <- [
            {"ets:lookup", fun(Name) -> [{_, Pid}] = ets:lookup(Table, Name), true = is_pid(Pid) end},
            {"barrel_p2p:whereis_service", fun(Name) -> {ok, Pid} = barrel_p2p:whereis_service(Name), true = is_pid(Pid) end},
            {"barrel_p2p:whereis_name", fun(Name) -> true = is_pid(barrel_p2p:whereis_name(Name)) end},
            {"global:whereis_name", fun(Name) -> true = is_pid(global:whereis_name(Name)) end}
        ]
    ],
    _ = [
        begin
            ok = barrel_p2p:unregister_service(Name),
            _ = global:unregister_name(Name),
            exit(Pid, kill)
        end
     || {Name, Pid} <- Holders
    ],
    Measured.

hold() ->
    receive
        never -> ok
    end.

repeat(0, _Names, _Lookup) ->
    ok;
repeat(Rounds, Names, Lookup) ->
    lists:foreach(Lookup, Names),
    repeat(Rounds - 1, Names, Lookup).

%% Uses 100 writers, because each registration waits for its result.
fill(Node, Number) ->
    Holder = whereis(init),
    Writer = fun(First) ->
        [ok = barrel_p2p:register_service({Node, N}, Holder, #{number => N}) || N <- lists:seq(First, Number, 100)]
    end,
    Writers = [spawn_monitor(fun() -> Writer(First) end) || First <- lists:seq(1, 100)],
    _ = [
        receive
            {'DOWN', Monitor, process, Pid, Reason} -> normal = Reason
        end
     || {Pid, Monitor} <- Writers
    ],
    ok.

has(Number) ->
    maps:get(names, barrel_p2p_services:stats()) =:= Number.

memory() ->
    _ = [erlang:garbage_collect(Pid) || Pid <- processes()],
    Tables = [barrel_p2p_services, barrel_p2p_services_hidden, barrel_p2p_services_stale],
    #{
        tables => lists:sum([ets:info(Table, memory) || Table <- Tables]) * erlang:system_info(wordsize),
        erlang => erlang:memory(total),
        resident => resident()
    }.

%% Resident memory of this VM in bytes, native memory included.
resident() ->
    {ok, Status} = file:read_file("/proc/self/status"),
    {match, [Kib]} = re:run(Status, "VmRSS:\\s+(\\d+) kB", [{capture, [1], list}]),
    list_to_integer(Kib) * 1024.

time_us(Fun) ->
    Start = erlang:monotonic_time(),
    _ = Fun(),
    erlang:convert_time_unit(erlang:monotonic_time() - Start, native, microsecond).
