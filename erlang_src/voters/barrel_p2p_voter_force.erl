%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decides whether a node goes on without the consent of the voters, and without an operator. Pure.
%%%
%%% <b>Invariant: no node forces while a VM may run that could have a quorum.</b> So there must be
%%% evidence for the end of each missing voter, and of each other member that may know the value.
%%%
%%% That is not enough, because voters that have crashed usually return with data that the others lack.
%%% A force also needs one of these causes:
%%%
%%% <dl>
%%% <dt>`heirs'</dt><dd>Each missing voter has an <em>heir</em>: a node with its name and another
%%% disk, or with a restored copy of its disk.</dd>
%%% <dt>`departed'</dt><dd>Those without an heir were killed before they could retire.</dd>
%%% <dt>`younger_of_two'</dt><dd>A newcomer can replace one of two voters. The other one has taken part
%%% in each quorum.</dd>
%%% <dt>`retired'</dt><dd>A node that has retired in a drain still runs, as after a failed blue/green deploy.</dd>
%%% </dl>
-module(barrel_p2p_voter_force).

%% API
-export([decide/2]).

-export_type([cause/0]).

-type view() :: barrel_p2p_voter_member:view().
-type cause() :: heirs | departed | younger_of_two | retired.

%% @doc Returns whether this node must force, given a value for which it reaches no consent.
-spec decide(barrel_p2p_voter_value:value(), view()) -> {force, cause()} | none.
decide(Value, #{name := Name} = View) ->
    Missing = barrel_p2p_voter_member:missing(Value, View),
    MayForce =
        knows_newest(Value, View) andalso
            find_forcer(Value, View) =:= {ok, Name} andalso
            has_evidence(Missing, View),
    case MayForce of
        true -> find_cause(Missing, Value, View);
        false -> none
    end.

%% A member that is not stuck at the same value may know a newer one.
knows_newest(Value, #{name := Name, members := Members, unannounced := Unannounced}) ->
    Id = barrel_p2p_voter_value:id(Value),
    Others = maps:values(maps:remove(Name, Members)),
    Unannounced =:= [] andalso lists:all(fun(#{stuck_at := At}) -> At =:= Id end, Others).

%% All nodes choose the same one, and prefer those that have seen the missing voters.
find_forcer(Value, View) ->
    Voters = barrel_p2p_voter_value:voters(Value),
    Able = [
        Pair
     || {_Name, #{phase := working, departure := Departure}} = Pair <-
            barrel_p2p_voter_member:list_matching(View),
        Departure =/= stop
    ],
    ByAge = [Name || {Key, _} <- Voters, {Name, #{disk := Disk}} <- Able, Disk =:= Key],
    Retired = [Name || {Name, #{has_retired := true}} <- Able],
    Others = [Name || {Name, _Member} <- Able],
    case ByAge ++ Retired ++ Others of
        [First | _] -> {ok, First};
        [] -> error
    end.

%%%===================================================================
%%% Evidence
%%%===================================================================

%% A member that was stopping neither forces nor takes a vote.
has_evidence(Missing, #{silent := Silent, seen := Seen} = View) ->
    Stopping = [Name || #{name := Name, departure := stop} <- maps:values(Seen)],
    Silent -- Stopping =:= [] andalso lists:all(fun(Voter) -> has_ended(Voter, View) end, Missing).

has_ended({Disk, _Name}, #{seen := Seen, ended := Ended, listed := Listed} = View) ->
    case Seen of
        #{Disk := #{name := Name, incarnation := Incarnation, departure := Departure}} ->
            HasLeft = Departure =:= stop andalso not lists:member(Name, Listed),
            HasLeft orelse lists:member({Name, Incarnation}, Ended);
        %% an operator has started this node from a backup
        #{} ->
            is_restored(Disk, View)
    end.

%%%===================================================================
%%% Causes
%%%===================================================================

find_cause(Missing, Value, #{members := Members} = View) ->
    WithoutHeir = [Voter || Voter <- Missing, not has_heir(Voter, View)],
    HasDeparted = fun(Voter) -> barrel_p2p_voter_member:has_departed(Voter, View) end,
    Causes = [
        {heirs, WithoutHeir =:= []},
        {younger_of_two, replaces_one_of_two(Value, View)},
        {departed, lists:all(HasDeparted, WithoutHeir)},
        {retired, lists:any(fun(#{has_retired := Has}) -> Has end, maps:values(Members))}
    ],
    case lists:keyfind(true, 2, Causes) of
        {Cause, true} -> {force, Cause};
        false -> none
    end.

has_heir({Disk, Name}, #{members := Members} = View) ->
    is_map_key(Name, Members) orelse is_restored(Disk, View).

is_restored(Disk, #{members := Members}) ->
    lists:any(fun(#{original := Original}) -> Original =:= Disk end, maps:values(Members)).

replaces_one_of_two(Value, View) ->
    IsVoter = fun(Voter) -> barrel_p2p_voter_value:has_voter(Voter, Value) end,
    Newcomers = [
        Name
     || {Name, #{disk := Disk, departure := none} = Member} <-
            barrel_p2p_voter_member:list_matching(View),
        barrel_p2p_voter_member:has_data(Member),
        not IsVoter({Disk, Name})
    ],
    case Value of
        #{old := [_, _] = Set, new := Set} ->
            IsVoter(barrel_p2p_voter_member:own_voter(View)) andalso Newcomers =/= [];
        #{} ->
            false
    end.
