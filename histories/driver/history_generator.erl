%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Makes the plan of a seed.
%%%
%%% Each plan uses only some of the features and some of the events. That reaches rare combinations
%%% more often than an even mixture does (swarm testing), and lets channels sleep. It has one or two
%%% <em>episodes</em>, each of which ends with a check:
%%%
%%% <ul>
%%% <li>`orderly': deploys and scaling, in which no request may fail.</li>
%%% <li>`single': one fault at a time, in which the majority must go on serving.</li>
%%% <li>`overlapping': an event may begin before the earlier ones are undone.</li>
%%% </ul>
-module(history_generator).

%% API
-export([generate/1]).

-import(shop, [pick/1]).

-spec generate(Seed :: non_neg_integer()) -> history_plan:plan().
generate(Seed) ->
    _ = rand:seed(exsss, Seed),
    Size = pick([1, 2, 3, 3, 3, 3, 3, 3, 3, 3, 4, 4, 5, 5, 6, 7]),
    Contacts = choose_contacts(Size),
    Features = choose_features(Size),
    Hosts = lists:seq(1, Size),
    Styles = pick([[orderly, overlapping], [orderly], [single], [overlapping], [overlapping], [overlapping]]),
    Cluster = history_events:new_cluster(Hosts, Contacts, Features),
    {Episodes, _} = lists:mapfoldl(fun episode/2, Cluster, Styles),
    {Versions, Upgrade} = choose_versions(Hosts),
    Founding = [{start, Hosts}, {ready, Hosts}, {recurring_reminder, [1]}, {wait, [15]}, {rush, [1]}],
    #{
        seed => Seed,
        contacts => Contacts,
        features => Features,
        delays => [pick([100, 500, 2000]), pick([1000, 5000, 20000]), pick([0, 5000, 50000])],
        steps => lists:flatten([Versions, Founding, {wait, [2]}, Upgrade, Episodes])
    }.

choose_contacts(Size) when Size >= 5 -> pick([3, 3, 5]);
choose_contacts(Size) -> min(3, Size).

choose_features(Size) ->
    Work = history_plan:features() -- [merge, cron, sleep, partial_mesh],
    Stores = history_events:sample(2, [map_entities, raft_entities, jobs, map]),
    Chosen = Stores ++ history_events:sample(pick([1, 3, 6]), Work),
    Cron =
        case lists:member(jobs, Chosen) of
            true -> pick([[], [cron], [cron]]);
            false -> []
        end,
    Merge =
        case lists:member(map_entities, Chosen) of
            true -> pick([[], [merge]]);
            false -> []
        end,
    Channels =
        case Size >= 5 of
            true -> [sleep, messages | pick([[], [], [], [partial_mesh]])];
            false -> []
        end,
    lists:usort(Chosen ++ Cron ++ Merge ++ Channels).

%% Some clusters begin with the last release. Their upgrade stops at any node, so faults meet both versions.
choose_versions(Hosts) ->
    case rand:uniform(6) of
        1 ->
            Upgraded = history_events:sample(rand:uniform(length(Hosts)), Hosts),
            RolledBack = history_events:sample(pick([0, 0, 1, 2]), Upgraded),
            Upgrade = [history_events:deploy(Host, current) || Host <- Upgraded],
            Rollback = [history_events:deploy(Host, released) || Host <- RolledBack],
            {[{install, [Host, released]} || Host <- Hosts], [Upgrade, Rollback]};
        _ ->
            {[], []}
    end.

episode(Style, Before) ->
    Cluster = history_events:begin_episode(Before),
    Kinds = history_events:sample(pick([2, 4, 8]), history_events:kinds(Style)),
    Events = [pick(Kinds) || _ <- lists:seq(1, pick([2, 3, 3, 4]))],
    {Steps, After} = add_events(Style, Events, [], Cluster),
    {[Steps, {check, []}], After}.

%% `Open' has the steps that undo each unfinished event.
add_events(_Style, [], Open, Cluster) ->
    {undo(history_events:sample(length(Open), Open), Cluster), Cluster};
add_events(Style, [Kind | Kinds], Open, Before) ->
    {Do, Undo, Cluster} = history_events:make(Kind, Before),
    {Steps, StillOpen} = continue(Style, [Undo | Open], Cluster),
    {Later, After} = add_events(Style, Kinds, StillOpen, Cluster),
    LongJobs = [{long_jobs, [pick(history_events:hosts(Before))]}, {wait, [0.5]}],
    {[pick([[], LongJobs]), Do, Steps, Later], After}.

continue(orderly, Open, _Cluster) ->
    {[Open, {wait, [pick([0.05, 2, 5])]}], []};
continue(single, Open, Cluster) ->
    Ready = {ready, history_events:hosts(Cluster)},
    {[gap(16, Cluster), gap(20, Cluster), {doctor, []}, Open, Ready, {wait, [30]}], []};
continue(overlapping, Open, Cluster) ->
    Undone = history_events:sample(pick([0, 0, 0, 1, 1]), Open),
    {[gap(Cluster), undo(Undone, Cluster)], Open -- Undone}.

undo(Open, Cluster) ->
    [[Steps, gap(Cluster)] || [_ | _] = Steps <- Open].

gap(Cluster) ->
    case history_events:choose_seconds() of
        Long when Long >= 25 -> [gap(Long, Cluster), {doctor, []}];
        Short -> gap(Short, Cluster)
    end.

gap(Seconds, _Cluster) when Seconds < 9 ->
    {wait, [Seconds]};
gap(Seconds, Cluster) ->
    [{wait, [Seconds]}, {rush, [pick(history_events:hosts(Cluster))]}, {wait, [pick([0.02, 1])]}].
