%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Leadership, placement and reminders on six nodes that run {@link coordination_node}.
%%%
%%% Each case causes a fault, checks all features when the cluster has settled, and leaves the cluster whole. After each
%%% case the journal must show that no two leases overlapped.
-module(coordination_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-import(six_nodes, [run/3, await_equal/4]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(WAIT_MS, 120000).
-define(QUORUM, 4).
-define(HOUR_MS, 3600000).

suite() ->
    [prove:timetrap(5, 60)].

all() ->
    [{group, six}, a_node_that_gets_its_name_late_takes_part, a_node_waits_for_its_contacts].

groups() ->
    [
        {six, [sequence], [
            without_a_quorum_and_children_no_channel_is_opened,
            each_reminder_fires_once_on_its_owner,
            a_higher_priority_takes_over_and_a_majority_elects,
            a_draining_node_hands_over_without_overlap,
            a_node_that_has_left_does_nothing,
            survivors_replace_a_killed_leader_and_keep_office,
            a_paused_leader_is_revoked,
            only_the_larger_side_of_a_partition_has_a_lease,
            fences_and_reminders_survive_a_restart_of_all_nodes,
            random_faults_leave_one_leader_and_lose_no_reminder
        ]}
    ].

init_per_group(six, Before) ->
    Journal = filename:join(?config(priv_dir, Before), "journal"),
    ok = file:write_file(Journal, <<>>),
    Config = [{journal, Journal} | six_nodes:start(Before, six_nodes:timing())],
    _ = [ok = run(Config, Node, fun() -> coordination_node:start_candidate(Journal, plain, #{}) end) || Node <- ?config(nodes, Config)],
    Config.

end_per_group(_Group, _Config) ->
    ok.

end_per_testcase(_Case, Config) ->
    case lists:keymember(journal, 1, Config) andalso overlaps(terms(Config, quorum)) of
        None when None =:= []; None =:= false -> ok;
        Overlaps -> {fail, {overlapping_leases_or_falling_fences, Overlaps}}
    end.

%%%===================================================================
%%% Cases
%%%===================================================================

without_a_quorum_and_children_no_channel_is_opened(Config) ->
    [First | _] = Nodes = ?config(nodes, Config),
    await_leader(Config, Nodes, plain, First),
    Share = fun(Node) -> [Partition || Partition <- lists:seq(0, 63), owner(Partition, Nodes) =:= Node] end,
    _ = [await_equal(Config, Node, fun() -> map_get(held, barrel_p2p_shard:info()) end, Share(Node)) || Node <- Nodes],
    _ = [?assertEqual([], run(Config, Node, fun erlang:nodes/0)) || Node <- Nodes],
    Journal = ?config(journal, Config),
    _ = [ok = run(Config, Node, fun() -> coordination_node:start(Journal) end) || Node <- Nodes],
    ?assertMatch(#{plain := First}, await_settled(Config, Nodes, Nodes, [plain, singleton])),
    _ = [start_quorum(Config, Node) || Node <- Nodes].

each_reminder_fires_once_on_its_owner(Config) ->
    [A, B | _] = Nodes = ?config(nodes, Config),
    Marked = fun(Mark) -> [{Mark, Number} || Number <- lists:seq(1, 30)] end,
    [Plain, Replaced, Cancelled] = lists:map(Marked, [plain, replaced, cancelled]),
    ok = remind(Config, A, Replaced ++ Cancelled, ?HOUR_MS),
    await_stored(Config, Nodes, 60),
    _ = run(Config, B, fun() -> [ok = barrel_p2p:cancel_reminder(Key) || Key <- Cancelled] end),
    At = os:system_time(millisecond) + 500,
    _ = run(Config, B, fun() -> [ok = barrel_p2p:remind(Key, At, now) || Key <- Plain ++ Replaced] end),
    await_stored(Config, Nodes, 0),
    Fired = await_fired(Config, Plain ++ Replaced),
    ?assertEqual(
        lists:sort([{Key, now, owner(erlang:phash2(Key, 64), Nodes), true} || Key <- Plain ++ Replaced]),
        lists:sort([{Key, Payload, Node, Us >= At * 1000} || {fired, Key, Payload, _, Node, Us} <- Fired])
    ),
    ?assertEqual([], fired(Config, Cancelled)).

a_higher_priority_takes_over_and_a_majority_elects(Config) ->
    [A, B | _] = Nodes = ?config(nodes, Config),
    _ = await_settled(Config, Nodes),
    Journal = ?config(journal, Config),
    _ = [
        begin
            Lead = fun(Priority) -> coordination_node:start_candidate(Journal, Name, #{priority => Priority, quorum => Quorum}) end,
            ok = run(Config, A, fun() -> Lead(0) end),
            await_leader(Config, Nodes, Name, A),
            ok = run(Config, B, fun() -> Lead(1) end),
            await_leader(Config, Nodes, Name, B),
            ok = run(Config, B, fun() -> barrel_p2p:resign(Name) end),
            await_leader(Config, Nodes, Name, A),
            true = run(Config, A, fun() -> exit(whereis(Name), kill) end),
            _ = [await_equal(Config, Node, fun() -> barrel_p2p:leader(Name) end, {error, no_leader}) || Node <- Nodes],
            ?assertEqual([A, B, A], [Node || {_, _, _, Node} <- terms(Config, Name)]),
            ?assertEqual([], overlaps(terms(Config, Name)))
        end
     || {Name, Quorum} <- [{by_priority, none}, {by_majority, majority}]
    ].

a_draining_node_hands_over_without_overlap(Config) ->
    Nodes = ?config(nodes, Config),
    #{singleton := Draining} = await_settled(Config, Nodes),
    Start = os:system_time(microsecond),
    Child = run(Config, Draining, fun() -> barrel_p2p:whereis_name(singleton) end),
    ?assertEqual(Child, run(Config, hd(Nodes -- [Draining]), fun() -> barrel_p2p_singleton:whereis(singleton) end)),
    {ok, _} = run(Config, Draining, fun() -> barrel_p2p:drain(#{timeout => 0}) end),
    Moved = await_settled(Config, Nodes, Nodes -- [Draining], [plain, quorum, singleton]),
    ok = run(Config, Draining, fun barrel_p2p:undrain/0),
    ?assertEqual(Moved, await_settled(Config, Nodes)),
    Changes = lists:sort([{Id, Us, What} || {What, Id, _Node, Us} <- journal(Config), Us > Start]),
    Share = [Partition || Partition <- lists:seq(0, 63), owner(Partition, Nodes) =:= Draining],
    ?assertEqual(
        [{Partition, What} || Partition <- Share, What <- [stopped, started, stopped, started]] ++ [{singleton, stopped}, {singleton, started}],
        [{Id, What} || {Id, _, What} <- Changes]
    ).

a_node_that_has_left_does_nothing(Config) ->
    Nodes = ?config(nodes, Config),
    #{plain := Leaving} = await_settled(Config, Nodes),
    [Contact | _] = Others = Nodes -- [Leaving],
    ok = run(Config, Leaving, fun barrel_p2p:leave/0),
    Moved = await_settled(Config, Others),
    Nothing = #{leaders => #{}, leads => [], placed => lists:duplicate(64, undefined), owned => [], children => []},
    await_equal(Config, Leaving, fun coordination_node:view/0, Nothing),
    ok = run(Config, Leaving, fun() -> barrel_p2p:join(Contact, #{await => ?WAIT_MS}) end),
    ?assertEqual(Moved, await_settled(Config, Nodes)).

survivors_replace_a_killed_leader_and_keep_office(Config) ->
    Nodes = ?config(nodes, Config),
    #{quorum := Victim} = await_settled(Config, Nodes),
    Keys = set_reminders(Config, Victim, killed),
    ok = ?CLUSTER:kill_node(?config(cluster, Config), Victim),
    Successors = await_settled(Config, Nodes -- [Victim]),
    _ = await_fired(Config, Keys),
    restart(Config, [Victim]),
    ?assertEqual(Successors, await_settled(Config, Nodes)),
    await_stored(Config, Nodes, 0).

a_paused_leader_is_revoked(Config) ->
    Nodes = ?config(nodes, Config),
    #{quorum := Paused} = await_settled(Config, Nodes),
    Keys = set_reminders(Config, Paused, paused),
    ok = ?CLUSTER:suspend_node(?config(cluster, Config), Paused),
    #{quorum := Successor} = await_settled(Config, Nodes -- [Paused]),
    _ = await_fired(Config, Keys),
    ok = ?CLUSTER:resume_node(?config(cluster, Config), Paused),
    ?assertNot(run(Config, Paused, fun() -> barrel_p2p:is_leader(quorum) end)),
    ?assertMatch(#{quorum := Successor}, await_settled(Config, Nodes)),
    await_stored(Config, Nodes, 0).

only_the_larger_side_of_a_partition_has_a_lease(Config) ->
    Nodes = ?config(nodes, Config),
    #{quorum := Leader} = await_settled(Config, Nodes),
    Small = [Leader, hd(Nodes -- [Leader])],
    Large = Nodes -- Small,
    Keys = set_reminders(Config, Leader, cut),
    ok = ?CLUSTER:partition(?config(cluster, Config), [Small, Large]),
    _ = await_settled(Config, Small),
    #{quorum := Successor} = await_settled(Config, Large),
    Later = [{Node, cut} || Node <- [hd(Small), hd(Large)]],
    _ = [ok = remind(Config, Node, [Key], 0) || {Node, _} = Key <- Later],
    _ = await_fired(Config, Keys ++ Later),
    ok = ?CLUSTER:heal(?config(cluster, Config)),
    #{plain := Survivor, quorum := Successor} = await_settled(Config, Nodes),
    %% whichever side has won, its fence is above that of the other side
    Highest = fun() -> barrel_p2p:fence(plain) =:= {ok, lists:max([Fence || {_, _, Fence, _} <- terms(Config, plain)])} end,
    await_equal(Config, Survivor, Highest, true),
    await_stored(Config, Nodes, 0).

fences_and_reminders_survive_a_restart_of_all_nodes(Config) ->
    [A | _] = Nodes = ?config(nodes, Config),
    Keys = set_reminders(Config, A, restarted),
    ok = remind(Config, A, [distant], ?HOUR_MS),
    ok = ?CLUSTER:kill_node(?config(cluster, Config), Nodes),
    restart(Config, Nodes),
    _ = await_settled(Config, Nodes),
    _ = await_fired(Config, Keys),
    await_stored(Config, Nodes, 1),
    ?assertMatch([#{key := distant}], run(Config, lists:last(Nodes), fun() -> barrel_p2p_reminder:list(10) end)),
    ok = run(Config, A, fun() -> barrel_p2p:cancel_reminder(distant) end),
    await_stored(Config, Nodes, 0).

%% Each round begins at a random moment of the previous recovery, and may end its fault before it is detected.
random_faults_leave_one_leader_and_lose_no_reminder(Config) ->
    Rounds = prove:rounds(1, 30),
    Seed = erlang:phash2(make_ref()),
    ct:pal("seed ~b", [Seed]),
    _ = rand:seed(exsss, Seed),
    Nodes = ?config(nodes, Config),
    prove:check("faults under leadership and reminders", Rounds, fun() ->
        Keys = lists:append([random_fault(Config, Round, prove:rounds(2000, 15000)) || Round <- lists:seq(1, Rounds)]),
        _ = await_settled(Config, Nodes),
        _ = await_fired(Config, Keys),
        await_stored(Config, Nodes, 0),
        Overlaps = overlaps(terms(Config, quorum)),
        {length(Overlaps), Overlaps}
    end).

random_fault(Config, Round, MaxMs) ->
    Cluster = ?config(cluster, Config),
    [First | _] = Shuffled = [Node || {_, Node} <- lists:sort([{rand:uniform(), Node} || Node <- ?config(nodes, Config)])],
    {Some, Rest} = lists:split(rand:uniform(3), Shuffled),
    Keys = [{Round, Number} || Number <- lists:seq(1, 20)],
    ok = remind(Config, First, Keys, rand:uniform(MaxMs)),
    {Begin, End} =
        case rand:uniform(3) of
            1 -> {fun() -> ?CLUSTER:kill_node(Cluster, Some) end, fun() -> restart(Config, Some) end};
            2 -> {fun() -> ?CLUSTER:suspend_node(Cluster, First) end, fun() -> ?CLUSTER:resume_node(Cluster, First) end};
            3 -> {fun() -> ?CLUSTER:partition(Cluster, [Some, Rest]) end, fun() -> ?CLUSTER:heal(Cluster) end}
        end,
    _ = [begin ok = Step(), timer:sleep(rand:uniform(MaxMs)) end || Step <- [Begin, End]],
    Keys.

%%%===================================================================
%%% Other clusters
%%%===================================================================

a_node_that_gets_its_name_late_takes_part(Config) ->
    with_cluster(Config, fun(Cluster, Journal) ->
        [A, Ref] = cluster:parallel([
            fun() -> cluster:start(Cluster, Name, #{start_app => true, nameless => Name =:= b}) end
         || Name <- [a, b]
        ]),
        B = cluster:run(Ref, fun() ->
            ok = coordination_node:start_candidate(Journal, name, #{}),
            {ok, _} = net_kernel:start([b, shortnames]),
            node()
        end),
        ok = cluster:call(Ref, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
        Leader = {ok, B, cluster:call(Ref, erlang, whereis, [name])},
        _ = [cluster:await_equal(Node, {barrel_p2p, leader, [name]}, Leader, ?WAIT_MS) || Node <- [A, Ref]],
        _ = [cluster:await_equal(Node, fun() -> lists:sort(barrel_p2p:owners(key, 3)) end, [A, B], ?WAIT_MS) || Node <- [A, Ref]],
        ok = cluster:call(Ref, barrel_p2p, remind_after, [key, ?HOUR_MS, payload]),
        cluster:await_equal(A, fun() -> map_get(stored, barrel_p2p_reminder:stats()) end, 1, ?WAIT_MS)
    end).

%% The contact is paused, so the join stays pending until the case resumes it.
a_node_waits_for_its_contacts(Config) ->
    with_cluster(Config, fun(Cluster, Journal) ->
        A = cluster:start(Cluster, a, #{start_app => true}),
        ok = cluster:call(A, coordination_node, start_candidate, [Journal, name, #{}]),
        ok = cluster:signal(A, "STOP"),
        B = cluster:start(Cluster, b, #{env => [{contact_nodes, [A]}, {auth_handshake_timeout, ?WAIT_MS}]}),
        Joining = cluster:run(B, fun() ->
            {ok, _} = application:ensure_all_started(barrel_p2p),
            ok = coordination_node:start_candidate(Journal, name, #{}),
            {barrel_p2p:leader(name), barrel_p2p:place(key)}
        end),
        ?assertEqual({{error, no_leader}, undefined}, Joining),
        ok = cluster:signal(A, "CONT"),
        cluster:await_equal(B, {barrel_p2p_coordination, status, []}, active, ?WAIT_MS),
        ?assertMatch({ok, A, _}, cluster:call(B, barrel_p2p, leader, [name])),
        %% the application revokes its leader when it stops
        ok = cluster:call(A, application, stop, [barrel_p2p]),
        cluster:await_equal(B, {barrel_p2p, is_leader, [name]}, true, ?WAIT_MS),
        ?assertEqual(follower, cluster:call(A, coordination_node, role, [name])),
        Elections = fun() -> map_get(elections, barrel_p2p_coordination:counts()) end,
        cluster:await_equal(B, Elections, 1, ?WAIT_MS)
    end).

with_cluster(Config, Fun) ->
    Cluster = ?config(cluster, Config),
    Fun(Cluster, filename:join(cluster:dir(Cluster), "journal")).

%%%===================================================================
%%% Steps
%%%===================================================================

start_quorum(Config, Node) ->
    Journal = ?config(journal, Config),
    ok = run(Config, Node, fun() -> coordination_node:start_candidate(Journal, quorum, #{quorum => ?QUORUM}) end).

restart(Config, Nodes) ->
    Journal = ?config(journal, Config),
    ok = ?CLUSTER:restart_node(?config(cluster, Config), Nodes),
    _ = [ok = run(Config, Node, fun() -> coordination_node:start(Journal), coordination_node:start_candidate(Journal, plain, #{}) end) || Node <- Nodes],
    lists:foreach(fun(Node) -> start_quorum(Config, Node) end, Nodes).

remind(Config, Node, Keys, Ms) ->
    Remind = fun(Key) -> ok = barrel_p2p:remind_after(Key, Ms, later, #{copies => 1}) end,
    run(Config, Node, fun() -> lists:foreach(Remind, Keys) end).

%% Sets reminders for the partitions of a node that is about to fail, and waits until all nodes have them or they have fired.
set_reminders(Config, Owner, Mark) ->
    Nodes = ?config(nodes, Config),
    Keys = [Key || Number <- lists:seq(1, 60), Key <- [{Mark, Number}], owner(erlang:phash2(Key, 64), Nodes) =:= Owner],
    ok = remind(Config, Owner, Keys, 2000),
    Missing = fun() ->
        Known = [Key || #{key := Key} <- barrel_p2p_reminder:list(100)],
        (Keys -- Known) -- [Key || {fired, Key, _, _, _, _} <- fired(Config, Keys)]
    end,
    _ = [await_equal(Config, Node, Missing, []) || Node <- Nodes],
    Keys.

%%%===================================================================
%%% Checks
%%%===================================================================

await_settled(Config, Part) ->
    await_settled(Config, Part, Part, [plain, singleton] ++ [quorum || length(Part) >= ?QUORUM]).

%% Waits until all nodes of a part agree on one leader for each name, and each partition has one owner. Returns the leaders.
await_settled(Config, Part, Eligible, Names) ->
    Start = erlang:monotonic_time(millisecond),
    Placed = [owner(Partition, Eligible) || Partition <- lists:seq(0, 63)],
    Settled = fun() ->
        [{_, #{leaders := Leaders}} | _] = Views = [{Node, run(Config, Node, fun coordination_node:view/0)} || Node <- Part],
        IsComplete = lists:sort(maps:keys(Leaders)) =:= lists:sort(Names) andalso lists:usort(maps:values(Leaders)) -- Eligible =:= [],
        case [{Node, View} || {Node, View} <- Views, View =/= expected_view(Node, Leaders, Placed)] of
            [] when IsComplete -> {ok, Leaders};
            Wrong -> {Leaders, Wrong}
        end
    end,
    {ok, Leaders} = cluster:poll(Settled, ?WAIT_MS, 200),
    ct:log("settled after ~b ms: ~p", [erlang:monotonic_time(millisecond) - Start, Leaders]),
    Leaders.

expected_view(Node, Leaders, Placed) ->
    Owned = [Partition || {Partition, Owner} <- lists:zip(lists:seq(0, 63), Placed), Owner =:= Node],
    Leads = lists:sort([Name || {Name, Leader} <- maps:to_list(Leaders), Leader =:= Node]),
    #{leaders => Leaders, leads => Leads, placed => Placed, owned => Owned, children => Owned}.

owner(Partition, Nodes) ->
    element(2, lists:max([{erlang:phash2({Node, Partition}), Node} || Node <- Nodes])).

%% Also waits until the candidate has journalled its term.
await_leader(Config, Nodes, Name, Leader) ->
    Pid = run(Config, Leader, fun() -> whereis(Name) end),
    _ = [await_equal(Config, Node, fun() -> barrel_p2p:leader(Name) end, {ok, Leader, Pid}) || Node <- Nodes],
    await_equal(Config, Leader, fun() -> lists:keymember(element(2, barrel_p2p:fence(Name)), 3, terms(Config, Name)) end, true).

await_stored(Config, Nodes, Count) ->
    lists:foreach(fun(Node) -> await_equal(Config, Node, fun() -> map_get(stored, barrel_p2p_reminder:stats()) end, Count) end, Nodes).

%% Waits until each key has fired, and checks that a repetition has the same fence.
await_fired(Config, Keys) ->
    AllFired = fun() ->
        Fired = fired(Config, Keys),
        case Keys -- [Key || {fired, Key, _, _, _, _} <- Fired] of
            [] -> {ok, Fired};
            Missing -> Missing
        end
    end,
    {ok, Fired} = cluster:poll(AllFired, ?WAIT_MS, 100),
    ?assertEqual(length(Keys), length(lists:usort([{Key, Fence} || {fired, Key, _, Fence, _, _} <- Fired]))),
    Fired.

fired(Config, Keys) ->
    [Entry || {fired, Key, _, _, _, _} = Entry <- journal(Config), lists:member(Key, Keys)].

%% Returns `{From, To, Fence, Node}' for each term, in the order of time. The node certainly led at `From' or earlier,
%% and at `To' or later.
terms(Config, Name) ->
    Samples = [{{Fence, Node}, {Before, After}} || {leading, Of, Fence, Node, Before, After} <- journal(Config), Of =:= Name],
    ByTerm = maps:groups_from_list(fun({Term, _}) -> Term end, fun({_, Times}) -> Times end, Samples),
    lists:sort([{element(2, hd(Times)), element(1, lists:last(Times)), Fence, Node} || {{Fence, Node}, Times} <- maps:to_list(ByTerm)]).

%% The pairs of terms in which the one with the higher or equal fence began before the other had ended.
overlaps(Terms) ->
    [{Lower, Higher} || {_, To, Fence, _} = Lower <- Terms, {From, _, Other, _} = Higher <- Terms, Lower =/= Higher, Fence =< Other, Fence =:= Other orelse From < To].

journal(Config) ->
    coordination_node:read_journal(?config(journal, Config)).
