%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures the resource usage of a node, to detect leaks.
%%%
%%% {@link resources/0} runs on the measured node. {@link since/2} compares with an earlier sample. Take that sample
%%% after a warm-up: the first rounds of a workload, and the first sample itself, load code, create atoms and fill
%%% pools.
-module(growth).

-export([load_all_code/0, resources/0, since/2]).

-export_type([resources/0, grown/0]).

-type resources() :: #{atom() => non_neg_integer()}.
-type grown() :: {atom(), Was :: non_neg_integer(), Is :: non_neg_integer()}.

%% Processes, threads and descriptors may be released with a delay.
-define(SETTLE_MS, 15000).
-define(PERIOD_MS, 100).
-define(KIB, 1024).
-define(MIB, 1024 * 1024).

%% @doc Call this before the first sample: a module that a timer loads later would add atoms and ETS rows.
-spec load_all_code() -> ok.
load_all_code() ->
    _ = application:load(barrel_p2p),
    Modules = [application:get_key(Application, modules) || {Application, _, _} <- application:loaded_applications()],
    ok = code:ensure_modules_loaded(lists:append([Some || {ok, Some} <- Modules])).

-spec resources() -> resources().
resources() ->
    {ok, Fds} = file:list_dir("/proc/self/fd"),
    {ok, Tasks} = file:list_dir("/proc/self/task"),
    Tables = ets:all(),
    _ = [garbage_collect(Pid) || Pid <- processes()],
    #{
        fds => length(Fds),
        sockets => length([F || F <- Fds, {ok, "socket:" ++ _} <- [file:read_link("/proc/self/fd/" ++ F)]]),
        threads => length(Tasks),
        processes => length(processes()),
        ports => length(erlang:ports()),
        ets => length(Tables),
        ets_rows => lists:sum([N || Table <- Tables, N <- [ets:info(Table, size)], is_integer(N)]),
        persistent_terms => maps:get(count, persistent_term:info()),
        atoms => erlang:system_info(atom_count),
        %% bytes allocated by the VM; of a NIF resource only the handle counts
        memory => erlang:memory(total) - erlang:memory(code),
        %% resident set size: the Erlang and native heaps, including what their allocators retain
        resident => test_os:memory("self", "VmRSS")
    }.

%% @doc Returns the resources that are still above `Before', plus a tolerance, after the settling time.
-spec since(Before :: resources(), Sample :: fun(() -> resources())) -> [grown()].
since(Before, Sample) ->
    since(Before, Sample, now_ms() + ?SETTLE_MS).

since(Before, Sample, Deadline) ->
    Now = Sample(),
    Grown = [
        {Key, Was, Is}
     || {Key, Is} <- maps:to_list(Now), #{Key := Was} <- [Before], Is > Was + maps:get(Key, tolerance(), 0)
    ],
    case Grown =:= [] orelse now_ms() >= Deadline of
        true ->
            Grown;
        false ->
            receive
            after ?PERIOD_MS -> since(Before, Sample, Deadline)
            end
    end.

%% Tolerated growth.
tolerance() ->
    #{
        %% the I/O runtime keeps up to four threads for files
        threads => 4,
        %% varies by tens of kilobytes between samples
        memory => 512 * ?KIB,
        %% The Erlang and C allocators retain blocks of several megabytes. Over 50,000 connections the growth stayed
        %% within 2 MiB after the first few thousand.
        resident => 8 * ?MIB
    }.

now_ms() ->
    erlang:monotonic_time(millisecond).
