%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The soak of jobs: takes {@link barrel_p2p_soak_jobs_app} through faults and deploys.
%%%
%%% The due jobs must run after each event, and on the majority also during a long fault.
%%% {@link barrel_p2p_soak_jobs_judge} judges the records.
%%%
%%% The control has neither `quorum' nor `copies'. It shows that the judge finds violations.
-module(barrel_p2p_soak_jobs).

-export([run/1]).

-import(barrel_p2p_soak_deploys, [announce/1, choose/1, shuffle/1]).
-import(barrel_p2p_soak_steps, [await/3, for_all/2, now_ms/0]).

-define(APP, barrel_p2p_soak_jobs_app).
-define(JUDGE, barrel_p2p_soak_jobs_judge).
-define(MACHINES, barrel_p2p_soak_machines).
-define(RECORDS, barrel_p2p_soak_records).
-define(STEPS, barrel_p2p_soak_steps).

%% Both sides have noticed a fault after this time.
-define(FAULT_MS, 15000).
%% These faults end before, during or soon after their detection.
-define(SHORT_FAULT_MS, 7000).
-define(SHORT_FAULTS, 3).
%% The load runs without a fault for more than two cron periods.
-define(CALM_MS, 11000).
%% The deaths that set a job aside.
-define(DEATHS, 3).
-define(DEATH_WAIT_MS, 100000).
-define(POLL_MS, 500).

%% @doc Runs one seed and prints its counts. Leaves the logs and `journal.txt' in `dir'.
-spec run(barrel_p2p_soak_deploys:options()) -> [barrel_p2p_soak_check:verdict()].
run(#{kind := Kind, seed := Seed, ms := Ms, dir := Dir}) ->
    _ = rand:seed(exsss, Seed),
    #{size := Size, profile := Profile} = Setup = variant(Seed rem 5),
    Options = options(Kind, Size),
    io:format("soak: ~0p~n", [maps:merge(Setup, Options)]),
    Machines = ?MACHINES:create(#{
        names => lists:sublist([n1, n2, n3, n4, n5], Size),
        contacts => Size,
        profile => Profile,
        dir => Dir,
        launch => fun(_Nodes) -> ?APP:launch(Options, Dir) end
    }),
    RunEvent = fun(Event) -> run_and_recover(Event, Machines) end,
    Phases = [
        fun() -> ?STEPS:run_rounds(events(Kind), Ms, RunEvent) end,
        fun() -> finish_jobs(?MACHINES:nodes(Machines)) end
    ],
    Records = ?STEPS:record(Phases, Machines, Dir),
    lists:foreach(fun barrel_p2p_soak_deploys:print_counts/1, ?JUDGE:counts(Records)),
    case Kind of
        jobs -> ?JUDGE:verdicts(?APP:schedules(), Records);
        jobs_control -> ?JUDGE:control_verdicts(?APP:schedules(), Records)
    end.

variant(0) -> #{size => 5, profile => default};
variant(4) -> #{size => 5, profile => drop_in};
variant(_) -> #{size => 3, profile => drop_in}.

options(jobs, Size) -> #{size => Size, quorum => majority, copies => Size div 2 + 1};
options(jobs_control, Size) -> #{size => Size}.

events(jobs) -> [netsplit, one_way_cut, replace, kill, short_faults, kill_all, fatal_job, deploy];
events(jobs_control) -> [netsplit, replace].

run_and_recover(Event, Machines) ->
    run_event(Event, Machines),
    Nodes = ?MACHINES:nodes(Machines),
    ?STEPS:await_cluster(Nodes),
    await_due_jobs(Nodes).

finish_jobs(Nodes) ->
    for_all(Nodes, fun(Node) -> ok = cluster:call(Node, ?APP, stop_client, []) end),
    for_all(Nodes, fun(Node) -> await(Node, all_jobs, {?APP, has_finished, [infinity]}) end),
    for_all(Nodes, fun(Node) -> ok = cluster:call(Node, ?APP, record_set_aside, []) end).

await_due_jobs(Nodes) ->
    for_all(Nodes, fun(Node) -> await(Node, due_jobs, {?APP, has_finished, [now_ms()]}) end).

%%%===================================================================
%%% Events
%%%===================================================================

run_event(one_way_cut, Machines) ->
    run_long_fault(choose([cut_inbound, cut_outbound]), Machines);
run_event(Fault, Machines) when Fault =:= netsplit; Fault =:= kill ->
    run_long_fault(Fault, Machines);
run_event(replace, Machines) ->
    Victims = begin_long_fault(netsplit, Machines),
    announce({replace, Victims}),
    %% not recorded as a fault, because it must not excuse a run that began behind the netsplit
    for_all(Victims, fun cluster:kill/1),
    for_all(Victims, fun(Node) -> ?MACHINES:wipe_disk(Machines, Node) end),
    ?STEPS:end_fault(netsplit, Victims, Machines),
    ?STEPS:end_fault(kill, Victims, Machines);
run_event(short_faults, Machines) ->
    lists:foreach(fun(_) -> run_short_fault(Machines) end, lists:seq(1, ?SHORT_FAULTS));
run_event(fatal_job, Machines) ->
    announce({fatal_job}),
    [Node | _] = ?MACHINES:nodes(Machines),
    Key = cluster:call(Node, ?APP, add_fatal_job, []),
    lists:foreach(fun(Nth) -> restart_after_death(Key, Nth, Machines) end, lists:seq(1, ?DEATHS));
run_event(deploy, Machines) ->
    Began = now_ms(),
    ?STEPS:run_event(deploy, Machines),
    timer:sleep(max(0, Began + ?CALM_MS - now_ms())),
    Nodes = ?MACHINES:nodes(Machines),
    Window = #{event => deploy, nodes => Nodes, began => Began, from => Began, to => now_ms()},
    ok = ?RECORDS:write({must_serve, Window}),
    for_all(Nodes, fun(Node) -> cluster:call(Node, barrel_p2p_soak_load, await_open_calls, []) end);
run_event(Event, Machines) ->
    ?STEPS:run_event(Event, Machines).

run_long_fault(Fault, Machines) ->
    Victims = begin_long_fault(Fault, Machines),
    ?STEPS:end_fault(Fault, Victims, Machines).

%% Returns the victims, a largest minority, when the other nodes have taken over their jobs.
begin_long_fault(Fault, Machines) ->
    Nodes = shuffle(?MACHINES:nodes(Machines)),
    {Victims, Majority} = lists:split(length(Nodes) div 2, Nodes),
    announce({Fault, Victims}),
    ?STEPS:begin_fault(Fault, Victims, Machines),
    timer:sleep(?FAULT_MS),
    await_due_jobs(Majority),
    Victims.

run_short_fault(Machines) ->
    Fault = choose([netsplit, cut_inbound, cut_outbound, kill]),
    Node = choose(?MACHINES:nodes(Machines)),
    Ms = rand:uniform(?SHORT_FAULT_MS),
    announce({short_fault, Fault, Node, Ms}),
    ?STEPS:begin_fault(Fault, [Node], Machines),
    timer:sleep(Ms),
    ?STEPS:end_fault(Fault, [Node], Machines).

restart_after_death(Key, Nth, Machines) ->
    FindVictim = fun() ->
        case [Node || {_, Node, {job_began, _, #{key := K}}} <- ?RECORDS:read(), K =:= Key] of
            Nodes when length(Nodes) >= Nth -> {ok, lists:nth(Nth, Nodes)};
            Nodes -> {deaths, Nodes}
        end
    end,
    {ok, Victim} = cluster:poll(FindVictim, ?DEATH_WAIT_MS, ?POLL_MS),
    ok = cluster:await_exit(Victim, ?DEATH_WAIT_MS),
    ?MACHINES:boot(Machines, Victim).
