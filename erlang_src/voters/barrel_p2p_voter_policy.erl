%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decides which set of voters comes next, and which node proposes it. Pure.
%%%
%%% The protocol of {@link barrel_p2p_voter_machine} is safe for any new set, so no rule here needs a
%%% timer, and a wrong view costs at most a needless change. Only a force has no consent.
%%%
%%% A <em>newcomer</em> is a node that may vote, has had its first sync, and is not in the set. The
%%% <em>heir</em> of a missing voter has its name with another disk, or a restored copy of its disk.
-module(barrel_p2p_voter_policy).

%% API
-export([decide/2, may_begin/3, find_coordinator/2, is_admitting/2, is_removing/2]).
%% Reading a view
-export([present/1, own/1, missing/2, is_stuck/2, is_working/1, is_needed/1, has_working_voter/1]).

-export_type([view/0, member/0, phase/0, decision/0]).

-type name() :: barrel_p2p_voter_value:name().
-type value() :: barrel_p2p_voter_value:value().
-type set() :: barrel_p2p_voter_value:set().
%% `joining': the node loads its maps, fetches them, or starts without `{min_members, majority}'.
%% `waiting': it has its maps, and reaches no working voter. `fetched': it has the data of such a voter.
%% `leaving': it hands its work over. `left': it has done that, and asks to be removed.
-type phase() :: joining | waiting | fetched | working | leaving | left.
-type member() :: #{
    disk := barrel_p2p_voter_value:disk(),
    %% the disk of which this one is a restored copy
    original := barrel_p2p_voter_value:disk() | none,
    phase := phase(),
    %% its name matches the key `voters'
    may_vote := boolean(),
    %% the disk takes writes, and has no map only in part
    is_current := boolean(),
    incarnation := non_neg_integer(),
    %% it has no value, and uses something that needs one
    needs_value := boolean(),
    %% it began empty beside the data of another name
    has_unused_data := boolean(),
    %% its value, if it reaches no consent for that
    stuck_at := barrel_p2p_voter_value:id() | none,
    published := value() | none
}.
-type view() :: #{
    name := name(),
    time := WallMs :: integer(),
    %% the reachable members that have announced themselves, with this node
    members := #{name() => member()},
    %% the other reachable members
    unannounced := [name()],
    %% the names that may vote and have not left or been forgotten, reachable or not
    listed := [name()]
}.
-type decision() :: none | {change, set()} | {force, younger_of_two | heirs}.

%% Both sets of a change must fit into one entry. Further nodes vote when a place becomes free.
-define(MAX_VOTERS, 99).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns what is to be done with a value. Only the coordinator follows a `change', whereas
%% a `force' is for the node of the view.
-spec decide(value(), view()) -> decision().
decide(Value, View) ->
    case is_stuck(Value, View) of
        true -> decide_force(Value, View);
        false -> decide_change(Value, View)
    end.

%% @doc Whether these voters may begin the change to a set. Exactly half of the voters only admit
%% newcomers, or finish a change. Otherwise a netsplit alone would give them a quorum.
-spec may_begin([barrel_p2p_voter_value:voter()], set(), value()) -> boolean().
may_begin(Voters, Set, #{new := Current} = Value) ->
    barrel_p2p_voter_value:has_majority(Voters, Value) orelse
        barrel_p2p_voter_value:select(Current, Set) =/= Set orelse
        not barrel_p2p_voter_value:is_settled(Value).

%% @doc Returns the node that proposes changes: the oldest working one that is to stay.
-spec find_coordinator(value(), view()) -> {ok, name()} | error.
find_coordinator(#{new := Set}, #{members := Members} = View) ->
    Staying = list_kept(Set, View) ++ list_newcomers(Set, View),
    case [Name || {_Disk, Name} <- Staying, map_get(phase, map_get(Name, Members)) =:= working] of
        [Oldest | _] -> {ok, Oldest};
        [] -> error
    end.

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

%% @doc Whether this node has left, is still a voter, and a change is due or under way.
-spec is_removing(value(), view()) -> boolean().
is_removing(Value, View) ->
    case decide(Value, View) of
        {change, _Set} -> has_own(barrel_p2p_voter_value:voters(Value), View);
        _ -> false
    end.

%%%===================================================================
%%% Reading a view
%%%===================================================================

%% @doc Returns the disks and names of the reachable members.
-spec present(view()) -> [barrel_p2p_voter_value:voter()].
present(#{members := Members}) ->
    [{Disk, Name} || {Name, #{disk := Disk}} <- maps:to_list(Members)].

%% @doc Returns this node.
-spec own(view()) -> member().
own(#{name := Name, members := Members}) ->
    map_get(Name, Members).

%% @doc Returns the voters that are not reachable.
-spec missing(value(), view()) -> set().
missing(Value, View) ->
    barrel_p2p_voter_value:missing(present(View), Value).

%% @doc Whether the reachable members cannot change a value.
-spec is_stuck(value(), view()) -> boolean().
is_stuck(Value, View) ->
    not barrel_p2p_voter_value:has_consent(present(View), Value).

%% @doc Whether a member may vote, and has begun its work.
-spec is_working(member()) -> boolean().
is_working(#{may_vote := MayVote, phase := Phase}) ->
    MayVote andalso Phase =:= working.

%% @doc Whether any reachable member is such a one.
-spec has_working_voter(view()) -> boolean().
has_working_voter(#{members := Members}) ->
    lists:any(fun is_working/1, maps:values(Members)).

%% @doc Whether a reachable member needs a first value.
-spec is_needed(view()) -> boolean().
is_needed(#{members := Members}) ->
    lists:any(fun(Member) -> map_get(needs_value, Member) end, maps:values(Members)).

has_own(Set, #{name := Name} = View) ->
    #{disk := Disk} = own(View),
    barrel_p2p_voter_value:select([{Disk, Name}], Set) =/= [].

%%%===================================================================
%%% Changes
%%%===================================================================

decide_change(#{new := Current} = Value, View) ->
    case {find_coordinator(Value, View), is_unfinished(Value)} of
        {error, _} -> none;
        {{ok, _}, true} -> {change, Current};
        {{ok, _}, false} -> decide_set(choose_set(Current, View), Value, View)
    end.

is_unfinished(Value) ->
    not barrel_p2p_voter_value:is_settled(Value) andalso not barrel_p2p_voter_value:is_presumed(Value).

decide_set(Set, #{stage := founding}, View) ->
    change_if(is_needed(View), Set);
decide_set(Same, #{new := Same}, _View) ->
    none;
decide_set(Set, Value, View) ->
    change_if(may_begin(present(View), Set, Value), Set).

change_if(true, Set) -> {change, Set};
change_if(false, _Set) -> none.

%% Three voters with one missing are no worse than two, and have their spare again when it returns.
choose_set(Current, View) ->
    Kept = list_kept(Current, View),
    Newcomers = list_newcomers(Current, View),
    case {Kept ++ Newcomers, list_spares(Current, Kept ++ Newcomers, View)} of
        {[_, _], [Spare | _]} -> sort_by_age([Spare | Kept], Current) ++ Newcomers;
        {Staying, _} -> lists:sublist(Staying, ?MAX_VOTERS)
    end.

sort_by_age(Voters, Current) ->
    [Voter || {Disk, _} <- Current, {Same, _} = Voter <- Voters, Same =:= Disk].

%% Returns the voters that stay, with their current names.
list_kept(Set, View) ->
    Fit = [{Disk, Name} || {Name, #{disk := Disk, phase := Phase}} <- list_fit(View), Phase =/= left],
    Names = maps:from_list(Fit),
    [{Disk, map_get(Disk, Names)} || {Disk, _Name} <- Set, is_map_key(Disk, Names)].

list_newcomers(Set, View) ->
    Voters = maps:from_list(Set),
    Synced = [
        {Disk, Name}
     || {Name, #{disk := Disk, phase := Phase}} <- list_fit(View),
        Phase =:= fetched orelse Phase =:= working,
        not is_map_key(Disk, Voters)
    ],
    lists:uniq(fun({Disk, _Name}) -> Disk end, Synced).

list_spares(Set, Staying, #{members := Members, listed := Listed}) ->
    Left = [Disk || #{disk := Disk, phase := left} <- maps:values(Members)],
    [
        Voter
     || {Disk, Name} = Voter <- Set,
        Disk =/= Name,
        lists:member(Name, Listed),
        not lists:member(Disk, Left),
        not lists:keymember(Disk, 1, Staying),
        not lists:keymember(Name, 2, Staying)
    ].

%% A cold start must not count a disk that lacks the data of the others.
list_fit(#{members := Members}) ->
    Matching = [Pair || {_Name, #{may_vote := true}} = Pair <- lists:sort(maps:to_list(Members))],
    Current = [Pair || {_Name, #{is_current := true}} = Pair <- Matching],
    case lists:any(fun({_Name, Member}) -> is_working(Member) end, Current) of
        true -> Current;
        false -> Matching
    end.

%%%===================================================================
%%% Forces
%%%===================================================================

%% Only members that announce the same value count here. Any other may know a newer one.
decide_force(Value, #{name := Name, members := Members} = View) ->
    Id = barrel_p2p_voter_value:id(Value),
    IsStuck = fun(Other, #{stuck_at := At}) -> Other =:= Name orelse At =:= Id end,
    Stuck = maps:filter(IsStuck, Members),
    case map_size(Stuck) =:= map_size(Members) andalso find_forcer(Value, View) of
        {ok, Name} -> find_cause(Value, View);
        _ -> none
    end.

%% The oldest working voter, which may run on a restored disk.
find_forcer(Value, #{members := Members}) ->
    Forcers = [
        Name
     || {Key, _Name} <- barrel_p2p_voter_value:voters(Value),
        {Name, #{disk := Disk, original := Original} = Member} <- lists:sort(maps:to_list(Members)),
        lists:member(Key, [Disk, Original, Name]),
        is_working(Member)
    ],
    case Forcers of
        [Oldest | _] -> {ok, Oldest};
        [] -> error
    end.

find_cause(Value, View) ->
    Missing = missing(Value, View),
    case lists:all(fun(Voter) -> has_heir(Voter, View) end, Missing) of
        true -> {force, heirs};
        false -> force_if_one_of_two(Missing, Value, View)
    end.

has_heir({Disk, Name}, #{members := Members}) ->
    is_map_key(Name, Members) orelse
        lists:any(fun(Member) -> map_get(original, Member) =:= Disk end, maps:values(Members)).

force_if_one_of_two([{_Disk, Other}], Value, #{name := Name, unannounced := Unannounced} = View) ->
    Voters = barrel_p2p_voter_value:voters(Value),
    HasNewcomer = lists:keydelete(Name, 2, list_newcomers(Voters, View)) =/= [],
    case length(Voters) =:= 2 andalso HasNewcomer andalso not lists:member(Other, Unannounced) of
        true -> {force, younger_of_two};
        false -> none
    end;
force_if_one_of_two(_Missing, _Value, _View) ->
    none.
