%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The wait of `{min_members, majority}': the process that drives {@link barrel_p2p_voter_start},
%%% and logs a wait that lasts.
-module(barrel_p2p_majority).
-behaviour(gen_server).

%% API
-export([holds_up/0, await/1, force/0]).
%% Internal
-export([start_link/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type wait() :: barrel_p2p_lifecycle_machine:majority_wait().

-record(state, {
    start = idle :: idle | loading | {loaded, barrel_p2p_voter_start:start()},
    %% loads or fetches the maps
    task :: pid() | undefined,
    timer :: reference() | undefined,
    %% while the node waits: when the wait is next examined, and what was last logged
    examine_at :: integer() | undefined,
    logged :: {wait(), At :: integer()} | undefined
}).

%% No event reports a round of DNS, moved data, or a member without an entry.
-define(WAITING_MS, 250).
%% Nodes that start together meet within this time, and log nothing.
-define(EXAMINE_MS, 5000).
-define(REPEAT_LOG_MS, 60000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns what this node waits for. Without the mode `production', that is nothing if its
%% application uses nothing that has to wait.
-spec holds_up() -> wait() | none.
holds_up() ->
    Wait = barrel_p2p_lifecycle:majority_wait(),
    case Wait =/= none andalso needs_cluster() of
        true -> Wait;
        false -> none
    end.

needs_cluster() ->
    barrel_p2p_mode:is_production() orelse (is_alive() andalso barrel_p2p_coordination:is_used()).

%% @doc Returns when this node does not wait for a majority, also because it stops, or at the deadline.
-spec await(barrel_p2p_time:deadline()) -> ok.
await(Deadline) ->
    barrel_p2p_backoff:poll(fun check_start/0, Deadline).

check_start() ->
    try barrel_p2p_lifecycle:start_status() of
        {waiting, _, _} -> {again, ok};
        _ -> {done, ok}
    catch
        %% the application has stopped
        error:badarg -> {done, ok}
    end.

%% @doc Lets this node begin with the data that it can reach. Returns what it does not reach.
-spec force() -> {ok, Without :: [binary()]} | {error, not_waiting | busy}.
force() ->
    case {barrel_p2p_lifecycle:start_status(), barrel_p2p_lifecycle:majority_wait()} of
        {{waiting, _, _}, {_, _} = Wait} -> report_force(request_force(), Wait);
        _ -> {error, not_waiting}
    end.

request_force() ->
    try
        gen_server:call(?MODULE, force)
    catch
        exit:{_, {gen_server, call, _}} -> {error, busy}
    end.

report_force(ok, Wait) ->
    {What, _Remedy} = barrel_p2p_majority_text:explain(Wait),
    Fields = #{cause => unicode:characters_to_binary(What)},
    barrel_p2p_log:report(warning, "force-start has ended the wait for a majority", Fields),
    lists:foreach(fun barrel_p2p_map_first_sync:tolerate_silence/1, barrel_p2p_map_sup:names()),
    {ok, unreached(Wait)};
report_force({error, busy}, _Wait) ->
    {error, busy}.

unreached({Subject, _Reached}) when Subject =:= fetching; Subject =:= unused_data -> [];
unreached({_Subject, Names}) -> Names.

%% @private
-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    ok = barrel_p2p_coordination:add_server(?MODULE),
    ok = barrel_p2p_listeners:add(barrel_p2p_voter_server, ?MODULE),
    gen_server:cast(self(), refresh),
    {ok, #state{}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call(force, _From, #state{start = {loaded, _}} = State) ->
    {reply, ok, handle_event(force, State)};
handle_call(force, _From, State) ->
    {reply, {error, busy}, State};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(refresh, State) ->
    {noreply, handle_event(check, State)};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({timeout, Timer, check}, #state{timer = Timer} = State) ->
    {noreply, handle_event(check, State#state{timer = undefined})};
handle_info({task_ended, Task, Outcome}, #state{start = loading, task = Task} = State) ->
    ok = barrel_p2p_voter_server:report_load(Outcome),
    Loaded = State#state{start = {loaded, barrel_p2p_voter_start:new()}, task = undefined},
    {noreply, handle_event(check, Loaded)};
handle_info({task_ended, Task, Event}, #state{task = Task} = State) ->
    {noreply, handle_event(Event, State#state{task = undefined})};
handle_info({task_ended, _CancelledTask, _Event}, State) ->
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Driving the machine
%%%===================================================================

handle_event(Event, State) ->
    case barrel_p2p_lifecycle:start_status() of
        {waiting, Round, Dials} ->
            Advanced = advance(Event, {Round, Dials}, barrel_p2p_voter_server:read_view(), State),
            keep_timer(examine_wait(barrel_p2p_time:now_ms(), Advanced));
        Status ->
            end_wait(Status, State)
    end.

%% The node has yet to read its disk.
advance(_Event, _Status, none, State) ->
    reset(State);
advance(_Event, _Status, _Known, #state{start = idle} = State) ->
    start_task(fun barrel_p2p_majority_maps:load/0, State#state{start = loading});
advance(_Event, _Status, _Known, #state{start = loading} = State) ->
    State;
advance(Event, {Round, Dials}, {Value, View}, #state{start = {loaded, Before}} = State) ->
    Facts = #{
        value => Value,
        view => View,
        contacts => barrel_p2p_majority_contacts:check(),
        has_begun_alone => barrel_p2p_majority_trial:has_begun_alone(),
        is_dialling => Dials =:= dialling
    },
    {Effects, Start} = barrel_p2p_voter_start:handle_event(barrel_p2p_time:now_ms(), Event, Facts, Before),
    Perform = fun(Effect, Acc) -> perform(Effect, Round, Acc) end,
    Performed = lists:foldl(Perform, State#state{start = {loaded, Start}}, Effects),
    ok = barrel_p2p_voter_server:set_start_phase(barrel_p2p_voter_start:phase(Start)),
    Performed.

perform({wait, Wait}, Round, State) ->
    ok = barrel_p2p_lifecycle:report({majority, Round, Wait}),
    State;
perform({fetch, Plan}, _Round, State) ->
    start_task(fun() -> {barrel_p2p_majority_maps:fetch(Plan), Plan} end, State);
perform({begin_work, first}, Round, State) ->
    ok = barrel_p2p_voter_server:report_restart(),
    begin_work(Round, State);
perform({begin_work, sponsored}, Round, State) ->
    begin_work(Round, State).

begin_work(Round, State) ->
    ok = barrel_p2p_majority_trial:finish(),
    perform({wait, reached}, Round, State).

reset(#state{start = idle} = State) ->
    State;
reset(State) ->
    ok = barrel_p2p_voter_server:set_start_phase(joining),
    cancel_task(State#state{start = idle}).

keep_timer(#state{timer = undefined} = State) ->
    State#state{timer = erlang:start_timer(?WAITING_MS, self(), check)};
keep_timer(State) ->
    State.

start_task(Run, Before) ->
    Server = self(),
    State = cancel_task(Before),
    State#state{task = barrel_p2p_spawn:linked(fun() -> Server ! {task_ended, self(), Run()} end)}.

cancel_task(#state{task = undefined} = State) ->
    State;
cancel_task(#state{task = Task} = State) ->
    true = unlink(Task),
    true = exit(Task, kill),
    State#state{task = undefined}.

%%%===================================================================
%%% A wait that lasts
%%%===================================================================

examine_wait(Now, #state{examine_at = undefined} = State) ->
    State#state{examine_at = Now + ?EXAMINE_MS};
examine_wait(Now, #state{examine_at = At} = State) when Now >= At ->
    log_wait(holds_up(), Now, State#state{examine_at = Now + ?EXAMINE_MS});
examine_wait(_Now, State) ->
    State.

log_wait(none, _Now, State) ->
    State;
log_wait(Wait, Now, #state{logged = {Wait, At}} = State) when Now - At < ?REPEAT_LOG_MS ->
    State;
log_wait(Wait, Now, State) ->
    #{id := Id, level := Level, what := What, remedy := Remedy} = barrel_p2p_majority_text:finding(Wait),
    barrel_p2p_log:report(Level, What, #{finding => Id, remedy => Remedy}),
    State#state{logged = {Wait, Now}}.

end_wait(working, #state{logged = {_, _}} = State) ->
    barrel_p2p_log:report(notice, "the wait for a majority has ended", #{}),
    end_wait(working, State#state{logged = undefined});
end_wait(_Status, State) ->
    reset(State#state{examine_at = undefined, logged = undefined}).
