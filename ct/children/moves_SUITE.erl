%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Moves of children that are large, entangled, broken or paused, between real nodes. Each case
%%% has a ring of counters ({@link test_counter}) with its own name.
-module(moves_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-import(six_nodes, [run/3, await_equal/4]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(WAIT_MS, 120000).
-define(PARTITIONS, 8).

suite() ->
    [prove:timetrap(5, 10)].

all() ->
    [{group, three}].

groups() ->
    [
        {three, [sequence], [
            a_burst_of_callers_asks_for_one_channel,
            nodes_that_start_a_ring_together_start_each_child_once,
            states_of_every_size_move_and_one_above_the_limit_stays,
            a_drain_fails_if_no_member_can_take_a_state,
            a_child_that_never_hands_over_holds_up_no_drain,
            no_state_returns_to_a_drained_node,
            a_crashing_singleton_does_not_return_to_a_drained_node,
            a_loss_in_a_drain_is_reported_on_both_nodes,
            children_that_call_each_other_move_without_a_failed_call,
            a_start_that_times_out_gives_the_partition_back,
            a_state_is_discarded_from_any_node,
            after_a_pause_the_used_child_continues_and_the_loser_writes_nothing
        ]}
    ].

init_per_group(three, Config) ->
    Cluster = cluster:start_joined(Config, 3, [{replicated_maps, [{saved, #{}}]} | six_nodes:timing()]),
    [{cluster, Cluster}, {nodes, ?CLUSTER:nodes(Cluster)} | Config].

end_per_group(_Group, _Config) ->
    ok.

init_per_testcase(Case, Config) ->
    _ = [run(Config, Node, fun() -> persistent_term:put(?MODULE, Case) end) || Node <- ?config(nodes, Config)],
    Config.

end_per_testcase(_Case, Config) ->
    Discard = fun() -> ok = discard(all), ok = barrel_p2p_singleton:discard_state(name) end,
    Stop = fun() -> try gen_server:stop(?MODULE) catch exit:_ -> ok end end,
    Steps = [Stop, fun barrel_p2p:undrain/0, Discard],
    _ = [run(Config, Node, Step) || Step <- Steps, Node <- ?config(nodes, Config)],
    ok.

%%%===================================================================
%%% Cases
%%%===================================================================

a_burst_of_callers_asks_for_one_channel(Config) ->
    [A, B, _] = ?config(nodes, Config),
    start_filled(Config, A),
    Burst = fun() ->
        _ = disconnect_node(A),
        1 = erlang:trace_pattern({net_kernel, connect_node, 1}, true, [call_count]),
        Counts = in_parallel([fun() -> call(0, count) end || _ <- lists:seq(1, 2000)]),
        {lists:usort(Counts), erlang:trace_info({net_kernel, connect_node, 1}, call_count)}
    end,
    ?assertMatch({[1], {call_count, Requests}} when Requests < 100, run(Config, B, Burst)).

nodes_that_start_a_ring_together_start_each_child_once(Config) ->
    [A | _] = Nodes = ?config(nodes, Config),
    Start = fun() -> start_ring(#{}), each(add) end,
    Together = fun() -> _ = erpc:multicall(Nodes, ?MODULE, ring, []), erpc:multicall(Nodes, Start) end,
    [{ok, _}, {ok, _}, {ok, _}] = run(Config, A, Together),
    assert_counts(Config, A, 3).

states_of_every_size_move_and_one_above_the_limit_stays(Config) ->
    [A, B, C] = ?config(nodes, Config),
    start_filled(Config, A),
    Sizes = lists:enumerate([16 bsl 10 - 6, 16 bsl 10 - 5, 5 bsl 20]),
    Sums = fun() -> [erlang:crc32(call(Partition, count)) || {Partition, _} <- Sizes] end,
    Before = run(Config, A, fun() ->
        _ = [ok = call(Partition, {set, crypto:strong_rand_bytes(Size)}) || {Partition, Size} <- Sizes],
        ok = call(0, {set, <<0:(256 bsl 20)/unit:8>>}),
        Sums()
    end),
    join_ring(Config, B, #{}),
    _ = drain(Config, A, #{timeout => 0}),
    await_equal(Config, A, fun open_steps/0, [{0, too_large}]),
    ?assertEqual({Before, A}, run(Config, C, fun() -> {Sums(), node(call(0, pid))} end)),
    %% as a caller that knows only the owner
    Forwarded = run(Config, B, fun() -> barrel_p2p_gate:enter({ring, ring(), ?PARTITIONS}, 0, pid, ?WAIT_MS) end),
    ?assertMatch({reply, Pid} when node(Pid) =:= A, Forwarded),
    ?assertEqual({256 bsl 20, ok}, run(Config, A, fun() -> {byte_size(call(0, count)), call(0, {set, small})} end)),
    ?assertEqual(#{}, drain(Config, A, #{})),
    ?assertEqual({small, B}, run(Config, C, fun() -> {call(0, count), node(call(0, pid))} end)).

a_drain_fails_if_no_member_can_take_a_state(Config) ->
    [A, B, _] = ?config(nodes, Config),
    start_filled(Config, A),
    Command = fun(Arguments, Ms) ->
        {Result, Rows} = run(Config, A, fun() -> barrel_p2p_admin_commands:run("drain", Arguments, Ms) end),
        {Result, lists:usort([{Open, Step} || #{open := Open, process := Step} <- Rows, Open =/= map])}
    end,
    ?assertEqual({failed, [{handover, no_successor}]}, Command([], 500)),
    ?assertEqual({ok, [{last_state, undefined}]}, Command([#{discard_state => true}], ?WAIT_MS)),
    join_ring(Config, B, #{}),
    ?assertEqual({ok, []}, Command([], ?WAIT_MS)),
    assert_counts(Config, B, 1).

a_child_that_never_hands_over_holds_up_no_drain(Config) ->
    [A | _] = ?config(nodes, Config),
    join_ring(Config, A, hook(fun(terminate, _) -> exit(shutdown); (init, _) -> ok end)),
    assert_counts(Config, A, 0),
    ?assertEqual(#{}, drain(Config, A, #{})),
    assert_counts(Config, A, 0),
    %% the next drain must check again
    ok = run(Config, A, fun barrel_p2p:undrain/0),
    await_equal(Config, A, fun open_steps/0, [{Partition, no_successor} || Partition <- partitions()]).

no_state_returns_to_a_drained_node(Config) ->
    [A, B, _] = ?config(nodes, Config),
    start_filled(Config, A),
    join_ring(Config, B, #{}),
    ?assertEqual(#{}, drain(Config, A, #{})),
    _ = drain(Config, B, #{timeout => 0}),
    await_equal(Config, B, fun open_steps/0, [{Partition, no_successor} || Partition <- partitions()]),
    ?assertEqual([B], run(Config, A, fun nodes_of_children/0)).

a_crashing_singleton_does_not_return_to_a_drained_node(Config) ->
    [A, B, _] = ?config(nodes, Config),
    Call = fun(Request) -> barrel_p2p_singleton:call(name, Request, ?WAIT_MS) end,
    Spec = barrel_p2p_singleton:child_spec(#{
        name => name, quorum => none, start => {test_counter, start_link, [fun(_, _) -> ok end, 0]}
    }),
    _ = [run(Config, Node, fun() -> supervise(Spec), Call(add) end) || Node <- [A, B]],
    ?assertEqual(#{}, drain(Config, A, #{})),
    Crash = fun() -> ?assertExit(_, Call(crash)), {node(Call(pid)), Call(count)} end,
    _ = [?assertEqual({B, 2}, run(Config, B, Crash)) || _ <- lists:seq(1, 5)].

a_loss_in_a_drain_is_reported_on_both_nodes(Config) ->
    [A, B, _] = ?config(nodes, Config),
    join_ring(Config, A, hook(fun(terminate, Partition) when Partition > 0 -> exit(broken); (_, _) -> ok end)),
    assert_counts(Config, A, 0),
    join_ring(Config, B, #{}),
    await_equal(Config, A, fun nodes_of_children/0, [A, B]),
    ?assertMatch(#{lost_states := [#{cause := crashed} | _]}, drain(Config, A, #{})),
    ?assertEqual([{Partition, not_handed_over} || Partition <- tl(partitions())], run(Config, B, fun losses/0)).

%% The keys have no cycle, and their partitions do.
children_that_call_each_other_move_without_a_failed_call(Config) ->
    [A, B, C] = ?config(nodes, Config),
    join_ring(Config, A, #{shutdown => infinity}),
    Visit = fun() -> timer:sleep(rand:uniform(100)), call(rand:uniform(?PARTITIONS) - 1, add) end,
    Play = fun Play(Partition, Visits) ->
        true = is_integer(call(Partition, {defer, Visit})),
        receive {stop, From} -> From ! {self(), Visits} after 0 -> Play(Partition, Visits + 1) end
    end,
    Players = run(Config, C, fun() -> [spawn(fun() -> Play(N rem ?PARTITIONS, 1) end) || N <- lists:seq(1, 40)] end),
    await_equal(Config, A, fun() -> lists:min(each(count)) > 0 end, true),
    join_ring(Config, B, #{shutdown => infinity}),
    ?assertEqual(#{}, drain(Config, A, #{})),
    ok = run(Config, A, fun barrel_p2p:undrain/0),
    ok = run(Config, B, fun() -> gen_server:stop(?MODULE) end),
    Visits = run(Config, C, fun() -> lists:sum(lists:map(fun handover_SUITE:stop_caller/1, Players)) end),
    ?assertEqual(Visits, run(Config, C, fun() -> lists:sum(each(count)) end)).

a_start_that_times_out_gives_the_partition_back(Config) ->
    [A, B, _] = ?config(nodes, Config),
    start_filled(Config, A),
    Hanging = hook(fun(init, _) -> timer:sleep(infinity) end),
    join_ring(Config, B, Hanging#{start_timeout => 200, shutdown => 0}),
    await_equal(Config, B, fun() -> barrel_p2p:ready() =:= {error, [{failing, [ring()]}]} end, true),
    assert_counts(Config, B, 1).

a_state_is_discarded_from_any_node(Config) ->
    [A, B, _] = ?config(nodes, Config),
    start_filled(Config, A),
    await_equal(Config, B, fun() -> lists:member(A, barrel_p2p_ownership:nodes_with_tenures()) end, true),
    ok = run(Config, A, fun() -> gen_server:stop(?MODULE) end),
    ok = run(Config, B, fun() -> discard(2) end),
    join_ring(Config, B, #{}),
    ?assertEqual([1, 1, 0, 1, 1, 1, 1, 1], run(Config, B, fun() -> each(count) end)).

%% Only partition 0 is used during the pause. A timer of its old child expires meanwhile.
after_a_pause_the_used_child_continues_and_the_loser_writes_nothing(Config) ->
    [A, B, _] = ?config(nodes, Config),
    Save = fun(Step) -> persistent_term:put({?MODULE, Step}, barrel_p2p:map_put(saved, key, stale)) end,
    ?assertEqual(#{}, drain(Config, B, #{})),
    join_ring(Config, A, hook(fun(terminate, 0) -> Save(terminate); (_, _) -> ok end)),
    Fences = run(Config, A, fun() -> _ = each(add), each(fence) end),
    await_equal(Config, B, fun nodes_of_children/0, [A]),
    join_ring(Config, B, #{}),
    Resumed = filename:join(?config(priv_dir, Config), "resumed"),
    Timer = fun() -> ok = barrel_p2p_test_node:await(fun() -> filelib:is_file(Resumed) end, ?WAIT_MS), Save(timer) end,
    _ = run(Config, A, fun() -> call(0, {run, fun() -> proc_lib:spawn(Timer) end}) end),
    ok = ?CLUSTER:suspend_node(?config(cluster, Config), A),
    %% the length of the fault
    timer:sleep(barrel_p2p_child_side:pause_ms() + 100),
    await_equal(Config, B, fun() -> length(barrel_p2p_child_slots:held()) end, ?PARTITIONS),
    ok = run(Config, B, fun() -> ok = call(0, {set, new}), barrel_p2p:map_put(saved, key, new) end),
    ok = file:write_file(Resumed, <<>>),
    ok = ?CLUSTER:resume_node(?config(cluster, Config), A),
    _ = [await_equal(Config, A, fun() -> persistent_term:get({?MODULE, Step}, none) end, {error, superseded}) || Step <- [timer, terminate]],
    await_equal(Config, B, fun barrel_p2p_child_slots:held/0, []),
    await_equal(Config, A, fun() -> Fences -- each(fence) end, Fences),
    ?assertEqual({[new, 1, 1, 1, 1, 1, 1, 1], {ok, new}}, run(Config, B, fun() -> {each(count), barrel_p2p:map_get(saved, key)} end)),
    ?assertEqual([[{0, rival}], [{0, node_gone}]], [run(Config, Node, fun losses/0) || Node <- [A, B]]).

%%%===================================================================
%%% Helpers
%%%===================================================================

start_filled(Config, Node) ->
    join_ring(Config, Node, #{}),
    [1 | _] = run(Config, Node, fun() -> each(add) end).

join_ring(Config, Node, Options) ->
    true = run(Config, Node, fun() -> start_ring(Options) end).

drain(Config, Node, Options) ->
    {ok, Open} = run(Config, Node, fun() -> barrel_p2p:drain(maps:merge(#{timeout => ?WAIT_MS}, Options)) end),
    maps:with([handovers, last_states, lost_states], Open).

assert_counts(Config, Node, Count) ->
    ?assertEqual(lists:duplicate(?PARTITIONS, Count), run(Config, Node, fun() -> each(count) end)).

hook(Hook) ->
    #{start => {test_counter, start_link, [Hook]}}.

%% The next functions run on a node.

start_ring(Options) ->
    All = maps:merge(hook(fun(_, _) -> ok end), Options#{ring => ring(), partitions => ?PARTITIONS}),
    supervise(barrel_p2p_shard_children:child_spec(All)).

supervise(Child) ->
    {ok, Sup} = supervisor:start_link({local, ?MODULE}, ?MODULE, Child),
    unlink(Sup).

init(Child) ->
    {ok, {#{intensity => 0}, [Child]}}.

ring() -> persistent_term:get(?MODULE).

partitions() -> lists:seq(0, ?PARTITIONS - 1).

each(Request) -> [call(Partition, Request) || Partition <- partitions()].

discard(Partition) -> barrel_p2p_shard_children:discard_state(ring(), Partition).

nodes_of_children() -> lists:usort([node(Pid) || Pid <- each(pid)]).

call(Partition, Request) ->
    {value, Key} = lists:search(fun(Key) -> erlang:phash2(Key, ?PARTITIONS) =:= Partition end, lists:seq(1, 100)),
    barrel_p2p_shard_children:call(ring(), Key, Request, ?WAIT_MS).

losses() ->
    [{Index, Cause} || #{set := {ring, Ring, _}, index := Index, cause := Cause} <- barrel_p2p_child_losses:list(), Ring =:= ring()].

open_steps() ->
    #{handovers := Open} = barrel_p2p_child_pending:drain_work(),
    [{Index, Step} || #{index := Index, step := Step} <- Open].

in_parallel(Funs) ->
    lists:map(fun erpc:receive_response/1, [erpc:send_request(node(), Fun) || Fun <- Funs]).
