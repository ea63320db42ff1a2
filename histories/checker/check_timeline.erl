%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Derives from a history when each VM ran and each fault lasted.
-module(check_timeline).

%% API
-export([lives/1, life_at/3, faults/3, disorder/0, find/4, had/4, had/5, is_calm/3]).
-export([is_minority/2, is_pair/2]).

-export_type([kind/0]).

-include("check.hrl").

-type kind() ::
    %% orderly, and so no excuse for a failure
    stop | drained_kill | bridged_cut | lost_disk | rename | bad_version | busy | bad_reminders | fatal_job
    | bad_set_up
    %% disorder
    | kill | cut | pause | skip | full_disk | clock | token | no_token | forced_stop | forced_start
    %% two VMs run, and a fault keeps them apart
    | netsplit
    %% too few nodes serve for a quorum, or none does
    | minority | outage.

%% The time after its repair for which a fault may still fail requests.
-define(RECOVERY_MS, 30000).
-define(BUSY_MS, 25000).

-record(roster, {
    hosts :: [history_world:host()],
    %% the hosts whose version can run children
    able = [] :: [history_world:host()],
    serving = [] :: [history_world:host()],
    %% a Raft group is founded when all its servers run
    is_founded :: boolean()
}).

%%%===================================================================
%%% Questions
%%%===================================================================

-spec disorder() -> [kind()].
disorder() ->
    [kill, cut, pause, skip, full_disk, clock, token, no_token, forced_stop, forced_start].

%% @doc Returns the faults of these kinds that touch a period.
-spec find([kind()], From :: integer(), To :: integer(), check_history:history()) -> [#fault{}].
find(Kinds, From, To, #history{faults = Faults}) ->
    overlapping(Kinds, From, To, Faults).

-spec had([kind()], From :: integer(), To :: integer(), check_history:history()) -> boolean().
had(Kinds, From, To, History) ->
    find(Kinds, From, To, History) =/= [].

%% @doc Like {@link had/4}, for the faults of one host.
-spec had([kind()], history_world:host(), integer(), integer(), check_history:history()) -> boolean().
had(Kinds, Host, From, To, History) ->
    Faults = find(Kinds, From, To, History),
    lists:any(fun(#fault{hosts = Hosts}) -> lists:member(Host, Hosts) end, Faults).

%% @doc Whether a period has only orderly events, and the cluster has had the time to recover before it.
-spec is_calm(From :: integer(), To :: integer(), check_history:history()) -> boolean().
is_calm(From, To, History) ->
    not had(disorder(), From - ?RECOVERY_MS, To, History) andalso not had([outage], From, To, History).

%% @doc Whether a fault has spared most of the nodes that ran in it, and most of the contacts.
-spec is_minority(#fault{}, check_history:history()) -> boolean().
is_minority(#fault{hosts = Victims, from = From, to = To}, #history{lives = Lives, plan = Plan} = History) ->
    Running = [Host || #life{host = Host} = Life <- Lives, Life#life.from < From, Life#life.to >= To],
    %% a node with a bad set-up runs, but has not joined
    Steady = [Host || Host <- Running, not had([bad_set_up], Host, From, From, History)],
    All = [Host || #life{host = Host} = Life <- Lives, Life#life.from =< To, Life#life.to >= From],
    Contacts = lists:seq(1, map_get(contacts, Plan)),
    has_majority(Steady -- Victims, lists:usort(All)) andalso has_majority(Steady -- Victims, Contacts).

%% @doc Whether a cut is one between only two hosts.
-spec is_pair(#fault{}, check_history:history()) -> boolean().
is_pair(#fault{hosts = Hosts, from = From}, #history{entries = Entries}) ->
    lists:member({From, 0, {did, pair, Hosts}}, Entries).

-spec life_at(history_world:host(), Ms :: integer(), [#life{}]) -> #life{}.
life_at(Host, Ms, Lives) ->
    lists:last([Life || #life{from = From} = Life <- Lives, Life#life.host =:= Host, From < Ms]).

%%%===================================================================
%%% Lives and faults
%%%===================================================================

-spec lives([history_world:entry()]) -> [#life{}].
lives([{Ms, Host, {started, Name, _Version}} | Later]) ->
    [#life{host = Host, name = Name, from = Ms, to = find_end(Host, [exited], Later)} | lives(Later)];
lives([_Entry | Later]) ->
    lives(Later);
lives([]) ->
    [].

%% @doc The first fault is the outage before the first start.
-spec faults(history_plan:plan(), [history_world:entry()], [#life{}]) -> [#fault{}].
faults(#{contacts := Contacts, features := Features} = Plan, Entries, Lives) ->
    HasRaft = lists:member(raft_entities, Features),
    Roster = #roster{hosts = lists:seq(1, Contacts), is_founded = not HasRaft},
    Shortages = list_shortages(Entries, Roster, {outage, 0}, Plan),
    Planned = list_planned(Entries, []),
    Faults = [refine(Fault, Planned -- [Fault], Lives) || Fault <- Planned],
    Shortages ++ Faults ++ lists:flatmap(fun(Fault) -> list_netsplits(Fault, Lives) end, Faults).

%% `Drained' has the hosts whose drain has found no open work.
list_planned([], _Drained) ->
    [];
list_planned([{_, Host, {saw, drain, _, {ok, {ok, _}}}} | Later], Drained) ->
    list_planned(Later, lists:usort([Host | Drained]));
list_planned([{_, Host, {exited, _}} | Later], Drained) ->
    list_planned(Later, Drained -- [Host]);
list_planned([{Ms, Host, {did, no_volume, []}} | Later], Drained) ->
    Exits = [{Exit, Host, {did, wipe, []}} || {Exit, Of, {exited, _}} <- Later, Of =:= Host, Exit >= Ms],
    list_planned(Exits, []) ++ list_planned(Later, Drained);
list_planned([{Ms, Host, Fact} | Later], Drained) ->
    Phase =
        case lists:member(Host, Drained) of
            true -> drained;
            false -> working
        end,
    case classify(Fact, Phase) of
        {Kind, End} ->
            To = resolve_end(End, Ms, Host, Later),
            Fault = #fault{kind = Kind, hosts = victims(Host, Fact), from = Ms, to = To},
            [Fault | list_planned(Later, Drained)];
        none ->
            list_planned(Later, Drained)
    end.

%% Returns the kind of fault that a fact begins, and its length or the facts that end it.
classify({did, kill, _}, drained) -> {drained_kill, [started, views]};
classify({did, kill, _}, working) -> {kill, [started, views]};
classify(killed_by_job, _) -> {kill, [started, views]};
classify({did, begin_stop, _}, working) -> {forced_stop, [started, retire]};
classify({did, drain, _}, _) -> {stop, [started, retire]};
classify({did, Verb, _}, _) when Verb =:= cut; Verb =:= deaf; Verb =:= mute -> {cut, [heal]};
classify({did, pair, _}, _) -> {bridged_cut, [heal]};
classify({did, pause, _}, _) -> {pause, [resume, exited]};
classify({did, skip, [Seconds]}, _) -> {skip, round(Seconds * 1000)};
classify({did, fill, _}, _) -> {full_disk, [free]};
classify({did, clock, [Seconds]}, _) when Seconds /= 0 -> {clock, {[clock], max(0, Seconds) * 1000}};
classify({did, Verb, _}, _) when Verb =:= expire; Verb =:= revoke -> {token, [renew]};
classify({did, start_without_token, _}, _) -> {no_token, [exited]};
classify({did, start_without_dir, _}, _) -> {bad_set_up, [start, retire]};
classify({did, start_without_address, _}, _) -> {bad_set_up, [start, retire]};
classify({did, Verb, _}, _) when Verb =:= wipe; Verb =:= restore; Verb =:= retire -> {lost_disk, 0};
classify({did, rename, _}, _) -> {rename, [views]};
classify({did, busy, _}, _) -> {busy, ?BUSY_MS};
classify({did, Verb, _}, _) when Verb =:= bad_reminders; Verb =:= fatal_job -> {Verb, []};
classify({saw, force_start, _, _}, _) -> {forced_start, 0};
classify({started, _Name, Version}, _) ->
    case shop:is_broken(Version) of
        true -> {bad_version, [exited]};
        false -> none
    end;
classify(_Fact, _Phase) ->
    none.

victims(_Operator, {did, skip, _}) -> lists:seq(1, history_machines:max_host());
victims(0, {did, _Cut, Hosts}) -> Hosts;
victims(Host, _Fact) -> [Host].

resolve_end(Length, Ms, _Host, _Later) when is_integer(Length) -> Ms + Length;
resolve_end({Tags, Aftermath}, _Ms, Host, Later) -> find_end(Host, Tags, Later) + Aftermath;
resolve_end(Tags, _Ms, Host, Later) -> find_end(Host, Tags, Later).

find_end(Host, Tags, Entries) ->
    Ends = fun({_, Of, Fact}) -> (Of =:= Host orelse Of =:= 0) andalso lists:member(tag(Fact), Tags) end,
    case lists:search(Ends, Entries) of
        {value, {Ms, _, _}} -> Ms;
        false -> ?FOR_EVER
    end.

tag({did, Verb, _}) -> Verb;
tag(Fact) when is_tuple(Fact) -> element(1, Fact);
tag(Fact) -> Fact.

%% A stop without a drain is orderly unless a child is busy.
refine(#fault{kind = forced_stop, from = From} = Fault, Others, _Lives) ->
    case overlapping([busy], From, From, Others) of
        [] -> Fault#fault{kind = stop};
        _ -> Fault
    end;
%% A relay needs a third node that stays healthy.
refine(#fault{kind = bridged_cut, from = From, to = To} = Fault, Others, Lives) ->
    Steady = [Life || Life <- Lives, Life#life.from < From, Life#life.to >= To],
    Kinds = [stop, drained_kill, bridged_cut | disorder()],
    case {length(Steady) >= 3, overlapping(Kinds, From - ?RECOVERY_MS, To, Others)} of
        {true, []} -> Fault;
        _ -> Fault#fault{kind = cut}
    end;
refine(Fault, _Others, _Lives) ->
    Fault.

list_netsplits(#fault{kind = Kind, hosts = Victims, from = From, to = To}, Lives) ->
    Periods = [
        {lists:max([From, A#life.from, B#life.from]), lists:min([To, A#life.to, B#life.to])}
     || A <- Lives, lists:member(A#life.host, Victims), B <- Lives, B#life.host =/= A#life.host
    ],
    case lists:member(Kind, [cut, pause, skip, clock, token, no_token]) of
        true -> [#fault{kind = netsplit, from = F, to = T} || {F, T} <- lists:usort(Periods), F < T];
        false -> []
    end.

overlapping(Kinds, From, To, Faults) ->
    [F || F <- Faults, F#fault.from =< To, F#fault.to >= From, lists:member(F#fault.kind, Kinds)].

%%%===================================================================
%%% Shortages of nodes
%%%===================================================================

list_shortages([], _Roster, Current, _Plan) ->
    end_shortage(Current, ?FOR_EVER);
list_shortages([{Ms, Host, Fact} | Later], Before, {Kind, _Since} = Current, Plan) ->
    Roster = update_roster(Fact, Host, Before, Plan),
    case shortage(Roster, Plan) of
        Kind -> list_shortages(Later, Roster, Current, Plan);
        Other -> end_shortage(Current, Ms) ++ list_shortages(Later, Roster, {Other, Ms}, Plan)
    end.

end_shortage({none, _Since}, _Ms) -> [];
end_shortage({Kind, Since}, Ms) -> [#fault{kind = Kind, from = Since, to = Ms}].

%% A node serves from its first readiness until the plan ends it. Losing its readiness is no excuse.
update_roster({started, _Name, Version}, Host, #roster{able = Able} = Roster, _Plan) ->
    case Version =:= client orelse shop:is_broken(Version) of
        true -> Roster#roster{able = ordsets:del_element(Host, Able)};
        false -> Roster#roster{able = ordsets:add_element(Host, Able)}
    end;
update_roster({ready, ok}, Host, #roster{hosts = Hosts, able = Able} = Roster, #{contacts := Count}) ->
    Serving = ordsets:intersection(Able, ordsets:add_element(Host, Roster#roster.serving)),
    IsFounded = Roster#roster.is_founded orelse ordsets:is_subset(lists:seq(1, Count), Serving),
    Roster#roster{hosts = ordsets:add_element(Host, Hosts), serving = Serving, is_founded = IsFounded};
update_roster({did, retire, _}, Host, #roster{hosts = Hosts} = Roster, _Plan) ->
    Roster#roster{hosts = Hosts -- [Host]};
update_roster(Fact, Host, #roster{able = Able, serving = Serving} = Roster, _Plan) ->
    case lists:member(tag(Fact), [drain, begin_stop, exited]) of
        true -> Roster#roster{able = Able -- [Host], serving = Serving -- [Host]};
        false -> Roster
    end.

shortage(#roster{serving = []}, _Plan) ->
    outage;
shortage(#roster{hosts = Hosts, serving = Serving, is_founded = IsFounded}, #{contacts := Count}) ->
    Contacts = lists:seq(1, Count),
    case IsFounded andalso has_majority(Serving, Hosts) andalso has_majority(Serving, Contacts) of
        true -> none;
        false -> minority
    end.

has_majority(Some, All) ->
    2 * length(All -- Some) < length(All).
