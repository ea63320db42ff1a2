%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decides which set of voters comes next, and which node proposes it. Pure.
%%%
%%% The protocol of {@link barrel_p2p_voter_machine} is safe for any new set, so no rule here needs a
%%% timer, and a wrong view costs at most a needless change.
%%%
%%% <b>The votes go to the nodes that will run longest:</b> those that stay, or else one that drains. If
%%% all nodes stop, the set remains. A <em>newcomer</em> is such a node that may vote, has the data,
%%% and is not in the set.
-module(barrel_p2p_voter_policy).

%% API
-export([decide/2, may_begin/4, is_outdated/2, find_coordinator/2]).
%% This node
-export([is_admitting/2, check_retirement/2]).

-export_type([decision/0, retirement/0]).

-type name() :: barrel_p2p_voter_value:name().
-type value() :: barrel_p2p_voter_value:value().
-type set() :: barrel_p2p_voter_value:set().
-type view() :: barrel_p2p_voter_member:view().
-type decision() :: none | {change, set()} | {force, barrel_p2p_voter_force:cause()}.
%% `last': no voter stays. `Progress' changes with each step.
-type retirement() :: retired | last | {pending, Progress :: term()} | {stuck, Missing :: [name()]}.

%% Both sets of a change must fit into one entry. Further nodes vote when a place becomes free.
-define(MAX_VOTERS, 99).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns what is to be done with a value. Only the coordinator follows a `change', whereas
%% a `force' is for the node of the view.
-spec decide(value(), view()) -> decision().
decide(Value, View) ->
    case barrel_p2p_voter_member:is_stuck(Value, View) of
        true -> barrel_p2p_voter_force:decide(Value, View);
        false -> decide_change(Value, View)
    end.

%% @doc Whether these voters may begin the change to a set. Exactly half of them may always admit
%% newcomers, or finish a change.
-spec may_begin([barrel_p2p_voter_value:voter()], set(), value(), view()) -> boolean().
may_begin(Voters, Set, #{new := Current} = Value, View) ->
    barrel_p2p_voter_value:has_majority(Voters, Value) orelse
        barrel_p2p_voter_value:select(Current, Set) =/= Set orelse
        not barrel_p2p_voter_value:is_settled(Value) orelse
        may_drop_half(barrel_p2p_voter_value:missing(Voters, Value), View).

%% The older of two voters would go on alone after each netsplit, with the only copy of its writes.
may_drop_half([Younger], View) ->
    barrel_p2p_voter_member:has_departed(Younger, View);
%% The previous release could force on the other side.
may_drop_half(Half, #{seen := Seen}) ->
    NeedsEvidence = fun({Disk, _Name}) ->
        case Seen of
            #{Disk := #{release := Release}} -> Release =:= this;
            #{} -> false
        end
    end,
    lists:all(NeedsEvidence, Half).

%% @doc Whether a set has a node that has begun to depart since the set was chosen.
-spec is_outdated(set(), view()) -> boolean().
is_outdated(Set, #{members := Members} = View) ->
    Longest = find_longest(View),
    Goes = fun({_Disk, Name}) ->
        case Members of
            #{Name := #{departure := Departure}} ->
                barrel_p2p_voter_member:outlasts(Longest, Departure);
            #{} ->
                false
        end
    end,
    Longest =:= stop orelse lists:any(Goes, Set).

%% @doc Returns the node that proposes changes: the oldest working one that is to stay, or else one
%% that has fetched. Those of the previous release do not propose yet, so one that departs then does.
-spec find_coordinator(value(), view()) -> {ok, name()} | error.
find_coordinator(#{new := Set}, #{members := Members} = View) ->
    Fit = list_fit(View),
    Staying = [Name || {_Disk, Name} <- list_kept(Set, Fit) ++ list_newcomers(Set, Fit)],
    All = [Name || {Name, _Member} <- barrel_p2p_voter_member:list_matching(View)],
    IsWorking = fun(Name) -> barrel_p2p_voter_member:is_working(map_get(Name, Members)) end,
    Fetched = [Name || Name <- Staying, is_fetched(map_get(Name, Members))],
    case lists:filter(IsWorking, Staying) ++ Fetched ++ lists:filter(IsWorking, All) of
        [Oldest | _] -> {ok, Oldest};
        [] -> error
    end.

is_fetched(#{phase := Phase, release := Release}) ->
    Phase =:= fetched andalso Release =:= this.

%%%===================================================================
%%% This node
%%%===================================================================

%% @doc Whether a change that adds this node is due or under way.
-spec is_admitting(value(), view()) -> boolean().
is_admitting(#{new := Current} = Value, View) ->
    case decide(Value, View) of
        {change, Set} ->
            IsAdmitted = has_own(Current, View) andalso barrel_p2p_voter_value:is_settled(Value),
            not IsAdmitted andalso (has_own(Set, View) orelse has_own(choose_set(Set, View), View));
        _ ->
            false
    end.

%% @doc Returns how far this departing node is with giving up its vote.
-spec check_retirement(value(), view()) -> retirement().
check_retirement(Value, View) ->
    case has_own(barrel_p2p_voter_value:voters(Value), View) of
        true -> check_successors(list_successors(View), Value, View);
        false -> retired
    end.

%% A node that still starts counts too, if one works from which it can fetch.
list_successors(View) ->
    #{departure := Own} = barrel_p2p_voter_member:own(View),
    [
        Member
     || barrel_p2p_voter_member:has_working_voter(View),
        {_Name, #{departure := Departure} = Member} <- barrel_p2p_voter_member:list_matching(View),
        barrel_p2p_voter_member:outlasts(Departure, Own)
    ].

%% A member that has just joined may be a successor. On a slow disk it announces that only after seconds.
check_successors([], _Value, #{unannounced := [_ | _] = Unannounced}) ->
    {pending, Unannounced};
%% The missing voters may stay, unless they were seen to depart.
check_successors([], Value, View) ->
    HasDeparted = fun(Voter) -> barrel_p2p_voter_member:has_departed(Voter, View) end,
    IsLast =
        barrel_p2p_voter_member:has_quorum(Value, View) orelse
            lists:all(HasDeparted, barrel_p2p_voter_member:missing(Value, View)),
    case IsLast of
        true -> last;
        false -> to_stuck(Value, View)
    end;
check_successors(Successors, Value, View) ->
    Phases = [Phase || #{phase := Phase} <- Successors],
    Pending = {pending, {barrel_p2p_voter_value:id(Value), Phases}},
    IsStarting = not lists:any(fun barrel_p2p_voter_member:has_data/1, Successors),
    case {decide(Value, View), barrel_p2p_voter_member:is_stuck(Value, View)} of
        {none, false} when IsStarting -> Pending;
        {none, _IsStuck} -> to_stuck(Value, View);
        {_ChangeOrForce, _IsStuck} -> Pending
    end.

to_stuck(Value, View) ->
    {stuck, lists:usort([Name || {_Disk, Name} <- barrel_p2p_voter_member:missing(Value, View)])}.

has_own(Set, View) ->
    barrel_p2p_voter_value:select([barrel_p2p_voter_member:own_voter(View)], Set) =/= [].

%%%===================================================================
%%% Changes
%%%===================================================================

decide_change(#{new := Current} = Value, View) ->
    CanPropose = barrel_p2p_voter_member:has_working_voter(View) andalso find_longest(View) =/= stop,
    case {CanPropose, is_unfinished(Value)} of
        {false, _} -> none;
        {true, true} -> {change, Current};
        {true, false} -> decide_set(choose_set(Current, View), Value, View)
    end.

is_unfinished(Value) ->
    not barrel_p2p_voter_value:is_settled(Value) andalso not barrel_p2p_voter_value:is_presumed(Value).

decide_set(Set, #{stage := founding}, View) ->
    change_if(barrel_p2p_voter_member:is_needed(View), Set);
decide_set(Same, #{new := Same}, _View) ->
    none;
decide_set(Set, Value, View) ->
    change_if(may_begin(barrel_p2p_voter_member:present(View), Set, Value, View), Set).

change_if(true, Set) -> {change, Set};
change_if(false, _Set) -> none.

%% Three voters with one missing are no worse than two, and have their spare again when it returns.
choose_set(Current, View) ->
    Fit = list_fit(View),
    Kept = list_kept(Current, Fit),
    Newcomers = list_newcomers(Current, Fit),
    case {Kept ++ Newcomers, list_spares(Current, Kept ++ Newcomers, View)} of
        {[_, _], [Spare | _]} -> sort_by_age([Spare | Kept], Current) ++ Newcomers;
        {Staying, _} -> lists:sublist(Staying, ?MAX_VOTERS)
    end.

sort_by_age(Voters, Current) ->
    [Voter || {Disk, _} <- Current, {Same, _} = Voter <- Voters, Same =:= Disk].

%% Returns the voters that stay, with their current names. Of two runs on one disk, the younger is a copy.
list_kept(Set, Fit) ->
    Runs = lists:sort([{Incarnation, Disk, Name} || {Name, #{disk := Disk, incarnation := Incarnation}} <- Fit]),
    %% of equal keys, the last one stays
    Names = maps:from_list([{Disk, Name} || {_Incarnation, Disk, Name} <- lists:reverse(Runs)]),
    [{Disk, map_get(Disk, Names)} || {Disk, _Name} <- Set, is_map_key(Disk, Names)].

%% A drained node may be switched off, so it gets a vote only when the last voter stops.
list_newcomers(Set, Fit) ->
    Voters = maps:from_list(Set),
    WithData = [Pair || {_Name, Member} = Pair <- Fit, barrel_p2p_voter_member:has_data(Member)],
    {Kept, Others} = lists:partition(fun({_, #{disk := Disk}}) -> is_map_key(Disk, Voters) end, WithData),
    Newcomers = lists:uniq(fun({Disk, _Name}) -> Disk end, [{Disk, Name} || {Name, #{disk := Disk}} <- Others]),
    case {Others, Kept} of
        {[{_, #{departure := none}} | _], _} -> Newcomers;
        {_, []} -> lists:sublist(Newcomers, 1);
        {_, [_ | _]} -> []
    end.

list_spares(Set, Staying, #{listed := Listed} = View) ->
    [
        Voter
     || {Disk, Name} = Voter <- Set,
        Disk =/= Name,
        lists:member(Name, Listed),
        not barrel_p2p_voter_member:has_departed(Voter, View),
        not lists:keymember(Disk, 1, Staying),
        not lists:keymember(Name, 2, Staying)
    ].

%% Returns the members that may be in the next set. A cold start must not count a disk that lacks the
%% data of the others.
list_fit(View) ->
    Longest = find_longest(View),
    Staying = [
        Pair
     || {_Name, #{departure := Departure}} = Pair <- barrel_p2p_voter_member:list_matching(View),
        not barrel_p2p_voter_member:outlasts(Longest, Departure)
    ],
    Current = [Pair || {_Name, #{is_current := true}} = Pair <- Staying],
    case lists:any(fun({_Name, Member}) -> barrel_p2p_voter_member:is_working(Member) end, Current) of
        true -> Current;
        false -> Staying
    end.

%% Returns the departure of the nodes that will run longest, among those that have the data.
find_longest(#{members := Members}) ->
    WithData = lists:filter(fun barrel_p2p_voter_member:has_data/1, maps:values(Members)),
    Departures = [Departure || #{departure := Departure} <- WithData],
    case {lists:member(none, Departures), lists:member(drain, Departures)} of
        {true, _} -> none;
        {false, true} -> drain;
        {false, false} -> stop
    end.
