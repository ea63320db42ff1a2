%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Failures, state, calls and named rings on a single node. The tests supply the entries of other nodes.
-module(barrel_p2p_children_tests).

-include_lib("eunit/include/eunit.hrl").

-import(test_groups, [report/1, await/1, kill/1]).

-define(WAIT_MS, 30000).

children_test_() ->
    Cases = [
        fun a_child_that_cannot_start_harms_no_other_and_is_reported/0,
        fun a_crash_keeps_the_state_and_a_kill_does_not/0,
        fun a_state_is_kept_until_an_init_has_succeeded/0,
        fun children_start_and_stop_in_parallel/0,
        fun an_admitted_call_finishes_and_a_later_one_waits_for_the_successor/0,
        fun a_call_waits_for_a_ring_and_fails_like_that_of_a_gen_server/0,
        fun a_call_that_is_admitted_after_its_timeout_does_not_run/0,
        fun a_child_that_hangs_in_its_start_is_killed/0,
        fun the_kill_of_a_start_loads_no_module_while_the_runner_is_suspended/0,
        fun a_child_that_hangs_in_its_stop_is_killed_and_logged/0,
        fun a_failing_singleton_gives_up_office_and_tries_again/0,
        fun a_resigned_singleton_is_a_candidate_again/0,
        fun the_start_of_a_candidacy_does_not_search_the_waiting_ones/0,
        fun no_child_stops_when_a_process_of_the_library_is_killed/0,
        fun children_stop_with_the_application_and_return_with_it/0,
        fun no_child_starts_while_another_node_holds_the_tenure/0,
        fun a_node_that_has_given_a_tenure_away_waits_for_the_entry_of_the_taker/0,
        fun a_state_returns_if_its_taker_is_killed_during_or_after_the_transfer/0,
        fun a_copy_is_removed_when_a_successor_has_started/0,
        fun a_stale_child_stops_and_its_state_is_discarded/0,
        fun a_child_that_has_read_its_fence_restarts_above_that_of_the_loser/0,
        fun a_member_with_other_partitions_owns_nothing/0,
        fun a_node_with_another_ring_size_owns_nothing/0,
        fun specifications_on_the_default_ring_keep_their_states_apart/0,
        fun malformed_entries_and_options_are_refused/0
    ],
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, [{spawn, {timeout, 90, Case}} || Case <- Cases]}.

outside_a_child_there_is_no_state_test() ->
    ?assertEqual({#{fence => 0}, {error, not_a_child}}, {barrel_p2p:take_over(), barrel_p2p:hand_over(1)}),
    ?assertExit({noproc, {barrel_p2p_singleton, call, _}}, barrel_p2p_singleton:call(name, add, infinity)),
    ?assertEqual({undefined, undefined, [], false}, {barrel_p2p_shard:place(r, k), barrel_p2p_shard:partition(r, k), barrel_p2p_shard:owners(r, k, 1), barrel_p2p_shard:is_owner(r, k)}).

a_child_that_cannot_start_harms_no_other_and_is_reported() ->
    IsBroken = switch(),
    Ring = start_ring(fun(init, 0) -> is_on(IsBroken) andalso {stop, {shutdown, bad_data}}; (_, _) -> ok end, #{backoff => {1, 20}}),
    Healthy = test_groups:await_children(Ring, 3),
    ?assertMatch([{1, _}, {2, _}, {3, _}], Healthy),
    await(fun() -> [Failure || #{failures := Count} = Failure <- barrel_p2p_child_failures:list(), Count > 5] =/= [] end),
    ?assertEqual([children_failing], findings()),
    ?assertMatch({ok, [#{child := <<"partition 0 of ring r">>, reason := <<"{shutdown,bad_data}">>}]}, barrel_p2p_admin_commands:run("failing", [], 1)),
    ?assertMatch({ok, [#{failing := 0}, #{name := <<"r">>, partitions := 4, nodes := 1, held := 4, failing := 1}]}, barrel_p2p_admin_commands:run("rings", [], 1)),
    turn_off(IsBroken),
    ?assertEqual(1, call(0, add)),
    ?assertEqual(Healthy, tl(test_groups:await_children(Ring, 4))),
    await(fun() -> findings() =:= [] end).

a_crash_keeps_the_state_and_a_kill_does_not() ->
    _ = start_ring(fun ignore/2, #{backoff => {1, 1}}),
    lists:foreach(
        fun(Count) ->
            ?assertEqual(Count, call(0, add)),
            ?assertExit({{shutdown, crash}, _}, call(0, crash))
        end,
        lists:seq(1, 20)
    ),
    kill(call(0, pid)),
    ?assertEqual(1, call(0, add)).

a_state_is_kept_until_an_init_has_succeeded() ->
    First = start_ring(fun ignore/2, #{}),
    {1, Fence} = {call(0, add), call(0, fence)},
    ok = gen_server:stop(First),
    Failing = start_ring(fun(_, _) -> {stop, shutdown} end, #{backoff => {1, 1}}),
    await(fun() -> length(barrel_p2p_child_failures:list()) =:= 4 end),
    ok = gen_server:stop(Failing),
    _ = start_ring(fun ignore/2, #{}),
    ?assertEqual({2, true}, {call(0, add), call(0, fence) > Fence}).

%% No child finishes a step before all have begun it.
children_start_and_stop_in_parallel() ->
    Test = self(),
    Ring = start_ring(fun(Step, _) -> Test ! {Step, self()}, receive continue -> ok end end, #{shutdown => infinity}),
    _ = [Pid ! continue || Pid <- [next(init) || _ <- lists:seq(1, 4)]],
    ?assertEqual(1, call(0, add)),
    spawn_link(fun() -> Test ! {stopped, gen_server:stop(Ring)} end),
    _ = [Pid ! continue || Pid <- [next(terminate) || _ <- lists:seq(1, 4)]],
    ?assertEqual(ok, next(stopped)).

an_admitted_call_finishes_and_a_later_one_waits_for_the_successor() ->
    Test = self(),
    IsHeld = switch(),
    Hook = fun
        (terminate, _) -> Test ! {stopping, self()}, await(fun() -> not is_on(IsHeld) end);
        (init, _) -> ok
    end,
    _ = start_singleton(Hook, #{shutdown => infinity}),
    Slow = {run, fun() -> Test ! {running, self()}, receive continue -> done end end},
    spawn_link(fun() -> Test ! {slow, barrel_p2p_singleton:call(name, Slow, ?WAIT_MS)} end),
    Child = next(running),
    %% the runner would open the gate again if the first call lasted for 100 ms
    {parent, Runner} = process_info(Child, parent),
    ok = sys:suspend(Runner),
    ok = barrel_p2p:resign(name),
    Early = call_at_closed_gate(Runner),
    Child ! continue,
    ?assertEqual(done, next(slow)),
    ok = sys:resume(Runner),
    %% until the child stops, the gate also opens if the permission for that is late
    Child = next(stopping),
    ok = sys:suspend(Runner),
    Later = call_at_closed_gate(Runner),
    ok = sys:resume(Runner),
    turn_off(IsHeld),
    ?assert(is_pid(erpc:receive_response(Early))),
    ?assertNotEqual(Child, erpc:receive_response(Later)).

%% Returns the request when it waits for the suspended runner.
call_at_closed_gate(Runner) ->
    Request = erpc:send_request(node(), barrel_p2p_singleton, call, [name, pid, ?WAIT_MS]),
    await(fun() -> lists:keymember(await_gate, 3, element(2, process_info(Runner, messages))) end),
    Request.

a_call_waits_for_a_ring_and_fails_like_that_of_a_gen_server() ->
    Test = self(),
    ?assertExit({timeout, {barrel_p2p_shard_children, call, [r, key, add, 10]}}, barrel_p2p_shard_children:call(r, key, add, 10)),
    spawn_link(fun() -> Test ! {reply, call(0, add)} end),
    _ = start_ring(fun ignore/2, #{restart => transient}),
    ?assertEqual(1, next(reply)),
    ?assertExit({{shutdown, crash}, _}, call(0, crash)),
    ?assertExit({noproc, _}, call(0, add)),
    ?assertEqual({node(), [node()], true, 0}, {barrel_p2p_shard:place(r, key(0)), barrel_p2p_shard:owners(r, key(0), 2), barrel_p2p_shard:is_owner(r, key(0)), barrel_p2p_shard:partition(r, key(0))}).

%% The process of the call does not run between its request for admission and the answer, as on a busy node.
a_call_that_is_admitted_after_its_timeout_does_not_run() ->
    _ = start_ring(fun ignore/2, #{}),
    Child = call(0, pid),
    {parent, Runner} = process_info(Child, parent),
    ok = sys:suspend(Runner),
    {ok, Gate} = barrel_p2p_child_admission:find({ring, r, 4}, 0),
    ok = barrel_p2p_child_admission:shut(Gate),
    kill(Child),
    {Caller, Monitor} = spawn_monitor(barrel_p2p_shard_children, call, [r, key(0), add, 3000]),
    FindCalls = fun() -> [Pid || {'$gen_call', {Pid, _}, await_gate} <- element(2, process_info(Runner, messages))] end,
    await(fun() -> FindCalls() =/= [] end),
    [Call] = FindCalls(),
    true = erlang:suspend_process(Call),
    ok = sys:resume(Runner),
    ?assertEqual(0, call(0, count)),
    Deadline = barrel_p2p_time:deadline(3000),
    await(fun() -> barrel_p2p_time:time_left(Deadline) =:= 0 end),
    true = erlang:resume_process(Call),
    ?assertMatch({timeout, _}, receive {'DOWN', Monitor, process, Caller, Reason} -> Reason end),
    ?assertEqual(1, call(0, add)).

a_child_that_hangs_in_its_start_is_killed() ->
    Test = self(),
    Singleton = start_singleton(fun(init, _) -> Test ! {init, self()}, receive never -> ok end end, #{shutdown => 0}),
    Monitor = erlang:monitor(process, next(init)),
    ?assertEqual(undefined, barrel_p2p_singleton:whereis(name)),
    ok = gen_server:stop(Singleton),
    ?assertEqual(killed, receive {'DOWN', Monitor, process, _, Reason} -> Reason end).

the_kill_of_a_start_loads_no_module_while_the_runner_is_suspended() ->
    {Test, IsHealthy} = {self(), switch()},
    Hang = fun() ->
        Test ! {hanging, self()},
        timer:sleep(infinity)
    end,
    Hook = fun(Step, _) -> Step =:= init andalso not is_on(IsHealthy) andalso Hang() end,
    Singleton = start_singleton(Hook, #{start_timeout => 500, backoff => {1, 20}, shutdown => 0}),
    Child = barrel_p2p_singleton:call(name, pid, ?WAIT_MS),
    RestartTwice = fun() ->
        turn_off(IsHealthy),
        true = exit(Child, kill),
        [next(hanging), next(hanging)]
    end,
    ?assertEqual([], test_suspension:list_unloaded(Singleton, RestartTwice)).

a_child_that_hangs_in_its_stop_is_killed_and_logged() ->
    Test = self(),
    Singleton = start_singleton(fun(terminate, _) -> receive never -> ok end; (_, _) -> ok end, #{shutdown => 10}),
    Child = barrel_p2p_singleton:call(name, pid, ?WAIT_MS),
    Forward = fun(#{level := Level, msg := Message}, _) -> Test ! {Level, io_lib:format("~0tp", [Message])}, ignore end,
    ok = logger:add_primary_filter(?MODULE, {Forward, none}),
    try
        ok = gen_server:stop(Singleton),
        ?assertNot(is_process_alive(Child)),
        ?assertNotEqual(nomatch, string:find(next(error), "did not stop in time"))
    after
        logger:remove_primary_filter(?MODULE)
    end.

a_failing_singleton_gives_up_office_and_tries_again() ->
    IsBroken = switch(),
    _ = start_singleton(fun(_, _) -> is_on(IsBroken) andalso {stop, shutdown} end, #{backoff => {1, 20}}),
    await(fun() -> map_get(elections, barrel_p2p_coordination:counts()) > 3 end),
    ?assertEqual([children_failing], findings()),
    turn_off(IsBroken),
    ?assertEqual(1, barrel_p2p_singleton:call(name, add, ?WAIT_MS)).

a_resigned_singleton_is_a_candidate_again() ->
    _ = start_singleton(fun ignore/2, #{}),
    Terms = [
        begin
            Count = barrel_p2p_singleton:call(name, add, ?WAIT_MS),
            {ok, Fence} = barrel_p2p:fence(name),
            ?assertEqual(Fence, barrel_p2p_singleton:call(name, fence, ?WAIT_MS)),
            Child = barrel_p2p_singleton:call(name, pid, ?WAIT_MS),
            ok = barrel_p2p:resign(name),
            ok = barrel_p2p_leader_candidacy:await_exit(Child),
            {Fence, Count}
        end
     || _ <- lists:seq(1, 10)
    ],
    ?assertEqual(lists:seq(1, 10), [Count || {_, Count} <- lists:ukeysort(1, Terms)]).

the_start_of_a_candidacy_does_not_search_the_waiting_ones() ->
    {Test, Sup, Names} = {self(), whereis(barrel_p2p_leader_sup), 1000},
    ok = sys:suspend(Sup),
    _ = [spawn_link(fun() -> Test ! {entered, barrel_p2p:lead(Name, #{})} end) || Name <- lists:seq(1, Names)],
    await(fun() -> element(2, process_info(Sup, message_queue_len)) >= Names end),
    ok = sys:resume(Sup),
    _ = [{ok, _} = next(entered) || _ <- lists:seq(1, Names)],
    ?assertMatch({reductions, Reductions} when Reductions < 300 * Names, process_info(Sup, reductions)).

no_child_stops_when_a_process_of_the_library_is_killed() ->
    Rings = [start_ring(fun ignore/2, #{}), start_children(fun ignore/2, #{})],
    Before = lists:zipwith(fun test_groups:await_children/2, Rings, [4, 64]),
    _ = [
        begin
            Old = whereis(Name),
            kill(Old),
            await(fun() -> not lists:member(whereis(Name), [undefined, Old]) end),
            _ = [supervisor:which_children(Sup) || Sup <- [barrel_p2p_sup, barrel_p2p_coordination_sup]],
            ?assertEqual(Before, lists:map(fun barrel_p2p_shard_children:which_children/1, Rings))
        end
     || Name <- [barrel_p2p_ring_default, barrel_p2p_rings, barrel_p2p_ownership, barrel_p2p_entries]
    ],
    ?assertEqual(1, call(0, add)),
    ok = gen_server:stop(hd(Rings)),
    _ = start_ring(fun ignore/2, #{}),
    ?assertEqual(2, call(0, add)).

children_stop_with_the_application_and_return_with_it() ->
    Pids = [start_ring(fun ignore/2, #{}), start_singleton(fun ignore/2, #{})],
    Find = fun() -> [call(0, pid), barrel_p2p_singleton:call(name, pid, ?WAIT_MS)] end,
    Children = Find(),
    ok = gen_server:stop(barrel_p2p_sup),
    await(fun() -> not lists:any(fun is_process_alive/1, Children) end),
    Sup = test_groups:start(),
    try
        ?assertEqual(Children, Children -- Find())
    after
        lists:foreach(fun gen_server:stop/1, Pids),
        test_groups:stop(Sup)
    end.

no_child_starts_while_another_node_holds_the_tenure() ->
    publish_tenure(barrel_p2p_child_tenure:new(1 bsl 63)),
    _ = start_ring(fun ignore/2, #{}),
    ?assertEqual(1, call(1, add)),
    ?assertExit({timeout, _}, barrel_p2p_shard_children:call(r, key(0), add, 50)),
    ?assertNot(barrel_p2p_shard:is_owner(r, key(0))),
    remove_tenure(),
    ?assertEqual({1, true}, {call(0, add), call(0, fence) > 1 bsl 63}).

a_node_that_has_given_a_tenure_away_waits_for_the_entry_of_the_taker() ->
    First = start_ring(fun ignore/2, #{}),
    Fence = call(0, fence),
    ok = gen_server:stop(First),
    await(fun() -> phase() =:= parked end),
    Taker = spawn(timer, sleep, [infinity]),
    {[_Parcel], _Mark} = barrel_p2p_transfer:give([{slot(), Fence}], Taker),
    _ = start_ring(fun ignore/2, #{}),
    await(fun() -> barrel_p2p_child_slot_life:runner(barrel_p2p_child_slots:get_life(slot())) =/= undefined end),
    %% the server gets the acknowledgement, and then the entry
    Server = whereis(barrel_p2p_ownership),
    ok = sys:suspend(Server),
    HasMessage = fun(Matches) -> fun() -> lists:any(Matches, element(2, process_info(Server, messages))) end end,
    true = exit(Taker, {shutdown, taken}),
    await(HasMessage(fun({given, _, _, _, _}) -> true; (_) -> false end)),
    Entry = term_to_binary({element(1, slot()), [{0, pack_tenure(barrel_p2p_child_tenure:new(1))}]}),
    report([test_groups:entry_up(barrel_p2p_entries:space(tenures, <<>>), b@h, 1, Entry)]),
    ok = sys:resume(Server),
    sync(Server),
    ?assertEqual(given, phase()).

a_state_returns_if_its_taker_is_killed_during_or_after_the_transfer() ->
    _ = [
        begin
            {Count, _Fence} = give_away(Exit),
            Ring = start_ring(fun ignore/2, #{}),
            ?assertEqual(Count, call(0, count)),
            ok = gen_server:stop(Ring)
        end
     || Exit <- [noconnection, {shutdown, taken}]
    ].

%% The successor reports its start directly, and in its entry. Either is enough.
a_copy_is_removed_when_a_successor_has_started() ->
    _ = [
        begin
            {_Count, Fence} = give_away({shutdown, taken}),
            Successor = barrel_p2p_child_tenure:new(Fence + 1),
            publish_tenure(Successor),
            ?assertMatch([#{index := 0, step := starting, to := b@h}], barrel_p2p_child_pending:stop_work([])),
            ?assertMatch({[], _}, barrel_p2p_transfer:give([{slot(), Fence}], self())),
            ok = gen_server:call(barrel_p2p_ownership, {release, slot(), Fence, b@h}),
            ?assertEqual(given, phase()),
            Report(Successor#{started := Fence + 1}),
            ?assertEqual({[], undefined}, {barrel_p2p_child_pending:stop_work([]), barrel_p2p_child_slots:get_state(slot())}),
            remove_tenure()
        end
     || Report <- [fun publish_tenure/1, fun(#{fence := Later}) -> ok = gen_server:call(barrel_p2p_ownership, {release, slot(), Later, b@h}) end]
    ].

a_stale_child_stops_and_its_state_is_discarded() ->
    _ = start_ring(fun ignore/2, #{}),
    {1, Child} = {call(0, add), call(0, pid)},
    Fence = call(0, fence),
    Rival = barrel_p2p_child_tenure:new(Fence + 1),
    %% until the rival states its rank, it may be a newcomer
    publish_tenure(Rival),
    ?assertEqual(held, phase()),
    publish_tenure(Rival#{sides := #{{node(), Fence} => {1, Fence + 1}}, rank => {2, 1, true, Fence + 1}}),
    await(fun() -> not is_process_alive(Child) end),
    remove_tenure(),
    ?assertEqual(1, call(0, add)).

a_child_that_has_read_its_fence_restarts_above_that_of_the_loser() ->
    _ = start_ring(fun ignore/2, #{}),
    ?assertEqual(1, call(0, add)),
    publish_tenure((barrel_p2p_child_tenure:new(1 bsl 63))#{phase := lost}),
    remove_tenure(),
    await(fun() -> call(0, fence) > 1 bsl 63 end),
    ?assertEqual(2, call(0, add)).

a_member_with_other_partitions_owns_nothing() ->
    Space = barrel_p2p_entries:space(rings, <<>>),
    publish(Space, 1, {barrel_p2p_canonical:encode(r), #{size => 8, status => active, since => 1 bsl 62}}, barrel_p2p_rings),
    Ring = start_ring(fun ignore/2, #{}),
    await(fun() -> findings() =:= [partitions_differ] end),
    ?assertEqual({[], b@h}, {barrel_p2p_shard_children:which_children(Ring), barrel_p2p_shard:place(r, key)}),
    report([test_groups:entry_down(Space, b@h, 1)]),
    ?assertEqual(1, call(0, add)).

a_node_with_another_ring_size_owns_nothing() ->
    Space = barrel_p2p_entries:space(placement, <<>>),
    publish(Space, 0, #{ring_size => 8, status => active, held => [1], since => 0}, barrel_p2p_ring_default),
    ?assertMatch({#{held := [], nodes := [b@h]}, b@h}, {barrel_p2p_shard:info(), barrel_p2p:place(key)}),
    ?assertEqual([ring_size_differs], findings()),
    publish(Space, 0, #{ring_size => 8, status => left, held => [1], since => 0, stop_ms => 600000}, barrel_p2p_ring_default),
    ?assertMatch(#{held := [], nodes := [Node]} when Node =:= node(), barrel_p2p_shard:info()),
    report([test_groups:entry_down(Space, b@h, 0)]),
    await(fun() -> barrel_p2p:is_owner(key) end).

specifications_on_the_default_ring_keep_their_states_apart() ->
    Start = fun() -> [start_children(fun ignore/2, #{}) || _ <- [first, second]] end,
    Count = fun(Pid) ->
        lists:sum([gen_server:call(Child, count) || {_, Child} <- test_groups:await_children(Pid, 64)])
    end,
    Before = Start(),
    ?assertEqual(1, barrel_p2p_shard_children:call(default, key, add, ?WAIT_MS)),
    lists:foreach(fun gen_server:stop/1, Before),
    ?assertEqual([1, 0], lists:map(Count, Start())),
    Entry = #{ring_size => 64, status => active, held => [], since => 1 bsl 62, children => false},
    publish(barrel_p2p_entries:space(placement, <<>>), 0, Entry, barrel_p2p_ring_default),
    ?assertEqual([partitions_without_child], findings()).

malformed_entries_and_options_are_refused() ->
    process_flag(trap_exit, true),
    Ring = start_ring(fun ignore/2, #{}),
    Servers = lists:map(fun whereis/1, [barrel_p2p_rings, barrel_p2p_ownership]),
    {Digest, _} = slot(),
    Sizeless = pack_tenure((barrel_p2p_child_tenure:new(1))#{phase := parked}),
    _ = [
        publish(barrel_p2p_entries:space(Kind, <<>>), 1, Value, Server)
     || {Kind, Server} <- [{rings, barrel_p2p_rings}, {tenures, barrel_p2p_ownership}],
        Value <- [1, {Digest, [1 | 2]}, {Digest, [{0, #{phase => held}}]}, {Digest, [{0, Sizeless}]}, {barrel_p2p_canonical:encode(r), #{size => 1 bsl 40, status => active, since => 0}}]
    ],
    ?assertEqual({Servers, 1}, {lists:map(fun whereis/1, [barrel_p2p_rings, barrel_p2p_ownership]), call(0, add)}),
    Valid = #{ring => r, start => {m, f, []}},
    ?assertEqual({error, {already_started, Ring}}, barrel_p2p_shard_children:start_link(Valid)),
    Invalid = [{partitions, 0}, {partitions, 8193}, {ring, <<0:1024/unit:8>>}, {backoff, {0, 1}}, {backoff, {2, 1}}, {on_failure, ignore}, {start_timeout, 0}],
    _ = [?assertEqual({error, {invalid_option, {Key, Value}}}, barrel_p2p_shard_children:start_link(Valid#{Key => Value})) || {Key, Value} <- Invalid],
    ?assertEqual({error, {invalid_option, {partitions, 4}}}, barrel_p2p_shard_children:start_link(#{partitions => 4, start => {m, f, []}})).

%%%===================================================================
%%% Helpers
%%%===================================================================

%% The ring `r', with four partitions.
start_ring(Hook, Options) ->
    Ring = start_children(Hook, Options#{ring => r, partitions => 4}),
    sync(barrel_p2p_rings),
    Ring.

start_children(Hook, Options) ->
    {ok, Pid} = barrel_p2p_shard_children:start_link(Options#{start => {test_counter, start_link, [Hook]}}),
    Pid.

start_singleton(Hook, Options) ->
    {ok, Pid} = barrel_p2p_singleton:start_link(Options#{name => name, start => {test_counter, start_link, [Hook, name]}}),
    Pid.

ignore(_Step, _Id) ->
    ok.

call(Partition, Request) ->
    barrel_p2p_shard_children:call(r, key(Partition), Request, ?WAIT_MS).

key(Partition) ->
    hd([Key || Key <- lists:seq(1, 100), erlang:phash2(Key, 4) =:= Partition]).

slot() ->
    barrel_p2p_child_slots:slot({ring, r, 4}, 0).

phase() ->
    map_get(phase, barrel_p2p_child_slot_life:tenure(barrel_p2p_child_slots:get_life(slot()))).

%% Parks partition 0 with a state, and gives it to a taker that exits with this reason.
give_away(Exit) ->
    Ring = start_ring(fun ignore/2, #{}),
    {Count, Fence} = {call(0, add), call(0, fence)},
    ok = gen_server:stop(Ring),
    await(fun() -> phase() =:= parked end),
    {Taker, Monitor} = spawn_monitor(timer, sleep, [infinity]),
    {[_Parcel], _Mark} = barrel_p2p_transfer:give([{slot(), Fence}], Taker),
    %% the monitor of the server may arrive after its reply
    await(fun() -> lists:member(whereis(barrel_p2p_ownership), element(2, process_info(Taker, monitored_by))) end),
    true = exit(Taker, Exit),
    receive
        {'DOWN', Monitor, process, _, _} -> await(fun() -> phase() =:= maps:get(Exit, #{noconnection => parked}, given) end)
    end,
    {Count, Fence}.

%% Sets the tenure of partition 0 on the node b@h.
publish_tenure(Tenure) ->
    publish(barrel_p2p_entries:space(tenures, <<>>), 1, {element(1, slot()), [{0, pack_tenure(Tenure)}]}, barrel_p2p_ownership).

pack_tenure(#{ranked := IsRanked, stateful := IsStateful} = Tenure) ->
    Named = maps:with([phase, fence, started, origin, sides], Tenure),
    Named#{1 => {IsRanked, IsStateful, undefined, maps:get(rank, Tenure, undefined)}}.

remove_tenure() ->
    report([test_groups:entry_down(barrel_p2p_entries:space(tenures, <<>>), b@h, 1)]).

publish(Space, Id, Value, Server) ->
    report([test_groups:entry_up(Space, b@h, Id, term_to_binary(Value))]),
    %% the second update is sent when the first one is acknowledged
    lists:foreach(fun sync/1, [barrel_p2p_voter_roster, Server, barrel_p2p_entries, barrel_p2p_voter_roster, Server]).

sync(Server) ->
    _ = sys:get_state(Server).

findings() ->
    [Id || #{id := Id} <- barrel_p2p_doctor_placement:findings(barrel_p2p_doctor_placement:facts())].

next(Tag) ->
    receive
        {Tag, Value} -> Value
    after ?WAIT_MS -> error({no_message, Tag})
    end.

switch() -> atomics:new(1, []).
is_on(Switch) -> atomics:get(Switch, 1) =:= 0.
turn_off(Switch) -> atomics:put(Switch, 1, 1).
