%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Process groups on real nodes, more than fit an active view.
%%%
%%% The cases of the group `six' share one cluster and leave it whole. Each uses a group of its own name. An
%%% <em>observer</em> is a process that never reads its mailbox, so a case can compare all that it has received.
-module(groups_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, groups/0, suite/0, init_per_group/2, end_per_group/2]).
-export([
    every_node_sees_each_change_once_without_a_channel/1,
    every_node_sees_a_burst_in_its_order/1,
    the_tree_reaches_each_member_once_without_a_channel/1,
    direct_messages_keep_their_order/1,
    a_restarted_scope_loses_only_its_own_members/1,
    members_of_a_draining_node_are_hidden_from_others/1,
    a_publisher_waits_for_a_scope_that_is_behind/1,
    publish_reaches_the_members_of_a_draining_node/1,
    members_return_after_a_leave_and_a_gossip_restart/1,
    members_of_a_paused_node_leave_and_return/1,
    changes_during_a_partition_merge_after_healing/1,
    members_of_a_killed_node_stay_gone/1,
    many_memberships_reach_every_node/1,
    a_publisher_does_not_wait_for_a_paused_node/1,
    publish_reaches_an_unreachable_node_while_its_channel_lives/1,
    a_renamed_node_publishes_its_members_again/1,
    a_change_precedes_the_next_message_in_a_full_mesh/1,
    an_announced_join_ends_without_gossip/1,
    a_node_that_closes_idle_channels_announces_nothing/1
]).

-import(six_nodes, [run/3, await_equal/4]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(PG, barrel_p2p_pg).
%% Deadline for a change, including the detection of a failure on a loaded machine.
-define(WAIT_MS, 120000).

suite() ->
    [prove:timetrap(5, 15)].

all() ->
    [
        {group, six},
        a_publisher_does_not_wait_for_a_paused_node,
        publish_reaches_an_unreachable_node_while_its_channel_lives,
        a_renamed_node_publishes_its_members_again,
        a_change_precedes_the_next_message_in_a_full_mesh,
        an_announced_join_ends_without_gossip,
        a_node_that_closes_idle_channels_announces_nothing
    ].

groups() ->
    [
        {six, [sequence], [
            every_node_sees_each_change_once_without_a_channel,
            every_node_sees_a_burst_in_its_order,
            the_tree_reaches_each_member_once_without_a_channel,
            direct_messages_keep_their_order,
            a_publisher_waits_for_a_scope_that_is_behind,
            a_restarted_scope_loses_only_its_own_members,
            members_of_a_draining_node_are_hidden_from_others,
            publish_reaches_the_members_of_a_draining_node,
            members_return_after_a_leave_and_a_gossip_restart,
            members_of_a_paused_node_leave_and_return,
            changes_during_a_partition_merge_after_healing,
            members_of_a_killed_node_stay_gone,
            many_memberships_reach_every_node
        ]}
    ].

init_per_group(six, Before) ->
    Config = six_nodes:start(Before, [{probe_period_ms, 1000}]),
    _ = [{ok, _} = run(Config, Node, fun() -> ?PG:start(pg) end) || Node <- ?config(nodes, Config)],
    Config.

end_per_group(_Group, _Config) ->
    ok.

%%%===================================================================
%%% Six nodes
%%%===================================================================

every_node_sees_each_change_once_without_a_channel(Config) ->
    Group = ?FUNCTION_NAME,
    [A, B | _] = Nodes = ?config(nodes, Config),
    Monitors = [monitor_group(Config, Node, Group) || Node <- Nodes],
    [Twice, Other] = [observer(Config, Node) || Node <- [A, B]],
    Steps = [
        {A, fun() -> ?PG:join(Group, Twice) end, [Twice]},
        {A, fun() -> ?PG:join(Group, Twice) end, [Twice, Twice]},
        {B, fun() -> ?PG:join(Group, Other) end, [Twice, Twice, Other]},
        {A, fun() -> ?PG:leave(Group, Twice) end, [Twice, Other]},
        {B, fun() -> exit(Other, kill) end, [Twice]}
    ],
    _ = [
        begin
            _ = run(Config, Node, Step),
            await_members(Config, Nodes, Group, Members)
        end
     || {Node, Step, Members} <- Steps
    ],
    Events = [{join, Twice}, {join, Twice}, {join, Other}, {leave, Twice}, {leave, Other}],
    _ = [?assertEqual(Events, events(Config, Monitor)) || Monitor <- Monitors],
    _ = [?assertEqual({[], []}, run(Config, Node, fun() -> {nodes(), barrel_p2p:list_services()} end)) || Node <- Nodes].

%% Each process leaves after the next one has joined.
every_node_sees_a_burst_in_its_order(Config) ->
    Group = ?FUNCTION_NAME,
    [A | _] = Nodes = ?config(nodes, Config),
    Monitors = [monitor_group(Config, Node, Group) || Node <- Nodes],
    Pids = run(Config, A, fun() -> [spawn(timer, sleep, [infinity]) || _ <- lists:seq(1, 1000)] end),
    Handovers = [[{join, New}, {leave, Old}] || {Old, New} <- lists:zip(lists:droplast(Pids), tl(Pids))],
    Changes = [{join, hd(Pids)} | lists:append(Handovers)],
    _ = run(Config, A, fun() -> [ok = ?PG:Verb(Group, Pid) || {Verb, Pid} <- Changes] end),
    await_members(Config, Nodes, Group, [lists:last(Pids)]),
    _ = [?assertEqual(Changes, events(Config, Monitor)) || Monitor <- Monitors].

the_tree_reaches_each_member_once_without_a_channel(Config) ->
    Group = ?FUNCTION_NAME,
    [A | Others] = Nodes = ?config(nodes, Config),
    Members = join_all(Config, Others, Group),
    Numbers = lists:seq(1, 100),
    _ = run(Config, A, fun() -> [ok = ?PG:publish(pg, Group, Number, #{via => tree}) || Number <- Numbers] end),
    _ = [await_equal(Config, node(Pid), fun() -> lists:sort(mailbox(Pid)) end, Numbers) || Pid <- Members],
    %% fragments need the tags of the receivers
    await_equal(Config, A, fun() -> [Node || Node <- Others, barrel_p2p_member_tags:lookup(Node) =:= #{}] end, []),
    Large = binary:copy(<<"0123456789A">>, 30000),
    ok = run(Config, A, fun() -> ?PG:publish(pg, Group, Large, #{via => prefer_tree}) end),
    _ = [await_equal(Config, node(Pid), fun() -> lists:sort(mailbox(Pid)) =:= Numbers ++ [Large] end, true) || Pid <- Members],
    _ = [?assertEqual([], run(Config, Node, fun erlang:nodes/0)) || Node <- Nodes].

direct_messages_keep_their_order(Config) ->
    Group = ?FUNCTION_NAME,
    [A, B, C | _] = ?config(nodes, Config),
    Members = join_all(Config, [A, B, B, C], Group),
    %% the first messages wait for the channels, and one is too large for the tree
    Messages = lists:seq(1, 500) ++ [<<0:200000/unit:8>> | lists:seq(501, 1000)],
    _ = run(Config, A, fun() -> [ok = ?PG:publish(Group, Message) || Message <- Messages] end),
    _ = [await_equal(Config, node(Pid), fun() -> mailbox(Pid) end, Messages) || Pid <- Members],
    ?assertEqual([B, C], lists:sort(run(Config, A, fun erlang:nodes/0))).

%% The window is filled by deliveries, and then by bytes. The wait ends when the scope continues, or exits.
a_publisher_waits_for_a_scope_that_is_behind(Config) ->
    Group = ?FUNCTION_NAME,
    [A, B | _] = ?config(nodes, Config),
    {Scope, Member} = {barrel_p2p_pg_scope:name(pg), observer(Config, B)},
    Members = lists:duplicate(1000, Member),
    ok = run(Config, B, fun() -> ?PG:join(Group, Members) end),
    await_members(Config, [A], Group, Members),
    Stall = fun(Message) ->
        ok = run(Config, B, fun() -> sys:suspend(Scope) end),
        Tracer = run(Config, A, fun() -> spawn(timer, sleep, [infinity]) end),
        Publish = fun() ->
            1 = erlang:trace(self(), true, [procs, {tracer, Tracer}]),
            [ok = ?PG:publish(Group, Message) || _ <- lists:seq(1, 100)]
        end,
        Publisher = run(Config, A, fun() -> spawn(Publish) end),
        %% Later messages are allowed if the machine is so busy that the node seems silent.
        Split = fun() ->
            Proxies = [Pid || {trace, _, spawn, Pid, _} <- erpc:call(A, fun() -> mailbox(Tracer) end)],
            IsBefore = fun
                ({'$gen_call', {Pid, _}, _}) -> not lists:member(Pid, Proxies);
                (_Other) -> true
            end,
            lists:splitwith(IsBefore, mailbox(whereis(Scope)))
        end,
        await_equal(Config, B, fun() -> element(2, Split()) =/= [] end, true),
        {Publisher, run(Config, B, fun() -> length([1 || {publish, _, _} <- element(1, Split())]) end)}
    end,
    {First, Small} = Stall(small),
    ?assert(Small =< 66, Small),
    ok = run(Config, B, fun() -> sys:resume(Scope) end),
    await_equal(Config, B, fun() -> process_info(Member, message_queue_len) end, {message_queue_len, 100000}),
    await_equal(Config, A, fun() -> is_process_alive(First) end, false),
    {Second, Large} = Stall(<<0:(1 bsl 20)/unit:8>>),
    ?assert(Large =< 8, Large),
    {ok, _} = run(Config, B, fun() -> ok = test_groups:kill(whereis(Scope)), ?PG:start(pg) end),
    await_equal(Config, A, fun() -> is_process_alive(Second) end, false).

a_restarted_scope_loses_only_its_own_members(Config) ->
    Group = ?FUNCTION_NAME,
    [A | _] = Nodes = ?config(nodes, Config),
    [Own | Others] = join_all(Config, Nodes, Group),
    AtStart = run(Config, A, fun() ->
        ok = gen_server:stop(barrel_p2p_pg_scope:name(pg), {shutdown, crash}, infinity),
        {ok, _} = ?PG:start(pg),
        ?PG:get_members(Group)
    end),
    ?assertEqual(lists:sort(Others), lists:sort(AtStart)),
    await_members(Config, Nodes, Group, Others),
    ok = run(Config, A, fun() -> ?PG:join(Group, Own) end),
    await_members(Config, Nodes, Group, [Own | Others]).

members_of_a_draining_node_are_hidden_from_others(Config) ->
    Group = ?FUNCTION_NAME,
    [A, B | _] = Nodes = ?config(nodes, Config),
    [Early, Other] = join_all(Config, [A, B], Group),
    {ok, _} = run(Config, A, fun() -> barrel_p2p:drain(#{timeout => ?WAIT_MS}) end),
    Late = observer(Config, A),
    ok = run(Config, A, fun() -> ?PG:join(Group, Late) end),
    await_members(Config, tl(Nodes), Group, [Other]),
    await_members(Config, [A], Group, [Early, Late, Other]),
    await_equal(Config, B, fun() -> ?PG:which_nodes(pg, Group) end, [A]),
    ok = run(Config, B, fun() -> ?PG:publish(pg, Group, news, #{via => tree}) end),
    await_equal(Config, A, fun() -> mailbox(Late) end, [news]),
    ok = run(Config, A, fun barrel_p2p_drain:cancel/0),
    await_members(Config, Nodes, Group, [Early, Late, Other]).

%% One node publishes all the time. Another one opens its channel during the drain.
publish_reaches_the_members_of_a_draining_node(Config) ->
    Group = ?FUNCTION_NAME,
    [_, _, _, Draining, Steady, Late] = Nodes = ?config(nodes, Config),
    [Member] = join_all(Config, [Draining], Group),
    Monitor = monitor_group(Config, Steady, Group),
    Publisher = run(Config, Steady, fun() -> spawn(fun() -> publish_numbers(Group, 1) end) end),
    await_equal(Config, Draining, fun() -> mailbox(Member) =/= [] end, true),
    {ok, _} = run(Config, Draining, fun() -> barrel_p2p:drain(#{timeout => ?WAIT_MS}) end),
    await_members(Config, Nodes -- [Draining], Group, []),
    ?assertNot(lists:member(Draining, run(Config, Late, fun erlang:nodes/0))),
    ok = run(Config, Late, fun() -> ?PG:publish(Group, late) end),
    await_equal(Config, Draining, fun() -> lists:member(late, mailbox(Member)) end, true),
    ok = run(Config, Draining, fun barrel_p2p:undrain/0),
    await_members(Config, Nodes, Group, [Member]),
    Last = run(Config, Steady, fun() -> Publisher ! {stop, self()}, receive {Publisher, Number} -> Number end end),
    await_equal(Config, Draining, fun() -> mailbox(Member) -- [late] end, lists:seq(1, Last)),
    ?assertEqual([{leave, Member}, {join, Member}], events(Config, Monitor)),
    %% no withdrawn membership remains
    ok = run(Config, Draining, fun() -> ?PG:leave(Group, Member) end),
    await_equal(Config, Steady, fun() -> ets:lookup(barrel_p2p_pg_scope:name(pg), Group) end, []).

publish_numbers(Group, Number) ->
    ok = ?PG:publish(Group, Number),
    receive
        {stop, From} -> From ! {self(), Number}
    after 1 -> publish_numbers(Group, Number + 1)
    end.

members_return_after_a_leave_and_a_gossip_restart(Config) ->
    Group = ?FUNCTION_NAME,
    [A, B | _] = Nodes = ?config(nodes, Config),
    [Own | Others] = Members = join_all(Config, Nodes, Group),
    ok = run(Config, A, fun barrel_p2p:leave/0),
    await_members(Config, [A], Group, [Own]),
    await_members(Config, tl(Nodes), Group, Others),
    ok = run(Config, A, fun() -> barrel_p2p:join(B, #{await => ?WAIT_MS}) end),
    await_members(Config, Nodes, Group, Members),
    _ = lists:foldl(
        fun(Restart, Before) ->
            _ = run(Config, A, Restart),
            %% only the new gossip node has this member, so the others must have its whole log
            Added = observer(Config, A),
            ok = run(Config, A, fun() -> ?PG:join(Group, Added) end),
            await_members(Config, Nodes, Group, [Added | Before]),
            [Added | Before]
        end,
        Members,
        [fun() -> exit(whereis(barrel_p2p_entries), kill) end, fun() -> {ok, _} = barrel_p2p_rotate:rotate_identity() end]
    ).

members_of_a_paused_node_leave_and_return(Config) ->
    Group = ?FUNCTION_NAME,
    [A, B | _] = Nodes = ?config(nodes, Config),
    [Paused, Other] = join_all(Config, [B, A], Group),
    Monitor = monitor_group(Config, A, Group),
    ok = ?CLUSTER:suspend_node(?config(cluster, Config), B),
    await_members(Config, Nodes -- [B], Group, [Other]),
    ok = ?CLUSTER:resume_node(?config(cluster, Config), B),
    await_members(Config, Nodes, Group, [Paused, Other]),
    ?assertEqual([{leave, Paused}, {join, Paused}], events(Config, Monitor)).

changes_during_a_partition_merge_after_healing(Config) ->
    Group = ?FUNCTION_NAME,
    Nodes = ?config(nodes, Config),
    Members = join_all(Config, Nodes, Group),
    Monitors = [monitor_group(Config, Node, Group) || Node <- Nodes],
    Sides = tuple_to_list(lists:split(3, Nodes)),
    ok = ?CLUSTER:partition(?config(cluster, Config), Sides),
    Merged = lists:append([
        begin
            [Leaving | Staying] = [Pid || Pid <- Members, lists:member(node(Pid), Side)],
            Joining = observer(Config, hd(Side)),
            ok = run(Config, hd(Side), fun() -> ok = ?PG:leave(Group, Leaving), ?PG:join(Group, Joining) end),
            await_members(Config, Side, Group, [Joining | Staying]),
            [Joining | Staying]
        end
     || Side <- Sides
    ]),
    ok = ?CLUSTER:heal(?config(cluster, Config)),
    await_members(Config, Nodes, Group, Merged),
    _ = [?assertEqual(lists:sort(Merged), lists:sort(replay(events(Config, Monitor), Members))) || Monitor <- Monitors].

members_of_a_killed_node_stay_gone(Config) ->
    Group = ?FUNCTION_NAME,
    Cluster = ?config(cluster, Config),
    [A | Survivors] = Nodes = ?config(nodes, Config),
    [_ | Others] = join_all(Config, Nodes, Group),
    ok = ?CLUSTER:kill_node(Cluster, A),
    await_members(Config, Survivors, Group, Others),
    ok = ?CLUSTER:restart_node(Cluster, A),
    ok = ?CLUSTER:await_members(Cluster, ?WAIT_MS),
    {ok, _} = run(Config, A, fun() -> ?PG:start(pg) end),
    New = observer(Config, A),
    ok = run(Config, A, fun() -> ?PG:join(Group, New) end),
    await_members(Config, Nodes, Group, [New | Others]).

%% In `make prove': 100,000 memberships of 1,000 groups on three nodes.
many_memberships_reach_every_node(Config) ->
    Nodes = lists:sublist(?config(nodes, Config), 3),
    {Groups, PerGroup} = {prove:rounds(30, 1000), 100},
    Sizes = fun() ->
        Found = [length(?PG:get_members(many, Group)) || Group <- ?PG:which_groups(many)],
        {length(Found), lists:usort(Found)}
    end,
    prove:check("memberships of groups", Groups * PerGroup, fun() ->
        _ = [{ok, _} = run(Config, Node, fun() -> ?PG:start(many) end) || Node <- Nodes],
        Holders = cluster:parallel([
            fun() -> run(Config, Node, fun() -> join_many(Groups, length(lists:seq(First, PerGroup, 3))) end) end
         || {First, Node} <- lists:enumerate(Nodes)
        ]),
        _ = [await_equal(Config, Node, Sizes, {Groups, [PerGroup]}) || Node <- Nodes],
        _ = [run(Config, node(Holder), fun() -> exit(Holder, kill) end) || Holder <- Holders],
        _ = [await_equal(Config, Node, Sizes, {0, []}) || Node <- Nodes],
        {0, []}
    end).

%% Runs on a node. Each of `Count' processes joins all groups. They are linked to the returned process.
join_many(Groups, Count) ->
    Caller = self(),
    Member = fun() ->
        _ = [ok = ?PG:join(many, {group, Number}, self()) || Number <- lists:seq(1, Groups)],
        Caller ! {joined, self()},
        timer:sleep(infinity)
    end,
    {Holder, Monitor} = spawn_monitor(fun() -> [spawn_link(Member) || _ <- lists:seq(1, Count)], timer:sleep(infinity) end),
    _ = [
        receive
            {joined, _} -> ok;
            {'DOWN', Monitor, process, Holder, Reason} -> error(Reason)
        end
     || _ <- lists:seq(1, Count)
    ],
    Holder.

%%%===================================================================
%%% Other clusters
%%%===================================================================

%% The link outlasts the case, so no `nodedown' ends a wait. The messages are three windows.
a_publisher_does_not_wait_for_a_paused_node(Config) ->
    Cluster = cluster:start_joined(Config, 2, [{idle_timeout_ms, 600000}, {suspect_timeout_ms, 600000}]),
    [A, B] = Nodes = ?CLUSTER:nodes(Cluster),
    Two = [{cluster, Cluster}, {nodes, Nodes} | Config],
    _ = [{ok, _} = run(Two, Node, fun() -> ?PG:start(pg) end) || Node <- Nodes],
    Member = observer(Two, B),
    Members = lists:duplicate(1000, Member),
    ok = run(Two, B, fun() -> ?PG:join(group, Members) end),
    await_members(Two, [A], group, Members),
    pong = run(Two, A, fun() -> net_adm:ping(B) end),
    ok = ?CLUSTER:suspend_node(Cluster, B),
    ?assertEqual([B], run(Two, A, fun() -> _ = [ok = ?PG:publish(group, N) || N <- lists:seq(1, 200)], nodes() end)),
    ok = ?CLUSTER:resume_node(Cluster, B),
    await_equal(Two, B, fun() -> process_info(Member, message_queue_len) end, {message_queue_len, 200000}).

publish_reaches_an_unreachable_node_while_its_channel_lives(Config) ->
    [A, B] = start_connected(Config, [{net_ticktime, 600}]),
    Member = cluster:call(B, erlang, spawn, [timer, sleep, [infinity]]),
    Await = fun(Group, Members, Nodes) ->
        Read = fun() -> {?PG:get_members(Group), ?PG:which_nodes(pg, Group)} end,
        cluster:await_equal(A, Read, {Members, Nodes}, ?WAIT_MS)
    end,
    WhilePaused = fun(Group, Fun) ->
        ok = cluster:call(B, ?PG, join, [Group, Member]),
        Await(Group, [Member], [B]),
        ok = cluster:signal(B, "STOP"),
        try
            cluster:await_equal(A, {barrel_p2p, members, []}, [A], ?WAIT_MS),
            Await(Group, [], [B]),
            Fun()
        after
            cluster:signal(B, "CONT")
        end
    end,
    WhilePaused(first, fun() -> ok = cluster:call(A, ?PG, publish, [first, paused]) end),
    Await(first, [Member], [B]),
    cluster:await_equal(B, fun() -> mailbox(Member) end, [paused], ?WAIT_MS),

    %% a scope that exits writes no leave notes
    ok = cluster:call(B, gen_server, stop, [barrel_p2p_pg_scope:name(pg)]),
    Await(first, [], []),
    {ok, _} = cluster:call(B, ?PG, start, [pg]),

    %% a full channel holds no publisher back, and a closed one ends the sending
    WhilePaused(second, fun() ->
        Fill = fun() ->
            Large = binary:copy(<<0>>, 1 bsl 20),
            lists:usort([?PG:publish(second, Large) || _ <- lists:seq(1, 200)])
        end,
        ?assertEqual([ok], cluster:run(A, Fill)),
        IsDrop = cluster:has_text(["published messages are dropped", atom_to_list(B)]),
        #{level := warning} = cluster:await_log(A, IsDrop, ?WAIT_MS),
        ?assertMatch([_], lists:filter(IsDrop, cluster:logs(A))),
        true = cluster:call(A, erlang, disconnect_node, [B]),
        Await(second, [], [])
    end).

a_renamed_node_publishes_its_members_again(Config) ->
    Cluster = ?config(cluster, Config),
    [A, Ref] = cluster:parallel([
        fun() -> cluster:start(Cluster, Name, #{start_app => true, nameless => Name =:= b}) end
     || Name <- [a, b]
    ]),
    _ = [{ok, _} = cluster:call(Node, ?PG, start, [pg]) || Node <- [A, Ref]],
    B = cluster:run(Ref, fun() ->
        ok = ?PG:join(group, whereis(init)),
        {ok, _} = net_kernel:start([b, shortnames]),
        node()
    end),
    ok = cluster:call(Ref, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    Members = [cluster:call(Ref, erlang, whereis, [init])],
    ?assertEqual([B], [node(Pid) || Pid <- Members]),
    _ = [cluster:await_equal(Node, {?PG, get_members, [group]}, Members, ?WAIT_MS) || Node <- [A, Ref]].

a_change_precedes_the_next_message_in_a_full_mesh(Config) ->
    [A, B] = start_connected(Config, [{connect_all, true}]),
    [First, Second] = [cluster:call(B, erlang, spawn, [timer, sleep, [infinity]]) || _ <- [1, 2]],
    Monitor = cluster:run(A, fun() -> start_monitor(group) end),
    Steps = [{join, First}, {join, Second}, {leave, First}, {join, First}, {leave, Second}],
    %% no gossip reaches the scope of A
    ok = cluster:call(A, sys, suspend, [barrel_p2p_entries]),
    Seen = cluster:run(B, fun() -> [change_and_ask(Verb, Pid, A) || {Verb, Pid} <- Steps] end),
    Both = lists:sort([First, Second]),
    ?assertEqual([[First], Both, [Second], Both, [First]], Seen),

    %% gossip brings the same changes, and then one that is not announced
    ok = cluster:call(A, sys, resume, [barrel_p2p_entries]),
    ok = cluster:run(B, fun() -> leave_unannounced(First) end),
    cluster:await_equal(A, fun() -> read_events(Monitor) end, Steps ++ [{leave, First}], ?WAIT_MS).

%% No gossip reaches the scope of A. Each wait is shorter than the time after which a join expires.
an_announced_join_ends_without_gossip(Config) ->
    [A, B] = start_connected(Config, [{connect_all, true}]),
    [Leaves, Stays] = [cluster:call(B, erlang, spawn, [timer, sleep, [infinity]]) || _ <- [1, 2]],
    Await = fun(Members) -> cluster:await_equal(A, {?PG, get_members, [group]}, Members, 20000) end,
    ok = cluster:call(A, sys, suspend, [barrel_p2p_entries]),
    Joined = cluster:run(B, fun() -> change_and_ask(join, [Leaves, Stays], A) end),
    ?assertEqual(lists:sort([Leaves, Stays]), Joined),
    ok = cluster:run(B, fun() -> leave_unannounced(Leaves) end),
    Await([Stays]),
    ok = cluster:call(B, gen_server, stop, [barrel_p2p_pg_scope:name(pg)]),
    Await([]).

a_node_that_closes_idle_channels_announces_nothing(Config) ->
    [A, B] = start_connected(Config, []),
    Member = cluster:call(B, erlang, spawn, [timer, sleep, [infinity]]),
    ok = cluster:call(A, sys, suspend, [barrel_p2p_entries]),
    ?assertEqual([], cluster:run(B, fun() -> change_and_ask(join, Member, A) end)),
    ok = cluster:call(A, sys, resume, [barrel_p2p_entries]),
    cluster:await_equal(A, {?PG, get_members, [group]}, [Member], ?WAIT_MS).

%%%===================================================================
%%% Internal
%%%===================================================================

%% Starts two members with a scope and a channel.
start_connected(Config, Kernel) ->
    Opts = #{start_app => true, kernel => Kernel},
    [A, B] = Nodes = [cluster:start(?config(cluster, Config), Name, Opts) || Name <- [a, b]],
    _ = [{ok, _} = cluster:call(Node, ?PG, start, [pg]) || Node <- Nodes],
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    _ = [cluster:await_equal(Node, {barrel_p2p, members, []}, Nodes, ?WAIT_MS) || Node <- Nodes],
    pong = cluster:ping(A, B),
    Nodes.

%% Returns the members that `Other' shows when its scope has handled what this node has sent it.
change_and_ask(Verb, Pid, Other) ->
    ok = ?PG:Verb(group, Pid),
    ok = gen_server:call({barrel_p2p_pg_scope:name(pg), Other}, confirm),
    lists:sort(erpc:call(Other, ?PG, get_members, [group])).

leave_unannounced(Pid) ->
    ok = barrel_p2p_lifecycle:report({drain, request}),
    ok = ?PG:leave(group, Pid),
    barrel_p2p_lifecycle:report({drain, none}).

await_members(Config, Nodes, Group, Members) ->
    _ = [await_equal(Config, Node, fun() -> lists:sort(?PG:get_members(Group)) end, lists:sort(Members)) || Node <- Nodes],
    ok.

observer(Config, Node) ->
    run(Config, Node, fun() -> spawn(timer, sleep, [infinity]) end).

%% Lets one observer join on each of `Nodes', and waits until the whole cluster sees them.
join_all(Config, Nodes, Group) ->
    Members = [observer(Config, Node) || Node <- Nodes],
    _ = [ok = run(Config, node(Pid), fun() -> ?PG:join(Group, Pid) end) || Pid <- Members],
    await_members(Config, ?config(nodes, Config), Group, Members),
    Members.

%% Returns an observer that monitors the group.
monitor_group(Config, Node, Group) ->
    run(Config, Node, fun() -> start_monitor(Group) end).

start_monitor(Group) ->
    Caller = self(),
    Pid = spawn(fun() -> Caller ! {self(), ?PG:monitor(Group)}, timer:sleep(infinity) end),
    receive {Pid, _} -> Pid end.

events(Config, Monitor) ->
    run(Config, node(Monitor), fun() -> read_events(Monitor) end).

%% The scope writes its table before it notifies, so this waits until the scope is idle.
read_events(Monitor) ->
    _ = sys:get_state(barrel_p2p_pg_scope:name(pg)),
    [{Verb, Pid} || {_, Verb, _, Pids} <- mailbox(Monitor), Pid <- Pids].

%% Applies events to a list of members. Each process has one membership.
replay([], Members) ->
    Members;
replay([{Verb, Pid} | Events], Members) ->
    case {Verb, lists:member(Pid, Members)} of
        {join, false} -> replay(Events, [Pid | Members]);
        {leave, true} -> replay(Events, Members -- [Pid])
    end.

mailbox(Pid) ->
    element(2, process_info(Pid, messages)).
