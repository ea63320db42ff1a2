%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The pools of this node. A pool is a worker of {@link barrel_p2p_queue} with its running jobs.
%%% Runs in {@link barrel_p2p_reminder_server}, which receives
%%% `{{pool_down, Queue}, Monitor, process, Worker, Reason}' and `{timeout, Timer, sweep_starts}'.
%%%
%%% A worker reports the end of each job. So a job needs no timer here, and it keeps
%%% its place also when its reminder is cancelled or its partition moves.
-module(barrel_p2p_job_pools).
-behaviour(barrel_p2p_reminder_delivery).
-behaviour(barrel_p2p_reminder_pools).

%% barrel_p2p_reminder_delivery
-export([new/0, choose/4, send/5, handle_event/3, is_crash/4, wanted/2, timeouts/2]).
%% barrel_p2p_reminder_pools
-export([find_worker/2, timeout_ms/2, is_running/2, list_announced/1, runs_elsewhere/1, counts/1]).
-export([quorums/1, refresh_starts/1, withhold/4, report/3, add_starts/2, forget_deaths/1]).

-export_type([pools/0, job/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type queue() :: barrel_p2p_reminder_store:queue().
-type lane() :: barrel_p2p_reminder_index:lane().
-type outcome() :: barrel_p2p_reminder_delivery:outcome().
-type action() :: barrel_p2p_job_batch:action().
-type job() :: barrel_p2p_reminder_delivery:run().
-type counts() :: barrel_p2p_reminder_pools:counts().

-record(pool, {
    worker :: pid(),
    options :: barrel_p2p_queue:options(),
    %% `closed' while the worker or its node stops, and `draining' while other nodes take over
    phase = open :: open | draining | closed,
    batch :: barrel_p2p_job_batch:batch(),
    jobs = #{} :: #{Key :: term() => id()},
    %% the running jobs that have failed before
    retries = 0 :: non_neg_integer(),
    tally = barrel_p2p_job_tally:new() :: barrel_p2p_job_tally:tally()
}).

-record(pools, {
    by_queue = #{} :: #{queue() => #pool{}},
    %% whether this node is going away, and when that was read
    departure = none :: none | draining | stopping,
    read_at :: integer() | undefined,
    sweep = none :: none | {At :: integer(), Timer :: reference()}
}).

-opaque pools() :: #pools{}.

%% The starts of the jobs that end within this time are dropped together.
-define(SWEEP_MS, 100).
%% The sweep for failed writes and lost VMs. By then the workers have found a restarted server.
-define(LATE_SWEEP_MS, 3000).
%% The stop of the VM is read by a call to `init', so not at each step.
-define(DEPARTURE_MS, 10).

%%%===================================================================
%%% barrel_p2p_reminder_delivery
%%%===================================================================

%% @doc Returns the state without pools.
-spec new() -> pools().
new() ->
    ok = barrel_p2p_job_starts:create(),
    #pools{}.

%% @private
-spec choose(queue(), Due :: [lane()], Now :: integer(), pools()) ->
    {barrel_p2p_reminder_delivery:source(), action(), pools()} | {none, pools()}.
choose(Queue, _Due, _Now, #pools{by_queue = ByQueue} = Pools) ->
    case ByQueue of
        #{Queue := #pool{phase = open, jobs = Jobs, options = #{concurrency := Max}} = Pool} when
            map_size(Jobs) < Max
        ->
            case barrel_p2p_job_batch:next(context(Queue, Pool, Pools), Pool#pool.batch) of
                {none, Batch} -> {none, store(Pool#pool{batch = Batch}, Pools)};
                {Id, Action, Batch} -> {Id, Action, store(Pool#pool{batch = Batch}, Pools)}
            end;
        _ ->
            {none, Pools}
    end.

%% Jobs that have failed get at most half of the places, because each may hang until its timeout again.
context(Queue, #pool{jobs = Jobs, retries = Retries, options = #{concurrency := Max}}, Pools) ->
    #{
        room => Max - map_size(Jobs),
        retry_room => max(0, max(1, Max div 2) - Retries),
        scopes => free_scopes(Jobs, maps:values(maps:remove(Queue, Pools#pools.by_queue))),
        phase => start_phase(Queue, Pools),
        now => barrel_p2p_pause:read_clocks()
    }.

free_scopes(Jobs, Others) ->
    case {lists:any(fun needs_node/1, Others), map_size(Jobs), lists:any(fun is_busy/1, Others)} of
        {true, _, _} -> [];
        {false, 0, false} -> [shared, node];
        {false, _, _} -> [shared]
    end.

needs_node(#pool{batch = Batch}) ->
    barrel_p2p_job_batch:scope(Batch) =:= node.

is_busy(#pool{jobs = Jobs, batch = Batch}) ->
    map_size(Jobs) > 0 orelse barrel_p2p_job_batch:is_starting(Batch).

%% @private
-spec send({start, barrel_p2p_job_confirmation:confirmation()}, job(), term(), integer(), pools()) ->
    {[outcome()], pools()}.
send({start, Confirmation}, #{id := {Queue, _, _}} = Job, Payload, _Now, Pools) ->
    #pool{worker = Worker} = Pool = map_get(Queue, Pools#pools.by_queue),
    Worker ! {?MODULE, Job, Payload, Confirmation},
    {[], store(add_job(Job, Pool), Pools)}.

%% @private
-spec handle_event(barrel_p2p_reminder_delivery:event(), Now :: integer(), pools()) ->
    {[outcome()], pools()}.
handle_event({open_pool, Worker, #{queue := Queue} = Options, Jobs}, _Now, Pools) ->
    _ = erlang:monitor(process, Worker, [{tag, {pool_down, Queue}}]),
    Batch = barrel_p2p_job_batch:new(Queue, map_get(quorum, Options)),
    Pool = lists:foldl(fun add_job/2, #pool{worker = Worker, options = Options, batch = Batch}, Jobs),
    {[{Id, {adopted, Job}} || #{id := Id} = Job <- Jobs], store(Pool, Pools#pools{read_at = undefined})};
handle_event({close_pool, Worker, Queue}, Now, #pools{by_queue = ByQueue} = Pools) ->
    case ByQueue of
        #{Queue := #pool{worker = Worker} = Pool} ->
            {[], sweep_within(0, Now, store(set_phase(closed, Pool), Pools#pools{read_at = undefined}))};
        _ ->
            {[], Pools}
    end;
handle_event({end_job, Worker, #{id := {Queue, _, _} = Id} = Job, Result}, Now, Pools) ->
    case Pools#pools.by_queue of
        #{Queue := #pool{worker = Worker, options = Options} = Pool} ->
            Freed = store(remove_job(Job, Result, Pool), Pools),
            {[{Id, to_outcome(Job, Result, Options)}], sweep_within(?SWEEP_MS, Now, Freed)};
        _ ->
            {[], Pools}
    end;
handle_event({info, {{pool_down, Queue}, _Monitor, process, _Worker, _Reason}}, Now, Pools) ->
    {#pool{jobs = Jobs}, Rest} = maps:take(Queue, Pools#pools.by_queue),
    {[{Id, lost} || Id <- maps:values(Jobs)], sweep_within(0, Now, Pools#pools{by_queue = Rest})};
handle_event({info, {{barrel_p2p_job_batch, Queue}, Event}}, Now, Pools) ->
    case Pools of
        #pools{by_queue = #{Queue := #pool{batch = Batch} = Pool}} ->
            Handled = Pool#pool{batch = barrel_p2p_job_batch:handle_event(Event, Batch)},
            {[], sweep_within(sweep_ms(start_phase(Queue, Pools)), Now, store(Handled, Pools))};
        _ ->
            {[], sweep_within(0, Now, Pools)}
    end;
handle_event({abandon, Queue, Partition, _Open}, Now, #pools{by_queue = ByQueue} = Pools) when
    is_map_key(Queue, ByQueue)
->
    #pool{batch = Batch} = Pool = map_get(Queue, ByQueue),
    Dropped = Pool#pool{batch = barrel_p2p_job_batch:drop_partition(Partition, Batch)},
    {[], sweep_within(0, Now, store(Dropped, Pools))};
handle_event({step, _IsLeft}, Now, #pools{by_queue = ByQueue, read_at = At} = Pools) when
    map_size(ByQueue) > 0, At =:= undefined orelse Now - At >= ?DEPARTURE_MS
->
    {[], follow_departure(read_departure(), Now, Pools#pools{read_at = Now})};
handle_event(starts_changed, Now, Pools) ->
    {[], sweep_within(?LATE_SWEEP_MS, Now, Pools)};
handle_event({sweep_starts, Timer, Unwritten}, Now, #pools{sweep = {_, Timer}} = Pools) ->
    {[], sweep(Unwritten, Now, Pools#pools{sweep = none})};
handle_event(_Event, _Now, Pools) ->
    {[], Pools}.

%% @private
-spec is_crash(pid(), Reason :: term(), Now :: integer(), pools()) -> boolean().
is_crash(_Pid, _Reason, _Now, _Pools) ->
    false.

%% @private
-spec timeouts(Now :: integer(), pools()) -> [non_neg_integer()].
timeouts(_Now, _Pools) ->
    [].

to_outcome(_Job, not_begun, _Options) -> lost;
to_outcome(Job, Result, Options) -> {result, Job, Result, Options}.

add_job(#{id := {_, Key, _} = Id} = Job, #pool{jobs = Jobs, retries = Retries} = Pool) ->
    Pool#pool{jobs = Jobs#{Key => Id}, retries = Retries + count_retry(Job)}.

count_retry(#{attempt := 1}) -> 0;
count_retry(#{}) -> 1.

remove_job(#{id := {_, Key, _}} = Job, Result, #pool{jobs = Jobs, retries = Retries} = Pool) ->
    Pool#pool{
        jobs = maps:remove(Key, Jobs),
        retries = Retries - count_retry(Job),
        batch = barrel_p2p_job_batch:end_job(Job, Result, Pool#pool.batch),
        tally = barrel_p2p_job_tally:add(Job, Result, Pool#pool.tally)
    }.

store(#pool{options = #{queue := Queue}} = Pool, #pools{by_queue = ByQueue} = Pools) ->
    Pools#pools{by_queue = ByQueue#{Queue => Pool}}.

%%%===================================================================
%%% A node that is going away
%%%===================================================================

%% A supervisor stops its workers one after the other, and before the library. So only `init' knows
%% early that all of them will stop.
read_departure() ->
    case {init:get_status(), barrel_p2p_lifecycle:state()} of
        {{stopping, _}, _} -> stopping;
        {_, State} when State =:= draining; State =:= left -> draining;
        _ -> none
    end.

follow_departure(none, _Now, #pools{departure = none} = Pools) ->
    Pools;
follow_departure(Departure, _Now, #pools{departure = Departure} = Pools) ->
    update_phases(Pools);
follow_departure(Departure, Now, Pools) ->
    sweep_within(0, Now, update_phases(Pools#pools{departure = Departure})).

update_phases(#pools{by_queue = ByQueue, departure = Departure} = Pools) ->
    Update = fun(Queue, Pool) ->
        case {Departure, is_served_elsewhere(Queue)} of
            {stopping, true} -> set_phase(closed, Pool);
            {draining, true} -> set_phase(draining, Pool);
            _ -> set_phase(open, Pool)
        end
    end,
    Pools#pools{by_queue = maps:map(Update, ByQueue)}.

is_served_elsewhere(Queue) ->
    list_other_workers(Queue) -- barrel_p2p_voter_roster:departing() =/= [].

list_other_workers(Queue) ->
    case barrel_p2p_rings:find(barrel_p2p_reminder_store:ring(Queue)) of
        {ok, _, Nodes} -> Nodes -- [node()];
        _ -> []
    end.

set_phase(_Phase, #pool{phase = closed} = Pool) -> Pool;
set_phase(open, Pool) -> Pool#pool{phase = open};
set_phase(Phase, Pool) -> Pool#pool{phase = Phase, batch = barrel_p2p_job_batch:reset(Pool#pool.batch)}.

%%%===================================================================
%%% Recorded starts
%%%===================================================================

start_phase(Queue, Pools) ->
    case Pools of
        #pools{departure = none, by_queue = #{Queue := #pool{phase = open}}} -> running;
        _ -> stopping
    end.

%% A start that was being written when the stop began must not outlast the VM.
sweep_ms(stopping) -> 0;
sweep_ms(running) -> ?SWEEP_MS.

sweep_within(Ms, Now, #pools{sweep = {At, _}} = Pools) when At =< Now + Ms ->
    Pools;
sweep_within(Ms, Now, Pools) ->
    Pools#pools{sweep = {Now + Ms, erlang:start_timer(Ms, self(), sweep_starts)}}.

%% A start stays until the result is written, so that other nodes always see one of the two.
sweep(Unwritten, Now, #pools{by_queue = ByQueue} = Pools) ->
    Open = [
        Id
     || #pool{jobs = Jobs, batch = Batch} <- maps:values(ByQueue),
        Id <- maps:values(Jobs) ++ barrel_p2p_job_batch:ids(Batch)
    ],
    PhaseOf = fun(Queue) -> start_phase(Queue, Pools) end,
    case barrel_p2p_job_sweep:run(Unwritten ++ Open, PhaseOf) of
        empty -> Pools;
        not_empty when Unwritten =:= [] -> sweep_within(?LATE_SWEEP_MS, Now, Pools);
        not_empty -> sweep_within(?SWEEP_MS, Now, Pools)
    end.

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the worker of a queue.
-spec find_worker(queue(), pools()) -> {ok, pid()} | error.
find_worker(Queue, #pools{by_queue = ByQueue}) ->
    case ByQueue of
        #{Queue := #pool{worker = Worker}} -> {ok, Worker};
        _ -> error
    end.

%% @doc Returns the queues whose worker accepts jobs.
-spec wanted(Now :: integer(), pools()) -> [queue()].
wanted(_Now, #pools{by_queue = ByQueue}) ->
    [Queue || {Queue, #pool{phase = Phase}} <- maps:to_list(ByQueue), Phase =/= closed].

%% @doc Returns the longest time of a job, or 0 for a queue without a pool.
-spec timeout_ms(queue(), pools()) -> non_neg_integer().
timeout_ms(Queue, #pools{by_queue = ByQueue}) ->
    case ByQueue of
        #{Queue := #pool{options = #{timeout := Ms}}} -> Ms;
        _ -> 0
    end.

%% @doc Whether a job with the key of this reminder runs.
-spec is_running(id(), pools()) -> boolean().
is_running({Queue, Key, _}, #pools{by_queue = ByQueue}) ->
    case ByQueue of
        #{Queue := #pool{jobs = Jobs}} -> is_map_key(Key, Jobs);
        _ -> false
    end.

%% @doc Returns the running jobs whose starts are in the map, if their queue has other nodes.
-spec list_announced(pools()) -> [id()].
list_announced(#pools{by_queue = ByQueue}) ->
    [
        Id
     || {Queue, #pool{jobs = Jobs}} <- maps:to_list(ByQueue),
        list_other_workers(Queue) =/= [],
        Id <- maps:values(Jobs),
        barrel_p2p_job_starts:has_own(Id)
    ].

%% @doc Whether a reachable node runs a job with the key of this reminder.
-spec runs_elsewhere(id()) -> boolean().
runs_elsewhere(Id) ->
    barrel_p2p_job_deaths:runs_elsewhere(Id, []).

%% @doc Returns the option `quorum' of each pool.
-spec quorums(pools()) -> #{queue() => barrel_p2p_leader:quorum()}.
quorums(#pools{by_queue = ByQueue}) ->
    maps:map(fun(_Queue, #pool{options = #{quorum := Quorum}}) -> Quorum end, ByQueue).

%% @doc Counts the running jobs of each pool, and the results since it was opened.
-spec counts(pools()) -> #{queue() => counts()}.
counts(#pools{by_queue = ByQueue}) ->
    Count = fun(_Queue, #pool{jobs = Jobs, tally = Tally, batch = Batch}) ->
        Counts = (barrel_p2p_job_tally:counts(Tally))#{running => map_size(Jobs)},
        case barrel_p2p_job_batch:has_quorum(Batch) of
            true -> Counts;
            false -> Counts#{quorum => missing}
        end
    end,
    maps:map(Count, ByQueue).

%%%===================================================================
%%% Starts and results
%%%===================================================================

-spec refresh_starts(all | {key, barrel_p2p_map:key()}) -> changed | unchanged.
refresh_starts(all) ->
    Keys = [Key || {#{entry := Key}, _} <- barrel_p2p_job_starts:entries()],
    lists:foreach(fun barrel_p2p_job_starts:refresh/1, Keys),
    changed;
refresh_starts({key, Key}) ->
    case barrel_p2p_job_starts:is_key(Key) of
        true ->
            ok = barrel_p2p_job_starts:refresh(Key),
            changed;
        false ->
            unchanged
    end.

-spec withhold(id(), barrel_p2p_reminder_store:reminder(), barrel_p2p_job_deaths:reason(), Writes) -> Writes when
    Writes :: barrel_p2p_reminder_writes:writes().
withhold(Id, Reminder, Reason, Writes) ->
    barrel_p2p_job_deaths:withhold(Id, Reminder, Reason, Writes).

-spec report(job(), barrel_p2p_job_result:result(), barrel_p2p_job_attempt:outcome()) -> ok.
report(Job, Result, Outcome) ->
    barrel_p2p_job_attempt:report(Job, Result, Outcome).

-spec add_starts(id(), Reminder) -> Reminder when Reminder :: barrel_p2p_reminder_store:reminder().
add_starts(Id, Reminder) ->
    barrel_p2p_job_deaths:describe(Id, Reminder).

-spec forget_deaths(id()) -> ok | {error, term()}.
forget_deaths(Id) ->
    barrel_p2p_job_deaths:forget(Id).
