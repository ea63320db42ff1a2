%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What a node does next for its Raft group, from the phase of its disk and one survey. Pure.
%%%
%%% <pre>
%%%          listed, or            all listed disks          all founders have
%%%          a member's name       have no history           stored the same list     ra has a log
%%% client ---------------> blank -----------------> agreed ---------------> entering -------> member
%%%                         ^   |                                               ^                |
%%%                         |   +---------- the leader has added this id -------+                |
%%%                         +------- with a new id: removed, or the group has a successor -------+
%%% </pre>
%%%
%%% Each phase is on disk before another node sees it, and no step depends on time. A disk votes only
%%% from `entering' on. Until then it may agree to another list, as after the wipe of a founder. That
%%% list cannot complete if a founder has entered with the first one, which the others then follow.
-module(barrel_p2p_raft_rule).

%% API
-export([next_step/3, next_duty/2, check_removal/2, check_stop/2, check_recovery/3, readiness/3]).

-export_type([step/0, duty/0, readiness/0]).

-type id() :: barrel_p2p_raft_disk:id().
-type view() :: barrel_p2p_raft_view:view().
-type disk() :: barrel_p2p_raft_disk:disk() | #{phase := client | unreadable}.
-type step() ::
    wait
    | create_id
    | {agree, Founders :: [id()]}
    | {enter, barrel_p2p_raft_disk:group()}
    | run
    | {retire, removed | replaced}.
-type duty() :: none | elect | write | {add | remove | transfer, id()}.
%% `ready' lasts as long as the id. A node that is `unaffected' is no server yet.
-type readiness() :: ready | unaffected | {waits, barrel_p2p_raft_health:wait()}.

%% @doc Returns the next step for the disk of a node.
-spec next_step(node(), disk(), view()) -> step().
next_step(_Node, #{phase := unreadable}, _View) ->
    wait;
next_step(Node, #{phase := client}, #{listed := Listed} = View) ->
    case lists:member(Node, Listed) orelse list_ids(Node, View) =/= [] of
        true -> create_id;
        false -> wait
    end;
next_step(_Node, #{phase := Phase} = Disk, View) when Phase =:= entering; Phase =:= member ->
    step_of_member(Disk, View);
next_step(Node, #{id := {_, OtherName}}, _View) when OtherName =/= Node ->
    create_id;
next_step(Node, Disk, #{group := undefined, listed := Listed} = View) ->
    case {barrel_p2p_raft_view:status(View), lists:member(Node, Listed)} of
        {{error, {not_founded, []}}, true} -> step_of_founder(Disk, View);
        _ -> wait
    end;
next_step(_Node, #{id := Id}, #{group := [Founders | _] = Group} = View) ->
    case lists:member(Id, Founders) orelse find_membership(Id, View) =:= member of
        true -> {enter, Group};
        false -> wait
    end.

step_of_member(#{id := Id, group := Group}, #{group := Group} = View) ->
    case find_membership(Id, View) of
        none -> {retire, removed};
        _ -> run
    end;
step_of_member(#{group := [Founders | _]}, #{answers := Answers}) ->
    Replaced = lists:flatmap(fun erlang:tl/1, barrel_p2p_raft_view:list_groups(Answers)),
    case lists:member(Founders, Replaced) of
        true -> {retire, replaced};
        false -> run
    end.

step_of_founder(#{phase := Phase}, #{listed := Listed, answers := Answers}) ->
    Statuses = [map_get(Node, Answers) || Node <- Listed],
    Founders = [Id || #{id := Id} <- Statuses],
    HaveTheirNames = [Node || {_, Node} <- Founders] =:= Listed,
    case {Phase, lists:usort([Theirs || #{phase := Theirs} <- Statuses])} of
        _ when not HaveTheirNames -> wait;
        {{agreed, Founders}, [{agreed, Founders}]} -> {enter, [Founders]};
        {{agreed, Founders}, _} -> wait;
        _ -> {agree, Founders}
    end.

find_membership(Id, #{leader := {_, _}, log := #{is_settled := true}, members := Members}) ->
    case is_map_key(Id, Members) of
        true -> member;
        false -> none
    end;
find_membership(_Id, _View) ->
    unknown.

list_ids(Node, #{members := Members}) ->
    [Id || {_, Of} = Id <- maps:keys(Members), Of =:= Node].

%% @doc Returns what a running server does for its group.
%%
%% The leader replaces the id of a wiped disk. It adds the new one first, because a node without an id
%% in the group counts as removed. `ra' promotes a learner only when that confirms a `write'.
-spec next_duty(id(), view()) -> duty().
next_duty(Id, #{leader := Id, members := Members} = View) ->
    Repairs = lists:flatmap(fun(Member) -> list_repairs(Member, View) end, maps:keys(Members)),
    HasLearner = length(barrel_p2p_raft_view:voters(View)) < map_size(Members),
    case {plan_transfer(View), Repairs} of
        {{ok, Successor}, _} -> {transfer, Successor};
        {error, [Repair | _]} -> Repair;
        {error, []} when HasLearner -> write;
        {error, []} -> none
    end;
%% Two servers that only lack their link would otherwise take the leadership from each other in turn.
next_duty({_, Node}, #{answers := Answers} = View) ->
    Others = maps:values(maps:remove(Node, Answers)),
    case {barrel_p2p_raft_view:status(View), [Log || #{sees_leader := true, log := Log} <- Others]} of
        {{error, no_leader}, []} -> elect;
        _ -> none
    end.

plan_transfer(#{leader := {_, Node}, answers := Answers} = View) ->
    case Answers of
        #{Node := #{is_draining := true}} -> barrel_p2p_raft_view:find_successor(View);
        _ -> error
    end.

list_repairs({_, Node} = Member, #{answers := Answers, members := Members}) ->
    case maps:get(Node, Answers, unreachable) of
        #{id := Member} -> [];
        #{id := {_, Node} = New} when is_map_key(New, Members) -> [{remove, Member}];
        #{id := {_, Node} = New, phase := blank} -> [{add, New}];
        #{id := {_, Node} = New, phase := {agreed, _}} -> [{add, New}];
        _ -> []
    end.

%% @doc Returns the next duty of the leader for the removal of a node, if the others have a majority.
-spec check_removal(node(), view()) -> {ok, duty()} | {error, barrel_p2p_raft:reason()}.
check_removal(Node, #{leader := Leader} = View) ->
    Ids = list_ids(Node, View),
    Voters = barrel_p2p_raft_view:voters(View),
    {Reliable, Others} = barrel_p2p_raft_view:split_voters(View),
    Staying = Voters -- Ids,
    HasMajority = length(Reliable -- Ids) >= barrel_p2p_raft_view:majority(Staying),
    case {Ids -- [Leader], Reliable -- Ids} of
        _ when Ids =:= [] -> {ok, none};
        _ when Staying =:= [] -> {error, last_server};
        _ when not HasMajority -> {error, {needed_for_majority, to_nodes(Others -- Ids)}};
        {[Follower | _], _} -> {ok, {remove, Follower}};
        {[], [Successor | _]} -> {ok, {transfer, Successor}}
    end.

%% @doc Checks that the group goes on without a running server. A group of one cannot, and may stop.
-spec check_stop(id(), view()) -> ok | {error, barrel_p2p_raft:reason()}.
check_stop(Id, #{leader := Leader} = View) ->
    Voters = barrel_p2p_raft_view:voters(View),
    %% a learner may get its vote before it stops
    Needed = barrel_p2p_raft_view:majority(lists:usort([Id | Voters])),
    {Reliable, Others} = barrel_p2p_raft_view:split_voters(View),
    HasMajority = length(Reliable -- [Id]) >= Needed,
    case Voters of
        [Id] -> ok;
        _ when Leader =:= undefined -> barrel_p2p_raft_view:status(View);
        _ when not HasMajority -> {error, {needed_for_majority, to_nodes(Others -- [Id])}};
        _ -> ok
    end.

%% @doc Checks that a recovery from the log of this server is needed, and loses no more than it must.
%% Another server that is busy or starts has not shown its log, which may be newer.
-spec check_recovery(id(), barrel_p2p_raft_ra:log(), view()) -> ok | {error, barrel_p2p_raft:reason()}.
check_recovery(OwnId, #{last := Own}, #{answers := Answers} = View) ->
    Voters = barrel_p2p_raft_view:voters(View),
    Healths = [barrel_p2p_raft_view:health(Id, View) || Id <- Voters -- barrel_p2p_raft_view:list_unaware(View)],
    Present = [Health || Health <- Healths, lists:member(Health, [ok, behind, starting])],
    Holders = maps:with(barrel_p2p_raft_view:holders(View), Answers),
    Newer = [{Last, Node} || {Node, #{log := #{last := Last}}} <- maps:to_list(Holders), Last > Own],
    Unread = [Id || Id <- Voters -- [OwnId], barrel_p2p_raft_view:health(Id, View) =:= starting],
    case length(Present) >= barrel_p2p_raft_view:majority(Voters) of
        true -> {error, has_majority};
        false when Newer =/= [] -> {error, {newer_log, element(2, lists:max(Newer))}};
        false when Unread =/= [] -> {error, timeout};
        false -> ok
    end.

%% @doc Returns whether the group keeps a node from being ready, which has not caught up yet.
-spec readiness(node(), disk(), view()) -> readiness().
readiness(Node, Disk, View) ->
    Servers = barrel_p2p_raft_view:servers(View),
    Own = [Health || #{node := Of, health := Health} <- Servers, Of =:= Node],
    case {barrel_p2p_raft_view:status(View), Own, Disk} of
        {ok, [ok], _} -> ready;
        {ok, [], _} -> unaffected;
        {ok, _, _} -> {waits, catching_up};
        {{error, {not_founded, _}}, _, _} -> unaffected;
        {{error, {servers_differ, _}}, _, _} -> unaffected;
        {{error, _}, [], #{phase := Phase}} when Phase =/= member -> unaffected;
        {{error, Reason}, _, _} -> {waits, Reason}
    end.

to_nodes(Ids) ->
    lists:usort([Node || {_, Node} <- Ids]).
