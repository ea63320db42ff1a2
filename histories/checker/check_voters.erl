%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which side has a quorum, and which may begin its work, by the promises of the manual.
%%%
%%% <ul>
%%% <li>A quorum is more than half of the voters. A side that has one replaces them by its working nodes,
%%% except that a missing member stays as the third of three.</li>
%%% <li>A node that drains or stops gives up its vote, if another one stays. That one may still be starting.</li>
%%% <li>Exactly half with the oldest voter drops the other half. Of two voters, the older one does that only
%%% for a newcomer, or if the younger one was departing.</li>
%%% <li>A side <em>forces</em> only if the VMs of the missing voters have ended. It must then be one of two
%%% with a newcomer, or have a drained node, or each missing voter was departing or has an <em>heir</em>: its
%%% name with another disk, or a restored copy of its disk.</li>
%%% <li>A founding needs all contacts. A cold start needs a quorum of disks. It waits for a minute if it lacks
%%% several, or one that has not finished its departure.</li>
%%% <li>A node that was shut out starts again when its token is renewed. It needs a working node, or what a
%%% cold start needs.</li>
%%% <li>The previous release founds with most contacts, forces without evidence, and votes until it exits.</li>
%%% </ul>
%%%
%%% The plan does not decide the moment of a change. So each disk has a <em>view</em> with bounds for the
%%% true set. They widen when a change may begin, and narrow when it must have ended. Rules about what must
%%% happen need a `certain' answer, and rules about what must not happen need `none'.
-module(check_voters).

%% API
-export([new/0, advance/4, judge/3, stragglers_ms/0]).

-export_type([voters/0]).

-include("check.hrl").

-type history() :: check_history:history().
-type disk() :: check_bounds:disk().
-type certainty() :: check_bounds:certainty().

%% A cold start waits so long for voters if it lacks several.
-define(STRAGGLERS_MS, 60000).
%% The default of `departed_ttl_ms'.
-define(LISTED_MS, (24 * 3600000)).
%% A cluster without these features agrees on no voters.
-define(NEEDS_VOTERS, [singleton, jobs, reminders, map, map_entities]).
%% The faults for which the other nodes of a side may drop a running voter at any time.
-define(TROUBLES, [full_disk, disk_trial, token, pair_cut, clock]).
%% A set shrinks below this size only if a node leaves it, or is no member any more.
-define(SAFE_SIZE, 3).
%% A departing node has given up its vote after this time, and an undrained one votes again.
-define(CHANGE_MS, 4000).
-define(SLOW_CHANGE_MS, 25000).

-record(view, {
    bounds :: check_bounds:bounds(),
    %% the last time at which a side with this view has surely had a quorum
    confirmed = -?FOR_EVER :: integer(),
    %% the last time at which it may have changed the set
    changed :: integer(),
    %% the last VM of each disk, and until when the nodes with this view have reached it
    seen = #{} :: #{disk() => check_absences:sighting()}
}).

%% The VMs of one side in one phase.
-record(group, {
    lives :: [#life{}],
    %% the start of the phase
    from :: integer(),
    %% since when the side has had exactly these VMs
    formed :: integer(),
    %% from this time on, it has finished the changes that a loss or a reunion has caused
    calm = -?FOR_EVER :: integer(),
    %% it had a quorum, and has lost no voter since. Its own changes never end that
    keeps_quorum = false :: boolean(),
    view = none :: #view{} | none,
    start = none :: certainty(),
    may_force = false :: boolean()
}).

-record(voters, {
    groups = [] :: [#group{}],
    %% the views that each disk has had, with their times, the last one first
    views = #{} :: #{disk() => [{integer(), #view{}}]},
    %% the VMs that may have begun their work
    working = [] :: ordsets:ordset(#life{}),
    %% when each VM may first have reached a quorum of disks
    quorate = #{} :: #{#life{} => integer()}
}).

-opaque voters() :: #voters{}.

%%%===================================================================
%%% API
%%%===================================================================

-spec new() -> voters().
new() ->
    #voters{}.

%% @doc Continues to a time from which on the sides have these VMs.
-spec advance(Ms :: integer(), Sides :: [[#life{}]], history(), voters()) -> voters().
advance(Ms, Sides, History, #voters{groups = Former} = Before) ->
    Ended = [end_phase(Ms, Group, History) || Group <- Former],
    Stored = lists:foldl(fun(Group, Acc) -> store(Ms, Group, Acc) end, Before, Ended),
    Formed = [form(Ms, Lives, Ended, History, Stored) || Lives <- Sides],
    Begin = fun(Group, Acc) -> begin_phase(Group, Sides, History, Acc) end,
    {Groups, After} = lists:mapfoldl(Begin, Stored, Formed),
    After#voters{groups = Groups}.

%% @doc Returns what holds for one of the sides of the last {@link advance/4}.
-spec judge([#life{}], history(), voters()) ->
    #{quorum | start := certainty(), has_majority | may_have_one_voter | may_force := boolean()}.
judge(Lives, History, #voters{groups = Groups}) ->
    #group{start = Start, may_force = MayForce} = Group = lists:keyfind(Lives, #group.lives, Groups),
    HasMajority = Group#group.view =/= none andalso judge_majority(Group, History) =:= certain,
    #{
        quorum => judge_quorum(Group, History),
        start => Start,
        has_majority => HasMajority,
        may_have_one_voter => may_have_one_voter(Group),
        may_force => MayForce
    }.

may_have_one_voter(#group{view = none}) -> false;
may_have_one_voter(#group{view = #view{bounds = Bounds}}) -> check_bounds:least(Bounds) =:= 1.

%% @doc An answer can change so long after a side has formed, without another event.
-spec stragglers_ms() -> pos_integer().
stragglers_ms() ->
    ?STRAGGLERS_MS.

%%%===================================================================
%%% Quorums
%%%===================================================================

judge_quorum(#group{view = none}, _History) ->
    none;
judge_quorum(Group, History) ->
    case {judge_majority(Group, History), must_prevail(Group, History) orelse must_force(Group, History)} of
        {_, true} -> certain;
        {none, false} -> judge_half(Group, History);
        {Majority, false} -> Majority
    end.

judge_half(Group, History) ->
    case may_propose(Group, History) andalso may_prevail(Group, History) of
        true -> possible;
        false -> none
    end.

judge_majority(#group{keeps_quorum = true}, _History) ->
    certain;
judge_majority(#group{lives = Lives, view = #view{bounds = Bounds}} = Group, History) ->
    check_bounds:has_majority(disks(Lives), disks(list_able(Group, History)), Bounds).

may_consent(Group, History) ->
    judge_majority(Group, History) =/= none orelse may_prevail(Group, History).

%% Whether the side can be the half with the oldest voter, and have a reason to change the set.
may_prevail(#group{lives = Lives, view = #view{bounds = Bounds}} = Group, History) ->
    Disks = disks(Lives),
    HasNewcomer = length(Disks) > 1 andalso Disks -- check_bounds:sure(Bounds) =/= [],
    HasDeparted = select_departed(list_missing(Group), Group, History) =/= [],
    Lacked = [Life || {_Last, Life} <- sightings(check_bounds:sure(Bounds) -- Disks, Group)],
    MayDrop = (length(Disks) > 1 orelse HasDeparted) andalso not has_released(Lacked),
    (HasNewcomer orelse MayDrop) andalso
        check_bounds:has_oldest(Disks, Bounds) =/= none andalso
        check_bounds:has_half(Disks, [], Bounds) =/= none.

must_prevail(#group{lives = Lives, view = #view{bounds = Bounds}} = Group, History) ->
    {Voting, Newcomers, Others} = divide_voters(Group, History),
    Lacked = sightings(Others, Group),
    HasDeparted = lists:all(fun(Sighting) -> check_absences:has_departed(Sighting, History) end, Lacked),
    MustDrop =
        (length(Voting) > 1 orelse HasDeparted) andalso
            Others -- list_missing(Group) =:= [] andalso length(Lacked) =:= length(Others) andalso
            lists:all(fun(Sighting) -> check_absences:has_seen(Sighting, Lives) end, Lacked) andalso
            not has_released(Lives ++ [Life || {_Last, Life} <- Lacked]),
    Voting =/= [] andalso length(Voting) >= length(Others) andalso
        (Newcomers =/= [] orelse MustDrop) andalso
        check_bounds:has_oldest(Voting ++ Newcomers, Bounds) =:= certain.

%% Returns the steady disks that surely vote, the other steady ones, and the rest of the possible voters.
divide_voters(#group{view = #view{bounds = Bounds}} = Group, History) ->
    Steady = disks(list_steady(Group, History)),
    Newcomers = Steady -- check_bounds:sure(Bounds),
    {Steady -- Newcomers, Newcomers, check_bounds:possible(Bounds) -- Steady}.

%%%===================================================================
%%% Forces
%%%===================================================================

may_force(#group{lives = Lives, from = Ms, view = #view{bounds = Bounds}} = Group, History) ->
    Disks = disks(Lives),
    Missing = list_missing(Group),
    Lacked = check_bounds:sure(Bounds) -- Disks,
    Covers = fun(Some) -> Some =/= [] andalso Lacked -- Some =:= [] end,
    Inherited = list_inherited(Lives, Group),
    Departed = select_departed(Missing, Group, History),
    Running = select(fun(Sighting) -> not check_absences:has_ended(Sighting, Ms) end, Missing, Group),
    IsOneOfTwo = length(Disks) > 1 andalso check_bounds:may_be_one_of_two(Disks, Bounds),
    HasCopy = list_originals(Lives) -- Inherited =/= list_originals(Lives),
    HasColdCopy = HasCopy andalso list_ready(Group) =:= [],
    HasOldCause = IsOneOfTwo orelse Covers(Inherited) orelse HasColdCopy,
    Remaining = [Life || #life{stops = Stops} = Life <- Lives, Stops > Ms],
    HasRetired = lists:any(fun(Life) -> has_drained(Life, Ms) end, Remaining),
    HasCause = HasOldCause orelse Covers(Inherited ++ Departed) orelse HasRetired,
    judge_majority(Group, History) =/= certain andalso
        ((HasOldCause andalso has_released(Lives)) orelse
            (HasCause andalso Remaining =/= [] andalso Covers(Missing -- Running))).

has_drained(Life, Ms) ->
    lists:any(fun({From, _To}) -> From =< Ms end, check_timeline:departures(Life)).

must_force(#group{lives = Lives} = Group, History) ->
    Steady = list_steady(Group, History),
    {Voting, Newcomers, Others} = divide_voters(Group, History),
    IsOneOfTwo = Voting =/= [] andalso Newcomers =/= [] andalso length(Others) =:= 1,
    Inherited = list_inherited(Steady, Group),
    HasHeirs = (Voting =/= [] orelse list_originals(Steady) =/= []) andalso Others -- Inherited =:= [],
    HasOnlyCopies = HasHeirs andalso Others -- list_originals(Steady) =:= [],
    Departed = select(fun(Sighting) -> check_absences:has_departed(Sighting, History) end, Others, Group),
    HasDeparted = Steady =/= [] andalso Departed =/= [] andalso Others -- (Inherited ++ Departed) =:= [],
    HasNewCause = (HasDeparted orelse has_retired(Group, History)) andalso not has_released(Lives),
    HasOnlyCopies orelse
        ((IsOneOfTwo orelse HasHeirs orelse HasNewCause) andalso has_evidence(Group, History)).

%% Whether a node that still runs was drained while each missing voter ended.
has_retired(#group{from = Ms} = Group, History) ->
    Ends = [Last || {Last, _Life} <- sightings(list_missing(Group), Group)],
    WasDrained = fun(#life{stops = Stops, drained = Drained} = Life) ->
        Stops > Ms andalso lists:min([?FOR_EVER | Drained]) =< lists:min(Ends) andalso
            lists:all(fun(End) -> check_timeline:is_departing(Life, End - 1) end, Ends)
    end,
    Ends =/= [] andalso lists:any(WasDrained, list_able(Group, History)).

%% A force needs evidence for each missing voter, and for each other member that has not left.
has_evidence(#group{lives = Lives, view = #view{seen = Seen}} = Group, History) ->
    Absent = maps:keys(Seen) -- disks(Lives),
    Left = select(fun(Sighting) -> check_absences:has_left(Sighting, History) end, Absent, Group),
    Ended = select(fun(Sighting) -> check_absences:has_evidence(Sighting, Lives, History) end, Absent, Group),
    lists:usort(list_missing(Group) ++ (Absent -- Left)) -- Ended =:= [] andalso
        Lives -- list_able(Group, History) =:= [].

%% Returns the missing voters that have one of these VMs as their heir.
list_inherited(Heirs, #group{view = #view{seen = Seen}} = Group) ->
    Names = [Name || #life{name = Name} <- Heirs],
    Namesakes = [Disk || {Disk, {_Ms, #life{name = Name}}} <- maps:to_list(Seen), lists:member(Name, Names)],
    [Disk || Disk <- list_missing(Group), lists:member(Disk, Namesakes ++ list_originals(Heirs))].

%%%===================================================================
%%% The start of a phase
%%%===================================================================

form(Ms, Lives, Ended, History, Voters) ->
    Origins = [Origin || #group{lives = Former} = Origin <- Ended, Former -- Lives =/= Former],
    Formed =
        case Origins of
            [#group{lives = Lives, formed = Since}] -> Since;
            _ -> Ms
        end,
    Views = lists:usort([View || Life <- Lives, #view{} = View <- [read_view(Life, Voters)]]),
    Group = #group{lives = Lives, from = Ms, formed = Formed, view = merge_views(Views)},
    Calm = find_calm(Origins, Group, History),
    KeepsQuorum = Calm =< Ms andalso keeps_quorum(Origins, Group, History),
    reunite(Origins, History, Group#group{calm = Calm, keeps_quorum = KeepsQuorum}).

keeps_quorum([#group{view = #view{confirmed = Ms}}], #group{lives = Lives, from = Ms} = Group, History) ->
    IsHindered = fun(Life) -> has([pause, skip | ?TROUBLES], Life, Group, History) end,
    not lists:any(IsHindered, Lives);
keeps_quorum(_Origins, _Group, _History) ->
    false.

read_view(#life{backup = Backup} = Life, #voters{views = Views}) ->
    case {maps:get(disk(Life), Views, []), Backup} of
        {[{_Ms, View} | _], _} -> View;
        {[], none} -> none;
        {[], {Number, Taken}} -> find_view(Taken, maps:get({Life#life.host, Number}, Views, []))
    end.

find_view(_Ms, []) -> none;
find_view(Ms, [{Stored, View} | _]) when Stored =< Ms -> View;
find_view(Ms, [_Later | Earlier]) -> find_view(Ms, Earlier).

%% A quorum knows each change that was made before it.
merge_views([]) ->
    none;
merge_views(Views) ->
    Confirmed = lists:max([Ms || #view{confirmed = Ms} <- Views]),
    [First | Others] = [View || #view{changed = Changed} = View <- Views, Changed >= Confirmed],
    lists:foldl(fun merge_view/2, First, Others).

merge_view(First, Second) ->
    #view{
        bounds = check_bounds:merge(First#view.bounds, Second#view.bounds),
        confirmed = max(First#view.confirmed, Second#view.confirmed),
        changed = max(First#view.changed, Second#view.changed),
        seen = maps:merge_with(fun(_Disk, A, B) -> min(A, B) end, First#view.seen, Second#view.seen)
    }.

find_calm(_Origins, #group{view = none}, _History) ->
    -?FOR_EVER;
find_calm(Origins, #group{lives = Lives, from = Ms, view = #view{bounds = Bounds}} = Group, History) ->
    Former = lists:append([Origin#group.lives || Origin <- Origins]),
    Lost = [Disk || Disk <- disks(Former -- Lives), lists:member(Disk, check_bounds:possible(Bounds))],
    Length =
        case {Origins, Lost} of
            {[_, _ | _], _} -> ?MERGE_MS;
            {_, []} -> 0;
            {_, [_]} -> ?FAILOVER_MS;
            {_, _} -> check_duty:failover_ms(Lost, Lives, History)
        end,
    Calms = [Calm || #group{calm = Calm} <- Origins],
    lists:max([Ms + allow(Length, Group, History) | Calms]).

%% Sides without a quorum meet node by node. The first majority may drop those that it has yet to meet.
reunite([_, _ | _] = Origins, History, #group{view = #view{bounds = Bounds}} = Group) ->
    HasQuorum = fun(Origin) -> judge_quorum(Origin, History) =:= certain end,
    HasWorked = lists:any(fun(Origin) -> list_ready(Origin) =/= [] end, Origins),
    case HasWorked andalso not lists:any(HasQuorum, Origins) andalso may_consent(Group, History) of
        true -> update(check_bounds:may_drop(disks(Group#group.lives), ?SAFE_SIZE, Bounds), Group);
        false -> Group
    end;
reunite(_Origins, _History, Group) ->
    Group.

begin_phase(Formed, Sides, History, Before) ->
    Voters = note_quorum(Formed, Before),
    Group = obey_operator(Formed, History),
    Founding = judge_founding(Group, Sides, History),
    case judge_start(Group, Founding, History, Voters) of
        none ->
            {Group, Voters};
        Start ->
            Working = ordsets:union(Voters#voters.working, lists:sort(Group#group.lives)),
            Founded = maybe_found(Founding, Group#group{start = Start}),
            {admit(Founded, History), Voters#voters{working = Working}}
    end.

%% After `force-start', or the `forget' of a check, only the nodes that run count.
obey_operator(#group{lives = Lives, from = Ms, view = View} = Group, History) ->
    Bounds = check_bounds:new(disks(Lives), Ms),
    Fresh = #view{bounds = Bounds, confirmed = Ms, changed = Ms},
    IsForced = check_timeline:had([forced_start, forced_founding], Ms, Ms, History),
    case {IsForced, check_timeline:had([forget], Ms, Ms, History), View} of
        {true, _, _} -> Group#group{view = Fresh, start = certain};
        {false, true, #view{}} -> forget_missing(Fresh, Group, History);
        {false, _, _} -> Group
    end.

forget_missing(Fresh, #group{view = #view{bounds = Bounds}} = Group, History) ->
    Missing = list_missing(Group),
    case judge_majority(Group, History) of
        certain -> update(check_bounds:drop(Missing, check_bounds:may_drop(Missing, 1, Bounds)), Group);
        _ -> Group#group{view = Fresh}
    end.

maybe_found(none, Group) ->
    Group;
maybe_found(_Founding, #group{lives = Lives, from = Ms, view = Known} = Group) ->
    Founded = #view{bounds = check_bounds:new(disks(Lives), Ms), changed = Ms},
    case Known of
        none -> Group#group{view = Founded};
        #view{} -> Group#group{view = merge_view(Founded, Known)}
    end.

admit(#group{view = none} = Group, _History) ->
    Group;
admit(#group{lives = Lives, from = Ms, view = #view{bounds = Bounds}} = Group, History) ->
    Grown = check_bounds:may_add(disks([L || L <- Lives, may_join(L, Group, History)]), Ms, Bounds),
    Forced = check_bounds:may_drop(list_missing(Group), 1, Grown),
    case {may_propose(Group, History), may_force(Group, History), may_consent(Group, History)} of
        {true, true, _} -> update(Forced, Group#group{may_force = true});
        {true, false, true} -> update(Grown, Group);
        _ -> Group
    end.

%% A drained node gets a vote only if no other one stays.
may_join(#life{stops = Stops} = Life, #group{lives = Lives, from = Ms} = Group, History) ->
    has_released(Lives) orelse not check_timeline:is_departing(Life, Ms) orelse
        (Stops > Ms andalso list_steady(Group, History) =:= []).

%% A node that stops works until its application has ended.
may_propose(#group{lives = Lives, start = Start} = Group, History) ->
    Start =/= none andalso not lists:all(fun(Life) -> has([pause, skip], Life, Group, History) end, Lives).

%%%===================================================================
%%% Starts
%%%===================================================================

judge_start(#group{start = certain}, _Founding, _History, _Voters) ->
    certain;
%% A node that has begun too early justifies neither its own start nor another one.
judge_start(#group{lives = Lives} = Group, Founding, History, #voters{working = Working} = Voters) ->
    Begun = Group#group{lives = [Life || Life <- Lives, lists:member(Life, Working)]},
    First = judge_first_start(Group, Founding, History, Voters),
    case {list_steady(Begun, History), list_ready(Begun), First} of
        {[_ | _] = Steady, _, _} -> judge_later_start(Steady, First, Group, History);
        {[], [_ | _], _} -> possible;
        {[], [], none} when Begun#group.lives =/= [] -> possible;
        {[], [], _} -> First
    end.

%% A node that rejoins does not work, so no other node can start from it.
judge_later_start(Steady, First, Group, History) ->
    HasSponsor = Steady -- list_rejoining(Group, History) =/= [],
    case HasSponsor orelse can_rejoin_without_sponsor(First, Group, History) of
        true -> judge_discovery(Group, History);
        false -> possible
    end.

can_rejoin_without_sponsor(First, #group{lives = Lives}, #history{plan = #{contacts := Contacts}} = History) ->
    case needs_voters(History) of
        true -> First =:= certain;
        false -> lists:seq(1, Contacts) -- [Host || #life{host = Host} <- Lives] =:= []
    end.

%% An empty node finds the others only through a contact.
judge_discovery(#group{lives = Lives, from = Ms}, #history{plan = #{contacts := Contacts}} = History) ->
    HasContact = lists:any(fun(#life{host = Host}) -> Host =< Contacts end, Lives),
    Empty = disks(Lives) -- list_used(Ms, History),
    case HasContact orelse check_history:has(pods, History) orelse Empty =:= [] of
        true -> certain;
        false -> possible
    end.

judge_first_start(#group{view = none}, Founding, _History, _Voters) ->
    Founding;
judge_first_start(Group, Founding, History, Voters) ->
    Restart = judge_restart(Group, History, Voters),
    case {needs_voters(History), Restart} of
        {false, _} -> Founding;
        {true, Founding} -> Founding;
        {true, certain} -> certain;
        _ -> possible
    end.

judge_restart(#group{lives = Lives, from = Ms} = Group, History, Voters) ->
    #view{bounds = Bounds} = Group#group.view,
    #voters{quorate = Quorate} = Voters,
    Present = disks(Lives) ++ list_originals(Lives),
    Healthy = [Life || Life <- Lives, not has([pause, skip | ?TROUBLES], Life, Group, History)],
    Able = disks(Healthy) ++ list_originals(Healthy),
    Earliest = lists:min([Ms | maps:values(maps:with(Lives, Quorate))]),
    MustWait = check_bounds:lacks_several(Present, Bounds) =:= certain andalso Ms < Earliest + ?STRAGGLERS_MS,
    HasStragglers = check_bounds:lacks_several(Able, Bounds) =/= none orelse lacks_last_copy(Group, History),
    Booting = Lives -- list_rejoining(Group, History),
    MayWait =
        (HasStragglers andalso Ms < find_wait_start(Group, History) + ?STRAGGLERS_MS) orelse
            lists:any(fun(Life) -> lacks_successors(Life, Group, History, Voters) end, Booting),
    case {check_bounds:has_majority(Present, Able, Bounds), MustWait} of
        {_, true} -> none;
        {certain, false} when MayWait -> possible;
        {Majority, false} -> Majority
    end.

%% The nodes reach each other when the side has formed, and each of them has a valid token.
find_wait_start(#group{lives = Lives, from = Ms, formed = Formed}, History) ->
    Rejoins = check_timeline:find([rejoin], [Host || #life{host = Host} <- Lives], Ms, Ms, History),
    lists:max([Formed | [Renewed || #fault{from = Renewed} <- Rejoins]]).

%% Whether an absent node may have departed without a confirmation of its last copy.
lacks_last_copy(#group{lives = Lives, view = #view{seen = Seen}} = Group, History) ->
    Departed = select_departed(maps:keys(Seen) -- disks(Lives), Group, History),
    Left = select(fun(Sighting) -> check_absences:has_left(Sighting, History) end, Departed, Group),
    Departed -- (Left -- list_missing(Group)) =/= [].

%% A voter that has departed, or whose disk has failed, waits for one of the nodes that went on.
lacks_successors(#life{host = Host, from = From} = Life, #group{lives = Present}, History, Voters) ->
    case [Former || #life{to = To} = Former <- History#history.lives, To =< From, disk(Former) =:= disk(Life)] of
        [] ->
            false;
        Earlier ->
            #life{from = Start, leaves = Leaves, to = Exit} = lists:last(Earlier),
            Failures = check_timeline:find([full_disk], [Host], Start, Exit, History),
            Since = lists:min([Leaves | [Ms || #fault{from = Ms} <- Failures]]),
            View = find_view(Exit, maps:get(disk(Life), Voters#voters.views, [])),
            Successors = list_successors(Since, View) -- [disk(Life)],
            Successors =/= [] andalso Successors -- disks(Present) =:= Successors
    end.

list_successors(_Since, none) ->
    [];
list_successors(Since, #view{seen = Seen}) ->
    [Disk || {Disk, {Last, #life{leaves = Leaves}}} <- maps:to_list(Seen), min(Last, Leaves) > Since].

note_quorum(#group{view = none}, Voters) ->
    Voters;
note_quorum(#group{lives = Lives, from = Ms, view = #view{bounds = Bounds}}, Voters) ->
    case check_bounds:has_majority(disks(Lives) ++ list_originals(Lives), [], Bounds) of
        none -> Voters;
        _ -> Voters#voters{quorate = maps:merge(maps:from_keys(Lives, Ms), Voters#voters.quorate)}
    end.

%% Empty contacts may found before a node with a value has reached them.
judge_founding(#group{lives = Lives, from = Ms} = Group, Sides, #history{plan = Plan} = History) ->
    Used =
        case needs_voters(History) of
            true -> list_used(Ms, History);
            false -> disks(list_ready(Group))
        end,
    Empty = disks([Life || #life{backup = none} = Life <- Lives]) -- Used,
    #{contacts := Contacts} = Plan,
    Answered = length([Host || {Host, _Number} <- Empty, Host =< Contacts]),
    IsAlone = Sides =:= [Lives] andalso Empty =:= disks(Lives),
    case {list_ready(Group), check_history:has(pods, History)} of
        {[], true} when IsAlone -> certain;
        {[], false} when Answered =:= Contacts -> certain;
        {[], false} when 2 * Answered > Contacts -> judge_early_founding(Lives);
        _ -> none
    end.

judge_early_founding(Lives) ->
    case has_released(Lives) of
        true -> possible;
        false -> none
    end.

list_used(Ms, #history{lives = Lives}) ->
    disks([Life || #life{ready = Ready} = Life <- Lives, Ready =< Ms]).

needs_voters(History) ->
    lists:any(fun(Feature) -> check_history:has(Feature, History) end, ?NEEDS_VOTERS) orelse
        check_unasked:has_connectors(History).

%%%===================================================================
%%% The end of a phase
%%%===================================================================

end_phase(_Ms, #group{view = none} = Group, _History) ->
    Group;
end_phase(Ms, #group{lives = Lives, view = #view{seen = Seen} = View, calm = Calm} = Before, History) ->
    Present = maps:from_list([{disk(Life), {Ms, Life}} || Life <- Lives]),
    Group = Before#group{view = View#view{seen = maps:merge(Seen, Present)}},
    MayChange = may_propose(Group, History) andalso may_consent(Group, History),
    case {MayChange, judge_quorum(Group, History)} of
        {true, certain} -> settle(Ms, retire(Ms, may_shrink(Ms, Group, History), History), History);
        {true, _} -> (may_shrink(Ms, Group, History))#group{calm = max(Calm, Ms + ?FAILOVER_MS)};
        {false, _} -> Group#group{calm = max(Calm, Ms + ?FAILOVER_MS)}
    end.

may_shrink(Ms, #group{lives = Lives, view = #view{bounds = Bounds} = View} = Group, History) ->
    Unsteady = (Lives -- list_steady(Group, History)) -- list_newcomers(Group),
    Missing = [Disk || Disk <- list_missing(Group), may_be_given_up(Disk, Ms, Group)],
    Droppable = [Disk || Disk <- disks(Unsteady) ++ Missing, lists:member(Disk, check_bounds:possible(Bounds))],
    Floor =
        case lists:all(fun(Disk) -> can_be_third(Disk, Ms, Group, History) end, Droppable) of
            true -> ?SAFE_SIZE;
            false -> 1
        end,
    Group#group{view = View#view{bounds = check_bounds:may_drop(Droppable, Floor, Bounds), changed = Ms}}.

may_be_given_up({Host, _Number} = Disk, Ms, #group{lives = Lives, view = #view{seen = Seen}}) ->
    {Last, Life} = maps:get(Disk, Seen, {-?FOR_EVER, none}),
    IsReplaced = lists:keymember(Host, #life.host, Lives),
    IsReplaced orelse Ms - Last > earliest_verdict_ms(Life, Last).

%% The closed port of a VM that has exited shortens the suspicion to a tenth.
earliest_verdict_ms(#life{to = Exit}, Last) when Exit =< Last -> ?BLIP_MS div 10;
earliest_verdict_ms(_Life, _Last) -> ?BLIP_MS.

%% Whether the directory surely lists the node of this disk, which has not asked to be removed.
can_be_third(Disk, Ms, #group{lives = Lives, view = #view{seen = Seen}} = Group, History) ->
    case Seen of
        #{Disk := {Last, #life{host = Host}} = Sighting} ->
            Witnesses = list_ready(Group) ++ [Life || Life <- Lives, disk(Life) =:= Disk],
            not check_absences:may_have_departed(Sighting, History) andalso Ms - Last < ?LISTED_MS andalso
                lists:any(fun(#life{from = From}) -> From < Last end, Witnesses) andalso
                not lists:member(Disk, list_inherited(Lives, Group)) andalso
                not check_timeline:had(?TROUBLES, [Host], min(Last, Group#group.from), Ms, History);
        #{} ->
            false
    end.

settle(Ms, #group{lives = Lives, calm = Calm, view = #view{bounds = Bounds} = View} = Group, History) ->
    Steady = list_steady(Group, History),
    IsTroubled = lists:any(fun(Life) -> has(?TROUBLES, Life, Group, History) end, Lives),
    Confirmed = Group#group{view = View#view{confirmed = Ms}},
    if
        Steady =:= [] ->
            Group;
        IsTroubled ->
            Confirmed#group{calm = max(Calm, Ms + ?MERGE_MS)};
        Ms < Calm ->
            Confirmed;
        true ->
            Admitted = [Life || Life <- Steady, find_admission(Life, Group, History) =< Ms],
            Add = fun(Life, Acc) ->
                check_bounds:add([disk(Life)], max(find_admission(Life, Group, History), Calm), Acc)
            end,
            finish_changes(Ms, Admitted, update(lists:foldl(Add, Bounds, Admitted), Confirmed), History)
    end.

%% A node is ready only after its admission, but `undrain' does not wait for that.
find_admission(#life{ready = Ready, undone = Undone}, #group{from = Ms} = Group, History) ->
    lists:max([Ready + ?SPREAD_MS | [To + change_ms(To, Group, History) || {_From, To} <- Undone, To =< Ms]]).

%% Drops the departing nodes that must have given up their votes.
retire(Ms, #group{lives = Lives, view = #view{bounds = Bounds}} = Group, History) ->
    IsHindered = fun(Life) -> has([pause, skip | ?TROUBLES], Life, Group, History) end,
    case has_released(Lives) orelse lists:any(IsHindered, Lives) of
        true ->
            Group;
        false ->
            Retired = [Life || Life <- Lives, must_have_retired(Life, Ms, Group, History)],
            update(check_bounds:drop(disks(Retired), Bounds), Group)
    end.

must_have_retired(#life{drained = Drained} = Life, Ms, #group{from = From, calm = Calm} = Group, History) ->
    case [Since || {Since, To} <- check_timeline:departures(Life), Since =< From, To > From] of
        [] ->
            false;
        [Since] ->
            Staying = [L || L <- list_able(Group, History), stays_since(L, Since, From)],
            HasWorker = lists:any(fun(#life{ready = Ready}) -> Ready =< Since end, Staying),
            IsDue = HasWorker andalso max(Since, Calm) + change_ms(Since, Group, History) =< Ms,
            HasLeft = Calm =< Ms andalso check_absences:has_left({Ms, Life}, History),
            Staying =/= [] andalso (lists:member(Ms, Drained) orelse HasLeft orelse IsDue)
    end.

stays_since(#life{met = Met} = Life, Since, Ms) ->
    Departures = [From || {From, To} <- check_timeline:departures(Life), From =< Ms, To > Since],
    Met =< Since andalso Departures =:= [].

change_ms(Since, #group{lives = Lives, from = Ms}, History) ->
    Hosts = [Host || #life{host = Host} <- Lives],
    case check_timeline:had([slow_disk, bad_line, blip], Hosts, Since, Ms + ?CHANGE_MS, History) of
        true -> ?SLOW_CHANGE_MS;
        false -> ?CHANGE_MS
    end.

finish_changes(Ms, Admitted, #group{lives = Lives, view = #view{bounds = Bounds}} = Group, History) ->
    Stopped = disks([Life || Life <- Lives, has_stopped_in_order(Life, Ms, Group, History)]),
    Smaller = check_bounds:drop(Stopped, Bounds),
    MayBeTwo = length(Admitted) =< 2 andalso length(disks(Lives) -- Stopped) >= 2,
    case MayBeTwo of
        true -> update(check_bounds:drop(list_replaced(Admitted, Group), Smaller), Group);
        false -> update(check_bounds:drop(list_missing(Group), Smaller), Group)
    end.

list_replaced(Admitted, Group) ->
    list_inherited([Life || #life{backup = none} = Life <- Admitted], Group).

%% A stop of the previous release waits only briefly for its removal.
has_stopped_in_order(#life{host = Host, stops = Stops, to = Exit}, Ms, #group{lives = Lives}, History) ->
    Hosts = [Peer || #life{host = Peer} <- Lives],
    Exit =:= Ms andalso Stops < Ms andalso
        not check_timeline:had([kill, drained_kill], [Host], Ms, Ms, History) andalso
        not check_timeline:had([slow_disk, bad_line, blip], Hosts, Stops, Ms, History).

store(_Ms, #group{view = none}, Voters) ->
    Voters;
store(Ms, #group{lives = Lives, view = View}, #voters{views = Before} = Voters) ->
    Views = [{Disk, [{Ms, View} | maps:get(Disk, Before, [])]} || Disk <- disks(Lives)],
    Voters#voters{views = maps:merge(Before, maps:from_list(Views))}.

%%%===================================================================
%%% The VMs of a side
%%%===================================================================

list_ready(#group{lives = Lives, from = Ms}) ->
    [Life || #life{ready = Ready} = Life <- Lives, Ready =< Ms].

%% These surely vote if they are in the set.
list_able(Group, History) ->
    Lives = lists:usort(list_ready(Group) ++ list_newcomers(Group)),
    [Life || Life <- Lives, not has([pause, skip | ?TROUBLES], Life, Group, History)].

%% These work, and do not begin to leave.
list_steady(#group{from = Ms} = Group, History) ->
    [L || L <- list_able(Group, History), L#life.ready =< Ms, not check_timeline:is_departing(L, Ms)].

%% These start, and were no voters before. Each is admitted only when it can vote.
list_newcomers(#group{view = none}) ->
    [];
list_newcomers(#group{lives = Lives, from = Ms, view = #view{bounds = Bounds}}) ->
    [
        Life
     || #life{from = From, ready = Ready, leaves = Leaves} = Life <- Lives,
        Ready > Ms,
        Leaves > Ms,
        check_bounds:may_count_since(disk(Life), Bounds) >= From
    ].

list_rejoining(#group{lives = Lives} = Group, History) ->
    [Life || Life <- Lives, has([rejoin], Life, Group, History)].

list_missing(#group{lives = Lives, view = #view{bounds = Bounds}}) ->
    check_bounds:possible(Bounds) -- disks(Lives).

%% Returns the last VMs of these disks, as far as the side has seen them.
sightings(Disks, #group{view = #view{seen = Seen}}) ->
    maps:values(maps:with(Disks, Seen)).

%% Returns those of the disks whose last VM passes a test.
select(Test, Disks, #group{view = #view{seen = Seen}}) ->
    [Disk || {Disk, Sighting} <- maps:to_list(maps:with(Disks, Seen)), Test(Sighting)].

select_departed(Disks, Group, History) ->
    select(fun(Sighting) -> check_absences:may_have_departed(Sighting, History) end, Disks, Group).

has_released(Lives) ->
    lists:keymember(released, #life.version, Lives).

list_originals(Lives) ->
    [{Host, Number} || #life{host = Host, backup = {Number, _Taken}} <- Lives].

has(Kinds, #life{host = Host}, #group{from = Ms}, History) ->
    lists:any(fun(#fault{to = To}) -> To > Ms end, check_timeline:find(Kinds, [Host], Ms, Ms, History)).

allow(Length, #group{lives = Lives, from = Ms}, History) ->
    case check_timeline:had([slow_disk], [Host || #life{host = Host} <- Lives], Ms, Ms + Length, History) of
        true -> ?SLOW_DISK_FACTOR * Length;
        false -> Length
    end.

update(Bounds, #group{view = View} = Group) ->
    Group#group{view = View#view{bounds = Bounds}}.

disks(Lives) ->
    lists:usort(lists:map(fun disk/1, Lives)).

disk(#life{host = Host, disk = Number}) ->
    {Host, Number}.
