%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The events in which half of the nodes or more go at once: deploys that replace all of them, and
%%% scaling to one node or to none. Each is an episode of {@link history_generator}, in which the nodes
%%% that stay must go on without an operator.
-module(history_departures).

%% API
-export([kinds/0, needs/1, make/2]).

-import(shop, [pick/1]).
-import(history_events, [sample/2]).

-type host() :: history_world:host().
-type steps() :: history_events:steps().

-record(scene, {
    old :: [host()],
    %% as many hosts again, which have never run
    new :: [host()],
    %% the seconds in which the remaining nodes must have taken over
    failover :: pos_integer()
}).

-spec kinds() -> [atom()].
kinds() ->
    [killed_deploy, blue_green, scale_to_one, starting_successor, failed_blue_green, killed_stop_of_all] ++
        [killed_pods, undrained_blue_green, scale_to_zero, starting_pod, crashed_newcomers, slow_stop_of_all].

-spec needs(atom()) -> [history_cluster:need()].
needs(Kind) ->
    [jobs, singleton, map_entities | list_special_needs(Kind)].

list_special_needs(Kind) when Kind =:= killed_pods; Kind =:= starting_pod -> [pods, no_raft];
list_special_needs(starting_successor) -> [small, volumes, no_raft];
list_special_needs(killed_stop_of_all) -> [few_nodes, peers, volumes];
list_special_needs(slow_stop_of_all) -> [few_nodes, peers, volumes, cron];
list_special_needs(scale_to_zero) -> [few_nodes, peers, volumes, no_raft];
list_special_needs(scale_to_one) -> [few_nodes, peers, no_raft];
list_special_needs(_Kind) -> [small, no_raft].

%% @doc Returns the steps of an event. In one of three, and in each `slow_stop_of_all', all disks are slow.
-spec make(atom(), history_cluster:cluster()) -> steps().
make(Kind, Cluster) ->
    Old = history_cluster:hosts(Cluster),
    {New, _Grown} = history_cluster:add_hosts(length(Old), Cluster),
    Scene = #scene{old = Old, new = New, failover = 16},
    case choose_disks(Kind) of
        fast -> steps(Kind, Scene);
        slow -> [{slow_disk, Old ++ New}, steps(Kind, Scene#scene{failover = 31})]
    end.

choose_disks(slow_stop_of_all) -> slow;
choose_disks(_Kind) -> pick([fast, fast, slow]).

%%%===================================================================
%%% The events
%%%===================================================================

steps(Kind, #scene{old = Old, new = New} = Scene) when Kind =:= killed_deploy; Kind =:= killed_pods ->
    Next = pick([New, New, [hd(New)]]),
    [begin_jobs(Old), bring_up(Next), stop_and_kill(Old), observe(Next, Scene), return(Next, Scene)];
steps(blue_green, #scene{old = Old, new = New} = Scene) ->
    Switch = [bring_up(New), burst(Old), {drain, Old}, switch_off(Old)],
    [Switch, observe(New, Scene), {heal, []}, return(New, Scene)];
%% The new nodes crash while the old ones are drained.
steps(failed_blue_green, #scene{old = Old, new = New} = Scene) ->
    Return = [{wait, [pick([0.05, 2, 16])]}, {undrain, Old}],
    [bring_up(New), {drain, Old}, begin_jobs(New), {kill, New}, Return, observe(Old, Scene), {retire, New}];
%% The new nodes are stopped before or after the old ones work again.
steps(undrained_blue_green, #scene{old = Old, new = New} = Scene) ->
    Return = [{wait, [pick([0.05, 5])]}, {undrain, Old}, {wait, [pick([0.05, 5])]}],
    Undo = pick([[Return, depart(New)], [pick([{stop, New}, stop_and_kill(New)]), Return]]),
    [bring_up(New), {drain, Old}, Undo, observe(Old, Scene), {retire, New}];
%% The old nodes are stopped as soon as one of them has the new one as a member.
steps(Kind, #scene{old = Old, new = [Next | _]} = Scene) when
    Kind =:= starting_successor; Kind =:= starting_pod
->
    Start = [{start, [Next]}, {meet, [hd(Old)]}],
    [burst(Old), Start, {stop, Old}, {ready, [Next]}, observe([Next], Scene), return([Next], Scene)];
steps(crashed_newcomers, #scene{old = Old, new = New} = Scene) ->
    Join = pick([[bring_up(New), {wait, [3]}], bring_up(New), [{start, New}, {meet, [hd(Old)]}]]),
    Crash = pick([{kill, New}, [{cut, New}, {power_off, New}]]),
    [Join, burst(Old), Crash, observe(Old, Scene), {retire, New}];
steps(scale_to_one, #scene{old = Old} = Scene) ->
    [Last | Others] = shuffle(Old),
    [scale_down(Others), observe([Last], Scene)];
%% The other hosts return first, and may have new volumes.
steps(scale_to_zero, #scene{old = Old} = Scene) ->
    [Last | Others] = shuffle(Old),
    Down = [scale_down(Others), observe([Last], Scene), {stop, [Last]}],
    [Down, pick([[], {wipe, Others}]), {start, Others}, {wait, [26]}, {doctor, []}];
%% Any host may return last, but within the minute for which the others wait.
steps(killed_stop_of_all, #scene{old = Old}) ->
    [Last | Others] = shuffle(Old),
    Start = [{start, Others}, {wait, [pick([0.05, 5, 20])]}, {rush, Others}, {wait, [1]}, {start, [Last]}],
    [begin_jobs(Old), stop_and_kill(Old), {skip, [pick([1, 900])]}, Start];
%% No node can exit before its kill, and each schedule misses several times.
steps(slow_stop_of_all, #scene{old = Old}) ->
    [begin_jobs(Old), stop_and_kill(Old, 5, {slow_request, Old}), {skip, [900]}, {start, Old}].

%%%===================================================================
%%% The ways to go
%%%===================================================================

%% The original hosts take over again.
return(From, #scene{old = Old}) ->
    [bring_up(Old), depart(From), {retire, From}].

scale_down(Hosts) ->
    pick([depart(Hosts), [depart([Host]) || Host <- Hosts]]).

-spec depart([host()]) -> steps().
depart(Hosts) ->
    pick([
        [burst(Hosts), {stop, Hosts}],
        [burst(Hosts), {drain, Hosts}, {kill, Hosts}],
        [begin_jobs(Hosts), stop_and_kill(Hosts)]
    ]).

%% A platform kills what has not exited after its grace period. A long job outlasts only a short one.
stop_and_kill(Hosts) ->
    Request = {slow_request, Hosts},
    {Seconds, Delay} = pick([{5, []}, {5, []}, {5, Request}, {10, []}, {10, Request}, {30, Request}]),
    stop_and_kill(Hosts, Seconds, Delay).

stop_and_kill(Hosts, Seconds, Delay) ->
    [Delay, burst(Hosts), {begin_stop, Hosts}, {wait, [Seconds]}, {kill, Hosts}].

%% Behind a cut, the other nodes get no evidence that the VMs have ended.
switch_off(Hosts) ->
    pick([{stop, Hosts}, {kill, Hosts}, [{cut, Hosts}, {power_off, Hosts}]]).

%%%===================================================================
%%% Common steps
%%%===================================================================

observe(Hosts, #scene{failover = Seconds}) ->
    [{wait, [Seconds]}, {rush, sample(1, Hosts)}, {wait, [10]}, {doctor, []}].

begin_jobs(Hosts) ->
    [{long_jobs, sample(1, Hosts)}, {wait, [0.5]}].

burst(Hosts) ->
    [{burst, sample(2, Hosts)}, {wait, [pick([0.001, 0.01, 0.1])]}].

bring_up(Hosts) ->
    [{start, Hosts}, {ready, Hosts}].

shuffle(Hosts) ->
    sample(length(Hosts), Hosts).
