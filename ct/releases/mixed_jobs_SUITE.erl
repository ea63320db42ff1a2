%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Jobs through upgrades from the previous release, and rollbacks. `make compat' runs the suite.
-module(mixed_jobs_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_suite/1, end_per_suite/1]).
%% Cases
-export([
    the_stored_jobs_of_a_released_node_run/1,
    a_released_node_runs_the_stored_jobs_of_a_current_one/1,
    a_rolling_upgrade_and_its_rollback_run_each_job_once/1
]).
%% Runs on the nodes
-export([run_job/3]).

%% An entry without its job is removed after a minute.
-define(WAIT_MS, 100000).
-define(HOUR_MS, 3600000).
-define(ADD_PAUSE_MS, 10).
-define(WORK_MS, 50).
%% A restarted node runs this many jobs before the next one stops.
-define(RUNS_PER_STEP, 30).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [
        the_stored_jobs_of_a_released_node_run,
        a_released_node_runs_the_stored_jobs_of_a_current_one,
        a_rolling_upgrade_and_its_rollback_run_each_job_once
    ].

init_per_suite(Config) ->
    compat_nodes:skip_without_previous(Config).

end_per_suite(_Config) ->
    ok.

%%%===================================================================
%%% Cases
%%%===================================================================

the_stored_jobs_of_a_released_node_run(Config) ->
    Node = run_stored_jobs(Config, released, current),
    await_no_entries([Node]).

a_released_node_runs_the_stored_jobs_of_a_current_one(Config) ->
    Node = run_stored_jobs(Config, current, released),
    await_no_entries([Node]).

a_rolling_upgrade_and_its_rollback_run_each_job_once(Config) ->
    A = start(Config, a, released, []),
    Nodes = [A | [start(Config, Name, released, [A]) || Name <- [b, c]]],
    compat_nodes:await_members(Nodes),
    lists:foreach(fun start_load/1, Nodes),
    Named = lists:zip([a, b, c], Nodes),
    lists:foreach(fun(Node) -> redeploy(Config, Node, current, Nodes) end, Named),
    lists:foreach(fun(Node) -> redeploy(Config, Node, released, Nodes) end, Named),
    lists:foreach(fun stop_load/1, Nodes),
    await_no_entries(Nodes),
    Journal = cluster:run(A, fun read_journal/0),
    Expected = [{Key, N} || {added, Key, Failures} <- Journal, N <- lists:seq(1, Failures + 1)],
    Runs = [{Key, Attempt} || {ran, Key, #{attempt := Attempt}, _} <- Journal],
    ct:log("~b attempts", [length(Runs)]),
    ?assertEqual(#{lost => [], repeated => []}, #{lost => Expected -- Runs, repeated => Runs -- Expected}).

%%%===================================================================
%%% Steps
%%%===================================================================

%% Kills a node that has a job in each state, and finishes them with the other version.
run_stored_jobs(Config, Writer, Reader) ->
    Node = start(Config, a, Writer, [], #{max_attempts => 1}),
    add(Node, set_aside, {fail_in, cluster:os_pid(Node)}, #{}),
    await_attempts(Node, set_aside, [1]),
    restart_worker(Node, #{concurrency => 1, backoff => {?HOUR_MS, ?HOUR_MS}}),
    add(Node, retrying, {fail, 1}, #{}),
    await_attempts(Node, retrying, [1]),
    add(Node, recurring, {fail, 0}, #{every => 500}),
    cluster:await(Node, fun() -> list_runs(recurring) =/= [] end, ?WAIT_MS),
    add(Node, running, {hang_in, cluster:os_pid(Node)}, #{}),
    await_attempts(Node, running, [1]),
    add(Node, due, {fail, 0}, #{}),
    add(Node, scheduled, {fail, 0}, #{delay => ?HOUR_MS}),
    Waiting = read_waiting_jobs(Node),
    ?assertMatch([#{at := _}, #{attempts := 1}, #{attempts := 1}], Waiting),
    Recurred = cluster:run(Node, fun() -> length(list_runs(recurring)) end),
    ok = cluster:kill(Node),

    Node = start(Config, a, Reader, []),
    await_attempts(Node, due, [1]),
    await_attempts(Node, running, [1, 1]),
    ?assertMatch([#{fence := F}, #{fence := F}], cluster:run(Node, fun() -> list_runs(running) end)),
    cluster:await(Node, fun() -> length(list_runs(recurring)) >= Recurred + 2 end, ?WAIT_MS),
    ?assertEqual(Waiting, read_waiting_jobs(Node)),
    ok = cluster:call(Node, barrel_p2p_reminder, retry, [jobs, set_aside]),
    ok = cluster:call(Node, barrel_p2p_reminder, retry, [jobs, retrying]),
    ok = cluster:call(Node, barrel_p2p_queue, cancel, [jobs, scheduled]),
    ok = cluster:call(Node, barrel_p2p_queue, cancel, [jobs, recurring]),
    cluster:await_equal(Node, {barrel_p2p_reminder, list, [1]}, [], ?WAIT_MS),
    await_attempts(Node, set_aside, [1, 1]),
    await_attempts(Node, retrying, [1, 1, 2]),
    Node.

read_waiting_jobs(Node) ->
    Read = fun(Key) ->
        {ok, Job} = cluster:call(Node, barrel_p2p_reminder, get, [jobs, Key]),
        maps:with([at, fence, payload, attempts, retry_at, set_aside, last_error], Job)
    end,
    lists:map(Read, [scheduled, retrying, set_aside]).

redeploy(Config, {Name, Node}, Version, Nodes) ->
    stop_load(Node),
    ok = cluster:stop(Node, sigterm),
    Node = start(Config, Name, Version, Nodes -- [Node]),
    start_load(Node),
    HasWorked = fun() ->
        length([Key || {ran, Key, _, Vm} <- read_journal(), Vm =:= os:getpid()]) >= ?RUNS_PER_STEP
    end,
    cluster:await(Node, HasWorked, ?WAIT_MS).

start(Config, Name, Version, Contacts) ->
    start(Config, Name, Version, Contacts, #{backoff => {300, 300}}).

start(Config, Name, Version, Contacts, Worker) ->
    Options =
        case Version of
            current -> compat_nodes:new();
            released -> compat_nodes:previous()
        end,
    Env = [map_history:env(Config, Name), {contact_nodes, Contacts}],
    Node = cluster:start(?config(cluster, Config), Name, Options#{env => Env}),
    ok = cluster:run(Node, fun() -> write_journal({started, node(), Version}) end),
    start_worker(Node, Worker),
    Node.

start_worker(Node, Options) ->
    compat_callbacks:start_worker(Node, jobs, Options#{run => {?MODULE, run_job}}).

restart_worker(Node, Options) ->
    Child = [kernel_safe_sup, {barrel_p2p_queue, jobs}],
    ok = cluster:call(Node, supervisor, terminate_child, Child),
    ok = cluster:call(Node, supervisor, delete_child, Child),
    start_worker(Node, Options).

add(Node, Key, Plan, Options) ->
    ok = cluster:call(Node, barrel_p2p_queue, add, [jobs, Key, Plan, Options]).

start_load(Node) ->
    true = cluster:run(Node, fun() -> register(?MODULE, spawn(fun() -> add_jobs(1) end)) end).

stop_load(Node) ->
    normal = cluster:run(Node, fun() ->
        Monitor = erlang:monitor(process, ?MODULE),
        ?MODULE ! stop,
        receive
            {'DOWN', Monitor, process, _, Reason} -> Reason
        end
    end).

await_attempts(Node, Key, Expected) ->
    Attempts = fun() -> [Attempt || #{attempt := Attempt} <- list_runs(Key)] end,
    cluster:await_equal(Node, Attempts, Expected, ?WAIT_MS).

await_no_entries(Nodes) ->
    lists:foreach(fun(Node) -> cluster:await_equal(Node, fun list_entries/0, [], ?WAIT_MS) end, Nodes).

%%%===================================================================
%%% On the nodes, which share their working directory
%%%===================================================================

%% Some jobs are delayed and some fail once, so that each stop meets jobs in these states.
add_jobs(N) ->
    Key = {os:getpid(), N},
    Failures = (N rem 10) div 9,
    ok = barrel_p2p_queue:add(jobs, Key, {fail, Failures}, #{delay => N rem 3 * 1000}),
    ok = write_journal({added, Key, Failures}),
    receive
        stop -> ok
    after ?ADD_PAUSE_MS -> add_jobs(N + 1)
    end.

run_job(Key, Plan, #{attempt := Attempt} = Info) ->
    Vm = os:getpid(),
    ok = write_journal({ran, Key, Info, Vm}),
    case Plan of
        {hang_in, Vm} -> timer:sleep(infinity);
        {fail_in, Vm} -> {error, planned};
        {fail, Failures} when Attempt =< Failures -> {error, planned};
        _ -> timer:sleep(?WORK_MS)
    end.

%% The look-up waits until the map is loaded.
list_entries() ->
    not_found = barrel_p2p_reminder:get(jobs, absent),
    lists:sort(barrel_p2p:map_keys(barrel_p2p_reminders)).

list_runs(Key) ->
    [Info || {ran, Ran, Info, _} <- read_journal(), Ran =:= Key].

write_journal(Entry) ->
    coordination_node:append("journal", Entry).

read_journal() ->
    coordination_node:read_journal("journal").
