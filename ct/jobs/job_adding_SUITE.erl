%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Adding, replacing and cancelling a job on three nodes: what `ok' promises.
-module(job_adding_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-import(six_nodes, [run/3, await_equal/4]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(HOUR_MS, 3600000).
-define(UNIQUE, #{if_absent => true}).

suite() ->
    [prove:timetrap(5, 10)].

all() ->
    [{group, three}, {group, shrinking}, a_starting_node_adds_a_job_only_when_it_knows_its_cluster].

groups() ->
    [
        {three, [], [
            one_of_concurrent_calls_adds_the_job,
            a_key_is_free_after_a_cancel,
            a_concurrent_job_counts_also_if_it_has_ended,
            a_killed_caller_frees_the_key,
            nodes_without_claims_are_skipped,
            a_refused_job_is_not_stored,
            a_cut_node_confirms_no_job,
            a_cancel_removes_a_job_that_its_node_has_not_received,
            a_netsplit_confirms_changes_only_where_no_former_job_can_begin,
            a_confirmed_job_outlives_its_node
        ]},
        {shrinking, [], [the_default_copies_follow_the_voters]}
    ].

init_per_group(_Group, Before) ->
    Cluster = cluster:start_joined(Before, 3, []),
    Config = [{cluster, Cluster}, {nodes, ?CLUSTER:nodes(Cluster)} | Before],
    queue_nodes:await_stored(Config, 0),
    Config.

end_per_group(_Group, _Config) ->
    ok.

one_of_concurrent_calls_adds_the_job(Config) ->
    assert_unique(Config, ?config(nodes, Config), ?FUNCTION_NAME).

a_key_is_free_after_a_cancel(Config) ->
    Cycle = fun() -> [{add(cycle, ?UNIQUE), barrel_p2p_queue:cancel(jobs, cycle)} || _ <- lists:seq(1, 20)] end,
    ?assertEqual([{ok, ok}], lists:usort(run(Config, hd(?config(nodes, Config)), Cycle))).

%% The holder reports a write and leaves no job, like one whose job has run.
a_concurrent_job_counts_also_if_it_has_ended(Config) ->
    ?assertEqual({error, exists}, add_during_claim(Config, ended, fun(Holder) -> Holder ! written end)),
    ?assertEqual(ok, add_during_claim(Config, ended, fun(Holder) -> Holder ! unchanged end)).

a_killed_caller_frees_the_key(Config) ->
    ?assertEqual(ok, add_during_claim(Config, killed, fun(Holder) -> exit(Holder, kill) end)).

nodes_without_claims_are_skipped(Config) ->
    [A | Others] = Nodes = ?config(nodes, Config),
    Servers = [{Node, run(Config, Node, fun() -> whereis(barrel_p2p_reminder_claims) end)} || Node <- Others],
    [run(Config, Node, fun() -> unregister(barrel_p2p_reminder_claims) end) || Node <- Nodes -- [A]],
    assert_unique(Config, Nodes, ?FUNCTION_NAME),
    [run(Config, Node, fun() -> register(barrel_p2p_reminder_claims, Pid) end) || {Node, Pid} <- Servers].

a_refused_job_is_not_stored(Config) ->
    run(Config, hd(?config(nodes, Config)), fun() ->
        ?assertEqual({error, too_few_nodes}, add(refused, #{copies => 4, timeout => 10})),
        Invalid = [{copies, 0}, {copies, all}, {timeout, -1}],
        [?assertEqual({error, {invalid_option, Option}}, add(refused, [Option])) || Option <- Invalid],
        ?assertEqual(not_found, barrel_p2p_reminder:get(jobs, refused))
    end).

a_cut_node_confirms_no_job(Config) ->
    [A, B, C] = ?config(nodes, Config),
    Add = fun(Options) -> run(Config, C, fun() -> add(cut, Options) end) end,
    ok = ?CLUSTER:partition(?config(cluster, Config), [[A, B], [C]]),
    Results = [Add(#{timeout => 50}), Add(#{timeout => 50, if_absent => true})],
    ok = ?CLUSTER:heal(?config(cluster, Config)),
    ?assertEqual([{error, {unconfirmed, timeout}}], lists:usort(Results)),
    ?assertEqual({error, exists}, Add(#{timeout => infinity, if_absent => true})).

%% The suspended map keeps the job out of the table of the node that cancels.
a_cancel_removes_a_job_that_its_node_has_not_received(Config) ->
    [A, _, C] = Nodes = ?config(nodes, Config),
    {ok, #{pid := Map}} = run(Config, C, fun() -> barrel_p2p_map_sup:find(barrel_p2p_reminder:map()) end),
    ok = run(Config, C, fun() -> sys:suspend(Map) end),
    ok = run(Config, A, fun() -> add(unseen, #{}) end),
    ok = run(Config, C, fun() ->
        not_found = barrel_p2p_reminder:get(jobs, unseen),
        Test = self(),
        Caller = spawn_link(fun() ->
            receive cancel -> Test ! {cancelled, barrel_p2p_queue:cancel(jobs, unseen)} end
        end),
        1 = erlang:trace_pattern({barrel_p2p_reminder_peers, fetch, 1}, true, []),
        1 = erlang:trace(Caller, true, [call]),
        Caller ! cancel,
        receive {trace, Caller, call, _Fetch} -> ok = sys:resume(Map) end,
        receive {cancelled, Result} -> Result end
    end),
    Get = fun() -> barrel_p2p_reminder:get(jobs, unseen) end,
    ?assertEqual([not_found, not_found, not_found], [run(Config, Node, Get) || Node <- Nodes]).

%% The queue `letters' has subscribed workers without options, and `jobs' has no worker.
a_netsplit_confirms_changes_only_where_no_former_job_can_begin(Config) ->
    [A, B, C] = Nodes = ?config(nodes, Config),
    Workers = [{Node, run(Config, Node, fun subscribe_to_letters/0)} || Node <- [A, C]],
    Set = fun(Key, Ms) -> barrel_p2p:remind_after(Key, Ms, text, #{queue => letters}) end,
    [ok, ok] = run(Config, A, fun() -> [Set(Key, ?HOUR_MS) || Key <- [cancelled, replaced]] end),
    ok = run(Config, A, fun() -> add(unserved, #{}) end),
    ok = run(Config, A, fun() -> barrel_p2p:remind_after(plain, ?HOUR_MS, text) end),
    [await_equal(Config, Node, fun count_agreed_voters/0, 3) || Node <- Nodes],
    ok = ?CLUSTER:partition(?config(cluster, Config), [[A, B], [C]]),
    [await_equal(Config, Node, fun barrel_p2p_voters:unreachable/0, [C]) || Node <- [A, B]],
    await_equal(Config, C, fun barrel_p2p:members/0, [C]),
    run(Config, C, fun() ->
        ?assertEqual({error, too_few_nodes}, add(refused, #{timeout => 10})),
        ?assertEqual({error, {unconfirmed, no_quorum}}, barrel_p2p_queue:cancel(letters, absent)),
        ?assertEqual({error, {unconfirmed, no_quorum}}, barrel_p2p_reminder:retry(letters, cancelled)),
        ?assertEqual(ok, barrel_p2p:remind(minority, 0, text, #{queue => letters, copies => 1}))
    end),
    run(Config, B, fun() ->
        Unconfirmed = {error, {unconfirmed, {no_answer, [C]}}},
        ?assertEqual(ok, barrel_p2p_queue:cancel(letters, cancelled)),
        ?assertEqual(Unconfirmed, barrel_p2p_queue:cancel(letters, absent)),
        ?assertEqual(Unconfirmed, barrel_p2p_queue:cancel(jobs, unserved)),
        ?assertEqual(Unconfirmed, barrel_p2p:cancel_reminder(plain)),
        ?assertEqual(ok, Set(replaced, 0))
    end),
    Read = fun(Node) -> fun() -> list_letters(proplists:get_value(Node, Workers)) end end,
    await_equal(Config, A, Read(A), [replaced]),
    Findings = fun() -> barrel_p2p_doctor_workers:findings(barrel_p2p_doctor_workers:local_facts()) end,
    await_equal(Config, C, fun() -> [Id || #{id := Id} <- Findings()] end, [queue_no_quorum]),
    ?assertEqual([], run(Config, C, Read(C))),
    true = run(Config, A, fun() -> exit(proplists:get_value(A, Workers), shutdown) end),
    ok = ?CLUSTER:heal(?config(cluster, Config)),
    await_equal(Config, C, Read(C), [minority, replaced]),
    await_equal(Config, C, Findings, []),
    ok = ?CLUSTER:await_members(?config(cluster, Config), 60000).

subscribe_to_letters() ->
    Worker = spawn(timer, sleep, [infinity]),
    ok = barrel_p2p:subscribe_reminders(Worker, #{queue => letters}),
    Worker.

list_letters(Worker) ->
    lists:usort([Key || {Key, _Fence} <- barrel_p2p_reminder_mailboxes:reminders_in(Worker)]).

count_agreed_voters() ->
    case barrel_p2p_voters:describe() of
        #{rules := agreed, voters := Voters} -> length(Voters);
        #{rules := unfounded} -> unfounded
    end.

%% No voters are agreed until the worker starts.
the_default_copies_follow_the_voters(Config) ->
    [A, B, C] = ?config(nodes, Config),
    Cluster = ?config(cluster, Config),
    Add = fun(Node, Key) -> run(Config, Node, fun() -> add(Key, #{}) end) end,
    ok = ?CLUSTER:stop_node(Cluster, C),
    ?assertEqual(ok, Add(A, unfounded)),
    _Worker = run(Config, A, fun subscribe_to_letters/0),
    await_equal(Config, A, fun count_agreed_voters/0, 2),
    {ok, _} = run(Config, B, fun barrel_p2p:drain/0),
    ?assertEqual(ok, Add(B, drained)),
    ok = ?CLUSTER:kill_node(Cluster, B),
    await_equal(Config, A, fun() -> barrel_p2p_reminder:get(jobs, drained) =/= not_found end, true),
    ?assertEqual(ok, Add(A, only_voter)),
    ?assertEqual(ok, Add(A, only_voter)),
    await_equal(Config, A, fun barrel_p2p:members/0, [A]),
    ?assertEqual({error, too_few_nodes}, run(Config, A, fun() -> add(two, #{copies => 2, timeout => 10}) end)).

%% No node has the name of the contact. Only the first node may work without an answer.
a_starting_node_adds_a_job_only_when_it_knows_its_cluster(Config) ->
    Options = #{start_app => true, env => [{contact_nodes, ['absent@127.0.0.1']}]},
    Alone = cluster:start(?config(cluster, Config), alone, Options),
    Waiting = cluster:start(?config(cluster, Config), waiting, Options#{awaits_contact => true}),
    Add = fun(Node, Given) -> cluster:run(Node, fun() -> add(early, Given) end) end,
    ?assertEqual({error, busy}, Add(Waiting, #{timeout => 10})),
    ?assertEqual(ok, Add(Alone, #{})),
    cluster:await(Waiting, fun() -> barrel_p2p_lifecycle:silent_contacts() =/= [] end, 60000),
    ?assertEqual({error, busy}, Add(Waiting, #{timeout => 10})),
    ?assertEqual(not_found, cluster:call(Waiting, barrel_p2p_reminder, get, [jobs, early])),
    ?assertEqual({error, {unconfirmed, no_quorum}}, cluster:call(Waiting, barrel_p2p_queue, cancel, [jobs, early])).

a_confirmed_job_outlives_its_node(Config) ->
    [A, _, C] = ?config(nodes, Config),
    ok = run(Config, C, fun() -> add(confirmed, #{copies => 3, timeout => 50000}) end),
    ok = ?CLUSTER:kill_node(?config(cluster, Config), C),
    six_nodes:await_equal(Config, A, fun() -> barrel_p2p_reminder:get(jobs, confirmed) =/= not_found end, true).

add(Key, Options) ->
    barrel_p2p_queue:add(jobs, Key, payload, Options).

assert_unique(Config, Nodes, Tag) ->
    Race = fun(Key) ->
        cluster:parallel([fun() -> erpc:call(Node, ?MODULE, add, [Key, ?UNIQUE]) end || Node <- Nodes ++ Nodes])
    end,
    Results = [lists:sort(run(Config, hd(Nodes), fun() -> Race({Tag, N}) end)) || N <- lists:seq(1, 30)],
    ?assertEqual([[ok | lists:duplicate(5, {error, exists})]], lists:usort(Results)).

%% Applies `End' to the holder of the claim when the call has been refused once.
add_during_claim(Config, Key, End) ->
    [A, B, _] = Nodes = ?config(nodes, Config),
    run(Config, A, fun() ->
        Test = self(),
        Hold = fun({granted, _}) ->
            Test ! held,
            receive Outcome -> {Outcome, ok} end
        end,
        Holder = spawn(B, barrel_p2p_reminder_claims, hold, [{jobs, Key}, Nodes, Hold]),
        receive held -> ok end,
        Caller = spawn_link(fun() -> Test ! {added, add(Key, ?UNIQUE)} end),
        1 = erlang:trace(Caller, true, ['receive', set_on_spawn]),
        receive {trace, _CallerOrProxy, 'receive', {_, {taken, _}}} -> End(Holder) end,
        receive {added, Result} -> Result end
    end).
