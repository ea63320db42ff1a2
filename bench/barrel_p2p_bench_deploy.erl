%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures a full mesh with heartbeats beside `inet_tcp': at rest, in a stall of half of its
%%% nodes, and in a rolling restart. The two fleets run one after the other.
-module(barrel_p2p_bench_deploy).

%% API
-export([main/0]).

-define(MEMBER, barrel_p2p_bench_member).
-define(DEFAULT_SIZE, 50).
-define(STALL_MS, 3000).
%% Two periods of the heartbeats.
-define(WINDOW_MS, 30000).
-define(WAIT_MS, 300000).

%% @doc The number of nodes follows `-extra'.
-spec main() -> no_return().
main() ->
    case {parse_size(init:get_plain_arguments()), test_os:is_root()} of
        {{Size, ""}, true} when Size >= 2, Size =< 100 ->
            barrel_p2p_bench:run_and_halt(fun() -> run(Size) end);
        _ ->
            io:put_chars(standard_error, "bench: deploy needs root, and from 2 to 100 nodes\n"),
            halt(2)
    end.

parse_size([]) -> {?DEFAULT_SIZE, ""};
parse_size([Text | _]) -> string:to_integer(Text).

run(Size) ->
    Both = lists:zip(measure(drop_in, Size), measure(inet_tcp, Size)),
    Rows = [[Title, Ours, Theirs, ratio(Ours, Theirs)] || {{Title, Ours}, {Title, Theirs}} <- Both],
    barrel_p2p_bench_table:print([lists:concat([Size, " nodes"]), "barrel_p2p", "`inet_tcp`", "ratio"], Rows).

ratio(_Ours, Theirs) when Theirs == 0 -> "";
ratio(Ours, Theirs) -> Ours / Theirs.

measure(Profile, Size) ->
    #{vms := Vms} = Fleet = start_fleet(Profile, Size),
    ok = barrel_p2p_bench_fleet:call_all(Vms, ?MEMBER, await_mesh, [names(Vms)]),
    timer:sleep(?WINDOW_MS),
    Forming = count_false_nodedowns(none, Vms),
    Rest = measure_window("at rest", Vms, fun() -> ok end),
    Stall = measure_window("with a stall", Vms, fun() -> stall(lists:sublist(Vms, Size div 2)) end),
    Downs = count_false_nodedowns(none, Vms),
    {Restarts, Restarted} = lists:mapfoldl(fun restart/2, Fleet, lists:seq(1, Size)),
    {Times, FalseDowns} = lists:unzip(Restarts),
    ok = barrel_p2p_bench_fleet:stop(Restarted),
    Rest ++ Stall ++ [
        {"a restart, median, s", barrel_p2p_bench_cluster:percentile(50, Times)},
        {"a restart, longest, s", lists:max(Times)},
        {"false `nodedown`s while the mesh forms", Forming},
        {"false `nodedown`s in the stall", Downs},
        {"false `nodedown`s in the restarts", lists:sum(FalseDowns)}
    ].

start_fleet(Profile, Size) ->
    barrel_p2p_bench_fleet:start(#{
        name => Profile,
        title => atom_to_list(Profile),
        size => Size,
        profile => Profile,
        library => filename:dirname(os:getenv("BARREL_P2P_BENCH_EBIN")),
        maps => [],
        heartbeats => true
    }).

measure_window(Title, Vms, Begin) ->
    End = barrel_p2p_time:deadline(?WINDOW_MS),
    {Bytes0, Micros0} = read_usage(Vms),
    ok = Begin(),
    timer:sleep(barrel_p2p_time:time_left(End)),
    {Bytes1, Micros1} = read_usage(Vms),
    NodeMs = length(Vms) * ?WINDOW_MS,
    [
        {Title ++ ", kB a second", (Bytes1 - Bytes0) / NodeMs},
        {Title ++ ", processor, ms a second", (Micros1 - Micros0) / NodeMs}
    ].

read_usage(Vms) ->
    OsPids = lists:map(fun barrel_p2p_bench_place:os_pid/1, Vms),
    Bytes = lists:sum(lists:map(fun barrel_p2p_bench_usage:ip_bytes/1, OsPids)),
    {Bytes, barrel_p2p_bench_usage:cpu_micros(OsPids)}.

stall(Vms) ->
    ok = barrel_p2p_bench_place:signal("STOP", Vms),
    timer:sleep(?STALL_MS),
    barrel_p2p_bench_place:signal("CONT", Vms).

%% A restart ends when the node has all connections, and has registered a `global' name.
restart(Number, Fleet) ->
    Began = barrel_p2p_time:now_ms(),
    #{vms := Vms} = Next = barrel_p2p_bench_fleet:restart(Number, Fleet),
    New = lists:nth(Number, Vms),
    ok = call(New, ?MEMBER, await_mesh, [names(Vms)]),
    yes = call(New, global, register_name, [Number, call(New, erlang, whereis, [?MEMBER])]),
    Seconds = (barrel_p2p_time:now_ms() - Began) / 1000,
    {{Seconds, count_false_nodedowns(barrel_p2p_bench_place:name(New), Vms)}, Next}.

count_false_nodedowns(Restarted, Vms) ->
    lists:sum([print_false_nodedowns(Restarted, Vm) || Vm <- Vms]).

%% One `nodedown' of the restarted node is right. Returns the number of the others.
print_false_nodedowns(Restarted, Vm) ->
    case lists:keydelete(Restarted, 1, call(Vm, ?MEMBER, take_nodedowns, [])) of
        [] ->
            0;
        Downs ->
            Observer = barrel_p2p_bench_place:name(Vm),
            io:format("    restarted: ~p; ~p has lost ~0p~n", [Restarted, Observer, Downs]),
            length(Downs)
    end.

names(Vms) ->
    lists:map(fun barrel_p2p_bench_place:name/1, Vms).

call(Vm, Module, Function, Args) ->
    barrel_p2p_bench_place:call(Vm, Module, Function, Args, ?WAIT_MS).
