%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs one process in the whole cluster, and starts it on another node when its node stops.
%%%
%%% Write the child as a `gen_server'. It passes its state to its successor:
%%%
%%% ```
%%% -module(tickets).
%%% -behaviour(gen_server).
%%% -export([start_link/0, init/1, handle_call/3, handle_cast/2, terminate/2]).
%%%
%%% start_link() -> gen_server:start_link(?MODULE, [], []).
%%%
%%% init([]) ->
%%%     process_flag(trap_exit, true),
%%%     {ok, maps:get(state, barrel_p2p:take_over(), 0)}.
%%%
%%% handle_call(next, _From, Last) -> {reply, Last + 1, Last + 1}.
%%% handle_cast(_Message, Last) -> {noreply, Last}.
%%% terminate(_Reason, Last) -> barrel_p2p:hand_over(Last).
%%% '''
%%%
%%% Add the singleton to a supervisor on each node that may run the child. Call it from any node:
%%%
%%% ```
%%% Options = #{name => tickets, start => {tickets, start_link, []}, start_timeout => 10000},
%%% {ok, _} = supervisor:start_child(MySupervisor, barrel_p2p_singleton:child_spec(Options)),
%%% 1 = barrel_p2p_singleton:call(tickets, next, 30000).
%%% '''
%%%
%%% The process in your supervisor is a candidate for the name. It starts the child when it is
%%% elected, and stops the child when it is revoked. {@link call/3} waits while the child moves.
%%%
%%% The state is in memory, so it is lost if its node is killed. In a netsplit, only the side with
%%% a majority runs a child, unless you give `quorum => none'. See
%%% <a href="concepts-leadership.md">docs/concepts/leadership.md</a> and
%%% <a href="concepts-children.md">docs/concepts/children.md</a>.
-module(barrel_p2p_singleton).
-behaviour(gen_server).

%% API
-export([child_spec/1, start_link/1, whereis/1, call/3, discard_state/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-compile({no_auto_import, [whereis/1]}).

-export_type([options/0]).

-type options() ::
    #{
        name := term(),
        start := {module(), Function :: atom(), Arguments :: [term()]},
        priority => integer(),
        quorum => barrel_p2p_leader:quorum(),
        restart => permanent | transient,
        shutdown => brutal_kill | timeout(),
        type => worker | supervisor,
        backoff => {MinMs :: pos_integer(), MaxMs :: pos_integer()},
        on_failure => retry | exit,
        start_timeout => timeout()
    }
    | [{atom(), term()}].
%% `name' identifies the singleton in the cluster, and `start' starts and links its child.
%% `priority' and `quorum' are those of {@link barrel_p2p_leader:options()}.
%% <a href="concepts-children.md">docs/concepts/children.md</a> describes the other options.

-record(state, {
    name :: term(),
    options :: map(),
    guard :: barrel_p2p_singleton_guard:handle(),
    spec :: barrel_p2p_child_options:spec(),
    children :: barrel_p2p_children:children(),
    %% `undefined' until the next one begins
    candidacy :: pid() | undefined,
    %% this process has ended the candidacy
    is_yielding = false :: boolean(),
    %% of the child on this node, in a row, and since its last answered call
    failures = 0 :: non_neg_integer(),
    streak = 0 :: non_neg_integer()
}).

%% Nodes that start together see each other's candidacies within this time, so only one of them starts the child.
-define(DELAY_MS, 500).
-define(CALL_MS, 5000).
%% Long enough for the entries of another leader to arrive.
-define(CHECK_MS, 1000).
%% How often a stopped application is looked for.
-define(ENTER_MS, 500).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns a child specification. Elixir's supervisors call this for `{:barrel_p2p_singleton, options}'.
-spec child_spec(options()) -> supervisor:child_spec().
child_spec(Options) ->
    Name = [Name || {ok, _, #{name := Name}} <- [barrel_p2p_child_options:parse(Options)]],
    %% the shutdown time of the child applies
    #{id => list_to_tuple([?MODULE | Name]), start => {?MODULE, start_link, [Options]}, shutdown => infinity}.

%% @doc Starts the candidate of this node. The errors are those of {@link barrel_p2p_leader:lead/2}, and `missing_option'.
-spec start_link(options()) -> {ok, pid()} | {error, barrel_p2p_leader:error() | {missing_option, name | start} | term()}.
start_link(Options) ->
    case barrel_p2p_child_options:parse(Options) of
        {ok, Spec, #{name := Name} = Others} ->
            Election = maps:remove(name, Others),
            Subject = {"barrel_p2p_singleton:start_link", [name, priority, quorum]},
            case barrel_p2p_child_options:check_others(Subject, fun barrel_p2p_leader:is_option/1, Election) of
                ok -> gen_server:start_link(?MODULE, {Name, Election, Spec}, []);
                {error, _} = Error -> Error
            end;
        {ok, _, _} ->
            {error, {missing_option, name}};
        {error, _} = Error ->
            Error
    end.

%% @doc Returns the child, on any node. Asks the leader, so it opens a channel and may wait for five seconds. Returns
%% `undefined' if there is no leader, the leader does not answer, or the child is not running.
-spec whereis(Name :: term()) -> pid() | undefined.
whereis(Name) ->
    case barrel_p2p_leader:leader(Name) of
        {ok, _Node, Leader} ->
            try
                gen_server:call(Leader, whereis, ?CALL_MS)
            catch
                exit:{_, {gen_server, call, _}} -> undefined
            end;
        {error, _} ->
            undefined
    end.

%% @doc Makes a `gen_server' call to the child, on any node.
%%
%% The call waits while the child moves or starts, and the request runs at most once. Exits as `gen_server:call/3' does,
%% or with `lease_expired' in place of a reply that the child has given when it may have had a successor.
-spec call(Name :: term(), Request :: term(), timeout()) -> Reply :: term().
call(Name, Request, Timeout) ->
    barrel_p2p_child_call:call(fun() -> {{singleton, Name}, 0} end, Request, Timeout, {?MODULE, call, [Name, Request, Timeout]}).

%% @doc Drops the state that any node keeps for the singleton, so that its next child starts without one.
%% A child that keeps failing is restarted for that. A healthy child keeps its state.
%%
%% `not_discarded' lists the nodes that did not answer, or do not have this function.
-spec discard_state(Name :: term()) -> ok | {error, not_started | {not_discarded, [node(), ...]}}.
discard_state(Name) ->
    barrel_p2p_child_kept_state:discard({singleton, Name}, all).

%%%===================================================================
%%% gen_server
%%%===================================================================

%% @private
-spec init({Name :: term(), barrel_p2p_leader:options(), barrel_p2p_child_options:spec()}) -> {ok, #state{}} | {stop, term()}.
init({Name, Election, Spec}) ->
    _ = process_flag(trap_exit, true),
    Guard = barrel_p2p_singleton_guard:start(Name),
    Options = Election#{
        quorum => barrel_p2p_mode:quorum(Election),
        stop_ms => barrel_p2p_child_options:stop_ms(Spec),
        supervisor => barrel_p2p_singleton_guard:pid(Guard),
        delay_ms => ?DELAY_MS,
        tenured => true,
        on_resign => fun() -> close_gate(Name) end
    },
    Children = barrel_p2p_children:new({singleton, Name}, Spec),
    case enter(#state{name = Name, options = Options, guard = Guard, spec = Spec, children = Children}) of
        {ok, _} = Entered -> Entered;
        {error, Reason} -> {stop, Reason}
    end.

%% A call that follows `resign' goes to the successor, unless the child is busy.
close_gate(Name) ->
    case barrel_p2p_child_admission:find({singleton, Name}, 0) of
        {ok, Gate} -> barrel_p2p_child_admission:close(Gate);
        error -> ok
    end.

slot(Name) ->
    barrel_p2p_child_slots:slot({singleton, Name}, 0).

enter(#state{name = Name, options = Options} = State) ->
    case barrel_p2p_leader:enter(Name, Options) of
        {ok, Candidacy, Role} ->
            _ = erlang:monitor(process, Candidacy),
            _ = [self() ! {barrel_p2p_leader, Name, {elected, Fence}} || {leader, Fence} <- [Role]],
            {ok, State#state{candidacy = Candidacy}};
        {error, _} = Error ->
            Error
    end.

%% @private
-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call(whereis, _From, #state{children = Children} = State) ->
    case barrel_p2p_children:list(Children) of
        [{_, Pid}] -> {reply, Pid, State};
        [] -> {reply, undefined, State}
    end;
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

%% @private
-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%% @private
-spec handle_info(term(), #state{}) -> {noreply, #state{}} | {stop, term(), #state{}}.
handle_info({barrel_p2p_leader, _, {elected, _}}, State) ->
    {noreply, start_child(State)};
handle_info({barrel_p2p_leader, _, stay}, State) ->
    {noreply, start_child(State)};
handle_info({barrel_p2p_leader, _, {move, Wish}}, #state{children = Children} = State) ->
    {noreply, confirm_if_stopped(State#state{children = barrel_p2p_children:move(0, Wish, Children)})};
handle_info({barrel_p2p_leader, _, revoked}, #state{children = Children} = State) ->
    {noreply, confirm_if_stopped(State#state{children = barrel_p2p_children:stop(0, Children)})};
handle_info({'DOWN', _, process, Candidacy, Reason}, #state{candidacy = Candidacy, spec = #{on_failure := exit}, is_yielding = false} = State) ->
    {stop, {shutdown, {candidacy_ended, Reason}}, State};
handle_info({'DOWN', _, process, Candidacy, _Reason}, #state{candidacy = Candidacy, children = Children} = State) ->
    self() ! enter,
    {noreply, State#state{candidacy = undefined, is_yielding = false, children = barrel_p2p_children:stop(0, Children)}};
handle_info(enter, State) ->
    case enter(State) of
        {ok, Entered} -> {noreply, Entered};
        {error, _} -> _ = erlang:send_after(?ENTER_MS, self(), enter), {noreply, State}
    end;
%% The election leaves two leaders to their tenures, so one that has none must end its term itself.
handle_info({check_tenure, Fence} = Check, #state{name = Name} = State) ->
    {ok, Key} = barrel_p2p_leader_candidates:key(Name),
    IsWaiting = barrel_p2p_leader:fence(Name) =:= {ok, Fence} andalso not barrel_p2p_child_slots:is_held(slot(Name)),
    case IsWaiting andalso barrel_p2p_leader_election:leader(barrel_p2p_leader_candidates:others(Key)) of
        {ok, #{pid := Rival}} -> {noreply, maybe_yield(node(Rival), Check, State)};
        error -> {noreply, repeat_check(Check, State)};
        false -> {noreply, State}
    end;
%% The election raises the fence if it has seen the other term. Otherwise a new term is needed.
handle_info({check_fence, Theirs}, #state{name = Name} = State) ->
    case barrel_p2p_leader:fence(Name) of
        {ok, Fence} when Fence < Theirs -> {noreply, yield(State)};
        _ -> {noreply, State}
    end;
handle_info(Message, #state{children = Before} = State) ->
    {Event, Children} = barrel_p2p_children:handle_info(Message, Before),
    handle_event(Event, State#state{children = Children}).

%% @private
-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, #state{children = Children}) ->
    barrel_p2p_children:terminate(Children).

%% The message of the candidacy can be older than a revocation.
start_child(#state{name = Name, options = Options, children = Children} = State) ->
    case barrel_p2p_leader:fence(Name) of
        {ok, Fence} ->
            _ = erlang:send_after(?CHECK_MS, self(), {check_tenure, Fence}),
            Args = #{
                fence => Fence,
                quorum => map_get(quorum, Options),
                guard => State#state.guard,
                failures => State#state.failures,
                streak => State#state.streak
            },
            State#state{children = barrel_p2p_children:start(0, Args, Children)};
        {error, not_leader} ->
            State
    end.

confirm_if_stopped(#state{candidacy = Candidacy, children = Children} = State) ->
    case is_pid(Candidacy) andalso not barrel_p2p_children:has_runner(0, Children) of
        true -> barrel_p2p_leader_candidacy:confirm_stopped(Candidacy);
        false -> ok
    end,
    State.

handle_event({stopped, _}, State) ->
    {noreply, confirm_if_stopped(State)};
handle_event({exited, _, {shutdown, {failing, Failures, Streak}}}, #state{spec = #{backoff := Backoff}} = State) ->
    case State#state.candidacy of
        undefined -> ok;
        Candidacy -> barrel_p2p_leader_candidacy:rest(Candidacy, barrel_p2p_backoff:delay(Streak, Backoff))
    end,
    {noreply, State#state{failures = Failures, streak = Streak}};
handle_event({exited, _, _Reason}, State) ->
    {noreply, yield(State)};
handle_event(stable, State) ->
    {noreply, State#state{failures = 0, streak = 0}};
handle_event({outbid, Theirs}, State) ->
    _ = erlang:send_after(?CHECK_MS, self(), {check_fence, Theirs}),
    {noreply, State};
handle_event({child_failed, _} = Reason, State) ->
    {stop, Reason, State};
handle_event(_Other, State) ->
    {noreply, State}.

%% While neither leader has the tenure, the lower name continues, as in `barrel_p2p_child_inquiry'.
maybe_yield(Rival, Check, #state{name = Name} = State) ->
    case Rival < node() orelse barrel_p2p_child_tenure_entries:holders(slot(Name)) =/= [] of
        true -> yield(State);
        false -> repeat_check(Check, State)
    end.

repeat_check(Check, State) ->
    _ = erlang:send_after(?CHECK_MS, self(), Check),
    State.

%% The next candidacy of this node is the youngest, so another node takes over if there is one.
yield(#state{candidacy = undefined} = State) ->
    State;
yield(#state{candidacy = Candidacy} = State) ->
    ok = barrel_p2p_leader_candidacy:resign(Candidacy),
    State#state{is_yielding = true}.
