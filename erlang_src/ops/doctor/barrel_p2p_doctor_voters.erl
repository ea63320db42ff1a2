%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about the voters: no majority, a majority that the next loss would end, and two voters.
%%%
%%% Only this module decides how a majority returns. The other findings about that state take their
%%% remedy from {@link advise/1}, and are consequences.
-module(barrel_p2p_doctor_voters).

-behaviour(barrel_p2p_finding).

%% API
-export([is_lost/1, advise/1]).
%% Callbacks
-export([facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: #{
    rules := agreed | unfounded,
    voters := [{Name :: binary(), reachable | missing}],
    needed := pos_integer(),
    spare := integer(),
    usage := barrel_p2p_node_state:majority_usage(),
    %% a node that starts or has left has findings of its own
    is_working := boolean(),
    %% the reachable members that match the key `voters', with this node and those that do not vote yet
    matching := non_neg_integer(),
    %% the unreachable members whose VM has ended
    ended => [Name :: binary()],
    min_members := pos_integer() | majority
}.

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Whether this node works without a majority, and something depends on one.
-spec is_lost(facts()) -> boolean().
is_lost(#{is_working := IsWorking, usage := Usage, spare := Spare}) ->
    IsWorking andalso Usage =/= none andalso Spare < 0.

%% @doc Returns how a node without a majority gets one.
-spec advise(facts()) -> unicode:chardata().
advise(#{matching := 0}) ->
    "start or reconnect the nodes that match the key voters, or correct that key on all nodes";
advise(#{matching := Matching, min_members := Least}) when is_integer(Least), Matching < Least ->
    io_lib:format(
        "start or reconnect nodes until ~b match the key voters, because a majority is at least "
        "min_members; if the cluster has become smaller for good, lower min_members and restart",
        [Least]
    );
advise(Facts) ->
    [advise_first(Facts), "run barrel_p2p forget --unreachable --force on one node"].

advise_first(#{matching := Matching} = Facts) ->
    Missing = list_missing(Facts),
    case Missing -- maps:get(ended, Facts, []) of
        [] when Missing =/= [] ->
            "the missing voters have ended: start them with their disks. If those are lost, ";
        Silent when length(Silent) > Matching ->
            "check the network of this node, and whether the missing voters run: they may be working "
            "without it. Only if their machines are lost for good, ";
        _Silent ->
            "start the missing voters with their disks, or repair the network. Only if they have "
            "stopped for good, "
    end.

%%%===================================================================
%%% Callbacks
%%%===================================================================

%% @doc Reads the voters. Sends nothing to other nodes.
-spec facts() -> facts().
facts() ->
    Voters = barrel_p2p_node_state:voters(),
    Voters#{
        is_working => is_working(),
        matching => length(barrel_p2p_voter_names:reachable()),
        ended => [atom_to_binary(Node) || {Node, _, _} <- barrel_p2p_deaths:of_unreachable()],
        min_members => barrel_p2p_mode:min_members()
    }.

is_working() ->
    try barrel_p2p_coordination:status() of
        Status -> Status =:= active orelse Status =:= draining
    catch
        %% the application is not running
        error:badarg -> false
    end.

%% @doc Evaluates the facts. There is at most one finding.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(Facts) ->
    case {is_lost(Facts), Facts} of
        {true, _} -> [no_majority(Facts)];
        {false, #{is_working := true, usage := quorums, spare := 0}} -> no_spare(list_missing(Facts), Facts);
        {false, _} -> []
    end.

%%%===================================================================
%%% Texts
%%%===================================================================

no_majority(#{voters := Voters, needed := Needed, spare := Spare} = Facts) ->
    Missing = list_missing(Facts),
    Counts = io_lib:format("it needs ~b voters, and reaches ~b of ~b", [
        Needed, Needed + Spare, length(Voters)
    ]),
    What = [describe_loss(Facts), ": ", Counts, format_missing(Missing)],
    barrel_p2p_finding:new(no_majority, warning, What, advise(Facts), to_details(Missing)).

describe_loss(#{rules := unfounded}) -> "this node has no majority to agree on the first voters";
describe_loss(_Facts) -> "this node has no majority".

no_spare([], #{voters := [_, _]}) ->
    What = "two voters need each other: the loss of one, or a netsplit, ends the majority",
    Remedy = "run a third node that matches the key voters",
    [barrel_p2p_finding:new(two_voters, notice, What, Remedy, #{})];
no_spare([], _Facts) ->
    [];
no_spare(Missing, #{voters := Voters, needed := Needed} = Facts) ->
    What = io_lib:format("the loss of one more voter ends the majority: it needs ~b of ~b~ts", [
        Needed, length(Voters), format_missing(Missing)
    ]),
    [barrel_p2p_finding:new(majority_at_risk, warning, What, advise_spare(Facts), to_details(Missing))].

advise_spare(#{rules := agreed}) ->
    "start or reconnect the missing voter, or start a new node, which takes its place";
advise_spare(#{rules := unfounded}) ->
    "start or reconnect the missing voters; run barrel_p2p forget --unreachable if they will not return".

list_missing(#{voters := Voters}) ->
    [Name || {Name, missing} <- Voters].

format_missing([]) -> "";
format_missing(Names) -> ["; missing: ", barrel_p2p_majority_text:list(Names)].

to_details(Missing) ->
    #{count => length(Missing)}.
