%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What remains of the states when a node that began alone meets older nodes.
%%%
%%% A node is kept apart by a contact that does not exist, and meets the others by a join. Each such start
%%% takes 15 s, so the cases run in parallel.
-module(founders_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-define(WAIT_MS, 90000).
-define(ABSENT, 'absent@127.0.0.1').

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [{group, Group} || {Group, _, _} <- groups()].

groups() ->
    [
        {newcomers, [parallel], [
            a_newcomer_yields_to_a_cluster_of_two,
            two_newcomers_yield_to_a_lone_founder_except_in_a_map,
            a_majority_of_one_yields_to_an_older_one,
            a_killed_newcomer_yields_after_it_has_worked_again,
            a_newcomer_that_restarts_into_the_cluster_yields,
            a_newcomer_yields_to_a_node_that_has_worked_and_restarts,
            a_successor_with_a_silent_contact_is_no_newcomer
        ]},
        {founders, [parallel], [
            a_cluster_keeps_its_states_when_a_stale_founder_arrives,
            a_node_with_another_name_for_the_map_is_never_ready,
            a_lone_founder_keeps_its_children_when_a_stale_node_arrives,
            a_lone_founder_keeps_its_children_when_a_stale_founder_arrives
        ]}
    ].

%%%===================================================================
%%% Cases
%%%===================================================================

a_newcomer_yields_to_a_cluster_of_two(Config) ->
    A = start(Config, a, []),
    B = start(Config, b, [A]),
    C = meet_newcomer(Config, A),
    await_losses([A, B, C], [{map, both}, {map, recreated}, {memory, both}]).

two_newcomers_yield_to_a_lone_founder_except_in_a_map(Config) ->
    A = start(Config, a, [?ABSENT]),
    write_old(A),
    C = start(Config, c, [?ABSENT]),
    D = start(Config, d, [C, ?ABSENT]),
    write_new(D),
    join(C, A),
    await_states([A, C, D], memory, old_states()),
    await_states([A, C, D], map, [{both, new}, {only_old, old}, {only_new, new}, {recreated, 0}]),
    await_children([A, C, D], old),
    await_losses([A], [{map, both}, {map, recreated}, {memory, both}]).

a_majority_of_one_yields_to_an_older_one(Config) ->
    Call = fun(Request) -> barrel_p2p_singleton:call(elected, Request, ?WAIT_MS) end,
    Elect = fun(State) ->
        Start = {test_counter, start_link, [fun(_Step, _Id) -> ok end, elected]},
        Child = barrel_p2p_singleton:child_spec(#{name => elected, quorum => majority, start => Start}),
        {ok, _} = supervisor:start_child(kernel_safe_sup, Child),
        Call({set, State})
    end,
    {A, C} = start_apart(Config),
    ok = cluster:run(A, Elect, [old]),
    ok = cluster:run(C, Elect, [new]),
    join(C, A),
    cluster:await_equal(C, fun() -> catch Call(count) end, old, ?WAIT_MS).

a_killed_newcomer_yields_after_it_has_worked_again(Config) ->
    {A, C} = start_apart(Config),
    ok = cluster:stop(C, sigkill),
    C = start(Config, c, [?ABSENT]),
    ?assertEqual([new, ok], cluster:run(C, fun() -> [call(map, both, get), call(map, both, {set, newer})] end)),
    join(C, A),
    await_merged([A, C], [map]),
    await_losses([A], [{map, both}, {map, recreated}]).

a_newcomer_that_restarts_into_the_cluster_yields(Config) ->
    {A, C} = start_apart(Config),
    ok = cluster:stop(C, sigkill),
    C = start(Config, c, [A]),
    await_merged([A, C], [map]),
    await_losses([A], [{map, both}, {map, recreated}]).

a_newcomer_yields_to_a_node_that_has_worked_and_restarts(Config) ->
    {A, C} = start_apart(Config),
    ok = cluster:stop(A, sigkill),
    A = start(Config, a, [C]),
    await_merged([A, C], [map]).

a_successor_with_a_silent_contact_is_no_newcomer(Config) ->
    A = start(Config, a, []),
    write_old(A),
    C = start(Config, c, []),
    write_new(C),
    D = start(Config, d, [C, ?ABSENT]),
    await_majority(D),
    ?assertMatch({ok, _}, cluster:call(C, barrel_p2p, drain, [#{timeout => ?WAIT_MS}])),
    join(D, A),
    await_children([A, D], new).

a_cluster_keeps_its_states_when_a_stale_founder_arrives(Config) ->
    C = start_after_stale(Config, [], [node_name(b)]),
    B = start(Config, b, [C]),
    lists:foreach(fun await_majority/1, [B, C]),
    ok = cluster:run(C, fun() -> call(map, both, {set, newer}) end),
    add_stale(Config, C, newer).

a_node_with_another_name_for_the_map_is_never_ready(Config) ->
    A = start(Config, a, []),
    write_old(A),
    Options = (compat_nodes:new())#{env => [{contact_nodes, [A]}], start_app => false},
    B = cluster:start(?config(cluster, Config), short_name(b), Options),
    Poll = fun Poll() ->
        {error, Reasons} = barrel_p2p:ready(),
        Reasons =:= [{failing, [renamed]}] orelse Poll()
    end,
    ?assert(cluster:run(B, fun() ->
        {ok, _} = application:ensure_all_started(barrel_p2p),
        Child = barrel_p2p_entity:child_spec(#{name => renamed, module => test_entity, store => {map, states}}),
        {ok, _} = supervisor:start_child(kernel_safe_sup, Child),
        Poll()
    end)).

a_lone_founder_keeps_its_children_when_a_stale_node_arrives(Config) ->
    add_stale(Config, start_after_stale(Config, [], [node_name(a)]), old).

a_lone_founder_keeps_its_children_when_a_stale_founder_arrives(Config) ->
    add_stale(Config, start_after_stale(Config, [?ABSENT], [?ABSENT]), old).

%%%===================================================================
%%% Scenes
%%%===================================================================

%% `Node' may run a released version.
meet_newcomer(Config, Node) ->
    write_old(Node),
    C = start(Config, c, [?ABSENT]),
    write_new(C),
    join(C, Node),
    await_merged([Node, C], [map, memory]),
    await_children([Node, C], old),
    ok = cluster:call(Node, barrel_p2p_entity, delete, [map, both]),
    ?assertEqual(0, cluster:run(C, fun() -> call(map, both, get) end)),
    C.

start_apart(Config) ->
    A = start(Config, a, []),
    write_old(A),
    C = start(Config, c, [?ABSENT]),
    write_new(C),
    {A, C}.

start_after_stale(Config, StaleContacts, Contacts) ->
    A = start(Config, a, StaleContacts),
    write_old(A),
    ok = cluster:stop(A, sigkill),
    C = start(Config, c, Contacts),
    write_new(C),
    C.

add_stale(Config, Founder, Winner) ->
    A = start(Config, a, [Founder]),
    await_majority(A),
    Expected = [{both, Winner}, {only_new, new}, {only_old, old}],
    await_states([A], map, Expected),
    ?assertMatch({ok, _}, cluster:call(Founder, barrel_p2p, drain, [#{timeout => ?WAIT_MS}])),
    ?assertEqual(Expected, cluster:run(A, fun() -> [{Key, call(map, Key, get)} || {Key, _} <- Expected] end)),
    {ok, Losses} = cluster:call(A, barrel_p2p_entity, losses, [map]),
    ?assertMatch([#{lost := {state, _}}], [Loss || #{key := both} = Loss <- Losses]),
    await_children([A], new).

%%%===================================================================
%%% Helpers
%%%===================================================================

start(Config, Name, Contacts) ->
    start(Config, Name, Contacts, compat_nodes:new()).

start(Config, Name, Contacts, Options) ->
    Env = [{contact_nodes, Contacts} | maps:get(env, Options, [])] ++ cluster:failure_timeouts([{tier, fast}]),
    Node = cluster:start(?config(cluster, Config), short_name(Name), Options#{env => Env}),
    ok = cluster:run(Node, fun start_children/0),
    Node.

%% The nodes of parallel cases need different names.
short_name(Name) -> list_to_atom(lists:concat([Name, erlang:phash2(self())])).

node_name(Name) -> list_to_atom(lists:concat([short_name(Name), "@127.0.0.1"])).

join(Node, Contact) ->
    ok = cluster:call(Node, barrel_p2p, join, [Contact]).

write_old(Node) ->
    ok = cluster:run(Node, fun() -> write(old, [both, only_old, read, deleted, recreated]) end).

write_new(Node) ->
    cluster:run(Node, fun() ->
        ok = write(new, [both, only_new, recreated]),
        ?assertEqual([0, 0], [call(Kind, read, get) || Kind <- [map, memory]]),
        [ok = barrel_p2p_entity:delete(Kind, Key) || Kind <- [map, memory], Key <- [deleted, recreated]]
    end).

old_states() ->
    [{only_new, new} | [{Key, old} || Key <- [both, only_old, read, deleted, recreated]]].

await_states(Nodes, Kind, Expected) ->
    Read = fun() -> [{Key, catch call(Kind, Key, get)} || {Key, _} <- Expected] end,
    lists:foreach(fun(Node) -> cluster:await_equal(Node, Read, Expected, ?WAIT_MS) end, Nodes).

await_majority(Node) ->
    Read = fun() -> element(1, barrel_p2p_entity_spec:fetch(standing, barrel_p2p_entity_spec:find(map))) end,
    cluster:await_equal(Node, Read, majority, ?WAIT_MS).

await_merged(Nodes, Kinds) ->
    lists:foreach(fun(Kind) -> await_states(Nodes, Kind, old_states()) end, Kinds),
    Old = [node_name(a), node_name(b)],
    IsOld = fun() -> lists:member(catch call(map, drawn, get), Old) end,
    lists:foreach(fun(Node) -> cluster:await(Node, IsOld, ?WAIT_MS) end, Nodes).

await_children(Nodes, State) ->
    Read = fun() -> catch call_children(count) end,
    lists:foreach(fun(Node) -> cluster:await_equal(Node, Read, [State], ?WAIT_MS) end, Nodes).

await_losses(Nodes, Expected) ->
    List = fun() -> [{Name, Key} || #{entities := Name, key := Key} <- barrel_p2p_entity_losses:list()] end,
    lists:foreach(fun(Node) -> cluster:await_equal(Node, List, Expected, ?WAIT_MS) end, Nodes).

%% The next functions run on a node.

start_children() ->
    ok = test_entity:hook(init, fun(drawn, new) -> {ok, node()}; (_, _) -> default end),
    Entities = #{module => test_entity, partitions => 4},
    Hook = fun(_Step, _Id) -> ok end,
    Children = [
        barrel_p2p_entity:child_spec(Entities#{name => map, store => {map, states}}),
        barrel_p2p_entity:child_spec(Entities#{name => memory, store => memory}),
        barrel_p2p_singleton:child_spec(#{
            name => one, quorum => none, start => {test_counter, start_link, [Hook, one]}
        }),
        barrel_p2p_shard_children:child_spec(#{ring => ring, partitions => 4, start => {test_counter, start_link, [Hook]}})
    ],
    lists:foreach(fun(Child) -> {ok, _} = supervisor:start_child(kernel_safe_sup, Child) end, Children).

%% The key `drawn' has a state that only `init' has made.
write(State, Keys) ->
    _ = [ok = call(Kind, Key, {set, State}) || Kind <- [map, memory], Key <- Keys],
    _ = call(map, drawn, get),
    ?assertEqual([ok], call_children({set, State})).

call(Kind, Key, Request) ->
    barrel_p2p_entity:call(Kind, Key, Request, ?WAIT_MS).

call_children(Request) ->
    OfRing = [barrel_p2p_shard_children:call(ring, Key, Request, ?WAIT_MS) || Key <- lists:seq(1, 8)],
    lists:usort([barrel_p2p_singleton:call(one, Request, ?WAIT_MS) | OfRing]).
