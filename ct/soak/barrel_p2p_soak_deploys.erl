%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The application soak: takes {@link barrel_p2p_soak_app} through the events that a seed chooses.
%%%
%%% The events come in rounds, each kind once in a round. A step follows the previous one as soon as `ready' or `drain'
%%% allows it. The nodes have the default configuration. {@link barrel_p2p_soak_judge} judges the records.
-module(barrel_p2p_soak_deploys).

-export([main/0, run/1]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(RECORDS, barrel_p2p_soak_records).
-define(APP, barrel_p2p_soak_app).
-define(MIN_BACKENDS, 3).
-define(MAX_BACKENDS, 5).
%% A short run on a slow machine still has its handovers.
-define(MIN_EVENTS, 3).
%% The limit of each step, and of the time to settle. Most of it is a margin for a loaded machine.
-define(WAIT_MS, 120000).
-define(POLL_MS, 1000).
%% The longest pause, partition or absence of a killed node. About half of them end before the others have reacted.
-define(FAULT_MS, 16000).

-type options() :: #{
    kind := orderly | all,
    seed := integer(),
    ms := pos_integer(),
    dir := file:filename(),
    %% the VM has a network namespace of its own, whose loopback may be slowed down
    own_network => boolean()
}.

-record(run, {
    options :: options(),
    cluster :: ?CLUSTER:cluster(),
    %% the nodes that must run between two events, oldest first
    nodes :: [{node(), ?APP:role()}]
}).

%% @doc Reads the flags `-kind', `-minutes', `-seed' and `-own_network'. Halts with 0 if all invariants hold, else with 1.
-spec main() -> no_return().
main() ->
    [Kind, Minutes, Seed] = [Value || Flag <- [kind, minutes, seed], {ok, [[Value]]} <- [init:get_argument(Flag)]],
    Again = io_lib:format("make soak KIND=~s MINUTES=~s SEED=~s", [Kind, Minutes, Seed]),
    io:format("soak: an application; the same choices again: ~s~n", [Again]),
    Options = #{
        kind => list_to_atom(Kind),
        seed => list_to_integer(Seed),
        ms => round(barrel_p2p_soak:number(Minutes) * 60000),
        dir => filename:absname("nodes"),
        own_network => init:get_argument(own_network) =/= error
    },
    try barrel_p2p_soak_check:report(run(Options)) of
        0 -> halt(0);
        Broken -> io:format("soak: FAILED: ~b of the invariants are broken; again with: ~s~n", [Broken, Again])
    catch
        Class:Reason:Stack -> io:format("soak: FAILED: ~tp~nagain with: ~s~n", [{Class, Reason, Stack}, Again])
    end,
    halt(1).

%% @doc Runs one seed and prints its counts. Leaves the logs and `journal.txt', the records as text, in `dir'.
-spec run(options()) -> [barrel_p2p_soak_check:verdict()].
run(#{kind := Kind, seed := Seed, ms := Ms, dir := Dir} = Options) ->
    _ = rand:seed(exsss, Seed),
    {ok, Cluster} = ?CLUSTER:start(?MIN_BACKENDS, #{dir => Dir}),
    ok = ?RECORDS:open(Dir),
    ok = ?RECORDS:write({event, {start}}),
    try
        Run = #run{options = Options, cluster = Cluster, nodes = [{Node, backend} || Node <- ?CLUSTER:nodes(Cluster)]},
        _ = [launch(Node, Run) || Node <- nodes_of(Run)],
        _ = [await_ready(Node, Run) || Node <- nodes_of(Run)],
        ok = call(hd(nodes_of(Run)), barrel_p2p_soak_client, set_recurring_jobs, [], Run),
        Records = settle(run_events([], ?MIN_EVENTS, now_ms() + Ms, Run)),
        _ = [
            io:format("~-22s ~s~n", [Label, lists:join(", ", [io_lib:format("~0p ~b", [What, N]) || {What, N} <- Counts])])
         || {Label, Counts} <- barrel_p2p_soak_judge:counts(Records)
        ],
        [barrel_p2p_soak_check:logs(Dir) | barrel_p2p_soak_judge:verdicts(Kind, ?APP:counters(), Records)]
    after
        ok = ?CLUSTER:stop(Cluster),
        ok = ?RECORDS:write_text(filename:join(Dir, "journal.txt"))
    end.

run_events(Round, Needed, Deadline, #run{options = #{kind := Kind}, cluster = Cluster} = Run) ->
    case {Needed > 0 orelse now_ms() < Deadline, Round} of
        {false, _} ->
            Run;
        {true, []} ->
            run_events(shuffle(events(Kind)), Needed, Deadline, Run);
        {true, [Event | Rest]} ->
            Next = run_event(Event, Run),
            _ = [error({halted, Node}) || Node <- nodes_of(Next) -- ?CLUSTER:running(Cluster)],
            run_events(Rest, Needed - 1, Deadline, Next)
    end.

events(orderly) -> [restart, restart_without_disks, replace, scale_up, scale_down, other_role, resign, slow_line];
events(all) -> [restart, scale_up, scale_down, other_role, slow_line, pause, kill, partition, cold_start].

settle(Run) ->
    _ = [ok = call(Node, ?APP, stop_client, [], Run) || Node <- nodes_of(Run)],
    ok = ?RECORDS:write({settling, nodes_of(Run)}),
    await_settled(now_ms() + ?WAIT_MS, Run).

await_settled(Deadline, Run) ->
    _ = [ok = call(Node, barrel_p2p_soak_client, read_all, [], Run) || Node <- nodes_of(Run)],
    %% a child that starts or stops in this time makes the reads outdated
    timer:sleep(?POLL_MS),
    Records = ?RECORDS:read(),
    case barrel_p2p_soak_judge:is_settled(?APP:counters(), Records) orelse now_ms() > Deadline of
        true -> Records;
        false -> await_settled(Deadline, Run)
    end.

%%%===================================================================
%%% Events
%%%===================================================================

run_event(Event, Run) when Event =:= restart; Event =:= restart_without_disks ->
    How = choose_stop(),
    announce({Event, How}),
    _ = [
        begin
            stop(Node, How, Run),
            _ = [remove_disk(Node, Run) || Event =:= restart_without_disks],
            start([Node], Run),
            await_ready(Node, Run)
        end
     || Node <- shuffle(nodes_of(Run))
    ],
    Run;
run_event(replace, #run{nodes = Nodes} = Run) ->
    How = choose_stop(),
    announce({replace, How}),
    lists:foldl(fun({Node, Role}, Before) -> remove(Node, How, add(Role, Before)) end, Run, Nodes);
run_event(scale_up, Run) ->
    Missing = lists:seq(length(nodes_of(backend, Run)) + 1, ?MAX_BACKENDS),
    Added = lists:sublist(Missing, rand:uniform(2)),
    announce({scale_up, length(Added)}),
    lists:foldl(fun(_, Before) -> add(backend, Before) end, Run, Added);
run_event(scale_down, Run) ->
    {Nodes, How} = {lists:nthtail(?MIN_BACKENDS - 1, shuffle(nodes_of(backend, Run))), choose_stop()},
    announce({scale_down, How, Nodes}),
    lists:foldl(fun(Node, Before) -> remove(Node, How, Before) end, await_members(Run), Nodes);
run_event(other_role, Run) ->
    announce({other_role}),
    case nodes_of(web, Run) of
        [] -> add(web, Run);
        [Node] -> remove(Node, choose_stop(), await_members(Run))
    end;
run_event(resign, Run) ->
    announce({resign}),
    {ok, _, Child} = call(hd(nodes_of(Run)), ?APP, call, [singleton, read], Run),
    _ = call(node(Child), barrel_p2p, resign, [counter], Run),
    Run;
run_event(slow_line, #run{options = #{own_network := true}} = Run) ->
    announce({slow_line}),
    "" = os:cmd("tc qdisc add dev lo root tbf rate 20mbit burst 100k latency 50ms 2>&1"),
    Restarted = run_event(restart, Run),
    "" = os:cmd("tc qdisc del dev lo root 2>&1"),
    Restarted;
run_event(slow_line, Run) ->
    run_event(restart, Run);
run_event(pause, #run{cluster = Cluster} = Run) ->
    {Node, Ms} = {hd(shuffle(nodes_of(backend, Run))), rand:uniform(?FAULT_MS)},
    announce({pause, Node, Ms}),
    ok = ?CLUSTER:suspend_node(Cluster, Node),
    timer:sleep(Ms),
    ok = ?CLUSTER:resume_node(Cluster, Node),
    Run;
run_event(kill, Run) ->
    {Nodes, Ms} = {lists:sublist(shuffle(nodes_of(Run)), rand:uniform(2)), rand:uniform(?FAULT_MS)},
    announce({kill, Nodes, Ms}),
    halt_nodes(Nodes, kill_node, Run),
    timer:sleep(Ms),
    start(Nodes, Run),
    Run;
run_event(partition, #run{cluster = Cluster, nodes = Nodes} = Run) ->
    {{Left, Right}, Ms} = {lists:split(rand:uniform(length(Nodes) - 1), shuffle(nodes_of(Run))), rand:uniform(?FAULT_MS)},
    announce({partition, Left, Right, Ms}),
    ok = ?CLUSTER:partition(Cluster, [Left, Right]),
    timer:sleep(Ms),
    ok = ?CLUSTER:heal(Cluster),
    Run;
run_event(cold_start, Run) ->
    {How, Order} = {hd(shuffle([stop_node, kill_node])), shuffle(nodes_of(Run))},
    announce({cold_start, How, Order}),
    halt_nodes(Order, How, Run),
    _ = [begin timer:sleep(rand:uniform(?FAULT_MS div 2)), start([Node], Run) end || Node <- Order],
    _ = [await_ready(Node, Run) || Node <- Order],
    Run.

choose_stop() ->
    hd(shuffle([drain_and_stop, drain_and_kill, stop])).

announce(Event) ->
    {_, {Hour, Minute, Second}} = calendar:local_time(),
    io:format("[~2..0b:~2..0b:~2..0b]  ~0p~n", [Hour, Minute, Second, Event]),
    ?RECORDS:write({event, Event}).

%%%===================================================================
%%% Steps
%%%===================================================================

add(Role, #run{cluster = Cluster, nodes = Nodes} = Before) ->
    {ok, Node} = ?CLUSTER:add_node(Cluster),
    Run = Before#run{nodes = Nodes ++ [{Node, Role}]},
    launch(Node, Run),
    await_ready(Node, Run),
    Run.

remove(Node, How, #run{nodes = Nodes} = Run) ->
    stop(Node, How, Run),
    Run#run{nodes = lists:keydelete(Node, 1, Nodes)}.

start(Nodes, #run{cluster = Cluster} = Run) ->
    ok = ?CLUSTER:restart_node(Cluster, Nodes),
    lists:foreach(fun(Node) -> launch(Node, Run) end, Nodes).

%% The singleton of every third seed has a quorum.
launch(Node, #run{options = #{seed := Seed, dir := Dir}, nodes = Nodes} = Run) ->
    Quorum = maps:get(Seed rem 3, #{0 => majority}, none),
    ok = call(Node, ?APP, launch, [proplists:get_value(Node, Nodes), Quorum, Dir], Run).

await_ready(Node, #run{cluster = Cluster}) ->
    IsReady = fun() ->
        case barrel_p2p:ready() of
            ok -> true;
            {error, Reasons} -> ok = ?RECORDS:write({not_ready, Reasons}), Reasons
        end
    end,
    ok = measure(ready, Node, fun() -> ?CLUSTER:await(Cluster, Node, IsReady, ?WAIT_MS) end).

%% A node that is removed while it is still cut off takes its disk with it.
await_members(#run{options = #{kind := Kind}, cluster = Cluster} = Run) ->
    _ = [ok = ?CLUSTER:await_members(Cluster, ?WAIT_MS) || Kind =:= all],
    Run.

stop(Node, stop, Run) ->
    measure(stop, Node, fun() -> halt_nodes([Node], stop_node, Run) end);
stop(Node, drain_and_stop, Run) ->
    drain(Node, Run),
    stop(Node, stop, Run);
stop(Node, drain_and_kill, Run) ->
    %% a killed client could not record its answers
    ok = call(Node, ?APP, stop_client, [], Run),
    drain(Node, Run),
    halt_nodes([Node], kill_node, Run).

drain(Node, Run) ->
    {ok, _} = measure(drain, Node, fun() -> call(Node, barrel_p2p, drain, [#{timeout => ?WAIT_MS}], Run) end).

halt_nodes(Nodes, Function, #run{cluster = Cluster}) ->
    _ = [error({halted, Node}) || Node <- Nodes -- ?CLUSTER:running(Cluster)],
    ok = ?CLUSTER:Function(Cluster, Nodes),
    lists:foreach(fun(Node) -> ?RECORDS:write({ended, Node}) end, Nodes).

%% The node keeps its key pair, as one that gets it from a secret does.
remove_disk(Node, #run{options = #{dir := Dir}}) ->
    Files = filelib:wildcard(filename:join([Dir, "data", Node, "**"])),
    Keys = [filename:join([Dir, "data", Node, "keys", Name]) || Name <- ["node.key", "node.pub"]],
    [_ | _] = [ok = file:delete(File) || File <- Files -- Keys, filelib:is_regular(File)].

measure(Step, Node, Fun) ->
    {Us, Result} = timer:tc(Fun),
    ok = ?RECORDS:write({took, Step, Node, Us div 1000}),
    Result.

call(Node, Module, Function, Arguments, #run{cluster = Cluster}) ->
    ?CLUSTER:call(Cluster, Node, Module, Function, Arguments).

nodes_of(#run{nodes = Nodes}) ->
    [Node || {Node, _} <- Nodes].

nodes_of(Role, #run{nodes = Nodes}) ->
    [Node || {Node, Of} <- Nodes, Of =:= Role].

shuffle(List) ->
    [Element || {_, Element} <- lists:sort([{rand:uniform(), Element} || Element <- List])].

now_ms() ->
    erlang:monotonic_time(millisecond).
