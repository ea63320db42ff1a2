%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Takes a node through the wait of `{min_members, majority}', and keeps its memory of the voters
%%% up to date while it works. Pure; times are monotonic milliseconds.
%%%
%%% <pre>
%%%             must wait           maps loaded           the rule holds
%%%   joining -----------> loading ------------> waiting &lt;--------------> fetching
%%%      |                                          ^                        | has the data
%%%      |                                          |                        v
%%%      |                                          +-------------------- fetched
%%%      |                                          |                        | its sponsors store its disk
%%%      |                                          |                        v
%%%      |                                          +------------------- confirmed
%%%      |                                                                   | has their later writes
%%%      | the lifecycle lets it work                                        v
%%%      +--------------------------------------------------------------> working ---> leaving
%%% </pre>
%%%
%%% The status of the lifecycle leads from any phase to `joining', `loading', `working' or `leaving'.
%%% A node without sponsors goes from `fetching' to `working'.
%%% The stored voters change only in `working'.
-module(barrel_p2p_majority_machine).

-import(barrel_p2p_majority_peers, [voters/2, sponsors/1, remembering/1, to_disks/1, to_sources/1]).
-import(barrel_p2p_majority_peers, [working/1, fetched/1, staying/1, current/1, leaving/1]).

%% API
-export([new/1, handle_event/4, absent/2, has_majority/2]).

-export_type([machine/0, event/0, effect/0]).

-type name() :: barrel_p2p_majority_memory:name().
-type view() :: barrel_p2p_majority_rule:view().
-type plan() :: barrel_p2p_majority_rule:plan().
-type event() ::
    %% the view has changed, or time has passed
    check
    %% the outcomes of `load'. Without its maps, a disk goes on under a new id.
    | loaded | {unreadable | damaged, barrel_p2p_majority_memory:disk()}
    | {fetched | fetch_failed, plan()}
    %% an operator starts the node without the missing ones
    | force
    %% a member has left, or is forgotten
    | {gone, name()}.
%% In the order in which they must take effect.
-type effect() ::
    {store, barrel_p2p_majority_memory:memory()}
    | {report, Round :: pos_integer(), reached | barrel_p2p_majority_rule:wait()}
    %% each of these cancels an earlier one
    | load | {fetch, plan()}
    | {announce, barrel_p2p_majority_entry:announcement()}.

-record(machine, {
    phase = new :: new | joining | loading | waiting | {fetching | fetched | confirmed, plan()} | working | leaving,
    memory :: barrel_p2p_majority_memory:memory(),
    rule = applies :: applies | overridden,
    absent_since = #{} :: #{barrel_p2p_majority_memory:disk() => integer()}
}).

-opaque machine() :: #machine{}.

%% A majority may drop an absent voter at any time, because that voter cannot restart without one of
%% them. Until it does, the voter can stand in for one that a power cut destroys.
-define(ABSENT_MS, 600000).
%% The disks that a sponsor announces. They must fit into one entry.
-define(MAX_STORED, 50).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the machine of a process that starts.
-spec new(barrel_p2p_majority_memory:memory()) -> machine().
new(Memory) ->
    #machine{memory = Memory}.

%% @doc Applies an event.
-spec handle_event(Now :: integer(), event(), view(), machine()) -> {[effect()], machine()}.
handle_event(Now, Event, #{status := Status} = View, #machine{phase = Phase} = Before) ->
    {Effects, Moved} = transition(Status, Phase, Event, View, Before),
    Updated = update_successors(View, update_voters(Now, Event, View, Moved)),
    After = stamp_change(View, Before, Updated),
    {store(Event, Before, After) ++ Effects ++ [{announce, announcement(View, After)}], After}.

%% @doc Returns the names of the voters that a working node does not reach.
-spec absent(view(), machine()) -> [name()].
absent(View, #machine{phase = working, memory = Memory}) ->
    lists:usort(maps:values(barrel_p2p_majority_memory:absent(reached(View, Memory), Memory)));
absent(_View, #machine{}) ->
    [].

%% @doc Whether the node reaches more than half of its voters.
-spec has_majority(view(), machine()) -> boolean().
has_majority(View, #machine{memory = Memory}) ->
    barrel_p2p_majority_memory:reaches_majority(reached(View, Memory), Memory).

%%%===================================================================
%%% Transitions
%%%===================================================================

transition(joining, _Phase, _Event, _View, Machine) ->
    {[], Machine#machine{phase = joining}};
transition(leaving, working, _Event, #{peers := Peers}, Machine) ->
    {[], set_successors(current(Peers), Machine#machine{phase = leaving})};
transition(leaving, _Phase, _Event, _View, Machine) ->
    {[], Machine#machine{phase = leaving}};
transition(working, working, _Event, _View, Machine) ->
    {[], Machine};
transition(working, joining, _Event, #{peers := Peers}, Machine) ->
    case map_size(sponsors(Peers)) of
        0 -> {[], begin_work(first, Peers, Machine)};
        _ -> {[], begin_work(sponsored, Peers, Machine)}
    end;
transition(working, _Phase, _Event, #{peers := Peers}, Machine) ->
    {[], begin_work(first, Peers, Machine)};
transition({waiting, _, _} = Status, Phase, force, View, Machine) ->
    transition(Status, Phase, check, View, Machine#machine{rule = overridden});
transition({waiting, _, _}, loading, loaded, View, Machine) ->
    apply_rule(check, View, Machine#machine{phase = waiting});
transition({waiting, _, _}, loading, {Fault, Disk}, View, #machine{memory = Memory} = Machine) when
    Fault =:= unreadable; Fault =:= damaged
->
    apply_rule(check, View, Machine#machine{phase = waiting, memory = Memory#{disk := Disk}});
transition({waiting, _, _}, loading, _Event, _View, Machine) ->
    {[], Machine};
transition({waiting, _, _}, {_Step, Plan}, {fetch_failed, Plan}, _View, Machine) ->
    {[], Machine#machine{phase = waiting}};
transition({waiting, _, _}, {_Step, _Plan}, Event, View, Machine) ->
    apply_rule(Event, View, Machine);
transition({waiting, _, _}, waiting, Event, View, Machine) ->
    apply_rule(Event, View, Machine);
transition({waiting, _, _}, _Phase, _Event, _View, Machine) ->
    {[load], Machine#machine{phase = loading}}.

%% The rule must still hold, with the same sources, when the fetch has ended.
apply_rule(Event, #{status := {waiting, Round, _}} = View, Machine) ->
    case {decide(View, Machine), Machine#machine.phase} of
        {{fetch, Plan}, {Step, Plan}} ->
            follow_plan(Step, Event, Plan, View, Machine);
        {{fetch, {_, Sources} = Plan}, _} ->
            Wait = {fetching, lists:sort(maps:keys(Sources))},
            {[{report, Round, Wait}, {fetch, Plan}], Machine#machine{phase = {fetching, Plan}}};
        {{store_founder, Founder}, _} ->
            Stored = add_successors(Founder, Machine#machine{phase = waiting}),
            {[{report, Round, {fetching, maps:values(Founder)}}], Stored};
        {{wait, Wait}, _} ->
            {[{report, Round, Wait}], Machine#machine{phase = waiting}}
    end.

follow_plan(fetching, {fetched, Plan}, {sponsored, _} = Plan, View, Machine) ->
    follow_plan(fetched, check, Plan, View, Machine#machine{phase = {fetched, Plan}});
follow_plan(fetched, _Event, Plan, #{status := {waiting, Round, _}} = View, Machine) ->
    case barrel_p2p_majority_rule:unconfirmed(map_get(disk, Machine#machine.memory), View) of
        [] -> {[{fetch, Plan}], Machine#machine{phase = {confirmed, Plan}}};
        Sponsors -> {[{report, Round, {fetching, Sponsors}}], Machine}
    end;
follow_plan(_Step, {fetched, Plan}, {How, _} = Plan, #{status := {waiting, Round, _}} = View, Machine) ->
    Working = begin_work(How, map_get(peers, View), Machine),
    {[{report, Round, reached}], clear_successors(Working)};
follow_plan(_Step, _Event, _Plan, _View, Machine) ->
    {[], Machine}.

decide(#{peers := Peers}, #machine{rule = overridden}) ->
    Sources = voters([waiting, working], Peers),
    {fetch, {forced, to_sources(Sources)}};
decide(View, #machine{memory = Memory}) ->
    barrel_p2p_majority_rule:decide(barrel_p2p_majority_rule:announce(View, Memory), View).

%% The successors stay, because a process that restarts on a working node has fetched nothing.
begin_work(How, Peers, #machine{memory = Memory}) ->
    #machine{phase = working, memory = Memory#{voters := first_voters(How, Peers, Memory)}}.

%% `update_voters/4' adds the reachable ones.
first_voters(first, _Peers, #{voters := Voters}) ->
    Voters;
first_voters(_SponsoredOrForced, Peers, _Memory) ->
    lists:foldl(fun maps:merge/2, #{}, [Stored || #{stored := Stored} <- maps:values(sponsors(Peers))]).

%%%===================================================================
%%% The voters of a working node
%%%===================================================================

update_voters(Now, Event, #{peers := Peers} = View, #machine{phase = working, memory = Stored} = Machine) ->
    Before = separate_from_copy(View, Stored),
    Members = with_own(View, Before),
    #{voters := Voters} = Grown = barrel_p2p_majority_memory:add(staying(Members), Before),
    Reached = reached(View, Grown),
    Absent = barrel_p2p_majority_memory:absent(Reached, Grown),
    Since = maps:map(fun(Disk, _Name) -> maps:get(Disk, Machine#machine.absent_since, Now) end, Absent),
    HasMajority = barrel_p2p_majority_memory:reaches_majority(Reached, Grown),
    %% after a leave, the remaining voters may be too few to drop any
    Remaining = Grown#{voters := maps:without(leaving(Peers), Voters)},
    IsLastChance = not barrel_p2p_majority_memory:reaches_majority(Reached, Remaining),
    IsDropped = fun(Disk, Name) ->
        IsReplaced = is_map_key(disk, maps:get(Name, Members, #{})),
        IsOverdue = Now - map_get(Disk, Since) >= ?ABSENT_MS,
        Event =:= {gone, Name} orelse (HasMajority andalso (IsReplaced orelse IsOverdue orelse IsLastChance))
    end,
    NoVoters = [Disk || #{is_voter := false, disk := Disk} <- maps:values(Peers)],
    Dropped = maps:keys(maps:filter(IsDropped, Absent)) ++ NoVoters,
    Machine#machine{memory = Grown#{voters := maps:without(Dropped, Voters)}, absent_since = Since};
update_voters(_Now, _Event, _View, Machine) ->
    Machine.

%% Two nodes that run on copies of one disk must count as two. The older one takes another id, because
%% the younger one cannot tell a copy from its own last run under another name.
separate_from_copy(#{name := Name, incarnation := Own, peers := Peers}, #{disk := Disk} = Memory) ->
    Younger = [
        Other
     || {Other, #{phase := working, disk := Same, incarnation := Theirs}} <- maps:to_list(Peers),
        Same =:= Disk,
        {Theirs, Other} > {Own, Name}
    ],
    case Younger of
        [] -> Memory;
        _ -> Memory#{disk := barrel_p2p_majority_memory:to_disk({Disk, Name, Own})}
    end.

with_own(#{name := Name, is_voter := IsVoter, peers := Peers}, #{disk := Disk}) ->
    Peers#{Name => #{phase => working, disk => Disk, is_voter => IsVoter, incarnation => 0}}.

reached(View, Memory) ->
    maps:keys(to_disks(with_own(View, Memory))).

%%%===================================================================
%%% Successors
%%%===================================================================

update_successors(#{is_current := true}, #machine{phase = working} = Machine) ->
    clear_successors(Machine);
update_successors(#{peers := Peers}, #machine{phase = working} = Machine) ->
    set_successors(current(Peers), Machine);
%% A node that loses its cluster before it has all data must not begin with the part that it has.
update_successors(#{peers := Peers}, #machine{phase = {fetching, {sponsored, _}}} = Machine) ->
    set_successors(to_disks(sponsors(Peers)), Machine);
update_successors(#{peers := Peers}, #machine{phase = waiting, memory = #{voters := Voters}} = Machine) when
    map_size(Voters) =:= 0
->
    Remembering = remembering(voters([waiting], Peers)),
    add_successors(to_disks(Remembering), Machine);
update_successors(_View, Machine) ->
    Machine.

clear_successors(#machine{memory = Memory} = Machine) ->
    Machine#machine{memory = Memory#{successors := #{}}}.

%% Successors that have gone still have the newer data. The own disk may be announced under a former name.
set_successors(Disks, #machine{memory = #{disk := Own} = Memory} = Machine) ->
    case maps:remove(Own, Disks) of
        None when map_size(None) =:= 0 -> Machine;
        Others -> Machine#machine{memory = Memory#{successors := Others}}
    end.

%% An empty node announces all its successors.
add_successors(Disks, #machine{memory = #{successors := Earlier}} = Machine) ->
    All = maps:to_list(Disks) ++ maps:to_list(maps:without(maps:keys(Disks), Earlier)),
    set_successors(maps:from_list(lists:sublist(All, ?MAX_STORED)), Machine).

%%%===================================================================
%%% Effects
%%%===================================================================

stamp_change(#{time := Time}, #machine{memory = Before}, #machine{memory = After} = Machine) ->
    case maps:remove(disk, Before) =:= maps:remove(disk, After) of
        true -> Machine;
        false -> Machine#machine{memory = After#{changed_at := Time}}
    end.

%% Other nodes may store the id of a new disk as soon as it is announced.
store(loaded, _Before, #machine{memory = Memory}) -> [{store, Memory}];
%% The next start may be able to read the maps.
store({unreadable, _}, _Before, _After) -> [];
store(_Event, #machine{memory = Same}, #machine{memory = Same}) -> [];
store(_Event, _Before, #machine{memory = Memory}) -> [{store, Memory}].

announcement(View, #machine{phase = working, memory = #{disk := Disk} = Memory}) ->
    Kind = barrel_p2p_majority_memory:kind(Memory),
    #{phase => working, disk => Disk, kind => Kind, stored => stored(View, Memory)};
announcement(_View, #machine{phase = leaving, memory = #{disk := Disk}}) ->
    #{phase => leaving, disk => Disk};
announcement(_View, #machine{phase = Phase}) when Phase =:= joining; Phase =:= loading ->
    #{phase => joining};
announcement(View, #machine{phase = {Step, _}, memory = Memory}) when Step =/= fetching ->
    (barrel_p2p_majority_rule:announce(View, Memory))#{has_fetched := true};
announcement(View, #machine{memory = Memory}) ->
    barrel_p2p_majority_rule:announce(View, Memory).

%% A starting node needs to find its own disk, and the voters that it cannot see or has not seen yet.
stored(#{name := Name, peers := Peers} = View, Memory) ->
    Waiting = fetched(Peers),
    Members = with_own(View, Memory),
    case map_size(Waiting) > 0 andalso is_map_key(Name, sponsors(Members)) of
        true ->
            Working = working(Members),
            Seen = maps:keys(Waiting) ++ maps:keys(Working) ++ leaving(Peers),
            Others = barrel_p2p_majority_memory:absent(Seen, Memory),
            %% sorted, so that all sponsors confirm the same nodes first
            All = lists:sort(maps:to_list(Waiting)) ++ maps:to_list(Others) ++ maps:to_list(Working),
            maps:from_list(lists:sublist(All, ?MAX_STORED));
        false ->
            #{}
    end.
