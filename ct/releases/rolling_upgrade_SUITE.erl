%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Three nodes of the previous release are upgraded one at a time, and rolled back, while their
%%% application works. `make compat' runs the suite.
-module(rolling_upgrade_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_suite/1, end_per_suite/1]).
%% Cases
-export([
    a_rolling_upgrade_has_no_second_child_and_loses_no_reminder/1,
    a_rolling_upgrade_and_its_rollback_lose_no_call_state_or_job/1,
    a_rolling_upgrade_and_its_rollback_lose_nothing_in_production/1,
    a_rolling_upgrade_and_its_rollback_lose_nothing_with_raft/1
]).

-define(WAIT_MS, 30000).
-define(NAMES, [a, b, c]).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [
        a_rolling_upgrade_has_no_second_child_and_loses_no_reminder,
        a_rolling_upgrade_and_its_rollback_lose_no_call_state_or_job,
        a_rolling_upgrade_and_its_rollback_lose_nothing_in_production,
        a_rolling_upgrade_and_its_rollback_lose_nothing_with_raft
    ].

init_per_suite(Config) ->
    compat_nodes:skip_without_previous(Config).

end_per_suite(_Config) ->
    ok.

%%%===================================================================
%%% Reminders and children
%%%===================================================================

%% The node of the singleton goes first, so that children move between all pairs of versions.
a_rolling_upgrade_has_no_second_child_and_loses_no_reminder(Config) ->
    Cluster = ?config(cluster, Config),
    Dir = cluster:dir(Cluster),
    Partitions = 16,
    Env = #{env => [{ring_size, Partitions}]},
    Names = maps:from_list([{cluster:start(Cluster, Name, maps:merge(compat_nodes:previous(), Env)), Name} || Name <- [a, b, c]]),
    [First | Others] = Nodes = maps:keys(Names),
    _ = [ok = cluster:call(Node, barrel_p2p, join, [First, #{await => ?WAIT_MS}]) || Node <- Others],
    ok = compat_records:open(Dir),
    compat_nodes:await_placement(Nodes),
    _ = [ok = cluster:call(Node, compat_application, launch, [Dir]) || Node <- Nodes],
    Leader = await_children(Nodes, Partitions),
    Later = [{later, I} || I <- lists:seq(1, 100)],
    _ = cluster:run(First, fun() -> [ok = barrel_p2p:remind_after(Key, 3600000, job) || Key <- Later] end),
    Upgrade = fun(Node) ->
        %% due before, during and after the restart
        Due = [{{Node, Setter, Ms}, Ms} || Setter <- Nodes, Ms <- lists:seq(0, 5000, 100)],
        _ = [cluster:run(Setter, fun() -> [ok = barrel_p2p:remind_after(Key, Ms, job) || {{_, S, _} = Key, Ms} <- Due, S =:= Setter] end) || Setter <- Nodes],
        ok = cluster:stop(Node, init_stop),
        Node = cluster:start(Cluster, map_get(Node, Names), maps:merge(compat_nodes:new(), Env)),
        ok = cluster:call(Node, compat_application, launch, [Dir]),
        _ = await_children(Nodes, Partitions),
        [Key || {Key, _} <- Due]
    end,
    Keys = lists:flatmap(Upgrade, [Leader | Nodes -- [Leader]]),
    Missing = fun() -> Keys -- [Key || {_, _, {ran, Key}} <- compat_records:read()] end,
    cluster:await_equal(First, Missing, [], ?WAIT_MS),
    _ = [cluster:await_equal(Node, fun() -> lists:sort([Key || #{key := Key} <- barrel_p2p_reminder:list(1000)]) end, Later, ?WAIT_MS) || Node <- Nodes],
    ?assertMatch({_, []}, compat_records:follow_children(compat_records:read())).

%% Waits until the singleton and each partition have one child, on their owner. Returns the node of the singleton.
await_children([First | _] = Nodes, Partitions) ->
    compat_nodes:await_placement(Nodes),
    Compare = fun() ->
        {Children, _} = compat_records:follow_children(compat_records:read()),
        Owners = [{barrel_p2p_shard:partition(Key), barrel_p2p:place(Key)} || Key <- lists:seq(1, 20 * Partitions)],
        Leader = element(2, barrel_p2p:leader(singleton)),
        case {lists:sort(maps:values(Children)), lists:usort([{singleton, Leader} | Owners])} of
            {Same, Same} -> {ok, Leader};
            Different -> Different
        end
    end,
    {ok, Node} = cluster:await(First, Compare, ?WAIT_MS),
    Node.

%%%===================================================================
%%% Steady calls and jobs
%%%===================================================================

a_rolling_upgrade_and_its_rollback_lose_no_call_state_or_job(Config) ->
    upgrade_and_roll_back(Config, default).

a_rolling_upgrade_and_its_rollback_lose_nothing_in_production(Config) ->
    upgrade_and_roll_back(Config, production).

a_rolling_upgrade_and_its_rollback_lose_nothing_with_raft(Config) ->
    case compat_sample:has_ra() of
        true -> upgrade_and_roll_back(Config, raft);
        false -> {skip, "needs ra: put `bash tools/with_ra.sh' before the command"}
    end.

upgrade_and_roll_back(Config, Setup) ->
    ok = compat_records:open(cluster:dir(?config(cluster, Config))),
    Nodes = [start_node(Config, Setup, Name, compat_nodes:previous()) || Name <- ?NAMES],
    majority_nodes:await_working(Nodes),
    compat_nodes:await_placement(Nodes),
    lists:foreach(fun(Node) -> launch_workload(Config, Setup, Node) end, Nodes),
    await_founding(Setup, Nodes),
    lists:foreach(fun(Node) -> start_clients(Setup, Node) end, Nodes),
    await_work(Setup, launched),
    roll_workload(Config, Setup, compat_nodes:new()),
    roll_workload(Config, Setup, compat_nodes:previous()),
    _ = [ok = cluster:call(Node, compat_workload, stop_clients, []) || Node <- Nodes],
    await_records(fun compat_workload:missing_jobs/1),
    Records = compat_records:read(),
    ?assertEqual([], compat_workload:failures(Records)),
    ?assertEqual(#{}, compat_workload:wrong_counts(Records)),
    ?assertMatch({_, []}, compat_records:follow_children(Records)),
    Calls = [Id || {_, _, {counted, Id, _, _}} <- Records],
    Jobs = [Key || {_, _, {queued, Key}} <- Records],
    {comment, io_lib:format("~b calls, ~b jobs", [length(Calls), length(Jobs)])}.

%% Restarts each node with another version. While both versions run, children move because of a stop,
%% a join, a drain and `resign/1'.
roll_workload(Config, Setup, Options) ->
    Replace = fun(Name) ->
        ok = cluster:stop(raft_nodes:name(Name), init_stop),
        Node = start_node(Config, Setup, Name, Options),
        launch_workload(Config, Setup, Node),
        start_clients(Setup, Node),
        await_work(Setup, {launched, Node})
    end,
    Resign = fun(Node) ->
        ok = cluster:call(Node, barrel_p2p, resign, [singleton]),
        await_work(Setup, {resigned, Node})
    end,
    [A, B, C] = node_names(),
    Replace(a),
    %% the order in which they lead: the oldest candidate first
    lists:foreach(Resign, [B, C, A]),
    ?assertMatch({ok, _}, cluster:call(B, barrel_p2p, drain, [])),
    Replace(b),
    Replace(c).

start_node(Config, default, Name, Options) ->
    cluster:start(?config(cluster, Config), Name, Options#{env => [{contact_nodes, node_names()}]});
start_node(Config, production, Name, Options) ->
    cluster:start(?config(cluster, Config), Name, Options#{env => production_env(Config, Name)});
start_node(Config, raft, Name, Options) ->
    raft_nodes:boot(Config, Name, Options#{env => production_env(Config, Name)}).

production_env(Config, Name) ->
    Dir = filename:join(cluster:dir(?config(cluster, Config)), lists:concat([Name, ".data"])),
    [{mode, production}, {contact_nodes, node_names()}, {node_dir, Dir}].

launch_workload(Config, Setup, Node) ->
    Dir = cluster:dir(?config(cluster, Config)),
    ok = cluster:call(Node, compat_workload, launch, [Dir, stores(Setup), node_names()]).

%% A Raft group refuses requests until it is founded.
await_founding(raft, Nodes) -> lists:foreach(fun(Node) -> raft_nodes:await_voters(Node, ?NAMES) end, Nodes);
await_founding(_Setup, _Nodes) -> ok.

start_clients(Setup, Node) ->
    ok = cluster:call(Node, compat_workload, start_clients, [stores(Setup)]).

stores(raft) -> [memory, {map, entity_states}, {raft, shop}];
stores(_Setup) -> [memory, {map, entity_states}].

node_names() ->
    lists:map(fun raft_nodes:name/1, ?NAMES).

%% Records an event, and waits until all nodes have worked after it, and are ready for the next stop.
await_work(Setup, Event) ->
    ok = compat_records:write({event, Event}),
    Earlier = length(compat_records:read()),
    await_records(fun(Records) ->
        Later = lists:nthtail(Earlier, Records),
        [{Event, Work} || Work <- compat_workload:missing_work(node_names(), stores(Setup), Later)]
    end),
    majority_nodes:await_working(node_names()).

await_records(FindMissing) ->
    Check = fun() ->
        case FindMissing(compat_records:read()) of
            [] -> true;
            Missing -> {missing, Missing}
        end
    end,
    ?assertEqual(true, cluster:poll(Check, 2 * ?WAIT_MS, 250)).
