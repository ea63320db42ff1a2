%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A schedule of every second on three nodes, judged by a journal of its runs.
-module(cron_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-import(six_nodes, [run/3, await_equal/4]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(RING, {barrel_p2p_queue, jobs}).

suite() ->
    [prove:timetrap(5, 10)].

all() ->
    [
        a_rolling_deploy_runs_no_time_twice,
        the_owner_does_not_need_the_entry,
        a_paused_owner_repeats_no_time,
        a_netsplit_with_a_quorum_runs_no_time_twice,
        a_kill_between_the_two_writes_loses_no_run,
        a_schedule_continues_after_a_clock_was_ahead
    ].

init_per_testcase(a_schedule_continues_after_a_clock_was_ahead = Case, Config) ->
    case token_fleet:has_clocks() of
        true ->
            Fleet = token_fleet:start(filename:join(?config(priv_dir, Config), "fleet"), 3),
            ok = suite_hook:on_exit(Config, fun() -> token_fleet:stop(Fleet) end),
            prepare(Case, token_fleet:cluster(Fleet), [{fleet, Fleet} | Config]);
        false ->
            {skip, "libfaketime is not installed"}
    end;
init_per_testcase(Case, Config) ->
    prepare(Case, cluster:start_joined(Config, 3, []), Config).

prepare(Case, Cluster, Config) ->
    Journal = filename:join(?config(priv_dir, Config), atom_to_list(Case) ++ ".journal"),
    ok = file:write_file(Journal, <<>>),
    [{cluster, Cluster}, {nodes, ?CLUSTER:nodes(Cluster)}, {journal, Journal} | Config].

%%%===================================================================
%%% Cases
%%%===================================================================

a_rolling_deploy_runs_no_time_twice(Config) ->
    {Owner, Others} = start_workers(Config, #{}),
    Begin = await_runs(Config, Owner),
    Deploy = fun(Node) ->
        ok = ?CLUSTER:restart_node(?config(cluster, Config), Node),
        start_worker(Config, Node, #{}),
        queue_nodes:await_ring(Config, ?config(nodes, Config)),
        await_runs(Config, Node)
    end,
    lists:foreach(Deploy, [Owner | Others]),
    ?assertEqual([], doubled_since(Begin, Config)).

the_owner_does_not_need_the_entry(Config) ->
    {Owner, Others} = start_workers(Config, #{cron => []}),
    Restart = fun(Node) ->
        ok = run(Config, Node, fun stop_worker/0),
        start_worker(Config, Node, #{})
    end,
    lists:foreach(Restart, Others),
    queue_nodes:await_ring(Config, ?config(nodes, Config)),
    Begin = await_runs(Config, Owner),
    ?assertEqual([], doubled_since(Begin, Config)).

a_paused_owner_repeats_no_time(Config) ->
    {Owner, [Other, _]} = start_workers(Config, #{quorum => majority}),
    await_runs(Config, Other),
    ok = ?CLUSTER:suspend_node(?config(cluster, Config), Owner),
    Begin = await_runs(Config, Other),
    ok = ?CLUSTER:resume_node(?config(cluster, Config), Owner),
    queue_nodes:await_ring(Config, ?config(nodes, Config)),
    await_runs(Config, Owner),
    ?assertEqual([], doubled_since(Begin, Config)).

a_netsplit_with_a_quorum_runs_no_time_twice(Config) ->
    {Owner, [Other, _] = Others} = start_workers(Config, #{quorum => majority}),
    await_runs(Config, Other),
    ok = ?CLUSTER:partition(?config(cluster, Config), [[Owner], Others]),
    Begin = os:system_time(millisecond),
    await_equal(Config, Other, fun() -> barrel_p2p_shard:place(?RING, tick) =/= Owner end, true),
    await_runs(Config, Other),
    ?assert(run(Config, Owner, fun last_time/0) =< Begin),
    ok = ?CLUSTER:heal(?config(cluster, Config)),
    queue_nodes:await_ring(Config, ?config(nodes, Config)),
    await_runs(Config, Owner),
    ?assertEqual([], doubled_since(Begin, Config)).

a_kill_between_the_two_writes_loses_no_run(Config) ->
    {Owner, [Other, _]} = start_workers(Config, #{cron => []}),
    Offer = #{
        due => 2000, next => 3000, since => 1000, schedule => {<<"* * * * * *">>, <<"UTC">>},
        quorum => none, payload => ?config(journal, Config)
    },
    Send = fun() -> barrel_p2p_cron_owner:offer(jobs, tick, Offer) end,
    Beam = compile_fatal_times(),
    {module, _} = run(Config, Owner, fun() -> code:load_binary(barrel_p2p_cron_times, "", Beam) end),
    await_equal(Config, Other, Send, ok),
    ?assertNot(lists:member(Owner, run(Config, Other, fun erlang:nodes/0))),
    await_equal(Config, Other, fun() -> lists:usort(times(Config)) end, [2000]).

a_schedule_continues_after_a_clock_was_ahead(Config) ->
    {Owner, [Other, _]} = start_workers(Config, #{}),
    await_runs(Config, Other),
    Ahead = os:system_time(millisecond) + 1800000,
    %% a running node would not follow the step
    ok = token_fleet:set_clock(?config(fleet, Config), Owner, "+1800"),
    ok = token_fleet:boot(?config(fleet, Config), Owner),
    start_worker(Config, Owner, #{}),
    await_equal(Config, Other, fun() -> lists:max(times(Config)) > Ahead end, true),
    ok = token_fleet:set_clock(?config(fleet, Config), Owner, "+0"),
    Begin = await_runs(Config, Other),
    await_equal(Config, Other, fun() -> last_time() > Begin end, true),
    ok = run(Config, Owner, fun stop_worker/0),
    await_runs(Config, Other).

%%%===================================================================
%%% Steps
%%%===================================================================

job(tick, Journal, #{fence := Fence}) ->
    coordination_node:append(Journal, {Fence bsr 16, node()}).

start_workers(Config, Options) ->
    Nodes = ?config(nodes, Config),
    _ = [start_worker(Config, Node, Options) || Node <- Nodes],
    queue_nodes:await_ring(Config, Nodes),
    Owner = run(Config, hd(Nodes), fun() -> barrel_p2p_shard:place(?RING, tick) end),
    {Owner, Nodes -- [Owner]}.

start_worker(Config, Node, Given) ->
    Entry = #{key => tick, schedule => "* * * * * *", payload => ?config(journal, Config)},
    Options = maps:merge(#{queue => jobs, run => {?MODULE, job}, cron => [Entry], quorum => none}, Given),
    Child = (barrel_p2p_queue:child_spec(Options))#{restart => temporary},
    {ok, _} = run(Config, Node, fun() -> supervisor:start_child(kernel_safe_sup, Child) end).

last_time() ->
    map_get(last, barrel_p2p_cron_times:read(jobs, tick, os:system_time(millisecond))).

stop_worker() ->
    supervisor:terminate_child(kernel_safe_sup, {barrel_p2p_queue, jobs}).

%% Returns a `barrel_p2p_cron_times' that has no times, and whose write ends the VM.
compile_fatal_times() ->
    Forms = merl:quote([
        "-module(barrel_p2p_cron_times).",
        "-export([read/3, write/3]).",
        "read(_, _, _) -> #{last => 0, next => infinity, written_at => 0, early => [], slot => 0}.",
        "write(_, _, _) -> erlang:halt(1, [{flush, false}])."
    ]),
    {ok, _, Beam} = merl:compile(Forms),
    Beam.

%% Waits for two further times, and returns the time at which it began.
await_runs(Config, Node) ->
    Begin = os:system_time(millisecond),
    IsNew = fun(Time) -> Time > Begin andalso Time =< os:system_time(millisecond) end,
    await_equal(Config, Node, fun() -> length(lists:filter(IsNew, times(Config))) >= 2 end, true),
    Begin.

times(Config) ->
    [Time || {Time, _Node} <- coordination_node:read_journal(?config(journal, Config))].

doubled_since(Begin, Config) ->
    Times = [Time || Time <- times(Config), Time > Begin],
    Times -- lists:usort(Times).
