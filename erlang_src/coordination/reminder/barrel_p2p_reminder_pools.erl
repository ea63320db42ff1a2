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
-behaviour(barrel_p2p_reminder_delivery).

%% barrel_p2p_reminder_delivery
-export([new/0, choose/4, send/5, handle_event/3, is_crash/4, wanted/2, timeouts/2, has_spare/2]).
%% API
-export([find_worker/2, timeout_ms/2, is_running/2, counts/1]).

-export_type([pools/0, job/0, counts/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type queue() :: barrel_p2p_reminder_store:queue().
-type lane() :: barrel_p2p_reminder_index:lane().
-type outcome() :: barrel_p2p_reminder_delivery:outcome().
-type job() :: barrel_p2p_reminder_delivery:run().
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
%%% barrel_p2p_reminder_delivery
%%%===================================================================

%% @doc Returns the state without pools.
-spec new() -> pools().
new() ->
    #{}.

%% @private
-spec choose(queue(), Due :: [lane()], Now :: integer(), pools()) ->
    {barrel_p2p_reminder_delivery:source(), queue(), pools()} | {none, pools()}.
choose(Queue, Due, _Now, Pools) ->
    case next_lane(Queue, Due, Pools) of
        none -> {none, Pools};
        Lane -> {Lane, Queue, Pools}
    end.

%% Jobs that have failed get at most half of the places, because each may hang until its timeout again.
next_lane(Queue, Due, Pools) ->
    case has_spare(Queue, Pools) andalso map_get(Queue, Pools) of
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

%% @private
-spec send(queue(), barrel_p2p_reminder_delivery:run(), term(), integer(), pools()) ->
    {[outcome()], pools()}.
send(Queue, Job, Payload, _Now, Pools) ->
    #pool{worker = Worker} = Pool = map_get(Queue, Pools),
    Worker ! {?MODULE, Job, Payload},
    {[], Pools#{Queue := add_job(Job, Pool)}}.

%% @private
-spec handle_event(barrel_p2p_reminder_delivery:event(), Now :: integer(), pools()) ->
    {[outcome()], pools()}.
handle_event({open_pool, Worker, #{queue := Queue} = Options, Jobs}, _Now, Pools) ->
    _ = erlang:monitor(process, Worker, [{tag, {pool_down, Queue}}]),
    Pool = lists:foldl(fun add_job/2, #pool{worker = Worker, options = Options}, Jobs),
    {[{Id, {adopted, Job}} || #{id := Id} = Job <- Jobs], Pools#{Queue => Pool}};
handle_event({close_pool, Worker, Queue}, _Now, Pools) ->
    case Pools of
        #{Queue := #pool{worker = Worker} = Pool} -> {[], Pools#{Queue := Pool#pool{phase = closed}}};
        _ -> {[], Pools}
    end;
handle_event({end_job, Worker, #{id := {Queue, Key, _} = Id} = Job, Result}, _Now, Pools) ->
    case Pools of
        #{Queue := #pool{worker = Worker, options = Options, jobs = Jobs, retries = Retries} = Pool} ->
            Freed = Pool#pool{jobs = maps:remove(Key, Jobs), retries = Retries - count_retry(Job)},
            {[{Id, {result, Job, Result, Options}}], Pools#{Queue := count_result(Job, Result, Freed)}};
        _ ->
            {[], Pools}
    end;
handle_event({info, {{pool_down, Queue}, _Monitor, process, _Worker, _Reason}}, _Now, Pools) ->
    {#pool{jobs = Jobs}, Rest} = maps:take(Queue, Pools),
    {[{Id, lost} || Id <- maps:values(Jobs)], Rest};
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
-spec wanted(Now :: integer(), pools()) -> [queue()].
wanted(_Now, Pools) ->
    [Queue || {Queue, #pool{phase = open}} <- maps:to_list(Pools)].

%% @doc Returns the longest time of a job, or 0 for a queue without a pool.
-spec timeout_ms(queue(), pools()) -> non_neg_integer().
timeout_ms(Queue, Pools) ->
    case Pools of
        #{Queue := #pool{options = #{timeout := Ms}}} -> Ms;
        _ -> 0
    end.

%% @doc Whether a further job of a queue can begin.
-spec has_spare(queue(), pools()) -> boolean().
has_spare(Queue, Pools) ->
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

%% @doc Counts the running jobs of each pool, and the results since it was opened.
-spec counts(pools()) -> #{queue() => counts()}.
counts(Pools) ->
    Count = fun(_Queue, #pool{jobs = Jobs, tally = Tally}) ->
        (barrel_p2p_queue_tally:counts(Tally))#{running => map_size(Jobs)}
    end,
    maps:map(Count, Pools).
