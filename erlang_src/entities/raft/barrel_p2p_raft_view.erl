%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Derives the state of a Raft group from the answers of one survey. Pure.
%%%
%%% A leader counts only if a majority of its voters has answered with its term. No later leader can
%%% then have been elected before the survey began. So an id that its settled members lack has been
%%% removed for good, or was never added.
-module(barrel_p2p_raft_view).

%% API
-export([new/3, status/1, known/1, holders/1, servers/1, health/2, voters/1, split_voters/1]).
-export([spare/1, majority/1, find_successor/1, list_groups/1, require_index/2, list_unaware/1]).

-export_type([view/0, answers/0, known/0]).

-type id() :: barrel_p2p_raft_disk:id().
-type group() :: barrel_p2p_raft_disk:group().
-type answers() :: #{node() => barrel_p2p_raft_local:status() | not_started | unreachable}.
-type known() :: #{group := group() | undefined, servers := [node()]}.
%% `log' is that of the leader, or else the newest one. `rivals' belong to unrelated groups.
-type view() :: #{
    answers := answers(),
    listed := [node()],
    known := known(),
    group := group() | undefined,
    leader := id() | undefined,
    log := barrel_p2p_raft_ra:log() | undefined,
    members := barrel_p2p_raft_ra:members(),
    rivals := [node()]
}.

-define(HAS_HISTORY(Phase), (Phase =:= entering orelse Phase =:= member)).
%% A follower of a busy group is always some entries behind.
-define(MAX_LAG, 512).

%% @doc Evaluates the answers, for a node with this option `servers' and this knowledge.
-spec new(answers(), Listed :: [node()], known()) -> view().
new(Answers, Listed, #{group := Before} = Known) ->
    All = lists:usort(list_groups(Answers) ++ [Before]) -- [undefined],
    Replaced = lists:flatmap(fun erlang:tl/1, All),
    Current = [Group || [Founders | _] = Group <- All, not lists:member(Founders, Replaced)],
    Chosen = choose_group(Before, Current, Answers),
    {Leader, Log} = choose_log(collect_logs(Chosen, Answers)),
    #{
        answers => Answers,
        listed => Listed,
        known => Known,
        group => Chosen,
        leader => Leader,
        log => Log,
        members => read_members(Log),
        rivals => list_rivals(Current -- [Chosen], Log, Answers)
    }.

%% @doc Returns whether the group can serve requests.
-spec status(view()) -> ok | {error, barrel_p2p_raft:unavailable()}.
status(#{leader := {_, _}}) ->
    ok;
status(#{log := #{}} = View) ->
    Voters = voters(View),
    Missing = [Node || {_, Node} = Id <- Voters, not is_present(Id, View)],
    Unaware = [Node || {_, Node} <- list_unaware(View)],
    case length(Voters) - length(Missing) - majority(Voters) of
        Spare when Spare >= length(Unaware) -> {error, no_leader};
        _ when Missing =:= [] -> {error, {not_voting, Unaware}};
        _ -> {error, {no_majority, Missing}}
    end;
status(#{rivals := [_ | _] = Rivals}) ->
    {error, {two_groups, Rivals}};
status(#{answers := Answers, listed := Listed} = View) ->
    Missing = [Node || Node <- list_expected(View), not is_empty(find_answer(Node, View))],
    Witnesses = [Node || {Node, #{} = Status} <- sort(Answers), read_groups(Status) =/= []],
    Differing = [Node || {Node, Status} <- sort(Answers), differs(Node, Status, Listed)],
    #{known := #{group := Known}} = View,
    case {Witnesses, Missing, Differing} of
        %% on an overloaded machine, not even this node may answer
        {[], [_ | _], []} when Known =/= undefined -> {error, {no_majority, Missing}};
        {[], _, []} -> {error, {not_founded, lists:usort(Missing ++ list_silent_witnesses(View))}};
        {[], _, _} -> {error, {servers_differ, Differing}};
        {_, [], _} -> {error, {disks_lost, Witnesses}};
        {_, _, _} -> {error, explain_absence(Missing, View)}
    end.

%% @doc Returns what the node knows after this survey. It does not adopt a group without a leader,
%% which may be a forgotten disk.
-spec known(view()) -> known().
known(#{leader := {_, _}, group := Group, members := Members}) ->
    #{group => Group, servers => lists:usort([Node || {_, Node} <- maps:keys(Members)])};
known(#{known := #{group := Before} = Known, group := Group}) when
    Before =:= undefined; Group =:= undefined; Group =:= Before
->
    Known;
known(#{group := [Founders | _] = Successor}) ->
    #{group => Successor, servers => [Node || {_, Node} <- Founders]}.

%% @doc Returns the answering nodes that have a disk of the group.
-spec holders(view()) -> [node()].
holders(#{group := Group, answers := Answers}) ->
    list_holders(Group, Answers).

%% @doc Describes the members, or the expected servers if none runs.
-spec servers(view()) -> [barrel_p2p_raft:server()].
servers(#{log := undefined} = View) ->
    [describe_expected(Node, View) || Node <- list_expected(View)];
servers(#{members := Members} = View) ->
    [describe_member(Id, View) || Id <- lists:keysort(2, maps:keys(Members))].

%% @doc Returns the health of a member.
-spec health(id(), view()) -> barrel_p2p_raft:health().
health({_, Node} = Id, View) ->
    case find_answer(Node, View) of
        #{failure := Failure} when Failure =/= undefined -> {failed, Failure};
        #{id := Id, log := Log} -> compare_log(Id, Log, View);
        #{id := Id} -> starting;
        #{} -> wiped;
        Silent -> Silent
    end.

%% @doc Returns the members that vote.
-spec voters(#{members := barrel_p2p_raft_ra:members(), _ => _}) -> [id()].
voters(#{members := Members}) ->
    lists:keysort(2, [Id || {Id, #{votes := true}} <- maps:to_list(Members)]).

%% @doc Separates the voters that have caught up and will stay from the others.
-spec split_voters(view()) -> {Reliable :: [id()], Others :: [id()]}.
split_voters(View) ->
    IsReliable = fun({_, Node} = Id) ->
        health(Id, View) =:= ok andalso not has_flag(may_stop, Node, View)
    end,
    lists:partition(IsReliable, voters(View)).

%% @doc Returns the voters that have not got their promotion. Until then `ra' lets them cast no vote.
-spec list_unaware(view()) -> [id()].
list_unaware(#{group := Group, answers := Answers} = View) ->
    Logs = collect_logs(Group, Answers),
    [Id || {Id, Log} <- Logs, lists:member(Id, voters(View) -- voters(Log))].

%% @doc Returns a view in which a server is healthy only if it has written the log up to an index.
-spec require_index(pos_integer(), view()) -> view().
require_index(Index, #{answers := Answers} = View) ->
    HideShortLog = fun
        (_Node, #{log := #{written := Written}} = Status) when Written < Index -> maps:remove(log, Status);
        (_Node, Answer) -> Answer
    end,
    View#{answers := maps:map(HideShortLog, Answers)}.

%% @doc Returns how many voters may fail.
-spec spare(view()) -> integer().
spare(View) ->
    Voters = voters(View),
    length([Id || Id <- Voters, health(Id, View) =:= ok]) - majority(Voters).

%% @doc Returns the size of a majority.
-spec majority(Voters :: list()) -> pos_integer().
majority(Voters) ->
    length(Voters) div 2 + 1.

%% @doc Returns the follower that is best suited to lead next.
-spec find_successor(view()) -> {ok, id()} | error.
find_successor(#{leader := Leader, members := Members} = View) ->
    Suited = [
        {map_get(lag, map_get(Id, Members)), Id}
     || {_, Node} = Id <- voters(View) -- [Leader],
        health(Id, View) =:= ok,
        not has_flag(is_draining, Node, View)
    ],
    case lists:sort(Suited) of
        [{_Lag, Best} | _] -> {ok, Best};
        [] -> error
    end.

%% @doc Returns each group that a node has on its disk or remembers.
-spec list_groups(answers()) -> [group()].
list_groups(Answers) ->
    lists:usort([Group || #{} = Status <- maps:values(Answers), Group <- read_groups(Status)]).

%%%===================================================================
%%% The group and its leader
%%%===================================================================

read_groups(#{known := #{group := Remembered}} = Status) ->
    [Group || [_ | _] = Group <- [Remembered, maps:get(group, Status, undefined)]].

%% A node stays with its group, or follows it to a successor.
choose_group(undefined, Current, Answers) ->
    choose_only([Group || Group <- Current, list_holders(Group, Answers) =/= []], Answers);
choose_group([Founders | _], Current, Answers) ->
    choose_only([Group || Group <- Current, lists:member(Founders, Group)], Answers).

choose_only([Group], _Answers) ->
    Group;
choose_only(Groups, Answers) ->
    case [Group || Group <- Groups, list_leaders(collect_logs(Group, Answers)) =/= []] of
        [Working] -> Working;
        _ -> undefined
    end.

%% A single server that has lost its disk founds a new group if it is alone. Only the memory of its
%% clients shows that later.
list_rivals(Groups, undefined, Answers) ->
    [Node || Group <- Groups, Node <- list_holders(Group, Answers)];
list_rivals(Groups, _Log, Answers) ->
    [Node || {Node, #{} = Status} <- sort(Answers), Groups -- read_groups(Status) =/= Groups].

list_holders(Group, Answers) ->
    [
        Node
     || {Node, #{phase := Phase, group := Own}} <- sort(Answers), ?HAS_HISTORY(Phase), Own =:= Group
    ].

collect_logs(Group, Answers) ->
    [{Id, Log} || #{id := Id, group := Own, log := Log} <- maps:values(Answers), Own =:= Group].

choose_log([]) ->
    {undefined, undefined};
choose_log(Logs) ->
    case list_leaders(Logs) of
        [Leader | _] ->
            Leader;
        [] ->
            {_Last, Newest} = lists:max([{Last, Log} || {_Id, #{last := Last} = Log} <- Logs]),
            {undefined, Newest}
    end.

list_leaders(Logs) ->
    [{Id, Log} || {Id, #{role := leader} = Log} <- Logs, is_confirmed(Log, Logs)].

is_confirmed(#{term := Term} = Log, Logs) ->
    Voters = voters(Log),
    Agreeing = [Id || {Id, #{term := Same}} <- Logs, Same =:= Term, lists:member(Id, Voters)],
    length(Agreeing) >= majority(Voters).

read_members(undefined) -> #{};
read_members(#{members := Members}) -> Members.

%%%===================================================================
%%% Single nodes
%%%===================================================================

list_expected(#{answers := Answers, listed := Listed} = View) ->
    Remembered = [Nodes || #{known := #{servers := Nodes}} <- maps:values(Answers)],
    case lists:usort(lists:append([holders(View) | Remembered])) of
        [] -> Listed;
        Servers -> Servers
    end.

%% Only the other members can tell a single server that it has lost its disk.
list_silent_witnesses(#{listed := [_Single], answers := Answers}) ->
    [Node || {Node, unreachable} <- sort(Answers)];
list_silent_witnesses(#{}) ->
    [].

is_empty(#{phase := blank, failure := undefined}) -> true;
is_empty(#{phase := {agreed, _}, failure := undefined}) -> true;
is_empty(_Other) -> false.

differs(Node, #{listed := Theirs}, Listed) ->
    Theirs =/= Listed andalso lists:member(Node, Theirs ++ Listed);
differs(_Node, _Silent, _Listed) ->
    false.

is_present(Id, View) ->
    lists:member(health(Id, View), [ok, behind, starting]).

%% No server has read its log yet.
explain_absence(Missing, View) ->
    Healths = [Health || #{health := Health} <- servers(View)],
    case lists:usort(Healths) of
        [starting] -> no_leader;
        _ -> {no_majority, Missing}
    end.

compare_log(Id, _Log, #{leader := Leader}) when Leader =:= Id; Leader =:= undefined ->
    ok;
compare_log(Id, Log, #{leader := Leader, log := #{term := Term}, members := Members}) ->
    #{Id := #{lag := Lag}} = Members,
    case Log of
        #{role := follower, leader := Leader, term := Term, members := #{Id := #{votes := true}}} when
            Lag =< ?MAX_LAG, map_get(votes, map_get(Id, Members))
        ->
            ok;
        _ ->
            behind
    end.

describe_member({_, Node} = Id, #{leader := Leader, members := Members} = View) ->
    Role =
        case Members of
            _ when Id =:= Leader -> leader;
            #{Id := #{votes := true}} -> follower;
            #{Id := #{votes := false}} -> learner
        end,
    (describe(Node, Role, health(Id, View), View))#{disk := barrel_p2p_raft_disk:uid(Id)}.

describe_expected(Node, #{answers := Answers} = View) ->
    Role =
        case list_groups(Answers) of
            [] -> founder;
            _ -> follower
        end,
    Health =
        case find_answer(Node, View) of
            #{failure := Failure} when Failure =/= undefined -> {failed, Failure};
            #{} when Role =:= founder -> ok;
            #{phase := Phase} when Phase =:= blank; Phase =:= client -> wiped;
            #{} -> starting;
            Silent -> Silent
        end,
    describe(Node, Role, Health, View).

describe(Node, Role, Health, View) ->
    IsDraining = has_flag(is_draining, Node, View),
    Server = #{
        node => Node, disk => undefined, role => Role, health => Health, is_draining => IsDraining
    },
    case find_answer(Node, View) of
        #{sync_ms := Ms} when is_integer(Ms) -> Server#{sync_ms => Ms};
        _UnmeasuredOrSilent -> Server
    end.

has_flag(Flag, Node, View) ->
    case find_answer(Node, View) of
        #{Flag := IsSet} -> IsSet;
        _Silent -> false
    end.

find_answer(Node, #{answers := Answers}) ->
    maps:get(Node, Answers, unreachable).

sort(Answers) ->
    lists:keysort(1, maps:to_list(Answers)).
