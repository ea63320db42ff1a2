%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Derives from a history when each VM ran and each fault lasted.
-module(check_timeline).

%% API
-export([lives/2, life_at/3, faults/2, find/4, find/5, had/4, had/5, clock_error/3]).
-export([departures/1, is_departing/2, is_released/3]).

-export_type([kind/0]).

-include("check.hrl").

-type host() :: history_world:host().
-type kind() ::
    %% orderly, and so no excuse for a failure
    stop
    | drained_kill
    | resign
    | lost_disk
    | raft_change
    | bad_version
    | busy
    | busy_singleton
    | bad_reminders
    | fatal_job
    | bad_set_up
    | forget
    | forced_founding
    %% no excuse either, except for a delay
    | blip
    | bridged_cut
    | bad_line
    | slow_disk
    | database_resends
    %% a wrong wall clock that its node does not follow
    | held_clock
    %% a node that was shut out has a new token, and is not yet ready again
    | rejoin
    %% disorder
    | kill
    | cut
    | pair_cut
    | pause
    | skip
    | full_disk
    | disk_trial
    | database_outage
    | lost_replies
    | clock
    | token
    | no_token
    | forced_stop
    | forced_start
    %% after a force, two sides may each have a quorum
    | rivals
    | raft_restore
    %% the other nodes still count a VM that has ended
    | missing.

-define(BUSY_MS, 25000).
%% Each replaces the fault of the one before.
-define(DATABASE_VERBS, [cut_database, resend_statements, lose_replies, heal_database]).
%% A node takes work again when its disk has worked for this time.
-define(DISK_TRIAL_MS, 10000).

-record(disk, {
    number = 0 :: non_neg_integer(),
    is_kept = true :: boolean(),
    is_new = true :: boolean(),
    %% the backup from which it was restored, and the last one that was taken on its host
    restored = none :: {non_neg_integer(), integer()} | none,
    backup = none :: {non_neg_integer(), integer()} | none
}).

%%%===================================================================
%%% Questions
%%%===================================================================

%% @doc Returns the faults of these kinds that touch a period.
-spec find([kind()], From :: integer(), To :: integer(), check_history:history()) -> [#fault{}].
find(Kinds, From, To, #history{faults = Faults}) ->
    overlapping(Kinds, From, To, Faults).

%% @doc Like {@link find/4}, for the faults of some hosts.
-spec find([kind()], [host()], integer(), integer(), check_history:history()) -> [#fault{}].
find(Kinds, Hosts, From, To, History) ->
    [Fault || Fault <- find(Kinds, From, To, History), Fault#fault.hosts -- Hosts =/= Fault#fault.hosts].

%% @doc Returns the error of the wall clock of a host at a time.
-spec clock_error(host(), Ms :: integer(), check_history:history()) -> Seconds :: number().
clock_error(Host, Ms, #history{entries = Entries}) ->
    find_clock_error(Host, Ms, Entries).

find_clock_error(Host, Ms, Entries) ->
    lists:last([0 | [Seconds || {At, Of, {did, clock, [Seconds]}} <- Entries, Of =:= Host, At =< Ms]]).

-spec had([kind()], From :: integer(), To :: integer(), check_history:history()) -> boolean().
had(Kinds, From, To, History) ->
    find(Kinds, From, To, History) =/= [].

-spec had([kind()], [host()], integer(), integer(), check_history:history()) -> boolean().
had(Kinds, Hosts, From, To, History) ->
    find(Kinds, Hosts, From, To, History) =/= [].

%% @doc Returns the last VM that a host has started before this time.
-spec life_at(host(), Ms :: integer(), [#life{}]) -> #life{}.
life_at(Host, Ms, Lives) ->
    lists:last([Life || #life{from = From} = Life <- Lives, Life#life.host =:= Host, From < Ms]).

%% @doc Whether the VM that a host has at this time runs the previous release.
-spec is_released(host(), Ms :: integer(), check_history:history()) -> boolean().
is_released(_Host, _Ms, #history{plan = #{build := released}}) ->
    true;
is_released(Host, Ms, #history{lives = Lives}) ->
    (life_at(Host, Ms + 1, Lives))#life.version =:= released.

%% @doc Returns the periods in which a VM drains, is drained or stops.
-spec departures(#life{}) -> [check_phases:period()].
departures(#life{undone = Undone, leaves = ?FOR_EVER}) -> Undone;
departures(#life{undone = Undone, leaves = Leaves, to = Exit}) -> Undone ++ [{Leaves, Exit}].

-spec is_departing(#life{}, Ms :: integer()) -> boolean().
is_departing(#life{undone = Undone, leaves = Leaves}, Ms) ->
    Leaves =< Ms orelse check_periods:covers(Undone, Ms, Ms).

%%%===================================================================
%%% Lives
%%%===================================================================

-spec lives(history_plan:plan(), [history_world:entry()]) -> [#life{}].
lives(#{features := Features} = Plan, Entries) ->
    First = #disk{is_kept = not lists:member(pods, Features)},
    OfPlan = lists:filter(fun is_of_plan/1, Entries),
    Lives = list_lives(OfPlan, First, #{}),
    [note_build(note_meeting(Life, Lives, OfPlan), Plan) || Life <- Lives].

%% A baseline runs the previous release, and is judged by its rules.
note_build(#life{version = current} = Life, #{build := released}) -> Life#life{version = released};
note_build(Life, _Plan) -> Life.

%% The step `meet' has waited for this VM, if no other one was starting.
note_meeting(#life{host = Host, from = From, ready = Ready} = Life, Lives, Entries) ->
    Starting = [L || L <- Lives, L#life.from =< From, min(L#life.ready, L#life.to) > From],
    Meetings = [
        Ms
     || Starting =:= [Life], {Ms, Of, {saw, meeting, Began, {ok, ok}}} <- Entries, Of =/= Host, Began =:= From
    ],
    Life#life{met = lists:min([Ready | Meetings])}.

list_lives([], _First, _Disks) ->
    [];
list_lives([{Ms, Host, Fact} | Later], First, Disks) ->
    Disk = change_disk(Fact, Ms, maps:get(Host, Disks, First)),
    case Fact of
        {started, _Name, _Version} ->
            Used = Disk#disk{is_new = false},
            [to_life({Ms, Host, Fact}, Disk, Later) | list_lives(Later, First, Disks#{Host => Used})];
        _ ->
            list_lives(Later, First, Disks#{Host => Disk})
    end.

change_disk({did, no_volume, _}, _Ms, Disk) -> Disk#disk{is_kept = false};
change_disk({did, backup, _}, Ms, Disk) -> Disk#disk{backup = {Disk#disk.number, Ms}};
change_disk({did, restore, _}, _Ms, Disk) -> replace_disk(Disk#disk.backup, Disk);
change_disk({did, wipe, _}, _Ms, Disk) -> replace_disk(none, Disk);
change_disk({started, _, _}, _Ms, #disk{is_kept = false} = Disk) -> replace_disk(none, Disk);
change_disk(_Fact, _Ms, Disk) -> Disk.

replace_disk(Backup, #disk{number = Number} = Disk) ->
    Disk#disk{number = Number + 1, is_new = Backup =:= none, restored = Backup}.

to_life({Ms, Host, {started, Name, Version}}, #disk{number = Number, restored = Backup} = Disk, Later) ->
    To = find_end(Host, [exited], Later),
    IsAlive = fun({_, Of, Fact}) -> Of =/= Host orelse tag(Fact) =/= exited end,
    Own = [Entry || {_, Of, _} = Entry <- lists:takewhile(IsAlive, Later), Of =:= Host],
    {Undone, Leaves} = lists:foldl(fun follow_departures/2, {[], ?FOR_EVER}, Own),
    Ready = find_until(To, Host, [became_ready], Later),
    #life{
        host = Host,
        name = Name,
        version = Version,
        disk = Number,
        backup = Backup,
        has_new_disk = Disk#disk.is_new,
        from = Ms,
        met = Ready,
        ready = Ready,
        undone = Undone,
        drained = [At || {At, _, {saw, drain, _, {ok, {ok, _}}}} <- Own],
        leaves = Leaves,
        stops = find_until(To, Host, [begin_stop], Later),
        to = To
    }.

follow_departures({Ms, _, {did, Verb, _}}, {Undone, ?FOR_EVER}) when Verb =:= drain; Verb =:= begin_stop ->
    {Undone, Ms};
follow_departures({Ms, _, {saw, undrain, _, _}}, {Undone, Since}) when Since < ?FOR_EVER ->
    {Undone ++ [{Since, Ms}], ?FOR_EVER};
follow_departures(_Entry, Departures) ->
    Departures.

find_until(Limit, Host, Tags, Entries) ->
    case find_end(Host, Tags, Entries) of
        Ms when Ms =< Limit -> Ms;
        _Later -> ?FOR_EVER
    end.

%%%===================================================================
%%% Faults
%%%===================================================================

-spec faults([history_world:entry()], [#life{}]) -> [#fault{}].
faults(All, Lives) ->
    Entries = lists:filter(fun is_of_plan/1, All),
    Planned = list_planned(Entries, []),
    Refined = [refine(Fault, Planned -- [Fault], Lives) || Fault <- Planned],
    Faults = [add_aftermath(Fault, Entries) || Fault <- Refined],
    Trials = [to_disk_trial(Fault, Entries) || #fault{kind = full_disk} = Fault <- Faults],
    Renewals = lists:usort([{Host, To} || #fault{kind = token, hosts = [Host], to = To} <- Faults]),
    Rejoins = lists:flatmap(fun(Renewal) -> list_rejoins(Renewal, Lives, Entries) end, Renewals),
    BadStarts = [
        {Hosts, To}
     || #fault{kind = Kind, hosts = Hosts, to = To} <- Faults, Kind =:= bad_set_up orelse Kind =:= no_token
    ],
    Members = [
        Life
     || #life{host = Host, to = Exit} = Life <- Lives, not lists:member({[Host], Exit}, BadStarts)
    ],
    Faults ++ Trials ++ Rejoins ++ list_forgets(Entries) ++
        [to_absence(Life, Members, Entries) || Life <- Members, has_vanished(Life, Faults)].

list_forgets(Entries) ->
    [
        #fault{kind = forget, hosts = [Host], from = Began, to = Began}
     || {_, Host, {saw, forget, Began, {ok, [_ | _]}}} <- Entries
    ].

is_of_plan({_Ms, _Host, Fact}) ->
    Tags = [did, saw, started, ready, exited, views],
    Fact =:= killed_by_job orelse (is_tuple(Fact) andalso lists:member(element(1, Fact), Tags)).

%% `Drained' has the hosts whose drain has found no open work.
list_planned([], _Drained) ->
    [];
list_planned([{_, Host, {saw, drain, _, {ok, {ok, _}}}} | Later], Drained) ->
    list_planned(Later, lists:usort([Host | Drained]));
list_planned([{_, Host, {exited, _}} | Later], Drained) ->
    list_planned(Later, Drained -- [Host]);
list_planned([{_, Host, {did, undrain, _}} | Later], Drained) ->
    list_planned(Later, Drained -- [Host]);
list_planned([{Ms, Host, Fact} | Later], Drained) ->
    Stage =
        case lists:member(Host, Drained) of
            true -> drained;
            false -> working
        end,
    case classify(Fact, Stage) of
        {Kind, End} ->
            To = resolve_end(End, Ms, Host, Later),
            Fault = #fault{
                kind = Kind, hosts = victims(Host, Fact), from = Ms, to = To, direction = direction(Fact)
            },
            [Fault | list_planned(Later, Drained)];
        none ->
            list_planned(Later, Drained)
    end.

%% Returns the kind of fault that a fact begins, and its length or the facts that end it.
classify({did, Verb, _}, drained) when Verb =:= kill; Verb =:= power_off -> {drained_kill, [started, views]};
classify({did, Verb, _}, working) when Verb =:= kill; Verb =:= power_off -> {kill, [started, views]};
classify(killed_by_job, _) ->
    {kill, [started, views]};
classify({did, begin_stop, _}, working) ->
    {forced_stop, [started, retire]};
classify({did, drain, _}, _) ->
    {stop, [started, retire, undrained]};
classify({did, resign, _}, _) ->
    {resign, 0};
classify({did, Verb, _}, _) when Verb =:= cut; Verb =:= deaf; Verb =:= mute -> {cut, [heal]};
classify({did, pair, _}, _) ->
    {bridged_cut, [heal]};
classify({did, bad_line, _}, _) ->
    {bad_line, [good_line]};
classify({did, pause, _}, _) ->
    {pause, [resume, exited]};
classify({did, skip, [Seconds]}, _) ->
    {skip, round(Seconds * 1000)};
classify({did, fill, _}, _) ->
    {full_disk, [free, restore]};
classify({did, slow_disk, _}, _) ->
    {slow_disk, [fast_disk]};
classify({did, cut_database, _}, _) ->
    {database_outage, ?DATABASE_VERBS};
classify({did, resend_statements, _}, _) ->
    {database_resends, ?DATABASE_VERBS};
classify({did, lose_replies, _}, _) ->
    {lost_replies, ?DATABASE_VERBS};
classify({did, clock, [Seconds]}, _) when Seconds /= 0 -> {clock, [clock]};
classify({did, Verb, _}, _) when Verb =:= expire; Verb =:= revoke -> {token, [renew]};
classify({did, start_without_token, _}, _) ->
    {no_token, [exited]};
classify({did, start_without_dir, _}, _) ->
    {bad_set_up, [exited]};
classify({did, start_without_address, _}, _) ->
    {bad_set_up, [exited]};
classify({did, Verb, _}, _) when Verb =:= wipe; Verb =:= restore; Verb =:= retire -> {lost_disk, 0};
classify({did, raft_remove, _}, _) ->
    {raft_change, [raft_added]};
classify({did, raft_restore, _}, _) ->
    {raft_restore, [raft_restored]};
classify({did, Verb, _}, _) when Verb =:= busy; Verb =:= busy_singleton ->
    {Verb, ?BUSY_MS};
classify({did, Verb, _}, _) when Verb =:= bad_reminders; Verb =:= fatal_job -> {Verb, []};
classify({did, force_start, _}, _) ->
    {forced_start, 0};
classify({started, _Name, Version}, _) ->
    case shop:is_broken(Version) of
        true -> {bad_version, [exited]};
        false -> none
    end;
classify(_Fact, _Stage) ->
    none.

victims(_Operator, {did, Verb, _}) when Verb =:= skip; Verb =:= resign ->
    lists:seq(1, history_machines:max_host());
victims(0, {did, _Cut, Hosts}) ->
    Hosts;
victims(Host, _Fact) ->
    [Host].

direction({did, Verb, _}) when Verb =:= deaf; Verb =:= mute -> one_way;
direction(_Fact) -> both.

resolve_end(Length, Ms, _Host, _Later) when is_integer(Length) -> Ms + Length;
resolve_end(Tags, _Ms, Host, Later) -> find_end(Host, Tags, Later).

find_end(Host, Tags, Entries) ->
    Ends = fun({_, Of, Fact}) -> (Of =:= Host orelse Of =:= 0) andalso lists:member(tag(Fact), Tags) end,
    case lists:search(Ends, Entries) of
        {value, {Ms, _, _}} -> Ms;
        false -> ?FOR_EVER
    end.

tag({did, Verb, _}) -> Verb;
tag({ready, ok}) -> became_ready;
tag({saw, undrain, _, _}) -> undrained;
tag({saw, raft_add, _, _}) -> raft_added;
tag({saw, raft_restore, _, _}) -> raft_restored;
tag(Fact) when is_tuple(Fact) -> element(1, Fact);
tag(Fact) -> Fact.

%% A stop without a drain is orderly unless a child is busy.
refine(#fault{kind = forced_stop, from = From} = Fault, Others, _Lives) ->
    case overlapping([busy, busy_singleton], From, From, Others) of
        [] -> Fault#fault{kind = stop};
        _ -> Fault
    end;
%% Before the first work, a force can lose nothing.
refine(#fault{kind = forced_start, from = From} = Fault, _Others, Lives) ->
    case [Life || #life{ready = Ready} = Life <- Lives, Ready =< From] of
        [] -> Fault#fault{kind = forced_founding};
        _ -> Fault
    end;
%% A relay needs a third node that stays healthy.
refine(#fault{kind = bridged_cut, from = From, to = To} = Fault, Others, Lives) ->
    Steady = [Life || Life <- Lives, Life#life.ready < From, Life#life.leaves >= To, Life#life.to >= To],
    case
        length(Steady) >= 3 andalso is_alone(Fault, [stop, drained_kill, token, no_token, bad_set_up], Others)
    of
        true -> Fault;
        false -> Fault#fault{kind = pair_cut}
    end;
refine(#fault{kind = Kind, from = From, to = To} = Fault, Others, _Lives) when Kind =:= cut; Kind =:= pause ->
    case To - From =< ?BLIP_MS andalso is_alone(Fault, [], Others) of
        true -> Fault#fault{kind = blip};
        false -> Fault
    end;
%% A running node keeps its time while it has a member that does not show the new one. Tokens are
%% judged by the wall clock.
refine(#fault{kind = clock, hosts = [Host], from = From, to = To} = Fault, Others, Lives) ->
    Concerned = [Life || Life <- Lives, Life#life.from =< To, Life#life.to >= From],
    {Own, Peers} = lists:partition(fun(Life) -> Life#life.host =:= Host end, Concerned),
    HasJoined = fun(#life{ready = Ready}) -> Ready + ?SPREAD_MS < From end,
    IsHeld =
        lists:all(HasJoined, Own) andalso
            lists:any(fun(Peer) -> HasJoined(Peer) andalso Peer#life.leaves >= To end, Peers) andalso
            not lists:keymember(released, #life.version, Concerned) andalso
            overlapping([clock, token, skip], From, To, Others) =:= [],
    case IsHeld of
        true -> Fault#fault{kind = held_clock};
        false -> Fault
    end;
refine(Fault, _Others, _Lives) ->
    Fault.

%% The writes of a node whose time was ahead lie in the future until the other clocks reach them. A
%% lost reply blocks its connection until the timeout.
add_aftermath(#fault{kind = clock, hosts = [Host], from = From, to = To} = Fault, Entries) ->
    Fault#fault{to = To + max(0, find_clock_error(Host, From, Entries)) * 1000};
add_aftermath(#fault{kind = lost_replies, to = To} = Fault, _Entries) ->
    Fault#fault{to = To + shop_driver:timeout_ms()};
add_aftermath(Fault, _Entries) ->
    Fault.

is_alone(#fault{from = From, to = To}, Kinds, Others) ->
    Silences = [kill, cut, bridged_cut, pause, skip],
    overlapping(Silences ++ Kinds, From - ?MERGE_MS, To + ?SPREAD_MS, Others) =:= [].

%% A node whose disk has failed takes no work until it is ready again.
to_disk_trial(#fault{hosts = [Host], to = Freed} = Fault, Entries) ->
    {Earlier, Later} = lists:splitwith(fun({Ms, _, _}) -> Ms < Freed + ?DISK_TRIAL_MS end, Entries),
    To =
        case lists:reverse([Answer || {_, Of, {ready, Answer}} <- Earlier, Of =:= Host]) of
            [ok | _] -> Freed + ?DISK_TRIAL_MS;
            _Unready -> find_end(Host, [became_ready], Later)
        end,
    Fault#fault{kind = disk_trial, from = Freed, to = To}.

%% A node that is ready just after its renewal was not shut out, or has rejoined at once.
list_rejoins({Host, Renewed}, Lives, Entries) ->
    {Earlier, Later} = lists:splitwith(fun({Ms, _, _}) -> Ms < Renewed + ?SPREAD_MS end, Entries),
    Answers = [Answer || {_, Of, {ready, Answer}} <- Earlier, Of =:= Host],
    Ready = find_end(Host, [became_ready], Later),
    [
        #fault{kind = rejoin, hosts = [Host], from = Renewed, to = min(Ready, Exit)}
     || #life{host = Of, ready = FirstReady, to = Exit} <- Lives,
        Of =:= Host,
        FirstReady < Renewed,
        Exit > Renewed,
        lists:last(Answers) =/= ok
    ].

%% Some nodes may have missed the end of this VM.
has_vanished(#life{host = Host, stops = Stops, to = Exit}, Faults) ->
    Kills = [
        F
     || #fault{hosts = [Of]} = F <- overlapping([kill, drained_kill], Exit, Exit, Faults), Of =:= Host
    ],
    Silences = overlapping([cut, pair_cut, pause, token], min(Stops, Exit) - ?MERGE_MS, Exit, Faults),
    Exit < ?FOR_EVER andalso Kills ++ Silences =/= [].

%% It is missing until its name returns with its disk, or the operator forgets it at a check.
to_absence(#life{host = Host, name = Name, disk = Disk, to = Exit}, Lives, Entries) ->
    Returns = [L#life.from || L <- Lives, L#life.from >= Exit, L#life.name =:= Name, L#life.disk =:= Disk],
    Checks = [Ms || {Ms, _, {views, _, _}} <- Entries, Ms >= Exit],
    #fault{kind = missing, hosts = [Host], from = Exit, to = lists:min([?FOR_EVER | Returns ++ Checks])}.

overlapping(Kinds, From, To, Faults) ->
    [F || F <- Faults, F#fault.from =< To, F#fault.to >= From, lists:member(F#fault.kind, Kinds)].
