%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The pools of this node. A pool is a worker of {@link barrel_p2p_queue} with its running jobs.
%%% Runs in {@link barrel_p2p_reminder_server}, which receives
%%% `{{pool_down, Queue}, Monitor, process, Worker, Reason}'.
%%%
%%% A worker reports the end of each job. So a job needs no timer and no isolation here, and it keeps
%%% its place and its partition also when its reminder is cancelled.
-module(barrel_p2p_reminder_pools).

%% API
-export([new/0, open/4, close/3, remove/3, next_lane/3, deliver/4, end_job/4]).
-export([find_worker/2, wanted/1, timeout_ms/2, has_room/2, is_running/2, ids/1, counts/1]).

-export_type([pools/0, job/0, counts/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type queue() :: barrel_p2p_reminder_store:queue().
-type lane() :: barrel_p2p_reminder_index:lane().
%% `sent_at' is in milliseconds since 1970, and `started' in native monotonic time.
-type job() :: #{
    id := id(),
    fence := barrel_p2p_fences:fence(),
    attempt := pos_integer(),
    sent_at := integer(),
    started := integer()
}.
-type counts() :: #{running | done | failures | recent | recent_failures => non_neg_integer()}.

-record(pool, {
    worker :: pid(),
    options :: barrel_p2p_queue:options(),
    %% `closed' while the worker stops
    phase = open :: open | closed,
    jobs = #{} :: #{Key :: term() => id()},
    %% the running jobs that have failed before
    retries = 0 :: non_neg_integer(),
    tally = barrel_p2p_queue_tally:new() :: barrel_p2p_queue_tally:tally()
}).

-opaque pools() :: #{queue() => #pool{}}.

%%%===================================================================
%%% Changes
%%%===================================================================

%% @doc Returns the state without pools.
-spec new() -> pools().
new() ->
    #{}.

%% @doc Adds the pool of a queue that has none, with the jobs that an earlier server has sent.
-spec open(Worker :: pid(), barrel_p2p_queue:options(), [job()], pools()) -> pools().
open(Worker, #{queue := Queue} = Options, Jobs, Pools) ->
    _ = erlang:monitor(process, Worker, [{tag, {pool_down, Queue}}]),
    Pools#{Queue => lists:foldl(fun add_job/2, #pool{worker = Worker, options = Options}, Jobs)}.

%% @doc Ends the deliveries to a worker.
-spec close(Worker :: pid(), queue(), pools()) -> pools().
close(Worker, Queue, Pools) ->
    case Pools of
        #{Queue := #pool{worker = Worker} = Pool} -> Pools#{Queue := Pool#pool{phase = closed}};
        _ -> Pools
    end.

%% @doc Forgets a worker, and returns the jobs whose end it has not reported.
-spec remove(Worker :: pid(), queue(), pools()) -> {[id()], pools()}.
remove(Worker, Queue, Pools) ->
    case maps:take(Queue, Pools) of
        {#pool{worker = Worker, jobs = Jobs}, Rest} -> {maps:values(Jobs), Rest};
        _ -> {[], Pools}
    end.

%% @doc Returns the lane of the job that can begin now. Jobs that have failed get at most half of the
%% places, because each may hang until its timeout again.
-spec next_lane(queue(), Due :: [lane()], pools()) -> lane() | none.
next_lane(Queue, Due, Pools) ->
    case has_room(Queue, Pools) andalso map_get(Queue, Pools) of
        false ->
            none;
        #pool{retries = Retries, options = #{concurrency := Max}} when Retries > 0, Retries >= Max div 2 ->
            earliest_lane(Queue, Due -- [retry]);
        #pool{} ->
            earliest_lane(Queue, Due)
    end.

earliest_lane(_Queue, []) ->
    none;
earliest_lane(_Queue, [Lane]) ->
    Lane;
earliest_lane(Queue, Lanes) ->
    {_, Earliest} = lists:min([{barrel_p2p_reminder_index:next_at(Queue, Lane), Lane} || Lane <- Lanes]),
    Earliest.

%% @doc Sends a job to the worker of its queue.
-spec deliver(id(), barrel_p2p_fences:fence(), Payload :: term(), pools()) -> pools().
deliver({Queue, _, _} = Id, Fence, Payload, Pools) ->
    #pool{worker = Worker} = Pool = map_get(Queue, Pools),
    Job = #{
        id => Id,
        fence => Fence,
        attempt => barrel_p2p_reminder_attempts:count(barrel_p2p_reminder_index:attempts(Id)) + 1,
        sent_at => os:system_time(millisecond),
        started => erlang:monotonic_time()
    },
    Worker ! {?MODULE, Job, Payload},
    Pools#{Queue := add_job(Job, Pool)}.

%% @doc Frees the place of a job. Returns `error' if its worker has been removed.
-spec end_job(Worker :: pid(), job(), barrel_p2p_queue_job:result(), pools()) ->
    {barrel_p2p_queue:options(), pools()} | error.
end_job(Worker, #{id := {Queue, Key, _}} = Job, Result, Pools) ->
    case Pools of
        #{Queue := #pool{worker = Worker, options = Options, jobs = Jobs, retries = Retries} = Pool} ->
            Freed = Pool#pool{jobs = maps:remove(Key, Jobs), retries = Retries - count_retry(Job)},
            {Options, Pools#{Queue := count_result(Job, Result, Freed)}};
        _ ->
            error
    end.

add_job(#{id := {_, Key, _} = Id} = Job, #pool{jobs = Jobs, retries = Retries} = Pool) ->
    Pool#pool{jobs = Jobs#{Key => Id}, retries = Retries + count_retry(Job)}.

count_retry(#{attempt := 1}) -> 0;
count_retry(#{}) -> 1.

count_result(Job, Result, #pool{tally = Tally} = Pool) ->
    Pool#pool{tally = barrel_p2p_queue_tally:add(Job, Result, Tally)}.

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the worker of a queue.
-spec find_worker(queue(), pools()) -> {ok, pid()} | error.
find_worker(Queue, Pools) ->
    case Pools of
        #{Queue := #pool{worker = Worker}} -> {ok, Worker};
        _ -> error
    end.

%% @doc Returns the queues whose worker accepts jobs.
-spec wanted(pools()) -> [queue()].
wanted(Pools) ->
    [Queue || {Queue, #pool{phase = open}} <- maps:to_list(Pools)].

%% @doc Returns the longest time of a job, or 0 for a queue without a pool.
-spec timeout_ms(queue(), pools()) -> non_neg_integer().
timeout_ms(Queue, Pools) ->
    case Pools of
        #{Queue := #pool{options = #{timeout := Ms}}} -> Ms;
        _ -> 0
    end.

%% @doc Whether a further job of a queue can begin.
-spec has_room(queue(), pools()) -> boolean().
has_room(Queue, Pools) ->
    case Pools of
        #{Queue := #pool{phase = open, jobs = Jobs, options = #{concurrency := Max}}} -> map_size(Jobs) < Max;
        _ -> false
    end.

%% @doc Whether a job with the key of this reminder runs.
-spec is_running(id(), pools()) -> boolean().
is_running({Queue, Key, _}, Pools) ->
    case Pools of
        #{Queue := #pool{jobs = Jobs}} -> is_map_key(Key, Jobs);
        _ -> false
    end.

%% @doc Returns the reminders of the running jobs.
-spec ids(pools()) -> [id()].
ids(Pools) ->
    lists:append([maps:values(Jobs) || #pool{jobs = Jobs} <- maps:values(Pools)]).

%% @doc Counts the running jobs of each pool, and the results since it was opened.
-spec counts(pools()) -> #{queue() => counts()}.
counts(Pools) ->
    Count = fun(_Queue, #pool{jobs = Jobs, tally = Tally}) ->
        (barrel_p2p_queue_tally:counts(Tally))#{running => map_size(Jobs)}
    end,
    maps:map(Count, Pools).
