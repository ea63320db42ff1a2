%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The voters of the cluster, for everything that needs a majority. The functions run in the caller.
%%%
%%% The voters are a value on which they themselves agree: see {@link barrel_p2p_voter_machine}. A
%%% cluster founds one when it first needs it, and until then counts its members by their names.
%%% {@link barrel_p2p_quorum} counts the votes for leases and jobs.
-module(barrel_p2p_voters).

%% Reading
-export([describe/0, count/0, standing/0, unreachable/0, absent/0, has_majority_without/1, check_stop/0]).
-export([lost/0, is_known/1, is_alone/0]).
%% Changing
-export([require/0]).
%% A departure
-export([retirement/0, report_copy/1]).
%% Internal
-export([fate_of/2, handle_broadcast/1]).

-export_type([standing/0, description/0]).

-type standing() :: majority | half | minority.
-type description() :: #{
    %% `unfounded': nothing has needed a majority yet, or too few members have agreed on the first value
    rules := agreed | unfounded,
    %% the oldest first
    voters := [{Name :: binary(), reachable | missing}],
    %% how many make a majority, and how many may still fail; negative without a majority
    needed := pos_integer(),
    spare := integer()
}.

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns who votes.
-spec describe() -> description().
describe() ->
    Voters = barrel_p2p_quorum:read_voters(),
    Listed = list_voters(Voters),
    Needed = max(barrel_p2p_quorum:size(majority), length(Listed) div 2 + 1),
    Spare = length([Name || {Name, reachable} <- Listed]) - Needed,
    #{rules => read_rules(), voters => Listed, needed => Needed, spare => limit_spare(Spare, Voters)}.

read_rules() ->
    case barrel_p2p_quorum:new(majority) of
        {majority, _Value, _Least} -> agreed;
        unfounded -> unfounded
    end.

list_voters(none) ->
    case barrel_p2p_coordination:uses_majority() of
        false -> list_names();
        true -> list_names() ++ list_silent_contacts()
    end;
list_voters(#{value := #{new := Set}, reachable := Reachable}) ->
    Selected = barrel_p2p_voter_value:select(Reachable, Set),
    [{Name, to_state(lists:member(Voter, Selected))} || {_Disk, Name} = Voter <- Set].

list_names() ->
    Reachable = [node() | barrel_p2p_directory:members()],
    Voters = lists:sort(barrel_p2p_voter_names:list()),
    [{atom_to_binary(Node), to_state(lists:member(Node, Reachable))} || Node <- Voters].

list_silent_contacts() ->
    [{Label, missing} || Label <- barrel_p2p_voter_names:silent_contacts()].

to_state(true) -> reachable;
to_state(false) -> missing.

%% During a change, the old set counts too.
limit_spare(Spare, none) ->
    Spare;
limit_spare(Spare, #{value := #{old := Old}, reachable := Reachable}) ->
    min(Spare, length(barrel_p2p_voter_value:select(Reachable, Old)) - length(Old) div 2 - 1).

%% @doc Returns the number of voters.
-spec count() -> non_neg_integer().
count() ->
    case barrel_p2p_quorum:read_voters() of
        #{value := #{new := Set}} -> length(Set);
        none -> length(barrel_p2p_voter_names:list())
    end.

%% @doc Returns how many of the voters this node reaches, itself included.
-spec standing() -> standing().
standing() ->
    case barrel_p2p_quorum:margin() of
        none -> barrel_p2p_voter_names:standing();
        Margin -> barrel_p2p_quorum:to_standing(Margin)
    end.

%% @doc Returns the members that cannot be reached, sorted; also those that are no voters.
-spec unreachable() -> [node()].
unreachable() ->
    Listed = [Node || {Node, #{status := unreachable}} <- barrel_p2p_directory:rows()],
    lists:usort(Listed ++ lost()).

%% @doc Returns the nodes that may still run although the directory lacks them: missing voters of the
%% value, and the absent members of {@link barrel_p2p_remembered}.
-spec lost() -> [node()].
lost() ->
    IsUnlisted = fun(Node) -> barrel_p2p_directory:lookup(Node) =:= {error, not_found} end,
    lists:usort(lists:filter(IsUnlisted, list_missing_nodes()) ++ barrel_p2p_remembered:absent()).

%% @doc Whether another node matches the key `voters', and is in the directory or {@link lost/0}.
-spec is_known(node()) -> boolean().
is_known(Node) ->
    lists:member(Node, barrel_p2p_remembered:all()) orelse lists:member(Node, list_missing_nodes()).

%% @doc Whether there is no such node.
-spec is_alone() -> boolean().
is_alone() ->
    barrel_p2p_remembered:count() =:= 0 andalso list_missing_nodes() =:= [].

list_missing_nodes() ->
    case barrel_p2p_quorum:read_voters() of
        #{value := Value, reachable := Reachable} ->
            Missing = barrel_p2p_voter_value:missing(Reachable, Value),
            Nodes = [binary_to_atom(Name) || {_Disk, Name} <- Missing],
            [Node || Node <- Nodes, Node =/= node(), barrel_p2p_remembered:is_voter(Node)];
        none ->
            []
    end.

%% @doc Returns the voters whose disks this working node does not reach, and whether it lacks a majority
%% without them.
-spec absent() -> {awaited | spare, Names :: [binary()]}.
absent() ->
    case {barrel_p2p_lifecycle:start_status(), barrel_p2p_quorum:read_voters()} of
        {working, #{value := Value, reachable := Reachable}} ->
            Names = [Name || {_Disk, Name} <- barrel_p2p_voter_value:missing(Reachable, Value)],
            case barrel_p2p_voter_value:has_majority(Reachable, Value) of
                true -> {spare, lists:usort(Names)};
                false -> {awaited, lists:usort(Names)}
            end;
        _ ->
            {spare, []}
    end.

%% @doc Whether more than half of the voters are not among these members.
-spec has_majority_without([node()]) -> boolean().
has_majority_without(Nodes) ->
    case barrel_p2p_quorum:read_voters() of
        #{value := Value, reachable := Reachable} ->
            Names = lists:map(fun erlang:atom_to_binary/1, Nodes),
            Others = [Voter || {_Disk, Name} = Voter <- Reachable, not lists:member(Name, Names)],
            barrel_p2p_voter_value:has_majority(Others, Value);
        none ->
            barrel_p2p_voter_names:margin_without(Nodes) > 0
    end.

%% @doc Returns the unreachable voters, if the majority would end when this node and the other departing
%% ones have stopped. A stop also removes the missing voters of an agreed value, so only a number for
%% `min_members' can then be at stake.
-spec check_stop() -> ok | {needed_without, [node(), ...]}.
check_stop() ->
    Missing = lists:filter(fun barrel_p2p_remembered:is_voter/1, unreachable()),
    Departing = lists:filter(fun barrel_p2p_remembered:is_voter/1, barrel_p2p_voter_roster:departing() -- Missing),
    Staying = length(barrel_p2p_voter_names:reachable()) - 1 - length(Departing),
    IsAtStake = Missing =/= [] andalso barrel_p2p_remembered:is_voter(node()) andalso standing() =:= majority,
    case IsAtStake andalso is_too_few(Staying) of
        true -> {needed_without, Missing};
        false -> ok
    end.

is_too_few(Staying) ->
    case barrel_p2p_quorum:new(majority) of
        {majority, _Value, 1} -> false;
        {majority, _Value, Least} -> Staying < Least;
        unfounded -> false
    end.

%%%===================================================================
%%% Changing
%%%===================================================================

%% @doc Reports that this node uses a majority, so that the cluster founds a value. Asynchronous.
-spec require() -> ok.
require() ->
    barrel_p2p_voter_server:require_value().

%% @doc Returns how far this departing node is with giving up its vote.
-spec retirement() -> barrel_p2p_voter_policy:retirement().
retirement() ->
    Departure = barrel_p2p_lifecycle:departure(),
    case {barrel_p2p_quorum:read_voters(), barrel_p2p_quorum:read_retirement()} of
        {none, _} -> last;
        {_Voters, {Departure, Retirement}} -> Retirement;
        {_Voters, _Earlier} -> {pending, unannounced}
    end.

%% @doc Announces whether a node that stays has all writes of this departing one. Until then, a cold
%% start waits for its disk. A stop after a drain begins with `open' again.
-spec report_copy(confirmed | open) -> ok.
report_copy(Copy) ->
    barrel_p2p_voter_server:report_copy(Copy).

%%%===================================================================
%%% Internal
%%%===================================================================

%% @private Returns the fate of a member that the gossip node has removed. It may report that twice.
%% `Unseen' are the members that have not been up since this node was outside its cluster. A member with
%% a revoked token may run behind a netsplit without knowing that.
-spec fate_of(node(), Unseen :: [node()]) -> barrel_p2p_remembered:fate().
fate_of(Node, Unseen) ->
    case {barrel_p2p_directory:lookup(Node), barrel_p2p_token:status()} of
        {{ok, #{token := #{id := Id}, status := Status}}, #{revoked := Revoked}} ->
            case lists:member(Id, Revoked) of
                true -> unknown;
                false -> fate(Node, Status, Unseen)
            end;
        {{ok, #{status := Status}}, _} ->
            fate(Node, Status, Unseen);
        {{error, not_found}, _} ->
            unknown
    end.

%% Outside its cluster or in a minority, a node sees the records of running members expire. An expiry on
%% another node arrives as a leave, so only the broadcast of a `forget' removes such a member.
fate(_Node, up, _Unseen) ->
    gone;
fate(Node, unreachable, Unseen) ->
    WasOutside = barrel_p2p_lifecycle:is_outside() orelse lists:member(Node, Unseen),
    LacksMajority = standing() =/= majority andalso barrel_p2p_coordination:status() =/= left,
    case WasOutside orelse LacksMajority of
        true -> unknown;
        false -> gone
    end.

%% @private Handles a broadcast in the space of the leaders. Does not block.
-spec handle_broadcast(Body :: binary()) -> ok.
handle_broadcast(<<"forget ", Name/binary>>) ->
    barrel_p2p_voter_names:remove(Name);
handle_broadcast(<<"unrenewed">>) ->
    barrel_p2p_lifecycle:report({renewal, reported});
handle_broadcast(_Unknown) ->
    ok.
