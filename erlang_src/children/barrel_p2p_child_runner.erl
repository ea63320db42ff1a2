%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The parent of the child of one slot. It follows the orders of {@link barrel_p2p_child_slot_life},
%%% restarts the child with a backoff, and holds the calls that wait for the gate.
%%%
%%% The process exists from when the slot is assigned to this node until its child has moved. It blocks
%%% while the child starts, so each slot has its own process. {@link barrel_p2p_children} is its
%%% parent, and gets `{barrel_p2p_child_runner, Index, Event}'.
-module(barrel_p2p_child_runner).
-behaviour(gen_server).

%% API
-export([start_link/1, set_wish/2, set_fence/2, refresh/1, end_drain/1, await_gate/2]).
%% Internal
-export([run/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-export_type([args/0, event/0]).

-type fence() :: barrel_p2p_fences:fence().
-type args() :: #{
    set := barrel_p2p_child_slots:set(),
    index := non_neg_integer(),
    spec := barrel_p2p_child_options:spec(),
    %% only for a singleton: the fence and the quorum of the election, and its guard
    fence => fence(),
    quorum => barrel_p2p_leader:quorum(),
    guard => barrel_p2p_singleton_guard:handle(),
    %% those of earlier runners on this node, and the delay before the first start
    failures => non_neg_integer(),
    streak => non_neg_integer(),
    delay_ms => pos_integer()
}.
-type event() ::
    %% a start has begun; it has ended with a child that works, or without one
    starting | works | start_ended
    | {child, pid() | undefined}
    | {failed, start | exit, Reason :: term()}
    %% the child has run long enough for its failures to be forgotten
    | stable
    | {outbid, fence()}
    %% the start of a partition keeps failing; it has succeeded after a failure
    | {failing, Index :: non_neg_integer(), Failures :: pos_integer()}
    | {recovered, Index :: non_neg_integer()}.

-record(state, {
    args :: args(),
    parent :: pid(),
    slot :: barrel_p2p_child_slots:slot(),
    flags :: barrel_p2p_child_context:flags(),
    order = wait :: barrel_p2p_child_slot_life:order(),
    wish = stay :: barrel_p2p_child_slot_life:wish(),
    %% `undefined' while an earlier runner of the slot lives
    report :: barrel_p2p_child_slot_life:report() | undefined,
    %% `undefined' until the tenure is held
    fence :: fence() | undefined,
    %% `launching': the start function runs. `ended': the child needs no restart.
    child = none :: {running, barrel_p2p_child:child()} | none | launching | ended,
    must_restart = false :: boolean(),
    %% a child has stopped during this drain, and handed nothing over
    is_stateless = false :: boolean(),
    %% the failures in a row, those since the last answered call, and the starts that found the name
    %% of the child on another node
    failures :: non_neg_integer(),
    streak :: non_neg_integer(),
    name_waits = 0 :: non_neg_integer(),
    timer :: {start | stable, reference()} | undefined,
    %% when the slot was assigned, until a child works, and when it was taken away; native monotonic times
    assigned_at :: integer() | undefined,
    released_at :: integer() | undefined,
    %% by the monitor of the calling process
    waiting = #{} :: #{reference() => gen_server:from()}
}).

-type result() :: {noreply, #state{}} | {noreply, #state{}, hibernate} | {stop, term(), #state{}}.

-define(STABLE_MS, 5000).
%% The name of the predecessor usually disappears within a round trip.
-define(NAME_BACKOFF, {5, 100}).
%% The wait for a name that is logged, after about five seconds.
-define(LOGGED_WAIT, 50).
%% A start that waits for the renewal of a lease is tried again at this interval.
-define(RENEWAL_MS, 100).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Starts the process. To force a stop, the caller sends it the exit signal `shutdown'. It exits by
%% itself with `{shutdown, moved | lost}', and that of a singleton with
%% `{shutdown, {failing, Failures, Streak}}'.
-spec start_link(args()) -> {ok, pid()}.
start_link(Args) ->
    %% a wait for `init' would search the caller's mailbox, which has the events of all earlier runners
    {ok, proc_lib:spawn_link(?MODULE, run, [self(), Args])}.

%% @private
-spec run(Parent :: pid(), args()) -> no_return().
run(Parent, Args) ->
    {ok, State} = init({Parent, Args}),
    gen_server:enter_loop(?MODULE, [], State).

%% @doc Asks for a voluntary move, or calls it off. Asynchronous.
-spec set_wish(pid(), barrel_p2p_child_slot_life:wish()) -> ok.
set_wish(Runner, Wish) ->
    gen_server:cast(Runner, {wish, Wish}).

%% @doc Restarts the child of a singleton if this fence is new. Asynchronous.
-spec set_fence(pid(), fence()) -> ok.
set_fence(Runner, Fence) ->
    gen_server:cast(Runner, {fence, Fence}).

%% @doc Reports that the child has taken or handed over a state. Asynchronous.
-spec refresh(pid()) -> ok.
refresh(Runner) ->
    gen_server:cast(Runner, refresh).

%% @doc Reports that the node no longer drains. Asynchronous.
-spec end_drain(pid()) -> ok.
end_drain(Runner) ->
    gen_server:cast(Runner, end_drain).

%% @doc Waits until the gate of a local slot has opened.
-spec await_gate(barrel_p2p_child_slots:slot(), timeout()) -> open | ended | refused.
await_gate(Slot, Timeout) ->
    case barrel_p2p_child_slots:get_runner(Slot) of
        #{pid := Runner} ->
            try
                gen_server:call(Runner, await_gate, Timeout)
            catch
                exit:{_, {gen_server, call, _}} -> refused
            end;
        undefined ->
            refused
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init({Parent :: pid(), args()}) -> {ok, #state{}}.
init({Parent, #{set := Set, index := Index} = Args}) ->
    _ = process_flag(trap_exit, true),
    ok = maybe_notify_guard(Args),
    Failures = maps:get(failures, Args, 0),
    State = register_runner(#state{
        args = Args,
        parent = Parent,
        slot = barrel_p2p_child_slots:slot(Set, Index),
        flags = barrel_p2p_child_context:new_flags(),
        failures = Failures,
        streak = maps:get(streak, Args, Failures),
        assigned_at = erlang:monotonic_time()
    }),
    case Args of
        #{delay_ms := Ms} -> {ok, start_timer(start, Ms, State)};
        _ -> {ok, State}
    end.

maybe_notify_guard(#{guard := Guard}) -> barrel_p2p_singleton_guard:add_runner(Guard);
maybe_notify_guard(#{}) -> ok.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | result().
handle_call(await_gate, {Pid, _} = From, #state{waiting = Waiting} = State) ->
    Monitor = erlang:monitor(process, Pid, [{tag, call_down}]),
    {noreply, answer_waiting(State#state{waiting = Waiting#{Monitor => From}})};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> result().
handle_cast({wish, stay}, State) ->
    follow_order(State#state{wish = stay, released_at = undefined});
handle_cast({wish, Wish}, State) ->
    follow_order(State#state{wish = Wish, released_at = erlang:monotonic_time()});
handle_cast({fence, Fence}, #state{args = Args, fence = undefined} = State) ->
    {noreply, State#state{args = Args#{fence => Fence}}};
handle_cast({fence, Fence}, #state{fence = Before} = State) when Fence > Before ->
    follow_order(State#state{fence = Fence, must_restart = true});
handle_cast(end_drain, State) ->
    follow_order(State#state{is_stateless = false});
handle_cast(_Refresh, State) ->
    follow_order(State).

-spec handle_info(term(), #state{}) -> result().
handle_info({barrel_p2p_ownership, Message}, State) ->
    handle_ownership(Message, State);
handle_info({timeout, Timer, start}, #state{timer = {start, Timer}} = State) ->
    follow_order(State#state{timer = undefined});
handle_info({timeout, Timer, stable}, #state{timer = {stable, Timer}} = State) ->
    follow_order(forget_failures(State));
handle_info({call_down, Monitor, process, _Pid, _Reason}, #state{waiting = Waiting} = State) ->
    {noreply, State#state{waiting = maps:remove(Monitor, Waiting)}};
handle_info({predecessor_down, _Monitor, process, _Pid, _Reason}, State) ->
    {noreply, register_runner(State)};
handle_info(Message, #state{child = {running, Child}} = State) ->
    Pid = barrel_p2p_child:pid(Child),
    case Message of
        {'EXIT', Pid, Reason} -> handle_exit(Reason, Child, State);
        _ -> follow_order(update_child(barrel_p2p_child:handle_info(Message, Child), State))
    end;
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%% The waiting calls are refused by the exit.
-spec terminate(term(), #state{}) -> ok.
terminate(Reason, #state{args = #{set := Set, index := Index}, child = {running, Child}} = State) ->
    Releasing = State#state{released_at = erlang:monotonic_time()},
    case Reason of
        {shutdown, lost} ->
            ok = barrel_p2p_child_admission:remove(Set, Index, self()),
            ok = barrel_p2p_child:force_stop(at_once, Child),
            barrel_p2p_child_losses:report_rival(Set, Index);
        _ ->
            barrel_p2p_child:force_stop(await_calls, Child)
    end,
    case barrel_p2p_child:phase(Child) of
        starting -> terminate(Reason, Releasing#state{child = none});
        _ -> terminate(Reason, send_report(handle_stop(Releasing)))
    end;
terminate(_Reason, #state{args = #{set := Set, index := Index}}) ->
    barrel_p2p_child_admission:remove(Set, Index, self()).

%%%===================================================================
%%% Orders
%%%===================================================================

handle_ownership({order, start, Fence}, #state{args = Args, fence = undefined} = State) ->
    follow_order(State#state{order = start, fence = maps:get(fence, Args, Fence)});
handle_ownership({order, Order, _Fence}, State) ->
    follow_order(State#state{order = Order});
handle_ownership({outbid, Theirs, _, _}, #state{args = #{fence := _}} = State) ->
    ok = notify({outbid, Theirs}, State),
    {noreply, State};
handle_ownership({outbid, _, Fence, Restart}, #state{flags = Flags} = State) ->
    Raised = State#state{fence = Fence},
    case barrel_p2p_child_context:find([self()]) of
        {ok, Context} -> barrel_p2p_child_context:publish(Context#{fence := Fence});
        error -> ok
    end,
    MustRestart = Restart =:= restart orelse barrel_p2p_child_context:is_set(taken, Flags),
    follow_order(Raised#state{must_restart = MustRestart});
handle_ownership(access_changed, #state{child = {running, Child}} = State) ->
    ok = barrel_p2p_child:notify_access(Child),
    {noreply, State};
handle_ownership(access_changed, State) ->
    {noreply, State};
handle_ownership({no_channel, Node}, State) ->
    count_slow_failure({no_channel_to_predecessor, Node}, State);
handle_ownership(discard, #state{flags = Flags} = State) ->
    ok = barrel_p2p_child_context:clear(discarding, Flags),
    discard_state(State).

discard_state(#state{child = {running, Child}, failures = Failures} = State) ->
    case barrel_p2p_child:phase(Child) =:= starting orelse barrel_p2p_child_failures:is_failing(Failures) of
        true ->
            ok = barrel_p2p_child:kill(Child),
            discard_state(remove_child(State));
        false ->
            {noreply, State}
    end;
discard_state(#state{slot = Slot} = State) ->
    ok = barrel_p2p_child_kept_state:put(Slot, undefined),
    follow_order(State#state{timer = undefined, streak = 0}).

follow_order(#state{order = lost} = State) ->
    {stop, {shutdown, lost}, State};
follow_order(#state{order = abort} = State) ->
    {stop, {shutdown, moved}, State};
follow_order(#state{child = {running, Child}, order = Order} = State) ->
    case {Order, barrel_p2p_child:phase(Child)} of
        {release, starting} -> {stop, {shutdown, moved}, State};
        _ -> steer_child(Child, State)
    end;
follow_order(#state{order = release} = State) ->
    {stop, {shutdown, moved}, State};
follow_order(#state{child = none, timer = undefined, order = Order} = State) when
    Order =:= start; Order =:= serve; Order =:= close
->
    maybe_start_child(State);
follow_order(State) ->
    {noreply, answer_waiting(send_report(State))}.

steer_child(Before, #state{order = Order, must_restart = MustRestart} = State) ->
    Child = barrel_p2p_child:drop_taken_state(Before),
    Steered =
        case Order of
            start -> Child;
            serve when not MustRestart -> barrel_p2p_child:serve(Child);
            close when not MustRestart -> barrel_p2p_child:close(wait, Child);
            _ -> barrel_p2p_child:close(stop, Child)
        end,
    Next = answer_waiting(send_report(State#state{child = {running, Steered}})),
    case Order of
        %% frees the encoded state, which the garbage of this process refers to
        serve -> {noreply, Next, hibernate};
        _ -> {noreply, Next}
    end.

answer_waiting(#state{child = {running, Child}} = State) ->
    case barrel_p2p_child:is_open(Child) of
        true -> answer_waiting(open, State);
        false -> State
    end;
answer_waiting(#state{child = ended} = State) ->
    answer_waiting(ended, State);
answer_waiting(#state{order = refuse} = State) ->
    answer_waiting(refused, State);
answer_waiting(State) ->
    State.

answer_waiting(Answer, #state{waiting = Waiting} = State) ->
    Reply = fun(Monitor, From) ->
        true = erlang:demonitor(Monitor),
        gen_server:reply(From, Answer)
    end,
    maps:foreach(Reply, Waiting),
    State#state{waiting = #{}}.

%%%===================================================================
%%% Reports
%%%===================================================================

%% The runner of a parent that was killed may still be stopping its child.
register_runner(#state{slot = Slot} = State) ->
    Report = make_report(State),
    case barrel_p2p_child_slots:register_runner(Slot, Report) of
        ok ->
            ok = barrel_p2p_ownership:read_report(Slot),
            State#state{report = Report};
        {error, {already_started, Other}} ->
            _ = erlang:monitor(process, Other, [{tag, predecessor_down}]),
            State;
        {error, not_started} ->
            State
    end.

send_report(#state{report = undefined} = State) ->
    State;
send_report(#state{report = Sent, slot = Slot} = State) ->
    case make_report(State) of
        Sent ->
            State;
        Report ->
            ok = barrel_p2p_child_slots:replace_runner(Slot, Sent, Report),
            ok = barrel_p2p_ownership:read_report(Slot),
            State#state{report = Report}
    end.

make_report(#state{args = #{set := Set, spec := Spec} = Args} = State) ->
    Status = child_status(State),
    #{
        pid => self(),
        set => Set,
        wish => State#state.wish,
        child => Status,
        stateful => is_stateful(State),
        failing => barrel_p2p_child_failures:has_failed(State#state.slot),
        has_quorum => excludes_rivals(maps:get(quorum, Args, none)),
        flags => State#state.flags,
        memory => measure_memory(Status, State),
        stop_ms => barrel_p2p_child_options:stop_ms(Spec)
    }.

%% Nodes that have each begun alone all have a lease, so their children are ranked like those without one.
excludes_rivals(none) -> false;
excludes_rivals(Quorum) -> not barrel_p2p_quorum:is_alone(barrel_p2p_quorum:new(Quorum)).

child_status(#state{child = {running, Child}}) -> barrel_p2p_child:status(Child);
child_status(#state{child = launching}) -> starting;
child_status(#state{order = close}) -> quiet;
child_status(#state{order = stop}) -> stopped;
child_status(#state{child = ended}) -> working;
child_status(#state{child = none}) -> none.

is_stateful(#state{child = {running, Child}, is_stateless = IsStateless}) ->
    case barrel_p2p_child:is_stateful(Child) of
        unknown when IsStateless -> false;
        Stateful -> Stateful
    end;
is_stateful(#state{slot = Slot}) ->
    barrel_p2p_child_kept_state:find(Slot) =/= undefined.

measure_memory(quiet, #state{child = {running, Child}}) -> barrel_p2p_child:memory(Child);
measure_memory(_Status, _State) -> 0.

notify(Event, #state{parent = Parent, args = #{index := Index}}) ->
    Parent ! {?MODULE, Index, Event},
    ok.

emit_handover(_Step, undefined, _State) ->
    ok;
emit_handover(Step, Since, #state{args = #{set := Set, index := Index}} = State) ->
    {Kind, Name} = barrel_p2p_child_slots:name(Set),
    Bytes = barrel_p2p_child_kept_state:bytes(barrel_p2p_child_kept_state:find(State#state.slot)),
    barrel_p2p_telemetry:emit(
        [handover, Step],
        #{duration => erlang:monotonic_time() - Since, state_bytes => Bytes},
        #{kind => Kind, name => Name, partition => Index, fence => State#state.fence}
    ).

%%%===================================================================
%%% Starts and exits
%%%===================================================================

%% After a pause of the VM, a start can be due before the singleton has noticed the end of its lease.
maybe_start_child(#state{args = Args} = State) ->
    Lease = to_lease(Args),
    case Lease =/= none andalso barrel_p2p_singleton_guard:may_have_successor(Lease) of
        true -> follow_order(start_timer(start, ?RENEWAL_MS, State));
        false -> start_child(State)
    end.

start_child(#state{args = #{spec := Spec} = Args} = Before) ->
    State = send_report(Before#state{child = launching, must_restart = false}),
    ok = notify(starting, State),
    case barrel_p2p_child:start(context(State), Spec, to_lease(Args)) of
        {ok, Child} ->
            ok = notify({child, barrel_p2p_child:pid(Child)}, State),
            follow_order(State#state{child = {running, Child}, name_waits = 0});
        ignore ->
            follow_order(end_child(State));
        {error, {already_started, Pid}} when node(Pid) =/= node() ->
            ok = notify(start_ended, State),
            follow_order(wait_for_name(Pid, State#state{child = none}));
        {error, Reason} ->
            handle_failure(start, Reason, remove_child(State))
    end.

to_lease(#{quorum := Quorum, guard := Guard}) when Quorum =/= none -> Guard;
to_lease(#{}) -> none.

context(#state{args = #{set := Set}, slot = Slot, fence = Fence, flags = Flags}) ->
    #{runner => self(), set => Set, slot => Slot, fence => Fence, flags => Flags}.

update_child(Child, #state{child = {running, Before}} = State) ->
    Updated = State#state{child = {running, Child}},
    case {barrel_p2p_child:phase(Before), barrel_p2p_child:phase(Child)} of
        {starting, working} -> handle_work(Updated);
        _ -> Updated
    end.

%% The report precedes the drop of the state, because the parent may kill a runner that reports `starting'.
handle_work(#state{assigned_at = AssignedAt} = State) ->
    ok = notify(works, State),
    ok = emit_handover(acquired, AssignedAt, State),
    send_report(recover(State#state{assigned_at = undefined})).

recover(#state{args = #{index := Index}, slot = Slot, failures = Failures} = State) ->
    case barrel_p2p_child_failures:is_failing(Failures) of
        true -> ok;
        false -> barrel_p2p_child_failures:forget(Slot)
    end,
    case Failures of
        0 ->
            State;
        _ ->
            ok = notify({recovered, Index}, State),
            start_timer(stable, ?STABLE_MS, State)
    end.

forget_failures(#state{slot = Slot} = State) ->
    ok = barrel_p2p_child_failures:forget(Slot),
    ok = notify(stable, State),
    State#state{failures = 0, streak = 0, timer = undefined}.

handle_exit(Reason, Child, #state{args = #{spec := Spec}} = State) ->
    ok = barrel_p2p_child:handle_exit(Reason, Child),
    IsNormal = barrel_p2p_child_options:is_normal_exit(Reason),
    case {barrel_p2p_child:phase(Child), Spec} of
        {stopping, _} -> follow_order(handle_stop(State));
        {_, #{restart := transient}} when IsNormal -> follow_order(end_child(State));
        {starting, #{on_failure := retry}} -> handle_failure(start, Reason, remove_child(State));
        _ -> handle_failure(exit, Reason, remove_child(State))
    end.

%% A child that runs until its stop no longer counts as failing, so a drain waits for its successor.
handle_stop(#state{slot = Slot, released_at = ReleasedAt} = State) ->
    ok = barrel_p2p_child_failures:forget(Slot),
    ok = emit_handover(released, ReleasedAt, State),
    IsStateless = barrel_p2p_lifecycle:is_draining() andalso barrel_p2p_child_kept_state:find(Slot) =:= undefined,
    remove_child(State#state{is_stateless = IsStateless}).

end_child(State) ->
    Recovered = recover(remove_child(State)),
    forget_failures(Recovered#state{child = ended}).

remove_child(State) ->
    ok = notify(start_ended, State),
    ok = notify({child, undefined}, State),
    State#state{child = none, timer = undefined}.

wait_for_name(Holder, #state{args = #{set := Set, index := Index}, name_waits = Waits} = State) ->
    case Waits of
        ?LOGGED_WAIT ->
            What = "a child cannot start, because a process of another node has its name",
            barrel_p2p_log:report(warning, What, #{
                child => barrel_p2p_child_slots:describe(Set, Index),
                peer => node(Holder),
                remedy => <<"stop that process; the start is repeated until the name is free">>
            });
        _ ->
            ok
    end,
    Ms = barrel_p2p_backoff:delay(Waits + 1, ?NAME_BACKOFF),
    start_timer(start, Ms, State#state{name_waits = Waits + 1}).

%% The parent counts the failures of all children. After a failed start it exits.
handle_failure(Step, Reason, #state{args = #{spec := #{on_failure := exit}}} = State) ->
    ok = notify({failed, Step, Reason}, State),
    case Step of
        exit -> {noreply, start_timer(start, 0, State)};
        start -> {noreply, start_timer(start, ?STABLE_MS, State)}
    end;
handle_failure(start, {shutdown, start_timeout}, State) ->
    count_slow_failure(start_timeout, State);
handle_failure(Step, Reason, #state{flags = Flags} = State) ->
    case barrel_p2p_child_context:is_set(answered, Flags) of
        true -> count_failure(Step, Reason, State#state{streak = 0});
        false -> count_failure(Step, Reason, State)
    end.

%% A start that takes this long is not tried three times.
count_slow_failure(Reason, #state{failures = Failures} = State) ->
    count_failure(start, Reason, State#state{failures = barrel_p2p_child_failures:as_failing(Failures + 1) - 1}).

count_failure(Step, Reason, #state{args = #{set := Set, index := Index, spec := Spec}} = State) ->
    Failures = State#state.failures + 1,
    Streak = State#state.streak + 1,
    Ms = barrel_p2p_backoff:delay(Streak, map_get(backoff, Spec)),
    ok = barrel_p2p_child_failures:record(Set, Index, #{
        step => Step, reason => Reason, failures => Failures, delay_ms => Ms
    }),
    Counted = start_timer(start, Ms, State#state{failures = Failures, streak = Streak}),
    case {barrel_p2p_child_failures:is_failing(Failures), Set, Step} of
        {true, {singleton, _}, _} ->
            case may_give_up_office(State) of
                true -> {stop, {shutdown, {failing, Failures, Streak}}, send_report(Counted)};
                false -> follow_order(Counted)
            end;
        {true, _, start} ->
            ok = notify({failing, Index, Failures}, State),
            follow_order(Counted);
        _ ->
            follow_order(Counted)
    end.

%% Once the child has worked here, the drain of its predecessor has returned. That node may be killed at any
%% moment, so a state goes only to a candidate that does not drain.
may_give_up_office(#state{args = #{set := Set}, assigned_at = undefined} = State) ->
    Successor = barrel_p2p_child_assignment:successor(Set, 0),
    not is_stateful(State) orelse is_atom(Successor) andalso Successor =/= node();
may_give_up_office(_HasNotWorked) ->
    true.

start_timer(Kind, Ms, State) ->
    State#state{timer = {Kind, erlang:start_timer(Ms, self(), Kind)}}.
