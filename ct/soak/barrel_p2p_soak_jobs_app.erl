%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The application of the soak of jobs, and its supervisor. Every node adds jobs and runs them.
-module(barrel_p2p_soak_jobs_app).
-behaviour(application).
-behaviour(supervisor).

%% API
-export([launch/2, stop_client/0, schedules/0, add_fatal_job/0, has_finished/1, record_set_aside/0]).
%% Callbacks
-export([start/2, stop/1, init/1, run_job/3]).

-export_type([key/0, run/0, schedules/0]).

-import(barrel_p2p_soak_deploys, [choose/1]).

-type options() :: #{size := pos_integer(), quorum => majority, copies => pos_integer()}.
-type key() :: {job | fatal | cron, non_neg_integer()}.
%% A run of a schedule has its cron `time'.
-type run() :: #{key := key(), fence := integer(), attempt := pos_integer(), time => integer()}.
-type schedules() :: [{key(), PeriodMs :: pos_integer()}].

-define(RECORDS, barrel_p2p_soak_records).
-define(QUEUE, work).
%% Of all nodes together.
-define(ADDS_PER_SECOND, 8).
%% Long enough that most faults interrupt a job.
-define(MAX_WORK_MS, 800).
%% Long enough that both sides of a netsplit have jobs that become due in it.
-define(MAX_DELAY_MS, 12000).
-define(FATAL_DELAY_MS, 2000).
-define(MAX_LISTED, 1000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Starts the application. It is permanent, so the VM halts if the worker exits.
-spec launch(options(), Records :: file:filename()) -> ok.
launch(Options, Records) ->
    ok = ?RECORDS:open(Records),
    Keys = [{applications, [barrel_p2p]}, {mod, {?MODULE, Options}}],
    ok = application:load({application, ?MODULE, Keys}),
    {ok, _} = application:ensure_all_started(?MODULE, permanent),
    ok.

%% @doc Returns when this node adds no more jobs.
-spec stop_client() -> ok.
stop_client() ->
    supervisor:terminate_child(?MODULE, client).

%% @doc There are several schedules, so that most faults hit the owner of one.
-spec schedules() -> schedules().
schedules() ->
    [{{cron, N}, 5000} || N <- lists:seq(1, 6)].

%% @doc Adds a job that halts its VM.
-spec add_fatal_job() -> key().
add_fatal_job() ->
    Key = {fatal, unique_number()},
    ok = barrel_p2p_queue:add(?QUEUE, Key, halt, #{delay => ?FATAL_DELAY_MS}),
    Key.

%% @doc Whether each added job that was due at this time is done or set aside.
-spec has_finished(Ms :: integer() | infinity) -> true | {left, pos_integer(), First :: map()}.
has_finished(Ms) ->
    SetAside = list_set_aside(),
    IsLeft = fun
        (#{key := {cron, _}}) -> false;
        (#{key := Key, at := At}) -> At =< Ms andalso not lists:member(Key, SetAside)
    end,
    case lists:filter(IsLeft, barrel_p2p_queue:list(?QUEUE, #{limit => ?MAX_LISTED})) of
        [] -> true;
        [First | _] = Left -> {left, length(Left), First}
    end.

-spec record_set_aside() -> ok.
record_set_aside() ->
    ?RECORDS:write({set_aside, list_set_aside()}).

%%%===================================================================
%%% Callbacks
%%%===================================================================

-spec start(application:start_type(), options()) -> supervisor:startlink_ret().
start(_Type, Options) ->
    supervisor:start_link({local, ?MODULE}, ?MODULE, Options).

-spec stop(term()) -> ok.
stop(_State) ->
    ok.

%% A job fails at most once. So it is set aside if a fault counts as its second attempt.
-spec init(options()) -> {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init(#{size := Size} = Options) ->
    Quorum = maps:with([quorum], Options),
    Worker = barrel_p2p_queue:child_spec(Quorum#{
        queue => ?QUEUE,
        run => {?MODULE, run_job},
        concurrency => 30,
        max_attempts => 2,
        backoff => {500, 500},
        cron => lists:map(fun cron_entry/1, schedules())
    }),
    Client = barrel_p2p_soak_load:child_spec(#{
        call => fun() -> add_job(maps:with([copies], Options)) end,
        mean_pause_ms => Size * 1000 div ?ADDS_PER_SECOND
    }),
    {ok, {#{intensity => 0}, [Worker, Client]}}.

-spec run_job(key(), succeed | fail_once | halt, barrel_p2p_queue:info()) -> ok | {error, planned}.
run_job(Key, Plan, #{fence := Fence, attempt := Attempt}) ->
    Id = unique_number(),
    Run = add_cron_time(#{key => Key, fence => Fence, attempt => Attempt}),
    ok = ?RECORDS:write({job_began, Id, Run}),
    timer:sleep(rand:uniform(?MAX_WORK_MS)),
    Result = end_job(Plan, Attempt),
    ok = ?RECORDS:write({job_ended, Id, Result}),
    Result.

%%%===================================================================
%%% Internal
%%%===================================================================

cron_entry({Key, PeriodMs}) ->
    Text = lists:concat(["*/", PeriodMs div 1000, " * * * * *"]),
    #{key => Key, schedule => Text, payload => succeed}.

add_job(Options) ->
    Key = {job, unique_number()},
    Plan = choose([fail_once | lists:duplicate(19, succeed)]),
    Delay = choose([0, rand:uniform(?MAX_DELAY_MS)]),
    ok = ?RECORDS:write({adding, Key}),
    Answer = barrel_p2p_queue:add(?QUEUE, Key, Plan, Options#{delay => Delay}),
    ?RECORDS:write({added, Key, Answer}).

%% The fence of a cron job has its time above 16 further bits.
add_cron_time(#{key := {cron, _} = Key, fence := Fence} = Run) ->
    {Key, PeriodMs} = lists:keyfind(Key, 1, schedules()),
    Run#{time => (Fence bsr 16) div PeriodMs * PeriodMs};
add_cron_time(Run) ->
    Run.

end_job(halt, _Attempt) ->
    ok = ?RECORDS:write({fault, kill, [node()], os:system_time(millisecond)}),
    "" = os:cmd("kill -KILL " ++ os:getpid()),
    timer:sleep(infinity);
end_job(fail_once, 1) ->
    {error, planned};
end_job(_Plan, _Attempt) ->
    ok.

list_set_aside() ->
    [Key || #{key := Key} <- barrel_p2p_reminder:list_set_aside(?QUEUE, ?MAX_LISTED)].

unique_number() ->
    binary:decode_unsigned(crypto:strong_rand_bytes(7)).
