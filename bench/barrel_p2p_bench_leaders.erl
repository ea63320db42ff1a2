%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures the time until a successor is in office, after the leader has exited and after its node was killed.
%%%
%%% Each name has two <em>contenders</em> in a cluster of five nodes: the leader and its successor. `global' has a
%%% cluster of its own, over `inet_tcp'. All nodes read the clock of this machine, so their times can be subtracted.
-module(barrel_p2p_bench_leaders).

-export([main/0]).
%% On the nodes
-export([start_contender/2, await_office/1, stop_contender/1, start_child/1]).

-type way() :: {lead | singleton, Options :: map()} | via | global.

-define(CLUSTER, barrel_p2p_test_cluster).
-define(NODES, 5).
-define(EXITS, 21).
-define(KILLS, 3).
%% The successors have seen the leaders by then, and a new singleton has ended its delay.
-define(SETTLE_MS, 1500).
-define(WAIT_MS, 60000).

-spec main() -> no_return().
main() ->
    barrel_p2p_bench_services:main(fun run/0).

run() ->
    io:format("Erlang/OTP ~s, ~b nodes~n", [erlang:system_info(otp_release), ?NODES]),
    Mesh = ["-kernel", "connect_all", "true", "prevent_overlapping_partitions", "false"],
    Own = [
        {{lead, #{}}, "`lead`"},
        {{singleton, #{}}, "singleton"},
        {{lead, #{quorum => none}}, "`lead`, `quorum => none`"},
        {{singleton, #{quorum => none}}, "singleton, `quorum => none`"},
        {via, "`via` name"}
    ],
    #{global := Global, via := Via} =
        Times = maps:merge(measure([global], #{carrier => inet_tcp, args => Mesh}), measure([Way || {Way, _} <- Own], #{})),
    barrel_p2p_bench_table:print(
        ["successor after", "an exit, ms", "/ `global`", "/ `via`", "`kill -9`, ms", "/ `global`", "/ `via`"],
        [
            [Label | lists:append([[Us / 1000, Us / G, Us / V] || {Us, G, V} <- lists:zip3(maps:get(Way, Times), Global, Via)])]
         || {Way, Label} <- Own ++ [{global, "`global` over `inet_tcp`"}]
        ]
    ).

%% Returns the median microseconds of each way, after an exit and after a kill.
measure(Ways, Options) ->
    {ok, Cluster} = ?CLUSTER:start(?NODES, Options#{name => leaders}),
    Nodes = ?CLUSTER:nodes(Cluster),
    Exits = measure_exits(Cluster, Ways, hd(Nodes), lists:last(Nodes)),
    Kills = lists:append([measure_kill(Cluster, Ways, Node, lists:last(Nodes)) || Node <- lists:sublist(Nodes, ?KILLS)]),
    ok = ?CLUSTER:stop(Cluster),
    maps:from_list([{Way, [median(proplists:get_all_values(Way, Samples)) || Samples <- [Exits, Kills]]} || Way <- Ways]).

measure_exits(Cluster, Ways, Old, New) ->
    [
        begin
            Stopped = call(Cluster, Old, stop_contender, [Leader]),
            await_successor(Cluster, Way, Successor, Stopped)
        end
     || {Way, Leader, Successor} <- start_pairs(Cluster, lists:append(lists:duplicate(?EXITS, Ways)), Old, New)
    ].

%% The leaders of all ways are on the same node, so one kill gives a sample of each.
measure_kill(Cluster, Ways, Old, New) ->
    %% the shell starts beforehand, so that its start is not measured
    Shell = open_port({spawn_executable, "/bin/sh"}, [{args, ["-c", "read pid && kill -9 $pid"]}]),
    Pairs = start_pairs(Cluster, Ways, Old, New),
    Line = [?CLUSTER:os_pid(Cluster, Old), $\n],
    Killed = now_us(),
    true = port_command(Shell, Line),
    Samples = [await_successor(Cluster, Way, Successor, Killed) || {Way, _Leader, Successor} <- Pairs],
    ok = ?CLUSTER:restart_node(Cluster, Old),
    ok = ?CLUSTER:await_members(Cluster, ?WAIT_MS),
    Samples.

start_pairs(Cluster, Ways, Old, New) ->
    _ = [connect_all(Cluster) || lists:member(global, Ways)],
    Names = [{Way, {?MODULE, erlang:unique_integer()}} || Way <- Ways],
    Leaders = [call(Cluster, Old, start_contender, [Way, Name]) || {Way, Name} <- Names],
    _ = [call(Cluster, Old, await_office, [Leader]) || Leader <- Leaders],
    _ = [ok = ?CLUSTER:await(Cluster, New, fun() -> is_held(Way, Name) end, ?WAIT_MS) || {Way, Name} <- Names],
    Successors = [call(Cluster, New, start_contender, [Way, Name]) || {Way, Name} <- Names],
    timer:sleep(?SETTLE_MS),
    lists:zip3(Ways, Leaders, Successors).

connect_all(Cluster) ->
    Nodes = ?CLUSTER:nodes(Cluster),
    _ = [pong = ?CLUSTER:call(Cluster, Node, net_adm, ping, [Other]) || Node <- Nodes, Other <- Nodes, Node < Other],
    [ok = ?CLUSTER:call(Cluster, Node, global, sync, []) || Node <- Nodes].

await_successor(Cluster, Way, Successor, Since) ->
    case call(Cluster, node(Successor), await_office, [Successor]) - Since of
        Us when Us > 0 -> {Way, Us};
        Us -> error({in_office_too_early, Way, Us})
    end.

call(Cluster, Node, Function, Arguments) ->
    ?CLUSTER:call(Cluster, Node, ?MODULE, Function, Arguments).

median(Samples) ->
    lists:nth((length(Samples) + 1) div 2, lists:sort(Samples)).

now_us() ->
    os:system_time(microsecond).

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% @doc Starts a process that takes office as soon as it can.
-spec start_contender(way(), Name :: term()) -> pid().
start_contender(Way, Name) ->
    spawn(fun() ->
        Since = take_office(Way, Name),
        receive {await_office, From} -> From ! {self(), Since} end,
        receive stop -> ok end,
        %% a singleton ends with its parent, as under a supervisor
        case Way of
            {singleton, _Options} -> exit(shutdown);
            _ -> ok
        end
    end).

%% @doc Waits until a contender is in office, and returns since when, in microseconds.
-spec await_office(pid()) -> integer().
await_office(Contender) ->
    Contender ! {await_office, self()},
    receive
        {Contender, Since} -> Since
    after ?WAIT_MS -> error({not_in_office, process_info(Contender, current_stacktrace)})
    end.

%% @doc Lets a contender in office exit, and returns the time in microseconds.
-spec stop_contender(pid()) -> integer().
stop_contender(Contender) ->
    Now = now_us(),
    Contender ! stop,
    Now.

%% @doc Starts the child of a singleton, and reports the time to the contender.
-spec start_child(Contender :: pid()) -> {ok, pid()}.
start_child(Contender) ->
    Child = spawn_link(timer, sleep, [infinity]),
    Contender ! {child_started, now_us()},
    {ok, Child}.

is_held(global, Name) -> is_pid(global:whereis_name(Name));
is_held(via, Name) -> is_pid(barrel_p2p:whereis_name(Name));
is_held(_Way, Name) -> barrel_p2p:leader(Name) =/= {error, no_leader}.

take_office({lead, Options}, Name) ->
    await_election(Name, barrel_p2p:lead(Name, Options));
take_office({singleton, Options}, Name) ->
    {ok, _} = barrel_p2p_singleton:start_link(Options#{name => Name, start => {?MODULE, start_child, [self()]}}),
    receive {child_started, Since} -> Since end;
take_office(via, Name) ->
    ok = barrel_p2p:subscribe_services(self(), {name, Name}),
    register_via(Name);
take_office(global, Name) ->
    case global:register_name(Name, self()) of
        yes ->
            now_us();
        no ->
            _ = [await_exit(Holder) || Holder <- [global:whereis_name(Name)], is_pid(Holder)],
            take_office(global, Name)
    end.

await_election(_Name, {ok, {leader, _Fence}}) ->
    now_us();
await_election(Name, {ok, follower}) ->
    receive {barrel_p2p_leader, Name, {elected, _Fence}} -> now_us() end.

%% `register_name/2' accepts a name that another node holds, so this looks first, as a behaviour does.
register_via(Name) ->
    case barrel_p2p:whereis_name(Name) =:= undefined andalso barrel_p2p:register_name(Name, self()) of
        yes -> now_us();
        _ -> receive {barrel_p2p_service_event, _} -> register_via(Name) end
    end.

await_exit(Pid) ->
    Monitor = erlang:monitor(process, Pid),
    receive {'DOWN', Monitor, process, Pid, _Reason} -> ok end.
