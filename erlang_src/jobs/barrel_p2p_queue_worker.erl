%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process of {@link barrel_p2p_queue}, under the user's supervisor. It starts each job that
%%% its pool sends ({@link barrel_p2p_job_pools}), and reports the result. It runs no user code.
%%%
%%% ```
%%%                      the reminder server exits
%%% start --> attached -----------------------------> detached
%%%              ^-------------------------------------+
%%%                 a new server accepts the open jobs
%%% '''
-module(barrel_p2p_queue_worker).
-behaviour(gen_server).

%% API
-export([start_link/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-type job() :: barrel_p2p_job_pools:job().

-record(state, {
    %% with all defaults
    options :: barrel_p2p_queue:options(),
    %% one for each cron entry
    timers = [] :: [pid()],
    server = {detached, []} ::
        {attached, pid()} | {detached, Unreported :: [{job(), barrel_p2p_job_attempt:result()}]},
    running = #{} :: #{Guard :: pid() => job()}
}).

-define(ATTACH_MS, 100).

%% @doc Starts a worker with complete options, which are valid except for the entries of `cron'.
-spec start_link(barrel_p2p_queue:options()) -> {ok, pid()} | {error, term()}.
start_link(Options) ->
    case {whereis(barrel_p2p_vm:supervisor()), barrel_p2p_lasting_dir:check()} of
        {undefined, _} -> {error, not_started};
        {_, ok} -> start_link(maps:remove(cron, Options), maps:get(cron, Options, []));
        {_, Error} -> Error
    end.

start_link(#{queue := Queue} = Options, Cron) ->
    case barrel_p2p_cron_entry:parse(Queue, Cron) of
        {ok, Entries} -> gen_server:start_link(?MODULE, {Options, Entries}, []);
        {error, _} = Error -> Error
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init({barrel_p2p_queue:options(), [barrel_p2p_cron_entry:entry()]}) ->
    {ok, #state{}} | {stop, {already_started, pid()}}.
init({Options, Entries}) ->
    _ = process_flag(trap_exit, true),
    case attach(#state{options = Options}) of
        {ok, State} -> {ok, State#state{timers = [start_timer(Options, Entry) || Entry <- Entries]}};
        {stop, _} = Stop -> Stop
    end.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}} | {stop, term(), #state{}}.
handle_info({barrel_p2p_job_pools, Job, Payload, Confirmation}, #state{running = Running} = State) ->
    Guard = barrel_p2p_job_attempt:start_link(Job, Payload, Confirmation, State#state.options),
    {noreply, State#state{running = Running#{Guard => Job}}};
handle_info({'EXIT', Guard, Reason}, #state{running = Running} = State) when is_map_key(Guard, Running) ->
    {noreply, end_job(Guard, Reason, State)};
handle_info({'EXIT', Pid, Reason}, #state{timers = Timers} = State) ->
    case lists:member(Pid, Timers) of
        true -> {stop, Reason, State};
        false -> {noreply, State}
    end;
handle_info({'DOWN', _Monitor, process, Server, _Reason}, #state{server = {attached, Server}} = State) ->
    handle_info(attach, State#state{server = {detached, []}});
handle_info(attach, #state{server = {detached, _}} = State) ->
    case attach(State) of
        {ok, Next} -> {noreply, Next};
        {stop, Reason} -> {stop, Reason, State}
    end;
handle_info(attach, State) ->
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%% The jobs in the mailbox have not begun. They are due again when this process has exited.
-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, #state{options = #{queue := Queue}} = State) ->
    lists:foreach(fun(Timer) -> exit(Timer, shutdown) end, State#state.timers),
    ok = barrel_p2p_reminder_server:close_pool(Queue),
    await_jobs(State).

%%%===================================================================
%%% Internal
%%%===================================================================

attach(#state{options = Options, server = {detached, Unreported}, running = Running} = State) ->
    Open = maps:values(Running) ++ [Job || {Job, _} <- Unreported],
    case barrel_p2p_reminder_server:open_pool(Options, Open) of
        {ok, Server} ->
            _ = erlang:monitor(process, Server),
            ok = barrel_p2p_job_quorum:require_voters(map_get(quorum, Options)),
            {ok, lists:foldl(fun report/2, State#state{server = {attached, Server}}, Unreported)};
        {error, not_started} ->
            attach_later(State);
        {error, {already_started, Other} = Reason} ->
            %% A supervisor can restart a worker before the server has handled its exit.
            case is_process_alive(Other) of
                true -> {stop, Reason};
                false -> attach_later(State)
            end
    end.

start_timer(Options, Entry) ->
    {ok, Timer} = barrel_p2p_cron_timer:start_link(Options, Entry),
    Timer.

attach_later(State) ->
    _ = erlang:send_after(?ATTACH_MS, self(), attach),
    {ok, State}.

end_job(Guard, Reason, #state{running = Running} = State) ->
    {Job, Rest} = maps:take(Guard, Running),
    report({Job, barrel_p2p_job_attempt:to_result(Reason)}, State#state{running = Rest}).

report({Job, Result}, #state{server = {attached, Server}} = State) ->
    ok = barrel_p2p_reminder_server:end_job(Server, Job, Result),
    State;
report(Ended, #state{server = {detached, Unreported}} = State) ->
    State#state{server = {detached, [Ended | Unreported]}}.

await_jobs(#state{running = Running}) when map_size(Running) =:= 0 ->
    ok;
await_jobs(#state{running = Running} = State) ->
    receive
        {'EXIT', Guard, Reason} when is_map_key(Guard, Running) -> await_jobs(end_job(Guard, Reason, State))
    end.
