%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures how the cost of reminders grows with their number, on one node.
%%%
%%% The reminders are due when they are set, and wait because there is no subscriber. The node is killed and restarted,
%%% loads them, and fires them to a subscriber. The run fails unless each of them fires once.
-module(barrel_p2p_bench_reminders).

-export([main/0]).
%% On the node
-export([set/3, load/1, fire/1]).

%% In microseconds.
-type times() :: {Elapsed :: non_neg_integer(), Processor :: non_neg_integer()}.

-define(CLUSTER, barrel_p2p_test_cluster).
-define(SMALLEST, 10000).
-define(CALLERS, 100).
%% One caller sets the last reminders, when the node has nearly all others.
-define(ALONE, 500).
-define(WAIT_MS, 60000).

-spec main() -> no_return().
main() ->
    barrel_p2p_bench_services:main(fun run/0).

run() ->
    {ok, [[Largest]]} = init:get_argument(reminders),
    io:format("Erlang/OTP ~s, one node~n", [erlang:system_info(otp_release)]),
    Sizes = sizes(list_to_integer(Largest)),
    [First | _] = Columns = [measure(Count) || Count <- Sizes],
    barrel_p2p_bench_table:print(
        ["reminders" | Sizes],
        [[Label | [proplists:get_value(Label, Column) || Column <- Columns]] || {Label, _} <- First]
    ).

sizes(Largest) when Largest < 10 * ?SMALLEST -> [Largest];
sizes(Largest) -> sizes(Largest div 10) ++ [Largest].

measure(Count) ->
    {ok, Cluster} = ?CLUSTER:start(1, #{name => reminders}),
    [Node] = ?CLUSTER:nodes(Cluster),
    Call = fun(Function, Arguments) -> ?CLUSTER:call(Cluster, Node, ?MODULE, Function, Arguments) end,
    #{resident := Empty} = ?CLUSTER:call(Cluster, Node, barrel_p2p_bench_services, memory, []),
    {SetUs, SetCpu} = Call(set, [1, Count - ?ALONE, ?CALLERS]),
    {AloneUs, _} = Call(set, [Count - ?ALONE + 1, Count, 1]),
    ok = ?CLUSTER:kill_node(Cluster, Node),
    {LoadUs, {LoadCpu, Resident}} = timer:tc(fun() ->
        ok = ?CLUSTER:restart_node(Cluster, Node),
        Call(load, [Count])
    end),
    Bytes = Resident - Empty,
    {FireUs, FireCpu} = Call(fire, [Count]),
    ok = ?CLUSTER:stop(Cluster),
    [
        {"set a second, 1 caller", ?ALONE * 1000000 div AloneUs},
        {"set a second, 100 callers", (Count - ?ALONE) * 1000000 div SetUs},
        {"fired a second", Count * 1000000 div FireUs},
        {"start-up with the boot of the VM, ms", LoadUs div 1000},
        {"memory, MiB", Bytes / 1048576},
        {"for each: memory, bytes", Bytes div Count},
        {"for each: processor time to set, us", SetCpu div (Count - ?ALONE)},
        {"for each: processor time at start-up, us", LoadCpu div Count},
        {"for each: processor time to fire, us", FireCpu div Count}
    ].

%%%===================================================================
%%% On the node
%%%===================================================================

%% @doc Sets the reminders with these numbers.
-spec set(First :: pos_integer(), Last :: pos_integer(), Callers :: pos_integer()) -> times().
set(First, Last, Callers) ->
    Set = fun(Number) -> ok = barrel_p2p:remind_after({invoice, Number}, 0, {overdue, Number}) end,
    time(fun() ->
        Running = [
            spawn_monitor(fun() -> lists:foreach(Set, lists:seq(Own, Last, Callers)) end)
         || Own <- lists:seq(First, First + Callers - 1)
        ],
        [receive {'DOWN', Monitor, process, Pid, Reason} -> normal = Reason end || {Pid, Monitor} <- Running]
    end).

%% @doc Waits until the node is ready to fire all its stored reminders. Returns the processor time since its boot in
%% microseconds, and its resident memory in bytes.
-spec load(Count :: pos_integer()) -> {non_neg_integer(), Bytes :: non_neg_integer()}.
load(Count) ->
    ok = await_stats(#{stored => Count, owned => Count}),
    {processor_us(), maps:get(resident, barrel_p2p_bench_services:memory())}.

%% @doc Subscribes, and returns the times until all reminders have arrived and are removed.
-spec fire(Count :: pos_integer()) -> times().
fire(Count) ->
    Seen = atomics:new(Count, []),
    time(fun() ->
        ok = barrel_p2p:subscribe_reminders(),
        ok = receive_reminders(Count, Seen),
        await_stats(#{stored => 0})
    end).

time(Fun) ->
    Before = processor_us(),
    {Us, _} = timer:tc(Fun),
    {Us, processor_us() - Before}.

processor_us() ->
    barrel_p2p_bench_usage:cpu_micros([os:getpid()]).

receive_reminders(0, _Seen) ->
    ok;
receive_reminders(Left, Seen) ->
    receive
        {barrel_p2p_reminder, {invoice, Number}, {overdue, Number}, _Fence} ->
            1 = atomics:add_get(Seen, Number, 1),
            receive_reminders(Left - 1, Seen)
    after ?WAIT_MS -> error({not_fired, Left})
    end.

%% No event reports these counts.
await_stats(Expected) ->
    await_stats(Expected, erlang:monotonic_time(millisecond) + ?WAIT_MS).

await_stats(Expected, Deadline) ->
    case {maps:with(maps:keys(Expected), barrel_p2p_reminder:stats()), erlang:monotonic_time(millisecond) < Deadline} of
        {Expected, _} -> ok;
        {_, true} -> timer:sleep(5), await_stats(Expected, Deadline);
        {Found, false} -> error({expected, Expected, Found})
    end.
