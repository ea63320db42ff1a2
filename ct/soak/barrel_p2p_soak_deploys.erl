%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The application soak: takes {@link barrel_p2p_soak_app} through the events that a seed chooses.
%%%
%%% Every run begins with the required events, however long they take.
%%% They bring bursts and long calls during a move, large states, nested calls, jobs that crash their worker,
%%% versions that crash or hang, and nodes that start together. A run that lacks one of these fails.
%%% Then the events come in rounds, each kind once in a round. A step follows the previous one as soon as `ready' or `drain'
%%% allows it. The nodes have the default configuration. {@link barrel_p2p_soak_judge} judges the records.
-module(barrel_p2p_soak_deploys).

%% API
-export([main/0, run/1]).
%% For the drivers of other kinds
-export([announce/1, measure/3, print_counts/1, choose/1, shuffle/1]).

-export_type([options/0]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(RECORDS, barrel_p2p_soak_records).
-define(APP, barrel_p2p_soak_app).
-define(ENTITY_LOAD, barrel_p2p_soak_entity_load).
-define(MIN_BACKENDS, 3).
-define(MAX_BACKENDS, 5).
%% The limit of each step, and of the time to settle. Most of it is a margin for a loaded machine.
-define(WAIT_MS, 120000).
-define(POLL_MS, 1000).
-define(STEP_POLL_MS, 250).
%% The longest pause, partition or absence of a killed node. About half of them end before the others have reacted.
-define(FAULT_MS, 16000).

-type options() :: #{
    kind := barrel_p2p_soak_judge:kind() | tokens | raft | raft_control | jobs | jobs_control,
    load := ?APP:load(),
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
        load => #{counters => lists:member(Kind, ["orderly", "all"]), entities => true},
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
run(#{kind := tokens} = Options) ->
    barrel_p2p_soak_tokens:run(Options);
run(#{kind := Kind} = Options) when Kind =:= raft; Kind =:= raft_control ->
    barrel_p2p_soak_raft:run(Options);
run(#{kind := Kind} = Options) when Kind =:= jobs; Kind =:= jobs_control ->
    barrel_p2p_soak_jobs:run(Options);
run(#{kind := Kind, seed := Seed, dir := Dir} = Options) ->
    _ = rand:seed(exsss, Seed),
    {ok, Cluster} = ?CLUSTER:start(?MIN_BACKENDS, #{dir => Dir}),
    ok = ?RECORDS:open(Dir),
    ok = ?RECORDS:write({event, {start}}),
    try
        Run = #run{options = Options, cluster = Cluster, nodes = [{Node, backend} || Node <- ?CLUSTER:nodes(Cluster)]},
        Records = run_application(Run),
        lists:foreach(fun print_counts/1, barrel_p2p_soak_judge:counts(Records)),
        Verdicts = barrel_p2p_soak_judge:verdicts(Kind, counters(Run), Records),
        [check_logs(Kind, Dir) | Verdicts ++ judge_entities(Options)]
    after
        ok = ?CLUSTER:stop(Cluster),
        ok = ?RECORDS:write_text(filename:join(Dir, "journal.txt"))
    end.

judge_entities(#{load := #{entities := true}, kind := Kind}) ->
    Records = ?RECORDS:read(entities),
    lists:foreach(fun print_counts/1, barrel_p2p_soak_entity_judge:counts(Records)),
    barrel_p2p_soak_entity_judge:verdicts(Kind, barrel_p2p_soak_entity:count(), Records);
judge_entities(#{load := #{entities := false}}) ->
    [].

-spec print_counts({Label :: string(), [{term(), integer()}]}) -> ok.
print_counts({Label, Counts}) ->
    Texts = [io_lib:format("~0p ~b", [What, N]) || {What, N} <- Counts],
    io:format("~-22s ~s~n", [Label, lists:join(", ", Texts)]).

%% Returns the records. A failed step ends the run, and the records until then are judged.
run_application(#run{options = #{kind := Kind, ms := Ms}} = Run) ->
    try
        launch(nodes_of(Run), good, Run),
        lists:foreach(fun(Node) -> await_ready(Node, Run) end, nodes_of(Run)),
        ok = call(hd(nodes_of(Run)), barrel_p2p_soak_client, set_recurring_jobs, [], Run),
        ok = create_entities(Run),
        Deadline = now_ms() + Ms,
        Required = shuffle(conditions(Kind) ++ required_events(Kind)),
        Next = lists:foldl(fun run_checked/2, Run, Required),
        settle(run_events(shuffle(events(Kind) -- Required), Deadline, Next))
    catch
        Class:Reason:Stack ->
            ok = ?RECORDS:write({failed, {Class, Reason, Stack}}),
            read_records(Run)
    end.

read_records(#run{cluster = Cluster}) ->
    ok = ?RECORDS:write({running, ?CLUSTER:running(Cluster)}),
    ?RECORDS:read().

check_logs(Kind, Dir) ->
    {logs, Checked, Errors} = barrel_p2p_soak_check:logs(Dir),
    {logs, Checked, [Error || Error <- Errors, not barrel_p2p_soak_judge:is_expected(Kind, Error)]}.

run_events(Round, Deadline, #run{options = #{kind := Kind}} = Run) ->
    case {now_ms() < Deadline, Round} of
        {false, _} -> Run;
        {true, []} -> run_events(shuffle(conditions(Kind) ++ events(Kind)), Deadline, Run);
        {true, [Event | Rest]} -> run_events(Rest, Deadline, run_checked(Event, Run))
    end.

run_checked(Event, Run) ->
    Next = run_event(Event, Run),
    check_running(nodes_of(Next), Next),
    Next.

conditions(Kind) when Kind =:= entities; Kind =:= kills ->
    [];
conditions(_Kind) ->
    Versions = [{bad_version, Fault} || Fault <- barrel_p2p_soak_bad_counter:faults()],
    [busy, bad_jobs, start_together | Versions].

required_events(orderly) -> [restart];
required_events(entities) -> [restart];
required_events(kills) -> [single_kill, single_kill];
required_events(all) -> [pause, kill, partition].

events(orderly) -> [restart, restart_without_disks, replace, scale_up, scale_down, other_role, resign, slow_line];
events(entities) -> events(orderly) -- [resign];
events(kills) -> [scale_up, scale_down, other_role | lists:duplicate(5, single_kill)];
events(all) -> [restart, scale_up, scale_down, other_role, slow_line, pause, kill, partition, cold_start].

settle(Run) ->
    _ = [ok = call(Node, ?APP, stop_client, [], Run) || Node <- nodes_of(Run)],
    ok = ?RECORDS:write({settling, nodes_of(Run)}),
    Records = await_settled(now_ms() + ?WAIT_MS, Run),
    ok = read_entities(Run),
    Records.

%% This saturates a slow machine, where the requests of the clients would pile up.
create_entities(#run{options = #{load := #{entities := true}}} = Run) ->
    lists:foreach(fun(Node) -> ok = call(Node, ?APP, stop_client, [], Run) end, nodes_of(Run)),
    ok = sweep_entities(update_all, Run),
    lists:foreach(fun(Node) -> ok = call(Node, ?APP, restart_client, [], Run) end, nodes_of(Run));
create_entities(#run{options = #{load := #{entities := false}}}) ->
    ok.

read_entities(#run{options = #{load := #{entities := true}}} = Run) -> sweep_entities(read_all, Run);
read_entities(#run{options = #{load := #{entities := false}}}) -> ok.

sweep_entities(Step, #run{nodes = [{Node, _} | _]} = Run) ->
    measure(Step, Node, fun() -> call(Node, ?ENTITY_LOAD, Step, [], Run) end).

await_settled(Deadline, Run) ->
    _ = [ok = call(Node, barrel_p2p_soak_client, read_all, [counters(Run)], Run) || Node <- nodes_of(Run)],
    %% a child that starts or stops in this time makes the reads outdated
    timer:sleep(?POLL_MS),
    Records = read_records(Run),
    case barrel_p2p_soak_judge:is_settled(counters(Run), Records) orelse now_ms() > Deadline of
        true -> Records;
        false -> await_settled(Deadline, Run)
    end.

%%%===================================================================
%%% Events
%%%===================================================================

run_event(Event, Run) when Event =:= restart; Event =:= restart_without_disks ->
    restart_all(Event, choose_stop(), Run);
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
    resign(Run),
    Run;
run_event(slow_line, #run{options = #{own_network := true}} = Run) ->
    How = choose_stop(),
    Rate = line_rate(How),
    announce({slow_line, Rate}),
    "" = os:cmd("tc qdisc add dev lo root tbf rate " ++ Rate ++ " burst 100k latency 50ms 2>&1"),
    Restarted = restart_all(restart, How, Run),
    "" = os:cmd("tc qdisc del dev lo root 2>&1"),
    Restarted;
run_event(slow_line, Run) ->
    run_event(restart, Run);
run_event(busy, Run) ->
    {Node, Partitions} = find_largest_share(Run),
    [First, Second | _] = shuffle(Partitions),
    Loads = [{First, burst_call}, {Second, long_call}, {singleton, choose([burst_call, long_call])}],
    Cause = choose([join, join, drain_and_stop, drain_and_kill]),
    announce({busy, Cause, Node, Loads}),
    move_busy(Cause, Node, Loads, Run),
    await_ready(Node, Run),
    %% the next event may be a forced stop, which does not wait for a backlog
    await_answers(Run),
    Run;
run_event(bad_jobs, Run) ->
    announce({bad_jobs}),
    Since = os:system_time(millisecond),
    ok = call(hd(nodes_of(Run)), barrel_p2p_soak_mailer, set_jobs, [], Run),
    await_condition(bad_job, any, Since),
    Run;
run_event({bad_version, Fault}, #run{cluster = Cluster} = Run) ->
    Node = find_owner(barrel_p2p_soak_counter:large_partition(), Run),
    How = choose_stop(),
    announce({bad_version, Fault, How, Node}),
    await_child(barrel_p2p_soak_counter:large_partition(), Node, Run),
    stop(Node, How, Run),
    Since = os:system_time(millisecond),
    ok = ?CLUSTER:restart_node(Cluster, Node),
    launch([Node], Fault, Run),
    await_condition(Fault, any, Since),
    resign(Run),
    await_answers(Run),
    stop(Node, How, Run),
    start([Node], Run),
    await_ready(Node, Run),
    Run;
run_event(start_together, #run{cluster = Cluster} = Before) ->
    announce({start_together}),
    Backends = nodes_of(backend, Before),
    Surplus = Backends -- lists:sublist(Backends, ?MAX_BACKENDS - 2),
    Remove = fun(Node, Acc) -> remove(Node, drain_and_stop, Acc) end,
    #run{nodes = Nodes} = lists:foldl(Remove, await_members(Before), Surplus),
    %% only a restart boots several VMs at once
    {ok, First} = ?CLUSTER:add_node(Cluster),
    {ok, Second} = ?CLUSTER:add_node(Cluster),
    Run = Before#run{nodes = Nodes ++ [{First, backend}, {Second, backend}]},
    start([First, Second], Run),
    ok = ?RECORDS:write({condition, start_together, [First, Second]}),
    await_ready(First, Run),
    await_ready(Second, Run),
    Run;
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
run_event(single_kill, Run) ->
    {Node, Ms} = {choose(nodes_of(backend, Run)), rand:uniform(?FAULT_MS)},
    Disk = choose([keep_disk, lose_disk]),
    announce({single_kill, Node, Ms, Disk}),
    kill_during_updates(Node, Run),
    case Disk of
        lose_disk ->
            remove_disk(Node, Run),
            ok = ?RECORDS:write({lost_disk, Node});
        keep_disk ->
            ok
    end,
    timer:sleep(Ms),
    start([Node], Run),
    await_ready(Node, Run),
    Run;
run_event(partition, #run{cluster = Cluster, nodes = Nodes} = Run) ->
    {{Left, Right}, Ms} = {lists:split(rand:uniform(length(Nodes) - 1), shuffle(nodes_of(Run))), rand:uniform(?FAULT_MS)},
    announce({partition, Left, Right, Ms}),
    ok = ?CLUSTER:partition(Cluster, [Left, Right]),
    timer:sleep(Ms),
    ok = ?CLUSTER:heal(Cluster),
    Run;
run_event(cold_start, Run) ->
    {How, Order} = {choose([stop_node, kill_node]), shuffle(nodes_of(Run))},
    Groups = choose([[Order], [[Node] || Node <- Order]]),
    announce({cold_start, How, Groups}),
    halt_nodes(Order, How, Run),
    Start = fun(Nodes) ->
        timer:sleep(rand:uniform(?FAULT_MS div 2)),
        start(Nodes, Run)
    end,
    lists:foreach(Start, Groups),
    lists:foreach(fun(Node) -> await_ready(Node, Run) end, Order),
    Run.

%% The node's own callers get the answers that are closest to its kill.
kill_during_updates(Victim, Run) ->
    Start = fun(Node) -> {Node, call(Node, ?ENTITY_LOAD, start_burst, [], Run)} end,
    Stop = fun({Node, Callers}) -> ok = call(Node, ?ENTITY_LOAD, stop_burst, [Callers], Run) end,
    Bursts = ?CLUSTER:in_parallel([fun() -> Start(Node) end || Node <- nodes_of(Run)]),
    halt_nodes([Victim], kill_node, Run),
    lists:foreach(Stop, lists:keydelete(Victim, 1, Bursts)).

restart_all(Event, How, Run) ->
    announce({Event, How}),
    Restart = fun(Node) ->
        stop(Node, How, Run),
        case Event of
            restart_without_disks -> remove_disk(Node, Run);
            restart -> ok
        end,
        start([Node], Run),
        await_ready(Node, Run)
    end,
    lists:foreach(Restart, shuffle(nodes_of(Run))),
    Run.

%% A stop without a drain has a deadline, within which both large states must pass the line.
line_rate(stop) -> "100mbit";
line_rate(_Drain) -> "20mbit".

%% Busy children are moved by a join or a drain, since only those moves may be postponed.
move_busy(join, Node, Loads, #run{cluster = Cluster} = Run) ->
    stop(Node, drain_and_stop, Run),
    ok = ?CLUSTER:restart_node(Cluster, Node),
    while_busy(Loads, Node, fun() -> launch([Node], good, Run) end, Run);
move_busy(How, Node, Loads, Run) ->
    Partitions = [Counter || {Counter, _} <- Loads, Counter =/= singleton],
    lists:foreach(fun(Partition) -> await_child(Partition, Node, Run) end, Partitions),
    %% its client would otherwise wait for the busy children before the drain begins
    ok = call(Node, ?APP, stop_client, [], Run),
    while_busy(Loads, Node, fun() -> stop(Node, How, Run) end, Run),
    start([Node], Run).

while_busy(Loads, Node, Step, Run) ->
    [Client | _] = nodes_of(Run) -- [Node],
    Since = os:system_time(millisecond),
    Callers = [
        fun() -> call(Client, barrel_p2p_soak_client, keep_busy, [Counter, Load], Run) end
     || {Counter, Load} <- Loads
    ],
    Move = fun() ->
        lists:foreach(fun({Counter, Load}) -> await_condition(Load, Counter, Since) end, Loads),
        Step()
    end,
    ?CLUSTER:in_parallel([Move | Callers]).

choose_stop() ->
    choose([drain_and_stop, drain_and_kill, stop]).

-spec announce(tuple()) -> ok.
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
    launch([Node], good, Run),
    await_ready(Node, Run),
    Run.

remove(Node, How, #run{options = #{seed := Seed}, nodes = Nodes} = Before) ->
    stop(Node, How, Before),
    Run = Before#run{nodes = lists:keydelete(Node, 1, Nodes)},
    case {How, quorum(Seed)} of
        {drain_and_kill, majority} -> forget(Node, Run);
        _ -> ok
    end,
    Run.

%% A killed member stays a voter, so the live nodes would become a minority.
forget(Node, Run) ->
    IsForgotten = fun() -> call(hd(nodes_of(Run)), barrel_p2p, forget, [Node], Run) =:= ok end,
    true = await({forget, Node}, IsForgotten),
    ok.

start(Nodes, #run{cluster = Cluster} = Run) ->
    ok = ?CLUSTER:restart_node(Cluster, Nodes),
    launch(Nodes, good, Run).

%% Starts the application on these nodes at the same moment.
launch(Nodes, Version, #run{options = #{seed := Seed, load := Load, dir := Dir}, nodes = Roles} = Run) ->
    Launch = fun(Node) ->
        Role = proplists:get_value(Node, Roles),
        ok = call(Node, ?APP, launch, [Role, Version, quorum(Seed), Load, Dir], Run)
    end,
    ?CLUSTER:in_parallel([fun() -> Launch(Node) end || Node <- Nodes]).

quorum(Seed) when Seed rem 3 =:= 0 -> majority;
quorum(_Seed) -> none.

resign(Run) ->
    call(find_child(singleton, Run), barrel_p2p, resign, [counter], Run).

%% Returns the node that owns most of the healthy partitions, and those partitions.
find_largest_share(Run) ->
    Healthy = lists:filter(fun barrel_p2p_soak_counter:is_healthy/1, ?APP:counters() -- [singleton]),
    Shares = maps:groups_from_list(fun(Partition) -> find_owner(Partition, Run) end, Healthy),
    {_, Node} = lists:max([{length(Share), Owner} || {Owner, Share} <- maps:to_list(Shares)]),
    {Node, map_get(Node, Shares)}.

%% Returns the owner of a partition once all backends are in the ring.
find_owner(Partition, Run) ->
    Backends = lists:sort(nodes_of(backend, Run)),
    await({whole_ring, Backends}, fun() ->
        Owners = call(hd(Backends), ?APP, owners, [Partition], Run),
        case lists:sort(Owners) of
            Backends -> hd(Owners);
            _ -> false
        end
    end).

%% Returns the node of a counter once it answers.
find_child(Counter, Run) ->
    await({answer, Counter}, fun() ->
        case call(hd(nodes_of(Run)), ?APP, call, [Counter, read], Run) of
            {ok, _Count, Child} -> node(Child);
            {failed, _} -> false
        end
    end).

await_child(Counter, Node, Run) ->
    await({child, Counter, Node}, fun() -> find_child(Counter, Run) =:= Node end).

await_answers(Run) ->
    ?CLUSTER:in_parallel([fun() -> find_child(Counter, Run) end || Counter <- ?APP:counters()]).

await_condition(Name, Subject, Since) ->
    IsWanted = fun
        ({Ms, _, {condition, Seen, Of}}) when Ms >= Since, Seen =:= Name ->
            Subject =:= any orelse Subject =:= Of;
        (_Record) ->
            false
    end,
    await({Name, Subject}, fun() -> lists:any(IsWanted, ?RECORDS:read()) end).

%% Returns the first result of `Fun' that is not `false'.
await(What, Fun) ->
    await(What, Fun, now_ms() + ?WAIT_MS).

await(What, Fun, Deadline) ->
    Result = Fun(),
    case {Result, now_ms() < Deadline} of
        {false, true} ->
            timer:sleep(?STEP_POLL_MS),
            await(What, Fun, Deadline);
        {false, false} ->
            error({timeout, What});
        _ ->
            Result
    end.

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
    measure(stop, Node, fun() -> halt_nodes([Node], init_stop, Run) end);
stop(Node, drain_and_stop, Run) ->
    drain(Node, Run),
    stop(Node, stop, Run);
stop(Node, drain_and_kill, Run) ->
    %% a killed client could not record its answers
    ok = call(Node, ?APP, stop_client, [], Run),
    drain(Node, Run),
    halt_nodes([Node], kill_node, Run).

drain(Node, Run) ->
    Drain = fun() -> call(Node, barrel_p2p, drain, [#{timeout => ?WAIT_MS}], Run) end,
    {ok, Open} = measure(drain, Node, Drain),
    ?RECORDS:write({drained, Node, Open}).

halt_nodes(Nodes, How, #run{cluster = Cluster} = Run) ->
    check_running(Nodes, Run),
    case How of
        init_stop ->
            %% stop_node/2 kills a VM after 15 s, which is less than a stop may take
            lists:foreach(fun(Node) -> ok = call(Node, init, stop, [], Run) end, Nodes),
            await({stop, Nodes}, fun() -> Nodes -- ?CLUSTER:running(Cluster) =:= Nodes end);
        _ ->
            ok = ?CLUSTER:How(Cluster, Nodes)
    end,
    lists:foreach(fun(Node) -> ?RECORDS:write({ended, Node}) end, Nodes).

check_running(Nodes, #run{cluster = Cluster}) ->
    case Nodes -- ?CLUSTER:running(Cluster) of
        [] -> ok;
        Halted -> error({halted, Halted})
    end.

%% The node keeps its key pair, as one that gets it from a secret does.
remove_disk(Node, #run{options = #{dir := Dir}}) ->
    Files = filelib:wildcard(filename:join([Dir, "data", Node, "**"])),
    Keys = [filename:join([Dir, "data", Node, "keys", Name]) || Name <- ["node.key", "node.pub"]],
    [_ | _] = [ok = file:delete(File) || File <- Files -- Keys, filelib:is_regular(File)].

-spec measure(Step :: atom(), node(), fun(() -> Result)) -> Result.
measure(Step, Node, Fun) ->
    {Us, Result} = timer:tc(Fun),
    ok = ?RECORDS:write({took, Step, Node, Us div 1000}),
    Result.

call(Node, Module, Function, Arguments, #run{cluster = Cluster}) ->
    ?CLUSTER:call(Cluster, Node, Module, Function, Arguments).

counters(#run{options = #{load := #{counters := true}}}) -> ?APP:counters();
counters(#run{options = #{load := #{counters := false}}}) -> [].

nodes_of(#run{nodes = Nodes}) ->
    [Node || {Node, _} <- Nodes].

nodes_of(Role, #run{nodes = Nodes}) ->
    [Node || {Node, Of} <- Nodes, Of =:= Role].

-spec choose([Element, ...]) -> Element.
choose(List) ->
    hd(shuffle(List)).

-spec shuffle([Element]) -> [Element].
shuffle(List) ->
    [Element || {_, Element} <- lists:sort([{rand:uniform(), Element} || Element <- List])].

now_ms() ->
    erlang:monotonic_time(millisecond).
