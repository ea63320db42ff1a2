%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What a node announces about itself, and the <em>view</em> that it has of all members. Pure.
%%%
%%% The <em>phase</em> says how far the start of a node is, and the <em>departure</em> whether it is
%%% about to go. A node that departs goes on working until its end.
-module(barrel_p2p_voter_member).

%% One member
-export([is_working/1, has_data/1, outlasts/2]).
%% A view
-export([present/1, own/1, own_voter/1, list_matching/1, missing/2, is_stuck/2, has_quorum/2]).
-export([has_working_voter/1, is_needed/1, has_departed/2]).

-export_type([view/0, member/0, phase/0, departure/0]).

-type name() :: barrel_p2p_voter_value:name().
-type disk() :: barrel_p2p_voter_value:disk().
-type voter() :: barrel_p2p_voter_value:voter().
-type value() :: barrel_p2p_voter_value:value().
%% `joining': the node loads its maps, fetches them, or starts without `{min_members, majority}'.
%% `waiting': it has its maps, and reaches no working voter. `fetched': it has the data of such a voter.
-type phase() :: joining | waiting | fetched | working.
-type departure() :: none | drain | stop.
-type member() :: #{
    disk := disk(),
    %% the disk of which this one is a restored copy
    original := disk() | none,
    phase := phase(),
    departure := departure(),
    %% it departs, and a node that stays may lack some of its writes
    is_uncopied := boolean(),
    %% it has given up its vote in a drain, and has not been a voter that stays since
    has_retired := boolean(),
    %% in a cold start, it misses a node that departed with uncopied writes
    awaits_copies := boolean(),
    %% it may store no maps, or its disk has worked in a cluster that needed none
    stores_nothing := boolean(),
    %% only of this node: it waits for a majority in its starts, and has no stored map open
    is_stateless => boolean(),
    %% its name matches the key `voters'
    may_vote := boolean(),
    %% the disk takes writes, and has no map only in part
    is_current := boolean(),
    incarnation := non_neg_integer(),
    %% the previous release forces without evidence, and does not yield to the original of its disk
    release := this | previous,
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
    listed := [name()],
    %% the runs for whose end there is evidence
    ended := [{name(), Incarnation :: non_neg_integer()}],
    %% The unreachable members that may vote, and for whose end there is none. The machine leaves out
    %% those that were unreachable before its value.
    silent := [name()],
    %% the machine adds these
    seen => barrel_p2p_voter_memory:seen(),
    awaited => barrel_p2p_voter_memory:awaited()
}.

%%%===================================================================
%%% One member
%%%===================================================================

%% @doc Whether a member may vote, and has begun its work.
-spec is_working(member()) -> boolean().
is_working(#{may_vote := MayVote, phase := Phase}) ->
    MayVote andalso Phase =:= working.

%% @doc Whether a member may vote, and has the data of its cluster.
-spec has_data(member()) -> boolean().
has_data(#{may_vote := MayVote, phase := Phase}) ->
    MayVote andalso (Phase =:= working orelse Phase =:= fetched).

%% @doc Whether a node with the first departure is expected to run longer than one with the second.
-spec outlasts(departure(), departure()) -> boolean().
outlasts(none, Other) -> Other =/= none;
outlasts(drain, Other) -> Other =:= stop;
outlasts(stop, _Other) -> false.

%%%===================================================================
%%% A view
%%%===================================================================

%% @doc Returns the disks and names of the reachable members.
-spec present(view()) -> [voter()].
present(#{members := Members}) ->
    [{Disk, Name} || {Name, #{disk := Disk}} <- maps:to_list(Members)].

%% @doc Returns this node.
-spec own(view()) -> member().
own(#{name := Name, members := Members}) ->
    map_get(Name, Members).

%% @doc Returns its disk and its name.
-spec own_voter(view()) -> voter().
own_voter(#{name := Name} = View) ->
    {map_get(disk, own(View)), Name}.

%% @doc Returns the reachable members that may vote, sorted by name.
-spec list_matching(view()) -> [{name(), member()}].
list_matching(#{members := Members}) ->
    lists:keysort(1, [Pair || {_Name, #{may_vote := true}} = Pair <- maps:to_list(Members)]).

%% @doc Returns the voters that are not reachable.
-spec missing(value(), view()) -> barrel_p2p_voter_value:set().
missing(Value, View) ->
    barrel_p2p_voter_value:missing(present(View), Value).

%% @doc Whether the reachable members cannot change a value.
-spec is_stuck(value(), view()) -> boolean().
is_stuck(Value, View) ->
    not barrel_p2p_voter_value:has_consent(present(View), Value).

%% @doc Whether they are a majority of its voters.
-spec has_quorum(value() | none, view()) -> boolean().
has_quorum(none, _View) ->
    false;
has_quorum(Value, View) ->
    barrel_p2p_voter_value:has_majority(present(View), Value).

%% @doc Whether any reachable member may vote, and has begun its work.
-spec has_working_voter(view()) -> boolean().
has_working_voter(#{members := Members}) ->
    lists:any(fun is_working/1, maps:values(Members)).

%% @doc Whether a reachable member needs a first value.
-spec is_needed(view()) -> boolean().
is_needed(#{members := Members}) ->
    lists:any(fun(Member) -> map_get(needs_value, Member) end, maps:values(Members)).

%% @doc Whether a voter was draining or stopping when this node last saw it.
-spec has_departed(voter(), view()) -> boolean().
has_departed({Disk, _Name}, #{seen := Seen}) ->
    case Seen of
        #{Disk := #{departure := Departure}} -> Departure =/= none;
        #{} -> false
    end.
