%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reminders without a quorum or copies, their worker, and its supervisor. That supervisor has
%%% OTP's default of one restart in five seconds, which bad reminders must not exceed.
-module(shop_reminders).
-behaviour(supervisor).

%% API
-export([start_link/0, request/0, cancel/1, set_recurring/0, set_bad/0, list/0]).
%% Callbacks
-export([init/1, start_worker/0]).

-define(OPTIONS, #{queue => reminders}).
-define(EVERY_MS, 10000).
-define(WORK_MS, 300).
-define(RUNS_PER_FAILURE, 20).

-spec start_link() -> supervisor:startlink_ret().
start_link() ->
    supervisor:start_link(?MODULE, []).

-spec request() -> ok.
request() ->
    DelayMs = shop:pick([0, 3000, 8000, 25000]),
    shop_jobs:maybe_cancel(set(once, DelayMs, ?OPTIONS), DelayMs, ?MODULE).

-spec cancel(Key :: shop:id()) -> {shop:id(), term()}.
cancel(Key) ->
    Cancel = fun(_Id) -> barrel_p2p_reminder:cancel(reminders, Key) end,
    shop_journal:request({cancel_reminder, Key}, Cancel).

-spec set_recurring() -> {shop:id(), term()}.
set_recurring() ->
    set(recur, 0, maps:put(every, ?EVERY_MS, ?OPTIONS)).

%% @doc Sets reminders that crash the worker, among good ones that are due at the same time.
-spec set_bad() -> [{shop:id(), term()}].
set_bad() ->
    Works = lists:duplicate(3, crash) ++ lists:duplicate(30, once),
    shop:in_parallel(fun(Work) -> set(Work, 2000, ?OPTIONS) end, Works).

set(Work, DelayMs, Options) ->
    Set = fun(Id) -> barrel_p2p:remind_after(Id, DelayMs, Work, Options#{copies => 1}) end,
    shop_journal:request({reminder, #{work => Work, delay => DelayMs}}, Set).

%% @doc Returns the stored reminders that run once.
-spec list() -> [{shop:id(), barrel_p2p_queue:state()}].
list() ->
    Reminders = barrel_p2p_queue:list(reminders),
    lists:sort([{Key, State} || #{key := Key, payload := once, state := State} <- Reminders]).

-spec init([]) -> {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init([]) ->
    {ok, {#{}, [#{id => worker, start => {?MODULE, start_worker, []}}]}}.

-spec start_worker() -> {ok, pid()}.
start_worker() ->
    Worker = spawn_link(fun serve/0),
    ok = barrel_p2p:subscribe_reminders(Worker, worker_options(shop:setting(build))),
    {ok, Worker}.

%% The previous release has no quorum for such a worker, and refuses that option.
worker_options(current) -> maps:put(quorum, none, worker_options(released));
worker_options(released) -> maps:put(retry_ms, 2000, ?OPTIONS).

-spec serve() -> no_return().
serve() ->
    receive
        {barrel_p2p_reminder, _Key, crash, _Fence} ->
            exit(planned_crash);
        {barrel_p2p_reminder, Key, _Work, Fence} ->
            spawn_link(fun() -> run(Key, Fence) end),
            serve()
    end.

run(Key, Fence) ->
    case shop_jobs:record_run(Key, #{fence => Fence, attempt => 1}, fun work/0) of
        ok -> barrel_p2p:ack_reminder(Key, Fence);
        {error, planned} -> ok
    end.

work() ->
    timer:sleep(rand:uniform(?WORK_MS)),
    case rand:uniform(?RUNS_PER_FAILURE) of
        1 -> {error, planned};
        _ -> ok
    end.
