%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Random foundings of a Raft group, on the rule of the steward.
%%%
%%% A survey collects its answers one at a time, so a node acts on old ones. Answers get lost, and
%%% nodes crash and lose their disks. No server of `ra' runs, so no leader can admit a new disk.
-module(barrel_p2p_raft_founding_tests).

-include_lib("eunit/include/eunit.hrl").

-define(UNKNOWN, #{group => undefined, servers => []}).

-record(world, {
    nodes :: [node()],
    disks :: #{node() => map()},
    surveys = #{} :: #{node() => barrel_p2p_raft_view:answers()},
    %% every list of founders that a disk has ever stored
    agreed = [] :: [{Id :: tuple(), Founders :: list()}],
    next_id = 1 :: pos_integer()
}).

a_founding_completes_after_any_crashes_test() ->
    [?assertEqual([all], play_seeds(Nodes, crash)) || Nodes <- [[a], [a, b, c], [a, b, c, d, e]]].

wiped_disks_never_cause_a_second_group_test() ->
    [?assertEqual([all, some], play_seeds(Nodes, wipe)) || Nodes <- [[a, b, c], [a, b, c, d, e]]].

play_seeds(Nodes, Fault) ->
    lists:usort([play_seed(Seed, Nodes, Fault) || Seed <- lists:seq(1, 500)]).

play_seed(Seed, Nodes, Fault) ->
    _ = rand:seed(exsss, Seed),
    New = #world{nodes = Nodes, disks = maps:from_keys(Nodes, #{phase => client})},
    Act = fun(_, World) -> act(choose_action(Fault), pick(Nodes), World) end,
    try
        Disturbed = lists:foldl(Act, New, lists:seq(1, rand:uniform(100 * length(Nodes)))),
        check_outcome(heal(Disturbed))
    catch
        error:Reason:Stack -> erlang:raise(error, {{seed, Seed, Nodes}, Reason}, Stack)
    end.

choose_action(Fault) ->
    case rand:uniform(100) of
        1 -> Fault;
        2 -> crash;
        N when N =< 6 -> lose_answer;
        _ -> advance
    end.

heal(#world{nodes = Nodes} = World) ->
    Turns = lists:append(lists:duplicate(8 * (length(Nodes) + 1), Nodes)),
    lists:foldl(fun(Node, Acc) -> act(advance, Node, Acc) end, World, Turns).

%% Exactly the founders that still have their disks are members.
check_outcome(#world{disks = Disks} = World) ->
    [[Founders]] = list_groups(World),
    Kept = [Id || #{id := Id} <- maps:values(Disks), lists:member(Id, Founders)],
    ?assertEqual(Kept, [Id || #{id := Id, phase := member} <- maps:values(Disks)]),
    case Founders -- Kept of
        [] -> all;
        _ -> some
    end.

%%%===================================================================
%%% One node
%%%===================================================================

act(crash, Node, #world{surveys = Surveys} = World) ->
    World#world{surveys = maps:remove(Node, Surveys)};
act(wipe, Node, World) ->
    write(Node, #{phase => client}, act(crash, Node, World));
act(Action, Node, #world{nodes = Nodes, disks = Disks, surveys = Surveys} = World) ->
    #{Node := Disk} = Disks,
    Answers = maps:get(Node, Surveys, #{}),
    case Nodes -- maps:keys(Answers) of
        [] ->
            View = barrel_p2p_raft_view:new(Answers, Nodes, known(Disk)),
            Step = barrel_p2p_raft_rule:next_step(Node, Disk, View),
            take_step(Step, Node, Disk, World#world{surveys = maps:remove(Node, Surveys)});
        Pending ->
            Asked = pick(Pending),
            World#world{surveys = Surveys#{Node => Answers#{Asked => answer(Action, Asked, World)}}}
    end.

take_step(wait, _Node, _Disk, World) ->
    World;
take_step(create_id, Node, #{phase := client}, #world{next_id = Number} = World) ->
    Blank = maps:merge(?UNKNOWN, #{id => {Number, Node}, phase => blank}),
    write(Node, Blank, World#world{next_id = Number + 1});
take_step({agree, Founders}, Node, #{id := Id, group := undefined} = Disk, World) ->
    Agreed = [{Id, Founders} | World#world.agreed],
    write(Node, Disk#{phase := {agreed, Founders}}, World#world{agreed = Agreed});
take_step({enter, [Founders] = Group}, Node, Disk, #world{nodes = Nodes, agreed = Agreed} = World) ->
    ?assertEqual(Nodes, [Of || {_, Of} <- Founders]),
    ?assert(lists:member(map_get(id, Disk), Founders)),
    ?assertEqual([], [{Id, Founders} || Id <- Founders] -- Agreed),
    ?assertEqual([], list_groups(World) -- [Group]),
    write(Node, Disk#{phase := entering, group := Group, servers := Nodes}, World);
take_step(run, Node, #{group := [_]} = Disk, World) ->
    write(Node, Disk#{phase := member}, World).

answer(lose_answer, _Node, _World) ->
    pick([unreachable, not_started]);
answer(advance, Node, #world{nodes = Nodes, disks = Disks}) ->
    #{Node := Disk} = Disks,
    Status = maps:remove(servers, Disk),
    Status#{
        listed => Nodes,
        known => known(Disk),
        failure => undefined,
        sees_leader => false,
        is_draining => false,
        may_stop => false
    }.

known(Disk) ->
    maps:merge(?UNKNOWN, maps:with([group, servers], Disk)).

write(Node, Disk, #world{disks = Disks} = World) ->
    World#world{disks = Disks#{Node := Disk}}.

list_groups(#world{disks = Disks}) ->
    lists:usort([Group || #{group := [_] = Group} <- maps:values(Disks)]).

pick(List) ->
    lists:nth(rand:uniform(length(List)), List).
