%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The worker of the soak's queue `mail', and its supervisor. A bad job crashes the worker.
%%%
%%% The supervisor allows one restart in five seconds, OTP's default. Its exit halts the VM.
-module(barrel_p2p_soak_mailer).
-behaviour(supervisor).

%% API
-export([start_link/0, set_jobs/0]).
%% Callbacks
-export([init/1, start_worker/0]).

-define(RECORDS, barrel_p2p_soak_records).
-define(JOBS, 240).
-define(BAD_ONE_IN, 20).
-define(DELAY_MS, 2000).

-spec start_link() -> {ok, pid()}.
start_link() ->
    supervisor:start_link(?MODULE, []).

%% @doc Sets good and bad jobs that are due at the same time. They replace the earlier bad jobs.
-spec set_jobs() -> ok.
set_jobs() ->
    Due = os:system_time(millisecond) + ?DELAY_MS,
    Setters = [fun() -> set_job(N, Due) end || N <- lists:seq(1, ?JOBS)],
    _ = barrel_p2p_test_cluster:in_parallel(Setters),
    ok.

set_job(N, Due) when N rem ?BAD_ONE_IN =:= 0 ->
    ok = barrel_p2p:remind({mail, N}, Due, bad, #{queue => mail});
set_job(N, Due) ->
    Key = {mail, N, Due},
    ?RECORDS:write({set, Key, Due, barrel_p2p:remind(Key, Due, good, #{queue => mail})}).

-spec init([]) -> {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init([]) ->
    Worker = #{id => worker, start => {?MODULE, start_worker, []}},
    {ok, {#{}, [Worker]}}.

-spec start_worker() -> {ok, pid()}.
start_worker() ->
    Pid = spawn_link(fun run_jobs/0),
    ok = barrel_p2p:subscribe_reminders(Pid, #{queue => mail}),
    {ok, Pid}.

run_jobs() ->
    receive
        {barrel_p2p_reminder, Key, good, Fence} ->
            ok = ?RECORDS:write({ran, Key}),
            _ = barrel_p2p:ack_reminder(Key, Fence),
            run_jobs();
        {barrel_p2p_reminder, Key, bad, _Fence} ->
            ok = ?RECORDS:write({condition, bad_job, Key}),
            exit(bad_job)
    end.
