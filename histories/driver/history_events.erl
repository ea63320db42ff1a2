%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The events that {@link history_generator} combines. Each has steps that begin it, and steps
%%% that undo it. An episode destroys at most one disk, so that two copies of a write are enough.
-module(history_events).

%% API
-export([new_cluster/3, begin_episode/1, hosts/1, kinds/1, make/2, deploy/2]).
-export([choose_seconds/0, sample/2]).

-export_type([cluster/0]).

-import(shop, [pick/1]).

-type host() :: history_world:host().
-type steps() :: [history_plan:step() | steps()].

-define(MAX_NODES, 7).
-define(HOUR, 3600).

-record(cluster, {
    hosts :: [host()],
    contacts :: pos_integer(),
    features :: [shop:feature()],
    next_host :: host(),
    has_spare_disk = false :: boolean()
}).

-opaque cluster() :: #cluster{}.

-spec new_cluster([host()], Contacts :: pos_integer(), [shop:feature()]) -> cluster().
new_cluster(Hosts, Contacts, Features) ->
    #cluster{hosts = Hosts, contacts = Contacts, features = Features, next_host = length(Hosts) + 1}.

-spec begin_episode(cluster()) -> cluster().
begin_episode(#cluster{contacts = Contacts} = Cluster) ->
    Cluster#cluster{has_spare_disk = Contacts >= 3}.

-spec hosts(cluster()) -> [host()].
hosts(#cluster{hosts = Hosts}) ->
    Hosts.

%% @doc A kind that is listed several times is chosen more often.
-spec kinds(orderly | single | overlapping) -> [atom()].
kinds(orderly) ->
    [deploy, deploy_empty, replace, scale_up, scale_down, client, resign, busy, bad_version, bad_reminders];
kinds(single) ->
    [kill, power_loss, pause, cut, cut, one_way, pair, full_disk, cut_in_move, cut_in_move];
kinds(overlapping) ->
    kinds(single) ++
        [stop, deploy, wipe, rename, grow, shrink, replace, all_kill, all_stop, all_in_turn] ++
        [no_token, no_dir, no_address, restore, no_volume, clock_step, expiry, revocation, fatal_job] ++
        [days, days, failing_host, failing_host, failing_host].

%% @doc Returns the steps of an event, or of a deploy if the cluster does not allow that event.
-spec make(atom(), cluster()) -> {Do :: steps(), Undo :: steps(), cluster()}.
make(Kind, #cluster{hosts = Hosts} = Cluster) ->
    case lists:all(fun(Need) -> has(Need, Cluster) end, needs(Kind)) of
        true -> make(Kind, pick(Hosts), spend_disk(needs(Kind), Cluster));
        false -> make(deploy, Cluster)
    end.

needs(Kind) when Kind =:= wipe; Kind =:= restore; Kind =:= deploy_empty -> [spare_disk];
needs(Kind) when Kind =:= grow; Kind =:= scale_up; Kind =:= client -> [room];
needs(no_volume) -> [room, spare_disk];
needs(shrink) -> [extra_host, spare_disk];
needs(scale_down) -> [extra_host];
needs(replace) -> [extra_host, room, spare_disk];
needs(pair) -> [peer];
needs(busy) -> [ring];
needs(bad_version) -> [ring, peer];
needs(bad_reminders) -> [reminders];
needs(fatal_job) -> [jobs];
needs(_Kind) -> [].

has(spare_disk, #cluster{has_spare_disk = HasSpareDisk}) -> HasSpareDisk;
has(room, #cluster{hosts = Hosts}) -> length(Hosts) < ?MAX_NODES;
has(peer, #cluster{hosts = Hosts}) -> length(Hosts) > 1;
has(extra_host, #cluster{hosts = Hosts, contacts = Contacts}) -> length(Hosts) > Contacts;
has(Feature, #cluster{features = Features}) -> lists:member(Feature, Features).

spend_disk(Needs, Cluster) ->
    case lists:member(spare_disk, Needs) of
        true -> Cluster#cluster{has_spare_disk = false};
        false -> Cluster
    end.

%% These events change the hosts of the cluster.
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
    {[{no_volume, [New]}, bring_up(New), wait(), bring_down(New)], [{start, [New]}], Grown};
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

steps(deploy, Host, _Cluster) ->
    {[stop_in_order(Host), bring_up(Host)], []};
steps(deploy_empty, Host, _Cluster) ->
    {[stop_in_order(Host), {wipe, [Host]}, bring_up(Host)], []};
steps(resign, _Host, _Cluster) ->
    {[{resign, []}], []};
steps(busy, Host, #cluster{hosts = Hosts}) ->
    Busy = [{busy, [pick(Hosts)]}, {wait, [0.5]}],
    Stop = [{drain, [Host]}, {stop, [Host]}],
    {[pick([[Busy, Stop], [Stop, Busy]]), bring_up(Host), {wait, [30]}], []};
steps(bad_version, Host, _Cluster) ->
    Install = {install, [Host, pick([init_crashes, continue_crashes, init_hangs])]},
    {[stop_in_order(Host), Install, {start, [Host]}, {wait, [25]}], [{stop, [Host]}, bring_up(Host)]};
steps(Kind, Host, _Cluster) when Kind =:= bad_reminders; Kind =:= fatal_job ->
    {[{Kind, [Host]}], []};
steps(Kind, Host, _Cluster) when Kind =:= kill; Kind =:= stop ->
    {[{Kind, [Host]}], [{start, [Host]}]};
steps(power_loss, Host, _Cluster) ->
    {[{cut, [Host]}, {kill, [Host]}], [{heal, []}, {start, [Host]}]};
steps(failing_host, Host, Cluster) ->
    {Fail, Recover} = steps(pick([cut, cut, one_way, pause, full_disk]), Host, Cluster),
    Work = [{wait, [pick([2, 12, 25])]}, {rush, [Host]}, {wait, [1]}],
    {[Fail, Work, bring_down(Host), Recover, {wait, [pick([2, 25, 25])]}], [{start, [Host]}]};
steps(pause, Host, _Cluster) ->
    {[{pause, [Host]}], [{resume, [Host]}]};
%% The next new hosts may be on either side.
steps(cut, Host, #cluster{hosts = Hosts, next_host = Next}) ->
    Others = sample(rand:uniform(max(1, length(Hosts) div 2)) - 1, Hosts -- [Host]),
    {[{cut, [Host | Others] ++ pick([[], [], [Next, Next + 1]])}], [{heal, []}]};
steps(one_way, Host, _Cluster) ->
    {[{pick([deaf, mute]), [Host]}], [{heal, []}]};
steps(pair, _Host, #cluster{hosts = Hosts}) ->
    {[{pair, sample(2, Hosts)}], [{heal, []}]};
steps(cut_in_move, Host, Cluster) ->
    {Fail, Recover} = steps(pick([cut, pause]), Host, Cluster),
    Move = pick([{begin_stop, [Host]}, [{stop, [Host]}, {start, [Host]}]]),
    {[Move, {wait, [rand:uniform(pick([100, 1000])) / 1000]}, Fail], [Recover, {start, [Host]}]};
steps(full_disk, Host, _Cluster) ->
    {[{fill, [Host]}], [{free, [Host]}]};
steps(Kind, Host, _Cluster) when Kind =:= wipe; Kind =:= rename ->
    {[bring_down(Host), {Kind, [Host]}], [{start, [Host]}]};
steps(restore, Host, _Cluster) ->
    Backup = [{drain, [Host]}, {stop, [Host]}, {backup, [Host]}, bring_up(Host)],
    {[Backup, wait(), {stop, [Host]}, {restore, [Host]}], [{start, [Host]}]};
steps(no_token, Host, _Cluster) ->
    {[{stop, [Host]}, {start_without_token, [Host]}], [{stop, [Host]}, {start, [Host]}]};
steps(no_dir, Host, _Cluster) ->
    {[{stop, [Host]}, {start_without_dir, [Host]}], [{stop, [Host]}, {start, [Host]}]};
steps(no_address, Host, _Cluster) ->
    {[{stop, [Host]}, {start_without_address, [Host]}], [{stop, [Host]}, {start, [Host]}]};
steps(clock_step, Host, _Cluster) ->
    {[{clock, [Host, pick([-1, 1]) * pick([2, 40, 2 * ?HOUR])]}], [{clock, [Host, 0]}]};
steps(expiry, _Host, #cluster{hosts = Hosts}) ->
    Victims = sample(rand:uniform(length(Hosts)), Hosts),
    {[{expire, Victims}, {wait, [15]}], [[{renew, [Victim]}, {wait, [1]}] || Victim <- Victims]};
steps(revocation, Host, _Cluster) ->
    {[{revoke, [Host]}], [{renew, [Host]}]};
%% One expiry can start the period of the next, so the nodes run between the skips.
steps(days, Host, Cluster) ->
    {Fail, Recover} = steps(pick([cut, cut, kill, stop, pause, one_way]), Host, Cluster),
    Skips = [{skip, [2 * ?HOUR]}, {wait, [35]}, {skip, [pick([25, 72, 200]) * ?HOUR]}, {wait, [90]}],
    {[Fail, {wait, [pick([20, 100])]}, Skips], Recover};
steps(all_kill, _Host, #cluster{hosts = Hosts}) ->
    {[{kill, Hosts}, cold_start(Hosts)], []};
steps(all_stop, _Host, #cluster{hosts = Hosts}) ->
    {[{stop, Hosts}, cold_start(Hosts)], []};
steps(all_in_turn, _Host, #cluster{hosts = Hosts}) ->
    {[[[bring_down(Host), wait()] || Host <- shuffle(Hosts)], cold_start(Hosts)], []}.

-spec deploy(host(), shop:version()) -> steps().
deploy(Host, Version) ->
    [stop_in_order(Host), {install, [Host, Version]}, bring_up(Host)].

stop_in_order(Host) ->
    [{Verb, [Host]} || Verb <- pick([[drain, stop], [drain, kill], [stop]])].

bring_up(Host) ->
    [{start, [Host]}, {ready, [Host]}].

bring_down(Host) ->
    {pick([kill, stop]), [Host]}.

cold_start(Hosts) ->
    Outage = {skip, [pick([1, 30, 900, 2 * ?HOUR, 72 * ?HOUR])]},
    [Outage | [[{start, [Host]}, wait()] || Host <- shuffle(Hosts)]].

add_hosts(Wanted, #cluster{hosts = Hosts, next_host = Next} = Cluster) ->
    Count = min(Wanted, ?MAX_NODES - length(Hosts)),
    New = lists:seq(Next, Next + Count - 1),
    {New, Cluster#cluster{hosts = Hosts ++ New, next_host = Next + Count}}.

remove_host(#cluster{hosts = Hosts} = Cluster) ->
    {lists:last(Hosts), Cluster#cluster{hosts = lists:droplast(Hosts)}}.

wait() ->
    {wait, [choose_seconds()]}.

%% @doc Returns a time below or above those of a suspicion, a lease and the end of a channel.
-spec choose_seconds() -> number().
choose_seconds() ->
    pick([0.05, 0.5, 2, 2, 5, 7, 9, 11, 14, 14, 25, 25, 80]).

%% @doc Returns up to this many of the items, in a random order.
-spec sample(non_neg_integer(), [Item]) -> [Item].
sample(Count, Items) ->
    lists:sublist(shuffle(Items), Count).

shuffle(Items) ->
    [Item || {_, Item} <- lists:sort([{rand:uniform(), Item} || Item <- Items])].
