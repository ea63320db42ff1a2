%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Makes the plan of a seed.
%%%
%%% Each plan uses only some of the features and some of the events. That reaches rare combinations
%%% more often than an even mixture does (swarm testing), and lets channels sleep. One event is the
%%% <em>focus</em> of the seed, and the cluster gets what that needs. Successive seeds take turns, so a
%%% hundred of them have each event, and twice as many have it in each of its styles. Each fourth seed has
%%% an event of {@link history_departures}. The scripts of {@link history_scripts} have turns too.
%%%
%%% A hundred seeds have 75 turns for the rare kinds and the scripts together, and 25 for the departures.
%%%
%%% A plan has one or two <em>episodes</em>, each of which ends with a check:
%%%
%%% <ul>
%%% <li>`orderly': deploys and scaling, in which no request may fail.</li>
%%% <li>`single': one fault at a time, which lasts until the other nodes must have recovered.</li>
%%% <li>`overlapping': an event may begin before the earlier ones are undone.</li>
%%% <li>`departure': half of the nodes or more go at once.</li>
%%% </ul>
-module(history_generator).

%% API
-export([generate/1]).
%% For tests
-export([list_turns/0]).

-import(shop, [pick/1]).
-import(history_events, [sample/2]).

%% The seeds between two that have the most nodes.
-define(LARGEST_EVERY, 33).
-define(DEPARTURE_EVERY, 4).

-spec generate(Seed :: non_neg_integer()) -> history_plan:plan().
generate(Seed) ->
    _ = rand:seed(exsss, Seed),
    {Focus, Needs} = choose_focus(Seed),
    Size = choose_size(Seed, Needs),
    Founding = choose_founding(Size, Needs),
    Features = choose_features(Size, Founding, Needs),
    {Contacts, Hosts} = choose_hosts(Founding, Size, Needs),
    Cluster = history_cluster:new(Hosts, Contacts, Features),
    {Episodes, _} = lists:mapfoldl(fun episode/2, Cluster, choose_episodes(Focus, Size)),
    {Versions, Upgrade} = choose_versions(Hosts, Needs),
    Steps = [Versions, found(Founding, Hosts), fill_stores(Cluster), Upgrade, Episodes],
    #{
        seed => Seed,
        contacts => Contacts,
        build => current,
        features => Features -- [large],
        delays => [pick([100, 500, 2000]), pick([1000, 5000, 20000]), pick([0, 5000, 50000])],
        expect => [],
        steps => lists:flatten(Steps)
    }.

%% @doc Returns what the seeds without a departure take turns at.
-spec list_turns() -> [{kind, atom()} | {script, history_scripts:script()}].
list_turns() ->
    Kinds = [{kind, Kind} || Kind <- history_events:rare_kinds()],
    Kinds ++ [{script, Script} || Script <- history_scripts:list()].

%% Returns a script, or the style and the kind of the focus, and what that needs.
choose_focus(Seed) when Seed rem ?DEPARTURE_EVERY =:= 0 ->
    Kind = take_turn(Seed div ?DEPARTURE_EVERY, history_departures:kinds()),
    {{departure, Kind}, history_departures:needs(Kind)};
choose_focus(Seed) ->
    Turn = Seed - Seed div ?DEPARTURE_EVERY,
    Turns = list_turns(),
    case take_turn(Turn, Turns) of
        {kind, Kind} ->
            Style = take_turn(Turn div length(Turns), list_styles(Kind)),
            {{Style, Kind}, history_events:needs(Kind)};
        {script, Script} ->
            {{script, Script}, history_scripts:needs(Script)}
    end.

list_styles(Kind) ->
    [Style || Style <- [orderly, single, overlapping], lists:member(Kind, history_events:kinds(Style))].

take_turn(Turn, Items) ->
    lists:nth(Turn rem length(Items) + 1, Items).

%%%===================================================================
%%% The cluster
%%%===================================================================

choose_size(Seed, Needs) ->
    Usual = pick([1, 2, 3, 3, 3, 3, 3, 3, 3, 3, 3, 3, 3, 3, 4, 4, 4, 5, 5, 6, 7]),
    Wanted =
        case Seed rem ?LARGEST_EVERY of
            0 -> history_cluster:max_nodes();
            _ -> Usual
        end,
    lists:foldl(fun fit_size/2, Wanted, Needs).

fit_size(Need, Size) when Need =:= peers; Need =:= spare_disk -> max(3, Size);
fit_size(extra_host, Size) -> max(4, Size);
fit_size(room, Size) -> min(Size, history_cluster:max_nodes() - 2);
fit_size(two_nodes, _Size) -> 2;
fit_size(small, _Size) -> pick([1, 2, 3, 3, 3]);
fit_size(few_nodes, Size) -> min(Size, 4);
fit_size(five_nodes, Size) -> max(5, Size);
fit_size(most_nodes, _Size) -> history_cluster:max_nodes();
fit_size(pods, _Size) -> pick([2, 3]);
fit_size(_Need, Size) -> Size.

choose_founding(Size, Needs) ->
    Possible = [
        together, together, together, together, together, in_turn, absent_contact, absent_contact, pods
    ],
    case [Need || Need <- Needs, lists:member(Need, Possible)] of
        [Needed | _] ->
            Needed;
        [] when Size < 3 -> together;
        [] ->
            pick([Founding || Founding <- Possible, conflicts(Founding) -- Needs =:= conflicts(Founding)])
    end.

%% A Raft group needs all its servers once.
conflicts(absent_contact) -> [raft_entities, spare_disk];
conflicts(pods) -> [raft_entities, volumes];
conflicts(_Founding) -> [].

%% Returns the number of contacts, and the hosts that run.
choose_hosts(pods, Size, _Needs) ->
    {1, lists:seq(1, Size)};
choose_hosts(absent_contact, Size, _Needs) ->
    {3, lists:seq(1, Size + 1) -- [3]};
choose_hosts(_Founding, Size, Needs) ->
    case Size > 5 orelse (Size =:= 5 andalso not lists:member(extra_host, Needs)) of
        true -> {pick([3, 3, 5]), lists:seq(1, Size)};
        false -> {min(3, Size), lists:seq(1, Size)}
    end.

choose_features(Size, Founding, Needs) ->
    Work = history_plan:features() -- [merge, no_persist, cron, timers, connectors, sleep, partial_mesh, pods],
    Stores = sample(2, [map_entities, map_entities, raft_entities, database_entities, jobs, map]),
    Needed = [Need || Need <- Needs, lists:member(Need, [large, cron, timers, connectors | Work])],
    Chosen = lists:usort(Needed ++ Stores ++ sample(pick([1, 3, 6]), Work)),
    Allowed =
        case lists:member(no_raft, Needs) of
            true -> Chosen -- [raft_entities];
            false -> Chosen -- conflicts(Founding)
        end,
    Options = lists:flatmap(fun choose_options/1, [Founding, {size, Size} | Allowed]),
    Unwanted = [merge || no_merge <- Needs],
    Unasked = pick([[], [timers], [connectors], [timers, connectors]]),
    lists:usort(Allowed ++ (Options -- Unwanted) ++ Unasked ++ pick([[], [], [], [], [], [], [large]])).

choose_options(jobs) -> pick([[], [cron], [cron]]);
%% With jobs, the nodes still need their disks and voters.
choose_options(map) -> pick([[], [], [no_persist, jobs]]);
choose_options(map_entities) -> pick([[], [merge]]);
choose_options(pods) -> [pods, map_entities];
choose_options(absent_contact) -> [map_entities];
choose_options({size, Size}) when Size > 8 -> [messages | pick([[], [partial_mesh]])];
choose_options({size, Size}) when Size >= 5 -> [sleep, messages | pick([[], [], [], [partial_mesh]])];
choose_options(_Other) -> [].

found(together, Hosts) ->
    [{start, Hosts}, {ready, Hosts}];
found(absent_contact, Hosts) ->
    [{retire, [3]}, {start, Hosts}, {wait, [16]}, {force_start, [hd(Hosts)]}, {ready, Hosts}];
%% Two contacts must wait for the third.
found(in_turn, [First, Second | Others]) ->
    [{start, [First]}, {wait, [26]}, {doctor, []}, {start, [Second]}, {wait, [20]} | found(together, Others)];
found(pods, [First | Others]) ->
    [found(together, [First]), found(together, Others)].

fill_stores(Cluster) ->
    Large =
        case history_cluster:has(large, Cluster) of
            true -> [{load, [1]}];
            false -> []
        end,
    [{recurring_reminder, [1]}, {wait, [15]}, {rush, [1]}, Large, {wait, [2]}].

%% Some clusters begin with the last release. Their upgrade stops at any node, so faults meet both versions.
choose_versions(Hosts, Needs) ->
    MayBeReleased = length(Hosts) =< 7 andalso not lists:member(current_release, Needs),
    case MayBeReleased andalso rand:uniform(8) =:= 1 of
        true ->
            Upgraded = sample(rand:uniform(length(Hosts)), Hosts),
            RolledBack = sample(pick([0, 0, 1, 2]), Upgraded),
            Upgrade = [history_events:deploy(Host, current) || Host <- Upgraded],
            Rollback = [history_events:deploy(Host, released) || Host <- RolledBack],
            {[{install, [Host, released]} || Host <- Hosts], [Upgrade, Rollback]};
        false ->
            {[], []}
    end.

%%%===================================================================
%%% The episodes
%%%===================================================================

%% Returns the style and the events of each episode. Each second of a large cluster is expensive.
choose_episodes({script, Script}, _Size) ->
    [history_scripts:episode(Script)];
choose_episodes({Style, Focus}, Size) ->
    case {Style, Size > 7} of
        {departure, _} ->
            [{departure, [Focus]}];
        {_, true} ->
            [{Style, [Focus | choose_events(Style, 1)]}];
        {orderly, false} ->
            Faults = pick([[], [{overlapping, choose_events(overlapping, 2)}]]),
            [{orderly, [Focus | choose_events(orderly, pick([1, 2, 3]))]} | Faults];
        {single, false} ->
            [{single, [Focus | choose_events(single, pick([0, 1, 2]))]}];
        {overlapping, false} ->
            Others = choose_events(overlapping, pick([1, 2, 2, 3])),
            Events = [Focus | [Kind || Kind <- Others, not (takes_disk(Focus) andalso takes_disk(Kind))]],
            [{overlapping, sample(length(Events), Events)}]
    end.

%% An episode has only one disk to spare.
takes_disk(Kind) ->
    lists:member(spare_disk, history_events:needs(Kind)).

choose_events(Style, Count) ->
    Kinds = sample(pick([1, 2, 4, 8]), history_events:kinds(Style)),
    [pick(Kinds) || _ <- lists:seq(1, Count)].

episode({departure, [Kind]}, Cluster) ->
    {[history_departures:make(Kind, Cluster), {check, []}], Cluster};
episode({Style, Events}, Before) ->
    {Steps, After} = add_events(Style, Events, [], history_cluster:begin_episode(Before)),
    {[Steps, {check, []}], After}.

%% `Open' has the steps that undo each unfinished event.
add_events(_Style, [], Open, Cluster) ->
    {undo(sample(length(Open), Open), Cluster), Cluster};
add_events(Style, [Kind | Kinds], Open, Before) ->
    {Do, Undo, Cluster} = history_events:make(Kind, Before),
    {Steps, StillOpen} = continue(Style, [Undo | Open], Cluster),
    {Later, After} = add_events(Style, Kinds, StillOpen, Cluster),
    {[begin_jobs(Style, Before), history_events:burst(Before), Do, Steps, Later], After}.

%% Each fault finds running jobs. A drain waits for them, so only some orderly events do.
begin_jobs(Style, Cluster) ->
    LongJobs = [{long_jobs, [pick(history_cluster:hosts(Cluster))]}, {wait, [0.5]}],
    case Style of
        orderly -> pick([[], LongJobs]);
        _ -> LongJobs
    end.

continue(orderly, Open, _Cluster) ->
    {[Open, {wait, [pick([0.05, 2, 5])]}], []};
continue(single, Open, Cluster) ->
    Ready = {ready, history_cluster:hosts(Cluster)},
    {[gap(16, Cluster), gap(14, Cluster), {doctor, []}, Open, Ready, {wait, [22]}], []};
continue(overlapping, Open, Cluster) ->
    Undone = sample(pick([0, 0, 0, 1, 1]), Open),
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
    [{wait, [Seconds]}, history_events:rush(Cluster), {wait, [pick([0.02, 1])]}].
