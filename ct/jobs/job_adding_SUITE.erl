%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The options `if_absent' and `copies' of a job, on three nodes.
-module(job_adding_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-import(six_nodes, [run/3]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(UNIQUE, #{if_absent => true}).

suite() ->
    [prove:timetrap(5, 10)].

all() ->
    [{group, three}].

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
            a_confirmed_job_outlives_its_node
        ]}
    ].

init_per_group(three, Before) ->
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
    Add = fun(Options) -> run(Config, C, fun() -> add(cut, Options#{copies => 2}) end) end,
    ok = ?CLUSTER:partition(?config(cluster, Config), [[A, B], [C]]),
    Results = [Add(#{timeout => 50}), Add(#{timeout => 50, if_absent => true})],
    ok = ?CLUSTER:heal(?config(cluster, Config)),
    ?assertEqual([{error, {unconfirmed, timeout}}], lists:usort(Results)),
    ?assertEqual({error, exists}, Add(#{timeout => infinity, if_absent => true})).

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
