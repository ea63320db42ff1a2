%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What an existing application brings along: `global', Mnesia, TCP distribution, node names of
%%% a hosting platform, and tasks that run in a VM without a name.
-module(adoption_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0]).
-export([
    features_that_the_settings_defeat_are_reported/1,
    nodes_on_another_carrier_join_if_asked_to/1,
    a_release_without_a_name_works_only_after_it_has_joined/1,
    an_eval_without_contacts_refuses_jobs/1,
    a_test_without_a_name_works_alone/1
]).

-define(WAIT_MS, 110000).

suite() ->
    [{timetrap, {minutes, 8}}].

all() ->
    [
        features_that_the_settings_defeat_are_reported,
        nodes_on_another_carrier_join_if_asked_to,
        a_release_without_a_name_works_only_after_it_has_joined,
        an_eval_without_contacts_refuses_jobs,
        a_test_without_a_name_works_alone
    ].

features_that_the_settings_defeat_are_reported(Config) ->
    Opts = #{start_app => true, env => [{voters, "db@*"}]},
    [B, A] = [cluster:start(?config(cluster, Config), Name, Opts) || Name <- [b, a]],
    Findings = fun() ->
        [Id || #{id := Id} <- barrel_p2p_doctor_usage:findings(barrel_p2p_doctor_usage:facts())]
    end,
    yes = cluster:run(A, fun() -> global:register_name(nightly_job, whereis(init)) end),
    _ = [ok = cluster:call(Node, mnesia, start, []) || Node <- [A, B]],
    _ = cluster:start_candidate(A, plain, #{}),
    ?assertEqual([], cluster:run(A, Findings)),

    ok = cluster:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}]),
    {ok, [B]} = cluster:call(A, mnesia, change_config, [extra_db_nodes, [B]]),
    _ = cluster:start_candidate(A, guarded, #{quorum => majority}),
    cluster:await_equal(A, Findings, [global_is_local, mnesia_without_mesh, no_voters], ?WAIT_MS),
    await_text(A, ["global is local", "nightly_job"]),
    await_text(A, ["Mnesia needs a full mesh", atom_to_list(B)]),
    await_text(A, ["the key voters", "db@*"]),

    ok = cluster:call(A, application, set_env, [kernel, connect_all, true]),
    ?assertEqual([no_voters], cluster:run(A, Findings)).

nodes_on_another_carrier_join_if_asked_to(Config) ->
    Start = fun(Name) ->
        Opts = #{carrier => inet_tcp, kernel => [{connect_all, true} | cluster:tcp_ports()]},
        cluster:start(?config(cluster, Config), Name, Opts)
    end,
    [A, B] = lists:map(Start, [a, b]),
    restart_application(A, []),
    pong = cluster:ping(A, B),
    ?assertEqual([], cluster:call(A, barrel_p2p_mesh, unjoined, [])),
    restart_application(B, []),
    await_text(B, ["are not members", "join_connected"]),
    ?assertEqual([B], cluster:call(A, barrel_p2p_mesh, unjoined, [])),
    %% only the connection can tell the port
    restart_application(B, [{join_connected, true}, {discovery_backends, [barrel_p2p_discovery_static]}]),
    cluster:await_equal(A, {barrel_p2p, members, []}, [A, B], ?WAIT_MS).

a_release_without_a_name_works_only_after_it_has_joined(Config) ->
    Cluster = ?config(cluster, Config),
    A = cluster:start(Cluster, a, #{start_app => true}),
    Task = cluster:start(Cluster, b, #{
        nameless => true,
        carrier => inet_tcp,
        kernel => cluster:tcp_ports(),
        args => ["-boot_var", "RELEASE_LIB", "lib"]
    }),
    restart_application(Task, [{contact_nodes, [A]}]),
    await_text(Task, ["no node name", "the use of maps"]),
    assert_no_work(Task),
    assert_job_results(Task, {error, not_distributed}),
    {ok, _} = cluster:call(Task, net_kernel, start, [[b, shortnames]]),
    await_work(Task),
    %% the carriers of the two nodes differ, so they share maps, but a cancel cannot call the other one
    ?assertEqual(pang, cluster:call(Task, net_adm, ping, [A])),
    assert_job_results(Task, ok, {error, {unconfirmed, no_quorum}}),
    cluster:await_equal(Task, {barrel_p2p_directory, members, []}, [A], ?WAIT_MS).

a_test_without_a_name_works_alone(Config) ->
    Vm = cluster:start(?config(cluster, Config), a, #{nameless => true, start_app => true}),
    await_work(Vm),
    restart_application(Vm, [{token, "read only by an endpoint"}]),
    assert_no_work(Vm),
    {ok, Mix, Beam} = compile:forms([{attribute, erl_anno:new(1), module, 'Elixir.Mix.CLI'}]),
    {module, Mix} = cluster:call(Vm, code, load_binary, [Mix, "mix", Beam]),
    restart_application(Vm, []),
    await_work(Vm),
    assert_job_results(Vm, ok).

an_eval_without_contacts_refuses_jobs(Config) ->
    Options = #{nameless => true, start_app => true, args => ["-boot_var", "RELEASE_LIB", "lib"]},
    Vm = cluster:start(?config(cluster, Config), a, Options),
    assert_job_results(Vm, ok),
    true = cluster:call(Vm, os, putenv, ["RELEASE_COMMAND", "eval"]),
    assert_job_results(Vm, {error, not_distributed}).

assert_job_results(Vm, Expected) ->
    assert_job_results(Vm, Expected, Expected).

assert_job_results(Vm, Expected, OfCancel) ->
    ?assertEqual(Expected, cluster:call(Vm, barrel_p2p_queue, add, [mail, ada, receipt])),
    ?assertEqual(OfCancel, cluster:call(Vm, barrel_p2p_queue, cancel, [mail, ada])),
    ?assertEqual(Expected, cluster:call(Vm, barrel_p2p, remind_after, [ada, 0, receipt])).

%% Any other node would work once its search has ended.
assert_no_work(Vm) ->
    cluster:await_equal(Vm, {barrel_p2p_lifecycle, waits_for, []}, [], ?WAIT_MS),
    _ = cluster:call(Vm, sys, get_state, [barrel_p2p_gossip, infinity]),
    ?assertNot(cluster:call(Vm, barrel_p2p_lifecycle, can_work, [])),
    ?assertMatch({_, follower}, cluster:start_candidate(Vm, scheduler, #{})).

await_work(Vm) ->
    cluster:await_equal(Vm, {barrel_p2p_lifecycle, state, []}, working, ?WAIT_MS).

restart_application(Node, Env) ->
    _ = cluster:call(Node, application, stop, [barrel_p2p]),
    ok = cluster:call(Node, application, set_env, [[{barrel_p2p, Env}], [{persistent, true}]]),
    {ok, _} = cluster:call(Node, application, ensure_all_started, [barrel_p2p]),
    ok.

await_text(Node, Parts) ->
    _ = cluster:await_log(Node, cluster:has_text(Parts), ?WAIT_MS),
    ok.
