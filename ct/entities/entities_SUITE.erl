%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Entities ({@link test_entity}) in moves, bad deploys and kills, on real nodes. Each case has its
%%% own name for them, and so few partitions that its keys meet in each.
-module(entities_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-import(six_nodes, [run/3, await_equal/4]).
-import(moves_SUITE, [drain/3, in_parallel/1]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(WAIT_MS, 120000).

suite() ->
    [prove:timetrap(5, 10)].

all() ->
    [{group, deploys}, {group, faults}].

groups() ->
    [
        {deploys, [sequence], [
            running_keys_start_on_their_new_node_and_idle_ones_keep_their_states,
            chains_of_calls_and_ordered_casts_pass_drains_and_a_stop,
            calls_that_share_saves_pass_drains_and_a_stop,
            a_slow_callback_holds_up_its_move_and_no_other_key,
            a_move_waits_for_a_deferred_reply_and_not_for_a_long_poll,
            a_version_whose_entities_cannot_start_does_not_pass_a_drain,
            a_version_that_hangs_or_has_another_database_gives_its_partitions_back,
            an_init_that_calls_an_idle_key_passes_a_drain,
            a_node_with_another_store_takes_no_partition,
            entities_with_a_new_name_get_their_map_when_the_old_ones_have_stopped,
            entities_continue_after_a_restart_of_the_application
        ]},
        {faults, [sequence], [
            after_a_netsplit_each_key_has_the_state_of_the_side_that_changed_it,
            after_a_netsplit_a_key_without_a_state_waits_for_that_of_the_loser,
            a_loser_that_becomes_unreachable_holds_up_no_key,
            with_a_map_a_read_in_a_netsplit_hides_no_update,
            with_a_map_kills_lose_no_acknowledged_update
        ]}
    ].

init_per_group(_Group, Config) ->
    Cluster = cluster:start_joined(Config, 3, []),
    [{cluster, Cluster}, {nodes, ?CLUSTER:nodes(Cluster)} | Config].

end_per_group(_Group, _Config) ->
    ok.

init_per_testcase(Case, Config) ->
    _ = [run(Config, Node, fun() -> persistent_term:put(?MODULE, Case) end) || Node <- ?config(nodes, Config)],
    Config.

end_per_testcase(Case, Config) ->
    Discard = fun() -> barrel_p2p_shard_children:discard_state(Case, all) end,
    Steps = [fun stop/0, fun test_entity:unhook/0, fun barrel_p2p:undrain/0, Discard],
    _ = [run(Config, Node, Step) || Step <- Steps, Node <- ?CLUSTER:running(?config(cluster, Config))],
    ok.

%%%===================================================================
%%% Cases
%%%===================================================================

running_keys_start_on_their_new_node_and_idle_ones_keep_their_states(Config) ->
    [A, B, C] = ?config(nodes, Config),
    start(Config, A, #{}),
    ok = run(Config, C, fun() -> put_to_sleep(idle, 7) end),
    _ = run(Config, C, fun() -> each(add) end),
    start(Config, B, #{}),
    ?assertEqual(#{}, drain(Config, A, #{})),
    Nodes = fun() -> lists:usort([node(barrel_p2p_entity:whereis(name(), Key)) || Key <- keys()]) end,
    ?assertEqual([B], run(Config, C, Nodes)),
    await_equal(Config, C, fun() -> barrel_p2p_entity:count(name()) end, length(keys())),
    ?assertEqual({7, [1]}, run(Config, C, fun() -> {call(idle, get), lists:usort(each(get))} end)).

%% The keys have no cycle, and their partitions do. A cast out of order would crash its key.
chains_of_calls_and_ordered_casts_pass_drains_and_a_stop(Config) ->
    [A, B, C] = ?config(nodes, Config),
    start(Config, A, #{}),
    Visit = fun() -> call({middle, rand:uniform(8)}, {run, fun() -> timer:sleep(2), call(rand:uniform(20), add) end}) end,
    Play = fun(Player, Round) ->
        ok = cast({casts, Player}, fun(Count) when Count =:= Round -> Visit(), {noreply, Count + 1} end),
        call({calls, Player}, {run, Visit})
    end,
    Players = start_players(Config, C, Play),
    await_equal(Config, C, fun() -> lists:min(each(get)) > 0 end, true),
    start(Config, B, #{}),
    ?assertEqual(#{}, drain(Config, A, #{})),
    ok = run(Config, A, fun barrel_p2p:undrain/0),
    _ = run(Config, B, fun stop/0),
    Rounds = stop_players(Config, C, Players),
    ?assertEqual(Rounds, run(Config, C, fun() -> [call({casts, Player}, get) || Player <- keys()] end)),
    ?assertEqual(2 * lists:sum(Rounds), run(Config, C, fun() -> lists:sum(each(get)) end)).

%% Two keys get the calls of all three nodes, and a third one mostly direct calls.
calls_that_share_saves_pass_drains_and_a_stop(Config) ->
    [A, B, C] = Nodes = ?config(nodes, Config),
    start(Config, A, #{store => open_map(Config, A)}),
    Play = fun(1, _Round) -> call(lone, add); (Player, _Round) -> call(Player rem 2, add) end,
    Players = [{Node, start_players(Config, Node, Play)} || Node <- Nodes],
    await_equal(Config, C, fun() -> call(lone, get) > 0 end, true),
    start(Config, B, #{store => open_map(Config, B)}),
    ?assertEqual(#{}, drain(Config, A, #{})),
    ok = run(Config, A, fun barrel_p2p:undrain/0),
    _ = run(Config, B, fun stop/0),
    Rounds = lists:append([stop_players(Config, Node, Pids) || {Node, Pids} <- Players]),
    ?assertEqual(lists:sum(Rounds), run(Config, C, fun() -> lists:sum([call(Key, get) || Key <- [0, 1, lone]]) end)).

a_slow_callback_holds_up_its_move_and_no_other_key(Config) ->
    [A, B, C] = ?config(nodes, Config),
    start(Config, A, #{shutdown => 1000, partitions => 1}),
    Slow = run(Config, C, fun() ->
        Pid = call(slow, pid),
        ok = cast(slow, fun(0) -> receive continue -> {noreply, 1} end end),
        _ = [ok = cast(slow, {follow, Count}) || Count <- lists:seq(1, 99)],
        Pid
    end),
    start(Config, B, #{partitions => 1}),
    _ = drain(Config, A, #{timeout => 0}),
    await_equal(Config, A, fun() -> read(blocking_keys) end, [slow]),
    ?assertMatch([#{id := entities_stuck}], run(Config, A, fun findings/0)),
    ?assertEqual(A, run(Config, C, fun() -> node(call(other, pid)) end)),
    continue = run(Config, A, fun() -> Slow ! continue end),
    ?assertEqual(#{}, drain(Config, A, #{})),
    ?assertEqual({100, B}, run(Config, C, fun() -> {call(slow, get), node(call(slow, pid))} end)).

a_move_waits_for_a_deferred_reply_and_not_for_a_long_poll(Config) ->
    [A, B, C] = ?config(nodes, Config),
    start(Config, A, #{}),
    Defer = fun(From, Count) ->
        erlang:send_after(300, self(), fun(State) -> gen_server:reply(From, ok), {noreply, State} end),
        {noreply, Count + 1}
    end,
    Players = start_players(Config, C, fun(Key, _) -> ok = call(Key, Defer) end),
    await_equal(Config, C, fun() -> lists:min(each(get)) > 0 end, true),
    start(Config, B, #{shutdown => 1000}),
    ?assertEqual(#{}, drain(Config, A, #{})),
    Rounds = stop_players(Config, C, Players),
    ?assertEqual(Rounds, run(Config, C, fun() -> each(get) end)),
    Poll = fun() -> ?assertExit({shutdown, _}, call(poll, fun(_, 0) -> {noreply, 1} end)) end,
    Move = fun() ->
        ok = barrel_p2p_test_node:await(fun() -> call(poll, get) =:= 1 end, ?WAIT_MS),
        ok = erpc:call(A, barrel_p2p, undrain, []),
        barrel_p2p:drain(#{timeout => 0})
    end,
    ?assertEqual(1, run(Config, B, fun() -> in_parallel([Poll, Move]), call(poll, get) end)).

%% Some partitions are empty, and start with any version.
a_version_whose_entities_cannot_start_does_not_pass_a_drain(Config) ->
    [A, B, C] = ?config(nodes, Config),
    start(Config, A, #{partitions => 24}),
    _ = run(Config, C, fun() -> [put_to_sleep(Key, 1) || Key <- keys()] end),
    _ = run(Config, A, fun() -> [look_up({unknown, Number}) || Number <- lists:seq(1, 200)] end),
    ok = run(Config, B, fun() -> test_entity:hook(init, fun(_, new) -> default end) end),
    start(Config, B, #{partitions => 24}),
    _ = drain(Config, A, #{timeout => 0}),
    await_equal(Config, B, fun is_rejected/0, true),
    ?assertMatch(#{handovers := [_ | _]}, drain(Config, A, #{timeout => 1000})),
    ?assertEqual([2], run(Config, C, fun() -> lists:usort(each(add)) end)),
    _ = run(Config, B, fun() -> stop(), test_entity:unhook() end),
    start(Config, B, #{partitions => 24}),
    ?assertEqual(#{}, drain(Config, A, #{})),
    ?assertEqual([2], run(Config, C, fun() -> lists:usort(each(get)) end)).

a_version_that_hangs_or_has_another_database_gives_its_partitions_back(Config) ->
    [A, B, C] = ?config(nodes, Config),
    NewStore = fun() -> #{store => {test_entity, ets:new(store, [public, {heir, whereis(rex), []}])}, partitions => 6} end,
    start(Config, A, run(Config, A, NewStore)),
    _ = run(Config, A, fun() -> each(add) end),
    ok = run(Config, C, fun() -> test_entity:hook(init, fun(_, _) -> timer:sleep(infinity) end) end),
    Try = fun(Node) ->
        start(Config, Node, (run(Config, Node, NewStore))#{start_timeout => 500}),
        await_equal(Config, Node, fun is_rejected/0, true),
        ?assertEqual([1], run(Config, A, fun() -> lists:usort(each(get)) end)),
        run(Config, Node, fun stop/0)
    end,
    lists:foreach(Try, [B, C]).

an_init_that_calls_an_idle_key_passes_a_drain(Config) ->
    [A, B, C] = ?config(nodes, Config),
    start(Config, A, #{partitions => 1}),
    1 = run(Config, C, fun() -> put_to_sleep(index, 0), call(key, add) end),
    Init = fun(key, _) -> call(index, add), default; (index, _) -> default end,
    ok = run(Config, B, fun() -> test_entity:hook(init, Init) end),
    start(Config, B, #{partitions => 1}),
    ?assertEqual(#{}, drain(Config, A, #{})),
    ?assertEqual([1, 1], run(Config, C, fun() -> [call(Key, get) || Key <- [key, index]] end)).

a_node_with_another_store_takes_no_partition(Config) ->
    [A, B, C] = ?config(nodes, Config),
    start(Config, A, #{}),
    _ = run(Config, C, fun() -> [put_to_sleep(Key, 1) || Key <- keys()] end),
    start(Config, B, #{store => open_map(Config, B)}),
    await_equal(Config, B, fun is_rejected/0, true),
    ?assertEqual([2], run(Config, C, fun() -> lists:usort(each(add)) end)).

entities_with_a_new_name_get_their_map_when_the_old_ones_have_stopped(Config) ->
    [A, B, _] = ?config(nodes, Config),
    start(Config, A, #{store => open_map(Config, A)}),
    _ = run(Config, B, fun() -> each(add) end),
    start(Config, B, #{name => renamed, store => open_map(Config, B)}),
    await_equal(Config, B, fun barrel_p2p:ready/0, {error, [{failing, [renamed]}]}),
    ?assertMatch([#{id := entity_map_in_use}], run(Config, B, fun findings/0)),
    run(Config, B, fun() -> ?assertExit({noproc, _}, barrel_p2p_entity:call(renamed, 1, add, 200)) end),
    _ = run(Config, A, fun() -> each(add), stop() end),
    Read = fun() -> lists:usort([barrel_p2p_entity:call(renamed, Key, get, ?WAIT_MS) || Key <- keys()]) end,
    ?assertEqual([2], run(Config, B, Read)),
    ?assertEqual(ok, run(Config, B, fun barrel_p2p:ready/0)),
    ok = run(Config, B, fun() -> stop(), barrel_p2p_shard_children:discard_state(renamed, all) end).

after_a_netsplit_each_key_has_the_state_of_the_side_that_changed_it(Config) ->
    [A, B, _] = ?config(nodes, Config),
    ?assertEqual(#{}, drain(Config, B, #{})),
    start(Config, A, #{partitions => 1}),
    _ = run(Config, B, fun() -> [call(Key, {set, old}) || Key <- [untouched, read, looked_up, changed, deleted]] end),
    drawn = run(Config, A, fun() -> test_entity:hook(init, fun(token, new) -> {ok, drawn}; (_, _) -> default end), call(token, get) end),
    ok = run(Config, A, fun test_entity:unhook/0),
    start(Config, B, #{partitions => 1}),
    _ = run(Config, A, fun() -> [cast(busy, Cast) || Cast <- [fun(_) -> timer:sleep(infinity) end, {follow, 0}, {follow, 1}]] end),
    %% the first call still finds the lost node as the holder, with a channel that has not timed out
    ok = run(Config, B, fun() -> sys:suspend(barrel_p2p_entries) end),
    cut_off_first(Config),
    {ok, _} = run(Config, B, fun() -> timer:apply_after(500, sys, resume, [barrel_p2p_entries]) end),
    Use = fun() -> [call(read, get), look_up(looked_up), call(changed, {set, new}), barrel_p2p_entity:delete(name(), deleted)] end,
    ?assertEqual([0, ok, ok, ok], run(Config, B, Use)),
    heal(Config),
    await_equal(Config, B, fun() -> call(read, get) end, old),
    Read = fun() -> [call(Key, get) || Key <- [untouched, looked_up, token, changed, deleted]] end,
    ?assertEqual([old, old, drawn, new, 0], run(Config, B, Read)),
    await_equal(Config, B, fun() -> call(busy, get) end, 2).

after_a_netsplit_a_key_without_a_state_waits_for_that_of_the_loser(Config) ->
    [A, B, _] = ?config(nodes, Config),
    Loser = heal_with_suspended_loser(Config),
    _ = run(Config, B, fun() -> [cast(Key, add) || Key <- [untouched, read]] end),
    ?assertEqual(2, run(Config, B, fun() -> call(changed, add) end)),
    ok = run(Config, A, fun() -> sys:resume(Loser) end),
    ?assertEqual([8, 8, 2], run(Config, B, fun() -> [call(Key, get) || Key <- [untouched, read, changed]] end)).

a_loser_that_becomes_unreachable_holds_up_no_key(Config) ->
    [A, B, _] = ?config(nodes, Config),
    Loser = heal_with_suspended_loser(Config),
    ok = run(Config, B, fun() -> cast(untouched, add) end),
    cut_off_first(Config),
    ?assertEqual(1, run(Config, B, fun() -> call(untouched, get) end)),
    ok = run(Config, A, fun() -> sys:resume(Loser) end),
    heal(Config).

with_a_map_a_read_in_a_netsplit_hides_no_update(Config) ->
    [A, B, _] = ?config(nodes, Config),
    _ = [start(Config, Node, #{store => open_map(Config, Node)}) || Node <- [A, B]],
    cut_off_first(Config),
    _ = run(Config, A, fun() -> each(add) end),
    ?assertEqual([0], run(Config, B, fun() -> lists:usort(each(get)) end)),
    heal(Config),
    await_equal(Config, B, fun() -> lists:usort(each(get)) end, [1]).

entities_continue_after_a_restart_of_the_application(Config) ->
    [A, B, _] = ?config(nodes, Config),
    _ = [start(Config, Node, #{store => open_map(Config, Node)}) || Node <- [A, B]],
    _ = run(Config, B, fun() -> each(add) end),
    ok = run(Config, B, fun() ->
        ok = application:stop(barrel_p2p),
        ok = application:start(barrel_p2p),
        barrel_p2p:join(A, #{await => ?WAIT_MS})
    end),
    ok = ?CLUSTER:await_members(?config(cluster, Config), ?WAIT_MS),
    ?assertEqual(#{}, drain(Config, A, #{})),
    ?assertEqual({[2], length(keys())}, run(Config, B, fun() -> {lists:usort(each(add)), read(running)} end)).

%% The second kill leaves one replica, whose saves must not wait for a copy.
with_a_map_kills_lose_no_acknowledged_update(Config) ->
    [A, B, C] = Nodes = ?config(nodes, Config),
    _ = [start(Config, Node, #{store => {map, killed}, partitions => 6}) || Node <- Nodes],
    Add = fun Add(Key, Round) ->
        try
            call(Key, fun(_, Count) when Count >= Round -> {reply, ok, Round + 1} end)
        catch
            exit:{{nodedown, _}, _} -> Add(Key, Round)
        end
    end,
    await_equal(Config, C, fun() -> lists:usort([node(Pid) || Pid <- each(pid)]) end, Nodes),
    Players = start_players(Config, C, Add),
    Kill = fun(Node) ->
        Before = run(Config, C, fun() -> each(get) end),
        await_equal(Config, C, fun() -> lists:min(lists:zipwith(fun erlang:'-'/2, each(get), Before)) > 1 end, true),
        ok = ?CLUSTER:kill_node(?config(cluster, Config), Node),
        await_equal(Config, C, fun() -> lists:member(Node, barrel_p2p:members() ++ nodes(connected)) end, false)
    end,
    lists:foreach(Kill, [A, B]),
    Rounds = stop_players(Config, C, Players),
    ?assertEqual([Count + 1 || Count <- Rounds], run(Config, C, fun() -> each(add) end)),
    ?assertEqual([], run(Config, C, fun() -> [Loss || #{set := {ring, _, 6}} = Loss <- barrel_p2p_child_losses:list()] end)).

%%%===================================================================
%%% Helpers
%%%===================================================================

start(Config, Node, Options) ->
    true = run(Config, Node, fun() ->
        Defaults = #{
            name => name(),
            module => test_entity,
            store => memory,
            partitions => 4,
            shutdown => ?WAIT_MS,
            idle => infinity
        },
        moves_SUITE:supervise(barrel_p2p_entity:child_spec(maps:merge(Defaults, Options)))
    end).

cut_off_first(Config) ->
    [A, B, C] = ?config(nodes, Config),
    ok = ?CLUSTER:partition(?config(cluster, Config), [[A], [B, C]]),
    await_equal(Config, A, fun barrel_p2p:members/0, [A]),
    await_equal(Config, B, fun barrel_p2p:members/0, [B, C]).

heal(Config) ->
    ok = ?CLUSTER:heal(?config(cluster, Config)),
    ok = ?CLUSTER:await_members(?config(cluster, Config), ?WAIT_MS).

%% Returns the partition of the first node, which has lost and cannot stop. Each of its keys has the state 7.
heal_with_suspended_loser(Config) ->
    [A, B, _] = ?config(nodes, Config),
    ?assertEqual(#{}, drain(Config, B, #{})),
    start(Config, A, #{partitions => 1}),
    _ = run(Config, A, fun() -> [call(Key, {set, 7}) || Key <- [untouched, read, changed]] end),
    start(Config, B, #{partitions => 1}),
    %% at the heal, the drained node would give its partition to a node that it takes for vacant
    await_equal(Config, B, fun() -> barrel_p2p_child_tenure_entries:holders(only_slot()) end, [A]),
    cut_off_first(Config),
    ?assertEqual([0, 1], run(Config, B, fun() -> [call(read, get), call(changed, add)] end)),
    Loser = run(Config, A, fun() ->
        {ok, Gate} = barrel_p2p_child_admission:find({ring, name(), 1}, 0),
        barrel_p2p_child_admission:child(Gate)
    end),
    ok = run(Config, A, fun() -> sys:suspend(Loser) end),
    heal(Config),
    ReadState = fun() -> barrel_p2p_child_slot_life:state(barrel_p2p_child_slots:get_life(only_slot())) end,
    await_equal(Config, A, ReadState, lost),
    Loser.

open_map(Config, Node) ->
    run(Config, Node, fun() -> {ok, _} = barrel_p2p_map:new(name()), {map, name()} end).

%% One process for each key repeats `Play(Key, Round)', from round 0.
start_players(Config, Node, Play) ->
    Loop = fun Loop(Key, Round) ->
        _ = Play(Key, Round),
        receive {stop, From} -> From ! {self(), Round + 1} after 0 -> Loop(Key, Round + 1) end
    end,
    run(Config, Node, fun() -> [proc_lib:spawn(fun() -> Loop(Key, 0) end) || Key <- keys()] end).

stop_players(Config, Node, Players) ->
    run(Config, Node, fun() -> in_parallel([fun() -> handover_SUITE:stop_caller(Pid) end || Pid <- Players]) end).

%% The next functions run on a node.

stop() -> [gen_server:stop(Name) || Name <- registered(), Name =:= moves_SUITE].

name() -> persistent_term:get(?MODULE).

only_slot() -> barrel_p2p_child_slots:slot({ring, name(), 1}, 0).

keys() -> lists:seq(1, 20).

each(Request) -> in_parallel([fun() -> call(Key, Request) end || Key <- keys()]).

call(Key, Request) -> barrel_p2p_entity:call(name(), Key, Request, ?WAIT_MS).

cast(Key, Request) -> barrel_p2p_entity:cast(name(), Key, Request).

put_to_sleep(Key, State) ->
    barrel_p2p_leader_candidacy:await_exit(call(Key, fun(_, _) -> {stop, {shutdown, tired}, self(), State} end)).

look_up(Key) -> call(Key, {run, fun() -> barrel_p2p_entity:delete(name(), Key) end}).

findings() -> barrel_p2p_doctor_entities:findings(barrel_p2p_doctor_entities:facts()).

is_rejected() -> barrel_p2p:ready() =:= {error, [{failing, [name()]}]}.

read(Item) ->
    [#{Item := Value}] = barrel_p2p_entity_stats:list(),
    Value.
