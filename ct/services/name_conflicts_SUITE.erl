%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Conflicts of `via' names between six nodes with three neighbours each. The cases share one cluster.
%%%
%%% On each node a recorder keeps the `service_conflict' events, the log entries about them and the exit reasons of the
%%% holders. A case that needs no partition calls `register_name/2' for a name that another node already has.
-module(name_conflicts_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").
-include_lib("barrel_p2p/include/barrel_p2p.hrl").

%% common_test
-export([suite/0, all/0, init_per_suite/1, end_per_suite/1, init_per_testcase/2]).
%% Cases
-export([
    keep_reports_a_healed_partition_once_and_ends_no_process/1,
    the_remedy_of_doctor_leaves_one_holder_of_kept_names/1,
    oldest_leaves_one_holder_of_three_parts/1,
    a_function_chooses_the_winner_after_a_partition/1,
    every_node_gets_one_event_for_each_additional_holder/1,
    a_conflict_is_counted_and_hidden_from_subscribers_of_all_tags/1,
    the_documented_function_merges_the_state_of_the_loser/1,
    a_failing_function_keeps_both_and_does_not_block_the_registry/1,
    a_loser_that_traps_exits_loses_only_the_name/1,
    services_do_not_conflict/1,
    a_name_of_another_node_is_refused/1,
    a_name_is_free_at_the_down_of_its_killed_node/1,
    a_broken_channel_frees_no_name_of_a_living_node/1,
    a_name_that_moves_quickly_is_no_conflict/1,
    an_outdated_entry_ends_no_process/1,
    a_draining_holder_conflicts_only_after_undrain/1
]).
%% On the nodes: the function of `name_conflict', a logger handler and a gen_server
-export([choose/2, log/2, init/1, handle_call/3, handle_cast/2, handle_info/2]).

%% Generous: this suite does not measure time.
-define(WAIT_MS, 60000).
-define(RECORDS, ?MODULE).

suite() ->
    [prove:timetrap(3, 15)].

all() ->
    [
        the_remedy_of_doctor_leaves_one_holder_of_kept_names,
        every_node_gets_one_event_for_each_additional_holder,
        a_conflict_is_counted_and_hidden_from_subscribers_of_all_tags,
        the_documented_function_merges_the_state_of_the_loser,
        a_failing_function_keeps_both_and_does_not_block_the_registry,
        a_loser_that_traps_exits_loses_only_the_name,
        services_do_not_conflict,
        a_name_of_another_node_is_refused,
        a_name_is_free_at_the_down_of_its_killed_node,
        a_broken_channel_frees_no_name_of_a_living_node,
        a_name_that_moves_quickly_is_no_conflict,
        an_outdated_entry_ends_no_process,
        a_draining_holder_conflicts_only_after_undrain,
        keep_reports_a_healed_partition_once_and_ends_no_process,
        oldest_leaves_one_holder_of_three_parts,
        a_function_chooses_the_winner_after_a_partition
    ].

init_per_suite(Config) ->
    Env = [
        {active_size, 3},
        {shuffle_period, 1000},
        {probe_period_ms, 500},
        {suspect_timeout_ms, 1000},
        {keep_alive_ms, 500},
        {idle_timeout_ms, 3000}
    ],
    Started = [{cluster, cluster:start_joined(Config, 6, Env)} | Config],
    on_all(Started, fun start_recorder/0),
    Started.

end_per_suite(_Config) ->
    ok.

init_per_testcase(_Case, Config) ->
    heal(Config),
    Config.

%%%===================================================================
%%% Cases with a partition
%%%===================================================================

keep_reports_a_healed_partition_once_and_ends_no_process(Config) ->
    [A, B, C, D, E, F] = all_nodes(Config),
    set_mode(Config, keep),
    partition(Config, [[A, B, C], [D, E, F]]),
    [Older, Younger] = [start(Config, Node, kept) || Node <- [F, A]],
    heal(Config),
    await_pids(Config, kept, [Older, Younger]),
    Event = event(kept, Older, Younger, none),
    assert_events(Config, [A, F], kept, [Event]),
    ?assertMatch([{warning, #{older := F, younger := A, reason := _, remedy := _}}], records(Config, A, {log, kept})),
    %% later changes of the entries do not repeat the event
    ok = run(Config, F, fun() -> {ok, _} = barrel_p2p:drain(#{timeout => 0}), ok end),
    await(Config, A, fun() -> barrel_p2p_services:pids(kept) =:= [Younger] end),
    ok = run(Config, F, fun barrel_p2p:undrain/0),
    ok = run(Config, A, fun() -> barrel_p2p:update_service(kept, #{v => 2}) end),
    await_pids(Config, kept, [Older, Younger]),
    assert_events(Config, [A, F], kept, [Event]).

%% The oldest holder changes with each name, and there are more names than resolvers.
oldest_leaves_one_holder_of_three_parts(Config) ->
    [A, B, C, D, E, F] = all_nodes(Config),
    set_mode(Config, oldest),
    partition(Config, [[A, B], [C, D], [E, F]]),
    Count = prove:rounds(60, 3000),
    Orders = {[B, D, F], [F, B, D], [D, F, B]},
    Names = [{{split, N}, [start(Config, Node, {split, N}) || Node <- element(N rem 3 + 1, Orders)]} || N <- lists:seq(1, Count)],
    %% an update does not make a registration younger
    [ok = run(Config, node(Oldest), fun() -> barrel_p2p:update_service(Name, #{v => 2}) end) || {Name, [Oldest | _]} <- Names],
    heal(Config),
    Check = fun({Name, [Oldest, Second, Third]}) ->
        await_pids(Config, Name, [Oldest]),
        ?assertEqual({name_conflict, Name, Oldest}, await_exit(Config, Second)),
        %% the third holder may see the second one before it sees the oldest
        {name_conflict, Name, Winner} = await_exit(Config, Third),
        ?assert(lists:member(Winner, [Oldest, Second])),
        [event(Name, Oldest, Second, Oldest), event(Name, Winner, Third, Winner)]
    end,
    prove:check("via names with three holders", Count, fun() ->
        assert_events(Config, [], split, lists:flatmap(Check, Names)),
        {0, []}
    end).

a_function_chooses_the_winner_after_a_partition(Config) ->
    [A, B, C, D, E, F] = all_nodes(Config),
    set_mode(Config, {?MODULE, choose}),
    partition(Config, [[A, C, E], [B, D, F]]),
    Names = [{chosen, How} || How <- [older, younger, keep, stop_older]],
    [[O1, Y1], [O2, Y2], [O3, Y3], [O4, Y4]] = [[start(Config, Node, Name) || Node <- [E, B]] || Name <- Names],
    ok = run(Config, E, fun() -> barrel_p2p:update_service({chosen, older}, #{v => 2}) end),
    heal(Config),
    [await_pids(Config, Name, Pids) || {Name, Pids} <- lists:zip(Names, [[O1], [Y2], [O3, Y3], [Y4]])],
    Outcomes = lists:zip(Names, [{O1, Y1, O1}, {O2, Y2, Y2}, {O3, Y3, none}, {O4, Y4, Y4}]),
    assert_events(Config, [B, E], chosen, [event(Name, Older, Younger, Winner) || {Name, {Older, Younger, Winner}} <- Outcomes]),
    ?assertEqual({name_conflict, {chosen, older}, O1}, await_exit(Config, Y1)),
    ?assertEqual({name_conflict, {chosen, younger}, Y2}, await_exit(Config, O2)),
    Entries = {
        #service_entry{name = {chosen, older}, pid = O1, node = E, meta = #{v => 2}},
        #service_entry{name = {chosen, older}, pid = Y1, node = B, meta = #{}}
    },
    ?assertEqual([[], [Entries], [], [], [], []], [records(Config, Node, {called, {chosen, older}}) || Node <- all_nodes(Config)]).

%%%===================================================================
%%% Cases without a partition
%%%===================================================================

%% The holders register in the order of their nodes.
the_remedy_of_doctor_leaves_one_holder_of_kept_names(Config) ->
    [A, B, C, Observer | _] = all_nodes(Config),
    set_mode(Config, keep),
    Findings = fun() -> barrel_p2p_doctor_names:findings(barrel_p2p_doctor_names:facts()) end,
    %% the log shows only the atoms of a name
    Names = [{twice, list_to_atom(integer_to_list(N))} || N <- lists:seq(1, 50)],
    Holders = [run(Config, Node, fun() -> lists:map(fun hold/1, Names) end) || Node <- [A, B, C]],
    [await(Config, Node, fun() -> lists:all(fun(Name) -> records({log, Name}) =/= [] end, Names) end) || Node <- [B, C]],
    [await_pids(Config, Name, [lists:nth(N, Pids) || Pids <- Holders]) || {N, Name} <- lists:enumerate(Names)],
    [await(Config, Node, fun has_no_resolver/0) || Node <- [B, C]],
    [#{level := warning, remedy := Remedy, details := #{count := 50}}] = run(Config, Observer, Findings),
    ?assertMatch({match, _}, re:run(Remedy, "name_conflict, oldest.*barrel_p2p:resolve_name_conflicts")),
    set_mode(Config, oldest),
    on_all(Config, fun barrel_p2p:resolve_name_conflicts/0),
    [await_pids(Config, Name, [Oldest]) || {Name, Oldest} <- lists:zip(Names, hd(Holders))],
    ?assertEqual([], run(Config, Observer, Findings)).

every_node_gets_one_event_for_each_additional_holder(Config) ->
    [A, B, C, D | _] = Nodes = all_nodes(Config),
    set_mode(Config, keep),
    [First | Others] = hold_in_order(Config, [D, C, B, A], many),
    Events = [event(many, First, Other, none) || Other <- Others],
    assert_events(Config, Nodes, many, Events),
    ok = run(Config, D, fun() -> gen_server:stop(First) end),
    await_pids(Config, many, Others),
    assert_events(Config, Nodes, many, Events).

%% The names have nearly the largest size, so that a name and its pids exceed 60 KiB.
a_conflict_is_counted_and_hidden_from_subscribers_of_all_tags(Config) ->
    [A, B | _] = Nodes = all_nodes(Config),
    Observe = fun() ->
        Pid = spawn(timer, sleep, [infinity]),
        ok = barrel_p2p_plumtree:subscribe(Pid),
        Pid
    end,
    Observers = [run(Config, Node, Observe) || Node <- Nodes],
    Counts = fun() -> [run(Config, Node, fun() -> maps:get(barrel_p2p_name_conflicts_total, barrel_p2p_metrics:samples()) end) || Node <- [A, B]] end,
    [OfA, OfB] = Counts(),
    Conflict = fun(Mode) ->
        set_mode(Config, Mode),
        Name = {internal, {Mode, binary:copy(<<0>>, 61380)}},
        [Older, Younger] = hold_in_order(Config, [A, B], Name),
        [await(Config, Node, fun() -> lists:keymember(Name, 2, records({event, internal})) end) || Node <- Nodes],
        event(Name, Older, Younger, maps:get(Mode, #{oldest => Older}, none))
    end,
    assert_events(Config, Nodes, internal, lists:map(Conflict, [keep, oldest, {missing, f}])),
    ?assertEqual([OfA, [{Labels, Count + 1} || {Labels, Count} <- OfB]], Counts()),
    ok = run(Config, B, fun() -> barrel_p2p_plumtree:broadcast(marker, 1) end),
    [
        begin
            await(Config, node(Pid), fun() -> process_info(Pid, messages) =:= {messages, [{plumtree_broadcast, {marker, 1}}]} end),
            true = run(Config, node(Pid), fun() -> exit(Pid, kill) end)
        end
     || Pid <- Observers
    ].

the_documented_function_merges_the_state_of_the_loser(Config) ->
    [A, B | _] = Nodes = all_nodes(Config),
    {ok, Text} = file:read_file(filename:join(test_os:source_root(), "docs/concepts/services.md")),
    {match, [Source]} = re:run(Text, "```erlang\n(-module\\(carts\\).*?)```", [dotall, {capture, [1], binary}]),
    File = filename:join(?config(priv_dir, Config), "carts.erl"),
    ok = file:write_file(File, Source),
    {ok, carts, Beam} = compile:file(File, [binary, report, warnings_as_errors]),
    on_all(Config, fun() -> {module, carts} = code:load_binary(carts, File, Beam) end),
    set_mode(Config, {carts, merge}),
    [Older, Younger] = hold_in_order(Config, [A, B], cart),
    ?assertEqual({name_conflict, cart, Older}, await_exit(Config, Younger)),
    await_pids(Config, cart, [Older]),
    ?assertEqual([A, B], run(Config, B, fun() -> gen_server:call({via, barrel_p2p, cart}, items) end)),
    assert_events(Config, Nodes, cart, [event(cart, Older, Younger, Older)]).

a_failing_function_keeps_both_and_does_not_block_the_registry(Config) ->
    [A, B | _] = Nodes = all_nodes(Config),
    Registry = run(Config, B, fun() -> whereis(barrel_p2p_registry) end),
    Fail = fun(How) ->
        Name = {failing, How},
        [Older, Younger] = hold_in_order(Config, [A, B], Name),
        await(Config, B, fun() -> ets:member(?RECORDS, {called, Name}) orelse ets:member(?RECORDS, {log, Name}) end),
        {Name, Older, Younger}
    end,
    set_mode(Config, {?MODULE, choose}),
    Called = lists:map(Fail, [hang, raise, kill, nonsense, other_pid]),
    set_mode(Config, {no_such_module, choose}),
    Conflicts = Called ++ [Fail(undefined)],
    assert_events(Config, Nodes, failing, [event(Name, Older, Younger, none) || {Name, Older, Younger} <- Conflicts]),
    [await_pids(Config, Name, [Older, Younger]) || {Name, Older, Younger} <- Conflicts],
    ?assertMatch(
        [timeout, {error, failed, _}, {exit, killed}, {returned, '...'}, {returned, _}, {error, undef, _}],
        [Reason || {Name, _, _} <- Conflicts, {error, #{reason := Reason, remedy := _}} <- records(Config, B, {log, Name})]
    ),
    [{Hanging, Registered}] = records(Config, B, hanging),
    ?assertEqual(ok, Registered),
    await(Config, B, fun() -> not is_process_alive(Hanging) end),
    ?assertEqual(Registry, run(Config, B, fun() -> whereis(barrel_p2p_registry) end)).

a_loser_that_traps_exits_loses_only_the_name(Config) ->
    [A, B | _] = Nodes = all_nodes(Config),
    set_mode(Config, oldest),
    [Older] = hold_in_order(Config, [A], trapped),
    Younger = start(Config, B, other_name),
    ok = run(Config, B, fun() -> gen_server:call(Younger, trap_exits) end),
    ok = run(Config, B, fun() -> test_names:register_beside_others(trapped, Younger) end),
    assert_events(Config, Nodes, trapped, [event(trapped, Older, Younger, Older)]),
    await_pids(Config, trapped, [Older]),
    ?assertEqual([B, {name_conflict, trapped, Older}], run(Config, B, fun() -> gen_server:call({via, barrel_p2p, other_name}, items) end)).

services_do_not_conflict(Config) ->
    [A, B, C | _] = Nodes = all_nodes(Config),
    set_mode(Config, oldest),
    Serve = fun() ->
        Pid = start_holder(),
        ok = barrel_p2p:register_service(shared, Pid, #{}),
        Pid
    end,
    Before = run(Config, A, Serve),
    Via = run(Config, B, fun() -> hold_free_name(shared) end),
    After = run(Config, C, Serve),
    await_pids(Config, shared, [Before, Via, After]),
    assert_events(Config, Nodes, shared, []).

a_name_of_another_node_is_refused(Config) ->
    [A | _] = Nodes = all_nodes(Config),
    Holder = start(Config, A, taken),
    await_pids(Config, taken, [Holder]),
    Register = fun() -> barrel_p2p:register_name(taken, self()) end,
    ?assertEqual([no], lists:usort([run(Config, Node, Register) || Node <- Nodes])),
    assert_events(Config, Nodes, taken, []).

%% The cluster is new, because the others lose a node.
a_name_is_free_at_the_down_of_its_killed_node(Config) ->
    {A, B, Holder} = start_pair_with_holder(Config),
    TakeOver = fun() ->
        Monitor = monitor(process, Holder),
        _ = os:cmd("kill -9 " ++ erpc:call(B, os, getpid, [])),
        receive
            {'DOWN', Monitor, process, _, noconnection} -> gen_event:start({via, barrel_p2p, held})
        end
    end,
    ?assertMatch({ok, _}, cluster:run(A, TakeOver)).

a_broken_channel_frees_no_name_of_a_living_node(Config) ->
    {A, B, Holder} = start_pair_with_holder(Config),
    TakeOver = fun() ->
        Monitor = monitor(process, Holder),
        erpc:cast(B, erlang, disconnect_node, [A]),
        receive
            {'DOWN', Monitor, process, _, noconnection} -> gen_event:start({via, barrel_p2p, held})
        end
    end,
    ?assertEqual({error, {already_started, Holder}}, cluster:run(A, TakeOver)).

start_pair_with_holder(Config) ->
    Cluster = cluster:new(Config),
    [A, B] = [cluster:start(Cluster, Name, #{start_app => true}) || Name <- [standby, holder]],
    ok = cluster:call(A, barrel_p2p, join, [B, #{await => 60000}]),
    {ok, Holder} = cluster:call(B, gen_event, start, [{via, barrel_p2p, held}]),
    cluster:await_equal(A, {barrel_p2p, whereis_name, [held]}, Holder, 60000),
    {A, B, Holder}.

%% The next node registers as soon as the previous one has given up the name, so it often sees the old entry still.
a_name_that_moves_quickly_is_no_conflict(Config) ->
    [A | _] = Nodes = all_nodes(Config),
    set_mode(Config, oldest),
    Rounds = prove:rounds(120, 12000),
    Move = fun(N, Old) ->
        true = erpc:call(node(Old), erlang, is_process_alive, [Old]),
        _ =
            case N rem 5 < 2 of
                true -> erpc:call(node(Old), barrel_p2p, unregister_name, [moving]);
                false -> gen_server:stop(Old)
            end,
        erpc:call(lists:nth(N rem length(Nodes) + 1, Nodes), fun() -> hold_free_name(moving) end)
    end,
    prove:check("moves of a via name", Rounds, fun() ->
        Last = run(Config, A, fun() -> lists:foldl(Move, hold(moving), lists:seq(1, Rounds)) end),
        await_pids(Config, moving, [Last]),
        assert_events(Config, Nodes, moving, []),
        {0, []}
    end).

%% Node B has the old entry of a process on A that has exited, has unregistered, or has registered again since.
an_outdated_entry_ends_no_process(Config) ->
    [A, B | _] = Nodes = all_nodes(Config),
    set_mode(Config, oldest),
    Ends = [
        {{outdated, exit}, fun(_Name, Pid) -> gen_server:stop(Pid) end},
        {{outdated, unregister}, fun(Name, _Pid) -> barrel_p2p:unregister_name(Name) end},
        {{outdated, again}, fun(Name, Pid) -> ok = barrel_p2p:unregister_name(Name), barrel_p2p:register_name(Name, Pid) end}
    ],
    Check = fun({Name, End}) ->
        [Old] = hold_in_order(Config, [A], Name),
        [{Time, Old}] = run(Config, A, fun() -> barrel_p2p_services:holders(Name) end),
        _ = run(Config, A, fun() -> End(Name, Old) end),
        %% B must have the current entry first, because a later arrival would be a real conflict
        Holders = fun() -> barrel_p2p_services:holders(Name) end,
        await(Config, A, fun() -> not lists:member({Time, Old}, Holders()) end),
        Current = run(Config, A, Holders),
        await(Config, B, fun() -> Holders() =:= Current end),
        New = run(Config, B, fun() ->
            Value = barrel_p2p_services:entry(Old, barrel_p2p_services:mark_via(#{}, Time)),
            [_] = barrel_p2p_services:apply_event({service_up, atom_to_binary(A), barrel_p2p_canonical:encode(Name), Value}),
            hold(Name)
        end),
        await(Config, B, fun has_no_resolver/0),
        ?assertEqual(New, run(Config, B, fun() -> barrel_p2p:whereis_name(Name) end)),
        ok = run(Config, B, fun() -> gen_server:stop(New) end)
    end,
    lists:foreach(Check, Ends),
    assert_events(Config, Nodes, outdated, []).

%% The draining node holds the older registration of one name and the younger one of another.
a_draining_holder_conflicts_only_after_undrain(Config) ->
    [A, B | _] = Nodes = all_nodes(Config),
    set_mode(Config, oldest),
    [One, Two] = [{drained, 1}, {drained, 2}],
    [OlderOnA] = hold_in_order(Config, [A], One),
    [OlderOnB] = hold_in_order(Config, [B], Two),
    {ok, _} = run(Config, A, fun() -> barrel_p2p:drain(#{timeout => 0}) end),
    await(Config, B, fun() -> barrel_p2p:whereis_name(One) =:= undefined end),
    YoungerOnB = start(Config, B, One),
    YoungerOnA = run(Config, A, fun() -> hold(Two) end),
    await(Config, A, fun() -> barrel_p2p_services:pids(One) =:= [OlderOnA, YoungerOnB] end),
    assert_events(Config, Nodes, drained, []),
    ok = run(Config, A, fun barrel_p2p:undrain/0),
    ?assertEqual({name_conflict, One, OlderOnA}, await_exit(Config, YoungerOnB)),
    ?assertEqual({name_conflict, Two, OlderOnB}, await_exit(Config, YoungerOnA)),
    assert_events(Config, Nodes, drained, [event(One, OlderOnA, YoungerOnB, OlderOnA), event(Two, OlderOnB, YoungerOnA, OlderOnB)]).

%%%===================================================================
%%% Internal
%%%===================================================================

all_nodes(Config) ->
    barrel_p2p_test_cluster:nodes(?config(cluster, Config)).

run(Config, Node, Fun) ->
    barrel_p2p_test_cluster:call(?config(cluster, Config), Node, Fun, []).

on_all(Config, Fun) ->
    lists:foreach(fun(Node) -> run(Config, Node, Fun) end, all_nodes(Config)).

await(Config, Node, Condition) ->
    ?assertEqual(true, run(Config, Node, fun() -> cluster:poll(Condition, ?WAIT_MS, 10) end), Node).

set_mode(Config, Mode) ->
    on_all(Config, fun() -> ok = application:set_env(barrel_p2p, name_conflict, Mode) end).

partition(Config, Parts) ->
    Cluster = ?config(cluster, Config),
    ok = barrel_p2p_test_cluster:partition(Cluster, Parts),
    [ok = barrel_p2p_test_cluster:await_members(Cluster, Part, ?WAIT_MS) || Part <- Parts].

heal(Config) ->
    ok = barrel_p2p_test_cluster:heal(?config(cluster, Config)),
    ok = barrel_p2p_test_cluster:await_members(?config(cluster, Config), ?WAIT_MS).

%% Starts a gen_server under a name that its node does not see.
start(Config, Node, Name) ->
    run(Config, Node, fun() ->
        {ok, Pid} = gen_server:start({via, barrel_p2p, Name}, ?MODULE, [], []),
        Pid
    end).

%% Each node registers the name when it sees all earlier holders. Returns the pids.
hold_in_order(Config, Nodes, Name) ->
    Hold = fun(Node, Earlier) ->
        await(Config, Node, fun() -> Earlier -- barrel_p2p_services:pids(Name) =:= [] end),
        Earlier ++ [run(Config, Node, fun() -> hold(Name) end)]
    end,
    [First] = Hold(hd(Nodes), []),
    await_pids(Config, Name, [First]),
    lists:foldl(Hold, [First], tl(Nodes)).

await_pids(Config, Name, Pids) ->
    Sees = fun() ->
        Seen = barrel_p2p_services:pids(Name),
        lists:sort(Seen) =:= lists:sort(Pids) orelse {Name, Seen}
    end,
    [await(Config, Node, Sees) || Node <- all_nodes(Config)].

await_exit(Config, Pid) ->
    await(Config, node(Pid), fun() -> ets:member(?RECORDS, {exit, Pid}) end),
    [Reason] = records(Config, node(Pid), {exit, Pid}),
    Reason.

records(Config, Node, Key) ->
    run(Config, Node, fun() -> records(Key) end).

event(Name, Older, Younger, Winner) ->
    {service_conflict, Name, node(Younger), #{older => Older, younger => Younger, winner => Winner}}.

%% Checks the events of the names `Group' and `{Group, _}'. The nodes in `Complete' get all of them, and the nodes
%% of two holders get the event of these. No node gets another event, or one twice.
assert_events(Config, Complete, Group, Events) ->
    Required = fun(Node) ->
        [E || {_, _, Of, #{older := Older}} = E <- Events, lists:member(Node, [Of, node(Older) | Complete])]
    end,
    Nodes = all_nodes(Config),
    [await(Config, Node, fun() -> Missing = Required(Node) -- records({event, Group}), Missing =:= [] orelse Missing end) || Node <- Nodes],
    [await(Config, Node, fun has_no_resolver/0) || Node <- Nodes],
    on_all(Config, fun flush_recorder/0),
    [?assertEqual([], records(Config, Node, {event, Group}) -- Events, Node) || Node <- Nodes].

%%%===================================================================
%%% On the nodes
%%%===================================================================

start_recorder() ->
    Caller = self(),
    Pid = spawn(fun() ->
        true = register(?MODULE, self()),
        ?RECORDS = ets:new(?RECORDS, [named_table, public, duplicate_bag]),
        ok = barrel_p2p:subscribe_services(),
        Caller ! {self(), started},
        recorder_loop()
    end),
    receive
        {Pid, started} -> logger:add_handler(?MODULE, ?MODULE, #{})
    end.

recorder_loop() ->
    receive
        {barrel_p2p_service_event, {service_conflict, {Group, _}, _, _} = Event} -> record({event, Group}, Event);
        {barrel_p2p_service_event, {service_conflict, Name, _, _} = Event} -> record({event, Name}, Event);
        {barrel_p2p_service_event, _} -> ok;
        {monitor, Pid} -> Pid ! {monitored, erlang:monitor(process, Pid)};
        {'DOWN', _, process, Pid, Reason} -> record({exit, Pid}, Reason);
        {flush, From} -> From ! flushed
    end,
    recorder_loop().

flush_recorder() ->
    _ = sys:get_state(barrel_p2p_registry),
    ?MODULE ! {flush, self()},
    receive
        flushed -> ok
    end.

record(Key, Value) ->
    true = ets:insert(?RECORDS, {Key, Value}).

records(Key) ->
    [Value || {_, Value} <- ets:lookup(?RECORDS, Key)].

has_no_resolver() ->
    test_state:get(barrel_p2p_conflicts, resolvers, test_state:get(barrel_p2p_registry, conflicts)) =:= #{}.

start_holder() ->
    {ok, Pid} = gen_server:start(?MODULE, [], []),
    Pid.

hold(Name) ->
    Pid = start_holder(),
    ok = test_names:register_beside_others(Name, Pid),
    Pid.

hold_free_name(Name) ->
    Pid = start_holder(),
    yes = barrel_p2p:register_name(Name, Pid),
    Pid.

log(#{level := Level, msg := {report, #{name := Name, name_conflict := _} = Report}}, _Config) -> record({log, Name}, {Level, Report});
log(_Event, _Config) -> ok.

%% The second element of the name says what the function does.
choose(#service_entry{name = {_, How} = Name, pid = Older} = First, #service_entry{pid = Younger} = Second) ->
    record({called, Name}, {First, Second}),
    case How of
        older -> Older;
        younger -> Younger;
        keep -> keep;
        stop_older -> ok = gen_server:stop(Older), Younger;
        hang -> record(hanging, {self(), barrel_p2p:register_service(from_the_function)}), timer:sleep(infinity);
        raise -> error(failed);
        kill -> exit(self(), kill);
        nonsense -> "older";
        other_pid -> self()
    end.

%% A holder. Its items are at first the name of its node.
init([]) ->
    ?MODULE ! {monitor, self()},
    receive
        {monitored, _} -> {ok, [node()]}
    end.

handle_call(items, _From, Items) -> {reply, Items, Items};
handle_call({add, More}, _From, Items) -> {reply, ok, lists:usort(More ++ Items)};
handle_call(trap_exits, _From, Items) -> process_flag(trap_exit, true), {reply, ok, Items}.

handle_cast(_Message, Items) -> {noreply, Items}.

handle_info({'EXIT', _From, Reason}, Items) -> {noreply, Items ++ [Reason]}.
