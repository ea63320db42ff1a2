%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A singleton, a named ring and the default ring on three nodes, judged by what callers see.
%%%
%%% The children are counters ({@link test_counter}). They write to a map when they stop, and journal their starts and stops.
-module(handover_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-import(six_nodes, [run/3, await_equal/4]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(WAIT_MS, 120000).
-define(PARTITIONS, 8).
-define(BACKOFF, {20, 400}).

suite() ->
    [prove:timetrap(5, 10)].

all() ->
    [{group, three}].

groups() ->
    [
        {three, [sequence], [
            orderly_moves_lose_no_call_no_count_and_no_map_write,
            a_successor_waits_for_the_map_writes_of_its_predecessor,
            a_failing_singleton_moves_with_its_state,
            a_broken_version_takes_no_work_and_holds_up_the_last_drain,
            a_partition_that_starts_nowhere_stops_moving_and_is_named_by_a_drain,
            a_state_outlives_a_successor_that_is_killed_in_its_init,
            the_children_of_a_paused_node_do_not_continue,
            the_children_of_the_larger_side_continue
        ]}
    ].

init_per_group(three, Before) ->
    Cluster = cluster:start_joined(Before, 3, [{ring_size, ?PARTITIONS}, {replicated_maps, [{stops, #{}}]}]),
    Config = [{cluster, Cluster}, {nodes, ?CLUSTER:nodes(Cluster)}, {journal, filename:join(?config(priv_dir, Before), "journal")} | Before],
    _ = [start_application(Config, Node) || Node <- ?config(nodes, Config)],
    _ = await_settled(Config, ?config(nodes, Config)),
    Config.

end_per_group(_Group, _Config) ->
    ok.

%%%===================================================================
%%% Cases
%%%===================================================================

orderly_moves_lose_no_call_no_count_and_no_map_write(Config) ->
    [A, B, Client] = Nodes = ?config(nodes, Config),
    Cluster = ?config(cluster, Config),
    ok = file:write_file(?config(journal, Config), <<>>),
    Callers = run(Config, Client, fun() -> [spawn(fun() -> keep_adding(Target, call(Target, count)) end) || Target <- targets()] end),
    Drain = fun(Node) -> {ok, _} = run(Config, Node, fun() -> barrel_p2p:drain(#{timeout => ?WAIT_MS}) end) end,
    Moves = [
        {Drain, fun(Node) -> run(Config, Node, fun barrel_p2p:undrain/0) end},
        {fun(Node) -> run(Config, Node, fun barrel_p2p:leave/0) end, fun(Node) -> run(Config, Node, fun() -> barrel_p2p:join(Client, #{await => ?WAIT_MS}) end) end},
        {fun(Node) -> run(Config, Node, fun() -> application:stop(barrel_p2p) end) end, fun(Node) -> run(Config, Node, fun() -> application:start(barrel_p2p) end) end},
        {fun(Node) -> ?CLUSTER:stop_node(Cluster, Node) end, fun(Node) -> ok = ?CLUSTER:restart_node(Cluster, Node), start_application(Config, Node) end}
    ],
    _ = [
        begin
            _ = Leave(Node),
            _ = await_settled(Config, Nodes -- [Node]),
            ok = Return(Node),
            await_settled(Config, Nodes)
        end
     || Node <- [A | [B || prove:is_full()]], {Leave, Return} <- Moves
    ],
    ?assertEqual([ok || _ <- Callers], run(Config, Client, fun() -> lists:map(fun stop_caller/1, Callers) end)),
    Journal = coordination_node:read_journal(?config(journal, Config)),
    ByChild = maps:groups_from_list(fun({Id, _, _}) -> Id end, fun({_, Step, Stops}) -> {Step, Stops} end, Journal),
    ?assert(map_size(ByChild) > 2),
    maps:foreach(fun assert_succession/2, ByChild).

%% Each start follows a stop, and has seen what that stop wrote.
assert_succession(Id, [{terminate, Stops}, {init, Stops} | Later]) -> assert_succession(Id, Later);
assert_succession(Id, Rest) -> ?assertEqual({Id, []}, {Id, Rest}).

%% Gossip usually brings the writes first. So the maps of the other nodes are held back until the successor
%% has asked for them, or has started without them.
a_successor_waits_for_the_map_writes_of_its_predecessor(Config) ->
    Nodes = ?config(nodes, Config),
    Journal = ?config(journal, Config),
    #{singleton := Leader} = await_settled(Config, Nodes),
    ok = file:write_file(Journal, <<>>),
    Maps = [run(Config, Node, fun() -> suspend_map(stops) end) || Node <- Nodes -- [Leader]],
    _ = run(Config, Leader, fun() -> spawn(barrel_p2p, resign, [singleton]) end),
    HasStarted = fun() -> lists:keymember(init, 2, coordination_node:read_journal(Journal)) end,
    IsAsked = fun(Map) -> run(Config, node(Map), fun() -> has_goal(Map) end) end,
    true = cluster:poll(fun() -> HasStarted() orelse lists:any(IsAsked, Maps) end, ?WAIT_MS, 20),
    lists:foreach(fun(Map) -> ok = run(Config, node(Map), fun() -> sys:resume(Map) end) end, Maps),
    true = cluster:poll(HasStarted, ?WAIT_MS, 20),
    ?assertMatch([{Id, terminate, Stops}, {Id, init, Stops}], coordination_node:read_journal(Journal)).

suspend_map(Name) ->
    {ok, Map} = barrel_p2p_map_sup:find_pid(barrel_p2p_map_sup:id(Name)),
    ok = sys:suspend(Map),
    Map.

has_goal(Map) ->
    {messages, Messages} = process_info(Map, messages),
    [Goal || {'$gen_call', _From, {pursue, _Ticket, Goal, _Known}} <- Messages] =/= [].

a_failing_singleton_moves_with_its_state(Config) ->
    Nodes = ?config(nodes, Config),
    #{singleton := Failing} = await_settled(Config, Nodes),
    Count = run(Config, Failing, fun() ->
        Last = call(singleton, add),
        ok = persistent_term:put(?MODULE, broken),
        ?assertExit(_, call(singleton, crash)),
        Last
    end),
    ?assertMatch({Count, Pid} when node(Pid) =/= Failing, run(Config, Failing, fun() -> {call(singleton, count), call(singleton, pid)} end)),
    true = run(Config, Failing, fun() -> persistent_term:erase(?MODULE) end).

%% The default ring keeps its owners, so its children do not return to the old node.
a_broken_version_takes_no_work_and_holds_up_the_last_drain(Config) ->
    [Old | New] = Nodes = ?config(nodes, Config),
    Mark = gather(Config, Old),
    _ = [set_health(Config, Node, broken) || Node <- New],
    _ = [start_application(Config, Node) || Node <- New],
    Movable = [Target || Target <- targets(), Target =:= singleton orelse element(1, Target) =:= named],
    _ = [await_equal(Config, Node, fun() -> lists:keymember(ring, 1, [Set || #{set := Set} <- barrel_p2p_child_failures:list()]) end, true) || Node <- New],
    _ = [await_equal(Config, Node, fun() -> lists:member(named, unready_rings()) end, true) || Node <- New],
    Check = fun() -> ?assertEqual([Mark || _ <- Movable], run(Config, Old, fun() -> [call(Target, count) || Target <- Movable] end)) end,
    Check(),
    Drain = fun(Ms) -> {ok, Open} = barrel_p2p:drain(#{timeout => Ms}), maps:get(handovers, Open, []) end,
    Steps = fun(Ms) -> lists:usort([{element(1, Set), Step, lists:member(To, New)} || #{set := Set, step := Step, to := To} <- Drain(Ms)]) end,
    await_equal(Config, Old, fun() -> Steps(0) end, [{default, starting, true}, {ring, failing, true}, {singleton, failing, true}]),
    %% also while the other nodes try again
    ?assertEqual([], run(Config, Old, fun() -> [Open || _ <- lists:seq(1, 50), Open <- [Drain(20)], length(Open) =/= length(targets())] end)),
    Check(),
    _ = [set_health(Config, Node, healthy) || Node <- New],
    ?assertEqual({[], []}, run(Config, Old, fun() -> {Drain(?WAIT_MS), barrel_p2p_child_slots:held()} end)),
    ok = run(Config, Old, fun barrel_p2p:undrain/0),
    _ = await_settled(Config, Nodes),
    assert_counts(Config, Old, Mark).

a_partition_that_starts_nowhere_stops_moving_and_is_named_by_a_drain(Config) ->
    Nodes = ?config(nodes, Config),
    #{{named, 0} := Home} = await_settled(Config, Nodes),
    [Target] = [{named, Key} || {named, Key} <- targets(), erlang:phash2(Key, ?PARTITIONS) =:= 0],
    _ = [set_health(Config, Node, {broken, {named, 0}}) || Node <- Nodes],
    Count = run(Config, Home, fun() -> Last = call(Target, count), ?assertExit(_, call(Target, crash)), Last end),
    Failures = fun() -> lists:sum([Failed || #{set := {ring, _, _}, index := 0, failures := Failed} <- barrel_p2p_child_failures:list()]) end,
    _ = [await_equal(Config, Node, fun() -> Failures() > 0 andalso barrel_p2p_shard:place(named, element(2, Target)) end, Home) || Node <- Nodes],
    Tenure = fun() -> barrel_p2p_child_slot_life:tenure(barrel_p2p_child_slots:get_life(barrel_p2p_child_slots:slot({ring, named, ?PARTITIONS}, 0))) end,
    AwaitFailures = fun(More) -> Before = run(Config, Home, Failures), await_equal(Config, Home, fun() -> Failures() >= Before + More end, true) end,
    AwaitFailures(2),
    #{phase := held, fence := Fence} = run(Config, Home, Tenure),
    AwaitFailures(4),
    ?assertMatch(#{phase := held, fence := Fence}, run(Config, Home, Tenure)),
    Drain = fun(Options) -> {ok, Open} = run(Config, Home, fun() -> barrel_p2p:drain(Options) end), Open end,
    Discarded = maps:with([handovers, last_states], Drain(#{timeout => ?WAIT_MS, discard_state => true})),
    ?assertEqual(#{last_states => [#{set => {ring, named, ?PARTITIONS}, index => 0}]}, Discarded),
    ?assertMatch(#{handovers := [#{index := 0, step := failing}]}, Drain(#{timeout => 0})),
    ok = run(Config, Home, fun barrel_p2p:undrain/0),
    _ = [set_health(Config, Node, healthy) || Node <- Nodes],
    ?assertEqual(Count, run(Config, Home, fun() -> call(Target, count) end)).

%% Each state returns to the old node or goes on to the third one, also that of a child which has just recovered.
a_state_outlives_a_successor_that_is_killed_in_its_init(Config) ->
    [Old, Killed, Third] = Nodes = ?config(nodes, Config),
    Cluster = ?config(cluster, Config),
    Mark = gather(Config, Old),
    Recovered = lists:keyfind(named, 1, targets()),
    Mark = run(Config, Old, fun() -> lists:last([begin ?assertExit(_, call(Recovered, crash)), call(Recovered, count) end || _ <- lists:seq(1, 3)]) end),
    set_health(Config, Killed, hanging),
    start_application(Config, Killed),
    Starting = fun() -> {ok, Open} = barrel_p2p:drain(#{timeout => 0}), [To || #{step := starting, to := To} <- maps:get(handovers, Open, [])] end,
    await_equal(Config, Old, Starting, [Killed || _ <- targets()]),
    ok = ?CLUSTER:kill_node(Cluster, Killed),
    ok = run(Config, Old, fun barrel_p2p:undrain/0),
    start_application(Config, Third),
    _ = await_settled(Config, [Old, Third]),
    assert_counts(Config, Old, Mark),
    ok = ?CLUSTER:restart_node(Cluster, Killed),
    start_application(Config, Killed),
    _ = await_settled(Config, Nodes),
    Copies = fun() -> [Slot || {Slot, _} <- barrel_p2p_child_slots:list_states()] ++ [Slot || {Slot, Life} <- barrel_p2p_child_slots:list_lives(), barrel_p2p_child_slot_life:state(Life) =:= given] end,
    _ = [await_equal(Config, Node, Copies, []) || Node <- Nodes].

the_children_of_a_paused_node_do_not_continue(Config) ->
    Cluster = ?config(cluster, Config),
    separate_the_leader(Config, fun(Node, _) -> ?CLUSTER:suspend_node(Cluster, Node) end, fun(Node) -> ?CLUSTER:resume_node(Cluster, Node) end).

%% The node that is cut off starts all children that it lacks, with higher fences.
the_children_of_the_larger_side_continue(Config) ->
    Cluster = ?config(cluster, Config),
    Cut = fun(Node, Others) ->
        ok = ?CLUSTER:partition(Cluster, [[Node], Others]),
        _ = await_settled(Config, [Node]),
        _ = run(Config, Node, fun() -> [call(Target, {set, stale}) || Target <- targets()] end),
        ok
    end,
    separate_the_leader(Config, Cut, fun(_) -> ?CLUSTER:heal(Cluster) end).

separate_the_leader(Config, Separate, Return) ->
    Nodes = ?config(nodes, Config),
    #{singleton := Stale} = await_settled(Config, Nodes),
    [Other | _] = Others = Nodes -- [Stale],
    ok = Separate(Stale, Others),
    #{singleton := Successor} = await_settled(Config, Others),
    Mark = make_ref(),
    Fences = run(Config, Other, fun() -> [begin ok = call(Target, {set, Mark}), call(Target, fence) end || Target <- targets()] end),
    ok = Return(Stale),
    ?assertMatch(#{singleton := Successor}, await_settled(Config, Nodes)),
    Check = fun() -> [Target || {Target, Fence} <- lists:zip(targets(), Fences), call(Target, count) =/= Mark orelse call(Target, fence) < Fence] end,
    _ = [await_equal(Config, Node, Check, []) || Node <- Nodes].

%%%===================================================================
%%% The application
%%%===================================================================

start_application(Config, Node) ->
    Journal = ?config(journal, Config),
    Start = fun(Kind) -> {test_counter, start_link, [fun(Step, Id) -> record_step(Journal, Step, {Kind, Id}) end] ++ [0 || Kind =:= singleton]} end,
    Children = [
        barrel_p2p_singleton:child_spec(#{name => singleton, start => Start(singleton), quorum => none, backoff => ?BACKOFF}),
        barrel_p2p_shard_children:child_spec(#{ring => named, partitions => ?PARTITIONS, start => Start(named), backoff => ?BACKOFF}),
        barrel_p2p_shard_children:child_spec(#{start => Start(default), backoff => ?BACKOFF})
    ],
    true = run(Config, Node, fun() -> unlink(element(2, {ok, _} = supervisor:start_link({local, ?MODULE}, ?MODULE, Children))) end),
    run(Config, Node, fun barrel_p2p:undrain/0).

%% Stops the application on all other nodes, and sets the count of each child to the returned mark.
gather(Config, Node) ->
    Stop = fun() ->
        {ok, Open} = barrel_p2p:drain(#{timeout => ?WAIT_MS}),
        ?assertEqual(#{calls => [], streams => []}, maps:remove(last_copies, Open)),
        gen_server:stop(?MODULE)
    end,
    _ = [ok = run(Config, Other, Stop) || Other <- ?config(nodes, Config) -- [Node]],
    _ = await_settled(Config, [Node]),
    Mark = make_ref(),
    _ = run(Config, Node, fun() -> [ok = call(Target, {set, Mark}) || Target <- targets()] end),
    Mark.

unready_rings() ->
    case barrel_p2p:ready() of
        {error, [{failing, Rings}]} -> Rings;
        _ -> []
    end.

assert_counts(Config, Node, Count) ->
    ?assertEqual([{Target, Count} || Target <- targets()], run(Config, Node, fun() -> [{Target, call(Target, count)} || Target <- targets()] end)).

set_health(Config, Node, Health) ->
    ok = run(Config, Node, fun() -> persistent_term:put(?MODULE, Health) end).

init(Children) ->
    {ok, {#{intensity => 0}, Children}}.

%% The delay is the work of a slow child. A successor that did not wait would start during it.
record_step(Journal, terminate, Id) ->
    timer:sleep(100),
    ok = barrel_p2p:map_put(stops, Id, count_stops(Id) + 1),
    coordination_node:append(Journal, {Id, terminate, count_stops(Id)});
record_step(Journal, init, Id) ->
    case persistent_term:get(?MODULE, healthy) of
        broken -> {stop, shutdown};
        {broken, Id} -> {stop, shutdown};
        hanging -> timer:sleep(infinity);
        _ -> coordination_node:append(Journal, {Id, init, count_stops(Id)})
    end.

count_stops(Id) ->
    hd([Count || {ok, Count} <- [barrel_p2p:map_get(stops, Id)]] ++ [0]).

targets() ->
    Keys = [Key || {_, Key} <- lists:ukeysort(1, [{erlang:phash2(Key, ?PARTITIONS), Key} || Key <- lists:seq(1, 100)])],
    [singleton | [{Ring, Key} || Ring <- [named, default], Key <- Keys]].

call(singleton, Request) -> barrel_p2p_singleton:call(singleton, Request, ?WAIT_MS);
call({Ring, Key}, Request) -> barrel_p2p_shard_children:call(Ring, Key, Request, ?WAIT_MS).

keep_adding(Target, Count) ->
    Result = try call(Target, add) catch Class:Reason -> {Class, Reason} end,
    receive
        {stop, From} when Result =:= Count + 1 -> From ! {self(), ok}
    after 20 ->
        case Result =:= Count + 1 of
            true -> keep_adding(Target, Result);
            false -> receive {stop, From} -> From ! {self(), {Target, {after_count, Count}, Result}} end
        end
    end.

stop_caller(Caller) ->
    Caller ! {stop, self()},
    receive
        {Caller, Result} -> Result
    end.

%% Waits until the rings consist of these nodes, and each child runs only at its home. Returns the node of each target.
%% A node that has recovered declines a partition until its next try, so the owner alone may not be the home.
await_settled(Config, Nodes) ->
    Ring = lists:sort(Nodes),
    Members = fun() -> [lists:sort(barrel_p2p_shard:owners(Name, key, 3)) || Name <- [named, default]] end,
    _ = [await_equal(Config, Node, Members, [Ring, Ring]) || Node <- Nodes],
    Settled = fun() ->
        Running = lists:sort(lists:append([run(Config, Node, fun running/0) || Node <- Nodes])),
        case lists:usort([run(Config, Node, fun assigned/0) || Node <- Nodes]) of
            [Running] -> {ok, maps:from_list(Running)};
            Assigned -> {Running, Assigned}
        end
    end,
    {ok, Owners} = cluster:poll(Settled, ?WAIT_MS, 100),
    Owners.

assigned() ->
    lists:sort(
        [{singleton, element(2, barrel_p2p:leader(singleton))}] ++
            [{{Ring, barrel_p2p_shard:partition(Ring, Key)}, find_owner(Ring, Key)} || {Ring, Key} <- targets()]
    ).

find_owner(Ring, Key) ->
    Owner = barrel_p2p_shard:place(Ring, Key),
    case Ring =:= default orelse barrel_p2p_rings:home(Ring, ?PARTITIONS, barrel_p2p_shard:partition(Ring, Key)) =:= Owner of
        true -> Owner;
        false -> {diverted, Owner}
    end.

running() ->
    Pids = [{Id, Pid} || {Id, Pid, _, _} <- supervisor:which_children(?MODULE)],
    [{singleton, node()} || {{barrel_p2p_singleton, _}, Pid} <- Pids, is_pid(gen_server:call(Pid, whereis))] ++
        [
            {{hd([named || tuple_size(Id) =:= 3] ++ [default]), Partition}, node()}
         || {Id, Pid} <- Pids, element(1, Id) =:= barrel_p2p_shard_children, {Partition, _} <- barrel_p2p_shard_children:which_children(Pid)
        ].
