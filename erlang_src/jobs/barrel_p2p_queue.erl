%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs background jobs: now, later or on a schedule, on any node that has a worker.
%%%
%%% A job is a call of your function, in a process of its own:
%%%
%%% ```
%%% -module(receipts).
%%% -export([send/3]).
%%%
%%% send(Order, Address, #{attempt := Attempt}) ->
%%%     logger:notice("receipt ~p to ~ts, attempt ~b", [Order, Address, Attempt]),
%%%     ok.
%%% '''
%%%
%%% Add a worker to a supervisor on each node that can do the work. Add jobs on any node:
%%%
%%% ```
%%% Options = #{queue => receipts, run => {receipts, send}, concurrency => 10},
%%% {ok, _} = supervisor:start_child(MySupervisor, barrel_p2p_queue:child_spec(Options)),
%%% ok = barrel_p2p_queue:add(receipts, 7, <<"ada@example.com">>).
%%% '''
%%%
%%% The function returns a {@link result()}. A crash or the timeout is a failed attempt, and the job is
%%% repeated later. It is also repeated if its node is killed, so make it idempotent.
%%%
%%% The keys of a queue are divided into 64 partitions, so at most 64 nodes run its jobs.
%%%
%%% A job is stored as a reminder, which {@link barrel_p2p_reminder} can look up and list. See
%%% <a href="concepts-jobs.md">docs/concepts/jobs.md</a>.
%%%
%%% == Failures ==
%%%
%%% A failed attempt is logged as a warning, and the last one as an error. The entry and its metadata
%%% `crash_reason' have the kind of the error and its stack, and only in `development' the whole exception.
%%% The job stores the text of the error, without the fields that an Elixir struct hides from `Inspect'. A
%%% handler of `telemetry' can ask for the exception. One of more than 128 KiB is replaced by its shortened text.
%%%
%%% Jobs that have failed before use at most half of a `concurrency' above 1, which leaves room for new jobs.
%%%
%%% == A job that kills its node ==
%%%
%%% When a VM ends, other than during a stop or a drain, that is a <em>death</em> for each job that it was
%%% running. After one death, the job is repeated beside others. After two, it runs alone on its node.
%%% After three it is set aside, even if it recurs. Deaths are not attempts, and
%%% {@link barrel_p2p_reminder:retry/2} clears them.
%%%
%%% A death counts when the node has restarted or is no longer a member, because an unreachable node may
%%% only be cut off. As a precaution, a job that has lost two VMs in any way runs alone on its node. It
%%% waits after three, or if the loss of that node would end the majority. Its `last_error' says so. The
%%% wait ends when those nodes return or are forgotten, or when you retry the job.
%%%
%%% A death can go unnoticed if the disk or the map of jobs is full, or if a node without a volume dies
%%% within milliseconds of the job's start. While jobs take less than 20 ms, their starts are recorded
%%% about a second ahead, so a job can be listed as running, or get a first death, before it begins.
%%%
%%% == Workers of your own ==
%%%
%%% Other nodes may serve the queue with the workers of {@link barrel_p2p_reminder}, so you can change over
%%% in a rolling deploy. If one node has both kinds, drain it before a stop. Otherwise a job that needs
%%% more than another 30 s can start on a second node.
-module(barrel_p2p_queue).

%% The terms of this folder:
%% - guard: the process that kills a job at its timeout, or when its worker exits.
%% - claim of a start: the record that one attempt of a job begins, which is written before the job
%%   runs.
%% - death: a recorded start of a job whose VM then ended without an orderly stop.

%% API
-export([child_spec/1, start_link/1, add/3, add/4, cancel/2, list/1, list/2, run_now/1, run_now/2]).

-export_type([options/0, cron_entry/0, job_options/0, info/0, result/0, start_error/0]).
-export_type([state/0, job/0, outcome/0, run_error/0]).

-type options() :: #{
    queue := barrel_p2p_reminder:queue(),
    run := {module(), Function :: atom()},
    cron => [barrel_p2p:or_list(cron_entry())],
    concurrency => 1..10000,
    quorum => barrel_p2p_leader:quorum(),
    timeout => Ms :: pos_integer(),
    max_attempts => pos_integer() | infinity,
    backoff => {MinMs :: pos_integer(), MaxMs :: pos_integer()}
}.
%% The options of a worker. A time is at most 24 days.
%% <ul>
%% <li>`run': the function that gets the key, the payload and an {@link info()}.</li>
%% <li>`cron': the jobs that are added on a schedule while this worker runs.</li>
%% <li>`concurrency': the most jobs that run on this node at once. The default is 10.</li>
%% <li>`quorum': the nodes that must confirm the start of a job: `majority' (the default), a number, or
%% `none', with which both sides of a netsplit run it. Use one value for all workers of a queue. Nodes
%% without a worker count too, and `drain' checks only `majority'. The mode `development' and a node
%% without a name ignore it. A node whose clock is far ahead can still run a job twice.</li>
%% <li>`timeout': a job is killed after this time. The default is 60000.</li>
%% <li>`max_attempts': a job that has failed this often is set aside. The default is 20.</li>
%% <li>`backoff': the delay after the first failure, and the limit up to which it doubles. The
%% default is 6 s and an hour.</li>
%% </ul>

-type cron_entry() :: #{
    key := term(),
    schedule := unicode:chardata(),
    timezone => unicode:chardata(),
    payload => term()
}.
%% A job for each time of a cron expression such as `"0 2 * * *"'. `timezone' is a name such as
%% `"Europe/Paris"'. The defaults are UTC and the payload `undefined'.
%% <ul>
%% <li>`30 8 * * MON-FRI': at 08:30 on workdays. The fields are minute, hour, day, month and weekday.</li>
%% <li>`*/15 * * * *': every quarter of an hour. `5/15' begins at minute 5.</li>
%% <li>`0 0 L * *': on the last day of each month.</li>
%% <li>`0 0 1 * MON': on the first day of each month, and also on Mondays. That gives a warning.</li>
%% <li>`0 9 1-7 * +MON': on the first Monday of each month.</li>
%% <li>`@hourly', `@daily', `@weekly', `@monthly', `@yearly': at the start of that period.</li>
%% <li>`*/10 * * * * *': every 10 s. With six fields, the first is the second.</li>
%% </ul>
%%
%% A new or changed entry begins at its next time. If times pass while no worker has the entry, one run
%% makes up for them. If workers have different entries, the times of all count. A time that ran early
%% because a clock was ahead is not repeated.
%%
%% The new job waits for the last one if that is running or has lost its VM, and replaces it if it has
%% failed. It also replaces a job of that key with `every' or `next'. {@link cancel/2} removes one job,
%% and later times still run.
%%
%% A time that daylight saving skips runs when the clocks change. A time that it repeats runs only at
%% its first occurrence, unless the expression matches every hour. The rules of a zone come from `TZDIR',
%% from `/usr/share/zoneinfo', or else from a copy in the library. Update all nodes when a country changes
%% its rules, because nodes that disagree about a time run the job at both.

-type job_options() :: #{
    delay => Ms :: non_neg_integer(),
    at => (Ms :: integer()) | (DateTime :: map()),
    if_absent => boolean(),
    copies => pos_integer(),
    timeout => timeout(),
    every => Ms :: pos_integer(),
    next => {module(), Function :: atom(), Arguments :: [term()]},
    missed => once | skip
}.
%% A job is due either after `delay', or `at' a time in milliseconds since 1970 or an Elixir
%% `DateTime'. The other options are those of {@link barrel_p2p_reminder:options()}.
%% <ul>
%% <li>`if_absent': an existing job stays, and the result is `{error, exists}'. Of several concurrent
%% calls only one adds the job. The call continues without a node that is silent for 3 s, so both sides
%% of a netsplit can add it. The key is free again when its job has ended.</li>
%% <li>`copies': the number of nodes, this one included, that must have the job on disk. The default is
%% 2, or 1 on the only voter. With `if_absent' the call also waits for the copies of an existing job.
%% The mode `development', and a test or shell without a node name, do not wait.</li>
%% <li>`timeout': how long the call waits for them. The default is 5000 ms.</li>
%% <li>`every', `next', `missed': the job recurs, beginning at `at' or at once. After its last attempt, or
%% the result `cancel', it continues with its next time. Later times wait while it is retrying, so give
%% its worker a low `max_attempts'.</li>
%% </ul>

-type info() :: #{fence := barrel_p2p:fence(), attempt := pos_integer(), scheduled_at := Ms :: integer()}.
%% The third argument of a job. The first `attempt' is 1. A repetition has the same `fence'.
%% `scheduled_at' is when its first attempt was due. For a cron job it is the latest time of the schedule that it stands for.

-type result() ::
    ok | {ok, term()} | {error, term()} | {cancel, Reason :: term()} | {snooze, Ms :: non_neg_integer()}.
%% The result of a job. `cancel' ends it without a further attempt, and `snooze' delays it without
%% using one. `error' and any other term are a failed attempt.

-type start_error() ::
    {invalid_option, term()}
    | {missing_option, queue | run}
    | {invalid_cron, Entry :: term(), Cause :: binary()}
    | {undefined_function, mfa()}
    | {already_started, pid()}
    | {node_dir, Text :: binary()}
    | not_started.
%% `already_started': this node has a worker of the queue. `not_started': the application
%% `barrel_p2p' is not running.

-type state() :: scheduled | due | running | retrying | set_aside.
%% A job that has failed is `retrying' until its next attempt begins.

-type job() :: #{
    queue := barrel_p2p_reminder:queue(),
    key := term(),
    payload := term(),
    fence := barrel_p2p:fence(),
    state := state(),
    at := Ms :: integer(),
    node := node() | undefined,
    attempts := non_neg_integer(),
    last_error => binary(),
    deaths => non_neg_integer(),
    every => Ms :: pos_integer(),
    next => {module(), atom(), [term()]}
}.
%% A stored job. If it is `running', it began `at' this time on this `node'. Otherwise these are the
%% time at which it is due, and the node that would run it. `attempts' counts its failures.

-type outcome() :: done | cancelled | snoozed | {failed, Reason :: binary()}.
%% How an attempt of {@link run_now/2} has ended.

-type run_error() ::
    {has_worker | unreachable, node()}
    | nested
    | start_error()
    | barrel_p2p_reminder:option_error()
    | barrel_p2p_reminder:error().
%% `has_worker': stop the queue's worker on that node first. `unreachable': that member may have one.
%% `nested': the caller is a job of this queue.

-define(DEFAULT_LIMIT, 1000).
-define(DEFAULTS, #{concurrency => 10, timeout => 60000, max_attempts => 20, backoff => {6000, 3600000}}).
%% A stop may wait twice the timeout, and that must fit the 32 bits of a timer.
-define(IS_MS(Ms), is_integer(Ms), Ms >= 1, Ms =< 24 * 86400000).

%%%===================================================================
%%% Workers
%%%===================================================================

%% @doc Returns the child specification of a worker. Elixir's supervisors call this for
%% `{:barrel_p2p_queue, options}'.
-spec child_spec(barrel_p2p:or_list(options())) -> supervisor:child_spec().
child_spec(Options) ->
    Id =
        case barrel_p2p_options:to_map(Options) of
            #{queue := Queue} -> {?MODULE, Queue};
            _ -> ?MODULE
        end,
    #{
        id => Id,
        start => {?MODULE, start_link, [Options]},
        %% the timeout of the jobs limits a stop
        shutdown => infinity,
        modules => [barrel_p2p_queue_worker]
    }.

%% @doc Starts the worker of a queue on this node. When it is stopped, it waits for its running jobs.
-spec start_link(barrel_p2p:or_list(options())) -> {ok, pid()} | {error, start_error()}.
start_link(Given) ->
    Options = barrel_p2p_options:to_map(Given),
    case check_options(Options) of
        ok ->
            Complete = maps:merge(?DEFAULTS, Options#{quorum => barrel_p2p_mode:quorum(Options)}),
            barrel_p2p_queue_worker:start_link(Complete);
        {error, _} = Error ->
            Error
    end.

check_options(Options) ->
    Subject = {"barrel_p2p_queue:start_link", [queue, run, cron, quorum | maps:keys(?DEFAULTS)]},
    case {barrel_p2p_options:check(Subject, fun is_option/1, Options), Options} of
        {{error, _} = Error, _} -> Error;
        {ok, #{queue := _, run := {Module, Function}}} -> check_function(Module, Function);
        {ok, #{queue := _}} -> {error, {missing_option, run}};
        {ok, _} -> {error, {missing_option, queue}}
    end.

is_option({queue, Name}) -> barrel_p2p_reminder_store:is_queue(Name);
is_option({run, {Module, Function}}) -> is_atom(Module) andalso is_atom(Function);
is_option({cron, Entries}) when length(Entries) >= 0 -> true;
is_option({concurrency, Max}) when is_integer(Max) -> Max >= 1 andalso Max =< 10000;
is_option({quorum, Quorum}) -> barrel_p2p_job_quorum:is_option(Quorum);
is_option({timeout, Ms}) when ?IS_MS(Ms) -> true;
is_option({max_attempts, Max}) -> Max =:= infinity orelse (is_integer(Max) andalso Max >= 1);
is_option({backoff, {Min, Max}}) when ?IS_MS(Min), ?IS_MS(Max) -> Min =< Max;
is_option(_) -> false.

check_function(Module, Function) ->
    case barrel_p2p_callback:exists(Module, Function, 3) of
        true -> ok;
        false -> {error, {undefined_function, {Module, Function, 3}}}
    end.

%%%===================================================================
%%% Jobs
%%%===================================================================

%% @doc Adds a job that is due now, and replaces any other with this key in the queue. Returns when
%% the job is on the disks of two nodes, or of the only voter. This node needs no worker.
%%
%% A job that has begun runs to its end, and its replacement waits for that. So a job may add its own key.
%% The job may still run after the errors `unconfirmed', `disk', `not_listening' and `not_started', and
%% after no other. {@link barrel_p2p_reminder:remind/3} says how long the call waits.
-spec add(barrel_p2p_reminder:queue(), Key :: term(), Payload :: term()) ->
    ok
    | {error, barrel_p2p_reminder:copies_error()}
    | {error, barrel_p2p_reminder:option_error() | barrel_p2p_reminder:error()}.
add(Queue, Key, Payload) ->
    add(Queue, Key, Payload, #{}).

%% @doc Like {@link add/3}, for a job that is due later, recurs or is unique.
-spec add(barrel_p2p_reminder:queue(), Key :: term(), Payload :: term(), barrel_p2p:or_list(job_options())) ->
    ok
    | {error, exists | barrel_p2p_reminder:copies_error()}
    | {error, barrel_p2p_reminder:option_error() | barrel_p2p_reminder:error()}.
add(Queue, Key, Payload, Given) ->
    case barrel_p2p_options:to_map(Given) of
        #{queue := Other} ->
            {error, {invalid_option, {queue, Other}}};
        #{} = Options ->
            {At, Others} = take_time(Options),
            ok = warn_of_seconds(At, Queue),
            barrel_p2p_reminder:remind(Key, At, Payload, Others#{queue => Queue});
        Invalid ->
            {error, {invalid_option, Invalid}}
    end.

%% An invalid or second time stays among the options, where `remind' refuses it.
take_time(#{at := At} = Options) when is_integer(At), abs(At) < 1 bsl 63 ->
    maps:take(at, Options);
take_time(#{at := #{'__struct__' := 'Elixir.DateTime' = Module} = DateTime} = Options) ->
    {apply_elixir(Module, to_unix, [DateTime, millisecond]), maps:remove(at, Options)};
take_time(#{delay := Ms} = Options) when is_integer(Ms), Ms >= 0, Ms < 1 bsl 62 ->
    {barrel_p2p_clock:now(millisecond) + Ms, maps:remove(delay, Options)};
take_time(Options) ->
    {barrel_p2p_clock:now(millisecond), Options}.

%% The module is an argument, because xref and dialyzer do not know it.
apply_elixir(Module, Function, Arguments) ->
    apply(Module, Function, Arguments).

%% As milliseconds, the seconds of this century are in the spring of 1970 or before.
warn_of_seconds(At, Queue) when At >= 1000000000, At < 10000000000 ->
    case barrel_p2p_rows:get(?MODULE, {seconds, Queue}) of
        undefined ->
            What = "the time of a job seems to be in seconds, so the job is due at once",
            Remedy = <<"give the option at in milliseconds, or as a DateTime">>,
            ok = barrel_p2p_log:report(warning, What, #{queue => Queue, at => At, remedy => Remedy}),
            barrel_p2p_rows:put(?MODULE, {seconds, Queue}, reported);
        reported ->
            ok
    end;
warn_of_seconds(_At, _Queue) ->
    ok.

%% @doc Removes a job, if it exists. After `ok' it does not begin, whichever node has added it. A job that
%% has begun runs to its end, and is not repeated.
%%
%% After `unconfirmed' the job is removed on the nodes that have answered, but another one may still run
%% it. Waits like {@link barrel_p2p_reminder:cancel/1}.
-spec cancel(barrel_p2p_reminder:queue(), Key :: term()) ->
    ok
    | {error, barrel_p2p_reminder:unconfirmed()}
    | {error, barrel_p2p_reminder:option_error() | barrel_p2p_reminder:error()}.
cancel(Queue, Key) ->
    barrel_p2p_reminder:cancel(Queue, Key).

%%%===================================================================
%%% Tests and incidents
%%%===================================================================

%% @doc Returns the earliest 1000 jobs of a queue.
-spec list(barrel_p2p_reminder:queue()) ->
    [job()] | {error, barrel_p2p_reminder:option_error() | barrel_p2p_reminder:error()}.
list(Queue) ->
    list(Queue, #{}).

%% @doc Like {@link list/1}, for one `state' or with another `limit'. It scans this node's copy of
%% the queue, and waits for the first sync like {@link cancel/2}.
-spec list(barrel_p2p_reminder:queue(), barrel_p2p:or_list(#{state => state(), limit => non_neg_integer()})) ->
    [job()] | {error, barrel_p2p_reminder:option_error() | barrel_p2p_reminder:error()}.
list(Queue, Given) ->
    Filter = barrel_p2p_options:to_map(Given),
    Checked = barrel_p2p_options:check({"barrel_p2p_queue:list", [state, limit]}, fun is_filter/1, Filter),
    case {Checked, barrel_p2p_job_list:await_index(Queue)} of
        {ok, ok} ->
            Limit = maps:get(limit, Filter, ?DEFAULT_LIMIT),
            barrel_p2p_job_list:list({queue, Queue}, maps:get(state, Filter, any), Limit);
        {ok, Error} ->
            Error;
        {Error, _} ->
            Error
    end.

is_filter({state, State}) -> lists:member(State, barrel_p2p_job_list:states());
is_filter({limit, Max}) -> is_integer(Max) andalso Max >= 0;
is_filter(_) -> false.

%% @doc Gives each due job of a queue one attempt in the calling process, the earliest first.
%%
%% It takes the options of the worker, and uses `queue', `run', `max_attempts' and `backoff'. No node
%% may have a worker of the queue. Concurrent callers take turns. A job that is added meanwhile waits
%% for the next call.
-spec run_now(barrel_p2p:or_list(options())) -> {ok, [{Key :: term(), outcome()}]} | {error, run_error()}.
run_now(Options) ->
    run_now(Options, #{}).

%% @doc Like {@link run_now/1}. With `keys' it runs only those jobs. With `scheduled' it also runs the
%% jobs that wait for their time or their backoff.
-spec run_now(barrel_p2p:or_list(options()), barrel_p2p:or_list(#{keys => [term()], scheduled => boolean()})) ->
    {ok, [{Key :: term(), outcome()}]} | {error, run_error()}.
run_now(GivenOptions, GivenSelection) ->
    Options = barrel_p2p_options:to_map(GivenOptions),
    Selection = barrel_p2p_options:to_map(GivenSelection),
    Subject = {"barrel_p2p_queue:run_now", [keys, scheduled]},
    case {check_options(Options), barrel_p2p_options:check(Subject, fun is_selection/1, Selection)} of
        {ok, ok} -> barrel_p2p_job_inline:run(maps:merge(?DEFAULTS, Options), Selection);
        {ok, Error} -> Error;
        {Error, _} -> Error
    end.

is_selection({keys, Keys}) when length(Keys) >= 0 -> true;
is_selection({scheduled, Flag}) -> is_boolean(Flag);
is_selection(_) -> false.
