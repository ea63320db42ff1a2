%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures the processor time of a call to a ring, beside `gen_server:call' to the same pid.
%%%
%%% One of two nodes runs the ring. The two kinds of call alternate. A time is the median of the
%%% rounds, and a ratio the median of their ratios.
-module(barrel_p2p_bench_children).
-behaviour(gen_server).

%% API
-export([main/0]).
%% Callbacks
-export([start_link/1, init/1, handle_call/3, handle_cast/2]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(ROUNDS, 9).
-define(CALLS, 20000).
-define(WAIT_MS, 60000).

-spec main() -> no_return().
main() ->
    barrel_p2p_bench_services:main(fun run/0).

run() ->
    io:format("Erlang/OTP ~s, 2 nodes~n", [erlang:system_info(otp_release)]),
    {ok, Cluster} = ?CLUSTER:start(2, #{name => children}),
    [Owner, Client] = ?CLUSTER:nodes(Cluster),
    Spec = barrel_p2p_shard_children:child_spec(#{ring => echo, start => {?MODULE, start_link, []}}),
    {ok, _} = ?CLUSTER:call(Cluster, Owner, supervisor, start_child, [kernel_safe_sup, Spec]),
    Headings = ["processor time", "`call/4`, us", "`gen_server:call`, us", "ratio", "target"],
    barrel_p2p_bench_table:print(Headings, [
        ["one local caller"] ++ compare_calls(Cluster, Owner, 1) ++ ["<= 4"],
        ["50 remote callers"] ++ compare_calls(Cluster, Client, 50) ++ ["<= 1.7"]
    ]),
    ?CLUSTER:stop(Cluster).

%% The first round loads code and opens the channel, and is not counted.
compare_calls(Cluster, Node, Callers) ->
    Measure = fun(Kind) -> measure_calls(Cluster, Node, Callers, Kind) end,
    [_ | Rounds] = [{Measure(ring), Measure(pid)} || _ <- lists:seq(0, ?ROUNDS)],
    {ByRing, ByPid} = lists:unzip(Rounds),
    Ratios = [Ring / Pid || {Ring, Pid} <- Rounds],
    [barrel_p2p_bench_figures:median(Samples) || Samples <- [ByRing, ByPid, Ratios]].

%% Returns the microseconds that all threads of both nodes have used for one call.
measure_calls(Cluster, Node, Callers, Kind) ->
    OsPids = [?CLUSTER:os_pid(Cluster, Each) || Each <- ?CLUSTER:nodes(Cluster)],
    Before = barrel_p2p_bench_usage:cpu_micros(OsPids),
    _ = ?CLUSTER:call(Cluster, Node, fun run_callers/2, [Callers, Kind]),
    (barrel_p2p_bench_usage:cpu_micros(OsPids) - Before) / count_calls(Callers, Kind).

%% Linux counts in steps of 10 ms, so the cheapest call is made more often.
count_calls(1, pid) -> 8 * ?CALLS;
count_calls(_Callers, _Kind) -> ?CALLS.

%%%===================================================================
%%% On the nodes
%%%===================================================================

run_callers(Callers, Kind) ->
    Count = count_calls(Callers, Kind) div Callers,
    Child = call_ring(),
    ?CLUSTER:in_parallel(lists:duplicate(Callers, fun() -> repeat_call(Kind, Child, Count) end)).

repeat_call(_Kind, _Child, 0) ->
    ok;
repeat_call(ring, Child, Count) ->
    Child = call_ring(),
    repeat_call(ring, Child, Count - 1);
repeat_call(pid, Child, Count) ->
    Child = gen_server:call(Child, pid, ?WAIT_MS),
    repeat_call(pid, Child, Count - 1).

call_ring() ->
    barrel_p2p_shard_children:call(echo, key, pid, ?WAIT_MS).

-spec start_link(Partition :: non_neg_integer()) -> {ok, pid()}.
start_link(_Partition) ->
    gen_server:start_link(?MODULE, [], []).

-spec init([]) -> {ok, []}.
init([]) ->
    {ok, []}.

-spec handle_call(pid, gen_server:from(), []) -> {reply, pid(), []}.
handle_call(pid, _From, State) ->
    {reply, self(), State}.

-spec handle_cast(term(), []) -> {noreply, []}.
handle_cast(_Message, State) ->
    {noreply, State}.
