%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Jobs on three nodes that drain, restart and die, judged by a journal of their starts.
%%%
%%% Each case leaves the cluster whole, and without jobs and workers.
-module(jobs_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-import(queue_nodes, [await_ring/2, await_stored/2]).
-import(six_nodes, [run/3, await_equal/4]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(UNKNOWN_START, {starts, jobs, new@host, 1, 1}).
-define(RING, {barrel_p2p_queue, jobs}).

suite() ->
    [prove:timetrap(5, 10)].

all() ->
    [{group, three}].

groups() ->
    Cases = [
        another_node_cancels_a_due_job_until_it_begins,
        doctor_names_a_failing_node_and_its_remedy_works,
        callers_on_several_nodes_share_no_job,
        a_drain_waits_for_a_running_job,
        the_next_owner_waits_only_with_the_key_of_a_running_job,
        a_drain_lists_a_majority_only_if_a_stop_would_end_it,
        other_nodes_take_over_while_a_stop_waits_for_a_job,
        a_worker_continues_after_a_restart_of_the_application,
        a_rolling_deploy_runs_each_job_once,
        a_stopping_node_gives_up_all_its_queues_and_its_kill_is_no_death,
        a_job_that_ends_three_vms_is_set_aside,
        a_cut_off_worker_with_a_quorum_begins_no_job,
        another_voter_confirms_when_the_last_one_hangs,
        a_voter_confirms_no_start_of_a_node_that_it_takes_for_unreachable,
        a_voter_confirms_no_start_of_a_node_that_it_gives_up_meanwhile,
        a_confirmation_that_arrives_after_its_expiry_is_refused,
        the_start_of_an_unknown_node_is_removed_only_with_a_quorum,
        the_job_of_a_killed_node_is_repeated
    ],
    [{three, [sequence], Cases ++ [a_stop_waits_longer_than_for_a_subscribed_worker || prove:is_full()]}].

init_per_group(three, Before) ->
    Cluster = cluster:start_joined(Before, 3, []),
    [{cluster, Cluster}, {nodes, ?CLUSTER:nodes(Cluster)} | Before].

end_per_group(_Group, _Config) ->
    ok.

init_per_testcase(Case, Config) ->
    Journal = filename:join(?config(priv_dir, Config), Case),
    ok = file:write_file(Journal, <<>>),
    [{journal, Journal} | Config].

end_per_testcase(_Case, Config) ->
    _ = [run(Config, Node, fun stop_worker/0) || Node <- ?CLUSTER:running(?config(cluster, Config))],
    ok.

%%%===================================================================
%%% Cases
%%%===================================================================

another_node_cancels_a_due_job_until_it_begins(Config) ->
    [A, _, Web] = ?config(nodes, Config),
    start_workers(Config, [A], 1),
    Held = begin_held_job(Config, A),
    add(Config, Web, [cancelled, kept], 0),
    await_stored(Config, 3),
    ok = run(Config, Web, fun() -> barrel_p2p_queue:cancel(jobs, cancelled) end),
    end_held_job(Config, A),
    ?assertMatch([{Held, _, A}, {kept, _, A}], await_journal(Config)).

doctor_names_a_failing_node_and_its_remedy_works(Config) ->
    [Broken, B, Web] = Nodes = ?config(nodes, Config),
    Child = barrel_p2p_queue:child_spec(#{queue => jobs, run => {?MODULE, job}, max_attempts => 1}),
    Start = fun() -> supervisor:start_child(kernel_safe_sup, Child#{restart => temporary}) end,
    _ = [{ok, _} = run(Config, Node, Start) || Node <- [Broken, B]],
    await_ring(Config, [Broken, B]),
    Keys = [lists:sublist(run(Config, Node, fun owned_keys/0), 6) || Node <- [Broken, B]],
    add(Config, Web, lists:append(Keys), {fail_on, Broken}),
    Named = fun() ->
        Findings = barrel_p2p_doctor_workers:findings(barrel_p2p_doctor_workers:facts()),
        [Node || #{id := queue_node_failing, details := #{node := Node}} <- Findings]
    end,
    _ = [await_equal(Config, Node, Named, [Broken]) || Node <- Nodes],
    await_equal(Config, Web, fun() -> length(barrel_p2p_queue:list(jobs, #{state => set_aside})) end, 6),
    {ok, _} = run(Config, Broken, fun() -> barrel_p2p:drain(#{timeout => 50000}) end),
    _ = [await_equal(Config, Node, Named, []) || Node <- Nodes],
    Retry = fun() ->
        {slow, Run} = barrel_p2p_admin_commands:run("jobs retry", [<<"jobs">>, #{set_aside => true}], 1000),
        Run()
    end,
    ?assertEqual({ok, #{retried => 6}}, run(Config, Web, Retry)),
    await_stored(Config, 0),
    ok = run(Config, Broken, fun barrel_p2p:undrain/0).

callers_on_several_nodes_share_no_job(Config) ->
    [A, _, Web] = Nodes = ?config(nodes, Config),
    RunNow = fun() -> barrel_p2p_queue:run_now(#{queue => jobs, run => {?MODULE, job}}) end,
    start_workers(Config, [A], 1),
    ?assertEqual({error, {has_worker, A}}, run(Config, Web, RunNow)),
    ok = run(Config, A, fun stop_worker/0),
    add(Config, Web, lists:seq(1, 20), 0),
    [{ok, _}, {ok, _}, {ok, _}] = cluster:parallel([fun() -> run(Config, Node, RunNow) end || Node <- Nodes]),
    ?assertEqual(lists:seq(1, 20), lists:sort([Key || {Key, _, _} <- await_journal(Config)])).

a_drain_waits_for_a_running_job(Config) ->
    [A, B, _] = ?config(nodes, Config),
    start_workers(Config, [A, B], 2),
    Held = begin_held_job(Config, A),
    Drain = fun(Ms) -> run(Config, A, fun() -> barrel_p2p:drain(#{timeout => Ms}) end) end,
    ?assertMatch({ok, #{reminders := 1}}, Drain(0)),
    await_all_partitions(Config, B),
    end_held_job(Config, A),
    {ok, Open} = Drain(50000),
    ?assertEqual(#{}, maps:with([reminders, handovers], Open)),
    ?assertMatch([{Held, _, A}], await_journal(Config)),
    ok = run(Config, A, fun barrel_p2p:undrain/0).

the_next_owner_waits_only_with_the_key_of_a_running_job(Config) ->
    [A, B, _] = ?config(nodes, Config),
    start_workers(Config, [A, B], 2),
    Held = begin_held_job(Config, A),
    {ok, _} = run(Config, A, fun() -> barrel_p2p:drain(#{timeout => 0}) end),
    await_all_partitions(Config, B),
    add(Config, B, [Held], 0),
    add(Config, B, keys() -- [Held], 0),
    await_stored(Config, 1),
    ?assertEqual([A], list_nodes(Held, coordination_node:read_journal(?config(journal, Config)))),
    end_held_job(Config, A),
    ?assertEqual([A, B], list_nodes(Held, await_journal(Config))),
    ok = run(Config, A, fun barrel_p2p:undrain/0).

list_nodes(Wanted, Journal) ->
    [Node || {Key, _, Node} <- Journal, Key =:= Wanted].

a_drain_lists_a_majority_only_if_a_stop_would_end_it(Config) ->
    [A, B, C] = ?config(nodes, Config),
    Drain = fun() ->
        {ok, _} = barrel_p2p:drain(#{timeout => 0}),
        ok = barrel_p2p_departure:await_retirement(infinity),
        {ok, Open} = barrel_p2p:drain(#{timeout => 0}),
        ok = barrel_p2p:undrain(),
        maps:with([quorum], Open)
    end,
    ok = ?CLUSTER:kill_node(?config(cluster, Config), C),
    await_equal(Config, B, fun barrel_p2p_voters:unreachable/0, [C]),
    start_worker(Config, A, #{quorum => majority}),
    [await_equal(Config, Node, fun() -> map_get(rules, barrel_p2p_voters:describe()) end, agreed) || Node <- [A, B]],
    ?assertEqual(#{}, run(Config, B, Drain)),
    [ok = run(Config, Node, fun() -> application:set_env(barrel_p2p, min_members, 2) end) || Node <- [A, B]],
    [await_equal(Config, Node, Drain, #{quorum => [C]}) || Node <- [A, B]],
    ok = run(Config, A, fun stop_worker/0),
    ?assertEqual(#{}, run(Config, B, Drain)),
    AsCandidate = fun() ->
        {ok, _} = barrel_p2p:lead(ledger, #{quorum => majority}),
        Open = Drain(),
        ok = barrel_p2p:resign(ledger),
        Open
    end,
    ?assertEqual(#{quorum => [C]}, run(Config, B, AsCandidate)),
    start_worker(Config, A, #{quorum => majority}),
    ok = ?CLUSTER:restart_node(?config(cluster, Config), C),
    await_equal(Config, B, Drain, #{}),
    [ok = run(Config, Node, fun() -> application:unset_env(barrel_p2p, min_members) end) || Node <- [A, B]].

other_nodes_take_over_while_a_stop_waits_for_a_job(Config) ->
    stop_during_a_job(Config, 0).

%% A ring waits 30 s for a subscribed worker, which is also the default of `retry_ms'.
a_stop_waits_longer_than_for_a_subscribed_worker(Config) ->
    stop_during_a_job(Config, 75000).

stop_during_a_job(Config, Ms) ->
    [A, B, _] = ?config(nodes, Config),
    start_workers(Config, [A, B], 2),
    Held = begin_held_job(Config, A),
    _ = run(Config, A, fun() -> spawn(fun stop_worker/0) end),
    await_all_partitions(Config, B),
    _ = run(Config, A, fun() -> erlang:send_after(Ms, held_job, return) end),
    await_ring(Config, [B]),
    ?assertMatch([{Held, _, A}], await_journal(Config)).

a_worker_continues_after_a_restart_of_the_application(Config) ->
    [A, B, _] = ?config(nodes, Config),
    start_workers(Config, [A], 1),
    Held = begin_held_job(Config, A),
    add(Config, A, [waiting], 0),
    Stopper = run(Config, A, fun() -> spawn(application, stop, [barrel_p2p]) end),
    await_equal(Config, A, fun barrel_p2p_coordination:status/0, left),
    end_held_job(Config, A),
    await_equal(Config, A, fun() -> is_process_alive(Stopper) end, false),
    ok = run(Config, A, fun() -> application:start(barrel_p2p) end),
    ok = run(Config, A, fun() -> barrel_p2p:join(B, #{await => 50000}) end),
    ?assertMatch([{Held, _, A}, {waiting, _, A}], await_journal(Config)).

%% The first node is drained, the second stops its worker before the library, and the third after it.
a_rolling_deploy_runs_each_job_once(Config) ->
    Nodes = ?config(nodes, Config),
    Cluster = ?config(cluster, Config),
    start_workers(Config, Nodes, 4),
    Deploy = fun({Node, Prepare}) ->
        Keys = [{Node, N} || N <- lists:seq(1, 300)],
        add(Config, Node, Keys, 100),
        _ = run(Config, Node, Prepare),
        ok = ?CLUSTER:stop_node(Cluster, Node),
        ok = ?CLUSTER:restart_node(Cluster, Node),
        start_worker(Config, Node, 4),
        await_ring(Config, Nodes),
        Keys
    end,
    Steps = [fun() -> {ok, _} = barrel_p2p:drain(#{timeout => 50000}) end, fun stop_worker/0, fun() -> ok end],
    Added = lists:flatmap(Deploy, lists:zip(Nodes, Steps)),
    Started = [Key || {Key, _, _} <- await_journal(Config)],
    ?assertEqual(#{lost => [], doubled => []}, #{lost => Added -- Started, doubled => Started -- Added}).

%% The VM stays in its stop, and neither the worker nor the library is stopped yet.
a_stopping_node_gives_up_all_its_queues_and_its_kill_is_no_death(Config) ->
    [A, B, _] = ?config(nodes, Config),
    start_workers(Config, [A, B], 2),
    Held = begin_held_job(Config, A),
    ok = run(Config, A, fun() ->
        ok = application:load({application, slow_stop, [{mod, {?MODULE, []}}]}),
        ok = application:start(slow_stop),
        init:stop()
    end),
    await_all_partitions(Config, B),
    Phases = fun() -> [Phase || {#{phase := Phase}, _} <- barrel_p2p_job_starts:entries()] end,
    await_equal(Config, B, Phases, [stopping]),
    kill_and_restart(Config, A),
    await_held_job(Config, B),
    ?assertEqual(#{}, run(Config, B, fun() -> read_fields(Held, [deaths]) end)),
    end_held_job(Config, B),
    ?assertMatch([{Held, _, A}, {Held, _, B}], await_journal(Config)).

a_job_that_ends_three_vms_is_set_aside(Config) ->
    [A, B, _] = ?config(nodes, Config),
    add(Config, A, [killer], held),
    Die = fun(Node) ->
        start_worker(Config, Node, 2),
        await_held_job(Config, Node),
        kill_and_restart(Config, Node)
    end,
    lists:foreach(Die, [A, B, A]),
    await_equal(Config, B, fun() -> read_fields(killer, [deaths]) end, #{deaths => 3}),
    start_workers(Config, [B], 2),
    Fields = fun() -> read_fields(killer, [deaths, set_aside]) end,
    await_equal(Config, A, Fields, #{deaths => 3, set_aside => true}),
    %% a time of a cron schedule does not replace it with a job without deaths
    Time = #{
        due => 2000, next => 3000, since => 1000, schedule => {<<"* * * * * *">>, <<"UTC">>},
        payload => held, quorum => none
    },
    Offer = fun() -> barrel_p2p_cron_owner:offer(jobs, killer, Time) end,
    await_equal(Config, B, Offer, {error, last_job_has_lost_its_vm}),
    ok = run(Config, A, fun() -> barrel_p2p_reminder:retry(jobs, killer) end),
    await_held_job(Config, B),
    end_held_job(Config, B),
    ?assertEqual([1, 1, 1, 1], [Attempt || {_, #{attempt := Attempt}, _} <- await_journal(Config)]).

a_cut_off_worker_with_a_quorum_begins_no_job(Config) ->
    [A, B, C] = Nodes = ?config(nodes, Config),
    start_workers(Config, [A], #{concurrency => 1}),
    Held = begin_held_job(Config, A),
    Keys = [{waiting, N} || N <- lists:seq(1, 50)],
    add(Config, A, Keys, 0),
    await_stored(Config, 51),
    ok = ?CLUSTER:partition(?config(cluster, Config), [[A], [B, C]]),
    end_held_job(Config, A),
    Quorum = fun() -> [State || #{jobs := #{quorum := State}} <- barrel_p2p_reminder:queues(10)] end,
    await_equal(Config, A, Quorum, [missing]),
    Cancelled = run(Config, A, fun() -> barrel_p2p_queue:cancel(jobs, Held) end),
    ?assertEqual({error, {unconfirmed, no_quorum}}, Cancelled),
    Facts = run(Config, A, fun barrel_p2p_doctor_workers:facts/0),
    ?assertMatch([#{id := queue_no_quorum}], barrel_p2p_doctor_workers:findings(Facts)),
    %% no node that answers knows the quorum of the queue
    Cancel = fun() -> barrel_p2p_queue:cancel(jobs, Held) end,
    ?assertEqual({error, {unconfirmed, {no_answer, [A]}}}, run(Config, B, Cancel)),
    await_stored([{nodes, [B, C]} | Config], 50),
    _ = [start_worker(Config, Node, #{}) || Node <- [B, C]],
    await_stored([{nodes, [B, C]} | Config], 0),
    ok = ?CLUSTER:heal(?config(cluster, Config)),
    await_ring(Config, Nodes),
    await_equal(Config, A, Quorum, []),
    ?assertEqual(Keys, lists:sort([Key || {{waiting, _} = Key, _, _} <- await_journal(Config)])).

another_voter_confirms_when_the_last_one_hangs(Config) ->
    [A | Voters] = ?config(nodes, Config),
    start_workers(Config, [A], #{quorum => majority}),
    await_equal(Config, A, fun is_confirmed/0, true),
    Last = fun() -> barrel_p2p_rows:get(barrel_p2p_job_quorum, last_voters) end,
    [Hung] = run(Config, A, Last),
    ok = run(Config, Hung, fun() -> sys:suspend(barrel_p2p_gossip) end),
    IsConfirmed = run(Config, A, fun is_confirmed/0),
    Next = run(Config, A, Last),
    ok = run(Config, Hung, fun() -> sys:resume(barrel_p2p_gossip) end),
    ?assertEqual({true, Voters -- [Hung]}, {IsConfirmed, Next}).

%% At the end of a netsplit, calls and syncs work again before the directories agree.
a_voter_confirms_no_start_of_a_node_that_it_takes_for_unreachable(Config) ->
    [A, B, C] = Nodes = ?config(nodes, Config),
    start_workers(Config, Nodes, #{quorum => majority}),
    await_equal(Config, A, fun is_confirmed/0, true),
    set_status(Config, [B, C], A, unreachable),
    IsConfirmed = run(Config, A, fun is_confirmed/0),
    set_status(Config, [B, C], A, up),
    ?assertNot(IsConfirmed),
    await_equal(Config, A, fun is_confirmed/0, true).

%% A suspended map stands for a cut. It first delays the writes to the voters, then those from them.
a_voter_confirms_no_start_of_a_node_that_it_gives_up_meanwhile(Config) ->
    [A, B, C] = Nodes = ?config(nodes, Config),
    start_workers(Config, Nodes, #{quorum => majority}),
    _Held = begin_held_job(Config, A),
    end_held_job(Config, A),
    await_stored(Config, 0),
    ?assertNot(confirm_while_given_up(Config, [B, C])),
    ?assertNot(confirm_while_given_up(Config, [A])).

confirm_while_given_up(Config, Delaying) ->
    [A | Voters] = ?config(nodes, Config),
    await_equal(Config, A, fun is_confirmed/0, true),
    OnDelaying = fun(Fun) -> lists:foreach(fun(Node) -> ok = run(Config, Node, Fun) end, Delaying) end,
    OnDelaying(fun() -> sys:suspend(find_map_server()) end),
    GiveUp = fun() ->
        lists:foreach(fun(Node) -> await_equal(Config, Node, fun is_map_awaited/0, true) end, Delaying),
        set_status(Config, Voters, A, unreachable),
        OnDelaying(fun() -> sys:resume(find_map_server()) end)
    end,
    [IsConfirmed, ok] = cluster:parallel([fun() -> run(Config, A, fun is_confirmed/0) end, GiveUp]),
    set_status(Config, Voters, A, up),
    IsConfirmed.

a_confirmation_that_arrives_after_its_expiry_is_refused(Config) ->
    [A | _] = Nodes = ?config(nodes, Config),
    start_workers(Config, Nodes, #{quorum => majority}),
    %% a confirmation does not wait for a map without any write
    add(Config, A, [key], 0),
    await_stored(Config, 0),
    await_equal(Config, A, fun is_confirmed/0, true),
    ?assertEqual({error, no_quorum}, run(Config, A, fun request_delayed_confirmation/0)),
    await_equal(Config, A, fun is_confirmed/0, true).

%% After a netsplit, the start of a new node can arrive before its job and its member record.
the_start_of_an_unknown_node_is_removed_only_with_a_quorum(Config) ->
    [A | Voters] = ?config(nodes, Config),
    start_workers(Config, [A], #{quorum => majority}),
    await_equal(Config, A, fun is_confirmed/0, true),
    set_status(Config, Voters, A, unreachable),
    ok = run(Config, A, fun put_unknown_start/0),
    await_equal(Config, A, fun has_unknown_start/0, true),
    IsKept = run(Config, A, fun() -> sweep_starts(), has_unknown_start() end),
    set_status(Config, Voters, A, up),
    ?assert(IsKept),
    await_equal(Config, A, fun has_unknown_start/0, false).

set_status(Config, Voters, Node, Status) ->
    Put = fun() ->
        {ok, Member} = barrel_p2p_directory:lookup(Node),
        barrel_p2p_directory:put(Node, Member#{status := Status})
    end,
    lists:foreach(fun(Voter) -> ok = run(Config, Voter, Put) end, Voters).

the_job_of_a_killed_node_is_repeated(Config) ->
    [A, B, _] = ?config(nodes, Config),
    start_workers(Config, [A, B], 1),
    Held = begin_held_job(Config, A),
    await_stored(Config, 1),
    ok = ?CLUSTER:kill_node(?config(cluster, Config), A),
    await_held_job(Config, B),
    end_held_job(Config, B),
    ok = ?CLUSTER:restart_node(?config(cluster, Config), A),
    ?assertMatch([{Held, Info, A}, {Held, Info, B}], await_journal(Config)).

%%%===================================================================
%%% On the nodes
%%%===================================================================

is_confirmed() ->
    barrel_p2p_job_quorum:confirm(majority) =/= {error, no_quorum}.

%% The map delays the reply until a confirmation that was requested later has expired.
request_delayed_confirmation() ->
    ok = sys:suspend(find_map_server()),
    Request = erpc:send_request(node(), barrel_p2p_job_confirmation, request, [majority]),
    true = cluster:poll(fun is_map_awaited/0, 10000, 10),
    SuspectMs = barrel_p2p_config:get(suspect_timeout_ms),
    Later = barrel_p2p_job_confirmation:new(barrel_p2p_pause:read_clocks(), SuspectMs),
    HasExpired = fun() -> not barrel_p2p_job_confirmation:holds(Later, barrel_p2p_pause:read_clocks()) end,
    true = cluster:poll(HasExpired, 10000, 10),
    ok = sys:resume(find_map_server()),
    erpc:receive_response(Request).

put_unknown_start() ->
    barrel_p2p_map:put(barrel_p2p_reminder:map(), ?UNKNOWN_START, {2, 1, 0, running, [{key, 1, 1, 0}]}).

has_unknown_start() ->
    lists:member(?UNKNOWN_START, barrel_p2p_map:keys(barrel_p2p_reminder:map())).

%% Returns when the removal that the sweep has spawned has ended.
sweep_starts() ->
    true = cluster:poll(fun() -> barrel_p2p_job_starts:entries() =/= [] end, 10000, 10),
    Sweep = fun() ->
        receive
            sweep -> barrel_p2p_job_sweep:run([], fun(_Queue) -> running end)
        end
    end,
    Sweeper = spawn(Sweep),
    1 = erlang:trace(Sweeper, true, [procs]),
    Sweeper ! sweep,
    receive
        {trace, Sweeper, spawn, Remover, _Call} ->
            Monitor = monitor(process, Remover),
            receive
                {'DOWN', Monitor, process, Remover, _Reason} -> ok
            end
    end.

find_map_server() ->
    {ok, Pid} = barrel_p2p_map_sup:find_pid(barrel_p2p_map_sup:id(barrel_p2p_reminder_store:map())),
    Pid.

is_map_awaited() ->
    {messages, Messages} = process_info(find_map_server(), messages),
    [Goal || {'$gen_call', _From, {pursue, _Ticket, Goal, _Known}} <- Messages] =/= [].

job(Key, {Journal, Work}, Info) ->
    ok = coordination_node:append(Journal, {Key, Info, node()}),
    work(Work).

work(held) ->
    true = register(held_job, self()),
    receive
        return -> ok
    end;
work({fail_on, Node}) when Node =:= node() ->
    {error, no_database};
work({fail_on, _}) ->
    ok;
work(Ms) ->
    timer:sleep(Ms).

read_fields(Key, Fields) ->
    {ok, Job} = barrel_p2p_reminder:get(jobs, Key),
    maps:with(Fields, Job).

%% The callbacks of an application whose stop never ends.
start(_Type, []) ->
    gen_event:start_link().

prep_stop(_State) ->
    timer:sleep(infinity).

stop_worker() ->
    supervisor:terminate_child(kernel_safe_sup, {barrel_p2p_queue, jobs}).

%% These cover all partitions.
keys() ->
    lists:seq(1, 1000).

owned_keys() ->
    [Key || Key <- keys(), barrel_p2p_shard:is_owner(?RING, Key)].

%%%===================================================================
%%% Steps
%%%===================================================================

start_workers(Config, Nodes, Concurrency) ->
    _ = [start_worker(Config, Node, Concurrency) || Node <- Nodes],
    await_ring(Config, Nodes).

%% The worker is temporary, so that a restart cannot hide its crash.
start_worker(Config, Node, Concurrency) when is_integer(Concurrency) ->
    start_worker(Config, Node, #{concurrency => Concurrency, quorum => none});
start_worker(Config, Node, Given) ->
    Options = Given#{queue => jobs, run => {?MODULE, job}, timeout => 240000},
    Child = (barrel_p2p_queue:child_spec(Options))#{restart => temporary},
    {ok, _} = run(Config, Node, fun() -> supervisor:start_child(kernel_safe_sup, Child) end).

add(Config, Node, Keys, Work) ->
    Payload = {?config(journal, Config), Work},
    Adds = [fun() -> barrel_p2p_queue:add(jobs, Key, Payload, #{copies => 1}) end || Key <- Keys],
    [ok] = lists:usort(run(Config, Node, fun() -> cluster:parallel(Adds) end)).

kill_and_restart(Config, Node) ->
    ok = ?CLUSTER:kill_node(?config(cluster, Config), Node),
    ok = ?CLUSTER:restart_node(?config(cluster, Config), Node).

begin_held_job(Config, Node) ->
    [Key | _] = run(Config, Node, fun owned_keys/0),
    add(Config, Node, [Key], held),
    await_held_job(Config, Node),
    Key.

await_held_job(Config, Node) ->
    await_equal(Config, Node, fun() -> {is_pid(whereis(held_job)), barrel_p2p_reminder:unread()} end, {true, 1}).

end_held_job(Config, Node) ->
    run(Config, Node, fun() -> held_job ! return end).

await_all_partitions(Config, Node) ->
    await_equal(Config, Node, fun owned_keys/0, keys()).

%% Returns the starts when no job is left.
await_journal(Config) ->
    await_stored(Config, 0),
    coordination_node:read_journal(?config(journal, Config)).
