%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about leadership: names without a leader, and quorums that do not exclude a second leader.
%%%
%%% One look cannot tell an election in progress from one that is stuck. So {@link facts/0} waits for a leader of each
%%% name that has no visible reason to lack one.
-module(barrel_p2p_doctor_leaders).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).
%% Internal, exported for tests
-export([facts/1]).

-export_type([facts/0]).

-type facts() :: #{
    node := node(),
    status := barrel_p2p_coordination:status(),
    %% What a number for `quorum' counts: the members that match the key `voters', and the reachable
    %% ones that can grant a lease. Both include this node.
    members := non_neg_integer(),
    granting := non_neg_integer(),
    %% what `majority' counts
    voters := barrel_p2p_doctor_voters:facts(),
    names := [barrel_p2p_leader:info()]
}.

%% A normal election can take 12 s, in which a node that has just started grants nothing, and 5 s for a handover.
-define(ELECTION_MS, 20000).
-define(POLL_MS, 200).
%% Limits for the output: findings of one kind, and names in one finding.
-define(MAX_FINDINGS, 10).
-define(MAX_NAMES, 5).

%% @doc Collects the data. Waits up to 20 s for elections in progress.
-spec facts() -> facts().
facts() ->
    facts(?ELECTION_MS).

%% @private
-spec facts(WaitMs :: non_neg_integer()) -> facts().
facts(WaitMs) ->
    Facts = read_facts(),
    await_leaders(maps:from_keys(electing(Facts), []), erlang:monotonic_time(millisecond) + WaitMs, Facts).

read_facts() ->
    #{
        node => node(),
        status => read_status(),
        members => length(barrel_p2p_voter_names:list()),
        granting => length(barrel_p2p_voter_roster:grantors()),
        voters => barrel_p2p_doctor_voters:facts(),
        names => read_names(barrel_p2p_lifecycle:reasons(), barrel_p2p_majority:find_wait())
    }.

%% No candidate takes office during the wait for renewals or for a majority, which have their own findings.
read_names([{rejoining, _}], _MajorityWait) -> [];
read_names(_Reasons, none) -> barrel_p2p_leader:list();
read_names(_Reasons, _MajorityWait) -> [].

read_status() ->
    try
        barrel_p2p_coordination:status()
    catch
        %% the application is not running
        error:badarg -> left
    end.

%% `Awaited' has the names that were in an election at each look. Elections that began later are left out.
await_leaders(Awaited, Deadline, #{names := Names} = Facts) ->
    case map_size(Awaited) > 0 andalso erlang:monotonic_time(millisecond) < Deadline of
        true ->
            timer:sleep(?POLL_MS),
            Next = read_facts(),
            await_leaders(maps:with(electing(Next), Awaited), Deadline, Next);
        false ->
            Facts#{names := [Info || #{name := Name} = Info <- Names, is_map_key(Name, Awaited) orelse not is_electing(Info, Facts)]}
    end.

electing(#{names := Names} = Facts) ->
    [Name || #{name := Name} = Info <- Names, is_electing(Info, Facts)].

is_electing(Info, Facts) ->
    case no_leader(Info, Facts) of
        [{Cause, _Node}] -> Cause =:= not_elected orelse Cause =:= not_stopped;
        _ -> false
    end.

%% @doc Evaluates the facts. Names with the same problem share a finding.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{names := Infos} = Facts) ->
    lists:append([
        begin
            Found = [{Problem, Name} || #{name := Name} = Info <- Infos, Problem <- Check(Info, Facts)],
            Groups = maps:groups_from_list(fun({Problem, _}) -> Problem end, fun({_, Name}) -> Name end, Found),
            [finding(Problem, Names) || {Problem, Names} <- lists:sublist(lists:sort(maps:to_list(Groups)), ?MAX_FINDINGS)]
        end
     || Check <- [fun no_leader/2, fun different_quorums/2, fun small_quorum/2]
    ]).

%%%===================================================================
%%% Problems
%%%===================================================================

no_leader(#{leader := #{}}, _Facts) ->
    [];
no_leader(#{candidates := Candidates}, #{node := Own, status := Status} = Facts) ->
    %% only the candidate that ranks first tries to take office
    AllLeading = [Candidate#{status := leading} || Candidate <- Candidates],
    {ok, #{pid := Pid, quorum := Quorum}} = barrel_p2p_leader_election:leader(AllLeading),
    case check_quorum(Quorum, Facts) of
        _ when Status =:= joining orelse Status =:= left, node(Pid) =:= Own -> [Status];
        ok -> not_in_office(node(Pid), Candidates);
        Problem -> [Problem]
    end.

check_quorum(majority, #{voters := #{spare := Spare} = Voters}) when Spare < 0 ->
    {no_quorum, majority, Voters};
check_quorum(Size, #{granting := Granting}) when is_integer(Size), Size > Granting ->
    {no_quorum, Size, Granting};
check_quorum(_Quorum, _Facts) ->
    ok.

not_in_office(First, Candidates) ->
    Stopping = [{StopMs, node(Pid)} || #{status := stopping, stop_ms := StopMs, pid := Pid} <- Candidates],
    case lists:reverse(lists:sort(Stopping)) of
        [] -> [{not_elected, First}];
        [{infinity, Node} | _] -> [{not_stopped, Node}];
        %% a handover with a time limit ends by itself
        [_Limited | _] -> []
    end.

different_quorums(#{candidates := Candidates}, _Facts) ->
    case maps:from_list([{Quorum, node(Pid)} || #{quorum := Quorum, pid := Pid} <- Candidates]) of
        Examples when map_size(Examples) > 1 -> [{different, lists:sublist(lists:sort(maps:to_list(Examples)), ?MAX_NAMES)}];
        _ -> []
    end.

small_quorum(#{candidates := Candidates}, #{members := Members}) ->
    case [Quorum || #{quorum := Quorum} <- Candidates, is_integer(Quorum), 2 * Quorum =< Members] of
        [] -> [];
        Small -> [{small, lists:min(Small), Members}]
    end.

%%%===================================================================
%%% Texts
%%%===================================================================

finding(Problem, Names) ->
    Shown = [format_name(Name) || Name <- lists:sublist(Names, ?MAX_NAMES)],
    More = [io_lib:format(" and ~b more", [length(Names) - ?MAX_NAMES]) || length(Names) > ?MAX_NAMES],
    {Id, Level, What, Remedy} = describe(Problem, [lists:join(", ", Shown), More]),
    barrel_p2p_finding:new(Id, Level, What, Remedy, #{names => Shown, count => length(Names)}).

format_name({ok, Name}) -> barrel_p2p_admin_text:short_term(Name);
format_name(hidden) -> <<"a name that exceeds max_remote_atoms">>.

describe(joining, Names) ->
    {leader_joining, notice, ["there is no leader for ", Names, ", because this node is still joining its contacts"],
        "wait: this node takes office after its first sync"};
describe(left, Names) ->
    {leader_left, warning,
        ["there is no leader for ", Names, ", because this node has left its cluster or is shut out"],
        "if its token has ended, replace that and leave the node running; else run barrel_p2p join NODE"};
describe({no_quorum, majority, Voters}, Names) ->
    {leader_no_quorum, error, ["there is no leader for ", Names, ", which needs a majority"],
        barrel_p2p_doctor_voters:advise(Voters)};
describe({no_quorum, Size, Granting}, Names) ->
    What = io_lib:format(
        "there is no leader for ~ts, because the quorum needs ~b nodes, and the reachable nodes that can grant are ~b",
        [Names, Size, Granting]
    ),
    {leader_no_quorum, error, What,
        "start or reconnect the missing nodes (see barrel_p2p members); if the key voters is set, check "
        "that it matches their names; if the cluster has become smaller for good, lower the quorum of "
        "all candidates"};
describe({not_stopped, Node}, Names) ->
    {leader_not_stopped, warning,
        ["there is no leader for ", Names, ", because the former one on ", barrel_p2p_text:value(Node), " has not stopped its child"],
        "wait for that child or kill it; a shutdown other than infinity limits the wait"};
describe({not_elected, Node}, Names) ->
    {leader_not_elected, error,
        ["there is no leader for ", Names, ": the first candidate, on ", barrel_p2p_text:value(Node), ", does not take office"],
        "check that its node is not frozen and reaches the others with barrel_p2p ping; run barrel_p2p doctor on each node, "
        "because a node that cannot write its map file grants no lease"};
describe({different, Examples}, Names) ->
    Quorums = [[barrel_p2p_text:term(Quorum, 80), " on ", barrel_p2p_text:value(Node)] || {Quorum, Node} <- Examples],
    What = [
        ["the candidates for ", Names, " have different quorums, "],
        ["so two can lead during a netsplit: ", lists:join(", ", Quorums)]
    ],
    {quorums_differ, warning, What,
        "use the same quorum on all nodes: resign and lead again, or restart the singleton"};
describe({small, Quorum, Members}, Names) ->
    {quorum_too_small, warning,
        io_lib:format("the quorum ~b of ~ts is not more than half of the ~b members, so two candidates can hold a lease at once", [
            Quorum, Names, Members
        ]),
        io_lib:format("use quorum => ~b on all nodes, or leave short-lived nodes out of the key voters; "
            "run barrel_p2p forget NODE for a member that will not return", [Members div 2 + 1])}.
