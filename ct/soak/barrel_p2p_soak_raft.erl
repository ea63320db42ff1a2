%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The Raft soak: takes {@link barrel_p2p_soak_raft_app} through faults and deploys.
%%%
%%% The events come in rounds, each kind once in a round, and the first round always ends. After each
%%% event the cluster must recover without an operator. At the end all nodes are killed and started, so
%%% that the lists come from the disks. {@link barrel_p2p_soak_raft_judge} judges the records.
%%%
%%% The control has the map store and only netsplits. It shows that the judge finds losses.
-module(barrel_p2p_soak_raft).

-export([run/1]).

-import(barrel_p2p_soak_deploys, [announce/1, choose/1, shuffle/1]).
-import(barrel_p2p_soak_steps, [await/3, for_all/2, now_ms/0]).

-define(APP, barrel_p2p_soak_raft_app).
-define(ENTITY, barrel_p2p_soak_raft_entity).
-define(JUDGE, barrel_p2p_soak_raft_judge).
-define(MACHINES, barrel_p2p_soak_machines).
-define(RECORDS, barrel_p2p_soak_records).
-define(STEPS, barrel_p2p_soak_steps).

%% Calls that begin on the majority this long after a fault must succeed.
-define(FAILOVER_MS, 15000).
-define(FAULT_MS, 20000).
%% In the installer's profile, channels outlast a cut of up to 75 s.
-define(LONG_FAULT_MS, 80000).
%% These faults end before, during or soon after an election.
-define(SHORT_FAULT_MS, 7000).
-define(SHORT_FAULTS, 4).

-record(run, {
    store :: ?APP:store(),
    machines :: ?MACHINES:machines(),
    nodes :: [node()],
    servers :: [node()],
    netsplit_ms :: pos_integer()
}).

%% @doc Runs one seed and prints its counts. Leaves the logs and `journal.txt' in `dir'.
-spec run(barrel_p2p_soak_deploys:options()) -> [barrel_p2p_soak_check:verdict()].
run(#{kind := Kind, seed := Seed, ms := Ms, dir := Dir}) ->
    _ = rand:seed(exsss, Seed),
    Setup = maps:merge(#{servers => 3, profile => drop_in, netsplit_ms => ?FAULT_MS}, variant(Seed)),
    io:format("soak: ~0p~n", [Setup]),
    #run{store = Store, machines = Machines} = Run = create(store(Kind), Setup, Dir),
    Phases = [fun() -> run_events(Ms, Run) end, fun() -> read_lists(Run) end],
    Records = ?STEPS:record(Phases, Machines, Dir),
    lists:foreach(fun barrel_p2p_soak_deploys:print_counts/1, ?JUDGE:counts(Records)),
    case Store of
        raft -> ?JUDGE:verdicts(?ENTITY:keys(), Records);
        map -> ?JUDGE:control_verdicts(?ENTITY:keys(), Records)
    end.

store(raft) -> raft;
store(raft_control) -> map.

%% Any five consecutive seeds have all variants.
variant(Seed) when Seed rem 5 =:= 3 -> #{netsplit_ms => ?LONG_FAULT_MS};
variant(Seed) when Seed rem 5 =:= 4 -> #{servers => 5};
variant(Seed) when Seed rem 5 =:= 0 -> #{profile => default};
variant(_Seed) -> #{}.

create(Store, #{servers := Count, profile := Profile, netsplit_ms := NetsplitMs}, Dir) ->
    Names = lists:sublist([s1, s2, s3, s4, s5], Count) ++ [c1, c2],
    Launch = fun(All) -> ?APP:launch(Store, lists:sublist(All, Count), Dir) end,
    Options = #{names => Names, contacts => Count, profile => Profile, dir => Dir, launch => Launch},
    Machines = ?MACHINES:create(Options),
    Nodes = ?MACHINES:nodes(Machines),
    #run{
        store = Store,
        machines = Machines,
        nodes = Nodes,
        servers = lists:sublist(Nodes, Count),
        netsplit_ms = NetsplitMs
    }.

run_events(Ms, #run{store = Store} = Run) ->
    ?STEPS:run_rounds(events(Store), Ms, fun(Event) -> run_and_recover(Event, Run) end),
    run_and_recover(restart_together, Run).

read_lists(#run{nodes = Nodes}) ->
    for_all(Nodes, fun(Node) -> ok = cluster:call(Node, ?APP, stop_client, []) end),
    Read = fun(Key) ->
        Answer = cluster:call(hd(Nodes), ?ENTITY, read, [Key]),
        ?RECORDS:write({numbers, Key, Answer})
    end,
    for_all(?ENTITY:keys(), Read).

events(raft) ->
    [netsplit, one_way_cut, pause, kill, short_faults, kill_all, stop_all, wipe, full_disk, deploy];
events(map) ->
    [netsplit].

run_and_recover(Event, #run{nodes = Nodes} = Run) ->
    run_event(Event, Run),
    ?STEPS:await_cluster(Nodes),
    _ = await_leader(Run),
    await_open_calls(Nodes).

%%%===================================================================
%%% Events
%%%===================================================================

run_event(netsplit, #run{netsplit_ms = Ms} = Run) ->
    run_long_fault(netsplit, Ms, Run);
run_event(one_way_cut, Run) ->
    run_long_fault(choose([cut_inbound, cut_outbound]), ?FAULT_MS, Run);
run_event(Fault, Run) when Fault =:= pause; Fault =:= kill ->
    run_long_fault(Fault, ?FAULT_MS, Run);
run_event(short_faults, #run{servers = Servers} = Run) ->
    %% each fault meets the recovery from the previous one
    Others = [choose(Servers) || _ <- lists:seq(2, ?SHORT_FAULTS)],
    lists:foreach(fun(Node) -> run_short_fault(Node, Run) end, [await_leader(Run) | Others]);
run_event(wipe, #run{machines = Machines, servers = Servers} = Run) ->
    for_all(Servers, fun(Server) -> await(Server, snapshot, {?APP, has_snapshot, []}) end),
    {Role, [Node | _]} = choose_servers(Run),
    announce({wipe, Role, Node}),
    ok = cluster:kill(Node),
    ok = ?MACHINES:wipe_disk(Machines, Node),
    ok = ?MACHINES:boot(Machines, Node),
    _ = await_leader(Run),
    await(Node, installed_snapshot, fun() -> ?APP:count_installed_snapshots() > 0 end);
run_event(full_disk, #run{machines = Machines, nodes = Nodes} = Run) ->
    {Role, [Node | _]} = choose_servers(Run),
    announce({full_disk, Role, Node}),
    ok = ?MACHINES:fill_disk(Machines, Node),
    Began = now_ms(),
    await(Node, failed_server, fun() -> not is_healthy(Node, ?APP:servers()) end),
    expect_failover(full_disk, Nodes, Began, ?FAULT_MS),
    ok = ?MACHINES:free_disk(Machines, Node);
run_event(deploy, #run{machines = Machines, nodes = Nodes}) ->
    Began = now_ms(),
    ?STEPS:run_event(deploy, Machines),
    close_window(#{event => deploy, nodes => Nodes, began => Began, from => Began});
run_event(Event, #run{machines = Machines}) ->
    ?STEPS:run_event(Event, Machines).

%% The fault hits as many servers as may fail, and perhaps clients.
run_long_fault(Fault, Ms, #run{nodes = Nodes, servers = Servers} = Run) ->
    {Role, Minority} = choose_servers(Run),
    Victims = Minority ++ lists:sublist(shuffle(Nodes -- Servers), count_clients(Fault)),
    announce({Fault, Role, Victims}),
    begin_fault(Fault, Victims, Run),
    expect_failover(Fault, Nodes -- Victims, now_ms(), Ms),
    end_fault(Fault, Victims, Run).

%% With both clients, the majority of three servers is a minority of the members.
count_clients(netsplit) -> choose([0, 1, 2]);
count_clients(kill) -> 0;
count_clients(_Fault) -> choose([0, 1]).

run_short_fault(Node, Run) ->
    Fault = choose([netsplit, cut_inbound, cut_outbound, cut_pair, pause, kill]),
    Ms = rand:uniform(?SHORT_FAULT_MS),
    announce({short_fault, Fault, Node, Ms}),
    begin_fault(Fault, [Node], Run),
    timer:sleep(Ms),
    end_fault(Fault, [Node], Run).

begin_fault(cut_pair, [Node], #run{machines = Machines, servers = Servers}) ->
    Other = choose(Servers -- [Node]),
    ?MACHINES:cut(Machines, [{Node, Other}, {Other, Node}]);
begin_fault(Fault, Victims, #run{machines = Machines}) ->
    ?STEPS:begin_fault(Fault, Victims, Machines).

end_fault(cut_pair, _Victims, #run{machines = Machines}) -> ?MACHINES:heal(Machines);
end_fault(Fault, Victims, #run{machines = Machines}) -> ?STEPS:end_fault(Fault, Victims, Machines).

%% Returns a largest minority of the servers, and the role of its first one.
choose_servers(#run{servers = Servers} = Run) ->
    Leader = await_leader(Run),
    Followers = shuffle(Servers -- [Leader]),
    Count = length(Servers) div 2,
    case choose([leader, leader, follower]) of
        leader -> {leader, lists:sublist([Leader | Followers], Count)};
        follower -> {follower, lists:sublist(Followers, Count)}
    end.

expect_failover(Event, Nodes, Began, Ms) ->
    timer:sleep(max(0, Began + Ms - now_ms())),
    close_window(#{event => Event, nodes => Nodes, began => Began, from => Began + ?FAILOVER_MS}).

%% The calls of a window end before its fault does, so the repair cannot help them.
close_window(#{nodes := Nodes} = Window) ->
    ok = ?RECORDS:write({must_serve, Window#{to => now_ms()}}),
    await_open_calls(Nodes).

%%%===================================================================
%%% Steps
%%%===================================================================

%% Returns the leader once all servers vote and have caught up. In the control any node will do.
await_leader(#run{store = map, servers = Servers}) ->
    hd(Servers);
await_leader(#run{store = raft, servers = Servers}) ->
    {ok, Leader} = await(hd(Servers), whole_group, fun() -> find_leader(Servers, ?APP:servers()) end),
    Leader.

find_leader(Nodes, Servers) ->
    IsWhole = lists:all(fun(Node) -> is_healthy(Node, Servers) end, Nodes),
    case [Node || #{node := Node, role := leader} <- Servers] of
        [Leader] when IsWhole -> {ok, Leader};
        _ -> Servers
    end.

is_healthy(Node, Servers) ->
    case [Server || #{node := Name} = Server <- Servers, Name =:= Node] of
        [#{role := Role, health := ok}] -> Role =:= leader orelse Role =:= follower;
        _ -> false
    end.

await_open_calls(Nodes) ->
    Await = fun(Node) -> cluster:call(Node, barrel_p2p_soak_load, await_open_calls, []) end,
    for_all(Nodes, Await).
