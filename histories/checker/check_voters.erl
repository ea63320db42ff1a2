%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which nodes count for a quorum and for a start, by the manual.
%%%
%%% Each disk has a <em>view</em> of the voters, and the nodes of a side share the newest of theirs. The
%%% plan does not decide the exact moment at which a node becomes a voter, or stops being one. So a view
%%% has bounds for the true set, and a majority is `certain', `possible' or `none'. Rules about what must
%%% happen need a certain one, and rules about what must not happen need none.
%%%
%%% For a quorum, the replacement of a node takes the place of its predecessor on that host.
-module(check_voters).

%% API
-export([new/1, advance/4, quorum/3, start/3]).

-export_type([voters/0, certainty/0]).

-include("check.hrl").

-type certainty() :: certain | possible | none.
-type disk() :: {history_world:host(), non_neg_integer()}.
-type group() :: [#life{}].
%% The VMs of one side.

%% A node that was killed or cut off counts for a cold start for this time.
-define(REMEMBERED_MS, 600000).

-record(view, {
    %% when its side has last had a possible quorum
    stamp = -1 :: integer(),
    %% the disks that may count
    possible = [] :: ordsets:ordset(disk()),
    %% those that surely vote while they run
    admitted = [] :: ordsets:ordset(disk()),
    %% those that surely count when they are absent, with the last time at which each was present
    missed = #{} :: #{disk() => integer()},
    %% those of them that count for a quorum, but for which a cold start need not wait
    waived = [] :: ordsets:ordset(disk())
}).

-record(voters, {
    %% how a new cluster is founded: by most of this many contacts, or by all that a name lists
    contacts :: pos_integer() | name,
    views = #{} :: #{disk() => #view{}},
    %% the disks on which a node has been ready
    used = [] :: ordsets:ordset(disk()),
    %% the VMs that may have begun their work
    working = [] :: ordsets:ordset(#life{}),
    groups = [] :: [group()]
}).

-opaque voters() :: #voters{}.

%%%===================================================================
%%% API
%%%===================================================================

-spec new(history_plan:plan()) -> voters().
new(#{contacts := Contacts, features := Features}) ->
    case lists:member(pods, Features) of
        true -> #voters{contacts = name};
        false -> #voters{contacts = Contacts}
    end.

%% @doc Continues to a time from which on these sides exist. After `force-start' or `forget', only the
%% nodes that run count.
-spec advance(Ms :: integer(), [group()], Operator :: forces | forgets | none, voters()) -> voters().
advance(Ms, Groups, Operator, #voters{groups = Former, used = Used} = Before) ->
    EndPhase = fun(Group, Acc) ->
        store(Group, remove_leavers(Ms, Group, count(Ms, Group, view(Group, Acc))), Acc)
    end,
    Ended = lists:foldl(EndPhase, Before, Former),
    Ready = ready(Ms, lists:append(Groups)),
    Begun = Ended#voters{groups = Groups, used = ordsets:union(Used, disks(Ready))},
    lists:foldl(fun(Group, Acc) -> begin_phase(Ms, Group, Operator, Acc) end, Begun, Groups).

%% @doc Whether a side has most voters. `Fit' are those of its VMs that can vote.
-spec quorum(group(), Fit :: group(), voters()) -> certainty().
quorum(Group, Fit, Voters) ->
    judge_quorum(Group, Fit, view(Group, Voters)).

%% @doc Whether a node of this side can begin its work.
-spec start(group(), Fit :: group(), voters()) -> certainty().
start(Group, Fit, Voters) ->
    #view{possible = Possible, missed = Missed} = View = view(Group, Voters),
    Absent = Possible -- disks(Group),
    HasDisks = Absent =:= [] orelse map_size(maps:with(disks(Group), Missed)) > length(Absent),
    case {has_working(Group, Voters), HasDisks orelse judge_quorum(Group, Fit, View) =:= certain} of
        {false, _} -> none;
        {true, true} -> certain;
        {true, false} -> possible
    end.

%%%===================================================================
%%% Sides
%%%===================================================================

begin_phase(Ms, Group, Operator, #voters{working = Working} = Voters) ->
    #view{possible = Possible, missed = Missed, waived = Waived} = View = view(Group, Voters),
    Disks = disks(Group),
    Awaited = maps:without(Disks ++ Waived, Missed),
    HasDisks = length(ordsets:intersection(Disks, Possible)) > map_size(Awaited),
    Began = Voters#voters{working = ordsets:union(Working, lists:sort(Group))},
    Alone = #view{stamp = Ms, possible = Disks, admitted = Disks},
    case {Operator, has_working(Group, Voters) orelse HasDisks, may_found(Group, Voters)} of
        {none, true, _} -> store(Group, count(Ms, Group, admit(Group, View)), Began);
        {none, false, false} -> store(Group, View, Voters);
        _FoundsOrForgets -> store(Group, count(Ms, Group, Alone), Began)
    end.

has_working(Group, #voters{working = Working}) ->
    lists:any(fun(Life) -> lists:member(Life, Working) end, Group).

may_found(Group, #voters{contacts = name, groups = Groups, used = Used}) ->
    Groups =:= [Group] andalso ordsets:is_disjoint(disks(Group), Used);
may_found(Group, #voters{contacts = Count, used = Used}) ->
    Empty = [Host || {Host, _} <- disks(Group) -- Used, Host =< Count],
    2 * length(Empty) > Count.

view(Group, #voters{views = Views}) ->
    lists:max([#view{} | maps:values(maps:with(disks(Group), Views))]).

store(Group, View, #voters{views = Views} = Voters) ->
    Voters#voters{views = maps:merge(Views, maps:from_keys(disks(Group), View))}.

%%%===================================================================
%%% Views
%%%===================================================================

judge_quorum(Group, Fit, #view{possible = Possible, admitted = Admitted, missed = Missed}) ->
    Hosts = hosts(disks(Group)),
    All = hosts(Possible),
    Voting = ordsets:intersection(disks(Fit), Admitted),
    Present = ordsets:intersection(Hosts, All),
    Absent = hosts(maps:keys(Missed)) -- Hosts,
    if
        2 * length(Voting) > length(All) -> certain;
        length(Present) > length(Absent) -> possible;
        true -> none
    end.

%% A side with half of the voters admits new ones.
admit(Group, #view{possible = Possible, admitted = Admitted, missed = Missed} = View) ->
    Disks = disks(Group),
    Voting = length(ordsets:intersection(Disks, Admitted)),
    Others = length(hosts(Possible -- (Disks -- Admitted))),
    Present = length(ordsets:intersection(Disks, Possible)),
    Absent = map_size(maps:without(Disks, Missed)),
    Grown = View#view{possible = ordsets:union(Possible, Disks)},
    if
        2 * Voting >= Others -> Grown#view{admitted = ordsets:union(Admitted, Disks)};
        Present >= Absent -> Grown;
        true -> View
    end.

%% The ready nodes of a certain quorum are missed from now on. One that a quorum has missed for long is not.
count(Ms, Group, View) ->
    Ready = ready(Ms, Group),
    case judge_quorum(Group, Ready, View) of
        certain -> add_staying(Ms, Ready, expire(Ms, Group, View));
        possible -> expire(Ms, Group, View);
        none -> View
    end.

expire(Ms, Group, #view{admitted = Admitted, missed = Missed} = View) ->
    Absent = maps:to_list(maps:without(disks(Group), Missed)),
    Expired = [Disk || {Disk, Last} <- Absent, Last + ?REMEMBERED_MS =< Ms],
    View#view{stamp = Ms, admitted = Admitted -- Expired, missed = maps:without(Expired, Missed)}.

add_staying(Ms, Ready, #view{admitted = Admitted, missed = Missed, waived = Waived} = View) ->
    Staying = ordsets:intersection(disks([Life || Life <- Ready, Life#life.stops >= Ms]), Admitted),
    Others = maps:filter(fun({Host, _Number}, _Last) -> not lists:keymember(Host, 1, Staying) end, Missed),
    View#view{missed = maps:merge(Others, maps:from_keys(Staying, Ms)), waived = Waived -- Staying}.

%% A node that stops beside others may no longer count. It surely does not if those have seen its end, and
%% are a quorum without it.
remove_leavers(Ms, [_, _ | _] = Group, #view{missed = Missed} = Before) ->
    Stopping = [Life || #life{stops = Stop} = Life <- Group, Stop =< Ms],
    Stopped = disks([Life || #life{to = Exit} = Life <- Stopping, Exit =:= Ms]),
    View = (waive_absent(Group, Stopping, Before))#view{missed = maps:without(disks(Stopping), Missed)},
    Smaller = View#view{possible = View#view.possible -- Stopped, admitted = View#view.admitted -- Stopped},
    case judge_quorum(Group, ready(Ms, Group) -- Stopping, Smaller) of
        certain -> Smaller;
        _ -> View
    end;
remove_leavers(_Ms, _Alone, View) ->
    View.

%% A majority that its own stops end may drop the absent voters, so that its last node can start alone.
waive_absent(Group, Stopping, #view{missed = Missed, waived = Waived} = View) ->
    Staying = Group -- Stopping,
    IsEnded = Stopping =/= [] andalso judge_quorum(Staying, Staying, View) =/= certain,
    case IsEnded andalso judge_quorum(Group, Group, View) =/= none of
        true -> View#view{waived = ordsets:union(Waived, lists:sort(maps:keys(Missed)) -- disks(Group))};
        false -> View
    end.

ready(Ms, Lives) ->
    [Life || #life{ready = Since} = Life <- Lives, Since =< Ms].

disks(Lives) ->
    lists:usort([{Host, Disk} || #life{host = Host, disk = Disk} <- Lives]).

hosts(Disks) ->
    lists:usort([Host || {Host, _Number} <- Disks]).
