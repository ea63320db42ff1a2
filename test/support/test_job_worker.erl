%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A receiver of reminders under a supervisor with Erlang's default intensity, one restart in 5 s.
-module(test_job_worker).
-behaviour(supervisor).

-export([start_supervisor/2, init/1, start_link/2]).

-type work() :: fun((Key :: term(), Payload :: term()) -> term()).

%% @doc Starts a linked supervisor. Its child acknowledges each reminder when `Work' has returned.
-spec start_supervisor(barrel_p2p_reminder:worker_options(), work()) -> pid().
start_supervisor(Options, Work) ->
    {ok, Supervisor} = supervisor:start_link(?MODULE, [Options, Work]),
    Supervisor.

%% @private
-spec init([term()]) -> {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init(Arguments) ->
    {ok, {#{}, [#{id => worker, start => {?MODULE, start_link, Arguments}}]}}.

%% @private
-spec start_link(barrel_p2p_reminder:worker_options(), work()) -> {ok, pid()}.
start_link(Options, Work) ->
    Pid = spawn_link(fun() -> loop(Work) end),
    ok = barrel_p2p:subscribe_reminders(Pid, Options),
    {ok, Pid}.

loop(Work) ->
    receive
        {barrel_p2p_reminder, Key, Payload, Fence} ->
            _ = Work(Key, Payload),
            ok = barrel_p2p:ack_reminder(Key, Fence),
            loop(Work)
    end.
