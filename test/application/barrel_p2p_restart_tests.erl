%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Kills each process of the supervision tree in turn, on a node without an endpoint. What an application has
%%% opened, joined or subscribed to before must keep working, and the independent processes must continue.
-module(barrel_p2p_restart_tests).

-include_lib("eunit/include/eunit.hrl").

%% barrel_p2p_replica
-export([replica_merge_delta/2, replica_full_sync_snapshot/1]).

-define(WAIT_MS, 30000).
-define(TAG, <<"files">>).

%% Each case has a tree of its own, because the supervisors limit their restarts.
an_application_loses_nothing_when_a_process_is_killed_test_() ->
    {setup, fun find_paths/0, fun kill_each/1}.

find_paths() ->
    Sup = test_groups:start(),
    {ok, _} = barrel_p2p:new_map(m),
    Paths = paths(Sup),
    ok = test_groups:stop(Sup),
    ?assertEqual([], [[barrel_p2p_map_sup], [barrel_p2p_map_sup, m], [barrel_p2p_gossip]] -- Paths),
    Paths.

kill_each(Paths) ->
    Cases = [{lists:concat(lists:join("/", Path)), {spawn, {timeout, 120, fun() -> check_kill(Path) end}}} || Path <- Paths],
    {foreach, fun test_groups:start/0, fun stop/1, Cases}.

a_killed_supervisor_restarts_when_its_children_have_stopped_test_() ->
    with_tree(fun() ->
        Orphan = whereis(barrel_p2p_ring_default),
        Restarter = find([coordination]),
        true = erlang:suspend_process(Orphan),
        ok = test_groups:kill(whereis(barrel_p2p_coordination_sup)),
        test_groups:await(fun() -> lists:member(Restarter, element(2, process_info(Orphan, monitored_by))) end),
        true = erlang:resume_process(Orphan),
        ?assert(is_pid(find([coordination, barrel_p2p_coordination_sup, barrel_p2p_ring_default])))
    end).

only_coordination_restarts_when_its_supervisor_gives_up_test_() ->
    Workers = fun() -> [Path || [coordination, _, _] = Path <- find_paths()] end,
    {setup, Workers, fun(Paths) -> [with_tree(fun() -> check_giving_up(Path) end) || Path <- Paths] end}.

check_giving_up(Path) ->
    {ok, {leader, Fence}} = barrel_p2p:lead(name),
    Before = processes_of_tree(),
    Sup = lists:droplast(Path),
    Old = find(Sup),
    ok = kill_until_parent_exits(Path),
    test_groups:await(fun() -> find(Sup) =/= Old end),
    ?assertEqual([Own || {[coordination, _ | _] = Own, _} <- Before], restarted(Before)),
    ?assertEqual({ok, Fence}, barrel_p2p:fence(name)).

the_application_stops_when_coordination_keeps_failing_test_() ->
    with_tree(fun() ->
        Monitor = erlang:monitor(process, barrel_p2p_sup),
        ok = kill_until_parent_exits([coordination, barrel_p2p_coordination_sup]),
        ?assertMatch({'DOWN', Monitor, process, _, shutdown}, next_message())
    end).

an_orderly_stop_ends_the_candidacies_and_then_coordination_test_() ->
    with_tree(fun() ->
        Names = [barrel_p2p_leader_sup, barrel_p2p_coordination_sup],
        [Candidacies, Coordination] = lists:map(fun erlang:whereis/1, Names),
        Before = processes_of_tree(),
        true = erlang:suspend_process(Candidacies),
        {_, Stop} = spawn_monitor(fun barrel_p2p_sup:stop_coordination/0),
        test_groups:await(fun() -> process_info(Candidacies, messages) =/= {messages, []} end),
        ?assert(is_process_alive(Coordination)),
        true = erlang:resume_process(Candidacies),
        ?assertMatch({'DOWN', Stop, process, _, normal}, next_message()),
        ?assertEqual([candidacies, coordination], lists:usort([Id || [Id | _] <- restarted(Before)])),
        ?assertEqual([undefined, undefined], lists:map(fun erlang:whereis/1, Names))
    end).

with_tree(Test) ->
    {setup, fun test_groups:start/0, fun stop/1, {spawn, {timeout, 120, Test}}}.

stop(Sup) ->
    _ = [test_groups:kill(Replica) || Replica <- [whereis(replica)], is_pid(Replica)],
    test_groups:stop(Sup).

check_kill(Path) ->
    Self = self(),
    true = register(?MODULE, Self),
    {ok, Replica} = barrel_p2p_replica:start_link(#{name => replica, callback => ?MODULE}),
    unlink(Replica),
    {ok, _} = barrel_p2p_pg:start(s),
    ok = barrel_p2p_pg:join(s, g, Self),
    {Groups, _} = barrel_p2p_pg:monitor_scope(s),
    ok = barrel_p2p_streams:register_acceptor(?TAG, Self),
    ok = barrel_p2p:register_service(service),
    {ok, _} = barrel_p2p:new_map(m, #{validator => fun erlang:is_integer/1}),
    ok = barrel_p2p:map_put(m, old, 1),
    {ok, _} = barrel_p2p:new_map(deleted),
    ok = barrel_p2p:delete_map(deleted),
    ok = barrel_p2p:set_member_tags(#{zone => <<"a">>}),
    subscribe(Self),
    Former = spawn_link(timer, sleep, [infinity]),
    subscribe(Former),
    unsubscribe(Former),
    {ok, {leader, Fence}} = barrel_p2p:lead(name),
    Before = processes_of_tree(),

    kill(Path),

    ?assertEqual([], [Other || Other <- restarted(Before), not may_restart(Path, Other)]),
    check_leader(Path, Fence),

    ok = barrel_p2p_events:notify({node_up, a@h}),
    ?assertEqual({barrel_p2p_event, {node_up, a@h}}, next_message()),
    _ = [ok = barrel_p2p_plumtree:broadcast(Tag, news) || Tag <- [other, wanted]],
    ?assertEqual({plumtree_broadcast, {wanted, news}}, next_message()),
    _ = [ok = barrel_p2p:register_service({Kind, 1}) || Kind <- [other, wanted]],
    ?assertEqual({barrel_p2p_service_event, {service_registered, {wanted, 1}, node()}}, next_message()),
    ?assertEqual({ok, Self}, barrel_p2p:whereis_service(service)),

    ?assertEqual({error, invalid_value}, barrel_p2p:map_put(m, new, text)),
    ok = barrel_p2p:map_put(m, new, 2),
    ?assertEqual({barrel_p2p_map, m, {put, new, 2}}, next_message()),
    ?assertEqual([{new, 2}, {old, 1}], lists:sort(barrel_p2p:map_to_list(m))),
    ?assertEqual({error, no_such_map}, barrel_p2p:map_put(deleted, key, 1)),

    ok = barrel_p2p_replica:broadcast_update(replica, {add, key, 1}),
    ?assertMatch({merged, Replica, #{key := _}}, next_message()),

    test_groups:await(fun() -> maps:get(own, barrel_p2p_entries:stats()) =:= 1 end),
    Remote = test_groups:remote_pid(a@h, 1),
    test_groups:report([test_groups:entry_up(barrel_p2p_pg_scope:space(s), a@h, 1, term_to_binary({g, Remote}))]),
    ?assertEqual({Groups, join, g, [Remote]}, next_message()),
    ?assertEqual([Self], barrel_p2p_pg:get_local_members(s, g)),

    ?assertEqual([node()], barrel_p2p:members(#{tags => #{zone => <<"a">>}})),
    ?assertEqual({error, conflict}, barrel_p2p_streams:register_acceptor(?TAG, Former)),
    ?assertEqual([{?TAG, Self}], barrel_p2p_streams:list_acceptors()),

    ?assertEqual([{messages, []}, {messages, []}], [process_info(Pid, messages) || Pid <- [Self, Former]]),
    test_groups:kill(Former).

%% Whether the kill of the first process may restart the second.
may_restart([Id, _ | _], [Other | _]) -> Other =:= Id;
may_restart([Id], [candidacies | _]) -> Id =:= candidacies;
may_restart([Id], [coordination | _]) ->
    lists:member(Id, [candidacies, barrel_p2p_map_sup, barrel_p2p_entries, barrel_p2p_data_migration, coordination]);
may_restart([_], _) -> true.

check_leader([candidacies | _], _Fence) ->
    ?assertEqual({barrel_p2p_leader, name, revoked}, next_message()),
    test_groups:await(fun() -> barrel_p2p_leader:list() =:= [] end),
    %% the lease of a killed candidacy is left to expire
    ?assertMatch({ok, {leader, _}}, barrel_p2p:lead(name, #{quorum => none}));
check_leader(_Path, Fence) ->
    ?assertEqual({ok, Fence}, barrel_p2p:fence(name)).

subscribe(Pid) ->
    ok = barrel_p2p:subscribe(Pid),
    ok = barrel_p2p_plumtree:subscribe(Pid, wanted),
    ok = barrel_p2p:subscribe_services(Pid, {match, {wanted, '_'}}),
    ok = barrel_p2p:subscribe_map(m, Pid).

unsubscribe(Pid) ->
    ok = barrel_p2p:unsubscribe(Pid),
    ok = barrel_p2p_plumtree:unsubscribe(Pid),
    ok = barrel_p2p:unsubscribe_services(Pid),
    ok = barrel_p2p:unsubscribe_map(m, Pid).

%% The ids of the children that lead to each running process.
paths(Sup) ->
    [
        [Id | Below]
     || {Id, Pid, Type, _} <- supervisor:which_children(Sup),
        is_pid(Pid),
        Below <- [[] | [Path || Type =:= supervisor, Path <- paths(Pid)]]
    ].

%% A supervisor replies only when it has restarted all children.
kill(Path) ->
    Parent = find(lists:droplast(Path)),
    Old = child(lists:last(Path), Parent),
    ok = test_groups:kill(Old),
    test_groups:await(fun() -> child(lists:last(Path), Parent) =/= Old end),
    _ = [sys:get_state(Name) || Name <- [barrel_p2p_gossip, barrel_p2p_entries]],
    ok.

%% Each supervisor of coordination allows five restarts.
kill_until_parent_exits(Path) ->
    Monitor = erlang:monitor(process, find(lists:droplast(Path))),
    lists:foreach(fun kill/1, lists:duplicate(5, Path)),
    ok = test_groups:kill(find(Path)),
    receive
        {'DOWN', Monitor, process, _, shutdown} -> ok
    end.

processes_of_tree() ->
    [{Path, find(Path)} || Path <- paths(barrel_p2p_sup)].

restarted(Before) ->
    _ = supervisor:count_children(barrel_p2p_sup),
    [Path || {Path, Pid} <- Before, not is_process_alive(Pid)].

find(Path) ->
    lists:foldl(fun child/2, barrel_p2p_sup, Path).

child(Id, Sup) ->
    element(2, lists:keyfind(Id, 1, supervisor:which_children(Sup))).

next_message() ->
    receive
        Message -> Message
    after ?WAIT_MS -> error(no_message)
    end.

replica_merge_delta(_Name, Delta) ->
    ?MODULE ! {merged, self(), Delta},
    ok.

replica_full_sync_snapshot(_Name) ->
    empty.
