%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The events that {@link history_generator} combines. Each has steps that begin it, and steps
%%% that undo it. Its caller puts a {@link burst/1} before it, and so does an event before a later fault.
-module(history_events).

%% API
-export([rare_kinds/0, kinds/1, needs/1, make/2, deploy/2, burst/1, rush/1]).
-export([choose_seconds/0, sample/2]).

-export_type([style/0, steps/0]).

-import(shop, [pick/1]).
-import(history_cluster, [hosts/1, add_hosts/2, remove_host/1]).

-type style() :: orderly | single | overlapping.
-type host() :: history_world:host().
-type cluster() :: history_cluster:cluster().
-type steps() :: [history_plan:step() | steps()].

-define(HOUR, 3600).
%% The rule about resources needs this many measurements.
-define(MEASUREMENTS, 9).

%%%===================================================================
%%% The kinds
%%%===================================================================

%% @doc Returns the kinds that need a seed of their own. Enough other events contain the rest.
-spec rare_kinds() -> [atom()].
rare_kinds() ->
    Common = [deploy, stop, kill, power_loss, cut, grow, scale_up, replace, all_kill],
    lists:usort(kinds(orderly) ++ kinds(single) ++ kinds(overlapping)) -- Common.

%% @doc A kind that is listed several times is chosen more often.
-spec kinds(style()) -> [atom()].
kinds(orderly) ->
    [deploy, deploy, deploy_empty, replace, scale_up, scale_down, client, resign, busy] ++
        [bad_version, bad_reminders, hanging_job, raft_move, steady_work, surge, autoscale];
kinds(single) ->
    faults() ++
        [replaced_kills, cut_off_growth, slow_failover, raft_replace, raft_restore, partial_start] ++
        [growing_halves, growing_pair, killed_surplus, staggered_power_off, late_removals, paused_leader];
kinds(overlapping) ->
    faults() ++
        [stop, deploy, wipe, rename, grow, shrink, replace, all_kill, all_power_off, all_stop, all_in_turn] ++
        [no_token, no_dir, no_address, restore, no_volume, expiry, fatal_job] ++
        [surge, growing_halves, killed_surplus, late_removals] ++
        [days, days, failing_host, failing_host, failing_host].

faults() ->
    [kill, kill, power_loss, pause, cut, cut, long_cut, deaf, mute, pair, blip, bad_line] ++
        [full_disk, slow_disk, clock_step, clock_jump, revocation] ++
        [fault_in_move, fault_in_stop, fault_in_heal, fault_in_sync, fault_in_start] ++
        [growth_in_cut, raft_catch_up, busy_sides, busy_minority, late_cancel, fault_in_short_jobs] ++
        [database_outage, broken_connections, database_fault_in_cut].

-spec needs(atom()) -> [history_cluster:need()].
needs(Kind) when Kind =:= wipe; Kind =:= restore; Kind =:= deploy_empty -> [spare_disk, volumes];
needs(Kind) when Kind =:= grow; Kind =:= scale_up; Kind =:= client -> [room];
needs(Kind) when Kind =:= pair; Kind =:= fault_in_heal; Kind =:= fault_in_start -> [peers];
needs(Kind) when Kind =:= clock_step; Kind =:= clock_jump; Kind =:= revocation -> [peers, volumes];
needs(long_cut) ->
    [peers, few_nodes, messages];
needs(full_disk) ->
    [map_entities, large, volumes];
needs(Kind) when Kind =:= fatal_job; Kind =:= recurring_crash; Kind =:= hanging_job -> [jobs, volumes];
needs(Kind) when Kind =:= raft_move; Kind =:= raft_restore; Kind =:= slow_failover -> [raft_entities, peers];
needs(raft_replace) ->
    [raft_entities, spare_disk];
needs(raft_catch_up) ->
    [raft_entities, large, peers];
needs(Kind) when Kind =:= database_outage; Kind =:= broken_connections -> [database_entities];
needs(database_fault_in_cut) ->
    [database_entities, peers];
needs(Kind) when Kind =:= busy_sides; Kind =:= equal_sides ->
    [map_entities, no_merge, peers, volumes];
needs(Kind) when Kind =:= busy_minority; Kind =:= paused_leader ->
    [singleton, small, peers];
needs(Kind) when Kind =:= late_cancel; Kind =:= fault_in_short_jobs ->
    [jobs, peers];
needs(late_removals) ->
    [map, map_entities, peers, volumes];
needs(fault_in_sync) ->
    [map_entities, large, peers];
needs(Kind) when Kind =:= fault_in_move; Kind =:= fault_in_handover ->
    [ring, peers, volumes];
needs(growth_in_cut) ->
    [room, peers, jobs];
needs(Kind) when Kind =:= surge; Kind =:= autoscale -> [few_nodes];
needs(growing_halves) ->
    [few_nodes, singleton];
needs(Kind) when Kind =:= growing_pair; Kind =:= late_growing_pair ->
    [two_nodes, singleton, volumes];
needs(killed_surplus) ->
    [few_nodes, singleton, spare_disk];
needs(staggered_power_off) ->
    [five_nodes, map_entities, volumes];
needs(cut_off_growth) ->
    [room, pods];
needs(replaced_kills) ->
    [peers, no_raft, singleton];
needs(partial_start) ->
    [peers, volumes];
needs(no_volume) ->
    [room, spare_disk, volumes];
needs(shrink) ->
    [extra_host, spare_disk];
needs(scale_down) ->
    [extra_host];
needs(replace) ->
    [extra_host, room, spare_disk];
needs(busy) ->
    [ring, peers];
needs(bad_version) ->
    [ring, peers];
needs(bad_reminders) ->
    [reminders];
needs(Kind) ->
    WithoutVolumes = [deploy, resign, steady_work, kill, pause, cut, deaf, mute, blip, bad_line, slow_disk],
    case lists:member(Kind, WithoutVolumes) of
        true -> [];
        false -> [volumes]
    end.

%%%===================================================================
%%% Events that change the hosts
%%%===================================================================

%% @doc Returns the steps of an event, or of a deploy if the cluster does not allow that event.
-spec make(atom(), cluster()) -> {Do :: steps(), Undo :: steps(), cluster()}.
make(Kind, Cluster) ->
    case lists:all(fun(Need) -> history_cluster:has(Need, Cluster) end, needs(Kind)) of
        true -> make(Kind, pick(hosts(Cluster)), history_cluster:spend(needs(Kind), Cluster));
        false -> make(deploy, Cluster)
    end.

make(grow, _Host, Cluster) ->
    {New, Grown} = add_hosts(pick([1, 2]), Cluster),
    {[{start, New}], [], Grown};
make(scale_up, _Host, Cluster) ->
    {New, Grown} = add_hosts(pick([1, 2]), Cluster),
    {[{start, New}, {ready, New}], [], Grown};
make(client, _Host, Cluster) ->
    {[New], Grown} = add_hosts(1, Cluster),
    {[{install, [New, client]}, bring_up(New)], [], Grown};
make(no_volume, _Host, Cluster) ->
    {[New], Grown} = add_hosts(1, Cluster),
    {[{no_volume, [New]}, bring_up(New), wait(), burst(Grown), bring_down(New)], [{start, [New]}], Grown};
%% The new nodes start before or after the others have noticed the cut.
make(growth_in_cut, Host, Cluster) ->
    {New, Grown} = add_hosts(2, Cluster),
    {[{cut, [Host | New]}, {wait, [pick([1, 2, 3, 4, 30])]}, {start, New}], [{heal, []}], Grown};
%% The new nodes outnumber the old ones, and reach only each other.
make(cut_off_growth, _Host, Cluster) ->
    {New, Grown} = add_hosts(min(4, length(hosts(Cluster)) + 1), Cluster),
    {[{cut, New}, {start, New}], [{heal, []}], Grown};
%% A further node runs while each other one is deployed.
make(surge, _Host, Cluster) ->
    {[Extra], Grown} = add_hosts(1, Cluster),
    Deploys = [[stop_in_order(Host), bring_up(Host)] || Host <- sample(3, hosts(Cluster))],
    {[bring_up(Extra), Deploys], [{stop, [Extra]}, {retire, [Extra]}], without([Extra], Grown)};
%% The new nodes may outnumber the old ones, and stop together or in turn.
make(autoscale, _Host, Cluster) ->
    {New, Grown} = add_hosts(pick([2, 3, 4]), Cluster),
    Stops = pick([[{stop, New}], [{stop, [Host]} || Host <- shuffle(New)]]),
    {[{start, New}, {ready, New}, wait(), burst(Grown), Stops, {retire, New}], [], without(New, Grown)};
%% More nodes are lost in turn than remain.
make(killed_surplus, _Host, Cluster) ->
    {New, Grown} = add_hosts(3, Cluster),
    Kills = [[{wait, [pick([5, 16, 16])]}, {kill, [Host]}, {retire, [Host]}] || Host <- shuffle(New)],
    Last = pick(hosts(Cluster)),
    Steps = [{start, New}, {ready, New}, Kills, {wait, [16]}, burst(Cluster), bring_down(Last)],
    {Steps, [{start, [Last]}], without(New, Grown)};
%% A surge node makes the number even. A node then starts beside one half, or beside each.
make(growing_halves, _Host, Cluster) ->
    {Extra, Even} = add_hosts(length(hosts(Cluster)) rem 2, Cluster),
    Half = sample(length(hosts(Even)) div 2, hosts(Even)),
    {[Inside | _] = New, Grown} = add_hosts(pick([1, 2, 2]), Even),
    Split = [{cut, [Inside | Half]}, {wait, [pick([1, 5, 16, 16])]}, {start, New}],
    {[lists:map(fun bring_up/1, Extra), {wait, [3]}, Split, {wait, [10]}], [{heal, []}], Grown};
%% Both of two voters go on, one of them by a force.
make(growing_pair, Host, Cluster) ->
    grow_pair(Host, pick([1, 16]), Cluster);
%% Neither voter has a quorum when the new nodes start.
make(late_growing_pair, Host, Cluster) ->
    grow_pair(Host, 16, Cluster);
make(shrink, _Host, Cluster) ->
    {Old, Shrunk} = remove_host(Cluster),
    {[bring_down(Old), {retire, [Old]}], [], Shrunk};
make(scale_down, _Host, Cluster) ->
    {Old, Shrunk} = remove_host(Cluster),
    {[{drain, [Old]}, {stop, [Old]}, {retire, [Old]}], [], Shrunk};
make(replace, Host, Cluster) ->
    {Remove, [], Shrunk} = make(scale_down, Host, Cluster),
    {[New], Grown} = add_hosts(1, Shrunk),
    {[bring_up(New), Remove], [], Grown};
make(Kind, Host, Cluster) ->
    {Do, Undo} = steps(Kind, Host, Cluster),
    {Do, Undo, Cluster}.

grow_pair(Host, Seconds, Cluster) ->
    {[Inside, _Outside] = New, Grown} = add_hosts(2, Cluster),
    {[{cut, [Host, Inside]}, {wait, [Seconds]}, {start, New}, {wait, [10]}], [{heal, []}], Grown}.

%% These hosts are the last ones of the cluster.
without(Hosts, Cluster) ->
    lists:foldl(fun(_Host, Acc) -> element(2, remove_host(Acc)) end, Cluster, Hosts).

%%%===================================================================
%%% The other events
%%%===================================================================

%% Orderly ones
steps(deploy, Host, _Cluster) ->
    {[stop_in_order(Host), bring_up(Host)], []};
steps(deploy_empty, Host, _Cluster) ->
    {[stop_in_order(Host), {wipe, [Host]}, bring_up(Host)], []};
steps(resign, _Host, _Cluster) ->
    {[{resign, []}], []};
steps(busy, Host, Cluster) ->
    Busy = fun(Callers) -> [{busy, [pick(Callers)]}, {wait, [0.5]}] end,
    Stop = [{drain, [Host]}, {stop, [Host]}],
    Orders = [[Busy(hosts(Cluster)), Stop], [Stop, Busy(hosts(Cluster) -- [Host])]],
    {[pick(Orders), bring_up(Host), {wait, [30]}], []};
steps(bad_version, Host, _Cluster) ->
    Install = {install, [Host, pick([init_crashes, continue_crashes, init_hangs])]},
    {[stop_in_order(Host), Install, {start, [Host]}, {wait, [25]}], [{stop, [Host]}, bring_up(Host)]};
steps(Kind, Host, _Cluster) when Kind =:= bad_reminders; Kind =:= fatal_job; Kind =:= hanging_job ->
    {[{Kind, [Host]}], []};
steps(steady_work, Host, _Cluster) ->
    Round = [{rush, [Host]}, {wait, [15]}, {measure, []}],
    {[{pace, [0]}, lists:duplicate(?MEASUREMENTS, Round), {pace, [history_operator:usual_pace()]}], []};
%% A node fails
steps(Kind, Host, _Cluster) when Kind =:= kill; Kind =:= stop ->
    {[{Kind, [Host]}], [{start, [Host]}]};
steps(power_loss, Host, _Cluster) ->
    {[{cut, [Host]}, {power_off, [Host]}], [{heal, []}, {start, [Host]}]};
%% The nodes are restarted until the job has ended three VMs, and is set aside.
steps(recurring_crash, Host, Cluster) ->
    Restart = [{wait, [20]}, {start, hosts(Cluster)}],
    {[{fatal_job, [Host]}, lists:duplicate(3, Restart)], [{start, hosts(Cluster)}]};
steps(pause, Host, _Cluster) ->
    {[{pause, [Host]}], [{resume, [Host]}]};
%% Any node may lead, so each is paused in turn, with open calls and until its successor runs.
steps(paused_leader, _Host, Cluster) ->
    Round = fun(Host) ->
        Calls = lists:duplicate(3, {burst, [Host]}),
        [Calls, moment(20), {pause, [Host]}, {wait, [16]}, {resume, [Host]}, {wait, [5]}]
    end,
    {lists:map(Round, shuffle(hosts(Cluster))), []};
steps(failing_host, Host, Cluster) ->
    {Fail, Recover} = steps(pick([cut, cut, deaf, mute, pause, full_disk]), Host, Cluster),
    Work = [{wait, [pick([2, 12, 25])]}, {rush, [Host]}, {wait, [1]}],
    Later = [{wait, [pick([2, 25, 25])]}, rush(Cluster), {wait, [1]}],
    {[Fail, Work, bring_down(Host), Recover, Later], [{start, [Host]}]};
%% Each replacement has a new name and an empty disk, and is ready before the next kill.
steps(replaced_kills, _Host, Cluster) ->
    Replace = fun(Host) ->
        New = [{wait, [pick([2, 14, 14])]}, {wipe, [Host]}, {rename, [Host]}, bring_up(Host)],
        [{kill, [Host]}, New, {wait, [5]}, burst(Cluster)]
    end,
    [Last | Earlier] = sample(3, hosts(Cluster)),
    {[lists:map(Replace, Earlier), {kill, [Last]}], [{wipe, [Last]}, {rename, [Last]}, {start, [Last]}]};
%% The network fails. The next new hosts may be on either side of a cut.
steps(cut, Host, Cluster) ->
    Hosts = hosts(Cluster),
    Next = history_cluster:next_host(Cluster),
    Others = sample(rand:uniform(max(1, length(Hosts) div 2)) - 1, Hosts -- [Host]),
    {[{cut, [Host | Others] ++ pick([[], [], [Next, Next + 1]])}], [{heal, []}]};
steps(long_cut, Host, _Cluster) ->
    {[{cut, [Host]}, {wait, [65]}], [{heal, []}]};
steps(OneWay, Host, _Cluster) when OneWay =:= deaf; OneWay =:= mute ->
    {[{OneWay, [Host]}], [{heal, []}]};
steps(pair, _Host, Cluster) ->
    {[{pair, sample(2, hosts(Cluster))}], [{heal, []}]};
steps(blip, Host, Cluster) ->
    {Fail, Recover} = steps(pick([cut, deaf, mute, pause]), Host, Cluster),
    {[Fail, {wait, [pick([0.3, 1, 2])]}, Recover], []};
steps(bad_line, Host, _Cluster) ->
    {[{bad_line, [Host]}], [{good_line, [Host]}]};
%% The sides take turns, so each has old states, and both add the same to their counters.
steps(busy_sides, Host, Cluster) ->
    {[{cut, [Host]}, {wait, [12]}, take_turns(Host, Cluster)], [{heal, []}]};
%% No other request changes a counter before the heal, so both sides end with the same counts.
steps(equal_sides, Host, Cluster) ->
    {Split, Heal} = steps(busy_sides, Host, Cluster),
    {[{pace, [0]}, {wait, [3]}, Split, Heal, {pace, [history_operator:usual_pace()]}], []};
%% Any node may lead, so each is cut off in turn. Its call begins shortly before its lease ends.
steps(busy_minority, _Host, Cluster) ->
    Round = fun(Host) ->
        [{cut, [Host]}, {wait, [pick([2, 4, 6])]}, {busy_singleton, [Host]}, {wait, [14]}]
    end,
    Rounds = lists:map(Round, shuffle(hosts(Cluster))),
    {lists:join([{heal, []}, {wait, [10]}], Rounds), [{heal, []}]};
%% A node cancels jobs that it has missed: while it is silent, or just after that.
steps(late_cancel, Host, Cluster) ->
    {Fail, Recover} = steps(pick([cut, deaf, mute]), Host, Cluster),
    Add = {delayed_jobs, [pick(hosts(Cluster) -- [Host])]},
    Silence = {wait, [pick([0.3, 1, 2, 12])]},
    Cancel = {cancel_jobs, [Host]},
    {[Fail, Add, pick([[Cancel, Silence, Recover], [Silence, Recover, Cancel]])], []};
%% The database fails, for some hosts or for all
steps(database_outage, _Host, Cluster) ->
    Hosts = pick([sample(1, hosts(Cluster)), hosts(Cluster)]),
    {[{cut_database, Hosts}, {wait, [pick([0.5, 5])]}, rush(Cluster)], [{heal_database, Hosts}]};
steps(broken_connections, _Host, Cluster) ->
    Hosts = hosts(Cluster),
    Verbs = shuffle([resend_statements, lose_replies]),
    Rounds = [[{Verb, Hosts}, burst(Cluster), {wait, [5]}] || Verb <- Verbs],
    {Rounds, [{heal_database, Hosts}]};
%% Both sides write while statements are repeated. One side then loses the database.
steps(database_fault_in_cut, Host, Cluster) ->
    Hosts = hosts(Cluster),
    Both = [Host, pick(Hosts -- [Host])],
    Split = [{cut, [Host]}, {wait, [16]}, take_turns(Host, Cluster)],
    Races = [{resend_statements, Hosts}, {burst, Both}, {wait, [3]}, {burst, Both}, moment(150)],
    Outage = {cut_database, pick([[Host], Hosts -- [Host]])},
    {[Split, Races, Outage], shuffle([{heal, []}, {heal_database, Hosts}])};
%% A fault interrupts something
steps(fault_in_move, Host, Cluster) ->
    Move = [{stop, [Host]}, {start, [Host]}, {ready, [Host]}, burst(Cluster), moment(1000)],
    interrupt(Move, pick(hosts(Cluster)), [{start, [Host]}], Cluster);
%% The children of a node that stops have just ended.
steps(fault_in_handover, Host, Cluster) ->
    Stop = [{begin_stop, [Host]}, {wait, [0.4]}],
    interrupt(Stop, pick(hosts(Cluster)), [{start, [Host]}], Cluster);
steps(fault_in_short_jobs, Host, Cluster) ->
    Jobs = [{short_jobs, [Host]}, {wait, [1]}, moment(100)],
    interrupt(Jobs, pick(hosts(Cluster)), [], Cluster);
steps(fault_in_stop, Host, Cluster) ->
    Stop = [{begin_stop, [Host]}, moment(1000)],
    interrupt(Stop, pick([Host | hosts(Cluster)]), [{start, [Host]}], Cluster);
steps(fault_in_start, Host, Cluster) ->
    Start = [bring_down(Host), {wait, [12]}, work(Cluster), {start, [Host]}, {meet, [Host]}, moment(100)],
    interrupt(Start, pick(hosts(Cluster)), [], Cluster);
steps(fault_in_heal, Host, Cluster) ->
    Split = [{cut, [Host]}, {wait, [12]}, {rush, [Host]}, work(Cluster)],
    Heal = [{heal, []}, {meet, [Host]}, burst(Cluster), moment(1000)],
    interrupt([Split, Heal], pick([Host | hosts(Cluster)]), [], Cluster);
steps(fault_in_sync, Host, Cluster) ->
    Peer = pick(hosts(Cluster) -- [Host]),
    Split = [{cut, [Host]}, {wait, [12]}, {load, [Host]}, {wait, [2]}, {load, [Host]}, {wait, [2]}],
    Sync = [burst(Cluster), {heal, []}, {await_sync, [Peer, 20 + rand:uniform(120)]}],
    {Do, Undo} = interrupt([Split, Sync], Host, [], Cluster),
    {[Do, {wait, [16]}, {load, [Peer]}], Undo};
%% Disks
steps(full_disk, Host, _Cluster) ->
    {[{fill, [Host]}, {load, [Host]}], [{free, [Host]}]};
steps(slow_disk, Host, Cluster) ->
    Slow = pick([[Host], hosts(Cluster)]),
    {[{slow_disk, Slow}], [{fast_disk, Slow}]};
steps(Kind, Host, _Cluster) when Kind =:= wipe; Kind =:= rename ->
    {[bring_down(Host), {Kind, [Host]}], [{start, [Host]}]};
steps(restore, Host, _Cluster) ->
    Backup = [{drain, [Host]}, {stop, [Host]}, {backup, [Host]}, bring_up(Host)],
    {[Backup, wait(), {stop, [Host]}, {restore, [Host]}], [{start, [Host]}]};
%% Raft. Any server may be the leader, so each of two is killed in turn.
steps(slow_failover, _Host, Cluster) ->
    Servers = history_cluster:contacts(Cluster),
    [First, Second] = sample(2, Servers),
    Kill = [burst(Cluster), {kill, [First]}, {wait, [45]}, bring_up(First), burst(Cluster), {kill, [Second]}],
    {[{slow_disk, Servers}, {wait, [2]}, Kill, {wait, [10]}], [{fast_disk, Servers}, {start, [Second]}]};
steps(raft_catch_up, _Host, Cluster) ->
    [Server, Peer] = sample(2, history_cluster:contacts(Cluster)),
    {Fail, Recover} = steps(pick([cut, kill, power_loss]), Server, Cluster),
    {[Fail, {wait, [16]}, {load, [Peer]}, {wait, [1]}, {load, [Peer]}], Recover};
steps(raft_move, _Host, Cluster) ->
    Server = pick(history_cluster:contacts(Cluster)),
    {[{raft_remove, [Server]}, {wait, [2]}, burst(Cluster), {raft_add, [Server]}], []};
steps(raft_replace, _Host, Cluster) ->
    Server = pick(history_cluster:contacts(Cluster)),
    Replace = [{wipe, [Server]}, bring_up(Server), burst(Cluster), {raft_add, [Server]}],
    {[{kill, [Server]}, {wait, [16]}, {raft_remove, [Server]}], Replace};
steps(raft_restore, _Host, Cluster) ->
    Server = pick(history_cluster:contacts(Cluster)),
    {[{raft_backup, [Server]}, rush(Cluster), {wait, [3]}, burst(Cluster), {raft_restore, [Server]}], []};
%% Set-up, clocks and tokens
steps(no_token, Host, _Cluster) ->
    {[{stop, [Host]}, {start_without_token, [Host]}], [{stop, [Host]}, {start, [Host]}]};
steps(no_dir, Host, _Cluster) ->
    {[{stop, [Host]}, {start_without_dir, [Host]}], [{stop, [Host]}, {start, [Host]}]};
steps(no_address, Host, _Cluster) ->
    {[{stop, [Host]}, {start_without_address, [Host]}], [{stop, [Host]}, {start, [Host]}]};
steps(clock_step, Host, _Cluster) ->
    {[{clock, [Host, pick([-1, 1]) * pick([2, 40, 2 * ?HOUR])]}], [{clock, [Host, 0]}]};
%% A second step lasts until `doctor' must name it.
steps(clock_jump, Host, Cluster) ->
    Jump = [{clock, [Host, pick([40, ?HOUR, 24 * ?HOUR])]}, {burst, [Host]}, {wait, [pick([1, 5])]}],
    Lasting = [{wait, [21]}, {clock, [Host, 40]}, {wait, [26]}, {doctor, []}],
    {[Jump, burst(Cluster), {clock, [Host, 0]}, Lasting, {clock, [Host, 0]}], []};
steps(expiry, _Host, Cluster) ->
    Victims = sample(rand:uniform(length(hosts(Cluster))), hosts(Cluster)),
    {[{expire, Victims}, {wait, [15]}], [[{renew, [Victim]}, {wait, [1]}] || Victim <- Victims]};
steps(revocation, Host, _Cluster) ->
    {[{revoke, [Host]}], [{renew, [Host]}]};
%% One expiry can start the period of the next, so the nodes run between the skips.
steps(days, Host, Cluster) ->
    {Fail, Recover} = steps(pick([cut, cut, kill, stop, pause, deaf, mute]), Host, Cluster),
    Skips = [{skip, [2 * ?HOUR]}, {wait, [35]}, {skip, [pick([25, 72, 200]) * ?HOUR]}, {wait, [90]}],
    {[Fail, {wait, [pick([20, 100])]}, Skips], Recover};
%% A node that is cut off renews keys, which the others then remove. They may be deployed before the
%% heal, which comes within a week.
steps(late_removals, Host, Cluster) ->
    Others = hosts(Cluster) -- [Host],
    Renewal = [{stock, [Host]}, {wait, [2]}, {cut, [Host]}, {wait, [pick([1, 16])]}, {stock, [Host]}],
    Removal = [{wait, [16]}, {clear, [pick(Others)]}, {wait, [3]}, {skip, [2 * ?HOUR]}, {wait, [35]}],
    Deploys = pick([[], [[{stop, [Other]}, bring_up(Other)] || Other <- sample(3, Others)]]),
    Days = pick([[], [{skip, [pick([25, 72, 160]) * ?HOUR]}, {wait, [90]}]]),
    {[Renewal, Removal, shuffle([Deploys, Days])], [{heal, []}]};
%% All nodes end
steps(all_kill, _Host, Cluster) ->
    {[{kill, hosts(Cluster)}, cold_start(Cluster)], []};
steps(all_power_off, _Host, Cluster) ->
    {[{power_off, hosts(Cluster)}, cold_start(Cluster)], []};
steps(all_stop, _Host, Cluster) ->
    {[{stop, hosts(Cluster)}, cold_start(Cluster)], []};
steps(all_in_turn, _Host, Cluster) ->
    Downs = [[burst(Cluster), bring_down(Host), wait()] || Host <- shuffle(hosts(Cluster))],
    {[Downs, cold_start(Cluster)], []};
%% The nodes that lose their power last have the last writes, and return before or after the others give up.
steps(staggered_power_off, _Host, Cluster) ->
    {Late, Early} = lists:split(2, shuffle(hosts(Cluster))),
    Outage = [{power_off, Early}, {burst, Late}, {wait, [0.3]}, {power_off, Late}, outage()],
    {[Outage, {start, Early}, {wait, [pick([5, 20, 80])]}], [{start, Late}]};
%% Too few disks return at first, and then just enough.
steps(partial_start, _Host, Cluster) ->
    Hosts = hosts(Cluster),
    {Few, [Decisive | Late]} = lists:split(length(Hosts) div 2, shuffle(Hosts)),
    Wait = [{start, Few}, {wait, [26]}, {doctor, []}],
    {[{power_off, Hosts}, outage(), Wait, {start, [Decisive]}, {wait, [15]}], [{start, Late}]}.

%% Lets a fault of one host follow these steps.
interrupt(Steps, Victim, Finish, Cluster) ->
    {Fail, Recover} = steps(pick([cut, pause, kill, power_loss]), Victim, Cluster),
    {[Steps, Fail], [Recover, Finish]}.

%%%===================================================================
%%% Common steps
%%%===================================================================

-spec deploy(host(), shop:version()) -> steps().
deploy(Host, Version) ->
    [stop_in_order(Host), {install, [Host, Version]}, bring_up(Host)].

%% @doc Returns steps after which many requests are in flight.
-spec burst(cluster()) -> steps().
burst(Cluster) ->
    [{burst, sample(pick([1, 2]), hosts(Cluster))}, moment(150)].

%% @doc Returns a request to every key, often from two nodes.
-spec rush(cluster()) -> history_plan:step().
rush(Cluster) ->
    {rush, sample(pick([1, 2]), hosts(Cluster))}.

take_turns(Host, Cluster) ->
    Peer = pick(hosts(Cluster) -- [Host]),
    [[{rush, [Side]}, {wait, [1]}] || Side <- [Host, Peer, Host, Peer]].

work(Cluster) ->
    case history_cluster:has(large, Cluster) of
        true -> [rush(Cluster), {load, [pick(hosts(Cluster))]}, {wait, [2]}];
        false -> [rush(Cluster), {wait, [2]}]
    end.

stop_in_order(Host) ->
    [{Verb, [Host]} || Verb <- pick([[drain, stop], [drain, kill], [stop]])].

bring_up(Host) ->
    [{start, [Host]}, {ready, [Host]}].

bring_down(Host) ->
    {pick([kill, power_off, stop, stop]), [Host]}.

cold_start(Cluster) ->
    [outage() | [[{start, [Host]}, wait()] || Host <- shuffle(hosts(Cluster))]].

outage() ->
    {skip, [pick([1, 30, 900, 2 * ?HOUR, 72 * ?HOUR])]}.

wait() ->
    {wait, [choose_seconds()]}.

%% Each order of magnitude is equally likely.
moment(MostMs) ->
    {wait, [round(math:pow(MostMs, rand:uniform())) / 1000]}.

%% @doc Returns a time below or above those of a suspicion, a lease and the end of a channel.
-spec choose_seconds() -> number().
choose_seconds() ->
    pick([0.05, 0.5, 2, 2, 5, 7, 9, 11, 16, 16, 25, 25, 25, 95]).

%% @doc Returns up to this many of the items, in a random order.
-spec sample(non_neg_integer(), [Item]) -> [Item].
sample(Count, Items) ->
    lists:sublist(shuffle(Items), Count).

shuffle(Items) ->
    [Item || {_, Item} <- lists:sort([{rand:uniform(), Item} || Item <- Items])].
