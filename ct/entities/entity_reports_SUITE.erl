%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Entities in a map: the report after a netsplit or a pause, and two names for one map.
-module(entity_reports_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-import(six_nodes, [run/3, await_equal/4]).
-import(entities_SUITE, [start/3, open_map/2, cut_off_first/1, heal/1, call/2, each/1, name/0]).

-define(CLUSTER, barrel_p2p_test_cluster).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [{group, faults}].

groups() ->
    [
        {faults, [sequence], [
            a_pause_reports_no_loss,
            a_netsplit_has_one_report_of_exactly_the_keys_that_both_sides_changed,
            of_two_names_that_meet_after_a_netsplit_the_younger_stops,
            of_two_names_that_start_together_one_gets_the_map,
            a_netsplit_is_reported_after_a_kill_of_all_nodes,
            the_list_of_losses_reaches_later_nodes_and_outlasts_a_rolling_restart
        ]}
    ].

init_per_group(Group, Config) -> entities_SUITE:init_per_group(Group, Config).

end_per_group(_Group, _Config) -> ok.

init_per_testcase(Case, Config) -> entities_SUITE:init_per_testcase(Case, Config).

end_per_testcase(Case, Config) -> entities_SUITE:end_per_testcase(Case, Config).

a_pause_reports_no_loss(Config) ->
    [A, B, C] = start_everywhere(Config),
    _ = run(Config, A, fun() -> each(add) end),
    ok = ?CLUSTER:suspend_node(?config(cluster, Config), A),
    await_equal(Config, B, fun barrel_p2p:members/0, [B, C]),
    await_equal(Config, B, fun() -> catch lists:usort(each({set, 2})) end, [ok]),
    ok = ?CLUSTER:resume_node(?config(cluster, Config), A),
    heal(Config),
    await_equal(Config, A, fun() -> catch lists:usort(each(get)) end, [2]),
    ?assertEqual([[], [], []], [run(Config, Node, fun list_lost/0) || Node <- [A, B, C]]).

%% The keys are more than a handler of OTP takes in a second.
a_netsplit_has_one_report_of_exactly_the_keys_that_both_sides_changed(Config) ->
    [A, B, _] = Nodes = start_everywhere(Config),
    Keys = fun(Tag) -> [{Tag, Number} || Number <- lists:seq(1, 20)] end,
    Many = lists:seq(1, 600),
    Set = fun(Node, Some, State) ->
        Calls = [fun() -> call(Key, {set, State}) end || Key <- Some],
        await_equal(Config, Node, fun() -> catch lists:usort(moves_SUITE:in_parallel(Calls)) end, [ok])
    end,
    Set(A, Many ++ lists:flatmap(Keys, [left, right, deleted, gone]), old),
    Sync = fun() -> barrel_p2p_map_goal:fetch_from_all(barrel_p2p_map_sup:id(name())) end,
    _ = [ok = run(Config, Node, Sync) || Node <- Nodes],
    Logs = [add_log(Config, Node) || Node <- Nodes],
    CountLost = fun() -> lists:sum([erpc:call(Node, fun count_lost/0) || Node <- Nodes]) end,
    Before = run(Config, A, CountLost),
    cut_off_first(Config),
    Set(A, Many ++ lists:flatmap(Keys, [left, deleted, new]), minority),
    Set(B, Many ++ lists:flatmap(Keys, [right, new]), majority),
    _ = run(Config, B, fun() -> [barrel_p2p_entity:delete(name(), Key) || Key <- Keys(deleted) ++ Keys(gone)] end),
    heal(Config),
    Lost = Many ++ Keys(deleted) ++ Keys(new),
    _ = [await_equal(Config, Node, fun list_lost/0, Lost) || Node <- Nodes],
    Named = fun() ->
        Pattern = "a state of an entity is lost.*a_netsplit.*key_id: (.*), remedy",
        lists:usort(lists:append([search_log(Log, Pattern) || Log <- Logs]))
    end,
    await_equal(Config, A, Named, lists:sort(lists:map(fun barrel_p2p_redact:id/1, Lost))),
    await_equal(Config, A, CountLost, Before + length(Lost)),
    ?assertEqual([{state, minority}], run(Config, B, fun() -> list_lost_states(name()) end)),
    ?assertEqual([majority], run(Config, A, fun() -> lists:usort([call(Key, get) || Key <- Many]) end)),
    ?assertMatch([_], [What || #{id := states_lost, what := What} <- run(Config, B, fun entities_SUITE:findings/0),
        string:find(What, "640 keys") =/= nomatch]),
    ?assertEqual([], lists:append([search_log(Log, "(ran on both sides)") || Log <- Logs])).

of_two_names_that_meet_after_a_netsplit_the_younger_stops(Config) ->
    [A, B, _] = ?config(nodes, Config),
    start(Config, A, #{store => open_map(Config, A)}),
    1 = run(Config, A, fun() -> call(first, add) end),
    cut_off_first(Config),
    start(Config, B, #{name => renamed, store => open_map(Config, B)}),
    1 = run(Config, B, fun() -> barrel_p2p_entity:call(renamed, second, add, 60000) end),
    heal(Config),
    await_equal(Config, B, fun barrel_p2p:ready/0, {error, [{failing, [renamed]}]}),
    await_equal(Config, B, fun() -> barrel_p2p_rings:find(renamed) end, error),
    await_equal(Config, A, fun() -> [call(Key, get) || Key <- [first, second]] end, [1, 1]).

of_two_names_that_start_together_one_gets_the_map(Config) ->
    [A | _] = Nodes = ?config(nodes, Config),
    _ = moves_SUITE:in_parallel([
        fun() -> start(Config, Node, #{name => Node, store => {map, together}}) end || Node <- Nodes
    ]),
    Count = fun() ->
        Refusals = [erpc:call(Node, barrel_p2p_entity_map_claim, refusals, []) || Node <- Nodes],
        {length(lists:append(Refusals)), length(barrel_p2p_rings:list())}
    end,
    await_equal(Config, A, Count, {2, 1}).

a_netsplit_is_reported_after_a_kill_of_all_nodes(Config) ->
    [A, B, _] = Nodes = ?config(nodes, Config),
    Start = fun(Node) -> start(Config, Node, #{name => killed, store => {map, killed}}) end,
    lists:foreach(Start, Nodes),
    _ = [await_equal(Config, Node, fun() -> barrel_p2p_rings:find(killed) end, {ok, 4, Nodes}) || Node <- Nodes],
    cut_off_first(Config),
    Each = fun(Request) ->
        lists:usort([barrel_p2p_entity:call(killed, Key, Request, 30000) || Key <- lists:seq(1, 20)])
    end,
    await_equal(Config, B, fun() -> catch Each({set, majority}) end, [ok]),
    await_equal(Config, A, fun() -> catch Each({set, minority}) end, [ok]),
    _ = [ok = ?CLUSTER:kill_node(?config(cluster, Config), Node) || Node <- Nodes],
    ok = ?CLUSTER:heal(?config(cluster, Config)),
    ok = ?CLUSTER:restart_node(?config(cluster, Config), Nodes),
    Config = init_per_testcase(killed, Config),
    lists:foreach(Start, Nodes),
    Listed = fun() -> lists:sort([Key || #{entities := killed, key := Key} <- barrel_p2p_entity_losses:list()]) end,
    lists:foreach(fun(Node) -> await_equal(Config, Node, Listed, lists:seq(1, 20)) end, Nodes),
    await_equal(Config, A, fun() -> lists:sum([erpc:call(Node, fun count_lost/0) || Node <- Nodes]) end, 20),
    ?assertEqual({[majority], [{state, minority}]}, run(Config, A, fun() -> {Each(get), list_lost_states(killed)} end)).

the_list_of_losses_reaches_later_nodes_and_outlasts_a_rolling_restart(Config) ->
    [A, B, C] = Nodes = ?config(nodes, Config),
    CountLost = fun() -> [run(Config, Node, fun count_lost/0) || Node <- Nodes] end,
    [OfA, OfB, OfC] = CountLost(),
    start(Config, B, #{}),
    ok = run(Config, B, fun() ->
        barrel_p2p_entity_losses:report(barrel_p2p_entity_spec:find(name()), [{cart, 1}])
    end),
    await_equal(Config, B, fun list_lost/0, [cart]),
    Losses = run(Config, B, fun barrel_p2p_entity_loss_list:list/0),
    Start = fun(Node) ->
        start(Config, Node, #{}),
        await_equal(Config, Node, fun barrel_p2p_entity_loss_list:list/0, Losses)
    end,
    Restart = fun(Node) ->
        ok = ?CLUSTER:kill_node(?config(cluster, Config), Node),
        ok = ?CLUSTER:restart_node(?config(cluster, Config), [Node]),
        Config = init_per_testcase(?FUNCTION_NAME, Config),
        Start(Node)
    end,
    lists:foreach(Start, [A, C]),
    ?assertEqual([OfA, OfB + 1, OfC], CountLost()),
    lists:foreach(Restart, Nodes).

add_log(Config, Node) ->
    Log = filename:join(?config(priv_dir, Config), atom_to_list(Node) ++ ".log"),
    Handler = #{config => #{file => Log, filesync_repeat_interval => 100}},
    ok = run(Config, Node, fun() -> logger:add_handler(report, logger_std_h, Handler) end),
    Log.

list_lost_states(Name) ->
    lists:usort([Lost || #{entities := Of, lost := Lost} <- barrel_p2p_entity_losses:list(), Of =:= Name]).

start_everywhere(Config) ->
    [A | _] = Nodes = ?config(nodes, Config),
    _ = [start(Config, Node, #{store => open_map(Config, Node), partitions => 6}) || Node <- Nodes],
    await_equal(Config, A, fun() -> lists:usort([node(Pid) || Pid <- each(pid)]) end, Nodes),
    Nodes.

search_log(File, Pattern) ->
    {ok, Text} = file:read_file(File),
    case re:run(Text, Pattern, [global, {capture, [1], binary}]) of
        {match, Matches} -> lists:append(Matches);
        nomatch -> []
    end.

list_lost() ->
    lists:sort([Key || #{entities := Name, key := Key} <- barrel_p2p_entity_losses:list(), Name =:= name()]).

count_lost() ->
    map_get(lost_states, barrel_p2p_coordination:counts()).
