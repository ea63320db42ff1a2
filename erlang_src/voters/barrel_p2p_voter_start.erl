%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Takes a node through the wait of `{min_members, majority}'. Pure; times are monotonic milliseconds.
%%%
%%% If voters work, a few of them are the <em>sponsors</em> of a starting node, even if they depart. It
%%% fetches their data, and becomes a voter if they can admit it. Otherwise this is a cold start: the
%%% oldest voter begins first, with the data of a quorum of the newest value, and of the nodes that
%%% {@link barrel_p2p_voter_memory} awaits. If no node has a value, the contacts decide whether this is a
%%% new cluster.
%%%
%%% <pre>
%%%             the rule holds            has the data of          no admission
%%%   waiting &lt;----------------> fetching ----------------> fetched ------------> confirmed
%%%                                 |       its sponsors             is due           | has their
%%%                                 | has the data of all                             v later writes
%%%                                 +---------------------------------------------> begins
%%% </pre>
%%%
%%% Each step returns to `waiting' when its sources are gone. But a node that has the data of sponsors
%%% which have departed begins, because they will not return.
-module(barrel_p2p_voter_start).

%% API
-export([new/0, handle_event/4, phase/1]).

-export_type([start/0, event/0, effect/0, facts/0, plan/0]).

-type name() :: barrel_p2p_voter_value:name().
-type wait() :: barrel_p2p_lifecycle_machine:majority_wait().
-type facts() :: #{
    value := barrel_p2p_voter_value:value() | none,
    view := barrel_p2p_voter_member:view(),
    %% why the contacts allow no new cluster
    contacts := enough | wait(),
    %% see barrel_p2p_majority_trial
    has_begun_alone := boolean(),
    is_dialling := boolean()
}.
%% The node fetches from one of its sponsors, or else from all sources.
-type plan() :: {sponsored | first, Sources :: #{name() => Incarnation :: non_neg_integer()}}.
-type event() ::
    %% the facts have changed, or time has passed
    check
    | {fetched | fetch_failed, plan()}
    %% an operator starts the node without the missing ones
    | force.
%% A `fetch' cancels an earlier one.
-type effect() :: {wait, wait()} | {fetch, plan()} | {begin_work, sponsored | first}.

-record(start, {
    %% a fetch that has `failed' is repeated at the next check
    step = waiting :: waiting | failed | {fetching | fetched | confirmed, plan()},
    rule = applies :: applies | overridden,
    %% since when this node has reached a quorum in a cold start
    quorum_since :: integer() | undefined
}).

-opaque start() :: #start{}.

%% A save has two copies, so a cold start that lacks two disks may lack it. The last writes of a node
%% that departs may have only one. Machines that have gone down together return within this time.
-define(STRAGGLERS_MS, 60000).
%% So that a start in a large cluster stays cheap.
-define(MAX_SPONSORS, 5).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the state of a node that has loaded its maps.
-spec new() -> start().
new() ->
    #start{}.

%% @doc Applies an event.
-spec handle_event(Now :: integer(), event(), facts(), start()) -> {[effect()], start()}.
handle_event(Now, force, Facts, Start) ->
    handle_event(Now, check, Facts, Start#start{rule = overridden});
handle_event(_Now, {fetch_failed, Plan}, _Facts, #start{step = {confirmed, Plan}} = Start) ->
    {[], Start#start{step = {fetched, Plan}}};
handle_event(_Now, {fetch_failed, Plan}, _Facts, #start{step = {_Step, Plan}} = Start) ->
    {[], Start#start{step = failed}};
handle_event(Now, Event, Facts, Before) ->
    Start = note_quorum(Now, Facts, Before),
    case {decide(Now, Facts, Start), Start#start.step} of
        {{fetch, Plan}, {Step, Plan}} ->
            follow_plan(Step, Event, Plan, Facts, Start);
        %% the node keeps what it has fetched when some of its sponsors go
        {{fetch, {sponsored, _Fewer} = Plan}, {Step, {sponsored, _Sponsors}}} when Step =/= fetching ->
            follow_plan(fetched, check, Plan, Facts, Start#start{step = {fetched, Plan}});
        {{fetch, {_How, Sources} = Plan}, _} ->
            {[{wait, {fetching, lists:sort(maps:keys(Sources))}}, {fetch, Plan}], Start#start{step = {fetching, Plan}}};
        {{wait, Wait}, _} ->
            {[{wait, Wait}], Start#start{step = waiting}};
        {succeed, _} ->
            {[{begin_work, sponsored}], new()}
    end.

%% @doc Returns the phase that the node announces.
-spec phase(start()) -> joining | waiting | fetched.
phase(#start{step = waiting}) -> waiting;
phase(#start{step = failed}) -> joining;
phase(#start{step = {fetching, {first, _Sources}}}) -> waiting;
phase(#start{step = {fetching, {sponsored, _Sources}}}) -> joining;
phase(#start{step = {_FetchedOrConfirmed, _Plan}}) -> fetched.

%%%===================================================================
%%% Steps
%%%===================================================================

follow_plan(fetching, {fetched, Plan}, {sponsored, _Sources} = Plan, Facts, Start) ->
    follow_plan(fetched, check, Plan, Facts, Start#start{step = {fetched, Plan}});
follow_plan(fetched, _Event, Plan, Facts, #start{rule = Rule} = Start) ->
    case Rule =:= applies andalso is_admitting(Facts) of
        true -> {[], Start};
        false -> {[{fetch, Plan}], Start#start{step = {confirmed, Plan}}}
    end;
follow_plan(_Step, {fetched, Plan}, {How, _Sources} = Plan, _Facts, _Start) ->
    {[{begin_work, How}], new()};
follow_plan(_Step, _Event, _Plan, _Facts, Start) ->
    {[], Start}.

is_admitting(#{value := none}) ->
    false;
is_admitting(#{value := Value, view := #{name := Name, members := Members} = View}) ->
    Own = (map_get(Name, Members))#{phase := fetched},
    barrel_p2p_voter_policy:is_admitting(Value, View#{members := Members#{Name := Own}}).

note_quorum(Now, Facts, #start{quorum_since = Since} = Start) ->
    case has_quorum(Facts) of
        true when Since =:= undefined -> Start#start{quorum_since = Now};
        true -> Start;
        false -> Start#start{quorum_since = undefined}
    end.

%%%===================================================================
%%% The rule
%%%===================================================================

decide(Now, #{view := View} = Facts, Start) ->
    Working = select_voters([working], View),
    case {map_size(Working), succeeds_sponsors(Start#start.step, View)} of
        {0, true} -> succeed;
        {0, false} -> decide_first(Now, Facts, Start);
        {_, _} -> {fetch, choose_sponsors(Working, Start#start.step)}
    end.

succeeds_sponsors({Step, {sponsored, Sponsors}}, #{seen := Seen}) when Step =/= fetching ->
    Departed = [Name || #{name := Name, departure := Departure} <- maps:values(Seen), Departure =/= none],
    maps:keys(Sponsors) -- Departed =:= [];
succeeds_sponsors(_Step, _View) ->
    false.

%% Further nodes begin to work during a fetch, and must not restart it.
choose_sponsors(Working, {_Step, {sponsored, Sponsors} = Plan}) ->
    case maps:with(maps:keys(Sponsors), Working) of
        Sponsors -> Plan;
        _Fewer -> choose_sponsors(Working, waiting)
    end;
choose_sponsors(Working, _Step) ->
    {sponsored, maps:from_list(lists:sublist(lists:sort(maps:to_list(Working)), ?MAX_SPONSORS))}.

decide_first(_Now, #{view := View}, #start{rule = overridden}) ->
    {fetch, {first, select_voters([waiting], View)}};
decide_first(Now, #{view := View} = Facts, Start) ->
    case list_waits(Now, Facts, Start) of
        [] -> {fetch, {first, select_voters([waiting], View)}};
        [Wait | _] -> {wait, Wait}
    end.

list_waits(Now, #{view := View} = Facts, Start) ->
    case {barrel_p2p_voter_member:own(View), Facts} of
        {#{may_vote := false}, _} -> [{voters, []}];
        {_, #{value := none}} -> list_founding_waits(Facts);
        {_, #{}} -> list_restart_waits(Now, Facts, Start)
    end.

%% Members that are no voters count here too.
list_founding_waits(#{view := #{members := Members} = View} = Facts) ->
    Unused = [Name || {Name, #{has_unused_data := true}} <- maps:to_list(Members)],
    Undecided = list_undecided(View) ++ maps:keys(select_members([joining], View)),
    lists:append([
        wait_for(unused_data, Unused),
        list_contact_waits(Facts),
        wait_for(fetching, Undecided)
    ]).

list_restart_waits(_Now, Facts, #start{quorum_since = undefined}) ->
    wait_for(voters, to_names(list_missing(Facts)));
list_restart_waits(Now, #{view := #{name := Name} = View} = Facts, #start{quorum_since = Since}) ->
    Ahead = lists:delete(Name, [find_first(Facts)]),
    lists:append([
        list_successor_waits(View),
        list_straggler_waits(Now - Since, Facts),
        list_restart_contact_waits(Facts),
        wait_for(fetching, list_undecided(View) ++ Ahead)
    ]).

list_successor_waits(#{awaited := #{successors := Successors}} = View) ->
    case barrel_p2p_voter_value:select(list_disks(View), Successors) of
        [] -> wait_for(voters, to_names(Successors));
        [_ | _] -> []
    end.

list_straggler_waits(Ms, _Facts) when Ms >= ?STRAGGLERS_MS ->
    [];
list_straggler_waits(_Ms, #{view := #{awaited := #{uncopied := Uncopied}} = View} = Facts) ->
    Departed = Uncopied -- barrel_p2p_voter_value:select(list_disks(View), Uncopied),
    case {list_missing(Facts), Departed} of
        {Missing, []} when length(Missing) =< 1 -> wait_for(fetching, list_awaiting(Facts));
        {Missing, _} -> wait_for(voters, to_names(Missing ++ Departed))
    end.

%% The oldest voter may have been killed before the departures.
list_awaiting(#{value := Value, view := #{name := Own, members := Members}}) ->
    [
        Name
     || {Name, #{disk := Disk, awaits_copies := true}} <- maps:to_list(Members),
        Name =/= Own,
        barrel_p2p_voter_value:has_voter({Disk, Name}, Value)
    ].

to_names(Voters) ->
    [Name || {_Disk, Name} <- Voters].

%% These may yet show a newer value, or have data that they have not offered.
list_undecided(#{unannounced := Unannounced} = View) ->
    Unannounced ++ maps:keys(select_voters([joining, fetched], View)).

%% A contact that has yet to answer, or that refuses this node, may belong to a working cluster.
list_contact_waits(#{contacts := {unresolved, _}, is_dialling := true}) -> [{fetching, []}];
list_contact_waits(#{contacts := {_, _} = Wait}) -> [Wait];
list_contact_waits(#{is_dialling := true}) -> [{fetching, []}];
list_contact_waits(#{}) -> [].

list_restart_contact_waits(#{has_begun_alone := true, contacts := {contacts, [_ | _] = Missing}}) ->
    [{began_alone, Missing}];
list_restart_contact_waits(#{has_begun_alone := true, contacts := {unresolved, _}} = Facts) ->
    list_contact_waits(Facts);
list_restart_contact_waits(#{contacts := {refusing, _} = Wait, view := #{members := Members}}) when
    map_size(Members) =:= 1
->
    [Wait];
list_restart_contact_waits(Facts) ->
    list_contact_waits(Facts#{contacts := enough}).

wait_for(_Subject, []) -> [];
wait_for(Subject, Names) -> [{Subject, lists:usort(Names)}].

%%%===================================================================
%%% The disks of a cold start
%%%===================================================================

has_quorum(#{value := none}) ->
    false;
has_quorum(#{value := Value, view := View}) ->
    barrel_p2p_voter_value:has_majority(list_disks(View), Value).

list_missing(#{value := Value, view := View}) ->
    barrel_p2p_voter_value:missing(list_disks(View), Value).

find_first(#{value := Value, view := View}) ->
    Disks = list_disks(View),
    [{Key, _Name} | _] = barrel_p2p_voter_value:select(Disks, barrel_p2p_voter_value:voters(Value)),
    lists:min([Name || {Disk, Name} <- Disks, Key =:= Disk orelse Key =:= Name]).

%% A restored copy has the data of its original.
list_disks(#{name := Own, members := Members}) ->
    [
        {Key, Name}
     || {Name, #{phase := Phase, disk := Disk, original := Original}} <- maps:to_list(Members),
        Phase =:= waiting orelse Name =:= Own,
        Key <- lists:delete(none, [Disk, Original])
    ].

%% Returns the other members that may vote and are in one of these phases, with their incarnations.
select_voters(Phases, #{members := Members} = View) ->
    MayVote = fun(Name, _Incarnation) -> map_get(may_vote, map_get(Name, Members)) end,
    maps:filter(MayVote, select_members(Phases, View)).

select_members(Phases, #{name := Own, members := Members}) ->
    maps:from_list([
        {Name, Incarnation}
     || {Name, #{phase := Phase, incarnation := Incarnation}} <- maps:to_list(Members),
        Name =/= Own,
        lists:member(Phase, Phases)
    ]).
