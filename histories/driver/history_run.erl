%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs a plan in a new world, and returns its history.
%%%
%%% The step `check' ends every fault, lets the cluster come to rest, and records what the nodes then
%%% have. It judges nothing: that is left to {@link check_history}.
-module(history_run).

%% API
-export([run/3]).

-import(history_operator, [run_step/2, hosts/1, world/1, ask/4]).

%% A disk that has failed repeatedly must work for five minutes.
-define(READY_MS, 360000).
%% More than the silence after which a channel ends.
-define(AGREE_MS, 150000).
%% A failover on slow disks, and the end of the leases before it.
-define(QUORUM_MS, 45000).
%% The customers continue for this time after the repair.
-define(LOAD_SECONDS, 10).
%% Queued casts, cancellations and the reports of losses need this time.
-define(REST_SECONDS, 13).
-define(DOCTOR_ROUNDS, 8).
-define(DOCTOR_SECONDS, 20).

-spec run(history_plan:plan(), file:filename(), Processor :: non_neg_integer()) ->
    [history_world:entry()].
run(#{steps := Steps} = Plan, Dir, Processor) ->
    World = history_world:start_link(Dir, Processor, Plan),
    try
        run_episodes(Steps, history_operator:open(World, Plan))
    catch
        error:{world, Reason} -> history_world:record(World, 0, {world_broke, Reason})
    end,
    history_world:stop(World).

run_episodes([], Site) ->
    record_outputs(Site);
run_episodes(Steps, Before) ->
    {Episode, [_Check | Later]} = lists:splitwith(fun(Step) -> Step =/= {check, []} end, Steps),
    Damaged = run_steps(Episode, Before),
    Repaired = run_steps(history_operator:repairs(Damaged) ++ await_clocks(Episode), Damaged),
    case start_cluster(Repaired) of
        {ready, Site} -> run_episodes(Later, observe(Site));
        {unready, Site} -> record_outputs(Site)
    end.

run_steps(Steps, Site) ->
    lists:foldl(fun history_operator:run_step/2, Site, Steps).

%% The writes of a node whose time was ahead become visible when the other clocks have reached them.
await_clocks(Episode) ->
    case lists:max([0 | [Seconds || {clock, [_Host, Seconds]} <- Episode]]) of
        Long when Long > 60 -> [{wait, [?LOAD_SECONDS]}, {skip, [Long]}];
        Short -> [{wait, [Short]}]
    end.

start_cluster(Repaired) ->
    case await_ready(Repaired) of
        {ready, Site} ->
            {ready, Site};
        {unready, Site} ->
            Answers = ask(ready_after_repair, hosts(Site), {shop_console, ready, []}, Site),
            Waiting = [Host || {Host, {ok, {error, _}}} <- Answers],
            _ = ask(diagnosis, Waiting, {shop_console, doctor, []}, Site),
            {Outcome, Forced} = await_ready(run_step({force_start, lists:sublist(Waiting, 1)}, Site)),
            _ = ask(ready_after_force, hosts(Forced), {shop_console, ready, []}, Forced),
            {Outcome, Forced}
    end.

await_ready(Site) ->
    IsReady = fun(Current) -> history_operator:are_ready(hosts(Current), Current) end,
    case supervise(?READY_MS, IsReady, Site) of
        {true, Next} -> {ready, Next};
        {false, Next} -> {unready, Next}
    end.

%% Waits for a condition, and meanwhile restarts nodes that exit, as a service manager does.
supervise(Ms, Condition, Site) ->
    supervise_until(history_world:now(world(Site)) + Ms, Condition, Site).

supervise_until(Deadline, Condition, Site) ->
    World = world(Site),
    ListDown = fun() -> [Host || Host <- hosts(Site), history_world:state(World, Host) =:= down] end,
    Left = max(0, Deadline - history_world:now(World)),
    Holds = history_world:await(World, Left, fun() -> ListDown() =/= [] orelse Condition(Site) end),
    case ListDown() of
        [] ->
            {Holds, Site};
        _Down when Left =:= 0 ->
            {false, Site};
        Down ->
            Restarted = run_steps([{wait, [?LOAD_SECONDS]}, {start, Down}], Site),
            supervise_until(Deadline, Condition, Restarted)
    end.

observe(Ready) ->
    Quiet = run_steps([{wait, [?LOAD_SECONDS]}, {pace, [0]}, {wait, [?REST_SECONDS]}], Ready),
    World = world(Quiet),
    Hosts = hosts(Quiet),
    _ = await_quorum(Quiet),
    forget_former_nodes(Quiet),
    _ = ask(replies, Hosts, {shop_customers, await_replies, []}, Quiet),
    {_, Site} = supervise(?AGREE_MS, fun do_nodes_agree/1, Quiet),
    history_world:record(World, 0, {views, history_operator:node_names(Site), read_views(Site)}),
    history_world:record(World, 0, {lists, read_lists(Site)}),
    await_health(?DOCTOR_ROUNDS, Site),
    _ = ask(losses, lists:sublist(Hosts, 1), {shop_console, losses, []}, Site),
    _ = ask(snapshots, lists:sublist(Hosts, 1), {shop_console, count_snapshots, []}, Site),
    history_world:record(World, 0, checked),
    run_step({pace, [history_operator:pace(Ready)]}, Site).

%% One node reads the large entities, and only if the plan uses them.
read_lists(Site) ->
    Read = fun(Hosts, Size) ->
        history_world:call(world(Site), Hosts, {shop_lists, read_all, [Size]}, ?AGREE_MS)
    end,
    Small = Read(hosts(Site), small),
    #{steps := Steps} = history_operator:plan(Site),
    case lists:keymember(load, 1, Steps) of
        true -> Small ++ Read(lists:sublist(hosts(Site), 1), large);
        false -> Small
    end.

%% `forget' would restore a quorum, so the history first records whether the nodes have one by themselves.
await_quorum(Site) ->
    Call = {shop_console, has_quorum, []},
    HasQuorum = fun() ->
        not lists:keymember({ok, false}, 2, history_world:call(world(Site), hosts(Site), Call, ?QUORUM_MS))
    end,
    case history_world:await(world(Site), ?QUORUM_MS, HasQuorum) of
        true -> ok;
        false -> ask(quorum_after_repair, hosts(Site), Call, Site)
    end.

%% The manual asks for this after a node has gone for good without an orderly stop.
forget_former_nodes(Site) ->
    Forget = {shop_console, forget_all_but, [history_operator:node_names(Site)]},
    lists:foreach(fun(Host) -> ask(forget, [Host], Forget, Site) end, hosts(Site)).

do_nodes_agree(Site) ->
    check_agreement:differences(history_operator:node_names(Site), read_views(Site)) =:= [].

read_views(Site) ->
    history_world:call(world(Site), hosts(Site), {shop_console, view, []}, ?AGREE_MS).

await_health(0, Site) ->
    _ = ask(doctor_at_rest, hosts(Site), {shop_console, doctor, []}, Site),
    ok;
await_health(Rounds, Site) ->
    history_world:sleep(world(Site), 5000),
    Results = ask(doctor, hosts(Site), {shop_console, doctor, []}, Site),
    Ids = [Id || {_Host, {ok, Findings}} <- Results, {Id, _Text} <- Findings],
    case lists:all(fun check_doctor:outlasts_its_cause/1, Ids) of
        true -> ok;
        false -> await_health(Rounds - 1, run_step({wait, [?DOCTOR_SECONDS]}, Site))
    end.

record_outputs(Site) ->
    Record = fun(Host) ->
        Output = history_machines:read_output(world(Site), Host),
        history_world:record(world(Site), Host, {output, Output})
    end,
    lists:foreach(Record, hosts(Site)).
